//! Detects that this machine is a clone of a data home (a host that holds a service's data), such
//! as a VM snapshot that boots next to the original.
//!
//! A home that starts at a new address has either moved or is a copy. It is a copy if an agent with
//! the same name responds at the former address. The original may be booting too, so the host keeps
//! asking for [`ORIGINAL_SEARCH_TIMEOUT`]. The homes file keeps the former address during
//! that time, so that a copy does not become a home even if cloud-init renames it.
//!
//! A copy does not join the cluster, because it would take over the host name as soon as the
//! original restarts. It only tells the members that it exists. The containers on a copy use the
//! copy's data, as a backup test requires.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use memberlist::Handle;
use problem::{Problem, ProblemReporter};
use routes::DATA_AT_RISK_COMPONENT;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::peer_query::{self, QueryTopic};

/// How long a host that starts at a new address keeps looking for its original at the former
/// address. A machine that appears there even later is probably the one with outdated data, for
/// example because this host was restored from a backup.
const ORIGINAL_SEARCH_TIMEOUT: Duration = Duration::from_secs(600);
const ORIGINAL_PROBE_INTERVAL: Duration = Duration::from_secs(2);
const CLONE_ANNOUNCE_INTERVAL: Duration = Duration::from_secs(10);
/// How long a member keeps reporting a cloned machine as a problem after the clone last announced
/// itself.
const CLONE_PROBLEM_TTL: Duration = Duration::from_secs(60);
/// Maximum number of members to which a cloned machine announces itself. Even if all of them time
/// out, one round must fit into [`CLONE_PROBLEM_TTL`].
const NOTICE_RECIPIENTS_MAX: usize = 20;

/// Query that detects cloned machines. It carries the sender's name and address, and the response
/// says whether the receiver is the original machine of that name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ClonedMachineQuery {
    /// The sender's name. Must come first: the first JSON key selects the [`QueryTopic`].
    #[serde(rename = "namesake")]
    pub name: String,
    /// The sender's advertised address.
    pub address: IpAddr,
    /// Whether the sender already knows that it is a clone of another machine.
    #[serde(rename = "is_copy")]
    pub is_clone: bool,
}

impl peer_query::PeerQuery for ClonedMachineQuery {
    const TOPIC: QueryTopic = QueryTopic::MachineCopy;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Response = bool;
}

impl ClonedMachineQuery {
    /// Returns whether the machine that sent the query `other` is a clone of this host. If the
    /// sender already knows that it is a clone, the query is passed to `clones_tx`, so that
    /// [`report_clones`] reports it.
    pub fn detect_clone(&self, other: Self, clones_tx: &watch::Sender<Option<Self>>) -> bool {
        // Compare the addresses too: a host with several addresses may have sent this query to
        // itself, at its former address.
        let is_original =
            !self.is_clone && other.name == self.name && other.address != self.address;
        if other.is_clone && !self.is_clone {
            clones_tx.send_replace(Some(other));
        }
        is_original
    }

    /// Whether another agent with this name responds at `address`.
    pub async fn original_responds_at(&self, gossip: &Handle, address: SocketAddr) -> bool {
        matches!(
            peer_query::query_address(gossip, &self.name, address, self).await,
            Ok(true)
        )
    }

    /// Retries [`Self::original_responds_at`] until it succeeds or
    /// [`ORIGINAL_SEARCH_TIMEOUT`] has passed.
    pub async fn wait_for_original_at(&self, gossip: &Handle, address: SocketAddr) -> bool {
        let found = async {
            while !self.original_responds_at(gossip, address).await {
                sleep(ORIGINAL_PROBE_INTERVAL).await;
            }
        };
        timeout(ORIGINAL_SEARCH_TIMEOUT, found).await.is_ok()
    }

    /// Reports that this machine is a clone, both locally and to `members`. Never returns.
    pub async fn report_self_as_clone(self, gossip: Handle, members: Vec<SocketAddr>) {
        let mut reporter = ProblemReporter::default();
        reporter.replace_problems([self.cloned_machine_problem()]);
        loop {
            for member in members.iter().take(NOTICE_RECIPIENTS_MAX) {
                self.original_responds_at(&gossip, *member).await;
            }
            sleep(CLONE_ANNOUNCE_INTERVAL).await;
        }
    }

    fn cloned_machine_problem(&self) -> Problem {
        let Self { name, address, .. } = self;
        Problem::failed(DATA_AT_RISK_COMPONENT, format!("the machine at {address} is a copy of {name}"))
            .with_cause("it started while the original machine was running, so its data \
                      may be outdated; it is kept out of the cluster")
            .with_remedy(format!(
                "shut down the copy, or give it another host name; only if it is to replace {name} for good, \
                 stop its agent, delete homes.json in its state directory, and start the agent"
            ))
    }
}

/// Reports the most recent clone as a problem, for as long as it keeps sending notices.
pub async fn report_clones(mut clones_rx: watch::Receiver<Option<ClonedMachineQuery>>) {
    let mut reporter = ProblemReporter::default();
    loop {
        match timeout(CLONE_PROBLEM_TTL, clones_rx.changed()).await {
            Ok(Ok(())) => reporter.replace_problems(
                clones_rx
                    .borrow()
                    .as_ref()
                    .map(ClonedMachineQuery::cloned_machine_problem),
            ),
            Ok(Err(_)) => return,
            Err(_) => reporter.replace_problems(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_machine_with_the_name_is_the_original() {
        let host = |name: &str, last: u8, is_clone| ClonedMachineQuery {
            name: name.to_owned(),
            address: [10, 0, 0, last].into(),
            is_clone,
        };
        for (answering, expected) in [
            (host("db", 1, false), true),
            (host("heir-of-the-address", 1, false), false),
            (host("db", 2, false), false),
            (host("db", 1, true), false),
        ] {
            assert_eq!(
                answering.detect_clone(host("db", 2, false), &watch::Sender::default()),
                expected,
                "{answering:?}"
            );
        }
    }
}
