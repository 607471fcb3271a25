//! Changes among agents on the loopback interface.

use std::{fs, net::Ipv4Addr, path::PathBuf, time::Duration};

use bytes::Bytes;
use cluster::query::{QueryResponder, Topic};
use memberlist::{Handle, Keyring};
use tempfile::TempDir;

use super::{KeyChange::*, *};
use crate::{document::tests::token, store::answer_with_own_keys};

const PATIENCE: Duration = Duration::from_secs(20);

/// Gossip and keys of one agent.
struct Agent {
    name: &'static str,
    gossip: Handle,
    store: Arc<KeyStore>,
    directory: TempDir,
}

/// Answers questions about keys.
#[derive(Default)]
struct Responder(QueryResponder);

impl memberlist::Delegate for Responder {
    fn local_state(&self, _join: bool) -> Bytes {
        Bytes::new()
    }

    fn secret_reply(&self, theirs: &Bytes) -> Option<Bytes> {
        self.0.answer(Topic::Keys, theirs)
    }
}

async fn member(name: &str, keyring: Keyring, others: &[&Agent]) -> (Handle, Arc<Responder>) {
    let responder = Arc::new(Responder::default());
    let config = memberlist::Config {
        bind: (Ipv4Addr::LOCALHOST, 0).into(),
        meta: metadata::write("lab", &Default::default()).unwrap().into(),
        keyring: Some(keyring),
        ..memberlist::Config::lan(name, Ipv4Addr::LOCALHOST.into())
    };
    let started = memberlist::start(config, responder.clone()).await;
    // Events are dropped without a receiver.
    let (gossip, _) = started.unwrap();
    let seeds = Vec::from_iter(others.iter().map(|agent| agent.gossip.local_addr()));
    assert_eq!(gossip.join(&seeds).await.contacted, seeds.len());
    (gossip, responder)
}

impl Agent {
    async fn start(name: &'static str, others: &[&Self]) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let path = host::state_file::StateDirectory::open(directory.path(), true);
        let store = Arc::new(KeyStore::open(path, &token(1), name));
        if let Some(other) = others.first() {
            store.adopt(other.store.document());
        }
        let (gossip, responder) = member(name, store.document().keyring(), others).await;
        store.attach(gossip.clone());
        let answering = store.clone();
        let answer = move |question: &Bytes| answering.answer(question);
        responder.0.start(Topic::Keys, Box::new(answer));
        Self {
            name,
            gossip,
            store,
            directory,
        }
    }

    async fn change(&self, wanted: KeyChange) -> Result<ChangeReport, ChangeError> {
        change(&self.store, wanted, &BTreeSet::new()).await
    }

    async fn expect(&self, wanted: KeyChange, is_done: bool, problems: &[(&str, KeyProblem)]) {
        let owned = |(name, problem): &(&str, KeyProblem)| (name.to_string(), problem.clone());
        let problems = problems.iter().map(owned).collect();
        let expected = ChangeReport { is_done, problems };
        assert_eq!(self.change(wanted).await, Ok(expected), "{}", self.name);
    }

    async fn until_members_are(&self, count: usize) {
        let mut changed = self.gossip.members_changed();
        let reached = changed.wait_for(|members| members.len() == count);
        let reached = tokio::time::timeout(PATIENCE, reached).await;
        reached.expect("no timeout").expect("gossip is running");
    }

    /// Keeps this agent from saving its keys until the path is removed.
    fn break_disk(&self) -> PathBuf {
        let path = self.directory.path().join("gossip-keys.json.new");
        fs::create_dir(&path).unwrap();
        path
    }
}

async fn three() -> [Agent; 3] {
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
    let [a, b, c] = three().await;
    for _ in 0..10 {
        let before = a.store.document();
        tokio::join!(a.expect(Rotate, true, &[]), b.expect(Rotate, true, &[]),);
        c.expect(Finish, true, &[]).await;
        let after = a.store.document();
        assert_ne!(after.primary(), before.primary());
        assert!([&b, &c].iter().all(|agent| agent.store.document() == after));
    }
}

#[tokio::test]
async fn departed_members_block_finish_on_every_host() {
    let [a, b, c] = three().await;
    c.gossip.leave(PATIENCE).await;
    c.gossip.shutdown().await;
    a.until_members_are(2).await;
    b.until_members_are(2).await;
    let away = [("c", KeyProblem::Away)];
    a.expect(Rotate, true, &away).await;
    let late = Agent::start("late", &[&a, &b]).await;
    late.expect(Finish, false, &away).await;
    let before = late.store.document();
    for wanted in [Rotate, Finish, Open] {
        let refused = change(&late.store, wanted, &["x".to_owned()].into()).await;
        let (name, nearest) = ("x".to_owned(), "c".to_owned());
        assert_eq!(refused, Err(ChangeError::UnknownHost { name, nearest }));
    }
    assert_eq!(late.store.document(), before);
    let without = BTreeSet::from(["c".to_owned()]);
    let finished = change(&late.store, Finish, &without).await;
    assert!(finished.unwrap().is_done);
}

#[tokio::test]
async fn agent_that_cannot_save_is_listed_until_it_can() {
    let [a, b, _c] = three().await;
    let broken = a.break_disk();
    let here = [("a", KeyProblem::NotStoredHere)];
    a.expect(Rotate, false, &here).await;
    assert_eq!(*a.store.document().primary(), token(1).key);
    fs::remove_dir(broken).unwrap();
    let broken = b.break_disk();
    let there = [("b", KeyProblem::NotStored)];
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
    let before = a.store.document();
    assert_eq!(a.change(Rotate).await, Err(ChangeError::Unfinished));
    assert_eq!(a.store.document(), before);
    a.expect(Finish, true, &[]).await;
    assert_eq!(a.change(Finish).await, Err(ChangeError::Finished));
}

#[tokio::test]
async fn hosts_with_own_keys_block_each_step() {
    use OwnKeysProblem::{EncryptsWithOld, IsPrivate, LacksNext, SendsPlainText};
    let a = Agent::start("a", &[]).await;
    let (own, responder) = member("own", Keyring::new(token(1).key), &[&a]).await;
    let answering = own.clone();
    let answer = move |question: &Bytes| answer_with_own_keys(&answering.keys(), question);
    responder.0.start(Topic::Keys, Box::new(answer));
    a.until_members_are(2).await;
    let problem = |problem| [("own", KeyProblem::Own(problem))];
    let keys = |keys: [&Key; 2]| Keyring::from_keys(keys.map(Clone::clone)).unwrap();

    a.expect(Rotate, false, &problem(LacksNext)).await;
    let document = a.store.document();
    let (old, new) = (document.primary(), document.next().unwrap());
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
    a.expect(Rotate, false, &[("a", KeyProblem::NotStoredHere)])
        .await;
    fs::remove_dir(broken).unwrap();
    a.expect(Open, true, &[]).await;
    assert_eq!(a.change(Finish).await, Err(ChangeError::Unused));
    a.expect(Rotate, true, &[]).await;
    a.expect(Finish, true, &[]).await;
}
