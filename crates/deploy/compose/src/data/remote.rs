//! Locates a service's data on other hosts. The evidence is its instances, its recorded home, and
//! the data inventory that each cluster member reports.

use std::collections::BTreeSet;

use discovery::docker::placement::StatefulService;

use super::local::{current_mount_records, empty_mount_if_none_has_data};
use crate::plan::Plan;

/// The data that a service's clients use, when it is on another host.
#[derive(Debug)]
pub(crate) struct ServiceDataOnOtherHosts {
    /// The hosts with the data. There is more than one only if the user forced the service to run
    /// on several hosts.
    pub(super) hosts: BTreeSet<String>,
    /// The state of the service on the remote host. If that host is dead, the service still counts
    /// as running: it was never stopped cleanly, so its data was not safe to copy.
    pub(super) service: StatefulService,
}

/// Finds a local service's data on other hosts. Returns `None` if the data is on this host, or
/// there is none.
pub(crate) fn find_data_on_other_hosts(
    plan: &Plan<'_>,
    name: &str,
) -> Option<ServiceDataOnOtherHosts> {
    // Clients always use this host's data if the service is hidden from the cluster, or if the user
    // forced it to run here as well as on another host.
    if plan.previous.copies.contains(name) || plan.project.services[name].is_hidden_from_discovery()
    {
        return None;
    }
    let copies = plan.remote_data_copies(name);
    let mut hosts = BTreeSet::from_iter(copies.iter().map(|copy| copy.hostname.clone()));
    let has_instance = !hosts.is_empty();
    if !has_instance {
        hosts.insert(data_host_without_instance(plan, name)?.to_owned());
    }
    let inventory = plan.cluster.inventories.for_host(hosts.first()?);
    let mut service = inventory
        .and_then(|inventory| plan.find_inventory_entry(name, inventory))
        .unwrap_or_default();
    service.is_running |= has_instance;
    Some(ServiceDataOnOtherHosts { hosts, service })
}

/// Returns the other host that has the service's data, for a service with no instance in the
/// catalog: one that is stopped, renamed, or run by plain Compose.
fn data_host_without_instance<'a>(plan: &'a Plan<'_>, name: &str) -> Option<&'a str> {
    let own = &plan.cluster.hostname;
    let home = plan.home_elsewhere(name);
    if home.is_some() || plan.previous.services.contains(name) {
        return Some(&home?.host);
    }
    let records = current_mount_records(plan, name);
    let earlier_name = records.iter().find(|record| record.service != name);
    if let Some(home) = earlier_name.and_then(|record| plan.recorded_home_hostname(&record.service))
    {
        return (home != own).then_some(home);
    }
    // Normally a recorded home (the host with the current data) means that the data on all other
    // hosts is outdated. If the recorded home is this host, the record may be wrong, since the
    // previous run did not place the service here. In that case, trust it only if a user chose this
    // home and the data is actually here.
    let is_named = plan
        .home_if_stateful(name)
        .is_some_and(|home| home.reason.is_operator_decision());
    let outdates = |home: &String| {
        home != own || (is_named && empty_mount_if_none_has_data(plan, name).is_none())
    };
    let traced = plan.cluster.remote_inventories().find(|other| {
        plan.find_inventory_entry(name, other).is_some_and(|trace| {
            plan.recorded_home_hostname(&trace.service)
                .is_none_or(|home| *home == other.host || !outdates(home))
        })
    });
    plan.remote_host_with_data(name)
        .or_else(|| Some(&traced?.host))
}
