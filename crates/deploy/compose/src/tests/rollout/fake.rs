//! An in-memory Docker daemon and agent, with one fault at a chosen call.
//!
//! A container keeps a PID file while it runs, and does not start if one exists. Its image name
//! selects any other behaviour.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, BTreeSet},
    future::pending,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use api_types::{
    DeployLockOutcome, DeployLockResponse, DeployProgress, DifferenceKind, DrainResponse, Instance,
    InstanceWaitResponse, WaitOutcome,
};
use catalog::Timestamp;
use deploy_state::{DeployEvent, DesiredStateMismatch, ServiceStatus};
use docker::{ContainerState, LastContainerRun};
use problem::Error;
use serde_json::{Value, json};
use tokio::{sync::Notify, task::yield_now, time::Instant};

use crate::{
    daemon::forwarder::ForwarderSpec,
    deploy::{
        effects::{
            ActionOutcome, AgentApi, DaemonApi, HealthCheckResult, InstanceCallStats,
            ProgressReporter, RecreatePolicy,
        },
        own_files::KeptFiles,
        record::StateForNextDeploy,
        snapshots::ContainerSnapshot,
    },
    files::MountedFileUpdatePhase,
    project::{ComposeService, LocalContainer, Project, hooks::Hook},
};

pub(super) const CRASHES: &str = "crashes";
/// An image that opens only a secondary port.
pub(super) const HANGS: &str = "hangs";
/// An image that responds to every call with an error.
pub(super) const RETURNS_ERRORS: &str = "errs";
/// An image that ignores the stop signal, is killed, and so leaves its PID file.
pub(super) const IGNORES_STOP: &str = "ignores-stop";
const HOLD_TIME: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Error,
    Interruption,
    Kill,
}

/// The state that persists between commands.
#[derive(Debug, Clone, Default)]
pub(super) struct FakeState {
    pub(super) containers: Vec<LocalContainer>,
    pub(super) snapshots: Vec<ContainerSnapshot>,
    pub(super) record: StateForNextDeploy,
    pub(super) drained: BTreeSet<String>,
    pub(super) placeholders: BTreeSet<IpAddr>,
    /// The targets of each forwarder, by its address, which is also its ID.
    pub(super) forwarders: BTreeMap<IpAddr, Vec<IpAddr>>,
    /// The last change of the mounted files of each service.
    pub(super) files: BTreeMap<String, MountedFileUpdatePhase>,
    /// Makes the deploy a stage, during which the new containers of another host exit after so many
    /// calls.
    pub(super) peer_fails_at: Option<usize>,
    with_pid_file: BTreeSet<String>,
    /// The traffic holds by service: the exempt container IDs, and the expiry time.
    holds: BTreeMap<String, (Vec<String>, Instant)>,
    created: usize,
}

/// The fake Docker daemon and agent during one command.
pub(super) struct Fake<'a> {
    pub(super) project: &'a Project,
    pub(super) world: RefCell<FakeState>,
    pub(super) fault: Option<(Fault, usize)>,
    pub(super) calls: RefCell<Vec<&'static str>>,
    pub(super) is_interrupted: Cell<bool>,
    pub(super) killed: Notify,
    began: Instant,
    /// The services that could not serve every call at some moment.
    pub(super) outages: RefCell<BTreeSet<String>>,
    pub(super) output: RefCell<String>,
}

pub(super) fn image(container: &LocalContainer) -> &str {
    container.image.as_deref().unwrap()
}

impl FakeState {
    fn of(&self, service: &str) -> Vec<LocalContainer> {
        self.containers
            .iter()
            .filter(|container| container.service == service)
            .cloned()
            .collect()
    }

    /// The images of the containers that get the calls of a service.
    pub(super) fn serving(&self, service: &str) -> Vec<String> {
        let mut routed = self.of(service);
        routed.retain(|container| container.is_up() && !self.drained.contains(&container.id));
        if let Some((exempt, end)) = self.holds.get(&format!("shop/{service}"))
            && Instant::now() < *end
            && routed
                .iter()
                .any(|container| exempt.contains(&container.id))
        {
            routed.retain(|container| exempt.contains(&container.id));
        }
        routed
            .iter()
            .map(|container| image(container).to_owned())
            .collect()
    }

    pub(super) fn instances(&self) -> Vec<Instance> {
        let running = self.containers.iter().filter(|container| container.is_up());
        let instance = |container: &LocalContainer| Instance {
            id: container.id.clone(),
            name: format!("shop/{}", container.service),
            hostname: "here".into(),
            status: if self.drained.contains(&container.id) {
                "Draining"
            } else {
                "Alive"
            }
            .into(),
            ..Instance::default()
        };
        running.map(instance).collect()
    }

    pub(super) fn summary(&self) -> String {
        let containers: Vec<_> = self
            .containers
            .iter()
            .map(|container| (&container.id, &container.image, &container.status))
            .collect();
        let counts = [self.snapshots.len(), self.holds.len()];
        format!(
            "{containers:?} {counts:?} {:?} {:?}",
            self.drained, self.record
        )
    }

    fn get(&mut self, id: &str) -> Result<&mut LocalContainer, Error> {
        let found = self
            .containers
            .iter_mut()
            .find(|container| container.id == id);
        found.ok_or_else(|| Error::msg("no such container"))
    }

    fn lowest_free_address(&self) -> IpAddr {
        let mut all = (2..=u8::MAX).map(|number| IpAddr::from([172, 18, 0, number]));
        let is_free = |address: &IpAddr| {
            let mut running = self.containers.iter().filter(|other| other.is_up());
            !self.placeholders.contains(address)
                && !self.forwarders.contains_key(address)
                && !running.any(|other| other.addresses.contains(address))
        };
        all.find(is_free).unwrap()
    }

    fn create(&mut self, settings: LocalContainer) -> Result<String, Error> {
        if self
            .containers
            .iter()
            .any(|other| other.name == settings.name)
        {
            return Err(Error::msg("the name is in use"));
        }
        self.created += 1;
        let id = self.created.to_string();
        self.containers.push(LocalContainer {
            id: id.clone(),
            is_running: false,
            status: ContainerState::Created,
            last_run: None,
            ..settings
        });
        Ok(id)
    }

    fn start(&mut self, id: &str) -> Result<(), Error> {
        let own = self.get(id)?.clone();
        if own.is_up() {
            return Ok(());
        }
        let has_port = |other: &LocalContainer| other.is_up() && other.host_ports == own.host_ports;
        if !own.host_ports.is_empty() && self.containers.iter().any(has_port) {
            return Err(Error::msg("the port is in use"));
        }
        let runs = image(&own) != CRASHES && self.with_pid_file.insert(own.id);
        let address = self.lowest_free_address();
        let container = self.get(id)?;
        container.addresses = vec![address];
        container.is_running = runs;
        container.status = if runs {
            ContainerState::Running
        } else {
            ContainerState::Exited
        };
        container.exit_code = (!runs).into();
        container.last_run = Some(Timestamp::EPOCH);
        Ok(())
    }

    fn stop(&mut self, id: &str) -> Result<(), Error> {
        if image(self.get(id)?) != IGNORES_STOP {
            self.with_pid_file.remove(id);
        }
        self.drained.remove(id);
        let container = self.get(id)?;
        container.is_running = false;
        container.status = ContainerState::Exited;
        Ok(())
    }
}

impl<'a> Fake<'a> {
    pub(super) fn new(
        world: &FakeState,
        project: &'a Project,
        fault: Option<(Fault, usize)>,
    ) -> Self {
        Self {
            project,
            world: RefCell::new(world.clone()),
            fault,
            calls: RefCell::default(),
            is_interrupted: Cell::new(false),
            killed: Notify::new(),
            began: Instant::now(),
            outages: RefCell::default(),
            output: RefCell::default(),
        }
    }

    pub(super) fn is_outdated(&self, container: &LocalContainer) -> bool {
        self.project
            .services
            .get(&container.service)
            .is_some_and(|service| service.image != container.image)
    }

    async fn call(&self, name: &'static str) -> Result<RefMut<'_, FakeState>, Error> {
        // Let parallel tasks interleave.
        yield_now().await;
        for service in self.project.services.keys() {
            let serving = self.world.borrow().serving(service);
            if serving.is_empty() || serving.iter().any(|image| image == HANGS) {
                self.outages.borrow_mut().insert(service.clone());
            }
        }
        let number = self.calls.borrow().len();
        self.calls.borrow_mut().push(name);
        match self.fault {
            Some((Fault::Error, at)) if number == at => return Err(Error::msg(name)),
            Some((Fault::Interruption, at)) if number == at => self.is_interrupted.set(true),
            Some((Fault::Kill, at)) if number >= at => {
                self.killed.notify_one();
                pending::<()>().await;
            }
            _ => {}
        }
        Ok(self.world.borrow_mut())
    }

    /// Builds the service's next container. As in Compose, its number follows those of the
    /// `present` ones.
    fn settings(&self, name: &str, present: &[LocalContainer]) -> LocalContainer {
        let service = &self.project.services[name];
        let numbers = present
            .iter()
            .filter_map(|other| other.number.parse::<u32>().ok());
        let number = numbers.max().unwrap_or(0) + 1;
        LocalContainer {
            name: service
                .container_name
                .clone()
                .unwrap_or_else(|| format!("{name}-{number}")),
            service: name.to_owned(),
            number: number.to_string(),
            image: service.image.clone(),
            has_labels: true,
            exposed: [80].into(),
            host_ports: service
                .ports
                .iter()
                .map(|port| port.published.clone())
                .collect(),
            ..LocalContainer::default()
        }
    }
}

impl DaemonApi for Fake<'_> {
    type IpPlaceholder = IpAddr;

    async fn containers(&self, service: &str) -> Result<Vec<LocalContainer>, Error> {
        Ok(self.call("containers").await?.of(service))
    }

    async fn inspect(&self, id: &str) -> Result<LocalContainer, Error> {
        self.call("inspect").await?.get(id).cloned()
    }

    fn listening_sockets(&self, container: &LocalContainer) -> Option<Vec<SocketAddr>> {
        let ports: &[u16] = match (container.service.as_str(), image(container)) {
            ("worker", _) => &[],
            (_, HANGS) => &[9404],
            _ => &[80, 9404],
        };
        container
            .is_up()
            .then(|| ports.iter().map(|port| ([0; 4], *port).into()).collect())
    }

    async fn container_last_run(&self, _: &str) -> LastContainerRun {
        LastContainerRun::default()
    }

    async fn last_log_lines(&self, _: &str) -> Vec<String> {
        Vec::new()
    }

    async fn compose_up(&self, services: &[&str], existing: RecreatePolicy) -> Result<(), Error> {
        for name in services {
            let goes = |container: &LocalContainer| {
                existing == RecreatePolicy::ReplaceAll
                    || (existing == RecreatePolicy::ReplaceOutdated && self.is_outdated(container))
            };
            let wanted = match existing {
                RecreatePolicy::ScaleTo(count) => count,
                _ => self.project.services[*name].replicas(),
            };
            let mut world = self.call("up: create").await?;
            world
                .containers
                .retain(|container| container.service != *name || !goes(container));
            while world.of(name).len() < wanted {
                let settings = self.settings(name, &world.of(name));
                world.create(settings)?;
            }
        }
        for name in services {
            let mut world = self.call("up: start").await?;
            for container in world.of(name) {
                world.start(&container.id)?;
                if self.project.is_job(name) {
                    world.stop(&container.id)?;
                }
            }
        }
        Ok(())
    }

    async fn create_containers(&self, service: &str, total: usize) -> Result<(), Error> {
        let mut world = self.call("up: create").await?;
        while world.of(service).len() < total {
            let settings = self.settings(service, &world.of(service));
            world.create(settings)?;
        }
        Ok(())
    }

    async fn start_step(&self, _: &str, _: &Value, _: &str) -> Result<(), Error> {
        unreachable!("no project of these tests has `pre_start`")
    }

    async fn remove_step(&self, _: &str) -> Result<(), Error> {
        unreachable!("no project of these tests has `pre_start`")
    }

    async fn keep_own_files(
        &self,
        _: &LocalContainer,
        _: &ComposeService,
    ) -> Result<Option<KeptFiles>, Error> {
        Ok(None)
    }

    async fn start(&self, id: &str, _: &[Hook]) -> Result<(), Error> {
        self.call("start").await?.start(id)
    }

    async fn stop(&self, container: &LocalContainer, _: &[Hook]) -> Result<(), Error> {
        let mut world = self.call("stop").await?;
        if !world.drained.contains(&container.id) {
            self.outages.borrow_mut().insert(container.service.clone());
        }
        world.stop(&container.id)
    }

    async fn remove(&self, id: &str) -> Result<(), Error> {
        let mut world = self.call("remove").await?;
        world.containers.retain(|container| container.id != id);
        world
            .forwarders
            .retain(|address, _| address.to_string() != id);
        Ok(())
    }

    async fn rename(&self, id: &str, name: &str) -> Result<(), Error> {
        let mut world = self.call("rename").await?;
        assert!(
            world.containers.iter().all(|other| other.name != name),
            "{name} is in use"
        );
        let container = world
            .containers
            .iter_mut()
            .find(|container| container.id == id);
        container.expect("it has just started").name = name.to_owned();
        Ok(())
    }

    async fn has_image_of(&self, container: &LocalContainer) -> bool {
        container.image_id != "lost"
    }

    async fn take_snapshot(&self, container: &LocalContainer) -> Result<ContainerSnapshot, Error> {
        if !self.has_image_of(container).await {
            return Err(Error::msg("the image is lost"));
        }
        let mut world = self.call("save").await?;
        let snapshot = ContainerSnapshot {
            container: world.get(&container.id)?.clone(),
            image: container.id.clone(),
            description: json!({ "pid_file": world.with_pid_file.contains(&container.id) }),
        };
        world
            .snapshots
            .retain(|other| other.image != snapshot.image);
        world.snapshots.push(snapshot.clone());
        Ok(snapshot)
    }

    async fn restore_snapshot(
        &self,
        snapshot: &ContainerSnapshot,
        _: &mut BTreeMap<String, String>,
    ) -> Result<String, Error> {
        let mut world = self.call("create").await?;
        assert!(
            world
                .snapshots
                .iter()
                .any(|other| other.container.id == snapshot.container.id)
        );
        let id = world.create(snapshot.container.clone())?;
        if snapshot.image != snapshot.container.image_id && snapshot.description["pid_file"] == true
        {
            world.with_pid_file.insert(id.clone());
        }
        Ok(id)
    }

    async fn delete_snapshot(&self, snapshot: &ContainerSnapshot) -> Result<(), Error> {
        self.call("discard")
            .await?
            .snapshots
            .retain(|other| other.image != snapshot.image);
        Ok(())
    }

    async fn start_ip_placeholder(&self, _: &str) -> Result<(IpAddr, Vec<IpAddr>), Error> {
        let mut world = self.call("occupy").await?;
        let address = world.lowest_free_address();
        world.placeholders.insert(address);
        Ok((address, vec![address]))
    }

    async fn stop_ip_placeholder(&self, address: IpAddr) {
        self.world.borrow_mut().placeholders.remove(&address);
    }

    async fn ensure_forwarder_image(&self) -> Result<(), Error> {
        self.call("prepare_forwarders").await.map(drop)
    }

    async fn start_forwarder(
        &self,
        forwarder: &ForwarderSpec<'_>,
    ) -> Result<LocalContainer, Error> {
        let mut world = self.call("start_forwarder").await?;
        let address = world.lowest_free_address();
        world.forwarders.insert(address, forwarder.targets.to_vec());
        Ok(LocalContainer {
            id: address.to_string(),
            addresses: vec![address],
            ..LocalContainer::default()
        })
    }

    fn update_mounted_files(
        &self,
        services: &[&str],
        event: MountedFileUpdatePhase,
    ) -> Result<(), Error> {
        let changes = services.iter().map(|name| ((*name).to_owned(), event));
        self.world.borrow_mut().files.extend(changes);
        Ok(())
    }

    async fn store_record(&self, record: &StateForNextDeploy) -> Result<(), Error> {
        self.call("store").await?.record = record.clone();
        Ok(())
    }
}

impl AgentApi for Fake<'_> {
    async fn instances(&self, service: &str) -> Result<Vec<Instance>, Error> {
        let mut instances = self.call("instances").await?.instances();
        instances.retain(|instance| instance.name == service);
        Ok(instances)
    }

    async fn health_check_result(&self, id: &str) -> Result<HealthCheckResult, Error> {
        let listeners = self.listening_sockets(self.call("check").await?.get(id)?);
        Ok(if listeners.unwrap_or_default().is_empty() {
            HealthCheckResult::Fails("refused".into())
        } else {
            HealthCheckResult::Passes
        })
    }

    /// Injects no fault, since a failing version would pass without these stats.
    async fn call_stats(&self, _: &str) -> Result<Vec<InstanceCallStats>, Error> {
        let world = self.world.borrow();
        // One call per second, so the watch ends before the second call.
        let count = 1 + self.began.elapsed().as_secs();
        let erring = world
            .containers
            .iter()
            .filter(|container| image(container) == RETURNS_ERRORS);
        Ok(erring
            .map(|container| InstanceCallStats {
                id: container.id.clone(),
                total: count,
                errors: count,
                error_share: Some(1.0),
                waiting: 0,
            })
            .collect())
    }

    async fn ports_with_calls(&self, _: &str) -> Result<BTreeSet<u16>, Error> {
        self.call("called_ports").await.map(|_| BTreeSet::new())
    }

    async fn drain(
        &self,
        id: &str,
        _: Duration,
        _: Duration,
        _: Duration,
    ) -> Result<DrainResponse, Error> {
        self.call("drain").await?.drained.insert(id.to_owned());
        Ok(serde_json::from_value(
            json!({ "id": id, "name": "", "hostname": "here", "status": "Draining" }),
        )
        .unwrap())
    }

    async fn undrain(&self, id: &str) -> Result<(), Error> {
        self.call("undrain").await?.drained.remove(id);
        Ok(())
    }

    async fn wait_until_routed(
        &self,
        id: &str,
        _: Duration,
    ) -> Result<InstanceWaitResponse, Error> {
        let passes = matches!(
            self.health_check_result(id).await?,
            HealthCheckResult::Passes
        );
        Ok(InstanceWaitResponse {
            outcome: if passes {
                WaitOutcome::Confirmed
            } else {
                WaitOutcome::Unhealthy
            },
            instances: Vec::new(),
            hosts: Vec::new(),
            unconfirmed: Vec::new(),
            not_asked: Vec::new(),
        })
    }

    async fn pause_local_routing(&self, service: &str, except: &[&str]) -> Result<(), Error> {
        let exempt = except.iter().map(ToString::to_string).collect();
        self.call("hold")
            .await?
            .holds
            .insert(service.to_owned(), (exempt, Instant::now() + HOLD_TIME));
        Ok(())
    }

    async fn resume_routing(&self, service: &str) -> Result<(), Error> {
        self.call("end_hold").await?.holds.remove(service);
        Ok(())
    }

    async fn report_event(&self, _: &str, _: &DeployEvent) -> Result<(), Error> {
        Ok(())
    }

    async fn compare_with_desired_state(
        &self,
        _: &str,
        asks_peers: bool,
    ) -> Result<Vec<ServiceStatus>, Error> {
        let fails_at = self.call("compare").await?.peer_fails_at;
        let has_failed = asks_peers && fails_at.is_some_and(|at| at < self.calls.borrow().len());
        let failed = |service: &String| ServiceStatus {
            host: "peer".into(),
            service: service.clone(),
            progress: DeployProgress::Passed,
            difference: Some(DesiredStateMismatch {
                kind: DifferenceKind::Stopped,
                ..DesiredStateMismatch::default()
            }),
            ..ServiceStatus::default()
        };
        Ok(self
            .project
            .services
            .keys()
            .filter(|_| has_failed)
            .map(failed)
            .collect())
    }

    async fn try_acquire_deploy_lock(&self, _: &str) -> Result<DeployLockResponse, Error> {
        self.call("take_turn").await.map(|_| DeployLockResponse {
            outcome: DeployLockOutcome::Granted,
            reason: None,
        })
    }

    async fn release_deploy_lock(&self, _: &str) -> Result<(), Error> {
        self.call("end_turn").await.map(drop)
    }
}

impl ProgressReporter for Fake<'_> {
    fn begin_action(&self, _: usize, subject: &str, action: &str) {
        self.warn(&format!("{subject}: {action}"));
    }

    fn show_waiting_reason(&self, _: usize, _: &str) {}

    fn end_action(&self, _: usize, ending: ActionOutcome<'_>) {
        if let ActionOutcome::Inconclusive(reason) = ending {
            self.warn(reason);
        }
    }

    fn warn(&self, text: &str) {
        self.output.borrow_mut().extend([text, "\n"]);
    }

    fn note(&self, text: &str) {
        self.warn(text);
    }

    fn shows_waiting_live(&self) -> bool {
        false
    }

    fn show_log(&self, _: &str, _: &[String]) {}
}
