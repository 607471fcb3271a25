//! Operations on an agent that all topics share: its documents, its static file, its end, and the commands of its host.
//!
//! `cluster_fixtures`, `plane_fixtures` and `source_fixtures` add those of one group of topics.

use std::{process::Output, time::Duration};

use blackbox::{Agent, Exit, Host, Lab, sidecar};
use rustix::process::Signal;
use serde_json::Value;

use crate::check::{Check, SETTLED, ensure};

/// A document of the agent's API, whatever the status of the response.
pub(crate) fn document(agent: &Agent, path: &str) -> Check<Value> {
    let body = agent.api(path).map_err(|error| error.to_string())?.body;
    serde_json::from_str(&body).map_err(|_| body)
}

/// A document below `/api/v2`, which must have the status 200.
pub(crate) fn v2_document(agent: &Agent, path: &str) -> Check<Value> {
    let response = agent.api(&format!("/api/v2/{path}"));
    let response = response.map_err(|error| error.to_string())?;
    ensure(response.status == 200, &response)?;
    serde_json::from_str(&response.body).map_err(|error| error.to_string())
}

/// Replaces the static file of a host. Its agent notices that within a second.
pub(crate) fn write_services(lab: &Lab, host: &Host, services: &[Value]) {
    let name = format!("static-{}.json", host.name);
    lab.write(&name, &Value::from(services).to_string());
}

/// Ends an agent by a signal and checks its exit status.
pub(crate) fn stop(agent: &mut Agent, signal: Signal) {
    agent.signal(signal);
    let expected = match signal {
        Signal::KILL => Exit::Signal(signal.as_raw()),
        _ => Exit::Code(0),
    };
    assert_eq!(agent.ends(SETTLED).0, expected);
}

/// Ends an agent as for a restart: its instances stay announced. Unlike [`stop`], it requires a prompt exit.
pub(crate) fn stop_for_restart(agent: &mut Agent) {
    agent.signal(Signal::USR1);
    assert_eq!(agent.ends(Duration::from_secs(8)).0, Exit::Code(0));
}

fn run_sidecar(host: &Host, arguments: &[&str]) -> Output {
    let program = sidecar().display().to_string();
    host.run(&[&[program.as_str()], arguments].concat())
}

/// Standard output of a `sidecar` command on a host, with any exit code.
pub(crate) fn output_of(host: &Host, arguments: &[&str]) -> String {
    String::from_utf8_lossy(&run_sidecar(host, arguments).stdout).into_owned()
}

/// Runs `sidecar` with arguments that are separated by blanks. Returns whether it succeeded, and both of its outputs.
pub(crate) fn cli(host: &Host, arguments: &str) -> (bool, String) {
    let output = run_sidecar(host, &Vec::from_iter(arguments.split_whitespace()));
    let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    (output.status.success(), printed)
}

/// Like [`cli`], for a command that must not fail.
pub(crate) fn succeeds(host: &Host, arguments: &str) -> String {
    let (is_success, output) = cli(host, arguments);
    assert!(is_success, "{arguments}: {output}");
    output
}
