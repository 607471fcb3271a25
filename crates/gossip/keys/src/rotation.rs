//! Cluster-wide key changes, coordinated by one agent. Each step reaches all members before the
//! next one begins, so that no host loses contact.
//!
//! | change | steps |
//! |---|---|
//! | rotate | all hosts accept a new key; then all encrypt with it |
//! | finish a rotation | all hosts retire the old key |
//! | finish a switch to encryption | all hosts encrypt; then all reject plain text |
//! | expel | rotate and finish, but the expelled host gets no key, and no other host can block the change |
//! | open (turn encryption off) | all hosts accept plain text; then all send it |

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    sync::Arc,
    time::Duration,
};

use catalog::MemberImplementation;
use cluster_state::member_meta;
use memberlist::{Key, Member};
use sys::{task::run_blocking_work, text::suggest};

use crate::{
    exchange::{ExchangeError, KeyExchangeOutcome, RosterSyncScope},
    key_document::{EncryptionMode, KeyDocument},
    store::{KeyStore, NotMemberError},
    trust::TrustState,
};

/// How long an expulsion waits before it retires an old key. The delay lets all proxies get the new
/// key, and lets datagrams that were encrypted with the old key arrive.
const KEY_RETIREMENT_DELAY: Duration = Duration::from_secs(1);
/// Time that a change waits for gossip to declare a silent member dead. In a small cluster that
/// takes about 4 s.
const FAILURE_DETECTION_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum number of times that one key change sends the keys to all members. Without concurrent
/// changes, four such rounds are enough.
const DISTRIBUTION_ROUNDS_MAX: usize = 16;

/// The kind of cluster-wide key change to carry out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyChange {
    /// Distribute a new key and encrypt with it.
    Rotate,
    /// Retire old keys, and reject plain text.
    Finish,
    /// Turn encryption off, so that gossip is in plain text again.
    Open,
    /// Replace the keys that expelled hosts have.
    Expel,
}

impl KeyChange {
    /// Returns the next key document to distribute once all hosts have the one in `trust`; `None`
    /// if the change is complete.
    fn next_document(self, trust: &TrustState) -> Result<Option<KeyDocument>, KeyChangeError> {
        let document = &trust.document;
        let mode = document.encryption_mode;
        let next = match self {
            Self::Rotate => document
                .has_next_key()
                .then(|| document.with_next_key_as_primary()),
            Self::Finish if document.has_next_key() => return Err(KeyChangeError::NewKeyNotInUse),
            Self::Finish if mode == EncryptionMode::Open => {
                Some(document.with_encryption_mode(EncryptionMode::Mixed))
            }
            Self::Finish => document.has_unfinished_change().then(|| {
                let document = document.without_former_primaries();
                document.with_encryption_mode(EncryptionMode::Private)
            }),
            Self::Expel => trust.next_expulsion_step(new_key()?),
            Self::Open => match mode {
                EncryptionMode::Private => {
                    Some(document.with_encryption_mode(EncryptionMode::Mixed))
                }
                EncryptionMode::Mixed => Some(document.with_encryption_mode(EncryptionMode::Open)),
                EncryptionMode::Open => None,
            },
        };
        Ok(next)
    }
}

/// Reason why a host cannot take part in a key change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostKeyProblem {
    /// The host has failed or left, and may return.
    Offline,
    /// The host is offline during an expulsion, and no member knows its host key. So the members
    /// could not recognise the host later, and it needs a new join line to return.
    LockedOut,
    /// The host does not respond.
    Silent(String),
    /// The host shares no gossip key with this one.
    NoKey,
    /// The host's keys are operator-managed, and need a manual change.
    ManualKeys(ManualKeyChangeNeeded),
    /// The host cannot save the new keys, and would lose them on restart.
    NotStored,
    /// The coordinating agent cannot save the new keys, and would lose them on restart.
    NotStoredHere,

    /// The member is a Go Sidecar or another memberlist application.
    Foreign(MemberImplementation),
}

/// The change that the operator must still make by hand on a host whose keys are managed manually.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ManualKeyChangeNeeded {
    /// The host lacks the next key.
    LacksNext,
    /// The host encrypts with an old key.
    EncryptsWithOld,
    /// The host sends plain text.
    SendsPlainText,
    /// The host still encrypts, or rejects plain text.
    IsPrivate,
}

impl fmt::Display for ManualKeyChangeNeeded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("manages its keys itself: ")?;
        f.write_str(match self {
            Self::LacksNext => {
                "add the value `next` of gossip-keys.json, in this host's state directory, to its SIDECAR_GOSSIP_KEY_FILE"
            }
            Self::EncryptsWithOld => {
                "move the value `key` of gossip-keys.json, in this host's state \
                 directory, to the first line of its SIDECAR_GOSSIP_KEY_FILE"
            }
            Self::SendsPlainText => {
                "set SIDECAR_GOSSIP_VERIFY_OUTGOING=true on that host and restart its agent"
            }
            Self::IsPrivate => {
                "set SIDECAR_GOSSIP_VERIFY_INCOMING=false and \
                 SIDECAR_GOSSIP_VERIFY_OUTGOING=false on that host and restart its \
                 agent"
            }
        })
    }
}

impl fmt::Display for HostKeyProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Offline => f.write_str(
                "is offline: it picks up the change if it returns before --finish, and cannot return with an old key afterwards",
            ),
            Self::LockedOut => f.write_str(
                "is offline, and its host key is unknown: it needs a new join line to return",
            ),
            Self::Silent(reason) => write!(f, "does not answer: {reason}"),
            Self::NoKey => f.write_str(
                "has no common key: set the join line from `sidecar join-token` on that host and restart its agent",
            ),
            Self::ManualKeys(problem) => problem.fmt(f),
            Self::NotStored => f.write_str(
                "has no writable SIDECAR_STATE_DIR: set the new join line \
                 from `sidecar join-token` on that host",
            ),
            Self::NotStoredHere => f.write_str(
                "cannot save the keys: make its SIDECAR_STATE_DIR writable, or run the command on another host",
            ),

            Self::Foreign(MemberImplementation::Go) => {
                f.write_str("is a Go Sidecar, which cannot read encrypted gossip")
            }
            Self::Foreign(_) => f.write_str("is not an agent, so sidecar cannot change its keys"),
        }
    }
}

impl HostKeyProblem {
    /// Whether this problem keeps `change` from taking its next step.
    fn blocks(&self, change: KeyChange) -> bool {
        let loses_contact_now = !matches!(
            self,
            Self::Offline
                | Self::NotStored
                | Self::ManualKeys(ManualKeyChangeNeeded::EncryptsWithOld)
        );
        match change {
            // Finishing retires the old keys, which cuts off every host that still depends on them.
            KeyChange::Finish => true,
            // Nothing blocks an expulsion, because hosts that the cluster already knows can fetch
            // the new keys later.
            KeyChange::Expel => false,
            KeyChange::Rotate | KeyChange::Open => loses_contact_now,
        }
    }
}

/// The hosts that cannot take part in a key change, by name.
pub type KeyChangeProblemsByHost = BTreeMap<String, HostKeyProblem>;

/// Result of a cluster-wide key change.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct KeyChangeOutcome {
    /// Whether the change is complete.
    pub is_done: bool,
    /// Hosts that have confirmed the current keys, including this one.
    pub confirmed: BTreeSet<String>,
    /// Hosts that could not take part in the change.
    pub problems: KeyChangeProblemsByHost,
}

/// Reason why a key change was rejected or could not be completed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyChangeError {
    /// A name given to `--without` is neither a member nor an offline host.
    #[error("--without {name:?} is not a known host; did you mean {nearest}?")]
    UnknownHost {
        /// The host name that the user typed.
        name: String,
        /// The most similar name of a known host.
        nearest: String,
    },
    /// An earlier change is not finished.
    #[error("an earlier key change is not finished: run `sidecar join-token --finish` first")]
    Unfinished,
    /// This host does not have the keys of the cluster.
    #[error(transparent)]
    NoMember(#[from] NotMemberError),
    /// There is no change to finish.
    #[error("there is no key change to finish")]
    NothingToFinish,
    /// A rotation cannot be finished, because its new key is not the primary key yet.
    #[error("the new key is not in use yet: run `sidecar join-token --rotate` again first")]
    NewKeyNotInUse,
    /// The keys were changed elsewhere at the same time.
    #[error("another key change ran at the same time: run the command again")]
    ConcurrentChange,
    /// The operating system has no random numbers.
    #[error("cannot get random numbers from the operating system")]
    NoRandomness,
}

/// Returns a new key.
///
/// # Errors
/// If the operating system provides no random numbers.
pub fn new_key() -> Result<Key, KeyChangeError> {
    crate::random_key().map_err(|_| KeyChangeError::NoRandomness)
}

/// Carries out a key change, or resumes an interrupted one.
///
/// The hosts named in `without` do not block the change, and may lose contact with the cluster.
/// During an expulsion, those hosts are contacted only in the last distribution round, so that
/// waiting for them does not delay the expulsion.
///
/// # Errors
/// If the change is not possible in the current state, or `without` names an unknown host.
pub async fn change_keys(
    store: &Arc<KeyStore>,
    change: KeyChange,
    without: &BTreeSet<String>,
) -> Result<KeyChangeOutcome, KeyChangeError> {
    store.require_membership()?;
    let run = KeyChangeCoordinator {
        store,
        change,
        without,
    };
    run.reject_unknown_hosts().await?;
    let previous = store.key_document();
    run.begin_unless_resuming().await?;
    // Another round is needed whenever this or another agent changes the keys, or a member dies.
    for _ in 0..DISTRIBUTION_ROUNDS_MAX {
        let document = store.key_document();
        let mut report = run.distribute_keys(&document).await;
        let trust = store.trust_state();
        // This agent has adopted newer keys while it was sending these. All hosts need the newer
        // keys before the next step, so send again.
        if trust.document != document {
            continue;
        }
        let next = change.next_document(&trust)?;
        report.is_done = next.is_none();
        // If the primary key is unchanged at the end, a concurrent change has overwritten the
        // rotation.
        if report.is_done && change == KeyChange::Rotate && document.primary() == previous.primary()
        {
            return Err(KeyChangeError::ConcurrentChange);
        }
        match next {
            Some(next) if !run.is_blocked_by_any(&report.problems) => {
                run.replace_keys_if_unchanged(document, next).await;
            }
            Some(_) if run.await_failure_detection(&report.problems).await => {}
            _ => return Ok(report),
        }
    }
    Err(KeyChangeError::ConcurrentChange)
}

/// The parameters of one call to [`change_keys`].
struct KeyChangeCoordinator<'a> {
    store: &'a Arc<KeyStore>,
    change: KeyChange,
    without: &'a BTreeSet<String>,
}

impl KeyChangeCoordinator<'_> {
    /// Rejects host names in `without` that no member knows. Without this check, an operator who
    /// mistyped a name would wrongly believe that the intended host was excluded from the change.
    async fn reject_unknown_hosts(&self) -> Result<(), KeyChangeError> {
        if self.without.is_empty() || self.change == KeyChange::Expel {
            return Ok(());
        }
        // Ask all members for host names: they may know of an offline host that this agent has
        // never seen.
        let report = self.distribute_keys(&self.store.key_document()).await;
        // List hosts with problems first, so that the "did you mean" suggestion prefers them among
        // equally similar names.
        let mut known = Vec::from_iter(report.problems.into_keys());
        known.extend(report.confirmed);
        let Some(name) = self.without.iter().find(|name| !known.contains(name)) else {
            return Ok(());
        };
        let nearest = suggest::nearest_name(name, &known).unwrap_or(&self.store.identity().name);
        Err(KeyChangeError::UnknownHost {
            name: name.clone(),
            nearest: nearest.to_owned(),
        })
    }

    /// Takes the first step of the key change, unless an interrupted change is being resumed.
    async fn begin_unless_resuming(&self) -> Result<(), KeyChangeError> {
        let trust = self.store.trust_state();
        let (document, next) = (trust.document.clone(), self.change.next_document(&trust)?);
        let first = match self.change {
            KeyChange::Rotate if next.is_none() => {
                if document.encryption_mode != EncryptionMode::Private {
                    return Err(KeyChangeError::Unfinished);
                }
                let first = document.with_next_key(new_key()?);
                Some(first.ok_or(KeyChangeError::Unfinished)?)
            }
            KeyChange::Finish if next.is_none() => return Err(KeyChangeError::NothingToFinish),
            // The first step only makes hosts accept plain text, so take it even if some host's
            // problem would block the change. That is necessary because an operator can switch the
            // hosts with manually managed keys to plain text only after all other hosts accept
            // plain text.
            KeyChange::Open if document.encryption_mode == EncryptionMode::Private => next,
            _ => None,
        };
        if let Some(first) = first {
            self.replace_keys_if_unchanged(document, first).await;
        }
        Ok(())
    }

    /// Replaces the key document `before` with `new`. Does nothing if another change has replaced
    /// `before` in the meantime, because that change must reach all hosts before any further step.
    async fn replace_keys_if_unchanged(&self, before: KeyDocument, new: KeyDocument) {
        let retires_keys = new.keys().count() < before.keys().count();
        if retires_keys && self.change == KeyChange::Expel {
            tokio::time::sleep(KEY_RETIREMENT_DELAY).await;
        }
        // If a concurrent change prevents the replacement, the next distribution round notices.
        let replace = move |trust: &mut TrustState| {
            if trust.document == before {
                trust.document = new;
            }
        };
        self.store.modify_and_save_async(replace).await;
    }

    /// Whether any host's problem blocks the change. Hosts in `without` are ignored, with one
    /// exception: the local host always blocks the change if it cannot save the keys.
    fn is_blocked_by_any(&self, problems: &KeyChangeProblemsByHost) -> bool {
        problems.iter().any(|(name, problem)| {
            *problem == HostKeyProblem::NotStoredHere
                || (problem.blocks(self.change) && !self.without.contains(name))
        })
    }

    /// Waits for gossip to declare the unresponsive members dead, if that would unblock the key
    /// change. Returns whether the change is unblocked.
    ///
    /// An unreachable host stays a member for a few seconds. Without this wait, the outcome of the
    /// change would depend on whether it started within those seconds.
    async fn await_failure_detection(&self, problems: &KeyChangeProblemsByHost) -> bool {
        let is_unblocked_with = |members: &[Member]| {
            let mut problems = problems.clone();
            for (name, problem) in &mut problems {
                let is_member = members.iter().any(|member| member.name == *name);
                if matches!(problem, HostKeyProblem::Silent(_)) && !is_member {
                    *problem = HostKeyProblem::Offline;
                }
            }
            !self.is_blocked_by_any(&problems)
        };
        let Some(gossip) = self.store.gossip().filter(|_| is_unblocked_with(&[])) else {
            return false;
        };
        let mut members_rx = gossip.watch_members();
        let deaths = members_rx.wait_for(|members| is_unblocked_with(members));
        matches!(
            tokio::time::timeout(FAILURE_DETECTION_TIMEOUT, deaths).await,
            Ok(Ok(_))
        )
    }

    /// Sends the keys to all members, and compares their responses with `document`.
    async fn distribute_keys(&self, document: &KeyDocument) -> KeyChangeOutcome {
        let store = self.store;
        let mut members = store.peers();
        let present: BTreeSet<String> = members.iter().map(|member| member.name.clone()).collect();
        if self.change == KeyChange::Expel && store.trust_state().has_compromised_key() {
            members.retain(|member| !self.without.contains(&member.name));
        }
        let mut report = KeyChangeOutcome::default();
        let mut offline_hosts = store.lost_member_names().await;
        let outcomes = store
            .exchange_keys_with_all(members, RosterSyncScope::Updates)
            .await;
        let mut supplied = store.current_key_fetchers();
        for (_, outcome) in &outcomes {
            if let Ok(KeyExchangeOutcome::Synced(key_status)) = outcome {
                supplied.extend(key_status.supplied.iter().cloned());
            }
        }
        for (member, outcome) in outcomes {
            let problem = match outcome {
                Ok(outcome) => self.key_problem_from_outcome(outcome, document, &mut offline_hosts),
                Err(_) if supplied.contains(&member.name) => None,
                Err(error) => Some(key_problem_from_error(&member, error)),
            };
            report.record_host_result(member.name, problem);
        }
        let saving = store.clone();
        let survives_restart = run_blocking_work(move || saving.keys_survive_restart()).await;
        let own = store.identity().name.clone();
        // Another member may report a host as offline. Ignore that if this agent sees the host as a
        // member, or the host has fetched the key.
        for name in offline_hosts
            .difference(&(&present | &supplied))
            .filter(|name| **name != own)
        {
            report.record_host_result(name.clone(), Some(HostKeyProblem::Offline));
        }
        report.record_host_result(
            own,
            (!survives_restart).then_some(HostKeyProblem::NotStoredHere),
        );
        report
    }

    /// Returns the problem, if any, that a member's response reveals about its keys. Also adds the
    /// hosts that the member reports as offline to `offline_hosts`.
    fn key_problem_from_outcome(
        &self,
        outcome: KeyExchangeOutcome,
        document: &KeyDocument,
        offline_hosts: &mut BTreeSet<String>,
    ) -> Option<HostKeyProblem> {
        let own = match outcome {
            KeyExchangeOutcome::ManualKeys(own) => own,
            KeyExchangeOutcome::Synced(key_status) => {
                offline_hosts.extend(key_status.absent);
                return (!key_status.survives_restart).then_some(HostKeyProblem::NotStored);
            }
        };
        let is_private = own.verify_incoming || own.verify_outgoing;
        let problem = match self.change {
            _ if !own.has_next => ManualKeyChangeNeeded::LacksNext,
            KeyChange::Open if is_private => ManualKeyChangeNeeded::IsPrivate,
            KeyChange::Open => return None,
            // While the next key is still being distributed, do not check which key the host
            // encrypts with: it may already have switched to the next key.
            _ if document.has_next_key() => return None,
            _ if !own.encrypts_with_key => ManualKeyChangeNeeded::EncryptsWithOld,
            KeyChange::Finish if !own.verify_outgoing => ManualKeyChangeNeeded::SendsPlainText,
            _ => return None,
        };
        Some(HostKeyProblem::ManualKeys(problem))
    }
}

impl KeyChangeOutcome {
    fn record_host_result(&mut self, host: String, problem: Option<HostKeyProblem>) {
        match problem {
            Some(problem) => self.problems.extend([(host, problem)]),
            None => self.confirmed.extend([host]),
        }
    }
}

fn key_problem_from_error(member: &Member, error: ExchangeError) -> HostKeyProblem {
    match (member_meta::software_kind(&member.meta), error) {
        // An agent without keys has no host key, and closes the connection.
        (MemberImplementation::Ours, error)
            if !error.is_timeout() && member_meta::host_key(&member.meta).is_none() =>
        {
            HostKeyProblem::NoKey
        }
        (MemberImplementation::Ours, ExchangeError::Untrusted(_) | ExchangeError::Refused(_)) => {
            HostKeyProblem::NoKey
        }
        (MemberImplementation::Ours, error) => HostKeyProblem::Silent(error.to_string()),
        (kind, _) => HostKeyProblem::Foreign(kind),
    }
}

#[cfg(test)]
mod tests;
