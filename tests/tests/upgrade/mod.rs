//! Rolling upgrades of a cluster from a [`Release`], and the downgrade.

mod compose;

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use blackbox::{
    Agent, AgentBuilder, Host, Lab, Process, Release, Responder, Status, Traffic, sidecar,
};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::{
    agent::{cli_ok, stop, write_services},
    check::*,
    plane::*,
};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
const PORT: u16 = 8300;
/// Service port of a service on all hosts.
const SHOP: u16 = 10_000;
/// Service port whose owner changes with each upgrade.
const DISPUTED: u16 = 10_001;
/// Service port of the first new service.
const NEW: u16 = 10_002;
/// Request rate on each host.
const PER_SECOND: u32 = 100;

/// The released program from which tests upgrade.
pub(crate) fn before() -> PathBuf {
    Release::previous().program()
}

fn service(name: &str, port: u16, service_port: u16) -> Value {
    let url = format!("http://127.0.0.1:{port}/health");
    checked(target(name, "http", port, service_port), &url)
}

fn shop() -> Value {
    service("shop", PORT, SHOP)
}

fn backend(lab: &Lab, host: usize) -> Process {
    let (name, listen) = (NAMES[host], any(PORT).to_string());
    let command = [env!("CARGO_BIN_EXE_lab-backend"), &listen, name];
    lab.spawn(host, &format!("backend-{name}"), &command)
}

/// Stops an agent without a graceful leave and starts this build in its place.
pub(crate) fn replace(agent: &mut Agent, build: &Path) {
    replace_after(agent, build, || ());
}

/// Like [`replace`]; `change` happens while there is no agent.
fn replace_after(agent: &mut Agent, build: &Path, change: impl FnOnce()) {
    stop(agent, Signal::USR1);
    change();
    agent.replace_program(build);
    start_again(agent);
}

#[test]
fn rolling_upgrade_and_downgrade_fail_no_request() {
    let lab = Lab::new(&NAMES);
    let _services = [0, 1, 2].map(|host| backend(&lab, host));
    let mut agents = [0, 1, 2].map(|host| {
        let agent = AgentBuilder::new(&lab, host).services(&[shop()]);
        agent.program(&before()).start()
    });
    let wait_routed = || {
        for host in lab.hosts() {
            wait("all hosts are routed", || balances(host, SHOP, &NAMES));
        }
    };
    wait_routed();
    let traffic = [0, 1, 2].map(|host| Traffic::start(lab.host(host), proxied(SHOP), PER_SECOND));
    for build in [sidecar(), before(), sidecar()] {
        for agent in &mut agents {
            replace(agent, &build);
            wait_routed();
        }
    }
    for (name, report) in NAMES.iter().zip(traffic.map(Traffic::stop)) {
        assert_eq!(report.failed, 0, "{name}: {:#?}", report.failures);
        assert_eq!(Vec::from_iter(report.answers.keys()), NAMES);
    }
}

#[test]
fn members_show_the_version_of_a_host_before_and_after_its_upgrade() {
    let current = env!("CARGO_PKG_VERSION");
    let earlier = Release::previous().version;
    assert_ne!(earlier, current, "a release is followed by a new version");
    let lab = Lab::new(&NAMES[..2]);
    let _alpha = AgentBuilder::new(&lab, 0).start();
    let mut beta = AgentBuilder::new(&lab, 1).program(&before()).start();
    let beta_runs = |version: &str| {
        let table = cli_ok(lab.host(0), "members");
        let row = table.lines().find(|row| row.starts_with("beta "));
        let cell = row.and_then(|row| row.split_whitespace().last());
        ensure(cell.is_some_and(|cell| cell.starts_with(version)), &table)
    };
    wait("the earlier version is listed", || beta_runs(earlier));
    replace(&mut beta, &sidecar());
    wait("this version is listed", || beta_runs(current));
}

#[test]
fn older_agent_is_reported_and_routed_until_it_is_upgraded() {
    let lab = Lab::new(&NAMES[..2]);
    let _services = [0, 1].map(|host| backend(&lab, host));
    let agent = |host| AgentBuilder::new(&lab, host).services(&[shop()]);
    let _alpha = agent(0).start();
    let mut beta = agent(1).program(&Release::of("0.7.0").program()).start();
    for host in lab.hosts() {
        wait("both hosts are routed", || {
            balances(host, SHOP, &NAMES[..2])
        });
    }
    let status = || cli_ok(lab.host(0), "status");
    wait("the older agent is named", || {
        contains(status(), "agents before 0.9.0 run on beta")
    });
    replace(&mut beta, &before());
    wait("the previous release is accepted", || {
        contains(status(), "no problems found")
    });
}

/// Services of the first host before each upgrade: `shop`, the owner of [`DISPUTED`], and the latest new service.
fn targets(upgrade: u16) -> Vec<Value> {
    let (_, port) = owner(upgrade);
    let newest = service("newest", PORT, NEW + upgrade);
    vec![
        shop(),
        service(&format!("owner-{upgrade}"), port, DISPUTED),
        newest,
    ]
}

/// Response of the owner of [`DISPUTED`], and the port of its instance.
fn owner(upgrade: u16) -> (&'static str, u16) {
    [("billing", PORT + 1), ("orders", PORT + 2)][usize::from(upgrade % 2)]
}

#[test]
fn every_data_plane_follows_changes_during_and_after_upgrades() {
    let lab = Lab::new(&Plane::HOSTS);
    let (hosts, _shops) = (lab.hosts(), Responder::on_each(&lab, PORT));
    let _owners = [0, 1]
        .map(owner)
        .map(|(name, port)| respond(&hosts[0], port, name));
    let proxies = [0, 1, 2, 3, 4].map(|host| Plane::ALL[host].on(&lab, host));
    let mut agents = [0, 1, 2, 3, 4].map(|host| {
        let services = if host == 0 { targets(0) } else { vec![shop()] };
        proxies[host].agent(&services).program(&before()).start()
    });
    let wait_routes = |upgrade: u16| {
        for host in hosts {
            wait(&format!("the routes follow upgrade {upgrade}"), || {
                serves(host, NEW + upgrade, &hosts[0].name)?;
                serves(host, DISPUTED, owner(upgrade).0)?;
                balances(host, SHOP, &Plane::HOSTS)
            });
        }
    };
    wait_routes(0);
    let mut upgrade = 0;
    for (build, is_downgrade) in [(sidecar(), false), (before(), true)] {
        for (number, plane) in Plane::ALL.into_iter().enumerate() {
            // Without a drain, the owner would keep its port for a minute.
            drain(&agents[0], &format!("owner-{upgrade}"));
            for host in hosts {
                wait("the drain has arrived", || {
                    let answer = serves(host, DISPUTED, owner(upgrade).0);
                    ensure(answer.is_err(), &host.name)
                });
            }
            upgrade += 1;
            let traffic = Traffic::busy(&hosts[number], proxied(SHOP), PER_SECOND);
            replace_after(&mut agents[number], &build, || {
                write_services(&lab, &hosts[0], &targets(upgrade));
            });
            wait_routes(upgrade);
            let report = traffic.stop();
            assert!(report.requests > 0, "{plane:?}");
            // Each reload of classic mode closes idle connections, and a request can cross that.
            let failures = report.failures;
            let crossed = plane == Plane::Classic && failures.iter().any(|failure| failure.kept);
            assert_eq!(
                report.failed,
                usize::from(crossed),
                "{plane:?}: {failures:#?}"
            );

            let (drained, program) = (&hosts[(number + 1) % hosts.len()], build.display());
            execute(drained, &format!("{program} drain shop --wait")).unwrap();
            let avoids_drained = |host: &Host| {
                let counts = host.count_responses(SHOP, 3 * hosts.len())?;
                ensure(!counts.contains_key(&drained.name), (&host.name, counts))
            };
            // A drain that this build has confirmed holds for every request that follows.
            let (mut current, mut earlier) = hosts.split_at(number + 1);
            if is_downgrade {
                (current, earlier) = (earlier, current);
            }
            for host in current {
                assert_eq!(avoids_drained(host), Ok(()), "upgrade {upgrade}");
            }
            for host in earlier {
                wait("the earlier build follows", || avoids_drained(host));
            }
            execute(drained, &format!("{program} undrain shop")).unwrap();
        }
    }
}

/// All settings that a build prints, with their defaults: `  * NAME: value (default)`.
fn settings(build: &Path) -> Vec<(String, String)> {
    let output = Command::new(build).arg("config").env_clear().output();
    let printed = String::from_utf8(output.unwrap().stdout).unwrap();
    let settings = printed.lines().filter_map(|line| {
        let setting = line.strip_prefix("  * ")?.strip_suffix(" (default)")?;
        let (name, value) = setting.split_once(": ")?;
        // The node name is the host name, which differs from that of the test machine.
        let is_portable = name != "SIDECAR_NODE_NAME" && !value.trim().is_empty();
        is_portable.then(|| (name.to_owned(), value.trim().to_owned()))
    });
    settings.collect()
}

#[test]
fn drains_and_settings_survive_upgrade_and_downgrade() {
    let lab = Lab::new(&["alpha"]);
    let _service = backend(&lab, 0);
    let settings = settings(&before());
    assert!(settings.len() > 40, "{settings:?}");
    let mut agent = AgentBuilder::new(&lab, 0).services(&[shop()]);
    for (name, value) in &settings {
        if agent.environment().all(|(of_lab, _)| of_lab != name) {
            agent = agent.env(name, value);
        }
    }
    let mut agent = agent.program(&before()).start();
    let has = |agent: &Agent, status| agent.expect_instances("shop", &[("alpha", status)]);
    wait("the instance is alive", || has(&agent, Status::Alive));
    let drain = format!("{} drain shop --wait", before().display());
    execute(&agent.host, &drain).unwrap();
    for build in [sidecar(), before()] {
        replace(&mut agent, &build);
        assert_eq!(has(&agent, Status::Draining), Ok(()), "{build:?}");
        assert_eq!(agent.count_log_lines("level=error"), 0);
        let log = agent.log();
        for (name, _) in &settings {
            let warning = format!("{name} is not a known setting");
            assert!(!log.contains(&warning), "{build:?}: {warning}");
        }
    }
}
