//! The state that the user expects after their commands, and its comparison with the hosts.

use std::{
    collections::{BTreeMap, BTreeSet},
    thread,
    time::{Duration, Instant},
};

use super::{
    findings::{Finding, Invariant},
    hosts::{CALLER, Container, Hosts, instances},
    project::{CLERK, Place, Service},
    state::Expected,
    status::{Status, Symptom},
    writes::{Promise, Store, Writes, name_if_whole},
};

/// Timeout of a request that has to succeed, in seconds.
const CALL_SECONDS: u32 = 10;
/// Timeout of a write. Its service may well be down, and the write then simply does not count.
const WRITE_SECONDS: u32 = 2;
/// The time for which `status` rightly reports failed calls: its minute, and some delay.
const FAILED_CALLS_SHOWN: Duration = Duration::from_secs(70);

/// The outcome of the last commands that have changed anything.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Progress {
    /// All services are deployed, or all are down.
    #[default]
    Complete,
    /// Only some services are known to have their intended version.
    Partial,
    /// The last deploy has failed or was interrupted, and this service lacks its new version.
    Unfinished(Service),
}

#[derive(Debug, Default)]
pub(super) struct Expectation {
    /// A service is missing while nothing is promised for it.
    pub(super) services: BTreeMap<Service, Expected>,
    pub(super) progress: Progress,
    /// The services with a killed container that nothing has started since.
    pub(super) crashed: BTreeMap<Service, Symptom>,
    /// Summaries of the lines of `status` that are already findings.
    false_alarms: BTreeSet<String>,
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
        let mut containers = hosts.containers();
        let mut findings =
            Vec::from_iter(self.services.iter().filter_map(|(&service, expected)| {
                expected.compare(service, &instances(&containers, service))
            }));
        let outdated = self
            .has_proxy_left_behind(&containers)
            .then_some(Service::Proxy.name());
        containers.retain(|container| self.is_confirmed(container));
        let servers = self.servers_among(&containers);
        for container in &containers {
            match container.service {
                Service::Web => {
                    findings.extend(call_from_another_project(hosts, container.place));
                    findings.extend(call_servers(
                        hosts, container, &servers, outdated, writes, unseen,
                    ));
                }
                Service::Worker => {
                    let files = words(&hosts.exec(container.place, &container.id, "list"));
                    findings.extend(compare_data(Service::Worker.name(), &files, writes, unseen));
                }
                // Their callers see their data.
                Service::Db | Service::App | Service::Proxy => {}
            }
        }
        if self.progress != Progress::Complete {
            for finding in &mut findings {
                finding.invariant = Invariant::Rollback;
            }
        }
        findings
    }

    /// Returns the names of the servers that have to respond, given the `confirmed` containers.
    fn servers_among(&self, confirmed: &[Container]) -> Vec<&'static str> {
        let runs = |service: &Service| confirmed.iter().any(|one| one.service == *service);
        let servers = [Service::Db, Service::App, Service::Proxy].into_iter();
        let has_clerk = self.progress == Progress::Complete && runs(&Service::Worker);
        let names = servers.filter(runs).map(Service::name);
        names.chain(has_clerk.then_some(CLERK)).collect()
    }

    /// Expects each service to stay as it is, where a failure has allowed several states.
    pub(super) fn narrow_to(&mut self, containers: &[Container]) {
        for (&service, expected) in &mut self.services {
            let found = instances(containers, service);
            if expected.allows(&found) {
                *expected = Expected::exactly(found);
            }
        }
    }

    /// Returns whether a proxy is on the host that the app has left. It serves the old copy until a deploy succeeds.
    fn has_proxy_left_behind(&self, containers: &[Container]) -> bool {
        let [app, proxy] =
            [Service::App, Service::Proxy].map(|service| instances(containers, service).places());
        self.progress != Progress::Complete && proxy.iter().any(|place| app == [place.other()])
    }

    /// Returns whether a container has to work.
    fn is_confirmed(&self, container: &Container) -> bool {
        self.services.contains_key(&container.service) && !container.version.is_broken
    }

    /// Compares `sidecar status` with the state of the project. It may report more problems while that is partly unknown.
    pub(super) fn status_differences(&self, statuses: &[Status], writes: &Writes) -> Vec<Finding> {
        if let Some(finding) = statuses.iter().find_map(Status::check_exit) {
            return vec![finding];
        }
        if self.is_as_intended() {
            let has_failed_calls = writes
                .last_failure
                .is_some_and(|time| time.elapsed() < FAILED_CALLS_SHOWN);
            let alarms = statuses
                .iter()
                .flat_map(|status| status.false_alarms(has_failed_calls));
            let alarms = alarms.filter(|(summary, _)| !self.false_alarms.contains(summary));
            return Vec::from_iter(BTreeMap::from_iter(alarms).into_values());
        }
        let mut symptoms = self.crashed.clone();
        if let Progress::Unfinished(service) = self.progress {
            symptoms.entry(service).or_insert(Symptom::Unfinished);
        }
        Vec::from_iter(symptoms.into_iter().filter_map(|(service, symptom)| {
            statuses
                .iter()
                .find_map(|status| status.check_reports(service, symptom))
        }))
    }

    fn is_as_intended(&self) -> bool {
        let states = self.services.values();
        let down = states
            .filter(|expected| **expected == Expected::down())
            .count();
        self.progress == Progress::Complete
            && self.crashed.is_empty()
            && self.services.len() == Service::ALL.len()
            && [0, Service::ALL.len()].contains(&down)
    }

    /// Ends the check of `status`, so that the following steps do not report its findings again.
    pub(super) fn accept_status(&mut self, findings: &[Finding]) {
        self.false_alarms
            .extend(findings.iter().map(|finding| finding.summary.clone()));
        // A prune or a restart of Docker may change the wording.
        self.crashed
            .values_mut()
            .for_each(|symptom| *symptom = Symptom::Stopped);
        if !findings.is_empty() {
            self.crashed.clear();
            if let Progress::Unfinished(_) = self.progress {
                self.progress = Progress::Partial;
            }
        }
    }

    /// Writes to each of these stores, if its service responds.
    pub(super) fn write(&self, hosts: &Hosts<'_>, stores: &[Store]) {
        let containers = hosts.containers();
        let first = |service| {
            let mut working = containers
                .iter()
                .filter(|container| !container.version.is_broken);
            working.find(|container| container.service == service)
        };
        let mut requests = Vec::new();
        for &store in stores {
            let Some(writer) = first(store.owner()) else {
                continue;
            };
            let write = hosts.queue.writes().next(store);
            if store != Store::Results {
                requests.push((store, write));
            } else if self.is_confirmed(writer) {
                // No caller decides which worker is the right one, so only one that a command has confirmed gets jobs.
                let response = hosts.exec(writer.place, &writer.id, &format!("store {write}"));
                if response == write {
                    hosts.queue.writes().acknowledge(&write, Promise::IsServed);
                }
            }
        }
        let Some(web) = first(Service::Web) else {
            return;
        };
        let urls = requests
            .iter()
            .map(|(store, write)| format!("{}?{write}", url(store.writer())));
        let responses = call(
            hosts,
            web.place,
            &web.id,
            WRITE_SECONDS,
            &Vec::from_iter(urls),
        );
        for ((_, write), (_, response)) in requests.iter().zip(responses) {
            if response.contains(write) {
                hosts.queue.writes().acknowledge(write, Promise::IsServed);
            } else {
                hosts.queue.writes().note_failure();
            }
        }
    }
}

/// Asks these servers for their data, from a container of `web`. The `outdated` one only has to respond.
fn call_servers(
    hosts: &Hosts<'_>,
    web: &Container,
    servers: &[&str],
    outdated: Option<&str>,
    writes: &Writes,
    unseen: &mut Vec<String>,
) -> Vec<Finding> {
    let urls = Vec::from_iter(servers.iter().map(|service| url(service)));
    let responses = call(hosts, web.place, &web.id, CALL_SECONDS, &urls);
    let mut findings = Vec::new();
    for (&service, (_, response)) in servers.iter().zip(responses) {
        if !response.contains(service) {
            let summary = format!("web does not reach {service}");
            let details = format!("on {}: {response:?}", web.place.name());
            findings.push(Finding::new(Invariant::Deployed, summary, details));
        } else if outdated != Some(service) {
            findings.extend(compare_data(service, &response, writes, unseen));
        }
    }
    findings
}

/// Calls `web` by the name of its service, and by that of its container.
fn call_from_another_project(hosts: &Hosts<'_>, place: Place) -> Vec<Finding> {
    let urls = [url("web"), url("shop-web-1")];
    let mut findings = Vec::new();
    for (url, response) in call(hosts, place, CALLER, CALL_SECONDS, &urls) {
        let summary = if !response.contains("web") {
            format!("another project does not reach {url}")
        } else if !response.contains("migrated") {
            "web serves without its pre_start".to_owned()
        } else if !response.contains("warm") {
            "web serves without its post_start".to_owned()
        } else {
            continue;
        };
        findings.push(Finding::new(
            Invariant::Deployed,
            summary,
            format!("{response:?}"),
        ));
    }
    findings
}

fn compare_data(
    service: &str,
    contents: &BTreeSet<String>,
    writes: &Writes,
    unseen: &mut Vec<String>,
) -> Vec<Finding> {
    let whole = contents.iter().filter_map(|write| name_if_whole(write));
    let files = BTreeSet::from_iter(whole.map(str::to_owned));
    let mut findings = Vec::new();
    for (store, names) in writes.unseen_by(service, &files) {
        unseen.extend_from_slice(&names);
        let summary = format!("{service} runs without some of its {}", store.name());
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
