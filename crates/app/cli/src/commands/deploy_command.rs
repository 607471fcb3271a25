//! The commands that deploy Compose projects. They have their own entry point, so that the minimal
//! build can leave them out.

use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
#[cfg(target_os = "linux")]
use multi_host::session;
use problem::{CommandExitCode, Error};

#[cfg(target_os = "linux")]
use super::compose;
#[cfg(target_os = "linux")]
use super::deploy;
#[cfg(target_os = "linux")]
use super::local_host::STDERR_CONSOLE;
use super::up;
#[cfg(target_os = "linux")]
use crate::api_client::address::ConnectionFlags;
use crate::terminal::Output;

/// Commands for Compose projects.
#[derive(Debug, Subcommand)]
pub enum DeployCommand {
    /// Deploy a Compose project to all hosts in sidecar.yaml.
    Up(Box<up::Options>),
    /// Remove the project from all hosts in sidecar.yaml.
    Down(up::down::Options),
    /// Show the containers on all hosts in sidecar.yaml.
    Ps(up::containers::PsOptions),
    /// Show the logs of services on all hosts in sidecar.yaml.
    Logs(up::containers::LogsOptions),
    /// Run a command in a service's container, over SSH.
    Exec(up::containers::ExecOptions),
    /// Answer `sidecar up`, which runs this on each host.
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    Session { opening: String },
    /// Run a part of a deploy for such a session.
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    DeployPart(deploy::RemoteDeployStageOptions),
    /// Write a Compose override to run some services on this host.
    #[cfg(target_os = "linux")]
    Compose(Box<compose::Options>),
    /// Deploy a Compose project on this host without downtime.
    #[cfg(target_os = "linux")]
    Deploy(Box<deploy::Options>),
}

impl DeployCommand {
    /// Runs the command to completion.
    ///
    /// # Errors
    /// If the command fails.
    pub fn run<'a>(
        &'a self,
        output: &'a mut Output,
    ) -> LocalBoxFuture<'a, Result<CommandExitCode, Error>> {
        // Boxed, so that the calling crate does not compile the commands' futures a second time.
        Box::pin(async move {
            match self {
                #[cfg(target_os = "linux")]
                Self::Compose(options) => compose::run(options, output).await,
                #[cfg(target_os = "linux")]
                Self::Deploy(options) => deploy::run(options, output).await,
                Self::Up(options) => up::run(options, output),
                Self::Down(options) => up::down::run(options, output),
                Self::Ps(options) => up::containers::ps(options, output),
                Self::Logs(options) => up::containers::logs(options),
                Self::Exec(options) => up::containers::exec(options),
                #[cfg(target_os = "linux")]
                Self::Session { opening } => {
                    session::run(opening, ConnectionFlags::default(), STDERR_CONSOLE).await
                }
                #[cfg(target_os = "linux")]
                Self::DeployPart(options) => deploy::run_remote_deploy_stage(options).await,
            }
        })
    }
}
