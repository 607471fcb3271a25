//! The containers that `up` recreates. Pure.
//!
//! Some settings follow from the whole project: links, announced services, guesses, and the ports of a stand-in. A *lasting*
//! container keeps those that it has, so a new or removed service does not recreate it. It finds a new name without a link,
//! in Docker's DNS. It gets the present settings when Compose recreates it anyway, or when a call would go wrong.
//!
//! A container without data is recreated if a new local service has data or is in its `depends_on`, if a new service moves to
//! or from this host, if another service names a port of it that the cluster does not know, or if a service is removed and
//! the container names it or is in an external network. One with data is recreated only if it depends on a moving service, if
//! it both names a removed service and is in an external network, or if a name would lead to the wrong service. A container
//! that stays cannot resolve the name of a removed service.
//!
//! A link to a service with the label `SidecarDirect` still works, so a container with data keeps it unless it names that
//! service. No container stays without a link when the service loses the label or leaves the host.

use std::collections::{BTreeMap, BTreeSet};

use documents::Instance;
use net::linux::stand_in::port_text;

use crate::{
    plan::{Drawback, Plan, choice::Guesses, links::Meaning},
    project::{Project, container::LocalContainer, mount::Persistence, targets::by_name},
};

/// The containers that are recreated for a drawback.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Recreate {
    All,
    WithoutData,
    None,
}

impl<'a> Plan<'a> {
    /// Decides which containers get the present settings. `hashes` are Compose's for the file in which all keep theirs.
    pub fn foresee(&mut self, hashes: &BTreeMap<String, String>) {
        self.hashes.clone_from(hashes);
        let services = &self.project.services;
        for name in self.containers.iter().map(|container| &container.service) {
            // `up` puts the ID of the joined container into the settings, so the hashes always differ.
            let is_joined = self.is_here(name) && services[name].joined().next().is_some();
            let is_same = |container: &LocalContainer| {
                is_joined || hashes.get(name).is_none_or(|hash| *hash == container.hash)
            };
            if !self.lasting(name).is_some_and(is_same) {
                self.recreated.insert(name, None);
            }
        }
        self.choose_doubles();
        for name in &self.local | &self.tools {
            let mut drawbacks = self.drawbacks_of(name);
            drawbacks.sort_by_key(|(recreate, _)| *recreate);
            drawbacks.dedup();
            // A disposable cache is worth keeping too.
            let has_data = self
                .with_joiners(name)
                .any(|name| self.persistence(name) != Persistence::Stateless);
            match drawbacks.first() {
                Some((recreate, drawback))
                    if *recreate == Recreate::All
                        || (*recreate == Recreate::WithoutData && !has_data) =>
                {
                    self.recreated.insert(name, Some(drawback.clone()));
                }
                _ => self
                    .drawbacks
                    .extend(drawbacks.into_iter().map(|(_, drawback)| (name, drawback))),
            }
        }
        let joiners = self
            .recreated
            .keys()
            .flat_map(|name| self.with_joiners(name));
        for name in Vec::from_iter(joiners) {
            self.recreated.entry(name).or_default();
        }
        self.choose_guesses();
    }

    /// Adds what Compose before 2.29.3 does: it recreates a service with each of its dependencies. In the project `with_file`,
    /// these include stand-ins, which the user does not expect.
    pub fn foresee_dependents(&mut self, with_file: &Project) {
        for name in self.local.clone() {
            let is_cause = |other: &&str| {
                let is_added = !self.project.services[name].depends_on.contains_key(*other);
                let is_dependency = with_file.services[name].depends_on.contains_key(*other);
                let was_dependency = self.is_moving(other)
                    && self.project.callees(name).any(|callee| callee == *other);
                (is_added && is_dependency) || was_dependency
            };
            if self.container(name).is_some_and(LocalContainer::is_up)
                && let Some(other) = self.recreated.keys().copied().find(is_cause)
            {
                self.recreated
                    .entry(name)
                    .or_default()
                    .get_or_insert_with(|| Drawback::Dependency(other.to_owned()));
            }
        }
    }

    /// Whether Compose has shown that a container has the settings of its service.
    pub(crate) fn has_settings(&self, container: &LocalContainer) -> bool {
        self.lasting(&container.service).is_some()
            && self.hashes.get(&container.service) == Some(&container.hash)
    }

    /// The persistence of a service's present container; stateless if none stays on this host.
    pub(crate) fn persistence(&self, name: &str) -> Persistence {
        match self.container(name) {
            Some(container) if !container.is_stand_in && self.is_here(name) => {
                self.project.services[name].persistence(container.anonymous_volume.is_some())
            }
            _ => Persistence::Stateless,
        }
    }

    /// The newest container of a service of the override file.
    pub fn container(&self, name: &str) -> Option<&'a LocalContainer> {
        let own = self
            .containers
            .iter()
            .filter(|container| container.service == name);
        own.max_by_key(|container| &container.created)
    }

    /// The same, if it keeps its role and its settings.
    pub(crate) fn lasting(&self, name: &str) -> Option<&'a LocalContainer> {
        self.container(name).filter(|container| {
            !container.is_uncovered() && !self.is_moving(name) && !self.recreated.contains_key(name)
        })
    }

    pub(crate) fn choose_guesses(&mut self) {
        for name in &self.local | &self.tools {
            let guesses = match self
                .lasting(name)
                .and_then(|_| self.previous.guesses.get(name))
            {
                Some(kept) => kept.clone(),
                None => Guesses {
                    ports: self.implied_ports(name),
                    is_worker: self.project.is_worker(name),
                },
            };
            // The label would hide a check that the user has added.
            let is_worker = guesses.is_worker && !self.project.services[name].has_check();
            self.choice.guesses.insert(
                name.to_owned(),
                Guesses {
                    is_worker,
                    ..guesses
                },
            );
        }
    }

    fn implied_ports(&self, name: &str) -> Vec<String> {
        let has_network = !self.project.services[name].networks.is_empty();
        let ports = self.project.implied_ports(name).into_iter();
        ports.filter(|_| has_network).map(port_text).collect()
    }

    /// Whether `up` recreates a service for a move or a drawback, neither of which exists on one host.
    pub(crate) fn is_recreated_by_plan(&self, name: &str) -> bool {
        self.is_moving(name) || self.recreated.get(name).is_some_and(Option::is_some)
    }

    /// Whether a stand-in takes the place of the service's container, or the reverse.
    fn is_moving(&self, name: &str) -> bool {
        self.container(name)
            .is_some_and(|container| container.is_stand_in == self.is_here(name))
    }

    /// A service, and the local ones that Compose recreates with it since they join its namespaces or volumes.
    fn with_joiners(&self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let local = self.local.iter().copied();
        let joiners = local.filter(move |local| self.project.joins(local, name));
        joiners.chain([name])
    }

    fn drawbacks_of(&self, name: &'a str) -> Vec<(Recreate, Drawback)> {
        let Some(container) = self.lasting(name) else {
            return Vec::new();
        };
        let (meanings, mut drawbacks) = (self.meanings(name), Vec::new());
        for (host, target) in &container.links {
            let meaning = meanings.get(host.as_str());
            drawbacks.extend(match self.direct_callee(host, target, meaning) {
                Some(callee) => self.detour(name, host, callee),
                None => self
                    .wrong_link(name, host, target, meaning)
                    .map(|recreate| (recreate, Drawback::WrongLink(host.clone()))),
            });
        }
        for (host, meaning) in &meanings {
            for callee in meaning.services.iter().filter(|callee| **callee != name) {
                drawbacks.extend(self.drawback_of_call(container, host, meaning, callee));
            }
        }
        let mut unknown = self.implied_ports(name);
        let known = self.known_ports(name);
        unknown.retain(|port| {
            !known.contains(port) && !self.choice.guesses[name].ports.contains(port)
        });
        drawbacks.extend(
            unknown
                .into_iter()
                .map(|port| (Recreate::WithoutData, Drawback::UnknownPort(port))),
        );
        drawbacks
    }

    /// The direct service to whose stand-in a link leads.
    fn direct_callee(
        &self,
        host: &str,
        target: &str,
        meaning: Option<&Meaning<'a>>,
    ) -> Option<&'a str> {
        let mut services = meaning?.services.iter().copied();
        services.find(|callee| {
            self.is_direct(callee)
                && self.doubles.contains(callee)
                && (target == by_name(host) || target == *callee)
        })
    }

    fn detour(&self, caller: &str, host: &str, callee: &str) -> Option<(Recreate, Drawback)> {
        let service = &self.project.services[caller];
        let drawback = Drawback::Detour(callee.to_owned());
        if service.depends_on.contains_key(callee) || service.mentions(host) {
            return Some((Recreate::All, drawback));
        }
        // A database calls few services, so it is worth a note only once.
        let is_news =
            self.persistence(caller) == Persistence::Stateless || !self.was_direct(callee);
        is_news.then_some((Recreate::WithoutData, drawback))
    }

    fn wrong_link(
        &self,
        caller: &str,
        host: &str,
        target: &str,
        meaning: Option<&Meaning<'_>>,
    ) -> Option<Recreate> {
        let (project, service) = (self.project, &self.project.services[caller]);
        let Some(meaning) = meaning else {
            // A link without a target still hides the containers of other projects.
            let has_strangers = service
                .networks
                .keys()
                .any(|network| !project.is_own_network(network));
            return match (has_strangers, service.mentions(host)) {
                (true, true) => Some(Recreate::All),
                (false, false) if !self.doubles.contains(target) => None,
                _ => Some(Recreate::WithoutData),
            };
        };
        match &meaning.target {
            Some(right) if right == target => None,
            Some(_) if meaning.services.iter().eq([&target]) => None,
            // It leads to some of the services with this name.
            _ if meaning.services.len() > 1 && meaning.services.contains(target) => {
                Some(Recreate::WithoutData)
            }
            _ => Some(Recreate::All),
        }
    }

    fn drawback_of_call(
        &self,
        caller: &LocalContainer,
        host: &str,
        meaning: &Meaning<'_>,
        callee: &str,
    ) -> Option<(Recreate, Drawback)> {
        let (project, link) = (self.project, caller.links.get(host));
        let is_dependent = project.services[&caller.service]
            .depends_on
            .contains_key(callee);
        let has_better_link = meaning.target.is_some() && meaning.target.as_ref() != link;
        if link.is_none() && has_better_link && self.choice.direct.contains(callee) {
            return Some((Recreate::All, Drawback::NoLink(callee.to_owned())));
        }
        if caller.is_running && self.loses_address(callee, link) {
            let recreate = match has_better_link {
                true if is_dependent && self.is_moving(callee) => Recreate::All,
                true => Recreate::WithoutData,
                false => Recreate::None,
            };
            return Some((recreate, Drawback::NewAddress(callee.to_owned())));
        }
        if link.is_some() || !has_better_link || !self.local.contains(callee) {
            return None;
        }
        // Only a stand-in follows the home of data, and balances over hosts.
        let recreate = if is_dependent || project.services[callee].shows_data() {
            Recreate::WithoutData
        } else {
            self.elsewhere(callee).next().map(|_| Recreate::None)?
        };
        let is_worth_a_note =
            is_dependent || self.persistence(&caller.service) == Persistence::Stateless;
        is_worth_a_note.then(|| (recreate, Drawback::NoLink(callee.to_owned())))
    }

    /// Whether `up` replaces the container at which a caller with this link finds a service. A new version of a local service
    /// does not count: it has the same effect on one host.
    fn loses_address(&self, callee: &str, link: Option<&String>) -> bool {
        let double = link.and_then(|_| self.container(&self.double_of(callee)));
        double
            .or_else(|| self.container(callee))
            .is_some_and(|container| {
                container.is_running
                    && self.recreated.contains_key(container.service.as_str())
                    && (container.is_stand_in || self.is_moving(callee))
                    && (self.project.is_called(callee) || !self.known_ports(callee).is_empty())
            })
    }

    /// The ports that the instances of a service announce.
    fn known_ports(&self, name: &str) -> BTreeSet<String> {
        let qualified = self.project.qualified(name);
        let instances = self
            .cluster
            .instances
            .iter()
            .filter(|instance| instance.name == qualified);
        instances
            .flat_map(Instance::named_ports)
            .map(|port| format!("{}/{}", port.port, port.kind))
            .collect()
    }
}
