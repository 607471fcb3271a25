//! Names of the zone and their records, for one state of the routes. Pure.
//!
//! | name | records |
//! |---|---|
//! | `NAME.service.sidecar` | the address at which services are reached, while the service owns a service port |
//! | `services.sidecar` | the same address, always |
//! | `NAME.instances.service.sidecar` | the addresses of its instances |
//! | `_NAME._tcp.service.sidecar`, `_PORT._NAME._tcp.service.sidecar` | their real ports, all or those of a service port |
//! | `10-0-0-1.NAME.instances.service.sidecar` | one address, which SRV records point to |
//!
//! For an instance that only the proxy may connect to, these records hold the services' address and
//! the service port instead of the instance's own address.
//!
//! The domain `sidecar.local` has the same records as `service.sidecar`, for compatibility:
//! sidecar-dns of the original Sidecar project served `_PORT._NAME._tcp.sidecar.local`.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
};

use catalog::{Protocol, ServicePortOwnership, Snapshot, Timestamp};
use hickory_proto::rr::{
    Name, RData,
    rdata::{NS, SOA},
};

use super::{
    names::assign_dns_labels,
    record::{AddressRecords, EncodedRecord},
    service::{EndpointRecords, InstanceAddress, ServiceRecordInputs, ServiceRecords},
};
use routes::{Endpoint, Route, Routes, udp_endpoints};

/// Timers in the SOA record, in seconds. Only secondary name servers use them, and this zone has
/// none, but the record requires the fields.
const SOA_REFRESH_SECS: i32 = 3600;
const SOA_RETRY_SECS: i32 = 600;
const SOA_EXPIRE_SECS: i32 = 86_400;
/// Maximum number of labels in a name of the zone.
const LABELS_PER_NAME_MAX: usize = 5;

/// Settings of the DNS zone that do not change while an agent runs.
#[derive(Debug, Clone)]
pub struct ZoneSettings {
    /// TTL of all records, in seconds.
    pub ttl: u32,
    /// IP address at which clients reach all service ports; `None` without a data plane.
    pub services: Option<IpAddr>,
    /// IP address of this DNS server, served as `ns.sidecar`.
    pub server: IpAddr,
    /// Whether this host connects to other hosts only through encrypted tunnels between their
    /// proxies (`SIDECAR_PRIVATE`).
    pub is_private: bool,
    /// Whether all hosts of the cluster run on one machine, and so share its loopback interface.
    pub one_machine: bool,
}

/// The DNS zone: all names and their encoded records.
#[derive(Debug)]
pub(super) struct Zone {
    settings: ZoneSettings,
    services_address_records: AddressRecords,
    server_address_records: AddressRecords,
    /// The zone's SOA record; `ns` is its NS record.
    pub(super) soa: EncodedRecord,
    pub(super) ns: EncodedRecord,
    /// Records of each service, keyed by its DNS label.
    services: HashMap<Box<[u8]>, Arc<ServiceRecords>>,
    /// One sentence for each service that has no DNS name, giving the reason.
    pub(super) nameless: Vec<String>,
}

/// Result of looking up a name in the zone.
#[derive(Debug)]
pub(super) enum ZoneLookup<'a> {
    /// The name is outside of the zone.
    OutsideZone,
    /// The name is in the zone. It ends with the zone's own name, and `apex` is the length of that
    /// suffix in bytes.
    InZone {
        apex: usize,
        /// Node of the name; `None` if the name does not exist.
        name_records: Option<NameRecords<'a>>,
    },
}

/// Records of an existing name.
#[derive(Debug)]
pub(super) enum NameRecords<'a> {
    /// The zone's own name, which has the SOA and NS records.
    Apex,
    /// An empty non-terminal: only longer names exist below it.
    EmptyNonTerminal,
    Addresses(&'a AddressRecords),
    /// The record of one instance address. SRV records use its name as their target.
    Address(&'a EndpointRecords),
    /// The SRV endpoints of a service, optionally restricted to one service port.
    Endpoints(&'a [EndpointRecords], Option<u16>),
}

/// Whether an instance has a port that DNS lists while the instance is healthy: a UDP port, or a
/// TCP port with a service port.
fn has_ports_listed_in_dns(instance: &catalog::InstanceRecord) -> bool {
    let mut ports = instance.port_list().iter();
    ports.any(|port| match port.protocol() {
        Some(Protocol::Tcp) => port.service_port != 0,
        Some(Protocol::Udp) => true,
        None => false,
    })
}

/// Returns the services to which the cluster has assigned at least one service port. Unhealthy
/// services are included so that their names keep resolving: programs such as nginx resolve a name
/// once, at startup, and exit if it does not exist.
fn service_port_owners<'a>(routes: &'a Routes, snapshot: &'a Snapshot) -> BTreeSet<&'a str> {
    let routed = routes.by_port.values().chain(routes.udp.values());
    let mut owners = BTreeSet::from_iter(routed.map(|route| &*route.service));
    if routes.vacant.is_empty() {
        return owners;
    }
    // A `tcp`-mode port without healthy instances has no route, so use the catalog to find the
    // service that the port is assigned to. Several services may ask for the same port. Skip those
    // whose request is still waiting or was excluded from the routes.
    let excluded = routes.excluded.iter();
    let excluded = excluded.map(|claim| (claim.protocol, claim.service_port, &*claim.service));
    let excluded: HashSet<_> = excluded.collect();
    for instance in snapshot.instances().filter(|record| !record.is_tombstone()) {
        let is_owned = |port: &catalog::Port| {
            port.protocol().is_some_and(|protocol| {
                port.claim_state != ServicePortOwnership::Waiting
                    && routes.vacant.contains_key(&(protocol, port.service_port))
                    && !excluded.contains(&(protocol, port.service_port, &*instance.name))
            })
        };
        if instance.port_list().iter().any(is_owned) {
            owners.insert(&instance.name);
        }
    }
    owners
}

fn parse_name(text: &str) -> Name {
    Name::from_ascii(text).expect("invariant: the zone's own names are names")
}

impl Zone {
    /// A zone without services.
    pub(super) fn new(settings: ZoneSettings) -> Self {
        Self {
            services_address_records: AddressRecords::new(settings.ttl, settings.services),
            server_address_records: AddressRecords::new(settings.ttl, [settings.server]),
            soa: build_soa_record(settings.ttl, Timestamp::EPOCH),
            ns: EncodedRecord::new(settings.ttl, RData::NS(NS(parse_name("ns.sidecar.")))),
            services: HashMap::new(),
            nameless: Vec::new(),
            settings,
        }
    }

    /// Builds the zone for these routes and the UDP ports in `snapshot`. Reuses the records of
    /// unchanged services.
    #[must_use]
    pub(super) fn rebuild(&self, routes: &Routes, snapshot: &Snapshot) -> Self {
        let datagrams = udp_endpoints(snapshot, &routes.excluded, self.settings.one_machine);
        let mut inputs_by_service: BTreeMap<&str, ServiceRecordInputs> = BTreeMap::new();
        let is_direct = |protocol, port, route: &Route, endpoint: &Endpoint| {
            let is_public = || endpoint.is_externally_reachable((protocol, port), snapshot);
            !route.is_private || (!self.settings.is_private && is_public())
        };
        for owner in service_port_owners(routes, snapshot) {
            inputs_by_service.entry(owner).or_default().owns_port = true;
        }
        for (port, route) in routes.tcp_routes_with_endpoints() {
            let inputs = inputs_by_service.entry(&route.service).or_default();
            let contacts = route.endpoints.iter().filter_map(|endpoint| {
                let is_direct = is_direct(Protocol::Tcp, port, route, endpoint);
                let mut contact = self.client_facing_address(port, endpoint, is_direct)?;
                // The instance runs on this host. Answer with the address that this host announces
                // to the cluster instead of the local one, since the DNS client may be outside this
                // host's NAT.
                if is_direct
                    && *endpoint.hostname == *snapshot.hostname
                    && let Some(record) =
                        snapshot.instance_by_host_and_id(&endpoint.hostname, &endpoint.id)
                {
                    contact.address =
                        routes::announced_address(record, Protocol::Tcp, endpoint.address);
                }
                Some(contact)
            });
            inputs.tcp.extend(contacts);
        }
        for (port, route) in routes.udp.iter().filter(|(_, route)| route.is_private) {
            let inputs = inputs_by_service.entry(&route.service).or_default();
            let relayed = route.endpoints.iter();
            let relayed =
                relayed.filter(|endpoint| !is_direct(Protocol::Udp, *port, route, endpoint));
            inputs.udp.extend(
                relayed.filter_map(|endpoint| self.client_facing_address(*port, endpoint, false)),
            );
        }
        for (instance, endpoints) in &datagrams {
            let inputs = inputs_by_service.entry(instance).or_default();
            let direct = endpoints.iter().filter(|(_, endpoint)| {
                let host = snapshot.tunnel_hosts.get(&*endpoint.hostname);
                !self.settings.is_private && !host.is_some_and(|host| host.is_private)
            });
            inputs.udp.extend(
                direct.filter_map(|(port, endpoint)| {
                    self.client_facing_address(*port, endpoint, true)
                }),
            );
        }
        let existing = || snapshot.instances().filter(|record| !record.is_tombstone());
        let oldest = |name: &str| {
            let records = existing().filter(|instance| instance.name == name);
            let created = records.map(|instance| instance.created);
            created.min().unwrap_or(Timestamp::EPOCH)
        };
        // Include services without healthy instances, so that another service cannot take their DNS
        // label. Such services keep their service ports in the same way.
        let unhealthy =
            existing().filter(|instance| !instance.is_alive() && has_ports_listed_in_dns(instance));
        let unhealthy = unhealthy.map(|instance| instance.name.as_str());
        let names: BTreeSet<&str> = inputs_by_service.keys().copied().chain(unhealthy).collect();
        let names = assign_dns_labels(names, oldest);
        let instances = parse_name("instances.service.sidecar.");
        let ttl = self.settings.ttl;
        let records = names.by_label.into_iter().filter_map(|(label, instance)| {
            let inputs = inputs_by_service.remove(instance)?;
            let key: Box<[u8]> = label.as_bytes().into();
            let before = self.services.get(&key);
            let instance = ServiceRecords::build_or_reuse(&label, &instances, ttl, inputs, before);
            Some((key, instance))
        });
        Self {
            services: records.collect(),
            soa: build_soa_record(ttl, snapshot.last_changed),
            nameless: names.nameless,
            settings: self.settings.clone(),
            services_address_records: self.services_address_records.clone(),
            server_address_records: self.server_address_records.clone(),
            ns: self.ns.clone(),
        }
    }

    /// Returns the address that DNS gives to clients for an endpoint. That is the endpoint's own
    /// address if `is_direct` is set, and otherwise the proxy's address. Returns `None` if the
    /// proxy is needed but this host has no data plane.
    fn client_facing_address(
        &self,
        service_port: u16,
        endpoint: &Endpoint,
        is_direct: bool,
    ) -> Option<InstanceAddress> {
        let address = match is_direct {
            true => endpoint.address,
            false => (self.settings.services?, service_port).into(),
        };
        Some(InstanceAddress {
            service_port,
            address,
            weight: endpoint.weight,
        })
    }

    /// TTL of all records, in seconds.
    pub(super) fn ttl(&self) -> u32 {
        self.settings.ttl
    }

    /// Returns the number of services that have a DNS name.
    pub(super) fn service_count(&self) -> usize {
        self.services.len()
    }

    /// Looks up `name`, which must be in lower case.
    pub(super) fn find(&self, name: &Name) -> ZoneLookup<'_> {
        let mut labels: [&[u8]; LABELS_PER_NAME_MAX + 1] = [b""; LABELS_PER_NAME_MAX + 1];
        let mut count = 0;
        for (slot, label) in labels.iter_mut().zip(name.iter().rev()) {
            *slot = label;
            count += 1;
        }
        let (apex, name_records) = match &labels[..count] {
            [b"local", b"sidecar"] => (15, Some(NameRecords::Apex)),
            [b"local", b"sidecar", rest @ ..] => (15, self.find_in_service_domain(rest)),
            [b"sidecar"] => (9, Some(NameRecords::Apex)),
            [b"sidecar", b"service", rest @ ..] => (9, self.find_in_service_domain(rest)),
            [b"sidecar", b"services"] => (
                9,
                Some(NameRecords::Addresses(&self.services_address_records)),
            ),
            [b"sidecar", b"ns"] => (
                9,
                Some(NameRecords::Addresses(&self.server_address_records)),
            ),
            [b"sidecar", ..] => (9, None),
            _ => return ZoneLookup::OutsideZone,
        };
        ZoneLookup::InZone { apex, name_records }
    }

    /// Looks up a name under `service.sidecar`. `labels` are the name's remaining labels, from
    /// right to left.
    fn find_in_service_domain(&self, labels: &[&[u8]]) -> Option<NameRecords<'_>> {
        match labels {
            [] | [b"_tcp" | b"_udp"] => Some(NameRecords::EmptyNonTerminal),
            [b"instances", name] => {
                let service = self.find_service(name)?;
                let has_instances = !(service.tcp.is_empty() && service.udp.is_empty());
                has_instances.then_some(NameRecords::Addresses(&service.addresses))
            }
            [b"instances", name, address] => {
                let endpoint = self.find_service(name)?.find_by_address_label(address)?;
                Some(NameRecords::Address(endpoint))
            }
            [protocol @ (b"_tcp" | b"_udp"), name, port @ ..] => {
                let service = self.find_service(name.strip_prefix(b"_")?)?;
                let endpoints = match *protocol {
                    b"_tcp" => &service.tcp,
                    _ => &service.udp,
                };
                let port = match port {
                    [] => None,
                    [port] => Some(parse_port_label(port)?),
                    _ => return None,
                };
                let leads = |endpoint: &EndpointRecords| {
                    port.is_none_or(|port| endpoint.service_ports.contains(&port))
                };
                let is_there = endpoints.iter().any(leads);
                is_there.then_some(NameRecords::Endpoints(endpoints, port))
            }
            [name] => match self.find_service(name) {
                Some(service) if service.owns_port => {
                    Some(NameRecords::Addresses(&self.services_address_records))
                }
                _ => (*name == b"instances").then_some(NameRecords::EmptyNonTerminal),
            },
            _ => None,
        }
    }

    /// Finds the service with this DNS label. An underscore in `label` matches a hyphen, because
    /// underscores in a service's name become hyphens in its label.
    fn find_service(&self, label: &[u8]) -> Option<&ServiceRecords> {
        let label = if label.contains(&b'_') {
            let hyphen = |byte: &u8| if *byte == b'_' { b'-' } else { *byte };
            Cow::Owned(label.iter().map(hyphen).collect())
        } else {
            Cow::Borrowed(label)
        };
        self.services.get(&*label).map(|records| &**records)
    }
}

fn parse_port_label(label: &[u8]) -> Option<u16> {
    let digits = label.strip_prefix(b"_")?;
    let port = std::str::from_utf8(digits).ok()?;
    port.parse().ok().filter(|port| *port != 0)
}

/// SOA record: names the origin of the zone, and the TTL of negative answers.
fn build_soa_record(ttl: u32, changed: Timestamp) -> EncodedRecord {
    // An SOA serial number only has to increase, so use the time of the last change in seconds.
    let seconds = changed.since(Timestamp::EPOCH).as_secs();
    let serial = u32::try_from(seconds & u64::from(u32::MAX)).unwrap_or_default();
    let (server, mail) = (parse_name("ns.sidecar."), parse_name("hostmaster.sidecar."));
    let soa = SOA::new(
        server,
        mail,
        serial,
        SOA_REFRESH_SECS,
        SOA_RETRY_SECS,
        SOA_EXPIRE_SECS,
        ttl,
    );
    EncodedRecord::new(ttl, RData::SOA(soa))
}
