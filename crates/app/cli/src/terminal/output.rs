//! Output of commands: results on standard output, messages on standard error.
//!
//! A pipe or a file gets one line per item. On a terminal, items are wrapped to its width.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal, Write as _},
    os::fd::AsFd,
    time::Duration,
};

use api_types::InstanceStatus;
use clap::builder::StyledStr;
use problem::{CommandExitCode, Error};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{
    live,
    table::Table,
    text::{escape_for_terminal, escape_json_for_terminal, printable_message},
    wrap::wrap_to_width,
};

/// Width of a terminal that reports none, such as a serial line.
const DEFAULT_WIDTH: usize = 80;
/// Interval between checks whether the reader has closed the output.
const CLOSED_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Terminal colours, by their ANSI codes. Colour is never the only way in which output conveys
/// something.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Colour {
    Red = 31,
    Green = 32,
    Yellow = 33,
}

/// Standard output or standard error.
#[derive(Debug)]
pub struct Output {
    sink: Sink,
    /// Columns of the terminal; unlimited for a pipe or a file.
    pub(crate) width: usize,
    /// Whether colours are enabled.
    pub colours: bool,
}

#[derive(Debug)]
enum Sink {
    Stdout,
    Stderr,
    #[cfg(test)]
    Kept(String),
}

impl Output {
    /// Returns the standard output.
    pub fn stdout() -> Self {
        Self::with_detected_capabilities(Sink::Stdout, &io::stdout())
    }

    /// Returns the standard error.
    pub fn stderr() -> Self {
        Self::with_detected_capabilities(Sink::Stderr, &io::stderr())
    }

    /// Creates an output with the width and colour support of `file`. A terminal's width is
    /// `COLUMNS` if that is set, and otherwise the width that the terminal reports. A terminal gets
    /// colours unless `NO_COLOR` is set (<https://no-color.org>).
    fn with_detected_capabilities(sink: Sink, file: &(impl AsFd + IsTerminal)) -> Self {
        let variable = |name| std::env::var(name).unwrap_or_default();
        let reported = rustix::termios::tcgetwinsize(file).map(|size| size.ws_col);
        let widths = [variable("COLUMNS").parse().ok(), reported.ok()];
        let width = widths.into_iter().flatten().find(|width| *width > 0);
        let width = match file.is_terminal() {
            true => width.map_or(DEFAULT_WIDTH, usize::from),
            false => usize::MAX,
        };
        let is_plain = !variable("NO_COLOR").is_empty() || variable("TERM") == "dumb";
        Self {
            sink,
            width,
            colours: file.is_terminal() && !is_plain,
        }
    }

    /// Returns an output that collects its text in memory, formatted as for a pipe.
    #[cfg(test)]
    pub(crate) fn in_memory() -> Self {
        Self {
            sink: Sink::Kept(String::new()),
            width: usize::MAX,
            colours: false,
        }
    }

    #[cfg(test)]
    pub(crate) fn buffered_text(&self) -> String {
        match &self.sink {
            Sink::Kept(text) => text.clone(),
            sink => panic!("{sink:?} is not kept"),
        }
    }

    pub(crate) fn is_terminal(&self) -> bool {
        self.width != usize::MAX
    }

    /// Whether the output is a terminal that can move its cursor.
    pub(crate) fn can_redraw(&self) -> bool {
        self.is_terminal() && std::env::var("TERM").as_deref() != Ok("dumb")
    }

    /// Returns the text for an instance's status. A terminal gets the display name. A pipe gets the
    /// value that the API uses, because scripts search for that.
    pub(crate) fn status_text<'a>(
        &self,
        status: &'a InstanceStatus,
        is_host_dead: bool,
    ) -> &'a str {
        match self.is_terminal() {
            true => status.display_name(is_host_dead),
            false => status.as_str(),
        }
    }

    /// Returns `text` in this colour, or unchanged if colours are disabled. The caller must already
    /// have escaped its control characters.
    pub(crate) fn paint(&self, colour: Colour, text: &str) -> String {
        match self.colours {
            true => format!("\u{1b}[{}m{text}\u{1b}[0m", colour as u8),
            false => text.to_owned(),
        }
    }

    /// Formats a list of hosts after a label; `None` if it is empty.
    pub(crate) fn format_host_list(
        &self,
        colour: Colour,
        label: &str,
        hosts: &[String],
    ) -> Option<String> {
        let hosts: Vec<String> = hosts.iter().map(|host| escape_for_terminal(host)).collect();
        (!hosts.is_empty()).then(|| self.paint(colour, &format!("{label} {}", hosts.join(", "))))
    }

    /// Writes each item as a line, wrapped to the terminal's width. The items must already be free
    /// of unwanted control characters.
    ///
    /// # Errors
    /// Like all methods that write, fails if the output is closed or cannot be written.
    pub fn write_lines<'a, T: AsRef<str> + ?Sized + 'a>(
        &mut self,
        items: impl IntoIterator<Item = &'a T>,
    ) -> Result<(), Error> {
        let lines = |item: &T| wrap_to_width(item.as_ref(), self.width) + "\n";
        self.write_unwrapped(&String::from_iter(items.into_iter().map(lines)))
    }

    pub(crate) fn write_table(&mut self, table: &Table) -> Result<(), Error> {
        self.write_lines(&table.format_lines(self.width))
    }

    /// Writes clap's help or error text.
    pub fn write_styled(&mut self, text: &StyledStr) -> Result<(), Error> {
        match self.colours {
            true => self.write_lines(text.ansi().to_string().lines()),
            false => self.write_lines(text.to_string().lines()),
        }
    }

    /// Writes a JSON document, or one object of a stream, and ends its line.
    pub fn write_json(&mut self, document: &str) -> Result<(), Error> {
        self.write_unwrapped(&format!(
            "{}\n",
            escape_json_for_terminal(document.trim_end())
        ))
    }

    /// Writes already sanitised text, without wrapping it.
    pub fn write_unwrapped(&mut self, text: &str) -> Result<(), Error> {
        let written = match &mut self.sink {
            Sink::Stdout => {
                live::with_live_lines_hidden(|| io::stdout().write_all(text.as_bytes()))
            }
            Sink::Stderr => {
                live::with_live_lines_hidden(|| io::stderr().write_all(text.as_bytes()))
            }
            #[cfg(test)]
            Sink::Kept(kept) => {
                kept.push_str(text);
                return Ok(());
            }
        };
        let written = written.and_then(|()| io::stdout().flush());
        written.map_err(|error| match error.kind() {
            // The reader has closed the output early, as `head` does. This is not an error.
            io::ErrorKind::BrokenPipe => Error::msg("").with_exit_code(CommandExitCode::Ok),
            _ => Error::msg(format!("cannot write the output: {error}")),
        })
    }
}

/// Returns once the reader of standard output has closed it. For a pipe, `poll` detects that
/// without having to write anything.
pub(crate) async fn wait_for_stdout_close() {
    let (stdout, at_once) = (io::stdout(), Timespec::default());
    let mut polled = [PollFd::new(&stdout, PollFlags::empty())];
    while poll(&mut polled, Some(&at_once)).is_err()
        || !polled[0].revents().contains(PollFlags::ERR)
    {
        tokio::time::sleep(CLOSED_POLL_INTERVAL).await;
    }
}

/// Prints a message on standard error. Write errors are ignored, as there is no other place to
/// report them.
pub(crate) fn print_to_stderr(text: &str) {
    let _ = Output::stderr().write_lines([&printable_message(text)]);
}

/// Messages of a command that runs in a loop. Each is printed only once for as long as it applies.
#[derive(Debug, Default)]
pub(crate) struct MessageDeduplicator(pub(crate) BTreeSet<String>);

impl MessageDeduplicator {
    /// Sets the messages that currently apply, and prints those that did not apply at the last
    /// call.
    pub(crate) fn update_and_print_new(&mut self, messages: impl IntoIterator<Item = String>) {
        let previous = std::mem::replace(&mut self.0, messages.into_iter().collect());
        self.0
            .difference(&previous)
            .for_each(|text| print_to_stderr(text));
    }
}
