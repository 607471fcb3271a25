//! Records of one service: the addresses and ports of its instances.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use hickory_proto::rr::{Name, RData, rdata::SRV};

use super::record::{AddressRecords, EncodedRecord};

/// The data from which the DNS records of a service are built.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct ServiceRecordInputs {
    /// Whether the service owns a service port.
    pub(super) owns_port: bool,
    pub(super) tcp: Vec<InstanceAddress>,
    pub(super) udp: Vec<InstanceAddress>,
}

/// Address and port that DNS gives to clients for one port of a service instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct InstanceAddress {
    /// The service port that maps to this port, or 0 if there is none.
    pub(super) service_port: u16,
    pub(super) address: SocketAddr,
    pub(super) weight: u8,
}

/// The records of one service.
#[derive(Debug)]
pub(super) struct ServiceRecords {
    /// Whether the service owns a service port.
    pub(super) owns_port: bool,
    /// A and AAAA records of the service's instances.
    pub(super) addresses: AddressRecords,
    /// The service's TCP endpoints; `udp` holds its UDP endpoints.
    pub(super) tcp: Vec<EndpointRecords>,
    pub(super) udp: Vec<EndpointRecords>,
    inputs: ServiceRecordInputs,
}

/// One IP address and port at which an instance listens, with its DNS records.
#[derive(Debug)]
pub(super) struct EndpointRecords {
    /// The service ports that map to this endpoint.
    pub(super) service_ports: BTreeSet<u16>,
    pub(super) ip: IpAddr,
    /// The endpoint's SRV record.
    pub(super) srv: EncodedRecord,
    /// The A or AAAA record of the SRV target.
    pub(super) address: EncodedRecord,
}

impl ServiceRecords {
    /// Builds the records of the service with this DNS label. `instances` is the parent domain of
    /// the names of the service's instances. If the previous records (`before`) were built from the
    /// same `inputs`, they are reused.
    pub(super) fn build_or_reuse(
        label: &str,
        instances: &Name,
        ttl: u32,
        inputs: ServiceRecordInputs,
        before: Option<&Arc<Self>>,
    ) -> Arc<Self> {
        if let Some(before) = before.filter(|records| records.inputs == inputs) {
            return before.clone();
        }
        let name = instances
            // Pass the label as bytes, because hickory would require a text label that begins with
            // `xn--` to be valid Punycode.
            .prepend_label(label.as_bytes())
            .expect("invariant: a label fits below a short name");
        let tcp = build_endpoint_records(&name, ttl, &inputs.tcp);
        let udp = build_endpoint_records(&name, ttl, &inputs.udp);
        let ips: BTreeSet<IpAddr> = tcp.iter().chain(&udp).map(|endpoint| endpoint.ip).collect();
        Arc::new(Self {
            owns_port: inputs.owns_port,
            addresses: AddressRecords::new(ttl, ips),
            tcp,
            udp,
            inputs,
        })
    }

    /// Finds an endpoint whose IP address is encoded as `label`; see [`ip_to_dns_label`].
    pub(super) fn find_by_address_label(&self, label: &[u8]) -> Option<&EndpointRecords> {
        let mut endpoints = self.tcp.iter().chain(&self.udp);
        endpoints.find(|endpoint| ip_to_dns_label(endpoint.ip).as_bytes() == label)
    }
}

fn build_endpoint_records(
    name: &Name,
    ttl: u32,
    addresses: &[InstanceAddress],
) -> Vec<EndpointRecords> {
    let mut by_address: BTreeMap<SocketAddr, (u8, BTreeSet<u16>)> = BTreeMap::new();
    for instance in addresses {
        let (weight, ports) = by_address.entry(instance.address).or_default();
        *weight = instance.weight.max(*weight);
        ports.insert(instance.service_port);
    }
    by_address
        .into_iter()
        .map(|(address, (weight, service_ports))| {
            let target = name
                .prepend_label(ip_to_dns_label(address.ip()).as_bytes())
                .expect("invariant: an address fits below a service's name");
            let srv = SRV::new(0, weight.into(), address.port(), target);
            EndpointRecords {
                service_ports,
                ip: address.ip(),
                srv: EncodedRecord::new(ttl, RData::SRV(srv)),
                address: EncodedRecord::from_ip(ttl, address.ip()),
            }
        })
        .collect()
}

/// An address as a label that is also a valid host name: `10-0-0-1`, `2001-db8-0-0-0-0-0-1`.
fn ip_to_dns_label(ip: IpAddr) -> String {
    match ip {
        IpAddr::V4(ip) => ip.octets().map(|part| part.to_string()).join("-"),
        IpAddr::V6(ip) => ip.segments().map(|part| format!("{part:x}")).join("-"),
    }
}
