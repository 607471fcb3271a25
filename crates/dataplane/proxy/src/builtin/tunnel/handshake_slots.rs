//! Limits the number of concurrent inbound TLS handshakes.
//!
//! A slow handshake from a distant host looks like one that will never finish, so handshakes are
//! not simply evicted by age. While all slots are taken, a new connection waits. It evicts a
//! running handshake only if that one's client is misbehaving: see
//! [`RunningHandshakes::eviction_candidate`].

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    pin::pin,
    sync::{Arc, Mutex},
    time::Duration,
};

use tokio::{
    sync::Notify,
    time::{Instant, timeout_at},
};
use tokio_util::sync::CancellationToken;

use super::outbound_handshakes::CONCURRENT_HANDSHAKES_MAX;
use crate::lock;

/// Time without progress after which a handshake may be evicted. It is longer than a round trip
/// between any two hosts.
const HANDSHAKE_STALL_TIMEOUT: Duration = Duration::from_secs(1);
/// If one IP address has more concurrent handshakes than this, its handshakes may be evicted. The
/// value is twice the number that a host runs at once as a client, since it starts new handshakes
/// while the last messages of earlier ones are still in flight.
const HANDSHAKES_PER_ADDRESS_MAX: usize = 2 * CONCURRENT_HANDSHAKES_MAX;

#[derive(Debug, Default)]
pub(in crate::builtin) struct HandshakeSlots {
    count_max: usize,
    state: Mutex<RunningHandshakes>,
    freed: Notify,
}

/// Slot of one handshake. Dropping it frees the slot.
#[derive(Debug)]
pub(in crate::builtin) struct HandshakeSlot {
    slots: Arc<HandshakeSlots>,
    key: EvictionKey,
    pub(in crate::builtin) evicted: CancellationToken,
}

/// Progress of an inbound TLS handshake, judged by what the client has sent so far.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::builtin) enum HandshakeStage {
    /// The client has not yet sent enough bytes for a TLS ClientHello.
    Silent,
    HelloReceived,
}

/// Sort key of a handshake: its stage, the time at which it reached that stage, and a unique
/// number.
type EvictionKey = (HandshakeStage, Instant, u64);

#[derive(Debug, Default)]
struct RunningHandshakes {
    running: BTreeMap<EvictionKey, (IpAddr, CancellationToken)>,
    counts: HashMap<IpAddr, usize>,
    next_number: u64,
    evicted_total: u64,
}

impl HandshakeSlots {
    pub(super) fn new(count_max: usize) -> Self {
        Self {
            count_max,
            ..Self::default()
        }
    }

    /// Waits for a handshake slot. The wait is at most [`HANDSHAKE_STALL_TIMEOUT`] unless other
    /// tasks are waiting too. Cancel safe.
    pub(in crate::builtin) async fn acquire(
        self: &Arc<Self>,
        peer: IpAddr,
        stage: HandshakeStage,
    ) -> HandshakeSlot {
        loop {
            let freed = pin!(self.freed.notified());
            match self.try_acquire(peer, stage) {
                Ok(slot) => return slot,
                Err(retry) => drop(timeout_at(retry, freed).await),
            }
        }
    }

    pub(super) fn evicted_total(&self) -> u64 {
        lock(&self.state).evicted_total
    }

    /// Takes a free slot, or evicts a handshake to get one.
    ///
    /// # Errors
    /// If neither is possible. The error is the time at which the oldest handshake counts as
    /// stalled.
    fn try_acquire(
        self: &Arc<Self>,
        peer: IpAddr,
        stage: HandshakeStage,
    ) -> Result<HandshakeSlot, Instant> {
        let (mut state, now) = (lock(&self.state), Instant::now());
        if state.running.len() >= self.count_max {
            let victim = state.eviction_candidate(now)?;
            if let Some(evicted) = state.remove(victim) {
                evicted.cancel();
            }
            state.evicted_total += 1;
        }
        let (key, evicted) = ((stage, now, state.next_number), CancellationToken::new());
        state.next_number += 1;
        state.running.insert(key, (peer, evicted.clone()));
        *state.counts.entry(peer).or_default() += 1;
        Ok(HandshakeSlot {
            slots: self.clone(),
            key,
            evicted,
        })
    }
}

impl RunningHandshakes {
    /// Selects a handshake to evict: the oldest one that is silent, has stalled, or comes from an
    /// address with too many handshakes.
    ///
    /// # Errors
    /// If there is none. The error is the time at which the oldest handshake counts as stalled.
    fn eviction_candidate(&self, now: Instant) -> Result<EvictionKey, Instant> {
        let first @ (stage, since, _) = *self
            .running
            .keys()
            .next()
            .ok_or(now + HANDSHAKE_STALL_TIMEOUT)?;
        let stalled = since + HANDSHAKE_STALL_TIMEOUT;
        if stage == HandshakeStage::Silent || stalled <= now {
            return Ok(first);
        }
        let is_excessive = |(_, count): &(_, &usize)| **count > HANDSHAKES_PER_ADDRESS_MAX;
        let (address, _) = self.counts.iter().find(is_excessive).ok_or(stalled)?;
        let oldest = self.running.iter().find(|(_, (peer, _))| peer == address);
        oldest.map(|(key, _)| *key).ok_or(stalled)
    }

    fn remove(&mut self, key: EvictionKey) -> Option<CancellationToken> {
        let (peer, evicted) = self.running.remove(&key)?;
        let count = self.counts.get_mut(&peer)?;
        *count -= 1;
        if *count == 0 {
            self.counts.remove(&peer);
        }
        Some(evicted)
    }
}

impl HandshakeSlot {
    /// Records the stage that the handshake has reached, and restarts its stall timeout.
    pub(in crate::builtin) fn set_stage(&mut self, stage: HandshakeStage) {
        let running = &mut lock(&self.slots.state).running;
        if let Some(entry) = running.remove(&self.key) {
            self.key = (stage, Instant::now(), self.key.2);
            running.insert(self.key, entry);
        }
    }
}

impl Drop for HandshakeSlot {
    fn drop(&mut self) {
        lock(&self.slots.state).remove(self.key);
        self.slots.freed.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;

    const SLOTS: usize = 256;

    fn address(number: usize) -> IpAddr {
        std::net::Ipv4Addr::from(u32::try_from(number).unwrap()).into()
    }

    #[tokio::test(start_paused = true)]
    async fn burst_of_distant_hosts_waits_without_an_eviction() {
        let slots = Arc::new(HandshakeSlots::new(SLOTS));
        let (start, round_trip) = (Instant::now(), Duration::from_millis(300));
        let mut handshakes = Vec::new();
        for number in 0..12 * CONCURRENT_HANDSHAKES_MAX {
            let slot = slots
                .acquire(address(number % 12), HandshakeStage::HelloReceived)
                .await;
            handshakes.push(tokio::spawn(async move {
                sleep(round_trip).await;
                drop(slot);
            }));
        }
        join_all(handshakes).await;
        assert_eq!(
            (slots.evicted_total(), start.elapsed()),
            (0, round_trip * 3)
        );
        assert!(lock(&slots.state).counts.is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn strangers_give_way() {
        for (stage, addresses, wait) in [
            (HandshakeStage::Silent, SLOTS, Duration::ZERO),
            (HandshakeStage::HelloReceived, 1, Duration::ZERO),
            (
                HandshakeStage::HelloReceived,
                SLOTS,
                HANDSHAKE_STALL_TIMEOUT,
            ),
        ] {
            let (slots, start) = (Arc::new(HandshakeSlots::new(SLOTS)), Instant::now());
            let mut host = slots.acquire(address(SLOTS), HandshakeStage::Silent).await;
            let mut strangers = Vec::new();
            for number in 1..SLOTS {
                strangers.push(slots.acquire(address(number % addresses), stage).await);
            }
            sleep(wait / 2).await;
            host.set_stage(HandshakeStage::HelloReceived);
            let _next = slots
                .acquire(address(SLOTS), HandshakeStage::HelloReceived)
                .await;
            assert_eq!((slots.evicted_total(), start.elapsed()), (1, wait));
            assert!(strangers[0].evicted.is_cancelled() && !host.evicted.is_cancelled());
        }
    }
}
