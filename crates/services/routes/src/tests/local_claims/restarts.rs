//! Local states across restarts of the agent, and the entries of its state file.

use super::*;

#[test]
fn agent_resumes_from_its_record_and_its_file() {
    let record = |claim_state| Some(web().with_claim_state(claim_state));
    let on_loopback = at_ip("127.0.0.1", web());
    for (announced, stored, expected) in [
        (None, None, Untried),
        (None, Some(Holding), Holding),
        (None, Some(Acting), Acting),
        (None, Some(Waiting), Waiting),
        (record(ServicePortOwnership::Holding), None, Holding),
        (record(ServicePortOwnership::Acting), None, Acting),
        // The record decides whether the claim waits, and the file adds whether it has been tried.
        (
            record(ServicePortOwnership::Waiting),
            Some(Holding),
            Waiting,
        ),
        (
            record(ServicePortOwnership::Holding),
            Some(Waiting),
            Holding,
        ),
        (
            record(ServicePortOwnership::Holding),
            Some(Untried),
            Untried,
        ),
        // It may have been healthy before, unless no other host has ever routed to it.
        (Some(failing(web())), None, Holding),
        (Some(on_loopback.clone()), None, Holding),
        (Some(failing(on_loopback)), None, Untried),
        // These records are about other claims.
        (Some(at_port(81, web())), None, Untried),
        (Some(over_udp(web())), None, Untried),
    ] {
        let web = web();
        let own = LocalPortClaimant {
            announced: announced.as_ref(),
            ..contender(&web, Pending)
        };
        let local_state = Agent::with_stored(stored).decide_for(own, &[]);
        assert_eq!(local_state, expected, "{announced:?} {stored:?}");
    }
}

#[test]
fn claim_that_waited_before_the_start_gives_its_unseen_holder_a_minute() {
    let mut agent = Agent::with_stored(Some(Waiting));
    assert_eq!(agent.decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(59).decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(60).decide(Passed, &[]), Acting);
}

#[test]
fn instance_with_an_unknown_past_contends_by_age_with_a_possible_junior() {
    let web = web();
    for (is_found_at_start, announced, holder, may_be_junior, expected) in [
        (true, None, wiki(), true, Holding),
        (true, None, older(wiki()), true, Waiting),
        (true, None, wiki(), false, Waiting),
        (true, Some(&web), wiki(), true, Waiting),
        (false, None, wiki(), true, Waiting),
    ] {
        let mut agent = Agent::new();
        let own = LocalPortClaimant {
            is_found_at_start,
            announced,
            ..contender(&web, Passed)
        };
        agent.local_claims.decide_claim(
            &claim(&web),
            &[own],
            &[&holder],
            |_| may_be_junior,
            agent.start,
        );
        assert_eq!(
            agent.local_state(),
            Some(expected),
            "{is_found_at_start} {announced:?} {holder:?} {may_be_junior}"
        );
    }
}

#[test]
fn each_change_of_a_local_state_is_stored_once() {
    let mut agent = Agent::new();
    for (check, stored) in [
        (Pending, Some(Untried)),
        (Failed, None),
        (Passed, Some(Holding)),
        (Passed, None),
    ] {
        agent.decide(check, &[]);
        let expected = stored.map(|local_state| (claim(&web()), Some(local_state)));
        assert_eq!(
            agent.local_claims.take_changed_claims(),
            Vec::from_iter(expected)
        );
    }
}

#[test]
fn local_state_is_forgotten_after_two_sweeps_without_an_instance() {
    let mut agent = Agent::with_stored(Some(Holding));
    for second in [0, 59, 60, 61, 119] {
        agent.at(second).sweep(&[]);
        assert_eq!(agent.local_state(), Some(Holding), "at {second} s");
    }
    agent.at(120).sweep(&[]);
    assert_eq!(
        agent.local_claims.take_changed_claims(),
        [(claim(&web()), None)]
    );
}

#[test]
fn local_state_outlasts_each_replacement_of_its_container() {
    let mut agent = Agent::with_stored(Some(Holding));
    for (minute, exists) in (0..).zip([true, false, true, true, false, true]) {
        agent.at(60 * minute).sweep(exists.then(web).as_slice());
        assert_eq!(agent.local_state(), Some(Holding), "after {minute} min");
    }
}
