//! The owner of a ServicePort turns unhealthy, is drained and is removed. Until it is removed, no client reaches the
//! other service that claims the port.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use blackbox::{Request, sidecar};

use super::*;

/// ServicePorts that two services claim: the mode, the older service and the younger one.
const CLAIMED: [(u16, Mode, &str, &str); 3] = [
    (10050, Mode::Http, "first-web", "later-web"),
    (10051, Mode::Tcp, "first-db", "later-db"),
    (10052, Mode::Ws, "first-chat", "later-chat"),
];
/// Pause between two rounds of requests.
const PACE: Duration = Duration::from_millis(10);

/// Stops the requests also after a failed assertion.
struct Stop<'a>(&'a AtomicBool);

impl Drop for Stop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}

/// Runs the test next to `others`, the entries of the agent's static file.
pub(super) fn keeps_its_port(plane: &Plane, lab: &Lab, agent: &mut Agent, others: &[Value]) {
    let (first, later, health) = (near(8050), far(8050), near(8051));
    answer_at(host_of(lab, first), first);
    answer_at(host_of(lab, later), later);
    let healthy = host_of(lab, health).listen(health);
    let check = json!({ "Type": "Tcp", "Args": health.to_string() });
    let entries = |of: SocketAddr| {
        CLAIMED.map(|(port, mode, older, younger)| {
            let name = if of == first { older } else { younger };
            let mut entry = target(name, mode, of, port).json();
            if of == first {
                entry["Check"].clone_from(&check);
            }
            entry
        })
    };
    let file = |claims: &[[Value; 3]]| {
        let all = [others, &claims.concat()].concat();
        lab.write(FILE, &Value::from(all).to_string());
    };
    let owned_by = |agent: &Agent, answers: Option<SocketAddr>, is_contested: bool| {
        for (port, mode, _, _) in CLAIMED {
            let expected = match answers {
                Some(at) => table::answers(mode, &[(at, 1)]),
                None if mode == Mode::Tcp => Meets::Closed,
                None => Meets::Unavailable,
            };
            expect_port(plane, &agent.host, port, &expected)
                .map_err(|error| format!("port {port}: {error}"))?;
        }
        expect_excluded(agent, is_contested)
    };
    let title = |what: &str| format!("with {} {what}", plane.name);

    file(&[entries(first)]);
    agent.signal(Signal::HUP);
    eventually(&title("the older service is served"), SETTLED, || {
        owned_by(agent, Some(first), false)
    });
    file(&[entries(first), entries(later)]);
    agent.signal(Signal::HUP);
    eventually(&title("the younger one is left out"), SETTLED, || {
        owned_by(agent, Some(first), true)
    });

    let stopped = AtomicBool::new(false);
    let host = Arc::clone(&agent.host);
    let strays = thread::scope(|scope| {
        let asking = scope.spawn(|| {
            let mut strays = Vec::new();
            while !stopped.load(Relaxed) {
                let met = CLAIMED.map(|it| (it.0, Met::at(&host, it.0, Mode::Http)));
                strays.extend(met.into_iter().filter(|it| it.1 == Met::Instance(later)));
                thread::sleep(PACE);
            }
            strays
        });
        let stop = Stop(&stopped);
        drop(healthy);
        eventually(
            &title("the unhealthy owner keeps its port"),
            SETTLED,
            || {
                expect_status(agent, Status::Unhealthy)?;
                owned_by(agent, None, true)
            },
        );
        for (_, _, owner, _) in CLAIMED {
            let id = &agent.instances(owner).expect("the agent lists it")[0].id;
            let path = format!("/api/services/{id}/drain");
            let answer = agent
                .host
                .request(agent.api_address(), &Request::post(&path));
            assert_eq!(answer.expect("the agent answers").status, 202);
        }
        eventually(&title("the draining owner keeps its port"), SETTLED, || {
            expect_status(agent, Status::Draining)?;
            owned_by(agent, None, true)
        });
        for (_, _, owner, younger) in CLAIMED {
            let program = sidecar().display().to_string();
            let explained = host.run(&[&program, "explain", younger]);
            let explained = String::from_utf8_lossy(&explained.stdout);
            let reason = format!("the ServicePort belongs to {owner}");
            assert!(explained.contains(&reason), "{explained}");
        }
        drop(stop);
        asking.join().expect("it only asks")
    });
    assert_eq!(
        strays,
        [],
        "{}",
        title("clients of the owner reach another")
    );

    file(&[entries(later)]);
    agent.signal(Signal::HUP);
    eventually(&title("the port passes on"), SETTLED, || {
        owned_by(agent, Some(later), false)
    });
    for (_, _, _, younger) in CLAIMED {
        let log = agent.log();
        let is_warning =
            |line: &&str| line.contains("msg=\"instance is not routed") && line.contains(younger);
        let warnings: Vec<&str> = log.lines().filter(is_warning).collect();
        assert_eq!(warnings.len(), 1, "{}: {warnings:#?}", plane.name);
    }
}

fn expect_status(agent: &Agent, status: Status) -> Result<(), String> {
    CLAIMED.iter().try_for_each(|(_, _, owner, _)| {
        let instances = agent.instances(owner)?;
        let is_so = instances.iter().all(|it| it.status == status);
        is(is_so, &format!("{owner}: {instances:?}"))
    })
}

/// Checks that the younger services are excluded because the port is owned, or that they are not excluded.
fn expect_excluded(agent: &Agent, is_contested: bool) -> Result<(), String> {
    let said = routes(agent)?;
    let excluded = said["excluded"].as_array().ok_or("no exclusions")?;
    CLAIMED.iter().try_for_each(|(port, _, _, younger)| {
        let is_owned = excluded.iter().any(|it| {
            it["service_port"] == *port && it["service"] == *younger && it["reason"] == "port-owned"
        });
        is(is_owned == is_contested, &format!("{younger}: {said}"))
    })
}
