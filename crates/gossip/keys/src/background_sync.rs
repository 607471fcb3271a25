//! The exchanges that an agent makes by itself. A cluster in which nothing changes makes almost none.
//!
//! | occasion | peer | purpose |
//! |---|---|---|
//! | a member has an unknown key, or has missed an exchange | that member | each knows the other's key, and all news |
//! | the members change, or ten minutes pass | a random member | this host may have missed a change |
//! | members are dead | one of them | the parts of a split cluster may have different keys |
//! | an expulsion or another key arrives | some members | the others need it to go on |

use std::{sync::Arc, time::Duration};

use cluster_state::member_meta;
use futures_util::future::join_all;
use memberlist::{Handle, Member};
use rand::{RngExt as _, seq::IndexedRandom as _};
use sys::{
    backoff::{Backoff, jittered},
    task::{blocking, until},
};
use tokio::time::{Instant, sleep, timeout};
use tracing::info;

use crate::{
    exchange::{ANSWER_TIMEOUT, ExpectedHost, Extent},
    now,
    roster::Enrolment,
    rotation::{self, KeyChange},
    store::KeyStore,
    trust::Trust,
};

/// Time between two exchanges while nothing happens. An exchange costs each side about 2 kB.
const IDLE_INTERVAL: Duration = Duration::from_secs(600);
/// Delay after a change of the members, to collect changes, and its random part for each member: all contact a new one.
const CHANGE_DELAY: Duration = Duration::from_millis(200);
const DELAY_PER_MEMBER: Duration = Duration::from_millis(5);
/// Pauses between the exchanges with members that do not answer.
const RETRIES: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(20));
/// Average number of members that contact a dead one in each of these pauses, and the maximum number that one member contacts.
const DEAD_CONTACTS: usize = 3;
/// Time between two looks for dead members while the members do not change.
const DEAD_CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Number of members that get urgent news from each host that learns it.
const URGENT_CONTACTS: usize = 8;
/// Time without a step after which an expulsion counts as abandoned. Its driver waits for answers between two steps.
const ABANDONED_AFTER: Duration = ANSWER_TIMEOUT.saturating_add(Duration::from_secs(5));

/// Keeps the keys and the roster of this agent current, without end.
pub async fn run(store: Arc<KeyStore>, gossip: Handle) {
    tokio::join!(
        sync_with_members(&store, &gossip),
        sync_with_dead(&store, &gossip),
        spread_urgent_news(&store),
        complete_expulsions(&store),
    );
}

async fn sync_with_members(store: &Arc<KeyStore>, gossip: &Handle) {
    let mut members_rx = gossip.members_changed();
    let (mut retries, mut retry) = (RETRIES, None);
    loop {
        let is_retry = tokio::select! {
            _ = timeout(jittered(IDLE_INTERVAL), members_rx.changed()) => false,
            () = until(retry) => true,
            () = store.missed_exchange.notified(), if retry.is_none() => true,
        };
        let spread = DELAY_PER_MEMBER * members_rx.borrow().len() as u32;
        let delay = CHANGE_DELAY + spread.mul_f64(rand::random());
        sleep(delay).await;
        let has_changed = members_rx.borrow_and_update().has_changed();
        let mut chosen = due_members(store);
        if chosen.is_empty() && (has_changed || !is_retry) {
            chosen.extend(store.peers().choose(&mut rand::rng()).cloned());
        }
        store.exchange_with_all(chosen, Extent::News).await;
        renew_enrolments(store).await;
        retry = None;
        if due_members(store).is_empty() {
            retries.reset();
        } else {
            retry = Some(retries.delay());
        }
    }
}

/// Returns the members with a host key that have missed an exchange, or are not in the roster as they announce themselves.
fn due_members(store: &KeyStore) -> Vec<Member> {
    let (trust, mut members) = (store.trust(), store.peers());
    let missed = store.members_with_missed_exchanges(&members);
    members.retain(|member| {
        let Some(fingerprint) = member_meta::host_key(&member.meta) else {
            return false;
        };
        let enrolled = trust.roster.hosts.get(&fingerprint);
        // Hosts that share a key have one entry, so they could never all be in it.
        let is_shared = |name: &str| store.announces(name, fingerprint);
        let is_known =
            enrolled.is_some_and(|host| host.name == member.name || is_shared(&host.name));
        !is_known || missed.contains(&member.name)
    });
    members
}

/// Notes the day for the enrolled members, and saves the roster: enrolments are not saved one by one.
async fn renew_enrolments(store: &Arc<KeyStore>) {
    let store = store.clone();
    blocking(move || {
        let members = store.gossip().map(Handle::members).unwrap_or_default();
        store.update(|trust| {
            for member in &members {
                let fingerprint = member_meta::host_key(&member.meta);
                if let Some(entry) = fingerprint.and_then(|key| trust.roster.hosts.get_mut(&key)) {
                    *entry = Enrolment::new(&entry.name, now());
                }
            }
            trust.roster.forget_old(now());
        });
        store.save_all();
    })
    .await;
}

async fn sync_with_dead(store: &Arc<KeyStore>, gossip: &Handle) {
    let mut members_rx = gossip.members_changed();
    let mut retries = RETRIES;
    loop {
        sleep(CHANGE_DELAY).await;
        let member_count = members_rx.borrow_and_update().len();
        let (trust, mut dead) = (store.trust(), gossip.lost().await);
        dead.retain(|lost| !lost.has_left && trust.roster.has_name(&lost.name));
        if dead.is_empty() {
            retries.reset();
            // The agent may add the members of its last run later, which is no change of the members.
            let _ = timeout(DEAD_CHECK_INTERVAL, members_rx.changed()).await;
            continue;
        }
        let share = (DEAD_CONTACTS as f64 / member_count as f64).min(1.0);
        dead.retain(|_| rand::rng().random_bool(share));
        let chosen = Vec::from_iter(dead.sample(&mut rand::rng(), DEAD_CONTACTS));
        let exchanges = chosen.into_iter().map(async |lost| {
            let outcome = store
                .exchange(lost.addr, ExpectedHost::Named(&lost.name), Extent::News)
                .await;
            if outcome.is_ok() && store.document() != trust.document {
                // Gossip would try that member again much later.
                gossip.exchange_tables(lost.addr);
            }
        });
        join_all(exchanges).await;
        tokio::time::sleep_until(retries.delay()).await;
    }
}

/// Whether the members that lack a change cannot go on with this host, or still serve an expelled one.
fn is_urgent(before: &Trust, after: &Trust) -> bool {
    let mut known = before.document.keys();
    let expelled_guests = |trust: &Trust| {
        let guests = trust.roster.guests.values();
        guests.filter(|guest| guest.ended.is_some()).count()
    };
    before.roster.expulsions.len() != after.roster.expulsions.len()
        || expelled_guests(before) < expelled_guests(after)
        || known.all(|key| key != after.document.primary())
}

async fn spread_urgent_news(store: &Arc<KeyStore>) {
    let mut trust_rx = store.subscribe();
    let mut before = trust_rx.borrow_and_update().clone();
    while trust_rx.changed().await.is_ok() {
        let after = trust_rx.borrow_and_update().clone();
        if is_urgent(&before, &after) {
            let chosen = Vec::from_iter(
                store
                    .peers()
                    .sample(&mut rand::rng(), URGENT_CONTACTS)
                    .cloned(),
            );
            store.exchange_with_all(chosen, Extent::News).await;
        }
        before = after;
    }
}

/// Changes the key if an expelled host has it and no other agent does so: the driver has stopped, or the parts of a split
/// cluster have expelled different hosts.
async fn complete_expulsions(store: &Arc<KeyStore>) {
    let mut trust_rx = store.subscribe();
    while trust_rx
        .wait_for(|trust| trust.has_compromised_key())
        .await
        .is_ok()
    {
        let document = store.document();
        // At random times, so that mostly one agent does it.
        let deadline = Instant::now() + ABANDONED_AFTER.mul_f64(1.0 + rand::random::<f64>());
        let step = trust_rx.wait_for(|trust| trust.document != document);
        let is_abandoned = tokio::time::timeout_at(deadline, step).await.is_err();
        if is_abandoned {
            info!("changing the gossip key, which an expelled host has");
            // After a failure, the key is still compromised.
            let _ = rotation::change(store, KeyChange::Expel, &Default::default()).await;
        }
    }
}
