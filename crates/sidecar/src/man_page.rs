//! The manual page sidecar(1), in roff. Commands, flags, settings and exit codes come from the
//! definitions that the help uses. Pure.
//!
//! clap_mangen is not used, because it writes one page per subcommand. This is a single page with
//! all subcommands, and its variables, signals, files and exit codes would still need hand-written
//! roff.

use clap::{Arg, Command};
use cli::terminal::EXIT_CODES_HELP;
use config::variables::VARIABLES;

const SIGNAL_DESCRIPTIONS: [(&str, &str); 4] = [
    ("SIGTERM, SIGINT", "Leave the cluster and stop"),
    (
        "SIGUSR1",
        "Stop for a restart: the services of this host stay in all routes, and the proxy keeps running",
    ),
    (
        "SIGUSR2",
        "Prepare for a shutdown of the host: its instances count as stopping, and its clients keep their routes",
    ),
    ("SIGHUP", "Read the static file again"),
];

/// Files of the Debian package.
const FILE_DESCRIPTIONS: [(&str, &str); 4] = [
    (
        "/etc/default/sidecar",
        "Variables of the agent that systemd starts; `systemctl restart sidecar` applies them",
    ),
    ("/etc/sidecar/static.json", "Services without Docker"),
    ("/var/lib/sidecar", "State directory (SIDECAR_STATE_DIR)"),
    ("/usr/share/doc/sidecar", "The manual and examples"),
];

/// Returns the manual page as roff source. `program` is clap's definition of the whole command
/// line.
pub fn render_man_page(mut program: Command) -> String {
    program.build();
    let version = program.get_version().unwrap_or_default();
    // Turn off hyphenation and justification, so that variable names can be searched for and
    // copied.
    let mut page = RoffPage(format!(
        ".TH SIDECAR 1 \"\" \"sidecar {version}\"\n.nh\n.ad l\n"
    ));
    page.add_heading("SH", "NAME");
    page.add_text(&format!("sidecar - {}", env!("CARGO_PKG_DESCRIPTION")));
    page.add_heading("SH", "SYNOPSIS");
    page.add_text(&usage_line(&program));
    page.add_heading("SH", "DESCRIPTION");
    page.add_description(&program);
    page.add_heading("SH", "OPTIONS");
    page.add_arguments(&program);
    page.add_heading("SH", "COMMANDS");
    let missing = crate::help::commands_not_in_this_build(&program).join(", ");
    if !missing.is_empty() {
        page.add_text(&format!("This build lacks {missing}. The Debian package and the full archive for Linux have them."));
    }
    page.add_subcommands(&program);
    page.add_heading("SH", "ENVIRONMENT");
    page.add_text("Settings of the agent. A flag overrides its variable.");
    for variable in VARIABLES {
        let flag = variable.flag.map(|flag| format!("--{}", flag.long));
        let notes = [
            ("Default", variable.default),
            ("Flag", &flag.unwrap_or_default()),
            ("Fallback", &variable.fallbacks.join(", ")),
        ];
        page.add_item(variable.name, variable.help, &notes);
    }
    for (title, items) in [
        ("SIGNALS", &SIGNAL_DESCRIPTIONS[..]),
        ("FILES", &FILE_DESCRIPTIONS),
    ] {
        page.add_heading("SH", title);
        for (name, text) in items {
            page.add_item(name, text, &[]);
        }
    }
    page.add_heading("SH", "EXIT STATUS");
    for line in EXIT_CODES_HELP.lines() {
        let columns = line.split("  ").map(str::trim);
        let columns = Vec::from_iter(columns.filter(|column| !column.is_empty()));
        if let [text] = columns[..] {
            page.add_text(text);
        }
        for [code, meaning] in columns.as_chunks().0 {
            page.add_item(code, meaning, &[]);
        }
    }
    page.0
}

struct RoffPage(String);

impl RoffPage {
    fn add_heading(&mut self, request: &str, title: &str) {
        self.0 += &format!(".{request}\n");
        self.add_text(title);
    }

    /// Adds plain text, escaping the characters that are special in roff. An empty line begins a
    /// paragraph.
    fn add_text(&mut self, text: &str) {
        for line in text.lines().map(str::trim) {
            self.0 += if line.is_empty() { ".sp" } else { r"\&" };
            for char in line.chars() {
                match char {
                    '\\' => self.0 += r"\e",
                    '-' => self.0 += r"\-",
                    // Roff would render these as typographic characters, which cannot be pasted
                    // into a shell.
                    '\'' => self.0 += r"\(aq",
                    '`' => self.0 += r"\(ga",
                    '^' => self.0 += r"\(ha",
                    '~' => self.0 += r"\(ti",
                    ' '..='}' => self.0.push(char),
                    _ => self.0 += &format!(r"\[u{:04X}]", u32::from(char)),
                }
            }
            self.0.push('\n');
        }
    }

    /// Adds a bold term with its text, and a line for each note that has a value.
    fn add_item(&mut self, term: &str, text: &str, notes: &[(&str, &str)]) {
        self.0 += ".TP\n.B\n";
        self.add_text(term);
        self.add_text(text);
        for (label, value) in notes.iter().filter(|(_, value)| !value.is_empty()) {
            self.0 += ".br\n";
            self.add_text(&format!("{label}: {value}"));
        }
    }

    fn add_description(&mut self, command: &Command) {
        let about = command.get_long_about().or_else(|| command.get_about());
        self.add_text(&about.map(ToString::to_string).unwrap_or_default());
    }

    fn add_arguments(&mut self, command: &Command) {
        let is_shown = |argument: &&Arg| !argument.is_hide_set() && argument.get_id() != "help";
        for argument in command.get_arguments().filter(is_shown) {
            let short = argument.get_short().map(|short| format!("-{short}, "));
            let help = argument.get_long_help().or_else(|| argument.get_help());
            let (mut values, mut defaults) = (Vec::new(), Vec::new());
            if argument.get_action().takes_values() {
                let possible = argument.get_possible_values();
                values.extend(possible.iter().map(|value| value.get_name().to_owned()));
                let given = argument.get_default_values().iter();
                defaults.extend(given.map(|value| value.to_string_lossy()));
            }
            self.add_item(
                &format!("{}{argument}", short.unwrap_or_default()),
                &help.map(ToString::to_string).unwrap_or_default(),
                &[
                    ("Values", &values.join(", ")),
                    ("Default", &defaults.join(", ")),
                ],
            );
        }
    }

    fn add_subcommands(&mut self, parent: &Command) {
        let is_shown = |command: &&Command| !command.is_hide_set() && command.get_name() != "help";
        for command in parent.get_subcommands().filter(is_shown) {
            self.add_heading("SS", &usage_line(command));
            self.add_description(command);
            self.add_arguments(command);
            self.add_subcommands(command);
        }
    }
}

fn usage_line(command: &Command) -> String {
    let usage = command.clone().render_usage().to_string();
    usage.trim_start_matches("Usage: ").to_owned()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::command_line::Cli;

    #[test]
    fn page_has_every_visible_command_and_every_setting() {
        let page = render_man_page(Cli::command()).replace(r"\-", "-");
        for command in Cli::command().get_subcommands() {
            let heading = format!(".SS\n\\&sidecar {}", command.get_name());
            let is_there =
                page.contains(&format!("{heading} ")) || page.contains(&format!("{heading}\n"));
            assert_eq!(is_there, !command.is_hide_set(), "{heading}");
        }
        for variable in VARIABLES {
            assert!(page.contains(&format!(".B\n\\&{}\n", variable.name)));
        }
        assert!(page.contains("sidecar static check [OPTIONS] [FILE]"));
    }

    #[test]
    fn text_cannot_become_a_request_of_roff() {
        let mut page = RoffPage(String::new());
        page.add_text(".so a\n\n'b' \\n --c …");
        let escaped = "\\&.so a\n.sp\n\\&\\(aqb\\(aq \\en \\-\\-c \\[u2026]\n";
        assert_eq!(page.0, escaped);
    }
}
