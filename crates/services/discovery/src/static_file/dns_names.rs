//! Resolves DNS names in the `IP` field of the static file's ports.
//!
//! The announcing host resolves the names, so all hosts route to the same address, whatever their
//! version or name servers. An instance's ID is derived from the name, not the address. Its drain
//! and health state therefore survive an address change.
//!
//! A port keeps its DNS name in the record if the name has never resolved, or if the port has no
//! service port. Readers of the catalog can then resolve the name themselves.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use catalog::{LocalHost, LocalityPolicy, Port};
use net::{
    interfaces::source_address_for,
    resolver::{DnsNameTracker, Resolver},
};
use problem::Problem;
use sys::task::sleep_until_or_forever;
use tokio::{sync::watch, task::JoinSet, time::Instant};
use tracing::info;

use super::{
    StaticConfig,
    dns_name::DnsName,
    own_hostname::{ServerListenAddresses, is_own_hostname_on_loopback},
    port_tests::{PortKey, PortTests},
};
use crate::Instance;

/// Interval between lookups of a name, and between tests of its ports. The resolver's cache answers
/// most lookups.
const DNS_LOOKUP_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of former IP addresses that one instance record lists. The limit exists because a
/// record has to fit into one gossip datagram.
const FORMER_ADDRESSES_MAX: usize = 8;

/// The DNS names of a static file, and their addresses.
#[derive(Debug)]
pub struct DnsNames {
    tracker: DnsNameTracker,
    /// The state of each DNS name, by lower-case name.
    names: BTreeMap<String, DnsName>,
    /// Services of the file with `OnUnhealthy=close`.
    closing_services: BTreeSet<String>,
    /// This host's name in the cluster, and its operating system hostname.
    hostnames: [String; 2],
    advertise_ip: IpAddr,
    host_tx: watch::Sender<LocalHost>,
    /// The running tests of ports; at most one task.
    tests: JoinSet<PortTests>,
    /// When the next port tests start; `None` while tests are running, or if there is no DNS name.
    tests_due: Option<Instant>,
}

impl DnsNames {
    /// Creates the tracker from the last known addresses in `host_tx`
    /// ([`LocalHost::static_addresses`]), which it then keeps up to date.
    pub fn new(
        resolver: Resolver,
        config: &StaticConfig,
        host_tx: watch::Sender<LocalHost>,
    ) -> Self {
        // Prefer the IP family of the advertised address. Other hosts connect to the resolved
        // address too, and are known to support that family.
        let mut tracker = DnsNameTracker::new(resolver, DNS_LOOKUP_INTERVAL)
            .preferring_family_of(config.advertise_ip);
        // Start from the previous agent's addresses, so that a failover during the agent's restart
        // is detected.
        let mut names = BTreeMap::new();
        for (name, address) in &host_tx.borrow().static_addresses {
            tracker.start_tracking(name, Some(*address));
            names.insert(name.clone(), DnsName::with_address(*address));
        }
        Self {
            tracker,
            names,
            closing_services: BTreeSet::new(),
            hostnames: [config.hostname.clone(), sys::hostname()],
            advertise_ip: config.advertise_ip,
            host_tx,
            tests: JoinSet::new(),
            tests_due: None,
        }
    }

    /// Starts tracking the DNS names that `instances` use, and waits up to `timeout` for new names
    /// to resolve.
    pub async fn track_names(&mut self, instances: &[Instance], timeout: Duration) {
        self.rebuild_names(instances);
        self.tracker.wait_for_first_results(timeout).await;
        self.apply_dns_lookup_results();
        // Test the host's own name first, so that its ports are never announced at the wrong
        // address. These tests are local and fast.
        let tests = PortTests::run(self.ports_to_test(|name| name.own_ports.is_some())).await;
        self.apply_port_tests(&tests);
        self.publish_addresses();
    }

    fn rebuild_names(&mut self, instances: &[Instance]) {
        for name in self.names.values_mut() {
            name.instances.clear();
            name.ports.clear();
        }
        for record in instances.iter().map(|instance| &instance.record) {
            for (text, port) in record.port_list().iter().filter_map(dns_name_and_port) {
                let name = self.names.entry(text).or_default();
                name.instances.insert(record.id.clone());
                name.ports.insert(port);
            }
        }
        self.names.retain(|_, name| !name.instances.is_empty());
        self.tracker
            .set_names(&self.names.keys().map(String::as_str).collect());
        let closing = instances
            .iter()
            .filter(|instance| instance.record.tags.closes_on_failure());
        self.closing_services = closing
            .map(|instance| instance.record.name.clone())
            .collect();
        self.tests = JoinSet::new();
    }

    /// Waits until an address or a problem changes. Cancel safe.
    pub(super) async fn wait_for_change(&mut self) {
        loop {
            let has_changed = tokio::select! {
                () = self.tracker.wait_for_lookup_change() => {
                    self.apply_dns_lookup_results();
                    true
                }
                () = sleep_until_or_forever(self.tests_due) => {
                    let ports = self.ports_to_test(|_| true);
                    sys::task::spawn_in_join_set(&mut self.tests, PortTests::run(ports));
                    self.tests_due = None;
                    false
                }
                Some(Ok(tests)) = self.tests.join_next() => self.apply_port_tests(&tests),
            };
            if has_changed {
                return self.publish_addresses();
            }
        }
    }

    /// Applies the results of the DNS lookups.
    fn apply_dns_lookup_results(&mut self) {
        for (text, address) in self.tracker.selected_addresses() {
            let Some(name) = self.names.get_mut(&text) else {
                continue;
            };
            name.set_resolved_address(
                &text,
                address,
                self.tracker.resolved_addresses(&text),
                Instant::now(),
            );
            // If the advertised address is a loopback address, all hosts are on this machine, so
            // the host's own name needs no special handling.
            let is_own = is_own_hostname_on_loopback(&text, address, &self.hostnames)
                && !self.advertise_ip.is_loopback();
            name.own_ports = is_own.then(|| name.own_ports.take().unwrap_or_default());
        }
    }

    fn ports_to_test(&self, is_wanted: fn(&DnsName) -> bool) -> Vec<(IpAddr, PortKey)> {
        let local_ip = self.local_ip();
        let names = self.names.iter().filter(|(_, name)| is_wanted(name));
        Vec::from_iter(names.flat_map(|(text, name)| {
            name.ports_to_test(&self.tracker.alternate_addresses(text), local_ip)
        }))
    }

    /// The advertised address or, behind NAT, the local address that it maps to.
    fn local_ip(&self) -> IpAddr {
        source_address_for(self.advertise_ip).unwrap_or(self.advertise_ip)
    }

    /// Applies the results of port tests and any expired timeouts, and schedules the next tests.
    /// Returns whether an instance record may have to change.
    fn apply_port_tests(&mut self, tests: &PortTests) -> bool {
        let (now, local_ip) = (Instant::now(), self.local_ip());
        let failing = self.host_tx.borrow().failing_targets.clone();
        let mut has_changed = false;
        for (text, name) in &mut self.names {
            has_changed |= name.record_listen_addresses(tests, local_ip);
            let alternatives = self.tracker.alternate_addresses(text);
            if let Some(address) =
                name.switch_address_if_failed(&alternatives, tests, &failing, now)
            {
                info!(name = text, %address, "an address of a DNS name has failed, so another one is used");
                self.tracker.set_selected_address(text, address);
                has_changed = true;
            }
            if name.former.end_rotation_if_overdue(now) {
                info!(name = text, "the DNS name has stopped rotating");
                has_changed = true;
            }
        }
        self.tests_due = (!self.names.is_empty()).then(|| now + DNS_LOOKUP_INTERVAL);
        has_changed
    }

    fn publish_addresses(&self) {
        let addresses = BTreeMap::from_iter(self.tracker.selected_addresses());
        let (mut own_names, mut loopback_ports) = (BTreeSet::new(), BTreeMap::new());
        for (text, name) in self
            .names
            .iter()
            .filter(|(_, name)| name.own_ports.is_some())
        {
            own_names.insert(text.clone());
            let ports = name
                .ports
                .iter()
                .filter(|port| name.server_listen_addresses(**port) == ServerListenAddresses::Both);
            loopback_ports.extend(ports.filter_map(|port| Some((*port, name.address?))));
        }
        self.host_tx.send_if_modified(|host| {
            let differs = host.static_addresses != addresses
                || host.own_dns_names != own_names
                || host.loopback_ports != loopback_ports;
            host.static_addresses = addresses;
            host.own_dns_names = own_names;
            host.loopback_ports = loopback_ports;
            differs
        });
    }

    /// Writes the current and former addresses of the instance's DNS names into its record. Returns
    /// whether the record has changed.
    pub fn write_resolved_addresses(&self, instance: &mut Instance) -> bool {
        let record = &mut instance.record;
        let written = instance
            .written_ports
            .as_deref()
            .unwrap_or_else(|| record.port_list());
        let (mut ports, mut former) = (written.to_vec(), BTreeSet::new());
        let mut locality = record.locality;
        for port in &mut ports {
            let named =
                dns_name_and_port(port).and_then(|(text, key)| Some((self.names.get(&text)?, key)));
            let Some((
                name @ DnsName {
                    address: Some(address),
                    ..
                },
                key,
            )) = named
            else {
                continue;
            };
            port.ip = match name.server_listen_addresses(key) {
                ServerListenAddresses::Loopback => address.to_string(),
                ServerListenAddresses::Advertised | ServerListenAddresses::Both => {
                    self.advertise_ip.to_string()
                }
            };
            former.extend(name.former.addresses_to_disconnect());
            if name.own_ports.is_some() {
                // A service listed under this host's own name may be meant for local clients, like
                // a per-host cache. So prefer the local instance by default.
                locality = locality.or(Some(LocalityPolicy::Host));
            }
        }
        let mut tags = record.tags.clone();
        // Only list the former addresses in a tag if the service closes connections to them.
        // Needless tags do harm: Go Sidecar drops an instance if only some instances of its service
        // have tags.
        if self.closing_services.contains(&record.name) {
            let former = former.into_iter().take(FORMER_ADDRESSES_MAX);
            tags.set_former_dns_addresses(&Vec::from_iter(former));
        }
        if ports == record.port_list() && tags == record.tags && locality == record.locality {
            return false;
        }
        instance.written_ports = Some(written.to_vec());
        (record.ports, record.tags, record.locality) = (Some(ports), tags, locality);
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
                .with_subject(name)
                .with_cause(reason)
                .with_remedy(
                    "check the name in the static file, and the name servers in /etc/resolv.conf",
                )
        };
        self.tracker.failed_lookups().map(problem).collect()
    }
}

/// If a port's `IP` field is a DNS name, returns that name in lower case, with the port's protocol
/// and number.
fn dns_name_and_port(port: &Port) -> Option<(String, PortKey)> {
    let key = (port.protocol()?, port.port);
    (port.service_port != 0 && Port::is_dns_name(&port.ip))
        .then(|| (port.ip.to_ascii_lowercase(), key))
}
