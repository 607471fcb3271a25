//! Tracks the built-in proxy that a previous agent left running, until the new data planes have
//! taken over its ports.

use std::collections::BTreeMap;

use routes::InterceptionMode;

/// Whether the built-in proxy of an earlier agent is still running, and which ports it holds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum PreviousProxy {
    /// No earlier proxy is running.
    #[default]
    Absent,
    /// The earlier proxy is running, and keeps these TCP ports until another data plane serves
    /// them.
    Running(BTreeMap<u16, InterceptionMode>),
}

impl PreviousProxy {
    /// Returns the interception mode in which the previous proxy serves `port`; `None` if that
    /// proxy no longer holds the port.
    pub fn interception_mode(&self, port: u16) -> Option<InterceptionMode> {
        match self {
            Self::Absent => None,
            Self::Running(ports) => ports.get(&port).copied(),
        }
    }
}
