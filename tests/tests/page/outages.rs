//! Six outages, each of which every view has to show: `top`, `services`, `members`, `explain`, the page, and an alert of
//! a real Prometheus. They happen one after the other, each to a host and a service of its own, and none is repaired.

mod project;

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        mpsc::{self, RecvTimeoutError, Sender},
    },
    thread,
    time::Duration,
};

use blackbox::{
    Agent, AgentBuilder, Browser, DockerDaemon, Host, Lab, MockResponse, PROXY_IP, Prometheus,
    Responder, eventually,
};

use super::{RENDERED, WebUiFixture};
use crate::fixtures::{
    check::{Check, ensure, serves},
    cluster::{PORT, checked_service, on_all, run},
    docker::{PAGE, SERVE_UNTIL_EXIT},
};

/// The host of the operator, the clients and Prometheus.
const DESK: &str = "desk";
const FIRST_SERVICE_PORT: u16 = 9601;
/// Time after which a client gives up; far below the proxy's own timeout. At 2 s, the interval of the figures, each reading
/// could meet a request in its first second.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(2500);
const CLIENT_PAUSE: Duration = Duration::from_millis(100);
/// Three of ten requests of the clients ask for this path.
const CHECKOUT: &str = "/checkout";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    Hang,
    FailingCalls,
    Crash,
    DeadHost,
    Partition,
    DeadAgent,
}

/// Each outage with its host and its service. The host of `OUTAGES[n]` has the number `n + 1`.
const OUTAGES: [(Outage, &str, &str); 6] = [
    (Outage::Hang, "h-locked", "orders"),
    (Outage::FailingCalls, "h-buggy", "basket"),
    (Outage::Crash, "h-docker", "mailer"),
    (Outage::DeadHost, "h-dark", "payments"),
    (Outage::Partition, "h-remote", "search"),
    (Outage::DeadAgent, "h-silent", "stock"),
];

/// A view, and words that one of its lines has during an outage, but not before.
type Sign<'a> = (&'a str, Vec<&'a str>);

impl Outage {
    fn signs<'a>(self, host: &'a str, service: &'a str) -> Vec<Sign<'a>> {
        match self {
            Self::Hang => {
                let mut signs = Self::FailingCalls.signs(host, service);
                signs.push(("top", vec!["wait for over 1 s", service]));
                signs.push(("page", vec![service, "without a response"]));
                signs
            }
            Self::FailingCalls => vec![
                ("top", vec!["failing calls:", service]),
                ("services", vec![service, "of calls fail"]),
                ("members", vec![host, service]),
                ("explain", vec![service, "failing in the last minute"]),
                ("page", vec![service, "of its calls failed"]),
                ("alerts", vec!["SidecarServiceFailing", service]),
            ],
            Self::Crash => vec![
                ("top", vec!["down:", service]),
                ("services", vec![service, "exited with code 3"]),
                ("members", vec![host, "UNHEALTHY=1"]),
                ("explain", vec![service, "not routed"]),
                ("explain", vec!["exited with code 3"]),
                (
                    "page",
                    vec![service, "service is down", "exited with code 3"],
                ),
                ("alerts", vec!["SidecarServiceDown", service]),
            ],
            Self::DeadHost | Self::Partition | Self::DeadAgent => vec![
                ("top", vec!["down:", service]),
                ("top", vec![host, "no figures"]),
                ("services", vec![service, "down:", host]),
                ("members", vec![host, "STATE=dead"]),
                ("explain", vec![host, "dead"]),
                ("page", vec![host, "host is dead"]),
                ("page", vec![service, "service is down", host]),
                ("alerts", vec!["SidecarHostDead", host]),
                ("alerts", vec!["SidecarServiceDown", service]),
            ],
        }
    }
}

/// The operator's views, from the first host.
struct Desk {
    prometheus: Prometheus,
    daemons: Vec<DockerDaemon>,
    site: WebUiFixture,
}

impl Desk {
    fn start() -> Self {
        let names = [&[DESK], &OUTAGES.map(|(_, host, _)| host)[..]].concat();
        let lab = Lab::new(&names);
        let responders = Responder::on_each(&lab, PORT);
        let daemon = DockerDaemon::start(&lab, lab.host(host_of(Outage::Crash)), PAGE);
        let mut agents = vec![AgentBuilder::new(&lab, 0).start()];
        for (outage, _, service) in OUTAGES {
            let (host, port) = (host_of(outage), address_of(outage).port());
            let builder = if outage == Outage::Crash {
                let labels = format!(
                    "-P -l ServiceName={service} -l ServicePort_80={port} -l HealthCheck=Tcp"
                );
                daemon.run_script(service, &labels, SERVE_UNTIL_EXIT);
                daemon.agent(&lab, host)
            } else {
                AgentBuilder::new(&lab, host).services(&[checked_service(service, port)])
            };
            agents.push(builder.start());
        }
        on_all("the cluster has formed", &agents, |agent| {
            agent.expect_members(&names)
        });
        for (outage, host, _) in OUTAGES {
            let body = if outage == Outage::Crash { PAGE } else { host };
            eventually("the service is routed", RENDERED, || {
                serves(lab.host(0), address_of(outage).port(), body)
            });
        }
        Self::watch(lab, agents, responders, vec![daemon])
    }

    /// Starts Prometheus and the page.
    fn watch(
        lab: Lab,
        agents: Vec<Agent>,
        responders: Vec<Responder>,
        daemons: Vec<DockerDaemon>,
    ) -> Self {
        let hosts = agents.len();
        let prometheus = Prometheus::start(&lab, 0, &Vec::from_iter(0..hosts));
        let fixture = WebUiFixture {
            browser: Browser::start(&lab, 0),
            agents,
            responders,
            lab,
        };
        fixture.open("");
        fixture.until(&format!(
            "text('#overview .coverage').includes('from {hosts} of {hosts} hosts')"
        ));
        Self {
            prometheus,
            daemons,
            site: fixture,
        }
    }

    fn stage(&mut self, outage: Outage, service: &str) {
        let (fixture, host) = (&mut self.site, host_of(outage));
        match outage {
            // The checks of these two go on passing.
            Outage::Hang => {
                fixture.responders[host].set_raw("/", "");
                fixture.responders[host].set_raw(CHECKOUT, "");
            }
            Outage::FailingCalls => {
                fixture.responders[host].set(CHECKOUT, MockResponse::status(500));
            }
            Outage::Crash => {
                let exit = format!("exec -d {service} /bin/sh -c 'echo 3 > /exit'");
                self.daemons[0].cli(&exit);
            }
            _ => self.lose_host(outage, host),
        }
    }

    fn lose_host(&mut self, outage: Outage, host: usize) {
        match outage {
            Outage::DeadHost => self.site.lab.cut_power(host),
            Outage::Partition => self.site.lab.partition(&[host]),
            _ => self.site.agents[host].kill(),
        }
    }

    /// Stages each outage, with its host and its service, and waits for all its signs.
    fn expect_outages(
        &mut self,
        outages: &[(Outage, &str, String)],
        mut stage: impl FnMut(&mut Self, Outage, &str),
    ) {
        let mut alerts = Vec::new();
        for (outage, host, service) in outages {
            let signs = outage.signs(host, service);
            for sign in &signs {
                eventually(&format!("no sign of {outage:?} yet"), RENDERED, || {
                    self.expect(sign, service, false)
                });
            }
            stage(self, *outage, service);
            for sign in signs {
                // Alerts fire after a delay, which passes during the next outages.
                if sign.0 == "alerts" {
                    alerts.push(sign);
                    continue;
                }
                eventually(&format!("{outage:?} is visible"), RENDERED, || {
                    self.expect(&sign, service, true)
                });
            }
        }
        alerts.push(("alerts", vec!["SidecarAgentDown", "h-silent"]));
        for alert in &alerts {
            eventually("the alert fires", RENDERED, || self.expect(alert, "", true));
        }
    }

    /// Returns the lines of a view.
    fn look(&self, view: &str, service: &str) -> Vec<String> {
        let desk = self.site.lab.host(0);
        match view {
            "page" => serde_json::from_value(self.site.eval("attention()")).expect("texts"),
            "alerts" => {
                let alerts = self.prometheus.firing();
                alerts.iter().map(|alert| format!("{alert:?}")).collect()
            }
            "members" | "services" => labelled(&run(desk, view).stdout),
            "explain" => printed(desk, &format!("explain {service}")),
            _ => printed(desk, view),
        }
    }

    fn expect(&self, (view, words): &Sign<'_>, service: &str, is_expected: bool) -> Check {
        let lines = self.look(view, service);
        let has_sign = (lines.iter()).any(|line| words.iter().all(|word| line.contains(word)));
        ensure(has_sign == is_expected, (view, words, lines))
    }
}

fn host_of(outage: Outage) -> usize {
    outage as usize + 1
}

fn address_of(outage: Outage) -> SocketAddr {
    (PROXY_IP, FIRST_SERVICE_PORT + outage as u16).into()
}

fn printed(host: &Host, line: &str) -> Vec<String> {
    let output = run(host, line);
    let lines = output.stdout.lines().chain(output.stderr.lines());
    lines.map(str::to_owned).collect()
}

/// Returns the rows of a table, with each cell as `HEADING=value`.
fn labelled(table: &str) -> Vec<String> {
    let cells = |line: &str| {
        let cells = line.split("  ").map(|cell| cell.trim().to_owned());
        Vec::from_iter(cells.filter(|cell| !cell.is_empty()))
    };
    let headings = cells(table.lines().next().unwrap_or_default());
    let row = |line| {
        let pairs = headings.iter().zip(cells(line));
        Vec::from_iter(pairs.map(|(heading, cell)| format!("{heading}={cell}"))).join(" ")
    };
    table.lines().skip(1).map(row).collect()
}

/// Starts a client that calls a service until the returned value is dropped.
fn client(host: &Arc<Host>, to: SocketAddr) -> Sender<()> {
    let (host, (running_tx, running_rx)) = (Arc::clone(host), mpsc::channel());
    thread::spawn(move || {
        for number in (0..10).cycle() {
            let path = if number < 3 { CHECKOUT } else { "/" };
            // The views are judged, not the answers.
            drop(host.get_with_timeout(to, path, CLIENT_TIMEOUT));
            if running_rx.recv_timeout(CLIENT_PAUSE) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    });
    running_tx
}

#[test]
fn every_view_shows_each_of_six_outages() {
    let mut desk = Desk::start();
    let mut clients = Vec::new();
    let outages = OUTAGES.map(|(outage, host, service)| (outage, host, service.to_owned()));
    desk.expect_outages(&outages, |desk, outage, service| {
        clients.push(client(desk.site.lab.host(0), address_of(outage)));
        desk.stage(outage, service);
    });

    // The other side of the partition does not take itself for the whole cluster. A host that hears no one doubts itself, so
    // its last verdicts take minutes.
    let remote = desk.site.lab.host(host_of(Outage::Partition));
    eventually("the remote host misses the others", RENDERED, || {
        let members = labelled(&run(remote, "members").stdout);
        let missed = members.iter().filter(|row| !row.contains("STATE=alive"));
        ensure(missed.count() > members.len() / 2, &members)
    });
    // On the host of the dead agent, no command shows old or empty figures.
    let silent = desk.site.lab.host(host_of(Outage::DeadAgent));
    for line in ["top", "services", "members", "explain stock"] {
        run(silent, line).assert_fails(3, &["agent"]);
    }
    desk.site.assert_no_errors();
}
