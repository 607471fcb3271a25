//! Hosts that die, return or leave gracefully, observed from the remaining hosts.

use std::{io::ErrorKind, net::Ipv4Addr, sync::mpsc, thread, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Exit, Lab, MockResponse, PROXY_IP, Responder, Route, Status, eventually,
    haproxy_target,
};
use rustix::process::Signal;

use crate::fixtures::{
    agent::get_v2_json,
    check::{Check, WAIT_TIMEOUT, ensure, metric},
    cluster::{PORT, checked_service, contains, service},
};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
/// Service ports of a service that all hosts offer, and of one that only `beta` offers.
const SHARED: u16 = 9600;
const ONLY_BETA: u16 = 9601;
/// Timeout for a dead host. With three nodes, the suspicion timeout is five seconds, after a probe of at most two.
const SUSPICION: Duration = Duration::from_secs(15);
/// Timeout for a graceful leave, which needs no suspicion.
const LEAVE: Duration = Duration::from_secs(4);
/// Time for which the clients of a sole instance wait for a dead host.
const SILENCE_GRACE: Duration = Duration::from_secs(10);
const REJOINED: Duration = Duration::from_secs(15);
/// Timeout for a retry on another instance. It takes up to 3 s. Requests that write would wait for 18 s.
const RETRIED: Duration = Duration::from_secs(6);

/// Starts the agents. The services respond even without their agent: routes depend only on the agents.
fn cluster(lab: &Lab) -> (Vec<Responder>, [Agent; 3]) {
    let responders = Responder::on_each(lab, PORT);
    let agents = [0, 1, 2].map(|host| {
        let mut services = vec![checked_service("shared", SHARED)];
        services.extend((host == 1).then(|| checked_service("only-beta", ONLY_BETA)));
        AgentBuilder::new(lab, host).services(&services).start()
    });
    await_whole(&agents, WAIT_TIMEOUT);
    (responders, agents)
}

fn await_whole(agents: &[Agent], within: Duration) {
    let beta = Route::Answer("beta".to_owned());
    eventually("every host serves all instances", within, || {
        agents.iter().try_for_each(|agent| {
            agent.expect_members(&NAMES)?;
            expect_balance(agent, &NAMES)?;
            agent.host.expect_route(ONLY_BETA, &beta)
        })
    });
}

fn await_without_beta([alpha, _, gamma]: &[Agent; 3], within: Duration) {
    eventually("the instances of beta are gone", within, || {
        [alpha, gamma].into_iter().try_for_each(|agent| {
            agent.expect_members(&["alpha", "gamma"])?;
            agent.expect_instances("only-beta", &[("beta", Status::Tombstone)])?;
            agent.host.expect_route(ONLY_BETA, &Route::Closed)?;
            expect_balance(agent, &["alpha", "gamma"])
        })
    });
}

/// Checks that exactly these hosts serve the shared service for the agent's host.
fn expect_balance(agent: &Agent, hosts: &[&str]) -> Check {
    let counts = agent.host.count_responses(SHARED, 9)?;
    ensure(counts.keys().eq(hosts), (&agent.host.name, counts))
}

#[test]
fn killed_agent_leaves_all_routes_until_restart() {
    let lab = Lab::new(&NAMES);
    let (_responders, mut agents) = cluster(&lab);
    agents[1].kill();
    await_without_beta(&agents, SUSPICION);
    agents[1].restart();
    await_whole(&agents, REJOINED);
}

#[test]
fn silent_host_of_three_leaves_before_the_suspicion_timeout() {
    let lab = Lab::new(&NAMES);
    let (_responders, agents) = cluster(&lab);
    lab.set_link_up(1, false);
    eventually("beta is suspect", SUSPICION, || {
        let hosts = get_v2_json(&agents[0], "hosts")?.to_string();
        contains(&hosts, &["suspect"]).or_else(|_| contains(&hosts, &["dead"]))
    });
    // 1.9 s on an idle machine. A stopped agent has 5 s.
    eventually("beta is dead", Duration::from_secs(4), || {
        agents[0].expect_members(&["alpha", "gamma"])
    });
    eventually("the other instances serve", LEAVE, || {
        expect_balance(&agents[0], &["alpha", "gamma"])
    });
}

#[test]
fn partitioned_host_serves_itself_and_rejoins() {
    let lab = Lab::new(&NAMES);
    let (_responders, agents) = cluster(&lab);
    lab.set_link_up(1, false);
    await_without_beta(&agents, SUSPICION + SILENCE_GRACE);
    eventually("the partitioned host serves itself", SUSPICION, || {
        expect_balance(&agents[1], &["beta"])
    });
    lab.set_link_up(1, true);
    await_whole(&agents, Duration::from_secs(45));
    for agent in &agents {
        assert_eq!(metric(agent, "sidecar_host_dead"), Ok(0.0));
    }
}

/// A host that loses power sends neither responses to open requests nor any reply to new connections.
#[test]
fn requests_to_vanished_host_are_retried_on_another() {
    const SLOW: u16 = 9602;
    let lab = Lab::new(&["client", "stays", "vanishes"]);
    let _services = Responder::on_each(&lab, PORT);
    let fast = Responder::start(lab.host(1), (Ipv4Addr::UNSPECIFIED, 8301).into());
    fast.set("/", MockResponse::ok("stays"));
    // This service accepts requests and never responds. Its thread ends when the test drops the receiver.
    let slow = lab.host(2).listen((Ipv4Addr::UNSPECIFIED, 8301).into());
    let (accepted_tx, accepted_rx) = mpsc::channel();
    thread::spawn(move || {
        slow.incoming()
            .try_for_each(|stream| accepted_tx.send(stream))
    });

    let slow = haproxy_target("slow", "http", 8301, SLOW);
    let services = [service("shared", SHARED), slow];
    let _agents = [1, 2].map(|host| AgentBuilder::new(&lab, host).services(&services).start());
    let client = AgentBuilder::new(&lab, 0).start();
    let both = ["stays", "vanishes"];
    eventually("the client reaches both", WAIT_TIMEOUT, || {
        client.expect_instances("slow", &both.map(|host| (host, Status::Alive)))?;
        expect_balance(&client, &both)
    });

    let get = |port| {
        lab.host(0)
            .get_with_timeout((PROXY_IP, port).into(), "/", RETRIED)
    };
    thread::scope(|scope| {
        let open = [(); 4].map(|()| scope.spawn(|| get(SLOW)));
        let accepted = accepted_rx.recv_timeout(WAIT_TIMEOUT);
        let _connection = accepted.expect("a request reaches the slow instance");
        lab.set_link_up(2, false);
        let late = [(); 4].map(|()| scope.spawn(|| get(SHARED)));
        for request in open.into_iter().chain(late) {
            let response = request.join().unwrap().expect("the request is retried");
            assert_eq!(response.body.trim_end(), "stays");
        }
    });
}

#[test]
fn terminated_agent_leaves_at_once() {
    let lab = Lab::new(&NAMES);
    let (_responders, mut agents) = cluster(&lab);
    agents[1].signal(Signal::TERM);
    await_without_beta(&agents, LEAVE);
    assert_eq!(
        agents[1].wait_for_exit(Duration::from_secs(5)).0,
        Exit::Code(0)
    );
    let error = agents[1].api("/health").expect_err("the port is closed");
    assert_eq!(error.kind(), ErrorKind::ConnectionRefused);
    agents[1].restart();
    await_whole(&agents, REJOINED);
}

#[test]
fn second_signal_ends_agent_at_once() {
    let lab = Lab::new(&NAMES);
    let (_responders, [_alpha, mut beta, _gamma]) = cluster(&lab);
    // Without peers, the graceful leave takes its full timeout.
    lab.set_link_up(1, false);
    beta.signal(Signal::TERM);
    // The kernel merges two pending signals into one, so wait until the first is handled.
    eventually("the leave is logged", LEAVE, || {
        contains(&beta.log(), &["second signal"])
    });
    beta.signal(Signal::TERM);
    let (_, after) = beta.wait_for_exit(Duration::from_secs(5));
    assert!(after < Duration::from_secs(1), "{after:?}");
}
