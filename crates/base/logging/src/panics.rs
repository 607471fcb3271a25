//! Logs and counts panics. They would otherwise go unnoticed, because a panic ends only one task,
//! and the proxy process has no standard error.

use std::{
    backtrace::{Backtrace, BacktraceStatus},
    panic::{self, PanicHookInfo},
    sync::{Mutex, atomic::Ordering},
    thread,
    time::{Duration, Instant},
};

use sys::{lock, process::process_stats::PANIC_COUNT};
use tracing::error;

/// Minimum time between two logged panics. Without this limit, a panic that every request triggers
/// would flood the log.
const PANIC_LOG_INTERVAL: Duration = Duration::from_secs(1);

static LAST_PANIC_LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);

pub(super) fn install_hook() {
    let print = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        let total = PANIC_COUNT.fetch_add(1, Ordering::Relaxed) + 1;
        if thread::current().name() == Some("main") {
            // A panic on the main thread ends the process before a queued line would be written, so
            // print it directly.
            print(panic);
        } else if may_log_panic_now(Instant::now()) {
            log_panic(panic, total);
        }
    }));
}

/// Rate-limits panic logging: returns whether a line may be written now, and if so records the
/// time.
fn may_log_panic_now(now: Instant) -> bool {
    let mut logged_at = lock(&LAST_PANIC_LOGGED_AT);
    let is_due = logged_at.is_none_or(|at| now >= at + PANIC_LOG_INTERVAL);
    if is_due {
        *logged_at = Some(now);
    }
    is_due
}

fn log_panic(panic: &PanicHookInfo<'_>, total: u64) {
    let backtrace = Backtrace::capture();
    let is_captured = backtrace.status() == BacktraceStatus::Captured;
    error!(
        reason = panic.payload_as_str(),
        location = panic.location().map(display),
        pid = std::process::id(),
        total,
        backtrace = is_captured.then(|| display(&backtrace)),
        "a task has panicked; please report this bug"
    );
}

#[cfg(test)]
mod tests {
    use std::{env, process::Command};

    use sys::log::log_format::LogFormat;

    use super::*;

    const IS_CHILD: &str = "PANICS_TEST_CHILD";
    const NAME: &str = "panics::tests::panics_are_counted_and_logged_without_a_flood";

    /// Runs itself in another process, since hook and log output are global.
    #[test]
    fn panics_are_counted_and_logged_without_a_flood() {
        if env::var_os(IS_CHILD).is_some() {
            crate::start(tracing::Level::ERROR, LogFormat::Json);
            for number in 1..=100 {
                let task = thread::spawn(move || panic!("number {number}"));
                task.join().unwrap_err();
            }
            crate::flush();
            return assert_eq!(PANIC_COUNT.load(Ordering::Relaxed), 100);
        }
        let mut child = Command::new(env::current_exe().unwrap());
        child.args(["--exact", NAME]).env(IS_CHILD, "1");
        let started = Instant::now();
        let output = child.env_remove("RUST_BACKTRACE").output().unwrap();
        let log = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.success(), "{log}");
        let lines_max = started.elapsed().as_secs() + 1;
        assert!(log.lines().count() as u64 <= lines_max, "{log}");
        let first: serde_json::Value = serde_json::from_str(log.lines().next().unwrap()).unwrap();
        assert_eq!([&first["level"], &first["reason"]], ["error", "number 1"]);
        assert!(first["msg"].as_str().unwrap().contains("panicked"));
        assert!(first["location"].as_str().unwrap().starts_with(file!()));
    }
}
