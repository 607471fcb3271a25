//! The state directory, and the files that the previous agent has left in it.

use std::fs::File;

use catalog::DepartedHost;
use cluster_state::{
    data_homes::homes_file::{self, StoredHomes},
    departures::departures_file,
    drains::drains_file::{self, StoredDrains},
    join::known_members::KnownMembers,
    writer::{
        self,
        claims_file::{self, StoredPortClaims},
    },
};
use config::{AgentFlags, Config, ConfigPurpose, NetworkTrust, ValueOrigin, variables::STATE_DIR};
use discovery::containers_file;
use keys::{key_file::GossipKeySource, store::command_proof};
use sys::{files::state_file::StateDirectory, task::run_blocking_work};
use tracing::info;

use super::Agent;

/// State that the previous agent has left.
pub(super) struct StateFromPreviousRun {
    pub(super) directory: StateDirectory,
    pub(super) members: KnownMembers,
    /// Follows from the settings and from `members`.
    pub(super) trust: NetworkTrust,
    pub(super) departed: Vec<DepartedHost>,
    pub(super) drains: Option<StoredDrains>,
    pub(super) local_claims: StoredPortClaims,
    pub(super) homes: StoredHomes,
}

/// Locks the directories of an agent that does not run as root. The locks last until the returned
/// files are dropped.
///
/// If a directory cannot be locked, the returned configuration omits that directory and any join
/// line stored in it.
pub(super) fn lock_user_directories(
    mut config: Config,
    flags: &AgentFlags,
) -> anyhow::Result<(Config, Vec<File>)> {
    let (locked, locks) = config.user_directories.create_and_lock();
    if locked != config.user_directories {
        let resolved = flags.resolve_with_directories(ConfigPurpose::Agent, &locked);
        config = resolved.map_err(|errors| config::invalid_config_error(&errors))?;
    }
    if let Some(path) = &locked.state {
        info!(
            "this agent runs without root, and keeps its state in {}",
            path.display()
        );
    }
    Ok((config, locks))
}

impl Agent {
    /// Opens the state directory, loads its files, and starts the tasks that keep some of them up
    /// to date.
    pub(super) async fn load_state(&self) -> StateFromPreviousRun {
        let wanted = self.config.state_dir.clone();
        let setting = self.config.setting(STATE_DIR.name());
        let is_chosen = setting.is_some_and(|setting| setting.origin != ValueOrigin::Default);
        let config = &self.config;
        let mut members = KnownMembers::new(
            &config.cluster_name,
            &config.seeds,
            &config.node_name,
            self.advertised_ip(),
        );
        let has_token = matches!(config.gossip_security.keys, GossipKeySource::Token(_));
        let (config, address) = (config.clone(), self.advertised_ip());
        let stored = run_blocking_work(move || {
            let directory = wanted.map(|path| StateDirectory::open(&path, is_chosen || has_token));
            let directory = directory.unwrap_or_default();
            if let Some(path) = directory.path() {
                command_proof::prepare_proof_dir(path);
            }
            let drains = drains_file::load(&directory);
            let local_claims = claims_file::load(&directory);
            members.load(&directory);
            let trust = NetworkTrust::of(&config, members.remembers_plain_text_members());
            members.is_closed = trust.is_closed();
            if trust.refuses_peers(&config) {
                members.forget_members();
            }
            let departed = departures_file::load(&directory, &members, writer::now().wall);
            let containers = containers_file::load_stored_containers(&directory);
            let homes = homes_file::load(&directory, &config.node_name, address);
            let stored = StateFromPreviousRun {
                directory,
                members,
                trust,
                departed,
                drains,
                local_claims,
                homes,
            };
            (stored, containers)
        });
        let (stored, containers) = stored.await;
        self.host_tx
            .send_modify(|host| containers.restore_into_local_host(host));
        let (directory, shutdown) = (stored.directory.clone(), self.shutdown.clone());
        sys::task::spawn_tracked(
            &self.tasks,
            containers_file::save_on_change(
                directory,
                containers,
                self.host_tx.subscribe(),
                shutdown,
            ),
        );
        self.spawn_until_shutdown(stored.directory.clone().retry_failed_writes());
        stored
    }
}
