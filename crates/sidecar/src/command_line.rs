//! The command line: Go Sidecar's flags, and the subcommands.

use std::{ffi::OsString, net::SocketAddr, path::PathBuf, sync::LazyLock};

use clap::{
    CommandFactory as _, FromArgMatches as _, Parser, Subcommand,
    error::{ContextKind, ContextValue, ErrorKind},
};
use cli::{commands, terminal::EXIT_CODES_HELP};
use config::{AgentFlags, row::EnvVariableSpec, variables};
use haproxy_api::settings::HaproxyApiFlags;
use keys::token::{self, JoinToken, TokenError};
use problem::CommandExitCode;
use sys::text::suggest::SpellingDictionary;

const ABOUT_TEXT: &str = "Service discovery for all Docker environments, without a central server.\n\
                     Without a command, it starts the agent. Settings: `sidecar help variables`.";

static VERSION: LazyLock<String> = LazyLock::new(|| crate::VERSION.to_string());

/// The command line. Its help fits on two screens of 24 lines and 80 columns, so each description
/// is one short line.
#[derive(Debug, Parser)]
#[command(name = "sidecar", version = VERSION.as_str(), about = ABOUT_TEXT, long_about = None, after_help = EXIT_CODES_HELP)]
pub struct Cli {
    /// Command to run; without one, start the agent of this host.
    #[command(subcommand)]
    pub command: Option<Command>,
    /// The agent's flags.
    #[command(flatten)]
    pub agent: AgentFlags,
}

/// Returns the definition of the command line, with its help.
pub fn command() -> clap::Command {
    crate::help::with_grouped_help(Cli::command())
}

/// Parses the command line of this process.
///
/// # Errors
/// If it is invalid, or asks for the help or the version.
pub fn parse() -> Result<Cli, clap::Error> {
    Cli::from_arg_matches_mut(&mut command().try_get_matches()?)
}

/// Subcommands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Operator's command for a running agent.
    #[command(flatten)]
    Client(commands::ClientCommand),
    /// Command for a Compose project.
    #[cfg(feature = "deploy")]
    #[command(flatten)]
    Deploy(commands::DeployCommand),
    /// Print the configuration with the source of each value.
    Config {
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print a new key for SIDECAR_GOSSIP_KEY or a key file.
    Keygen {
        /// Length of the key in bytes: 16, 24 or 32 (AES-128, AES-192, AES-256).
        #[arg(long, default_value_t = 32, value_parser = parse_gossip_key_length)]
        bytes: usize,
    },
    /// Validate static files without an agent.
    Static {
        /// Action to run.
        #[command(subcommand)]
        action: StaticFileSubcommand,
    },
    /// Configure this host's HAProxy from an agent on another host.
    HaproxyApi(HaproxyApiFlags),
    /// Print an Envoy bootstrap configuration for this host's agent.
    ///
    /// `sidecar envoy-bootstrap > envoy.json && envoy -c envoy.json`
    EnvoyBootstrap {
        /// Use state-of-the-world xDS instead of incremental xDS.
        #[arg(long)]
        sotw: bool,
        /// Address of Envoy's administration interface, which has no access control.
        #[arg(long, value_name = "IP:PORT")]
        admin: Option<SocketAddr>,
    },
    /// Run three agents with sample services on this machine.
    #[cfg(feature = "demo")]
    Demo,
    /// Simulate a large cluster to measure gossip speed and traffic.
    #[cfg(feature = "simulate")]
    Simulate(simulator::options::Options),
    /// The process that carries the bytes of the built-in proxy; agents start it.
    #[cfg(target_os = "linux")]
    #[command(hide = true)]
    ProxyWorker {
        /// Settings, as JSON.
        #[arg(long)]
        settings: String,
        /// Take over the ports of the worker that is connected to standard input.
        #[arg(long)]
        succeed: bool,
    },
    /// The help topic of `sidecar help variables`.
    #[command(hide = true, override_help = variables::help_text())]
    Variables,
    /// Print the manual page in roff; packages contain it.
    #[command(hide = true)]
    ManPage,
    /// Print the version, and exit.
    #[command(hide = true)]
    Version,
    /// Run a small web server with a switchable health status, for tests.
    #[cfg(feature = "demo")]
    #[command(hide = true)]
    SampleService {
        /// Address to listen on.
        #[arg(long)]
        listen: SocketAddr,
        /// Response to `GET /`; default: the name of this host.
        #[arg(long)]
        name: Option<String>,
        /// Request this URL before each response.
        #[arg(long, value_name = "URL")]
        calls: Vec<String>,
    },
}

/// Actions for static files.
#[derive(Debug, Subcommand)]
pub enum StaticFileSubcommand {
    /// Show the services and routes of a static file, or the line and column of its first error.
    ///
    /// Reads the file and computes the routes as an agent with this environment would. The exit
    /// code is 1 if the file is invalid.
    Check {
        /// Static file; default: the configured one (STATIC_CONFIG_FILE).
        file: Option<PathBuf>,
        /// Print JSON.
        #[arg(long)]
        json: bool,
    },
}

/// Returns the exit code for an invalid command line: [`CommandExitCode::Usage`] for client and
/// deploy commands, and otherwise 1, as in Go Sidecar.
pub fn usage_exit_code(mut words: impl Iterator<Item = OsString>) -> CommandExitCode {
    let is_client = |word: &str| {
        commands::ClientCommand::has_subcommand(word)
            || commands::DeployCommand::has_subcommand(word)
    };
    // Search all arguments, since the agent's flags may precede the subcommand.
    if words.any(|word| is_client(&word.to_string_lossy())) {
        CommandExitCode::Usage
    } else {
        CommandExitCode::No
    }
}

/// Returns an error if a setting such as `NAME=value` is passed as an argument. Call it before
/// parsing, because errors from the parser and from commands would echo the value. `words` are the
/// arguments without the binary's name.
pub fn env_var_as_argument_error(words: impl Iterator<Item = OsString>) -> Option<String> {
    let words = Vec::from_iter(words.map(|word| word.to_string_lossy().into_owned()));
    // These two commands may legitimately get such an argument: `complete` receives whatever the
    // user has typed, and `join` takes a `NAME=value` line or a token for joining a cluster.
    if ["complete", "join"].contains(&&**words.first()?) {
        return None;
    }
    let name = words
        .iter()
        .find_map(|word| variable_name_in_argument(word))?;
    Some(format!(
        "{name} is an environment variable, not an argument; put it before the command (`{name}=… sidecar`), on a \
         line of /etc/default/sidecar for the service, or after `docker run -e`"
    ))
}

/// Returns the variable name for an argument such as `NAME=value`, or for a bare join token.
fn variable_name_in_argument(word: &str) -> Option<&str> {
    if matches!(JoinToken::parse(word), Ok(_) | Err(TokenError::OfGuest)) {
        return Some(token::TOKEN_ENV_VAR);
    }
    let (name, _) = word.trim_start_matches("export ").split_once('=')?;
    let is_name = name
        .chars()
        .all(|char| char.is_ascii_uppercase() || char == '_');
    let has_prefix = name.starts_with("SIDECAR_") || name.starts_with("HAPROXY_API_");
    (variables::is_setting_name(name) || (is_name && has_prefix)).then_some(name)
}

/// Returns a one-line error for an unknown flag or command, with a suggestion; `None` for other
/// errors, which clap explains better. `words` are the arguments without the binary's name.
pub fn unknown_argument_message(
    error: &clap::Error,
    words: impl Iterator<Item = OsString>,
) -> Option<String> {
    let context = |kind| match error.get(kind) {
        Some(ContextValue::String(text)) => Some(text.as_str()),
        _ => None,
    };
    let (path, command) = find_subcommand_path(words);
    if error.kind() == ErrorKind::InvalidSubcommand {
        let unknown = context(ContextKind::InvalidSubcommand)?;
        if path == "sidecar"
            && let Some(error) = crate::missing_commands::missing_command_error(unknown)
        {
            return Some(error);
        }
        let remedy = unknown_command_hint(unknown, &path, &command);
        return Some(format!("unknown command {unknown}; {remedy}"));
    }
    let flag = context(ContextKind::InvalidArg)?;
    if error.kind() != ErrorKind::UnknownArgument || !flag.starts_with('-') {
        return None;
    }
    let name = flag.trim_start_matches('-').split('=').next();
    // Most agent settings have a variable but no flag. Subcommands have only flags.
    let variable = name
        .filter(|_| path == "sidecar")
        .and_then(setting_resembling_flag);
    let remedy = match (variable, context(ContextKind::SuggestedArg)) {
        (Some(variable), _) => match variable.flag {
            Some(flag) => format!("use --{}, or set {}", flag.long, variable.name),
            None => format!("set the variable {}", variable.name),
        },
        (None, Some(suggested)) => format!("did you mean {suggested}?"),
        (None, None) if path == "sidecar" => {
            "`sidecar --help` lists all flags, `sidecar help variables` all settings".to_owned()
        }
        (None, None) => format!("`{path} --help` lists all flags"),
    };
    Some(format!("unknown flag {flag}; {remedy}"))
}

/// Returns the hint for an unknown command. For words such as `start`, the hint explains how to
/// start the agent. Otherwise it suggests the most similar command name, or `--help`.
fn unknown_command_hint(unknown: &str, path: &str, command: &clap::Command) -> String {
    match unknown {
        "agent" | "run" | "serve" | "server" | "start" => {
            "`sidecar` without a command starts the agent".to_owned()
        }
        _ => {
            let commands = command.get_subcommands();
            let commands = commands.filter(|command| !command.is_hide_set());
            let names: SpellingDictionary<'_> = commands.map(clap::Command::get_name).collect();
            match names.closest(unknown) {
                Some(meant) => format!("did you mean {meant}?"),
                None => format!("`{path} --help` lists all commands"),
            }
        }
    }
}

/// Finds the subcommand that the arguments select. Returns its full path, such as `sidecar static
/// check`, and its definition.
fn find_subcommand_path(words: impl Iterator<Item = OsString>) -> (String, clap::Command) {
    let mut command = Cli::command();
    let mut path = command.get_name().to_owned();
    for word in words {
        if let Some(subcommand) = command.find_subcommand(&word).cloned() {
            path.push_str(&format!(" {}", subcommand.get_name()));
            command = subcommand;
        }
    }
    (path, command)
}

/// Returns the setting whose variable resembles a flag. The `SIDECAR_` prefix is ignored, since it
/// would make all names look similar.
fn setting_resembling_flag(flag: &str) -> Option<&'static EnvVariableSpec> {
    let short = |name: &'static str| name.strip_prefix("SIDECAR_").unwrap_or(name);
    let mut all = variables::VARIABLES.iter();
    let names: SpellingDictionary<'_> = all.clone().map(|variable| short(variable.name)).collect();
    let meant = names.closest(flag)?;
    all.find(|variable| short(variable.name) == meant)
}

fn parse_gossip_key_length(text: &str) -> Result<usize, String> {
    match text {
        "16" => Ok(16),
        "24" => Ok(24),
        "32" => Ok(32),
        _ => Err("expected 16, 24 or 32".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_names_every_variable_and_flag() {
        Cli::command().debug_assert();
        let help = Cli::try_parse_from(["sidecar", "help", "variables"]);
        let help = help.unwrap_err().to_string();
        for variable in variables::VARIABLES {
            assert!(help.contains(variable.name), "{}", variable.name);
            assert!(help.contains(&format!("--{}", variable.flag_name())));
        }
    }

    #[test]
    fn unknown_flag_is_reported_with_a_suggestion() {
        let complaint = |line: &str| {
            let error = Cli::try_parse_from(line.split(' ')).unwrap_err();
            unknown_argument_message(&error, line.split(' ').skip(1).map(OsString::from))
        };
        let lines = [
            "sidecar --seeds 10.0.0.1",
            "sidecar --node-name=a",
            "sidecar members --addres x",
            "sidecar --frobnicate",
            "sidecar --jsn",
            "sidecar --clustr-name a",
            "sidecar config --jsn",
            "sidecar join-token --json",
            "sidecar static check --seeds",
            "sidecar start",
            "sidecar membrs",
            "sidecar stop",
            "sidecar static chek",
        ];
        expect_test::expect![[r#"
            unknown flag --seeds; use --cluster-ip, or set SIDECAR_SEEDS
            unknown flag --node-name; set the variable SIDECAR_NODE_NAME
            unknown flag --addres; did you mean --addr?
            unknown flag --frobnicate; `sidecar --help` lists all flags, `sidecar help variables` all settings
            unknown flag --jsn; `sidecar --help` lists all flags, `sidecar help variables` all settings
            unknown flag --clustr-name; use --cluster-name, or set SIDECAR_CLUSTER_NAME
            unknown flag --jsn; did you mean --json?
            unknown flag --json; `sidecar join-token --help` lists all flags
            unknown flag --seeds; `sidecar static check --help` lists all flags
            unknown command start; `sidecar` without a command starts the agent
            unknown command membrs; did you mean members?
            unknown command stop; `sidecar --help` lists all commands
            unknown command chek; did you mean check?"#]]
        .assert_eq(&lines.map(|line| complaint(line).unwrap()).join("\n"));
        for line in ["sidecar keygen --bytes 7", "sidecar keygen 7"] {
            assert_eq!(complaint(line), None, "{line}");
        }
    }

    #[test]
    fn setting_as_an_argument_is_named_without_its_value() {
        let error = |line: &str| env_var_as_argument_error(line.split(',').map(OsString::from));
        for (line, name) in [
            ("SIDECAR_JOIN=s3cret", "SIDECAR_JOIN"),
            ("export SIDECAR_JOIN=s3cret", "SIDECAR_JOIN"),
            ("members,SIDECAR_JOIN=s3cret", "SIDECAR_JOIN"),
            ("--cluster-ip,SIDECAR_JOIN=s3cret", "SIDECAR_JOIN"),
            ("drain,SIDECAR_API_TOKEN=s3cret", "SIDECAR_API_TOKEN"),
            ("members,SIDECAR_ADDR=s3cret", "SIDECAR_ADDR"),
            ("doctor,DOCKER_HOST=s3cret", "DOCKER_HOST"),
            (
                "haproxy-api,HAPROXY_API_FOLLOW=s3cret",
                "HAPROXY_API_FOLLOW",
            ),
        ] {
            let error = error(line).expect(line);
            assert!(error.starts_with(&format!("{name} is an")), "{error}");
            assert!(!error.contains("s3cret"), "{error}");
        }
        for line in [
            "--cluster-name=a",
            "explain,a=b",
            "explain,sidecar1-web",
            "complete,SIDECAR_JOIN=",
        ] {
            assert_eq!(error(line), None, "{line}");
        }
    }

    #[test]
    fn keygen_supports_three_key_lengths() {
        for (line, expected) in [
            ("sidecar keygen", Some(32)),
            ("sidecar keygen --bytes 16", Some(16)),
            ("sidecar keygen --bytes 24", Some(24)),
            ("sidecar keygen --bytes 20", None),
        ] {
            let command = Cli::try_parse_from(line.split(' ')).ok();
            let bytes = command.and_then(|cli| match cli.command {
                Some(Command::Keygen { bytes }) => Some(bytes),
                _ => None,
            });
            assert_eq!(bytes, expected, "{line}");
        }
    }
}
