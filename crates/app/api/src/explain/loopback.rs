//! Explanation step for instances that are published only on a loopback address.

use std::net::IpAddr;

use problem::{DiagnosticStep, Problem};

use crate::schema::{Instance, Port, PrivateAccess};

/// If one of `instances` serves `service_port` on a loopback address, explains how other hosts
/// reach it.
pub(super) fn loopback_tunnel_step<'a>(
    instances: impl IntoIterator<Item = &'a Instance>,
    service_port: u16,
) -> Option<DiagnosticStep> {
    let is_tunnel_to_loopback = |claim: &&Port| {
        claim.service_port == service_port
            && claim.private == Some(PrivateAccess::Tunnel)
            && claim.ip.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    };
    let existing = instances
        .into_iter()
        .filter(|instance| !instance.is_tombstone());
    let mut claims = existing.flat_map(Instance::ports_with_service_port);
    let ip = &claims.find(is_tunnel_to_loopback)?.ip;
    let what = format!("other hosts reach a port at {ip} through a tunnel");
    let rule = Problem::warning("loopback", what).with_cause(
        "each host prefers its own instance while that is healthy, unless Locality or Sticky says otherwise",
    );
    Some(DiagnosticStep::from(rule).into_passed())
}
