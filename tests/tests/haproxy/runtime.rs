//! Runtime mode: a real HAProxy that a real agent controls over its admin socket.

use std::{
    fs,
    io::{ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, Ipv6Addr},
    os::unix::net::UnixStream,
    path::PathBuf,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, Haproxy, Host, Lab, Responder, echo, eventually, haproxy_status,
    throughout, websocket_echo,
};
use rustix::process::{Pid, Resource, Rlimit, Signal, prlimit};
use serde_json::{Value, json};

use crate::fixtures::{
    agent::{stop, write_services},
    check::*,
    plane::*,
};

const WEB: u16 = 10001;
const OTHER: u16 = 10002;
const ECHO: u16 = 10003;
/// A service port outside HAProxy's range.
const OUTSIDE: u16 = 12000;
/// Maximum time of a reload, and of the replacement of an HAProxy that has ended.
const RELOADED: Duration = Duration::from_secs(5);
/// Timeout for the repair of manual changes.
const REPAIRED: Duration = Duration::from_secs(2);

fn web(service_port: u16) -> Value {
    target(&format!("web{service_port}"), "http", 8001, service_port)
}

fn tcp_echo(service_port: u16) -> Value {
    target(&format!("echo{service_port}"), "tcp", 8003, service_port)
}

/// A host with a web server, an echo service and the runtime directory of an HAProxy.
struct RuntimeFixture {
    haproxy: Haproxy,
    _web: Responder,
    lab: Lab,
}

impl RuntimeFixture {
    fn new() -> Self {
        Self::of(&["solo"])
    }

    fn of(hosts: &[&str]) -> Self {
        let lab = Lab::new(hosts);
        echo(lab.host(0), any(8003));
        Self {
            haproxy: Haproxy::new(&lab, "run"),
            _web: respond(lab.host(0), 8001, "web"),
            lab,
        }
    }

    fn agent(&self, services: &[Value]) -> AgentBuilder<'_> {
        let agent = AgentBuilder::new(&self.lab, 0).services(services);
        let agent = self.haproxy.with_ports(agent, "10000-10099");
        agent.env("SIDECAR_HAPROXY_POOLS", "4,4")
    }

    /// Starts an agent and waits until HAProxy serves the services, of which one is [`WEB`].
    fn start(&self, services: &[Value]) -> Agent {
        let agent = self.agent(services).start();
        wait_served(&agent.host, WEB, "web");
        wait_applied(&agent);
        agent
    }

    /// Starts an agent with [`WEB`] that runs this script in place of HAProxy.
    fn start_wrapped(&self, script: &str) -> Agent {
        let script = self
            .lab
            .script("haproxy-wrapper", script)
            .display()
            .to_string();
        let agent = self.agent(&[web(WEB)]);
        agent.env("SIDECAR_HAPROXY_BINARY", &script).start()
    }

    fn path(&self, name: &str) -> PathBuf {
        self.haproxy.dir().join(name)
    }

    /// Response to a command on the admin socket.
    fn admin(&self, command: &str) -> Check<String> {
        let mut stream = UnixStream::connect(self.path("admin.sock")).map_err(describe)?;
        stream.set_read_timeout(Some(REPAIRED)).unwrap();
        let line = format!("{command}\n");
        stream.write_all(line.as_bytes()).map_err(describe)?;
        let response = std::io::read_to_string(stream).map_err(describe)?;
        Ok(response.trim().to_owned())
    }

    /// PID of the current worker process.
    fn worker(&self) -> Check<i32> {
        let info = self.admin("show info")?;
        let pid = info.lines().find_map(|line| line.strip_prefix("Pid: "));
        pid.and_then(|pid| pid.parse().ok()).ok_or(info)
    }

    fn has_other_worker(&self, before: i32) -> Check {
        ensure(self.worker()? != before, format_args!("still {before}"))
    }

    fn master(&self) -> i32 {
        self.haproxy.pids()[0]
    }

    /// Checks HAProxy's log for warnings about its configuration.
    fn assert_no_warnings(&self) {
        let log = fs::read_to_string(self.path("haproxy.log")).unwrap();
        // From 3.4 on, HAProxy recommends `chroot`, which containers and the systemd unit do not permit.
        let is_relevant = |line: &&str| line.contains("[WARNING]") && !line.contains("chroot");
        assert_eq!(log.lines().find(is_relevant), None);
    }

    /// The backend of [`WEB`], and its first server in state ready.
    fn web_server(&self) -> Check<(String, String)> {
        let map = self.admin("show map current/ports.map")?;
        let pool = map.lines().find_map(|line| line.split_once(" 10001 "));
        let pool = pool.ok_or(map.as_str())?.1.to_owned();
        let servers = self.admin(&format!("show servers state {pool}"))?;
        // The fourth field is its name, the seventh its administrative state.
        let server = servers.lines().skip(2).find_map(|line| {
            let fields = Vec::from_iter(line.split_whitespace());
            (fields.get(6) == Some(&"0")).then(|| format!("{pool}/{}", fields[3]))
        });
        Ok((pool, server.ok_or(servers)?))
    }

    /// Requests a reload from HAProxy's master, and waits for the new worker.
    fn reload(&self) {
        let before = self.worker().unwrap();
        let mut requested: Option<Instant> = None;
        wait("a new worker responds", || {
            // A master that is still busy with the last reload may close the connection before it has read the command.
            if requested.is_none_or(|time| time.elapsed() > RELOADED) {
                let mut master = UnixStream::connect(self.path("master.sock")).map_err(describe)?;
                master.write_all(b"reload\nquit\n").map_err(describe)?;
                // Until 2.6, the response is the end of the connection.
                let _ = master.read_to_end(&mut Vec::new());
                requested = Some(Instant::now());
            }
            self.has_other_worker(before)
        });
    }
}

/// Checks that a connection is refused, or reset at once.
fn is_closed(host: &Host, port: u16) -> Check {
    let outcome = host.get(proxied(port), "/").map_err(|error| error.kind());
    let closed = [ErrorKind::ConnectionRefused, ErrorKind::ConnectionReset];
    let is_closed = outcome.as_ref().is_err_and(|kind| closed.contains(kind));
    ensure(is_closed, (port, outcome))
}

fn applied(agent: &Agent) -> Check<Value> {
    let status = haproxy_status(agent)?;
    let is_applied = status["state"] == "applied" && status["trouble"].is_null();
    ensure(is_applied, &status).map(|()| status)
}

fn wait_applied(agent: &Agent) -> Value {
    wait("the routes are applied", || applied(agent))
}

/// Waits until the routes are applied and a counter of the status has this value.
fn wait_count(agent: &Agent, counter: &str, count: u64) {
    wait(counter, || equals(&applied(agent)?[counter], count));
}

fn wait_trouble(agent: &Agent, part: &str) {
    wait("the trouble is reported", || {
        contains(&haproxy_status(agent)?["trouble"], part)
    });
}

#[test]
fn applies_changes_without_a_reload_or_a_lost_connection() {
    let fixture = RuntimeFixture::new();
    let (lab, host) = (&fixture.lab, fixture.lab.host(0));
    let _other = respond(host, 8002, "other");
    let mut agent = fixture.start(&[web(WEB), tcp_echo(ECHO)]);
    let worker = fixture.worker().unwrap();
    is_closed(host, OTHER).unwrap();
    let stream = connect_echo(host, ECHO).unwrap();

    let other = target("other", "ws", 8002, OTHER);
    announce(lab, &mut agent, &[web(WEB), other]);
    wait_served(host, OTHER, "other");
    wait("the old port is closed", || is_closed(host, ECHO));
    ping(&stream).unwrap();
    serves(host, WEB, "web").unwrap();
    let has_server = || Ok::<_, String>(fixture.admin("show servers state t0")?.contains(" solo-"));
    assert_eq!(has_server(), Ok(true), "the server awaits its connection");
    drop(stream);
    wait("the server is removed", || equals(has_server()?, false));

    // More changes than there are pools cause no reload either.
    announce(lab, &mut agent, &[tcp_echo(ECHO)]);
    let stream = wait("the service is back", || connect_echo(host, ECHO));
    for port in 10010..10020 {
        let moving = target("moving", "http", 8001, port);
        announce(lab, &mut agent, &[tcp_echo(ECHO), moving]);
        wait_served(host, port, "web");
    }
    ping(&stream).unwrap();

    assert_eq!(fixture.worker(), Ok(worker));
    fixture.assert_no_warnings();
    let status = wait_applied(&agent);
    let fields = ["reloads", "revivals", "repairs", "is_running"].map(|field| &status[field]);
    assert_eq!(json!(fields), json!([1, 0, 0, true]));
    let csv = host
        .get((Ipv4Addr::LOCALHOST, 3212).into(), "/;csv")
        .unwrap();
    // A host without seeds is closed.
    assert_eq!(csv.header("access-control-allow-origin"), None);
    assert!(csv.body.starts_with("# pxname,svname,"), "{}", csv.body);
    assert_eq!(metric(&agent, "sidecar_haproxy_applied "), Ok(1.0));
}

#[test]
fn connections_to_an_instance_added_at_run_time_are_reused() {
    const REQUESTS: usize = 100;
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    let mut agent = fixture.start(&[web(WEB)]);
    let worker = fixture.worker().unwrap();
    announce(&fixture.lab, &mut agent, &[web(WEB), web(OTHER)]);
    wait_served(host, OTHER, "web");

    let accepted = || {
        let counters = execute(host, "nstat --ignore --noupdate TcpPassiveOpens").unwrap();
        let mut numbers = counters.split_whitespace().map(str::parse::<usize>);
        numbers.find_map(Result::ok).unwrap()
    };
    let before = accepted();
    // curl sends all requests over one connection.
    let curl = format!("curl -fsS http://{}/?[1-{REQUESTS}]", proxied(OTHER));
    execute(host, &curl).unwrap();
    let connections = accepted() - before;
    assert!(connections <= REQUESTS / 10, "{connections} connections");
    // After a reload, the server would be one of the configuration file.
    assert_eq!(fixture.worker(), Ok(worker));

    announce(&fixture.lab, &mut agent, &[web(WEB)]);
    wait("idle connections do not keep the server", || {
        let servers = fixture.admin("show servers state")?;
        ensure(servers.matches(" solo-").count() == 2, servers)
    });
    wait_applied(&agent);
}

#[test]
fn haproxy_outlives_its_agent_and_is_taken_over() {
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    let mut agent = fixture.start(&[web(WEB), tcp_echo(ECHO)]);
    let (worker, stream) = (fixture.worker().unwrap(), connect_echo(host, ECHO).unwrap());
    let is_serving = || serves(host, WEB, "web").and_then(|()| ping(&stream));

    agent.kill();
    throughout("HAProxy serves", Duration::from_secs(1), is_serving);
    write_services(&fixture.lab, host, &[web(WEB), tcp_echo(ECHO), web(OTHER)]);
    agent.restart();
    wait("the next agent applies the change", || {
        is_serving().unwrap();
        serves(host, OTHER, "web")
    });
    assert_eq!(fixture.worker(), Ok(worker));
    assert_eq!(haproxy_status(&agent).unwrap()["reloads"], 0);

    stop(&mut agent, Signal::USR1);
    is_serving().unwrap();
    agent.restart();
    wait_applied(&agent);
    assert_eq!(fixture.worker(), Ok(worker));

    stop(&mut agent, Signal::TERM);
    wait("the port is closed", || is_closed(host, WEB));
    ping(&stream).unwrap();
    drop(stream);
    wait("HAProxy ends", || {
        equals(fixture.haproxy.processes().first(), None)
    });
}

#[test]
fn manual_changes_are_repaired_and_counted() {
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    let agent = fixture.start(&[web(WEB)]);
    let repairs = || metric(&agent, "sidecar_haproxy_repairs_total").unwrap();
    // POOL and SERVER are placeholders for the port's current backend and server.
    for command in [
        "del map current/ports.map 10001",
        "set map current/ports.map 10001 h3",
        "add map current/ports.map 10044 POOL",
        "add map current/ports.map nonsense POOL",
        "set server SERVER state maint",
        "set server SERVER state drain",
        "set server SERVER addr 192.0.2.1 port 9",
        "set weight SERVER 77",
        "set server SERVER state maint;del server SERVER",
        "add server POOL/stranger 192.0.2.1:9;enable server POOL/stranger",
    ] {
        let (pool, server) = wait("the port has a server", || fixture.web_server());
        let command = command.replace("SERVER", &server).replace("POOL", &pool);
        let before = repairs();
        fixture.admin(&command).unwrap();
        eventually(&command, REPAIRED, || ensure(repairs() > before, before));
        assert_eq!(serves(host, WEB, "web"), Ok(()), "{command}");
        assert_eq!(is_closed(host, 10044), Ok(()), "{command}");
    }
    wait("no manual change is left", || {
        let map = fixture.admin("show map current/ports.map")?;
        let servers = fixture.admin("show servers state")?;
        let count = |part| servers.lines().filter(|line| line.contains(part)).count();
        // One server is for gRPC, and one for all other requests.
        let counts = [map.lines().count(), count("stranger"), count(" solo-")];
        ensure(counts == [1, 0, 2], (&map, &servers))
    });
}

#[test]
fn dead_or_unreachable_haproxy_returns_with_its_routes() {
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    let mut agent = fixture.start(&[web(WEB), tcp_echo(ECHO)]);
    for (kills_master, revivals) in [(false, 1), (true, 2)] {
        let worker = fixture.worker().unwrap();
        let process = if kills_master {
            fixture.master()
        } else {
            worker
        };
        send_signal(process, Signal::KILL);
        wait("another worker runs", || fixture.has_other_worker(worker));
        wait_served(host, WEB, "web");
        wait_count(&agent, "revivals", revivals);
    }

    // Without its sockets, HAProxy is replaced, and finishes its open connections.
    let (worker, stream) = (fixture.worker().unwrap(), connect_echo(host, ECHO).unwrap());
    fs::remove_file(fixture.path("admin.sock")).unwrap();
    fs::remove_file(fixture.path("master.sock")).unwrap();
    wait("an HAProxy with sockets runs", || {
        serves(host, WEB, "web")
            .and_then(|()| ping(&stream))
            .unwrap();
        fixture
            .has_other_worker(worker)
            .and_then(|()| applied(&agent))
    });
    ping(&stream).unwrap();

    // HAProxy restarts from its start files while no agent runs.
    agent.kill();
    let killed = fixture.worker().unwrap();
    send_signal(fixture.master(), Signal::KILL);
    wait("HAProxy has ended", || is_closed(host, WEB));
    let dir = fixture.haproxy.dir().display();
    let files = "-f current/haproxy.cfg -p haproxy.pid -S unix@master.sock";
    execute(host, &format!("haproxy -W -D -C {dir} {files}")).unwrap();
    serves(host, WEB, "web").unwrap();
    let worker = fixture.worker().unwrap();
    assert_ne!(worker, killed);
    agent.restart();
    wait_applied(&agent);
    assert_eq!(fixture.worker(), Ok(worker));

    // A frozen worker is reported and not replaced.
    send_signal(worker, Signal::STOP);
    wait_trouble(&agent, "has not answered");
    send_signal(worker, Signal::CONT);
    wait_applied(&agent);
    assert_eq!(fixture.worker(), Ok(worker));
}

#[test]
fn haproxy_killed_during_its_start_is_replaced_at_once() {
    let fixture = RuntimeFixture::new();
    // The start command returns when the daemon has started, and here the daemon is already dead by then.
    let (pid_file, fatal) = (fixture.haproxy.pid_file(), fixture.lab.write("fatal", ""));
    let agent = fixture.start_wrapped(&format!(
        "#!/bin/sh\n\
         haproxy \"$@\" || exit\n\
         [ -e {fatal:?} ] || exit 0\n\
         until [ -s {pid_file:?} ]; do sleep 0.01; done\n\
         kill -9 -$(cat {pid_file:?})\n\
         rm {fatal:?}\n"
    ));
    wait("the first one is killed", || equals(fatal.exists(), false));
    eventually("the next one serves", RELOADED, || {
        serves(&agent.host, WEB, "web")
    });
    wait_applied(&agent);
}

#[test]
fn more_ports_or_pools_take_one_seamless_reload() {
    let fixture = RuntimeFixture::new();
    let (lab, host) = (&fixture.lab, fixture.lab.host(0));
    let foreign = host.listen(any(10050));
    let base_and = |more: &[Value]| [&[web(WEB), tcp_echo(ECHO)], more].concat();
    let mut agent = fixture.start(&base_and(&[]));
    let stream = connect_echo(host, ECHO).unwrap();
    let assert_serving = || {
        serves(host, WEB, "web")
            .and_then(|()| ping(&stream))
            .unwrap();
    };
    wait_count(&agent, "reloads", 1);

    announce(lab, &mut agent, &base_and(&[web(OUTSIDE)]));
    wait("a port outside the range is opened", || {
        assert_serving();
        serves(host, OUTSIDE, "web")
    });
    wait_count(&agent, "reloads", 2);

    let many = Vec::from_iter((10020..10032).map(tcp_echo));
    announce(lab, &mut agent, &base_and(&many));
    wait("all services have a pool", || {
        assert_serving();
        (10020..10032).try_for_each(|port| connect_echo(host, port).map(drop))
    });
    wait_count(&agent, "reloads", 3);

    // HAProxy cannot open a port that another program uses. The other ports still work.
    announce(lab, &mut agent, &base_and(&[web(10050)]));
    wait_trouble(&agent, "ServicePorts 10050 cannot be opened");
    assert_serving();
    drop(foreign);
    wait_served(host, 10050, "web");
    wait_applied(&agent);
    assert_serving();
}

#[test]
fn connection_survives_more_than_fifty_reloads() {
    let fixture = RuntimeFixture::new();
    let mut agent = fixture.start(&[web(WEB), tcp_echo(ECHO)]);
    let stream = connect_echo(&agent.host, ECHO).unwrap();
    stop(&mut agent, Signal::USR1);
    (0..53).for_each(|_| fixture.reload());
    ping(&stream).unwrap();
}

#[test]
fn slow_reload_is_awaited_and_the_next_port_opens() {
    let fixture = RuntimeFixture::new();
    // Only a reload executes the program with this variable.
    let mut agent = fixture.start_wrapped(
        "#!/bin/bash\n[ -z \"$HAPROXY_MWORKER_REEXEC\" ] || sleep 3\nexec -a \"$0\" haproxy \"$@\"\n",
    );
    wait_served(&agent.host, WEB, "web");
    let mut services = vec![web(WEB)];
    for (port, reloads) in [(OUTSIDE, 2), (OUTSIDE + 1, 3)] {
        services.push(web(port));
        announce(&fixture.lab, &mut agent, &services);
        wait_served(&agent.host, port, "web");
        wait_count(&agent, "reloads", reloads);
    }
    assert_eq!(agent.count_log_lines("another program listens there"), 0);
    assert_eq!(agent.count_log_lines("does not serve all services"), 0);
}

#[test]
fn removed_service_is_not_logged_as_an_emergency() {
    let fixture = RuntimeFixture::new();
    let syslog = fixture
        .lab
        .host(0)
        .bind_udp((Ipv4Addr::LOCALHOST, 514).into());
    syslog.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
    let mut agent = fixture.start(&[web(WEB), web(OTHER)]);
    announce(&fixture.lab, &mut agent, &[web(WEB)]);
    wait("HAProxy logs the removal", || {
        let (message, _) = receive(&syslog)?;
        // `<24>` is facility 3 with severity 0, an emergency.
        let priority: u8 = message.split(['<', '>']).nth(1).unwrap().parse().unwrap();
        assert!(priority % 8 >= 3, "{message}");
        contains(message, "no server available")
    });
}

#[test]
fn reload_fits_the_limits_of_the_running_haproxy() {
    let fixture = RuntimeFixture::new();
    let mut agent = fixture.start(&[web(WEB)]);
    let (current, maximum) = (Some(4096), Some(4096));
    let master = Pid::from_raw(fixture.master());
    prlimit(master, Resource::Nofile, Rlimit { current, maximum }).unwrap();
    announce(&fixture.lab, &mut agent, &[web(WEB), web(OUTSIDE)]);
    wait_served(&agent.host, OUTSIDE, "web");
    wait_applied(&agent);
}

#[test]
fn second_agent_cannot_control_the_same_haproxy() {
    let fixture = RuntimeFixture::of(&["solo", "other"]);
    let first = fixture.start(&[web(WEB)]);
    let second = AgentBuilder::new(&fixture.lab, 1);
    let second = fixture.haproxy.with_ports(second, "10000-10099").start();
    wait_trouble(&second, "another agent controls");
    wait_applied(&first);
}

#[test]
fn websockets_are_carried_over_ipv6() {
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    websocket_echo(host, (Ipv6Addr::LOCALHOST, 8002).into());
    let mut socket = target("socket", "ws", 8002, WEB);
    socket["Service"]["Ports"][0]["IP"] = json!("::1");
    let agent = fixture
        .agent(&[socket])
        .env("SIDECAR_BIND_IP", "::1")
        .start();
    wait_applied(&agent);
    connect_websocket(host, (Ipv6Addr::LOCALHOST, WEB).into());
    fixture.assert_no_warnings();
}

#[test]
fn unwritable_start_files_are_reported_and_block_no_change() {
    let fixture = RuntimeFixture::new();
    let host = fixture.lab.host(0);
    let mut agent = fixture.start(&[web(WEB)]);

    // The start files alternate between two directories. Block both.
    let blocked = [fixture.path("boot-a"), fixture.path("boot-b")];
    for path in &blocked {
        // The directory may not exist yet.
        let _ = fs::remove_dir_all(path);
        fs::write(path, "").unwrap();
    }
    announce(&fixture.lab, &mut agent, &[web(OTHER)]);
    wait_served(host, OTHER, "web");
    wait("the old port is closed", || is_closed(host, WEB));
    wait_trouble(&agent, "/boot-");
    assert_eq!(haproxy_status(&agent).unwrap()["state"], "applied");
    blocked.iter().try_for_each(fs::remove_file).unwrap();
    // The files are written by the check that follows a change.
    wait("the files are written", || {
        applied(&agent)?;
        let map = fs::read_to_string(fixture.path("current/ports.map")).map_err(describe)?;
        ensure(map.trim().starts_with("10002 "), map)
    });
}

#[test]
fn agent_is_not_ready_until_haproxy_has_started() {
    let fixture = RuntimeFixture::new();
    let dir = fixture.haproxy.dir();
    // A file is in the place of the directory.
    fs::remove_dir(dir)
        .and_then(|()| fs::write(dir, ""))
        .unwrap();
    let agent = fixture.agent(&[web(WEB)]).start();
    let path = dir.to_str().unwrap();
    wait_trouble(&agent, path);
    let is_waiting = || {
        let ready = agent.api("/ready").map_err(describe)?;
        let has_reason = ready.body.contains("\"trouble\":") && ready.body.contains(path);
        ensure(ready.status == 503 && has_reason, ready)
    };
    wait("readiness has the reason", is_waiting);
    // Longer than the agent waits for a data plane without trouble.
    throughout("the agent waits", Duration::from_secs(12), is_waiting);
    fs::remove_file(dir).unwrap();
    wait_ready(&agent);
    serves(&agent.host, WEB, "web").unwrap();
}

/// The agent cannot know the threads and groups that settings of the operator, or a new version, give HAProxy.
#[test]
fn haproxy_starts_with_many_threads_and_few_file_descriptors() {
    let fixture = RuntimeFixture::new();
    let threads = fixture
        .lab
        .write("threads.cfg", "global\n    nbthread 64\n");
    let script = format!("#!/bin/bash\nexec -a \"$0\" haproxy -f {threads:?} \"$@\"\n");
    let script = fixture.lab.script("haproxy-wrapper", &script);
    let agent = with_file_limit(fixture.agent(&[web(WEB)]), 4096);
    let agent = agent.env("SIDECAR_HAPROXY_BINARY", &script.display().to_string());
    let agent = agent.start();
    wait_applied(&agent);
    wait_served(&agent.host, WEB, "web");
}
