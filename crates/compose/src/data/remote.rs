//! Where a service has its data on other hosts: by its instances, its home, and the inventories of the members.

use std::collections::BTreeSet;

use discovery::docker::{choice::DataService, inventory::Inventory};

use crate::{plan::Plan, project::storage::Place};

/// The data that the callers of a service use, on another host.
#[derive(Debug)]
pub(crate) struct RemoteData {
    /// Several only after a forced copy.
    pub(super) hosts: BTreeSet<String>,
    /// The service there, as far as it is known. That of a dead host counts as running: nobody has stopped it for a copy.
    pub(super) service: DataService,
}

impl<'a> Plan<'a> {
    /// Returns `None` if the data of a local service is on this host, or nowhere.
    pub(crate) fn remote_data(&self, name: &str) -> Option<RemoteData> {
        // The callers of these use the data of this host, whatever others have.
        if self.previous.copies.contains(name) || self.project.services[name].is_hidden() {
            return None;
        }
        let mut hosts = BTreeSet::new();
        hosts.extend(
            self.other_copies(name)
                .iter()
                .map(|copy| copy.hostname.clone()),
        );
        let has_instance = !hosts.is_empty();
        if !has_instance {
            hosts.insert(self.host_without_instance(name)?.to_owned());
        }
        let inventory = self.cluster.inventories.of(hosts.first()?);
        let mut service = inventory
            .and_then(|inventory| self.trace(name, inventory))
            .unwrap_or_default();
        service.is_running |= has_instance;
        Some(RemoteData { hosts, service })
    }

    /// The other host with the data of a service that is stopped, renamed, or run by plain Compose.
    fn host_without_instance(&self, name: &str) -> Option<&str> {
        let own = &self.cluster.hostname;
        let home = self.home_elsewhere(name);
        if home.is_some() || self.previous.services.contains(name) {
            return Some(&home?.host);
        }
        let usages = self.present_usages(name);
        let earlier_name = usages.iter().find(|usage| usage.service != name);
        if let Some(home) = earlier_name.and_then(|usage| self.recorded_home(&usage.service)) {
            return (home != own).then_some(home);
        }
        // A home makes the data of other hosts outdated. This host has not run the service lately, so a user has to have said so.
        let is_named = self
            .home(name)
            .is_some_and(|home| home.reason.is_explicit());
        let outdates = |home: &String| home != own || (is_named && self.lost_mount(name).is_none());
        let mut others = self
            .cluster
            .inventories
            .hosts
            .iter()
            .filter(|other| other.host != *own);
        let traced = others.find(|other| {
            self.trace(name, other).is_some_and(|trace| {
                self.recorded_home(&trace.service)
                    .is_none_or(|home| *home == other.host || !outdates(home))
            })
        });
        self.data_host(name).or_else(|| Some(&traced?.host))
    }

    /// Whether the host of an inventory has data of a service, or is meant to run it.
    pub(crate) fn has_trace(&self, name: &str, inventory: &Inventory) -> bool {
        inventory.chosen.iter().any(|chosen| chosen == name)
            || self.trace(name, inventory).is_some()
    }

    /// What an inventory shows of a service, under this name or one that the file no longer has.
    fn trace(&self, name: &str, inventory: &Inventory) -> Option<DataService> {
        let (project, service) = (self.project, &self.project.services[name]);
        let is_meant = |other: &&DataService| {
            let mut paths = other.volume_paths.iter().chain(&other.directory_paths);
            if other.service == name {
                service.shows_data() || !other.volume_paths.is_empty()
            } else {
                !project.services.contains_key(&other.service)
                    && paths.any(|path| service.stores_at(path))
            }
        };
        let meant = inventory.services.iter().filter(is_meant);
        if let Some(latest) = meant.max_by_key(|other| (other.is_running, other.last_run)) {
            return Some(latest.clone());
        }
        // Only volumes outlast a plain `down`. One that the file has dropped may be that of any service.
        let may_be_own = |volume: &String| {
            let place = Place::Volume(volume.clone());
            let is_spare = inventory.services.is_empty() && !project.mounts(&place);
            service.data_mounts().any(|mount| {
                mount.place.as_ref() == Some(&place) || (is_spare && mount.is_named_volume())
            })
        };
        inventory
            .volumes
            .iter()
            .any(may_be_own)
            .then(|| DataService {
                service: name.to_owned(),
                ..DataService::default()
            })
    }

    /// The home of a service, which the file need not have any more.
    pub(super) fn recorded_home(&self, name: &str) -> Option<&'a String> {
        Some(
            &self
                .cluster
                .homes
                .as_ref()?
                .of(&self.project.qualified(name))?
                .host,
        )
    }
}
