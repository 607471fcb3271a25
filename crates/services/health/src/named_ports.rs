//! Tests of the named TCP ports of an instance. A stand-in opens a port only after an instance has, as scripts wait for that.
//!
//! Connections decide, and not the sockets of the container: an agent may not see those, and a container may redirect a port.

use std::{io::ErrorKind, time::Duration};

use catalog::{Protocol, Service};
use net::connector::{Address, DialError};
use tokio::time::Instant;

use crate::{
    check::Check,
    probe::{Probe, ProbeFailure},
};

/// Maximum number of tested ports, which may all be in the record. Further ones count as open.
const PORTS_MAX: usize = 32;
/// Timeout for all tests; the bridge of a local engine takes microseconds.
const TIMEOUT: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct NamedPorts {
    /// Ports that have accepted no connection yet.
    awaited: Vec<Address>,
    /// Those that have refused the last test.
    refusing: Option<Vec<u16>>,
}

impl NamedPorts {
    pub(super) fn of(service: &Service) -> Self {
        let ports = service.port_list().iter();
        let named = ports.filter(|port| port.is_named() && port.protocol() == Some(Protocol::Tcp));
        let addresses = named.map(|port| Address {
            host: port.ip.clone(),
            port: port.port,
        });
        Self {
            awaited: addresses.take(PORTS_MAX).collect(),
            // Other instances have nothing to report.
            refusing: (!service.traits.is_in_project()).then(Vec::new),
        }
    }

    pub(super) fn are_open(&self) -> bool {
        self.awaited.is_empty()
    }

    /// Tests the awaited ports. Returns those that refuse, if that is news.
    pub(super) async fn test(&mut self, probe: &mut impl Probe) -> Option<Vec<u16>> {
        let deadline = Instant::now() + TIMEOUT;
        let mut refusing = Vec::new();
        for address in std::mem::take(&mut self.awaited) {
            let check = Check::Tcp {
                address: address.clone(),
                container: None,
                may_confirm: false,
            };
            let limit = deadline.saturating_duration_since(Instant::now());
            let Err(failure) = Box::pin(probe.run(&check, limit)).await else {
                continue;
            };
            // Any other failure tells nothing new: a busy program is silent, too.
            let has_refused = self
                .refusing
                .iter()
                .any(|ports| ports.contains(&address.port));
            if has_refused || is_refusal(&failure) {
                refusing.push(address.port);
            }
            self.awaited.push(address);
        }
        let before = self.refusing.replace(refusing.clone());
        (before != self.refusing).then_some(refusing)
    }
}

fn is_refusal(failure: &ProbeFailure) -> bool {
    let ProbeFailure::Tcp {
        cause: DialError::Connect { cause, .. },
        ..
    } = failure
    else {
        return false;
    };
    cause.kind() == ErrorKind::ConnectionRefused
}
