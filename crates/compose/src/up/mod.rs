//! What `sidecar up` needs of a host: the `labels` of what it has sent, a `preview` of the next release, and an `outline` of both
//! for its planner. `containers` has the engine's part of a move, and `removal` that of `sidecar down`.

pub mod containers;
pub mod labels;
pub mod outline;
pub mod preview;
pub mod removal;
