//! The settings that systemd passes to the `sidecar` service, and the errors in its environment
//! files. No I/O.
//!
//! A reported problem names only a file, a line and a known variable. It never quotes a value or
//! unrecognised text, because a missing quote can make the secret join token part of either.

use std::collections::BTreeMap;

use keys::token::{self, JoinToken};
use problem::{Problem, shell_quote};
use sys::text::{invisible, suggest::SpellingDictionary};

use super::{
    Config, ConfigError, ConfigPurpose, FlagValues, HIDDEN_SECRET_PLACEHOLDER, UserDirectories,
    ValueOrigin,
    environment_file::{EnvFileEntry, EnvFileEntryContent, is_variable_name, parse},
    flags::strip_quotes_and_invisibles,
    stored_line::JoinLineReader,
    unknown_variable_warnings,
    variables::{GOSSIP_KEY, GOSSIP_KEY_FILE, JOIN, VARIABLES, is_setting_name},
};

/// The component name in this module's problem reports. `sidecar doctor` also uses it as the name
/// of the check.
pub const SETTINGS_FILE_CHECK_NAME: &str = "settings-file";
/// The command that makes changes to the settings files take effect.
pub const RESTART_AGENT_COMMAND: &str = "sudo systemctl restart sidecar";
/// Variables that give an agent a gossip key.
const GOSSIP_KEY_VARIABLES: [&str; 3] = [JOIN.name(), GOSSIP_KEY.name(), GOSSIP_KEY_FILE.name()];
/// Maximum number of problems reported about the settings files.
const SETTINGS_FILE_PROBLEMS_MAX: usize = 32;

/// The environment variables of the systemd service, and the errors in its files.
#[derive(Default, derive_more::Debug)]
#[debug("SystemdServiceSettings")]
pub struct SystemdServiceSettings {
    /// The variables as systemd passes them to the agent.
    variables: BTreeMap<String, String>,
    /// The file and line that set each variable. Variables from the unit file itself have no entry.
    locations: BTreeMap<String, String>,
    /// Problems about lines that have no effect. Ignored lines that were meant to set a gossip key
    /// are kept separately, in `ignored_keys`.
    line_problems: Vec<Problem>,
    ignored_keys: Vec<IgnoredLine>,
}

/// A line that was meant to set a variable, but does not.
struct IgnoredLine {
    path: String,
    number: usize,
    variable: &'static str,
    has_token: bool,
    reason: LineIgnoredReason,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LineIgnoredReason {
    Comment,
    Export,
    Invisible,
    /// The name is misspelt or missing.
    MisspeltName,
    /// The line is part of a value that begins on the given line.
    InValue(usize),
    /// The line is part of a comment that begins on the given line.
    InComment(usize),
    /// A later line, whose number this holds, sets the same variable again.
    Replaced(usize),
    /// systemd rejects the whole file because the given line is not UTF-8 text.
    NonTextFile(usize),
}

impl SystemdServiceSettings {
    /// Creates the settings from the unit's own variables, which its environment files override.
    pub fn from_unit_variables(variables: BTreeMap<String, String>) -> Self {
        Self {
            variables,
            ..Self::default()
        }
    }

    /// Applies the contents of one of the unit's environment files, and records the lines that have
    /// no effect. Files must be added in the order in which systemd reads them.
    pub fn add_environment_file(&mut self, path: &str, content: &[u8]) {
        // A UTF-16 file is full of NUL bytes. They are removed below, so that a line with a join
        // token is recognised even in such a file.
        let text = String::from_utf8_lossy(content);
        let entries = parse(&text);
        let rejected_at = first_non_text_line(&text, &entries);
        let text = text.replace('\0', "");
        for (line, number) in text.split('\n').zip(1..) {
            let Some(variable) = intended_variable(line) else {
                continue;
            };
            let reason = rejected_at.map(LineIgnoredReason::NonTextFile);
            let Some(reason) =
                reason.or_else(|| why_line_is_ignored(line, number, variable, &entries))
            else {
                continue;
            };
            let ignored = IgnoredLine {
                path: path.to_owned(),
                number,
                variable,
                has_token: token::contains_token(line),
                reason,
            };
            match reason {
                _ if GOSSIP_KEY_VARIABLES.contains(&variable) => self.ignored_keys.push(ignored),
                // Report no problem for the line itself. A line is commented out or overridden on
                // purpose, and a file that is not text is reported once, as a whole.
                LineIgnoredReason::Comment
                | LineIgnoredReason::Replaced(_)
                | LineIgnoredReason::NonTextFile(_) => {}
                _ => self.line_problems.push(ignored.to_problem().into_warning()),
            }
        }
        if let Some(number) = rejected_at {
            let problem = Problem::failed(
                SETTINGS_FILE_CHECK_NAME,
                format!("systemd ignores all of {path}"),
            )
            .with_cause(format!("line {number} is not UTF-8 text"))
            .with_remedy("save the file as UTF-8, and restart the service");
            return self.line_problems.insert(0, problem);
        }
        for EnvFileEntry { lines, content } in entries {
            if let EnvFileEntryContent::Assignment { name, value } = content
                && is_variable_name(&name)
            {
                self.set_variable(name, value, format_location(path, *lines.start()));
            }
        }
    }

    fn set_variable(&mut self, name: String, value: String, location: String) {
        let unknown = match is_setting_name(&name) || is_misnamed_gossip_key(&name, &value) {
            true => Vec::new(),
            false => unknown_variable_warnings(&BTreeMap::from([(name.clone(), String::new())])),
        };
        if let Some(warning) = unknown.first() {
            let problem = Problem::warning(
                SETTINGS_FILE_CHECK_NAME,
                format!("{location} has no effect"),
            );
            return self.line_problems.push(problem.with_cause(warning));
        }
        if is_setting_name(&name) && value.starts_with('$') {
            let problem = Problem::warning(
                SETTINGS_FILE_CHECK_NAME,
                format!("{location}: {name} begins with `$`"),
            )
            .with_cause("systemd does not expand variables or commands in this file")
            .with_remedy("write the value itself, and restart the service");
            self.line_problems.push(problem);
        }
        self.locations.insert(name.clone(), location);
        self.variables.insert(name, value);
    }

    /// Whether the files have any line that is meant to set a variable.
    pub fn has_assignment_lines(&self) -> bool {
        !(self.locations.is_empty()
            && self.line_problems.is_empty()
            && self.ignored_keys.is_empty())
    }

    /// Returns the location of the setting from which the systemd service gets its gossip key.
    pub fn effective_key_location(&self) -> Option<&str> {
        let name = GOSSIP_KEY_VARIABLES
            .into_iter()
            .find(|name| self.has_value(name))?;
        Some(self.location_of_variable(name))
    }

    /// Returns the location of a line that is meant to set a gossip key, even if systemd ignores
    /// that line.
    pub fn attempted_key_location(&self) -> Option<String> {
        let ignored = self
            .ignored_keys
            .last()
            .map(|line| format_location(&line.path, line.number));
        self.effective_key_location().map(str::to_owned).or(ignored)
    }

    fn has_value(&self, name: &str) -> bool {
        self.variables
            .get(name)
            .is_some_and(|value| !value.is_empty())
    }

    fn location_of_variable(&self, name: &str) -> &str {
        self.locations
            .get(name)
            .map_or("the unit sidecar.service", String::as_str)
    }

    /// Parses the service's variables into a configuration. Each setting records its file and line
    /// as its origin.
    ///
    /// # Errors
    /// Returns all errors at once, with the offending values left out.
    pub fn resolve_config(
        &self,
        hostname: &str,
        read_line: JoinLineReader<'_>,
    ) -> Result<Config, Vec<ConfigError>> {
        let mut variables = strip_quotes_and_invisibles(self.variables.clone());
        variables.retain(|name, value| !is_misnamed_gossip_key(name, value));
        let mut outcome = Config::resolve_with_join_line(
            ConfigPurpose::Agent,
            &FlagValues::new(),
            &variables,
            hostname,
            &UserDirectories::default(),
            read_line,
        );
        for error in outcome.as_mut().err().into_iter().flatten() {
            HIDDEN_SECRET_PLACEHOLDER.clone_into(&mut error.value);
        }
        for setting in outcome.iter_mut().flat_map(|config| &mut config.settings) {
            if let ValueOrigin::Variable(name) = &setting.origin {
                setting.origin = ValueOrigin::Service(self.location_of_variable(name).to_owned());
            }
        }
        outcome
    }

    /// Returns a problem for each invalid setting in `errors`, and for each line of the environment
    /// files that has no effect.
    pub fn problems(&self, errors: &[ConfigError]) -> Vec<Problem> {
        let invalid = errors.iter().map(|ConfigError { name, expected, .. }| {
            let (what, remedy) = match self.variables.contains_key(name) {
                true => (
                    format!("{}: {name} is not usable", self.location_of_variable(name)),
                    "correct or remove it",
                ),
                false => (format!("the service has no usable {name}"), "set it"),
            };
            Problem::failed(SETTINGS_FILE_CHECK_NAME, what)
                .with_cause(format!("expected {expected}"))
                .with_remedy(format!("{remedy}, and restart the service"))
        });
        let mut problems = Vec::from_iter(invalid);
        problems.extend(
            self.ignored_keys
                .iter()
                .filter_map(|line| self.ignored_key_problem(line)),
        );
        problems.extend(self.line_problems.iter().cloned());
        problems.truncate(SETTINGS_FILE_PROBLEMS_MAX);
        problems
    }

    fn ignored_key_problem(&self, line: &IgnoredLine) -> Option<Problem> {
        let (problem, has_key) = (line.to_problem(), self.effective_key_location().is_some());
        match line.reason {
            LineIgnoredReason::NonTextFile(_) => None,
            // Another line sets a gossip key, so this commented-out line is just an old key.
            LineIgnoredReason::Comment if has_key => None,
            // Only warn about this ignored line: another line does set a gossip key, and that key
            // may be the intended one.
            _ if has_key => Some(
                problem
                    .with_remedy("keep only the correct line")
                    .with_command("")
                    .into_warning(),
            ),
            // Only warn: the key may be commented out on purpose, because the cluster has gone back
            // to unencrypted gossip.
            LineIgnoredReason::Comment if self.has_value("SIDECAR_SEEDS") => {
                Some(problem.into_warning())
            }
            _ => Some(problem),
        }
    }

    /// Returns the settings whose values in the files differ from the environment of the `running`
    /// agent, each with its file and line.
    ///
    /// `are_modified` says whether the files have changed since the agent started. It matters for a
    /// variable that only the running agent has. If the files have changed, that variable is
    /// reported as removed. Otherwise it cannot have come from the files, and is ignored.
    pub fn changed_settings(
        &self,
        running: &BTreeMap<String, String>,
        are_modified: bool,
    ) -> Vec<String> {
        let names = VARIABLES.iter().flat_map(|variable| variable.names());
        let changes =
            names.filter_map(|name| match (self.variables.get(name), running.get(name)) {
                (None, Some(_)) if are_modified => Some(format!("{name} (removed)")),
                (Some(new), old) if Some(new) != old && self.locations.contains_key(name) => {
                    Some(format!("{name} ({})", self.location_of_variable(name)))
                }
                _ => None,
            });
        changes.collect()
    }
}

fn format_location(path: &str, line: usize) -> String {
    format!("{path}, line {line}")
}

/// Returns the number of the first line with a NUL byte, or with an assignment that is not UTF-8.
fn first_non_text_line(text: &str, entries: &[EnvFileEntry]) -> Option<usize> {
    let zero = text.split('\n').position(|line| line.contains('\0'));
    let invalid = entries.iter().find(|entry| {
        matches!(&entry.content, EnvFileEntryContent::Assignment { name, value }
            if name.contains(char::REPLACEMENT_CHARACTER) || value.contains(char::REPLACEMENT_CHARACTER))
    });
    zero.map(|index| index + 1)
        .or_else(|| invalid.map(|entry| *entry.lines.start()))
}

/// Whether a variable with an unknown name seems meant to give the agent a gossip key.
pub(super) fn is_misnamed_gossip_key(name: &str, value: &str) -> bool {
    !is_setting_name(name)
        && (token::contains_token(value)
            || (!value.is_empty() && closest_key_variable(name).is_some()))
}

fn closest_key_variable(name: &str) -> Option<&'static str> {
    // Compare the name with all settings, not just with those that set a gossip key. Otherwise a
    // typo such as `SIDECAR_ZOEN` would be taken for `SIDECAR_JOIN` instead of `SIDECAR_ZONE`.
    let names = VARIABLES.iter().flat_map(|variable| variable.names());
    let closest = SpellingDictionary::from_iter(names).closest(name);
    closest.filter(|closest| GOSSIP_KEY_VARIABLES.contains(closest))
}

/// Returns the variable that a line was evidently meant to set, even if systemd ignores it.
fn intended_variable(line: &str) -> Option<&'static str> {
    if token::contains_token(line) {
        return Some(JOIN.name());
    }
    let (before, value) = line.split_once('=')?;
    // An empty value does not count as an attempt to set the variable. Neither does `…`, the
    // placeholder in the example line of the packaged settings file.
    if ["", "…"].contains(&value.trim()) {
        return None;
    }
    let is_separator = |char: char| !char.is_ascii_alphanumeric() && !"_-".contains(char);
    let written = before.trim_end().rsplit(is_separator).next()?;
    let mut names = VARIABLES.iter().flat_map(|variable| variable.names());
    names
        .find(|name| *name == written)
        .or_else(|| closest_key_variable(written))
}

/// Returns why a line does not set its variable; `None` if it does.
fn why_line_is_ignored(
    line: &str,
    number: usize,
    variable: &str,
    entries: &[EnvFileEntry],
) -> Option<LineIgnoredReason> {
    let index = entries.partition_point(|entry| *entry.lines.end() < number);
    let (entry, later) = entries.get(index..)?.split_first()?;
    let first = *entry.lines.start();
    let line = invisible::trim(line);
    Some(match &entry.content {
        EnvFileEntryContent::Assignment { name, value }
            if name == variable && (first == number || token::contains_token(value)) =>
        {
            return ignore_reason_if_reassigned(variable, value, later);
        }
        EnvFileEntryContent::Assignment { .. } if first < number => {
            LineIgnoredReason::InValue(first)
        }
        EnvFileEntryContent::Assignment { name, .. } if is_setting_name(name) => {
            LineIgnoredReason::InValue(first)
        }
        _ if line.starts_with(['#', ';']) => LineIgnoredReason::Comment,
        EnvFileEntryContent::Comment => LineIgnoredReason::InComment(first),
        _ if line.split_whitespace().next() == Some("export") => LineIgnoredReason::Export,
        EnvFileEntryContent::Assignment { name, .. } if invisible::trim(name) == variable => {
            LineIgnoredReason::Invisible
        }
        _ => LineIgnoredReason::MisspeltName,
    })
}

/// Returns `LineIgnoredReason::Replaced` if a later assignment sets `variable` to a different
/// value. Two join tokens that contain the same gossip key count as the same value.
fn ignore_reason_if_reassigned(
    variable: &str,
    value: &str,
    later: &[EnvFileEntry],
) -> Option<LineIgnoredReason> {
    let (number, last) = later.iter().rev().find_map(|entry| match &entry.content {
        EnvFileEntryContent::Assignment { name, value } if name == variable => {
            Some((*entry.lines.start(), value))
        }
        _ => None,
    })?;
    let keys = [value, last].map(|text| JoinToken::parse(text).ok().map(|token| token.key));
    let is_same = value == last || (keys[0].is_some() && keys[0] == keys[1]);
    (!is_same).then_some(LineIgnoredReason::Replaced(number))
}

impl IgnoredLine {
    fn to_problem(&self) -> Problem {
        let Self {
            path,
            number,
            variable,
            ..
        } = self;
        let cause = match self.reason {
            LineIgnoredReason::Comment => "it is commented out".to_owned(),
            LineIgnoredReason::Export => "systemd does not accept `export`".to_owned(),
            LineIgnoredReason::Invisible => {
                "its name has an invisible character, such as a byte order mark".to_owned()
            }
            LineIgnoredReason::MisspeltName => format!("the line does not begin with {variable}="),
            LineIgnoredReason::InValue(first) => {
                format!("it is part of the value that begins on line {first}")
            }
            LineIgnoredReason::InComment(first) => {
                format!(
                    "the comment on line {first} ends with a backslash, which continues it before systemd 254"
                )
            }
            LineIgnoredReason::Replaced(last) => {
                format!("line {last} sets it again, and the last assignment counts")
            }
            LineIgnoredReason::NonTextFile(first) => format!("line {first} is not UTF-8 text"),
        };
        let what = format!("{}: {variable} is ignored", format_location(path, *number));
        let problem = Problem::failed(SETTINGS_FILE_CHECK_NAME, what).with_cause(cause);
        let script = match self.reason {
            LineIgnoredReason::InValue(_) | LineIgnoredReason::NonTextFile(_) => {
                return problem.with_remedy("give it a line of its own, close open quotes, remove a backslash at the end of the line before, and restart the service");
            }
            LineIgnoredReason::InComment(_) => format!(r"{}s/\\$//", number - 1),
            LineIgnoredReason::Replaced(last) => format!("{last}d"),
            _ if self.has_token => format!(
                r"{number}s/.*\({}[[:alnum:]_-]*\).*/{variable}=\1/",
                token::TOKEN_PREFIX
            ),
            _ => format!("{number}s/[^=]*=/{variable}=/"),
        };
        let remedy = match self.reason {
            LineIgnoredReason::Comment => "delete the line if you no longer need it; otherwise",
            _ => "correct the file, and restart the service",
        };
        let (script, path) = (shell_quote(&script), shell_quote(path));
        problem.with_remedy(remedy).with_command(format!(
            "sudo sed -i {script} {path} && {RESTART_AGENT_COMMAND}"
        ))
    }
}

#[cfg(test)]
mod tests;
