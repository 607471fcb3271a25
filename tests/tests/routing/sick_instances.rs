//! Instances that pass their health check and still misbehave, behind the built-in proxy.

use std::{
    net::{Ipv4Addr, SocketAddr},
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, DockerDaemon, FailureMode, Host, Lab, Process, Route, Status, eventually,
    throughout,
};

use crate::{
    fixtures::{
        agent::{cli, cli_ok},
        check::*,
        plane::*,
    },
    keys::join_token::join_token,
};

const BACKEND: &str = env!("CARGO_BIN_EXE_lab-backend");
const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
/// The client is on the first host, whose instance is the one that gets sick.
const HOSTS: [&str; 2] = ["near", "far"];
/// Calls from which a share is computed, and the pause between them.
const BATCH: usize = 40;
const PAUSE: Duration = Duration::from_millis(20);
/// A period in which the proxy would have begun to avoid a failing instance several times over.
const LONG_ENOUGH: Duration = Duration::from_secs(5);
/// Part of each report of an avoided instance.
const AVOIDED: &str = "fails more calls than";

/// Two hosts, each with an instance of `web` that answers with the host's name.
struct WebCluster {
    agents: [Agent; 2],
    _servers: [Process; 2],
    lab: Lab,
}

impl WebCluster {
    fn start(locality: &str, settings: &[(&str, &str)]) -> Self {
        let lab = Lab::new(&HOSTS);
        let listen = any(PORT).to_string();
        let servers = [0, 1].map(|host| lab.spawn(host, "web", &[BACKEND, &listen, HOSTS[host]]));
        let service = with(
            target("web", "http", PORT, SERVICE_PORT),
            "Locality",
            locality,
        );
        let services = [checked(service, &format!("http://127.0.0.1:{PORT}/health"))];
        let agents = [0, 1].map(|host| {
            let agent = AgentBuilder::new(&lab, host).services(&services);
            let settings = settings.iter();
            settings
                .fold(agent, |agent, (name, value)| agent.env(name, value))
                .start()
        });
        let cluster = Self {
            agents,
            _servers: servers,
            lab,
        };
        wait("both instances are alive", || cluster.are_both_alive());
        cluster
    }

    fn are_both_alive(&self) -> Check {
        let alive = [("far", Status::Alive), ("near", Status::Alive)];
        self.agents[0].expect_instances("web", &alive)
    }

    fn client(&self) -> &Host {
        self.lab.host(0)
    }
}

/// Sets or clears the failure mode of this host's instance.
fn set_failure_mode(host: &Host, failure_mode: Option<FailureMode>) {
    let server = SocketAddr::from((Ipv4Addr::LOCALHOST, PORT));
    host.set_failure_mode(server, failure_mode).unwrap();
}

/// Sends a batch of calls without waiting for their responses, as independent clients do. Returns how many of them an instance
/// has answered successfully.
fn answered_by(client: &Host, instance: &str) -> usize {
    thread::scope(|scope| {
        let calls = Vec::from_iter((0..BATCH).map(|_| {
            thread::sleep(PAUSE);
            scope.spawn(|| client.route(SERVICE_PORT))
        }));
        let routes = calls.into_iter().map(|call| call.join().unwrap());
        routes
            .filter(|route| matches!(route, Route::Answer(name) if name == instance))
            .count()
    })
}

/// Waits until an instance answers nine tenths of a batch. An avoided instance still gets a trial now and then.
fn wait_mostly_answered_by(client: &Host, instance: &str) {
    wait(&format!("{instance} answers nearly all calls"), || {
        let count = answered_by(client, instance);
        ensure(count >= BATCH * 9 / 10, format_args!("{count} of {BATCH}"))
    });
}

fn clients_leave_a_near_instance_and_return(failure_mode: FailureMode) {
    let cluster = WebCluster::start("host", &[]);
    let client = cluster.client();
    wait("all calls stay on the host", || {
        equals(answered_by(client, "near"), BATCH)
    });
    set_failure_mode(client, Some(failure_mode));
    wait_mostly_answered_by(client, "far");
    cluster.are_both_alive().unwrap();
    set_failure_mode(client, None);
    wait("all calls return", || {
        equals(answered_by(client, "near"), BATCH)
    });
}

#[test]
fn clients_leave_a_near_instance_that_fails_and_return() {
    clients_leave_a_near_instance_and_return(FailureMode::Fails);
}

#[test]
fn clients_leave_a_near_instance_that_hangs_and_return() {
    clients_leave_a_near_instance_and_return(FailureMode::Hangs);
}

#[test]
fn clients_stay_with_a_failing_loopback_instance() {
    const IMAGE: &str = "lab/backend:1";
    let lab = Lab::new(&HOSTS);
    let client = lab.host(0);
    let token = join_token(&lab, client, "").token();
    let daemons = [0, 1].map(|host| DockerDaemon::launch(&lab, lab.host(host), &[]));
    let _agents = [0, 1].map(|host| {
        let daemon = &daemons[host];
        daemon.wait();
        daemon.import_backend(&lab, Path::new(BACKEND), IMAGE);
        daemon.cli(&format!(
            "run -d --name web -p 127.0.0.1:{PORT}:80 -l ServiceName=web -l ServicePort_80={SERVICE_PORT} \
             -l HealthCheck=Tcp {IMAGE} /lab-backend 0.0.0.0:80 {}",
            HOSTS[host]
        ));
        let agent = daemon.agent(&lab, host).env_remove("SIDECAR_CLUSTER_NAME");
        agent.env_remove("SIDECAR_SEEDS").env("SIDECAR_JOIN", &token).start()
    });
    cli_ok(client, "wait web --count 2 --timeout 60s");
    wait("all calls stay on the host", || {
        equals(answered_by(client, "near"), BATCH)
    });

    set_failure_mode(client, Some(FailureMode::Fails));
    throughout("the client gets the instance's errors", LONG_ENOUGH, || {
        let response = client.get(proxied(SERVICE_PORT), "/").map_err(describe)?;
        equals(response.status, 500)
    });
    // The other instance was within reach all the time.
    daemons[0].docker(&["kill", "web"]);
    wait_served(client, SERVICE_PORT, "far");
}

#[test]
fn failing_instance_keeps_its_share_without_avoidance() {
    let cluster = WebCluster::start("any", &[("SIDECAR_PROXY_AVOID_FAILING", "false")]);
    let client = cluster.client();
    wait("both instances serve", || {
        balances(client, SERVICE_PORT, &HOSTS)
    });
    set_failure_mode(client, Some(FailureMode::Fails));
    let (mut calls, mut answered) = (0, 0);
    throughout("the client calls", LONG_ENOUGH, || {
        answered += answered_by(client, "far");
        calls += BATCH;
        Ok(())
    });
    // The proxy also prefers the instance with less load, so shares vary while the machine is busy.
    let percent = 100 * answered / calls;
    assert!((30..=70).contains(&percent), "{answered} of {calls}");
}

/// `status` on every host, `explain` and the log report it, although its service has less than 5%
/// errors.
#[test]
fn avoided_instance_is_reported_until_it_recovers() {
    let cluster = WebCluster::start("any", &[]);
    let (client, other) = (cluster.client(), cluster.lab.host(1));
    wait("both instances serve", || {
        balances(client, SERVICE_PORT, &HOSTS)
    });
    let (calls, failures) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let count = |counter: &AtomicUsize| counter.load(Ordering::Relaxed);
    let call = || {
        let has_failed = !matches!(client.route(SERVICE_PORT), Route::Answer(_));
        failures.fetch_add(has_failed.into(), Ordering::Relaxed);
        calls.fetch_add(1, Ordering::Relaxed);
    };
    set_failure_mode(client, Some(FailureMode::Fails));
    while_probing(PAUSE, call, || {
        wait("less than 4% of all calls have failed", || {
            let (failures, calls) = (count(&failures), count(&calls));
            ensure(failures > 0 && 25 * failures < calls, (failures, calls))
        });
        for (host, command) in [
            (client, "status"),
            (other, "status"),
            (client, "explain web"),
        ] {
            wait(&format!("`{command}` on {} reports it", host.name), || {
                contains(cli(host, command).1, AVOIDED)
            });
        }
        wait("the log reports it", || {
            contains(cluster.agents[0].log(), AVOIDED)
        });

        set_failure_mode(client, None);
        for host in [client, other] {
            // Failed calls are remembered for a minute.
            eventually("`status` is quiet", 2 * WAIT_TIMEOUT, || {
                contains(cli(host, "status").1, "no problems found")
            });
        }
    });
}
