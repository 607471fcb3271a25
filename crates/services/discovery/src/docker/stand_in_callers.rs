//! Decides whether a stand-in (a container that forwards connections to a service) must keep
//! running after its stop signal. Other containers may still call the service while they shut down.
//!
//! When the Docker daemon shuts down, it signals all containers at once. It then accepts no new
//! requests, but still writes to open event streams. The Docker watcher drops its stream when a
//! request fails, so this module opens a separate stream on hosts that have a stand-in.
//!
//! While the daemon is up, its events do not distinguish a stop from a restart. Waiting would be
//! harmful during `docker compose restart`: the stand-in would restart last, and could lose the IP
//! address that its restarted callers have already resolved. With a running daemon, a stand-in
//! therefore only waits if a `docker stop` on this host names both it and a caller, as `docker stop
//! $(docker ps -q)` does.

use std::{convert::Infallible, time::Duration};

use catalog::LocalHost;
use docker::{Container, DaemonEndpoint, DaemonError, DockerClient, EventAction, short_id};
use net::{container_sockets::command_lines_of_program, resolver::Resolver};
use tokio::{sync::watch, time::sleep};

use super::project::STAND_IN_LABEL;

/// Delay before retrying after a Docker API error.
const DOCKER_API_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Timeout of the ping that detects a shutdown. With socket activation, a request to a daemon that
/// is shutting down hangs until the next daemon starts.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Tracks this host's running containers, to find the callers of stand-ins. Clones share the state.
#[derive(Debug, Clone)]
pub struct StandInCallerTracker {
    endpoint: DaemonEndpoint,
    resolver: Resolver,
    /// The running containers. Empty while there is no event stream, since exits would be missed.
    running_tx: watch::Sender<Vec<RunningContainer>>,
}

#[derive(Debug, Clone)]
struct RunningContainer {
    id: String,
    name: String,
    networks: Vec<String>,
    /// If the container is a stand-in, the service that it stands in for.
    stands_in_for: Option<String>,
}

impl StandInCallerTracker {
    /// Creates a tracker, which stays empty until [`Self::track_running_containers`] runs.
    pub fn new(endpoint: DaemonEndpoint, resolver: Resolver) -> Self {
        Self {
            endpoint,
            resolver,
            running_tx: watch::Sender::default(),
        }
    }

    /// Whether a stand-in of a service has to keep serving after its stop signal.
    pub async fn must_serve_after_stop_signal(&self, service: &str) -> bool {
        let running = self.running_tx.borrow().clone();
        if !has_callers(&running, service) {
            return false;
        }
        let commands = sys::task::run_blocking_work(|| command_lines_of_program("docker")).await;
        has_callers(&containers_stopped_by(&commands, &running), service)
            || self.client().ping(PING_TIMEOUT).await.is_err()
    }

    /// Follows Docker's events, starting once this host has a stand-in.
    pub async fn track_running_containers(self, mut host_rx: watch::Receiver<LocalHost>) {
        let has_stand_ins = |host: &LocalHost| !host.compose_issues.stand_ins.is_empty();
        while host_rx.wait_for(has_stand_ins).await.is_ok() {
            let Err(error) = self.follow_events().await;
            tracing::debug!(%error, "cannot follow the callers of stand-ins");
            self.running_tx.send_replace(Vec::new());
            sleep(DOCKER_API_RETRY_DELAY).await;
        }
    }

    async fn follow_events(&self) -> Result<Infallible, DaemonError> {
        let mut client = self.client();
        client.negotiate_api_version().await?;
        let mut events = client.watch_discovery_events(None).await?;
        self.add_containers(&client.list_containers().await?.containers);
        loop {
            match events.next().await?.action {
                // Ignore a failed listing instead of closing the event stream: the daemon may be
                // shutting down, and would not accept a new stream.
                EventAction::Started(id) => {
                    if let Ok(listing) = client.list_running_by_id(&id).await {
                        self.add_containers(&listing.containers);
                    }
                }
                EventAction::Exited(id)
                | EventAction::Removed(id)
                | EventAction::Failed { id, .. } => {
                    self.running_tx
                        .send_modify(|all| all.retain(|one| one.id != id));
                }
                _ => {}
            }
        }
    }

    fn add_containers(&self, containers: &[Container]) {
        self.running_tx.send_modify(|all| {
            for container in containers
                .iter()
                .filter(|one| one.is_running() || one.is_paused())
            {
                all.retain(|one| one.id != container.id);
                let networks = container
                    .addresses_by_network()
                    .map(|(name, _)| name.to_owned());
                all.push(RunningContainer {
                    id: container.id.clone(),
                    name: container.display_name().to_owned(),
                    networks: networks.collect(),
                    stands_in_for: container.label(STAND_IN_LABEL).map(str::to_owned),
                });
            }
        });
    }

    fn client(&self) -> DockerClient {
        DockerClient::new(self.endpoint.clone(), self.resolver.clone())
    }
}

/// The containers that these `docker` commands stop.
fn containers_stopped_by(
    commands: &[Vec<String>],
    all: &[RunningContainer],
) -> Vec<RunningContainer> {
    let is_named = |container: &&RunningContainer| {
        let mut targets = commands
            .iter()
            .flat_map(|args| args.iter().skip_while(|arg| *arg != "stop"));
        targets
            .any(|target| *target == container.name || short_id(target) == short_id(&container.id))
    };
    all.iter().filter(is_named).cloned().collect()
}

fn has_callers(all: &[RunningContainer], service: &str) -> bool {
    let stand_ins = all
        .iter()
        .filter(|one| one.stands_in_for.as_deref() == Some(service));
    let networks: Vec<_> = stand_ins.flat_map(|one| &one.networks).collect();
    all.iter()
        .filter(|one| one.stands_in_for.is_none())
        .any(|one| one.networks.iter().any(|name| networks.contains(&name)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn callers_share_a_network_with_the_stand_in_and_are_not_stand_ins() {
        let running = |network: &str, service: Option<&str>| RunningContainer {
            id: String::new(),
            name: String::new(),
            networks: vec![network.to_owned()],
            stands_in_for: service.map(str::to_owned),
        };
        for (other, expected) in [
            (running("back", None), true),
            (running("front", None), false),
            (running("back", Some("shop/api")), false),
        ] {
            let all = [running("back", Some("shop/db")), other];
            assert_eq!(has_callers(&all, "shop/db"), expected, "{all:?}");
        }
    }
}
