//! What `sidecar up` and the session on a host tell each other.
//!
//! Laptops and hosts upgrade at different times. So every field has a default, which has to mean what earlier versions did, and a new
//! request goes only to hosts whose [`Revision`] has it. An enum in an answer cannot get a new variant.

pub mod compat;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use compose::{
    files::{Conflict, Manifest, Mount, history::PastDeploy},
    output::StopFirst,
    rules::{Action, Data, FailedCheck, teardown::Declarations},
};
use deploy_state::ProjectRevision;
use docker::is_anonymous_volume;
use problem::Problem;
use serde::{Deserialize, Serialize};

use self::compat::StageRequest;

/// Counts the additions to the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Revision(u32);

impl Revision {
    /// Adds the requests after [`Request::Logs`], and a second [`Request::Check`].
    pub const V0_7: Self = Self(1);
    /// Adds the requests after [`Request::LastLines`], and fixes that are worded for `--move-data`.
    pub const V0_8: Self = Self(2);
    pub const CURRENT: Self = Self::V0_8;
}

/// The argument of a session. With it, a host decides on `sudo` before it reads any input.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Opening {
    pub project: String,
    /// The directory of the first Compose file, below that of `sidecar.yaml`.
    pub base: String,
    pub writes_files: bool,
    pub needs_root: bool,
    /// Whether a session that writes files goes on if the agent does not answer.
    pub is_agent_optional: bool,
    /// Arguments of `docker`, which then runs in place of the session.
    pub docker: Vec<String>,
    /// Whether the host prints the greeting before the output of that `docker`.
    pub marks_output: bool,
    /// Whether the user has a terminal, so that the host reports each step as it begins.
    pub has_terminal: bool,
    /// The directory of the user who has logged in. The host sets it before `sudo`.
    pub home: String,
}

/// Each names its answer, if that has any content.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// [`Description`], which is also the first message of a session.
    Describe,
    /// Waits for the end of other runs. Answers whether there was one.
    Lock,
    /// Answers with the paths whose content the host lacks. A stream for each follows, and a second answer.
    Offer(Manifest),
    /// [`HostReport`].
    Check(StageRequest),
    /// Builds and pulls for the checked request. [`Work`].
    Prepare,
    /// Fails if `Invite` and `Join` would lack their privileges.
    RequireRoot,
    /// Answers with a join line.
    Invite,
    Join(String),
    /// Installs the files, and runs a stage of a deploy.
    Release(StageRequest),
    /// Ends a run that has succeeded on all hosts. Unless the host has new files, the stage is not run.
    Finish(StageRequest),
    /// [`Extent`].
    Measure(DataMount),
    /// Stops these services. Those that still have their home here start again when the session ends.
    Stop(Vec<String>),
    /// A stream comes back, and then the checksum.
    Send(DataMount),
    /// A stream follows. Answers with the checksum.
    Receive(DataMount),
    /// Names the new home of the stopped services.
    MoveHome(String),
    /// The flags of `docker compose logs`, and the services.
    Logs(Vec<String>, Vec<String>),
    /// Creates an empty file in a directory, which another host sees if both mount the same storage. Answers with its name.
    CreateProbe(DataMount),
    /// Answers whether a directory has the probe file with this name.
    FindProbe(DataMount, String),
    RemoveProbe,
    /// Stops these services, which have just moved here, unless clients may have written to them. Answers whether it did.
    AbortMove(Vec<String>),
    /// Makes this host the home of these stopped services again, and restarts their containers. Answers with the services whose
    /// containers a stand-in has replaced since.
    RevertMove(Vec<String>),
    /// [`Teardown`].
    PlanTeardown {
        removes_volumes: bool,
        /// The volumes in the checkout. Version 0.7.0 neither sends nor reads them.
        #[serde(default)]
        declarations: Option<Declarations>,
    },
    /// Stops and removes the containers of these services.
    RemoveServices(Vec<String>),
    /// Removes the rest of the planned teardown.
    FinishTeardown,
    /// Answers with an ID of the content that each of these paths will have; `None` for an unreadable file.
    Identify(Vec<PathBuf>),
    /// Has the agent record what the host should run. `hosts` are the names of all members that take part.
    Begin {
        revision: ProjectRevision,
        hosts: Vec<String>,
    },
    /// Answers with a [`ServiceStatus`](deploy_state::ServiceStatus) for each service.
    Compare,
    /// Answers with the end of the log of the container with this ID, without secrets.
    LastLines(String),
    /// [`Digest`].
    Digest(DataMount),
    /// [`ImageHistory`] of these variables.
    ImageHistory(Vec<String>),
    /// Records a run that has passed its last check. It `is_complete` if it covered all hosts and services.
    RecordSuccess {
        deploy: PastDeploy,
        is_complete: bool,
        covers_all_hosts: bool,
    },
    /// Prints these logs, also those of later containers, until the session ends. Answers after a moment with whether more can come.
    FollowLogs(LogSelection),
}

/// The arguments of `sidecar logs`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSelection {
    /// Empty for all.
    pub services: Vec<String>,
    pub tail: Option<String>,
    pub since: Option<String>,
    pub timestamps: bool,
}

impl LogSelection {
    pub(crate) fn includes(&self, service: &str) -> bool {
        self.services.is_empty() || self.services.iter().any(|name| name == service)
    }

    /// The flags of Docker and Compose that say where a log begins.
    pub(crate) fn start_flags(&self) -> Vec<String> {
        let tail = self.tail.iter().map(|number| format!("--tail={number}"));
        tail.chain(self.since.iter().map(|time| format!("--since={time}")))
            .collect()
    }
}

/// A host, before it has seen the release.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Description {
    pub revision: Revision,
    /// Empty if the session changes nothing, which needs no agent.
    pub name: String,
    pub has_key: bool,
    /// The name and address of this host, and then those of all other members, alive or dead.
    pub members: Vec<String>,
    pub directory: String,
    /// Whether only volumes are left of the project, as after a plain `down`. Then it may have run in another directory.
    pub was_taken_down: bool,
    /// For a project without containers or a placement: another directory with its name and a Compose file.
    pub unused_directory: Option<String>,
    /// The services of its last placement, or else those that plain Compose runs.
    pub services: Vec<String>,
    /// Of all projects, without stand-ins.
    pub containers: Vec<Container>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    pub project: String,
    pub service: String,
    pub name: String,
    pub image: String,
    pub is_running: bool,
    /// The home of its data, if that is another host.
    pub other_home: Option<String>,
    /// As `docker ps` shows it.
    pub status: String,
    pub ports: String,
}

/// The release as one host sees it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    pub services: Vec<Service>,
    /// The mounts inside the project directory, for the rule on files and for laptops with version 0.6.0.
    pub mounts: Vec<Mount>,
    pub inputs: Vec<Input>,
    /// The sent files that the run deletes.
    pub deletions: Vec<String>,
    /// The paths that are no longer under `include`. They stay on the host, but builds lack them.
    pub dropped_includes: Vec<String>,
    /// The Compose files and the `.env` that Compose has found.
    pub found_files: Vec<String>,
    pub own_files: Vec<HostFile>,
    /// The forwarded variables that the host has stored before this run, each with a hash of its value.
    pub stored_variables: BTreeMap<String, u64>,
    /// The variables of which Compose says that they are not set.
    pub unset_variables: BTreeSet<String>,
    /// The other members that run a service of the project.
    pub other_hosts: Vec<String>,
    #[serde(rename = "problems")]
    pub failed_checks: Vec<FailedCheck>,
    pub conflicts: Vec<Conflict>,
}

compose::tuple_struct! {
    /// An env file or secret that only the hosts have.
    pub struct HostFile {
        pub path: String,
        pub content_id: String,
        /// The checkout that once sent it; empty if none did.
        pub sender: String,
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub name: String,
    /// Its name in the cluster.
    pub qualified: String,
    /// Whether plain Compose would start it.
    pub is_active: bool,
    pub is_job: bool,
    /// Whether this host would run it: it is chosen, or a job that a chosen one awaits.
    pub is_local: bool,
    pub is_built: bool,
    pub image: Option<String>,
    /// Whether plain Compose runs it on this host, so that other hosts cannot reach it.
    pub is_unmanaged: bool,
    pub depends_on: Vec<String>,
    /// The other services that its settings name, or that are replaced with it.
    pub calls: Vec<String>,
    /// Those with which it shares files or a namespace.
    pub shares: Vec<String>,
    pub data: Data,
    /// The name of the member that is its home.
    pub home: Option<String>,
    /// Where this host has its data, if that is [`Data::Here`]; otherwise where it would have it.
    #[serde(rename = "places")]
    pub data_mounts: Vec<DataMount>,
}

/// A volume, directory or file with data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataMount {
    pub service: String,
    /// The path in the container, by which the mount sources of two hosts belong together.
    pub target: String,
    /// An absolute path, or the name of a volume.
    pub source: String,
    /// For a new volume, as `NAME=VALUE`. Without them, Compose warns that it belongs to another project.
    pub labels: Vec<String>,
}

impl DataMount {
    pub fn is_volume(&self) -> bool {
        !self.source.starts_with('/')
    }

    pub(crate) fn is_anonymous(&self) -> bool {
        is_anonymous_volume(&self.source)
    }
}

/// A mount, secret or config of a service that a host runs before or after the deploy, and what the host has for it.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Input {
    pub mount: DataMount,
    /// The source relative to the project directory, if it is inside that.
    pub project_path: Option<String>,
    pub access: Access,
    /// Whether the host runs the service now.
    pub is_in_use: bool,
    /// Whether the source does not exist, so that Docker would create an empty directory.
    pub is_missing: bool,
    /// Whether the checkout provides files for it.
    pub is_sent: bool,
    pub host_files: HostFiles,
    /// Whether a container seems to have written these files.
    pub is_written: bool,
    /// The source in the present container, if that is another one and has files.
    pub previous_source: Option<String>,
}

impl Input {
    /// The source that has files which did not come from the checkout. `~` may lead elsewhere than it
    /// did for the present container.
    pub(crate) fn original(&self) -> Option<&String> {
        match self.host_files {
            HostFiles::Some(_) => Some(&self.mount.source),
            _ if self.is_sent => None,
            HostFiles::None | HostFiles::Unknown => self.previous_source.as_ref(),
        }
    }

    /// Names the source in a message.
    pub(crate) fn title(&self) -> String {
        match &self.project_path {
            Some(path) => path.clone(),
            None if self.mount.is_volume() => format!("the volume {}", self.mount.source),
            None => self.mount.source.clone(),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    #[default]
    ReadOnly,
    /// A text file or scripts without `:ro`.
    Config,
    /// The data rule is in charge: this service or another one may store files in it.
    Data,
}

/// The files in a mount that did not come from the checkout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum HostFiles {
    /// The host has not looked.
    #[default]
    Unknown,
    None,
    /// With a hash of them, unless they are too many, too large or unreadable.
    Some(Option<u64>),
}

/// Checksums of the files in a mount that did not come from the checkout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Digest {
    /// Of their names and sizes.
    pub listing: String,
    /// `None` if they are too large to read in a preflight check.
    pub contents: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Extent {
    /// Whether the mount source has anything but files of the project and an unfinished copy.
    pub has_data: bool,
    /// Whether it has files, all of which come with the project.
    pub is_of_project: bool,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The modification time of the newest file, in seconds since the epoch.
    pub last_write: Option<i64>,
    /// A shell command for the host that moves the files to a backup directory.
    pub backup_command: Option<String>,
    /// For the changed copy of a rolled-back move: where the host moves it before it receives a new one.
    pub backup: Option<PlannedBackup>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PlannedBackup {
    pub path: String,
    /// The free space at that path, if it is on another disk than the copy.
    pub free_bytes: Option<u64>,
}

/// What a host knows of the variables that select images. Unlike other stored values, theirs are no secrets.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageHistory {
    pub values: BTreeMap<String, String>,
    /// By variable: the commit that brought its value.
    pub commits: BTreeMap<String, String>,
    pub deploys: Vec<PastDeploy>,
}

/// What a host has to do, once it has the images.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Work {
    pub actions: Vec<(String, Action)>,
    /// Whether its placement, its stand-ins or its orphans need a step too.
    pub has_more: bool,
    /// Whether the override file has to be rewritten even if no container changes.
    pub is_override_outdated: bool,
    /// The services that the project no longer has, if they are removed.
    pub orphans: Vec<String>,
    /// The IDs of containers that restart with a dependency, or by `--recreate`. A stage does not see these reasons.
    pub restarted: Vec<String>,
    pub warnings: Vec<Problem>,
    /// Facts that ask for no action.
    pub notes: Vec<String>,
    pub stops: Vec<StopFirst>,
    /// The pulled images of the services that move to or from this host.
    pub images: Vec<ServiceImage>,
    /// For each service that moves, its variables such as `PGDATA`.
    pub data_variables: BTreeMap<String, BTreeMap<String, String>>,
}

/// The image that a service has on its old host, or will get on its new one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceImage {
    pub service: String,
    pub reference: String,
    /// The ID and the registry digests, since the ID depends on the image store. Empty if a dry run has not pulled it.
    pub digests: Vec<String>,
}

/// What `sidecar down` removes on one host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Teardown {
    /// Whether sidecar has deployed the project, as opposed to plain Compose.
    pub is_managed: bool,
    /// The services that have containers.
    pub services: Vec<String>,
    /// All services of the deployed Compose file, with only their names and dependencies.
    pub dependencies: Vec<Service>,
    pub stand_ins: usize,
    pub networks: Vec<String>,
    pub volumes: Vec<String>,
    /// Where the services mount volumes.
    pub mounts: Vec<DataMount>,
    /// The services whose home is forgotten, by their names in the cluster.
    pub homes: Vec<String>,
    /// The members that run a service of the project, or whose home would have to be forgotten.
    pub members: Vec<String>,
    /// What stays, and why.
    pub warnings: Vec<Problem>,
}
