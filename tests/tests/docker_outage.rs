//! A restarted, frozen or stopped engine: running containers keep their routes.

use std::time::{Duration, Instant};

use blackbox::{
    Agent, AgentBuilder, Engine, IMAGE, Lab, Relay, Route, Status, eventually, throughout,
};
use rustix::process::Signal;
use serde_json::Value;

const SERVICE_PORT: u16 = 9500;
/// Timeout for a container and its engine to start.
const STARTED: Duration = Duration::from_secs(30);
/// Timeout for a frozen engine to be noticed. The agent pings after 5 s of silence and waits for 5 s.
const HANGING: Duration = Duration::from_secs(15);
/// Default downtime of the engine; `OUTAGE_SECONDS` overrides it.
const OUTAGE_SECONDS: u64 = 4;
/// Timeout for a reconnect. Attempts are at most 5 s apart.
const BACK: Duration = Duration::from_secs(15);
/// Interval of the requests that check for unchanged routes.
const PACE: Duration = Duration::from_millis(250);

fn outage_seconds() -> u64 {
    let seconds = std::env::var("OUTAGE_SECONDS").ok();
    seconds.map_or(OUTAGE_SECONDS, |it| {
        it.parse().expect("OUTAGE_SECONDS is a number")
    })
}

fn agents(lab: &Lab, engine: &Engine, hold: &str) -> [Agent; 2] {
    let dock = AgentBuilder::new(lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &engine.url())
        .env("SIDECAR_DOCKER_HOLD", hold);
    [dock.start(), AgentBuilder::new(lab, 1).start()]
}

fn serve(engine: &Engine, options: &[&str]) {
    let usual = ["run", "-d", "-P", "--name", "web", "-l", "ServiceName=web"];
    let labels = [
        "-l",
        "ServicePort_80=9500",
        "-l",
        "HealthCheck=AlwaysSuccessful",
    ];
    engine.docker(&[&usual, &labels[..], options, &[IMAGE]].concat());
}

fn served(agents: &[Agent]) -> Result<(), String> {
    let page = Route::Answer("container".to_owned());
    agents
        .iter()
        .try_for_each(|agent| agent.host.expect_route(SERVICE_PORT, &page))
}

/// Checks for this many seconds that the service responds. Returns the number of requests.
///
/// The interval avoids reuse of a client port: the container keeps its end of a closed connection for a minute, and NAT
/// may then reset a new connection from the same port.
fn goes_on_serving(what: &str, seconds: u64, agents: &[Agent]) -> u32 {
    let mut asked: Option<Instant> = None;
    let mut times = 0;
    throughout(what, Duration::from_secs(seconds), || {
        if asked.is_some_and(|at| at.elapsed() < PACE) {
            return Ok(());
        }
        asked = Some(Instant::now());
        times += 1;
        served(agents)
    });
    times
}

fn closed(agents: &[Agent]) -> Result<(), String> {
    agents
        .iter()
        .try_for_each(|agent| agent.host.expect_route(SERVICE_PORT, &Route::Closed))
}

/// Checks the state of the Docker source in the agent's API and metrics.
fn expect_source(agent: &Agent, state: &str) -> Result<Value, String> {
    let answer = agent
        .api("/api/v2/local")
        .map_err(|error| error.to_string())?;
    let local: Value = serde_json::from_str(&answer.body).map_err(|error| error.to_string())?;
    let docker = local["sources"]["docker"].clone();
    let up = agent.metrics("sidecar_source_up")?;
    let up = up.get("sidecar_source_up{source=\"docker\"}").copied();
    let wanted = f64::from(u8::from(state == "following"));
    if docker["state"] == state && up == Some(wanted) {
        return Ok(docker);
    }
    Err(format!("{docker}, up {up:?}"))
}

#[test]
fn engine_restart_with_live_restore_and_a_frozen_engine_keep_services() {
    let lab = Lab::new(&["dock", "consumer"]);
    let engine = Engine::start_with(&lab, lab.host(0), "container\n", &["--live-restore"]);
    let agents = agents(&lab, &engine, "1h");
    serve(&engine, &[]);
    eventually("the container serves both hosts", STARTED, || {
        served(&agents)?;
        expect_source(&agents[0], "following")
    });

    engine.stop();
    eventually("the agent says that the engine is away", BACK, || {
        expect_source(&agents[0], "unreachable")
    });
    let seconds = outage_seconds();
    let asked = goes_on_serving("its container goes on serving", seconds, &agents);
    println!("engine away for {seconds} s: both hosts were answered {asked} times");
    let docker = expect_source(&agents[0], "unreachable").expect("it is away");
    assert_eq!(docker["instances"], 1, "{docker}");
    assert!(docker["held_until"].is_string(), "{docker}");
    assert!(
        docker["trouble"]
            .as_str()
            .is_some_and(|it| it.contains("connect")),
        "{docker}"
    );
    engine.start_again();
    let back = Instant::now();
    eventually("the agent sees it again", BACK, || {
        expect_source(&agents[0], "following")
    });
    println!("seen again {:?} after it answered", back.elapsed());
    served(&agents).expect("the container was never gone");

    engine.signal(Signal::STOP);
    eventually("the agent says that the engine hangs", HANGING, || {
        expect_source(&agents[0], "unreachable")
    });
    let docker = expect_source(&agents[0], "unreachable").expect("it hangs");
    assert!(
        docker["trouble"]
            .as_str()
            .is_some_and(|it| it.contains("no answer")),
        "{docker}"
    );
    goes_on_serving("its container goes on serving", 3, &agents);
    engine.signal(Signal::CONT);
    eventually("the agent sees it again", BACK, || {
        expect_source(&agents[0], "following")
    });
    served(&agents).expect("the container was never gone");

    // Events still work after all of this.
    engine.docker(&["stop", "-t", "0", "web"]);
    eventually("a stop is noticed", Duration::from_secs(5), || {
        closed(&agents)
    });
}

#[test]
fn an_event_stream_cut_in_the_middle_of_a_message_is_resumed_and_nothing_is_missed() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), "container\n");
    let host = lab.host(0);
    let socket = engine.url().replace("unix://", "");
    let relay = Relay::start(host, (host.ip, 2375).into(), &socket);
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &format!("tcp://{}:2375", host.ip))
        .start();
    let run = |name: &str| {
        let label = format!("ServiceName={name}");
        let labels = ["-l", label.as_str(), "-l", "HealthCheck=AlwaysSuccessful"];
        let usual = ["run", "-d", "-P", "--name", name];
        engine.docker(&[&usual, &labels[..], &[IMAGE]].concat());
    };
    let alive = |name: &str| agent.expect_instances(name, &[("dock", Status::Alive)]);
    run("web");
    eventually("it is found", STARTED, || alive("web"));
    // The connection is cut in the first event of a start, and the following events occur before the agent reconnects.
    for (number, name) in ["one", "two", "three"].into_iter().enumerate() {
        relay.cut_next_event();
        run(name);
        eventually("it is found all the same", STARTED, || {
            alive("web").expect("nobody else is affected");
            alive(name)
        });
        assert_eq!(relay.cuts(), number + 1);
    }
    relay.cut_next_event();
    engine.docker(&["rm", "-f", "one", "two"]);
    eventually("ends are not missed either", STARTED, || {
        alive("web").expect("nobody else is affected");
        alive("three").expect("nobody else is affected");
        let gone = |name| agent.expect_instances(name, &[("dock", Status::Tombstone)]);
        gone("one").and_then(|()| gone("two"))
    });
    assert_eq!(relay.cuts(), 4);
}

#[test]
fn engine_restart_that_ends_its_containers() {
    let lab = Lab::new(&["dock", "consumer"]);
    let engine = Engine::start(&lab, lab.host(0), "container\n");
    let agents = agents(&lab, &engine, "1h");
    serve(&engine, &["--restart", "always"]);
    eventually("the container serves both hosts", STARTED, || {
        served(&agents)
    });
    engine.stop();
    eventually("its end was told before the engine's", BACK, || {
        closed(&agents)
    });
    engine.start_again();
    eventually("the container is back with the engine", STARTED, || {
        served(&agents)?;
        expect_source(&agents[0], "following")
    });
}

#[test]
fn an_engine_that_is_gone_for_longer_than_the_hold_takes_its_services_along() {
    let lab = Lab::new(&["dock", "consumer"]);
    let engine = Engine::start_with(&lab, lab.host(0), "container\n", &["--live-restore"]);
    let agents = agents(&lab, &engine, "20s");
    serve(&engine, &[]);
    eventually("the container serves both hosts", STARTED, || {
        served(&agents)
    });
    engine.stop();
    goes_on_serving("as long as set", 15, &agents);
    eventually("it counts as gone", Duration::from_secs(20), || {
        closed(&agents)
    });
    let docker = expect_source(&agents[0], "unreachable").expect("it is away");
    assert_eq!(docker["instances"], 0, "{docker}");
    engine.start_again();
    eventually("it is back with the engine", STARTED, || served(&agents));
}

#[test]
fn hold_expires_for_an_agent_that_restarts_during_the_outage() {
    let lab = Lab::new(&["dock", "consumer"]);
    let engine = Engine::start_with(&lab, lab.host(0), "container\n", &["--live-restore"]);
    let mut agents = agents(&lab, &engine, "1h");
    serve(&engine, &[]);
    eventually("the container is served", STARTED, || served(&agents));
    engine.stop();
    agents[0].set("SIDECAR_DOCKER_HOLD", "8s");
    agents[0].restart();
    goes_on_serving("the instance is held", 2, &agents);
    eventually("the hold expires", BACK, || closed(&agents));
    engine.start_again();
    eventually("the instance returns", BACK, || served(&agents));
}
