//! Rolling upgrades of a cluster from another build, and the downgrade. `tests/compatibility` runs these tests with a
//! released build. Otherwise both builds are the same.

use std::{path::PathBuf, process::Command, time::Duration};

use blackbox::{
    Agent, AgentBuilder, Answer, Bootstrap, Envoy, Exit, Haproxy, Host, Lab, PROXY_IP, Process,
    Responder, Route, Status, Traffic, eventually, sidecar,
};
use rustix::process::Signal;
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
/// Request rate on each host.
const PER_SECOND: u32 = 100;
/// Number of upgrades of the whole cluster, each followed by a downgrade.
const ROUNDS: usize = 3;
const SETTLED: Duration = Duration::from_secs(15);
const STOPPED: Duration = Duration::from_secs(8);

/// The old build: `SIDECAR_BIN_BEFORE`, or the one under test.
pub(crate) fn before() -> PathBuf {
    std::env::var_os("SIDECAR_BIN_BEFORE").map_or_else(sidecar, PathBuf::from)
}

fn service() -> Value {
    json!({
        "Service": {
            "Name": "web",
            "Ports": [{ "Type": "tcp", "Port": PORT, "ServicePort": SERVICE_PORT }],
        },
        "Check": { "Type": "HttpGet", "Args": format!("http://127.0.0.1:{PORT}/") },
    })
}

fn backend(lab: &Lab, host: usize) -> Process {
    let name = NAMES[host];
    let listen = format!("0.0.0.0:{PORT}");
    let command = [env!("CARGO_BIN_EXE_lab-backend"), &listen, name];
    lab.program(host, &format!("backend-{name}"), &command)
}

/// Stops an agent without a graceful leave and starts this build in its place.
pub(crate) fn replace(agent: &mut Agent, build: &std::path::Path) {
    replace_after(agent, build, || ());
}

/// Like [`replace`]; `change` happens while there is no agent.
fn replace_after(agent: &mut Agent, build: &std::path::Path, change: impl FnOnce()) {
    agent.signal(Signal::USR1);
    assert_eq!(agent.ends(STOPPED).0, Exit::Code(0));
    change();
    agent.replace_program(build);
    agent.restart();
    eventually("the agent is ready", SETTLED, || agent.expect_ready());
}

#[test]
fn an_upgrade_host_by_host_and_the_way_back_fail_no_request() {
    let lab = Lab::new(&NAMES);
    let _services = [0, 1, 2].map(|host| backend(&lab, host));
    let mut agents = [0, 1, 2].map(|host| {
        let agent = AgentBuilder::new(&lab, host).services(&[service()]);
        agent.program(&before()).start()
    });
    let reached = || {
        lab.hosts().iter().try_for_each(|host| {
            let answers = host.answers(SERVICE_PORT, 12)?;
            let all = answers.keys().eq(NAMES.iter());
            all.then_some(())
                .ok_or_else(|| format!("{}: {answers:?}", host.name))
        })
    };
    eventually("all hosts route to all hosts", SETTLED, reached);

    let traffic: Vec<Traffic> = lab
        .hosts()
        .iter()
        .map(|host| Traffic::start(host, (PROXY_IP, SERVICE_PORT).into(), PER_SECOND))
        .collect();
    let builds = [sidecar(), before()];
    for build in builds.iter().cycle().take(ROUNDS * builds.len()) {
        for agent in &mut agents {
            replace(agent, build);
            eventually("all hosts route to all hosts", SETTLED, reached);
        }
    }
    for (host, traffic) in lab.hosts().iter().zip(traffic) {
        let report = traffic.stop();
        println!(
            "{}: {} requests, {} failed, 99 % within {:?}, the longest {:?}",
            host.name,
            report.requests,
            report.failed,
            report.time(0.99),
            report.time(1.0)
        );
        assert_eq!(report.failed, 0, "{}: {:#?}", host.name, report.failures);
        let answers = &report.answers;
        assert!(answers.keys().eq(NAMES.iter()), "{answers:?}");
    }
}

/// Hosts by their data plane.
const PLANES: [&str; 5] = ["builtin", "kernel", "runtime", "classic", "envoy"];
/// HAProxy in runtime mode listens on ports from this one on.
const SHOP_PORT: u16 = 10_000;
/// Port whose owner changes with each upgrade.
const DISPUTED_PORT: u16 = 10_001;
/// Port of the first new service.
const NEW_PORT: u16 = 10_002;

fn target(name: &str, port: u16, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name,
            "Ports": [{ "Type": "tcp", "Port": port, "ServicePort": service_port }],
        },
        "Check": { "Type": "HttpGet", "Args": format!("http://127.0.0.1:{port}/health") },
    })
}

/// Services of the first host before each upgrade: `shop`, the owner of [`DISPUTED_PORT`], and the latest new service.
fn targets(upgrade: u16) -> Vec<Value> {
    let (owner, port) = owner(upgrade);
    let newest = target("newest", PORT, NEW_PORT + upgrade);
    let shop = target("shop", PORT, SHOP_PORT);
    vec![shop, target(owner, port, DISPUTED_PORT), newest]
}

/// Owner of [`DISPUTED_PORT`], and the port of its instance.
fn owner(upgrade: u16) -> (&'static str, u16) {
    match upgrade % 2 {
        0 => ("billing", PORT + 1),
        _ => ("orders", PORT + 2),
    }
}

#[test]
fn every_data_plane_follows_changes_during_and_after_upgrades() {
    let lab = Lab::new(&PLANES);
    let _shops = Responder::on_each(&lab, PORT);
    let _owners = [0, 1].map(|number| {
        let (name, port) = owner(number);
        let owner = Responder::start(lab.host(0), ([0, 0, 0, 0], port).into());
        owner.set("/", Answer::ok(name));
        owner
    });
    let (runtime, classic) = (Haproxy::new(&lab, "run"), Haproxy::new(&lab, "classic"));
    let _envoy = Envoy::start(&lab, 4, &Bootstrap::ours());
    let mut agents: Vec<Agent> = PLANES
        .iter()
        .enumerate()
        .map(|(number, plane)| {
            let services = match number {
                0 => targets(0),
                _ => vec![target("shop", PORT, SHOP_PORT)],
            };
            let agent = AgentBuilder::new(&lab, number).services(&services);
            let agent = agent.program(&before());
            match *plane {
                "runtime" => runtime.with_ports(agent, "10000-10019").start(),
                "classic" => classic.driven_by(agent).start(),
                "kernel" => agent.kernel().start(),
                plane => agent.env("SIDECAR_PROXY", plane).start(),
            }
        })
        .collect();
    let routes_follow = |upgrade: u16| {
        lab.hosts().iter().try_for_each(|host| {
            let shops = host.answers(SHOP_PORT, 3 * PLANES.len())?;
            if shops.len() < PLANES.len() {
                return Err(format!("{}: {shops:?}", host.name));
            }
            let newest = Route::Answer(PLANES[0].to_owned());
            host.expect_route(NEW_PORT + upgrade, &newest)?;
            let owner = Route::Answer(owner(upgrade).0.to_owned());
            host.expect_route(DISPUTED_PORT, &owner)
        })
    };
    eventually("all hosts have all routes", SETTLED, || routes_follow(0));
    let mut upgrade = 0;
    for build in [sidecar(), before()] {
        for number in 0..agents.len() {
            upgrade += 1;
            let traffic =
                Traffic::start(lab.host(number), (PROXY_IP, SHOP_PORT).into(), PER_SECOND);
            replace_after(&mut agents[number], &build, || {
                lab.write(
                    "static-builtin.json",
                    &Value::from(targets(upgrade)).to_string(),
                );
            });
            let what = format!("all hosts have the routes after upgrade {upgrade}");
            eventually(&what, SETTLED, || routes_follow(upgrade));
            let (plane, report) = (PLANES[number], traffic.stop());
            println!(
                "upgrade {upgrade}, {plane}: {} requests, {} failed",
                report.requests, report.failed
            );
            assert!(report.requests > 0, "{plane}");
            // Each reload of classic mode closes idle connections, and a request can cross that.
            let crossed = report
                .failures
                .iter()
                .filter(|failure| failure.kept && plane == "classic");
            assert_eq!(
                report.failed,
                crossed.count().min(1),
                "{plane}: {:#?}",
                report.failures
            );
            let drained = &agents[(number + 1) % PLANES.len()];
            let program = build.display().to_string();
            drained.host.said(&[&program, "drain", "shop", "--wait"]);
            let routes_without = |host: &Host| {
                let shops = host.answers(SHOP_PORT, 3 * PLANES.len())?;
                match shops.get(&drained.host.name) {
                    Some(wrong) => Err(format!("{}: {wrong} of {shops:?}", host.name)),
                    None => Ok(()),
                }
            };
            // A drain that this build has confirmed holds for every request that follows.
            let (replaced, others) = lab.hosts().split_at(number + 1);
            let (current, earlier) = match upgrade {
                ..=5 => (replaced, others),
                _ => (others, replaced),
            };
            for host in current {
                assert_eq!(routes_without(host), Ok(()), "upgrade {upgrade}");
            }
            eventually("earlier builds follow the drain", SETTLED, || {
                earlier.iter().try_for_each(|host| routes_without(host))
            });
            drained.host.said(&[&program, "undrain", "shop"]);
        }
    }
}

/// All settings that a build prints, with their defaults: `  * NAME: value (default)`.
pub(crate) fn settings(build: &std::path::Path) -> Vec<(String, String)> {
    let output = Command::new(build).arg("config").env_clear().output();
    let printed = String::from_utf8(output.expect("it can be started").stdout).expect("text");
    let lines = printed
        .lines()
        .filter_map(|line| line.strip_prefix("  * ")?.strip_suffix(" (default)"));
    let settings = lines.filter_map(|line| line.split_once(": "));
    // The node name is the host name, which differs from that of the test machine.
    let settings =
        settings.filter(|(name, value)| *name != "SIDECAR_NODE_NAME" && !value.trim().is_empty());
    let settings = settings.map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
    settings.collect()
}

#[test]
fn drains_and_settings_of_the_build_before_stay_in_force() {
    let lab = Lab::new(&["alpha"]);
    let _service = backend(&lab, 0);
    let settings = settings(&before());
    assert!(settings.len() > 40, "{settings:?}");
    let lab_sets: Vec<String> = AgentBuilder::new(&lab, 0)
        .services(&[])
        .environment()
        .map(|(name, _)| name.to_owned())
        .collect();
    let mut agent = AgentBuilder::new(&lab, 0).services(&[service()]);
    for (name, value) in settings.iter().filter(|(name, _)| !lab_sets.contains(name)) {
        agent = agent.env(name, value);
    }
    let mut agent = agent.program(&before()).start();
    let has = |agent: &Agent, status| agent.expect_instances("web", &[("alpha", status)]);
    eventually("the instance is alive", SETTLED, || {
        has(&agent, Status::Alive)
    });
    let before = before().display().to_string();
    agent.host.said(&[&before, "drain", "web", "--wait"]);
    for build in [sidecar(), PathBuf::from(&before)] {
        replace(&mut agent, &build);
        assert_eq!(has(&agent, Status::Draining), Ok(()), "{}", build.display());
        assert_eq!(agent.mentions("level=error"), 0, "{}", agent.log());
    }
}
