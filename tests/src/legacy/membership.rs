//! Go Sidecar's fork of memberlist: member table, probes, suspicion and gossip. A state machine without sockets; the
//! peer around it does the I/O and passes the time.
//!
//! It keeps the weaknesses of the fork: no state *left*, no reconnect to lost members, acks to the source address of
//! the datagram, one batch of gossip for all targets of a round, application messages sent once and dropped.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    time::{Duration, Instant},
};

use super::{
    Timing,
    catalog::{Catalog, LegacyRecord},
    wire::{self, Accusation, Announcement, Exchange, Message, StreamMessage},
};

/// Protocol versions that the fork announces. It has no delegate versions.
const VERSIONS: [u8; 6] = [1, 5, 2, 0, 0, 0];
/// Half of it is the timeout of the direct ping.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const GOSSIP_INTERVAL: Duration = Duration::from_millis(200);
const BUDGET: usize = 1400;
const GOSSIP_MESSAGES: usize = 15;
const FANOUT: usize = 3;
const SUSPICION_MULT: u32 = 5;
const SUSPICION_MAX_MULT: u32 = 6;
const RETRANSMIT_MULT: u32 = 4;

/// State of a member in the fork's table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    /// It responds to probes.
    Alive,
    /// It has not responded to a probe. Still a member.
    Suspect,
    /// It was declared dead, or left.
    Dead,
}

#[derive(Debug)]
struct Entry {
    announced: Announcement,
    state: State,
    changed: Instant,
    suspicion: Option<Suspicion>,
}

impl Entry {
    fn address(&self) -> SocketAddr {
        (self.announced.ip, self.announced.port).into()
    }
}

#[derive(Debug)]
struct Suspicion {
    began: Instant,
    accusers: Vec<String>,
    wanted: usize,
    min: Duration,
    max: Duration,
}

impl Suspicion {
    fn ends(&self) -> Instant {
        let confirmed = self.accusers.len() - 1;
        if self.wanted == 0 {
            return self.began + self.min;
        }
        let share = (confirmed as f64 + 1.0).ln() / (self.wanted as f64 + 1.0).ln();
        let wait = self.max - (self.max - self.min).mul_f64(share.min(1.0));
        self.began + wait
    }
}

struct Broadcast {
    about: String,
    message: Vec<u8>,
    transmits: u32,
}

struct Probe {
    target: String,
    seq_no: u32,
    began: Instant,
    asked_others: bool,
    acked: bool,
}

struct Relay {
    requester: SocketAddr,
    theirs: u32,
    ours: u32,
    nack: bool,
    until: Instant,
}

/// An outgoing connection.
pub(super) enum Dial {
    Exchange(SocketAddr),
    Ping { to: SocketAddr, message: Vec<u8> },
}

/// Gossip state of one node.
pub(super) struct Membership {
    name: String,
    cluster: String,
    timing: Timing,
    incarnation: u32,
    table: BTreeMap<String, Entry>,
    broadcasts: Vec<Broadcast>,
    users: Vec<Vec<u8>>,
    probe: Option<Probe>,
    relays: Vec<Relay>,
    order: Vec<String>,
    seq_no: u32,
    dice: u64,
    next_probe: Instant,
    next_gossip: Instant,
    next_exchange: Instant,
    pub(super) catalog: Catalog,
    /// Members that this node has declared dead, or that peers reported as dead, in order.
    pub(super) deaths: Vec<String>,
    /// Until then, members may mistake this node for the agent that it replaces, and send it payloads of the agents'
    /// protocol. The original logs and drops payloads that it cannot decode.
    pub(super) mistaken_until: Option<Instant>,
    /// Datagrams to send.
    pub(super) out: Vec<(SocketAddr, Vec<u8>)>,
    /// Connections to make.
    pub(super) dials: Vec<Dial>,
}

impl Membership {
    pub(super) fn new(
        name: &str,
        address: (Ipv4Addr, u16),
        cluster: &str,
        timing: Timing,
        now: Instant,
    ) -> Self {
        let announced = Announcement {
            name: name.to_owned(),
            ip: address.0,
            port: address.1,
            meta: format!("{{\"ClusterName\":\"{cluster}\",\"State\":\"Running\"}}").into_bytes(),
            incarnation: 1,
            versions: VERSIONS,
        };
        let mut membership = Self {
            name: name.to_owned(),
            cluster: cluster.to_owned(),
            timing,
            incarnation: 1,
            table: BTreeMap::new(),
            broadcasts: Vec::new(),
            users: Vec::new(),
            probe: None,
            relays: Vec::new(),
            order: Vec::new(),
            seq_no: 0,
            dice: u64::from(u32::from(address.0)) | 1,
            next_probe: now + PROBE_INTERVAL,
            next_gossip: now + GOSSIP_INTERVAL,
            next_exchange: now + timing.push_pull,
            catalog: Catalog::new(name, cluster, timing, now),
            deaths: Vec::new(),
            mistaken_until: None,
            out: Vec::new(),
            dials: Vec::new(),
        };
        let entry = Entry {
            announced: announced.clone(),
            state: State::Alive,
            changed: now,
            suspicion: None,
        };
        membership.table.insert(name.to_owned(), entry);
        membership.queue(name, &Message::Alive(announced));
        membership
    }

    pub(super) fn members(&self) -> BTreeMap<String, State> {
        let states = self.table.iter();
        states
            .map(|(name, entry)| (name.clone(), entry.state))
            .collect()
    }

    // === Input ===

    /// Handles a datagram.
    ///
    /// # Errors
    /// When the fork could not process it.
    pub(super) fn datagram(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        now: Instant,
    ) -> Result<(), String> {
        let messages = wire::read_datagram(bytes, &self.cluster)
            .map_err(|problem| format!("datagram of {from}: {problem}: {bytes:02x?}"))?;
        for message in messages {
            let description = format!("{message:?}");
            self.message(from, message, now)
                .map_err(|problem| format!("datagram of {from}: {problem}: {description}"))?;
        }
        Ok(())
    }

    fn message(&mut self, from: SocketAddr, message: Message, now: Instant) -> Result<(), String> {
        match message {
            Message::Ping { seq_no, node } => {
                // Ignore a ping for the previous node at this address.
                if node == self.name {
                    self.send_with_gossip(from, &Message::Ack { seq_no });
                }
            }
            Message::IndirectPing {
                seq_no,
                ip,
                port,
                node,
                nack,
            } => {
                let ours = self.next_seq_no();
                self.relays.push(Relay {
                    requester: from,
                    theirs: seq_no,
                    ours,
                    nack,
                    until: now + PROBE_INTERVAL / 2,
                });
                let ping = Message::Ping { seq_no: ours, node };
                self.send_with_gossip((ip, port).into(), &ping);
            }
            Message::Ack { seq_no } => self.acked(seq_no),
            Message::Nack { .. } => {}
            Message::Suspect(accusation) => self.suspect(accusation, now),
            Message::Alive(announced) => self.alive(announced, now)?,
            Message::Dead(accusation) => self.dead(accusation, now),
            Message::User(payload) => self.user(&payload)?,
        }
        Ok(())
    }

    fn user(&mut self, payload: &[u8]) -> Result<(), String> {
        if payload.is_empty() {
            return Ok(());
        }
        let merged = LegacyRecord::decode(payload).map(|record| self.catalog.merge(record));
        self.unless_mistaken(merged)
    }

    fn unless_mistaken(&self, merged: Result<(), String>) -> Result<(), String> {
        let is_mistaken = self.mistaken_until.is_some_and(|end| Instant::now() < end);
        merged.or_else(|problem| if is_mistaken { Ok(()) } else { Err(problem) })
    }

    /// Handles an ack by datagram, or on the stream of a TCP ping.
    pub(super) fn acked(&mut self, seq_no: u32) {
        if let Some(probe) = &mut self.probe {
            probe.acked |= probe.seq_no == seq_no;
        }
        let at = self.relays.iter().position(|relay| relay.ours == seq_no);
        if let Some(relay) = at.map(|at| self.relays.remove(at)) {
            let ack = Message::Ack {
                seq_no: relay.theirs,
            };
            self.send_with_gossip(relay.requester, &ack);
        }
    }

    /// Handles the request on a stream. Returns the response, if there is one.
    pub(super) fn stream(
        &mut self,
        request: StreamMessage,
        now: Instant,
    ) -> Result<Option<StreamMessage>, String> {
        match request {
            StreamMessage::Probe(Message::Ping { seq_no, node }) => {
                Ok((node == self.name).then_some(StreamMessage::Probe(Message::Ack { seq_no })))
            }
            StreamMessage::Probe(_) => Err("an ack without a ping".to_owned()),
            StreamMessage::User(payload) => self.user(&payload).map(|()| None),
            StreamMessage::Exchange(theirs) => {
                // Build the local side first. The peer's state is merged afterwards.
                let ours = self.exchange(theirs.join);
                self.merge(theirs, now)?;
                Ok(Some(StreamMessage::Exchange(ours)))
            }
        }
    }

    /// Local side of a push/pull exchange.
    pub(super) fn exchange(&self, join: bool) -> Exchange {
        let entries = self.table.values();
        let entries = entries.map(|entry| (entry.announced.clone(), entry.state as u8));
        Exchange {
            join,
            entries: entries.collect(),
            user_state: self.catalog.state(),
        }
    }

    /// Merges the peer's side of a push/pull exchange.
    pub(super) fn merge(&mut self, theirs: Exchange, now: Instant) -> Result<(), String> {
        // The fork rejects the whole exchange for one entry with incompatible versions.
        if let Some((announced, _)) = theirs
            .entries
            .iter()
            .find(|(announced, _)| !fit(announced.versions))
        {
            return Err(format!("versions that spoil the exchange: {announced:?}"));
        }
        for (announced, state) in theirs.entries {
            match state {
                0 => self.alive(announced, now)?,
                // A peer's report of a death only raises a suspicion.
                _ => self.suspect(self.accuse(&announced), now),
            }
        }
        if theirs.user_state.is_empty() {
            return Ok(());
        }
        let merged = self.catalog.merge_state(&theirs.user_state);
        self.unless_mistaken(merged)
    }

    // === Membership ===

    fn alive(&mut self, announced: Announcement, now: Instant) -> Result<(), String> {
        let name = announced.name.clone();
        if name == self.name {
            let own = &self.table[&name].announced;
            if (announced.ip, announced.port) != (own.ip, own.port) {
                return Err(format!("our name at another address: {announced:?}"));
            }
            let same = announced.meta == own.meta && announced.versions == own.versions;
            if announced.incarnation > own.incarnation
                || (announced.incarnation == own.incarnation && !same)
            {
                self.refute(announced.incarnation);
            }
            return Ok(());
        }
        let entry = self.table.entry(name.clone()).or_insert_with(|| Entry {
            announced: Announcement {
                incarnation: 0,
                ..announced.clone()
            },
            state: State::Dead,
            changed: now,
            suspicion: None,
        });
        if (announced.ip, announced.port) != (entry.announced.ip, entry.announced.port) {
            return Err(format!(
                "{name} moved from {} to {announced:?}",
                entry.address()
            ));
        }
        if announced.incarnation <= entry.announced.incarnation {
            return Ok(());
        }
        entry.announced = announced.clone();
        entry.suspicion = None;
        if entry.state != State::Alive {
            (entry.state, entry.changed) = (State::Alive, now);
        }
        self.queue(&name, &Message::Alive(announced));
        Ok(())
    }

    fn accuse(&self, announced: &Announcement) -> Accusation {
        Accusation {
            incarnation: announced.incarnation,
            node: announced.name.clone(),
            from: self.name.clone(),
        }
    }

    fn suspect(&mut self, accusation: Accusation, now: Instant) {
        let (incarnation, node, from) =
            (accusation.incarnation, &*accusation.node, &*accusation.from);
        let members = self.table.len();
        let Some(entry) = self.table.get_mut(node) else {
            return;
        };
        if incarnation < entry.announced.incarnation {
            return;
        }
        let message = Message::Suspect(accusation.clone());
        if let Some(suspicion) = &mut entry.suspicion {
            let is_repeated = suspicion.accusers.iter().any(|accuser| accuser == from);
            if !is_repeated && suspicion.accusers.len() <= suspicion.wanted {
                suspicion.accusers.push(from.to_owned());
                self.queue(node, &message);
            }
            return;
        }
        if entry.state != State::Alive {
            return;
        }
        if node == self.name {
            return self.refute(incarnation);
        }
        let scale = (members as f64).log10().max(1.0);
        let min = PROBE_INTERVAL.mul_f64(scale) * SUSPICION_MULT;
        let wanted = SUSPICION_MULT as usize - 2;
        entry.announced.incarnation = incarnation;
        (entry.state, entry.changed) = (State::Suspect, now);
        entry.suspicion = Some(Suspicion {
            began: now,
            accusers: vec![from.to_owned()],
            wanted: if members < wanted + 2 { 0 } else { wanted },
            min,
            max: min * SUSPICION_MAX_MULT,
        });
        self.queue(node, &message);
    }

    fn dead(&mut self, accusation: Accusation, now: Instant) {
        let (incarnation, node) = (accusation.incarnation, &*accusation.node);
        let Some(entry) = self.table.get_mut(node) else {
            return;
        };
        if incarnation < entry.announced.incarnation {
            return;
        }
        entry.suspicion = None;
        if entry.state == State::Dead {
            return;
        }
        if node == self.name {
            return self.refute(incarnation);
        }
        entry.announced.incarnation = incarnation;
        (entry.state, entry.changed) = (State::Dead, now);
        self.queue(node, &Message::Dead(accusation.clone()));
        self.deaths.push(node.to_owned());
        self.catalog.node_left(node, now);
    }

    fn refute(&mut self, accused: u32) {
        self.incarnation = (self.incarnation + 1).max(accused + 1);
        let us = self.name.clone();
        let Some(entry) = self.table.get_mut(&us) else {
            return;
        };
        entry.announced.incarnation = self.incarnation;
        let announced = entry.announced.clone();
        self.queue(&us, &Message::Alive(announced));
    }

    // === Time ===

    pub(super) fn tick(&mut self, now: Instant) {
        self.relays_tick(now);
        self.suspicions_tick(now);
        self.probe_tick(now);
        self.catalog.tick(now);
        self.users.splice(0..0, self.catalog.take_outbox());
        if now >= self.next_gossip {
            self.next_gossip = now + GOSSIP_INTERVAL;
            self.gossip(now);
        }
        if now >= self.next_exchange {
            self.next_exchange = now + self.timing.push_pull;
            let partner = self.pick(1, |entry| entry.state == State::Alive);
            self.dials.extend(partner.into_iter().map(Dial::Exchange));
        }
    }

    fn relays_tick(&mut self, now: Instant) {
        let (late, waiting): (Vec<_>, Vec<_>) = std::mem::take(&mut self.relays)
            .into_iter()
            .partition(|relay| relay.until <= now);
        self.relays = waiting;
        for relay in late.into_iter().filter(|relay| relay.nack) {
            let nack = Message::Nack {
                seq_no: relay.theirs,
            };
            self.send_with_gossip(relay.requester, &nack);
        }
    }

    fn suspicions_tick(&mut self, now: Instant) {
        let mut expired = Vec::new();
        for entry in self.table.values() {
            if entry
                .suspicion
                .as_ref()
                .is_some_and(|suspicion| suspicion.ends() <= now)
            {
                expired.push(self.accuse(&entry.announced));
            }
        }
        for accusation in expired {
            self.dead(accusation, now);
        }
    }

    fn probe_tick(&mut self, now: Instant) {
        if let Some(probe) = &self.probe {
            let waited = now.duration_since(probe.began);
            if probe.acked || waited >= PROBE_INTERVAL {
                let probe = self.probe.take().expect("a probe is running");
                if !probe.acked
                    && let Some(entry) = self.table.get(&probe.target)
                {
                    self.suspect(self.accuse(&entry.announced), now);
                }
            } else if waited >= PROBE_INTERVAL / 2 && !probe.asked_others {
                self.ask_others();
            }
        }
        if now < self.next_probe || self.probe.is_some() {
            return;
        }
        self.next_probe = now + PROBE_INTERVAL;
        let Some(target) = self.next_target(now) else {
            return;
        };
        let seq_no = self.next_seq_no();
        let entry = &self.table[&target];
        let to = entry.address();
        let ping = Message::Ping {
            seq_no,
            node: target.clone(),
        };
        if entry.state == State::Alive {
            self.send_with_gossip(to, &ping);
        } else {
            // The suspected member can refute.
            let suspect = Message::Suspect(self.accuse(&entry.announced));
            let parts = [ping, suspect].map(|message| wire::encode(&message, &self.cluster));
            self.out.push((to, wire::datagram(&parts, true)));
        }
        self.probe = Some(Probe {
            target,
            seq_no,
            began: now,
            asked_others: false,
            acked: false,
        });
    }

    fn ask_others(&mut self) {
        let Some(probe) = &mut self.probe else { return };
        probe.asked_others = true;
        let (target, seq_no) = (probe.target.clone(), probe.seq_no);
        let Some(announced) = self.table.get(&target).map(|entry| entry.announced.clone()) else {
            return;
        };
        let relays = self.pick(FANOUT, |entry| {
            entry.state == State::Alive && entry.announced.name != target
        });
        let request = Message::IndirectPing {
            seq_no,
            ip: announced.ip,
            port: announced.port,
            node: target.clone(),
            nack: true,
        };
        for relay in relays {
            self.send_with_gossip(relay, &request);
        }
        let node = target;
        let ping = StreamMessage::Probe(Message::Ping { seq_no, node });
        self.dials.push(Dial::Ping {
            to: (announced.ip, announced.port).into(),
            message: wire::stream(&ping, &self.cluster),
        });
    }

    /// Next member to probe, in random order. Each new cycle removes members that have been dead for long.
    fn next_target(&mut self, now: Instant) -> Option<String> {
        if self.order.is_empty() {
            let to_the_dead = self.timing.gossip_to_the_dead;
            self.table.retain(|_, entry| {
                entry.state != State::Dead || now.duration_since(entry.changed) <= to_the_dead
            });
            let us = &self.name;
            let mut order: Vec<String> = self.table.keys().filter(|n| *n != us).cloned().collect();
            for last in (1..order.len()).rev() {
                order.swap(last, self.roll(last + 1));
            }
            self.order = order;
        }
        while let Some(name) = self.order.pop() {
            let entry = self.table.get(&name);
            if entry.is_some_and(|entry| entry.state != State::Dead) {
                return Some(name);
            }
        }
        None
    }

    // === Gossip ===

    fn gossip(&mut self, now: Instant) {
        let to_the_dead = self.timing.gossip_to_the_dead;
        let targets = self.pick(FANOUT, |entry| {
            entry.state != State::Dead || now.duration_since(entry.changed) <= to_the_dead
        });
        for _ in 0..GOSSIP_MESSAGES {
            let batch = self.batch(BUDGET - 2);
            if batch.is_empty() {
                return;
            }
            let datagram = wire::datagram(&batch, true);
            self.out
                .extend(targets.iter().map(|to| (*to, datagram.clone())));
        }
    }

    /// Messages for one datagram: first those of the protocol, then as many application messages as fit, in order. The
    /// latter are then dropped from the queue.
    fn batch(&mut self, budget: usize) -> Vec<Vec<u8>> {
        let digits = (self.table.len() as f64 + 1.0).log10().ceil() as u32;
        let (mut used, mut batch) = (0, Vec::new());
        self.broadcasts.sort_by_key(|broadcast| broadcast.transmits);
        for broadcast in &mut self.broadcasts {
            if batch.len() < 127 && used + 2 + broadcast.message.len() <= budget {
                used += 2 + broadcast.message.len();
                batch.push(broadcast.message.clone());
                broadcast.transmits += 1;
            }
        }
        self.broadcasts
            .retain(|broadcast| broadcast.transmits < RETRANSMIT_MULT * digits);
        let fitting = self.users.iter().take_while(|payload| {
            used += 3 + payload.len();
            used <= budget
        });
        let fitting = fitting.count().min(127 - batch.len());
        let users = self.users.drain(..fitting);
        batch.extend(users.map(|payload| wire::encode(&Message::User(payload), "")));
        batch
    }

    fn send_with_gossip(&mut self, to: SocketAddr, message: &Message) {
        let primary = wire::encode(message, &self.cluster);
        let rest = self.batch(BUDGET - 2 - primary.len());
        let parts = [vec![primary], rest].concat();
        self.out.push((to, wire::datagram(&parts, false)));
    }

    fn queue(&mut self, about: &str, message: &Message) {
        self.broadcasts.retain(|broadcast| broadcast.about != about);
        self.broadcasts.push(Broadcast {
            about: about.to_owned(),
            message: wire::encode(message, &self.cluster),
            transmits: 0,
        });
    }

    // === Chance ===

    fn pick(&mut self, count: usize, wanted: impl Fn(&Entry) -> bool) -> Vec<SocketAddr> {
        let others = self.table.values();
        let others = others.filter(|entry| entry.announced.name != self.name && wanted(entry));
        let mut others: Vec<SocketAddr> = others.map(Entry::address).collect();
        let mut picked = Vec::new();
        while picked.len() < count && !others.is_empty() {
            let at = self.roll(others.len());
            picked.push(others.swap_remove(at));
        }
        picked
    }

    fn roll(&mut self, sides: usize) -> usize {
        self.dice ^= self.dice << 13;
        self.dice ^= self.dice >> 7;
        self.dice ^= self.dice << 17;
        (self.dice % sides as u64) as usize
    }

    fn next_seq_no(&mut self) -> u32 {
        self.seq_no += 1;
        self.seq_no
    }
}

/// Whether a member and this fork support each other's protocol versions.
fn fit([min, max, spoken, d_min, d_max, d_spoken]: [u8; 6]) -> bool {
    let [our_min, our_max, _, our_d_min, our_d_max, _] = VERSIONS;
    (min.max(our_min)..=max.min(our_max)).contains(&spoken)
        && (d_min.max(our_d_min)..=d_max.min(our_d_max)).contains(&d_spoken)
}
