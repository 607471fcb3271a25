//! Reports problems with the gossip keys. Most are half-finished key changes. The cluster works
//! normally in that state, so without a report nobody would notice that a leaked key still admits
//! hosts.

use std::{path::Path, sync::Arc, time::Duration};

use cluster_state::{join::seeds::JoinLineSource, member_meta};
use memberlist::{Handle, Member};
use problem::{Problem, ProblemReporter};
use sys::text::format_list_up_to;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    key_document::{EncryptionMode, KeyDocument},
    roster::AuditStamp,
    store::{
        KeyStore, host_key_file,
        state_files::{self, GOSSIP_KEYS_FILE_NAME},
    },
    trust::{TrustRejection, TrustState},
};

/// Time after which a step of a key change counts as interrupted. It is twice the time that the
/// command running the change waits for responses.
const KEY_CHANGE_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a host may have several operator-managed keys before a warning. Gives the operator time
/// to change the key files of all hosts.
const MULTIPLE_KEYS_WARNING_DELAY: Duration = Duration::from_secs(3600);
/// Interval between checks of the number of operator-managed keys.
const KEY_COUNT_CHECK_INTERVAL: Duration = Duration::from_secs(2);
const FINISH_KEY_CHANGE_COMMAND: &str = "sudo sidecar join-token --finish";
/// Suggested fix for a standalone host without a key. It is followed by the command
/// [`INVITE_COMMAND`].
pub const JOIN_OR_CREATE_HINT: &str = "to join a cluster, paste an invitation from one of its members into \
                                   `sudo sidecar join`; to create a cluster";
/// The command that creates an invitation; see [`JOIN_OR_CREATE_HINT`].
pub const INVITE_COMMAND: &str = "sudo sidecar invite";

/// Returns the problem to report for an agent that starts without keys and seeds, although an
/// earlier run encrypted its gossip. Blocks.
pub fn lost_join_line_problem(state_directory: &Path) -> Option<Problem> {
    let stored = state_files::read_stored_keys(state_directory).ok()??;
    (stored.token.is_some() && stored.document.encryption_mode != EncryptionMode::Open).then(|| {
        Problem::failed("keys", "this host has lost its join line, and runs alone in plain text")
            .with_cause("its state directory has the keys of a cluster")
            .with_remedy(format!(
                "restore SIDECAR_JOIN, or run `{INVITE_COMMAND}` on a member and paste its output into `sudo sidecar \
                 join` on this host; to run without a cluster, delete {} and restart the agent",
                state_directory.join(GOSSIP_KEYS_FILE_NAME).display()
            ))
    })
}

/// Reports problems with agent-managed keys. Never returns.
pub async fn report_key_problems(store: Arc<KeyStore>, line: JoinLineSource) {
    tokio::join!(
        report_unfinished_key_changes(&store),
        report_join_line_problems(&store, line)
    );
}

async fn report_unfinished_key_changes(store: &KeyStore) {
    let mut reporter = ProblemReporter::default();
    let mut trust_rx = store.subscribe();
    loop {
        let trust = trust_rx.borrow_and_update().clone();
        // An expulsion retires the old key automatically, so do not ask the operator to do it.
        reporter.replace_problems(
            old_key_still_valid_problem(&trust.document).filter(|_| !trust.has_compromised_key()),
        );
        let is_other = |newer: &Arc<TrustState>| {
            newer.document != trust.document
                || newer.has_compromised_key() != trust.has_compromised_key()
        };
        let has_stalled = timeout(KEY_CHANGE_STALL_TIMEOUT, trust_rx.wait_for(is_other))
            .await
            .is_err();
        if has_stalled {
            let problem = expelled_host_has_key_warning(&trust)
                .or_else(|| interrupted_key_change_problem(&trust.document));
            reporter
                .replace_problems(problem.or_else(|| old_key_still_valid_problem(&trust.document)));
            // Cannot fail: the store owns the sender.
            let _ = trust_rx.wait_for(is_other).await;
        }
    }
}

async fn report_join_line_problems(store: &KeyStore, line: JoinLineSource) {
    let mut reporter = ProblemReporter::default();
    let mut trust_rx = store.subscribe();
    loop {
        let expulsion = store
            .own_expulsion()
            .map(|command| expelled_problem(command, line));
        // An outdated join line only matters if the state directory is lost. So warn only if the
        // line comes from `SIDECAR_JOIN`: a line stored in that directory would be lost too.
        let is_retired = line == JoinLineSource::Setting && store.is_join_line_key_retired();
        reporter
            .replace_problems(expulsion.or_else(|| is_retired.then(outdated_join_line_problem)));
        // Cannot fail: the store owns the sender.
        let _ = trust_rx.changed().await;
    }
}

fn expelled_problem(command: AuditStamp, line: JoinLineSource) -> Problem {
    Problem::failed("keys", "this host is no longer a member of its cluster")
        .with_cause(TrustRejection::Expelled(command))
        .with_remedy(format!(
            "to admit it again, run this on a member, and {}",
            line.replacement_instructions()
        ))
        .with_command(INVITE_COMMAND)
}

fn outdated_join_line_problem() -> Problem {
    Problem::warning("keys", "the line in SIDECAR_JOIN is no longer valid")
        .with_cause("the key has changed, so this host could not rejoin its cluster if SIDECAR_STATE_DIR were lost")
        .with_remedy("set SIDECAR_JOIN to the line that this prints, and restart the agent")
        .with_command("sudo sidecar join-token")
}

/// Reports other members that have this host's key pair, until gossip shuts down.
pub async fn report_duplicate_host_key(own: String, gossip: Handle) {
    let mut reporter = ProblemReporter::default();
    let mut members_rx = gossip.watch_members();
    loop {
        let members = members_rx.borrow_and_update().clone();
        // Wait before reporting: a renamed host is briefly a member under both of its names.
        let has_lasted = timeout(KEY_CHANGE_STALL_TIMEOUT, members_rx.changed())
            .await
            .is_err();
        let problem = duplicate_host_key_problem(&own, &members);
        if has_lasted || problem.is_none() {
            reporter.replace_problems(problem);
        }
        if has_lasted && members_rx.changed().await.is_err() {
            return;
        }
    }
}

fn duplicate_host_key_problem(own: &str, members: &[Member]) -> Option<Problem> {
    let key_of = |member: &Member| member_meta::host_key(&member.meta);
    let key = key_of(members.iter().find(|member| member.name == own)?)?;
    let duplicates = members
        .iter()
        .filter(|member| member.name != own && key_of(member) == Some(key));
    let duplicates = Vec::from_iter(duplicates.map(|member| &member.name));
    (!duplicates.is_empty()).then(|| {
        Problem::warning(
            "keys",
            format!(
                "{} has the same key pair as this host",
                format_list_up_to(duplicates, 4)
            ),
        )
        .with_cause("the state directory was copied, so these hosts can only be expelled together")
        .with_remedy(format!(
            "delete {} in SIDECAR_STATE_DIR on all but one of them, and restart those agents",
            host_key_file::HOST_KEY_FILE_NAME
        ))
    })
}

fn expelled_host_has_key_warning(trust: &TrustState) -> Option<Problem> {
    trust.has_compromised_key().then(|| {
        Problem::warning("keys", "an expelled host still has a valid key")
            .with_cause("the key rotation after `sidecar expel` was interrupted, and the agents have not completed it yet")
            .with_remedy("run `sidecar expel` again on one host to see what blocks the rotation")
    })
}

/// Returns the problem to report while a former primary key is still valid because the operator has
/// not finished the key rotation.
fn old_key_still_valid_problem(document: &KeyDocument) -> Option<Problem> {
    document.has_former_primary_keys().then(|| {
        Problem::warning("keys", "an old key is still valid")
            .with_cause(
                "a key rotation was not finished, so the previous join line still admits hosts",
            )
            .with_remedy("finish the rotation on any one host")
            .with_command(FINISH_KEY_CHANGE_COMMAND)
    })
}

/// Returns the problem to report if a key change has stalled in an intermediate state.
fn interrupted_key_change_problem(document: &KeyDocument) -> Option<Problem> {
    if document.has_next_key() {
        let problem = Problem::warning("keys", "the new key is not in use")
            .with_cause(
                "a key rotation was interrupted, so the old key still encrypts and admits hosts",
            )
            .with_remedy("continue the rotation on any one host")
            .with_command("sudo sidecar join-token --rotate");
        return Some(problem);
    }
    (document.encryption_mode == EncryptionMode::Mixed).then(|| {
        Problem::warning("keys", "gossip in plain text is still accepted")
            .with_cause(
                "a switch between plain text and encryption was \
                 interrupted, so hosts without a key can join",
            )
            .with_remedy(
                "to return to plain text, run `sidecar join-token --open`; to \
                 finish enabling encryption, run this on one host",
            )
            .with_command(FINISH_KEY_CHANGE_COMMAND)
    })
}

/// Reports when an agent with operator-managed keys has had several keys for a long time. Never
/// returns.
pub async fn report_manual_key_problems(gossip: Handle) {
    warn_if_several_keys_persist(
        move || gossip.keys_in_use().len(),
        &mut ProblemReporter::default(),
    )
    .await;
}

async fn warn_if_several_keys_persist(count: impl Fn() -> usize, reporter: &mut ProblemReporter) {
    let mut last_single = Instant::now();
    loop {
        if count() <= 1 {
            last_single = Instant::now();
        }
        reporter.replace_problems(
            (last_single.elapsed() >= MULTIPLE_KEYS_WARNING_DELAY)
                .then(multiple_gossip_keys_warning),
        );
        sleep(KEY_COUNT_CHECK_INTERVAL).await;
    }
}

fn multiple_gossip_keys_warning() -> Problem {
    Problem::warning("keys", "an old key may still be valid")
        .with_cause("this host has accepted several gossip keys for over an hour")
        .with_remedy("once all hosts have the same first key, remove the others from SIDECAR_GOSSIP_KEY_FILE or SIDECAR_GOSSIP_KEY")
}

#[cfg(test)]
mod tests {
    use sys::files::state_file::StateDirectory;

    use super::*;
    use crate::{key_document::tests::token, store::tests::settings};

    /// Sleeps for `time`, then returns the flag in the suggested command of each current problem.
    async fn remedies_after(time: Duration) -> Vec<String> {
        sleep(time).await;
        let problems = problem::current_problems().into_iter();
        let flags =
            problems.filter_map(|problem| Some(problem.command.split_once(" --")?.1.to_owned()));
        flags.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn steps_of_a_running_change_are_reported_only_if_they_last() {
        let opened = KeyStore::open(StateDirectory::default(), &token(1), settings("h1"));
        let store = Arc::new(opened.unwrap().0);
        let adopt = |document| store.modify_and_save(|trust| trust.document = document);
        tokio::spawn(report_key_problems(store.clone(), JoinLineSource::Stored));
        let (moment, long) = (Duration::from_secs(1), 2 * KEY_CHANGE_STALL_TIMEOUT);
        assert_eq!(remedies_after(long).await, [""; 0]);
        adopt(store.key_document().with_next_key(token(2).key).unwrap());
        assert_eq!(remedies_after(moment).await, [""; 0]);
        assert_eq!(remedies_after(long).await, ["rotate"]);
        adopt(store.key_document().with_next_key_as_primary());
        assert_eq!(remedies_after(moment).await, ["finish"]);
        assert_eq!(remedies_after(long).await, ["finish"]);
        adopt(store.key_document().without_former_primaries());
        assert_eq!(remedies_after(moment).await, [""; 0]);
        adopt(
            store
                .key_document()
                .with_encryption_mode(EncryptionMode::Mixed),
        );
        assert_eq!(remedies_after(moment).await, [""; 0]);
        assert_eq!(remedies_after(long).await, ["finish"]);
    }

    #[tokio::test(start_paused = true)]
    async fn several_keys_of_an_operator_are_reported_after_an_hour() {
        for (count, minutes, is_reported) in [(1, 61, false), (2, 59, false), (2, 61, true)] {
            let mut reporter = ProblemReporter::default();
            let reporting = warn_if_several_keys_persist(|| count, &mut reporter);
            let time = Duration::from_secs(minutes * 60);
            timeout(time, reporting).await.unwrap_err();
            assert_eq!(
                reporter.problems(),
                Vec::from_iter(is_reported.then(multiple_gossip_keys_warning))
            );
        }
    }
}
