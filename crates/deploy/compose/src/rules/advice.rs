//! Wording of the fixes that depend on the command that the user typed.
//!
//! A host runs the same checks for every command. But `sidecar compose` and `deploy` take services
//! as arguments and settings as labels, while `sidecar up` reads both from `sidecar.yaml`, and has
//! other flags.

use crate::options::DeployStage;

/// Selects the wording of suggested fixes, by the command that the user ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FixAdviceWording {
    /// `sidecar compose` or `sidecar deploy`, typed on the host.
    Deploy,
    Up,
    /// `sidecar up --move-data`, where `--force` does not override data checks.
    Move,
    /// `sidecar up SERVICE`, which rejects `--move-data` and `--remove-orphans`.
    PartialUp,
}

impl FixAdviceWording {
    pub fn for_stage(stage: Option<&DeployStage>) -> Self {
        stage.map_or(Self::Deploy, |stage| {
            Self::for_up_command(&stage.subjects, stage.has_move_flag)
        })
    }

    pub fn for_up_command(services: &[String], moves_data: bool) -> Self {
        if moves_data {
            Self::Move
        } else if services.is_empty() {
            Self::Up
        } else {
            Self::PartialUp
        }
    }

    /// The flag that overrides a data check.
    pub fn force_flag(self) -> &'static str {
        match self {
            Self::Move => "--force instead of --move-data",
            Self::Deploy | Self::Up | Self::PartialUp => "--force",
        }
    }

    /// Returns advice on how to make `host` run `service`.
    pub fn how_to_add_service(self, service: &str, host: &str) -> String {
        self.for_command(
            format!("add {service} to the arguments of this command on {host}"),
            format!("list {service} under {host} in sidecar.yaml"),
        )
    }

    /// Returns advice on how to stop running `service` on `host`, because its data is on `home`.
    /// `sidecar up` refuses a service that is listed under no host. Its entries are SSH
    /// destinations, which may differ from the names that a host knows.
    pub fn how_to_remove_service(self, service: &str, host: &str, home: &str) -> String {
        self.for_command(
            format!("leave {service} out of the arguments of this command"),
            format!(
                "list {service}, and any service that mounts its data, under the entry for {home} \
                 instead of {host} in sidecar.yaml"
            ),
        )
    }

    /// Returns advice on how to pass a flag that applies to the whole project.
    pub fn how_to_pass_project_flag(self, flag: &str) -> String {
        match self {
            Self::Deploy | Self::Up | Self::Move => format!("add {flag}"),
            Self::PartialUp => format!("add {flag} and pass no service names"),
        }
    }

    /// Returns advice on how to move a service's data from a host that takes no part in this
    /// deploy.
    pub fn how_to_move_data(self, service: &str, from: &str, to: &str) -> String {
        self.for_command(
            format!(
                "to move the data, stop {service} on {from} and copy all its volumes, even empty \
                 ones, to {to}"
            ),
            format!(
                "to move the data, list {from} in sidecar.yaml (as `{from}: []` if it should run \
                 nothing) and {}",
                self.how_to_pass_project_flag("--move-data")
            ),
        )
    }

    /// Returns advice on how to mark a service's data as disposable.
    pub fn how_to_mark_disposable(self, service: &str) -> String {
        self.for_command(
            format!("give {service} the label SidecarData=false"),
            format!("set `{service}: {{data: false}}` under `services` in sidecar.yaml"),
        )
    }

    /// Like [`FixAdviceWording::how_to_mark_disposable`], for all services that share a mount.
    pub fn how_to_mark_sharers_disposable(self) -> &'static str {
        self.for_command(
            "give each service the label SidecarData=false",
            "set `data: false` for each under `services` in sidecar.yaml",
        )
    }

    /// Returns advice on how to resolve a conflict with another project of the same name.
    pub fn how_to_rename_project(self) -> String {
        let rename = self.for_command("COMPOSE_PROJECT_NAME in .env", "`name` in sidecar.yaml");
        format!(
            "rename your project with {rename}; if both are the same project, use the same \
             Compose file on all hosts"
        )
    }

    /// Returns the label or setting that keeps published ports open during a deploy, for use in
    /// advice.
    pub fn ingress_setting_hint(self) -> &'static str {
        self.for_command(
            "the label SidecarIngress=true",
            "`ingress: true` in sidecar.yaml",
        )
    }

    /// Returns the advice to let containers call some services directly, without a stand-in.
    pub fn how_to_call_directly(self) -> &'static str {
        self.for_command(
            "give each the label SidecarDirect=true",
            "set `direct: true` for each under `services` in sidecar.yaml",
        )
    }

    /// Returns the flag or setting that makes the proxy treat a service as HTTP, for use in advice.
    pub fn how_to_enable_http_mode(self, service: &str) -> String {
        self.for_command(
            format!("`--http {service}`"),
            "`http: true` in sidecar.yaml".to_owned(),
        )
    }

    fn for_command<T>(self, deploy: T, up: T) -> T {
        if self == Self::Deploy { deploy } else { up }
    }
}
