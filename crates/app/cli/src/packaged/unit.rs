//! What systemd knows about the service `sidecar`.

use std::{
    collections::BTreeMap,
    fs,
    time::{Duration, SystemTime},
};

use sys::subprocess::{
    program_output::{output_with_timeout, piped_command},
    shell_words,
};

use super::SETTINGS_FILE;

const SYSTEMCTL_TIMEOUT: Duration = Duration::from_secs(3);
/// Symlink that systemd creates when the service starts, and removes when it stops. Every user can
/// see it.
const INVOCATION_SYMLINK: &str = "/run/systemd/units/invocation:sidecar.service";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitState {
    /// The package was removed but left its settings file, or the unit is masked.
    Absent,
    Stopped,
    Running,
    /// The agent has exited with an error.
    Failing,
}

/// The state of `sidecar.service`. Does not implement `Debug`, as its variables may be secrets.
pub(super) struct SystemdUnit {
    pub(super) state: UnitState,
    pub(super) variables: BTreeMap<String, String>,
    /// The unit's environment files, in order.
    pub(super) files: Vec<String>,
    pub(super) started: Option<SystemTime>,
    process: Option<u32>,
}

impl SystemdUnit {
    /// Queries systemd for the unit's state. If that fails, as for a user without D-Bus, assumes
    /// that the unit is as the package installed it.
    pub(super) async fn load() -> Self {
        let link = fs::symlink_metadata(INVOCATION_SYMLINK);
        let started = link.and_then(|link| link.modified()).ok();
        Self::from_properties(&query_unit_properties().await.unwrap_or_default(), started)
    }

    fn from_properties(properties: &str, started: Option<SystemTime>) -> Self {
        let properties = Vec::from_iter(properties.lines().filter_map(|line| line.split_once('=')));
        let all = |wanted| {
            properties
                .iter()
                .filter(move |(name, _)| *name == wanted)
                .map(|(_, value)| *value)
        };
        let one = |wanted| all(wanted).next().unwrap_or_default();
        let is_loaded = one("LoadState") == "loaded";
        let state = match (one("LoadState"), one("ActiveState")) {
            ("", _) if started.is_some() => UnitState::Running,
            (_, "activating") if one("SubState") == "start" && one("NRestarts") == "0" => {
                UnitState::Running
            }
            (_, "active" | "reloading") => UnitState::Running,
            ("not-found" | "masked", _) => UnitState::Absent,
            (_, "activating" | "failed") => UnitState::Failing,
            _ => UnitState::Stopped,
        };
        let files = all("EnvironmentFiles").filter_map(|file| Some(file.rsplit_once(" (")?.0));
        let variables = shell_words::split(one("Environment")).unwrap_or_default();
        Self {
            state,
            variables: parse_assignments(variables.iter().map(String::as_str)),
            files: match is_loaded {
                true => files.map(str::to_owned).collect(),
                false => vec![SETTINGS_FILE.to_owned()],
            },
            started,
            process: one("MainPID").parse().ok().filter(|process| *process != 0),
        }
    }

    /// Returns the variables with which the running agent was started; `None` if this user may not
    /// read them.
    pub(super) fn running_agent_environment(&self) -> Option<BTreeMap<String, String>> {
        let content = fs::read(format!("/proc/{}/environ", self.process?)).ok()?;
        Some(parse_assignments(
            String::from_utf8_lossy(&content).split('\0'),
        ))
    }
}

async fn query_unit_properties() -> Option<String> {
    let names =
        "--property=LoadState,ActiveState,SubState,NRestarts,MainPID,Environment,EnvironmentFiles";
    let mut command = piped_command(&["systemctl", "show", "sidecar.service", names]);
    let outcome = output_with_timeout(&mut command, &[], SYSTEMCTL_TIMEOUT).await;
    let output = outcome.ok()?.ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

fn parse_assignments<'a>(texts: impl Iterator<Item = &'a str>) -> BTreeMap<String, String> {
    let pairs = texts.filter_map(|text| text.split_once('='));
    pairs
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_variables_and_files_are_those_of_systemd() {
        let properties = "MainPID=0\nNRestarts=3\nEnvironment=A=1 \"B=two words\"\nEnvironmentFiles=/a (ignore_errors=yes)\n\
            EnvironmentFiles=/b c (ignore_errors=no)\nLoadState=loaded\nActiveState=activating\nSubState=start\n";
        let unit = SystemdUnit::from_properties(properties, None);
        assert_eq!((unit.state, unit.process), (UnitState::Failing, None));
        assert_eq!(unit.files, ["/a", "/b c"]);
        assert_eq!(unit.variables["B"], "two words");
        let removed =
            SystemdUnit::from_properties("LoadState=not-found\nActiveState=inactive", None);
        assert_eq!(removed.state, UnitState::Absent);
        let unasked = SystemdUnit::from_properties("", Some(SystemTime::UNIX_EPOCH));
        assert_eq!(
            (unasked.state, &*unasked.files[0]),
            (UnitState::Running, SETTINGS_FILE)
        );
    }
}
