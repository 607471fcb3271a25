//! The live progress display of a deploy on a terminal: one line per service and host. No I/O.

use std::time::{Duration, Instant};

use compose::output::{self, BUILD_ACTION, PULL_ACTION, STAND_IN_NOUN, StepLine, StepStatus};

use super::DeployOutcome;

/// Maximum number of rows in the live progress display. Once it is full, further steps are printed
/// as plain lines.
const ROWS_MAX: usize = 2000;

#[derive(Debug, Default)]
pub(super) struct ProgressBoard {
    /// The rows, in the order in which their first steps were reported.
    rows: Vec<BoardRow>,
    /// For each host that is waiting between steps: its name, and a line that says what it waits
    /// for. The entry is removed at the host's next step.
    waits: Vec<(String, String)>,
}

#[derive(Debug)]
struct BoardRow {
    host: String,
    subject: String,
    /// The action's name if this row shows an image build or pull. Such a row may cover several
    /// services. `None` for the row of a single service.
    image_action: Option<&'static str>,
    text: String,
    /// The number of the row's finished steps, and their total duration.
    steps: usize,
    time: Duration,
    /// When the running step began.
    running_since: Option<Instant>,
    /// The text of the row's first failed step. It is kept so that the rollback steps that follow
    /// do not hide the failure.
    failure: Option<String>,
}

impl ProgressBoard {
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty() && self.waits.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.rows.len() >= ROWS_MAX
    }

    pub(super) fn set_waiting_line(&mut self, host: &str, line: &str) {
        self.waits.retain(|(other, _)| other != host);
        self.waits.push((host.to_owned(), line.to_owned()));
    }

    pub(super) fn add_step(&mut self, host: &str, step: &StepLine<'_>, now: Instant) {
        self.waits.retain(|(other, _)| other != host);
        let action = step.text.split(':').next().unwrap_or_default();
        let image_action = [BUILD_ACTION, PULL_ACTION]
            .into_iter()
            .find(|known| *known == action);
        let subjects = match image_action {
            Some(_) => vec![step.subject.to_owned()],
            None => step.services().map(row_label).collect(),
        };
        for subject in subjects {
            self.find_or_add_row(host, subject, image_action)
                .apply_step(step, now);
        }
    }

    fn find_or_add_row(
        &mut self,
        host: &str,
        subject: String,
        image_action: Option<&'static str>,
    ) -> &mut BoardRow {
        let known = self.rows.iter().position(|row| {
            row.host == host && row.subject == subject && row.image_action == image_action
        });
        let position = known.unwrap_or_else(|| {
            self.rows.push(BoardRow {
                host: host.to_owned(),
                subject,
                image_action,
                text: String::new(),
                steps: 0,
                time: Duration::ZERO,
                running_since: None,
                failure: None,
            });
            self.rows.len() - 1
        });
        &mut self.rows[position]
    }

    /// Returns at most `height` lines, each with its host. The oldest finished rows are dropped
    /// first.
    pub(super) fn visible_lines(&self, now: Instant, height: usize) -> Vec<(&str, String)> {
        let mut surplus = (self.rows.len() + self.waits.len()).saturating_sub(height);
        let mut lines = Vec::new();
        for row in &self.rows {
            if surplus > 0 && row.running_since.is_none() {
                surplus -= 1;
            } else {
                lines.push((&*row.host, row.line(now, None)));
            }
        }
        lines.extend(
            self.waits
                .iter()
                .map(|(host, line)| (&**host, line.clone())),
        );
        lines.truncate(height);
        lines
    }

    pub(super) fn final_lines(&self, now: Instant, outcome: DeployOutcome) -> Vec<(&str, String)> {
        self.rows
            .iter()
            .map(|row| (&*row.host, row.line(now, Some(outcome))))
            .collect()
    }
}

/// Returns the label of a service's row. All stand-ins (containers that forward to services on
/// other hosts) of one host share a single row.
fn row_label(service: &str) -> String {
    match service.split_once(' ') {
        Some((_, noun)) if noun.starts_with(STAND_IN_NOUN) => format!("{STAND_IN_NOUN}s"),
        _ => service.to_owned(),
    }
}

impl BoardRow {
    fn apply_step(&mut self, step: &StepLine<'_>, now: Instant) {
        step.text.clone_into(&mut self.text);
        if step.sign == StepStatus::Running {
            self.running_since = now.checked_sub(step.time).or(Some(now));
            return;
        }
        self.running_since = None;
        self.steps += 1;
        self.time = self.time.saturating_add(step.time);
        if step.sign == StepStatus::Failed {
            self.failure.get_or_insert_with(|| self.text.clone());
        }
    }

    fn line(&self, now: Instant, outcome: Option<DeployOutcome>) -> String {
        let (sign, text) = match (outcome, self.running_since, &self.failure) {
            (None, Some(_), _) => (StepStatus::Running, &*self.text),
            // Show "done" for a row with several steps. The text of its last step, such as stopping
            // the old container, would not summarise them.
            (Some(DeployOutcome::Success), _, _) if self.steps > 1 => (StepStatus::Done, "done"),
            (_, _, Some(failure)) => (StepStatus::Failed, &**failure),
            (Some(DeployOutcome::Failure), Some(_), None) => (StepStatus::Failed, &*self.text),
            _ => (StepStatus::Done, &*self.text),
        };
        let running = self
            .running_since
            .map_or(Duration::ZERO, |since| now.duration_since(since));
        output::format_step(
            sign,
            self.time.saturating_add(running),
            &format!("{}: {text}", self.subject),
        )
    }
}
