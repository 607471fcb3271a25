//! The moments at which a claim is decided again, and announced.

use super::*;

#[test]
fn only_a_new_claim_state_has_to_be_announced() {
    let (mut agent, web, rival) = (Agent::new(), web(), older(wiki()));
    for (check, records, is_new) in [
        (Pending, &[][..], true),
        (Passed, &[], false),
        (Passed, &[&rival], true),
        (Passed, &[&rival], false),
    ] {
        let own = [contender(&web, check)];
        let has_changed =
            agent
                .local_claims
                .decide_claim(&claim(&web), &own, records, |_| false, agent.start);
        assert_eq!(has_changed, is_new, "{check:?} {records:?}");
    }
}

#[test]
fn claim_is_decided_again_after_a_record_that_can_change_it() {
    let waiting = |service: InstanceRecord| service.with_claim_state(ServicePortOwnership::Waiting);
    for (local_state, record, has_rival, is_due) in [
        (Holding, wiki(), true, true),
        (Holding, at_port(81, wiki()), true, false),
        (Holding, waiting(wiki()), true, false),
        (Untried, waiting(wiki()), true, true),
        (Holding, waiting(sibling()), true, true),
        (Holding, sibling(), false, false),
        (Waiting, sibling(), false, true),
    ] {
        let mut agent = Agent::with_stored(Some(local_state));
        let change = change(Status::Unknown, record);
        assert_eq!(
            agent.observe(&change, has_rival),
            [],
            "no instance has been found yet"
        );
        agent.decide(Pending, &[]);
        let expected = Vec::from_iter(is_due.then(|| claim(&web())));
        assert_eq!(
            agent.observe(&change, has_rival),
            expected,
            "{local_state:?} {change:?}"
        );
    }
}

#[test]
fn untried_claim_holds_once_its_service_has_served_elsewhere() {
    for (before, previous, record, expected) in [
        (Untried, Status::Unknown, sibling(), Holding),
        (Untried, Status::Alive, ended(sibling()), Holding),
        (Untried, Status::Tombstone, ended(sibling()), Untried),
        (Untried, Status::Unknown, failing(sibling()), Untried),
        (
            Untried,
            Status::Unknown,
            sibling().with_claim_state(ServicePortOwnership::Waiting),
            Untried,
        ),
        // For an instance on this host, only its own check shows that it has served.
        (Untried, Status::Unknown, web(), Untried),
        (Waiting, Status::Unknown, sibling(), Waiting),
    ] {
        let mut agent = Agent::with_stored(Some(before));
        agent.see(previous, record.clone());
        assert_eq!(agent.local_state(), Some(expected), "{previous} {record:?}");
    }
}

#[test]
fn claim_is_due_once_when_its_wait_ends() {
    let mut agent = Agent::with_stored(Some(Waiting));
    agent.decide(Passed, &[]);
    for (second, is_due) in [(59, false), (60, true), (61, false)] {
        let now = agent.at(second).now();
        let expected = Vec::from_iter(is_due.then(|| claim(&web())));
        assert_eq!(
            agent.local_claims.take_expired_waits(now),
            expected,
            "at {second} s"
        );
    }
}

#[test]
fn claim_without_a_live_rival_is_in_doubt_while_it_waits_or_the_port_is_reserved() {
    let claim = claim(&web());
    for (local_state, expected) in [(None, false), (Some(Holding), false), (Some(Waiting), true)] {
        let agent = Agent::with_stored(local_state);
        assert_eq!(agent.local_claims.is_blocked(&claim, agent.now()), expected);
    }
    let mut agent = Agent::new();
    agent.see(Status::Alive, ended(wiki()));
    for (second, expected) in [(59, true), (60, false)] {
        let now = agent.at(second).now();
        assert_eq!(agent.local_claims.is_blocked(&claim, now), expected);
    }
}
