//! The steps with their times: a line that counts up in a terminal, and plain lines in a pipeline.
//!
//! Errors of the output are ignored. A release must not stop halfway because its reader has gone.

use std::{cell::RefCell, convert::Infallible, time::Duration};

use tokio::time::{Instant, sleep};

use crate::terminal::{
    output::{Colour, Output},
    table::Table,
    text::printable_message,
    wrap::columns,
};

const REFRESH_INTERVAL: Duration = Duration::from_millis(100);
/// Time after which a pipeline gets a line about a step that lasts, and the shortest time between two of them.
const REMINDER_AFTER: Duration = Duration::from_secs(8);
/// Moves to the beginning of the line, and erases it.
const ERASE_LINE: &str = "\r\u{1b}[K";

pub(super) struct Progress<'a> {
    output: RefCell<&'a mut Output>,
    step: RefCell<Option<Step>>,
    pub(super) began: Instant,
}

struct Step {
    text: String,
    /// The present reason for its wait.
    detail: String,
    began: Instant,
    /// Whether its line counts up. It does not while another program writes.
    is_live: bool,
    /// The last line about it in a pipeline, and the time of that.
    reminder: (String, Instant),
}

impl<'a> Progress<'a> {
    pub(super) fn new(output: &'a mut Output) -> Self {
        Self {
            output: RefCell::new(output),
            step: RefCell::new(None),
            began: Instant::now(),
        }
    }

    /// Begins a step. The one before it has succeeded.
    pub(super) fn begin(&self, subject: &str, action: &str) {
        self.end();
        let is_terminal = self.output.borrow().is_terminal();
        let is_dumb = std::env::var("TERM").is_ok_and(|kind| kind == "dumb");
        self.step.replace(Some(Step {
            text: printable_message(&format!("{subject}: {action}")),
            detail: String::new(),
            began: Instant::now(),
            is_live: is_terminal && !is_dumb,
            reminder: (String::new(), Instant::now()),
        }));
    }

    /// The same for a step in which another program writes to the terminal.
    pub(super) fn begin_with_output(&self, subject: &str, action: &str) {
        self.begin(subject, action);
        if let Some(step) = &mut *self.step.borrow_mut() {
            step.is_live = false;
            step.reminder.0.clone_from(&step.text);
        }
    }

    pub(super) fn detail(&self, detail: &str) {
        if let Some(step) = &mut *self.step.borrow_mut() {
            step.detail = printable_message(detail.trim());
        }
    }

    /// Ends the present step, if there is one.
    pub(super) fn end(&self) {
        self.finish(Colour::Green, "✓");
    }

    pub(super) fn fail(&self) {
        self.finish(Colour::Red, "✗");
    }

    fn finish(&self, colour: Colour, sign: &str) {
        self.erase();
        if let Some(step) = self.step.take() {
            let sign = self.output.borrow().paint(colour, sign);
            self.lines(&[line(&sign, step.began.elapsed(), &step.text)]);
        }
    }

    /// Prints a warning.
    pub(super) fn note(&self, text: &str) {
        let sign = self.output.borrow().paint(Colour::Yellow, "!");
        self.lines(&[format!("{sign} {}", printable_message(text))]);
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
        if self.step.borrow().as_ref().is_some_and(|step| step.is_live) {
            let _ = self.output.borrow_mut().write(ERASE_LINE);
        }
    }

    /// Shows the present step while it lasts.
    pub(super) async fn refresh(&self) -> Infallible {
        loop {
            sleep(REFRESH_INTERVAL).await;
            if let Some(step) = &mut *self.step.borrow_mut() {
                step.show(&mut self.output.borrow_mut());
            }
        }
    }
}

impl Step {
    fn show(&mut self, output: &mut Output) {
        let text = match self.detail.is_empty() {
            true => self.text.clone(),
            false => format!("{}: {}", self.text, self.detail),
        };
        let mut line = line("…", self.began.elapsed(), &text);
        if self.is_live {
            // A line that wraps cannot be erased.
            while columns(&line) >= output.width && line.pop().is_some() {}
            let _ = output.write(&format!("{ERASE_LINE}{line}"));
        } else if self.reminder.0 != text && self.reminder.1.elapsed() >= REMINDER_AFTER {
            let _ = output.lines([&line]);
            self.reminder = (text, Instant::now());
        }
    }
}

fn line(sign: &str, time: Duration, text: &str) -> String {
    format!("{sign} {:5.1} s  {text}", time.as_secs_f64())
}
