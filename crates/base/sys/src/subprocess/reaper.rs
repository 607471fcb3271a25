//! Reaps orphaned processes: the children of killed commands, and daemons such as HAProxy.
//!
//! When the agent is PID 1 of a container, it inherits all orphans and must reap them, or they stay
//! zombies forever. It reaps only the process groups of its own commands, and only after the
//! command itself has been waited for.
//!
//! When the agent is not PID 1, another process inherits the orphans. One system call per command
//! then shows that the agent has nothing to reap.

use std::sync::{Arc, Mutex};

use rustix::process::{Pid, WaitOptions, waitpgid};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;

/// Maximum number of watched process groups; beyond it the oldest is evicted. Only reached if a
/// command leaves a process behind on every run.
const WATCHED_GROUPS_MAX: usize = 1024;

/// Reaps orphans in the process groups of finished commands. Cheap to clone; clones share state.
#[derive(Debug, Clone, Default)]
pub struct ProcessReaper(Arc<Mutex<Vec<Pid>>>);

impl ProcessReaper {
    /// Watches a process group whose members this process may inherit as orphans, and reaps them
    /// when they exit. No other code may call `wait` on these processes.
    pub fn watch_group(&self, group: Pid) {
        if reap_group(group) {
            return;
        }
        let mut groups = crate::lock(&self.0);
        if groups.contains(&group) {
            return;
        }
        if groups.len() == WATCHED_GROUPS_MAX {
            groups.remove(0);
            tracing::debug!("health check commands leave too many processes behind");
        }
        groups.push(group);
    }

    /// Reaps exited children in the watched groups, until `shutdown`.
    pub async fn run(self, shutdown: CancellationToken) {
        let mut ended = match signal(SignalKind::child()) {
            Ok(ended) => ended,
            Err(error) => {
                tracing::warn!(%error, "cannot reap processes that health checks leave behind");
                return;
            }
        };
        while let Some(Some(())) = shutdown.run_until_cancelled(ended.recv()).await {
            let mut groups = crate::lock(&self.0);
            groups.retain(|group| !reap_group(*group));
        }
    }
}

/// Reaps this process's exited children in a process group. Returns `true` if this process has no
/// children left in the group.
///
/// That result is final. The kernel reparents orphans to this process no later than when their
/// parent is waited for, so no new child can appear in the group.
fn reap_group(group: Pid) -> bool {
    loop {
        match waitpgid(group, WaitOptions::NOHANG) {
            Ok(Some(_)) => {}
            Ok(None) => return false,
            Err(_) => return true,
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::time::Duration;

    use rustix::{
        io::Errno,
        process::{getpid, set_child_subreaper, test_kill_process},
    };
    use tokio::time::timeout;

    use super::*;
    use crate::subprocess::{
        command, shell_words,
        test_observer::{SpawnedProcessExitProbe, wait_for_exit},
    };

    /// Generous timeout that only a failing test reaches.
    const AMPLE: Duration = Duration::from_secs(30);

    /// Waits until a process is reaped: a zombie can still be sent signals.
    async fn gone(pid: Pid, mut ended: tokio::signal::unix::Signal) {
        let reaped = async {
            while test_kill_process(pid) != Err(Errno::SRCH) {
                tokio::select! {
                    _ = ended.recv() => {}
                    // The reaper runs on the same signal, before or after this test.
                    () = tokio::task::yield_now() => {}
                }
            }
        };
        timeout(AMPLE, reaped).await.expect("no zombie is left");
    }

    #[tokio::test]
    async fn inherited_children_of_a_killed_command_are_reaped() {
        // Become a subreaper, to inherit orphans like PID 1 of a container.
        set_child_subreaper(Some(getpid())).unwrap();
        let orphans = ProcessReaper::default();
        let shutdown = CancellationToken::new();
        let reaper = tokio::spawn(orphans.clone().run(shutdown.clone()));
        let witness = SpawnedProcessExitProbe::new();
        let line = shell_words::split(&witness.sleeping_grandchild_command()).unwrap();
        let check = tokio::spawn({
            let orphans = orphans.clone();
            async move { command::run(&line, AMPLE, &orphans).await }
        });
        let (grandchild, fifo, _witness) = witness.wait_for_process_start().await;
        let ended = signal(SignalKind::child()).unwrap();
        check.abort();
        wait_for_exit(fifo).await;
        gone(grandchild, ended).await;
        shutdown.cancel();
        reaper.await.unwrap();
        assert!(orphans.0.lock().unwrap().is_empty());
    }

    #[tokio::test]
    async fn command_without_children_is_not_watched() {
        let orphans = ProcessReaper::default();
        let words = ["/bin/true".to_owned()];
        command::run(&words, AMPLE, &orphans).await.unwrap();
        assert!(orphans.0.lock().unwrap().is_empty());
    }
}
