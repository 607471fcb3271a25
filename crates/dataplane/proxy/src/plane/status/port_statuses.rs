//! The statuses of the built-in proxy's ports. A report is made after each change, and should not
//! have to read those of thousands of ports that work.

use std::sync::Arc;

use routes::PortMap;

use super::builtin::{ListenState, PortStatus};

/// Statuses by ServicePort.
#[derive(Debug, Clone, Default, PartialEq, Eq, derive_more::Deref)]
pub struct PortStatuses {
    #[deref]
    all: PortMap<PortStatus>,
    troubled: PortMap<PortStatus>,
}

impl PortStatuses {
    /// Sets the status of a port, or removes the port.
    pub fn set(&mut self, port: u16, status: Option<Arc<PortStatus>>) {
        self.troubled.set(
            port,
            status.clone().filter(|status| {
                status.listen != ListenState::Listening
                    || status.is_foreign
                    || !status.faults.is_empty()
            }),
        );
        self.all.set(port, status);
    }

    /// The ports that do not listen, or that have a finding about their instances.
    pub(crate) fn troubled(&self) -> &PortMap<PortStatus> {
        &self.troubled
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_is_troubled_only_while_its_status_says_so() {
        let mut ports = PortStatuses::default();
        for (listen, expected) in [
            (Some(ListenState::Starting), (1, 1)),
            (Some(ListenState::Listening), (1, 0)),
            (Some(ListenState::Starting), (1, 1)),
            (None, (0, 0)),
        ] {
            let status = listen.map(|listen| PortStatus {
                listen,
                ..PortStatus::default()
            });
            ports.set(80, status.map(Arc::new));
            assert_eq!((ports.len(), ports.troubled().len()), expected);
        }
    }
}
