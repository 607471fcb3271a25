//! The summary of a service, from its records and routes. No I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use catalog::{InstanceRecord, Protocol, Snapshot};

use super::{
    InstanceCounts, OutageCause, ServiceCondition, ServiceConditionInputs, ServiceSummary,
    proxy_mode_of,
};

impl ServiceSummary {
    /// Summarises a service. `instances` are all its instances, including removed ones and those of
    /// dead hosts.
    pub(crate) fn from_instances<'a>(
        name: &str,
        instances: &[&'a Arc<InstanceRecord>],
        context: &ServiceConditionInputs<'a>,
    ) -> Self {
        let (snapshot, routes, homes) = (context.snapshot, context.routes, context.homes);
        let existing = || instances.iter().filter(|record| !record.is_tombstone());
        let hosts: BTreeSet<&str> = existing().map(|record| record.hostname.as_str()).collect();
        let down = || {
            instances
                .iter()
                .filter(|record| snapshot.is_tombstoned_by_host_death(record))
        };
        let ports = existing()
            .chain(down())
            .flat_map(|record| record.port_list());
        let counts = InstanceCounts::from_instances(snapshot, instances.iter().copied());
        let named_ports = ports.clone().filter(|port| port.is_routed_by_name());
        let service_ports = ports.map(|port| port.service_port);
        let numbered = service_ports
            .clone()
            .filter_map(|port| routes.by_port.get(&port).map(Arc::as_ref));
        let named = routes
            .named
            .get(name)
            .into_iter()
            .flat_map(|service| &service.ports);
        let named = named
            .filter_map(|((protocol, _), route)| (*protocol == Protocol::Tcp).then_some(route));
        let route = named.chain(numbered).find(|route| route.service == name);
        // If the service has no route, the summary shows the proxy mode of one of its instances.
        // Pick the instance that would take precedence in a conflict over a service port.
        let strongest = instances.iter().min_by_key(|record| {
            let claims = record.port_list().iter();
            let claims = claims.filter(|port| port.service_port > 0);
            (
                record.is_tombstone(),
                claims
                    .map(|port| port.claim_state)
                    .min()
                    .unwrap_or_default(),
                record.created,
                &record.hostname,
                &record.id,
            )
        });
        let copies = existing().chain(down());
        let second_copies = copies.filter(|record| homes.is_away_from_home(record));
        let empty_home = homes
            .host_of(name)
            .filter(|home| existing().all(|record| record.hostname != *home));
        let tcp_hosts = routes.named.get(name).map(|service| &service.tcp_hosts);
        let mut summary = Self {
            name: name.to_owned(),
            state: counts.service_state(),
            condition: ServiceCondition::from_instances(instances, context, false),
            causes: Vec::new(),
            instances: counts,
            hosts: hosts.len(),
            dead_hosts: down().map(|record| record.hostname.clone()).collect(),
            second_copies: second_copies
                .map(|record| record.hostname.clone())
                .collect(),
            empty_home: empty_home.map(str::to_owned),
            tcp_hosts: tcp_hosts.cloned().unwrap_or_default(),
            service_ports: service_ports.filter(|port| *port > 0).collect(),
            named_ports: named_ports.map(|port| port.port).collect(),
            mode: match route {
                Some(route) => route.mode.into(),
                None => strongest
                    .map(|service| proxy_mode_of(service))
                    .unwrap_or_default(),
            },
            project: instances
                .iter()
                .find_map(|record| record.compose_project_name())
                .map(str::to_owned),
        };
        let mut exclusions = instances
            .iter()
            .flat_map(|record| context.exclusions_of(record));
        let not_routed = exclusions.next().copied().map(OutageCause::not_routed);
        summary.causes = not_routed
            .into_iter()
            .chain(summary.outage_causes())
            .collect();
        summary
    }
}

/// Groups all instances by service name, including removed ones and those of dead hosts.
pub(crate) fn instances_by_service(
    snapshot: &Snapshot,
) -> BTreeMap<&str, Vec<&Arc<InstanceRecord>>> {
    let mut by_name: BTreeMap<&str, Vec<&Arc<InstanceRecord>>> = BTreeMap::new();
    for service in snapshot.instances_with_departed() {
        by_name.entry(&service.name).or_default().push(service);
    }
    by_name
}
