//! The ports to which this host forwards the connections of guests (machines that use services
//! without being cluster members). These are the ports of its own instances, and ports on other
//! hosts that a guest cannot reach itself.
//!
//! Like a member, a guest identifies a port by its tunnel tag, a hash that it derives from the
//! instance record.

use std::collections::BTreeMap;

use catalog::{LocalHost, Status};

use super::{
    Destination, GuestAccessiblePort, NextHop, TunnelTarget, instance_address::announced_address,
    offered_ports::ServiceInstances,
};

/// Returns the service ports that at least one guest of this host may use, keyed by the hash with
/// which a tunnel request names them. A guest is a client machine that is not a cluster member.
/// `host` and `hostname` are this host's state and name.
pub(super) fn guest_ports_by_tag(
    services: &BTreeMap<String, ServiceInstances>,
    host: &LocalHost,
    hostname: &str,
) -> BTreeMap<u64, GuestAccessiblePort> {
    let guests = &host.tunnel_trust.guests;
    let mut targets = BTreeMap::new();
    if guests.is_empty() {
        return targets;
    }
    for offer in services
        .values()
        .flat_map(ServiceInstances::routable_instance_ports)
    {
        let instance = &offer.record;
        if !guests
            .values()
            .any(|guest| guest.only.allows_instance(instance))
        {
            continue;
        }
        let is_here = instance.hostname == hostname;
        // Skip a remote instance that is not alive, late or draining, because its published port
        // may belong to another service by now.
        let is_usable =
            is_here || instance.may_get_traffic() || instance.status == Status::Draining;
        for ((protocol, _), offered) in offer.ports() {
            // An unhealthy instance may get traffic while its service has no healthy one. It is
            // still safe to use through a tunnel, because the receiving host verifies which service
            // the port belongs to.
            let is_fallback =
                instance.tags.is_last_resort() && offered.destination.tunnel.is_some();
            if !is_usable && !is_fallback {
                continue;
            }
            let Destination {
                address, tunnel, ..
            } = offered.destination;
            let target = TunnelTarget {
                protocol: *protocol,
                address: announced_address(
                    instance,
                    *protocol,
                    offered.destination.instance_address(),
                ),
                address_ownership: None,
            };
            let onward = NextHop {
                protocol: *protocol,
                address,
                tunnel,
            };
            let guest_target = GuestAccessiblePort {
                service: instance.name.clone(),
                is_standalone: instance.compose_project_name().is_none(),
                onward: (!is_here).then_some(onward),
            };
            targets.insert(target.identity_hash(instance), guest_target);
        }
    }
    targets
}
