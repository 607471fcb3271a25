//! Problems of instances that get no traffic, or get it only for lack of a better one.

use catalog::Port;
use problem::Problem;

use super::{ExclusionReason, RouteExclusion, data_homes, instance_address::is_loopback};

/// Returns the problem of a service whose instances are all backups.
pub fn only_backups_problem(service: &str) -> Problem {
    Problem::warning("backup", format!("service {service} has only backups"))
        .with_subject(service)
        .with_cause("all its instances on live hosts have SidecarBackup=true or Backup=true, so only the oldest healthy one gets traffic")
        .with_remedy("restore the primary's host, or start an instance that is not a backup; if \
              Backup=true is meant for another tool, add SidecarBackup=false")
}

/// Returns the problem of a service whose traffic goes to [late](catalog::InstanceRecord::is_late)
/// instances.
pub fn late_instances_problem(service: &str) -> Problem {
    Problem::warning(
        "route",
        format!("{service} still gets requests although its health checks time out"),
    )
    .with_subject(service)
    .with_cause(
        "no instance is healthy, so each is used for up to 20 s after its last passed check",
    )
    .with_remedy("if it is overloaded, add instances")
}

/// The reason why a proxy without tunnels cannot reach a private port (one whose address is only
/// valid on its own host).
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PrivatePortReason {
    /// The container does not publish this port.
    Unpublished(u16),
    /// The port is only published on a loopback address.
    OnLoopback,
}

impl PrivatePortReason {
    /// Determines why a record's port at `ip` and `port` is only reachable from its own host: it is
    /// either on a loopback address or unpublished.
    pub fn from_address(ip: &str, port: u16) -> Self {
        match ip.parse().is_ok_and(|ip| is_loopback(&ip)) {
            true => Self::OnLoopback,
            false => Self::Unpublished(port),
        }
    }

    /// Adds this reason's cause and remedy to `problem`, which reports that a proxy cannot reach
    /// the port.
    pub fn add_cause_and_remedy(self, problem: Problem) -> Problem {
        match self {
            Self::Unpublished(port) => problem
                .with_cause(format!("port {port} of its container is not published"))
                .with_remedy(format!(
                    "publish the port by starting the container with -p {port}"
                )),
            Self::OnLoopback => problem
                .with_cause("its port is published only at a loopback address")
                .with_remedy("publish the port to every machine: -p PORT, not -p 127.0.0.1:…:PORT"),
        }
    }
}

impl RouteExclusion {
    /// Builds the problem that reports why the instance is left out of a route. Unless data is at
    /// risk, it is only a warning: every host reports it, but only the instance's own host can fix
    /// it.
    pub fn to_problem(&self) -> Problem {
        let (service, host, port) = (&self.service, &self.hostname, self.service_port);
        let mut command = "";
        let place = match self.is_static {
            true => "in the static file",
            false => "in its labels",
        };
        let remedy = match &self.reason {
            ExclusionReason::PortOwnedBy(_) => format!("give it another service port {place}"),
            ExclusionReason::PortReserved => "wait a minute".to_owned(),
            ExclusionReason::PortOfDeadHost { host, .. } => {
                format!(
                    "give it another service port {place}, or forget {host} if it is gone for good"
                )
            }
            ExclusionReason::UnknownMode(_) => {
                format!("set its ProxyMode to http, tcp or ws {place}")
            }
            ExclusionReason::ModeDiffers(_) => {
                format!("give all instances of {service} the same ProxyMode")
            }
            ExclusionReason::NoAddress(name) if Port::is_dns_name(name) => {
                format!("make {name} resolve on the host whose static file lists it")
            }
            ExclusionReason::NoAddress(_) | ExclusionReason::OnLoopback(_) if self.is_static => {
                format!("set its IP to an address that other hosts can reach, {place}")
            }
            ExclusionReason::NoAddress(_) => format!("set SIDECAR_ADVERTISE_IP on {host}"),
            ExclusionReason::OnLoopback(_) | ExclusionReason::NoKey => {
                command = "sidecar join-token";
                "to enable tunnels, start all agents with the join line that this command prints"
                    .to_owned()
            }
            ExclusionReason::NoTunnel => {
                format!("run an agent of this version with the cluster's gossip key on {host}")
            }
            ExclusionReason::SecondCopy(home) => {
                return data_homes::off_home_copy_problem(self, home);
            }
            ExclusionReason::NoPort => "publish the port with -p".to_owned(),
        };
        let (id, protocol) = (&self.id, self.protocol.as_str());
        let mut summary = format!("instance {id} of {service} on {host} is not routed");
        if port != 0 {
            summary.push_str(&format!(" at {protocol} port {port}"));
        }
        let problem = Problem::warning("route", summary)
            .with_subject(id)
            .with_cause(&self.reason)
            .with_remedy(remedy);
        match &self.reason {
            ExclusionReason::PortOfDeadHost { host, .. } => problem.with_command_to_forget(host),
            _ => problem.with_command(command),
        }
    }
}
