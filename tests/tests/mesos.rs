//! Mesos: its executor for Sidecar with this agent, and the labels of the examples with the values that Mesos
//! generates.

use std::{thread, time::Duration};

use blackbox::{
    AgentBuilder, Engine, Exit, IMAGE, Judgement, Lab, LegacyExecutor, Route, Status, eventually,
    throughout,
};
use rustix::process::Signal;
use serde_json::Value;

const SERVICE: &str = "awesome-svc";
const SERVICE_PORT: u16 = 9530;
/// Timeout from a container's start, or a change of its health, until all hosts have it.
const SETTLED: Duration = Duration::from_secs(20);
/// Polling interval of the executor, which is 30 s in production.
const POLL: Duration = Duration::from_millis(100);

/// A file in `examples/schedulers`.
fn example(name: &str) -> Value {
    let path = format!(
        "{}/../examples/schedulers/{name}",
        env!("CARGO_MANIFEST_DIR")
    );
    let text = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{path}: {error}"));
    serde_json::from_str(&text).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// Starts a container as Mesos does for a task: its parameters are options of `docker run`, and the host port is an
/// offered one.
fn launch(engine: &Engine, parameters: &Value, ports: &Value, offered: u16) -> String {
    let parameters = parameters.as_array().expect("a list of parameters").iter();
    let text = |value: &Value| value.as_str().expect("a text").to_owned();
    let options = parameters.map(|it| format!("--{}={}", text(&it["key"]), text(&it["value"])));
    let publish = format!("--publish={offered}:{}/tcp", ports[0]["containerPort"]);
    let name = format!("--name=mesos-{offered}");
    let mut run = vec!["run".to_owned(), "--detach".to_owned(), name, publish];
    run.extend(options);
    run.push(IMAGE.to_owned());
    let run: Vec<&str> = run.iter().map(String::as_str).collect();
    engine.docker(&run)
}

#[test]
fn an_executor_keeps_what_is_well_kills_what_is_not_and_drains_before_it_kills() {
    let lab = Lab::new(&["worker-1", "worker-2"]);
    let engine = Engine::start(&lab, lab.host(0), "task\n");
    // Mesos passes all workers to an agent that is a task itself.
    let seeds = format!("{},{}", lab.host(0).ip, lab.host(1).ip);
    let agent = |host| AgentBuilder::new(&lab, host).env("SIDECAR_SEEDS", &seeds);
    let docker = agent(0).env("SIDECAR_DISCOVERY", "docker");
    let mut worker = docker.env("DOCKER_URL", &engine.url()).start();
    let other = agent(1).start();
    let reached = Route::Answer("task".to_owned());

    let docker = &example("singularity.json")["deploy"]["containerInfo"]["docker"];
    let first = launch(
        &engine,
        &docker["dockerParameters"],
        &docker["portMappings"],
        31_000,
    );
    let mut executor = LegacyExecutor::new(lab.host(0), &first);
    eventually("the task is reached from the other host", SETTLED, || {
        other.host.expect_route(SERVICE_PORT, &reached)
    });
    let mut keeps = |wanted: &[Judgement]| {
        thread::sleep(POLL);
        let judgement = executor.judge();
        let expected = wanted.contains(&judgement);
        expected
            .then_some(())
            .ok_or_else(|| format!("{judgement:?}"))
    };
    throughout("a task that is well stays", Duration::from_secs(2), || {
        keeps(&[Judgement::Fine])
    });
    worker.signal(Signal::USR1);
    assert_eq!(worker.ends(SETTLED).0, Exit::Code(0));
    assert_eq!(keeps(&[Judgement::Unasked]), Ok(()));
    worker.restart();
    throughout(
        "also while its agent is new",
        Duration::from_secs(2),
        || keeps(&[Judgement::Fine, Judgement::NotFound]),
    );

    let container = &example("marathon.json")["container"];
    let parameters = &container["docker"]["parameters"];
    let second = launch(&engine, parameters, &container["portMappings"], 31_001);
    let both = |first| {
        other.expect_instances(SERVICE, &[("worker-1", first), ("worker-1", Status::Alive)])
    };
    eventually("there are two", SETTLED, || both(Status::Alive));
    let hide = [
        "exec",
        &first,
        "/bin/busybox",
        "mv",
        "/www/index.html",
        "/www/away",
    ];
    engine.docker(&hide);
    eventually("the first is ill", SETTLED, || both(Status::Unhealthy));
    let judgements: Vec<Judgement> = (0..4).map(|_| executor.judge()).collect();
    let forgiven = (1..=3).map(Judgement::Forgiven);
    assert_eq!(
        judgements,
        forgiven.chain([Judgement::Kill]).collect::<Vec<_>>()
    );
    engine.docker(&["stop", "--time=1", &first]);

    // Mesos stops the second one.
    let mut executor = LegacyExecutor::new(lab.host(0), &second);
    assert_eq!(executor.judge(), Judgement::Fine);
    executor.drain().expect("it is taken at the first try");
    eventually("the other host sends nobody there", SETTLED, || {
        other.host.expect_route(SERVICE_PORT, &Route::Closed)
    });
    assert_eq!(executor.judge(), Judgement::Fine, "draining is no illness");
    let running = engine.docker(&["inspect", "--format={{.State.Running}}", &second]);
    assert_eq!(running, "true", "it can finish what it has begun");
    engine.docker(&["stop", "--time=1", &second]);
}
