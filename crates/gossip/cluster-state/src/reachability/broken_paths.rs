//! Detects broken network paths between this host and individual members, such as a firewall rule
//! or a stale route.
//!
//! Gossip keeps such a member alive, because indirect pings reach it or because it refutes each
//! suspicion. This host then tries to connect to the member's gossip port. While that fails, this
//! host routes to the member's instances only as a last resort.
//!
//! A stateful firewall may let all pings through. Then the only sign is that this host fails to
//! connect when the member asks it for a reachability test. Such a path is reported but changes no
//! route, as the fault may affect only one port.

use std::{collections::BTreeSet, time::Duration};

use catalog::LocalHost;
use futures_util::future::join_all;
use memberlist::Handle;
use tokio::{
    net::TcpStream,
    sync::{mpsc, watch},
};

use crate::{
    reachability::connect_error,
    status::{BlockedUdpPath, ClusterStatus, UnreachablePeer},
};

const PATH_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of members whose network paths are tested at a time.
pub const PATH_TESTED_PEERS_MAX: usize = 256;

/// Tests the network paths to members, and publishes the broken ones. Never returns. `unreached_rx`
/// names the members that asked this host for a reachability test, and to which it could not
/// connect.
pub async fn watch_broken_paths(
    gossip: Handle,
    mut unreached_rx: mpsc::Receiver<String>,
    status_tx: watch::Sender<ClusterStatus>,
    host_tx: watch::Sender<LocalHost>,
) {
    let (mut failed, mut unanswered) = (BTreeSet::new(), BTreeSet::new());
    loop {
        tokio::time::sleep(PATH_CHECK_INTERVAL).await;
        unanswered.extend(gossip.take_missed_pings().await);
        let mut peers_to_test = &failed | &unanswered;
        while let Ok(name) = unreached_rx.try_recv() {
            peers_to_test.insert(name);
        }
        let tests = peers_to_test
            .iter()
            .take(PATH_TESTED_PEERS_MAX)
            .map(|name| probe_peer(&gossip, name));
        let mut peers: Vec<_> = join_all(tests).await.into_iter().flatten().collect();
        // Report only paths that have failed twice in a row: one failure may just be a restart of
        // the peer's agent.
        let before = std::mem::replace(&mut failed, peer_names(&peers));
        peers.retain(|path| before.contains(&path.peer));
        unanswered.retain(|name| failed.contains(name));
        host_tx.send_if_modified(|host| {
            let previous = std::mem::replace(
                &mut host.unreachable_members,
                &peer_names(&peers) & &unanswered,
            );
            previous != host.unreachable_members
        });
        status_tx.send_modify(|cluster| {
            cluster.unreachable_peers = peers;
            cluster.udp_closed = blocked_udp_paths(&gossip);
        });
    }
}

fn peer_names(peers: &[UnreachablePeer]) -> BTreeSet<String> {
    peers.iter().map(|path| path.peer.clone()).collect()
}

async fn probe_peer(gossip: &Handle, name: &str) -> Option<UnreachablePeer> {
    let address = gossip.member(name)?.addr;
    let reason = connect_error(TcpStream::connect(address)).await?;
    Some(UnreachablePeer {
        peer: name.to_owned(),
        address,
        reason,
    })
}

fn blocked_udp_paths(gossip: &Handle) -> Vec<BlockedUdpPath> {
    let closed = gossip.tcp_only_members();
    let paths = closed.iter().map(|member| BlockedUdpPath {
        peer: member.name.clone(),
        address: member.addr,
        direction: if member.is_heard {
            "to_peer".into()
        } else {
            "from_peer".into()
        },
    });
    paths.collect()
}
