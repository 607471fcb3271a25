//! Netlink socket for nf_tables. Nothing here waits for the kernel: it processes a message during
//! the `send` call, so all responses are ready when that call returns.

use std::io;

use super::batch::{self, Batch, NFGENMSG_BYTES, kind};
use crate::linux::netlink::{
    self, HEADER_BYTES, Message, Messages, NETLINK_NETFILTER, NLM_F_ACK, NLM_F_DUMP, Socket,
    attributes::{AttributeReader, AttributeWriter},
};

/// Size that this process requests for the socket's send buffer. It fits a batch with set elements
/// for all 65,535 ports. Enlarging the buffer needs privileges in the initial user namespace. A
/// process without those privileges limits its batches to [`UNPRIVILEGED_BATCH_BYTES_MAX`].
const SEND_BUFFER_BYTES: usize = 64 * 1024 * 1024;
/// Maximum size of a batch if this process may not enlarge the socket's send buffer. The default
/// buffer has 212,992 bytes, some of which the kernel uses for its own data.
const UNPRIVILEGED_BATCH_BYTES_MAX: usize = 64 * 1024;
/// Size of the receive buffer, in bytes. Large enough for any single datagram of a netlink dump.
const RECEIVE_BUFFER_BYTES: usize = 256 * 1024;
/// Maximum attempts for a dump that is interrupted by changes.
const DUMP_ATTEMPTS_MAX: usize = 16;

/// Flags of a netlink response. `NLM_F_DUMP_INTR` means that a concurrent change interrupted the
/// dump. `NLM_F_ACK_TLVS` means that the acknowledgement has extended attributes.
const NLM_F_DUMP_INTR: u16 = 0x10;
const NLM_F_ACK_TLVS: u16 = 0x200;

/// Error of an nf_tables request.
#[derive(Debug, thiserror::Error)]
pub enum NftError {
    /// The socket to netfilter cannot be opened. Nothing was changed.
    #[error("no netlink socket to netfilter: {0}")]
    Socket(io::Error),
    /// The kernel rejected the request. Nothing of the batch was applied.
    #[error("the kernel refuses: {error}{reason}")]
    Refused {
        /// The first error that the kernel returned for the request or batch.
        error: io::Error,
        /// Extended error message from the kernel, if any.
        reason: String,
    },
    /// The response is invalid. It is unknown whether the request was applied.
    #[error("no usable answer from the kernel: {0}")]
    InvalidResponse(io::Error),
    /// Every attempt at a dump was interrupted by another program's changes. Nothing was changed.
    #[error("nf_tables was changed by other programs during each of {DUMP_ATTEMPTS_MAX} reads")]
    DumpInterrupted,
}

/// A connection to nf_tables.
#[derive(derive_more::Debug)]
#[debug("NftConnection({batch_bytes_max:?})")]
pub struct NftConnection {
    socket: Socket,
    sequence: u32,
    batch_bytes_max: usize,
    buffer: Vec<u8>,
}

impl NftConnection {
    pub fn open() -> Result<Self, NftError> {
        let socket = netlink::connect(NETLINK_NETFILTER).map_err(NftError::Socket)?;
        // Ask the kernel not to echo the failed request in an error, and to add an explanatory text
        // if it has one.
        socket.set_cap_ack(true).map_err(NftError::Socket)?;
        socket.set_ext_ack(true).map_err(NftError::Socket)?;
        let forced =
            rustix::net::sockopt::set_socket_send_buffer_size_force(&socket, SEND_BUFFER_BYTES);
        let batch_bytes_max = match forced {
            Ok(()) => SEND_BUFFER_BYTES / 4,
            Err(_) => UNPRIVILEGED_BATCH_BYTES_MAX,
        };
        Ok(Self {
            socket,
            sequence: 1,
            batch_bytes_max,
            buffer: Vec::with_capacity(RECEIVE_BUFFER_BYTES),
        })
    }

    /// Creates an empty batch that starts at this connection's next sequence number.
    pub fn new_batch(&self) -> Batch {
        Batch::new(self.sequence)
    }

    /// Maximum length of a batch, in bytes.
    pub fn batch_bytes_max(&self) -> usize {
        self.batch_bytes_max
    }

    /// Applies a batch atomically.
    pub fn commit(&mut self, batch: Batch) -> Result<(), NftError> {
        if batch.is_empty() {
            return Ok(());
        }
        let (bytes, first, last) = batch.finish();
        self.sequence = last.wrapping_add(2);
        self.send_datagram(&bytes)?;
        let mut first_error = None;
        loop {
            netlink::receive(&self.socket, &mut self.buffer).map_err(NftError::InvalidResponse)?;
            for message in Messages(&self.buffer) {
                let is_ours = message.sequence == first
                    || last.wrapping_sub(message.sequence) < last.wrapping_sub(first);
                if message.kind != netlink::NLMSG_ERROR || !is_ours {
                    continue;
                }
                if let Some(error) = kernel_error(&message) {
                    first_error.get_or_insert(error);
                }
                if message.sequence == last || message.sequence == first {
                    return first_error.map_or(Ok(()), Err);
                }
            }
        }
    }

    /// Returns the generation number of the nf_tables ruleset in this network namespace. The kernel
    /// increments it with every change.
    pub fn ruleset_generation(&mut self) -> Result<u32, NftError> {
        let mut generation = None;
        self.request_and_read_replies(
            kind::NFT_MSG_GETGEN,
            0,
            |_| {},
            |response| generation = response.get_u32(1),
        )?;
        generation.ok_or_else(|| NftError::InvalidResponse(io::ErrorKind::InvalidData.into()))
    }

    /// Lists all nf_tables objects of one type (a netlink dump), and lets `take` add each to the
    /// result. If a concurrent change interrupts the dump, starts again with an empty result, for
    /// at most [`DUMP_ATTEMPTS_MAX`] attempts.
    pub fn dump_with_retry<T: Default>(
        &mut self,
        kind: u8,
        fill: impl Fn(&mut AttributeWriter<'_>),
        mut take: impl FnMut(&mut T, AttributeReader<'_>),
    ) -> Result<T, NftError> {
        for _ in 0..DUMP_ATTEMPTS_MAX {
            let mut objects = T::default();
            let steady = self.request_and_read_replies(kind, NLM_F_DUMP, &fill, |object| {
                take(&mut objects, object);
            })?;
            if steady {
                return Ok(objects);
            }
        }
        Err(NftError::DumpInterrupted)
    }

    /// Sends one request, and passes each response to `take`. Returns `false` if a concurrent
    /// change to nf_tables interrupted the dump, so that the responses may be inconsistent.
    fn request_and_read_replies(
        &mut self,
        kind: u8,
        flags: u16,
        fill: impl FnOnce(&mut AttributeWriter<'_>),
        mut take: impl FnMut(AttributeReader<'_>),
    ) -> Result<bool, NftError> {
        let sequence = self.sequence;
        self.sequence = sequence.wrapping_add(1);
        // A dump ends with its own marker message. For any other request, ask for an
        // acknowledgement, so that the end of the response can be recognised.
        let flags = if flags == 0 { NLM_F_ACK } else { flags };
        let mut bytes = Vec::new();
        batch::write_nft_message(&mut bytes, kind, flags, sequence, fill);
        self.send_datagram(&bytes)?;
        let mut steady = true;
        loop {
            netlink::receive(&self.socket, &mut self.buffer).map_err(NftError::InvalidResponse)?;
            for message in Messages(&self.buffer) {
                if message.sequence != sequence {
                    continue;
                }
                steady &= message.flags & NLM_F_DUMP_INTR == 0;
                match message.kind {
                    netlink::NLMSG_DONE => return Ok(steady),
                    netlink::NLMSG_ERROR => return kernel_error(&message).map_or(Ok(steady), Err),
                    _ => {
                        let body = message.content.get(NFGENMSG_BYTES..).unwrap_or(&[]);
                        take(AttributeReader::new(body));
                    }
                }
            }
        }
    }

    fn send_datagram(&self, bytes: &[u8]) -> Result<(), NftError> {
        match self.socket.send(bytes, 0) {
            Ok(_) => Ok(()),
            Err(error) => Err(NftError::Refused {
                error,
                reason: String::new(),
            }),
        }
    }
}

/// The error in a message of the kind [`netlink::NLMSG_ERROR`]; `None` for an acknowledgement.
fn kernel_error(message: &Message<'_>) -> Option<NftError> {
    let error = message.result().err()?;
    // The explanatory attributes follow the 4-byte error code and the header of the failed request.
    let reason = (message.flags & NLM_F_ACK_TLVS != 0)
        .then(|| message.content.get(4 + HEADER_BYTES..))
        .flatten()
        .and_then(|attributes| AttributeReader::new(attributes).get_string(1));
    Some(NftError::Refused {
        error,
        reason: reason.map_or_else(String::new, |reason| format!(" ({reason})")),
    })
}
