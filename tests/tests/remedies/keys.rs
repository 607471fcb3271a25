//! Mistakes with join lines, secrets and the state directory.

use std::path::Path;

use blackbox::{AgentBuilder, Lab, eventually};

use super::{Shell, WAIT_TIMEOUT, without_capabilities};

const UNWRITABLE: &str = "cannot write to SIDECAR_STATE_DIR";

/// An agent to which the modes of files apply, as to a user other than root.
fn unprivileged(lab: &Lab) -> AgentBuilder<'_> {
    without_capabilities(lab, "-dac_override,-dac_read_search")
}

fn expect_file(path: &Path) {
    eventually("the file is saved", WAIT_TIMEOUT, || {
        path.metadata().map(drop).map_err(|error| error.to_string())
    });
}

#[test]
fn state_directory_cannot_be_created() {
    let lab = Lab::new(&["a"]);
    let shell = Shell::new(&lab, 0);
    let parent = lab.dir().join("locked");
    shell.run(&format!("mkdir -m 555 {}", parent.display()));
    let state = parent.join("my state");
    let builder = unprivileged(&lab).env("SIDECAR_STATE_DIR", &state.display().to_string());
    let _agent = builder.start();
    shell.corrects("doctor", UNWRITABLE);
    expect_file(&state.join("members.json"));
}

#[test]
fn state_directory_of_a_private_cluster_is_not_writable() {
    let lab = Lab::new(&["a"]);
    let state = lab.dir().join("state-a");
    let shell = Shell::new(&lab, 0).with("SIDECAR_STATE_DIR", &state.display().to_string());
    let line = shell.run(&format!(
        "SIDECAR_ADVERTISE_IP={} sidecar join-token",
        lab.host(0).ip
    ));
    shell.run(r#"rm "$SIDECAR_STATE_DIR"/* && chmod 555 "$SIDECAR_STATE_DIR""#);
    let token = line.trim().trim_start_matches("SIDECAR_JOIN=");
    let builder = unprivileged(&lab).env_remove("SIDECAR_CLUSTER_NAME");
    let agent = builder.env("SIDECAR_JOIN", token).start();
    shell.corrects("doctor", UNWRITABLE);
    expect_file(&state.join("gossip-keys.json"));
    shell.run("sidecar join-token --rotate");
    assert_eq!(agent.count_log_lines(&format!("resolved: {UNWRITABLE}")), 1);
}

#[test]
fn state_directory_is_removed_while_the_agent_runs() {
    let lab = Lab::new(&["a", "b"]);
    let shell = Shell::new(&lab, 0);
    let _agent = AgentBuilder::new(&lab, 0).start();
    let members = lab.dir().join("state-a/members.json");
    expect_file(&members);
    shell.run(&format!(
        "cd {} && mv state-a elsewhere",
        lab.dir().display()
    ));
    // The first peer is saved at once.
    let _peer = AgentBuilder::new(&lab, 1).start();
    shell.corrects("doctor", UNWRITABLE);
    expect_file(&members);
}

#[test]
fn key_file_becomes_invalid_or_unreadable() {
    let lab = Lab::new(&["a"]);
    let shell = Shell::new(&lab, 0);
    let file = lab.dir().join("keys").display().to_string();
    shell.run(&format!("umask 077; sidecar keygen > {file}"));
    let _agent = unprivileged(&lab)
        .env("SIDECAR_GOSSIP_KEY_FILE", &file)
        .start();
    shell.run(&format!("echo 'rotated in May' >> {file}"));
    shell.corrects("doctor", "line 2 is not a key");
    shell.run(&format!("chmod 000 {file}"));
    shell.corrects("doctor", "cannot read gossip key file");
}
