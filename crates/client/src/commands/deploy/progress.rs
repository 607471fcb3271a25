//! The actions with their times: a line that counts up in a terminal, and plain lines in a pipeline.
//!
//! Errors of the output are ignored. A release must not stop halfway because its reader has gone.

use std::{cell::RefCell, convert::Infallible, time::Duration};

use compose::deploy::effects::{Ending, ONLY_TASK, Progress};
use tokio::time::{Instant, sleep};

use crate::terminal::{
    output::{Colour, Output},
    table::Table,
    text::printable_message,
    wrap::columns,
};

const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a pipeline gets a line about an action that lasts, and the shortest time between two of them.
const REMINDER_AFTER: Duration = Duration::from_secs(8);
/// Moves to the beginning of the line, and erases it.
const ERASE_LINE: &str = "\r\u{1b}[K";

pub(crate) struct Printer<'a> {
    output: RefCell<&'a mut Output>,
    /// The present actions, the oldest first.
    actions: RefCell<Vec<Action>>,
    pub(super) began: Instant,
}

struct Action {
    task: usize,
    text: String,
    /// The present reason for its wait.
    detail: String,
    began: Instant,
    /// Whether its line counts up. It does not while another program writes.
    is_live: bool,
    /// The last line about it in a pipeline, and the time of that.
    reminder: (String, Instant),
}

impl Progress for Printer<'_> {
    fn begin(&self, task: usize, subject: &str, action: &str) {
        self.end(task, Ending::Done);
        let is_terminal = self.output.borrow().is_terminal();
        let is_dumb = std::env::var("TERM").is_ok_and(|kind| kind == "dumb");
        self.actions.borrow_mut().push(Action {
            task,
            text: printable_message(&format!("{subject}: {action}")),
            detail: String::new(),
            began: Instant::now(),
            is_live: is_terminal && !is_dumb,
            reminder: (String::new(), Instant::now()),
        });
    }

    fn begin_with_output(&self, subject: &str, action: &str) {
        self.begin(ONLY_TASK, subject, action);
        if let Some(action) = self.actions.borrow_mut().last_mut() {
            action.is_live = false;
            action.reminder.0.clone_from(&action.text);
        }
    }

    fn detail(&self, task: usize, detail: &str) {
        let mut actions = self.actions.borrow_mut();
        if let Some(action) = actions.iter_mut().find(|action| action.task == task) {
            action.detail = printable_message(detail.trim());
        }
    }

    fn end(&self, task: usize, ending: Ending<'_>) {
        self.erase();
        let Some(action) = self
            .actions
            .borrow_mut()
            .extract_if(.., |action| action.task == task)
            .next()
        else {
            return;
        };
        let (colour, sign, text) = match ending {
            Ending::Done => (Colour::Green, "✓", action.text),
            Ending::Failed => (Colour::Red, "✗", action.text),
            Ending::Inconclusive(reason) => {
                (Colour::Yellow, "?", format!("{}: {reason}", action.text))
            }
        };
        let sign = self.output.borrow().paint(colour, sign);
        self.lines(&[line(&sign, action.began.elapsed(), &text)]);
    }

    fn warn(&self, text: &str) {
        let sign = self.output.borrow().paint(Colour::Yellow, "!");
        self.lines(&[format!("{sign} {}", printable_message(text))]);
    }

    fn show_log(&self, container: &str, lines: &[String]) {
        for line in lines {
            self.lines(&[printable_message(&format!("  {container} | {line}"))]);
        }
    }
}

impl<'a> Printer<'a> {
    pub(super) fn new(output: &'a mut Output) -> Self {
        Self {
            output: RefCell::new(output),
            actions: RefCell::default(),
            began: Instant::now(),
        }
    }

    /// Ends the actions that are left when the command ends.
    pub(super) fn fail_all(&self) {
        let tasks: Vec<_> = self
            .actions
            .borrow()
            .iter()
            .map(|action| action.task)
            .collect();
        for task in tasks {
            self.end(task, Ending::Failed);
        }
    }

    /// Prints lines that are printable already.
    pub(super) fn lines(&self, lines: &[String]) {
        self.erase();
        let _ = self.output.borrow_mut().lines(lines);
    }

    pub(super) fn table(&self, table: &Table) {
        self.erase();
        let _ = self.output.borrow_mut().table(table);
    }

    fn erase(&self) {
        if self.actions.borrow().iter().any(|action| action.is_live) {
            let _ = self.output.borrow_mut().write(ERASE_LINE);
        }
    }

    /// Shows the actions while they last. A terminal has one line, for the oldest.
    pub(super) async fn refresh(&self) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            let mut output = self.output.borrow_mut();
            match &mut self.actions.borrow_mut()[..] {
                [oldest, others @ ..] if oldest.is_live => {
                    oldest.count_up(others.len(), &mut output);
                }
                all => all.iter_mut().for_each(|action| action.remind(&mut output)),
            }
        }
    }
}

impl Action {
    fn count_up(&self, others: usize, output: &mut Output) {
        let mut line = line("…", self.began.elapsed(), &self.with_detail());
        if others > 0 {
            line += &format!(" (and {others} more)");
        }
        // A line that wraps cannot be erased.
        while columns(&line) >= output.width && line.pop().is_some() {}
        let _ = output.write(&format!("{ERASE_LINE}{line}"));
    }

    fn remind(&mut self, output: &mut Output) {
        let text = self.with_detail();
        if self.reminder.0 != text && self.reminder.1.elapsed() >= REMINDER_AFTER {
            let _ = output.lines([&line("…", self.began.elapsed(), &text)]);
            self.reminder = (text, Instant::now());
        }
    }

    fn with_detail(&self) -> String {
        if self.detail.is_empty() {
            self.text.clone()
        } else {
            format!("{}: {}", self.text, self.detail)
        }
    }
}

fn line(sign: &str, time: Duration, text: &str) -> String {
    format!("{sign} {:5.1} s  {text}", time.as_secs_f64())
}
