//! Background exchanges of gossip keys and rosters with other agents. An idle cluster runs almost
//! none.
//!
//! | trigger | peer | purpose |
//! |---|---|---|
//! | a member's host key is unknown, or its last exchange failed | that member | both learn each other's host key and any missed updates |
//! | membership changes, or ten minutes pass | a random member | this host may have missed a key change |
//! | members are dead | a dead member | the sides of a partition may have different keys |
//! | an expulsion or a new key arrives | several members | they need the update urgently |

use std::{sync::Arc, time::Duration};

use cluster_state::member_meta;
use futures_util::future::join_all;
use memberlist::{Handle, Member};
use rand::{RngExt as _, seq::IndexedRandom as _};
use sys::{
    backoff::{Backoff, jittered},
    task::{run_blocking_work, sleep_until_or_forever},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::{
    exchange::{ExpectedPeerName, KEY_EXCHANGE_TIMEOUT, RosterSyncScope},
    now,
    roster::EnrolledHost,
    rotation::{self, KeyChange},
    store::KeyStore,
    trust::TrustState,
};

/// Interval between exchanges in an idle cluster. An exchange costs each side about 2 kB.
const IDLE_KEY_SYNC_INTERVAL: Duration = Duration::from_secs(600);
/// Delay between a membership change and the next key exchange, so that changes are batched. A
/// random delay that grows with the member count is added, because otherwise all members would
/// contact a new member at once.
const MEMBER_CHANGE_DELAY: Duration = Duration::from_millis(200);
const SYNC_JITTER_PER_MEMBER: Duration = Duration::from_millis(5);
/// If more members than this are missing from the roster, they are learnt from the host lists of a
/// few of them. Otherwise a start of all hosts would cost a TLS handshake for each pair.
const DIRECT_ENROLMENTS_MAX: usize = 16;
/// Number of members that are then asked for their lists, and the pause before the next round.
const HOST_LIST_FANOUT: usize = 2;
const HOST_LIST_INTERVAL: Duration = Duration::from_secs(3);
/// Backoff between retries of key exchanges with unresponsive or dead members.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));
/// Average number of members that contact a given dead member per retry. Also the maximum number of
/// dead members that one member contacts per retry.
const DEAD_MEMBER_SYNC_FANOUT: usize = 3;
/// Interval between checks for dead members while membership is stable.
const DEAD_MEMBER_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of members to which each host forwards an urgent update.
const URGENT_FANOUT: usize = 8;
/// Time without progress after which an expulsion counts as abandoned. Longer than the exchange
/// timeout, because the coordinating agent waits for responses between steps.
const EXPULSION_STALL_TIMEOUT: Duration =
    KEY_EXCHANGE_TIMEOUT.saturating_add(Duration::from_secs(5));

/// Keeps this agent's gossip keys and its roster (the known hosts, invitations, expulsions and
/// guests) up to date. Never returns.
pub async fn run(store: Arc<KeyStore>, gossip: Handle) {
    tokio::join!(
        sync_with_members(&store, &gossip),
        sync_with_dead_members(&store, &gossip),
        spread_urgent_changes(&store),
        finish_stalled_expulsions(&store),
    );
}

async fn sync_with_members(store: &Arc<KeyStore>, gossip: &Handle) {
    let mut members_rx = gossip.watch_members();
    let (mut retries, mut retry) = (RETRY_BACKOFF, None);
    loop {
        let is_retry = tokio::select! {
            _ = timeout(jittered(IDLE_KEY_SYNC_INTERVAL), members_rx.changed()) => false,
            () = sleep_until_or_forever(retry) => true,
            () = store.missed_exchange.notified(), if retry.is_none() => true,
        };
        let spread = SYNC_JITTER_PER_MEMBER * members_rx.borrow().len() as u32;
        let delay = MEMBER_CHANGE_DELAY + spread.mul_f64(rand::random());
        sleep(delay).await;
        let has_changed = members_rx.borrow_and_update().has_changed();
        let PendingExchanges {
            failed: mut chosen,
            unknown,
        } = PendingExchanges::find(store);
        if unknown.len() > DIRECT_ENROLMENTS_MAX {
            fetch_host_lists(store, &unknown).await;
            retries.reset();
        } else {
            chosen.extend(unknown);
        }
        if chosen.is_empty() && (has_changed || !is_retry) {
            chosen.extend(store.peers().choose(&mut rand::rng()).cloned());
        }
        store
            .exchange_keys_with_all(chosen, RosterSyncScope::Updates)
            .await;
        refresh_roster_last_seen(store).await;
        retry = None;
        if PendingExchanges::find(store).is_empty() {
            retries.reset();
        } else {
            retry = Some(retries.schedule_next_attempt());
        }
    }
}

async fn fetch_host_lists(store: &Arc<KeyStore>, members: &[Member]) {
    let chosen = Vec::from_iter(members.sample(&mut rand::rng(), HOST_LIST_FANOUT).cloned());
    store
        .exchange_keys_with_all(chosen, RosterSyncScope::WithHostList)
        .await;
    sleep(HOST_LIST_INTERVAL).await;
}

/// The members with a host key that need an exchange.
#[derive(Default)]
struct PendingExchanges {
    /// Their last exchange failed.
    failed: Vec<Member>,
    /// Their announced name and key are not in the roster.
    unknown: Vec<Member>,
}

impl PendingExchanges {
    fn find(store: &KeyStore) -> Self {
        let (trust, members) = (store.trust_state(), store.peers());
        let missed = store.members_with_failed_exchanges(&members);
        let mut pending = Self::default();
        for member in members {
            let Some(fingerprint) = member_meta::host_key(&member.meta) else {
                continue;
            };
            // The roster lists hosts by key. Hosts that share a key pair therefore share one entry,
            // which holds only one of their names. So a member also counts as known if the entry
            // names another member that has the same key.
            let is_shared = |name: &str| store.member_has_host_key(name, fingerprint);
            let enrolled = trust.roster.hosts.get(&fingerprint);
            if missed.contains(&member.name) {
                pending.failed.push(member);
            } else if !enrolled
                .is_some_and(|host| host.name == member.name || is_shared(&host.name))
            {
                pending.unknown.push(member);
            }
        }
        pending
    }

    fn is_empty(&self) -> bool {
        self.failed.is_empty() && self.unknown.is_empty()
    }
}

/// Updates the last-seen day of the members in the roster, and saves the roster. Host entries are
/// saved in such batches rather than on every change.
async fn refresh_roster_last_seen(store: &Arc<KeyStore>) {
    let store = store.clone();
    run_blocking_work(move || {
        let members = store.gossip().map(Handle::members).unwrap_or_default();
        store.modify_and_save(|trust| {
            for member in &members {
                let fingerprint = member_meta::host_key(&member.meta);
                if let Some(entry) = fingerprint.and_then(|key| trust.roster.hosts.get_mut(&key)) {
                    *entry = EnrolledHost::new(&entry.name, now());
                }
            }
            trust.roster.prune_expired(now());
        });
        store.save_including_host_list();
    })
    .await;
}

async fn sync_with_dead_members(store: &Arc<KeyStore>, gossip: &Handle) {
    let mut members_rx = gossip.watch_members();
    let mut retries = RETRY_BACKOFF;
    loop {
        sleep(MEMBER_CHANGE_DELAY).await;
        let member_count = members_rx.borrow_and_update().len();
        let (trust, mut dead) = (store.trust_state(), gossip.lost_members().await);
        dead.retain(|lost| !lost.has_left && trust.roster.has_host_named(&lost.name));
        if dead.is_empty() {
            retries.reset();
            // Wake up periodically, because the agent may later restore dead members from its
            // previous run, and that does not trigger a membership change.
            let _ = timeout(DEAD_MEMBER_CHECK_INTERVAL, members_rx.changed()).await;
            continue;
        }
        let share = (DEAD_MEMBER_SYNC_FANOUT as f64 / member_count as f64).min(1.0);
        dead.retain(|_| rand::rng().random_bool(share));
        let chosen = Vec::from_iter(dead.sample(&mut rand::rng(), DEAD_MEMBER_SYNC_FANOUT));
        let exchanges = chosen.into_iter().map(async |lost| {
            let outcome = store
                .exchange_keys_with(
                    lost.addr,
                    ExpectedPeerName::Named(&lost.name),
                    RosterSyncScope::Updates,
                )
                .await;
            if outcome.is_ok() && store.key_document() != trust.document {
                // This host's keys have changed, so gossip with the dead member may work again.
                // Exchange member tables now, since gossip would retry the member only much later.
                gossip.start_exchange_with_tables(lost.addr);
            }
        });
        join_all(exchanges).await;
        tokio::time::sleep_until(retries.schedule_next_attempt()).await;
    }
}

/// Whether a change must spread at once, because members without it would lose contact with this
/// host or keep serving an expelled host or guest.
fn is_urgent_change(before: &TrustState, after: &TrustState) -> bool {
    let mut known = before.document.keys();
    let expelled_guests = |trust: &TrustState| {
        let guests = trust.roster.guests.values();
        guests.filter(|guest| guest.ended.is_some()).count()
    };
    before.roster.expulsions.len() != after.roster.expulsions.len()
        || expelled_guests(before) < expelled_guests(after)
        || known.all(|key| key != after.document.primary())
}

async fn spread_urgent_changes(store: &Arc<KeyStore>) {
    let mut trust_rx = store.subscribe();
    let mut before = trust_rx.borrow_and_update().clone();
    while trust_rx.changed().await.is_ok() {
        let after = trust_rx.borrow_and_update().clone();
        if is_urgent_change(&before, &after) {
            let chosen = Vec::from_iter(
                store
                    .peers()
                    .sample(&mut rand::rng(), URGENT_FANOUT)
                    .cloned(),
            );
            store
                .exchange_keys_with_all(chosen, RosterSyncScope::Updates)
                .await;
        }
        before = after;
    }
}

/// Rotates the gossip key if an expelled host still has it and no other agent is rotating it. That
/// happens if the agent that coordinated the expulsion has stopped, or if the sides of a partition
/// have expelled different hosts.
async fn finish_stalled_expulsions(store: &Arc<KeyStore>) {
    let mut trust_rx = store.subscribe();
    while trust_rx
        .wait_for(|trust| trust.has_compromised_key())
        .await
        .is_ok()
    {
        let document = store.key_document();
        // Randomise the deadline, so that usually only one agent takes over the stalled expulsion.
        let deadline =
            Instant::now() + EXPULSION_STALL_TIMEOUT.mul_f64(1.0 + rand::random::<f64>());
        let step = trust_rx.wait_for(|trust| trust.document != document);
        let is_abandoned = tokio::time::timeout_at(deadline, step).await.is_err();
        if is_abandoned {
            info!("changing the gossip key, which an expelled host has");
            // After a failure the key is still compromised, so the loop retries.
            let _ = rotation::change_keys(store, KeyChange::Expel, &Default::default()).await;
        }
    }
}
