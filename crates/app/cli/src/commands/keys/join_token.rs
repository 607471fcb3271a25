//! `sidecar join-token`: prints the join line of a private cluster, and changes the cluster's keys.
//!
//! The key in the join line never comes from the API. It is read from the state directory, the
//! agent's key file, or this process's environment. If an agent with keys is running, the command
//! first tests that this agent accepts the key; see `keys::join::key_probe`.
//!
//! If there is no key yet, the command generates one and stores it where other users cannot read
//! it. The exception is when an agent is running but its API does not respond; no key is stored
//! then.
//!
//! The agent carries out key changes; this command only requests them. An unknown host name in
//! `--without` is an error.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt as _, lchown},
    path::Path,
};

use api::schema::{HostKind, KeyChangeProblem};
use clap::Args;
use config::{
    AgentFlags, Config, ConfigPurpose, Seed, UserDirectories,
    advertise::{advertise_address, alternative_addresses},
    service::RESTART_AGENT_COMMAND,
};
use keys::{
    join::key_probe::{ProbeOutcome, ProbeTarget, probe_key},
    key_document::{EncryptionMode, KeyDocument, StoredKeys},
    key_file::{self, GossipKeySource},
    rotation::new_key,
    store::{join_line_file::JOIN_LINE_FILE_NAME, state_files},
    token::{JoinToken, TOKEN_ENV_VAR},
};
use problem::{CommandExitCode, Error, shell_quote};
use sys::files::private_directory;

use super::local_agent::{
    DIRECTORY_MISMATCH, LocalAgentHandle, format_seeds, keys_file_error, state_directory,
};
use crate::{
    api_client::address::{ConnectionFlags, local_connect_address},
    packaged::{SystemdAgentRelevance, SystemdService},
    terminal::output::{Output, print_to_stderr},
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Print a join line that makes hosts send all traffic through tunnels, as with
    /// SIDECAR_PRIVATE=true.
    #[arg(long, conflicts_with = "open")]
    private: bool,
    /// Give all hosts a new key and encrypt with it; the old one stays valid until --finish.
    #[arg(long, group = "change")]
    rotate: bool,
    /// Retire old keys, and reject gossip in plain text.
    #[arg(long, group = "change")]
    finish: bool,
    /// Return to gossip in plain text.
    #[arg(long, group = "change")]
    open: bool,
    /// Host that may lose contact because of the change; may be repeated.
    #[arg(long, value_name = "HOST", requires = "change")]
    without: Vec<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
}

pub(crate) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let running =
        LocalAgentHandle::find(&options.connection, &options.command_with_flags()).await?;
    if let Some(change) = options.selected_key_change_flag() {
        let text = "no agent runs on this host: start it first (`sudo systemctl start sidecar`), \
         because the agent distributes the keys to the other hosts";
        let running = running
            .as_ref()
            .ok_or_else(|| Error::msg(text).with_exit_code(CommandExitCode::Unreachable))?;
        let is_complete = options.request_key_change(change, running).await?;
        if !is_complete {
            return Ok(CommandExitCode::No);
        }
        if options.open {
            print_to_stderr(&format!(
                "gossip is in plain text; now remove SIDECAR_JOIN on one host at a time, and any \
                 {JOIN_LINE_FILE_NAME} in its state directory, set SIDECAR_SEEDS, and restart the agent"
            ));
            return Ok(CommandExitCode::Ok);
        }
    }
    let is_running = running.is_some();
    let mut token = current_join_token(running, flags).await?;
    let becomes_private = options.private && !token.is_private;
    token.is_private |= options.private;
    output.write_unwrapped(&format!("{TOKEN_ENV_VAR}={}\n", *token.encode()))?;
    if token.is_open && token.is_private {
        print_to_stderr(
            "hosts with this line cannot reach instances on hosts without a key; to avoid that, \
             convert the cluster with the join line from `sidecar join-token` first",
        );
    } else if becomes_private && is_running {
        print_to_stderr(
            "the running agent is not private yet: set this line on one host at a time and restart its agent",
        );
    }
    if token.is_open {
        print_to_stderr(
            "gossip of this cluster is in plain text: set this line on one host at a time and \
             restart its agent, then run `sidecar join-token --finish`",
        );
    }
    Ok(CommandExitCode::Ok)
}

/// Returns the join token of this host's cluster. The running agent's key takes precedence over one
/// in the settings of the systemd service.
async fn current_join_token(
    running: Option<LocalAgentHandle>,
    flags: &AgentFlags,
) -> Result<JoinToken, Error> {
    let written = if running
        .as_ref()
        .is_some_and(LocalAgentHandle::has_gossip_key)
    {
        None
    } else {
        systemd_config_with_unused_key(flags, running.is_some()).await?
    };
    let own = match flags.resolve_config_for_purpose(ConfigPurpose::Keyless) {
        Ok(own) if !own.user_directories.may_store_gossip_keys() => {
            flags.resolve_with_directories(ConfigPurpose::Keyless, &UserDirectories::default())
        }
        own => own,
    };
    if let Some(config) = written {
        return offline_join_token(&config).await;
    }
    if let Some(running) = running {
        return running.cluster_join_token(own.ok()).await;
    }
    match own {
        Ok(config) => offline_join_token(&config).await,
        Err(errors) => {
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Err(Error::msg(errors.join("; ")))
        }
    }
}

/// Returns the configuration of the systemd service if its settings contain a gossip key that no
/// running agent uses yet.
///
/// # Errors
///
/// If the service's settings file contains a key that the agent would ignore. Carrying on would
/// generate a new key, and so create a second cluster instead of joining the intended one.
pub(super) async fn systemd_config_with_unused_key(
    flags: &AgentFlags,
    is_running: bool,
) -> Result<Option<Config>, Error> {
    let Some(packaged) = SystemdService::inspect_if_installed(flags, is_running).await else {
        return Ok(None);
    };
    let Ok(settings) = &packaged.settings else {
        return Ok(None);
    };
    let Some(place) = settings.attempted_key_location() else {
        return Ok(None);
    };
    if matches!(
        packaged.relevance,
        SystemdAgentRelevance::ManualAgentPlanned | SystemdAgentRelevance::OtherAgentRunning
    ) {
        print_to_stderr(&format!(
            "this line is not made from the key in {place}, which only sidecar.service uses"
        ));
        return Ok(None);
    }
    let config = packaged
        .resolve_config()
        .ok()
        .filter(|_| settings.effective_key_location().is_some());
    if config.is_none() {
        return Err(Error::msg(format!(
            "{place} has a key that the service cannot use, and a new key would create a second cluster; \
             `sidecar doctor` shows how to fix it. To create a new cluster, delete that line"
        )));
    }
    if is_running {
        print_to_stderr(&format!(
            "the running agent does not use the key in {place} yet: {RESTART_AGENT_COMMAND}"
        ));
    }
    Ok(config)
}

/// Result of testing a key against the agent's gossip port.
enum GossipKeyProbeResult {
    Accepted,
    Rejected,
    Unanswered,
}

impl Options {
    fn selected_key_change_flag(&self) -> Option<&'static str> {
        match (self.rotate, self.finish, self.open) {
            (true, ..) => Some("rotate"),
            (_, true, _) => Some("finish"),
            (.., true) => Some("open"),
            _ => None,
        }
    }

    /// Returns this subcommand with its key-change flags, for use in messages.
    fn command_with_flags(&self) -> String {
        let change = self
            .selected_key_change_flag()
            .map(|change| format!(" --{change}"));
        let without = self
            .without
            .iter()
            .map(|host| format!(" --without {}", shell_quote(host)));
        format!(
            "join-token{}",
            String::from_iter(change.into_iter().chain(without))
        )
    }

    /// Asks the agent to change the gossip keys, and prints the hosts that did not apply the
    /// change. Returns whether the change is complete.
    async fn request_key_change(
        &self,
        change: &str,
        running: &LocalAgentHandle,
    ) -> Result<bool, Error> {
        let (agent, proof) = (&running.agent, running.write_proof_file(&[])?);
        let report = agent
            .change_gossip_keys(change, &self.without, proof)
            .await?;
        for KeyChangeProblem { name, problem } in &report.hosts {
            print_to_stderr(&format!("{name} {problem}"));
        }
        for name in &self.without {
            let is_alive = running.hosts.iter().any(|host| host.name == *name);
            let has_followed = report.hosts.iter().all(|host| host.name != *name);
            if is_alive && has_followed && !self.open {
                print_to_stderr(&format!(
                    "{name} is not locked out: it is a live member, and gets each new key; to remove it, run \
                     `sidecar expel {}`",
                    shell_quote(name)
                ));
            }
        }
        if !report.done {
            print_to_stderr(
                "the change is not complete, and no host has lost contact: fix the errors listed and run the \
                 command again, or use --without HOST to let a host drop out of the cluster",
            );
        } else if self.rotate {
            print_to_stderr(
                "gossip is encrypted with a new key; the old one is valid until you run `sidecar join-token --finish`",
            );
        }
        Ok(report.done)
    }
}

impl LocalAgentHandle {
    /// Returns the token of the agent's cluster. `own` is the configuration of this process.
    async fn cluster_join_token(&self, own: Option<Config>) -> Result<JoinToken, Error> {
        // The API does not reveal the agent's keys, but this process's environment may have the
        // same ones.
        let own = own.map_or(GossipKeySource::None, |own| own.gossip_security.keys);
        let (of_agent, path) = match &self.config.gossip_security.keys {
            keys @ GossipKeySource::File(path) => (startup_keys(keys, None).await, Some(&**path)),
            _ if self.has_secret_setting("SIDECAR_GOSSIP_KEY") => (Ok(None), None),
            _ if self.has_secret_setting(TOKEN_ENV_VAR) => {
                let directory = self.config.state_dir.as_deref();
                (
                    stored_keys(directory).map(|keys| keys.map(|keys| keys.document)),
                    directory,
                )
            }
            _ => return Ok(self.join_token_for_keys(&self.load_or_create_initial_keys()?)),
        };
        let own = startup_keys(&own, None).await.ok().flatten();
        let is_shared = path.and_then(|path| self.is_same_file_for_agent(path));
        let mut reason = "this shell has neither the key file nor the variable with the key of the running agent";
        let candidates = [(of_agent.clone().ok().flatten(), is_shared), (own, None)];
        for (keys, is_shared) in candidates {
            let Some(keys) = keys else { continue };
            reason = match self.test_agent_accepts_key(&keys).await {
                GossipKeyProbeResult::Accepted => return Ok(self.join_token_for_keys(&keys)),
                // The agent did not respond to the test of the key, perhaps because
                // `SIDECAR_GOSSIP_ALLOW` excludes this host. Trust the key anyway, because it was
                // read from the same file that the agent uses.
                GossipKeyProbeResult::Unanswered if is_shared == Some(true) => {
                    return Ok(self.join_token_for_keys(&keys));
                }
                GossipKeyProbeResult::Unanswered => {
                    "cannot test the key: the gossip port does not answer this host (SIDECAR_GOSSIP_ALLOW)"
                }
                GossipKeyProbeResult::Rejected => {
                    "the running agent uses a different key from the one that this shell finds"
                }
            };
        }
        Err(match of_agent {
            Err(unreadable) if is_shared != Some(false) => unreadable,
            _ => self.no_agent_file_access_error(reason),
        })
    }

    /// Tests whether the agent accepts the primary key in `keys`. Tries the agent's bound gossip
    /// address and its advertised address until one of them responds.
    async fn test_agent_accepts_key(&self, keys: &KeyDocument) -> GossipKeyProbeResult {
        let own = self.hosts.first();
        let announced = own.and_then(|host| host.address.as_ref()?.parse().ok());
        let bound = local_connect_address(self.config.gossip_bind);
        // If the agent has an allow list for gossip, try its advertised address first, because such
        // lists seldom include loopback.
        let mut addresses = [Some(bound), announced];
        if !self.config.gossip_security.allow_from.is_empty() {
            addresses.reverse();
        }
        for address in addresses.into_iter().flatten() {
            let receiver = ProbeTarget {
                address,
                name: &self.config.node_name,
                cluster: &self.config.cluster_name,
                label: &self.config.gossip_security.label,
            };
            match probe_key(Some(keys.primary()), receiver).await {
                ProbeOutcome::Accepted => return GossipKeyProbeResult::Accepted,
                ProbeOutcome::Rejected => return GossipKeyProbeResult::Rejected,
                ProbeOutcome::Closed | ProbeOutcome::TimedOut => {}
            }
        }
        GossipKeyProbeResult::Unanswered
    }

    /// Loads or creates the keys for an agent that has none yet and gossips in plain text. The
    /// agent uses them after a restart.
    fn load_or_create_initial_keys(&self) -> Result<KeyDocument, Error> {
        let directory = state_directory(&self.config)?;
        if self.is_same_file_for_agent(directory) == Some(false)
            || self.settings.is_in_other_netns()
        {
            return Err(self.no_agent_file_access_error(DIRECTORY_MISMATCH));
        }
        let lost = self
            .hosts
            .iter()
            .filter(|host| host.kind != HostKind::Sidecar);
        let lost = Vec::from_iter(lost.map(|host| format!("{} ({})", host.name, host.kind)));
        if !lost.is_empty() {
            let lost = lost.join(", ");
            print_to_stderr(&format!(
                "these hosts cannot read encrypted gossip and would be lost: {lost}"
            ));
        } else if self.hosts.len() <= 1 {
            print_to_stderr(
                "the running agent has no key yet: restart it with this line, or paste the line into `sidecar join`",
            );
        }
        let keys = load_or_create_gossip_keys(directory, self.hosts.len() > 1)?;
        if self.settings.user_directories().state.is_some() {
            chown_keys(directory).map_err(|error| keys_file_error(directory, &error))?;
        }
        Ok(keys)
    }

    fn join_token_for_keys(&self, keys: &KeyDocument) -> JoinToken {
        build_token(keys, &self.config, self.join_line_seeds())
    }
}

/// Returns this host's join token when no agent is running. Generates a key if there is none yet.
async fn offline_join_token(config: &Config) -> Result<JoinToken, Error> {
    let keys = &config.gossip_security.keys;
    let keys = match startup_keys(keys, config.state_dir.as_deref()).await? {
        Some(keys) => keys,
        None => {
            if let Some(path) = &config.user_directories.state {
                private_directory::create(path).map_err(|error| {
                    Error::msg(format!("cannot use {}: {error}", path.display()))
                })?;
            }
            load_or_create_gossip_keys(state_directory(config)?, false)?
        }
    };
    let address = advertise_address(config).map_err(|error| {
        Error::msg(format!(
            "{error:#}; set SIDECAR_ADVERTISE_IP to the address at which other hosts reach this one"
        ))
    })?;
    if let Some(other) = alternative_addresses(config, address).first() {
        print_to_stderr(&format!(
            "hosts join at {address}; if they cannot reach that address, run `SIDECAR_ADVERTISE_IP={other} sidecar join-token`"
        ));
    }
    let own = Seed {
        host: address.to_string(),
        port: config.gossip_bind.port(),
    };
    let others = config.seeds.iter().filter(|seed| **seed != own);
    let addresses = [&own].into_iter().chain(others).map(Seed::to_string);
    Ok(build_token(&keys, config, format_seeds(addresses)))
}

fn build_token(keys: &KeyDocument, config: &Config, seeds: Vec<String>) -> JoinToken {
    JoinToken {
        key: keys.primary().clone(),
        is_invitation: false,
        is_open: keys.encryption_mode != EncryptionMode::Private,
        is_private: config.gossip_security.is_private,
        cluster_name: config.cluster_name.clone(),
        seeds,
    }
}

/// Returns the gossip keys that an agent would start with, given its key setting and its state
/// directory.
async fn startup_keys(
    keys: &GossipKeySource,
    directory: Option<&Path>,
) -> Result<Option<KeyDocument>, Error> {
    if let GossipKeySource::Token(token) = keys {
        let keys = KeyDocument::stored_or_initial(stored_keys(directory)?.as_ref(), token);
        if token.is_invitation && *keys.primary() == token.key {
            let text = "this host has no key yet, because its invitation has not been accepted: run the command on a member";
            return Err(Error::msg(text));
        }
        return Ok(Some(keys));
    }
    let keyring = key_file::load_keyring(keys).await;
    let keyring = keyring.map_err(|error| Error::msg(error.to_string()))?;
    Ok(keyring.map(|keyring| KeyDocument::new(keyring.primary().clone(), false)))
}

fn stored_keys(directory: Option<&Path>) -> Result<Option<StoredKeys>, Error> {
    let Some(directory) = directory else {
        return Ok(None);
    };
    state_files::read_stored_keys(directory).map_err(|error| keys_file_error(directory, &error))
}

/// Returns the keys in the state directory, or generates and stores new ones. `is_open` means that
/// the cluster already runs and gossips in plain text.
fn load_or_create_gossip_keys(directory: &Path, is_open: bool) -> Result<KeyDocument, Error> {
    let keys = stored_keys(Some(directory))?.map(|stored| stored.document);
    // Reuse the stored keys, unless they require encryption while the cluster gossips in plain
    // text. Such keys are leftovers, and an agent that started with them would lose contact with
    // the cluster. Besides, other hosts may have newer keys.
    if let Some(keys) = keys.filter(|keys| !is_open || keys.encryption_mode == EncryptionMode::Open)
    {
        return Ok(keys);
    }
    let key = new_key().map_err(|error| Error::msg(error.to_string()))?;
    let keys = KeyDocument::new(key, is_open);
    state_files::store_new_cluster_keys(directory, keys.clone())
        .map_err(|error| keys_file_error(directory, &error))?;
    Ok(keys)
}

/// Makes the owner of the state directory the owner of the keys that this command stored under
/// `sudo`. An agent that runs as that user can then read them.
fn chown_keys(directory: &Path) -> io::Result<()> {
    let owner = fs::metadata(directory)?.uid();
    lchown(
        directory.join(state_files::GOSSIP_KEYS_FILE_NAME),
        Some(owner),
        None,
    )
}

#[cfg(test)]
mod tests {
    use config::testing::config_from_variables;
    use keys::store::{KeyStore, startup::HostIdentitySettings};
    use serde_json::json;

    use super::*;

    /// A host with a state directory.
    struct OwnHost(tempfile::TempDir);

    impl OwnHost {
        fn new() -> Self {
            Self(tempfile::tempdir().unwrap())
        }

        fn config(&self, more: &[(&str, &str)]) -> Config {
            let directory = self.0.path().to_str().unwrap();
            let own = [
                ("SIDECAR_STATE_DIR", directory),
                ("SIDECAR_ADVERTISE_IP", "10.77.0.1"),
            ];
            config_from_variables(&[&own, more].concat())
        }

        async fn token(&self) -> JoinToken {
            offline_join_token(&self.config(&[])).await.unwrap()
        }

        /// Returns the token while an unencrypted agent that knows three hosts is running.
        async fn token_in_plain_text(&self) -> JoinToken {
            let host = |name: &str| json!({ "name": name, "state": "alive", "kind": "sidecar" });
            let hosts = serde_json::from_value(json!([host("h1"), host("h2"), host("h3")]));
            let running = LocalAgentHandle::for_tests(self.config(&[]), hosts.unwrap());
            running.cluster_join_token(None).await.unwrap()
        }

        /// Keys that the agent has stored.
        fn keys(&self) -> Option<String> {
            fs::read_to_string(self.0.path().join(state_files::GOSSIP_KEYS_FILE_NAME)).ok()
        }

        /// Stores keys as an agent does that starts with this token.
        fn start(&self, token: &JoinToken) -> KeyDocument {
            let directory = sys::files::state_file::StateDirectory::open(self.0.path(), true);
            let host = HostIdentitySettings {
                name: "h1",
                ip: [10, 77, 0, 1].into(),
                cluster: "default",
                label: "",
            };
            KeyStore::open(directory, token, host)
                .unwrap()
                .0
                .key_document()
        }

        fn store(&self, document: KeyDocument) {
            state_files::store_new_cluster_keys(self.0.path(), document).unwrap();
        }
    }

    #[tokio::test]
    async fn printing_the_line_changes_no_keys() {
        let host = OwnHost::new();
        let open = host.token_in_plain_text().await;
        assert!(open.is_open);
        host.start(&open);
        let before = host.keys();
        let stopped = host.token().await;
        assert!(stopped.is_open && stopped.key == open.key);
        assert_eq!(host.keys(), before);
        let private = KeyDocument::from_token(&open).with_encryption_mode(EncryptionMode::Private);
        host.store(private);
        let before = host.keys();
        assert!(!host.token().await.is_open);
        assert_eq!(host.keys(), before);
    }

    #[tokio::test]
    async fn conversion_ignores_keys_of_earlier_private_cluster() {
        let host = OwnHost::new();
        let earlier = host.token().await;
        assert!(!earlier.is_open);
        let now = host.token_in_plain_text().await;
        assert!(now.is_open && now.key != earlier.key);
        // Another host has stored the earlier keys.
        let other = OwnHost::new();
        other.start(&earlier);
        assert_eq!(other.start(&now).encryption_mode, EncryptionMode::Open);
    }

    #[tokio::test]
    async fn stored_keys_take_precedence_over_an_older_line() {
        let host = OwnHost::new();
        let older = host.token().await;
        let document = KeyDocument::from_token(&older);
        let document = document.with_next_key(new_key().unwrap()).unwrap();
        let document = document.with_next_key_as_primary();
        host.store(document.clone());
        let config = host.config(&[(TOKEN_ENV_VAR, &older.encode())]);
        let printed = offline_join_token(&config).await.unwrap();
        assert_eq!(printed.key, *document.primary());
    }

    #[tokio::test]
    async fn private_token_applies_unless_variable_overrides() {
        let host = OwnHost::new();
        let mut token = host.token().await;
        assert!(!token.is_private);
        token.is_private = true;
        let line = token.encode();
        let private = host.config(&[(TOKEN_ENV_VAR, &line)]);
        let setting = "  * SIDECAR_PRIVATE: true (environment, SIDECAR_JOIN)".to_owned();
        assert!(private.settings_listing_lines().contains(&setting) && private.warnings.is_empty());
        assert_eq!(offline_join_token(&private).await.unwrap(), token);

        let overridden = host.config(&[(TOKEN_ENV_VAR, &line), ("SIDECAR_PRIVATE", "false")]);
        assert!(overridden.warnings[0].starts_with("SIDECAR_PRIVATE=false overrides"));
        assert!(!offline_join_token(&overridden).await.unwrap().is_private);
    }

    #[tokio::test]
    async fn token_has_all_seeds_with_their_ports() {
        let host = OwnHost::new();
        let config = host.config(&[("SIDECAR_SEEDS", "10.77.0.10,10.77.0.1,10.77.0.2:7950")]);
        let printed = offline_join_token(&config).await.unwrap();
        assert_eq!(printed.seeds, ["10.77.0.1", "10.77.0.10", "10.77.0.2:7950"]);
        let line = printed.encode();
        let reader = host.config(&[(TOKEN_ENV_VAR, &line), ("SIDECAR_BIND_PORT", "7950")]);
        let seeds: Vec<String> = reader.seeds.iter().map(ToString::to_string).collect();
        let expected = ["10.77.0.1:7946", "10.77.0.10:7946", "10.77.0.2:7950"];
        assert_eq!(seeds, expected);
    }
}
