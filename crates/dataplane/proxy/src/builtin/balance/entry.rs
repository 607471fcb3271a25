//! One endpoint in a [balancer](super::balancer): its role, its turn and its open calls.

use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Instant,
};

use super::standing::{Call, Evidence, Fault, LONG_CALL, Standing};
use crate::builtin::upstream::{Upstream, load::Load};

/// The `progress` that an endpoint of weight 1 gains per turn. Larger than any weight, so that
/// shares are exact.
const STRIDE: u64 = 1 << 20;
/// A skipped endpoint still gets a *probe* call now and then, in case its backlog is only long
/// polls. The first comes after this many rounds, and the interval grows by this factor. Without any
/// sign of long polls it is the maximum at once, since a probe that hangs may block its client.
const SKIPPED_ROUNDS: u32 = 3;
const SKIPPED_ROUNDS_MAX: u32 = 512;
/// An endpoint that gives this share of its answers late may be serving long polls.
const LONG_POLL_RATE_MIN: f64 = 0.05;
/// An empty endpoint gets one short extra call for this many turns. The less it has to catch up,
/// the more turns it takes, up to the maximum.
const TURNS_PER_EXTRA_CALL_MIN: f64 = 4.0;
const TURNS_PER_EXTRA_CALL_MAX: f64 = 40.0;
/// An endpoint takes calls from a slow or full one only if its share of unserved calls, or of
/// late answers, is at most this much higher. One bad call stays below that.
const RELIEF_MARGIN: f64 = 0.1;

/// The kind of a call that needs an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::builtin) enum CallKind {
    Request,
    /// A request for a WebSocket or the like, which is expected to be long.
    Upgrade,
    /// A connection in tcp mode, or a UDP session.
    Connection,
}

/// The place that a route gives an endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Role {
    /// 0 marks a reserve endpoint, which gets calls only when the others fail.
    pub(super) weight: u8,
    /// Whether the endpoint is at this host's loopback address. Such an instance is meant for this
    /// host's clients, so errors do not move them to the reserve.
    pub(super) is_loopback: bool,
    /// Whether the endpoint keeps its share in spite of errors.
    pub(super) is_spared: bool,
}

/// A call that has been given an endpoint. It is open until [`Ticket::end`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Ticket {
    /// Position of the endpoint among those of its route at that time.
    pub(super) at: usize,
    /// Whether the call has nowhere else to go, so that the longer connect timeout applies.
    pub(super) is_last: bool,
    pub(super) call: Call,
    /// If the endpoint has got the call out of turn: its kind, and its cost in turns if it is short.
    pub(super) extra: Option<(CallKind, u8)>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub(super) upstream: Arc<Upstream>,
    pub(super) standing: Standing,
    pub(super) role: Role,
    /// Position in the weighted round robin; the endpoint with the lowest value is next.
    pub(super) progress: u64,
    /// The calls for which the endpoint has been skipped since its last one.
    skips: usize,
    /// The rounds from its last call to the next probe.
    rounds_to_skip: u32,
    /// The end of the endpoint's warm-up.
    warm_at: Instant,
    /// The fewest calls that were open between the last two ticks.
    held: u64,
    /// The fewest calls that were open since the last tick.
    fewest_open: u64,
}

impl CallKind {
    /// Short requests must not use up the extra calls by which WebSockets fill an endpoint.
    fn turns_owed(self, load: &Load) -> &AtomicI64 {
        &load.turns_owed[usize::from(self == Self::Upgrade)]
    }
}

impl Ticket {
    /// Counts a call that the balancer has not placed, because its client is bound to the endpoint.
    pub(super) fn bound(load: &Load, now: Instant) -> Self {
        load.open.fetch_add(1, Relaxed);
        Self {
            at: 0,
            is_last: false,
            call: Call {
                number: 0,
                began: now,
                is_trial: false,
                evidence: Evidence::None,
            },
            extra: None,
        }
    }

    /// Ends the call. Most calls do not need the time.
    pub(super) fn end(&self, load: &Load, now: impl FnOnce() -> Instant) {
        load.open.fetch_sub(1, Relaxed);
        load.newest_ended.fetch_max(self.call.number, Relaxed);
        if let Some((kind, turns)) = self.extra
            && now() < self.call.began + LONG_CALL
        {
            kind.turns_owed(load).fetch_add(turns.into(), Relaxed);
        }
    }
}

impl Entry {
    /// Creates an entry that joins the round robin at `progress`, and is spared until `warm_at`.
    pub(super) fn new(upstream: Arc<Upstream>, progress: u64, warm_at: Instant) -> Self {
        Self {
            upstream,
            standing: Standing::default(),
            role: Role::default(),
            progress,
            skips: 0,
            rounds_to_skip: SKIPPED_ROUNDS,
            warm_at,
            held: 0,
            fewest_open: 0,
        }
    }

    /// Takes a role. With another weight, the entry rejoins the round robin at `progress`.
    pub(super) fn assign(&mut self, role: Role, progress: u64) {
        if self.role.weight != role.weight {
            self.progress = progress;
        }
        self.role = role;
        // A new peer should catch up from its first call, and not only after two ticks.
        self.held = self.open();
        self.fewest_open = self.held;
    }

    pub(super) fn tick(&mut self, now: Instant) {
        let open = self.open();
        self.held = self.fewest_open.min(open);
        self.fewest_open = open;
        self.standing.tick(now);
    }

    pub(super) fn is_reserve(&self) -> bool {
        self.role.weight == 0
    }

    /// The weight among the endpoints of the same rank.
    pub(super) fn weight(&self) -> u8 {
        self.role.weight.max(1)
    }

    /// The fault for which calls should keep away now, if the other endpoints can take them.
    pub(super) fn avoided_for(&self, now: Instant) -> Option<Fault> {
        let fault = self.standing.avoided_for(now);
        fault.filter(|fault| *fault == Fault::Slowness || !self.is_spared(now))
    }

    pub(super) fn is_spared(&self, now: Instant) -> bool {
        self.role.is_spared || now < self.warm_at
    }

    /// Begins a call out of turn, in place of a peer that holds `peers_load` calls per weight.
    pub(super) fn begin_extra_call(
        &mut self,
        at: usize,
        kind: CallKind,
        peers_load: f64,
        now: Instant,
    ) -> Ticket {
        let shortfall = 1.0 - self.per_weight(self.open()) / peers_load;
        let turns = TURNS_PER_EXTRA_CALL_MAX.min(TURNS_PER_EXTRA_CALL_MIN / shortfall.max(0.0));
        Ticket {
            extra: Some((kind, turns as u8)),
            ..self.begin_call(at, kind, false, now)
        }
    }

    pub(super) fn begin_call(
        &mut self,
        at: usize,
        kind: CallKind,
        is_last: bool,
        now: Instant,
    ) -> Ticket {
        let open = self.upstream.load.open.fetch_add(1, Relaxed);
        self.fewest_open = self.fewest_open.min(open);
        let evidence = match kind {
            CallKind::Request | CallKind::Upgrade => Evidence::ErrorsAndSlowness,
            CallKind::Connection => Evidence::Errors,
        };
        Ticket {
            at,
            is_last,
            call: self.standing.begin_call(evidence, now),
            extra: None,
        }
    }

    /// Returns whether a backed-up endpoint loses its turn, which it does unless a probe is due. A
    /// round has `round` calls.
    pub(super) fn skip(&mut self, round: usize) -> bool {
        self.skips += 1;
        let has_long_polls = self.waiting() > self.backlog()
            || self.standing.record().rate(Fault::Slowness).usual() > LONG_POLL_RATE_MIN;
        let rounds = match has_long_polls {
            true => self.rounds_to_skip,
            false => SKIPPED_ROUNDS_MAX,
        };
        if self.skips <= round * rounds as usize {
            return true;
        }
        self.skips = 0;
        self.rounds_to_skip = SKIPPED_ROUNDS_MAX.min(self.rounds_to_skip * SKIPPED_ROUNDS);
        false
    }

    /// Records that the endpoint is not backed up at its turn.
    pub(super) fn stop_skipping(&mut self) {
        (self.skips, self.rounds_to_skip) = (0, SKIPPED_ROUNDS);
    }

    /// The number of calls that wait for the endpoint, and that no later call has overtaken. A long
    /// poll is not load once the endpoint has finished a newer call.
    pub(super) fn backlog(&self) -> u64 {
        let newest_ended = self.upstream.load.newest_ended.load(Relaxed);
        self.waiting().min(self.standing.calls() - newest_ended)
    }

    fn waiting(&self) -> u64 {
        let idle = self.upstream.load.idle.load(Relaxed);
        self.open().saturating_sub(idle)
    }

    /// Whether this endpoint may take calls from `other` for being faster or emptier. Quick errors
    /// make an endpoint look so too.
    pub(super) fn can_relieve(&self, other: &Self) -> bool {
        let unserved = |entry: &Self| entry.standing.record().unserved().expected();
        !self.standing.is_suspect() && unserved(self) <= unserved(other) + RELIEF_MARGIN
    }

    /// Whether more of its recent answers were late than to expect from `other`. It may hold few
    /// calls because it cannot begin more, and extra calls would then only lengthen its queue.
    pub(super) fn is_later_than(&self, other: &Self) -> bool {
        let late = |entry: &Self| entry.standing.record().rate(Fault::Slowness);
        late(self).recent() > late(other).expected() + RELIEF_MARGIN
    }

    /// The number of open calls that are evidently long.
    pub(super) fn held(&self) -> u64 {
        self.held.min(self.open())
    }

    pub(super) fn may_take_extra_call(&self, kind: CallKind) -> bool {
        kind.turns_owed(&self.upstream.load).load(Relaxed) <= 0
    }

    /// Counts a regular turn against the short extra calls that the endpoint has had.
    pub(super) fn repay_turn(&self, kind: CallKind) {
        if !self.may_take_extra_call(kind) {
            kind.turns_owed(&self.upstream.load).fetch_sub(1, Relaxed);
        }
    }

    pub(super) fn open(&self) -> u64 {
        self.upstream.load.open()
    }

    pub(super) fn per_weight(&self, calls: u64) -> f64 {
        calls as f64 / f64::from(self.weight())
    }

    pub(super) fn stride(&self) -> u64 {
        STRIDE / u64::from(self.weight())
    }
}
