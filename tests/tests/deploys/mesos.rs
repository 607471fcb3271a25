//! Mesos: its executor for Sidecar with this agent, and the labels of the examples with the values that Mesos
//! generates.

use std::{fs, thread, time::Duration};

use blackbox::{
    AgentBuilder, DockerDaemon, Exit, Judgement, Lab, LegacyExecutor, Route, Status, eventually,
    project_root, throughout,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::check::{WAIT_TIMEOUT, ensure, serves};

const SERVICE_PORT: u16 = 9530;
/// Polling interval of the executor, which is 30 s in production.
const POLL: Duration = Duration::from_millis(100);

/// A file in `examples/schedulers`.
fn example(name: &str) -> Value {
    let file = fs::read(project_root().join("examples/schedulers").join(name));
    serde_json::from_slice(&file.expect(name)).expect(name)
}

/// Starts a container as Mesos does for a task: its parameters are options of `docker run`, and the host port is an
/// offered one.
fn launch(daemon: &DockerDaemon, parameters: &Value, ports: &Value, offered: u16) -> String {
    let mut options = format!("--publish={offered}:{}/tcp", ports[0]["containerPort"]);
    for parameter in parameters.as_array().expect("a list") {
        let [key, value] = ["key", "value"].map(|field| parameter[field].as_str().expect(field));
        options += &format!(" '--{key}={value}'");
    }
    daemon.run(&format!("mesos-{offered}"), &options)
}

/// Checks that the executor keeps its task for a while, with only these results.
fn keeps_task(executor: &mut LegacyExecutor, expected: &[Judgement]) {
    throughout("the task stays", Duration::from_secs(2), || {
        thread::sleep(POLL);
        let judgement = executor.judge();
        ensure(expected.contains(&judgement), format!("{judgement:?}"))
    });
}

#[test]
fn executor_keeps_kills_and_drains_tasks() {
    let lab = Lab::new(&["worker-1", "worker-2"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "task\n");
    // Mesos passes all workers to an agent that is a task itself.
    let [mut worker, other] = [daemon.agent(&lab, 0), AgentBuilder::new(&lab, 1)]
        .map(|agent| agent.env("SIDECAR_SEEDS", "10.88.0.1,10.88.0.2").start());

    let docker = &example("singularity.json")["deploy"]["containerInfo"]["docker"];
    let parameters = &docker["dockerParameters"];
    let first = launch(&daemon, parameters, &docker["portMappings"], 31_000);
    let mut executor = LegacyExecutor::new(lab.host(0), &first);
    eventually("the other host reaches the task", WAIT_TIMEOUT, || {
        serves(&other.host, SERVICE_PORT, "task")
    });
    keeps_task(&mut executor, &[Judgement::Healthy]);
    worker.signal(Signal::USR1);
    assert_eq!(worker.wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    assert_eq!(executor.judge(), Judgement::Unreachable);
    worker.restart();
    keeps_task(&mut executor, &[Judgement::Healthy, Judgement::NotFound]);

    let container = &example("marathon.json")["container"];
    let parameters = &container["docker"]["parameters"];
    let second = launch(&daemon, parameters, &container["portMappings"], 31_001);
    let both = |first| {
        other.expect_instances(
            "awesome-svc",
            &[("worker-1", first), ("worker-1", Status::Alive)],
        )
    };
    eventually("there are two tasks", WAIT_TIMEOUT, || both(Status::Alive));
    daemon.cli(&format!("exec {first} /bin/busybox rm /www/index.html"));
    eventually("the first one fails", WAIT_TIMEOUT, || {
        both(Status::Unhealthy)
    });
    for failures in 1..=3 {
        assert_eq!(executor.judge(), Judgement::Tolerated(failures));
    }
    assert_eq!(executor.judge(), Judgement::Kill);
    daemon.docker(&["stop", "-t", "1", &first]);

    // Mesos stops the second one. It can finish its requests.
    let mut executor = LegacyExecutor::new(lab.host(0), &second);
    assert_eq!(executor.judge(), Judgement::Healthy);
    executor.drain().expect("the first request is accepted");
    eventually("the other host closes the port", WAIT_TIMEOUT, || {
        other.host.expect_route(SERVICE_PORT, &Route::Closed)
    });
    assert_eq!(executor.judge(), Judgement::Healthy);
    assert_eq!(daemon.containers(false), [second]);
}
