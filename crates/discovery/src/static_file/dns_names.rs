//! DNS names in the `IP` of static ports.
//!
//! The announcing host resolves them, so all hosts route to the same address, whatever their version or name servers. The ID of
//! an instance depends on the name, so its drain and health survive a change of the address.
//!
//! Two kinds of ports are announced as written, for readers of the catalog that resolve names themselves: those whose name has
//! never resolved, and those without a service port.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use catalog::{LocalHost, Port};
use net::resolver::{NameTracker, Resolver};
use problem::Problem;
use tokio::sync::watch;

use crate::Instance;

/// Interval between lookups of a name. The resolver's cache answers most of them.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time for which a new name delays the other services of the file.
const FIRST_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// The DNS names of a static file, and their addresses.
#[derive(Debug)]
pub struct DnsNames {
    tracker: NameTracker,
    host_tx: watch::Sender<LocalHost>,
}

impl DnsNames {
    /// Starts with the [`LocalHost::static_addresses`] of `host_tx`, and keeps them up to date.
    pub fn new(
        resolver: Resolver,
        advertise_ip: IpAddr,
        host_tx: watch::Sender<LocalHost>,
    ) -> Self {
        // Other hosts connect to the address too, and are known to have the family of the advertised one.
        let mut tracker =
            NameTracker::new(resolver, LOOKUP_INTERVAL).preferring_family_of(advertise_ip);
        for (name, address) in &host_tx.borrow().static_addresses {
            tracker.insert(name, Some(*address));
        }
        Self { tracker, host_tx }
    }

    /// Follows the names of `instances` from now on, and waits briefly for the addresses of new ones.
    pub async fn follow(&mut self, instances: &[Instance]) {
        let ports = instances
            .iter()
            .flat_map(|instance| instance.service.port_list());
        let names: BTreeSet<String> = ports.filter_map(name_of).collect();
        self.tracker
            .set_names(&names.iter().map(String::as_str).collect());
        self.tracker.settle(FIRST_LOOKUP_TIMEOUT).await;
        self.publish();
    }

    /// Waits until an address or a problem changes. Cancel safe.
    pub(super) async fn changed(&mut self) {
        self.tracker.changed().await;
        self.publish();
    }

    fn publish(&self) {
        let addresses = BTreeMap::from_iter(self.tracker.addresses());
        self.host_tx.send_if_modified(|host| {
            let previous = std::mem::replace(&mut host.static_addresses, addresses);
            previous != host.static_addresses
        });
    }

    /// Writes the current addresses into the ports of `instance`. Returns whether a port changed.
    pub fn apply(&self, instance: &mut Instance) -> bool {
        let announced = instance.service.port_list();
        let written = instance.written_ports.as_deref().unwrap_or(announced);
        let host = self.host_tx.borrow();
        let mut ports = written.to_vec();
        for port in &mut ports {
            if let Some(address) = name_of(port).and_then(|name| host.static_addresses.get(&name)) {
                port.ip = address.to_string();
            }
        }
        if ports == announced {
            return false;
        }
        instance.written_ports = Some(written.to_vec());
        instance.service.ports = Some(ports);
        true
    }

    /// One problem for each name whose latest lookup failed.
    pub fn problems(&self) -> Vec<Problem> {
        let host = self.host_tx.borrow();
        let problem = |(name, reason): (&str, &str)| {
            let effect = match host.static_addresses.get(name) {
                Some(address) => format!("keeping its last address, {address}"),
                None => "its ports have no route".to_owned(),
            };
            Problem::warning("static", format!("cannot resolve {name}; {effect}"))
                .about(name)
                .because(reason)
                .fix("check the name in the static file, and the name servers in /etc/resolv.conf")
        };
        self.tracker.errors().map(problem).collect()
    }
}

/// The name to resolve for a port, in lower case.
fn name_of(port: &Port) -> Option<String> {
    (port.service_port != 0 && Port::is_dns_name(&port.ip)).then(|| port.ip.to_ascii_lowercase())
}
