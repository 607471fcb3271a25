//! The effect of a plan on the homes of data. Pure.
//!
//! The agents record a first start. The command moves a home only for a service that the user adds to this host. A repeated
//! choice never does, not even with `--force`: the deploy script of a returning host must not take the callers back.

use api::schema::{Home, Instance};
use catalog::HomeReason;

use crate::{plan::Plan, project::Mount};

impl<'a> Plan<'a> {
    /// The recorded home of a service, unless the service has no data any more.
    pub fn home(&self, name: &str) -> Option<&'a Home> {
        let home = self
            .cluster
            .homes
            .as_ref()?
            .of(&self.project.qualified(name))?;
        let service = &self.project.services[name];
        let is_without_data = |instance: &Instance| {
            (&instance.name, &instance.hostname) == (&home.service, &home.host)
                && !instance.is_gone()
                && instance.project.as_ref().is_some_and(|part| !part.data)
        };
        // The image may have a volume, which only its instances show.
        let has_data = service.data_label().unwrap_or_else(|| {
            service.data_mount().is_some() || !self.cluster.instances.iter().any(is_without_data)
        });
        has_data.then_some(home)
    }

    /// The same, if that is another host and the service would have other data here.
    pub fn home_elsewhere(&self, name: &str) -> Option<&'a Home> {
        let home = self.home(name).filter(|_| self.is_announced(name))?;
        (home.host != self.cluster.hostname).then_some(home)
    }

    /// The mount in which a local service would start without data. One that runs does not start, and an anonymous volume
    /// stays with the container.
    pub fn empty_mount(&self, name: &str) -> Option<&'a Mount> {
        let mount = self.project.services[name].data_mount()?;
        let container = self.container(name).filter(|own| !own.is_stand_in);
        let is_kept = container.is_some_and(|own| {
            own.is_running || (mount.is_anonymous() && own.anonymous_volume.is_some())
        });
        (!mount.is_filled && !is_kept).then_some(mount)
    }

    /// Whether the cluster would learn of an instance on this host.
    fn is_announced(&self, name: &str) -> bool {
        !self.cluster.is_guest && !self.project.is_job(name)
    }

    /// Whether this host was chosen for a service whose home is elsewhere by now.
    pub fn has_outdated_copy(&self, name: &str) -> bool {
        self.previous.services.contains(name)
            && !self.previous.copies.contains(name)
            && self.home_elsewhere(name).is_some()
    }

    /// Whether another host runs a copy that has callers, or is about to get them.
    pub(crate) fn has_working_copy(&self, name: &str) -> bool {
        let silent = self
            .cluster
            .homes
            .as_ref()
            .map_or(&[][..], |homes| &homes.silent);
        self.other_copies(name).into_iter().any(|copy| {
            !copy.is_gone() && copy.status != "Unhealthy" && !silent.contains(&copy.hostname)
        })
    }

    /// Notes the services that the user has forced beside a working copy. Their callers are balanced over both. Such a copy
    /// stops being one when its host becomes the home, or a later move would leave it its callers.
    pub fn accept_copies(&mut self) {
        let is_copy = |name: &&str| match self.home(name) {
            Some(home) if home.host == self.cluster.hostname => false,
            _ if self.previous.copies.contains(*name) => true,
            _ => !self.has_outdated_copy(name) && self.has_working_copy(name),
        };
        let copies = self.local.iter().copied().filter(is_copy);
        self.choice.copies = copies.map(str::to_owned).collect();
    }

    /// The services whose home becomes this host, each with the reason.
    pub fn new_homes(&self) -> Vec<(&'a str, HomeReason)> {
        let added = self.local.iter().copied().filter(|name| {
            !self.previous.services.contains(*name) && !self.choice.copies.contains(*name)
        });
        added
            .filter_map(|name| Some((name, self.reason_to_move(name)?)))
            .collect()
    }

    fn reason_to_move(&self, name: &str) -> Option<HomeReason> {
        let service = &self.project.services[name];
        // An agent of an earlier version records no home.
        self.cluster.homes.as_ref()?;
        if !self.is_announced(name) || service.data_label() == Some(false) {
            return None;
        }
        self.data_host(name)?;
        let is_lost = self.home(name).is_some_and(|home| !home.is_member)
            || self.elsewhere(name).next().is_some();
        let is_copied = service.data_mount().is_some_and(|mount| mount.is_filled);
        Some(match is_copied && !is_lost {
            true => HomeReason::Move,
            false => HomeReason::Restore,
        })
    }
}
