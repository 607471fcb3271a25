//! Scenarios in which hosts exchange keys in any order. `Host::meet` mirrors the steps of the
//! `exchange` module.

use std::time::Duration;

use proptest::prelude::*;

use catalog::{GuestScope, GuestTunnelAuthorization, TunnelKey};

use super::*;
use crate::{
    key_document::{EncryptionMode, StoredKeys},
    roster::Invitation,
};

const NOW: Timestamp = Timestamp::EPOCH;

#[derive(Debug, Clone)]
struct Host {
    fingerprint: Fingerprint,
    trust: TrustState,
}

fn key(number: u16) -> Key {
    Key::new(&number.to_be_bytes().repeat(16)).unwrap()
}

fn id(number: u16) -> Id {
    fingerprint_of(&number.to_be_bytes())
}

impl Host {
    /// A new installation with a join line.
    fn new(number: u16, line: &Key) -> Self {
        let mut trust = TrustState {
            document: KeyDocument::new(line.clone(), false),
            roster: Roster::default(),
        };
        let fingerprint = id(number);
        trust
            .roster
            .enrol(fingerprint, &fingerprint.to_short_hex(), NOW);
        Self { fingerprint, trust }
    }

    fn peer(&self) -> PeerCredentials {
        PeerCredentials {
            fingerprint: self.fingerprint,
            name: self.fingerprint.to_short_hex(),
            passes: self.trust.key_proofs(self.fingerprint),
        }
    }

    fn act(&self) -> AuditStamp {
        AuditStamp {
            at: NOW,
            host: self.fingerprint.to_short_hex(),
            fingerprint: self.fingerprint,
        }
    }

    fn meet(&mut self, server: &mut Self) -> Result<(), TrustRejection> {
        let (near, far) = (self.peer(), server.peer());
        server.trust.enrol_if_trusted(&near, NOW)?;
        self.trust.enrol_if_trusted(&far, NOW)?;
        server
            .trust
            .merge_from_peer(&near, self.trust.clone(), NOW)?;
        server.trust.authorize_key_access(&near)?;
        self.trust.merge_from_peer(&far, server.trust.clone(), NOW)
    }

    fn invite(&mut self, secret: &[u8], uses: u32) {
        let invitation = Invitation {
            made: self.act(),
            until: NOW.plus(Duration::from_secs(600)),
            uses,
            admitted: BTreeSet::new(),
            is_cancelled: false,
        };
        let invitations = &mut self.trust.roster.invitations;
        invitations.insert(fingerprint_of(secret), invitation);
    }

    fn admit(
        &mut self,
        secret: &[u8],
        number: u16,
        now: Timestamp,
    ) -> Result<Self, TrustRejection> {
        let mut new = Self::new(number, &key(u16::MAX));
        let mut peer = new.peer();
        self.trust
            .redeem_invitation(self.fingerprint, secret, &mut peer, now)?;
        self.trust.authorize_key_access(&peer)?;
        new.trust = self.trust.clone();
        Ok(new)
    }

    fn expel(&mut self, number: u16, host: Fingerprint) {
        let made = self.act();
        self.trust
            .expel(id(number), made, &host.to_short_hex(), [host].into());
    }

    /// Takes one step of an expulsion. Returns whether there was one.
    fn step(&mut self, new_key: Key) -> bool {
        let next = self.trust.next_expulsion_step(new_key);
        next.map(|next| self.trust.document = next).is_some()
    }

    fn complete(&mut self, new_key: &Key) {
        while self.step(new_key.clone()) {}
    }

    fn restart(&mut self) {
        let TrustState { document, roster } = self.trust.clone();
        let stored = StoredKeys {
            document,
            token: None,
        }
        .encode();
        self.trust = TrustState {
            document: KeyDocument::decode(&stored).unwrap(),
            roster: serde_json::from_slice(&serde_json::to_vec(&roster).unwrap()).unwrap(),
        };
    }

    fn keys(&self) -> Vec<Key> {
        let document = &self.trust.document;
        document
            .keys()
            .chain(document.retired_keys())
            .cloned()
            .collect()
    }
}

/// Hosts that all know each other.
fn cluster<const N: usize>() -> [Host; N] {
    let mut hosts = std::array::from_fn(|number| Host::new(number as u16, &key(0)));
    meet_all(&mut hosts);
    hosts
}

fn meet_all(hosts: &mut [Host]) {
    for near in 0..hosts.len() {
        for far in 0..hosts.len() {
            if let Ok([near, far]) = hosts.get_disjoint_mut([near, far]) {
                // Rejections are expected in these scenarios.
                let _ = near.meet(far);
            }
        }
    }
}

#[test]
fn expelled_host_is_told_and_a_new_key_pair_does_not_help_it() {
    let [mut a, mut x] = cluster();
    a.expel(100, x.fingerprint);
    // The host is rejected at every step, even while its key is still valid.
    loop {
        assert_eq!(x.meet(&mut a), Err(TrustRejection::Expelled(a.act())));
        assert_eq!(
            Host::new(9, &key(0)).meet(&mut a),
            Err(TrustRejection::NoKey)
        );
        if !a.step(key(1)) {
            break;
        }
    }
    assert_eq!(Vec::from_iter(a.trust.document.keys()), [&key(1)]);
    assert_eq!(Host::new(9, &key(1)).meet(&mut a), Ok(()));
    assert!(!a.trust.has_compromised_key());
}

#[test]
fn host_that_was_away_catches_up_until_a_rotation_is_finished_without_it() {
    let [mut a, mut away, mut x, y] = cluster();
    for (number, host) in [(1, x.fingerprint), (2, y.fingerprint)] {
        a.expel(100 + number, host);
        a.complete(&key(number));
    }
    let mut finished = a.clone();
    let rotated = a.trust.document.with_next_key(key(3)).unwrap();
    finished.trust.document = rotated
        .with_next_key_as_primary()
        .without_former_primaries();
    assert_eq!(away.clone().meet(&mut finished), Err(TrustRejection::NoKey));

    assert_eq!(away.meet(&mut a), Ok(()));
    assert_eq!(away.trust, a.trust);
    assert!(matches!(
        x.meet(&mut away),
        Err(TrustRejection::Expelled(_))
    ));
}

#[test]
fn host_that_was_away_does_not_bring_the_reinstalled_machine_along() {
    let [mut a, mut away, x] = cluster();
    a.expel(100, x.fingerprint);
    a.complete(&key(1));
    let mut reinstalled = Host::new(9, &key(0));
    assert_eq!(reinstalled.meet(&mut away), Ok(()));
    away.invite(b"later", 1);
    let mut invited = away.admit(b"later", 10, NOW).unwrap();
    assert_eq!(away.meet(&mut a), Ok(()));
    for host in [&mut a, &mut away] {
        assert_eq!(reinstalled.meet(host), Err(TrustRejection::NoKey));
    }
    assert_eq!(invited.meet(&mut a), Ok(()));
    assert_eq!(*invited.trust.document.primary(), key(1));
}

#[test]
fn invitation_admits_its_number_of_hosts_in_its_time_at_its_inviter() {
    let [mut a, mut b, x] = cluster();
    a.invite(b"two", 2);
    a.meet(&mut b).unwrap();
    assert_eq!(
        b.admit(b"two", 7, NOW).unwrap_err(),
        TrustRejection::Forgotten
    );
    assert_eq!(
        a.admit(b"none", 7, NOW).unwrap_err(),
        TrustRejection::Forgotten
    );
    let end = NOW.plus(Duration::from_secs(600));
    assert_eq!(
        a.admit(b"two", 7, end).unwrap_err(),
        TrustRejection::Expired(end)
    );
    // The second host asks twice, as if it had lost the first response.
    for number in [7, 8, 8] {
        a.admit(b"two", number, NOW).unwrap();
    }
    let later = NOW.plus(REDEEM_RETRY_WINDOW);
    assert!(matches!(
        a.admit(b"two", 8, later),
        Err(TrustRejection::UsedUp(_))
    ));
    assert!(
        matches!(a.admit(b"two", 9, NOW), Err(TrustRejection::UsedUp(names)) if names.len() == 2)
    );

    a.invite(b"open", 1);
    a.expel(100, x.fingerprint);
    assert_eq!(
        a.admit(b"open", 9, NOW).unwrap_err(),
        TrustRejection::Cancelled
    );
}

#[test]
fn end_of_a_guest_or_of_its_inviter_survives_a_host_that_was_away() {
    let [mut first, mut second, mut away] = cluster();
    let hour = Duration::from_secs(3600);
    for (number, inviter) in [(1, first.act()), (2, first.act()), (3, second.act())] {
        let access = GuestTunnelAuthorization {
            key: TunnelKey([0; 32]),
            until: NOW.plus(hour),
            only: GuestScope::default(),
        };
        let guest = Guest {
            made: inviter,
            name: String::new(),
            access,
            ended: None,
        };
        first.trust.roster.guests.insert(id(number), guest);
    }
    away.meet(&mut first).unwrap();
    second.meet(&mut first).unwrap();
    first.trust.roster.guests.get_mut(&id(2)).unwrap().ended = Some(first.act());
    first.expel(100, second.peer().fingerprint);
    away.meet(&mut first).unwrap();
    let ended = Err(TrustRejection::GuestExpelled(first.act()));
    for host in [&first, &away] {
        let judge = |number, now| host.trust.authorize_guest(id(number), now).map(drop);
        assert_eq!(
            [1, 2, 3].map(|number| judge(number, NOW)),
            [Ok(()), ended.clone(), ended.clone()]
        );
        assert_eq!(
            judge(1, NOW.plus(hour)),
            Err(TrustRejection::Expired(NOW.plus(hour)))
        );
        assert_eq!(judge(4, NOW), Err(TrustRejection::UnknownGuest));
    }
}

#[test]
fn expulsion_makes_room_when_gossip_accepts_no_more_keys() {
    let [mut a, x] = cluster();
    for number in 1..16 {
        let rotated = a.trust.document.with_next_key(key(number)).unwrap();
        a.trust.document = rotated.with_next_key_as_primary();
    }
    a.expel(100, x.fingerprint);
    a.complete(&key(16));
    assert_eq!(Vec::from_iter(a.trust.document.keys()), [&key(16)]);
    assert_eq!(a.trust.document.encryption_mode, EncryptionMode::Private);
}

/// An event in a scenario. Its numbers select hosts. Any subset of the exchanges can happen, so
/// every partition is covered.
#[derive(Debug, Clone)]
enum Event {
    Meet(usize, usize),
    Restart(usize),
    /// A host makes an invitation, and a new host uses it.
    Invite(usize),
    /// A host that stays expels another.
    Expel(usize, usize),
    /// One step of an expulsion, or else of a rotation, without waiting for any other host.
    Step(usize),
    /// A machine that was expelled starts afresh with any key or invitation that it has seen, at
    /// any host.
    Return(usize, usize, usize),
}

fn event() -> impl Strategy<Value = Event> {
    let host = || 0..64_usize;
    prop_oneof![
        12 => (host(), host()).prop_map(|(near, far)| Event::Meet(near, far)),
        1 => host().prop_map(Event::Restart),
        1 => host().prop_map(Event::Invite),
        1 => (host(), host()).prop_map(|(by, host)| Event::Expel(by, host)),
        5 => host().prop_map(Event::Step),
        3 => (host(), host(), host()).prop_map(|(host, at, line)| Event::Return(host, at, line)),
    ]
}

/// Number of initial hosts that are never expelled and run the commands. Each other initial host is
/// the first installation of a machine.
const STAYING: usize = 3;
const FIRST_HOSTS: usize = 6;
/// Maximum number of new keys in a scenario. A host that misses more than sixteen is locked out.
const KEYS_MAX: usize = 12;

struct Scenario {
    hosts: Vec<Host>,
    /// The index of each host's first installation.
    machines: Vec<usize>,
    /// The secrets of invitations that each machine has used.
    secrets: Vec<(usize, [u8; 2])>,
    expelled: BTreeSet<usize>,
    /// Each new key, with the machines whose expulsion its maker knew.
    made: Vec<(Key, Vec<usize>)>,
    /// Counter from which new keys, hosts and expulsions are numbered.
    number: u16,
}

impl Scenario {
    fn new() -> Self {
        Self {
            hosts: cluster::<FIRST_HOSTS>().into(),
            machines: (0..FIRST_HOSTS).collect(),
            secrets: Vec::new(),
            expelled: BTreeSet::new(),
            made: Vec::new(),
            number: 100,
        }
    }

    fn add(&mut self, host: Host, machine: usize) {
        self.hosts.push(host);
        self.machines.push(machine);
    }

    fn step(&mut self, index: usize, may_rotate: bool) {
        self.number += 1;
        let (new_key, host) = (key(self.number), &mut self.hosts[index]);
        if !host.step(new_key.clone()) && may_rotate {
            let document = &mut host.trust.document;
            *document = match document.next_key() {
                Some(_) => document.with_next_key_as_primary(),
                None => document.with_next_key(new_key.clone()).unwrap(),
            };
        }
        if host.keys().contains(&new_key) {
            let known = host.trust.roster.expelled_fingerprints();
            let is_known = |machine: &usize| known.contains(&self.hosts[*machine].fingerprint);
            let excluded = self.expelled.iter().copied().filter(is_known).collect();
            self.made.push((new_key, excluded));
        }
    }

    fn apply(&mut self, event: &Event) {
        self.number += 1;
        let (count, number) = (self.hosts.len(), self.number);
        match *event {
            Event::Meet(near, far) => {
                if let Ok([near, far]) = self.hosts.get_disjoint_mut([near % count, far % count]) {
                    let _ = near.meet(far);
                }
            }
            Event::Restart(host) => self.hosts[host % count].restart(),
            Event::Invite(by) => {
                let (inviter, secret) = (&mut self.hosts[by % STAYING], number.to_be_bytes());
                inviter.invite(&secret, 1);
                let invited = inviter.admit(&secret, number, NOW).unwrap();
                self.secrets.push((count, secret));
                self.add(invited, count);
            }
            Event::Expel(by, host) => {
                let machine = self.machines[STAYING + host % (count - STAYING)];
                let fingerprint = self.hosts[machine].fingerprint;
                let by = &mut self.hosts[by % STAYING];
                if by.trust.roster.hosts.contains_key(&fingerprint) && self.expelled.insert(machine)
                {
                    by.expel(number, fingerprint);
                }
            }
            Event::Step(host) if self.made.len() < KEYS_MAX => self.step(host % STAYING, true),
            Event::Step(_) => {}
            Event::Return(host, at, line) => {
                let machine = self.machines[host % count];
                if !self.expelled.contains(&machine) {
                    return;
                }
                let keys = self.hosts[host % count].keys();
                let mut reinstalled = Host::new(number, &keys[line % keys.len()]);
                let at = &mut self.hosts[at % count];
                for (_, secret) in self.secrets.iter().filter(|(user, _)| *user == machine) {
                    reinstalled = at.admit(secret, number, NOW).unwrap_or(reinstalled);
                }
                let _ = reinstalled.meet(at);
                self.add(reinstalled, machine);
            }
        }
    }

    /// Lets all hosts meet, and the first one complete the expulsions.
    fn heal(&mut self) {
        for _ in 0..6 {
            meet_all(&mut self.hosts);
            meet_all(&mut self.hosts);
            self.step(0, false);
        }
    }

    fn assert_no_later_key_has_leaked(&self) {
        for (host, machine) in self.hosts.iter().zip(&self.machines) {
            for (key, excluded) in &self.made {
                let has_leaked = excluded.contains(machine) && host.keys().contains(key);
                assert!(!has_leaked, "machine {machine} has a later key");
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(sys::test_effort::quick_or_full_suite(8, 64)))]

    #[test]
    fn expelled_machine_never_gets_a_later_key_and_no_other_host_is_lost(
        events in proptest::collection::vec(event(), 0..90),
    ) {
        let mut story = Scenario::new();
        for event in &events {
            story.apply(event);
            story.assert_no_later_key_has_leaked();
        }
        story.heal();
        story.assert_no_later_key_has_leaked();
        let first = &story.hosts[0].trust;
        prop_assert!(!first.has_compromised_key());
        for (host, machine) in story.hosts.iter().zip(&story.machines) {
            if story.expelled.contains(machine) {
                prop_assert!(first.document.keys().all(|key| !host.keys().contains(key)));
            } else {
                prop_assert_eq!(&host.trust.document, &first.document, "machine {}", machine);
                prop_assert_eq!(host.trust.roster.expelled_fingerprints().len(), story.expelled.len());
            }
        }
    }
}
