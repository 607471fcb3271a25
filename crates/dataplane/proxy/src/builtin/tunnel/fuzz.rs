//! Fuzz target for tunnel frames, sent after a real TLS handshake. It checks these properties for
//! any bytes that an authenticated peer sends, even if they are damaged in transit:
//!
//! - The streams and control frames match what [`reference_decode_frames`] finds, however the bytes
//!   are split into TLS records and reads, and whatever the reader's buffer size.
//! - After damage, a stream is complete only if its end was in an intact record. No byte is
//!   returned that was not sent.
//! - A stream that is echoed back has the same data.
//! - A stream's data splits into datagrams without gaps, and only complete datagrams are delivered.

use std::{
    future::poll_fn,
    io::{Read as _, Write as _},
    os::unix::net::UnixStream,
    sync::LazyLock,
};

use super::{TlsChannel, datagrams::take_next_message, tls_config::Keyring};
use crate::builtin::{
    fuzz_support::{
        input::FuzzInput,
        scripted_peer::{self, ScriptedPeer},
    },
    link::BorrowedProxyStream,
    nonblocking::is_would_block,
};

/// Maximum length of the plain text in a TLS record.
const RECORD_BYTES_MAX: usize = 16 * 1024;

static KEYRING: LazyLock<Keyring> = LazyLock::new(|| {
    let key = net::host_key::derive_gossip_proof_key(b"fuzz");
    let host = net::host_key::KeyPair::new(&key);
    Keyring::new(&[key], host).expect("a valid key")
});

/// Decoded contents of a tunnel connection.
#[derive(Debug, Default, PartialEq, Eq)]
struct DecodedStreams {
    complete: Vec<Vec<u8>>,
    /// Data of the last stream, if the input ends before that stream does.
    unfinished: Vec<u8>,
    is_last: bool,
    asks_acknowledgement: bool,
}

/// The simulated proxy at the other end of the tunnel.
struct SimulatedTunnelPeer<'a> {
    tls: rustls::Connection,
    socket: &'a UnixStream,
    /// The plaintext that this peer has received.
    received: Vec<u8>,
}

pub(in crate::builtin) async fn run(input: &FuzzInput) {
    let [damage, record_index, record, buffer_size] = input.choices;
    let (near, far) = scripted_peer::connected_socket_pair();
    let (mut peer, channel) = SimulatedTunnelPeer::connect(near, &far).await;

    let scale = input.text.len() / 256 + 1;
    let record_bytes = ((usize::from(record) + 1) * scale).min(RECORD_BYTES_MAX);
    let mut records = Vec::from_iter(
        input
            .text
            .chunks(record_bytes)
            .map(|plain| peer.encrypt(plain)),
    );
    let intact = corrupt_tls_record(&mut records, damage, record_index);
    let encrypted = records.concat();

    let mut wire = ScriptedPeer::new(&far, input.split_into_pieces(&encrypted));
    let mut buffer = vec![0; (usize::from(buffer_size) + 1) * scale];
    let contents = echo_streams(&channel, &mut wire, &mut peer, &mut buffer).await;

    let expected =
        reference_decode_frames(&input.text[..input.text.len().min(intact * record_bytes)]);
    if intact * record_bytes >= input.text.len() {
        assert_eq!(contents, expected);
    } else {
        // Expect only a prefix, since intact data just before the damaged record may be lost too.
        assert!(expected.complete.starts_with(&contents.complete));
        let next = expected.complete.get(contents.complete.len());
        assert!(
            next.unwrap_or(&expected.unfinished)
                .starts_with(&contents.unfinished)
        );
    }
    assert_eq!(
        reference_decode_frames(&peer.received).complete,
        contents.complete
    );
    for stream in &contents.complete {
        assert_datagrams_round_trip(stream);
    }
}

/// Damages one record, or none. Returns the number of records before the first damaged one.
fn corrupt_tls_record(records: &mut Vec<Vec<u8>>, damage: u8, record_index: u8) -> usize {
    let number = usize::from(record_index);
    let Some(record) = records.get_mut(number) else {
        return records.len();
    };
    let at = usize::from(damage / 4) * record.len() / 64;
    match damage % 4 {
        0 => return records.len(),
        // Flipping one of the first three bytes causes no damage: rustls ignores the type and
        // version in a record header, and authenticates constant values instead.
        1 if at < 3 => return records.len(),
        1 => record[at] ^= 1,
        2 => {
            record.truncate(at);
            records.truncate(number + 1);
        }
        _ => drop(records.remove(number)),
    }
    number
}

/// Reads streams until the connection fails, and sends each complete one back.
async fn echo_streams(
    channel: &TlsChannel,
    wire: &mut ScriptedPeer<'_>,
    peer: &mut SimulatedTunnelPeer<'_>,
    buffer: &mut [u8],
) -> DecodedStreams {
    let (socket, mut contents) = (
        BorrowedProxyStream::Tunnel(channel),
        DecodedStreams::default(),
    );
    while let Ok(count) = wire
        .send_input_until_read_completes(|cx| socket.poll_read(cx, &mut *buffer))
        .await
    {
        contents.unfinished.extend_from_slice(&buffer[..count]);
        if count > 0 {
            continue;
        }
        let mut sent = 0;
        let sending = poll_fn(|cx| {
            let polled = socket.poll_write_all(cx, &contents.unfinished, &mut sent);
            peer.decrypt_available_bytes();
            polled
        });
        sending.await.expect("the peer reads");
        let finishing = poll_fn(|cx| channel.poll_finish_stream(cx));
        finishing.await.expect("both sides have ended the stream");
        peer.decrypt_available_bytes();
        contents
            .complete
            .push(std::mem::take(&mut contents.unfinished));
    }
    contents.is_last = channel.is_marked_not_reusable();
    contents.asks_acknowledgement = channel.take_quick_ack_request();
    contents
}

/// Reference decoder of frames, which gets all bytes at once. It hard-codes the constants of the
/// released protocol.
fn reference_decode_frames(mut plain: &[u8]) -> DecodedStreams {
    let mut contents = DecodedStreams::default();
    while let Some((&header, rest)) = plain.split_first_chunk() {
        plain = rest;
        match u32::from_be_bytes(header) {
            0 => contents
                .complete
                .push(std::mem::take(&mut contents.unfinished)),
            length @ 1..=0x1_0000 => {
                let (data, rest) = plain.split_at(plain.len().min(length as usize));
                contents.unfinished.extend_from_slice(data);
                plain = rest;
            }
            0xffff_fffe => contents.asks_acknowledgement = true,
            0xffff_ffff => contents.is_last = true,
            _ => {}
        }
    }
    contents
}

fn assert_datagrams_round_trip(stream: &[u8]) {
    let mut rest = stream;
    loop {
        let before = rest;
        let Some((number, datagram)) = take_next_message(&mut rest) else {
            return assert_eq!(rest, before);
        };
        let length = datagram.map_or(u16::MAX, |datagram| datagram.len() as u16);
        let (number, length) = (number.to_be_bytes(), length.to_be_bytes());
        let encoded = [&number[..], &length, datagram.unwrap_or_default()].concat();
        assert_eq!(encoded, before[..before.len() - rest.len()]);
        assert_eq!(take_next_message(&mut &encoded[..encoded.len() - 1]), None);
    }
}

impl<'a> SimulatedTunnelPeer<'a> {
    /// Completes a TLS handshake as the client. Returns this peer and the server's channel.
    async fn connect(
        near: tokio::net::TcpStream,
        mut socket: &'a UnixStream,
    ) -> (Self, TlsChannel) {
        let mut tls = KEYRING.new_client_connection().expect("a client");
        tls.set_buffer_limit(None);
        let handshake = async {
            while tls.is_handshaking() || tls.wants_write() {
                let progress = tls.complete_io(&mut socket);
                assert!(
                    progress.is_ok() || is_would_block(&progress),
                    "{progress:?}"
                );
                tokio::task::yield_now().await;
            }
        };
        let server = KEYRING.new_server_connection().expect("a server");
        let accepting = TlsChannel::establish(near, server, ([127, 0, 0, 1], 0).into());
        let ((), channel) = tokio::join!(handshake, accepting);
        let received = Vec::new();
        (
            Self {
                tls,
                socket,
                received,
            },
            channel.expect("a common key"),
        )
    }

    /// Encrypts `plain` into one TLS record.
    fn encrypt(&mut self, plain: &[u8]) -> Vec<u8> {
        let mut record = Vec::new();
        self.tls.writer().write_all(plain).expect("no limit");
        self.tls.write_tls(&mut record).expect("a vector has room");
        record
    }

    /// Decrypts all data that is waiting in the socket, and appends it to `received`.
    fn decrypt_available_bytes(&mut self) {
        while let Ok(1..) = self.tls.read_tls(&mut self.socket) {
            self.tls.process_new_packets().expect("intact records");
            let read = self.tls.reader().read_to_end(&mut self.received);
            assert!(is_would_block(&read), "{read:?}");
        }
    }
}
