//! Ports that are kept for a holder that has gone, or has lost them.

use super::*;

fn portless(service: InstanceRecord) -> InstanceRecord {
    InstanceRecord {
        ports: None,
        ..service
    }
}

#[test]
fn port_passes_on_a_minute_after_its_holder_has_ended() {
    let mut agent = Agent::behind(&wiki());
    agent.at(10).see(Status::Alive, ended(wiki()));
    assert_eq!(agent.decide(Passed, &[]), Waiting);
    assert_eq!(agent.deadline(), Some(70));
    assert_eq!(agent.at(69).decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(70).decide(Passed, &[]), Holding);
    assert_eq!(agent.deadline(), None);
}

#[test]
fn reservation_does_not_hold_back_the_same_program_under_a_new_name() {
    use RenameStableWorkload::{Named, Static};
    let former = |real_port| instance("here", "old-1", "old", 1, &[(80, real_port)]);
    let [first, second, other] = [
        ["web-1", "shop/web"],
        ["web-2", "shop/web"],
        ["db-1", "shop/db"],
    ]
    .map(|names| names.map(str::to_owned));
    // All have the same image, and `web` has the real port 8080.
    for (former, was, is, expected) in [
        (former(8080), Static, Static, Holding),
        (former(8081), Static, Static, Waiting),
        (at_ip("10.0.0.2", former(8080)), Static, Static, Waiting),
        (former(8080), Static, Named(&first), Waiting),
        (
            former(8081),
            Named(&first[..1]),
            Named(&first[..1]),
            Holding,
        ),
        (former(8081), Named(&first), Named(&second), Holding),
        (former(8080), Named(&first), Named(&other), Waiting),
        (former(8080), Named(&[]), Named(&[]), Waiting),
    ] {
        // The new instance may start before or after the end of the former one.
        for mut agent in [Agent::new(), Agent::behind(&former)] {
            agent.local_claims.release_claims(&former, was, agent.now());
            agent.see(Status::Alive, ended(former.clone()));
            let web = web();
            let own = LocalPortClaimant {
                workload: is,
                ..contender(&web, Passed)
            };
            assert_eq!(
                agent.decide_for(own, &[]),
                expected,
                "{was:?} {is:?} {former:?}"
            );
        }
    }
}

#[test]
fn waiting_rival_of_this_host_does_not_overtake_a_renamed_program() {
    let former = instance("here", "old-1", "old", 1, &[(80, 8080)]);
    let rival = instance("here", "wiki-1", "wiki", 2, &[(80, 8081)]);
    let mut agent = Agent::new();
    assert_eq!(
        agent.decide_for(contender(&rival, Passed), &[&former]),
        Waiting
    );
    agent
        .local_claims
        .release_claims(&former, RenameStableWorkload::Static, agent.now());
    agent.see(Status::Alive, ended(former));
    let web = web();
    let own = LocalPortClaimant {
        workload: RenameStableWorkload::Static,
        ..contender(&web, Passed)
    };
    assert_eq!(agent.decide_for(own, &[]), Holding);
    // No record shows the new holder yet.
    assert_eq!(agent.decide_for(contender(&rival, Passed), &[]), Waiting);
}

#[test]
fn renamed_program_waits_for_the_reservation_of_a_third_service() {
    let former = instance("here", "old-1", "old", 1, &[(80, 8080)]);
    let mut agent = Agent::new();
    agent.see(Status::Alive, ended(wiki()));
    agent
        .local_claims
        .release_claims(&former, RenameStableWorkload::Static, agent.now());
    agent.see(Status::Alive, ended(former));
    let web = web();
    let own = LocalPortClaimant {
        workload: RenameStableWorkload::Static,
        ..contender(&web, Passed)
    };
    assert_eq!(agent.decide_for(own, &[]), Waiting);
}

#[test]
fn newcomer_waits_only_for_a_port_that_another_service_has_held() {
    for (previous, record, expected) in [
        (Status::Alive, ended(wiki()), Waiting),
        (Status::Unhealthy, ended(wiki()), Waiting),
        (Status::Draining, ended(wiki()), Holding),
        (Status::Tombstone, ended(wiki()), Holding),
        (
            Status::Alive,
            ended(wiki()).with_claim_state(ServicePortOwnership::Waiting),
            Holding,
        ),
        (Status::Alive, ended(at_port(79, wiki())), Holding),
        (Status::Alive, ended(at_port(81, wiki())), Holding),
        (Status::Alive, ended(in_mode("http", sibling())), Holding),
    ] {
        let mut agent = Agent::new();
        agent.see(previous, record.clone());
        assert_eq!(agent.decide(Passed, &[]), expected, "{previous} {record:?}");
    }
}

#[test]
fn drained_holder_ends_earlier_reservations_of_its_port_only() {
    let mut agent = Agent::new();
    agent.see(Status::Alive, ended(wiki()));
    agent.see(Status::Alive, ended(at_port(81, wiki())));
    agent.see(
        Status::Draining,
        ended(instance("there", "3", "blog", 9, &[(80, 1)])),
    );
    assert_eq!(agent.decide(Passed, &[]), Holding);
    assert_eq!(
        agent.decide_for(contender(&at_port(81, web()), Passed), &[]),
        Waiting
    );
}

#[test]
fn minute_of_an_instance_that_this_host_never_saw_runs_from_its_stamp() {
    // The record's timestamp is second 0.
    for (second, previous, derived, deadline) in [
        (20, Status::Unknown, false, Some(60)),
        (90, Status::Unknown, false, None),
        (20, Status::Unknown, true, Some(80)),
        (20, Status::Alive, false, Some(80)),
    ] {
        let mut agent = Agent::new();
        agent.at(second).observe(
            &CatalogInstanceChange {
                derived,
                ..change(previous, ended(wiki()))
            },
            true,
        );
        agent.decide(Passed, &[]);
        assert_eq!(agent.deadline(), deadline, "{second} {previous} {derived}");
    }
}

#[test]
fn minute_runs_from_the_end_of_the_last_instance() {
    let mut agent = Agent::new();
    agent.at(10).see(Status::Alive, ended(wiki()));
    agent.at(30).see(Status::Alive, ended(wiki()));
    // A late tombstone of second 0.
    agent.at(40).see(Status::Unknown, ended(wiki()));
    agent.decide(Passed, &[]);
    assert_eq!(agent.deadline(), Some(90));
}

#[test]
fn port_that_is_taken_from_a_lost_host_returns_with_that_host() {
    let mut agent = Agent::behind(&wiki());
    agent.observe(
        &CatalogInstanceChange {
            derived: true,
            ..change(Status::Alive, ended(wiki()))
        },
        false,
    );
    assert_eq!(agent.decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(60).decide(Passed, &[]), Acting);
    let own = web().with_claim_state(ServicePortOwnership::Acting);
    assert_eq!(agent.decide(Passed, &[&own]), Acting);
    assert_eq!(agent.decide(Passed, &[&own, &wiki()]), Waiting);
}

#[test]
fn successor_inherits_the_port_within_the_minute() {
    let rival = wiki().with_claim_state(ServicePortOwnership::Waiting);
    for (second, expected) in [(59, Holding), (60, Waiting), (61, Waiting)] {
        let mut agent = Agent::new();
        agent.see(Status::Alive, ended(sibling()));
        assert_eq!(
            agent.at(second).decide(Failed, &[&rival]),
            expected,
            "at {second} s"
        );
    }
}

#[test]
fn reservation_of_a_rival_does_not_stop_a_service_that_holds_the_port() {
    let mut agent = Agent::new();
    agent.see(Status::Alive, ended(wiki()));
    assert_eq!(agent.decide(Passed, &[&sibling()]), Holding);
}

#[test]
fn reservation_lasts_against_a_younger_holder_and_ends_with_an_older_one() {
    for (holder, expected) in [(wiki(), Holding), (older(wiki()), Waiting)] {
        let mut agent = Agent::new();
        agent.see(Status::Alive, ended(sibling()));
        assert_eq!(agent.decide(Pending, &[&holder]), expected);
        assert_eq!(agent.decide(Pending, &[&holder]), expected);
        assert_eq!(agent.decide(Pending, &[]), expected);
    }
}

#[test]
fn service_named_after_its_image_passes_the_port_to_other_versions_only() {
    for (previous, next, expected) in [
        ("shop:1", "shop:2", Holding),
        ("shop", "shop:2", Holding),
        ("shop:1@sha256:aa", "shop@sha256:bb", Holding),
        ("registry:5000/shop:1", "registry:5000/shop", Holding),
        ("registry:5000/shop", "registry:5000/blog", Waiting),
        ("shop:1", "blog:1", Waiting),
    ] {
        let mut agent = Agent::new();
        agent.see(
            Status::Alive,
            ended(InstanceRecord {
                name: previous.into(),
                image: previous.into(),
                ..wiki()
            }),
        );
        let own = InstanceRecord {
            name: next.into(),
            ..web()
        };
        assert_eq!(
            agent.decide_for(contender(&own, Passed), &[]),
            expected,
            "{previous} {next}"
        );
    }
}

#[test]
fn chosen_names_that_differ_after_a_colon_are_different_services() {
    let mut agent = Agent::new();
    agent.see(
        Status::Alive,
        ended(InstanceRecord {
            name: "web:admin".into(),
            ..wiki()
        }),
    );
    assert_eq!(agent.decide(Passed, &[]), Waiting);
}

#[test]
fn holder_in_a_restart_loop_keeps_the_port_until_a_minute_after_its_end() {
    let mut agent = Agent::behind(&wiki());
    agent.see(Status::Alive, failing(wiki()));
    agent.decide(Passed, &[&failing(wiki())]);
    assert_eq!(agent.deadline(), None);
    let restarting = portless(failing(wiki()));
    assert_eq!(
        agent.see(Status::Unhealthy, restarting.clone()),
        [claim(&web())]
    );
    assert_eq!(agent.at(500).decide(Passed, &[&restarting]), Waiting);
    agent.see(Status::Unhealthy, ended(restarting));
    assert_eq!(agent.at(559).decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(560).decide(Passed, &[]), Holding);
}

#[test]
fn holder_that_moves_to_another_port_keeps_the_old_one_for_one_minute() {
    let mut agent = Agent::behind(&wiki());
    let moved = at_port(81, wiki());
    agent.see(Status::Alive, moved.clone());
    assert_eq!(agent.decide(Passed, &[]), Waiting);
    agent.at(30).see(Status::Alive, failing(moved));
    assert_eq!(agent.at(59).decide(Passed, &[]), Waiting);
    assert_eq!(agent.at(60).decide(Passed, &[]), Holding);
}

#[test]
fn lost_port_is_free_at_once_unless_another_service_was_serving_at_it() {
    let other_mode = in_mode("http", sibling());
    for (holder, previous, next) in [
        (failing(wiki()), Status::Unhealthy, portless(wiki())),
        (wiki(), Status::Draining, at_port(81, wiki())),
        (
            wiki(),
            Status::Alive,
            wiki().with_claim_state(ServicePortOwnership::Waiting),
        ),
        (other_mode.clone(), Status::Alive, portless(other_mode)),
    ] {
        let mut agent = Agent::behind(&holder);
        agent.see(previous, next.clone());
        assert_eq!(agent.decide(Passed, &[&next]), Holding, "{next:?}");
    }
}

#[test]
fn holder_that_never_served_gains_nothing_from_its_predecessor() {
    let same_host = InstanceRecord {
        id: "wiki-2".into(),
        ..wiki()
    };
    let same_id = InstanceRecord {
        hostname: "yonder".into(),
        ..wiki()
    };
    for successor in [same_host, same_id].map(failing) {
        let mut agent = Agent::behind(&wiki());
        agent.decide(Passed, &[&successor]);
        agent.see(Status::Unhealthy, portless(successor));
        assert_eq!(agent.decide(Passed, &[]), Holding);
    }
}

#[test]
fn sweep_keeps_a_reservation_that_still_runs() {
    let mut agent = Agent::new();
    agent.sweep(&[]);
    agent.at(30).see(Status::Alive, ended(wiki()));
    agent.at(60).sweep(&[]);
    assert_eq!(agent.decide(Passed, &[]), Waiting);
}
