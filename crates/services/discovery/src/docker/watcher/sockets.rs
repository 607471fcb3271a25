//! Polls the listening sockets of project containers.

use std::{collections::BTreeSet, time::Duration};

use docker::Container;
use net::container_sockets::HOST_PROCFS_MOUNT;
use problem::Problem;
use sys::text::format_list_up_to;
use tokio::time::Instant;

use super::{
    super::{
        labels,
        observation::{ProcessVisibility, SocketObserver},
        project,
    },
    DockerWatcher, SessionEnd,
};
use crate::Instance;

/// Maximum time for which polling the sockets of several containers may delay event handling.
/// Containers that were not polled in that time are polled in the next batch.
const BATCH_TIME_LIMIT: Duration = Duration::from_millis(20);
/// Maximum number of services that one problem message names.
const SERVICES_IN_MESSAGE_MAX: usize = 4;

impl DockerWatcher {
    /// Starts observing a container's sockets, and reads them once before the container is first
    /// announced. Otherwise a restarted agent would briefly withdraw the observed ports that the
    /// previous agent announced.
    pub(super) async fn start_socket_observer(&mut self, container: &Container) {
        let id = &container.id;
        let is_wanted = project::is_reachable_via_stand_ins(container)
            && !labels::is_hidden_from_discovery(container);
        if !is_wanted || self.tracked.entry(id).socket_observer.is_some() {
            return;
        }
        let process = self
            .client
            .inspect_container_or_log(id)
            .await
            .and_then(|inspected| inspected.process);
        let observation = SocketObserver::new(
            id,
            process,
            container.is_up_under_a_minute(),
            Instant::now(),
        );
        self.tracked.entry(id).socket_observer = poll_batch(vec![observation]).await.pop();
        self.schedule_socket_poll();
    }

    /// Adds a container's listening sockets to its instance.
    ///
    /// A worker may inherit `EXPOSE` from a server's image without ever opening those ports. If
    /// `sidecar deploy` accepted the service without a listening port, the default health check
    /// therefore ignores the exposed ports until the container listens on one of them.
    pub(super) fn add_observed_sockets(&mut self, container: &Container, instance: &mut Instance) {
        let Some(observation) = &mut self.tracked.entry(&container.id).socket_observer else {
            return;
        };
        instance.sockets.clone_from(&observation.listeners);
        let mut sockets = instance.sockets.iter();
        observation.has_listened |= sockets.any(|socket| {
            !socket.ip().to_canonical().is_loopback()
                && instance.container_ports.contains(&socket.port())
        });
        if !observation.has_listened
            && instance.check.kind.is_none()
            && self.compose_projects.is_deployed_without_ports(container)
        {
            instance.container_ports.clear();
        }
    }

    /// Polls a container's sockets immediately. The caller must announce any change.
    pub(super) async fn reread_sockets(&mut self, id: &str) {
        let known = &mut self.tracked.entry(id).socket_observer;
        if let Some(observation) =
            known.take_if(|known| known.visibility == ProcessVisibility::Visible)
        {
            *known = poll_batch(vec![observation]).await.pop();
            self.schedule_socket_poll();
        }
    }

    /// Schedules an immediate read of a container's socket tables. Used when a sign other than the
    /// socket counters, such as a connection test, suggests that the sockets have changed.
    pub(super) fn schedule_socket_reread(&mut self, id: &str) {
        if let Some(observation) = &mut self.tracked.entry(id).socket_observer {
            observation.force_read_on_next_poll(Instant::now());
            self.schedule_socket_poll();
        }
    }

    fn schedule_socket_poll(&mut self) {
        self.poll_at = self
            .socket_observers()
            .map(|(_, observation)| observation.due_at)
            .min();
    }

    /// Polls the containers that are due, and announces their changes.
    pub(super) async fn poll_due_sockets(&mut self) -> Result<(), SessionEnd> {
        let now = Instant::now();
        let all = self.socket_observers().map(|(_, observation)| observation);
        let mut due = Vec::from_iter(all.filter(|observation| observation.due_at <= now).cloned());
        self.forced_reads.force_due_socket_reads(&mut due, now);
        for polled in poll_batch(due).await {
            let Some(known) = &mut self.tracked.entry(&polled.id).socket_observer else {
                continue;
            };
            let before = std::mem::replace(known, polled);
            if before.observed_listening_ports() != known.observed_listening_ports()
                || before.listeners != known.listeners
            {
                self.refresh_container(&before.id).await?;
            } else if before.visibility != known.visibility {
                self.publish_compose_projects();
            }
        }
        self.schedule_socket_poll();
        Ok(())
    }

    /// Returns a problem if the agent cannot see the processes of some containers.
    pub(super) fn invisible_processes_problem(&self) -> Option<Problem> {
        let hidden = self
            .socket_observers()
            .filter(|(_, observation)| observation.visibility == ProcessVisibility::Hidden);
        let instances = hidden.filter_map(|(id, _)| self.announced.get(id));
        // Skip containers that are stopping or paused. A killed container may have no visible
        // process although its exit is reported only much later.
        let running = instances.filter(|instance| !instance.is_leaving);
        let services = BTreeSet::from_iter(running.map(|instance| instance.record.name.as_str()));
        if services.is_empty() {
            return None;
        }
        let remedy = match sys::process::container::own_container_id() {
            Some(_) => format!("start the agent's container with -v /proc:{HOST_PROCFS_MOUNT}:ro"),
            None => "run the agent where /proc shows the containers' processes and their cgroups"
                .to_owned(),
        };
        let problem = Problem::warning(
            "docker",
            "only the declared ports of Compose services are reachable",
        )
        .with_cause(format!(
            "the agent does not see the processes of {}",
            format_list_up_to(&services, SERVICES_IN_MESSAGE_MAX)
        ))
        .with_remedy(format!("{remedy}, or list all other ports under `expose:`"));
        Some(problem)
    }

    /// Returns the socket observer of each observed container, with the container's short ID.
    fn socket_observers(&self) -> impl Iterator<Item = (&str, &SocketObserver)> {
        self.tracked
            .iter()
            .filter_map(|(id, tracked)| Some((id, tracked.socket_observer.as_ref()?)))
    }
}

/// Polls the containers' sockets on a blocking thread, and stops once
/// [`BATCH_TIME_LIMIT`] is used up. The first container is always polled.
async fn poll_batch(mut observations: Vec<SocketObserver>) -> Vec<SocketObserver> {
    let now = Instant::now();
    let polled = sys::task::spawn_blocking(move || {
        let start = std::time::Instant::now();
        for observation in &mut observations {
            observation.poll(now);
            if start.elapsed() > BATCH_TIME_LIMIT {
                break;
            }
        }
        observations
    });
    // The blocking task fails only when the runtime shuts down.
    polled.await.unwrap_or_default()
}
