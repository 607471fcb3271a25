//! The built-in proxy of an earlier agent, from which data planes take ports.

use std::collections::BTreeMap;

use routes::Intake;

/// The built-in proxy that an earlier agent has left.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Predecessor {
    /// There is none.
    #[default]
    Absent,
    /// It runs, and keeps these TCP ports until the other data plane serves them.
    Running(BTreeMap<u16, Intake>),
}

impl Predecessor {
    /// Returns the way in which it serves a port, if it still has to.
    pub fn lent(&self, port: u16) -> Option<Intake> {
        match self {
            Self::Absent => None,
            Self::Running(ports) => ports.get(&port).copied(),
        }
    }
}
