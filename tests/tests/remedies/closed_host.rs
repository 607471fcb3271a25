//! A host without a key or seeds, which another host names as its seed.

use blackbox::{Agent, AgentBuilder, Lab, Release, WAIT_TIMEOUT};
use rustix::process::Signal;

use super::Shell;
use crate::{
    fixtures::cluster::{assert_contains, run},
    keys::invitations::{await_members, await_problem, invite, operate},
};

const NAMES: [&str; 2] = ["first", "second"];
const REFUSED: &str = "tries to join, and is refused";

fn without_seeds(lab: &Lab) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, 0).env_remove("SIDECAR_SEEDS")
}

/// Starts both agents, and waits until each names both fixes.
fn refused(lab: &Lab) -> [Agent; 2] {
    let agents = [without_seeds(lab), AgentBuilder::new(lab, 1)].map(AgentBuilder::start);
    for (agent, name) in agents.iter().zip(NAMES) {
        await_problem(
            agent,
            &["neither a key nor seeds", "SIDECAR_SEEDS", "sidecar invite"],
        );
        agent.expect_members(&[name]).unwrap();
    }
    assert_eq!(agents[0].count_log_lines(REFUSED), 1);
    assert_status(lab, "; closed");
    agents
}

#[track_caller]
fn assert_status(lab: &Lab, network: &str) {
    assert_contains(&run(lab.host(0), "status").stdout, &[network]);
}

fn restart(agent: &mut Agent) {
    agent.signal(Signal::USR1);
    agent.wait_for_exit(WAIT_TIMEOUT);
    agent.restart();
}

#[test]
fn seeds_open_the_host() {
    let lab = Lab::new(&NAMES);
    let mut agents = refused(&lab);
    let shell = Shell::new(&lab, 0);
    let setting = format!("SIDECAR_SEEDS={}", lab.host(1).ip);
    assert_contains(&shell.advice("doctor", REFUSED), &[&setting]);
    shell.restart_with(&mut agents[0], &setting);
    await_members(&agents, &NAMES);
    assert_status(&lab, "; open");
}

#[test]
fn invitation_admits_the_refused_host() {
    let lab = Lab::new(&NAMES);
    let agents = refused(&lab);
    let line = invite(&lab, 0, "");
    operate(&lab, 1, &format!("join {line}")).assert_prints(0, &[]);
    await_members(&agents, &NAMES);
    assert_status(&lab, "; closed");
}

#[test]
fn first_host_of_a_plain_text_cluster_stays_open_until_it_has_had_a_key() {
    let lab = Lab::new(&NAMES);
    let first = without_seeds(&lab).program(&Release::of("0.9.0").program());
    let mut agents = [first, AgentBuilder::new(&lab, 1)].map(AgentBuilder::start);
    await_members(&agents, &NAMES);
    agents[0].signal(Signal::USR1);
    agents[0].wait_for_exit(WAIT_TIMEOUT);
    agents[0].replace_program(&blackbox::sidecar());
    agents[0].restart();
    await_members(&agents, &NAMES);
    assert_status(&lab, "; open");

    for key in ["AAAAAAAAAAAAAAAAAAAAAA==", ""] {
        agents[0].set_env("SIDECAR_GOSSIP_KEY", key);
        restart(&mut agents[0]);
        assert_status(&lab, "; closed");
    }
    await_problem(&agents[0], &[REFUSED]);
    agents[0].expect_members(&["first"]).unwrap();
}
