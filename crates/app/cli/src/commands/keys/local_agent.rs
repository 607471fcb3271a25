//! The running agent of this host, for the commands that need its state directory: `join`,
//! `join-token`, `invite` and `expel`.

use std::{io, path::Path, time::Duration};

use api::schema::{Host, HostKind, HostState};
use config::{Config, HIDDEN_SECRET_PLACEHOLDER, read_unquoted_env_vars};
use keys::{
    key_file::GossipKeySource,
    store::{command_proof::KeyCommandProof, state_files::GOSSIP_KEYS_FILE_NAME},
    token::{DEFAULT_SEED_PORT, TOKEN_ENV_VAR},
};
use net::api_beacon;
use problem::{CommandExitCode, Error};

use super::agent_process::AgentProcess;
use crate::api_client::{
    address::ConnectionFlags, agent::AgentClient, retry::RetryPolicy, settings::AgentSettings,
};

/// Maximum number of seeds in a join line. A few suffice, because a new host needs only one seed
/// that responds.
const JOIN_LINE_SEEDS_MAX: usize = 3;
/// Retry policy for requests to an agent that has just been started and may not respond yet.
const AGENT_START_RETRY: RetryPolicy = RetryPolicy {
    timeout: Duration::from_secs(3),
    interval: POLL_INTERVAL,
};
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The reason given in errors if the running agent uses another state directory than this shell's
/// settings name.
pub(super) const DIRECTORY_MISMATCH: &str =
    "the running agent does not use the state directory of this shell";

/// The running agent of this host.
pub(super) struct LocalAgentHandle {
    pub(super) agent: AgentClient,
    pub(super) settings: AgentSettings,
    pub(super) config: Config,
    /// The cluster's live members, this host first.
    pub(super) hosts: Vec<Host>,
    /// If the cluster has rejected or expelled this host, the reason why the agent does not have
    /// the cluster's keys.
    pub(super) exclusion: Option<String>,
    process: Option<AgentProcess>,
    /// The user's command line without the leading `sidecar`, for suggested fixes.
    pub(super) command: String,
}

impl LocalAgentHandle {
    /// Finds this host's agent; `None` if none is running. Fails if the cluster has rejected or
    /// expelled this host.
    pub(super) async fn find(
        connection: &ConnectionFlags,
        command: &str,
    ) -> Result<Option<Self>, Error> {
        let running = Self::find_even_if_excluded(connection, command).await?;
        running.map(Self::require_not_excluded).transpose()
    }

    /// Waits until this host's agent responds, since it may be starting or restarting. Succeeds
    /// even if the cluster has rejected or expelled this host.
    pub(super) async fn wait_until_agent_responds(
        connection: &ConnectionFlags,
        command: &str,
    ) -> Result<Self, Error> {
        let find = async || {
            Self::find_even_if_excluded(connection, command)
                .await?
                .ok_or_else(no_agent_error)
        };
        AGENT_START_RETRY
            .run_with_retries(find, |failure| failure.exit == CommandExitCode::Unreachable)
            .await
    }

    fn require_not_excluded(self) -> Result<Self, Error> {
        match &self.exclusion {
            Some(reason) => Err(Error::msg(reason)),
            None => Ok(self),
        }
    }

    async fn find_even_if_excluded(
        connection: &ConnectionFlags,
        command: &str,
    ) -> Result<Option<Self>, Error> {
        let agent = AgentClient::from_connection(connection)?;
        if !agent.endpoint.is_this_host() {
            let name = command.split(' ').next().unwrap_or_default();
            let text = format!(
                "`sidecar {name}` needs the agent's state directory, so it cannot use a \
                 remote agent: run it on the host itself"
            );
            return Err(Error::usage(text));
        }
        let port = agent.endpoint.address.port;
        let failure = match Self::from_agent_api(agent, command).await {
            Ok(running) => return Ok(Some(running)),
            Err(failure) if failure.exit != CommandExitCode::Unreachable => return Err(failure),
            Err(failure) => failure,
        };
        // The API is unreachable, but an agent may still be running. For example, this process may
        // lack the TLS certificate that it needs to connect. So check whether an agent on this host
        // has announced that it uses this API port.
        if !api_beacon::published_api_addresses()
            .iter()
            .any(|api| api.port() == port)
        {
            return Ok(None);
        }
        let remedy = run_in_container_advice(None, command);
        let text = format!("an agent runs on this host, but {failure}; {remedy}");
        Err(Error::msg(text).with_exit_code(CommandExitCode::Unreachable))
    }

    /// Finds this host's agent. Fails unless it is running and has a join line.
    pub(super) async fn find_with_join_token(
        connection: &ConnectionFlags,
        command: &str,
    ) -> Result<Self, Error> {
        let running = Self::find_even_if_excluded(connection, command).await?;
        running.ok_or_else(no_agent_error)?.require_join_token()
    }

    /// Fails if the agent was started without a join line (the token with a cluster's key and
    /// seeds), or if the cluster has rejected or expelled this host.
    pub(super) fn require_join_token(self) -> Result<Self, Error> {
        let running = self.require_not_excluded()?;
        if running.has_secret_setting(TOKEN_ENV_VAR) {
            return Ok(running);
        }
        Err(Error::msg(match running.has_gossip_key() {
            true => {
                "this agent uses manually managed gossip keys: first replace them on all \
                 hosts with the join line from `sidecar join-token`"
            }
            false => {
                "this agent has no join line: restart it with the join line from `sidecar join-token` first"
            }
        }))
    }

    async fn from_agent_api(agent: AgentClient, command: &str) -> Result<Self, Error> {
        let settings = AgentSettings(agent.fetch_settings().await?);
        let unknown = "the running agent has settings that this version does not know; \
                       run the command with the agent's own binary";
        let config = settings.to_config(&read_unquoted_env_vars());
        let config = config.map_err(|_| Error::msg(unknown))?;

        let exclusion = agent.missing_keys_reason().await.unwrap_or_default();
        let mut hosts = agent.fetch_hosts().await?.hosts;
        hosts.retain(|host| host.state == HostState::Alive);
        hosts.sort_by_key(|host| !host.own);
        // Find the agent's process by looking up which process has bound the gossip port. Discard
        // the result if the agent runs in another network namespace, because the port on this host
        // is then bound by Docker's port forwarder.
        let process = AgentProcess::find(&config).filter(|_| !settings.is_in_other_netns());
        Ok(Self {
            agent,
            settings,
            config,
            hosts,
            exclusion,
            process,
            command: command.to_owned(),
        })
    }

    pub(super) fn has_gossip_key(&self) -> bool {
        self.config.gossip_security.keys != GossipKeySource::None
            || self.has_secret_setting(TOKEN_ENV_VAR)
            || self.has_secret_setting("SIDECAR_GOSSIP_KEY")
    }

    /// Whether the agent has the secret variable `name` set. The agent never reports the value
    /// itself.
    pub(super) fn has_secret_setting(&self, name: &str) -> bool {
        self.settings.value_of(name) == Some(HIDDEN_SECRET_PLACEHOLDER)
    }

    /// Returns the seed addresses for a join line, this host's first.
    pub(super) fn join_line_seeds(&self) -> Vec<String> {
        let agents = self
            .hosts
            .iter()
            .filter(|host| host.kind == HostKind::Sidecar);
        format_seeds(agents.filter_map(|host| host.address.clone()))
    }

    /// Returns whether `path` refers to the same file for this process as for the agent. Returns
    /// `None` if the agent's process is unknown, or if the agent has no such file.
    pub(super) fn is_same_file_for_agent(&self, path: &Path) -> Option<bool> {
        self.process?.is_same_file_for_agent(path)
    }

    /// Returns the error for a command that lacks access to the agent's files and variables.
    pub(super) fn no_agent_file_access_error(&self, reason: &str) -> Error {
        let remedy = run_in_container_advice(self.process, &self.command);
        Error::msg(format!("{reason}; {remedy}"))
    }

    /// Writes the single-use proof file that authorises one request to the agent and carries
    /// `content`.
    pub(super) fn write_proof_file(
        &self,
        content: &[u8],
    ) -> Result<Option<KeyCommandProof>, Error> {
        let directory = state_directory(&self.config)?;
        if self.is_same_file_for_agent(directory) == Some(false) {
            return Err(self.no_agent_file_access_error(DIRECTORY_MISMATCH));
        }
        match KeyCommandProof::create(directory, content) {
            Ok(proof) => Ok(Some(proof)),
            // The directory for the files that authorise requests does not exist. Send the request
            // without such a file, so that the agent rejects it and reports the reason.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(keys_file_error(directory, &error)),
        }
    }

    /// Returns a `LocalAgentHandle` for tests, without contacting an agent.
    #[cfg(test)]
    pub(super) fn for_tests(config: Config, hosts: Vec<Host>) -> Self {
        Self {
            agent: AgentClient::from_connection(&ConnectionFlags::default()).unwrap(),
            settings: sys::json::decode(r#"{"settings":[]}"#).unwrap(),
            config,
            hosts,
            exclusion: None,
            process: None,
            command: String::new(),
        }
    }
}

fn no_agent_error() -> Error {
    let text =
        "no agent runs on this host: start it, for example with `sudo systemctl start sidecar`";
    Error::msg(text).with_exit_code(CommandExitCode::Unreachable)
}

fn run_in_container_advice(process: Option<AgentProcess>, command: &str) -> String {
    let exec = process.and_then(AgentProcess::container_exec_prefix);
    let exec = exec.as_deref().unwrap_or("docker exec sidecar");
    format!(
        "run the command with the agent's variables, or in its container: `{exec} sidecar {command}`"
    )
}

/// Formats the first few addresses as seeds for a join line, omitting the default port.
pub(super) fn format_seeds(addresses: impl Iterator<Item = String>) -> Vec<String> {
    let without_default_port =
        |seed: String| match seed.strip_suffix(&format!(":{DEFAULT_SEED_PORT}")) {
            Some(host) => host.trim_matches(['[', ']']).to_owned(),
            None => seed,
        };
    addresses
        .take(JOIN_LINE_SEEDS_MAX)
        .map(without_default_port)
        .collect()
}

pub(super) fn state_directory(config: &Config) -> Result<&Path, Error> {
    let text = "SIDECAR_STATE_DIR is empty: this host cannot store the cluster \
                key; set it to a writable directory";
    config.state_dir.as_deref().ok_or_else(|| Error::msg(text))
}

pub(super) fn keys_file_error(directory: &Path, error: &io::Error) -> Error {
    let remedy = match error.kind() {
        io::ErrorKind::PermissionDenied => "; run the command as root",
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            "; free space on that disk, or run the command on another member"
        }
        io::ErrorKind::ReadOnlyFilesystem => {
            "; make its directory writable, or run the command on another member"
        }
        _ => "",
    };
    let file = directory.join(GOSSIP_KEYS_FILE_NAME);
    Error::msg(format!("cannot use {}: {error}{remedy}", file.display()))
}
