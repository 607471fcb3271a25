//! Handles containers that share another container's network. They are announced with the owner's
//! ports, withdrawn when the owner exits, and refreshed after each of the owner's events.

use std::ops::ControlFlow;

use docker::{Container, DaemonError, short_id};
use problem::{Problem, shell_quote};
use tokio::time::Instant;

use super::{
    super::{
        labels,
        shared_network::{self, ContainerNetwork},
    },
    DockerWatcher, SessionEnd,
    problems::container_warning,
    tracked::{ContainerId, ReportedState},
};
use crate::Instance;

/// Why a container that shares another container's network is not announced.
enum SharedNetworkFault {
    /// The container that owns the network, named here, has received a stop signal or has just
    /// exited. This is not reported as a problem yet.
    Ending(String),
    Lost(Problem),
}

impl DockerWatcher {
    /// Finds the owner of the network that `container` uses. Returns one of:
    ///
    /// - `Continue(Some(owner))` if `container` shares the network of `owner`.
    /// - `Continue(None)` if `container` has its own network.
    /// - `Break` if the owner's ports cannot be determined or do not lead to `container`. `Break`
    ///   holds the instance to announce for `container`, if any.
    pub(super) async fn network_owner<'a>(
        &mut self,
        container: &'a Container,
        listed: &'a [Container],
    ) -> ControlFlow<Option<Instance>, Option<&'a Container>> {
        if labels::is_hidden_from_discovery(container)
            || container.network_namespace_owner().is_none()
        {
            self.tracked.entry(&container.id).network_owners.clear();
            return ControlFlow::Continue(None);
        }
        let network = shared_network::resolve_network(container, listed);
        let owners = match &network {
            ContainerNetwork::Own => Vec::new(),
            ContainerNetwork::Shared(owners) => owners
                .iter()
                .map(|owner| ContainerId::new(&owner.id))
                .collect(),
            ContainerNetwork::Absent(owner) => vec![ContainerId::new(owner)],
        };
        self.tracked.entry(&container.id).network_owners = owners;
        let (owner, fault) = match network {
            ContainerNetwork::Own => (None, None),
            ContainerNetwork::Shared(owners) => {
                let fault = self.detect_lost_network(container, &owners).await;
                (owners.last().copied(), fault)
            }
            ContainerNetwork::Absent(owner) => {
                match self.diagnose_missing_owner(container, owner).await {
                    Some(fault) => (None, Some(fault)),
                    None => {
                        let previous = self.announced.get(short_id(&container.id)).cloned();
                        return ControlFlow::Break(previous);
                    }
                }
            }
        };
        let Some(fault) = fault else {
            return ControlFlow::Continue(owner);
        };
        let (state, problems) = match fault {
            SharedNetworkFault::Ending(owner) => (
                Some(format!("it uses the network of {owner}, which is stopping")),
                Vec::new(),
            ),
            SharedNetworkFault::Lost(_)
                if labels::is_unconfigured(container, &self.config.naming) =>
            {
                (None, Vec::new())
            }
            SharedNetworkFault::Lost(problem) => (None, vec![problem]),
        };
        let (id, subject) = (short_id(&container.id), container.name_with_short_id());
        self.report.set_diagnostics(id, &subject, state, problems);
        ControlFlow::Break(None)
    }

    /// Checks whether `container` has lost the network that it shares with its `owners`. That is
    /// the case if an owner is stopping, or was started later than `container`.
    async fn detect_lost_network(
        &self,
        container: &Container,
        owners: &[&Container],
    ) -> Option<SharedNetworkFault> {
        let mut user = container;
        let mut user_since = self.running_since(&user.id).await;
        for owner in owners {
            let event_override = self
                .tracked
                .unexpired_event_state(&owner.id, Instant::now());
            if matches!(
                event_override,
                Some(ReportedState::Stopping | ReportedState::Killed | ReportedState::Ended)
            ) {
                return Some(SharedNetworkFault::Ending(owner.display_name().to_owned()));
            }
            let since = self.running_since(&owner.id).await;
            if user_since.is_some() && since > user_since {
                let (owner, user) = (owner.display_name(), user.display_name());
                let fault = format!(
                    "it has no network: {owner}, which owns the network, was started after {user}"
                );
                let command = format!("docker restart {}", shell_quote(user));
                return Some(SharedNetworkFault::Lost(
                    container_warning(container, &fault).with_command(command),
                ));
            }
            (user, user_since) = (owner, since);
        }
        None
    }

    pub(super) async fn running_since(&self, id: &str) -> Option<i64> {
        self.client
            .inspect_container_or_log(id)
            .await?
            .running_since
    }

    /// Explains why the owner of a container's network is not listed; `None` if it is running, or
    /// if the inspection fails.
    async fn diagnose_missing_owner(
        &self,
        container: &Container,
        owner: &str,
    ) -> Option<SharedNetworkFault> {
        let (short, user) = (short_id(owner), shell_quote(container.display_name()));
        let lost = |fault| {
            let fault = format!("it has no network: container {short}, {fault}");
            container_warning(container, &fault)
        };
        Some(SharedNetworkFault::Lost(
            match self.client.inspect_container_details(owner).await {
                Ok(inspected) if inspected.running_since.is_none() => {
                    lost("which owns the network, is not running")
                        .with_command(format!("docker start {short} && docker restart {user}"))
                }
                Err(DaemonError::NotFound { .. }) => lost("which owned the network, was removed")
                    .with_remedy("recreate it with the network of a running container"),
                _ => return None,
            },
        ))
    }

    /// Whether other containers share the network of container `id`.
    pub(super) fn is_network_shared(&self, id: &str) -> bool {
        let mut owners = self
            .tracked
            .iter()
            .flat_map(|(_, tracked)| &tracked.network_owners);
        owners.any(|owner| owner.as_str() == short_id(id))
    }

    /// Refreshes the containers that share the network of container `id`.
    pub(super) async fn refresh_network_sharers(&mut self, id: &str) -> Result<(), SessionEnd> {
        if self.is_network_shared(id) {
            self.resync().await?;
        }
        Ok(())
    }
}
