//! Makes HAProxy release a port that it has bound in advance, when a container on this host needs
//! to publish that port.

use std::{
    collections::BTreeSet,
    net::IpAddr,
    ops::RangeInclusive,
    sync::{Arc, Mutex},
};

use catalog::Protocol;
use routes::RoutingView;
use tokio::sync::{Notify, watch};

use sys::lock;

/// The ports on which HAProxy listens, and those that were released to containers. Clones share
/// this state.
#[derive(Debug, Clone, Default)]
pub(in crate::haproxy) struct ListeningPorts {
    pub(super) open: Arc<Mutex<Vec<RangeInclusive<u16>>>>,
    /// Ports whose sockets were closed so that a container could publish them. The next HAProxy
    /// process reopens them, unless a container has them.
    pub(super) closed: Arc<Mutex<BTreeSet<u16>>>,
    /// Notified after HAProxy has started or reloaded. Its ports are then checked again, because a
    /// container that needs one may have been created meanwhile.
    pub(super) opened: Arc<Notify>,
}

impl ListeningPorts {
    /// Closes HAProxy's listener on a port as soon as a container may be about to publish that
    /// port. The container starts within milliseconds, so this cannot wait for a reload, or for the
    /// reconciliation loop, which may be busy reloading.
    #[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
    pub(in crate::haproxy) async fn close_ports_containers_need(
        self,
        bind: IpAddr,
        mut views_rx: watch::Receiver<Arc<RoutingView>>,
    ) {
        let mut before = BTreeSet::new();
        loop {
            let needed = ports_reserved_for_containers(&views_rx.borrow_and_update());
            for port in needed.difference(&before) {
                let is_open = lock(&self.open).iter().any(|range| range.contains(port));
                if is_open && lock(&self.closed).insert(*port) {
                    #[cfg(target_os = "linux")]
                    net::linux::sock_diag::destroy_all_listeners((bind, *port).into());
                }
            }
            before = tokio::select! {
                Ok(()) = views_rx.changed() => needed,
                () = self.opened.notified() => BTreeSet::new(),
            };
        }
    }
}

/// Returns the ports on which HAProxy must not listen, because a container on this host publishes
/// them or may be about to. For a port that has a route, the mere possibility is not enough: it is
/// included only once a container is known to publish it.
pub(in crate::haproxy) fn ports_reserved_for_containers(view: &RoutingView) -> BTreeSet<u16> {
    let published = view.host.published_ports.iter();
    let published = published.filter(|(protocol, _)| *protocol == Protocol::Tcp);
    let expected = view.host.pending_service_ports.iter();
    let expected = expected.filter(|port| !view.routes.by_port.contains_key(port));
    published
        .map(|(_, port)| *port)
        .chain(expected.copied())
        .collect()
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    #[ignore = "needs CAP_NET_ADMIN; tests/run runs it"]
    #[tokio::test]
    async fn port_published_during_a_start_is_closed_after_it() {
        let listener = std::net::TcpListener::bind("127.77.3.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let mut view = RoutingView::empty("here", "lab");
        let host = Arc::make_mut(&mut view.host);
        host.published_ports.insert((Protocol::Tcp, address.port()));
        let (_views_tx, views_rx) = watch::channel(Arc::new(view));
        let ports = ListeningPorts::default();
        let mut release = std::pin::pin!(
            ports
                .clone()
                .close_ports_containers_need(address.ip(), views_rx)
        );
        assert_eq!(release.as_mut().now_or_never(), None);
        assert!(lock(&ports.closed).is_empty());
        lock(&ports.open).push(address.port()..=address.port());
        ports.opened.notify_one();
        assert_eq!(release.now_or_never(), None);
        assert!(lock(&ports.closed).contains(&address.port()));
        #[cfg(target_os = "linux")]
        std::net::TcpListener::bind(address).expect("the port is free");
    }
}
