//! The agent as the Linux packages install it: the systemd service `sidecar`. Its settings are in
//! an environment file, so the user's shell does not have them.
//!
//! The same host may also run an agent by hand or in a container. So each command first determines
//! whether the service is the agent that the user means; see [`SystemdAgentRelevance`].

mod unit;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    path::Path,
};

use config::{
    AgentFlags, Config, ConfigError,
    service::{RESTART_AGENT_COMMAND, SETTINGS_FILE_CHECK_NAME, SystemdServiceSettings},
};
use net::api_beacon;
use problem::{DiagnosticStep, Problem};

use self::unit::{SystemdUnit, UnitState};

/// The agent's environment file, at the path that the package and its unit use.
pub(crate) const SETTINGS_FILE: &str = "/etc/default/sidecar";
const SETTINGS_FILE_BYTES_MAX: u64 = 1 << 20;

/// Whether the systemd service is the agent that the user's command refers to, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SystemdAgentRelevance {
    /// The running agent is the one that the systemd service started.
    Running,
    /// No agent is running, and the shell has no agent settings, so the user means the systemd
    /// service.
    NextToStart,
    /// No agent is running, but the shell has agent settings. The user is presumably about to start
    /// an agent by hand.
    ManualAgentPlanned,
    /// An agent other than the service is running.
    OtherAgentRunning,
}

/// The systemd service `sidecar` and its settings.
#[derive(Debug)]
pub(crate) struct SystemdService {
    pub(crate) relevance: SystemdAgentRelevance,
    /// Whether commands use the systemd service's settings, because the user's shell sets none.
    uses_service_settings: bool,
    is_failing: bool,
    /// The service's settings, or the problem if one of its files cannot be read.
    pub(crate) settings: Result<SystemdServiceSettings, Problem>,
    /// A warning, present if the settings have changed since the agent started and need a restart
    /// to take effect.
    restart_warning: Option<Problem>,
}

impl SystemdService {
    /// Inspects the systemd service. Returns `None` if this host has no settings file, or if the
    /// unit reads no environment file. `has_answered` is true if an agent has already responded to
    /// this command.
    pub(crate) async fn inspect_if_installed(
        flags: &AgentFlags,
        has_answered: bool,
    ) -> Option<Self> {
        Path::new(SETTINGS_FILE).exists().then_some(())?;
        let unit = SystemdUnit::load().await;
        unit.files.first()?;
        let (agents, is_bare) = (
            api_beacon::published_api_addresses().len(),
            !flags.has_settings(),
        );
        let relevance = match unit.state {
            UnitState::Running if agents <= 1 || is_bare => SystemdAgentRelevance::Running,
            _ if has_answered || agents > 0 => SystemdAgentRelevance::OtherAgentRunning,
            UnitState::Stopped | UnitState::Failing if is_bare => {
                SystemdAgentRelevance::NextToStart
            }
            _ => SystemdAgentRelevance::ManualAgentPlanned,
        };
        let settings = read_service_settings(&unit);
        Some(Self {
            relevance,
            uses_service_settings: is_bare
                && matches!(
                    relevance,
                    SystemdAgentRelevance::Running | SystemdAgentRelevance::NextToStart
                ),
            is_failing: unit.state == UnitState::Failing,
            restart_warning: restart_needed_warning(&unit, settings.as_ref().ok())
                .filter(|_| relevance == SystemdAgentRelevance::Running),
            settings,
        })
    }

    /// Whether commands should use the systemd service's settings instead of the shell's
    /// environment.
    pub(crate) fn overrides_shell_settings(&self) -> bool {
        self.uses_service_settings
    }

    /// Returns the configuration of the systemd service. If its settings file cannot be read, fails
    /// with an empty list of errors.
    pub(crate) fn resolve_config(&self) -> Result<Config, Vec<ConfigError>> {
        match &self.settings {
            Ok(settings) => {
                settings.resolve_config(&sys::hostname(), &keys::store::join_line_file::read)
            }
            Err(_) => Err(Vec::new()),
        }
    }

    /// Returns the findings about the systemd service and its settings. `command` is the current
    /// subcommand, which a suggested fix may repeat with `sudo`.
    pub(crate) fn unit_and_settings_findings(&self, command: &str) -> Vec<DiagnosticStep> {
        let errors = self.resolve_config().err().unwrap_or_default();
        let mut problems = match &self.settings {
            Ok(settings) => settings.problems(&errors),
            Err(unreadable) => vec![
                unreadable
                    .clone()
                    .with_remedy("run the command as root")
                    .with_command(format!("sudo sidecar {command}")),
            ],
        };
        if matches!(
            self.relevance,
            SystemdAgentRelevance::ManualAgentPlanned | SystemdAgentRelevance::OtherAgentRunning
        ) {
            if !self.is_failing {
                return Vec::from_iter(self.unapplied_settings_note());
            }
            problems = problems.into_iter().map(Problem::into_warning).collect();
        }
        if self.is_failing && errors.is_empty() {
            let failing = Problem::warning("service", "sidecar.service failed")
                .with_remedy("check its log")
                .with_command("sudo journalctl --unit sidecar --lines 20 --no-pager");
            problems.push(failing);
        }
        // Do not suggest a restart if the settings are invalid. The running agent would stop, and
        // the new one would fail to start.
        problems.extend(self.restart_warning.clone().filter(|_| errors.is_empty()));
        if problems.is_empty() {
            return vec![DiagnosticStep::ok(
                SETTINGS_FILE_CHECK_NAME,
                format!("the service has valid settings in {SETTINGS_FILE}"),
            )];
        }
        let note = self.unapplied_settings_note().into_iter();
        note.chain(problems.into_iter().map(DiagnosticStep::from))
            .collect()
    }

    /// Returns the findings about the systemd service for `doctor`. If the settings file is
    /// unreadable, that is not reported as a failure, because the package lets only root read it.
    pub(crate) fn doctor_findings(&self) -> Vec<DiagnosticStep> {
        let unreadable = self
            .settings
            .as_ref()
            .err()
            .filter(|_| !rustix::process::geteuid().is_root());
        let excused = |finding: DiagnosticStep| match unreadable {
            Some(problem) if problem.what == finding.what => finding.into_passed(),
            _ => finding,
        };
        self.unit_and_settings_findings("doctor")
            .into_iter()
            .map(excused)
            .collect()
    }

    /// Returns a note that the settings file applies only to the systemd service. The note is for a
    /// user who runs an agent outside that service, or is about to start one by hand. There is no
    /// note if the file sets nothing.
    fn unapplied_settings_note(&self) -> Option<DiagnosticStep> {
        let whose = match self.relevance {
            SystemdAgentRelevance::Running | SystemdAgentRelevance::NextToStart => return None,
            SystemdAgentRelevance::ManualAgentPlanned => "an agent that is started from this shell",
            SystemdAgentRelevance::OtherAgentRunning => "the running agent",
        };
        let has_lines = self
            .settings
            .as_ref()
            .map_or(true, SystemdServiceSettings::has_assignment_lines);
        let text = format!("{SETTINGS_FILE} applies only to sidecar.service, not to {whose}");
        has_lines.then(|| DiagnosticStep::ok(SETTINGS_FILE_CHECK_NAME, text))
    }
}

fn read_service_settings(unit: &SystemdUnit) -> Result<SystemdServiceSettings, Problem> {
    let mut settings = SystemdServiceSettings::from_unit_variables(unit.variables.clone());
    for path in &unit.files {
        let mut content = Vec::new();
        let file = File::open(path);
        match file.and_then(|file| file.take(SETTINGS_FILE_BYTES_MAX).read_to_end(&mut content)) {
            Ok(_) => settings.add_environment_file(path, &content),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => {
                let what =
                    format!("cannot read {path}, so the settings of the service are not checked");
                return Err(Problem::warning(SETTINGS_FILE_CHECK_NAME, what).with_cause(error));
            }
        }
    }
    Ok(settings)
}

/// Returns a warning if the service's files differ from the settings of the running agent.
fn restart_needed_warning(
    unit: &SystemdUnit,
    settings: Option<&SystemdServiceSettings>,
) -> Option<Problem> {
    let modified = unit
        .files
        .iter()
        .filter_map(|path| fs::metadata(path).ok()?.modified().ok());
    let is_modified = unit.started.is_some() && modified.max() > unit.started;
    let cause = match settings.zip(unit.running_agent_environment()) {
        Some((settings, running)) => {
            let changes = settings.changed_settings(&running, is_modified);
            changes.first()?;
            format!(
                "the running agent has not loaded the changes to {}",
                changes.join(", ")
            )
        }
        None if is_modified => format!(
            "{} was modified after the agent started",
            unit.files.join(" or ")
        ),
        None => return None,
    };
    let problem = Problem::warning(
        SETTINGS_FILE_CHECK_NAME,
        "sidecar.service was not restarted after its settings changed",
    );
    Some(
        problem
            .with_cause(cause)
            .with_command(RESTART_AGENT_COMMAND),
    )
}
