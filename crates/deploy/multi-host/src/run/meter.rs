//! The progress of an upload or a copy.

use std::time::{Duration, Instant};

use compose::output::format_size;

use super::hosts::Reporter;

/// Interval between progress lines when the output is not a terminal.
const NON_TERMINAL_INTERVAL: Duration = Duration::from_secs(5);
const TERMINAL_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct ProgressMeter<'a> {
    reporter: Reporter,
    host: String,
    subject: &'a str,
    total: u64,
    done: u64,
    began: Instant,
    reported: Option<Instant>,
}

impl<'a> ProgressMeter<'a> {
    pub(super) fn new(reporter: Reporter, host: &str, subject: &'a str, total: u64) -> Self {
        Self {
            reporter,
            host: host.to_owned(),
            subject,
            total,
            done: 0,
            began: Instant::now(),
            reported: None,
        }
    }

    pub(super) fn print_status(&self, text: &str) {
        (self.reporter.line)(&self.host, &format!("… {}: {text}", self.subject));
    }

    /// Counts `bytes`, and prints the progress if it is due. `verb` is a past participle, such as
    /// "copied".
    pub(super) fn add_bytes(&mut self, bytes: usize, verb: &str) {
        self.done += bytes as u64;
        let interval = if self.reporter.is_live {
            TERMINAL_INTERVAL
        } else {
            NON_TERMINAL_INTERVAL
        };
        if self.reported.unwrap_or(self.began).elapsed() < interval {
            return;
        }
        // The bytes sent may exceed the expected total, because an archive is larger than its
        // files.
        let total = self.done.max(self.total).max(1);
        let millis = u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        let (percent, rate) = (
            self.done * 100 / total,
            format_size(self.done * 1000 / millis),
        );
        self.print_status(&format!(
            "{} of {} {verb} ({percent}%, {rate}/s)",
            format_size(self.done),
            format_size(total)
        ));
        self.reported = Some(Instant::now());
    }

    pub(super) fn has_printed_progress(&self) -> bool {
        self.reported.is_some()
    }
}
