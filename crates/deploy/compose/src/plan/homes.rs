//! The hosts that have the data of a service, as far as the cluster knows. Does no I/O.

use api_types::{Home, Instance};
use discovery::docker::{inventory::HostInventory, placement::StatefulService};

use super::Plan;
use crate::project::{MountSource, mount::DataPersistence, servers::RemovedService};

impl<'a> Plan<'a> {
    /// Returns a service's recorded home (the host that holds its data). Returns `None` if none is
    /// recorded, or if the service is no longer stateful.
    pub fn home_if_stateful(&self, name: &str) -> Option<&'a Home> {
        let home = self.home_record(name)?;
        let service = &self.project.services[name];
        let is_without_data = |instance: &Instance| {
            (&instance.name, &instance.hostname) == (&home.service, &home.host)
                && !instance.is_tombstone()
                && instance.project.as_ref().is_some_and(|part| !part.data)
        };
        // The image may declare a volume that the Compose file does not show. Assume that it does,
        // except when the instance on the service's home reports that it has no data.
        let may_have_volume = !self.cluster.instances.iter().any(is_without_data);
        (service.data_persistence(may_have_volume) == DataPersistence::Stateful).then_some(home)
    }

    /// Returns a service's recorded home (the host that holds its data) if that is another host.
    /// Returns `None` for a job or on a guest, since those are not announced to the cluster.
    pub fn home_elsewhere(&self, name: &str) -> Option<&'a Home> {
        let home = self
            .home_if_stateful(name)
            .filter(|_| self.is_announced_to_cluster(name))?;
        (home.host != self.cluster.hostname).then_some(home)
    }

    /// Whether the service's containers on this host would be announced to the cluster.
    pub(crate) fn is_announced_to_cluster(&self, name: &str) -> bool {
        !self.cluster.is_guest && !self.project.is_job(name)
    }

    /// Returns the instances on other hosts that have their own copy of the service's data. Returns
    /// none if this host is the home (the holder of the current data). Without a recorded home, the
    /// oldest instance's host counts as the home.
    pub fn remote_data_copies(&self, name: &str) -> Vec<&'a Instance> {
        if self.cluster.is_guest {
            return Vec::new();
        }
        let service = &self.project.services[name];
        let is_copy = |other: &&Instance| {
            service.data_persistence(instance_stores_data(other)) == DataPersistence::Stateful
        };
        let copies = self.remote_instances(name).filter(is_copy);
        if let Some(home) = self.home_if_stateful(name) {
            return copies
                .filter(|_| home.host != self.cluster.hostname)
                .collect();
        }
        let all = self
            .cluster
            .instances_of(self.project.cluster_wide_name(name));
        let own = all.filter(|own| own.hostname == self.cluster.hostname && !own.is_tombstone());
        let oldest = own.map(|own| (&own.created, &own.hostname)).min();
        let is_older =
            |other: &&Instance| oldest.is_none_or(|own| (&other.created, &other.hostname) < own);
        copies.filter(is_older).collect()
    }

    /// Returns the remote host that has a service's data, if any. This is the service's recorded
    /// home or, without such a record, the host on which the service was last seen with data.
    pub fn remote_host_with_data(&self, name: &str) -> Option<&str> {
        if let Some(home) = self.home_if_stateful(name) {
            return Some(&*home.host).filter(|host| *host != self.cluster.hostname);
        }
        // If no running instance has data, ignore what an earlier deploy or agent classified as
        // data.
        let mut running = self.remote_instances(name).peekable();
        if running.peek().is_some() && !running.any(instance_stores_data) {
            return None;
        }
        // `sidecar down --volumes` deletes the data, but the removed instance's catalog record and
        // a stand-in's `data_host` may still name that host.
        let has_deleted = |host: &str| {
            let inventory = self.cluster.inventories.for_host(host);
            inventory.is_some_and(|inventory| !self.inventory_claims_service(name, inventory))
        };
        let is_deleted =
            |record: &Instance| record.is_removed_by_live_host() && has_deleted(&record.hostname);
        let records = self
            .remote_instances_with_removed(name)
            .filter(|record| instance_stores_data(record) && !is_deleted(record));
        match records.max_by_key(|record| (!record.is_removed_by_live_host(), &record.updated)) {
            Some(record) => Some(&record.hostname),
            None => {
                let remembered = self.previous.stand_ins.get(name)?.data_host.as_deref();
                remembered.filter(|host| !has_deleted(host))
            }
        }
    }

    /// Whether another host's list of services and volumes shows that the host has data of this
    /// service, or is meant to run the service.
    pub(crate) fn inventory_claims_service(&self, name: &str, inventory: &HostInventory) -> bool {
        inventory.chosen.iter().any(|chosen| chosen == name)
            || self.find_inventory_entry(name, inventory).is_some()
    }

    /// Looks up a service's data in another host's list of services and volumes. The entry may be
    /// under the service's current name, or under an earlier name that the Compose file no longer
    /// has.
    pub(crate) fn find_inventory_entry(
        &self,
        name: &str,
        inventory: &HostInventory,
    ) -> Option<StatefulService> {
        let (project, service) = (self.project, &self.project.services[name]);
        let is_meant = |other: &&StatefulService| {
            let mut paths = other.volume_paths.iter().chain(&other.directory_paths);
            if other.service == name {
                service.is_stateful() || !other.volume_paths.is_empty()
            } else {
                let instance = self.remote_instances(&other.service).next();
                let image = instance
                    .map(|instance| &*instance.image)
                    .filter(|image| !image.is_empty());
                let is_recent =
                    other.last_run.is_some() || inventory.chosen.contains(&other.service);
                !project.services.contains_key(&other.service)
                    && paths.any(|path| {
                        service.may_be_rename_of(&RemovedService {
                            path,
                            image,
                            is_recent,
                        })
                    })
            }
        };
        let meant = inventory.services.iter().filter(is_meant);
        if let Some(latest) = meant.max_by_key(|other| (other.is_running, other.last_run)) {
            return Some(latest.clone());
        }
        // Only volumes survive `docker compose down`. A volume dropped from the Compose file may
        // belong to any service.
        let may_be_own = |volume: &String| {
            let source = MountSource::Volume(volume.clone());
            let is_spare = inventory.services.is_empty() && !project.is_mounted(&source);
            service.data_mounts().any(|mount| {
                mount.real_source.as_ref() == Some(&source) || (is_spare && mount.is_named_volume())
            })
        };
        inventory
            .volumes
            .iter()
            .any(may_be_own)
            .then(|| StatefulService {
                service: name.to_owned(),
                ..StatefulService::default()
            })
    }

    /// The recorded home of a service, even one that is no longer in the Compose file.
    pub(crate) fn recorded_home_hostname(&self, name: &str) -> Option<&'a String> {
        Some(&self.home_record(name)?.host)
    }

    fn home_record(&self, name: &str) -> Option<&'a Home> {
        let homes = &self.cluster.homes;
        homes.for_service(&self.project.cluster_wide_name(name))
    }
}

fn instance_stores_data(instance: &Instance) -> bool {
    instance.project.as_ref().is_some_and(|part| part.data)
}
