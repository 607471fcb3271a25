//! Warnings about service ports whose container port is not published on the host. HAProxy cannot
//! reach such ports; only an agent's built-in proxy can.

use catalog::{InstanceRecord, Protocol};
use problem::Problem;
use routes::PrivatePortReason;

/// A service port that HAProxy cannot route to the instances of one host.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct UnroutableServicePort {
    pub(super) service: String,
    hostname: String,
    service_port: u16,
    port: PrivatePortReason,
}

impl UnroutableServicePort {
    /// Returns the unpublished TCP service ports of an instance, if it should receive traffic.
    pub(super) fn from_record(record: &InstanceRecord) -> impl Iterator<Item = Self> {
        let ports = record.port_list().iter().filter(|port| {
            let is_served = port.service_port != 0 && port.protocol() == Some(Protocol::Tcp);
            record.is_alive() && is_served && port.has_host_only_address()
        });
        ports.map(|port| Self {
            service: record.name.clone(),
            hostname: record.hostname.clone(),
            service_port: port.service_port,
            port: PrivatePortReason::from_address(&port.ip, port.port),
        })
    }

    pub(super) fn to_problem(&self) -> Problem {
        let (service, hostname, service_port) = (&self.service, &self.hostname, self.service_port);
        let what = format!(
            "HAProxy does not serve {service} at {hostname} on service port {service_port}"
        );
        let problem = Problem::warning("haproxy", what).with_subject(service);
        self.port.add_cause_and_remedy(problem)
    }
}
