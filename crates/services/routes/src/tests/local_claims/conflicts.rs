//! Tests of conflicts between live instances.

use super::*;

#[test]
fn uncontested_claim_holds_from_its_first_passed_check() {
    let mut agent = Agent::new();
    for (check, expected) in [
        (Pending, Untried),
        (Failed, Untried),
        (Passed, Holding),
        (Failed, Holding),
    ] {
        assert_eq!(agent.decide(check, &[]), expected);
        assert_eq!(
            expected.to_announced_claim_state(),
            ServicePortOwnership::Holding
        );
    }
}

#[test]
fn one_passed_check_among_the_instances_is_enough() {
    let (mut agent, web) = (Agent::new(), web());
    let own = [Failed, Passed, Pending].map(|check| contender(&web, check));
    agent
        .local_claims
        .decide_claim(&claim(&web), &own, &[], |_| false, agent.start);
    assert_eq!(agent.local_state(), Some(Holding));
}

#[test]
fn new_claim_waits_for_the_holder_of_its_port_or_mode() {
    for holder in [
        wiki(),
        failing(wiki()),
        wiki().with_claim_state(ServicePortOwnership::Acting),
        in_mode("http", at_port(81, sibling())),
    ] {
        assert_eq!(
            Agent::new().decide(Passed, &[&holder]),
            Waiting,
            "{holder:?}"
        );
    }
}

#[test]
fn new_claim_does_not_wait_for_an_instance_that_cannot_get_its_requests() {
    for other in [
        at_port(81, wiki()),
        over_udp(wiki()),
        wiki().with_claim_state(ServicePortOwnership::Waiting),
        at_ip("0.0.0.0", wiki()),
        at_ip("127.0.0.1", wiki()),
        with_access(PortReachability::Local, wiki()),
    ] {
        assert_eq!(Agent::new().decide(Passed, &[&other]), Holding, "{other:?}");
    }
}

#[test]
fn holder_on_loopback_counts_on_its_own_machine() {
    let holder = at_ip("127.0.0.1", wiki());
    let neighbour = InstanceRecord {
        hostname: "here".into(),
        ..holder.clone()
    };
    assert_eq!(Agent::new().decide(Passed, &[&neighbour]), Waiting);

    let mut agent = Agent::new();
    agent.local_claims.set_host(&LocalHost {
        address: Some([127, 0, 0, 2].into()),
        ..LocalHost::default()
    });
    assert_eq!(agent.decide(Passed, &[&holder]), Waiting);
}

#[test]
fn renamed_instance_does_not_wait_for_its_own_record() {
    let previous = InstanceRecord {
        name: "old-name".into(),
        ..web()
    };
    assert_eq!(Agent::new().decide(Passed, &[&previous]), Holding);
}

#[test]
fn new_instance_shares_the_claim_state_of_its_service() {
    let rival = wiki().with_claim_state(ServicePortOwnership::Waiting);
    for (other, expected) in [
        (sibling(), Holding),
        (with_status(Status::Draining, sibling()), Holding),
        (
            sibling().with_claim_state(ServicePortOwnership::Acting),
            Acting,
        ),
        // None of these shows that the service has served at the port.
        (
            sibling().with_claim_state(ServicePortOwnership::Waiting),
            Untried,
        ),
        (failing(sibling()), Untried),
        (web(), Untried),
    ] {
        assert_eq!(
            Agent::new().decide(Pending, &[&other, &rival]),
            expected,
            "{other:?}"
        );
    }
}

#[test]
fn waiting_claim_takes_a_free_port_only_while_its_check_passes() {
    let mut agent = Agent::behind(&wiki());
    for (check, expected) in [(Pending, Waiting), (Failed, Waiting), (Passed, Holding)] {
        assert_eq!(agent.decide(check, &[]), expected);
    }
}

#[test]
fn failed_check_gives_the_port_away_only_if_none_has_ever_passed() {
    let rival = wiki().with_claim_state(ServicePortOwnership::Waiting);
    for (first_check, expected) in [(Pending, Waiting), (Passed, Holding)] {
        let mut agent = Agent::new();
        agent.decide(first_check, &[]);
        assert_eq!(agent.decide(Failed, &[&web(), &rival]), expected);
    }
}

#[test]
fn weaker_of_two_holders_starts_to_wait() {
    let acting = older(wiki()).with_claim_state(ServicePortOwnership::Acting);
    for (own, rival, expected) in [
        (Holding, wiki(), Holding),
        (Holding, older(wiki()), Waiting),
        (Holding, acting, Holding),
        (Acting, wiki(), Waiting),
    ] {
        let record = web().with_claim_state(own.to_announced_claim_state());
        let local_state = Agent::with_stored(Some(own)).decide(Passed, &[&record, &rival]);
        assert_eq!(local_state, expected, "{own:?} against {rival:?}");
    }
}

#[test]
fn service_contends_with_the_age_of_its_oldest_instance() {
    let rival = InstanceRecord {
        created: seconds(3),
        ..wiki()
    };
    assert_eq!(Agent::new().decide(Passed, &[&sibling(), &rival]), Waiting);
    assert_eq!(
        Agent::new().decide(Passed, &[&older(sibling()), &rival]),
        Holding
    );

    // A container that was created again keeps the age of its record.
    let web = web();
    let recreated = LocalPortClaimant {
        created: seconds(1),
        ..contender(&web, Passed)
    };
    assert_eq!(
        Agent::new().decide_for(recreated, &[&sibling(), &rival]),
        Holding
    );
}

#[test]
fn waiting_claim_does_not_displace_a_holder_through_an_instance_that_never_served() {
    let mut agent = Agent::behind(&wiki());
    assert_eq!(
        agent.decide(Passed, &[&failing(sibling()), &wiki()]),
        Waiting
    );
}
