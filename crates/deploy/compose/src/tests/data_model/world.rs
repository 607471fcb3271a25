//! A model of two hosts with their Docker daemons and agents, and the true state of their data.

use std::time::Duration;

use api_types::{Home, Homes};
use catalog::{HomeReason, Timestamp};
use discovery::docker::{inventory::HostInventory, placement::StatefulService};

use super::*;
use crate::{
    daemon::{store, volumes},
    data::{
        data_warnings::find_data_warnings,
        homes::{record_forced_copies, services_gaining_home},
        local::{current_mount_records, record_mounts},
    },
    options::DeployStage,
    override_file::unmanaged::is_stateful_duplicate,
    plan,
    project::DataMountRecord,
    rules::{DataMoveMode, data::decide_data_placement},
};

pub(super) const HOSTS: [usize; 2] = [0, 1];
const HOST_NAMES: [&str; 2] = ["one", "two"];
const SCRIPTS: &str = "/srv/shop/init";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Storage {
    Volume,
    Directory,
}

/// A host index, and the index of one of its volumes or directories.
type Site = (usize, usize);

#[derive(Debug, Clone)]
struct Data {
    /// The orders, identified by the time at which they were written.
    orders: BTreeSet<u64>,
    made: u64,
    is_copy: bool,
}

#[derive(Debug, Clone)]
struct Database {
    name: &'static str,
    place: usize,
    is_plain: bool,
    is_running: bool,
    last_run: u64,
}

#[derive(Debug, Clone, Default)]
struct Host {
    places: [Option<Data>; 2],
    has_run_on: [bool; 2],
    databases: Vec<Database>,
    placement: Option<Placement>,
    /// The place that this host's clients last used, while plain Compose runs the database.
    plain_place: Option<usize>,
}

#[derive(Debug, Clone)]
pub(super) struct ClusterModel {
    storage: Storage,
    /// The database's service name in the Compose file.
    name: &'static str,
    place: usize,
    hosts: [Host; 2],
    homes: Vec<Home>,
    /// The place that clients on hosts managed by sidecar last used.
    spread_site: Option<Site>,
    /// Whether the last command has started the database with a warning.
    has_warned: bool,
    clock: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UpFlag {
    None,
    MoveData,
    SkipOther,
}

/// The inputs of a command on one host.
struct View {
    project: Project,
    cluster: ClusterFacts,
    previous: Option<Placement>,
    services: BTreeSet<String>,
    containers: Vec<LocalContainer>,
}

impl View {
    /// Also returns the containers that the preflight checks consider.
    fn plan(&self, stage: Option<DeployStage>) -> (Plan<'_>, Vec<LocalContainer>) {
        let mut plan = Plan::new(
            &self.project,
            self.services.clone(),
            self.previous.as_ref(),
            &self.cluster,
            &self.containers,
        );
        plan.stage = stage;
        let mut planned = self.containers.clone();
        planned.retain(|container| !is_stateful_duplicate(&plan, container));
        (plan, planned)
    }
}

fn at(minute: u64) -> Timestamp {
    Timestamp::EPOCH.plus(Duration::from_secs(60 * minute))
}

/// The steps that a user can take.
impl ClusterModel {
    pub(super) fn new(storage: Storage) -> Self {
        Self {
            storage,
            name: "db",
            place: 0,
            hosts: Default::default(),
            homes: Vec::new(),
            spread_site: None,
            has_warned: false,
            clock: 0,
        }
    }

    pub(super) fn rename(&mut self) {
        self.name = if self.name == "db" { "postgres" } else { "db" };
    }

    pub(super) fn change_place(&mut self) {
        self.place = 1 - self.place;
    }

    /// Runs plain `docker compose up`. On a host with a placement, this is a mistake that `doctor`
    /// reports, and clients keep using the cluster's data.
    pub(super) fn plain_up(&mut self, host: usize) {
        self.start(host, true);
        if self.hosts[host].placement.is_none() {
            self.hosts[host].plain_place = Some(self.place);
        }
    }

    pub(super) fn stop(&mut self, host: usize) {
        for database in &mut self.hosts[host].databases {
            database.is_running = false;
        }
    }

    pub(super) fn down(&mut self, host: usize) {
        self.hosts[host].databases.clear();
    }

    pub(super) fn remove_orphans(&mut self, host: usize) {
        self.hosts[host]
            .databases
            .retain(|database| database.name == self.name);
    }

    pub(super) fn reinstall(&mut self, host: usize) {
        self.hosts[host] = Host::default();
        self.spread_site.take_if(|site| site.0 == host);
    }

    /// Stops the database and copies its data to `host`. Returns whether there was data to copy.
    pub(super) fn copy(&mut self, host: usize) -> bool {
        let Some(from) = self
            .called_sites()
            .into_iter()
            .find(|site| *site != (host, self.place))
        else {
            return false;
        };
        for host in HOSTS {
            self.stop(host);
            // Whoever copies one of two databases gives up the other.
            self.hosts[host]
                .plain_place
                .take_if(|place| (host, *place) != from);
        }
        self.clock += 1;
        let copy = Data {
            orders: self.orders(from),
            made: self.clock,
            is_copy: true,
        };
        self.hosts[host].places[self.place] = Some(copy);
        true
    }

    /// Copies the data, and runs `sidecar home`.
    pub(super) fn take_home(&mut self, host: usize) {
        self.copy(host);
        self.decide(host, HomeReason::Command);
    }

    /// `sidecar compose && up`, in the order of the command. The error is its first failed check.
    pub(super) fn compose(
        &mut self,
        host: usize,
        names_database: bool,
        forces: bool,
    ) -> Result<(), PreflightCheckCode> {
        self.deploy(host, names_database, forces, None)
    }

    /// `sidecar up` with the database on `target`. Returns whether it has succeeded.
    pub(super) fn up(&mut self, target: usize, flag: UpFlag) -> bool {
        let reached = match flag {
            UpFlag::SkipOther => vec![target],
            UpFlag::None | UpFlag::MoveData => vec![target, 1 - target],
        };
        let views = Vec::from_iter(reached.iter().map(|&host| self.view(host, host == target)));
        let mut stage = DeployStage {
            covers_all_hosts: flag != UpFlag::SkipOther,
            ..DeployStage::default()
        };
        let plans = Vec::from_iter(views.iter().map(|view| view.plan(Some(stage.clone()))));
        let facts =
            Vec::from_iter(plans.iter().map(|(plan, containers)| {
                preflight::local_data_facts(plan, self.name, containers)
            }));
        let copying = if flag == UpFlag::MoveData {
            DataMoveMode::Requested
        } else {
            DataMoveMode::No
        };
        let decision = decide_data_placement(self.name, &facts, copying, FixAdviceWording::Up);
        for check in &decision.failed_checks {
            assert!(
                check.is_data_loss_check() && !check.problem.to_string().contains("SidecarData")
            );
        }
        if !decision.failed_checks.is_empty() || decision.conflict.is_some() {
            return false;
        }
        if let Some((from, _)) = decision.change_of_home {
            if !self.move_data(&plans[from].0, target) {
                return false;
            }
            stage.moving.push(self.name.into());
        }
        let has_passed = reached.iter().all(|&host| {
            self.deploy(host, host == target, false, Some(stage.clone()))
                .is_ok()
        });
        self.has_warned = !find_data_warnings(&plans[0].0).is_empty();
        has_passed
    }

    /// Copies the data mount that the old host reports. A move neither replaces files, nor chooses
    /// between two sources.
    fn move_data(&mut self, old: &Plan<'_>, target: usize) -> bool {
        let mut records = current_mount_records(old, self.name);
        records.retain(|record| record.path == "/data");
        if records
            .iter()
            .any(|other| other.source != records[0].source)
        {
            return false;
        }
        let reported = (0..2).find(|number| {
            records
                .iter()
                .any(|record| record.source == self.place(*number))
        });
        let original = self.hosts[1 - target].places[reported.unwrap_or(self.place)].clone();
        let (Some(original), None) = (original, &self.hosts[target].places[self.place]) else {
            return false;
        };
        self.stop(1 - target);
        self.clock += 1;
        self.hosts[target].places[self.place] = Some(Data {
            made: self.clock,
            is_copy: true,
            ..original
        });
        self.decide(target, HomeReason::Move);
        true
    }

    fn view(&self, host: usize, names_database: bool) -> View {
        let mut services = names("web");
        services.extend(names_database.then(|| self.name.to_owned()));
        let containers = self.containers(host);
        View {
            project: self.project(host, &services, &containers),
            cluster: self.cluster(host),
            previous: self.hosts[host].placement.clone(),
            services,
            containers,
        }
    }

    fn deploy(
        &mut self,
        host: usize,
        names_database: bool,
        forces: bool,
        stage: Option<DeployStage>,
    ) -> Result<(), PreflightCheckCode> {
        let view = self.view(host, names_database);
        let (mut plan, planned) = view.plan(stage);
        if let Some(check) = preflight::failed_checks(&plan, &planned)
            .first()
            .filter(|_| !forces)
        {
            return Err(check.id.code);
        }
        self.has_warned = names_database && !find_data_warnings(&plan).is_empty();
        record_forced_copies(&mut plan);
        record_mounts(&mut plan);
        for (_, reason) in services_gaining_home(&plan) {
            self.decide(host, reason);
            self.hosts[1 - host].plain_place = None;
        }
        self.hosts[host].placement = Some(plan.placement);
        self.hosts[host].plain_place = None;
        self.hosts[host]
            .databases
            .retain(|database| database.name != self.name);
        if names_database {
            self.start(host, false);
            if self.home().is_none() {
                self.decide(host, HomeReason::FirstStart);
            }
            assert_eq!(self.home().unwrap().host, HOST_NAMES[host], "{self:?}");
            self.spread_site = Some((host, self.place));
        }
        Ok(())
    }

    fn start(&mut self, host: usize, is_plain: bool) {
        self.clock += 1;
        let Self {
            name, place, clock, ..
        } = *self;
        let host = &mut self.hosts[host];
        host.databases.retain(|database| database.name != name);
        host.databases.push(Database {
            name,
            place,
            is_plain,
            is_running: true,
            last_run: clock,
        });
        host.has_run_on[place] = true;
        let empty = Data {
            orders: BTreeSet::new(),
            made: clock,
            is_copy: false,
        };
        host.places[place].get_or_insert(empty).orders.insert(clock);
    }

    fn home(&self) -> Option<&Home> {
        self.homes
            .iter()
            .find(|home| home.service.ends_with(self.name))
    }

    fn decide(&mut self, host: usize, reason: HomeReason) {
        let former_hosts = self
            .home()
            .map(|home| home.host.clone())
            .into_iter()
            .collect();
        self.homes.retain(|home| !home.service.ends_with(self.name));
        self.homes.push(Home {
            service: format!("shop/{}", self.name),
            host: HOST_NAMES[host].into(),
            is_member: true,
            generation: 1,
            reason,
            since: String::new(),
            rivals: Vec::new(),
            former_hosts,
        });
    }
}

/// The true state, which the command cannot see.
impl ClusterModel {
    fn orders(&self, (host, place): Site) -> BTreeSet<u64> {
        self.hosts[host].places[place]
            .as_ref()
            .unwrap()
            .orders
            .clone()
    }

    fn plain_site(&self, host: usize) -> Option<Site> {
        Some((host, self.hosts[host].plain_place?))
    }

    fn called_sites(&self) -> Vec<Site> {
        let plain = HOSTS.into_iter().filter_map(|host| self.plain_site(host));
        self.spread_site.into_iter().chain(plain).collect()
    }

    pub(super) fn has_had_data(&self) -> bool {
        self.clock > 0
    }

    pub(super) fn has_used_place(&self, host: usize) -> bool {
        self.hosts[host].has_run_on[self.place]
            || self
                .home()
                .is_some_and(|home| home.former_hosts == [HOST_NAMES[host]])
    }

    pub(super) fn has_chosen_database(&self, host: usize) -> bool {
        self.hosts[host]
            .placement
            .as_ref()
            .is_some_and(|placement| placement.services.contains(self.name))
    }

    /// Whether plain Compose has given the hosts a database each.
    pub(super) fn is_split(&self) -> bool {
        self.called_sites().len() > 1
    }

    /// The number of databases that write to the place that the Compose file names.
    fn writers(&self, host: usize) -> usize {
        self.hosts[host]
            .databases
            .iter()
            .filter(|database| database.is_running && database.place == self.place)
            .count()
    }

    /// Whether a data loss is beyond what the rule can detect: without a container, Docker shows
    /// neither a directory of plain Compose nor writes made after a copy. A command that would
    /// start the database empty, or on such a copy, must still warn.
    fn is_excused(&self, site @ (host, place): Site, before: &Self) -> bool {
        let has_container = before.hosts[host]
            .databases
            .iter()
            .any(|database| database.place == place);
        let is_plain_directory =
            self.storage == Storage::Directory && before.plain_site(host) == Some(site);
        let was_copied = self
            .spread_site
            .is_some_and(|next| !self.orders(next).is_disjoint(&before.orders(site)));
        let is_dropped_from_the_file = is_plain_directory && place != self.place;
        let started_empty = self
            .spread_site
            .is_none_or(|next| self.orders(next).len() == 1);
        let keeps_its_callers = is_plain_directory && self.plain_site(host) == Some(site);
        !has_container
            && (is_dropped_from_the_file
                || (was_copied && self.has_warned)
                || (keeps_its_callers && (self.has_warned || !started_empty)))
    }

    /// Checks that the command which led from `before` to this state lost no data.
    pub(super) fn check_data_kept(&self, before: &Self) -> Result<(), String> {
        if HOSTS
            .iter()
            .any(|&host| self.writers(host) > before.writers(host).max(1))
        {
            return Err("two databases write to one place".to_owned());
        }
        let reached = self
            .spread_site
            .map(|site| self.orders(site))
            .unwrap_or_default();
        // The cluster's first database must also have the data of plain Compose.
        let is_first = before.spread_site.is_none()
            && self
                .spread_site
                .is_some_and(|(host, _)| before.plain_site(host).is_none());
        let passing = HOSTS
            .into_iter()
            .filter(|&host| is_first || self.plain_site(host).is_none());
        for site in passing
            .filter_map(|host| before.plain_site(host))
            .chain(before.spread_site)
        {
            if !before.orders(site).is_subset(&reached) && !self.is_excused(site, before) {
                return Err(format!("callers leave the orders at {site:?}"));
            }
        }
        Ok(())
    }
}

/// The inputs that the command sees.
impl ClusterModel {
    fn place(&self, number: usize) -> MountSource {
        match self.storage {
            Storage::Volume => MountSource::Volume(format!("orders-{number}")),
            Storage::Directory => MountSource::Path(format!("/srv/shop/{number}/data").into()),
        }
    }

    fn project(
        &self,
        host: usize,
        chosen: &BTreeSet<String>,
        containers: &[LocalContainer],
    ) -> Project {
        let data = match self.place(self.place) {
            MountSource::Path(path) => json!({ "type": "bind", "source": path, "target": "/data" }),
            MountSource::Volume(name) | MountSource::Anonymous(name) => {
                json!({ "type": "volume", "source": name, "target": "/data" })
            }
        };
        let scripts = json!({ "type": "bind", "source": SCRIPTS, "target": "/init" });
        let mut project = project(json!({ "web": {}, self.name: { "volumes": [scripts, data] } }));
        let previous = self.hosts[host].placement.as_ref();
        let wanted = volumes::mount_sources_to_scan(
            &project,
            chosen,
            previous,
            &plan::known_data_mount_records(previous, containers),
        );
        project.scan.at = Some(at(self.clock));
        let checkout = ScannedMountSummary {
            files: MountFilesKind::Unwritten,
            shows_use: false,
            filled_at: Some(at(0)),
        };
        project
            .scan
            .contents
            .push((MountSource::Path(SCRIPTS.into()), checkout));
        for (number, data) in self.hosts[host].places.iter().enumerate() {
            let Some(data) = data else { continue };
            let shows_use = !data.is_copy;
            if (shows_use && self.storage == Storage::Volume)
                || wanted.contains(&self.place(number))
            {
                project.scan.contents.push((
                    self.place(number),
                    ScannedMountSummary {
                        files: MountFilesKind::Data,
                        shows_use,
                        filled_at: Some(at(data.made)),
                    },
                ));
            }
        }
        project
    }

    fn containers(&self, host: usize) -> Vec<LocalContainer> {
        let container = |database: &Database| LocalContainer {
            service: database.name.into(),
            is_running: database.is_running,
            has_labels: !database.is_plain,
            last_run: Some(at(database.last_run)),
            records: vec![DataMountRecord {
                service: database.name.into(),
                path: "/data".into(),
                source: self.place(database.place),
                since: at(database.last_run),
                is_former: false,
            }],
            ..LocalContainer::default()
        };
        self.hosts[host].databases.iter().map(container).collect()
    }

    fn cluster(&self, own: usize) -> ClusterFacts {
        let mut cluster = cluster(&[]);
        cluster.hostname = HOST_NAMES[own].into();
        cluster.homes = Homes {
            homes: self.homes.clone(),
            ..Homes::default()
        };
        for (host, name) in self.hosts.iter().zip(HOST_NAMES) {
            let announced = host
                .databases
                .iter()
                .filter(|one| one.is_running && !one.is_plain);
            cluster.instances.extend(announced.map(|one| Instance {
                name: format!("shop/{}", one.name),
                hostname: name.into(),
                ..database("Alive", &[])
            }));
            cluster.inventories.hosts.push(self.inventory(host, name));
        }
        cluster
    }

    fn inventory(&self, host: &Host, name: &str) -> HostInventory {
        let service = |database: &Database| StatefulService {
            service: database.name.into(),
            is_running: database.is_running,
            last_run: Some(at(database.last_run)),
            volume_paths: vec!["/data".into()],
            directory_paths: Vec::new(),
        };
        let mut services: Vec<_> = host.databases.iter().map(service).collect();
        services.extend(
            host.placement
                .iter()
                .flat_map(store::data_inventory_entries),
        );
        let mut volumes = Vec::new();
        for (number, data) in host.places.iter().enumerate() {
            if let (MountSource::Volume(volume), Some(Data { is_copy: false, .. }), None) =
                (self.place(number), data, &host.placement)
            {
                volumes.push(volume);
            }
        }
        HostInventory {
            chosen: host
                .placement
                .iter()
                .flat_map(|placement| placement.services.clone())
                .collect(),
            host: name.into(),
            services,
            volumes,
        }
    }
}
