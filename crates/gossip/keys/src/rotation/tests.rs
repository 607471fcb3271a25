//! Changes among agents on the loopback interface.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use bytes::Bytes;
use catalog::Fingerprint;
use cluster_state::join::{GossipKeyFetcher as _, KeyRenewalOutcome};
use memberlist::{
    Handle, Keyring, NonGossipConnection, NonGossipConnectionSenders, PortSharingOptions,
};
use net::host_key::fingerprint_of;
use sys::files::state_file::StateDirectory;
use tempfile::TempDir;
use tokio::sync::mpsc;

use super::{KeyChange::*, *};
use crate::{
    commands::{self, CommandError, InvitationRequest},
    exchange::{ExpectedPeerName, KeyServer},
    join::seed_key_exchange::SeedKeyFetcher,
    key_document::tests::token,
    store::{NotMemberError, startup::load_identity, tests::settings},
    token::{InvitationCredentials, InvitationSecret, JoinToken},
    trust::TrustRejection,
};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Gossip and keys of one agent.
struct Agent {
    name: &'static str,
    gossip: Handle,
    store: Arc<KeyStore>,
    directory: TempDir,
}

struct Stateless;

impl memberlist::Delegate for Stateless {
    fn local_state(&self, _join: bool) -> Bytes {
        Bytes::new()
    }
}

/// Starts gossip. A member without a `host_key` looks like one whose metadata has no room for it.
async fn member(
    name: &str,
    keyring: Keyring,
    host_key: Option<Fingerprint>,
) -> (Handle, mpsc::Receiver<NonGossipConnection>) {
    let mut meta = member_meta::MemberMeta::new("lab");
    meta.host_key = host_key;
    let config = memberlist::Config {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        meta: meta.encode().unwrap(),
        keyring: Some(keyring),
        ..memberlist::Config::lan(name, Ipv4Addr::LOCALHOST.into())
    };
    let ((tls_tx, _), (connections_tx, connections_rx)) = (mpsc::channel(1), mpsc::channel(64));
    let shared = PortSharingOptions {
        inherited: None,
        app_channels: Some(NonGossipConnectionSenders {
            tls_tx,
            connections_tx,
        }),
    };
    let started = memberlist::start_on_shared_port(config, Arc::new(Stateless), shared).await;
    // Events are dropped without a receiver.
    let (gossip, ..) = started.unwrap();
    (gossip, connections_rx)
}

async fn join(gossip: &Handle, others: &[&Agent]) {
    let seeds = Vec::from_iter(others.iter().map(|agent| agent.gossip.local_addr()));
    assert_eq!(gossip.join(&seeds).await.contacted, seeds.len());
}

impl Agent {
    async fn start(name: &'static str, others: &[&Self]) -> Self {
        let agent = Self::with(name, &token(1), true).await;
        if let Some(other) = others.first() {
            agent
                .store
                .modify_and_save(|trust| trust.document = other.store.key_document());
        }
        join(&agent.gossip, others).await;
        agent
    }

    async fn with(name: &'static str, token: &JoinToken, has_host_key: bool) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = StateDirectory::open(directory.path(), true);
        let store = Arc::new(KeyStore::open(path, token, settings(name)).unwrap().0);
        let host_key = has_host_key.then_some(store.identity().fingerprint);
        let (gossip, connections_rx) = member(name, store.key_document().keyring(), host_key).await;
        store.attach_gossip(gossip.clone());

        tokio::spawn(KeyServer::Store(store.clone(), mpsc::channel(1).0).serve(connections_rx));
        Self {
            name,
            gossip,
            store,
            directory,
        }
    }

    async fn exchange_with(&self, other: &Self) -> Result<KeyExchangeOutcome, ExchangeError> {
        let address = other.gossip.local_addr();
        self.store
            .exchange_keys_with(address, ExpectedPeerName::Any, RosterSyncScope::Updates)
            .await
    }

    async fn change(&self, wanted: KeyChange) -> Result<KeyChangeOutcome, KeyChangeError> {
        change_keys(&self.store, wanted, &BTreeSet::new()).await
    }

    async fn expect(&self, wanted: KeyChange, is_done: bool, problems: &[(&str, HostKeyProblem)]) {
        let owned = |(name, problem): &(&str, HostKeyProblem)| (name.to_string(), problem.clone());
        let problems = problems.iter().map(owned).collect();
        let report = self.change(wanted).await;
        let report = report.map(|report| (report.is_done, report.problems));
        assert_eq!(report, Ok((is_done, problems)), "{}", self.name);
    }

    async fn until_members_are(&self, count: usize) {
        let mut changed = self.gossip.watch_members();
        let reached = changed.wait_for(|members| members.len() == count);
        let reached = tokio::time::timeout(TIMEOUT, reached).await;
        reached.expect("no timeout").expect("gossip is running");
    }

    /// Keeps this agent from saving its keys until the path is removed.
    fn break_disk(&self) -> PathBuf {
        let path = self.directory.path().join("gossip-keys.json.new");
        fs::create_dir(&path).unwrap();
        path
    }
}

async fn three_agents() -> [Agent; 3] {
    let a = Agent::start("a", &[]).await;
    let b = Agent::start("b", &[&a]).await;
    let c = Agent::start("c", &[&a, &b]).await;
    for agent in [&a, &b, &c] {
        agent.until_members_are(3).await;
    }
    [a, b, c]
}

#[tokio::test]
async fn simultaneous_rotations_agree_and_list_no_host() {
    let [a, b, c] = three_agents().await;
    for _ in 0..10 {
        let before = a.store.key_document();
        tokio::join!(a.expect(Rotate, true, &[]), b.expect(Rotate, true, &[]),);
        c.expect(Finish, true, &[]).await;
        let after = a.store.key_document();
        assert_ne!(after.primary(), before.primary());
        assert!(
            [&b, &c]
                .iter()
                .all(|agent| agent.store.key_document() == after)
        );
    }
}

#[tokio::test]
async fn rotation_goes_on_without_a_member_that_has_just_failed() {
    let [a, b, c] = three_agents().await;
    let before = a.store.key_document();
    c.gossip.shutdown().await;
    assert!(a.gossip.member("c").is_some());
    a.expect(Rotate, true, &[("c", HostKeyProblem::Offline)])
        .await;
    assert_ne!(b.store.key_document().primary(), before.primary());
}

#[tokio::test]
async fn departed_members_block_finish_on_every_host() {
    let [a, b, c] = three_agents().await;
    c.gossip.leave(TIMEOUT).await;
    c.gossip.shutdown().await;
    a.until_members_are(2).await;
    b.until_members_are(2).await;
    let away = [("c", HostKeyProblem::Offline)];
    a.expect(Rotate, true, &away).await;
    let late = Agent::start("late", &[&a, &b]).await;
    late.expect(Finish, false, &away).await;
    let before = late.store.key_document();
    for wanted in [Rotate, Finish, Open] {
        let refused = change_keys(&late.store, wanted, &["x".to_owned()].into()).await;
        let (name, nearest) = ("x".to_owned(), "c".to_owned());
        assert_eq!(refused, Err(KeyChangeError::UnknownHost { name, nearest }));
    }
    assert_eq!(late.store.key_document(), before);
    let without = BTreeSet::from(["c".to_owned()]);
    let finished = change_keys(&late.store, Finish, &without).await;
    assert!(finished.unwrap().is_done);
}

#[tokio::test]
async fn agent_that_cannot_save_is_listed_until_it_can() {
    let [a, b, _c] = three_agents().await;
    let broken = a.break_disk();
    let here = [("a", HostKeyProblem::NotStoredHere)];
    a.expect(Rotate, false, &here).await;
    assert_eq!(*a.store.key_document().primary(), token(1).key);
    fs::remove_dir(broken).unwrap();
    let broken = b.break_disk();
    let there = [("b", HostKeyProblem::NotStored)];
    a.expect(Rotate, true, &there).await;
    a.expect(Finish, false, &there).await;
    fs::remove_dir(broken).unwrap();
    a.expect(Finish, true, &[]).await;
}

#[tokio::test]
async fn rotations_end_when_gossip_accepts_no_more_keys() {
    let a = Agent::start("a", &[]).await;
    for _ in 1..16 {
        a.expect(Rotate, true, &[]).await;
    }
    let before = a.store.key_document();
    assert_eq!(a.change(Rotate).await, Err(KeyChangeError::Unfinished));
    assert_eq!(a.store.key_document(), before);
    a.expect(Finish, true, &[]).await;
    assert_eq!(a.change(Finish).await, Err(KeyChangeError::NothingToFinish));
}

#[tokio::test]
async fn hosts_with_own_keys_block_each_step() {
    for has_host_key in [true, false] {
        host_with_own_keys_blocks_each_step(has_host_key).await;
    }
}

async fn start_with_own_keys(a: &Agent, has_host_key: bool) -> Handle {
    let (host, _) = load_identity(&StateDirectory::default(), settings("own")).unwrap();
    let host_key = has_host_key.then_some(host.fingerprint);
    let (own, connections_rx) = member("own", Keyring::new(token(1).key), host_key).await;

    tokio::spawn(KeyServer::ManualKeys(host, own.clone()).serve(connections_rx));
    join(&own, &[a]).await;
    own
}

async fn host_with_own_keys_blocks_each_step(has_host_key: bool) {
    use ManualKeyChangeNeeded::{EncryptsWithOld, IsPrivate, LacksNext, SendsPlainText};
    let a = Agent::start("a", &[]).await;
    let own = start_with_own_keys(&a, has_host_key).await;
    a.until_members_are(2).await;
    let problem = |problem| [("own", HostKeyProblem::ManualKeys(problem))];
    let keys = |keys: [&Key; 2]| Keyring::from_keys(keys.map(Clone::clone)).unwrap();

    a.expect(Rotate, false, &problem(LacksNext)).await;
    let document = a.store.key_document();
    let (old, new) = (document.primary(), document.next_key().unwrap());
    own.replace_keyring(keys([old, new])).unwrap();
    a.expect(Rotate, true, &problem(EncryptsWithOld)).await;
    a.expect(Finish, false, &problem(EncryptsWithOld)).await;
    own.replace_keyring(keys([new, old])).unwrap();
    a.expect(Finish, true, &[]).await;

    a.expect(Open, false, &problem(IsPrivate)).await;
    own.replace_encryption(keys([new, old]), false, false)
        .unwrap();
    a.expect(Finish, false, &problem(SendsPlainText)).await;
    a.expect(Open, true, &[]).await;
    assert!(!a.gossip.is_encrypting());
}

#[tokio::test]
async fn rotation_can_finish_after_return_to_plain_text() {
    let a = Agent::start("a", &[]).await;
    let broken = a.break_disk();
    a.expect(Rotate, false, &[("a", HostKeyProblem::NotStoredHere)])
        .await;
    fs::remove_dir(broken).unwrap();
    a.expect(Open, true, &[]).await;
    assert_eq!(a.change(Finish).await, Err(KeyChangeError::NewKeyNotInUse));
    a.expect(Rotate, true, &[]).await;
    a.expect(Finish, true, &[]).await;
}

fn names(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|name| (*name).to_owned()).collect()
}

#[tokio::test]
async fn expulsion_changes_the_key_without_the_host_and_tells_it() {
    let [a, b, c] = three_agents().await;
    let report = commands::expel(&a.store, "c").await.unwrap();
    assert_eq!(report.fingerprints, [c.store.identity().fingerprint].into());
    assert!(report.change.is_done && report.change.problems.is_empty());
    assert_eq!(
        (report.change.confirmed, report.offline_hosts),
        (names(&["a", "b"]), names(&[]))
    );
    let document = a.store.key_document();
    assert!(!document.has_unfinished_change() && *document.primary() != token(1).key);
    assert_eq!(b.store.key_document(), document);
    a.until_members_are(2).await;
    b.until_members_are(2).await;
    let refused = c.exchange_with(&b).await;
    assert!(
        matches!(
            refused,
            Err(ExchangeError::Refused(TrustRejection::Expelled(_)))
        ),
        "{refused:?}"
    );
    assert_eq!(c.store.key_document(), KeyDocument::from_token(&token(1)));
    assert_eq!(
        commands::expel(&c.store, "a").await,
        Err(NotMemberError::Expelled.into())
    );
    // The expelled host does not count as offline, and repeating the command changes nothing.
    assert!(commands::expel(&b.store, "c").await.unwrap().change.is_done);
    assert_eq!(b.store.key_document(), document);
    b.expect(Rotate, true, &[]).await;
    a.expect(Finish, true, &[]).await;
}

#[tokio::test]
async fn simultaneous_expulsions_end_with_a_key_that_neither_host_has() {
    let [a, b, c] = three_agents().await;
    let d = Agent::start("d", &[&a, &b, &c]).await;
    a.until_members_are(4).await;
    b.until_members_are(4).await;
    let reports = tokio::join!(
        commands::expel(&a.store, "c"),
        commands::expel(&b.store, "d")
    );
    assert!(reports.0.unwrap().change.is_done && reports.1.unwrap().change.is_done);
    let document = a.store.key_document();
    assert_eq!(b.store.key_document(), document);
    for expelled in [c, d] {
        let theirs = expelled.store.key_document();
        assert!(
            theirs
                .keys()
                .all(|key| document.keys().all(|valid| valid != key))
        );
    }
}

#[tokio::test]
async fn expulsion_refuses_what_would_go_wrong() {
    let a = Agent::start("a", &[]).await;
    let before = a.store.key_document();
    assert_eq!(
        commands::expel(&a.store, "a").await,
        Err(CommandError::OwnHost)
    );
    let unknown = commands::expel(&a.store, "aa").await;
    assert!(matches!(unknown, Err(CommandError::UnknownHost { nearest, .. }) if nearest == "a"));
    let _b = Agent::start("b", &[&a]).await;
    let _own = start_with_own_keys(&a, true).await;
    a.until_members_are(3).await;
    assert_eq!(
        commands::expel(&a.store, "b").await,
        Err(CommandError::UnsupportedByMembers("own".into()))
    );
    let older = Agent::with("older", &token(1), false).await;
    join(&older.gossip, &[&a]).await;
    a.until_members_are(4).await;
    assert_eq!(
        commands::expel(&a.store, "b").await,
        Err(CommandError::UnsupportedByMembers("older".into()))
    );
    assert_eq!(a.store.key_document(), before);
}

#[tokio::test]
async fn keys_reach_a_member_whose_metadata_has_no_room_for_its_host_key() {
    let a = Agent::start("a", &[]).await;
    let long = Agent::with("long", &token(1), false).await;
    join(&long.gossip, &[&a]).await;
    a.until_members_are(2).await;
    a.expect(Rotate, true, &[]).await;
    a.expect(Finish, true, &[]).await;
    assert_eq!(long.store.key_document(), a.store.key_document());
}

#[tokio::test]
async fn invitation_brings_the_keys_once_and_only_from_its_inviter() {
    let [a, b, _c] = three_agents().await;
    let secret = InvitationSecret::new().unwrap();
    let (id, uses, ttl) = (fingerprint_of(&secret.0), 1, TIMEOUT * 10);
    commands::invite(&a.store, InvitationRequest { id, uses, ttl })
        .await
        .unwrap();
    let inviter = a.store.identity().fingerprint;
    let line = JoinToken {
        key: InvitationCredentials { secret, inviter }.pack_into_token_key(),
        is_invitation: true,
        ..token(1)
    };
    let redeem = async |host: &Agent, at: &Agent| match SeedKeyFetcher(host.store.clone())
        .renew(vec![at.gossip.local_addr()])
        .await
    {
        KeyRenewalOutcome::Unchanged(mut reasons) => reasons.pop_first().unwrap().1.reason,
        KeyRenewalOutcome::Renewed => "Renewed".to_owned(),
    };
    let first = Agent::with("first", &line, true).await;
    assert!(
        redeem(&first, &b)
            .await
            .contains("has the key of the inviter")
    );
    assert_eq!(redeem(&first, &a).await, "Renewed");
    join(&first.gossip, &[&b]).await;
    let directory = StateDirectory::open(first.directory.path(), true);
    let (restarted, _) = KeyStore::open(directory, &line, settings("first")).unwrap();
    assert_eq!(restarted.key_document(), a.store.key_document());
    assert_eq!(
        restarted.identity().fingerprint,
        first.store.identity().fingerprint
    );

    let second = Agent::with("second", &line, true).await;
    let rejection = redeem(&second, &a).await;
    assert_eq!(
        rejection,
        "the invitation is used up: it has admitted first"
    );
}
