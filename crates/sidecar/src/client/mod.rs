//! The operator's commands: they read the API of a running agent and print tables for people or JSON for programs.
//!
//! One file per command. Each fetches documents (`api`, `documents`), formats them in a pure function and writes the
//! text once. Text from the network passes `text::printable`, so no control character reaches a terminal.

mod address;
mod api;
mod completions;
mod doctor;
mod documents;
mod drain;
mod events;
mod exit;
mod explain;
mod finding;
mod history;
mod join_token;
mod kernel;
mod members;
mod output;
#[cfg(test)]
mod scripted;
mod selection;
mod services;
mod services_file;
mod settings;
mod table;
mod text;
mod wait;
mod watch;

use clap::Subcommand;

use crate::config::{AgentFlags, Config};
use output::Output;

pub use exit::{EXIT_CODES_HELP, Exit, Failure};
pub use settings::Comparison;

/// Commands for operators.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Show the hosts of the cluster: state, last contact, instances.
    Members(members::Options),
    /// Show services with their health, or the instances of one service.
    Services(services::Options),
    /// Show every change of an instance as it happens, until interrupted.
    Watch(watch::Options),
    /// Take an instance out of rotation without stopping it.
    Drain(drain::DrainOptions),
    /// Put a drained instance back into rotation.
    Undrain(drain::Options),
    /// Wait until instances are healthy and every host routes to them, or until none does.
    Wait(wait::Options),
    /// Show what happened to a service or to the cluster in the last 24 hours.
    History(history::Options),
    /// Print the line with which hosts join a private cluster, or change its keys.
    JoinToken(join_token::Options),
    /// Explain why a service is or isn't routed.
    Explain(explain::Options),
    /// Diagnose problems on this host, with or without a running agent.
    Doctor(doctor::Options),
    /// Print the services' well-known ports as lines for /etc/services, or write them to such a file.
    ServicesFile(services_file::Options),
    /// Print a shell completion script.
    Completions(completions::Options),
}

/// Runs a command to its end and returns the process's exit code. Errors are printed, one line each.
pub fn run(command: &Command, agent: &AgentFlags, whole: fn() -> clap::Command) -> Exit {
    let runtime = match runtime() {
        Ok(runtime) => runtime,
        Err(error) => return output::complain(&Failure::no(format!("no runtime: {error}"))),
    };
    let mut output = Output::stdout();
    let outcome = runtime.block_on(dispatch(command, agent, whole, &mut output));
    // An unresponsive name server must not delay the exit.
    runtime.shutdown_background();
    outcome.unwrap_or_else(|failure| output::complain(&failure))
}

/// Compares a configuration with that of this host's running agent; `None` if no agent responds.
pub fn compare(config: &Config) -> Option<Comparison> {
    runtime().ok()?.block_on(Comparison::of(config))
}

/// Runs an endless command until Ctrl-C.
async fn until_interrupted(
    task: impl Future<Output = Result<Exit, Failure>>,
) -> Result<Exit, Failure> {
    tokio::select! {
        outcome = task => outcome,
        interrupted = tokio::signal::ctrl_c() => match interrupted {
            Ok(()) => Ok(Exit::Ok),
            Err(error) => Err(Failure::no(format!("cannot listen for signals: {error}"))),
        }
    }
}

fn runtime() -> std::io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
}

async fn dispatch(
    command: &Command,
    agent: &AgentFlags,
    whole: fn() -> clap::Command,
    output: &mut Output,
) -> Result<Exit, Failure> {
    match command {
        Command::Members(options) => members::run(options, output).await,
        Command::Services(options) => services::run(options, output).await,
        Command::Watch(options) => watch::run(options, output).await,
        Command::Drain(options) => drain::drain(options, output).await,
        Command::Undrain(options) => drain::undrain(options, output).await,
        Command::Wait(options) => wait::run(options, output).await,
        Command::History(options) => history::run(options, output).await,
        Command::JoinToken(options) => join_token::run(options, agent, output).await,
        Command::Explain(options) => explain::run(options, agent, output).await,
        Command::Doctor(options) => doctor::run(options, agent, output).await,
        Command::ServicesFile(options) => services_file::run(options, output).await,
        Command::Completions(options) => completions::run(options, whole(), output),
    }
}
