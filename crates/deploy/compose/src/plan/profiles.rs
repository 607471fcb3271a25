//! Decides the role of services in Compose profiles. Does no I/O.
//!
//! On a host where the user has not named such a service, it gets the following:
//!
//! | kind of service | what the host runs |
//! |---|---|
//! | active: enabled, required, or seen running | a stand-in, as for any remote service |
//! | superseded by another service with its hostname | no container |
//! | a one-off command, such as a backup | the service itself (a *tool*) |
//! | a one-off command that needs another host | a container that prints which host to use |
//! | any other | a stand-in in the same profiles |

use std::collections::BTreeSet;

use crate::{plan::Plan, rules::order::reachable_from};

impl<'a> Plan<'a> {
    /// Whether a service counts as part of the running project. A service in a Compose profile does
    /// not always count, since the user may never enable that profile.
    pub fn is_in_running_project(&self, name: &str) -> bool {
        self.is_enabled_or_runs_elsewhere(name)
            || (self.was_in_running_project(name) && self.hostname_successor(name).is_none())
    }

    /// Returns the service that took over one of this service's hostnames, as after switching from
    /// the profile `cpu` to `gpu`. A stand-in for the old service would get half of the calls.
    pub fn hostname_successor(&self, name: &str) -> Option<&'a str> {
        if self.is_enabled_or_runs_elsewhere(name) || !self.was_in_running_project(name) {
            return None;
        }
        let (project, names) = (self.project, self.project.host_names(name));
        let mut others = project.service_names();
        others.find(|other| {
            !project.host_names(other).is_disjoint(&names)
                && self.is_enabled_or_runs_elsewhere(other)
        })
    }

    /// Decides for each one-off command service, such as a backup, whether it can run on this host
    /// (`tools`) or has to run on another service's host (`remote_tools`).
    pub(crate) fn place_one_off_services(&mut self) {
        let commands = self.one_off_command_services();
        self.tools.clone_from(&commands);
        while let Some((name, needed)) = self
            .tools
            .iter()
            .find_map(|name| Some((*name, self.service_to_colocate_with(name, &commands)?)))
        {
            self.tools.remove(name);
            self.remote_tools.insert(name, needed);
        }
    }

    /// Returns the text that completes the message "use a host that runs …": the name of a service
    /// and, if known, one of its hosts. The message is shown for a service that has no container on
    /// this host.
    pub fn describe_host_to_use(&self, name: &str) -> String {
        let project = self.project;
        let needed = self.remote_tools.get(name).copied().unwrap_or(name);
        // Jobs are not in the catalog, so find a job's host through the services that depend on the
        // job.
        let waiting = project
            .services
            .iter()
            .filter(|(_, other)| other.depends_on.contains_key(needed) && project.is_job(needed));
        let instances = self
            .remote_instances(needed)
            .chain(waiting.flat_map(|(other, _)| self.remote_instances(other)));
        let running = instances
            .filter(|instance| !instance.down)
            .map(|instance| &*instance.hostname)
            .min();
        match self.remote_host_with_data(needed).or(running) {
            Some(host) => format!("{}, such as {host}", project.cluster_wide_name(needed)),
            None => project.cluster_wide_name(needed),
        }
    }

    fn is_enabled_or_runs_elsewhere(&self, name: &str) -> bool {
        let service = &self.project.services[name];
        service.is_enabled_by_profiles()
            || self.starts_despite_profile(name)
            || self.runs_elsewhere(name)
    }

    /// Whether a service counted as part of the running project before this deploy. Such a service
    /// keeps that status, because Compose replaces only the containers of active services.
    fn was_in_running_project(&self, name: &str) -> bool {
        let stand_in = self.previous.stand_ins.get(name);
        // A running container with network aliases for links does not count. Sidecar also gives
        // those aliases to services that are only meant for `docker compose run`.
        let has_container = self.newest_container(name).is_some_and(|container| {
            container.is_running
                && (container.is_stand_in
                    || (container.targets.is_empty() && self.previous.doubled.contains(name)))
        });
        self.previous.services.contains(name)
            || stand_in.is_some_and(|stand_in| stand_in.is_active)
            || has_container
    }

    /// Returns the one-off commands, such as backups: inactive services without ports, on which
    /// only other one-off commands depend.
    fn one_off_command_services(&self) -> BTreeSet<&'a str> {
        let project = self.project;
        let mut commands = BTreeSet::from_iter(project.service_names());
        commands.retain(|name| {
            let is_server = || {
                project.services[*name].always_restarts()
                    && (project.has_ports_or_dependents(name)
                        || self.has_volume_unused_locally(name))
            };
            !self.local.contains(name)
                && !self.is_enabled_or_runs_elsewhere(name)
                && !self.was_in_running_project(name)
                && project.declared_and_implied_ports(name).is_empty()
                && !is_server()
                && !self.is_addressed_by_others(name)
        });
        let depends_on = |name: &str| project.services[name].depends_on.keys().map(String::as_str);
        let servers = self
            .service_names()
            .filter(|name| !commands.contains(name.as_str()));
        let needed = servers.flat_map(|server| {
            reachable_from(server, |name| {
                depends_on(name).filter(|other| commands.contains(other))
            })
        });
        &commands - &needed.collect()
    }

    /// Whether another service's settings contain this service's address. Always false for a
    /// service that already has a real container here. Such a service must remain a one-off command
    /// on this host, because there may be no other host that runs it.
    fn is_addressed_by_others(&self, name: &str) -> bool {
        let (project, hosts) = (self.project, self.project.host_names(name));
        let mut others = project.callees(name).map(|other| &project.services[other]);
        self.newest_container(name)
            .is_none_or(|own| own.is_stand_in)
            && others.any(|other| {
                hosts
                    .iter()
                    .any(|host| other.uses_hostname_as_address(host))
            })
    }

    /// Returns the service on whose host a one-off command has to run, or `None` if this host has
    /// everything that the command uses.
    fn service_to_colocate_with(
        &self,
        name: &'a str,
        commands: &BTreeSet<&str>,
    ) -> Option<&'a str> {
        let (project, has_other_volume) = (self.project, self.has_volume_unused_locally(name));
        let is_missing = |other: &&str| {
            let is_required = project.services[name]
                .required_dependencies()
                .any(|required| required == *other);
            let may_own_files = self.is_in_running_project(other)
                || (has_other_volume && !commands.contains(other));
            (is_required && (project.is_job(other) || !self.is_in_running_project(other)))
                || (may_own_files && !project.shared_host_resources(name, other).is_empty())
        };
        let others = project.service_names();
        match others
            .filter(|other| !self.runs_here(other))
            .find(is_missing)
        {
            Some(other) => Some(self.remote_tools.get(other).copied().unwrap_or(other)),
            None => {
                (has_other_volume && self.remote_host_with_data(name).is_some()).then_some(name)
            }
        }
    }

    /// Whether a service has a named volume that no local service mounts.
    pub fn has_volume_unused_locally(&self, name: &str) -> bool {
        let project = self.project;
        let local = || {
            self.local
                .iter()
                .flat_map(|local| &project.services[*local].volumes)
        };
        let mut volumes = project.services[name]
            .volumes
            .iter()
            .filter(|mount| mount.is_named_volume());
        volumes.any(|volume| !local().any(|local| project.mounts_share_local_files(volume, local)))
    }
}
