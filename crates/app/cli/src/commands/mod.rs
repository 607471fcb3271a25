//! The CLI commands: they read the API of a running agent and print tables or JSON.
//!
//! One file per command. Each fetches API responses (`api_client`), formats them in a pure function
//! and writes the text once (`terminal`).
//!
//! A new command needs a variant here, or in `deploy_command` if it deploys. The `sidecar` crate
//! lists its name in `help`, and also in `missing_commands` if it needs Linux. A new response needs
//! a type in `api::schema`, a path in `api::http::router` and a method in `api_client`.

mod completions;
#[cfg(target_os = "linux")]
mod compose;
mod config;
#[cfg(target_os = "linux")]
mod deploy;
mod deploy_command;
mod doctor;
mod drain;
mod explain;
mod history;
mod home;
mod keys;
#[cfg(target_os = "linux")]
mod local_host;
mod members;
mod preview;
mod projects;
mod public_api;
mod rollout_flags;
mod services;
mod services_file;
mod status;
mod step_log;
mod top;
mod traffic;
mod up;
mod wait;
mod watch;
mod workstation;

use ::config::AgentFlags;
use clap::Subcommand;
use futures_util::future::LocalBoxFuture;
pub use preview::preview_lines;
use problem::{CommandExitCode, Error, Problem};

use self::keys::{expel, invite, join, join_token};
pub use self::{
    config::print_config, deploy_command::DeployCommand, workstation::run_on_project_host_advice,
};
use crate::{connect, terminal::Output};

/// Commands for operators.
#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Show this host, the cluster, its projects and worst problems.
    Status(status::Options),
    /// Show the hosts of the cluster, their state and last contact.
    Members(members::Options),
    /// Show services with their health, or the instances of one.
    Services(services::Options),
    /// Show rate, errors and latency of services over all hosts.
    Top(top::Options),
    /// Show every change of an instance as it happens.
    Watch(watch::Options),
    /// Show or set the host that has a stateful service's data.
    Home(home::Options),
    /// Forward ports on localhost to the cluster's services.
    Connect(connect::Options),
    /// Take an instance or a whole host out of rotation.
    Drain(drain::DrainOptions),
    /// Put a drained instance or host back into rotation.
    Undrain(drain::Options),
    /// Wait until all hosts route to instances, or no longer do.
    Wait(wait::Options),
    /// Show the last 24 hours of a service or of the cluster.
    History(history::Options),
    /// Print the line to join a private cluster, or change its keys.
    JoinToken(join_token::Options),
    /// Print a temporary invitation for a new host or a guest.
    Invite(invite::Options),
    /// Join a cluster with an invitation from `sidecar invite`.
    Join(join::Options),
    /// Remove a host or guest permanently, and rotate the key.
    Expel(expel::Options),
    /// Explain why a service is or isn't routed; list its callers.
    Explain(explain::Options),
    /// Diagnose this host, with or without a running agent.
    Doctor(doctor::Options),
    /// Print or write the services' ports as lines of /etc/services.
    ServicesFile(services_file::Options),
    /// Print a shell completion script.
    Completions(completions::Options),
    /// Print the candidates for a word; completion scripts call it.
    #[command(hide = true)]
    Complete(completions::PartialCommandLine),
}

/// Runs a long-lived command until Ctrl-C.
async fn run_until_ctrl_c(
    task: impl Future<Output = Result<CommandExitCode, Error>>,
) -> Result<CommandExitCode, Error> {
    tokio::select! {
        outcome = task => outcome,
        interrupted = tokio::signal::ctrl_c() => match interrupted {
            Ok(()) => Ok(CommandExitCode::Ok),
            Err(error) => Err(Error::msg(format!("cannot install signal handlers: {error}"))),
        }
    }
}

/// Runs a command to completion. `root_command` returns the clap definition of the whole command
/// line.
///
/// `advice` supplies the advice to show if no agent is reachable. It is normally
/// [`run_on_project_host_advice`], and is a parameter so that the minimal build does not link the
/// parser of `sidecar.yaml`.
///
/// # Errors
///
/// If the command fails.
pub fn run<'a>(
    command: &'a ClientCommand,
    agent: &'a AgentFlags,
    root_command: fn() -> clap::Command,
    advice: fn() -> Option<Problem>,
    output: &'a mut Output,
) -> LocalBoxFuture<'a, Result<CommandExitCode, Error>> {
    // Boxed, so that the calling crate does not compile the commands' futures a second time.
    Box::pin(async move {
        let outcome = dispatch(command, agent, root_command, advice, output).await;
        outcome.map_err(|error| match error.exit {
            CommandExitCode::Unreachable => advice().map_or(error, |problem| {
                Error::new(CommandExitCode::Unreachable, problem)
            }),
            _ => error,
        })
    })
}

async fn dispatch(
    command: &ClientCommand,
    agent: &AgentFlags,
    root_command: fn() -> clap::Command,
    advice: fn() -> Option<Problem>,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    match command {
        ClientCommand::Status(options) => status::run(options, output).await,
        ClientCommand::Members(options) => members::run(options, output).await,
        ClientCommand::Services(options) => services::run(options, output).await,
        ClientCommand::Top(options) => top::run(options, output).await,
        ClientCommand::Watch(options) => watch::run(options, output).await,
        ClientCommand::Home(options) => home::run(options, output).await,
        ClientCommand::Connect(options) => connect::run(options, output).await,
        ClientCommand::Drain(options) => drain::drain(options, output).await,
        ClientCommand::Undrain(options) => drain::undrain(options, output).await,
        ClientCommand::Wait(options) => wait::run(options, output).await,
        ClientCommand::History(options) => history::run(options, output).await,
        ClientCommand::JoinToken(options) => join_token::run(options, agent, output).await,
        ClientCommand::Invite(options) => invite::run(options, agent, output).await,
        ClientCommand::Join(options) => join::run(options, agent, output).await,
        ClientCommand::Expel(options) => expel::run(options, output).await,
        ClientCommand::Explain(options) => explain::run(options, agent, output).await,
        ClientCommand::Doctor(options) => doctor::run(options, agent, advice, output).await,
        ClientCommand::ServicesFile(options) => services_file::run(options, output).await,
        ClientCommand::Completions(options) => completions::print_script(options, output),
        ClientCommand::Complete(line) => {
            completions::print_candidates(line, root_command(), output).await
        }
    }
}
