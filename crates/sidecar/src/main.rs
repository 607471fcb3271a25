//! The `sidecar` binary: parse, resolve, run, exit code.

use std::{
    io::{self, Write as _},
    net::SocketAddr,
    process::ExitCode,
};

use anyhow::Context as _;
use clap::{CommandFactory as _, Parser as _};
use proxy::envoy::bootstrap::Bootstrap;
#[cfg(target_os = "linux")]
use sidecar::proxy_worker as worker;
use sidecar::{
    agent,
    cli::{self, Cli, Command, StaticAction},
    client::{self, Comparison},
    config::{self, ConfigError, LogFormat},
    demo,
    haproxy_api::{self, settings::HaproxyApiFlags},
    keygen, logging, process, sample_service,
    signals::Signals,
    static_check,
};

/// Exit code of every fatal error, as in the original.
const FATAL: u8 = 1;

fn main() -> ExitCode {
    let cli = Cli::try_parse().unwrap_or_else(|error| {
        match cli::complaint(&error, std::env::args_os().skip(1)) {
            Some(complaint) => print_error(&complaint),
            // Printing fails only if the output is closed, and then there is no place to report it.
            None => drop(error.print()),
        }
        let words = std::env::args_os().skip(1);
        std::process::exit(cli::exit_code(&error, words))
    });
    if cli.agent.with_parent {
        process::end_with_parent();
    }
    let outcome = match &cli.command {
        None => run_agent(&cli),
        Some(Command::Client(command)) => {
            return client::run(command, &cli.agent, Cli::command).into();
        }
        Some(Command::Config { json: true }) => print_config_as_json(&cli),
        Some(Command::Config { json: false }) => print_config(&cli),
        Some(Command::Keygen { bytes }) => print_key(*bytes),
        Some(Command::Static { action }) => check_static_file(&cli, action),
        Some(Command::HaproxyApi(flags)) => run_companion(flags.clone()),
        Some(Command::EnvoyBootstrap { sotw, admin }) => print_bootstrap(&cli, *sotw, *admin),
        Some(Command::Demo) => run(demo::run()),
        Some(Command::Simulate(options)) => simulator::run(options),
        #[cfg(target_os = "linux")]
        Some(Command::ProxyWorker { settings, succeed }) => serde_json::from_str(settings)
            .map_err(anyhow::Error::from)
            .and_then(|settings| worker::run(&settings, *succeed)),
        Some(Command::Version) => print(&Cli::command().render_version()),
        Some(Command::SampleService { listen, name }) => {
            let name = name.clone().unwrap_or_else(config::hostname);
            run(sample_service::run(*listen, &name))
        }
    };
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_error(&format!("{error:#}"));
            ExitCode::from(FATAL)
        }
    }
}

fn run_agent(cli: &Cli) -> anyhow::Result<()> {
    run_until_signal(|signals| {
        let config = resolve(cli)?;
        logging::start(config.log_level, config.log_format);
        Ok(agent::run(config, || resolve(cli).ok(), signals))
    })
}

fn run_companion(flags: HaproxyApiFlags) -> anyhow::Result<()> {
    run_until_signal(|signals| {
        let settings = haproxy_api::settings::Settings::read(flags, &config::environment())?;
        logging::start(settings.log_level, LogFormat::Text);
        Ok(haproxy_api::run(settings, signals))
    })
}

/// Runs a daemon on all processors. Signals are handled from the start.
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

fn run(task: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(task)
}

fn resolve(cli: &Cli) -> anyhow::Result<config::Config> {
    cli.agent.resolve().map_err(|errors| unusable(&errors))
}

fn unusable(errors: &[ConfigError]) -> anyhow::Error {
    let lines: Vec<String> = errors.iter().map(|error| format!("\n  {error}")).collect();
    anyhow::anyhow!("the configuration is not usable:{}", lines.concat())
}

/// Like `resolve`, and refuses settings with which the agent starts but is of no use to other
/// hosts.
fn resolve_strictly(cli: &Cli) -> Result<config::Config, Vec<ConfigError>> {
    let config = cli.agent.resolve()?;
    match config.unreachable_address() {
        Some(error) => Err(vec![error]),
        None => Ok(config),
    }
}

fn print_config(cli: &Cli) -> anyhow::Result<()> {
    let config = resolve_strictly(cli).map_err(|errors| unusable(&errors))?;
    let mut lines = config.lines();
    let warnings = config.warnings.iter();
    lines.extend(warnings.map(|warning| format!("warning: {warning}")));
    lines.extend(client::compare(&config).iter().flat_map(Comparison::lines));
    print(&format!("{}\n", lines.join("\n")))
}

fn print_config_as_json(cli: &Cli) -> anyhow::Result<()> {
    let outcome = resolve_strictly(cli);
    let running = outcome.as_ref().ok().and_then(client::compare);
    let document = config::print::json(&outcome, running.as_ref())?;
    print(&format!("{document}\n"))?;
    let Err(errors) = outcome else { return Ok(()) };
    let problems = errors.len();
    anyhow::bail!("the configuration is not usable: it has {problems} problems")
}

fn check_static_file(cli: &Cli, action: &StaticAction) -> anyhow::Result<()> {
    let StaticAction::Check { file, json } = action;
    let config = resolve(cli)?;
    let file = file.clone().unwrap_or_else(|| config.static_file.clone());
    run(async {
        let outcome = static_check::check(&config, file).await?;
        if *json {
            print(&format!("{}\n", static_check::json(&outcome)?))?;
        } else if let Ok(preview) = &outcome {
            print(&preview.to_string())?;
        }
        outcome.map(drop).map_err(anyhow::Error::new)
    })
}

fn print_bootstrap(cli: &Cli, sotw: bool, admin: Option<SocketAddr>) -> anyhow::Result<()> {
    let config = resolve(cli)?;
    let bootstrap = Bootstrap {
        node: config.node_name,
        cluster_name: config.cluster_name,
        port: config.envoy.grpc_port,
        sotw,
        admin,
    };
    let document = serde_json::to_string_pretty(&bootstrap.document())?;
    print(&format!("{document}\n"))
}

fn print_key(bytes: usize) -> anyhow::Result<()> {
    let key = keygen::generate(bytes)?;
    print(key.as_str())?;
    print("\n")
}

/// Prints a result. A reader that closes the output early, as `head` does, is no error.
fn print(text: &str) -> anyhow::Result<()> {
    let mut stdout = io::stdout().lock();
    let written = stdout.write_all(text.as_bytes());
    match written.and_then(|()| stdout.flush()) {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => written.context("cannot write the output"),
    }
}

/// Prints an error. If that fails, there is no other place to report it.
fn print_error(text: &str) {
    let _ = writeln!(io::stderr(), "sidecar: {text}");
}
