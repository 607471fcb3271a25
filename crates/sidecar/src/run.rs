//! The entry point: parses the command line, runs the command, and turns its result into an exit
//! code.

use std::{env, net::SocketAddr, process::ExitCode};

use clap::CommandFactory as _;
use cli::{commands, keygen, static_check, terminal::Output};
use config::LogFormat;
use drivers::envoy::bootstrap::BootstrapConfig;
#[cfg(target_os = "linux")]
use drivers::worker;
use haproxy_api::settings::HaproxyApiFlags;
use problem::{CommandExitCode, Error};
use sys::process::{self, signals::Signals};

use crate::{
    command_line::{self, Cli, Command, StaticFileSubcommand},
    man_page,
};

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    let words = || env::args_os().skip(1);
    // Run the stand-in command before building clap's parser. Each stand-in container runs that
    // command for a long time, and would otherwise keep the parser's memory.
    #[cfg(all(feature = "deploy", target_os = "linux"))]
    if let Some(exit) = compose::stand_in::run_if_helper_subcommand(words()) {
        return exit;
    }
    if let Some(error) = command_line::env_var_as_argument_error(words()) {
        print_error(&error);
        return ExitCode::from(command_line::usage_exit_code(words()) as u8);
    }
    let exit = match command_line::parse() {
        Ok(cli) => run(&cli).unwrap_or_else(|error| report_error(&error)),
        Err(error) => {
            // Printing fails only if the output is closed, and then there is no place to report it.
            match command_line::unknown_argument_message(&error, words()) {
                Some(complaint) => print_error(&complaint),
                None if error.use_stderr() => drop(Output::stderr().write_styled(&error.render())),
                None => drop(Output::stdout().write_styled(&error.render())),
            }
            match error.use_stderr() {
                true => command_line::usage_exit_code(words()),
                false => CommandExitCode::Ok,
            }
        }
    };
    ExitCode::from(exit as u8)
}

fn run(cli: &Cli) -> anyhow::Result<CommandExitCode> {
    if cli.agent.with_parent {
        process::exit_with_parent();
    }
    let output = &mut Output::stdout();
    match &cli.command {
        None => run_agent(cli)?,
        Some(Command::Client(command)) => {
            #[cfg(feature = "deploy")]
            let advice = commands::run_on_project_host_advice;
            #[cfg(not(feature = "deploy"))]
            let advice = || None;
            let running = commands::run(command, &cli.agent, Cli::command, advice, output);
            return Ok(block_on(running)??);
        }
        #[cfg(feature = "deploy")]
        Some(Command::Deploy(command)) => return Ok(block_on(command.run(output))??),
        Some(Command::Config { json }) => {
            block_on(commands::print_config(&cli.agent, *json, output))??;
        }
        Some(Command::Keygen { bytes }) => {
            output.write_unwrapped(&keygen::generate_gossip_key(*bytes)?)?;
            output.write_unwrapped("\n")?;
        }
        Some(Command::Static { action }) => block_on(check_static_file(cli, action, output))??,
        Some(Command::HaproxyApi(flags)) => run_haproxy_api(flags.clone())?,
        Some(Command::EnvoyBootstrap { sotw, admin }) => {
            output.write_json(&envoy_bootstrap_json(cli, *sotw, *admin)?)?;
        }
        #[cfg(feature = "demo")]
        Some(Command::Demo) => block_on(demo::run())??,
        #[cfg(feature = "simulate")]
        Some(Command::Simulate(options)) => {
            let report = simulator::run(options, output.colours)?;
            if options.json {
                output.write_unwrapped(&report)?;
            } else {
                output.write_lines(report.lines())?;
            }
        }
        #[cfg(target_os = "linux")]
        Some(Command::ProxyWorker { settings, succeed }) => {
            let settings = sys::json::decode(settings)?;
            let outcome = worker::run(&settings, *succeed, |level, format, logs| {
                logging::start_with_output(level, format, move || logs.clone());
            });
            outcome.map_err(anyhow::Error::from_boxed)?;
        }
        Some(Command::Variables) => output.write_lines(config::variables::help_text().lines())?,
        Some(Command::ManPage) => {
            output.write_unwrapped(&man_page::render_man_page(Cli::command()))?;
        }
        Some(Command::Version) => output.write_unwrapped(&Cli::command().render_version())?,
        #[cfg(feature = "demo")]
        Some(Command::SampleService {
            listen,
            name,
            calls,
        }) => {
            let name = name.clone().unwrap_or_else(sys::hostname);
            block_on(demo::sample_service::run(*listen, &name, calls))??;
        }
    }
    Ok(CommandExitCode::Ok)
}

fn run_agent(cli: &Cli) -> anyhow::Result<()> {
    run_until_signal(|signals| {
        let config = resolve_config(cli)?;
        logging::start(config.log_level, config.log_format);
        Ok(agent::run(config, crate::VERSION, &cli.agent, signals))
    })
}

fn run_haproxy_api(flags: HaproxyApiFlags) -> anyhow::Result<()> {
    run_until_signal(|signals| {
        let settings =
            haproxy_api::settings::Settings::read(flags, &config::read_unquoted_env_vars())?;
        logging::start(settings.log_level, LogFormat::Text);
        Ok(haproxy_api::run(settings, signals))
    })
}

/// Runs a long-lived service on a multi-threaded runtime. Signals are handled from the start.
fn run_until_signal<T: Future<Output = anyhow::Result<()>>>(
    start: impl FnOnce(Signals) -> anyhow::Result<T>,
) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let signals = runtime.block_on(async { Signals::listen() })?;
    let outcome = runtime.block_on(start(signals)?);
    // A blocking task must not delay the exit.
    runtime.shutdown_background();
    logging::flush();
    outcome
}

/// Runs a future to completion on a new single-threaded runtime.
fn block_on<T>(task: impl Future<Output = T>) -> std::io::Result<T> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.enable_all().build()?;
    let outcome = runtime.block_on(task);
    // An unresponsive name server must not delay the exit.
    runtime.shutdown_background();
    Ok(outcome)
}

fn resolve_config(cli: &Cli) -> anyhow::Result<config::Config> {
    cli.agent
        .resolve_config()
        .map_err(|errors| config::invalid_config_error(&errors))
}

async fn check_static_file(
    cli: &Cli,
    action: &StaticFileSubcommand,
    output: &mut Output,
) -> anyhow::Result<()> {
    let StaticFileSubcommand::Check { file, json } = action;
    let config = resolve_config(cli)?;
    let file = file.clone().unwrap_or_else(|| config.static_file.clone());
    let outcome = static_check::preview_static_file(&config, file).await?;
    if *json {
        let printed = output.write_json(&static_check::outcome_to_json(&outcome)?);
        outcome?;
        return Ok(printed?);
    }
    Ok(output.write_lines(&commands::preview_lines(&outcome?, output))?)
}

fn envoy_bootstrap_json(
    cli: &Cli,
    sotw: bool,
    admin: Option<SocketAddr>,
) -> anyhow::Result<String> {
    let config = resolve_config(cli)?;
    let bootstrap = BootstrapConfig {
        node: config.node_name,
        cluster_name: config.cluster_name,
        port: config.envoy.grpc_port,
        sotw,
        admin,
    };
    Ok(serde_json::to_string_pretty(&bootstrap.to_json())?)
}

/// Prints the error that ended a command, and returns its exit code.
fn report_error(error: &anyhow::Error) -> CommandExitCode {
    let Some(error) = error.downcast_ref::<Error>() else {
        print_error(&format!("{error:#}"));
        // Exit with 1, as Go Sidecar does.
        return CommandExitCode::No;
    };
    if error.exit != CommandExitCode::Ok {
        let mut errors = Output::stderr();
        let _ = errors.write_lines([&cli::terminal::error_line(error, &errors)]);
    }
    error.exit
}

/// Prints an error. If that fails, there is no other place to report it.
fn print_error(text: &str) {
    let _ = Output::stderr().write_lines(format!("sidecar: {text}").lines());
}
