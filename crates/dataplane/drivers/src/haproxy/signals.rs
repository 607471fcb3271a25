//! Graceful stop of HAProxy's processes.
//!
//! HAProxy starts as root, and its workers switch to an unprivileged user. Without `CAP_KILL`, root
//! cannot signal them. The workers that a reload replaces would then accept connections forever,
//! with their old routes. As a workaround, a thread of the agent switches to the workers' user and
//! sends the signal, since any process may signal processes of its own user.

use std::io;

use problem::Problem;
use rustix::process::{Pid, Signal, kill_process};

use super::HaproxyConfig;

/// Makes a HAProxy close its ports and exit after its last connection.
pub(crate) fn soft_stop(pid: Pid) {
    let workers = UnsignallableWorkers::find(&[pid]);
    match kill_process(pid, Signal::USR1) {
        Err(error) if !workers.0.iter().any(|worker| worker.pid == pid) => {
            warn_signal_failed(pid, &error.into());
        }
        _ => {
            tracing::info!(%pid, "HAProxy accepts no more connections and exits after the last one");
        }
    }
    workers.soft_stop();
}

fn warn_signal_failed(pid: Pid, error: &io::Error) {
    tracing::warn!(%pid, %error, "cannot stop HAProxy; run kill -USR1 {pid} as root");
}

/// Returns a warning if a HAProxy that this process starts cannot signal its workers.
pub(super) fn missing_cap_kill_warning(config: &HaproxyConfig) -> Option<Problem> {
    let changes_user = config.reload_command.is_none() && !["", "root"].contains(&&*config.user);
    (changes_user && system::is_root_without_cap_kill()).then(|| {
        Problem::warning("haproxy", "HAProxy cannot stop its own workers")
            .with_cause("it lacks the capability KILL, so sidecar stops the old ones after each reload")
            .with_remedy("add KILL to cap_add of this container, or CAP_KILL to CapabilityBoundingSet of this service")
    })
}

/// The running workers that HAProxy itself cannot signal. Usually there are none.
#[derive(Debug)]
pub(super) struct UnsignallableWorkers(Vec<NonRootHaproxyWorker>);

#[derive(Debug)]
#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
struct NonRootHaproxyWorker {
    pid: Pid,
    user: u32,
}

impl UnsignallableWorkers {
    /// Finds the workers that HAProxy cannot signal, among `pids` and their children.
    pub(super) fn find(pids: &[Pid]) -> Self {
        Self(match system::is_root_without_cap_kill() {
            true => system::non_root_workers(pids),
            false => Vec::new(),
        })
    }

    /// Makes the workers close their ports and exit after their last connection.
    pub(super) fn soft_stop(self) {
        for worker in self.0 {
            if let Err(error) = system::soft_stop_as_worker_user(&worker) {
                warn_signal_failed(worker.pid, &error);
            }
        }
    }
}

#[cfg(target_os = "linux")]
mod system {
    use std::{fs, io, thread};

    use rustix::{
        io::Errno,
        process::{Pid, Signal, Uid, geteuid, kill_process},
        thread::{CapabilitySet, capabilities, set_thread_res_uid},
    };

    use super::NonRootHaproxyWorker;

    pub(super) fn is_root_without_cap_kill() -> bool {
        geteuid().is_root()
            && capabilities(None).is_ok_and(|sets| !sets.effective.contains(CapabilitySet::KILL))
    }

    /// Returns the processes among `pids` and their children that do not run as root.
    pub(super) fn non_root_workers(pids: &[Pid]) -> Vec<NonRootHaproxyWorker> {
        let worker = |number: u32| {
            let status = fs::read_to_string(format!("/proc/{number}/status")).ok()?;
            let first_number = |name: &str| {
                let values = status.lines().find_map(|line| line.strip_prefix(name))?;
                values.split_whitespace().next()?.parse::<u32>().ok()
            };
            let (parent, user) = (first_number("PPid:")?, first_number("Uid:")?);
            let pid = Pid::from_raw(number.cast_signed())?;
            let is_child =
                Pid::from_raw(parent.cast_signed()).is_some_and(|pid| pids.contains(&pid));
            ((is_child || pids.contains(&pid)) && user != 0)
                .then_some(NonRootHaproxyWorker { pid, user })
        };
        net::port_owner::process_ids().filter_map(worker).collect()
    }

    pub(super) fn soft_stop_as_worker_user(worker: &NonRootHaproxyWorker) -> io::Result<()> {
        let (pid, user) = (worker.pid, Uid::from_raw(worker.user));
        // In the kernel, each thread has its own user IDs. Changing the real UID suffices, and
        // grants no access to files.
        let sender = thread::Builder::new().spawn(move || {
            set_thread_res_uid(user, None, None)?;
            kill_process(pid, Signal::USR1)
        })?;
        match sender.join() {
            // ESRCH means that the worker has already exited.
            Ok(Ok(()) | Err(Errno::SRCH)) => Ok(()),
            Ok(Err(error)) => Err(error.into()),
            Err(panic) => std::panic::resume_unwind(panic),
        }
    }
}

/// Stubs for systems other than Linux, which have no capabilities such as `CAP_KILL`.
#[cfg(not(target_os = "linux"))]
mod system {
    use super::{NonRootHaproxyWorker, Pid, io};

    pub(super) fn is_root_without_cap_kill() -> bool {
        false
    }

    pub(super) fn non_root_workers(_: &[Pid]) -> Vec<NonRootHaproxyWorker> {
        Vec::new()
    }

    pub(super) fn soft_stop_as_worker_user(_: &NonRootHaproxyWorker) -> io::Result<()> {
        Ok(())
    }
}
