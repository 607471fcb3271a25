//! Mistakes in joining a cluster.

use blackbox::{Agent, AgentBuilder, Lab, eventually};

use super::{Shell, WAIT_TIMEOUT};

fn await_cluster(agent: &Agent) {
    eventually("the hosts meet", WAIT_TIMEOUT, || {
        agent.expect_members(&["one", "two"])
    });
}

/// Returns the value of a join line that a host makes before its agent starts.
fn new_line(lab: &Lab, host: usize) -> String {
    let state = lab.dir().join(format!("state-{}", lab.host(host).name));
    let shell = Shell::new(lab, host)
        .with("SIDECAR_STATE_DIR", &state.display().to_string())
        .with("SIDECAR_ADVERTISE_IP", &lab.host(host).ip.to_string());
    value(&shell.run("sidecar join-token"))
}

fn value(line: &str) -> String {
    line.trim().trim_start_matches("SIDECAR_JOIN=").to_owned()
}

fn start_with_line(lab: &Lab, host: usize, line: &str) -> Agent {
    let builder = AgentBuilder::new(lab, host).env_remove("SIDECAR_SEEDS");
    let builder = builder.env_remove("SIDECAR_CLUSTER_NAME");
    let builder = builder.env_remove("SIDECAR_ADVERTISE_IP");
    builder.env("SIDECAR_JOIN", line).start()
}

/// Runs the remedy of the second host on the first one, and restarts the second agent with the
/// printed line.
fn joins_by_printed_line(lab: &Lab, agent: &mut Agent, problem: &str) {
    let (there, here) = (Shell::new(lab, 0), Shell::new(lab, 1));
    let command = here.remedy("doctor", problem);
    assert_eq!(here.output("sidecar doctor").status.code(), Some(1));
    assert_eq!(agent.count_log_lines("SIDECAR_SEEDS"), 0, "{}", agent.log());
    here.restart_with(agent, there.run(&command).trim());
    await_cluster(agent);
    for shell in [there, here] {
        shell.expect_gone("doctor", problem);
        shell.run("sidecar doctor");
    }
}

#[test]
fn join_line_made_on_each_host() {
    let lab = Lab::new(&["one", "two"]);
    let [_one, mut two] = [0, 1].map(|host| start_with_line(&lab, host, &new_line(&lab, host)));
    joins_by_printed_line(&lab, &mut two, "this host is alone");
}

#[test]
fn old_join_line_that_names_this_host() {
    let lab = Lab::new(&["one", "two"]);
    let first = new_line(&lab, 0);
    let agents = [0, 1].map(|host| start_with_line(&lab, host, &first));
    await_cluster(&agents[0]);
    let old = value(&Shell::new(&lab, 0).run("sidecar join-token"));
    drop(agents);
    // The cluster is made anew.
    for name in ["one", "two"] {
        std::fs::remove_dir_all(lab.dir().join(format!("state-{name}"))).expect("it exists");
    }
    let _one = start_with_line(&lab, 0, &new_line(&lab, 0));
    let mut two = start_with_line(&lab, 1, &old);
    joins_by_printed_line(&lab, &mut two, "cannot join seed");
    assert_ne!(
        two.count_log_lines("run this on 10.88.0.1"),
        0,
        "{}",
        two.log()
    );
}

#[test]
fn seed_with_the_port_of_the_api() {
    let lab = Lab::new(&["one", "two"]);
    let _one = AgentBuilder::new(&lab, 0).first_host().start();
    let builder = AgentBuilder::new(&lab, 1).env("SIDECAR_SEEDS", "10.88.0.1:7777");
    let mut two = builder.start();
    Shell::new(&lab, 1).corrects_setting(&mut two, "cannot join seed");
    await_cluster(&two);
}

#[test]
fn seed_without_an_agent() {
    let lab = Lab::new(&["one", "two"]);
    let builder = AgentBuilder::new(&lab, 1).env("SIDECAR_SEEDS", "10.88.0.1");
    let two = builder.start();
    let shell = Shell::new(&lab, 1);
    let advice = shell.advice("doctor", "Connection refused");
    assert!(advice.starts_with("start its agent"), "{advice}");
    let _one = AgentBuilder::new(&lab, 0).first_host().start();
    await_cluster(&two);
    shell.expect_gone("doctor", "cannot join seed");
}

#[test]
fn advertised_address_of_no_interface() {
    let lab = Lab::new(&["one", "two"]);
    let _one = AgentBuilder::new(&lab, 0).first_host().start();
    let builder = AgentBuilder::new(&lab, 1).env("SIDECAR_ADVERTISE_IP", "10.88.0.99");
    let mut two = builder.start();
    let shell = Shell::new(&lab, 1);
    shell.corrects_setting(&mut two, "other hosts cannot connect");
    shell.retry("sidecar doctor | grep 'other hosts reach this one at 10.88.0.2'");
}
