//! Child processes: spawning, killing and reaping them.

pub mod command;
pub mod lines;
mod oom_score;
pub mod program_output;
pub mod reaper;
pub mod shell_words;
#[cfg(any(test, feature = "testing"))]
pub mod test_observer;
