//! Tests whether the ports behind DNS names are open, without the servers noticing.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use catalog::Protocol;
use futures_util::{StreamExt as _, stream};
use net::hairpin;
use tokio::time::timeout;

/// Timeout of a test, long enough for Linux to retransmit a lost SYN after 1 s.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of concurrent tests.
const TESTS_MAX: usize = 32;

/// The protocol and number of a real port, as opposed to a service port.
pub(super) type PortKey = (Protocol, u16);

/// Whether a server listens, for each tested port.
#[derive(Debug)]
pub(super) struct PortTests(BTreeMap<(IpAddr, PortKey), bool>);

impl PortTests {
    /// Tests these ports. UDP ports must be on this host.
    pub(super) async fn run(ports: Vec<(IpAddr, PortKey)>) -> Self {
        let tests = stream::iter(ports).map(|(ip, (protocol, port))| async move {
            let listens = hairpin::is_listening(protocol, SocketAddr::new(ip, port));
            (
                (ip, (protocol, port)),
                timeout(TIMEOUT, listens).await == Ok(true),
            )
        });
        Self(tests.buffer_unordered(TESTS_MAX).collect().await)
    }

    /// Returns whether a server listens on the port; `None` if it was not tested, as a name may
    /// have changed since the tests began.
    pub(super) fn is_open(&self, ip: IpAddr, port: PortKey) -> Option<bool> {
        self.0.get(&(ip, port)).copied()
    }
}
