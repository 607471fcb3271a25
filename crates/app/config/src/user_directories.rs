//! The directories that a non-root agent uses in place of `/var/lib/sidecar` and `/run/sidecar`.
//!
//! They follow the XDG Base Directory Specification. Their names contain the gossip port, which is
//! unique among the agents of a host. Agents on different hosts or in different network namespaces
//! may still share a home directory and a port, so each directory is locked while in use.
//!
//! A per-user directory is used only if the agent cannot write to the system-wide one. If neither
//! is usable, the agent starts with the system-wide default.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::IpAddr,
    path::{Path, PathBuf},
};

use drivers::{haproxy::HaproxyMode, kinds::DataPlaneKind};
use keys::store::{join_line_file::JOIN_LINE_FILE_NAME, state_files::GOSSIP_KEYS_FILE_NAME};
use net::bind_address;
use problem::shell_quote;
use sys::files::private_directory::{self, DirectoryError};

use super::{
    Config, ConfigError, ValueOrigin,
    variables::{BIND_IP, HAPROXY_DIR, STATE_DIR},
};

/// The origin that `sidecar config` and the API show for a setting that uses a user directory.
pub const NON_ROOT_DEFAULT_LABEL: &str = "default without root";

/// The per-user directories that a non-root agent uses instead of the system-wide defaults. `None`
/// keeps the default.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct UserDirectories {
    /// The state directory, in place of the default of `SIDECAR_STATE_DIR`.
    pub state: Option<PathBuf>,
    /// HAProxy's runtime directory, in place of the default of `SIDECAR_HAPROXY_DIR`.
    pub haproxy: Option<PathBuf>,
    /// One warning for each directory that was rejected.
    pub warnings: Vec<String>,
}

/// Candidate paths for a non-root agent's state and HAProxy directories, in order of preference.
#[derive(Debug, Default, PartialEq, Eq)]
struct CandidateDirectories {
    state: Vec<PathBuf>,
    haproxy: Vec<PathBuf>,
}

/// What a state directory contains, as far as this process can read it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum StateDirectoryContents {
    /// There is no state, or it belongs to another user's agent and its secrets are unreadable.
    Nothing,
    /// The directory has readable state, but no join line or gossip keys.
    WithoutKeys,
    /// The directory has a readable join line or gossip keys.
    Keys,
}

impl UserDirectories {
    /// Returns the per-user directories that an agent started by this process would use, without
    /// creating them. The `config` callback returns that agent's configuration, or `None` if the
    /// configuration is invalid.
    pub(super) fn find(
        is_root: bool,
        config: impl FnOnce() -> Option<Config>,
        environment: &BTreeMap<String, String>,
    ) -> Self {
        // Root never uses per-user directories, because under `sudo` the environment may still
        // point to the calling user's.
        if is_root {
            return Self::default();
        }
        let Some(config) = config() else {
            return Self::default();
        };
        let CandidateDirectories {
            mut state,
            mut haproxy,
        } = CandidateDirectories::from_config(&config, environment);
        let default = Path::new(STATE_DIR.variable.default);
        state.retain(|own| {
            private_directory::is_unwritable(default)
                && StateDirectoryContents::inspect(default)
                    .prefers_user_directory(StateDirectoryContents::inspect(own))
        });
        haproxy.retain(|_| private_directory::is_unwritable(&config.haproxy.dir));
        let mut found = Self::default();
        found.state = found.first_usable_directory(STATE_DIR.name(), state);
        found.haproxy = found.first_usable_directory(HAPROXY_DIR.name(), haproxy);
        found
    }

    /// Returns the first of the `candidates` that can be used as a private directory, and records a
    /// warning for each one that is rejected. A missing or unwritable home directory causes no
    /// warning, because that is normal for services and containers.
    fn first_usable_directory(
        &mut self,
        variable: &str,
        candidates: Vec<PathBuf>,
    ) -> Option<PathBuf> {
        candidates.into_iter().find(|path| {
            let existing = private_directory::exists(path);
            if let Err(error) = &existing {
                self.warnings
                    .push(unusable_directory_warning(variable, path, error));
            }
            existing.is_ok() && private_directory::is_writable_with_trusted_parent(path)
        })
    }

    /// Creates the directories, and locks them until the returned files are dropped. Also returns a
    /// copy of `self` in which each directory that could not be created or locked is replaced by a
    /// warning.
    pub fn create_and_lock(&self) -> (Self, Vec<File>) {
        let (mut locked, mut locks) = (self.clone(), Vec::new());
        for (variable, directory) in [
            (STATE_DIR.name(), &mut locked.state),
            (HAPROXY_DIR.name(), &mut locked.haproxy),
        ] {
            let Some(path) = directory else { continue };
            match private_directory::lock(path) {
                Ok(lock) => locks.push(lock),
                Err(error) => {
                    locked
                        .warnings
                        .push(unusable_directory_warning(variable, path, &error));
                    *directory = None;
                }
            }
        }
        (locked, locks)
    }

    /// Returns whether a CLI command may store gossip keys in the user's state directory while no
    /// agent is running.
    ///
    /// That is allowed if the user's directory already has keys, or if no system-wide state
    /// directory exists. In all other cases the command is probably meant for root's agent, and
    /// storing a new key for the user would create a second cluster.
    pub fn may_store_gossip_keys(&self) -> bool {
        let has_keys =
            |path: &PathBuf| StateDirectoryContents::inspect(path) == StateDirectoryContents::Keys;
        self.state.as_ref().is_some_and(has_keys) || !Path::new(STATE_DIR.variable.default).exists()
    }
}

impl CandidateDirectories {
    fn from_config(config: &Config, environment: &BTreeMap<String, String>) -> Self {
        let mut candidates = Self::default();
        let (port, state_home) = (config.gossip_bind.port(), user_state_directory(environment));
        if config.is_setting_unset(STATE_DIR.name()) {
            let name = format!("agent-{port}");
            candidates
                .state
                .extend(state_home.iter().map(|base| base.join(&name)));
        }
        let uses_haproxy_dir =
            config.proxy == DataPlaneKind::Haproxy && config.haproxy.mode == HaproxyMode::Runtime;
        if uses_haproxy_dir && config.is_setting_unset(HAPROXY_DIR.name()) {
            // Only systemd login sessions have a runtime directory.
            let runtime =
                base_directory(environment, "XDG_RUNTIME_DIR").map(|base| base.join("sidecar"));
            let (bases, name) = (runtime.iter().chain(&state_home), format!("haproxy-{port}"));
            candidates
                .haproxy
                .extend(bases.map(|base| base.join(&name)));
        }
        candidates
    }
}

impl StateDirectoryContents {
    fn inspect(directory: &Path) -> Self {
        let is_readable = |path: &PathBuf| File::open(path).is_ok();
        if [JOIN_LINE_FILE_NAME, GOSSIP_KEYS_FILE_NAME]
            .iter()
            .any(|name| is_readable(&directory.join(name)))
        {
            return Self::Keys;
        }
        let entries = fs::read_dir(directory).into_iter().flatten().flatten();
        let mut files = Vec::from_iter(entries.map(|entry| entry.path()));
        files.retain(|path| {
            path.extension()
                .is_some_and(|extension| extension == "json")
        });
        if !files.is_empty() && files.iter().all(is_readable) {
            return Self::WithoutKeys;
        }
        Self::Nothing
    }

    /// Returns whether to use the user's state directory instead of the unwritable system-wide one.
    /// `self` describes the contents of the system-wide directory, and `own` those of the user's.
    fn prefers_user_directory(self, own: Self) -> bool {
        match self {
            Self::Nothing => true,
            // The system-wide directory has no gossip keys, so use the user's directory if that has
            // some. Running the agent once as root leaves state without keys in the system-wide
            // directory, and that must not take the user's agent out of its cluster.
            Self::WithoutKeys => own == Self::Keys,
            Self::Keys => false,
        }
    }
}

impl Config {
    /// Replaces the default state and HAProxy directories with the user's. Directories that were
    /// configured explicitly are kept.
    pub(super) fn with_directories(mut self, directories: &UserDirectories) -> Self {
        if let Some(path) =
            self.override_default_directory(STATE_DIR.name(), directories.state.as_deref())
        {
            self.state_dir = Some(path);
        }
        let haproxy = directories.haproxy.as_deref();
        if let Some(path) = self.override_default_directory(HAPROXY_DIR.name(), haproxy) {
            self.haproxy.dir = path;
        }
        self.warnings.extend_from_slice(&directories.warnings);
        self.user_directories = directories.clone();
        self
    }

    fn override_default_directory(&mut self, name: &str, path: Option<&Path>) -> Option<PathBuf> {
        let path = path.filter(|_| self.is_setting_unset(name))?;
        let setting = self
            .settings
            .iter_mut()
            .find(|setting| setting.name == name)?;
        (setting.value, setting.origin) = (path.display().to_string(), ValueOrigin::UserDirectory);
        Some(path.to_owned())
    }

    fn is_setting_unset(&self, name: &str) -> bool {
        self.setting(name)
            .is_some_and(|setting| setting.origin == ValueOrigin::Default)
    }

    /// Returns the loopback address to use instead of `bind_ip`, if this host cannot provide
    /// `bind_ip` and the agent is allowed to fall back to loopback. Returns `None` if the agent
    /// should keep `bind_ip`.
    pub fn fallback_loopback_bind_ip(&self, bind_ip: IpAddr) -> Option<IpAddr> {
        (self.allows_loopback_fallback() && !bind_address::is_present_or_addable(bind_ip))
            .then(|| bind_address::loopback_of_same_family(bind_ip))
    }

    /// Whether the agent may serve the service ports on loopback if it cannot use the bind address.
    /// This is allowed only if the agent uses a non-root user's state directory and the bind
    /// address is the default. Such an agent serves just that user's programs, whereas a
    /// system-wide agent must also serve containers.
    fn allows_loopback_fallback(&self) -> bool {
        self.user_directories.state.is_some() && self.is_setting_unset(BIND_IP.name())
    }
}

/// Returns sidecar's directory below the user's XDG state directory.
pub fn user_state_directory(environment: &BTreeMap<String, String>) -> Option<PathBuf> {
    let in_home = || Some(base_directory(environment, "HOME")?.join(".local/state"));
    Some(
        base_directory(environment, "XDG_STATE_HOME")
            .or_else(in_home)?
            .join("sidecar"),
    )
}

/// Returns the directory that the environment variable `name` holds. A relative path is ignored, as
/// the XDG specification demands. A path that would be invalid as a setting's value is ignored too,
/// because it is later passed to commands as a setting.
fn base_directory(environment: &BTreeMap<String, String>, name: &str) -> Option<PathBuf> {
    let path = environment.get(name)?;
    let is_valid =
        path.starts_with('/') && ConfigError::for_invalid_character(name, path).is_none();
    is_valid.then(|| path.into())
}

fn unusable_directory_warning(variable: &str, path: &Path, error: &DirectoryError) -> String {
    let path = path.to_string_lossy();
    let remedy = match error {
        DirectoryError::Mode(_) => format!("run `chmod 700 {}`", shell_quote(&path)),
        _ => format!("set {variable} to another directory"),
    };
    format!("{path} is not used as {variable}: {error}; {remedy}, and restart the agent")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{config_from_variables, environment_map};

    const HOME: (&str, &str) = ("HOME", "/home/ana");
    const HAPROXY: (&str, &str) = ("SIDECAR_PROXY", "haproxy");

    fn candidates(variables: &[(&str, &str)]) -> Vec<String> {
        let found = CandidateDirectories::from_config(
            &config_from_variables(variables),
            &environment_map(variables),
        );
        let paths = found.state.iter().chain(&found.haproxy);
        paths.map(|path| path.display().to_string()).collect()
    }

    #[test]
    fn directories_follow_the_xdg_variables_and_the_gossip_port() {
        let in_home = ["/home/ana/.local/state/sidecar/agent-7946"];
        assert_eq!(candidates(&[HOME]), in_home);
        assert_eq!(candidates(&[HOME, ("XDG_STATE_HOME", "relative")]), in_home);
        let all = [
            HOME,
            HAPROXY,
            ("XDG_STATE_HOME", "/state"),
            ("XDG_RUNTIME_DIR", "/run/user/1000"),
            ("SIDECAR_BIND_PORT", "7950"),
        ];
        let expected = [
            "/state/sidecar/agent-7950",
            "/run/user/1000/sidecar/haproxy-7950",
            "/state/sidecar/haproxy-7950",
        ];
        assert_eq!(candidates(&all), expected);
    }

    #[test]
    fn root_and_set_variables_get_no_user_directory() {
        let unread = || panic!("root needs no settings for this");
        let of_root = UserDirectories::find(true, unread, &environment_map(&[HOME, HAPROXY]));
        assert_eq!(of_root, UserDirectories::default());
        let no_state = ("SIDECAR_STATE_DIR", "");
        for variables in [
            &[HAPROXY][..],
            &[("HOME", "")],
            &[("HOME", "/home/\u{fffd}")],
            &[HOME, ("SIDECAR_STATE_DIR", "/var/lib/sidecar")],
            &[
                HOME,
                no_state,
                HAPROXY,
                ("SIDECAR_HAPROXY_DIR", "/run/sidecar"),
            ],
            &[HOME, no_state, HAPROXY, ("SIDECAR_HAPROXY_MODE", "classic")],
        ] {
            assert_eq!(candidates(variables), [""; 0], "{variables:?}");
        }
    }

    #[test]
    fn default_with_readable_state_stays_in_use() {
        use StateDirectoryContents::{Keys, Nothing, WithoutKeys};
        for (default, own, yields) in [
            (Nothing, Nothing, true),
            (WithoutKeys, Nothing, false),
            (WithoutKeys, WithoutKeys, false),
            (WithoutKeys, Keys, true),
            (Keys, Keys, false),
        ] {
            assert_eq!(
                default.prefers_user_directory(own),
                yields,
                "{default:?} {own:?}"
            );
        }
    }

    #[test]
    fn user_directory_replaces_only_a_default() {
        let directories = UserDirectories {
            state: Some("/own/state".into()),
            haproxy: Some("/own/haproxy".into()),
            warnings: Vec::new(),
        };
        let set = config_from_variables(&[("SIDECAR_HAPROXY_DIR", "/set")])
            .with_directories(&directories);
        assert_eq!(set.state_dir, directories.state);
        assert_eq!(set.haproxy.dir, Path::new("/set"));
        let printed = "  * SIDECAR_STATE_DIR: /own/state (default without root)";
        assert!(set.settings_listing_lines().contains(&printed.to_owned()));
        assert_eq!(set.non_default_assignments(), "SIDECAR_HAPROXY_DIR=/set");
    }

    #[test]
    fn loopback_is_accepted_only_for_a_users_agent_without_a_bind_address() {
        let directories = UserDirectories {
            state: Some("/own/state".into()),
            ..UserDirectories::default()
        };
        assert!(
            config_from_variables(&[])
                .with_directories(&directories)
                .allows_loopback_fallback()
        );
        assert!(!config_from_variables(&[]).allows_loopback_fallback());
        let chosen = config_from_variables(&[("SIDECAR_BIND_IP", "192.168.168.168")]);
        assert!(
            !chosen
                .with_directories(&directories)
                .allows_loopback_fallback()
        );
    }
}
