//! A real HAProxy with a generated configuration file: routes, cost of a reload, and failures of templates, commands,
//! the disk and HAProxy itself.

use std::{
    fs,
    io::Write as _,
    net::Ipv4Addr,
    os::unix::fs::{FileTypeExt as _, PermissionsExt as _},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use blackbox::{
    Agent, AgentBuilder, Haproxy, Lab, Responder, Route, echo, haproxy_status, require, throughout,
    under_load, websocket_echo,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{agent::stop, check::*, plane::*};

const WEB: u16 = 9701;
const ECHO: u16 = 9702;
const MORE: u16 = 9703;

fn web(service_port: u16) -> Value {
    target(&format!("web{service_port}"), "http", 8301, service_port)
}

/// One host with a web server and the files of an HAProxy.
struct ClassicFixture {
    haproxy: Haproxy,
    _web: Responder,
    lab: Lab,
}

impl ClassicFixture {
    fn new() -> Self {
        let lab = Lab::new(&["solo"]);
        Self {
            haproxy: Haproxy::new(&lab, "haproxy"),
            _web: respond(lab.host(0), 8301, "web"),
            lab,
        }
    }

    fn agent(&self, services: &[Value]) -> AgentBuilder<'_> {
        let agent = AgentBuilder::new(&self.lab, 0).services(services);
        self.haproxy.driven_by(agent)
    }

    /// Writes the template and returns its path.
    fn template(&self, source: &str) -> String {
        self.lab.write("template.cfg", source).display().to_string()
    }
}

/// Starts an agent and waits until HAProxy serves [`WEB`] and its start is complete.
fn start(agent: AgentBuilder<'_>) -> Agent {
    let agent = agent.start();
    wait_served(&agent.host, WEB, "web");
    wait_reload(&agent, 0);
    agent
}

fn wait_state(agent: &Agent, state: &str) -> Value {
    wait(state, || {
        let status = haproxy_status(agent)?;
        ensure(status["state"] == state, &status).map(|()| status)
    })
}

fn reloads(agent: &Agent) -> u64 {
    haproxy_status(agent).unwrap()["reloads"].as_u64().unwrap()
}

/// Waits until the number of reloads exceeds `before`. HAProxy serves a moment before its start command has ended, its
/// pid file is written and the reload is counted.
fn wait_reload(agent: &Agent, before: u64) {
    wait("HAProxy is reloaded", || {
        ensure(reloads(agent) > before, before)
    });
}

#[test]
fn built_in_template_serves_every_mode_and_statistics() {
    let fixture = ClassicFixture::new();
    let (host, haproxy) = (fixture.lab.host(0), &fixture.haproxy);
    echo(host, any(8302));
    websocket_echo(host, any(8303));
    let agent = start(
        fixture
            .agent(&[
                target("web", "http", 8301, WEB),
                target("echo", "tcp", 8302, ECHO),
                target("socket", "ws", 8303, MORE),
            ])
            .first_host(),
    );
    connect_echo(host, ECHO).unwrap();
    connect_websocket(host, proxied(MORE));

    let check = host.run(&["haproxy", "-c", "-f", haproxy.config().to_str().unwrap()]);
    let has_warning = String::from_utf8_lossy(&check.stderr).contains("WARNING");
    assert!(check.status.success() && !has_warning, "{check:?}");

    let csv = host
        .get((Ipv4Addr::LOCALHOST, 3212).into(), "/;csv")
        .unwrap();
    assert_eq!(csv.header("access-control-allow-origin"), Some("*"));
    assert!(csv.body.starts_with("# pxname,svname,"), "{}", csv.body);
    let id = &agent.instances("web").unwrap()[0].id;
    contains(csv.body, &format!("web-{WEB},solo-{id},")).unwrap();
    let socket = fs::metadata(haproxy.dir().join("haproxy_stats.sock")).unwrap();
    assert!(socket.file_type().is_socket());
    assert_eq!(socket.permissions().mode() & 0o777, 0o660);
    let status = wait_state(&agent, "applied");
    assert_eq!(status["mode"], "classic");
    assert_eq!(status["is_running"], true);
}

#[test]
fn bad_template_or_configuration_keeps_file_and_process() {
    let fixture = ClassicFixture::new();
    let (host, haproxy) = (fixture.lab.host(0), &fixture.haproxy);
    let good = "{{ range $n, $l := .Services }}{{ range $p, $_ := getPorts $n }}\
                listen {{ sanitizeName $n }}\n mode {{ getMode $n }}\n bind {{ bindIP }}:{{ $p }}\n\
                {{ range $l }} server {{ .Hostname }}-{{ .ID }} {{ ipFor $p . }}:{{ portFor $p . }}\n\
                {{ end }} timeout connect 1s\n timeout client 9s\n timeout server 9s\n{{ end }}{{ end }}";
    let agent = fixture
        .agent(&[web(WEB)])
        .env_remove("SIDECAR_HAPROXY_MODE");
    let agent = start(agent.env("HAPROXY_TEMPLATE_FILE", &fixture.template(good)));
    let before = (haproxy.text(), haproxy.pids());
    let head = "listen web9701\n mode http\n bind 192.168.168.168:9701\n";
    assert!(before.0.starts_with(head), "{before:?}");

    let smtp = "listen x\n bind 127.0.0.1:1\n mode smtp\n";
    for (source, step, reason) in [
        ("{{ .Nope }}", "template", "can't evaluate field Nope"),
        ("{{ if }}", "template", "1:"),
        (smtp, "verify", "unknown proxy mode 'smtp'"),
    ] {
        fixture.template(source);
        wait("the failure is reported", || {
            let status = wait_state(&agent, "failed");
            let trouble = status["trouble"].as_str().unwrap_or_default();
            ensure(
                trouble.starts_with(step) && trouble.contains(reason),
                trouble,
            )
        });
        let series = format!("sidecar_haproxy_failures_total{{step=\"{step}\"}}");
        assert!(metric(&agent, &series).unwrap() >= 1.0);
        assert_eq!((haproxy.text(), haproxy.pids()), before);
        serves(host, WEB, "web").unwrap();
        let entries = fs::read_dir(haproxy.dir()).unwrap().flatten();
        let mut names = Vec::from_iter(entries.map(|entry| entry.file_name()));
        names.sort();
        assert_eq!(names, ["haproxy.cfg", "haproxy.pid"]);
    }

    fixture.template(&good.replace("9s", "8s"));
    wait_state(&agent, "applied");
    contains(haproxy.text(), "timeout client 8s").unwrap();
    assert_ne!(haproxy.pids(), before.1);
    serves(host, WEB, "web").unwrap();
}

#[test]
fn runs_custom_commands_and_restores_a_rejected_file() {
    let fixture = ClassicFixture::new();
    let (log, config) = (
        fixture.haproxy.dir().join("commands"),
        fixture.haproxy.config(),
    );
    let config = config.display();
    let template = fixture.template(
        "{{ .User }} {{ .Group }} {{ bindIP }} {{ range .Services.web9701 }}{{ ipFor \"9701\" . }} {{ end }}",
    );
    let verify = format!("[[ -n $BASH ]] && echo verify $(cat {config}) >> {log:?}");
    let reload = format!("echo reload $(cat {config}) >> {log:?}");
    let mut agent = fixture
        .agent(&[web(WEB)])
        .env("HAPROXY_TEMPLATE_FILE", &template)
        .env("HAPROXY_BIND_IP", "127.0.0.1")
        .env("HAPROXY_USER", "www")
        .env("HAPROXY_GROUP", "web")
        .env("HAPROXY_USE_HOSTNAMES", "true")
        .env("HAPROXY_VERIFY_COMMAND", &verify)
        .env("HAPROXY_RELOAD_COMMAND", &reload)
        .start();
    let logged = || fs::read_to_string(&log).unwrap_or_default();
    let first = "verify www web 127.0.0.1 solo\nreload www web 127.0.0.1 solo\n";
    wait("both commands run", || equals(logged(), first));
    // The new file was verified under another name before it replaced the old one.
    fixture.template("second {{ len .Services }}");
    let second = "verify second 1\nreload second 1\n";
    wait("both commands run again", || contains(logged(), second));

    // This command has no placeholder for the file, but reads it anyway.
    let script = format!("! grep -q bad {config}\n");
    let script = fixture.lab.write("verify.sh", &script);
    agent.set_env("HAPROXY_VERIFY_COMMAND", &format!("sh {script:?}"));
    agent.restart();
    wait_state(&agent, "applied");
    fixture.template("bad");
    wait_state(&agent, "failed");
    assert_eq!(fixture.haproxy.text(), "second 1\n");
    assert!(!logged().contains("bad"));
}

#[test]
fn restarts_dead_haproxy_and_ignores_a_stale_pid_file() {
    let fixture = ClassicFixture::new();
    let haproxy = &fixture.haproxy;
    // The signal for HAProxy's graceful shutdown would end this process.
    let mut foreign = fixture.lab.spawn(0, "foreign", &["sleep", "1000"]);
    fs::write(haproxy.pid_file(), foreign.pid().to_string()).unwrap();
    let agent = start(fixture.agent(&[web(WEB)]));
    assert_eq!(foreign.exit_status(), None);

    let before = haproxy.pids();
    haproxy.kill();
    wait("the restart is counted", || {
        let status = wait_state(&agent, "applied");
        equals(
            json!([status["revivals"], status["is_running"]]),
            json!([1, true]),
        )
    });
    serves(&agent.host, WEB, "web").unwrap();
    assert_ne!(haproxy.pids(), before);
    let message = "HAProxy was not running and has been started again";
    contains(agent.log(), message).unwrap();
}

#[test]
fn connections_survive_reloads_and_equal_state_causes_none() {
    let fixture = ClassicFixture::new();
    let (host, haproxy) = (fixture.lab.host(0), &fixture.haproxy);
    echo(host, any(8302));
    let mut services = vec![web(WEB), target("echo", "tcp", 8302, ECHO)];
    let mut agent = start(fixture.agent(&services));
    let stream = connect_echo(host, ECHO).unwrap();
    let (count, pids) = (reloads(&agent), haproxy.pids());
    services.push(web(MORE));
    announce(&fixture.lab, &mut agent, &services);
    wait_served(host, MORE, "web");
    wait_reload(&agent, count);
    assert_ne!(haproxy.pids(), pids);
    ping(&stream).unwrap();

    let before = (reloads(&agent), haproxy.text());
    services.reverse();
    announce(&fixture.lab, &mut agent, &services);
    throughout("nothing changes", Duration::from_secs(2), || {
        equals(&(reloads(&agent), haproxy.text()), &before)
    });

    // An agent that ends or is replaced leaves HAProxy unchanged until its view is complete.
    stop(&mut agent, Signal::TERM);
    serves(host, WEB, "web").unwrap();
    agent.restart();
    wait_state(&agent, "applied");
    serves(host, MORE, "web").unwrap();
    ping(&stream).unwrap();
}

/// A small file system mounted at a directory. Unmounted on drop.
pub(crate) struct Mount(String);

impl Mount {
    pub(crate) fn new(dir: &str) -> Self {
        let mount = Self(dir.to_owned());
        mount.run(&["-t", "tmpfs", "-o", "size=128k", "tmpfs"]);
        mount
    }

    pub(crate) fn remount(&self, option: &str) {
        self.run(&["-o", &format!("remount,{option}")]);
    }

    fn run(&self, options: &[&str]) {
        let mut mount = Command::new(require("mount"));
        let output = mount.args(options).arg(&self.0).output().unwrap();
        assert!(output.status.success(), "{options:?}: {output:?}");
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").args(["-l", &self.0]).output();
    }
}

#[test]
fn full_or_read_only_disk_keeps_the_last_file() {
    let fixture = ClassicFixture::new();
    let (lab, host, haproxy) = (&fixture.lab, fixture.lab.host(0), &fixture.haproxy);
    let disk = Mount::new(haproxy.dir().to_str().unwrap());
    let pid_file = lab.dir().join("haproxy.pid").display().to_string();
    let mut agent = start(
        fixture
            .agent(&[web(WEB)])
            .env("HAPROXY_PID_FILE", &pid_file),
    );
    let config = haproxy.text();

    let ballast = haproxy.dir().join("ballast");
    let mut file = fs::File::create(&ballast).unwrap();
    while file.write_all(&[0; 512]).is_ok() {}
    drop(file);
    announce(lab, &mut agent, &[WEB, MORE].map(web));
    let status = wait_state(&agent, "failed");
    contains(&status["trouble"], "cannot write").unwrap();
    contains(&status["trouble"], "No space left").unwrap();
    assert_eq!(haproxy.text(), config);
    serves(host, WEB, "web").unwrap();
    fs::remove_file(&ballast).unwrap();
    wait_served(host, MORE, "web");
    wait_state(&agent, "applied");

    disk.remount("ro");
    announce(lab, &mut agent, &[WEB, MORE, MORE + 1].map(web));
    wait_state(&agent, "failed");
    serves(host, MORE, "web").unwrap();
    disk.remount("rw");
    wait_served(host, MORE + 1, "web");
}

#[test]
fn hundred_changes_in_a_second_cause_few_reloads() {
    let fixture = ClassicFixture::new();
    let mut agent = start(fixture.agent(&[web(WEB)]));
    let counts = |agent: &Agent| {
        (
            agent.count_log_lines("static file read") as u64,
            reloads(agent),
        )
    };
    let (before, start) = (counts(&agent), Instant::now());
    for port in 9801..=9900 {
        let moving = target("moving", "http", 8301, port);
        announce(&fixture.lab, &mut agent, &[web(WEB), moving]);
        // The rate of the changes.
        thread::sleep(Duration::from_millis(10));
    }
    wait_served(&agent.host, 9900, "web");
    let after = counts(&agent);
    let (changes, reloads) = (after.0 - before.0, after.1 - before.1);
    let is_few = reloads < changes && reloads <= start.elapsed().as_secs() + 2;
    assert!(is_few, "{reloads} reloads for {changes} changes");
    assert_eq!(agent.host.route(9899), Route::Closed);
}

#[test]
fn reloads_under_load_fail_no_request() {
    let fixture = ClassicFixture::new();
    let agent = fixture.agent(&[web(WEB)]);
    let mut agent = start(agent.env("SIDECAR_HAPROXY_HOLD_DOWN", "0s"));
    let before = reloads(&agent);
    let requests = under_load(fixture.lab.host(0), &[WEB, WEB], || {
        for number in 0..10 {
            // An edited service has another ID. It stays in the configuration all the same.
            let edited = with(web(WEB), "Image", format!("web:{number}"));
            announce(&fixture.lab, &mut agent, &[edited, web(9800 + number)]);
            wait_reload(&agent, before + u64::from(number));
        }
    });
    assert!(requests > 50, "only {requests} requests");
}

#[test]
fn haproxy_starts_with_few_file_descriptors() {
    let fixture = ClassicFixture::new();
    let agent = start(with_file_limit(fixture.agent(&[web(WEB)]), 4096));
    wait_state(&agent, "applied");
}
