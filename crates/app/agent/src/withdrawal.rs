//! Takes this host's instances out of rotation before the host shuts down.
//!
//! systemd stops the agent after the Docker daemon, because containers need the agent's routes
//! until they exit. By then this host's containers are gone, and their clients on other hosts would
//! have seen errors.
//!
//! To avoid that, `sidecar-shutdown.service` sends SIGUSR2 to the agent before Docker stops, and
//! waits until the agent creates a file. After the signal, the health checker treats every instance
//! like a container that has received its stop signal. Unlike a drain, this state is not stored,
//! and the last instance of a service keeps serving.

use std::{env, fs, future::pending, path::Path, time::Duration};

use api::http::{Api, await_clients_moved};
use problem::{Problem, ProblemReporter};
use tracing::{info, warn};

use super::Agent;

/// How long a host that is shutting down waits for other hosts to stop routing to its instances,
/// and for open connections to close. It matches the time that open connections get when an agent
/// leaves the cluster.
const SHUTDOWN_DRAIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Name of the marker file that the agent creates in its systemd runtime directory once its
/// instances are out of rotation. The host's shutdown waits for this file.
const DRAINED_MARKER_FILE: &str = "withdrawn";

impl Agent {
    /// Starts the task that handles SIGUSR2. After the signal, the task waits until clients have
    /// moved off this host's instances. It then creates the marker file that lets the host's
    /// shutdown continue.
    pub(super) fn drain_on_sigusr2(&self, api: Api) {
        let directory = env::var_os("RUNTIME_DIRECTORY");
        let file = directory.map(|directory| Path::new(&directory).join(DRAINED_MARKER_FILE));
        if let Some(file) = &file {
            // Remove a leftover marker file. Errors are ignored, because usually there is no such
            // file. It exists only if the previous agent took its instances out of rotation for a
            // shutdown, and the host has not rebooted since.
            let _ = fs::remove_file(file);
        }
        let withdrawal = self.withdrawal.clone();
        self.spawn_until_shutdown(async move {
            withdrawal.cancelled().await;
            let mut reporter = ProblemReporter::default();
            reporter.replace_problems([shutting_down_warning()]);
            await_clients_moved(&api, SHUTDOWN_DRAIN_TIMEOUT).await;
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

fn shutting_down_warning() -> Problem {
    Problem::warning("drain", "this host is shutting down")
        .with_cause(
            "after SIGUSR2, an instance gets traffic only if it is the last one of its service",
        )
        .with_remedy("if the host stays up, restart the agent")
}
