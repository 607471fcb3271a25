//! The flags of `sidecar up` and related commands, and the `sidecar.yaml` that they select.

use std::{env, path::PathBuf};

use clap::Args;
use compose::{files::git, options::DeployOptions};
use multi_host::{
    messages::SessionOptions,
    plan::UpOptions,
    project::{Checkout, ComposeReferences, SidecarYamlSettings},
    run::hosts::{Hosts, Reporter},
    transport::ssh,
};
use problem::{Error, shell_quote};

use crate::commands::{rollout_flags::DeployRolloutFlags, workstation::find_sidecar_yaml};
use crate::terminal::finding;

/// The hosts of a project.
#[derive(Debug, Args)]
pub(super) struct HostSelectionFlags {
    /// File with the hosts; default: sidecar.yaml in this directory or a parent.
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Skip these hosts, such as one that is down.
    #[arg(long, value_name = "HOST,…", value_delimiter = ',')]
    pub(super) skip: Vec<String>,
}

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Deploy only these services, and remove nothing; default: all.
    #[arg(value_name = "SERVICE", conflicts_with_all = ["move_data", "remove_orphans"])]
    pub(super) services: Vec<String>,
    #[command(flatten)]
    pub(super) target: HostSelectionFlags,
    /// Copy the data of a service that moves to another host; the service stops during the copy.
    #[arg(long)]
    move_data: bool,
    /// Replace env files and secrets that were uploaded from another checkout.
    #[arg(long)]
    pub(super) replace_secrets: bool,
    /// Continue even if data may be split or left behind; with --move-data, the data checks still
    /// apply.
    #[arg(long)]
    force: bool,
    /// Replace outdated stand-in containers after an upgrade; this closes their open connections.
    #[arg(long)]
    renew_stand_ins: bool,
    #[command(flatten)]
    pub(super) rollout: DeployRolloutFlags,
}

impl HostSelectionFlags {
    fn config_path(&self) -> Option<PathBuf> {
        self.config
            .clone()
            .or_else(|| find_sidecar_yaml(&env::current_dir().ok()?))
    }

    pub(super) fn load_checkout(&self) -> Result<Checkout, Error> {
        let file = self.config_path().ok_or_else(|| {
            Error::msg(
                "there is no sidecar.yaml; pass its path with --config, or run `sidecar up` next \
                 to the Compose file to print a template",
            )
        })?;
        Ok(Checkout::open(&file)?)
    }

    /// Opens an SSH session to each host. The callback `line` prints each line of output from the
    /// hosts.
    pub(super) fn open_ssh_sessions(
        &self,
        checkout: &Checkout,
        session_options: &SessionOptions,
        line: ssh::LinePrinter,
    ) -> Result<Hosts, Error> {
        let reporter = Reporter {
            line,
            problem: finding::print_problem_to_stderr,
            is_live: session_options.has_terminal,
        };
        Hosts::open(checkout, &self.skip, reporter, |hosts| {
            ssh::open_sessions(hosts, session_options, line)
        })
    }

    /// Returns a template for `sidecar.yaml` if the current directory has a Compose file but no
    /// `sidecar.yaml`.
    pub(super) fn sidecar_yaml_template(&self) -> Option<String> {
        let directory = env::current_dir()
            .ok()
            .filter(|_| self.config_path().is_none())?;
        let ComposeReferences { name, services, .. } =
            ComposeReferences::find(&directory, &SidecarYamlSettings::default(), &|_| false)
                .ok()?;
        let services = crate::terminal::text::printable_message(&services.join(", "));
        Some(format!(
            "name: {name}\nhosts:  # SSH destinations, such as deploy@203.0.113.7\n  web-01: [{services}]\n"
        ))
    }
}

impl Options {
    /// Returns the `sidecar up` command with which the user can deploy another version of the same
    /// services. Flags that override a safety check are left out.
    fn redeploy_command(&self) -> String {
        let mut args = vec!["sidecar".to_owned(), "up".to_owned()];
        if let Some(file) = &self.target.config {
            args.extend(["--config".to_owned(), file.display().to_string()]);
        }
        let release = self.rollout.to_deploy_options();
        args.extend(release.no_build.then(|| "--no-build".to_owned()));
        args.extend(release.no_jobs.then(|| "--no-jobs".to_owned()));
        if !self.target.skip.is_empty() {
            args.extend(["--skip".to_owned(), self.target.skip.join(",")]);
        }
        Vec::from_iter(
            args.iter()
                .chain(&self.services)
                .map(|arg| shell_quote(arg)),
        )
        .join(" ")
    }

    pub(super) fn to_up_options(&self, checkout: &Checkout) -> UpOptions {
        UpOptions {
            services: self.services.clone(),
            skip: self.target.skip.clone(),
            replace_secrets: self.replace_secrets,
            commit: git::current_commit(&checkout.root),
            command: self.redeploy_command(),
            deploy: DeployOptions {
                force: self.force,
                move_data: self.move_data,
                renew_stand_ins: self.renew_stand_ins,
                profiles: checkout.settings.profiles.clone(),
                ..self.rollout.to_deploy_options()
            },
        }
    }
}
