//! One host of the virtual network: its node, its clock, its processor and its application.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;

use super::HostId;
use super::application::Application;
use super::clock::Clock;
use crate::node::{Config, Event, Node, SharedMemberRow, StreamRequest, TcpPingOutcome};

/// Maximum number of queued datagrams that a host with a slow processor handles before it fires its
/// due timers.
pub(super) const DATAGRAMS_BEFORE_TIMERS_MAX: usize = 64;

/// The request or reply of a state exchange, while in transit.
#[derive(Debug, Clone)]
pub(super) enum InFlightPushPull {
    /// The encoded stream: complete, truncated or empty.
    Encoded(Bytes),
    /// The unencoded member table rows and the application's state. Used to skip the codec when
    /// measuring large clusters.
    Rows(Vec<SharedMemberRow>, Bytes),
}

impl InFlightPushPull {
    /// Returns what the receiver gets if the connection breaks mid-transfer: the first half of
    /// encoded bytes, or nothing for unencoded rows.
    pub(super) fn truncated_in_transit(&self) -> Self {
        match self {
            Self::Encoded(bytes) => Self::Encoded(bytes.slice(..bytes.len() / 2)),
            Self::Rows(..) => Self::default(),
        }
    }
}

impl Default for InFlightPushPull {
    fn default() -> Self {
        Self::Encoded(Bytes::new())
    }
}

/// A message in transit to a host.
#[derive(Debug, Clone)]
pub(super) enum InFlightMessage {
    Datagram {
        from: SocketAddr,
        bytes: Bytes,
    },
    /// The request of a state exchange.
    Request {
        from: HostId,
        generation: u64,
        side: InFlightPushPull,
        join: bool,
        /// Whether the connection breaks in the middle of the reply.
        cut_reply: bool,
    },
    /// The reply to a state exchange, empty if there is none.
    Reply {
        from: SocketAddr,
        generation: u64,
        side: InFlightPushPull,
        join: bool,
    },
    TcpPing {
        generation: u64,
        seq_no: u32,
        outcome: TcpPingOutcome,
    },
    User {
        payload: Bytes,
    },
}

/// Traffic sent by a host so far, headers included.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SentTraffic {
    /// Number of datagrams sent.
    pub datagrams: u64,
    /// Bytes of datagrams, including 28 of IP and UDP headers each.
    pub datagram_bytes: u64,
    /// Number of opened connections.
    pub streams: u64,
    /// Bytes sent on connections, whichever side opened them. Includes 40 bytes of IP and TCP
    /// headers per 1,448 bytes of payload, and 240 bytes per connection (both sides together) for
    /// opening and closing it. State exchanges that skip encoding are counted at an estimated
    /// size, which is uncompressed without [`Network::estimate_compression`](super::Network::estimate_compression).
    pub stream_bytes: u64,
}

impl SentTraffic {
    /// Counts a sent datagram with `length` bytes of payload.
    pub(super) fn record_datagram(&mut self, length: usize) {
        self.datagrams += 1;
        self.datagram_bytes += length as u64 + 28;
    }

    /// Counts `length` payload bytes sent on a connection. `opened` tells whether this host opened
    /// the connection.
    pub(super) fn record_stream(&mut self, length: usize, opened: bool) {
        self.streams += u64::from(opened);
        let segments = (length as u64).div_ceil(1448);
        self.stream_bytes += length as u64 + 40 * segments + 120;
    }

    /// Returns the sum of the two hosts' traffic.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self {
            datagrams: self.datagrams + other.datagrams,
            datagram_bytes: self.datagram_bytes + other.datagram_bytes,
            streams: self.streams + other.streams,
            stream_bytes: self.stream_bytes + other.stream_bytes,
        }
    }

    /// Returns the total bytes of datagrams and streams.
    pub fn total_bytes(&self) -> u64 {
        self.datagram_bytes + self.stream_bytes
    }
}

/// A simulated host: its node, application, clock and current faults.
pub(super) struct Host<A> {
    pub(super) config: Config,
    pub(super) addr: SocketAddr,
    /// The host's memberlist node; `None` while it is crashed.
    pub(super) node: Option<Node>,
    /// Whether the host is powered off, so that it does not even refuse connections. Reset by the
    /// next start.
    pub(super) powered_off: bool,
    /// Number of times the host has started. Replies to requests from before its last start are
    /// dropped.
    pub(super) generation: u64,
    pub(super) clock: Clock,
    /// Time of the next scheduled wake-up of this host.
    pub(super) wakeup: Option<Duration>,
    /// Time until which the host neither reads nor acts, because it is frozen or busy with a
    /// datagram.
    pub(super) busy_until: Duration,
    /// Time until which the host is frozen. Timers that were due meanwhile fire late.
    pub(super) frozen_until: Duration,
    /// Time until which the host runs its timers but reads no messages.
    pub(super) reads_paused_until: Duration,
    /// Simulated time that the host needs to process one datagram.
    pub(super) handling: Duration,
    pub(super) inbox: VecDeque<InFlightMessage>,
    pub(super) inbox_max: usize,
    pub(super) handled_since_timers: usize,
    /// Fixed application state that the host sends in state exchanges if it has no application.
    pub(super) state: Bytes,
    pub(super) application: Option<A>,
    pub(super) events: Vec<(Duration, Event)>,
    pub(super) traffic: SentTraffic,
}

impl<A: Application> Host<A> {
    /// Passes an event to the application, and returns the TCP connections that the application
    /// requests in response.
    pub(super) fn deliver_event(
        &mut self,
        now: Duration,
        event: Event,
        record: bool,
    ) -> Vec<StreamRequest> {
        let of_application = matches!(event, Event::Message(_) | Event::RemoteState { .. });
        if record && !(of_application && self.application.is_some()) {
            self.events.push((now, event.clone()));
        }
        let (Some(application), Some(node)) = (&mut self.application, &mut self.node) else {
            return Vec::new();
        };
        application.handle_event(self.clock.local_time_at(now), event, node)
    }

    /// The earliest deadline of node and application, on this host's clock.
    pub(super) fn earliest_deadline(&self) -> Option<Instant> {
        let node = self.node.as_ref()?.poll_timeout();
        let application = self.application.as_ref().and_then(A::poll_timeout);
        [node, application].into_iter().flatten().min()
    }
}
