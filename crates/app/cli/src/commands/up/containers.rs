//! `sidecar ps`, `logs` and `exec`. They need no agent, and continue without hosts that do not
//! respond.

use std::{
    io::{self, IsTerminal as _},
    os::unix::process::CommandExt as _,
};

use clap::Args;
use multi_host::{
    messages::{Container, LogSelection, SessionOptions},
    name,
    plan::Host,
    project::{Checkout, settings::unknown_name_message},
    run::{
        hosts::{self, Hosts},
        logs,
    },
    transport::ssh,
};
use problem::{CommandExitCode, Error, Problem};

use super::{options::HostSelectionFlags, report};
use crate::terminal::{Output, text::escape_log_line};

const INCOMPLETE_OUTPUT_MESSAGE: &str = "some hosts failed, so the output may be incomplete";

/// Connects to the hosts, and validates the service names. If only some hosts fail, returns the
/// hosts that did respond, together with an error about the others. The command then continues with
/// the responding hosts, and exits with that error at the end.
#[derive(Debug, Args)]
pub struct PsOptions {
    /// Services to show; default: all.
    #[arg(value_name = "SERVICE")]
    services: Vec<String>,
    #[command(flatten)]
    target: HostSelectionFlags,
}

/// Command line options.
#[derive(Debug, Args)]
pub struct LogsOptions {
    #[command(flatten)]
    selection: PsOptions,
    /// Follow the log output.
    #[arg(short, long)]
    follow: bool,
    /// Number of lines to show from the end of each log; default: all.
    #[arg(short = 'n', long, value_name = "NUMBER")]
    tail: Option<String>,
    /// Show logs since a timestamp, or a relative time such as 10m.
    #[arg(long, value_name = "TIME")]
    since: Option<String>,
    /// Show timestamps.
    #[arg(short, long)]
    timestamps: bool,
}

/// Command line options.
#[derive(Debug, Args)]
pub struct ExecOptions {
    #[command(flatten)]
    target: HostSelectionFlags,
    /// Use this host; default: the first that runs the service.
    #[arg(long)]
    host: Option<String>,
    /// Run the command as this user.
    #[arg(short, long)]
    user: Option<String>,
    /// Set an environment variable; without a value, take it from this shell.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    env: Vec<String>,
    /// Run the command in this directory.
    #[arg(short, long, value_name = "DIRECTORY")]
    workdir: Option<String>,
    /// Keep stdin open, which is the default.
    #[arg(short, long)]
    interactive: bool,
    /// Allocate a TTY if stdin and stdout are terminals, which is the default.
    #[arg(short, long, overrides_with = "no_tty")]
    tty: bool,
    /// Do not allocate a TTY; the default unless stdin and stdout are terminals.
    #[arg(short = 'T', long)]
    no_tty: bool,
    /// The service, and the command to run in its container.
    #[arg(value_names = ["SERVICE", "COMMAND"], required = true, num_args = 2.., trailing_var_arg = true)]
    args: Vec<String>,
}

/// Connects to the hosts, and validates the service names. If some hosts fail, the returned pair
/// holds the remaining hosts and an error. The command then continues with those hosts, and exits
/// with that error at the end.
fn connect_to_hosts(
    checkout: &Checkout,
    target: &HostSelectionFlags,
    services: &[String],
) -> Result<(Hosts, Result<(), Error>), Error> {
    let mut hosts = target.open_ssh_sessions(
        checkout,
        &hosts::session_options(checkout),
        print_log_line_or_exit,
    )?;
    hosts
        .problems
        .extend(name::shell_project_name_error(checkout).map(Problem::into_warning));
    let completeness = hosts.flush_problems(INCOMPLETE_OUTPUT_MESSAGE);
    let mut known = report::services_with_containers(&hosts.facts, &checkout.references.name);
    known.extend(checkout.settings.services_under_hosts());
    if let Some(name) = services.iter().find(|name| !known.contains(name.as_str())) {
        return Err(Error::usage(unknown_name_message(
            "service",
            name,
            &known.into_iter().collect::<Vec<_>>(),
        )));
    }
    Ok((hosts, completeness))
}

pub(in crate::commands) fn ps(
    options: &PsOptions,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let checkout = options.target.load_checkout()?;
    let (hosts, completeness) = connect_to_hosts(&checkout, &options.target, &options.services)?;
    output.write_table(&report::placement_table(
        &hosts.facts,
        &checkout.references.name,
        &options.services,
    ))?;
    completeness.map(|()| CommandExitCode::Ok)
}

pub(in crate::commands) fn logs(options: &LogsOptions) -> Result<CommandExitCode, Error> {
    let PsOptions { services, target } = &options.selection;
    let checkout = target.load_checkout()?;
    let (mut hosts, completeness) = connect_to_hosts(&checkout, target, services)?;
    let selection = LogSelection {
        services: services.clone(),
        tail: options.tail.clone(),
        since: options.since.clone(),
        timestamps: options.timestamps,
    };
    if options.follow {
        logs::follow_logs_on_all_hosts(&mut hosts, &selection);
    } else {
        logs::print_logs(&mut hosts, &checkout.references.name, &selection);
    }
    hosts.close();
    hosts
        .flush_problems(INCOMPLETE_OUTPUT_MESSAGE)
        .and(completeness)
        .map(|()| CommandExitCode::Ok)
}

/// Prints a log line. If that fails, exits the process, since the other threads would not notice
/// that standard output is closed.
fn print_log_line_or_exit(host: &str, line: &str) {
    if let Err(error) =
        Output::stdout().write_unwrapped(&format!("{host}  {}\n", escape_log_line(line)))
    {
        std::process::exit(error.exit as i32);
    }
}

/// Runs a command in a container, passing on its input, output and exit code. This process replaces
/// itself with `ssh`, unless it has to filter a login banner out of the output.
pub(in crate::commands) fn exec(options: &ExecOptions) -> Result<CommandExitCode, Error> {
    let checkout = options.target.load_checkout()?;
    let (service, command) = options.args.split_at(1);
    let only = options
        .host
        .as_deref()
        .map(|word| hosts::find_destination(&checkout, word))
        .transpose()?;
    let (mut hosts, completeness) = connect_to_hosts(&checkout, &options.target, service)?;
    hosts.close();
    // Unless the user chose a host, use a stateful service's container only on the service's home
    // (the host that holds the current data). A container elsewhere may have outdated data. Such a
    // container can remain on a host that was down and has returned, even if the local
    // `sidecar.yaml` no longer assigns the service to that host.
    let is_meant = |(host, container): &(&Host, &Container)| {
        container.service == service[0]
            && container.is_running
            && only.map_or_else(
                || container.other_home.is_none(),
                |only| host.destination == only,
            )
    };
    let mut all = hosts.facts.iter().flat_map(|host| {
        host.containers(&checkout.references.name)
            .map(move |container| (host, container))
    });
    let searched = match (only, completeness) {
        (None, Ok(())) => "any host".to_owned(),
        (None, Err(_)) => "any host that responded".to_owned(),
        (Some(host), Ok(())) => host.to_owned(),
        (Some(host), Err(_)) => format!("{host}, or that host did not respond"),
    };
    let (host, container) = all.find(is_meant).ok_or_else(|| {
        Error::msg(format!(
            "{} is not running on {searched}; see `sidecar ps`",
            service[0],
        ))
    })?;

    // Allocate no TTY if a stream is redirected, even with `--tty`. A TTY rewrites line endings,
    // which would corrupt piped data such as a backup.
    let has_terminal = !options.no_tty && io::stdin().is_terminal() && io::stdout().is_terminal();
    let mut docker = vec![
        "exec".to_owned(),
        "--interactive".to_owned(),
        format!("--tty={has_terminal}"),
    ];
    docker.extend(options.user.iter().map(|user| format!("--user={user}")));
    docker.extend(
        options
            .workdir
            .iter()
            .map(|path| format!("--workdir={path}")),
    );
    docker.extend(
        options
            .env
            .iter()
            .filter_map(|variable| docker_env_flag(variable)),
    );
    docker.push(container.name.clone());
    docker.extend(command.iter().skip_while(|word| *word == "--").cloned());

    let session_options = SessionOptions {
        docker,
        marks_output: host.has_banner && !has_terminal,
        ..hosts::session_options(&checkout)
    };

    let mut ssh = ssh::session_command(
        &host.destination,
        &[if has_terminal { "-t" } else { "-T" }],
        &session_options,
    );
    if session_options.marks_output {
        std::process::exit(ssh::run_stripping_banner(ssh)?);
    }
    let error = ssh.exec();
    Err(Error::msg(format!("cannot run ssh: {error}")))
}

/// Returns Docker's `--env` flag for `variable`, which is `NAME=VALUE` or just `NAME`. In the
/// second form, the value is filled in from this process's environment. Otherwise Docker would take
/// it from the environment on the remote host.
fn docker_env_flag(variable: &str) -> Option<String> {
    Some(match variable.contains('=') {
        true => format!("--env={variable}"),
        false => format!("--env={variable}={}", std::env::var(variable).ok()?),
    })
}
