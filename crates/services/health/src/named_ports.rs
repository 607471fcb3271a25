//! Tests which of a project container's TCP ports accept connections. A stand-in (the container
//! that forwards to the service) only opens a port once an instance has opened it, because scripts
//! take an open port to mean that the service is up.
//!
//! The tests connect instead of reading the container's sockets: the agent may not see those, and a
//! container may redirect a port.

use std::{io::ErrorKind, time::Duration};

use catalog::{InstanceRecord, Port, Protocol};
use net::connector::{Address, DialError};
use tokio::time::Instant;

use crate::{
    check::Check,
    probe::{Probe, ProbeFailure},
};

/// Maximum number of ports to test. The limit bounds the instance record, which lists each port
/// that refuses connections. Further ports count as open.
const TESTED_PORTS_MAX: usize = 32;
/// Total timeout for testing all ports. Over a local Docker bridge, connecting takes microseconds.
const PORT_TESTS_TIMEOUT: Duration = Duration::from_millis(500);

/// Result of testing the ports that were not open yet. A port that timed out is in neither list.
#[derive(Debug, Default)]
pub(super) struct PortTestResult {
    pub(super) opened: Vec<u16>,
    pub(super) refusing: Vec<u16>,
}

#[derive(Debug)]
pub(super) struct StandInTargetPortProber {
    /// Ports that have accepted no connection yet.
    pending: Vec<Address>,
    /// The ports that refused connections in the last test.
    refusing: Option<Vec<u16>>,
}

impl StandInTargetPortProber {
    pub(super) fn from_record(record: &InstanceRecord) -> Self {
        let addresses = ports_to_test(record).map(|port| Address {
            host: port.ip.clone(),
            port: port.port,
        });
        Self {
            pending: addresses.collect(),
            // An instance outside a project has no ports to test. Start with an empty result, so
            // that no change is ever reported.
            refusing: (!record.tags.is_in_compose_project()).then(Vec::new),
        }
    }

    pub(super) fn are_all_ports_open(&self) -> bool {
        self.pending.is_empty()
    }

    /// Tests the ports that are not open yet. Returns the result if it tells something new.
    pub(super) async fn retest(&mut self, probe: &mut impl Probe) -> Option<PortTestResult> {
        let deadline = Instant::now() + PORT_TESTS_TIMEOUT;
        let mut result = PortTestResult::default();
        for address in std::mem::take(&mut self.pending) {
            let check = Check::Tcp {
                address: address.clone(),
                container: None,
                may_confirm: false,
            };
            let limit = deadline.saturating_duration_since(Instant::now());
            let Err(failure) = Box::pin(probe.run(&check, limit)).await else {
                result.opened.push(address.port);
                continue;
            };
            // Only a refusal shows that the port is closed. Other failures leave the port's state
            // unchanged, because a timeout can also come from a busy server.
            let has_refused = self
                .refusing
                .iter()
                .any(|ports| ports.contains(&address.port));
            if has_refused || is_connection_refused(&failure) {
                result.refusing.push(address.port);
            }
            self.pending.push(address);
        }
        let before = self.refusing.replace(result.refusing.clone());
        (before != self.refusing || !result.opened.is_empty()).then_some(result)
    }
}

/// Returns the TCP ports that stand-ins forward to, up to [`TESTED_PORTS_MAX`].
pub(super) fn ports_to_test(record: &InstanceRecord) -> impl Iterator<Item = &Port> {
    let ports = record.port_list().iter();
    ports
        .filter(|port| port.is_routed_by_name() && port.protocol() == Some(Protocol::Tcp))
        .take(TESTED_PORTS_MAX)
}

fn is_connection_refused(failure: &ProbeFailure) -> bool {
    let ProbeFailure::Tcp {
        cause: DialError::Connect { cause, .. },
        ..
    } = failure
    else {
        return false;
    };
    cause.kind() == ErrorKind::ConnectionRefused
}
