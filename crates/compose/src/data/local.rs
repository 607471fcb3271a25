//! Where services have their data on this host: by their containers, and by the last choice.

use crate::{
    plan::Plan,
    project::{
        Project,
        storage::{Files, Place, Usage, renew},
    },
};

/// Maximum number of former usages that a choice keeps. Each release directory adds some.
const FORMER_MAX: usize = 32;

impl Project {
    /// The place that the next container of a service has at the path of a usage; `None` if it starts without files there.
    pub(crate) fn next_place(&self, name: &str, usage: &Usage) -> Option<Place> {
        let service = self.services.get(name)?;
        let named = service
            .volumes
            .iter()
            .find(|mount| mount.is_at(&usage.path) && !mount.is_anonymous());
        let is_inherited = usage.place.is_anonymous() && usage.service == name;
        match named {
            Some(mount) => mount.place.clone(),
            // With `volumes_from`, the owner of the volume is judged.
            None if is_inherited || !service.volumes_from.is_empty() => Some(usage.place.clone()),
            None => {
                let above = service.volumes.iter().filter_map(|mount| {
                    Some((mount.target.len(), mount.place_below(&usage.path)?))
                });
                above
                    .max_by_key(|(length, _)| *length)
                    .map(|(_, place)| place)
            }
        }
    }
}

impl Plan<'_> {
    /// The places in which a service has its data now, under this name or an earlier one.
    pub fn present_usages(&self, name: &str) -> Vec<Usage> {
        let present = self.usages.iter().filter(|usage| !usage.is_former);
        let own = present.filter(|usage| usage.service == name || self.succeeds(name, usage));
        own.cloned().chain(self.spare_volume(name)).collect()
    }

    /// Whether a new service looks like a removed one under another name: it stores at the same path.
    fn succeeds(&self, name: &str, usage: &Usage) -> bool {
        let service = &self.project.services[name];
        let is_new = !self.previous.services.contains(name)
            && !self.previous.stand_ins.contains_key(name)
            && self.elsewhere(name).next().is_none();
        // The file does not show the volumes of an image.
        let has_same_image = || {
            let image = self
                .container(&usage.service)
                .and_then(|orphan| orphan.image.as_deref());
            usage.place.is_anonymous() && image.is_some() && service.image.as_deref() == image
        };
        is_new
            && !self.project.services.contains_key(&usage.service)
            && (service.stores_at(&usage.path) || has_same_image())
    }

    /// After a plain `down`, nothing says whose a volume was. One that the file has dropped may be that of a service whose
    /// volume is new.
    fn spare_volume(&self, name: &str) -> Option<Usage> {
        if !self.is_first_call() || !self.containers.is_empty() {
            return None;
        }
        let (project, scan) = (self.project, &self.project.scan);
        let mut mounts = project.services[name].data_mounts();
        let new =
            mounts.find(|mount| mount.is_named_volume() && !project.contents(mount).is_filled())?;
        let (spare, _) = scan.contents.iter().find(|(place, contents)| {
            contents.shows_use && contents.files == Files::Data && !project.mounts(place)
        })?;
        Some(new.usage(name, spare, scan.at?))
    }

    /// Whether a container has run on a place. Its files are then no evidence of a copy.
    pub(super) fn was_used(&self, place: &Place) -> bool {
        let is_there = |usage: &Usage| usage.place == *place;
        // As after `docker compose create`, with which some begin a copy.
        let is_prepared = self
            .containers
            .iter()
            .any(|container| container.last_run.is_none() && container.usages.iter().any(is_there));
        // The last call has chosen it, but the service still has its container from before.
        let is_pending = |usage: &Usage| {
            let earlier = self
                .container(&usage.service)
                .map_or(&[][..], |container| &container.usages);
            !usage.is_former
                && earlier.iter().any(|other| other.since < usage.since)
                && !earlier.iter().any(is_there)
        };
        self.usages
            .iter()
            .any(|usage| is_there(usage) && !is_pending(usage))
            || (self.project.scan.of(Some(place)).shows_use && !is_prepared)
    }

    /// Whether a local service gets another place for data that it has.
    pub fn relocates(&self, name: &str) -> bool {
        self.local.contains(name)
            && self.present_usages(name).iter().any(|usage| {
                let place = Some(&usage.place);
                self.project.scan.of(place).files == Files::Data
                    && !self.project.scan.log_directories.contains(&usage.place)
                    && self.project.next_place(name, usage).as_ref() != place
            })
    }

    /// Notes in the choice where the data is once the plan is applied.
    pub fn remember_usages(&mut self) {
        let (project, mut usages) = (self.project, self.usages.clone());
        usages.retain(|usage| !usage.place.is_anonymous());
        for usage in &mut usages {
            // The data of a removed service waits for a successor until its home is forgotten.
            let is_waiting = !project.services.contains_key(&usage.service)
                && self.recorded_home(&usage.service) == Some(&self.cluster.hostname)
                && !project
                    .services
                    .keys()
                    .any(|name| self.succeeds(name, usage));
            usage.is_former |= !is_waiting;
        }
        for name in self.local.iter().filter(|name| self.may_have_data(name)) {
            for mount in project.services[*name].data_mounts() {
                if let Some((place, now)) = mount.place.as_ref().zip(project.scan.at) {
                    renew(&mut usages, &mount.usage(name, place, now));
                }
            }
        }
        let surplus = usages
            .iter()
            .filter(|usage| usage.is_former)
            .count()
            .saturating_sub(FORMER_MAX);
        usages
            .extract_if(.., |usage| usage.is_former)
            .take(surplus)
            .for_each(drop);
        self.choice.usages = usages;
    }

    /// Whether the rule applies to a service. Jobs and tools have no callers.
    pub fn may_have_data(&self, name: &str) -> bool {
        self.project.services[name].data_label() != Some(false)
            && !self.project.is_job(name)
            && !self.tools.contains(name)
    }

    pub(crate) fn is_first_call(&self) -> bool {
        self.previous.project.is_empty()
    }
}
