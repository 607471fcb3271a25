//! The settings of `sidecar connect` when it runs as a guest. A guest reads a few of the agent's
//! environment variables, but has its own defaults for them.

use std::{
    fs::{self, File},
    path::PathBuf,
};

use config::{
    Config, ConfigPurpose, FlagValues, invalid_config_error, read_unquoted_env_vars,
    user_directories,
};
use keys::{
    guest_line::GuestJoinLine,
    token::{JoinToken, TOKEN_ENV_VAR},
};
use net::connector::Address;
use problem::Error;

const SEEDS_VARIABLE: &str = "SIDECAR_SEEDS";
const STATE_DIR_VARIABLE: &str = "SIDECAR_STATE_DIR";
const HTTP_BIND_VARIABLE: &str = "SIDECAR_HTTP_BIND";
const LOG_LEVEL_VARIABLE: &str = "SIDECAR_LOGGING_LEVEL";
const VARIABLES_SHARED_WITH_AGENT: [&str; 8] = [
    SEEDS_VARIABLE,
    STATE_DIR_VARIABLE,
    HTTP_BIND_VARIABLE,
    LOG_LEVEL_VARIABLE,
    "SIDECAR_API_HOSTS",
    "SIDECAR_LOGGING_FORMAT",
    "SIDECAR_PROXY_RESPONSE_TIMEOUT",
    "SIDECAR_PROXY_AVOID_FAILING",
];
/// The subdirectory of the state directory that holds the socket for stand-ins. Its name differs
/// from the one that an agent uses, because an agent and a guest may share a state directory.
const STAND_IN_SOCKETS_DIR: &str = "guest";

#[derive(Debug)]
pub(super) struct GuestSettings {
    pub(super) line: GuestJoinLine,
    pub(super) config: Config,
    /// The locked directory for the sockets of stand-ins (containers that forward to the cluster);
    /// `None` if this guest serves none.
    pub(super) stand_ins: Option<LockedDirectory>,
}

/// A directory that no other guest uses while this one runs.
#[derive(Debug)]
pub(super) struct LockedDirectory {
    pub(super) directory: PathBuf,
    _lock: File,
}

impl GuestSettings {
    /// Returns whether `SIDECAR_JOIN` holds a guest's invitation. A join line for a host does not
    /// count: the command may be running in an agent's container, where the variable holds the
    /// agent's own join line.
    pub(super) fn is_guest_join_line_set() -> bool {
        let all = read_unquoted_env_vars();
        all.get(TOKEN_ENV_VAR)
            .is_some_and(|text| !text.is_empty() && JoinToken::parse(text).is_err())
    }

    /// Reads the settings from the environment. `has_program` says that a command follows `--`; the
    /// default log level is then `warn` instead of `info`.
    pub(super) fn from_environment(has_program: bool) -> Result<Self, Error> {
        let all = read_unquoted_env_vars();
        let remedy = "run `sudo sidecar invite --guest` on a cluster member, and set SIDECAR_JOIN on this \
         machine to the line that it prints";
        let text = all.get(TOKEN_ENV_VAR).filter(|text| !text.is_empty());
        let text = text.ok_or_else(|| {
            Error::usage(format!(
                "{TOKEN_ENV_VAR} is not set, and no agent runs on this host; {remedy}"
            ))
        })?;
        let line = keys::token::extract_token(text).and_then(|line| GuestJoinLine::parse(&line));
        let line = line.map_err(|error| {
            Error::usage(format!("{TOKEN_ENV_VAR} is not usable: {error}; {remedy}"))
        })?;

        let mut variables = all.clone();
        variables.retain(|name, value| {
            VARIABLES_SHARED_WITH_AGENT.contains(&name.as_str()) && !value.is_empty()
        });
        let level = if has_program { "warn" } else { "info" };
        let state_home = user_directories::user_state_directory(&all).unwrap_or_default();
        for (name, default) in [
            (STATE_DIR_VARIABLE, state_home.display().to_string()),
            (HTTP_BIND_VARIABLE, "127.0.0.1:7777".to_owned()),
            (LOG_LEVEL_VARIABLE, level.to_owned()),
        ] {
            variables.entry(name.to_owned()).or_insert(default);
        }
        // Put the seeds from `SIDECAR_SEEDS` first. Keep the join line's seeds after them, because
        // they may be the only reachable ones when this machine is in another network.
        let seeds = variables.get(SEEDS_VARIABLE).into_iter().chain(&line.seeds);
        let seeds = Vec::from_iter(seeds.map(String::as_str)).join(",");
        variables.insert(SEEDS_VARIABLE.to_owned(), seeds);
        let config = Config::resolve_for_purpose(
            ConfigPurpose::Keyless,
            &FlagValues::new(),
            &variables,
            "guest",
        );
        let config =
            config.map_err(|errors| Error::usage(invalid_config_error(&errors).to_string()))?;
        let directory = config
            .state_dir
            .as_ref()
            .filter(|_| cfg!(target_os = "linux"));
        Ok(Self {
            stand_ins: directory
                .and_then(|directory| lock_directory(directory.join(STAND_IN_SOCKETS_DIR))),
            line,
            config,
        })
    }

    pub(super) fn seeds(&self) -> Vec<Address> {
        let seeds = self.config.seeds.iter().map(|seed| Address {
            host: seed.host.clone(),
            port: seed.port,
        });
        seeds.collect()
    }
}

/// Creates and locks the directory. Returns `None` if the user cannot write there, or if another
/// guest holds the lock. The failure is not reported here, but by `sidecar compose`.
fn lock_directory(directory: PathBuf) -> Option<LockedDirectory> {
    fs::create_dir_all(&directory).ok()?;
    let lock = File::open(&directory).ok()?;
    lock.try_lock().ok()?;
    Some(LockedDirectory {
        directory,
        _lock: lock,
    })
}
