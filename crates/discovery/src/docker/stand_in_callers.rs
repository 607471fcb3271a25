//! The containers that a stand-in has to outlast, since they stop together with it and may still call its service.
//!
//! An engine that shuts down signals all containers at once. By then it takes no new request, but still writes to its open event
//! streams. The watcher gives its stream up when a request fails, so this module has its own, on hosts with a stand-in.

use std::{convert::Infallible, time::Duration};

use catalog::LocalHost;
use docker::{Container, DockerClient, EngineEndpoint, EngineError, EventAction, is_stop_signal};
use net::resolver::Resolver;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::project::STAND_IN;

/// Pause after the engine did not answer.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// With socket activation, a request to an engine that shuts down waits for the next one.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Times by which one `docker stop` may signal a caller before a stand-in, and after it.
const LEAD_MAX: Duration = Duration::from_secs(5);
const LAG_MAX: Duration = Duration::from_millis(200);

/// The running containers of this host. Clones share them.
#[derive(Debug, Clone)]
pub struct StandInCallers {
    endpoint: EngineEndpoint,
    resolver: Resolver,
    /// Empty without an event stream, since no end would be seen.
    running_tx: watch::Sender<Vec<Running>>,
}

#[derive(Debug)]
struct Running {
    id: String,
    networks: Vec<String>,
    /// The service, if it is a stand-in.
    stands_in_for: Option<String>,
    /// Time of its last stop signal.
    signalled: Option<Instant>,
}

/// State of the containers in the networks of a stand-in.
#[derive(Debug, PartialEq, Eq)]
enum Callers {
    Gone,
    Stopping,
    /// They run on, unless the engine shuts down: it may use any signal, and be slow to send it.
    Running,
}

impl StandInCallers {
    /// Knows no container before [`Self::follow`].
    pub fn new(endpoint: EngineEndpoint, resolver: Resolver) -> Self {
        Self {
            endpoint,
            resolver,
            running_tx: watch::Sender::default(),
        }
    }

    /// Whether a stand-in of a service has to stay, this long after its stop signal.
    pub async fn need(&self, service: &str, waited: Duration) -> bool {
        let callers = callers(&self.running_tx.borrow(), service, waited, Instant::now());
        match callers {
            Callers::Gone => false,
            Callers::Stopping => true,
            Callers::Running => waited < LAG_MAX || self.client().ping(PING_TIMEOUT).await.is_err(),
        }
    }

    /// Follows the engine, from the first stand-in of this host on.
    pub async fn follow(self, mut host_rx: watch::Receiver<LocalHost>) {
        let has_stand_ins = |host: &LocalHost| !host.projects.stand_ins.is_empty();
        while host_rx.wait_for(has_stand_ins).await.is_ok() {
            let Err(error) = self.follow_events().await;
            tracing::debug!(%error, "cannot follow the callers of stand-ins");
            self.running_tx.send_replace(Vec::new());
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn follow_events(&self) -> Result<Infallible, EngineError> {
        let mut client = self.client();
        client.negotiate().await?;
        let mut events = client.events(None).await?;
        self.add(&client.list().await?.containers);
        loop {
            match events.next().await?.action {
                // A failure must not end the stream, as the shutdown may have begun.
                EventAction::Started(id) => {
                    if let Ok(listing) = client.list_one(&id).await {
                        self.add(&listing.containers);
                    }
                }
                EventAction::Ended(id)
                | EventAction::Removed(id)
                | EventAction::Failed { id, .. } => {
                    self.running_tx
                        .send_modify(|all| all.retain(|one| one.id != id));
                }
                EventAction::Signalled { id, signal } if signal.is_some_and(is_stop_signal) => {
                    self.running_tx.send_modify(|all| {
                        if let Some(one) = all.iter_mut().find(|one| one.id == id) {
                            one.signalled = Some(Instant::now());
                        }
                    });
                }
                _ => {}
            }
        }
    }

    fn add(&self, containers: &[Container]) {
        self.running_tx.send_modify(|all| {
            for container in containers
                .iter()
                .filter(|one| one.is_running() || one.is_paused())
            {
                all.retain(|one| one.id != container.id);
                let networks = container.networks().map(|(name, _)| name.to_owned());
                all.push(Running {
                    id: container.id.clone(),
                    networks: networks.collect(),
                    stands_in_for: container.label(STAND_IN).map(str::to_owned),
                    signalled: None,
                });
            }
        });
    }

    fn client(&self) -> DockerClient {
        DockerClient::new(self.endpoint.clone(), self.resolver.clone())
    }
}

fn callers(all: &[Running], service: &str, waited: Duration, now: Instant) -> Callers {
    let stand_ins = all
        .iter()
        .filter(|one| one.stands_in_for.as_deref() == Some(service));
    let networks: Vec<_> = stand_ins.flat_map(|one| &one.networks).collect();
    let mut state = Callers::Gone;
    for one in all.iter().filter(|one| one.stands_in_for.is_none()) {
        if one.networks.iter().any(|name| networks.contains(&name)) {
            // A container may have survived an earlier signal.
            if one
                .signalled
                .is_some_and(|at| now - at <= waited + LEAD_MAX)
            {
                return Callers::Stopping;
            }
            state = Callers::Running;
        }
    }
    state
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stand_in_waits_for_the_programs_in_its_networks_that_were_signalled_with_it() {
        let (start, minute) = (Instant::now(), Duration::from_secs(60));
        let running = |network: &str, service: Option<&str>, signalled| Running {
            id: String::new(),
            networks: vec![network.to_owned()],
            stands_in_for: service.map(str::to_owned),
            signalled,
        };
        let together = Some(start + minute);
        for (other, expected) in [
            (running("back", None, together), Callers::Stopping),
            (running("back", None, Some(start)), Callers::Running),
            (running("back", None, None), Callers::Running),
            (running("front", None, together), Callers::Gone),
            (running("back", Some("shop/api"), together), Callers::Gone),
        ] {
            let all = [running("back", Some("shop/db"), together), other];
            assert_eq!(
                callers(&all, "shop/db", minute, start + 2 * minute),
                expected,
                "{all:?}"
            );
        }
    }
}
