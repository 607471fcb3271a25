//! Tests of a port whose owner's host is dead.

use catalog::{DepartedHost, DepartedHosts, DepartureKind};

use super::*;

/// The departed hosts after the host of `instance` has died or, with `Left`, was forgotten.
fn departed(departure: DepartureKind, instance: InstanceRecord) -> DepartedHosts {
    let name = instance.hostname.clone();
    let instances = (departure == DepartureKind::Dead).then(|| Arc::new(ended(instance)));
    let host = DepartedHost {
        name: name.clone(),
        address: ([10, 0, 0, 2], 7946).into(),
        kind: None,
        departure,
        since: seconds(1),
        last_heard: None,
        instances: instances.into_iter().collect(),
    };
    DepartedHosts::default().insert(name.into(), Arc::new(host))
}

impl Agent {
    /// Returns whether the claim of [`web`] has to be decided again.
    fn learn(&mut self, departed: &DepartedHosts) -> bool {
        let now = self.now();
        self.local_claims.claims_affected_by_deaths(departed, now) == [claim(&web())]
    }

    fn learn_death_of(&mut self, instance: InstanceRecord) -> bool {
        self.learn(&departed(DepartureKind::Dead, instance))
    }
}

#[test]
fn port_is_free_at_once_when_its_host_is_forgotten_and_a_minute_after_it_is_unlisted() {
    for (next, free_at) in [
        (departed(DepartureKind::Left, wiki()), 9_000),
        (DepartedHosts::default(), 9_060),
    ] {
        for stored in [None, Some(Waiting)] {
            let mut agent = Agent::with_stored(stored);
            agent.learn_death_of(wiki());
            assert!(agent.local_claims.is_blocked(&claim(&web()), agent.now()));
            assert_eq!(agent.decide(Passed, &[]), Waiting);
            assert_eq!(agent.at(9_000).decide(Passed, &[]), Waiting);
            assert!(agent.learn(&next));
            assert_eq!(agent.decide(Passed, &[]) == Waiting, free_at > 9_000);
            assert_eq!(agent.at(free_at).decide(Passed, &[]), Acting);
        }
    }
}

#[test]
fn only_another_service_that_held_the_port_keeps_it() {
    let waiting = wiki().with_claim_state(ServicePortOwnership::Waiting);
    for dead in [sibling(), waiting, at_port(81, wiki())] {
        let mut agent = Agent::new();
        agent.learn_death_of(dead);
        assert_eq!(agent.decide(Passed, &[]), Holding);
    }
}

#[test]
fn service_that_has_the_port_already_keeps_it() {
    for stored in [Holding, Acting] {
        let mut agent = Agent::with_stored(Some(stored));
        agent.learn_death_of(wiki());
        assert_eq!(agent.decide(Passed, &[]), stored);
    }
    let mut agent = Agent::new();
    agent.learn_death_of(wiki());
    assert_eq!(agent.decide(Passed, &[&sibling()]), Holding);
}

#[test]
fn new_host_gives_the_port_back_when_it_learns_of_the_death() {
    for (second, expected) in [(2, Waiting), (60, Holding)] {
        let mut agent = Agent::new();
        assert_eq!(agent.decide(Passed, &[]), Holding);
        assert!(agent.at(second).learn_death_of(wiki()));
        assert_eq!(agent.decide(Passed, &[&web()]), expected);
    }
}
