//! The protocol between `sidecar up` and the session on a host. *Laptop* means the machine that
//! runs the command.
//!
//! Laptops and hosts upgrade at different times. So every field has a default that must match the
//! behaviour of the previous release, and a new request goes only to hosts whose [`ProtocolRevision`]
//! supports it. An enum in a response cannot get a new variant.

mod stage_request;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

use compose::{
    files::{Manifest, MountInProjectDirectory, UploadConflict, history::PastDeploy},
    output::StopFirstNotice,
    rules::{FailedCheck, ServiceDataPresence, ServiceDeployAction, teardown::VolumeDeclarations},
};
use deploy_state::ProjectRevision;
use docker::is_anonymous_volume;
use problem::Problem;
use serde::{Deserialize, Serialize};

pub use self::stage_request::StageRequest;

/// The revision of the session protocol that a host supports. It is incremented whenever a release
/// adds to the protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ProtocolRevision(u32);

impl ProtocolRevision {
    /// The revision of [`sys::version::PREVIOUS_RELEASE`]. A host with a lower one is refused.
    pub const PREVIOUS: Self = Self(2);
    pub const CURRENT: Self = Self(2);
}

/// The options of a session, passed as its command-line argument so that the host can decide on
/// `sudo` before reading any input.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SessionOptions {
    pub project: String,
    /// The directory of the first Compose file, relative to that of `sidecar.yaml`.
    pub base: String,
    pub writes_files: bool,
    pub needs_root: bool,
    /// Whether a session that writes files continues if the agent does not respond.
    pub is_agent_optional: bool,
    /// Arguments for `docker`. If there are any, the host runs that `docker` command instead of a
    /// session.
    pub docker: Vec<String>,
    /// Whether the host prints the session's greeting line before the output of the `docker`
    /// command. That line separates the output from anything that the login shell prints.
    pub marks_output: bool,
    /// Whether the user has a terminal, so that the host reports each step as it begins.
    pub has_terminal: bool,
    /// The laptop's version, by which a later host can refuse it. Version 0.9.0 sends none.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub version: String,
    /// The login user's home directory. The host sets it before switching to `sudo`.
    pub home: String,
}

/// A request from the laptop to a host. Each variant documents its response, unless that is empty.
#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Returns a [`HostDescription`], which is also the first message of a session.
    Describe,
    /// Takes the project's lock, waiting for other runs to finish. Returns whether it had to wait.
    Lock,
    /// Offers the files of an upload. Returns the paths whose content the host lacks. The laptop
    /// then sends one stream for each of those paths, and the host responds a second time.
    Offer(Manifest),
    /// Runs the preflight checks. Returns a [`HostReport`].
    Check(StageRequest),
    /// Builds and pulls the images for the deploy that the preceding `Check` request described.
    /// Returns [`RemainingHostDeployWork`].
    Prepare,
    /// Checks that the session has the root privileges that `Invite` and `Join` need.
    RequireRoot,
    /// Creates an invitation to the cluster, and returns the line to pass to `sidecar join`.
    Invite,
    Join(String),
    /// Installs the files, and runs a stage of a deploy.
    #[serde(rename = "Release")]
    RunStage(StageRequest),
    /// Ends a deploy that has succeeded on all hosts. The host runs the deploy steps in the request
    /// only if it still has files to install or an outdated override file.
    Finish(StageRequest),
    /// Measures a mount. Returns a [`DiskUsage`].
    Measure(DataMount),
    /// Stops these services for a data move. When the session ends, those whose data has not been
    /// handed over to another host start again.
    Stop(Vec<String>),
    /// Streams a mount's contents to the laptop, and then returns their checksum.
    Send(DataMount),
    /// Fills a mount from the stream that follows. Returns the checksum.
    Receive(DataMount),
    /// Records the named member as the new home (data holder) of the stopped services.
    MoveHome(String),
    /// Runs `docker compose logs` with these flags and services.
    Logs(Vec<String>, Vec<String>),
    /// Creates an empty probe file in a directory, which another host sees if both mount the same
    /// storage. Returns the file's name.
    CreateProbe(DataMount),
    /// Returns whether a directory contains the probe file with this name.
    FindProbe(DataMount, String),
    RemoveProbe,
    /// Stops these services, which have just moved to this host, and returns `true`. If clients may
    /// already have written to their data, leaves them running and returns `false`.
    AbortMove(Vec<String>),
    /// Makes this host the home of these stopped services again, and restarts their containers.
    /// Returns the services whose containers a stand-in has replaced since.
    RevertMove(Vec<String>),
    /// Lists what `sidecar down` would remove. Returns a [`TeardownPlan`].
    PlanTeardown {
        removes_volumes: bool,
        /// The volumes that the checkout's Compose files declare.
        #[serde(default)]
        declarations: Option<VolumeDeclarations>,
    },
    /// Stops and removes the containers of these services.
    RemoveServices(Vec<String>),
    /// Removes the stand-ins, networks and volumes that remain after `RemoveServices`.
    FinishTeardown,
    /// Returns a content ID for each of these paths as it will be after the upload; `None` for an
    /// unreadable file.
    Identify(Vec<PathBuf>),
    /// Has the agent record the host's desired state. `hosts` are the names of all members that
    /// take part.
    Begin {
        revision: ProjectRevision,
        hosts: Vec<String>,
    },
    /// Compares the host's containers with its desired state, and returns a
    /// [`ServiceStatus`](deploy_state::ServiceStatus) for each service.
    Compare,
    /// Returns the last log lines of the container with this ID, with secrets masked.
    LastLines(String),
    /// Returns a [`MountDigest`] of a mount's files.
    Digest(DataMount),
    /// Returns the [`ImageVariableHistory`] of these variables.
    ImageHistory(Vec<String>),
    /// Records a successful deploy in the host's history. `is_complete` means that the deploy
    /// covered all hosts and services.
    RecordSuccess {
        deploy: PastDeploy,
        is_complete: bool,
        covers_all_hosts: bool,
    },
    /// Follows the selected logs, including those of containers that start later, until the session
    /// ends. The host responds after a short wait, with whether more output can come.
    FollowLogs(LogSelection),
}

/// The arguments of `sidecar logs`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LogSelection {
    /// The services whose logs to show; empty for all.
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
    pub(crate) fn tail_and_since_flags(&self) -> Vec<String> {
        let tail = self.tail.iter().map(|number| format!("--tail={number}"));
        tail.chain(self.since.iter().map(|time| format!("--since={time}")))
            .collect()
    }
}

/// What a host reports about itself before it has seen the upload.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostDescription {
    pub revision: ProtocolRevision,
    /// The host's name in the cluster. It is empty in a read-only session, which needs no agent.
    pub name: String,
    pub has_key: bool,
    /// The name and address of this host, and then those of all other members, alive or dead.
    pub members: Vec<String>,
    pub directory: String,
    /// Whether only the project's volumes are left on the host, as after a plain `docker compose
    /// down`. If so, the project may have run in a directory other than `directory`.
    pub was_taken_down: bool,
    /// Another directory that has the project's name and a Compose file. Set only if the host has
    /// no containers of the project, and no record of an earlier deploy's services.
    pub unused_directory: Option<String>,
    /// The services that the last deploy assigned to this host. If sidecar has not deployed here,
    /// these are the services that plain Compose runs here.
    pub services: Vec<String>,
    /// The containers of all projects on the host, without stand-ins.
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
    /// The home of the service's data, if that is another host.
    pub other_home: Option<String>,
    /// The status as `docker ps` shows it.
    pub status: String,
    pub ports: String,
}

/// The result of one host's preflight checks: its view of the services, mounts and files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostReport {
    pub services: Vec<Service>,
    /// The mounts inside the project directory. The host uses them to decide which files an upload
    /// may change.
    pub mounts: Vec<MountInProjectDirectory>,
    pub inputs: Vec<MountFilesReport>,
    /// The paths of previously uploaded files that this deploy deletes from the host.
    pub deletions: Vec<String>,
    /// The paths that are no longer under `include`. They stay on the host, but builds lack them.
    pub dropped_includes: Vec<String>,
    /// The Compose files and the `.env` that Compose has found.
    pub found_files: Vec<String>,
    pub own_files: Vec<HostOnlyFile>,
    /// The forwarded variables that the host has stored before this run, each with a hash of its
    /// value.
    pub stored_variables: BTreeMap<String, u64>,
    /// The variables that Compose reports as unset.
    pub unset_variables: BTreeSet<String>,
    /// The other members that run a service of the project.
    pub other_hosts: Vec<String>,
    #[serde(rename = "problems")]
    pub failed_checks: Vec<FailedCheck>,
    pub conflicts: Vec<UploadConflict>,
}

compose::tuple_struct! {
    /// An env file or secret that only the hosts have.
    pub struct HostOnlyFile {
        pub path: String,
        pub content_id: String,
        /// The checkout that once uploaded the file; empty if none did.
        pub sender: String,
    }
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Service {
    pub name: String,
    /// The service's cluster-wide name.
    pub qualified: String,
    /// Whether plain Compose would start the service.
    pub is_active: bool,
    pub is_job: bool,
    /// Whether this host would run the service: it is assigned to this host, or is a job that an
    /// assigned service depends on.
    pub is_local: bool,
    pub is_built: bool,
    pub image: Option<String>,
    /// Whether plain Compose runs the service on this host, so that other hosts cannot reach it.
    pub is_unmanaged: bool,
    pub depends_on: Vec<String>,
    /// The other services that this service's settings mention, or that are replaced together with
    /// it.
    pub calls: Vec<String>,
    /// The other services with which this service shares files or a namespace.
    pub shares: Vec<String>,
    /// Those of `shares` with which it shares files.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub shares_files: Vec<String>,
    pub data: ServiceDataPresence,
    /// The name of the cluster member that holds the service's data.
    pub home: Option<String>,
    /// The mounts that hold the service's data on this host. If `data` is not
    /// [`ServiceDataPresence::Here`], these are instead the mounts that would receive the data in a
    /// move.
    #[serde(rename = "places")]
    pub data_mounts: Vec<DataMount>,
}

/// A volume, directory or file with data.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DataMount {
    pub service: String,
    /// The path in the container. It identifies the same mount on two hosts, whose sources may
    /// differ.
    pub target: String,
    /// An absolute path, or the name of a volume.
    pub source: String,
    /// Labels for a new volume, as `NAME=VALUE`. Without them, Compose warns that the volume
    /// belongs to another project.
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

/// A mount, secret or config of a service that a host runs before or after the deploy, with the
/// state of its files on that host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct MountFilesReport {
    pub mount: DataMount,
    /// The mount source's path relative to the project directory; `None` if the source is not
    /// inside that directory.
    pub project_path: Option<String>,
    pub access: MountAccess,
    /// Whether the host runs the service now.
    pub is_in_use: bool,
    /// Whether the source does not exist, so that Docker would create an empty directory.
    pub is_missing: bool,
    /// Whether the checkout provides files for this mount.
    pub is_sent: bool,
    pub host_files: NonCheckoutFiles,
    /// Whether a container seems to have written these files.
    pub is_written: bool,
    /// The source that the service's current container uses for this mount. Set only if it differs
    /// from the new source and has files.
    pub previous_source: Option<String>,
}

impl MountFilesReport {
    /// Returns the mount's source on the host if that source has files which did not come from the
    /// checkout. The result may be the running container's source rather than the new one, since
    /// `~` may have resolved differently for that container.
    pub(crate) fn source_with_host_files(&self) -> Option<&String> {
        match self.host_files {
            NonCheckoutFiles::Some(_) => Some(&self.mount.source),
            _ if self.is_sent => None,
            NonCheckoutFiles::None | NonCheckoutFiles::Unknown => self.previous_source.as_ref(),
        }
    }

    /// Whether the checkout provides the files, and the host is not known to have others.
    pub(crate) fn has_only_checkout_files(&self) -> bool {
        self.is_sent && self.source_with_host_files().is_none()
    }

    /// Returns the name of the mount source to use in messages.
    pub(crate) fn display_name(&self) -> String {
        match &self.project_path {
            Some(path) => path.clone(),
            None if self.mount.is_volume() => format!("the volume {}", self.mount.source),
            None => self.mount.source.clone(),
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum MountAccess {
    #[default]
    ReadOnly,
    /// The mount is writable (no `:ro`), but holds a text file or scripts, or lies below `/etc`.
    Config,
    /// This or another service may store files in the mount, so the data-loss checks apply to it.
    Data,
}

/// The files in a mount that did not come from the checkout.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum NonCheckoutFiles {
    /// The host did not look for such files.
    #[default]
    Unknown,
    None,
    /// The mount has files that did not come from the checkout. Holds a hash of those files, or
    /// `None` if they are too many, too large or unreadable.
    Some(Option<u64>),
}

/// Checksums of the files in a mount that did not come from the checkout.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct MountDigest {
    /// A checksum of the files' names and sizes.
    pub listing: String,
    /// A checksum of the files' contents; `None` if they are too large to read in a preflight
    /// check.
    pub contents: Option<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct DiskUsage {
    /// Whether the mount source has data, not counting project files or a copy left by an
    /// unfinished move.
    pub has_data: bool,
    /// Whether the mount source has files, all of which come from the project.
    pub is_of_project: bool,
    pub used_bytes: u64,
    pub free_bytes: u64,
    /// The modification time of the newest file, in seconds since the epoch.
    pub last_write: Option<i64>,
    /// A shell command for the host that moves the files to a backup directory.
    pub backup_command: Option<String>,
    /// The planned backup of the files at this mount source. Set if an earlier data move was rolled
    /// back and left a modified copy there. The host makes the backup before it receives a new
    /// copy.
    pub backup: Option<PlannedBackup>,
    /// The names of the running one-off containers that can write to the mount source. Version 0.9.0
    /// reports none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tasks: Vec<String>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct PlannedBackup {
    pub path: String,
    /// The free space at the backup path. Set only if that path is on a different disk than the
    /// files to back up.
    pub free_bytes: Option<u64>,
}

/// A host's history of the variables that are used in `image:` keys. The host sends their values to
/// the laptop because, unlike other stored variables, they are not secret.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ImageVariableHistory {
    pub values: BTreeMap<String, String>,
    /// The commit that set each variable's value.
    pub commits: BTreeMap<String, String>,
    pub deploys: Vec<PastDeploy>,
}

/// The work that remains for a host once it has built and pulled the images.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RemainingHostDeployWork {
    pub actions: Vec<(String, ServiceDeployAction)>,
    /// Whether the host has work besides `actions`, such as updating its stored list of services or
    /// its stand-ins, or removing services that are no longer in the Compose file.
    pub has_more: bool,
    /// Whether the override file has to be rewritten even if no container changes.
    pub is_override_outdated: bool,
    /// The services that are no longer in the Compose file, and that this deploy removes.
    pub orphans: Vec<String>,
    /// The IDs of containers that must restart, either because a dependency restarts or because of
    /// `--recreate`. The laptop sends this list back with each batch of deploy steps, because the
    /// host cannot compute it from a single batch.
    pub restarted: Vec<String>,
    pub warnings: Vec<Problem>,
    /// Informational messages that need no action.
    pub notes: Vec<String>,
    pub stops: Vec<StopFirstNotice>,
    /// The pulled images of the services that move to or from this host.
    pub images: Vec<ServiceImage>,
    /// The data path variables, such as `PGDATA`, of each service that moves.
    pub data_variables: BTreeMap<String, BTreeMap<String, String>>,
}

/// The image that a service has on its old host, or will get on its new one.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceImage {
    pub service: String,
    pub reference: String,
    /// The image ID and the image's registry digests. The digests are included because the ID of
    /// the same image differs between Docker's image stores. Empty if a dry run has not pulled the
    /// image.
    pub digests: Vec<String>,
}

/// What `sidecar down` removes on one host.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TeardownPlan {
    /// Whether sidecar has deployed the project, as opposed to plain Compose.
    pub is_managed: bool,
    /// The services that have containers.
    pub services: Vec<String>,
    /// All services of the deployed Compose file, with only their names and dependencies.
    pub dependencies: Vec<Service>,
    pub stand_ins: usize,
    pub networks: Vec<String>,
    pub volumes: Vec<String>,
    /// The volume mounts of the project's services.
    pub mounts: Vec<DataMount>,
    /// The cluster-wide names of the services for which the cluster will forget the data home (the
    /// host that holds their data).
    pub homes: Vec<String>,
    /// The cluster members that run a service of the project, or hold data whose home record would
    /// have to be removed.
    pub members: Vec<String>,
    /// Warnings that say what is not removed, and why.
    pub warnings: Vec<Problem>,
}
