//! The agent's side of the `invite` and `expel` commands.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use catalog::{Fingerprint, GuestScope, GuestTunnelAuthorization, TunnelKey};
use cluster_state::member_meta;
use memberlist::Member;
use serde::{Deserialize, Serialize};
use sys::text::{format_list, suggest};

use crate::{
    exchange::{KeyExchangeOutcome, RosterSyncScope},
    key_document::EncryptionMode,
    now, random_bytes,
    roster::{
        EXPULSIONS_MAX, GUESTS_MAX, Guest, INVITATIONS_MAX, Id, Invitation, InvitationState, Roster,
    },
    rotation::{self, HostKeyProblem, KeyChange, KeyChangeError, KeyChangeOutcome},
    store::{KeyStore, NotMemberError},
};

/// Minimum length of a fingerprint prefix given on the command line.
const FINGERPRINT_DIGITS_MIN: usize = 8;
/// How long `invite` waits for other members to learn of the invitation. The join line works even
/// if they do not.
const ROSTER_SHARE_TIMEOUT: Duration = Duration::from_secs(1);

/// Error of a command. Nothing has changed, unless it is [`Self::Change`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// This host is not a cluster member, so it cannot hand out or change keys.
    #[error(transparent)]
    NoMember(#[from] NotMemberError),
    /// The cluster still accepts plain text, so hosts without a key could join.
    #[error(
        "gossip of this cluster is not fully encrypted: run `sidecar join-token --finish` first"
    )]
    PlainText,
    /// The state directory is not writable.
    #[error(
        "this agent cannot save the change: make its SIDECAR_STATE_DIR writable, or run the command on another host"
    )]
    NotStored,
    /// The limit of open invitations is reached.
    #[error(
        "{INVITATIONS_MAX} invitations are open: wait until one expires, or \
         use `sidecar join-token`"
    )]
    TooManyInvitations,
    /// The limit of guests is reached.
    #[error(
        "{GUESTS_MAX} guests are invited, which is the limit: wait until an invitation expires"
    )]
    TooManyGuests,
    /// The limit of expulsions is reached.
    #[error(
        "{EXPULSIONS_MAX} hosts are expelled, which is the limit: stop the host, and use `sidecar join-token --rotate`"
    )]
    TooManyExpulsions,
    /// No host or guest has the given name or fingerprint.
    #[error(
        "{name:?} is neither the name nor the fingerprint of a known host or guest; did you \
         mean {nearest}?"
    )]
    UnknownHost {
        /// The host name or fingerprint that the user typed.
        name: String,
        /// The most similar name of a known host or guest.
        nearest: String,
    },
    /// A host cannot expel itself: it would coordinate the rotation and so know the new key.
    #[error(
        "a host cannot expel itself, since it would know the new key: run the command on another host"
    )]
    OwnHost,
    /// The named members have the same key pair as the host to expel.
    #[error(
        "{0} has the same key pair, from a copy of the state directory, and would be \
         expelled, too: delete {file} on {0} and restart its agent first",
        file = crate::store::host_key_file::HOST_KEY_FILE_NAME
    )]
    SharedKey(String),
    /// The named members do not support expulsions.
    #[error(
        "{0} does not support `sidecar expel`: all members must be agents with a join line; \
         give them one first, or stop them and give them a new line afterwards"
    )]
    UnsupportedByMembers(String),
    /// The host is expelled, but the key has not changed yet.
    #[error(transparent)]
    Change(#[from] KeyChangeError),
}

/// Result of an expulsion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpulsionReport {
    /// Name of the expelled host.
    pub host: String,
    /// Fingerprints of the expelled host's key pairs.
    pub fingerprints: BTreeSet<Fingerprint>,
    /// Result of the key rotation.
    pub change: KeyChangeOutcome,
    /// Hosts that are currently offline and get the new key when they return.
    pub offline_hosts: BTreeSet<String>,
    /// Number of open invitations that the expulsion cancelled.
    pub cancelled_invitations: usize,
    /// Whether a guest was expelled, which needs no key rotation.
    pub is_guest: bool,
    /// Names of the guests that the expelled host had invited, which are revoked with it.
    pub revoked_guests: BTreeSet<String>,
}

/// A command's request to replace this host's join line (the token with which it joins a cluster).
#[derive(Serialize, Deserialize, derive_more::Debug)]
// Redacts the join line.
#[debug("JoinLineChange(hidden)")]
pub struct ReplaceJoinLineRequest {
    /// The new join line; `None` to create a cluster.
    pub line: Option<String>,
    /// For a new cluster: the address at which others should reach this host, if it is not the
    /// advertised one.
    pub address: Option<IpAddr>,
    /// Whether the host may leave a cluster that has other members.
    pub may_leave: bool,
}

/// Parameters for creating a host invitation with `sidecar invite`.
#[derive(Debug, Serialize, Deserialize)]
pub struct InvitationRequest {
    /// Fingerprint of the invitation's secret.
    pub id: Id,
    /// Number of hosts that the invitation admits.
    pub uses: u32,
    /// How long the invitation is valid.
    pub ttl: Duration,
}

/// Records a new invitation in this agent's roster (its list of hosts, invitations, expulsions and
/// guests), and sends it to the other members.
///
/// # Errors
///
/// If this host cannot admit others.
pub async fn invite(
    store: &Arc<KeyStore>,
    InvitationRequest { id, uses, ttl }: InvitationRequest,
) -> Result<Invitation, CommandError> {
    require_membership_and_storage(store).await?;
    let made = store.audit_stamp();
    let invitation = Invitation {
        until: made.at.plus(ttl),
        made,
        uses,
        admitted: BTreeSet::new(),
        is_cancelled: false,
    };
    let added = invitation.clone();
    store
        .modify_and_save_async(move |trust| {
            if count_open_invitations(&trust.roster) >= INVITATIONS_MAX {
                return Err(CommandError::TooManyInvitations);
            }
            trust.roster.invitations.insert(id, added);
            trust.roster.prune_expired(now());
            Ok(())
        })
        .await?;
    share_roster(store).await;
    Ok(invitation)
}

/// Parameters for inviting a guest.
#[derive(Debug, Serialize, Deserialize)]
pub struct GuestInvitationRequest {
    /// Fingerprint of the guest's key pair.
    pub fingerprint: Fingerprint,
    /// Name of the guest.
    pub name: String,
    /// The key with which members authenticate to the guest; see [`GuestTunnelAuthorization::key`].
    pub key: TunnelKey,
    /// The services that the guest may use.
    pub only: GuestScope,
    /// How long the guest has access.
    pub ttl: Duration,
}

/// Records a new guest in this agent's roster (its list of hosts, invitations, expulsions and
/// guests), and sends it to the other members.
///
/// # Errors
///
/// If this host cannot admit others.
pub async fn invite_guest(
    store: &Arc<KeyStore>,
    order: GuestInvitationRequest,
) -> Result<Guest, CommandError> {
    require_membership_and_storage(store).await?;
    let made = store.audit_stamp();
    let guest = Guest {
        name: order.name,
        access: GuestTunnelAuthorization {
            key: order.key,
            until: made.at.plus(order.ttl),
            only: order.only,
        },
        made,
        ended: None,
    };
    let added = guest.clone();
    store
        .modify_and_save_async(move |trust| {
            let guests = trust.roster.guests.values();
            if guests.filter(|guest| now() < guest.access.until).count() >= GUESTS_MAX {
                return Err(CommandError::TooManyGuests);
            }
            trust.roster.guests.insert(order.fingerprint, added);
            trust.roster.prune_expired(now());
            Ok(())
        })
        .await?;
    share_roster(store).await;
    Ok(guest)
}

async fn share_roster(store: &Arc<KeyStore>) {
    let store = store.clone();
    let announced = sys::task::spawn(async move {
        store
            .exchange_keys_with_all(store.peers(), RosterSyncScope::Updates)
            .await;
    });
    // An unresponsive member must not delay the command's output.
    let _ = tokio::time::timeout(ROSTER_SHARE_TIMEOUT, announced).await;
}

fn count_open_invitations(roster: &Roster) -> usize {
    let states = roster
        .invitations
        .values()
        .map(|invitation| invitation.state(now()));
    states
        .filter(|state| *state == InvitationState::Open)
        .count()
}

async fn require_membership_and_storage(store: &Arc<KeyStore>) -> Result<(), CommandError> {
    store.require_membership()?;
    let saving = store.clone();
    let can_save = sys::task::run_blocking_work(move || saving.is_state_dir_writable()).await;
    can_save.then_some(()).ok_or(CommandError::NotStored)
}

/// Expels the host or guest whose name or fingerprint is `subject`. Expelling a host also rotates
/// the gossip key. If the host is already expelled, only the rotation is completed.
///
/// # Errors
/// If the host is unknown, or a member does not support expulsions.
pub async fn expel(store: &Arc<KeyStore>, subject: &str) -> Result<ExpulsionReport, CommandError> {
    require_membership_and_storage(store).await?;
    if let Some(target) = ExpelTarget::find_guest(subject, &store.trust_state().roster) {
        return expel_guest(store, target).await;
    }
    if store.key_document().encryption_mode != EncryptionMode::Private {
        return Err(CommandError::PlainText);
    }
    let members = store.peers();
    let unable = members
        .iter()
        .filter(|member| member_meta::host_key(&member.meta).is_none());
    fail_naming_members_if_any(unable, CommandError::UnsupportedByMembers)?;
    let unreached = collect_member_rosters(store, subject, &members).await?;
    // Check again: the other members may just have reported that this host is itself expelled.
    require_membership_and_storage(store).await?;

    let target = ExpelTarget::find(
        subject,
        &store.trust_state().roster,
        &members,
        &unreached.absent,
    );
    let target = target.ok_or_else(|| unknown_host_error(store, subject, &unreached.absent))?;
    if target.fingerprints.contains(&store.identity().fingerprint)
        && target.name == store.identity().name
    {
        return Err(CommandError::OwnHost);
    }
    let all_members = store
        .gossip()
        .map(memberlist::Handle::members)
        .unwrap_or_default();
    let shares_key =
        |member: &&Member| member.name != target.name && target.matches_host_key_of(member);
    fail_naming_members_if_any(
        all_members.iter().filter(shares_key),
        CommandError::SharedKey,
    )?;

    let trust = store.trust_state();
    let guests = trust.roster.guests.values().filter(|guest| {
        guest.is_valid(now()) && target.fingerprints.contains(&guest.made.fingerprint)
    });
    let guests = BTreeSet::from_iter(guests.map(|guest| guest.name.clone()));
    let cancelled = match target.is_expelled {
        true => 0,
        false => record_expulsion(store, &target, all_members).await?,
    };
    let mut change =
        rotation::change_keys(store, KeyChange::Expel, &unreached.unresponsive).await?;
    let away = lock_out_offline_hosts(&store.trust_state().roster, &mut change);
    Ok(ExpulsionReport {
        host: target.name,
        fingerprints: target.fingerprints,
        change,
        offline_hosts: away,
        cancelled_invitations: cancelled,
        is_guest: false,
        revoked_guests: guests,
    })
}

async fn expel_guest(
    store: &Arc<KeyStore>,
    target: ExpelTarget,
) -> Result<ExpulsionReport, CommandError> {
    let (command, fingerprints) = (store.audit_stamp(), target.fingerprints.clone());
    store
        .modify_and_save_async(move |trust| {
            for fingerprint in &fingerprints {
                if let Some(guest) = trust.roster.guests.get_mut(fingerprint) {
                    guest.ended.get_or_insert_with(|| command.clone());
                }
            }
        })
        .await;
    // A guest has no gossip key, so no key is rotated. The call only tells all members that the
    // guest is revoked.
    let mut change = rotation::change_keys(store, KeyChange::Expel, &BTreeSet::new()).await?;
    let away = change
        .problems
        .extract_if(.., |_, problem| *problem == HostKeyProblem::Offline);
    let away = BTreeSet::from_iter(away.map(|(name, _)| name));
    // Report only hosts that did not get the revocation and may still serve the guest. The other
    // problems do not matter when revoking a guest.
    let may_serve = |problem: &HostKeyProblem| {
        matches!(problem, HostKeyProblem::Silent(_) | HostKeyProblem::NoKey)
    };
    change.problems.retain(|_, problem| may_serve(problem));
    Ok(ExpulsionReport {
        host: target.name,
        fingerprints: target.fingerprints,
        change,
        offline_hosts: away,
        cancelled_invitations: 0,
        is_guest: true,
        revoked_guests: BTreeSet::new(),
    })
}

fn fail_naming_members_if_any<'a>(
    members: impl Iterator<Item = &'a Member>,
    error: fn(String) -> CommandError,
) -> Result<(), CommandError> {
    let names = Vec::from_iter(members.map(|member| &member.name));
    match names.is_empty() {
        true => Ok(()),
        false => Err(error(format_list(names))),
    }
}

/// Names of the hosts whose rosters could not be collected before an expulsion.
struct UncollectedHosts {
    /// Members that did not respond.
    unresponsive: BTreeSet<String>,
    /// Hosts that at least one member reports as failed or left.
    absent: BTreeSet<String>,
}

/// Collects every member's roster (its list of known hosts) before an expulsion. Only the hosts in
/// this agent's roster stay trusted afterwards, so hosts that only other members know would
/// otherwise be locked out.
async fn collect_member_rosters(
    store: &Arc<KeyStore>,
    subject: &str,
    members: &[Member],
) -> Result<UncollectedHosts, CommandError> {
    let mut unreached = UncollectedHosts {
        unresponsive: BTreeSet::new(),
        absent: store.lost_member_names().await,
    };
    let is_subject = |member: &Member| {
        let fingerprint = member_meta::host_key(&member.meta);
        member.name == subject || fingerprint.is_some_and(|key| is_fingerprint_prefix(subject, key))
    };
    // Skip the host to expel, which may be stolen or unresponsive.
    let others = members.iter().filter(|member| !is_subject(member)).cloned();
    let mut with_own_keys = Vec::new();
    for (member, outcome) in store
        .exchange_keys_with_all(others.collect(), RosterSyncScope::WithHostList)
        .await
    {
        match outcome {
            Ok(KeyExchangeOutcome::Synced(key_status)) => {
                unreached.absent.extend(key_status.absent);
            }
            Ok(KeyExchangeOutcome::ManualKeys(_)) => with_own_keys.push(member),
            Err(_) => {
                unreached.unresponsive.insert(member.name);
            }
        }
    }
    fail_naming_members_if_any(with_own_keys.iter(), CommandError::UnsupportedByMembers)?;
    Ok(unreached)
}

fn is_fingerprint_prefix(text: &str, fingerprint: Fingerprint) -> bool {
    text.len() >= FINGERPRINT_DIGITS_MIN && fingerprint.to_string().starts_with(text)
}

fn unknown_host_error(store: &KeyStore, subject: &str, absent: &BTreeSet<String>) -> CommandError {
    let trust = store.trust_state();
    let enrolled = trust.roster.hosts.values().map(|host| &host.name);
    let guests = trust.roster.guests.values().map(|guest| &guest.name);
    let names = Vec::from_iter(enrolled.chain(absent).chain(guests).cloned());
    let nearest = suggest::nearest_name(subject, &names).unwrap_or(&store.identity().name);
    CommandError::UnknownHost {
        name: subject.to_owned(),
        nearest: nearest.to_owned(),
    }
}

/// The host or guest to expel.
#[derive(Debug, PartialEq, Eq)]
struct ExpelTarget {
    name: String,
    fingerprints: BTreeSet<Fingerprint>,
    is_expelled: bool,
}

impl ExpelTarget {
    /// Looks up a host by name or fingerprint. A name matches every key pair that has been used
    /// under that name, for example before a reinstall. A fingerprint matches only one key pair.
    fn find(
        subject: &str,
        roster: &Roster,
        members: &[Member],
        absent: &BTreeSet<String>,
    ) -> Option<Self> {
        let enrolled = roster.hosts.iter().map(|(key, host)| (*key, &*host.name));
        let announced = members
            .iter()
            .filter_map(|member| Some((member_meta::host_key(&member.meta)?, &*member.name)));
        let hosts = Vec::from_iter(announced.chain(enrolled));
        let target = |name: &str, fingerprints, is_expelled| Self {
            name: name.to_owned(),
            fingerprints,
            is_expelled,
        };
        let named = hosts.iter().filter(|(_, name)| *name == subject);
        let named = BTreeSet::from_iter(named.map(|(key, _)| *key));
        // `named` may be empty for a known host, because a host that last ran an older version has
        // no host key.
        if !named.is_empty() || absent.contains(subject) {
            return Some(target(subject, named, false));
        }
        if let Some((key, name)) = hosts
            .iter()
            .find(|(key, _)| is_fingerprint_prefix(subject, *key))
        {
            return Some(target(name, [*key].into(), false));
        }
        let earlier = roster.expulsions.values().filter(|expulsion| {
            let mut keys = expulsion.fingerprints.iter();
            expulsion.host == subject || keys.any(|key| is_fingerprint_prefix(subject, *key))
        });
        let latest = earlier.max_by_key(|expulsion| expulsion.made.at)?;
        Some(target(&latest.host, latest.fingerprints.clone(), true))
    }

    /// Looks up a guest. A name matches all guest invitations with that name, unless a host has the
    /// name too.
    fn find_guest(subject: &str, roster: &Roster) -> Option<Self> {
        let is_name = |name: &str| name == subject && !roster.has_host_named(subject);
        let guests = roster.guests.iter();
        let meant = guests
            .filter(|(key, guest)| is_name(&guest.name) || is_fingerprint_prefix(subject, **key));
        Some(Self {
            name: meant.clone().next()?.1.name.clone(),
            fingerprints: BTreeSet::from_iter(meant.map(|(key, _)| *key)),
            is_expelled: false,
        })
    }

    fn matches_host_key_of(&self, member: &Member) -> bool {
        member_meta::host_key(&member.meta).is_some_and(|key| self.fingerprints.contains(&key))
    }
}

/// Records the expulsion in this agent's roster (its list of hosts, invitations, expulsions and
/// guests). Returns the number of invitations that the expulsion cancels.
async fn record_expulsion(
    store: &Arc<KeyStore>,
    target: &ExpelTarget,
    members: Vec<Member>,
) -> Result<usize, CommandError> {
    let id = Fingerprint(random_bytes().map_err(|_| KeyChangeError::NoRandomness)?);
    let (made, name, fingerprints) = (
        store.audit_stamp(),
        target.name.clone(),
        target.fingerprints.clone(),
    );
    let live = members
        .into_iter()
        .filter_map(|member| Some((member_meta::host_key(&member.meta)?, member.name)));
    let live: HashMap<Fingerprint, String> = live.collect();
    store
        .modify_and_save_async(move |trust| {
            if trust.roster.expulsions.len() >= EXPULSIONS_MAX {
                return Err(CommandError::TooManyExpulsions);
            }
            // Drop the old key pairs of reinstalled hosts, so that they do not count as offline
            // hosts.
            let live_names: HashSet<_> = live.values().collect();
            let hosts = &mut trust.roster.hosts;
            hosts.retain(|key, host| live.contains_key(key) || !live_names.contains(&host.name));
            let cancelled = count_open_invitations(&trust.roster);
            trust.expel(id, made, &name, fingerprints);
            Ok(cancelled)
        })
        .await
}

/// Handles the hosts that were offline during an expulsion. Those in the roster (the list of known
/// hosts) get the new key when they return, so they are removed from the problems in `report`. The
/// others stay in `report`, marked as locked out.
///
/// Returns the hosts in the roster that have not confirmed the new key and have no other problem.
fn lock_out_offline_hosts(roster: &Roster, report: &mut KeyChangeOutcome) -> BTreeSet<String> {
    let problems = &mut report.problems;
    problems.retain(|name, problem| {
        *problem != HostKeyProblem::Offline || !roster.has_host_named(name)
    });
    for problem in problems.values_mut() {
        if *problem == HostKeyProblem::Offline {
            *problem = HostKeyProblem::LockedOut;
        }
    }
    let names = roster.hosts.values().map(|host| host.name.clone());
    let is_away = |name: &String| !report.confirmed.contains(name) && !problems.contains_key(name);
    names.filter(is_away).collect()
}
