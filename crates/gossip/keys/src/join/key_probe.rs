//! Tests whether a member accepts a gossip key, using a TCP ping, which every memberlist
//! implementation supports.

use std::{net::SocketAddr, time::Duration};

use memberlist::{
    Key,
    wire::{
        ClusterNameFilter, Envelope, Ping, StreamDecoder, StreamMessage, StreamProgress,
        StreamSide, encode_stream,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Timeout for the ping at one address.
const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum length of the response to the ping, which is an ack or an error message.
const PING_RESPONSE_BYTES_MAX: u64 = 4096;

/// The member to ping.
#[derive(Debug, Clone, Copy)]
pub struct ProbeTarget<'a> {
    /// The member's gossip address.
    pub address: SocketAddr,
    /// The member's name; empty to match any member.
    pub name: &'a str,
    /// Name of the member's cluster.
    pub cluster: &'a str,
    /// The member's gossip label.
    pub label: &'a str,
}

/// A member's reaction to the ping.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProbeOutcome {
    /// The member acknowledged the ping.
    Accepted,
    /// The member sent another response.
    Rejected,
    /// The connection was refused, or closed without a response.
    Closed,
    /// No complete response arrived in time, which says nothing about the key.
    TimedOut,
}

/// Tests whether a member accepts gossip encrypted with `key`, or plain text if `key` is `None`.
pub async fn probe_key(key: Option<&Key>, receiver: ProbeTarget<'_>) -> ProbeOutcome {
    let mut envelope = match key {
        Some(key) => Envelope::default().with_only_key(key.clone()),
        None => Envelope::default(),
    };
    envelope.label = receiver.label.into();
    // While a cluster is switching to encryption, its agents respond in plain text.
    envelope.verify_incoming = false;
    let seq_no = rand::random();
    let ping = StreamMessage::Ping(Ping {
        seq_no,
        node: receiver.name.to_owned(),
        source: None,
    });
    let ping = encode_stream(&ping, receiver.cluster, false);
    let ping = envelope.seal_stream(ping, StreamSide::Dialling, || Some(rand::random()));
    let mut response = Vec::new();
    let exchange = async {
        let mut stream = TcpStream::connect(receiver.address).await.ok()?;
        stream.write_all(&ping.ok()?).await.ok()?;
        stream.shutdown().await.ok()?;
        let mut stream = stream.take(PING_RESPONSE_BYTES_MAX);
        stream.read_to_end(&mut response).await.ok()
    };
    // Use whatever was received, even if the connection failed or timed out.
    let has_timed_out = timeout(PING_TIMEOUT, exchange).await.is_err();
    let filter = ClusterNameFilter {
        name: receiver.cluster.to_owned(),
        accept_missing: true,
    };
    let reply =
        StreamDecoder::with_envelope(filter, envelope, StreamSide::Accepting).feed(&response);
    match reply {
        Ok(StreamProgress::Complete(StreamMessage::Ack(ack))) if ack.seq_no == seq_no => {
            ProbeOutcome::Accepted
        }
        Ok(StreamProgress::NeedMore) if has_timed_out => ProbeOutcome::TimedOut,
        _ if response.is_empty() => ProbeOutcome::Closed,
        _ => ProbeOutcome::Rejected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silence_is_a_timeout() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let receiver = ProbeTarget {
            address: listener.local_addr().unwrap(),
            name: "",
            cluster: "lab",
            label: "",
        };
        assert_eq!(probe_key(None, receiver).await, ProbeOutcome::TimedOut);
    }
}
