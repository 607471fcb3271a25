//! Handles services with the label `SidecarIngress`. Does no I/O.
//!
//! Only one container can publish a given host port, so old and new containers cannot overlap. With
//! this label, an *ingress* publishes the service's ports instead, on each host that runs the
//! service. The ingress is a stand-in that deploys do not replace.

use discovery::{
    docker::project::{PUBLISHED_BY_STAND_IN_LABEL, STAND_IN_PORTS_MAX},
    parse_bool,
};

use crate::plan::Plan;

impl Plan<'_> {
    /// Whether a service has an ingress on this host: a stand-in that publishes the service's ports
    /// in its place.
    pub fn has_ingress(&self, name: &str) -> bool {
        self.can_have_ingress(name) && self.asks_for_ingress(name)
    }

    /// Whether the label `SidecarIngress` would take effect for a service on this host, so that a
    /// stand-in (the *ingress*) would publish the service's ports.
    pub(crate) fn can_have_ingress(&self, name: &str) -> bool {
        self.publishes_ports_on_member(name) && self.reason_against_ingress(name).is_none()
    }

    /// Whether this host has an ingress container (a stand-in that publishes ports) for the
    /// service, even one that is no longer wanted.
    pub fn has_ingress_container(&self, name: &str) -> bool {
        self.newest_container(&self.ingress_name(name))
            .is_some_and(|container| container.is_stand_in)
    }

    pub(crate) fn asks_for_ingress(&self, name: &str) -> bool {
        let label = self.project.services[name].label(PUBLISHED_BY_STAND_IN_LABEL);
        label.and_then(parse_bool) == Some(true)
    }

    /// Whether a service runs here and publishes ports, and this host is not a guest. In any other
    /// case `SidecarIngress` is ignored rather than rejected, because laptops use the same Compose
    /// file, and a shared YAML anchor may put the label on services without ports.
    pub(crate) fn publishes_ports_on_member(&self, name: &str) -> bool {
        let service = self.project.services.get(name);
        !self.cluster.is_guest
            && self.local.contains(name)
            && service
                .is_some_and(|service| !service.ports.is_empty() && !service.has_no_replicas())
    }

    /// Returns the reason, if any, why a stand-in could not publish and forward all of a service's
    /// published ports.
    pub(crate) fn reason_against_ingress(&self, name: &str) -> Option<String> {
        let (project, service) = (self.project, &self.project.services[name]);
        let count =
            service.declared_ports().len() + project.undeclared_referenced_ports(name).len();
        Some(if project.is_job(name) {
            format!("{name} is a one-off job, which gets no traffic")
        } else if service.is_hidden_from_discovery() {
            format!(
                "{name} has the label SidecarDiscover=false, so sidecar routes no traffic to it"
            )
        } else if service.networks.is_empty() {
            let mode = &service.network_mode;
            format!(
                "{name} has `network_mode: {mode}`, but must be in one of the project's networks"
            )
        } else if count > STAND_IN_PORTS_MAX {
            format!("{name} has {count} ports, and sidecar forwards at most {STAND_IN_PORTS_MAX}")
        } else {
            let port = service
                .ports
                .iter()
                .find(|port| port.port_key().is_none())?;
            let (number, protocol) = (port.target, port.protocol());
            format!("{name} publishes {number}/{protocol}, and sidecar forwards only TCP and UDP")
        })
    }
}
