//! Counters of calls by ServicePort and source. A connection looks its meter up once, so a request costs two additions.
//!
//! A reading resets the meters, and removes those without a connection.

use std::{
    collections::HashMap,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc, Mutex, OnceLock, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use catalog::{Protocol, ProxyMode};
use futures_util::future::BoxFuture;

use super::listener::Port;
use crate::{
    calls::{AtomicHistogram, Calls, Reading, Source, Unit},
    kernel, lock,
    plane::Counters,
};

/// Maximum number of meters. Further sources count as programs of this host, which take one more meter for each port.
const METERS_MAX: usize = 4096;

/// Meters of one proxy. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct Meters {
    /// By the address of the port in memory, which its entry reserves, and by client.
    entries: Arc<Mutex<HashMap<(usize, Client), Entry>>>,
    /// Whether to look up the control groups of this host's clients, which costs a system call for each connection.
    has_host_network: Arc<AtomicBool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Client {
    Host,
    Address(IpAddr),
    ControlGroup(u64),
}

#[derive(Debug)]
struct Entry {
    /// Each connection holds a reference.
    meter: Arc<Meter>,
    port: Weak<Port>,
    /// Service of the port, for the time after it is closed.
    service: String,
    unit: Unit,
    /// Time of the last new connection.
    connected: SystemTime,
}

/// Calls of one source to one port.
#[derive(Debug, Default)]
pub(super) struct Meter {
    total: AtomicU64,
    errors: AtomicU64,
    /// Allocated by the first response.
    latency: OnceLock<Box<AtomicHistogram>>,
}

impl Meters {
    /// Returns the meter for a new connection or session from `client`.
    pub(super) fn open(
        &self,
        port: &Arc<Port>,
        protocol: Protocol,
        client: SocketAddr,
    ) -> Arc<Meter> {
        let ip = client.ip().to_canonical();
        let client = if ip != port.address.ip() && !ip.is_loopback() {
            Client::Address(ip)
        } else if self.has_host_network.load(Relaxed) {
            let mut to = port.address;
            if to.ip().is_unspecified() {
                to.set_ip(ip);
            }
            kernel::control_group_of(protocol, client, to)
                .map_or(Client::Host, Client::ControlGroup)
        } else {
            Client::Host
        };
        let (mut key, connected) = ((Arc::as_ptr(port).addr(), client), SystemTime::now());
        let mut entries = lock(&self.entries);
        if entries.len() >= METERS_MAX && !entries.contains_key(&key) {
            key.1 = Client::Host;
        }
        let entry = entries.entry(key).or_insert_with(|| Entry {
            meter: Arc::default(),
            port: Arc::downgrade(port),
            service: port.service(),
            unit: match (protocol, port.mode()) {
                (Protocol::Udp, _) | (_, ProxyMode::Tcp) => Unit::Connections,
                _ => Unit::Requests,
            },
            connected,
        });
        entry.connected = connected;
        entry.meter.clone()
    }

    /// Returns the calls since the last reading: see [`Reading`] for `has_host_network`.
    pub fn take(&self, has_host_network: bool) -> Vec<Calls> {
        self.has_host_network.store(has_host_network, Relaxed);
        let mut calls = Vec::new();
        lock(&self.entries).retain(|(_, client), entry| {
            let open = Arc::strong_count(&entry.meter) as u64 - 1;
            if let Some(port) = entry.port.upgrade() {
                entry.service = port.service();
            }
            let (meter, connected) = (&entry.meter, entry.connected);
            let latency = meter.latency.get().map(|latency| latency.take());
            calls.push(Calls {
                service: entry.service.clone(),
                source: match *client {
                    Client::Host => Source::Host,
                    Client::Address(ip) => Source::Address { ip, connected },
                    Client::ControlGroup(id) => Source::ControlGroup(id),
                },
                unit: entry.unit,
                total: meter.total.swap(0, Relaxed),
                errors: meter.errors.swap(0, Relaxed),
                open,
                latency: latency.unwrap_or_default(),
            });
            open > 0
        });
        calls
    }
}

impl Counters for Meters {
    fn take_calls<'a>(&'a self, reading: Reading<'a>) -> BoxFuture<'a, Result<Vec<Calls>, String>> {
        Box::pin(async move { Ok(self.take(reading.has_host_network)) })
    }
}

impl Meter {
    pub(super) fn count_call(&self) {
        self.total.fetch_add(1, Relaxed);
    }

    pub(super) fn count_error(&self) {
        self.errors.fetch_add(1, Relaxed);
    }

    /// Records the head of a response, an endpoint's or the proxy's own.
    pub(super) fn record_response(&self, status: u16, after: Duration) {
        self.latency.get_or_init(Box::default).record(after);
        if status >= 500 {
            self.count_error();
        }
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::test_data::route;

    #[test]
    fn open_connection_counts_for_the_current_service_of_its_port() {
        let (meters, port) = (Meters::default(), ([192, 168, 168, 168], 80).into());
        let port = Arc::new(Port::new(port));
        port.follow(&route("old", ProxyMode::default(), &[]));
        let meter = meters.open(&port, Protocol::Tcp, ([172, 17, 0, 2], 1).into());
        let take = || {
            let figures = |calls: Calls| (calls.service, calls.total, calls.open);
            Vec::from_iter(meters.take(false).into_iter().map(figures))
        };
        meter.count_call();
        assert_eq!(take(), [("old".to_owned(), 1, 1)]);
        port.follow(&route("new", ProxyMode::default(), &[]));
        assert_eq!(take(), [("new".to_owned(), 0, 1)]);
        meter.count_call();
        drop((meter, port));
        assert_eq!(take(), [("new".to_owned(), 1, 0)]);
        assert_eq!(take(), []);
    }

    #[test]
    fn clients_beyond_the_limit_count_as_the_host() {
        let (meters, port) = (Meters::default(), ([0, 0, 0, 0], 80).into());
        let port = Arc::new(Port::new(port));
        for number in 0..10_000_u32 {
            let client = ((0x0a00_0000 + number).to_be_bytes(), 1).into();
            meters.open(&port, Protocol::Tcp, client).count_call();
        }
        let calls = meters.take(false);
        assert_eq!(calls.len(), METERS_MAX + 1);
        assert_eq!(calls.iter().map(|calls| calls.total).sum::<u64>(), 10_000);
    }
}
