//! Shows the [progress lines of a deploy](compose::output), from this host or from several. A pipe
//! gets one line per step. A terminal gets a live display (the submodule `board`). The submodule
//! `filter` drops repeated messages.
//!
//! Write errors are ignored: a deploy must not stop halfway because its output was closed.

mod board;
mod filter;
#[cfg(test)]
mod tests;

use std::{
    sync::Mutex,
    thread,
    time::{Duration, Instant},
};

use compose::output::{StepLine, StepStatus, WARNING_PREFIX};
use sys::lock;

use self::{board::ProgressBoard, filter::RepeatFilter};
use crate::terminal::{
    live,
    output::{Colour, Output},
    text::escape_log_line,
    wrap::display_width,
};

const REDRAW_INTERVAL: Duration = Duration::from_millis(100);

/// The open log. It is global and locked, because each host's lines arrive on a separate thread.
static OPEN_STEP_LOG: Mutex<Option<StepLog>> = Mutex::new(None);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum DeployOutcome {
    Success,
    Failure,
}

impl DeployOutcome {
    pub(super) fn from_result<T, E>(result: &Result<T, E>) -> Self {
        if result.is_ok() {
            Self::Success
        } else {
            Self::Failure
        }
    }
}

#[derive(Debug, Default)]
struct StepLog {
    filter: RepeatFilter,
    /// The live display; `None` for a pipe.
    board: Option<ProgressBoard>,
}

/// While this guard exists, `print_deploy_line` sends deploy lines to the step log. Dropping the
/// guard closes the log with a failed outcome.
#[derive(Debug)]
pub(super) struct StepLogGuard(());

pub(super) fn open_step_log() -> StepLogGuard {
    let is_live = Output::stdout().can_redraw();
    *lock(&OPEN_STEP_LOG) = Some(StepLog {
        board: is_live.then(ProgressBoard::default),
        ..StepLog::default()
    });
    if is_live {
        thread::spawn(|| {
            while redraw_board_if_open() {
                thread::sleep(REDRAW_INTERVAL);
            }
        });
    }
    StepLogGuard(())
}

impl StepLogGuard {
    /// Closes the log and prints the final state of its steps. After that, lines are printed
    /// directly.
    pub(super) fn close(&self, outcome: DeployOutcome) {
        let mut log = lock(&OPEN_STEP_LOG);
        live::erase_live_lines();
        for (host, line) in log
            .take()
            .iter()
            .flat_map(|log| log.final_lines(Instant::now(), outcome))
        {
            print_with_host(&host, &line);
        }
    }
}

impl Drop for StepLogGuard {
    fn drop(&mut self) {
        self.close(DeployOutcome::Failure);
    }
}

/// Prints a line of a deploy, through the log if one is open. `host` is empty for a deploy on the
/// local host.
pub(super) fn print_deploy_line(host: &str, line: &str) {
    let (mut log, line) = (lock(&OPEN_STEP_LOG), escape_log_line(line));
    let line = match &mut *log {
        Some(log) => log.process_line(host, &line, Instant::now()),
        None => Some(line),
    };
    if let Some(line) = line.filter(|line| !line.is_empty()) {
        print_with_host(host, &line);
    }
}

impl StepLog {
    /// Filters a line of the deploy, and shows it on the live display if it belongs there. Returns
    /// the line if it should be printed permanently instead.
    fn process_line(&mut self, host: &str, line: &str, now: Instant) -> Option<String> {
        let line = self.filter.line_to_show(host, line)?;
        let Some(board) = self.board.as_mut().filter(|board| !board.is_full()) else {
            return Some(line);
        };
        match StepLine::parse(&line) {
            Some(step) => {
                board.add_step(host, &step, now);
                (step.sign == StepStatus::Inconclusive).then_some(line)
            }
            None if line.starts_with(StepStatus::Running.as_str()) => {
                board.set_waiting_line(host, &line);
                None
            }
            None => Some(line),
        }
    }

    fn final_lines(&self, now: Instant, outcome: DeployOutcome) -> Vec<(String, String)> {
        let rows = self
            .board
            .iter()
            .flat_map(|board| board.final_lines(now, outcome));
        pad_host_names(rows.collect())
            .into_iter()
            .chain(self.filter.no_requests_received_notes())
            .collect()
    }
}

/// Redraws the board. Returns whether the log is still open.
fn redraw_board_if_open() -> bool {
    let log = lock(&OPEN_STEP_LOG);
    let Some(board) = log.as_ref().and_then(|log| log.board.as_ref()) else {
        return false;
    };
    // Draw nothing before the first step, because redrawing would disturb a password prompt from
    // `ssh`.
    if !board.is_empty() {
        let output = Output::stdout();
        let lines = pad_host_names(board.visible_lines(Instant::now(), live::max_live_lines()))
            .into_iter()
            .map(|(host, line)| {
                let available_width = output
                    .width
                    .saturating_sub(display_width(&host_prefix(&host)) + 1);
                host_prefix(&host)
                    + &colour_status_sign(&truncate_to_width(&line, available_width), &output)
            });
        live::draw_live_lines(&Vec::from_iter(lines));
    }
    true
}

/// Pads the host name of each line to the width of the longest one.
fn pad_host_names(lines: Vec<(&str, String)>) -> Vec<(String, String)> {
    let width = lines
        .iter()
        .map(|(host, _)| host.chars().count())
        .max()
        .unwrap_or_default();
    lines
        .into_iter()
        .map(|(host, line)| (format!("{host:width$}"), line))
        .collect()
}

fn truncate_to_width(line: &str, width: usize) -> String {
    let mut short = String::from_iter(line.replace('\t', " ").chars().take(width));
    while display_width(&short) > width {
        short.pop();
    }
    short
}

fn host_prefix(host: &str) -> String {
    if host.is_empty() {
        String::new()
    } else {
        format!("{host}  ")
    }
}

fn colour_status_sign(line: &str, output: &Output) -> String {
    let colours = [
        (StepStatus::Done.as_str(), Colour::Green),
        (StepStatus::Failed.as_str(), Colour::Red),
        (StepStatus::Inconclusive.as_str(), Colour::Yellow),
        (WARNING_PREFIX, Colour::Yellow),
    ];
    let painted = colours
        .into_iter()
        .find_map(|(sign, colour)| Some(output.paint(colour, sign) + line.strip_prefix(sign)?));
    painted.unwrap_or_else(|| line.to_owned())
}

fn print_with_host(host: &str, line: &str) {
    let mut output = Output::stdout();
    let _ = output.write_lines([&(host_prefix(host) + &colour_status_sign(line, &output))]);
}
