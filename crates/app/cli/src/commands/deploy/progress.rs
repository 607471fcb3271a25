//! Prints this host's deploy actions with their durations, as [lines](compose::output) for the user
//! or for `sidecar up`.
//!
//! Output errors are ignored: a deploy must not stop halfway because its reader has gone.

use std::{cell::RefCell, convert::Infallible, time::Duration};

use compose::{
    deploy::effects::{ActionOutcome, ProgressReporter},
    output::{self, StepStatus, WARNING_PREFIX},
};
use tokio::time::{Instant, sleep};

use crate::{
    commands::step_log::{self, DeployOutcome},
    terminal::{
        output::Output,
        table::Table,
        text::{escape_log_line, printable_message},
    },
};

const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between the progress lines of a running action when the output is not interactive. The
/// first such line is also printed only after this time.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(8);

pub(crate) struct ProgressPrinter<'a> {
    output: RefCell<&'a mut Output>,
    /// The log that displays the steps; `None` if `sidecar up` reads the lines and displays them
    /// itself.
    log: Option<step_log::StepLogGuard>,
    is_live: bool,
    /// The running actions, oldest first.
    actions: RefCell<Vec<RunningDeployAction>>,
    pub(super) began: Instant,
}

struct RunningDeployAction {
    task: usize,
    text: String,
    /// What the action is currently waiting for.
    detail: String,
    began: Instant,
    /// The last progress line printed for this action, and when it was printed.
    reminder: (String, Instant),
}

impl ProgressReporter for ProgressPrinter<'_> {
    fn begin_action(&self, task: usize, subject: &str, action: &str) {
        self.end_action(task, ActionOutcome::Done);
        self.actions.borrow_mut().push(RunningDeployAction {
            task,
            text: format!("{subject}: {action}"),
            detail: String::new(),
            began: Instant::now(),
            reminder: (String::new(), Instant::now()),
        });
    }

    fn shows_waiting_live(&self) -> bool {
        self.is_live
    }

    fn show_waiting_reason(&self, task: usize, detail: &str) {
        let mut actions = self.actions.borrow_mut();
        if let Some(action) = actions.iter_mut().find(|action| action.task == task) {
            action.detail = escape_log_line(detail.trim());
        }
    }

    fn end_action(&self, task: usize, ending: ActionOutcome<'_>) {
        let Some(action) = self
            .actions
            .borrow_mut()
            .extract_if(.., |action| action.task == task)
            .next()
        else {
            return;
        };
        let (sign, text) = match ending {
            ActionOutcome::Done => (StepStatus::Done, action.text),
            ActionOutcome::Failed => (StepStatus::Failed, action.text),
            ActionOutcome::Inconclusive(reason) => (
                StepStatus::Inconclusive,
                format!("{}: {reason}", action.text),
            ),
        };
        self.print_line(&output::format_step(sign, action.began.elapsed(), &text));
    }

    fn warn(&self, text: &str) {
        self.print_line(&format!("{WARNING_PREFIX}{text}"));
    }

    fn note(&self, text: &str) {
        self.print_line(&output::format_note(text));
    }

    fn show_log(&self, container: &str, lines: &[String]) {
        for line in lines {
            self.print_line(&format!("  {container} | {}", escape_log_line(line)));
        }
    }
}

impl<'a> ProgressPrinter<'a> {
    pub(super) fn new(output: &'a mut Output) -> Self {
        let is_live = output.can_redraw();
        Self {
            log: Some(step_log::open_step_log()),
            ..Self::for_sidecar_up(output, is_live)
        }
    }

    pub(super) fn for_sidecar_up(output: &'a mut Output, is_live: bool) -> Self {
        Self {
            output: RefCell::new(output),
            log: None,
            is_live,
            actions: RefCell::default(),
            began: Instant::now(),
        }
    }

    /// Marks the unfinished actions as failed, and prints the final state of the steps.
    pub(super) fn finish(&self, outcome: DeployOutcome) {
        let tasks = Vec::from_iter(self.actions.borrow().iter().map(|action| action.task));
        for task in tasks {
            self.end_action(task, ActionOutcome::Failed);
        }
        if let Some(log) = &self.log {
            log.close(outcome);
        }
    }

    fn print_line(&self, line: &str) {
        let line = printable_message(line);
        match self.log {
            Some(_) => step_log::print_deploy_line("", &line),
            None => self.print_lines(&[line]),
        }
    }

    /// Prints lines unchanged. The caller must have escaped their control characters.
    pub(super) fn print_lines(&self, lines: &[String]) {
        let _ = self.output.borrow_mut().write_lines(lines);
    }

    pub(super) fn print_table(&self, table: &Table) {
        let _ = self.output.borrow_mut().write_table(table);
    }

    /// Periodically prints progress lines for the running actions. Never returns.
    pub(super) async fn print_progress_forever(&self) -> Infallible {
        let interval = if self.is_live {
            Duration::ZERO
        } else {
            PROGRESS_LINE_INTERVAL
        };
        loop {
            sleep(REFRESH_INTERVAL).await;
            for action in self.actions.borrow_mut().iter_mut() {
                let text = action.text_with_detail();
                if action.reminder.0 != text && action.reminder.1.elapsed() >= interval {
                    self.print_line(&output::format_step(
                        StepStatus::Running,
                        action.began.elapsed(),
                        &text,
                    ));
                    action.reminder = (text, Instant::now());
                }
            }
        }
    }
}

impl RunningDeployAction {
    fn text_with_detail(&self) -> String {
        if self.detail.is_empty() {
            self.text.clone()
        } else {
            format!("{}: {}", self.text, self.detail)
        }
    }
}
