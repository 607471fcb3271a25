//! Shell completion. `sidecar completions` prints a short script, which passes the current command
//! line to the hidden command `sidecar complete`. That command takes subcommands and flags from the
//! clap definition, and asks the agent for service and host names.
//!
//! An argument's clap value name decides which names are offered: service names for `SERVICE` or
//! `NAME`, and host names for `HOST`.

use std::{collections::BTreeSet, time::Duration};

use api::schema::Services;
use clap::{Arg, Args, Command, FromArgMatches as _, ValueEnum, ValueHint};
use problem::{CommandExitCode, Error};

use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient, queries::InstanceFilter},
    terminal::output::Output,
};

/// Timeout for fetching names from the agent, during which the shell is blocked. Longer in tests,
/// which share a busy machine.
const NAME_FETCH_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 2 });

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Shell. For bash: `sidecar completions bash > /etc/bash_completion.d/sidecar`.
    shell: Shell,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Shell {
    Bash,
    Zsh,
    Fish,
}

/// A command line to complete.
#[derive(Debug, Args)]
pub struct PartialCommandLine {
    /// Words after the program, up to the cursor. The last one is incomplete or empty.
    #[arg(last = true)]
    words: Vec<String>,
}

pub(super) fn print_script(
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    output.write_unwrapped(match options.shell {
        Shell::Bash => include_str!("sidecar.bash"),
        Shell::Zsh => include_str!("sidecar.zsh"),
        Shell::Fish => include_str!("sidecar.fish"),
    })?;
    Ok(CommandExitCode::Ok)
}

/// Prints one completion candidate per line, with its description after a tab. Returns
/// [`CommandExitCode::No`] to tell the shell script that it should complete a file name instead.
/// `program` is the clap definition of the whole command line.
pub(super) async fn print_candidates(
    line: &PartialCommandLine,
    mut program: Command,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    program.build();
    let Some((word, before)) = line.words.split_last() else {
        return Ok(CommandExitCode::Ok);
    };
    let position = CompletionContext::from_preceding_words(&program, before);
    let attached = word.split_once('=').filter(|_| word.starts_with("--"));
    let (argument, prefix) = match attached {
        Some((name, _)) => (find_flag(position.command, name), format!("{name}=")),
        None => (position.argument_being_completed(word), String::new()),
    };
    let candidates = match argument {
        Some(argument) if takes_path_value(argument) => return Ok(CommandExitCode::No),
        Some(argument) => position.value_candidates(argument).await,
        None if attached.is_some() => Vec::new(),
        None => position.subcommands_or_flags(word),
    };
    let lines = candidates.iter().map(|line| format!("{prefix}{line}\n"));
    output.write_unwrapped(&String::from_iter(
        lines.filter(|line| line.starts_with(word)),
    ))?;
    Ok(CommandExitCode::Ok)
}

/// The state of parsing a command line, up to the word that is being completed.
struct CompletionContext<'a> {
    command: &'a Command,
    /// The last word, if it is a flag that still needs its value.
    open_flag: Option<&'a Arg>,
    /// Number of positional arguments of the command so far.
    positionals: usize,
    /// Flags that select the agent, with their values.
    connection: Vec<&'a str>,
}

impl<'a> CompletionContext<'a> {
    fn from_preceding_words(program: &'a Command, words: &'a [String]) -> Self {
        let connection = connection_flags_parser();
        let mut position = Self {
            command: program,
            open_flag: None,
            positionals: 0,
            connection: Vec::new(),
        };
        for word in words {
            let name = word.split('=').next().unwrap_or_default();
            let open_flag = position.open_flag.take();
            let Some(argument) = open_flag.or_else(|| find_flag(position.command, name)) else {
                match position.command.find_subcommand(word) {
                    Some(command) => position.command = command,
                    None => position.positionals += usize::from(!word.starts_with('-')),
                }
                continue;
            };
            let has_value = argument.get_action().takes_values();
            if open_flag.is_none() && has_value && name == word && !argument.is_require_equals_set()
            {
                position.open_flag = Some(argument);
            }
            let mut selecting = connection.get_arguments();
            if selecting.any(|selecting| selecting.get_id() == argument.get_id()) {
                position.connection.push(word);
            }
        }
        position
    }

    /// Returns the clap argument for which the incomplete `word` is a value.
    fn argument_being_completed(&self, word: &str) -> Option<&'a Arg> {
        let positional = self.command.get_positionals().nth(self.positionals);
        self.open_flag
            .or_else(|| positional.filter(|_| !word.starts_with('-')))
    }

    /// Returns the subcommands as candidates. Returns the flags instead if the command has no
    /// subcommands, or if `word` begins like a flag.
    fn subcommands_or_flags(&self, word: &str) -> Vec<String> {
        let described = |name: &str, help: Option<&clap::builder::StyledStr>| match help {
            Some(help) => format!("{name}\t{}", help.to_string().replace('\n', " ")),
            None => name.to_owned(),
        };
        if self.command.has_subcommands() && !word.starts_with('-') {
            let commands = self.command.get_subcommands();
            let commands = commands.filter(|command| !command.is_hide_set());
            return Vec::from_iter(
                commands.map(|command| described(command.get_name(), command.get_about())),
            );
        }
        let flags = self.command.get_arguments();
        let flags = flags.filter(|flag| !flag.is_hide_set());
        Vec::from_iter(flags.filter_map(|flag| {
            let name = format!("--{}", flag.get_long()?);
            Some(described(&name, flag.get_help()))
        }))
    }

    async fn value_candidates(&self, argument: &Arg) -> Vec<String> {
        let fixed = argument.get_possible_values();
        if !fixed.is_empty() {
            return Vec::from_iter(fixed.iter().map(|value| value.get_name().to_owned()));
        }
        // Treat any failure as "no names": an error message would appear in the middle of the
        // command that the user is typing.
        let names = tokio::time::timeout(NAME_FETCH_TIMEOUT, self.fetch_names(argument)).await;
        let names = names.ok().flatten().unwrap_or_default();
        // Offer only names without shell metacharacters. The names come from the network, and the
        // shell inserts them into the command without quotes.
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-._/@+".contains(c);
        let is_safe = |name: &String| {
            name.starts_with(|c: char| c.is_ascii_alphanumeric()) && name.chars().all(is_plain)
        };
        names.into_iter().filter(is_safe).collect()
    }

    /// Fetches the host or service names that can complete `argument`. They come from the agent
    /// that the typed command line selects. Returns `None` if the typed command does not use an
    /// agent.
    async fn fetch_names(&self, argument: &Arg) -> Option<BTreeSet<String>> {
        find_flag(self.command, "--addr")?;
        let mut words = &self.connection[..];
        if self.open_flag.is_some() && argument.get_id() == "addr" {
            words = &words[..words.len() - 1];
        }
        let matches = connection_flags_parser().try_get_matches_from(words).ok()?;
        let agent =
            AgentClient::from_connection(&ConnectionFlags::from_arg_matches(&matches).ok()?)
                .ok()?;
        let value_name = argument.get_value_names()?.first()?;
        let mut kinds = value_name.split(['|', '[']);
        match kinds.find(|kind| ["HOST", "NAME", "SERVICE"].contains(kind))? {
            "HOST" => {
                let hosts = agent.fetch_hosts().await.ok()?;
                Some(hosts.hosts.into_iter().map(|host| host.name).collect())
            }
            // These commands apply to the instances of the agent's own host.
            _ if ["drain", "undrain"].contains(&self.command.get_name()) => {
                let overview = agent.fetch_overview().await.ok()?;
                let filter = InstanceFilter {
                    host: Some(&overview.hostname),
                    ..InstanceFilter::default()
                };
                let own = agent
                    .fetch_filtered_instances(filter)
                    .await
                    .ok()?
                    .deserialize()
                    .ok()?;
                let own = own.instances.into_iter();
                let own = own.filter(|instance| !instance.is_tombstone());
                Some(own.map(|instance| instance.name).collect())
            }
            _ => {
                let Services { services, .. } = agent.fetch_services().await.ok()?;
                Some(services.into_iter().map(|service| service.name).collect())
            }
        }
    }
}

/// Returns a clap command that parses only the flags that select an agent.
fn connection_flags_parser() -> Command {
    ConnectionFlags::augment_args(Command::new("connection").no_binary_name(true))
}

/// Returns the flag that a word such as `--json` or `-n` names.
fn find_flag<'a>(command: &'a Command, word: &str) -> Option<&'a Arg> {
    command.get_arguments().find(|argument| {
        let long = argument.get_long().map(|long| format!("--{long}"));
        let short = argument.get_short().map(|short| format!("-{short}"));
        [long, short].iter().flatten().any(|name| name == word)
    })
}

fn takes_path_value(argument: &Arg) -> bool {
    argument.get_value_hint() == ValueHint::AnyPath
}

#[cfg(test)]
mod tests {
    use clap::Subcommand as _;

    use super::*;
    use crate::{
        api_client::scripted::{self, ResponseScript},
        commands::ClientCommand,
    };

    /// Returns the candidates without their descriptions; `None` for file names.
    async fn candidates(line: &str) -> Option<String> {
        let words = line.split(' ').map(str::to_owned).collect();
        let mut output = Output::in_memory();
        let program = ClientCommand::augment_subcommands(Command::new("sidecar"));
        let exit = print_candidates(&PartialCommandLine { words }, program, &mut output).await;
        let text = output.buffered_text();
        let names = Vec::from_iter(text.lines().filter_map(|line| line.split('\t').next()));
        (exit.unwrap() == CommandExitCode::Ok).then(|| names.join(" "))
    }

    #[tokio::test]
    async fn completes_shell_safe_names_from_selected_agent() {
        let services = r#"{"services":[{"name":"web"},{"name":"db"},{"name":"a b"},
            {"name":"$(id)"},{"name":"--all"},{"name":"x\n\u001b"}]}"#;
        let own = r#"{"instances":[{"id":"1","name":"db","hostname":"h","status":"Alive"}]}"#;
        let script = ResponseScript::default()
            .with_v2_response("services", services)
            .with_v2_response("hosts", r#"{"hosts":[{"name":"web-01"}]}"#)
            .with_v2_response(
                "overview",
                r#"{"hostname":"h","now":"","ready":true,"awaited":[]}"#,
            )
            .with_v2_response("instances", own);
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let (failing, _heads_rx) =
            scripted::start_mock_agent(ResponseScript::always_status(500, "")).await;
        for (line, expected) in [
            ("services --addr AGENT ", "db web"),
            ("explain --addr=AGENT --json w", "web"),
            ("history --since 1h --addr AGENT ", "db web"),
            ("wait --addr AGENT ", "db web"),
            ("watch --addr AGENT --service ", "db web"),
            ("drain --addr AGENT --wait ", "db"),
            ("services --addr AGENT --host=", "--host=web-01"),
            ("join-token --addr AGENT --without ", "web-01"),
            ("wait --addr AGENT --version ", ""),
            ("services --addr FAILING ", ""),
        ] {
            let line = line.replace("AGENT", &agent.endpoint.address.to_string());
            let line = line.replace("FAILING", &failing.endpoint.address.to_string());
            assert_eq!(candidates(&line).await.unwrap(), expected, "{line}");
        }
    }
}
