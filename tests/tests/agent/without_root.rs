//! Agents of an ordinary user, which keep their files in that user's XDG directories.

use std::{
    fs,
    net::Ipv4Addr,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use blackbox::{Agent, AgentBuilder, Haproxy, Lab, eventually, haproxy_target, sidecar};
use rustix::process::Signal;

use crate::{
    fixtures::{
        check::{WAIT_TIMEOUT, ensure},
        cluster::Run,
        plane::{respond, wait_ready, wait_served},
        source::{await_lines, eventually_by_command},
    },
    keys::invitations::{await_members, invite},
};

const USER: u32 = 65534;
const SHOP: u16 = 9700;
const MINE: u16 = 9701;
const STATE: &str = ".local/state/sidecar/agent-7946";

/// The machine of the user, as the first host of a lab. Its `/var/lib` is `lib` in the lab's directory, and its `/run` is empty.
struct Machine<'lab> {
    lab: &'lab Lab,
    home: PathBuf,
}

impl<'lab> Machine<'lab> {
    fn new(lab: &'lab Lab) -> Self {
        let (dir, home) = (lab.dir().display(), lab.dir().join("home"));
        let user = format!("setpriv --reuid={USER} --regid={USER} --clear-groups --pdeathsig=KILL");
        for (name, login) in [("as-user", &*user), ("as-root", "")] {
            // The user may be unable to enter the directories above the program.
            let script = format!(
                "#!/bin/sh\nexec unshare --mount sh -ec 'mount --bind {dir}/lib /var/lib; mount --bind {} {dir}/program; \
                 mount -t tmpfs -o mode=755 run /run; exec {login} {dir}/program \"$@\"' sh \"$@\"\n",
                sidecar().display()
            );
            lab.script(name, &script);
        }
        let machine = Self { lab, home };
        machine.prepare(&format!(
            "touch program; mkdir -m 755 lib; install -d -o {USER} home"
        ));
        machine
    }

    /// Runs a line as root, in the lab's directory.
    fn prepare(&self, line: &str) {
        let line = format!("cd {}; {line}", self.lab.dir().display());
        self.lab.host(0).output(&["sh", "-ec", &line]);
    }

    fn agent_on(&self, host: usize) -> AgentBuilder<'lab> {
        AgentBuilder::new(self.lab, host)
            .program(&self.lab.dir().join("as-user"))
            .env_remove("SIDECAR_STATE_DIR")
            .env_remove("SIDECAR_SEEDS")
            .env("HOME", &self.home.display().to_string())
    }

    fn agent(&self) -> AgentBuilder<'lab> {
        self.agent_on(0)
    }

    /// Runs `[NAME=value …] as-user|as-root argument …`, with the user's home directory.
    fn run(&self, line: &str) -> Run {
        let dir = self.lab.dir().display();
        let line = format!("env -i -C {dir} PATH={dir}:/usr/bin:/usr/sbin HOME={dir}/home {line}");
        Run::of(
            self.lab
                .host(0)
                .run(&Vec::from_iter(line.split_whitespace())),
        )
    }

    /// Returns the line of `sidecar config` about the state directory.
    fn state_setting(&self, command: &str) -> String {
        let printed = self
            .run(&format!("{command} config"))
            .assert_prints(0, &[])
            .stdout;
        let mut lines = printed.lines();
        let setting = lines.find_map(|line| line.strip_prefix("  * SIDECAR_STATE_DIR: "));
        setting.expect("all settings are printed").to_owned()
    }

    fn await_clean_doctor(&self) {
        eventually_by_command("doctor finds no failure", || {
            let run = self.run("as-user doctor");
            ensure(run.code == Some(0), &run)
        });
    }
}

fn owner_and_mode(path: &Path) -> (u32, u32) {
    let metadata = fs::metadata(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()));
    (metadata.uid(), metadata.mode() & 0o777)
}

fn restart(agent: &mut Agent) {
    agent.signal(Signal::USR1);
    agent.wait_for_exit(WAIT_TIMEOUT);
    agent.restart();
}

#[test]
fn invited_agent_serves_and_stays_a_member() {
    for proxy in ["builtin", "haproxy"] {
        let lab = Lab::new(&["laptop", "server"]);
        let machine = Machine::new(&lab);
        let haproxy = Haproxy::new(&lab, "runtime");
        machine.prepare(&format!("chown {USER} runtime"));
        let _servers =
            [(0, "mine"), (1, "shop")].map(|(host, body)| respond(lab.host(host), 8000, body));
        let server = AgentBuilder::new(&lab, 1).env_remove("SIDECAR_SEEDS");
        let server = server
            .services(&[haproxy_target("shop", "http", 8000, SHOP)])
            .start();
        let laptop = machine
            .agent()
            .services(&[haproxy_target("mine", "http", 8000, MINE)])
            .env("SIDECAR_JOIN", &invite(&lab, 1, ""))
            .env("SIDECAR_PROXY", proxy)
            .env("SIDECAR_HAPROXY_PORTS", "9700-9709")
            .env("SIDECAR_HAPROXY_POOLS", "16,16")
            .env("XDG_RUNTIME_DIR", &haproxy.dir().display().to_string());
        let mut agents = [laptop.start(), server];
        let expect_service = |agents: &[Agent]| {
            await_members(agents, &["laptop", "server"]);
            eventually("the laptop reaches the shop", WAIT_TIMEOUT, || {
                let response = lab.host(0).get((Ipv4Addr::LOCALHOST, SHOP).into(), "/");
                let body = response.map_err(|error| error.to_string())?.body;
                ensure(body.trim() == "shop", body)
            });
            wait_served(lab.host(1), MINE, "mine");
            machine.await_clean_doctor();
        };
        expect_service(&agents);
        assert_eq!(owner_and_mode(&machine.home.join(STATE)), (USER, 0o700));
        let pid_file = haproxy.dir().join("sidecar/haproxy-7946/haproxy.pid");
        let master = fs::read_to_string(&pid_file).ok();
        assert_eq!(master.is_some(), proxy == "haproxy");

        // The invitation is used up, so only the stored key admits the laptop.
        restart(&mut agents[0]);
        expect_service(&agents);
        assert_eq!(fs::read_to_string(&pid_file).ok(), master);
    }
}

#[test]
fn commands_use_the_directory_of_the_running_agent() {
    let lab = Lab::new(&["laptop", "server"]);
    let machine = Machine::new(&lab);
    machine.prepare("mkdir -m 755 lib/sidecar");
    let state_home = machine.home.join("elsewhere").display().to_string();
    let laptop = machine.agent().env("XDG_STATE_HOME", &state_home).start();
    let server = AgentBuilder::new(&lab, 1)
        .env_remove("SIDECAR_SEEDS")
        .start();
    let mut agents = [laptop, server];
    let line = invite(&lab, 1, "");
    machine
        .run(&format!("as-user join {line}"))
        .assert_prints(0, &["server"]);

    restart(&mut agents[0]);
    await_members(&agents, &["laptop", "server"]);
    wait_ready(&agents[0]);
    let expected = format!("{state_home}/sidecar/agent-7946 (default without root)");
    for login in ["as-user", "as-root"] {
        assert_eq!(machine.state_setting(login), expected);
        for command in ["invite", "join-token"] {
            machine
                .run(&format!("{login} {command}"))
                .assert_prints(0, &["SIDECAR_JOIN="]);
        }
    }
    machine.run("as-user expel server").assert_prints(0, &[]);
    await_members(&agents[..1], &["laptop"]);
    assert!(!machine.home.join(".local").exists());
}

#[test]
fn key_stored_under_sudo_belongs_to_the_user() {
    let lab = Lab::new(&["laptop"]);
    let machine = Machine::new(&lab);
    let _agent = machine.agent().start();
    let line = machine
        .run("as-root join-token")
        .assert_prints(0, &["SIDECAR_JOIN="])
        .stdout;
    machine.run("as-user join-token").assert_prints(0, &[&line]);
}

#[test]
fn commands_create_no_keys_beside_the_directory_of_root() {
    let lab = Lab::new(&["laptop"]);
    let machine = Machine::new(&lab);
    let join_token = || machine.run("SIDECAR_ADVERTISE_IP=10.88.0.1 as-user join-token");
    let refusal = [
        "/var/lib/sidecar/gossip-keys.json",
        "run the command as root",
    ];
    machine.prepare("mkdir -m 755 lib/sidecar");
    join_token().assert_fails(1, &refusal);

    let mut of_root = machine.agent().program(&lab.dir().join("as-root")).start();
    machine
        .run("as-root invite")
        .assert_prints(0, &["SIDECAR_JOIN="]);
    join_token().assert_fails(1, &refusal);
    assert_eq!(
        machine.state_setting("as-user"),
        "/var/lib/sidecar (default)"
    );
    of_root.signal(Signal::TERM);
    of_root.wait_for_exit(WAIT_TIMEOUT);
    join_token().assert_fails(1, &refusal);
    assert!(!machine.home.join(".local").exists());

    machine.prepare("rm -r lib/sidecar");
    let line = join_token().assert_prints(0, &["SIDECAR_JOIN="]).stdout;
    assert_eq!(owner_and_mode(&machine.home.join(STATE)), (USER, 0o700));
    machine.prepare("mkdir -m 755 lib/sidecar");
    join_token().assert_prints(0, &[&line]);
}

#[test]
fn usable_default_stays_in_use() {
    let lab = Lab::new(&["laptop"]);
    let machine = Machine::new(&lab);
    let default = "/var/lib/sidecar (default)";
    let own = format!(
        "{} (default without root)",
        machine.home.join(STATE).display()
    );
    assert_eq!(machine.state_setting("as-user"), own);
    assert_eq!(machine.state_setting("as-root"), default);
    let set = machine.state_setting("SIDECAR_STATE_DIR=/var/lib/sidecar as-user");
    assert_eq!(set, "/var/lib/sidecar (environment)");
    for (change, expected) in [
        (&*format!("install -d -o {USER} lib/sidecar"), default),
        ("chown root lib/sidecar", &own),
        ("install -m 644 /dev/null lib/sidecar/members.json", default),
        (
            "install -m 600 /dev/null lib/sidecar/gossip-keys.json",
            &own,
        ),
        ("chmod 644 lib/sidecar/gossip-keys.json", default),
    ] {
        machine.prepare(change);
        assert_eq!(machine.state_setting("as-user"), expected, "{change}");
    }
    assert!(!machine.home.join(".local").exists());
}

#[test]
fn agents_never_share_a_directory() {
    let lab = Lab::new(&["laptop", "same-home"]);
    let machine = Machine::new(&lab);
    let _first = machine.agent().start();
    machine
        .run("as-user invite")
        .assert_prints(0, &["SIDECAR_JOIN="]);

    let other_port = machine
        .agent()
        .env("SIDECAR_NODE_NAME", "second")
        .env("SIDECAR_BIND_PORT", "7950")
        .env("SIDECAR_HTTP_BIND", "127.0.0.1:7780")
        .launch();
    await_lines(&other_port, &["keeps its state in … agent-7950"]);

    let other_host = machine.agent_on(1).start();
    let lines = [
        "agent-7946 is not used … another agent uses it",
        "gossip is closed",
    ];
    await_lines(&other_host, &lines);
    wait_ready(&other_host);
}

#[test]
fn agent_starts_without_a_private_directory() {
    let lab = Lab::new(&["laptop"]);
    let machine = Machine::new(&lab);
    let expect_start = |builder: AgentBuilder<'_>, line: &str| {
        let mut agent = builder.start();
        wait_ready(&agent);
        await_lines(&agent, &[line]);
        agent.signal(Signal::TERM);
        agent.wait_for_exit(WAIT_TIMEOUT);
    };
    let no_state = "no directory for persistent state";
    expect_start(machine.agent().env_remove("HOME"), no_state);
    expect_start(machine.agent().env("HOME", "/"), no_state);

    machine.prepare(&format!("mkdir -p home/{STATE}; chmod -R 755 home"));
    expect_start(
        machine.agent(),
        "is not used … its owner is user 0, expected 65534",
    );
    machine.prepare(&format!("chown -R {USER} home"));
    let chmod = format!("chmod 700 {}", machine.home.join(STATE).display());
    expect_start(
        machine.agent(),
        &format!("its mode is 755, expected 700 … {chmod}"),
    );
    let files = fs::read_dir(machine.home.join(STATE)).expect("it exists");
    assert_eq!(files.count(), 0);
    machine.prepare(&chmod);
    expect_start(machine.agent(), "keeps its state in");
}
