//! The effect of a plan on the homes of data. Pure.
//!
//! The agents record a first start. The command moves a home only for a service that the user adds to this host. A repeated
//! choice never does, not even with `--force`: the deploy script of a returning host must not take the callers back.

use catalog::HomeReason;
use documents::{Home, Instance};

use crate::{
    plan::Plan,
    project::{
        Mount,
        container::LocalContainer,
        mount::{Persistence, Role},
        storage::Files,
    },
    rules::check::Code,
};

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
        let may_have_volume = !self.cluster.instances.iter().any(is_without_data);
        (service.persistence(may_have_volume) == Persistence::Stateful).then_some(home)
    }

    /// The same, if that is another host and the service would have other data here.
    pub fn home_elsewhere(&self, name: &str) -> Option<&'a Home> {
        let home = self.home(name).filter(|_| self.is_announced(name))?;
        (home.host != self.cluster.hostname).then_some(home)
    }

    /// The mount in which a local service would start without data. One that runs does not start, and an anonymous volume
    /// stays with the container.
    pub fn empty_mount(&self, name: &str) -> Option<&'a Mount> {
        let container = self.container(name).filter(|own| !own.is_stand_in);
        self.project.services[name].data_mounts().find(|mount| {
            let is_kept = container.is_some_and(|own| {
                own.is_running || (mount.is_anonymous() && own.anonymous_volume.is_some())
            });
            !self.project.contents(mount).is_filled() && !is_kept && mount.role != Role::Logs
        })
    }

    /// The same, unless another mount has data, beside which this one may always be empty.
    pub(crate) fn lost_mount(&self, name: &str) -> Option<&'a Mount> {
        let mut mounts = self.project.services[name].data_mounts();
        let has_data = mounts.any(|mount| self.project.contents(mount).files == Files::Data);
        self.empty_mount(name).filter(|_| !has_data)
    }

    /// Whether this host has files in any mount of a service.
    pub fn has_files(&self, name: &str) -> bool {
        let mut mounts = self.project.services[name].data_mounts();
        mounts.any(|mount| self.project.contents(mount).is_filled())
    }

    /// Whether this host was the home of a service before another one.
    pub(crate) fn was_home(&self, name: &str) -> bool {
        self.home(name)
            .is_some_and(|home| home.former_hosts.contains(&self.cluster.hostname))
    }

    /// Whether the callers on this host use the data of another one by now, or a user has decided that they shall. A home from a
    /// first start is no such decision: the cluster did not know the data of plain Compose then.
    pub fn has_handed_over(&self, name: &str, container: Option<&LocalContainer>) -> bool {
        let Some(home) = self
            .home_elsewhere(name)
            .filter(|_| !self.previous.copies.contains(name))
        else {
            return false;
        };
        let is_decided = home.reason.is_explicit() || self.was_home(name);
        match container {
            Some(plain) if plain.is_uncovered() => is_decided && !plain.is_running,
            Some(_) => true,
            None => is_decided || self.previous.services.contains(name),
        }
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
        self.other_copies(name)
            .into_iter()
            .any(|copy| !copy.is_gone() && !copy.is_unhealthy() && !silent.contains(&copy.hostname))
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
        self.remote_data(name)?;
        let is_lost = self.home(name).is_some_and(|home| !home.is_member)
            || self.elsewhere(name).next().is_some();
        let is_copied = self.has_files(name)
            && !self
                .choice
                .overridden
                .iter()
                .any(|id| id.is(Code::EmptyCopy, name));
        Some(match is_copied && !is_lost {
            true => HomeReason::Move,
            false => HomeReason::Restore,
        })
    }
}
