//! The layout: those settings of HAProxy that only a start or reload can change, mainly its
//! listening ports and its number of pools (pre-allocated backends).
//!
//! Ports that another program uses are left out, because HAProxy does not start if it cannot bind
//! one of its ports. Each layout has a unique `identifying_description` string in the configuration. HAProxy
//! reports it on its admin socket, which tells the agent which layout is running.
//!
//! HAProxy releases a port when a new container publishes it, and binds occupied ports once they
//! become free. Each port takes a file descriptor, and ports may use half of HAProxy's open-file
//! limit.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    ops::RangeInclusive,
};

use serde::{Deserialize, Serialize};
use socket2::{Domain, Socket, Type};

use super::plan::PoolKind;
use crate::haproxy::{
    HaproxyConfig, HaproxyPoolCounts,
    capacity::{HaproxyCapacity, ProcessLimits},
    error::HaproxyError,
};

/// Port of the statistics page, as in Go Sidecar.
pub(super) const STATISTICS_PORT: u16 = 3212;
/// Version of the generated HAProxy configuration. Increasing it makes the agent replace the
/// configuration of a HAProxy that is already running.
const CONFIG_FORMAT_VERSION: u32 = 3;
/// The `maxconn` to use if the descriptor limit certainly allows it.
pub const PREFERRED_MAXCONN: u64 = 16_384;

/// Settings from which a layout is computed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StartupLayoutInputs {
    format: u32,
    pub(super) bind: IpAddr,
    ports: Vec<RangeInclusive<u16>>,
    http: u16,
    tcp: u16,
    pub(super) user: String,
    pub(super) group: String,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) restricts_statistics: bool,
}

impl StartupLayoutInputs {
    pub(super) fn new(config: &HaproxyConfig, bind: IpAddr) -> Self {
        Self {
            format: CONFIG_FORMAT_VERSION,
            bind,
            ports: config.ports.clone(),
            http: config.pools.http,
            tcp: config.pools.tcp,
            user: config.user.clone(),
            group: config.group.clone(),
            restricts_statistics: config.restricts_statistics,
        }
    }
}

/// Static settings of a HAProxy process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StartupLayout {
    /// The settings from which this layout was computed.
    pub(super) asked: StartupLayoutInputs,
    /// Ports with a listener.
    pub(super) open: Vec<RangeInclusive<u16>>,
    /// Numbers of pre-allocated backends (pools) for HTTP and for TCP services.
    pub(super) http: u16,
    pub(super) tcp: u16,
    /// Whether the port of the statistics page is available to HAProxy.
    pub(super) has_statistics: bool,
    /// Maximum number of concurrent connections, or `MAXCONN_AUTOMATIC`.
    pub(super) connections: u64,
    /// Number of threads; `None` lets HAProxy choose.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) threads: Option<u64>,
    /// Whether HAProxy sends nothing to syslog.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_silent: bool,
}

impl StartupLayout {
    /// Computes the layout for these settings. It opens every available port of `needed`, then as
    /// many of the configured ports as the descriptors allow. `old` is the layout of the HAProxy to
    /// be replaced; its ports do not count as taken by another program. Every other port is probed,
    /// which takes some microseconds each.
    ///
    /// # Errors
    /// When the address itself is not available.
    pub(super) fn compute(
        settings: StartupLayoutInputs,
        old: Option<&Self>,
        needed: &BTreeSet<u16>,
        reserved: &BTreeSet<u16>,
        needs: &BTreeMap<PoolKind, usize>,
        limits: ProcessLimits,
    ) -> Result<Self, HaproxyError> {
        // Use at most half of the descriptors for listeners, so that some remain for connections.
        let budget = usize::try_from(limits.descriptors / 2).unwrap_or(usize::MAX);
        let bind = settings.bind;
        let old = old.filter(|old| old.asked.bind == bind);
        let mut open = BTreeSet::new();
        let configured = settings.ports.iter().cloned().flatten();
        let configured = configured.filter(|port| {
            // The statistics page listens on all addresses, so no service can have its port.
            !reserved.contains(port) && *port != STATISTICS_PORT
        });
        let needed = needed.iter().copied();
        for port in needed
            .filter(|port| !reserved.contains(port))
            .chain(configured)
        {
            if open.len() >= budget {
                break;
            }
            if open.contains(&port) || old.is_some_and(|old| old.listens_on(port)) {
                open.insert(port);
                continue;
            }
            match check_can_bind(SocketAddr::new(bind, port)) {
                Ok(()) => drop(open.insert(port)),
                Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => {
                    return Err(HaproxyError::Address(bind, error));
                }
                // The port is in use, or the agent may not bind it.
                Err(_) => {}
            }
        }
        let statistics = SocketAddr::from(([0, 0, 0, 0], STATISTICS_PORT));
        let has_statistics =
            old.is_some_and(|old| old.has_statistics) || check_can_bind(statistics).is_ok();
        let pools = |kind, configured: u16, had: Option<u16>| {
            let needed = needs.get(&kind).copied().unwrap_or_default();
            let mut count = configured.max(had.unwrap_or_default());
            while usize::from(count) < needed && count < HaproxyPoolCounts::MAX {
                count = count.max(8).saturating_mul(2).min(HaproxyPoolCounts::MAX);
            }
            count
        };
        let HaproxyCapacity {
            connections,
            threads,
        } = limits.fit_capacity(open.len() as u64, PREFERRED_MAXCONN);
        Ok(Self {
            http: pools(PoolKind::Http, settings.http, old.map(|old| old.http)),
            tcp: pools(PoolKind::Tcp, settings.tcp, old.map(|old| old.tcp)),
            open: to_port_ranges(&open),
            has_statistics,
            connections,
            threads,
            is_silent: false,
            asked: settings,
        })
    }

    /// Returns the layout (listening ports and pre-allocated backends) to assume for a running
    /// HAProxy whose real layout is unknown. It includes all configured ports and backends, so that
    /// none of HAProxy's ports is mistaken for another program's.
    pub(super) fn assumed(settings: &StartupLayoutInputs) -> Self {
        Self {
            open: settings.ports.clone(),
            http: settings.http,
            tcp: settings.tcp,
            has_statistics: true,
            connections: PREFERRED_MAXCONN,
            threads: None,
            is_silent: false,
            asked: settings.clone(),
        }
    }

    /// Whether HAProxy listens on this port.
    pub(super) fn listens_on(&self, port: u16) -> bool {
        self.open.iter().any(|range| range.contains(&port))
    }

    /// Returns the text for HAProxy's `description` setting. It contains a hash of this layout, so
    /// the agent can tell which layout a running HAProxy has.
    pub(super) fn description(&self) -> String {
        // Leave `is_silent` out of the hash. Earlier releases do not know that field, and must
        // compute the same hash to recognize the layout after a downgrade.
        let mut layout = self.clone();
        layout.is_silent = false;
        let text = serde_json::to_string(&layout).unwrap_or_default();
        format!("{DESCRIPTION_PREFIX}{:016x}", sys::fnv1a(text.bytes()))
    }
}

/// Prefix of the description of every HAProxy that an agent started.
pub(super) const DESCRIPTION_PREFIX: &str = "sidecar-runtime-";

/// Checks whether a listener can bind this address now.
///
/// # Errors
/// The error from `bind`: `AddrInUse` if another process listens on this address or on the
/// wildcard.
pub(crate) fn check_can_bind(address: SocketAddr) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, None)?;
    // Set `SO_REUSEADDR` as HAProxy does, so that recently closed connections do not make the port
    // look taken.
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

fn to_port_ranges(ports: &BTreeSet<u16>) -> Vec<RangeInclusive<u16>> {
    let mut ranges: Vec<RangeInclusive<u16>> = Vec::new();
    for port in ports {
        match ranges.last_mut() {
            Some(last) if last.end().checked_add(1) == Some(*port) => {
                *last = *last.start()..=*port;
            }
            _ => ranges.push(*port..=*port),
        }
    }
    ranges
}

#[cfg(test)]
pub(super) mod tests {
    use std::net::{Ipv4Addr, TcpListener};

    use super::*;
    use crate::haproxy::capacity::MAXCONN_AUTOMATIC;
    use proxy::test_data::assert_contains;

    pub(in super::super) fn settings(ports: &[RangeInclusive<u16>]) -> StartupLayoutInputs {
        StartupLayoutInputs {
            format: CONFIG_FORMAT_VERSION,
            restricts_statistics: false,
            bind: Ipv4Addr::new(127, 77, 0, 1).into(),
            ports: ports.to_vec(),
            http: 2,
            tcp: 1,
            user: String::new(),
            group: String::new(),
        }
    }

    /// Decides for the ports 24,000 to 24,009 and 24,020 of `bind`, of which 24,007 is reserved.
    fn decide(
        bind: [u8; 4],
        old: Option<&StartupLayout>,
        needed: &[u16],
        tcp: usize,
        descriptors: u64,
    ) -> Result<StartupLayout, HaproxyError> {
        let mut settings = settings(&[24_000..=24_009, 24_020..=24_020]);
        settings.bind = bind.into();
        let (needed, needs) = (
            needed.iter().copied().collect(),
            [(PoolKind::Tcp, tcp)].into(),
        );
        let limits = ProcessLimits {
            descriptors,
            processors: 2,
        };
        StartupLayout::compute(settings, old, &needed, &[24_007].into(), &needs, limits)
    }

    /// An address where all ports are free.
    const FREE: [u8; 4] = [127, 0, 0, 242];

    #[cfg_attr(not(target_os = "linux"), ignore = "needs shutdown() on a listener")]
    #[test]
    fn port_of_another_program_is_left_out() {
        // The other tests need all ports of their address.
        let bind = Ipv4Addr::new(127, 77, 0, 2);
        let decide = |old, needed: &[u16]| decide(bind.octets(), old, needed, 1, 20_000).unwrap();
        let foreign = TcpListener::bind((bind, 24_003)).unwrap();
        let layout = decide(None, &[24_003, 23_999]);
        assert_eq!(
            layout.open,
            [
                23_999..=24_002,
                24_004..=24_006,
                24_008..=24_009,
                24_020..=24_020
            ]
        );
        assert!(
            layout.listens_on(24_002) && !layout.listens_on(24_003) && !layout.listens_on(24_007)
        );
        // Closing would not be enough: the child of a parallel test has a copy of the socket until
        // it executes its program.
        socket2::SockRef::from(&foreign)
            .shutdown(std::net::Shutdown::Read)
            .unwrap();
        // The next layout finds this port free, and does not probe the ports of the old layout.
        let _own = TcpListener::bind((bind, 24_005)).unwrap();
        let next = decide(Some(&layout), &[24_003]);
        let open = [24_000..=24_006, 24_008..=24_009, 24_020..=24_020];
        assert_eq!(next.open, open);
        assert_ne!(next.description(), layout.description());
    }

    #[test]
    fn pools_grow_as_needed_and_never_shrink() {
        let decide = |old, tcp| decide(FREE, old, &[], tcp, 20_000).unwrap();
        let layout = decide(None, 1);
        assert_eq!((layout.http, layout.tcp), (2, 1));
        let grown = decide(Some(&layout), 40);
        assert_eq!((grown.http, grown.tcp), (2, 64));
        assert_eq!(decide(Some(&grown), 1).tcp, 64);
        assert_eq!(decide(None, 60_000).tcp, HaproxyPoolCounts::MAX);
    }

    #[test]
    fn few_descriptors_are_shared_between_ports_and_connections() {
        let layout = decide(FREE, None, &[24_020], 1, 8).unwrap();
        assert_eq!(layout.open, [24_000..=24_002, 24_020..=24_020]);
        assert_eq!(layout.connections, MAXCONN_AUTOMATIC);
    }

    #[test]
    fn address_of_another_host_is_an_error() {
        let error = decide([192, 0, 2, 1], None, &[], 1, 20_000).unwrap_err();
        assert_contains(&error.to_string(), "cannot open a port on 192.0.2.1: ");
    }
}
