//! Hosts, services and containers of the fault test. Pure.

use serde::{Deserialize, Serialize};

/// Names of the hosts: as many as there are data planes.
pub(super) const HOSTS: [&str; 5] = ["n0", "n1", "n2", "n3", "n4"];
/// Machine that deploys and visits the site. It follows the hosts in the lab, and has neither a
/// daemon nor an agent.
pub(super) const LAPTOP: usize = HOSTS.len();
/// Host whose agent and proxy are never restarted, so that their growth can be measured.
pub(super) const STEADY_HOST: usize = 0;
/// Containers of each service, on different hosts.
pub(super) const REPLICAS: usize = 3;
/// Port of HTTP and TCP in all containers, so that a misdirected request gets an answer.
pub(super) const STREAM_PORT: u16 = 80;
/// Port of UDP in all containers.
pub(super) const DATAGRAM_PORT: u16 = 81;
/// Range of the service ports, for HAProxy.
pub(super) const SERVICE_PORTS: &str = "10080-10089";

/// In this order, each host has containers with and without published ports. Two services are in projects.
pub(super) const SERVICES: [Service; 5] = [
    Service::new("web", 10_080, &[Protocol::Http], Ports::Assigned),
    Service::new("db", 10_081, TCP_AND_UDP, Ports::Fixed),
    Service::new("shop/app", 10_082, &[Protocol::Http], Ports::Unpublished),
    Service::new("cache/app", 10_083, TCP_AND_UDP, Ports::Unpublished),
    Service::new("queue", 10_085, &[Protocol::Tcp], Ports::Fixed),
];
/// The services in mode `http`, and those in mode `tcp` whose instances all serve.
pub(super) const IN_HTTP: [usize; 2] = [0, 2];
pub(super) const BALANCED_IN_TCP: [usize; 2] = [1, 3];
const IN_PROJECTS: [usize; 2] = [3, 2];
/// The service with `Sticky=cookie`. Only clients with kept connections return the cookie.
pub(super) const STICKY: usize = 2;
/// The service that also gets instances from `sidecar deploy`.
pub(super) const RELEASED: usize = 3;
/// The service with `OnUnhealthy=close`. Its first replica is the primary, and the others have `SidecarBackup`.
pub(super) const WITH_BACKUPS: usize = 4;
/// Host of that primary. It has a sticky instance too.
pub(super) const PRIMARY_HOST: usize = host_of(WITH_BACKUPS, 0);
const BACKUP_SUFFIX: &str = "-backup";
/// The service with data, and its service port.
pub(super) const STORE: &str = "orders/db";
pub(super) const STORE_PORT: u16 = 10_084;
/// The service of `sidecar up`. It has no service port: an ingress on each of its hosts publishes this port.
pub(super) const SITE: Service =
    Service::new("site/front", 8_080, &[Protocol::Http], Ports::Unpublished);
pub(super) const SITE_HOSTS: [usize; 2] = [2, 3];
/// Number of the site in a flow. It is not among [`SERVICES`], whose containers the events manage themselves.
pub(super) const SITE_NUMBER: usize = SERVICES.len();
const TCP_AND_UDP: &[Protocol] = &[Protocol::Tcp, Protocol::Udp];

#[derive(Debug, Clone, Copy)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) port: u16,
    pub(super) protocols: &'static [Protocol],
    pub(super) ports: Ports,
}

impl Service {
    /// Beginning of the names of its containers: its project, or else its name.
    pub(super) fn stem(&self) -> &'static str {
        self.name
            .split_once('/')
            .map_or(self.name, |(project, _)| project)
    }

    const fn new(
        name: &'static str,
        port: u16,
        protocols: &'static [Protocol],
        ports: Ports,
    ) -> Self {
        Self {
            name,
            port,
            protocols,
            ports,
        }
    }
}

/// The way in which containers publish their ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ports {
    /// By `-P`. Only one service does that: "a starting engine assigns new ports, which may lead to other containers"
    /// (`docs/reference/docker.md`), and a host whose agent is away keeps its routes to the old numbers.
    Assigned,
    /// By `-p`, with a number for each container.
    Fixed,
    Unpublished,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Protocol {
    Http,
    Tcp,
    Udp,
}

/// A data plane. `Runtime` and `Classic` are the modes of HAProxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plane {
    Builtin,
    Kernel,
    Runtime,
    Classic,
    Envoy,
}

impl Plane {
    pub(super) const ALL: [Self; HOSTS.len()] = [
        Self::Builtin,
        Self::Kernel,
        Self::Runtime,
        Self::Classic,
        Self::Envoy,
    ];

    pub(super) fn is_haproxy(self) -> bool {
        matches!(self, Self::Runtime | Self::Classic)
    }

    /// Whether a host with this data plane balances the TCP connections or HTTP requests of a service by the built-in proxy.
    pub(super) fn uses_built_in_for(self, service: Service) -> bool {
        self == Self::Builtin
            || service.ports == Ports::Unpublished
            || (self == Self::Kernel && service.protocols == [Protocol::Http])
    }
}

/// The service for which a host has a stand-in. That runs in the host's own network, which has room for one.
pub(super) fn stood_in_on(host: usize) -> usize {
    IN_PROJECTS[host % 2]
}

/// Host of a replica of a service.
pub(super) const fn host_of(service: usize, replica: usize) -> usize {
    (service * REPLICAS + replica) % HOSTS.len()
}

/// Name of a container, which is also its answer to all requests.
pub(super) fn instance_name(service: usize, host: usize, number: usize) -> String {
    let is_backup = service == WITH_BACKUPS && host != PRIMARY_HOST;
    let suffix = if is_backup { BACKUP_SUFFIX } else { "" };
    format!("{}-{number}{suffix}", SERVICES[service].stem())
}

/// Whether [`instance_name`] has made this name for a backup.
pub(super) fn is_backup(instance: &str) -> bool {
    instance.ends_with(BACKUP_SUFFIX)
}

/// [`Service::stem`] of a name that [`instance_name`] has made.
pub(super) fn service_of(instance: &str) -> &str {
    instance.split_once('-').map_or("", |(service, _)| service)
}
