//! A private cluster by one line: joining, changes of the key, and the way from plain text and back.

use std::{fs, slice};

use blackbox::{
    Agent, AgentBuilder, Exit, Host, Lab, Responder, Timing, eventually, sidecar, under_load,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{get_v2_json, stop_for_restart},
    check::{Check, WAIT_TIMEOUT, equals},
    cluster::{
        PORT, Run, assert_contains, checked_service, contains, go_sidecar, on_all, post, run,
        service,
    },
};

const SERVICE_PORT: u16 = 9700;
const KEYS: [&str; 2] = ["MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA=="];

/// Result of `sidecar join-token`: exit code, standard output and standard error.
#[derive(Debug)]
pub(crate) struct Outcome {
    pub(crate) code: Option<i32>,
    line: String,
    pub(crate) notes: String,
}

impl Outcome {
    /// The token, from the only line of the output.
    #[track_caller]
    pub(crate) fn token(&self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        let token = self.line.strip_prefix("SIDECAR_JOIN=");
        let token = token.and_then(|token| token.strip_suffix('\n'));
        let token = token.unwrap_or_else(|| panic!("{self:?}"));
        assert!(!token.contains(char::is_whitespace), "{token}");
        token.to_owned()
    }

    #[track_caller]
    fn assert_refused(&self, reasons: &[&str]) {
        assert_eq!(self.code, Some(1), "{self:?}");
        assert_contains(&self.notes, reasons);
    }

    /// Asserts that there is no line, but the command that prints it in the agent's container.
    #[track_caller]
    fn assert_refers_to_container(&self, reason: &str, flags: &str) {
        self.assert_refused(&[reason]);
        assert_eq!(self.line, "");
        // The container has an ID if this test runs in one.
        let command = self.notes.split('`').nth(1).unwrap_or_default();
        let ending = format!(" sidecar join-token{flags}");
        let is_exec = command.contains(" exec ") && command.ends_with(&ending);
        assert!(is_exec, "{self:?}");
    }
}

/// Runs `sidecar join-token` on a host as its operator does, with the state directory of its agent.
pub(crate) fn join_token(lab: &Lab, host: &Host, flags: &str) -> Outcome {
    join_token_with(lab, host, "", flags)
}

/// The same with further variables, or behind a program such as `nsenter`.
fn join_token_with(lab: &Lab, host: &Host, prefix: &str, flags: &str) -> Outcome {
    let line = format!(
        "env SIDECAR_STATE_DIR={} SIDECAR_ADVERTISE_IP={} {prefix} {} join-token --addr 127.0.0.1 {flags}",
        lab.dir().join(format!("state-{}", host.name)).display(),
        host.ip,
        sidecar().display()
    );
    let run = Run::of(host.run(&Vec::from_iter(line.split_whitespace())));
    Outcome {
        code: run.code,
        line: run.stdout,
        notes: run.stderr,
    }
}

/// Repeats `sidecar join-token` on the first host until it succeeds, and returns the token.
fn await_token(lab: &Lab, flags: &str) -> String {
    eventually(flags, WAIT_TIMEOUT, || {
        let outcome = join_token(lab, lab.host(0), flags);
        match outcome.code {
            Some(0) => Ok(outcome.token()),
            _ => Err(outcome.notes),
        }
    })
}

/// An agent whose cluster is known only from the token.
pub(crate) fn private<'lab>(lab: &'lab Lab, host: usize, token: &str) -> AgentBuilder<'lab> {
    AgentBuilder::new(lab, host)
        .env_remove("SIDECAR_SEEDS")
        .env_remove("SIDECAR_CLUSTER_NAME")
        .env("SIDECAR_JOIN", token)
}

/// Restarts an agent with a token, or without for an empty one, while its services keep running.
fn restart_with(agent: &mut Agent, token: &str) {
    stop_for_restart(agent);
    agent.set_env("SIDECAR_JOIN", token);
    agent.restart();
}

fn await_members(agents: &[Agent], names: &[&str]) {
    on_all("all are members", agents, |agent| {
        agent.expect_members(names)
    });
}

fn expect_encrypted(agent: &Agent, expected: bool) -> Check {
    equals(&get_v2_json(agent, "overview")?["encrypted"], expected)
}

#[test]
fn one_line_joins_all_hosts_privately_and_stays_secret() {
    let lab = Lab::new(&["one", "two", "three", "plain"]);
    let host = lab.host(0);
    let token = join_token(&lab, host, "").token();
    assert_eq!(join_token(&lab, host, "").token(), token);
    let mut spy = [service("env", 0)];
    spy[0]["Check"] = json!({ "Type": "External", "Args": "sh -c 'env; false'" });
    let agents = [0, 1, 2].map(|host| private(&lab, host, &token).services(&spy).start());
    let plain = AgentBuilder::new(&lab, 3).env("SIDECAR_CLUSTER_NAME", "default");
    let plain = plain.start();
    on_all("all with the line are members", &agents, |agent| {
        agent.expect_members(&["one", "two", "three"])?;
        expect_encrypted(agent, true)?;
        // The API has the environment of the check.
        contains(&get_v2_json(agent, "local")?.to_string(), &["PATH="])
    });
    assert_eq!(plain.expect_members(&["plain"]), Ok(()));
    assert_eq!(
        plain.count_log_lines("sidecar join-token"),
        1,
        "{}",
        plain.log()
    );

    // The host's other programs must not change the keys.
    let guessed = format!("?proof={:032}", 0);
    for query in ["", "?proof=", &guessed, "?proof=../static"] {
        let response = post(&agents[0], &format!("/api/v2/gossip-keys/open{query}"));
        assert_eq!(response.status, 403, "{query}");
    }

    let config = run(host, &format!("SIDECAR_JOIN={token} config"));
    let mut outputs = config.assert_prints(0, &["SIDECAR_JOIN: (hidden)"]).stdout;
    let truncated = &token[..token.len() - 3];
    let refused = run(host, &format!("SIDECAR_JOIN={truncated} config"));
    outputs += &(refused.stdout + &refused.stderr);
    assert_contains(&outputs, &["truncated or mistyped"]);
    for agent in &agents {
        for path in ["settings", "local", "overview", "history", "instances"] {
            outputs += &get_v2_json(agent, path).unwrap().to_string();
        }
        outputs += &agent.log();
        outputs += &fs::read_to_string(format!("/proc/{}/cmdline", agent.pid())).unwrap();
    }
    assert!(!outputs.contains(&token[20..40]), "{outputs}");
}

#[test]
fn key_rotates_while_a_host_is_away() {
    let names = ["one", "two", "three", "late"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents = [0, 1, 2].map(|host| private(&lab, host, &token).start());
    await_members(&agents, &names[..3]);
    // There is nothing to finish.
    join_token(&lab, lab.host(0), "--finish").assert_refused(&[]);

    // As a service manager stops it. It leaves the cluster, and may be started again.
    agents[2].signal(Signal::TERM);
    assert_eq!(agents[2].wait_for_exit(WAIT_TIMEOUT).0, Exit::Code(0));
    await_members(&agents[..2], &names[..2]);
    let rotated = join_token(&lab, lab.host(1), "--rotate");
    let newer = rotated.token();
    assert_ne!(newer, token);
    let away = "three is offline: it picks up the change if it returns before --finish";
    assert_contains(&rotated.notes, &[away]);
    eventually("the change is logged", WAIT_TIMEOUT, || {
        contains(&agents[1].log(), &["gossip keys changed"])
    });
    join_token(&lab, lab.host(0), "--finish").assert_refused(&["three is offline"]);

    // It returns with the old line and the old key.
    agents[2].restart();
    await_members(&agents, &names[..3]);
    assert_eq!(await_token(&lab, "--finish")[..40], newer[..40], "the key");
    for agent in &mut agents {
        restart_with(agent, &token);
    }
    await_members(&agents, &names[..3]);
    let mut late = private(&lab, 3, &token).start();
    eventually("the old line is refused", WAIT_TIMEOUT, || {
        contains(&late.log(), &["cannot join seed"])
    });
    assert_eq!(late.expect_members(&["late"]), Ok(()));
    late.set_env("SIDECAR_JOIN", &newer);
    late.restart();
    await_members(&[late], &names);
}

#[test]
fn private_line_stays_private_through_a_change_of_the_key() {
    let lab = Lab::new(&["one"]);
    let (host, variable) = (lab.host(0), "SIDECAR_PRIVATE=true");
    let refused = run(host, &format!("{variable} config")).assert_prints(1, &[]);
    assert_contains(&format!("{refused:?}"), &["sidecar join-token --private"]);

    let token = join_token(&lab, host, "--private").token();
    assert_ne!(join_token(&lab, host, "").token(), token);
    assert_eq!(join_token_with(&lab, host, variable, "").token(), token);

    let agent = private(&lab, 0, &token).start();
    eventually("the agent is ready", WAIT_TIMEOUT, || agent.expect_ready());
    let doctor = run(host, "doctor --addr 127.0.0.1");
    assert_contains(&doctor.stdout, &["running agent are valid"]);
    for flags in ["", "--rotate", "--finish"] {
        let line = join_token(&lab, host, flags).line;
        let setting = "SIDECAR_PRIVATE: true (environment, SIDECAR_JOIN)";
        run(host, &format!("{line} config")).assert_prints(0, &[setting]);
    }
}

#[test]
fn cluster_turns_private_and_back_without_failed_request() {
    let names = ["h1", "h2", "h3"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, PORT);
    let web = [checked_service("web", SERVICE_PORT)];
    let mut agents = [0, 1, 2].map(|host| AgentBuilder::new(&lab, host).services(&web).start());
    let await_whole = |agents: &[Agent]| {
        on_all("every host routes to all", agents, |agent| {
            agent.expect_members(&names)?;
            agent.expect_ready()?;
            equals(
                agent.host.count_responses(SERVICE_PORT, 10)?.len(),
                names.len(),
            )
        });
    };
    let assert_encrypted = |agents: &[Agent], expected| {
        for agent in agents {
            assert_eq!(expect_encrypted(agent, expected), Ok(()));
        }
    };
    await_whole(&agents);
    under_load(lab.host(0), &[SERVICE_PORT; 2], || {
        let first = join_token(&lab, lab.host(1), "");
        assert_contains(&first.notes, &["--finish"]);
        for host in 0..names.len() {
            let early = join_token(&lab, lab.host(1), "--finish");
            assert_ne!(early.code, Some(0), "{early:?}");
            restart_with(&mut agents[host], &first.token());
            await_whole(&agents);
        }
        await_token(&lab, "--finish");
        await_whole(&agents);
        assert_encrypted(&agents, true);
        // A host that starts anew with the first line joins, too.
        stop_for_restart(&mut agents[2]);
        fs::remove_file(lab.dir().join("state-h3/gossip-keys.json")).unwrap();
        agents[2].restart();
        await_whole(&agents);

        let opened = join_token(&lab, lab.host(1), "--open");
        assert_eq!(opened.code, Some(0), "{opened:?}");
        for host in 0..names.len() {
            restart_with(&mut agents[host], "");
            await_whole(&agents);
        }
        assert_encrypted(&agents, false);
    });
}

#[test]
fn rotation_lists_hosts_that_cannot_follow() {
    let names = ["one", "own", "locked"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(0), "").token();
    // Copies keys of the first host into the key file of the second.
    let copy_keys = |fields: &[&str]| {
        let stored = fs::read(lab.dir().join("state-one/gossip-keys.json")).unwrap();
        let stored: Value = serde_json::from_slice(&stored).unwrap();
        let keys = fields.iter().map(|field| stored[field].as_str().unwrap());
        lab.write("keys", &Vec::from_iter(keys).join("\n"))
    };
    let file = copy_keys(&["key"]).display().to_string();
    let own = AgentBuilder::new(&lab, 1).env("SIDECAR_CLUSTER_NAME", "default");
    let agents = [
        private(&lab, 0, &token),
        own.env("SIDECAR_GOSSIP_KEY_FILE", &file),
        private(&lab, 2, &token).env("SIDECAR_STATE_DIR", "/proc/none"),
    ];
    let agents = agents.map(AgentBuilder::start);
    await_members(&agents, &names);
    let locked = "locked has no writable SIDECAR_STATE_DIR";
    join_token(&lab, lab.host(0), "--rotate")
        .assert_refused(&["own manages its keys itself", locked]);
    // The old key encrypts until all hosts accept the new one.
    copy_keys(&["key", "next"]);
    let rotated = await_token(&lab, "--rotate");
    await_members(&agents, &names);
    // One still encrypts with the old key, and the other would return with it after a restart.
    let finish = "--finish --without locked";
    let own = "own manages its keys itself: move the value `key`";
    join_token(&lab, lab.host(0), finish).assert_refused(&[own, "locked has no writable"]);
    copy_keys(&["key"]);
    assert_eq!(await_token(&lab, finish)[..40], rotated[..40], "the key");
    await_members(&agents, &names);
}

#[test]
fn go_sidecars_are_listed_before_a_cluster_is_converted() {
    let lab = Lab::new(&["one", "go"]);
    let mut agent = AgentBuilder::new(&lab, 0).start();
    let _go = go_sidecar(&lab, 1, 0, Timing::GO);
    await_members(slice::from_ref(&agent), &["one", "go"]);
    let outcome = join_token(&lab, lab.host(0), "");
    assert_contains(&outcome.notes, &["go (go-sidecar)"]);
    restart_with(&mut agent, &outcome.token());
    await_members(slice::from_ref(&agent), &["one", "go"]);
    join_token(&lab, lab.host(0), "--finish").assert_refused(&["go is a Go Sidecar"]);
}

/// Starts an agent as in a container: it has a state directory of its own under the host's path, with `KEYS[0]` in
/// the file `key`.
fn in_container(lab: &Lab, agent: AgentBuilder<'_>) -> Agent {
    let inner = format!(
        "#!/bin/sh -e\nmkdir -p $SIDECAR_STATE_DIR\nmount -t tmpfs volume $SIDECAR_STATE_DIR\n\
         echo {} >$SIDECAR_STATE_DIR/key\nexec '{}'\n",
        KEYS[0],
        sidecar().display()
    );
    let inner = lab.script("entrypoint", &inner);
    let outer = format!("#!/bin/sh\nexec unshare --mount {}\n", inner.display());
    agent.program(&lab.script("container", &outer)).start()
}

/// Runs `sidecar join-token` with the files of the agent, as `docker exec` does.
fn exec_join_token(lab: &Lab, agent: &Agent, flags: &str) -> Outcome {
    let enter = format!("nsenter --mount=/proc/{}/ns/mnt", agent.pid());
    join_token_with(lab, &agent.host, &enter, flags)
}

/// Expects that the second host joins the first one with this token.
fn expect_join(lab: &Lab, token: &str) {
    await_members(&[private(lab, 1, token).start()], &["one", "two"]);
}

#[test]
fn host_key_is_not_printed_for_agent_in_container() {
    let lab = Lab::new(&["one", "two", "elsewhere"]);
    let on_host = |flags| join_token(&lab, lab.host(0), flags);
    let token = join_token(&lab, lab.host(2), "").token();
    on_host("").token();
    let agent = in_container(&lab, private(&lab, 0, &token));
    let file = lab.dir().join("state-one/gossip-keys.json");
    on_host("").assert_refers_to_container("uses a different key", "");
    on_host("--rotate").assert_refers_to_container("state directory", " --rotate");
    fs::remove_file(&file).expect("the host has a key");
    on_host("").assert_refers_to_container("neither the key file", "");
    assert!(!file.exists());

    // The host has the right key if the line was printed there.
    let inside = exec_join_token(&lab, &agent, "").token();
    fs::copy(lab.dir().join("state-elsewhere/gossip-keys.json"), &file).unwrap();
    assert_eq!(on_host("").token(), inside);
    exec_join_token(&lab, &agent, "--rotate").token();
    let newer = exec_join_token(&lab, &agent, "--finish").token();
    on_host("").assert_refers_to_container("uses a different key", "");
    expect_join(&lab, &newer);
}

#[test]
fn no_key_is_stored_outside_container_of_plain_agent() {
    let lab = Lab::new(&["one"]);
    let agent = in_container(&lab, AgentBuilder::new(&lab, 0));
    join_token(&lab, lab.host(0), "").assert_refers_to_container("state directory", "");
    assert!(!lab.dir().join("state-one/gossip-keys.json").exists());
    let inside = exec_join_token(&lab, &agent, "");
    assert_contains(&inside.notes, &["restart it"]);
    assert_eq!(inside.token(), exec_join_token(&lab, &agent, "").token());
}

#[test]
fn key_file_is_used_only_if_agent_has_its_key() {
    let lab = Lab::new(&["one", "two"]);
    let file = lab.dir().join("state-one/key").display().to_string();
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_GOSSIP_KEY_FILE", &file);
    let agent = in_container(&lab, agent);
    join_token(&lab, lab.host(0), "").assert_refers_to_container("neither the key file", "");
    fs::write(&file, KEYS[1]).expect("the directory exists");
    join_token(&lab, lab.host(0), "").assert_refers_to_container("uses a different key", "");
    expect_join(&lab, &exec_join_token(&lab, &agent, "").token());
}

#[test]
fn key_variable_is_used_only_if_agent_has_its_key() {
    let lab = Lab::new(&["one", "two"]);
    let host = lab.host(0);
    let allowed = format!("{},{}", host.ip, lab.host(1).ip);
    let agent = AgentBuilder::new(&lab, 0).env("SIDECAR_GOSSIP_KEY", KEYS[0]);
    let _agent = agent.env("SIDECAR_GOSSIP_ALLOW", &allowed).start();
    let with_key = |key| join_token_with(&lab, host, &format!("SIDECAR_GOSSIP_KEY={key}"), "");
    join_token(&lab, host, "").assert_refers_to_container("nor the variable", "");
    with_key(KEYS[1]).assert_refers_to_container("uses a different key", "");
    expect_join(&lab, &with_key(KEYS[0]).token());
}

#[test]
fn state_file_suffices_if_gossip_excludes_own_host() {
    let lab = Lab::new(&["one", "two"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let agent = private(&lab, 0, &token).env("SIDECAR_GOSSIP_ALLOW", &lab.host(1).ip.to_string());
    let _agent = agent.start();
    assert_eq!(join_token(&lab, lab.host(0), "").token(), token);
}
