//! Process-wide registry of the current problems. Like the log, it is only for reporting: no
//! decision depends on it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use tracing::{debug, info, warn};

use crate::Problem;

/// Maximum number of problems stored per reporter, and returned by [`current_problems`].
const REPORTED_PROBLEMS_MAX: usize = 1000;
/// Maximum number of log lines about one problem while it lasts.
const LOG_LINES_PER_PROBLEM_MAX: usize = 4;

static PROBLEM_REGISTRY: Mutex<BTreeMap<u64, Vec<Problem>>> = Mutex::new(BTreeMap::new());
static NEXT_REPORTER_KEY: AtomicU64 = AtomicU64::new(0);

/// Returns the current problems of this process. Failures come first; problems of equal severity
/// are sorted by their `part` and `subject` fields.
pub fn current_problems() -> Vec<Problem> {
    let register = lock_registry();
    let mut problems: Vec<&Problem> = register.values().flatten().collect();
    problems.sort_by_key(|problem| {
        let severity = std::cmp::Reverse(problem.severity);
        (severity, &problem.part, &problem.subject)
    });
    problems
        .into_iter()
        .take(REPORTED_PROBLEMS_MAX)
        .cloned()
        .collect()
}

fn lock_registry() -> MutexGuard<'static, BTreeMap<u64, Vec<Problem>>> {
    PROBLEM_REGISTRY
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
}

/// Handle through which one component reports its problems. Dropping it clears them without
/// logging.
#[derive(Debug)]
pub struct ProblemReporter {
    key: u64,
    /// The remedies already logged for each current problem, keyed by the problem's `what`.
    logged: BTreeMap<String, BTreeSet<String>>,
    /// Whether to log at `debug` level only.
    is_quiet: bool,
}

impl Default for ProblemReporter {
    fn default() -> Self {
        Self {
            key: NEXT_REPORTER_KEY.fetch_add(1, Ordering::Relaxed),
            logged: BTreeMap::new(),
            is_quiet: false,
        }
    }
}

impl ProblemReporter {
    /// Makes this reporter log only at `debug` level from now on. Use this for problems that the
    /// reader of this process's log cannot fix.
    pub fn log_at_debug_level(&mut self) {
        self.is_quiet = true;
    }

    /// Replaces the problems of this reporter. Logs a problem when it appears, when its remedy
    /// changes, and when it is resolved. A changed cause is not logged, as causes may alternate
    /// between retries.
    pub fn replace_problems(&mut self, problems: impl IntoIterator<Item = Problem>) {
        let mut problems: Vec<Problem> = problems.into_iter().take(REPORTED_PROBLEMS_MAX).collect();
        problems.dedup();
        if problems.is_empty() && self.logged.is_empty() {
            return;
        }
        let mut ended = std::mem::take(&mut self.logged);
        for problem in &problems {
            let (what, remedy) = (&problem.what, problem.remedy_with_command());
            let logged = self.logged.entry(what.clone());
            let logged = logged.or_insert_with(|| ended.remove(what).unwrap_or_default());
            if logged.len() < LOG_LINES_PER_PROBLEM_MAX && logged.insert(remedy.clone()) {
                let [cause, remedy] =
                    [&problem.cause, &remedy].map(|text| (!text.is_empty()).then_some(&**text));
                if self.is_quiet {
                    debug!(cause, remedy, "{what}");
                } else {
                    warn!(cause, remedy, "{what}");
                }
            }
        }
        for what in ended.keys() {
            if self.is_quiet {
                debug!("resolved: {what}");
            } else {
                info!("resolved: {what}");
            }
        }
        lock_registry().insert(self.key, problems);
    }

    /// Replaces this reporter's problem without logging it, for conditions that usually resolve
    /// themselves. Do not mix this with [`Self::replace_problems`] on one reporter.
    pub fn set_without_logging(&mut self, problem: Option<Problem>) {
        lock_registry().insert(self.key, Vec::from_iter(problem));
    }

    /// Returns the problems of this reporter.
    pub fn problems(&self) -> Vec<Problem> {
        lock_registry().get(&self.key).cloned().unwrap_or_default()
    }
}

impl Drop for ProblemReporter {
    fn drop(&mut self) {
        lock_registry().remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use std::{io, sync::Arc};

    use super::*;

    #[derive(Clone, Default)]
    struct Log(Arc<Mutex<Vec<u8>>>);

    impl io::Write for Log {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().write(bytes)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// All cases share one test, because `tracing` caches across threads whether a callsite has a
    /// subscriber.
    #[test]
    fn outage_is_listed_and_logged_once_per_remedy() {
        let log = Log::default();
        let writer = log.clone();
        let format = tracing_subscriber::fmt().without_time().with_ansi(false);
        let format = format.with_target(false).with_level(false);
        let subscriber = format.with_writer(move || writer.clone()).finish();
        let _default = tracing::subscriber::set_default(subscriber);

        let outage = |cause, remedy| {
            Problem::failed("docker", "down")
                .with_cause(cause)
                .with_remedy(remedy)
        };
        let (mut labels, mut daemon) = (ProblemReporter::default(), ProblemReporter::default());
        let typo = Problem::warning("docker", "typo");
        labels.replace_problems([typo.clone()]);
        for _ in 0..1000 {
            daemon.replace_problems([outage("refused", "start it")]);
            daemon.replace_problems([outage("reset", "start it")]);
            daemon.replace_problems([outage("denied", "allow it")]);
        }
        assert_eq!(
            current_problems(),
            [outage("denied", "allow it"), typo.clone()]
        );
        daemon.replace_problems(None);
        assert_eq!(current_problems(), [typo]);
        daemon.replace_problems([outage("reset", "start it")]);
        drop((labels, daemon));
        assert_eq!(current_problems(), []);

        let log = String::from_utf8(log.0.lock().unwrap().clone()).unwrap();
        let expected = [
            "typo",
            r#"down cause="refused" remedy="start it""#,
            r#"down cause="denied" remedy="allow it""#,
            "resolved: down",
            r#"down cause="reset" remedy="start it""#,
        ];
        assert_eq!(log.lines().collect::<Vec<_>>(), expected);
    }
}
