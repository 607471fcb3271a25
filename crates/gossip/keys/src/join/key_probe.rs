//! The test whether a member accepts a gossip key: a ping by TCP, which every implementation of memberlist answers.

use std::{net::SocketAddr, time::Duration};

use memberlist::{
    Key,
    wire::{
        ClusterFilter, Envelope, Ping, StreamDecoder, StreamMessage, StreamProgress, StreamSide,
        encode_stream,
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

/// Timeout for the ping at one address.
const PING_WITHIN: Duration = Duration::from_secs(5);
/// Maximum length of the response, an ack or an error.
const RESPONSE_BYTES_MAX: u64 = 4096;

/// The member that is asked.
#[derive(Debug, Clone, Copy)]
pub struct Receiver<'a> {
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its name; empty for any.
    pub name: &'a str,
    /// Name of its cluster.
    pub cluster: &'a str,
    /// Its gossip label.
    pub label: &'a str,
}

/// Returns whether a member accepts gossip with this key, or else in plain text; `None` if it does not respond.
pub async fn is_accepted(key: Option<&Key>, receiver: Receiver<'_>) -> Option<bool> {
    let mut envelope = match key {
        Some(key) => Envelope::default().only(key.clone()),
        None => Envelope::default(),
    };
    envelope.label = receiver.label.into();
    // While a cluster is converted, its agents answer in plain text.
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
        let mut stream = stream.take(RESPONSE_BYTES_MAX);
        stream.read_to_end(&mut response).await.ok()
    };
    // The response counts, however the connection has ended.
    let _ = timeout(PING_WITHIN, exchange).await;
    let filter = ClusterFilter {
        name: receiver.cluster.to_owned(),
        accept_missing: true,
    };
    let reply = StreamDecoder::enveloped(filter, envelope, StreamSide::Accepting).feed(&response);
    match reply {
        Ok(StreamProgress::Complete(StreamMessage::Ack(ack))) => Some(ack.seq_no == seq_no),
        _ => (!response.is_empty()).then_some(false),
    }
}
