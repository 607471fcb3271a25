//! `sidecar --help`, with the commands in groups. It fits on two screens of 24 lines and 80
//! columns.

use std::fmt::Write as _;

use clap::{Command, builder::StyledStr};

/// Headings of the help, each with the space-separated names of its commands. Each command gets a
/// line with its description.
const COMMAND_GROUPS: [(&str, &str); 4] = [
    ("Observe", "status services members top watch history"),
    ("Diagnose", "explain doctor"),
    (
        "Run services",
        "up down ps logs exec compose deploy wait drain undrain connect",
    ),
    ("Add and remove hosts", "invite join expel"),
];
/// The space-separated commands that `--help` lists without a description.
const COMMANDS_WITHOUT_DESCRIPTION: &str = "home join-token services-file completions config keygen static haproxy-api envoy-bootstrap demo simulate";
const NAME_ONLY_COMMANDS_PER_LINE: usize = 6;
const NAME_COLUMN_WIDTH: usize = 10;

/// Replaces clap's flat list of commands in the help with the grouped one.
pub(crate) fn with_grouped_help(program: Command) -> Command {
    let (heading, literal) = (
        program.get_styles().get_header(),
        program.get_styles().get_literal(),
    );
    let mut text = StyledStr::from("{about}\n{usage-heading} {usage}\n");
    // Writing to a string cannot fail.
    for (group_name, names) in COMMAND_GROUPS {
        let _ = writeln!(text, "{heading}{group_name}:{heading:#}");
        // Skip the commands that this build lacks. The minimal build and the macOS build do not
        // have all of them.
        for command in names
            .split(' ')
            .filter_map(|name| program.find_subcommand(name))
        {
            let (name, about) = (
                command.get_name(),
                command.get_about().cloned().unwrap_or_default(),
            );
            let _ = writeln!(
                text,
                "  {literal}{name:NAME_COLUMN_WIDTH$}{literal:#}  {about}"
            );
        }
    }
    let _ = writeln!(
        text,
        "{heading}Other commands{heading:#} (see `sidecar help COMMAND`):"
    );
    let is_built_in = |name: &&str| program.find_subcommand(name).is_some();
    for names in Vec::from_iter(COMMANDS_WITHOUT_DESCRIPTION.split(' ').filter(is_built_in))
        .chunks(NAME_ONLY_COMMANDS_PER_LINE)
    {
        let _ = writeln!(text, "  {literal}{}{literal:#}", names.join(", "));
    }
    let missing = commands_not_in_this_build(&program);
    if !missing.is_empty() {
        let _ = writeln!(
            text,
            "{heading}Not in this build:{heading:#} {}",
            missing.join(", ")
        );
    }
    let _ = write!(
        text,
        "{heading}Options:{heading:#}\n{{options}}{{after-help}}"
    );
    program.help_template(text)
}

/// Returns the commands that the help would list but this build does not include.
pub(crate) fn commands_not_in_this_build(program: &Command) -> Vec<&'static str> {
    commands_listed_in_help()
        .filter(|name| program.find_subcommand(name).is_none())
        .collect()
}

pub(crate) fn commands_listed_in_help() -> impl Iterator<Item = &'static str> {
    let groups = COMMAND_GROUPS
        .iter()
        .map(|(_, names)| *names)
        .chain([COMMANDS_WITHOUT_DESCRIPTION]);
    groups.flat_map(|names| names.split(' '))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_is_in_one_group() {
        let program = crate::command_line::command();
        let mut listed = Vec::from_iter(commands_listed_in_help());
        listed.retain(|name| cfg!(target_os = "linux") || program.find_subcommand(name).is_some());
        let visible = program
            .get_subcommands()
            .filter(|command| !command.is_hide_set());
        let mut visible = Vec::from_iter(visible.map(Command::get_name));
        listed.sort_unstable();
        visible.sort_unstable();
        assert_eq!(listed, visible, "add a new command to GROUPS");
    }
}
