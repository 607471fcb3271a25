//! The socket and its messages. Agent and companion may be of different versions, so keys may be
//! added but never changed.

use std::{collections::BTreeSet, io};

use catalog::Timestamp;
use problem::Problem;
use proxy::{calls::CallCountsSample, plane::status::companion::CompanionSetup};
use serde::{Deserialize, Serialize};
use tokio::net::{UnixListener, UnixStream};
use xxhash_rust::xxh3::xxh3_64;

/// The agent's request for the calls since the last one.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct CallsRequest {}

/// A message of the companion.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Message {
    /// Sent first, and after each change.
    pub(super) report: Option<Report>,
    /// The reply to a [`CallsRequest`].
    pub(super) calls: Option<CallCountsSample>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Report {
    pub(super) setup: CompanionSetup,
    /// `LastChanged` of the newest state that HAProxy serves. `None` without `--follow`: a listener
    /// gets no state until the next change, so nothing may wait for it.
    pub(super) served: Option<Timestamp>,
    /// The service ports that HAProxy cannot open.
    pub(super) missing_ports: BTreeSet<u16>,
    /// Whether HAProxy's counters can be read. A custom template may have no admin socket.
    pub(super) counts_calls: bool,
    pub(super) problems: Vec<Problem>,
}

/// A host's name may be longer than that of a socket.
fn socket_name(host: &str) -> io::Result<String> {
    if cfg!(not(target_os = "linux")) {
        return Err(io::ErrorKind::Unsupported.into());
    }
    Ok(format!(
        "\0sidecar-companion-{:016x}",
        xxh3_64(host.as_bytes())
    ))
}

pub(super) fn listen(host: &str) -> io::Result<UnixListener> {
    UnixListener::bind(socket_name(host)?)
}

pub(super) async fn connect(host: &str) -> io::Result<UnixStream> {
    UnixStream::connect(socket_name(host)?).await
}

/// Operators follow the remedies in a report, so it must come from the agent's user or from root.
pub(super) fn is_trusted(stream: &UnixStream) -> bool {
    let trusted = [0, rustix::process::geteuid().as_raw()];
    stream
        .peer_cred()
        .is_ok_and(|peer| trusted.contains(&peer.uid()))
}

#[cfg(test)]
mod tests {
    use sys::release_fixtures::{assert_messages_round_trip, distinct_lines_across_releases};

    #[test]
    fn messages_of_released_companions_round_trip() {
        let recorded = distinct_lines_across_releases("companion.jsonl");
        assert_messages_round_trip::<super::Message>(recorded);
    }
}
