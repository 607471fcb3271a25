//! Gives a service's new containers the old IP addresses, which its direct callers may have cached.
//!
//! Docker gives a new container the lowest free address. It does not accept a requested address in
//! a network without a configured subnet. So *placeholder* containers temporarily occupy all free
//! addresses below the old container's.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    pin::Pin,
};

use futures_util::future::join_all;
use problem::Error;
use sys::text::format_list;

use super::task::RolloutTask;
use crate::{
    deploy::effects::{AgentApi, DaemonApi},
    project::LocalContainer,
};

/// Maximum number of placeholder containers, which occupy free IP addresses, in one deploy step.
/// The number is limited because each one takes time to start.
const PLACEHOLDERS_MAX: usize = 32;

impl<E: DaemonApi, A: AgentApi> RolloutTask<'_, E, A> {
    /// Runs `task`, which replaces the containers of `services`, in such a way that the new
    /// containers get the old IP addresses. Docker assigns the lowest free address, so placeholder
    /// containers occupy the lower free addresses while `task` runs.
    pub(super) async fn with_ips_preserved(
        &self,
        services: &[&str],
        task: Pin<Box<dyn Future<Output = Result<(), Error>> + '_>>,
    ) -> Result<(), Error> {
        let mut placeholders = Vec::new();
        for (network, known) in self.cached_ips_by_network(services) {
            self.begin_progress_action(
                &self.version.progress_label(services),
                "reserve its IP address",
            );
            self.warn_if_failed(
                self.occupy_free_ips_below(&network, &known, &mut placeholders)
                    .await,
            );
        }
        let outcome = task.await;
        let ends = placeholders
            .into_iter()
            .map(|one| self.daemon.stop_ip_placeholder(one));
        join_all(ends).await;
        outcome
    }

    /// Records the IP addresses of these containers, by service, in the state that is stored for
    /// the next deploy.
    pub(super) fn record_container_ips(&self, containers: &[LocalContainer]) {
        let mut present = BTreeMap::<_, Vec<IpAddr>>::new();
        for container in containers {
            if container.is_up() && self.version.should_record_ips(&container.service) {
                let addresses = present.entry(container.service.clone()).or_default();
                addresses.extend(&container.addresses);
            }
        }
        let recorded = &mut self.record_mut().addresses;
        recorded.retain(|name, _| self.version.should_record_ips(name));
        recorded.extend(present);
    }

    pub(super) fn has_caller_cached_ip(&self, container: &LocalContainer) -> bool {
        let cached = self
            .deploy_changes()
            .ips_cached_by_callers(&container.service);
        container
            .addresses
            .iter()
            .any(|address| cached.contains(address))
    }

    /// Returns how many new containers to start so that the service again has all the IP addresses
    /// that callers may have cached. The count is capped so that the service does not exceed its
    /// replica count.
    pub(super) fn vacant_cached_ip_count(&self, name: &str, serving: &[LocalContainer]) -> usize {
        let changes = self.deploy_changes();
        let is_vacant =
            |address: &&IpAddr| !serving.iter().any(|one| one.addresses.contains(address));
        let vacant = changes
            .neighbour_networks_of(name)
            .map(|network| network.addresses.iter().filter(is_vacant).count());
        let permanent = serving
            .iter()
            .filter(|one| self.has_caller_cached_ip(one))
            .count();
        vacant
            .max()
            .unwrap_or(0)
            .min(self.version.replica_count(name).saturating_sub(permanent))
    }

    /// Returns, by network, the services' IP addresses that may be cached by containers which call
    /// them without a stand-in. Static addresses are left out, because a new container gets those
    /// anyway.
    fn cached_ips_by_network(&self, services: &[&str]) -> BTreeMap<String, BTreeSet<IpAddr>> {
        let changes = self.deploy_changes();
        let mut known = BTreeMap::<_, BTreeSet<_>>::new();
        for name in services {
            let containers = self.version.containers_before_deploy(name);
            let is_fixed = |address: &IpAddr| {
                let mut fixed = containers.clone().flat_map(|old| &old.fixed_addresses);
                fixed.any(|fixed| fixed == address)
            };
            for shared in changes.neighbour_networks_of(name) {
                let Some(network) = &shared.bridge else {
                    continue;
                };
                for address in shared.addresses.iter().chain(&shared.temporary_addresses) {
                    if !is_fixed(address) {
                        known.entry(network.clone()).or_default().insert(*address);
                    }
                }
            }
        }
        known
    }

    async fn occupy_free_ips_below(
        &self,
        network: &str,
        known: &BTreeSet<IpAddr>,
        placeholders: &mut Vec<E::IpPlaceholder>,
    ) -> Result<(), Error> {
        let is_below = |address: &IpAddr| {
            let mut above = known.range(address..);
            !known.contains(address) && above.any(|above| above.is_ipv4() == address.is_ipv4())
        };
        while placeholders.len() < PLACEHOLDERS_MAX {
            let (placeholder, addresses) = self.daemon.start_ip_placeholder(network).await?;
            if !addresses.iter().any(is_below) {
                // All lower addresses are taken now. Stop this last placeholder: if the old
                // container is already gone, it may hold the very address that is wanted.
                self.daemon.stop_ip_placeholder(placeholder).await;
                break;
            }
            placeholders.push(placeholder);
        }
        Ok(())
    }

    /// Warns about containers that call a local service directly and may have cached an IP address
    /// that it no longer has.
    pub(super) async fn warn_of_lost_addresses(&self, name: &str) {
        if !self.deploy_changes().has_caching_callers(name) {
            return;
        }
        let Ok(containers) = self.daemon.containers(name).await else {
            return;
        };
        let changes = self.deploy_changes();
        let is_kept = |address| {
            containers
                .iter()
                .any(|container| container.addresses.contains(address))
        };
        let misled = changes
            .neighbour_networks_of(name)
            .filter(|network| network.was_down || !network.addresses.iter().all(is_kept));
        let misled: BTreeSet<_> = misled.flat_map(|network| &network.neighbours).collect();
        let change = if changes
            .neighbour_networks_of(name)
            .any(|network| network.was_down)
        {
            "was down, and may have a new IP address"
        } else if self.version.has_any_port(name, &changes) {
            "has a new IP address"
        } else {
            return;
        };
        if !misled.is_empty() {
            self.warn(&format!(
                "{name} {change}; restart {} if it caches DNS results, as nginx does",
                format_list(misled)
            ));
        }
    }
}
