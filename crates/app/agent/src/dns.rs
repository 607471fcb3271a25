//! Start-up of the DNS server, if it is configured.

use std::{net::IpAddr, sync::Arc};

use dns::{self, SharedDnsStatus, ZoneSettings};
use net::bind_address::reachable_ip_for_bound;
use routes::{RoutingView, is_loopback};
use tokio::sync::watch;

use super::Agent;

impl Agent {
    /// Starts the DNS server. It resolves every service name to the IP address `services`, at which
    /// the data plane listens.
    pub(super) fn start_dns(
        &self,
        services: Option<IpAddr>,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
    ) -> Option<Arc<SharedDnsStatus>> {
        let config = &self.config.dns;
        let address = config.bind?;
        let zone_settings = ZoneSettings {
            ttl: config.ttl,
            services: services.map(|ip| reachable_ip_for_bound(ip, self.advertised_ip())),
            server: reachable_ip_for_bound(address.ip(), self.advertised_ip()),
            is_private: self.config.gossip_security.is_private,
            one_machine: is_loopback(&self.initial_advertised_ip),
        };
        let status = Arc::new(SharedDnsStatus::default());
        let (server_status, views_rx, shutdown) =
            (status.clone(), views_rx.clone(), self.shutdown.clone());
        #[cfg(target_os = "linux")]
        if let Some(ip) = services.filter(|ip| *ip == address.ip() || address.ip().is_unspecified())
        {
            self.register_dns_zone((ip, address.port()).into());
        }
        self.tasks.spawn_blocking(move || {
            dns::run(address, zone_settings, views_rx, &server_status, &shutdown);
        });
        Some(status)
    }

    /// Registers the DNS zone `sidecar` with systemd-resolved until this host leaves the cluster.
    ///
    /// Registering assigns the DNS server's address to a dummy interface. That is safe only for the
    /// services' bind address, which the agent owns. So nothing is registered for a wildcard,
    /// loopback or advertised address.
    #[cfg(target_os = "linux")]
    fn register_dns_zone(&self, server: std::net::SocketAddr) {
        let ip = server.ip();
        if ip.is_unspecified() || is_loopback(&ip) || ip == self.advertised_ip() {
            return;
        }
        if let Err(error) = net::linux::resolved_link::register_zone("sidecar", server) {
            return tracing::info!(%error, "the zone is not registered with systemd-resolved");
        }
        let (leaving, shutdown) = (self.leaving.clone(), self.shutdown.clone());
        sys::task::spawn_tracked(&self.tasks, async move {
            shutdown.cancelled().await;
            if leaving.is_cancelled() {
                sys::task::run_blocking_work(net::linux::resolved_link::unregister_zone).await;
            }
        });
    }
}
