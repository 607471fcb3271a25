//! A deterministic simulator: many real nodes on a virtual network in one thread, with virtual time
//! and all randomness drawn from one seed.
//!
//! Datagrams and streams are real bytes and pass through the real codec. The driver's connections,
//! buffers and deadlines are not modelled. Time jumps to the next event, so a minute of a small
//! cluster takes milliseconds.
//!
//! [`Network`] runs a sequence of events, and with the feature `sim-checker` checks named
//! invariants throughout. The same seed gives the same run, bit for bit. The scenarios that draw complete runs
//! from a seed are in `tests/simulation`.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `network` | event scheduler |
//! | `faults`, `clock`, `host` | faults of links, clocks and machines |
//! | `streams`, `digest_exchange` | connections and state exchanges |
//! | `compression` | sizes of messages that skip their compression |
//! | `application`, `record_app` | applications on top of the nodes |
//! | `checker`, `go_sidecar` | invariants after every step |
//!
//! Verified properties and the modules that check them, here and in `tests/simulation`. The name
//! of every invariant begins with its number.
//!
//! | property | checked by |
//! | --- | --- |
//! | P1 completeness: crashed hosts soon dead everywhere, then reaped; all probed | `fault_scenarios`, `scenario` |
//! | P2 accuracy: no suspicion in a quiet cluster or of a reachable member | `checker`, `scenario`, `fault_scenarios` |
//! | P3 robustness to loss | measured by the bench `simulation` |
//! | P4 refutation: the accused refute before death, and suspicions last their time | `checker`, `fault_scenarios` |
//! | P5 convergence within a bound after the last fault | `scenario` |
//! | P6 healing of a partition of any length | `fault_scenarios` |
//! | P7 no resurrection | `checker`, `fault_scenarios` |
//! | P8 incarnations are monotonic and never invented | `checker` |
//! | P11 no node suspects itself | `checker` |
//! | P12 a leave message is understood | `fault_scenarios` |
//! | P13 clusters of other names are invisible | `checker` |
//! | P14 queues, relays and work per step are bounded, and queues run empty | `checker`, `scenario` |
//! | P15 no amplification | `checker`, `relay_scenario` |
//! | P16 application records reach all hosts | `scenario`, `fault_scenarios` |
//! | P17 every timer has a reason | `checker` |
//! | P18 the health score stays in its range and recovers | `checker`, `scenario` |
//! | P19 no other node takes over the name and address of a live member | `checker`, `fault_scenarios` |
//! | P20 datagrams are safe for the Go fork | `checker` with `go_sidecar` |
//!
//! P9 (order) and P10 (repetition) are properties of single messages: `node/tests/ordering.rs`.

mod application;
#[cfg(feature = "sim-checker")]
mod checker;
mod clock;
mod compression;
mod datagrams;
mod digest_exchange;
mod faults;
#[cfg(feature = "sim-checker")]
pub mod go_sidecar;
mod host;
mod network;
mod record_app;
mod stats;
mod streams;

#[cfg(feature = "sim-checker")]
pub use self::checker::{
    InvariantChecker, InvariantViolation, OptionalInvariants, is_probe_message,
    suspicion_timeout_range,
};
pub use self::{
    application::Application,
    faults::{Firewall, NetworkFaults},
    host::SentTraffic,
    network::Network,
    record_app::VersionedRecordApp,
    stats::SimEventCounts,
};

/// Number of a host, in the order of [`Network::add_host`].
pub type HostId = usize;
