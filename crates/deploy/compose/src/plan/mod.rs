//! Decides the role of each of a project's services on this host. Does no I/O.
//!
//! Containers call a service through a stand-in container, so that they reach its instances on all
//! hosts. There are two kinds of stand-in:
//! - An *adjacent* stand-in is an extra container with a name of its own. Each service with a
//!   caller on this host gets one. It keeps running when the service moves, so its IP address never
//!   changes.
//! - A *replacing* stand-in takes the place of a service that runs on another host. It serves
//!   `depends_on`, reverse proxies, and containers without links.
//!
//! A service with the label `SidecarDirect` is the [exception](direct): on its own host it is
//! called without a stand-in.
//!
//! A guest uses the cluster without being a member. Its services call each other directly, and it
//! does not run the cluster's jobs.

mod containers;
pub mod differences;
mod direct;
mod homes;
mod ingress;
pub(crate) mod links;
pub mod placement;
pub(crate) mod profiles;

use std::collections::{BTreeMap, BTreeSet};

use api_types::{AgentStatus, Homes, Instance, Mode, ProjectInventory};
use discovery::docker::inventory::HostInventory;
use docker::DaemonVariant;

use self::links::links_to_remote_stand_in;
pub use self::placement::{PersistedStandInSettings, Placement};
use crate::{
    options::DeployStage,
    project::{DataMountRecord, LocalContainer, Project, storage::upsert_record},
    rules::{FixAdviceWording, order::reachable_from},
};

/// Maximum total length of the names in [`Placement::announced`]. The list is kept short because
/// every catalog record of the project includes it.
const ANNOUNCED_BYTES_MAX: usize = 256;

/// The cluster, as this host's agent knows it.
#[derive(Debug, Default)]
pub struct ClusterFacts {
    pub hostname: String,
    /// Whether this host is a guest: it uses the cluster without being a member.
    pub is_guest: bool,
    /// Whether the agent supports job locks.
    pub has_locks: bool,
    /// The kind of daemon on this host.
    pub daemon: DaemonVariant,
    pub status: AgentStatus,
    pub instances: Vec<Instance>,
    /// The recorded homes (which host holds each stateful service's data).
    pub homes: Homes,

    /// Each host's list of this project's services and data. Fetched only if a service moves to
    /// this host, may have exited on another, or has been given another home.
    pub inventories: ProjectInventory,
}

impl ClusterFacts {
    /// Returns a service's instances on all hosts, including removed ones.
    pub(crate) fn instances_of(&self, service: String) -> impl Iterator<Item = &Instance> {
        self.instances.iter().filter(move |one| one.name == service)
    }

    pub(crate) fn remote_inventories(&self) -> impl Iterator<Item = &HostInventory> {
        let all = self.inventories.hosts.iter();
        all.filter(|other| other.host != self.hostname)
    }
}

#[derive(Debug)]
pub struct Plan<'a> {
    pub project: &'a Project,
    pub cluster: &'a ClusterFacts,
    pub containers: &'a [LocalContainer],
    /// The containers that `sidecar down` recorded and that no longer exist. Only the fields that
    /// `sidecar down` saved are filled in.
    removed_containers: Vec<LocalContainer>,
    /// The mount sources that held data on this host before the plan.
    pub records: Vec<DataMountRecord>,
    /// Services that run here: the chosen ones, and the jobs that they wait for.
    pub local: BTreeSet<&'a str>,
    /// Services that a later part of the deploy moves here with their data. Until then, this host
    /// only starts stand-ins for the services that they call.
    arriving: BTreeSet<&'a str>,
    /// *Tools*: services in a Compose profile that are meant for `docker compose run`, such as a
    /// backup command. They are not replaced by stand-ins.
    pub tools: BTreeSet<&'a str>,
    /// The one-off commands, such as backups, that must run on another service's host. Each is
    /// mapped to that service.
    pub remote_tools: BTreeMap<&'a str, &'a str>,
    /// Services that get an extra stand-in container, through which the callers on this host
    /// connect to them.
    pub(crate) adjacent_stand_ins: BTreeSet<&'a str>,
    /// Services whose containers `up` recreates, each with the reason if sidecar is the cause.
    pub recreated: BTreeMap<&'a str, Option<StaleSettingsProblem>>,
    /// Compose's config hash of each service, computed on the assumption that every existing
    /// container keeps its links and inferred settings.
    pub(crate) hashes: BTreeMap<String, String>,
    /// The problems that remain because a service's container keeps its outdated settings, each
    /// with the service's name.
    pub stale_settings_issues: Vec<(&'a str, StaleSettingsProblem)>,
    pub placement: Placement,
    /// The previous placement; empty on the first run.
    pub previous: Placement,
    /// The part of a deploy that `sidecar up` asked this host to run; `None` for a command typed on
    /// this host.
    pub stage: Option<DeployStage>,
    /// The services for which a move left an unfinished copy of data on this host.
    pub(crate) unfinished_copies: Vec<&'a str>,
}

/// A problem that a container has if it keeps its current settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StaleSettingsProblem {
    /// This hostname resolves to the wrong service, or not at all.
    WrongLink(String),
    /// This called service gets a new IP address. The container may have cached the old address,
    /// which any other service may now take.
    NewAddress(String),
    /// The container calls this service directly instead of through its stand-in.
    NoLink(String),
    /// The container calls this service through a stand-in, although the service has the label
    /// `SidecarDirect`.
    NeedlessStandIn(String),
    /// Another service refers to this port of the container, but the cluster does not know the
    /// port.
    UnknownPort(String),
    /// The container depends on this stand-in, so an older Compose recreates both together.
    Dependency(String),
}

impl<'a> Plan<'a> {
    pub fn new(
        project: &'a Project,
        services: BTreeSet<String>,
        previous: Option<&Placement>,
        cluster: &'a ClusterFacts,
        containers: &'a [LocalContainer],
    ) -> Self {
        Self::for_stage(project, services, previous, cluster, containers, None)
    }

    pub fn for_stage(
        project: &'a Project,
        services: BTreeSet<String>,
        previous: Option<&Placement>,
        cluster: &'a ClusterFacts,
        containers: &'a [LocalContainer],
        stage: Option<DeployStage>,
    ) -> Self {
        let previous = previous.cloned().unwrap_or_default();
        let names = || project.service_names();
        let chosen = names().filter(|name| services.contains(*name));
        let is_arriving = |name: &&str| {
            stage
                .iter()
                .flat_map(|stage| &stage.arriving)
                .any(|other| other == name)
        };
        let mut plan = Self {
            project,
            cluster,
            arriving: names().filter(is_arriving).collect(),
            local: match cluster.is_guest {
                true => chosen.collect(),
                false => with_required_jobs(project, chosen.collect()),
            },
            containers,
            removed_containers: previous.saved_missing_from(containers),
            records: known_data_mount_records(Some(&previous), containers),
            tools: BTreeSet::new(),
            remote_tools: BTreeMap::new(),
            adjacent_stand_ins: BTreeSet::new(),
            recreated: BTreeMap::new(),
            hashes: BTreeMap::new(),
            stale_settings_issues: Vec::new(),
            stage,
            unfinished_copies: Vec::new(),
            placement: Placement {
                project: project.name.clone(),
                services,
                announced: names_to_announce(project, &previous),
                ..Placement::default()
            },
            previous,
        };
        plan.place_one_off_services();
        for name in names() {
            if plan.local.contains(name) && plan.previous.copies.contains(name) {
                plan.placement.copies.insert(name.to_owned());
            }
            if plan.is_local_and_direct(name) || plan.previous.direct.contains(name) {
                plan.placement.direct.insert(name.to_owned());
            }
            if !plan.runs_here(name)
                && !plan.remote_tools.contains_key(name)
                && plan.hostname_successor(name).is_none()
                && let Some(stand_in) = plan.plan_stand_in(name)
            {
                plan.placement.stand_ins.insert(name.to_owned(), stand_in);
            }
        }
        plan.plan_adjacent_stand_ins();
        plan.infer_ports_and_workers();
        plan
    }

    /// Sets the proxy mode `http` for services that move to this host and have that mode on all
    /// other hosts, so that a move does not change the mode.
    pub fn inherit_http_mode(&mut self) {
        for name in &self.local {
            let mut others = self.remote_instances(name).peekable();
            let is_http = others.peek().is_some() && others.all(|other| other.mode == Mode::Http);
            let is_labelled = self.project.services[*name].label("ProxyMode").is_some();
            if is_http && !is_labelled && !self.previous.services.contains(*name) {
                self.placement.http.insert((*name).to_owned());
            }
        }
    }

    pub(crate) fn plan_adjacent_stand_ins(&mut self) {
        if self.cluster.is_guest {
            return;
        }
        for name in self.project.service_names() {
            let has_container =
                self.local.contains(name) || self.placement.stand_ins.contains_key(name);
            // A `SidecarDirect` service keeps an existing stand-in, because links may still point
            // to it: a stateful caller may keep its link, and a rollback may restore an old caller.
            let may_be_linked = !self.is_local_and_direct(name)
                || self
                    .newest_container(&self.extra_stand_in_name(name))
                    .is_some();
            if has_container
                && may_be_linked
                && !links_to_remote_stand_in(self, name)
                && self.has_caller(name)
            {
                self.adjacent_stand_ins.insert(name);
            }
            if self.adjacent_stand_ins.contains(name) || self.previous.doubled.contains(name) {
                self.placement.doubled.insert(name.to_owned());
            }
        }
    }

    /// Whether a service itself runs on this host, either as a regular service or as a one-off
    /// command for `docker compose run`.
    pub(crate) fn runs_here(&self, name: &str) -> bool {
        self.local.contains(name) || self.tools.contains(name)
    }

    /// Returns the services whose outgoing calls need stand-ins on this host: local services,
    /// one-off tools, and services that are about to move here.
    fn stand_in_callers(&self) -> impl Iterator<Item = &'a str> {
        self.local.union(&self.tools).chain(&self.arriving).copied()
    }

    /// Whether any service in [`Plan::stand_in_callers`] can call this service.
    fn has_caller(&self, name: &str) -> bool {
        let mut callees = self
            .stand_in_callers()
            .flat_map(|caller| self.project.callees(caller));
        callees.any(|callee| callee == name)
    }

    /// Whether the callers of a service reach it without a stand-in.
    pub fn is_called_directly(&self, name: &str) -> bool {
        self.is_local_and_direct(name) || (self.cluster.is_guest && self.local.contains(name))
    }

    /// Whether this host is a guest and skips the job `name`, although a local service depends on
    /// it. A guest skips the cluster's jobs, so that a migration from a laptop's branch cannot
    /// change the cluster's database by accident.
    pub fn is_job_skipped_on_guest(&self, name: &str) -> bool {
        let mut local = self
            .local
            .iter()
            .map(|local| &self.project.services[*local]);
        self.project.is_job(name)
            && !self.local.contains(name)
            && local.any(|local| local.depends_on.contains_key(name))
    }

    /// Returns the name of the extra stand-in through which local callers reach a service.
    pub fn extra_stand_in_name(&self, name: &str) -> String {
        self.helper_service_name(name, "stand-in")
    }

    /// Name of the stand-in that publishes the ports of a service with the label `SidecarIngress`.
    pub fn ingress_name(&self, name: &str) -> String {
        self.helper_service_name(name, "ingress")
    }

    /// Whether a service is a job that runs on this host and must acquire its cluster-wide lock
    /// first.
    pub fn is_job_needing_lock(&self, name: &str) -> bool {
        self.cluster.has_locks && self.runs_here(name) && self.project.is_job(name)
    }

    /// Returns the name of a job's lock container in the override file. That container waits until
    /// this host holds the job's lock.
    pub fn job_lock_helper_name(&self, job: &str) -> String {
        self.helper_service_name(job, "lock")
    }

    pub(crate) fn is_first_run(&self) -> bool {
        self.previous.project.is_empty()
    }

    /// Returns the name of a helper that the override file adds for the service `name`, such as
    /// `web-ingress`. It never collides with one of the user's services.
    pub(crate) fn helper_service_name(&self, name: &str, suffix: &str) -> String {
        let mut added = format!("{name}-{suffix}");
        while self.project.services.contains_key(&added) {
            added.push_str("-2");
        }
        added
    }

    /// Whether a service starts even if its profiles are inactive: the user chose it, or a local
    /// service that starts requires it. An optional job in an inactive profile counts as local, but
    /// does not start.
    pub fn starts_despite_profile(&self, name: &str) -> bool {
        let services = &self.project.services;
        let dependants = |name| {
            let requires = move |local: &&str| {
                services[*local]
                    .required_dependencies()
                    .any(|own| own == name)
            };
            self.local.iter().copied().filter(requires)
        };
        let is_placed = |name: &str| self.placement.services.contains(name);
        let starts = |name: &str| is_placed(name) || services[name].is_enabled_by_profiles();
        is_placed(name) || reachable_from(name, dependants).into_iter().any(starts)
    }

    /// Returns the project's services that no host runs, for example one that was just added to the
    /// Compose file.
    pub fn unplaced_services(&self) -> Vec<&'a str> {
        let names = self.project.services.keys();
        let is_unplaced = |name: &&'a str| {
            let service = &self.project.services[*name];
            let is_visible = !service.is_hidden_from_discovery()
                && !self.project.is_job(name)
                && !self.cluster.is_guest;
            is_visible
                && self.is_in_running_project(name)
                && service.replicas() > 0
                && !self.runs_here(name)
                && !self.runs_elsewhere(name)
                && !self.may_have_finished_elsewhere(name)
        };
        names.map(String::as_str).filter(is_unplaced).collect()
    }

    /// Whether the service is placed on another host and may have exited there, leaving no
    /// instance.
    fn may_have_finished_elsewhere(&self, name: &str) -> bool {
        let others = self.cluster.remote_inventories();
        self.project.may_run_to_completion(name)
            && others
                .flat_map(|other| &other.chosen)
                .any(|chosen| chosen == name)
    }

    /// Instances of a service on other hosts, including dead hosts and removed instances.
    fn remote_instances_with_removed(
        &self,
        name: &str,
    ) -> impl Iterator<Item = &'a Instance> + use<'a> {
        let host = &self.cluster.hostname;
        let all = self
            .cluster
            .instances_of(self.project.cluster_wide_name(name));
        all.filter(move |instance| instance.project.is_some() && instance.hostname != *host)
    }

    /// Instances of a service on other hosts, excluding removed ones.
    pub fn remote_instances(&self, name: &str) -> impl Iterator<Item = &'a Instance> + use<'a> {
        self.remote_instances_with_removed(name)
            .filter(|instance| !instance.is_removed_by_live_host())
    }

    pub(crate) fn runs_elsewhere(&self, name: &str) -> bool {
        self.remote_instances(name).next().is_some()
    }

    /// The names of all services in the user's files.
    pub fn service_names(&self) -> impl Iterator<Item = &'a String> + use<'a> {
        self.project.services.keys()
    }

    /// Decides the stand-in for a remote service. Returns `None` if nothing on this host needs one.
    fn plan_stand_in(&self, name: &'a str) -> Option<PersistedStandInSettings> {
        let (project, service) = (self.project, &self.project.services[name]);
        let is_dependency = self
            .stand_in_callers()
            .any(|caller| project.services[caller].depends_on.contains_key(name));
        // A host that runs none of the project's services gets stand-ins for all of them. However,
        // if its first service is about to move to it, the host only keeps the stand-ins that it
        // already has.
        let serves_all = self.local.is_empty()
            && (self.arriving.is_empty() || self.previous.stand_ins.contains_key(name));
        let has_foreign_callers =
            serves_all || service.has_proxy_settings() || project.has_external_network(service);
        if project.is_job(name) || !(is_dependency || has_foreign_callers || self.has_caller(name))
        {
            return None;
        }
        let is_running = self.runs_elsewhere(name);
        // `up --wait` waits for every health check. So if a service may never run, its stand-in
        // gets a health check only when another service needs it.
        let new = || PersistedStandInSettings {
            has_check: is_running,
            ..PersistedStandInSettings::default()
        };
        let previous = self.previous.stand_ins.get(name);
        let mut stand_in = previous.cloned().unwrap_or_else(new);
        stand_in.data_host = self.remote_host_with_data(name).map(str::to_owned);
        stand_in.has_check |= is_dependency && (is_running || !service.has_no_replicas());
        stand_in.is_active = self.is_in_running_project(name);
        if is_running
            && service.has_proxy_settings()
            && project.declared_and_implied_ports(name).is_empty()
        {
            let ports = self
                .remote_instances(name)
                .flat_map(Instance::ports_behind_stand_ins);
            stand_in.image_ports = ports
                .filter(|port| !port.observed)
                .map(|port| format!("{}/{}", port.port, port.kind))
                .collect();
        }
        Some(stand_in)
    }

    /// Returns how suggested fixes should be worded, which depends on the command that the user
    /// ran.
    pub fn fix_advice_wording(&self) -> FixAdviceWording {
        FixAdviceWording::for_stage(self.stage.as_ref())
    }
}

/// Returns all known mount records, the oldest first.
pub(crate) fn known_data_mount_records(
    previous: Option<&Placement>,
    containers: &[LocalContainer],
) -> Vec<DataMountRecord> {
    let mut records = previous
        .map(|previous| previous.records.clone())
        .unwrap_or_default();
    let removed = previous
        .map(|previous| previous.saved_missing_from(containers))
        .unwrap_or_default();
    for container in containers
        .iter()
        .chain(&removed)
        .filter(|container| container.last_run.is_some())
    {
        container
            .records
            .iter()
            .for_each(|record| upsert_record(&mut records, record));
    }
    records
}

/// Returns these services, and the jobs that they wait for.
fn with_required_jobs<'a>(project: &'a Project, mut open: Vec<&'a str>) -> BTreeSet<&'a str> {
    let mut all = BTreeSet::new();
    while let Some(name) = open.pop() {
        if let Some(service) = project.services.get(name)
            && all.insert(name)
        {
            let dependencies = service.depends_on.keys().map(String::as_str);
            open.extend(dependencies.filter(|dependency| project.is_job(dependency)));
        }
    }
    all
}

/// Returns the list of the project's service names that its containers announce to the cluster in a
/// label. The previous list is kept as long as all its services exist, so that adding a service
/// changes no container's label.
fn names_to_announce(project: &Project, previous: &Placement) -> BTreeSet<String> {
    let earlier = &previous.announced;
    if !earlier.is_empty()
        && earlier
            .iter()
            .all(|name| project.services.contains_key(name))
    {
        return earlier.clone();
    }
    let (mut names, mut bytes) = (BTreeSet::new(), 0);
    for name in project.services.keys() {
        bytes += name.len() + 1;
        if bytes <= ANNOUNCED_BYTES_MAX {
            names.insert(name.clone());
        }
    }
    names
}
