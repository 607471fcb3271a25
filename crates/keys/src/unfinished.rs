//! Problems of a change of the keys that was left half done. Everything works in that state, so nothing else shows that a
//! leaked key still admits hosts.

use std::{sync::Arc, time::Duration};

use memberlist::Handle;
use problem::{Problem, Reporter};
use tokio::time::{Instant, sleep, timeout};

use super::{
    document::{KeyDocument, Protection},
    store::KeyStore,
};

/// Time after which a step of a change counts as interrupted. A running command waits half as long for the answers of the hosts.
const STEP_TIME_MAX: Duration = Duration::from_secs(20);
/// Time for an operator to change the key files of all hosts.
const MANUAL_CHANGE_TIME_MAX: Duration = Duration::from_secs(3600);
/// Interval at which the keys of an operator are counted.
const COUNT_INTERVAL: Duration = Duration::from_secs(2);
const FINISH: &str = "sudo sidecar join-token --finish";

/// Reports the problem of the keys that the agents manage, without end.
pub async fn report(store: Arc<KeyStore>) {
    let mut reporter = Reporter::default();
    loop {
        let document = store.document();
        reporter.set(old_key(&document));
        let changed = timeout(STEP_TIME_MAX, store.changed.notified()).await;
        if changed.is_err() {
            reporter.set(interruption(&document).or_else(|| old_key(&document)));
            store.changed.notified().await;
        }
    }
}

/// Returns the problem of a rotation that waits for its operator.
fn old_key(document: &KeyDocument) -> Option<Problem> {
    document.has_old().then(|| {
        Problem::warning("keys", "an old key is still valid")
            .because("a change of the key was not finished, so the previous join line still admits hosts")
            .fix("finish it on one host")
            .run(FINISH)
    })
}

/// Returns the problem of a state through which a running command passes.
fn interruption(document: &KeyDocument) -> Option<Problem> {
    if document.has_next() {
        let problem = Problem::warning("keys", "the new key is not in use")
            .because("a change of the key was interrupted, so the old key still encrypts and admits hosts")
            .fix("continue it on one host")
            .run("sudo sidecar join-token --rotate");
        return Some(problem);
    }
    (document.protection == Protection::Mixed).then(|| {
        Problem::warning("keys", "gossip in plain text is still accepted")
            .because("a conversion of the cluster was interrupted, so hosts without a key can join")
            .fix("repeat its command with --open, or finish the encryption on one host")
            .run(FINISH)
    })
}

/// Reports that an agent whose operator manages its keys has had several for a long time, without end.
pub async fn report_own_keys(gossip: Handle) {
    report_count(move || gossip.keys().len(), &mut Reporter::default()).await;
}

async fn report_count(count: impl Fn() -> usize, reporter: &mut Reporter) {
    let mut last_single = Instant::now();
    loop {
        if count() <= 1 {
            last_single = Instant::now();
        }
        reporter.set((last_single.elapsed() >= MANUAL_CHANGE_TIME_MAX).then(several_keys));
        sleep(COUNT_INTERVAL).await;
    }
}

fn several_keys() -> Problem {
    Problem::warning("keys", "an old key may still be valid")
        .because("this host has accepted several gossip keys for over an hour")
        .fix("once all hosts have the same first key, remove the others from SIDECAR_GOSSIP_KEY_FILE or SIDECAR_GOSSIP_KEY")
}

#[cfg(test)]
mod tests {
    use host::state_file::StateDirectory;

    use super::*;
    use crate::document::tests::token;

    /// Returns the last word of the remedy for each problem about the keys of agents, after some time.
    async fn remedies_after(time: Duration) -> Vec<String> {
        sleep(time).await;
        let problems = problem::current().into_iter();
        let flags =
            problems.filter_map(|problem| Some(problem.command.split_once(" --")?.1.to_owned()));
        flags.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn steps_of_a_running_change_are_reported_only_if_they_last() {
        let store = Arc::new(KeyStore::open(StateDirectory::default(), &token(1), "h1"));
        tokio::spawn(report(store.clone()));
        let (moment, long) = (Duration::from_secs(1), 2 * STEP_TIME_MAX);
        assert_eq!(remedies_after(long).await, [""; 0]);
        store.adopt(store.document().with_next(token(2).key).unwrap());
        assert_eq!(remedies_after(moment).await, [""; 0]);
        assert_eq!(remedies_after(long).await, ["rotate"]);
        store.adopt(store.document().with_next_in_use());
        assert_eq!(remedies_after(moment).await, ["finish"]);
        assert_eq!(remedies_after(long).await, ["finish"]);
        store.adopt(store.document().without_old_keys());
        assert_eq!(remedies_after(moment).await, [""; 0]);
        store.adopt(store.document().protected(Protection::Mixed));
        assert_eq!(remedies_after(moment).await, [""; 0]);
        assert_eq!(remedies_after(long).await, ["finish"]);
    }

    #[tokio::test(start_paused = true)]
    async fn several_keys_of_an_operator_are_reported_after_an_hour() {
        for (count, minutes, is_reported) in [(1, 61, false), (2, 59, false), (2, 61, true)] {
            let mut reporter = Reporter::default();
            let reporting = report_count(|| count, &mut reporter);
            let time = Duration::from_secs(minutes * 60);
            timeout(time, reporting).await.unwrap_err();
            assert_eq!(
                reporter.problems(),
                Vec::from_iter(is_reported.then(several_keys))
            );
        }
    }
}
