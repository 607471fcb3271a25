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

/// Returns whether a member accepts gossip encrypted with `key`, or plain text if `key` is `None`.
/// Returns `None` if the member does not respond.
pub async fn member_accepts_key(key: Option<&Key>, receiver: ProbeTarget<'_>) -> Option<bool> {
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
    let _ = timeout(PING_TIMEOUT, exchange).await;
    let filter = ClusterNameFilter {
        name: receiver.cluster.to_owned(),
        accept_missing: true,
    };
    let reply =
        StreamDecoder::with_envelope(filter, envelope, StreamSide::Accepting).feed(&response);
    match reply {
        Ok(StreamProgress::Complete(StreamMessage::Ack(ack))) => Some(ack.seq_no == seq_no),
        _ => (!response.is_empty()).then_some(false),
    }
}
