//! Streams of the virtual network: the bytes of a message arrive complete, truncated or not at all.
//! A state exchange keeps its order: the responder answers before it merges. Buffers, segments and
//! deadlines of real connections belong to the driver and are tested there.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use bytes::Bytes;
use rand::RngExt;

use super::{
    HostId,
    application::Application,
    digest_exchange::TableSummary,
    host::{Host, InFlightMessage, InFlightPushPull},
    network::{Network, NodeStepInput},
};
use crate::{
    node::{Event, IncompatibleVersionError, Node, SharedMemberRow, StreamRequest, TcpPingOutcome},
    wire::{
        ClusterNameFilter, StreamDecoder, StreamProgress, encode_stream,
        message::{Ping, PushPull, StreamMessage},
    },
};

impl<A: Application> Network<A> {
    pub(super) fn open_stream(&mut self, id: HostId, request: StreamRequest) {
        match request {
            StreamRequest::PushPull { to, join, full } => {
                self.start_state_exchange(id, to, join, full);
            }
            StreamRequest::Ping { to, ping, deadline } => {
                self.send_tcp_ping(id, to, &ping, deadline);
            }
            StreamRequest::User { to, payload } => {
                let length = self
                    .compression
                    .of_stream(payload.len(), || StreamMessage::User(payload.clone()));
                self.hosts[id].traffic.record_stream(length, true);
                if let Some(peer) = self.try_connect(id, to)
                    && !self.rejects_stream(peer, id)
                {
                    let delay = self.sample_connection_delay();
                    self.schedule_delivery(delay, peer, InFlightMessage::User { payload });
                }
            }
            StreamRequest::Fetch { to, payload } => {
                self.send_exchange_request(id, to, ExchangeRole::Fetcher(&payload), false);
            }
        }
    }

    fn send_tcp_ping(&mut self, id: HostId, to: SocketAddr, ping: &Ping, deadline: Instant) {
        self.hosts[id]
            .traffic
            .record_stream(ping.node.len() + 64, true);
        let connected = self.sample_connection_delay();
        let answered = connected + self.faults.sample_delay(&mut self.rng);
        let Some(peer) = self
            .host_at(to)
            .filter(|peer| !self.hosts[*peer].powered_off)
        else {
            return;
        };
        if !self.links.can_connect(id, peer, self.now) {
            self.counts.blocked += 1;
            return;
        }
        self.report_tcp_ping(
            id,
            ping.seq_no,
            TcpPingOutcome::Reached,
            connected,
            deadline,
        );
        // Frozen hosts accept connections but do not answer.
        let host = &self.hosts[peer];
        let responds = host.frozen_until <= self.now + answered && host.config.name == ping.node;
        if self.try_connect(id, to).is_some() && responds && !self.rejects_stream(peer, id) {
            self.report_tcp_ping(
                id,
                ping.seq_no,
                TcpPingOutcome::Answered,
                answered,
                deadline,
            );
        }
    }

    fn rejects_stream(&self, id: HostId, from: HostId) -> bool {
        let (now, from) = (
            self.hosts[id].clock.local_time_at(self.now),
            self.hosts[from].addr.ip(),
        );
        self.node(id)
            .is_some_and(|node| node.drops_streams_from(now, from))
    }

    fn report_tcp_ping(
        &mut self,
        id: HostId,
        seq_no: u32,
        outcome: TcpPingOutcome,
        after: Duration,
        deadline: Instant,
    ) {
        let host = &self.hosts[id];
        if host.clock.local_time_at(self.now + after) < deadline {
            let generation = host.generation;
            let report = InFlightMessage::TcpPing {
                generation,
                seq_no,
                outcome,
            };
            self.schedule_delivery(after, id, report);
        }
    }

    pub(super) fn start_state_exchange(
        &mut self,
        id: HostId,
        to: SocketAddr,
        join: bool,
        full: bool,
    ) {
        self.send_exchange_request(id, to, ExchangeRole::Initiator { to, full }, join);
    }

    fn send_exchange_request(
        &mut self,
        id: HostId,
        to: SocketAddr,
        role: ExchangeRole<'_>,
        join: bool,
    ) {
        let Some(side) = self.build_exchange_message(id, role, join) else {
            return;
        };
        let generation = self.hosts[id].generation;
        let timeout = self.hosts[id].config.tcp_timeout;
        let Some(peer) = self.try_connect(id, to) else {
            let nothing = InFlightMessage::Reply {
                from: to,
                generation,
                side: InFlightPushPull::default(),
                join,
            };
            return self.schedule_delivery(timeout, id, nothing);
        };
        let cut = self.rng.random_bool(self.faults.stream_cut);
        let cut_request = cut && self.rng.random_bool(0.5);
        self.counts.streams_harmed += u64::from(cut);
        let side = if cut_request {
            side.truncated_in_transit()
        } else {
            side
        };
        let delay = self.sample_connection_delay();
        let request = InFlightMessage::Request {
            from: id,
            generation,
            side,
            join,
            cut_reply: cut && !cut_request,
        };
        self.schedule_delivery(delay, peer, request);
    }

    /// Builds the message that a host sends in a state exchange; `None` if the host does not take
    /// part.
    fn build_exchange_message(
        &mut self,
        id: HostId,
        role: ExchangeRole<'_>,
        join: bool,
    ) -> Option<InFlightPushPull> {
        let is_detached = self.hosts[id].node.as_ref()?.is_detached();
        // As in the driver, a detached node (one that has left gossip because others cannot reach
        // it) takes part only in joins, and sends only its member table.
        if is_detached && !join {
            return None;
        }
        let opened = !matches!(role, ExchangeRole::Responder { .. });
        let now = self.hosts[id].clock.local_time_at(self.now);
        let brief = if join {
            None
        } else {
            self.state_without_table(id, role)
        };
        let host = &mut self.hosts[id];
        let node = host.node.as_ref()?;
        let is_brief = brief.is_some();
        self.counts.brief_sides += u64::from(is_brief);
        let user_state = match brief {
            _ if is_detached => Bytes::new(),
            Some(state) => state,
            None => host.state_with_table(now, role, join),
        };
        if self.skips_table_encoding {
            let rows = if is_brief {
                Vec::new()
            } else {
                node.shared_rows()
            };
            let length = rows
                .iter()
                .map(SharedMemberRow::estimated_wire_bytes)
                .sum::<usize>()
                + user_state.len();
            let length = self.compression.of_stream(length, || {
                let mut table = node.local_push_pull_state(join);
                table.nodes.truncate(rows.len());
                table.user_state = user_state.clone();
                StreamMessage::PushPull(table)
            });
            host.traffic.record_stream(length, opened);
            return Some(InFlightPushPull::Rows(rows, user_state));
        }
        let table = if is_brief {
            PushPull {
                join,
                nodes: Vec::new(),
                user_state,
            }
        } else {
            let mut table = node.local_push_pull_state(join);
            table.user_state = user_state;
            table
        };
        Some(host.encode_and_count_push_pull(table, opened))
    }

    /// Returns the application state that a host sends without its member table, or `None` if the
    /// table must be sent.
    fn state_without_table(&mut self, id: HostId, role: ExchangeRole<'_>) -> Option<Bytes> {
        let host = &mut self.hosts[id];
        let now = host.clock.local_time_at(self.now);
        let node = host.node.as_mut()?;
        let application = host.application.as_ref();
        match role {
            ExchangeRole::Initiator { full: true, .. }
            | ExchangeRole::Responder { brief: false, .. } => None,
            ExchangeRole::Fetcher(request) => Some(request.clone()),
            ExchangeRole::Initiator { to, .. } => {
                let peer = node.member_at(to)?;
                let members = node.table_digest();
                application
                    .and_then(|application| application.digest_only_request(now, &peer, members))
                    .or_else(|| {
                        let tables = self.omits_tables.then_some(TableSummary::Digest(members))?;
                        Some(tables.prepend_to(&host.state_with_table(now, role, false)))
                    })
            }
            ExchangeRole::Responder { theirs, .. } => {
                let members = node.table_digest();
                application
                    .and_then(|application| application.digest_only_reply(now, theirs, members))
                    .or_else(|| {
                        let (TableSummary::Digest(digest), state) = TableSummary::decode(theirs)?
                        else {
                            return None;
                        };
                        let tables = if digest == members {
                            TableSummary::Same
                        } else {
                            TableSummary::Differ
                        };
                        let role = ExchangeRole::Responder {
                            theirs: &state,
                            brief: true,
                        };
                        Some(tables.prepend_to(&host.state_with_table(now, role, false)))
                    })
            }
        }
    }

    pub(super) fn handle_stream_message(&mut self, id: HostId, delivery: InFlightMessage) {
        let filter = self.hosts[id].config.cluster_name_filter();
        match delivery {
            InFlightMessage::Request {
                from,
                generation,
                side,
                join,
                cut_reply,
            } => {
                let is_detached = self.node(id).is_some_and(Node::is_detached);
                let request = decode_exchange(side, join, filter);
                let join = request.as_ref().map_or(join, DecodedPushPull::is_join);
                let Some(mut request) = request.filter(|_| join || !is_detached) else {
                    // Close the connection without a reply, which the requester detects at once.
                    let reply = InFlightPushPull::default();
                    return self.send_exchange_reply(id, from, generation, reply, join);
                };
                if let DecodedPushPull::Message(table) = &request
                    && let Some(Err(rejection)) =
                        self.run_checked_node_step(id, NodeStepInput::Exchange, |node, now| {
                            node.check_request_cluster(now, table)
                        })
                {
                    let reply = rejection
                        .reply
                        .map(|table| self.hosts[id].encode_and_count_push_pull(table, false));
                    return self.send_exchange_reply(
                        id,
                        from,
                        generation,
                        reply.unwrap_or_default(),
                        join,
                    );
                }
                let role = ExchangeRole::Responder {
                    theirs: request.user_state(),
                    brief: request.omits_member_table(),
                };
                let reply = self
                    .build_exchange_message(id, role, join)
                    .unwrap_or_default();
                request.take_table_comparison();
                // Ignore a failed merge: on a real connection, the peer would not learn of it
                // either.
                self.run_checked_node_step(id, NodeStepInput::Exchange, |node, now| {
                    let _ = request.merge(node, now, join);
                });
                let reply = if cut_reply {
                    reply.truncated_in_transit()
                } else {
                    reply
                };
                self.send_exchange_reply(id, from, generation, reply, join);
            }
            InFlightMessage::Reply {
                from,
                generation,
                side,
                join,
            } if generation == self.hosts[id].generation => {
                let mut reply = decode_exchange(side, join, filter);
                let tables = reply
                    .as_mut()
                    .and_then(DecodedPushPull::take_table_comparison);
                let merged =
                    self.run_checked_node_step(id, NodeStepInput::Exchange, |node, now| {
                        if let Some(DecodedPushPull::Message(table)) = &reply
                            && node.check_reply_cluster(now, from, table).is_err()
                        {
                            return false;
                        }
                        reply.is_some_and(|reply| reply.merge(node, now, join).is_ok())
                    });
                self.counts.exchanges += u64::from(merged == Some(true));
                if tables == Some(TableSummary::Differ) {
                    self.counts.tables_exchanged += 1;
                    self.start_state_exchange(id, from, join, true);
                }
            }
            InFlightMessage::TcpPing {
                generation,
                seq_no,
                outcome,
            } if generation == self.hosts[id].generation => {
                self.run_checked_node_step(id, NodeStepInput::Exchange, |node, _| {
                    node.handle_tcp_ping(seq_no, outcome);
                });
            }
            InFlightMessage::User { payload } => {
                let event = Event::Message(payload);
                let wanted = self.hosts[id].deliver_event(self.now, event, self.record_events);
                for request in wanted {
                    self.open_stream(id, request);
                }
                self.run_checked_node_step(id, NodeStepInput::Exchange, |_, _| ());
            }
            // Datagrams are handled elsewhere. Replies and ping results from before the host's last
            // restart are dropped.
            InFlightMessage::Datagram { .. }
            | InFlightMessage::Reply { .. }
            | InFlightMessage::TcpPing { .. } => {}
        }
    }

    fn send_exchange_reply(
        &mut self,
        id: HostId,
        to: HostId,
        generation: u64,
        side: InFlightPushPull,
        join: bool,
    ) {
        let from = self.hosts[id].addr;
        let timeout = self.hosts[to].config.tcp_timeout;
        // The link may have been cut since the connection was opened.
        let (side, delay) = if self.links.can_connect(to, id, self.now) {
            (side, self.sample_connection_delay())
        } else {
            self.counts.blocked += 1;
            (InFlightPushPull::default(), timeout)
        };
        let reply = InFlightMessage::Reply {
            from,
            generation,
            side,
            join,
        };
        self.schedule_delivery(delay, to, reply);
    }

    /// Returns the host at `to`, if it accepts a connection.
    fn try_connect(&mut self, from: HostId, to: SocketAddr) -> Option<HostId> {
        let peer = self
            .host_at(to)
            .filter(|peer| self.can_connect(from, *peer));
        if peer.is_none() {
            self.counts.blocked += 1;
            return None;
        }
        let refused = self.rng.random_bool(self.faults.stream_refused);
        self.counts.streams_harmed += u64::from(refused);
        peer.filter(|_| !refused)
    }

    /// Returns a random delay for the TCP handshake and the first bytes. Each lost segment adds the
    /// time for a retransmission.
    fn sample_connection_delay(&mut self) -> Duration {
        let faults = self.faults;
        let mut delay = Duration::ZERO;
        for _ in 0..3 {
            delay += faults.sample_delay(&mut self.rng);
            if self.rng.random_bool(faults.loss) {
                delay += Duration::from_millis(300);
            }
        }
        if self.rng.random_bool(faults.stream_slow) {
            self.counts.streams_harmed += 1;
            delay += faults.stream_slow_delay;
        }
        delay
    }
}

/// A host's role in a state exchange, with the data that its message depends on.
#[derive(Clone, Copy)]
enum ExchangeRole<'a> {
    /// The host opens the exchange with the node at `to`. With `full`, both sides send their member
    /// tables.
    Initiator { to: SocketAddr, full: bool },
    /// The host opens the exchange with this request, and without its member table.
    Fetcher(&'a Bytes),
    /// The host replies to the peer's application state `theirs`. `brief` means that the state
    /// arrived without a member table.
    Responder { theirs: &'a Bytes, brief: bool },
}

impl<A: Application> Host<A> {
    /// Encodes this host's message in a state exchange, and adds it to the host's traffic. `opened`
    /// tells whether this host opened the connection.
    fn encode_and_count_push_pull(&mut self, table: PushPull, opened: bool) -> InFlightPushPull {
        let message = StreamMessage::PushPull(table);
        let bytes = encode_stream(&message, &self.config.cluster_name, self.config.compression);
        self.traffic.record_stream(bytes.len(), opened);
        InFlightPushPull::Encoded(bytes.into())
    }

    /// Returns the application's state for an exchange that includes the member tables.
    fn state_with_table(&self, now: Instant, role: ExchangeRole<'_>, join: bool) -> Bytes {
        match (&self.application, role) {
            (_, ExchangeRole::Fetcher(request)) => request.clone(),
            (None, _) => self.state.clone(),
            (Some(application), ExchangeRole::Initiator { to, .. }) => {
                let peer = self
                    .node
                    .as_ref()
                    .and_then(|node| node.live_or_former_member_at(to));
                application.initial_state(now, peer.as_ref(), join)
            }
            (Some(application), ExchangeRole::Responder { theirs, .. }) => {
                application.push_pull_reply(now, theirs, join)
            }
        }
    }
}

/// A decoded request or reply of a state exchange.
enum DecodedPushPull {
    Message(PushPull),
    Rows(Vec<SharedMemberRow>, Bytes, bool),
}

impl DecodedPushPull {
    fn is_join(&self) -> bool {
        match self {
            Self::Message(exchange) => exchange.join,
            Self::Rows(_, _, join) => *join,
        }
    }

    /// Whether the sender omitted its member table. An empty table counts as omitted, since a real
    /// one lists at least its sender.
    fn omits_member_table(&self) -> bool {
        match self {
            Self::Message(exchange) => exchange.nodes.is_empty(),
            Self::Rows(rows, ..) => rows.is_empty(),
        }
    }

    /// Removes the prefix that takes the place of the member table from the application's state,
    /// and returns it. The prefix is the table's digest, or a reply that says whether the digests
    /// matched.
    fn take_table_comparison(&mut self) -> Option<TableSummary> {
        let (Self::Message(PushPull {
            user_state: state, ..
        })
        | Self::Rows(_, state, _)) = self;
        let (tables, rest) = TableSummary::decode(state)?;
        *state = rest;
        Some(tables)
    }

    fn user_state(&self) -> &Bytes {
        match self {
            Self::Message(exchange) => &exchange.user_state,
            Self::Rows(_, state, _) => state,
        }
    }

    fn merge(
        self,
        node: &mut Node,
        now: Instant,
        join: bool,
    ) -> Result<(), IncompatibleVersionError> {
        match self {
            Self::Message(exchange) => node.merge_push_pull(now, exchange, join),
            Self::Rows(rows, state, _) => {
                node.merge_shared_rows(now, &rows, state, join);
                Ok(())
            }
        }
    }
}

/// Decodes a state exchange. Returns `None` if it is incomplete or for another cluster.
fn decode_exchange(
    side: InFlightPushPull,
    join: bool,
    filter: ClusterNameFilter,
) -> Option<DecodedPushPull> {
    let bytes = match side {
        InFlightPushPull::Encoded(bytes) => bytes,
        InFlightPushPull::Rows(rows, state) => {
            return Some(DecodedPushPull::Rows(rows, state, join));
        }
    };
    let mut decoder = StreamDecoder::new(filter);
    let (head, tail) = bytes.split_at(bytes.len() / 3);
    for piece in [head, tail] {
        if let Ok(StreamProgress::Complete(StreamMessage::PushPull(exchange))) = decoder.feed(piece)
        {
            return Some(DecodedPushPull::Message(exchange));
        }
    }
    None
}
