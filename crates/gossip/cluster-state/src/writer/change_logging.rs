//! Logs each catalog change on its own line. In a burst of changes, such as when a host dies, most
//! changes are only counted.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use catalog::{CatalogInstanceChange, Status};
use tracing::info;

/// Maximum number of changes that get their own log line in one rate-limit window. Further changes
/// are summed up in a single line when the window ends.
const LOG_LINES_PER_WINDOW_MAX: usize = 20;
/// Length of a rate-limit window, which starts with the first change after the previous window has
/// ended.
const RATE_LIMIT_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of instances that are remembered as not ready.
const UNREADY_INSTANCES_MAX: usize = 4096;

/// Rate-limits the log lines for catalog changes.
#[derive(Debug, Default)]
pub(crate) struct ChangeLogger {
    began: Option<Instant>,
    logged: usize,
    /// Number of changes without their own line, by their new status.
    suppressed: BTreeMap<Status, usize>,
    /// IDs of the instances that were last logged as not ready.
    unready: BTreeSet<String>,
}

impl ChangeLogger {
    /// Logs these changes. If a rate-limit window has ended, also logs how many changes it
    /// suppressed, so call this at the deadline even if there are no changes.
    pub(crate) fn log_changes(&mut self, changes: &[CatalogInstanceChange], now: Instant) {
        for line in self.select_log_lines(changes, now) {
            match line {
                // Most services fail their first checks while starting, so this change is not
                // alarming. The instance's own host warns if the failure persists.
                LogLine::Change(change)
                    if change.previous == Status::Unknown
                        && change.record.status == Status::Unhealthy =>
                {
                    let record = &change.record;
                    if self.unready.len() == UNREADY_INSTANCES_MAX {
                        self.unready.clear();
                    }
                    self.unready.insert(record.id.clone());
                    info!(
                        service = record.name,
                        instance = record.id,
                        host = record.hostname,
                        "service is not ready yet"
                    );
                }
                LogLine::Change(change) => {
                    let record = &change.record;
                    let was_unready = self.unready.remove(&record.id);
                    let is_known = !was_unready
                        && ![Status::Unknown, record.status].contains(&change.previous);
                    let moved = change.address_changes.first();
                    info!(
                        service = record.name,
                        instance = record.id,
                        host = record.hostname,
                        from = is_known.then(|| display(change.previous)),
                        to = %record.status,
                        old_address = moved.map(|moved| display(&moved.from)),
                        new_address = moved.map(|moved| display(&moved.to)),
                        "service changed"
                    );
                }
                LogLine::Suppressed { count, now } => info!(
                    more = count,
                    now, "more services changed; see /api/v2/changes"
                ),
            }
        }
    }

    /// When [`ChangeLogger::log_changes`] must be called even without new changes, to log the count
    /// of suppressed ones.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        let began = self.began.filter(|_| !self.suppressed.is_empty())?;
        Some(began + RATE_LIMIT_WINDOW)
    }

    fn select_log_lines<'a>(
        &mut self,
        changes: &'a [CatalogInstanceChange],
        now: Instant,
    ) -> Vec<LogLine<'a>> {
        let mut lines = Vec::new();
        if self
            .began
            .is_some_and(|began| now - began >= RATE_LIMIT_WINDOW)
        {
            self.began = None;
            self.logged = 0;
            let suppressed = std::mem::take(&mut self.suppressed);
            if !suppressed.is_empty() {
                lines.push(LogLine::Suppressed {
                    count: suppressed.values().sum(),
                    now: suppressed
                        .iter()
                        .map(|(status, count)| format!("{count} {status}"))
                        .collect::<Vec<_>>()
                        .join(", "),
                });
            }
        }
        // Skip the status `Unknown`: a new instance is logged once its first health check has a
        // result.
        for change in changes
            .iter()
            .filter(|change| change.record.status != Status::Unknown)
        {
            self.began.get_or_insert(now);
            if self.logged < LOG_LINES_PER_WINDOW_MAX {
                self.logged += 1;
                lines.push(LogLine::Change(change));
            } else {
                *self.suppressed.entry(change.record.status).or_default() += 1;
            }
        }
        lines
    }
}

#[derive(Debug, PartialEq)]
enum LogLine<'a> {
    Change(&'a CatalogInstanceChange),
    Suppressed { count: usize, now: String },
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_cluster;

    fn changes(count: usize, status: Status) -> Vec<CatalogInstanceChange> {
        let record = test_cluster::service("node-a", "a", 1, status);
        let change = CatalogInstanceChange {
            record: record.into(),
            previous: Status::Unknown,
            address_changes: Vec::new(),
            time: catalog::Timestamp::EPOCH,
            derived: false,
        };
        vec![change; count]
    }

    #[test]
    fn few_changes_are_logged_and_many_are_counted() {
        let start = Instant::now();
        let mut log = ChangeLogger::default();
        let (alive, gone) = (changes(15, Status::Alive), changes(500, Status::Tombstone));
        assert_eq!(
            log.select_log_lines(&changes(1, Status::Unknown), start),
            []
        );
        assert_eq!(log.select_log_lines(&alive, start).len(), 15);
        assert_eq!(log.deadline(), None);
        assert_eq!(
            log.select_log_lines(&gone, start + RATE_LIMIT_WINDOW / 2)
                .len(),
            5
        );
        assert_eq!(
            log.select_log_lines(&alive, start + RATE_LIMIT_WINDOW / 2),
            []
        );
        assert_eq!(log.deadline(), Some(start + RATE_LIMIT_WINDOW));
        let rest = log.select_log_lines(&[], start + RATE_LIMIT_WINDOW);
        let now = "15 Alive, 495 Tombstone".to_owned();
        assert_eq!(rest, [LogLine::Suppressed { count: 510, now }]);
        assert_eq!(log.deadline(), None);
        assert_eq!(
            log.select_log_lines(&alive, start + RATE_LIMIT_WINDOW)
                .len(),
            15
        );
        assert_eq!(log.select_log_lines(&[], start + 3 * RATE_LIMIT_WINDOW), []);
    }
}
