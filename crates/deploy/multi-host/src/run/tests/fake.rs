//! Two fake hosts that respond to session requests. Their project has `web`, the job `migrate`, and
//! the stateful `db`.

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{Arc, Mutex},
};

use catalog::Timestamp;
use compose::{
    options::{DeployStage, DeployStageKind},
    rules::{ServiceDataPresence, ServiceDeployAction},
};
use deploy_state::{
    DeployEvent, DeployRecord, DesiredDeployState, DesiredServiceState, ServiceStatus,
    containers::{DeployedContainer, RunState},
};
use problem::Error;
use sys::lock;

use crate::{
    messages::{
        Container, DataMount, DiskUsage, HostDescription, HostReport, ImageVariableHistory,
        ProtocolRevision, RemainingHostDeployWork, Request, Service, TeardownPlan,
    },
    transport::{
        Frame, Session,
        session::{Connection, InputCloser},
    },
};

pub(super) const HOSTS: [&str; 2] = ["n1", "n2"];
const ROWS: &[u8] = b"orders";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    Error,
    /// The connection breaks before the host has acted. `LostAnswer` breaks it afterwards.
    LostRequest,
    LostAnswer,
    /// The container of a service on this host gets into this state.
    Breaks(usize, &'static str, RunState),
}

#[derive(Debug, Clone, Default)]
pub(super) struct FakeCluster {
    pub(super) hosts: [FakeHost; 2],
    is_joined: bool,
    home: Option<usize>,
    /// The version for which the job has run.
    migrated: u32,
    /// The version that the current run deploys.
    version: u32,
    fault: Option<(Fault, usize)>,
    pub(super) requests: Vec<(usize, String)>,
    /// For each host: whether all its containers worked when it last answered a comparison.
    pub(super) worked_at_last_check: [bool; 2],
}

#[derive(Debug, Clone, Default)]
pub(super) struct FakeHost {
    /// The version of each running service.
    pub(super) running: BTreeMap<String, u32>,
    /// The state of each service that has broken.
    pub(super) broken: BTreeMap<String, RunState>,
    record: Option<DeployRecord>,
    placed: Vec<String>,
    volume: Vec<u8>,
    is_unfinished_copy: bool,
    session: SessionState,
}

#[derive(Debug, Clone, Default)]
struct SessionState {
    is_closed: bool,
    is_locked: bool,
    is_prepared: bool,
    is_receiving: bool,
    removes_volumes: bool,
    checked: Vec<String>,
    /// The version of a database that is stopped for a move.
    stopped: Option<u32>,
}

impl FakeCluster {
    pub(super) fn begin_run(&self, version: u32, fault: Option<(Fault, usize)>) -> Self {
        let mut world = Self {
            version,
            fault,
            requests: Vec::new(),
            worked_at_last_check: [false; 2],
            ..self.clone()
        };
        for host in &mut world.hosts {
            host.session = SessionState::default();
        }
        world
    }

    pub(super) fn serves(&self, service: &str) -> bool {
        self.hosts
            .iter()
            .any(|host| host.running.contains_key(service))
    }

    fn handle(&mut self, index: usize, request: Request) -> Vec<Frame> {
        let fault = self.fault.filter(|(_, at)| *at == self.requests.len());
        self.requests.push((index, format!("{request:?}")));
        let answer = match fault {
            Some((Fault::Error, _)) => vec![Frame::from_error(&Error::msg("injected"))],
            Some((Fault::LostRequest, _)) => Vec::new(),
            Some((Fault::Breaks(host, service, state), _)) => {
                let host = &mut self.hosts[host];
                if host.running.contains_key(service) {
                    host.broken.insert(service.into(), state);
                }
                self.answer(index, request)
            }
            Some((Fault::LostAnswer, _)) | None => self.answer(index, request),
        };
        for (index, host) in self.hosts.iter().enumerate() {
            let has_data = self.home == Some(index) && host.volume == ROWS;
            assert!(has_data || !host.running.contains_key("db"), "{self:#?}");
        }
        if let Some((Fault::LostRequest | Fault::LostAnswer, _)) = fault {
            self.close(index);
            return Vec::new();
        }
        answer
    }

    fn answer(&mut self, index: usize, request: Request) -> Vec<Frame> {
        if let Request::Join(_) | Request::RunStage(_) | Request::Stop(_) = request {
            let mut sessions = self.hosts.iter().map(|host| &host.session);
            assert!(sessions.all(|session| session.is_locked && session.is_prepared));
        }
        let host = &mut self.hosts[index];
        match request {
            Request::Describe => return vec![Frame::from_message(&self.describe(index))],
            Request::Lock => {
                host.session.is_locked = true;
                return vec![Frame::from_message(&false)];
            }
            Request::Offer(_) => {
                return vec![Frame::from_message(&[""; 0]), Frame::from_message(&())];
            }
            Request::Check(request) => {
                host.session.checked = request.stage.services;
                return vec![Frame::from_message(&self.report(index))];
            }
            Request::Prepare => {
                host.session.is_prepared = true;
                return vec![Frame::from_message(&self.work(index))];
            }
            Request::Invite | Request::CreateProbe(_) => return vec![Frame::from_message(&"text")],
            Request::Join(_) => self.is_joined = true,
            Request::RunStage(request) => self.run_stage(index, request.stage),
            Request::FindProbe(..) => return vec![Frame::from_message(&false)],
            Request::Measure(_) => {
                let has_data = !host.volume.is_empty() && !host.is_unfinished_copy;
                return vec![Frame::from_message(&DiskUsage {
                    has_data,
                    ..DiskUsage::default()
                })];
            }
            Request::Stop(_) => host.session.stopped = host.running.remove("db"),
            Request::Send(_) => {
                return vec![
                    Frame::Chunk(host.volume.clone()),
                    Frame::Chunk(Vec::new()),
                    host.checksum(),
                ];
            }
            Request::Receive(_) => {
                host.volume.clear();
                host.is_unfinished_copy = true;
                host.session.is_receiving = true;
                return Vec::new();
            }
            Request::MoveHome(name) => self.home = HOSTS.iter().position(|host| *host == name),
            Request::AbortMove(_) => {
                host.running.remove("db");
                host.is_unfinished_copy = true;
                return vec![Frame::from_message(&true)];
            }
            Request::RevertMove(_) => {
                self.home = Some(index);
                host.restart_database();
                return vec![Frame::from_message(&[""; 0])];
            }
            Request::Begin { revision, .. } => {
                let desired = DesiredDeployState {
                    revision: Some(revision),
                    ..self.desired_state(index)
                };
                self.hosts[index].note(DeployEvent::Began(desired));
            }
            Request::Finish(_) => host.note(DeployEvent::Finished),
            Request::Compare => {
                self.worked_at_last_check[index] = host.works();
                return vec![Frame::from_message(&host.compare(HOSTS[index], true))];
            }
            Request::ImageHistory(_) => {
                return vec![Frame::from_message(&ImageVariableHistory::default())];
            }
            Request::RequireRoot | Request::RemoveProbe | Request::RecordSuccess { .. } => {}
            other => return vec![self.take_down(index, other)],
        }
        vec![Frame::from_message(&())]
    }

    fn take_down(&mut self, index: usize, request: Request) -> Frame {
        let are_all_planned = self.hosts.iter().all(|host| host.session.is_prepared);
        match request {
            Request::PlanTeardown {
                removes_volumes, ..
            } => {
                let dependencies = self.report(index).services;
                let host = &mut self.hosts[index];
                host.session.is_prepared = true;
                host.session.removes_volumes = removes_volumes;
                return Frame::from_message(&TeardownPlan {
                    is_managed: true,
                    services: host.running.keys().cloned().collect(),
                    dependencies,
                    ..TeardownPlan::default()
                });
            }
            Request::RemoveServices(names) => {
                assert!(are_all_planned, "{self:#?}");
                self.hosts[index]
                    .running
                    .retain(|name, _| !names.contains(name));
            }
            Request::FinishTeardown => {
                assert!(
                    are_all_planned && !self.serves("web") && !self.serves("db"),
                    "{self:#?}"
                );
                if self.hosts[index].session.removes_volumes {
                    self.hosts[index].volume.clear();
                }
            }
            other => panic!("neither `up` nor `down` sends {other:?}"),
        }
        Frame::from_message(&())
    }

    pub(super) fn has_data(&self) -> bool {
        self.hosts.iter().any(|host| host.volume == ROWS)
    }

    fn describe(&self, index: usize) -> HostDescription {
        let host = &self.hosts[index];
        let mut members = vec![HOSTS[index].to_owned()];
        members.extend(self.is_joined.then(|| HOSTS[1 - index].to_owned()));
        let container = |service: &String| Container {
            project: "shop".into(),
            service: service.clone(),
            is_running: true,
            ..Container::default()
        };
        HostDescription {
            revision: ProtocolRevision::CURRENT,
            name: HOSTS[index].into(),
            has_key: self.is_joined,
            members,
            services: host.placed.clone(),
            containers: host.running.keys().map(container).collect(),
            ..HostDescription::default()
        }
    }

    fn report(&self, index: usize) -> HostReport {
        let host = &self.hosts[index];
        let service = |name: &str, owner: &str, depends_on: Option<&str>| Service {
            name: name.into(),
            is_job: name != owner,
            is_local: host.session.checked.contains(&owner.into()),
            depends_on: Vec::from_iter(depends_on.map(str::to_owned)),
            ..Service::default()
        };
        let database = Service {
            data: match self.home {
                _ if host.volume.is_empty() || host.is_unfinished_copy => {
                    ServiceDataPresence::Declared
                }
                Some(home) if home == index => ServiceDataPresence::Here,
                _ => ServiceDataPresence::HandedOver,
            },
            data_mounts: vec![DataMount {
                service: "db".into(),
                source: "rows".into(),
                ..DataMount::default()
            }],
            ..service("db", "db", None)
        };
        HostReport {
            services: vec![
                service("web", "web", Some("migrate")),
                service("migrate", "web", Some("db")),
                database,
            ],
            ..HostReport::default()
        }
    }

    fn work(&self, index: usize) -> RemainingHostDeployWork {
        let host = &self.hosts[index];
        let action = |name: &String| match host.running.get(name) {
            None => Some((name.clone(), ServiceDeployAction::Start)),
            Some(version) => (*version != self.version || host.broken.contains_key(name))
                .then(|| (name.clone(), ServiceDeployAction::Replace)),
        };
        RemainingHostDeployWork {
            actions: host.session.checked.iter().filter_map(action).collect(),
            has_more: host.placed != host.session.checked,
            ..RemainingHostDeployWork::default()
        }
    }

    fn desired_state(&self, index: usize) -> DesiredDeployState {
        let (host, work) = (&self.hosts[index], self.work(index));
        let service = |name: &String| {
            let is_placed = host.session.checked.contains(name);
            let old = host
                .running
                .get(name)
                .filter(|version| **version != self.version);
            let desired = DesiredServiceState {
                replicas: is_placed.into(),
                has_work: !is_placed || work.actions.iter().any(|(other, _)| other == name),
                outdated: old
                    .iter()
                    .map(|version| format!("{name}-{version}"))
                    .collect(),
                ..DesiredServiceState::default()
            };
            (name.clone(), desired)
        };
        DesiredDeployState {
            services: host
                .running
                .keys()
                .chain(&host.session.checked)
                .map(service)
                .collect(),
            ..DesiredDeployState::default()
        }
    }

    fn run_stage(&mut self, index: usize, stage: DeployStage) {
        for name in stage
            .subjects
            .iter()
            .filter(|_| stage.kind != DeployStageKind::Check)
        {
            match name.as_str() {
                "migrate" => {
                    assert!(self.serves("db"), "{self:#?}");
                    self.migrated = self.version;
                    continue;
                }
                "web" => assert_eq!(self.migrated, self.version),
                _ if self.home.is_none() => {
                    self.home = Some(index);
                    self.hosts[index].volume = ROWS.into();
                }
                _ => self.hosts[index].is_unfinished_copy = false,
            }
            self.hosts[index].running.insert(name.clone(), self.version);
            self.hosts[index].broken.remove(name);
        }
        let host = &mut self.hosts[index];
        host.running.retain(|name, _| stage.services.contains(name));
        host.placed = stage.services;
        if stage.kind != DeployStageKind::Start {
            host.note(DeployEvent::Passed {
                services: stage.subjects,
                error_limit: None,
            });
        }
    }

    fn close(&mut self, index: usize) {
        self.hosts[index].session.is_closed = true;
        if self.home == Some(index) {
            self.hosts[index].restart_database();
        }
    }
}

impl FakeHost {
    pub(super) fn works(&self) -> bool {
        self.running
            .keys()
            .all(|name| !self.broken.contains_key(name))
    }

    pub(super) fn compare(&self, name: &str, is_deploying: bool) -> Vec<ServiceStatus> {
        let record = self.record.as_ref();
        record
            .map(|record| record.compare_with_containers(name, &self.containers(), is_deploying))
            .unwrap_or_default()
    }

    fn note(&mut self, event: DeployEvent) {
        let containers = self.containers();
        self.record
            .get_or_insert_with(|| DeployRecord::new("shop"))
            .apply_deploy_event(event, &containers, Timestamp::EPOCH);
    }

    fn containers(&self) -> Vec<DeployedContainer> {
        let container = |(name, version): (&String, _)| DeployedContainer {
            id: format!("{name}-{version}"),
            service: name.clone(),
            state: self.broken.get(name).copied().unwrap_or_default(),
            ..DeployedContainer::default()
        };
        self.running.iter().map(container).collect()
    }

    fn checksum(&self) -> Frame {
        Frame::from_message(&String::from_utf8_lossy(&self.volume))
    }

    fn restart_database(&mut self) {
        if let Some(version) = self.session.stopped.take() {
            self.running.insert("db".into(), version);
        }
    }
}

#[derive(Debug, Clone)]
struct FakeConnection {
    world: Arc<Mutex<FakeCluster>>,
    index: usize,
    answers: Arc<Mutex<VecDeque<Frame>>>,
}

pub(super) fn connect(world: &Arc<Mutex<FakeCluster>>) -> Vec<Result<Session, Error>> {
    let open = |index| {
        let greeting = lock(world).handle(index, Request::Describe);
        let connection = FakeConnection {
            world: Arc::clone(world),
            index,
            answers: Arc::new(Mutex::new(greeting.into())),
        };
        Ok(Session {
            destination: HOSTS[index].into(),

            has_banner: false,
            connection: Box::new(connection),
        })
    };
    (0..HOSTS.len()).map(open).collect()
}

impl Connection for FakeConnection {
    fn write(&self, frame: &Frame) -> io::Result<()> {
        let (mut world, mut answers) = (lock(&self.world), lock(&self.answers));
        let host = &mut world.hosts[self.index];
        match frame {
            _ if host.session.is_closed => return Err(io::ErrorKind::BrokenPipe.into()),
            Frame::Message(text) => {
                answers.extend(world.handle(self.index, sys::json::decode(text)?));
            }
            Frame::Chunk(bytes) if host.session.is_receiving => {
                host.volume.extend(bytes);
                answers.extend(bytes.is_empty().then(|| host.checksum()));
            }
            _ => world.close(self.index),
        }
        Ok(())
    }

    fn read(&mut self) -> io::Result<Frame> {
        let answer = lock(&self.answers).pop_front();
        let is_closed = lock(&self.world).hosts[self.index].session.is_closed;
        assert!(
            answer.is_some() || is_closed,
            "the laptop would wait forever"
        );
        answer.ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }

    fn input_closer(&self) -> Arc<dyn InputCloser> {
        Arc::new(self.clone())
    }
}

impl InputCloser for FakeConnection {
    fn close(&self) {
        lock(&self.world).close(self.index);
    }
}
