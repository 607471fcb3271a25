//! Publication of routes to their readers.

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
    time::{Duration, SystemTime},
};

use catalog::{LocalityPolicy, RecordExpiryPolicy, TunnelKey};
use tokio::sync::watch;

use super::*;

fn deriver() -> RouteDeriver {
    RouteDeriver::with_advertised_ip([10, 0, 0, 1].into())
}

#[test]
fn routes_get_a_new_number_only_when_they_change() {
    let mut deriver = deriver();
    let snapshot = Snapshot::empty("a", "lab");
    let mut host = LocalHost::default();
    let first = deriver.derive(&snapshot, &host);
    let same = deriver.derive(&snapshot, &host);
    assert!(Arc::ptr_eq(&same, &first));
    host.address = Some([10, 0, 0, 2].into());
    let moved = deriver.derive(&snapshot, &host);
    assert!(moved.number > first.number);
    assert_eq!(moved.host, host.address);
    host.tunnel_keys.push(TunnelKey([1; 32]));
    assert!(deriver.derive(&snapshot, &host).number > moved.number);
}

#[test]
fn every_kind_of_change_is_published() {
    let service = |name, ports| instance("a", name, name, 1, &[ports]);
    let (mut deriver, mut state) = (deriver(), state("here", []));
    let host = LocalHost::default();
    for record in [
        service("tcp", (80, 1)),
        over_udp(service("udp", (81, 1))),
        with_status(Status::Unhealthy, service("vacant", (82, 1))),
        service("excluded", (83, 0)),
    ] {
        let before = deriver.derive(state.snapshot(), &host);
        announce(&mut state, record);
        let expected = Routes {
            number: before.number + 1,
            ..Routes::from_snapshot(state.snapshot())
        };
        assert_eq!(*deriver.derive(state.snapshot(), &host), expected);
    }
}

#[test]
fn first_routes_are_numbered_above_those_of_an_earlier_agent() {
    let started = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_millis();
    let first = deriver().derive(&snapshot([]), &LocalHost::default());
    assert!(u128::from(first.number) > started);
}

#[test]
fn excluded_instance_is_a_problem_until_it_is_routed() {
    // The problem registry is process-wide, so no other test may use this ID.
    const ID: &str = "reported";
    let (mut deriver, mut state) = (deriver(), state("here", []));
    for (real_port, is_problem) in [(0, true), (8080, false)] {
        announce(&mut state, instance("a", ID, "web", 1, &[(80, real_port)]));
        deriver.derive(state.snapshot(), &LocalHost::default());
        let problems = problem::current_problems();
        assert_eq!(
            problems.iter().any(|problem| problem.subject == ID),
            is_problem
        );
    }
}

#[test]
fn return_of_a_near_instance_sets_a_deadline() {
    let web = |host| InstanceRecord {
        locality: Some(LocalityPolicy::Host),
        ..instance(host, "1", "web", 1, &[(80, 8080)])
    };
    let (mut deriver, mut state) = (deriver(), state("here", [&web("there")]));
    state.mark_member_up("there", RecordExpiryPolicy::Membership, now());
    deriver.derive(state.snapshot(), &LocalHost::default());
    assert_eq!(deriver.next_ramp_up_step_at(), None);
    announce(&mut state, web("here"));
    deriver.derive(state.snapshot(), &LocalHost::default());
    assert!(deriver.next_ramp_up_step_at().unwrap() <= Instant::now() + Duration::from_secs(2));
}

#[test]
fn readers_wait_until_routing_begins_or_the_writer_ends() {
    let routes = routes([&instance("a", "1", "web", 1, &[(80, 8080)])]);
    let mut context = Context::from_waker(Waker::noop());
    for has_routes in [true, false] {
        let (views_tx, mut views_rx) = watch::channel(Arc::new(RoutingView::empty("here", "test")));
        let mut beginning = pin!(wait_for_routing(&mut views_rx));
        assert!(beginning.as_mut().poll(&mut context).is_pending());
        if has_routes {
            views_tx.send_replace(RoutingView::from_routes(routes.clone()));
            assert_eq!(*views_tx.borrow().routes, routes);
        }
        drop(views_tx);
        assert_eq!(
            beginning.poll(&mut context),
            Poll::Ready(has_routes.then_some(()))
        );
    }
}
