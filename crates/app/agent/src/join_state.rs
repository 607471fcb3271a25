//! The result of this host's attempts to join its cluster. It affects readiness, and is shown in
//! the log and reported to systemd.
//!
//! Failing to join makes the agent not ready only if the cluster has rejected or expelled this
//! host.

use std::sync::Arc;

use cluster_state::status::SeedStatus;
use keys::store::{KeyStore, NotMemberError};
use memberlist::Handle;
use tokio::sync::watch;

use super::Agent;

/// Whether this host has joined the cluster that its settings name, and if not, why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JoinState {
    /// The cluster has other members.
    Joined,
    /// This host has never had a peer, and its settings name none.
    First,
    /// This host has lost its peers, or its seeds do not respond. They may just be down.
    Alone,
    /// This host has had no peer since it started, and it was rejected by a seed or by the host
    /// that invited it.
    Refused,
    /// This host has learned that it was expelled.
    Expelled,
}

/// Whether this agent has peers, has lost them, or has never had any.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PeerPresence {
    Never,
    Lost,
    Present,
}

impl JoinState {
    fn from_peers_and_seeds(
        peers: PeerPresence,
        seeds: &[SeedStatus],
        exclusion: Option<NotMemberError>,
    ) -> Self {
        match (exclusion, peers) {
            (Some(NotMemberError::Expelled), _) => Self::Expelled,
            (Some(NotMemberError::NotAdmitted), _) => Self::Refused,
            (None, PeerPresence::Present) => Self::Joined,
            // A host that once had peers counts as `Alone` even if a seed refuses it. The refusal
            // may come from another machine that has taken over the seed's address.
            (None, PeerPresence::Lost) => Self::Alone,
            (None, PeerPresence::Never) if seeds.iter().any(|seed| seed.refuses) => Self::Refused,
            (None, PeerPresence::Never) if seeds.iter().any(|seed| !seed.joined) => Self::Alone,
            (None, PeerPresence::Never) => Self::First,
        }
    }

    /// Whether the cluster has rejected or expelled this host.
    pub(super) fn is_refused_or_expelled(self) -> bool {
        matches!(self, Self::Refused | Self::Expelled)
    }

    /// Describes the state for the log and the service manager.
    pub(super) fn describe(self) -> &'static str {
        match self {
            Self::Joined => "joined the cluster",
            Self::First => "no other host has joined",
            Self::Alone => "alone, as no other host answers; see `sidecar doctor`",
            Self::Refused => "not admitted by the cluster; see `sidecar doctor`",
            Self::Expelled => "expelled from the cluster; see `sidecar doctor`",
        }
    }
}

impl Agent {
    /// Publishes the join state, and whether this host [is excluded](JoinState::is_refused_or_expelled).
    pub(super) fn publish_join_state(
        &self,
        gossip: &Handle,
        keys: Option<Arc<KeyStore>>,
    ) -> (watch::Receiver<JoinState>, watch::Receiver<bool>) {
        let mut members_rx = gossip.watch_members();
        let mut status_rx = self.statuses.cluster_tx.subscribe();
        let mut trust_rx = keys.as_ref().map(|keys| keys.subscribe());
        let exclusion = move || keys.as_ref()?.require_membership().err();
        let mut peers = PeerPresence::Never;
        let (state_tx, state_rx) =
            watch::channel(JoinState::from_peers_and_seeds(peers, &[], exclusion()));
        let (is_excluded_tx, is_excluded_rx) =
            watch::channel(state_rx.borrow().is_refused_or_expelled());
        self.spawn_until_shutdown(async move {
            loop {
                if members_rx.borrow_and_update().len() > 1 {
                    peers = PeerPresence::Present;
                } else if peers == PeerPresence::Present {
                    peers = PeerPresence::Lost;
                }
                let state = JoinState::from_peers_and_seeds(
                    peers,
                    &status_rx.borrow_and_update().seeds,
                    exclusion(),
                );
                if *state_tx.borrow() != state {
                    state_tx.send_replace(state);
                    is_excluded_tx.send_replace(state.is_refused_or_expelled());
                }
                let trust_changes = async { trust_rx.as_mut()?.changed().await.ok() };
                tokio::select! {
                    Ok(()) = members_rx.changed() => {}
                    Ok(()) = status_rx.changed() => {}
                    Some(()) = trust_changes => {}
                    else => return,
                }
            }
        });
        (state_rx, is_excluded_rx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_refusal_or_an_expulsion_excludes() {
        let seed = |joined, refuses| SeedStatus {
            seed: "10.0.0.1:7946".to_owned(),
            joined,
            refuses,
            reason: None,
            remedy: None,
        };
        let (own, silent, refusing) = (seed(true, false), seed(false, false), seed(false, true));
        for (peers, seed, exclusion, expected) in [
            (PeerPresence::Never, &own, None, JoinState::First),
            (PeerPresence::Never, &silent, None, JoinState::Alone),
            (PeerPresence::Never, &refusing, None, JoinState::Refused),
            (PeerPresence::Lost, &refusing, None, JoinState::Alone),
            (PeerPresence::Present, &refusing, None, JoinState::Joined),
            (
                PeerPresence::Never,
                &silent,
                Some(NotMemberError::NotAdmitted),
                JoinState::Refused,
            ),
            (
                PeerPresence::Present,
                &own,
                Some(NotMemberError::Expelled),
                JoinState::Expelled,
            ),
        ] {
            assert_eq!(
                JoinState::from_peers_and_seeds(peers, std::slice::from_ref(seed), exclusion),
                expected
            );
        }
    }
}
