//! Tests of the ports behind DNS names, which the servers do not notice.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use catalog::Protocol;
use futures_util::{StreamExt as _, stream};
use net::hairpin;
use tokio::time::timeout;

/// Timeout of a test. Linux repeats a lost connection request after 1 s.
const TIMEOUT: Duration = Duration::from_millis(1500);
/// Maximum number of concurrent tests.
const TESTS_MAX: usize = 32;

/// A real port.
pub(super) type PortKey = (Protocol, u16);

/// Whether a server listens, for each tested port.
#[derive(Debug)]
pub(super) struct PortTests(BTreeMap<(IpAddr, PortKey), bool>);

impl PortTests {
    /// Tests these ports. Those of UDP have to be on this host.
    pub(super) async fn run(ports: Vec<(IpAddr, PortKey)>) -> Self {
        let tests = stream::iter(ports).map(|(ip, (protocol, port))| async move {
            let listens = hairpin::listens(protocol, SocketAddr::new(ip, port));
            (
                (ip, (protocol, port)),
                timeout(TIMEOUT, listens).await == Ok(true),
            )
        });
        Self(tests.buffer_unordered(TESTS_MAX).collect().await)
    }

    /// `None` if the port was not tested: a name may have changed since the tests began.
    pub(super) fn is_open(&self, ip: IpAddr, port: PortKey) -> Option<bool> {
        self.0.get(&(ip, port)).copied()
    }
}
