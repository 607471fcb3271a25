//! Copies of a home's machine, such as a snapshot that boots beside the original.
//!
//! A home that starts at another address has moved, or is a copy. Only an answer under its name from the former address tells
//! them apart. The original may be booting too, so the host asks for [`PROBATION`]. Its file keeps the former address for that
//! time, and so a rename by cloud-init takes no home along either.
//!
//! A copy joins no cluster, where it would take the name as soon as the original restarts. It only tells the members that
//! it exists. Its own containers reach its own data, as a test of the backup needs.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use memberlist::Handle;
use problem::{Problem, Reporter};
use routes::DATA_PART;
use serde::{Deserialize, Serialize};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use crate::peer_query::{self, Topic};

/// An original that returns later than this is more likely the outdated one, as after a restore.
const PROBATION: Duration = Duration::from_secs(600);
const ASK_INTERVAL: Duration = Duration::from_secs(2);
const NOTICE_INTERVAL: Duration = Duration::from_secs(10);
/// Time for which a member shows a copy after its last notice.
const NOTICE_SHOWN: Duration = Duration::from_secs(60);
/// Maximum number of members that get the notice. All of them may be silent, and still the round has to fit into that time.
const NOTIFIED_MAX: usize = 20;

/// A host, as it introduces itself. The answer is whether the other one has the same name.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Namesake {
    /// Its name. The first key selects the [`Topic`].
    #[serde(rename = "namesake")]
    pub name: String,
    /// Its advertised address.
    pub address: IpAddr,
    /// Whether it knows that it is a copy.
    pub is_copy: bool,
}

impl peer_query::Question for Namesake {
    const TOPIC: Topic = Topic::Namesake;
    const TIMEOUT: Duration = Duration::from_secs(2);
    type Answer = bool;
}

impl Namesake {
    /// Returns this host's answer to another. A copy goes to `copies_tx`, for [`report`].
    pub fn answer(&self, other: Self, copies_tx: &watch::Sender<Option<Self>>) -> bool {
        // The former address of a host with several ones still leads to itself.
        let is_original = !self.is_copy && other.name == self.name && other.address != self.address;
        if other.is_copy && !self.is_copy {
            copies_tx.send_replace(Some(other));
        }
        is_original
    }

    /// Whether another agent with this name answers at an address.
    pub async fn has_original_at(&self, gossip: &Handle, address: SocketAddr) -> bool {
        matches!(
            peer_query::ask_at(gossip, &self.name, address, self).await,
            Ok(true)
        )
    }

    /// The same within the time of probation.
    pub async fn awaits_original_at(&self, gossip: &Handle, address: SocketAddr) -> bool {
        let found = async {
            while !self.has_original_at(gossip, address).await {
                sleep(ASK_INTERVAL).await;
            }
        };
        timeout(PROBATION, found).await.is_ok()
    }

    /// Reports this copy here and to these members, without end.
    pub async fn notify(self, gossip: Handle, members: Vec<SocketAddr>) {
        let mut reporter = Reporter::default();
        reporter.set([self.problem()]);
        loop {
            for member in members.iter().take(NOTIFIED_MAX) {
                self.has_original_at(&gossip, *member).await;
            }
            sleep(NOTICE_INTERVAL).await;
        }
    }

    fn problem(&self) -> Problem {
        let Self { name, address, .. } = self;
        Problem::failed(DATA_PART, format!("the machine at {address} is a copy of {name}"))
            .because("it started while the original machine was running, so its data \
                      may be outdated; it is kept out of the cluster")
            .fix(format!(
                "shut down the copy, or give it another host name; only if it is to replace {name} for good, \
                 stop its agent, delete homes.json in its state directory, and start the agent"
            ))
    }
}

/// Shows the last copy that has given notice, while it does so.
pub async fn report(mut copies_rx: watch::Receiver<Option<Namesake>>) {
    let mut reporter = Reporter::default();
    loop {
        match timeout(NOTICE_SHOWN, copies_rx.changed()).await {
            Ok(Ok(())) => reporter.set(copies_rx.borrow().as_ref().map(Namesake::problem)),
            Ok(Err(_)) => return,
            Err(_) => reporter.set(None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_machine_with_the_name_is_the_original() {
        let host = |name: &str, last: u8, is_copy| Namesake {
            name: name.to_owned(),
            address: [10, 0, 0, last].into(),
            is_copy,
        };
        for (answering, expected) in [
            (host("db", 1, false), true),
            (host("heir-of-the-address", 1, false), false),
            (host("db", 2, false), false),
            (host("db", 1, true), false),
        ] {
            assert_eq!(
                answering.answer(host("db", 2, false), &watch::Sender::default()),
                expected,
                "{answering:?}"
            );
        }
    }
}
