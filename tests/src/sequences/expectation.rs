//! The state that the user expects after their commands, and its comparison with the hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use super::{
    findings::{Finding, Invariant, without_numbers},
    hosts::{CALLER, Container, Hosts},
    project::{Code, Place, Placement, Service},
    writes::{Promise, Store, Writes},
};

/// Timeout of a request that has to succeed, in seconds.
const CALL_SECONDS: u32 = 10;
/// Timeout of a write. Its service may well be down, and the write then simply does not count.
const WRITE_SECONDS: u32 = 2;
/// The time in which `status` has to follow a change.
const STATUS_DELAY: Duration = Duration::from_secs(20);
/// The time for which `status` rightly reports failed calls: its minute, and some delay.
const FAILED_CALLS_SHOWN: Duration = Duration::from_secs(70);
const QUIET: &str = "no problems found";

/// What a successful command has promised for a service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum State {
    Running {
        code: Code,
        secret: String,
        placement: Placement,
    },
    Down,
}

#[derive(Debug, Default)]
pub(super) struct Expectation {
    /// A service is missing while nothing is promised for it, as after a failed deploy.
    pub(super) services: BTreeMap<Service, State>,
    /// Whether the last command that changed anything found its new version broken.
    pub(super) has_failed_deploy: bool,
    /// The services with a killed container that nothing has started since.
    pub(super) crashed: BTreeSet<Service>,
    /// Lines of `status` that are already findings, without their numbers.
    false_alarms: BTreeSet<String>,
    /// The time of the last write that got no acknowledgement.
    last_failed_call: Option<Instant>,
}

impl Expectation {
    /// Compares the containers, and calls them. `writes` must be older than this look. Adds the writes that a service
    /// lacks to `unseen`.
    pub(super) fn differences(
        &self,
        hosts: &Hosts<'_>,
        writes: &Writes,
        unseen: &mut Vec<String>,
    ) -> Vec<Finding> {
        let containers = hosts.containers();
        let mut findings = Vec::new();
        for (&service, state) in &self.services {
            let own = Vec::from_iter(
                containers
                    .iter()
                    .filter(|container| container.service == service),
            );
            findings.extend(compare_containers(service, state, &own));
        }
        for container in &containers {
            match container.service {
                _ if !self.is_running(container.service) => {}
                Service::Web => {
                    findings.extend(call_from_another_project(hosts, container.place));
                    findings.extend(self.call_servers(hosts, container, writes, unseen));
                }
                Service::Worker => {
                    let files = words(&hosts.exec(container.place, &container.id, "list"));
                    findings.extend(compare_data(Service::Worker, &files, writes, unseen));
                }
                // Their callers see their data.
                Service::Db | Service::App | Service::Proxy => {}
            }
        }
        findings
    }

    fn is_running(&self, service: Service) -> bool {
        matches!(self.services.get(&service), Some(State::Running { .. }))
    }

    /// Asks the servers for their data, from a container of `web`.
    fn call_servers(
        &self,
        hosts: &Hosts<'_>,
        web: &Container,
        writes: &Writes,
        unseen: &mut Vec<String>,
    ) -> Vec<Finding> {
        let mut servers = vec![Service::Db, Service::App, Service::Proxy];
        servers.retain(|service| self.is_running(*service));
        let urls = Vec::from_iter(servers.iter().map(|service| url(service.name())));
        let responses = call(hosts, web.place, &web.id, CALL_SECONDS, &urls);
        let mut findings = Vec::new();
        for (service, (_, response)) in servers.into_iter().zip(responses) {
            if response.contains(service.name()) {
                findings.extend(compare_data(service, &response, writes, unseen));
            } else {
                let summary = format!("web does not reach {}", service.name());
                let details = format!("on {}: {response:?}", web.place.name());
                findings.push(Finding::new(Invariant::Deployed, summary, details));
            }
        }
        findings
    }

    /// Compares `sidecar status` with the state of the project. It may say anything while that is partly unknown.
    pub(super) fn check_status(&mut self, hosts: &Hosts<'_>) -> Vec<Finding> {
        let down = self
            .services
            .values()
            .filter(|state| **state == State::Down)
            .count();
        let is_as_intended =
            self.services.len() == Service::ALL.len() && [0, Service::ALL.len()].contains(&down);
        if self.problem().is_none() && !is_as_intended {
            return Vec::new();
        }
        let findings = settle(STATUS_DELAY, || {
            let outputs = Place::ALL.map(|place| status(hosts, place));
            match self.problem() {
                Some(problem) if outputs.iter().all(|output| output.contains(QUIET)) => {
                    let summary = format!("status is quiet after {problem}");
                    vec![Finding::new(Invariant::Status, summary, &outputs[0])]
                }
                Some(_) => Vec::new(),
                None => self.false_alarms_in(&outputs),
            }
        });
        self.false_alarms
            .extend(findings.iter().map(|finding| finding.summary.clone()));
        if !findings.is_empty() {
            self.has_failed_deploy = false;
            self.crashed.clear();
        }
        findings
    }

    /// Returns a problem that `status` has to report.
    fn problem(&self) -> Option<&'static str> {
        if !self.crashed.is_empty() {
            return Some("a crash");
        }
        self.has_failed_deploy.then_some("a failed deploy")
    }

    fn false_alarms_in(&self, outputs: &[String]) -> Vec<Finding> {
        let mut alarms = BTreeMap::new();
        for output in outputs.iter().filter(|output| !output.contains(QUIET)) {
            let mut lines =
                Vec::from_iter(output.lines().filter(|line| line.starts_with(['!', '✗'])));
            if lines.is_empty() {
                lines.push(output);
            }
            if self
                .last_failed_call
                .is_some_and(|time| time.elapsed() < FAILED_CALLS_SHOWN)
            {
                lines.retain(|line| !line.contains(" is failing: "));
            }
            for line in lines {
                // The rest of a line lists details, which differ between occurrences.
                let headline = line.split(": ").next().unwrap_or(line);
                alarms.insert(
                    format!("all works, but status says: {}", without_numbers(headline)),
                    line,
                );
            }
        }
        alarms.retain(|summary, _| !self.false_alarms.contains(summary));
        Vec::from_iter(
            alarms
                .into_iter()
                .map(|(summary, line)| Finding::new(Invariant::Status, summary, line)),
        )
    }

    /// Writes to each of these stores, if its service responds.
    pub(super) fn write(&mut self, hosts: &Hosts<'_>, stores: &[Store]) {
        let containers = hosts.containers();
        let first = |service| {
            containers
                .iter()
                .find(|container| container.service == service)
        };
        let mut requests = Vec::new();
        for &store in stores {
            let Some(writer) = first(store.writer()) else {
                continue;
            };
            let name = hosts.queue.writes().next(store);
            if store != Store::Results {
                requests.push((store, name));
            } else if self.services.contains_key(&Service::Worker) {
                // No caller decides which worker is the right one, so only one that a command has confirmed gets jobs.
                let response = hosts.exec(writer.place, &writer.id, &format!("store {name}"));
                if response == name {
                    hosts
                        .queue
                        .writes()
                        .acknowledge(&name, store, Promise::IsServed);
                }
            }
        }
        let Some(web) = first(Service::Web) else {
            return;
        };
        let urls = requests
            .iter()
            .map(|(store, name)| format!("{}?{name}", url(store.writer().name())));
        let responses = call(
            hosts,
            web.place,
            &web.id,
            WRITE_SECONDS,
            &Vec::from_iter(urls),
        );
        for ((store, name), (_, response)) in requests.iter().zip(responses) {
            if response.contains(name) {
                hosts
                    .queue
                    .writes()
                    .acknowledge(name, *store, Promise::IsServed);
            } else {
                self.last_failed_call = Some(Instant::now());
            }
        }
    }
}

/// Calls `web` by the name of its service, and by that of its container.
fn call_from_another_project(hosts: &Hosts<'_>, place: Place) -> Vec<Finding> {
    let urls = [url("web"), url("shop-web-1")];
    let mut findings = Vec::new();
    for (url, response) in call(hosts, place, CALLER, CALL_SECONDS, &urls) {
        if !response.contains("web") {
            let summary = format!("another project does not reach {url}");
            findings.push(Finding::new(
                Invariant::Deployed,
                summary,
                format!("{response:?}"),
            ));
        }
    }
    findings
}

fn compare_containers(service: Service, state: &State, containers: &[&Container]) -> Vec<Finding> {
    let name = service.name();
    let finding =
        |summary: String, details: String| Finding::new(Invariant::Deployed, summary, details);
    let places = Vec::from_iter(containers.iter().map(|container| container.place));
    let State::Running {
        code,
        secret,
        placement,
    } = state
    else {
        let summary = format!("{name} runs although it was taken down");
        return Vec::from_iter(
            (!places.is_empty()).then(|| finding(summary, format!("on {places:?}"))),
        );
    };
    let mut findings = Vec::new();
    let placed = Vec::from_iter(
        Place::ALL
            .into_iter()
            .filter(|place| placement.runs(service, *place)),
    );
    if places != placed {
        let summary = format!("{name} does not have one container on each of its hosts");
        findings.push(finding(
            summary,
            format!("it runs on {places:?}, expected {placed:?}"),
        ));
    }
    let variables = match service {
        Service::Web => vec![
            ("image", "RELEASE", code.tag.to_string()),
            (
                "secret",
                "DATABASE_URL",
                format!("postgres://shop:{secret}@db/shop"),
            ),
        ],
        Service::Worker => vec![("version", "VERSION", code.worker.to_string())],
        Service::Db | Service::App | Service::Proxy => Vec::new(),
    };
    for container in containers {
        for (what, variable, expected) in &variables {
            let found = container.variables.get(*variable);
            if found != Some(expected) {
                let details = format!(
                    "{found:?} on {}, expected {expected:?}",
                    container.place.name()
                );
                findings.push(finding(format!("{name} has the wrong {what}"), details));
            }
        }
        if container
            .variables
            .get("BROKEN")
            .is_some_and(|value| !value.is_empty())
        {
            findings.push(finding(
                format!("{name} is deployed although it crashes"),
                String::new(),
            ));
        }
    }
    findings
}

fn compare_data(
    service: Service,
    files: &BTreeSet<String>,
    writes: &Writes,
    unseen: &mut Vec<String>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    for (store, names) in writes.unseen_by(service, files) {
        unseen.extend_from_slice(&names);
        let summary = format!(
            "{} runs without some of its {}",
            service.name(),
            store.name()
        );
        findings.push(Finding::new(Invariant::Deployed, summary, names.join(" ")));
    }
    findings
}

/// Repeats a look until it has no findings, or the time is over. Returns the last findings.
pub(super) fn settle(within: Duration, mut look: impl FnMut() -> Vec<Finding>) -> Vec<Finding> {
    let start = Instant::now();
    loop {
        let findings = look();
        if findings.is_empty() || start.elapsed() >= within {
            return findings;
        }
        // A look starts several processes, so the pauses grow.
        thread::sleep(start.elapsed() / 3);
    }
}

fn status(hosts: &Hosts<'_>, place: Place) -> String {
    hosts
        .shell(place)
        .attempts("sidecar status")
        .unwrap_or_else(|output| output)
}

fn url(name: &str) -> String {
    format!("http://{name}/cgi-bin/data")
}

/// Requests the URLs from a container. Returns each, in the same order, with the words of its response.
fn call(
    hosts: &Hosts<'_>,
    place: Place,
    container: &str,
    seconds: u32,
    urls: &[String],
) -> Vec<(String, BTreeSet<String>)> {
    let output = hosts.exec(
        place,
        container,
        &format!("call {seconds} {}", urls.join(" ")),
    );
    let response_of = |url: &String| {
        let line = output
            .lines()
            .find_map(|line| line.strip_prefix(&format!("{url} ")));
        (url.clone(), words(line.unwrap_or_default()))
    };
    Vec::from_iter(urls.iter().map(response_of))
}

fn words(text: &str) -> BTreeSet<String> {
    BTreeSet::from_iter(text.split_whitespace().map(str::to_owned))
}
