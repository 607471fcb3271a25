//! Tests whether a host that has just joined can connect to each member's advertised address.
//!
//! A successful join shows only that the address in the join line is reachable. With
//! `invite --via`, that address may be in another network than the advertised ones.

use std::{net::SocketAddr, time::Duration};

use api::schema::{Host, HostState};
use sys::text::format_list_up_to;
use tokio::{net::TcpStream, time::timeout};

use crate::terminal::text::escape_for_terminal;

/// Timeout for connecting to a member. It is long enough for the kernel to retransmit a lost SYN
/// twice.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(4);
/// Maximum number of members to test, and maximum number to name in the warning.
const MEMBERS_CONNECT_TESTED_MAX: usize = 128;
const MEMBERS_IN_MESSAGE_MAX: usize = 4;

/// Returns the warning about the live members to which this host cannot connect, if there are any.
pub(super) async fn unreachable_members_warning(hosts: &[Host]) -> Option<String> {
    let is_peer =
        |host: &&Host| !host.own && matches!(host.state, HostState::Alive | HostState::Suspect);
    let peers = hosts
        .iter()
        .filter(is_peer)
        .take(MEMBERS_CONNECT_TESTED_MAX);
    let tests: Vec<_> = peers
        .filter_map(|peer| {
            let address = peer.address.as_ref()?.parse().ok()?;
            Some((&peer.name, address, sys::task::spawn(can_connect(address))))
        })
        .collect();
    let mut unreachable = Vec::new();
    for (name, address, test) in tests {
        if matches!(test.await, Ok(false)) {
            unreachable.push(format!("{} at {address}", escape_for_terminal(name)));
        }
    }
    (!unreachable.is_empty()).then(|| {
        format!(
            "warning: this host cannot connect to {}, so it cannot use the services there; on each such member, open that \
             port, or set SIDECAR_ADVERTISE_IP to an address that all hosts reach and restart the agent",
            format_list_up_to(&unreachable, MEMBERS_IN_MESSAGE_MAX)
        )
    })
}

async fn can_connect(address: SocketAddr) -> bool {
    matches!(
        timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await,
        Ok(Ok(_))
    )
}
