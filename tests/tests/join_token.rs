//! A private cluster by one line: joining, changes of the key, and the way from plain text and back.

use std::{fs, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Exit, GOSSIP_PORT, Host, Lab, LegacyPeer, Network, Request, Responder,
    Timing, eventually, sidecar, under_load,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const SETTLED: Duration = Duration::from_secs(20);
const PORT: u16 = 9700;

/// Output of a command: exit code, standard output and standard error.
pub(crate) struct Said {
    pub(crate) code: Option<i32>,
    line: String,
    pub(crate) notes: String,
}

/// Runs `sidecar join-token` on a host as its operator does, with the state directory of its agent.
pub(crate) fn join_token(lab: &Lab, host: &Host, words: &str) -> Said {
    join_token_with(lab, host, &[], words)
}

/// The same with further variables, or behind a program such as `nsenter`.
fn join_token_with(lab: &Lab, host: &Host, prefix: &[&str], words: &str) -> Said {
    let state = lab.dir().join(format!("state-{}", host.name));
    let variables = [
        format!("SIDECAR_STATE_DIR={}", state.display()),
        format!("SIDECAR_ADVERTISE_IP={}", host.ip),
    ];
    let program = sidecar().display().to_string();
    let mut command = vec!["env", &variables[0], &variables[1]];
    command.extend(prefix);
    command.extend([&program, "join-token", "--addr", "127.0.0.1"]);
    command.extend(words.split_whitespace());
    let output = host.run(&command);
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    Said {
        code: output.status.code(),
        line: text(&output.stdout),
        notes: text(&output.stderr),
    }
}

impl Said {
    /// The token, from the only line of the output.
    pub(crate) fn token(&self) -> String {
        assert_eq!(self.code, Some(0), "{}", self.notes);
        let token = self.line.strip_prefix("SIDECAR_JOIN=");
        let token = token.and_then(|it| it.strip_suffix('\n'));
        let token = token.unwrap_or_else(|| panic!("{:?} {}", self.line, self.notes));
        assert!(!token.contains(char::is_whitespace), "{token}");
        token.to_owned()
    }
}

/// An agent whose cluster is known only from the token.
pub(crate) fn private<'lab>(lab: &'lab Lab, number: usize, token: &str) -> AgentBuilder<'lab> {
    let builder = AgentBuilder::new(lab, number);
    builder
        .without("SIDECAR_SEEDS")
        .without("SIDECAR_CLUSTER_NAME")
        .env("SIDECAR_JOIN", token)
}

fn expect_encrypted(agent: &Agent, expected: bool) -> Result<(), String> {
    let overview = agent.api("/api/v2/overview").map_err(|it| it.to_string())?;
    let overview: Value = serde_json::from_str(&overview.body).map_err(|it| it.to_string())?;
    let found = &overview["encrypted"];
    (*found == expected)
        .then_some(())
        .ok_or_else(|| format!("{}: encrypted is {found}", agent.host.name))
}

#[test]
fn one_line_joins_all_hosts_privately_and_stays_secret() {
    let lab = Lab::new(&["one", "two", "three", "plain"]);
    let token = join_token(&lab, lab.host(0), "").token();
    assert_eq!(
        join_token(&lab, lab.host(0), "").token(),
        token,
        "it stays the same"
    );
    let checked = json!({
        "Service": { "Name": "env", "Ports": [{ "Type": "tcp", "Port": 8300 }] },
        "Check": { "Type": "External", "Args": "sh -c 'env; false'" },
    });
    let agents: Vec<Agent> = (0..3)
        .map(|number| {
            private(&lab, number, &token)
                .services(std::slice::from_ref(&checked))
                .start()
        })
        .collect();
    let plain = AgentBuilder::new(&lab, 3)
        .env("SIDECAR_CLUSTER_NAME", "default")
        .start();
    for agent in &agents {
        eventually("all with the line meet", SETTLED, || {
            agent.expect_members(&["one", "two", "three"])?;
            expect_encrypted(agent, true)
        });
    }
    plain
        .expect_members(&["plain"])
        .expect("nobody talks to it");
    assert_eq!(plain.mentions("sidecar join-token"), 1, "{}", plain.log());

    // The host's other programs must not change the keys.
    for proof in [
        "",
        "?proof=",
        "?proof=00000000000000000000000000000000",
        "?proof=../static",
    ] {
        let path = format!("/api/v2/gossip-keys/open{proof}");
        let request = Request {
            method: "POST",
            ..Request::get(&path)
        };
        let refused = agents[0].host.request(agents[0].api_address(), &request);
        assert_eq!(refused.expect("it answers").status, 403, "{proof}");
    }

    let secret = &token[20..40];
    for agent in &agents {
        eventually("the check has run", SETTLED, || {
            let local = agent.api("/api/v2/local").map_err(|it| it.to_string())?;
            local.body.contains("PATH=").then_some(()).ok_or(local.body)
        });
        for path in ["settings", "local", "overview", "history", "instances"] {
            let answer = agent.api(&format!("/api/v2/{path}")).expect("it answers");
            assert!(!answer.body.contains(secret), "{path}: {}", answer.body);
        }
        assert_eq!(agent.mentions(secret), 0, "{}", agent.log());
        let arguments = fs::read(format!("/proc/{}/cmdline", agent.pid())).expect("it runs");
        assert!(!String::from_utf8_lossy(&arguments).contains(secret));
    }
    let line = format!("SIDECAR_JOIN={token}");
    let program = sidecar().display().to_string();
    let config = agents[0].host.said(&["env", &line, &program, "config"]);
    assert!(config.contains("SIDECAR_JOIN: (hidden)"), "{config}");
    assert!(!config.contains(secret), "{config}");

    let truncated = format!("SIDECAR_JOIN={}", &token[..token.len() - 3]);
    let refused = agents[0].host.run(&["env", &truncated, &program, "config"]);
    let refused = String::from_utf8_lossy(&refused.stdout).into_owned()
        + &String::from_utf8_lossy(&refused.stderr);
    assert!(refused.contains("truncated or mistyped"), "{refused}");
    assert!(!refused.contains(secret), "{refused}");
}

#[test]
fn a_key_is_rotated_from_one_host_while_another_is_away() {
    let lab = Lab::new(&["one", "two", "three", "late"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let mut agents: Vec<Agent> = (0..3)
        .map(|number| private(&lab, number, &token).start())
        .collect();
    let all = ["one", "two", "three"];
    let whole = |agents: &[Agent]| {
        eventually("all are members", SETTLED, || {
            agents.iter().try_for_each(|it| it.expect_members(&all))
        });
    };
    whole(&agents);
    assert_eq!(
        join_token(&lab, lab.host(0), "--finish").code,
        Some(1),
        "nothing to finish"
    );

    // As a service manager stops it. It leaves the cluster, and may be started again.
    agents[2].signal(Signal::TERM);
    assert_eq!(agents[2].ends(Duration::from_secs(20)).0, Exit::Code(0));
    eventually("the third is away", SETTLED * 2, || {
        agents[0].expect_members(&["one", "two"])
    });
    let rotated = join_token(&lab, lab.host(1), "--rotate");
    let newer = rotated.token();
    assert_ne!(newer, token);
    let away = "three is away: it takes over the change if it returns before --finish";
    assert!(rotated.notes.contains(away), "{}", rotated.notes);
    eventually("the change is logged", SETTLED, || {
        let count = agents[1].mentions("gossip keys changed");
        (count > 0).then_some(()).ok_or_else(|| agents[1].log())
    });
    let refused = join_token(&lab, lab.host(0), "--finish");
    assert_eq!(refused.code, Some(1));
    assert!(refused.notes.contains("three is away"), "{}", refused.notes);

    // It returns with the old line and the old key.
    agents[2].restart();
    whole(&agents);
    let finished = eventually("it has the new key", SETTLED, || {
        let said = join_token(&lab, lab.host(0), "--finish");
        if said.code == Some(0) {
            Ok(said)
        } else {
            Err(said.notes)
        }
    });
    assert_eq!(finished.token()[..40], newer[..40], "the same key");
    for agent in &mut agents {
        agent.signal(Signal::USR1);
        assert_eq!(agent.ends(Duration::from_secs(8)).0, Exit::Code(0));
        agent.restart();
    }
    whole(&agents);
    let mut late = private(&lab, 3, &token).start();
    eventually("the old line is refused", SETTLED, || {
        let count = late.mentions("cannot join seed");
        (count > 0).then_some(()).ok_or_else(|| late.log())
    });
    late.expect_members(&["late"]).expect("it is alone");
    late.set("SIDECAR_JOIN", &newer);
    late.restart();
    eventually("the new line is accepted", SETTLED, || {
        late.expect_members(&["one", "two", "three", "late"])
    });
}

#[test]
fn private_line_stays_private_through_a_change_of_the_key() {
    let lab = Lab::new(&["one"]);
    let (host, variable) = (lab.host(0), ["SIDECAR_PRIVATE=true"]);
    let program = sidecar().display().to_string();
    let refused = host.run(&["env", variable[0], &program, "config"]);
    assert!(format!("{refused:?}").contains("sidecar join-token --private"));
    assert_eq!(refused.status.code(), Some(1));

    let token = join_token(&lab, host, "--private").token();
    assert_ne!(join_token(&lab, host, "").token(), token);
    assert_eq!(join_token_with(&lab, host, &variable, "").token(), token);

    let agent = private(&lab, 0, &token).start();
    eventually("the agent is ready", SETTLED, || agent.expect_ready());
    let doctor = host.run(&[&program, "doctor", "--addr", "127.0.0.1"]);
    let doctor = String::from_utf8_lossy(&doctor.stdout);
    assert!(doctor.contains("running agent are valid"), "{doctor}");
    for words in ["", "--rotate", "--finish"] {
        let line = join_token(&lab, host, words).line;
        let config = host.said(&["env", line.trim(), &program, "config"]);
        let setting = "SIDECAR_PRIVATE: true (environment, SIDECAR_JOIN)";
        assert!(config.contains(setting), "{words}: {config}");
    }
}

/// Restarts an agent with or without the line, while its services keep running.
fn restart_with(agent: &mut Agent, token: Option<&str>) {
    agent.signal(Signal::USR1);
    assert_eq!(agent.ends(Duration::from_secs(8)).0, Exit::Code(0));
    agent.set("SIDECAR_JOIN", token.unwrap_or_default());
    agent.restart();
}

#[test]
fn a_running_cluster_becomes_private_and_plain_again_without_a_failed_request() {
    let names = ["h1", "h2", "h3", "h4", "h5"];
    let lab = Lab::new(&names);
    let _services = Responder::on_each(&lab, 8300);
    let target = json!({
        "Service": { "Name": "web", "Ports": [{ "Type": "tcp", "Port": 8300, "ServicePort": PORT }] },
        "Check": { "Type": "HttpGet", "Args": "http://127.0.0.1:8300/" },
    });
    let mut agents: Vec<Agent> = (0..5)
        .map(|number| {
            AgentBuilder::new(&lab, number)
                .services(std::slice::from_ref(&target))
                .start()
        })
        .collect();
    let whole = |agents: &[Agent]| {
        eventually("every host knows all instances", SETTLED, || {
            agents.iter().try_for_each(|agent| {
                agent.expect_members(&names)?;
                agent.expect_ready()?;
                let answers = agent.host.answers(PORT, 10)?;
                (answers.len() == 5)
                    .then_some(())
                    .ok_or_else(|| format!("{answers:?}"))
            })
        });
    };
    whole(&agents);
    let client = lab.host(0).clone();
    let requests = under_load(&client, &[PORT; 4], || {
        let first = join_token(&lab, lab.host(2), "");
        let token = first.token();
        assert!(first.notes.contains("--finish"), "{}", first.notes);
        for number in 0..5 {
            let early = join_token(&lab, lab.host(2), "--finish");
            assert_ne!(early.code, Some(0), "{}", early.notes);
            restart_with(&mut agents[number], Some(&token));
            whole(&agents);
        }
        eventually("gossip is private", SETTLED, || {
            let said = join_token(&lab, lab.host(4), "--finish");
            (said.code == Some(0)).then_some(()).ok_or(said.notes)
        });
        whole(&agents);
        for agent in &agents {
            expect_encrypted(agent, true).expect("all encrypt");
        }
        // A host that starts anew with the first line joins, too.
        let state = lab.dir().join("state-h5/gossip-keys.json");
        agents[4].signal(Signal::USR1);
        assert_eq!(agents[4].ends(Duration::from_secs(8)).0, Exit::Code(0));
        fs::remove_file(state).expect("the keys are there");
        agents[4].restart();
        whole(&agents);

        let opened = join_token(&lab, lab.host(1), "--open");
        assert_eq!(opened.code, Some(0), "{}", opened.notes);
        for number in 0..5 {
            restart_with(&mut agents[number], None);
            whole(&agents);
        }
        for agent in &agents {
            expect_encrypted(agent, false).expect("nobody encrypts");
        }
    });
    println!("{requests} requests, none failed");
}

#[test]
fn hosts_that_cannot_follow_a_change_are_listed_first() {
    let names = ["one", "own", "locked"];
    let lab = Lab::new(&names);
    let token = join_token(&lab, lab.host(0), "").token();
    let stored = || -> Value {
        let path = lab.dir().join("state-one/gossip-keys.json");
        let text = fs::read_to_string(path).expect("it is stored");
        serde_json::from_str(&text).expect("it is JSON")
    };
    let key = |name: &str| stored()[name].as_str().unwrap_or_default().to_owned();
    let file = lab.write("keys", &format!("{}\n", key("key")));
    let agents = [
        private(&lab, 0, &token).start(),
        AgentBuilder::new(&lab, 1)
            .env("SIDECAR_CLUSTER_NAME", "default")
            .env("SIDECAR_GOSSIP_KEY_FILE", &file.display().to_string())
            .start(),
        private(&lab, 2, &token)
            .env("SIDECAR_STATE_DIR", "/proc/none")
            .start(),
    ];
    let whole = || {
        eventually("all are members", SETTLED, || {
            agents.iter().try_for_each(|it| it.expect_members(&names))
        });
    };
    whole();
    let blocked = join_token(&lab, lab.host(0), "--rotate");
    assert_eq!(blocked.code, Some(1), "{}", blocked.notes);
    for part in [
        "own manages its keys itself",
        "locked has no writable SIDECAR_STATE_DIR",
    ] {
        assert!(blocked.notes.contains(part), "{}", blocked.notes);
    }
    // The old key encrypts until all hosts accept the new one.
    lab.write("keys", &format!("{}\n{}\n", key("key"), key("next")));
    let rotated = eventually("all have the new key", SETTLED, || {
        let said = join_token(&lab, lab.host(0), "--rotate");
        if said.code == Some(0) {
            Ok(said)
        } else {
            Err(said.notes)
        }
    });
    whole();
    // One still encrypts with the old key, and the other would return with it after a restart.
    let refused = join_token(&lab, lab.host(0), "--finish --without locked");
    assert_eq!(refused.code, Some(1), "{}", refused.notes);
    for part in [
        "own manages its keys itself: move the value `key`",
        "locked has no writable",
    ] {
        assert!(refused.notes.contains(part), "{}", refused.notes);
    }
    lab.write("keys", &format!("{}\n", key("key")));
    let accepted = eventually("all encrypt with the new key", SETTLED, || {
        let said = join_token(&lab, lab.host(0), "--finish --without locked");
        if said.code == Some(0) {
            Ok(said)
        } else {
            Err(said.notes)
        }
    });
    assert_eq!(
        accepted.token()[..40],
        rotated.token()[..40],
        "{}",
        accepted.notes
    );
    whole();
}

#[test]
fn go_sidecars_are_listed_before_a_cluster_is_converted() {
    let lab = Lab::new(&["one", "go"]);
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_CLUSTER_NAME", "lab")
        .start();
    let seed = (lab.host(0).ip, GOSSIP_PORT).into();
    let legacy = LegacyPeer::start(Network::Host(lab.host(1).clone()), "lab", Timing::GO);
    legacy.join(seed).expect("the seed is up");
    eventually("both are members", SETTLED, || {
        agent.expect_members(&["one", "go"])
    });
    let said = join_token(&lab, lab.host(0), "");
    assert!(said.notes.contains("go (go-sidecar)"), "{}", said.notes);
    let mut agent = agent;
    restart_with(&mut agent, Some(&said.token()));
    eventually("both are members again", SETTLED, || {
        agent.expect_members(&["one", "go"])
    });
    let refused = join_token(&lab, lab.host(0), "--finish");
    assert_eq!(refused.code, Some(1), "{}", refused.notes);
    assert!(
        refused.notes.contains("go is a Go Sidecar"),
        "{}",
        refused.notes
    );
}

const KEYS: [&str; 2] = ["MDEyMzQ1Njc4OWFiY2RlZg==", "ZmVkY2JhOTg3NjU0MzIxMA=="];

/// Starts an agent as in a container: it has a state directory of its own under the host's path, with `KEYS[0]` in
/// the file `key`.
fn in_container(lab: &Lab, builder: AgentBuilder<'_>) -> Agent {
    let inner = lab.script(
        "entrypoint",
        &format!(
            "#!/bin/sh -e\nmkdir -p $SIDECAR_STATE_DIR\nmount -t tmpfs volume $SIDECAR_STATE_DIR\n\
             echo {} >$SIDECAR_STATE_DIR/key\nexec '{}'\n",
            KEYS[0],
            sidecar().display()
        ),
    );
    let outer = format!("#!/bin/sh\nexec unshare --mount {}\n", inner.display());
    builder.program(&lab.script("container", &outer)).start()
}

/// Runs `sidecar join-token` with the files of the agent, as `docker exec` does.
fn exec_join_token(lab: &Lab, agent: &Agent, words: &str) -> Said {
    let mounts = format!("--mount=/proc/{}/ns/mnt", agent.pid());
    join_token_with(lab, &agent.host, &["nsenter", &mounts], words)
}

impl Said {
    fn expect_refusal(&self, reason: &str, flags: &str) {
        assert_eq!((self.code, &*self.line), (Some(1), ""), "{}", self.notes);
        assert!(self.notes.contains(reason), "{}", self.notes);
        // The container has an ID if this test runs in one.
        let command = self.notes.split('`').nth(1).unwrap_or_default();
        let ending = format!(" sidecar join-token{flags}");
        assert!(
            command.contains(" exec ") && command.ends_with(&ending),
            "{}",
            self.notes
        );
    }
}

/// Expects that the second host joins the first one with this token.
fn expect_join(lab: &Lab, token: &str) {
    let other = private(lab, 1, token).start();
    eventually("the line is accepted", SETTLED, || {
        other.expect_members(&["one", "two"])
    });
}

#[test]
fn the_key_of_the_host_is_not_printed_for_an_agent_in_a_container() {
    let lab = Lab::new(&["one", "two", "elsewhere"]);
    let token = join_token(&lab, lab.host(2), "").token();
    join_token(&lab, lab.host(0), "").token();
    let agent = in_container(&lab, private(&lab, 0, &token));
    let file = lab.dir().join("state-one/gossip-keys.json");
    join_token(&lab, lab.host(0), "").expect_refusal("has another key", "");
    join_token(&lab, lab.host(0), "--rotate").expect_refusal("state directory", " --rotate");
    fs::remove_file(&file).expect("the host has a key");
    join_token(&lab, lab.host(0), "").expect_refusal("neither the key file", "");
    assert!(!file.exists());

    // The host has the right key if the line was printed there.
    let inside = exec_join_token(&lab, &agent, "").token();
    fs::copy(lab.dir().join("state-elsewhere/gossip-keys.json"), &file).expect("it is stored");
    assert_eq!(join_token(&lab, lab.host(0), "").token(), inside);
    exec_join_token(&lab, &agent, "--rotate").token();
    let newer = exec_join_token(&lab, &agent, "--finish").token();
    join_token(&lab, lab.host(0), "").expect_refusal("has another key", "");
    expect_join(&lab, &newer);
}

#[test]
fn no_key_is_stored_outside_the_container_of_an_agent_in_plain_text() {
    let lab = Lab::new(&["one"]);
    let agent = in_container(&lab, AgentBuilder::new(&lab, 0));
    join_token(&lab, lab.host(0), "").expect_refusal("state directory", "");
    assert!(!lab.dir().join("state-one/gossip-keys.json").exists());
    let inside = exec_join_token(&lab, &agent, "");
    assert!(inside.notes.contains("restart it"), "{}", inside.notes);
    assert_eq!(inside.token(), exec_join_token(&lab, &agent, "").token());
}

#[test]
fn a_key_file_counts_only_if_the_agent_has_its_key() {
    let lab = Lab::new(&["one", "two"]);
    let file = lab.dir().join("state-one/key");
    let builder =
        AgentBuilder::new(&lab, 0).env("SIDECAR_GOSSIP_KEY_FILE", &file.display().to_string());
    let agent = in_container(&lab, builder);
    join_token(&lab, lab.host(0), "").expect_refusal("neither the key file", "");
    fs::write(&file, KEYS[1]).expect("the directory exists");
    join_token(&lab, lab.host(0), "").expect_refusal("has another key", "");
    expect_join(&lab, &exec_join_token(&lab, &agent, "").token());
}

#[test]
fn a_key_in_a_variable_counts_only_if_the_agent_has_it() {
    let lab = Lab::new(&["one", "two"]);
    let allowed = format!("{},{}", lab.host(0).ip, lab.host(1).ip);
    let builder = AgentBuilder::new(&lab, 0).env("SIDECAR_GOSSIP_KEY", KEYS[0]);
    let _agent = builder.env("SIDECAR_GOSSIP_ALLOW", &allowed).start();
    let with_key = |key: &str| {
        join_token_with(
            &lab,
            lab.host(0),
            &[&format!("SIDECAR_GOSSIP_KEY={key}")],
            "",
        )
    };
    join_token(&lab, lab.host(0), "").expect_refusal("nor the variable", "");
    with_key(KEYS[1]).expect_refusal("has another key", "");
    expect_join(&lab, &with_key(KEYS[0]).token());
}

#[test]
fn the_agents_own_file_is_enough_if_its_gossip_excludes_its_host() {
    let lab = Lab::new(&["one", "two"]);
    let token = join_token(&lab, lab.host(0), "").token();
    let builder = private(&lab, 0, &token).env("SIDECAR_GOSSIP_ALLOW", &lab.host(1).ip.to_string());
    let _agent = builder.start();
    assert_eq!(join_token(&lab, lab.host(0), "").token(), token);
}
