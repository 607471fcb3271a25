//! Withdrawal of this host's instances before it shuts down.
//!
//! The agent outlasts the engine, because containers call services until they end. So its departure comes too late for their
//! callers. `sidecar-shutdown.service` sends a signal before the engine stops, and waits for a file. After the signal, `health`
//! treats every instance like a container that has got its stop signal. Unlike a drain, that is not stored, and the last instance
//! of a service goes on serving.

use std::{env, fs, future::pending, path::Path, time::Duration};

use api::http::{Api, await_withdrawal};
use problem::{Problem, Reporter};
use tracing::{info, warn};

use super::Agent;

/// Time for the confirmations of other hosts and the end of open connections. These get as long when an agent leaves.
const TIMEOUT: Duration = Duration::from_secs(5);
/// File in the runtime directory of the unit, which lets the shutdown continue.
const DONE_FILE: &str = "withdrawn";

impl Agent {
    /// Starts the task that reports the end of a withdrawal.
    pub(super) fn start_withdrawal(&self, api: Api) {
        let directory = env::var_os("RUNTIME_DIRECTORY");
        let file = directory.map(|directory| Path::new(&directory).join(DONE_FILE));
        if let Some(file) = &file {
            // It exists only if the previous agent has withdrawn and no boot has followed.
            let _ = fs::remove_file(file);
        }
        let withdrawal = self.withdrawal.clone();
        self.spawn(async move {
            withdrawal.cancelled().await;
            let mut reporter = Reporter::default();
            reporter.set([problem()]);
            await_withdrawal(&api, TIMEOUT).await;
            info!("withdrew the instances of this host");
            if let Some(file) = file
                && let Err(error) = fs::write(&file, "")
            {
                warn!(%error, path = %file.display(), "cannot report the withdrawal to systemd");
            }
            pending::<()>().await;
        });
    }
}

fn problem() -> Problem {
    Problem::warning("drain", "this host is shutting down")
        .because(
            "after SIGUSR2, an instance gets traffic only if it is the last one of its service",
        )
        .fix("if the host stays up, restart the agent")
}
