//! `sidecar services`: services by health, or instances by service, project, host or status.

use std::collections::{BTreeSet, HashMap};

use api::schema::{
    Cause, CauseCode, Counts, Failures, Instance, InstanceStatus, Instances, Overview, Port,
    ServiceSummary, Services,
};
use clap::{Args, ValueEnum};
use host::text::suggest::similar;
use problem::{Code, Error, Exit, shell_word};
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{projects, traffic::Failing};
use crate::{
    api_client::{
        address::Connection,
        agent::{Agent, Document},
        queries::Filter,
        staleness,
    },
    terminal::{
        output::{Output, tell},
        table::Table,
        text::age,
    },
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Show the instances of this service, or the services of this project.
    #[arg(value_name = "NAME|PROJECT")]
    name: Option<String>,
    /// Show the instances of this host.
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Show the instances with this status; gone includes down, those of dead hosts.
    #[arg(long, value_name = "STATUS", ignore_case = true)]
    status: Option<Status>,
    /// Include the instances that are gone.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connection: Connection,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Status {
    #[value(alias = "healthy")]
    Alive,
    Unhealthy,
    Unknown,
    Draining,
    // It includes the instances that are down, as it does in the API.
    #[value(name = "gone", aliases = ["tombstone", "removed"])]
    Tombstone,
    Down,
}

impl Status {
    /// Returns the status in the API.
    fn word(self) -> InstanceStatus {
        match self {
            Self::Alive => InstanceStatus::Alive,
            Self::Unhealthy => InstanceStatus::Unhealthy,
            Self::Unknown => InstanceStatus::Unknown,
            Self::Draining => InstanceStatus::Draining,
            Self::Tombstone | Self::Down => InstanceStatus::Tombstone,
        }
    }

    /// Whether it applies to an instance that the API lists for [`Self::word`].
    fn includes(self, instance: &Instance) -> bool {
        self != Self::Down || instance.down
    }
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    show(&Agent::of(&options.connection)?, options, output).await
}

async fn show(agent: &Agent, options: &Options, output: &mut Output) -> Result<Exit, Error> {
    // The lists are complete without this document.
    let overview = agent
        .overview()
        .await
        .or_else(|failure| match failure.exit {
            Exit::No => Ok(Overview::default()),
            _ => Err(failure),
        })?;
    let mut listing = Listing {
        agent,
        options,
        overview: &overview,
        output,
    };
    let outcome = listing.show().await;
    staleness::warn(&overview);
    outcome.map(|()| Exit::Ok)
}

struct Listing<'a> {
    agent: &'a Agent,
    options: &'a Options,
    overview: &'a Overview,
    output: &'a mut Output,
}

impl Listing<'_> {
    async fn show(&mut self) -> Result<(), Error> {
        let options = self.options;
        let has_filter = options.host.is_some() || options.status.is_some();
        if (has_filter || options.name.is_some())
            && self.instances(options.name.as_deref(), None).await?
        {
            return Ok(());
        }
        let document = self.agent.services_document().await?;
        let Services { services, .. } = document.read()?;
        let Some(word) = &options.name else {
            return match has_filter {
                true => Err(nothing(options, &services)),
                false => self.services(&document, &services, None).await,
            };
        };
        let names = projects::select(word, &services);
        let is_project = |name: &&str| {
            name.strip_prefix(word.trim_end_matches('/'))
                .is_some_and(|rest| rest.starts_with('/'))
        };
        if !has_filter && names.first().is_some_and(is_project) {
            return self.services(&document, &services, Some(&names)).await;
        }
        let is_asked = names.is_empty() || names == [word];
        match !is_asked && self.instances(None, Some(&names)).await? {
            true => Ok(()),
            false => Err(nothing(options, &services)),
        }
    }

    /// Prints the instances of a `service`, or of those with these `names`. Returns whether there are any.
    async fn instances(
        &mut self,
        service: Option<&str>,
        names: Option<&[&str]>,
    ) -> Result<bool, Error> {
        let (agent, Options { host, status, .. }) = (self.agent, self.options);
        let filter = Filter {
            service,
            host: host.as_deref(),
            status: status.map(Status::word),
        };
        let document = agent.instances_with(filter).await?;
        let Instances { instances: all, .. } = document.read()?;
        let is_wanted = |instance: &Instance| {
            status.is_none_or(|status| status.includes(instance))
                && names.is_none_or(|names| names.contains(&&*instance.name))
        };
        let mut listed = Vec::from_iter(all.iter().filter(|instance| is_wanted(instance)));
        let count = listed.len();
        if count == 0 {
            return Ok(false);
        }
        if self.options.json {
            self.json(
                &document,
                "instances",
                &Vec::from_iter(all.iter().map(is_wanted)),
            )?;
            return Ok(true);
        }
        listed.retain(|instance| self.options.all || status.is_some() || !instance.is_removed());
        if listed.is_empty() {
            self.tell_of_gone(count)?;
            tell_of_outages(
                agent,
                &Vec::from_iter(all.iter().filter(|instance| is_wanted(instance))),
            )
            .await?;
        } else {
            let (mut failures, failing) =
                tokio::join!(agent.failures(&listed), Failing::glance(agent));
            failures.extend(second_copies(agent, &listed).await?);
            let table = instances(
                &listed,
                &self.overview.now,
                &failures,
                &failing,
                self.output,
            );
            self.output.table(&table)?;
            failing.tell_gap();
        }
        Ok(true)
    }

    /// Prints the services, or those with these `names`.
    async fn services(
        &mut self,
        document: &Document<Services>,
        all: &[ServiceSummary],
        names: Option<&[&str]>,
    ) -> Result<(), Error> {
        let is_wanted =
            |service: &ServiceSummary| names.is_none_or(|names| names.contains(&&*service.name));
        if self.options.json {
            return self.json(
                document,
                "services",
                &Vec::from_iter(all.iter().map(is_wanted)),
            );
        }
        let agent = self.agent;
        let mut listed = Vec::from_iter(all.iter().filter(|service| is_wanted(service)));
        let checks = async {
            let mut unhealthy = Vec::new();
            if listed.iter().any(|service| service.instances.unhealthy > 0) {
                let filter = Filter {
                    status: Some(InstanceStatus::Unhealthy),
                    ..Filter::default()
                };
                let document = agent.instances_with(filter).await?.read()?;
                unhealthy = document.instances;
            }
            Ok::<_, Error>(
                failed_checks(agent, self.overview, listed.iter().copied(), &unhealthy).await,
            )
        };
        let (checks, failing) = tokio::join!(checks, Failing::glance(agent));
        let down = failing.down(all);
        let count = listed.len();
        listed.retain(|service| {
            self.options.all || !service.instances.are_removed() || down.contains(&service.name)
        });
        if listed.is_empty() && names.is_some() {
            return self.tell_of_gone(count);
        }
        self.output
            .table(&summary(&listed, &down, &checks?, &failing))?;
        for name in down.iter().filter(|_| names.is_none()) {
            if all.iter().all(|service| service.name != *name) {
                tell(&format!("{name} is down: {}", Cause::UNLISTED));
            }
        }
        tell_of_missing(agent, &listed).await;
        failing.tell_gap();
        Ok(())
    }

    fn tell_of_gone(&mut self, count: usize) -> Result<(), Error> {
        self.output
            .lines(&[format!("{count} gone; --all shows them")])
    }

    /// Prints a document with those items of its list that are `wanted`. Keys of a later version stay.
    fn json(
        &mut self,
        document: &Document<impl DeserializeOwned>,
        list: &str,
        wanted: &[bool],
    ) -> Result<(), Error> {
        let mut text = document.text.clone();
        if wanted.contains(&false) {
            let (mut value, mut wanted): (Value, _) = (document.read_as()?, wanted.iter());
            if let Some(Value::Array(items)) = value.get_mut(list) {
                items.retain(|_| wanted.next() == Some(&true));
            }
            text = value.to_string();
        }
        self.output.json(&staleness::marked(&text, self.overview))
    }
}

/// Names the services of the listed projects that this host needs, and that have no row.
async fn tell_of_missing(agent: &Agent, listed: &[&ServiceSummary]) {
    if listed.iter().all(|service| service.project.is_none()) {
        return;
    }
    // The table is complete without this document.
    for problem in agent.local().await.unwrap_or_default().problems {
        let project = problem.subject.rsplit_once('/').map(|(project, _)| project);
        if problem.code == Some(Code::MissingService)
            && listed
                .iter()
                .any(|service| service.project.as_deref() == project)
            && listed.iter().all(|service| service.name != problem.subject)
        {
            tell(&problem.to_string());
        }
    }
}

/// Names those services of removed instances that are down.
async fn tell_of_outages(agent: &Agent, instances: &[&Instance]) -> Result<(), Error> {
    let Services { services, .. } = agent.services().await?;
    for service in services.iter().filter(|service| service.is_down()) {
        let name = &service.name;
        if instances.iter().any(|instance| instance.name == *name) {
            let causes = causes(service, None, &Failing::default());
            tell(&format!(
                "{name} is down: {causes}; run `sidecar explain {}`",
                shell_word(name)
            ));
        }
    }
    Ok(())
}

/// Returns the reason for each of the instances that gets no callers, because its service has another home.
async fn second_copies(agent: &Agent, instances: &[&Instance]) -> Result<Failures, Error> {
    let mut reasons = Failures::new();
    let has_data = |instance: &&Instance| instance.project.as_ref().is_some_and(|part| part.data);
    if !instances.iter().any(has_data) {
        return Ok(reasons);
    }
    let Services { services, .. } = agent.services().await?;
    for service in services
        .iter()
        .filter(|service| !service.second_copies.is_empty())
    {
        for instance in instances {
            if instance.name == service.name && service.second_copies.contains(&instance.hostname) {
                let key = (instance.hostname.clone(), instance.id.clone());
                reasons.insert(key, "a second copy, which gets no callers".to_owned());
            }
        }
    }
    Ok(reasons)
}

/// Returns the evidence of a failed check for each of the services, by name. The agent is asked for few, so those of the services
/// that are down come first.
pub(super) async fn failed_checks<'a>(
    agent: &Agent,
    overview: &Overview,
    services: impl Iterator<Item = &'a ServiceSummary>,
    instances: &[Instance],
) -> HashMap<String, String> {
    let (down, others): (Vec<_>, Vec<_>) = services.partition(|service| service.is_down());
    let mut first = Vec::new();
    for services in [down, others] {
        let mut names: BTreeSet<&str> = services.iter().map(|service| &*service.name).collect();
        let unhealthy = instances.iter().filter(|instance| instance.is_unhealthy());
        first.extend(unhealthy.filter(|instance| names.remove(&*instance.name)));
    }
    let mut failures = agent.failures(&first).await;
    let of_service = first.into_iter().filter_map(|instance| {
        let (host, id) = (&instance.hostname, &instance.id);
        let mut failure = failures.remove(&(host.clone(), id.clone()))?;
        // It may name a command that works only there.
        if *host != overview.hostname {
            failure = format!("{failure} (on {host})");
        }
        Some((instance.name.clone(), failure))
    });
    of_service.collect()
}

/// Returns the failure for an empty result.
fn nothing(options: &Options, services: &[ServiceSummary]) -> Error {
    let (name, host) = (options.name.as_deref(), options.host.as_ref());
    let mut text = "no instances".to_owned();
    text.extend(name.map(|name| format!(" of {name:?}")));
    text.extend(host.map(|host| format!(" on {host:?}")));
    text.extend(options.status.map(|status| match status {
        Status::Tombstone => " that are Gone or Down".to_owned(),
        _ => format!(" that are {status:?}"),
    }));
    let unknown = name.filter(|name| projects::select(name, services).is_empty());
    text.extend(unknown.map(|name| format!("; {}", suggestion(name, services))));
    Error::msg(text)
}

/// Returns the remedy for a name that selects no service.
pub(super) fn suggestion(name: &str, services: &[ServiceSummary]) -> String {
    let mut names = Vec::from_iter(services.iter().map(|service| service.name.as_str()));
    names.extend(
        services
            .iter()
            .filter_map(|service| Some(projects::split(service)?.0)),
    );
    match similar(name, &names).as_slice() {
        [] => format!("run `sidecar explain {}` for details", shell_word(name)),
        similar => format!("did you mean {}?", similar.join(" or ")),
    }
}

/// Formats the services by health. `checks` has the evidence of failed checks.
fn summary(
    services: &[&ServiceSummary],
    down: &[String],
    checks: &HashMap<String, String>,
    failing: &Failing,
) -> Table {
    let headings = ["SERVICE"].into_iter().chain(Counts::HEADINGS);
    let mut table = Table::new(headings.chain(["HOSTS", "PORTS", "MODE", "REASON"]));
    for service in services {
        let counts = service.instances.cells();
        let ports = service
            .service_ports
            .union(&service.named_ports)
            .map(u16::to_string);
        let causes = causes(service, checks.get(&service.name), failing);
        let causes = match causes.is_empty() {
            true => projects::lack_of_http(service).unwrap_or_default(),
            false => causes,
        };
        let others = [
            service.hosts.to_string(),
            ports.collect::<Vec<_>>().join(","),
            service.mode.to_string(),
            match down.contains(&service.name) {
                true => format!("down: {causes}"),
                false => causes,
            },
        ];
        let cells = [service.name.clone()].into_iter().chain(counts);
        table.row(cells.chain(others));
    }
    table
}

/// Returns why a service is down or degraded, or that its calls fail. `check` is the evidence of a failed check.
pub(super) fn causes(
    service: &ServiceSummary,
    check: Option<&String>,
    failing: &Failing,
) -> String {
    let has_healthy = service.instances.alive > 0;
    let check = check.map_or("its check fails", String::as_str);
    let with_evidence = |cause: Cause| match cause.code {
        CauseCode::Unhealthy if has_healthy => format!("{}: {check}", cause.text),
        CauseCode::Unhealthy => check.to_owned(),
        _ => cause.text,
    };
    let mut causes: Vec<String> = service.causes().into_iter().map(with_evidence).collect();
    match failing.of_service(&service.name) {
        Some(calls) if has_healthy => causes.insert(0, calls),
        Some(_) if causes.is_empty() => causes.push(Cause::STOPPED.to_owned()),
        _ => {}
    }
    causes.join("; ")
}

fn instances(
    matching: &[&Instance],
    now: &str,
    failures: &Failures,
    failing: &Failing,
    output: &Output,
) -> Table {
    let mut table = Table::new([
        "SERVICE", "HOST", "ID", "VERSION", "STATUS", "AGE", "PORTS", "REASON",
    ]);
    for instance in matching {
        let key = (instance.hostname.clone(), instance.id.clone());
        let reason = match (instance.down, failures.get(&key)) {
            (true, _) => Some("its host is dead".to_owned()),
            (false, Some(failure)) => Some(failure.clone()),
            (false, None) => failing.of_instance(&key.0, &key.1),
        };
        table.row([
            instance.name.clone(),
            instance.hostname.clone(),
            instance.id.clone(),
            instance.version.clone(),
            output.status(&instance.status, instance.down).to_owned(),
            age(&instance.created, now),
            ports(&instance.ports),
            reason
                .or_else(|| instance.backup.then(|| "backup".to_owned()))
                .unwrap_or_default(),
        ]);
    }
    table
}

/// Formats ports such as `10080→10.0.0.1:8300/tcp`: the service port, if there is one, and the real address. A private
/// port is marked, without a blank: blanks separate the ports.
fn ports(ports: &[Port]) -> String {
    let ports = ports.iter().map(|port| {
        let claim = match port.service_port {
            0 => String::new(),
            service_port => format!("{service_port}→"),
        };
        let private = port.private.as_ref().map_or("", |_| "(private)");
        format!("{claim}{}:{}/{}{private}", port.ip, port.port, port.kind)
    });
    ports.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, Script};

    const SERVICES: &str = r#"{"version":7,"services":[
        {"name":"orders-db","instances":{"alive":1},"hosts":1,"service_ports":[10432],"mode":"tcp"},
        {"name":"web","instances":{"alive":2,"unhealthy":1},"hosts":2,
         "service_ports":[10080,10443],"mode":"http"}]}"#;
    const WEB: &str = r#"{"version":7,"instances":[
        {"id":"0123456789ab","name":"web","image":"web:1.2","version":"1.2","hostname":"web-01",
         "status":"Alive","created":"2026-02-03T11:00:00Z","updated":"2026-02-03T11:59:00Z",
         "mode":"http","weight":1,
         "ports":[{"type":"tcp","port":8300,"service_port":10080,"ip":"10.0.0.1"},
                  {"type":"udp","port":53,"service_port":0,"ip":"10.0.0.1"}]},
        {"id":"b","name":"web","image":"web","version":"","hostname":"web-02","status":"Unhealthy",
         "created":"2026-02-03T11:59:50Z","updated":"2026-02-03T11:59:50Z","ports":[]}]}"#;
    const OVERVIEW: &str = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:00Z"}"#;

    fn script(instances: &str) -> Script {
        Script::default()
            .v2("services", SERVICES)
            .v2("instances", instances)
            .v2("overview", OVERVIEW)
    }

    fn options(arguments: &[&str]) -> Options {
        let command = Options::augment_args(clap::Command::new("services").no_binary_name(true));
        clap::FromArgMatches::from_arg_matches(&command.get_matches_from(arguments)).unwrap()
    }

    async fn printed(script: Script, arguments: &[&str]) -> Result<String, Error> {
        let (agent, _heads_rx) = scripted::agent(script).await;
        let mut output = Output::kept();
        show(&agent, &options(arguments), &mut output).await?;
        Ok(output.text())
    }

    #[tokio::test]
    async fn services_are_counted_by_health() {
        let text = printed(script(WEB), &[]).await.unwrap();
        expect![[r#"
            SERVICE    ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS        MODE  REASON
            orders-db  1      0          0        0         0     1      10432        tcp   -
            web        2      1          0        0         0     2      10080,10443  http  1 unhealthy: its check fails
        "#]]
        .assert_eq(&text);
    }

    #[tokio::test]
    async fn removed_instances_are_shown_on_request() {
        let removed = WEB.replace("Unhealthy", "Tombstone");
        let text = printed(script(&removed), &["web"]).await.unwrap();
        assert!(text.contains("Alive") && !text.contains("Tombstone"));
        let script = script(&removed.replace("Alive", "Tombstone"));
        let text = printed(script.clone(), &["web"]).await.unwrap();
        assert_eq!(text, "2 gone; --all shows them\n");
        let text = printed(script, &["web", "--all"]).await.unwrap();
        assert_eq!(text.matches("Tombstone").count(), 2, "{text}");
    }

    #[tokio::test]
    async fn instances_are_listed_with_the_apis_filters() {
        let options = options(&["web", "--host", "a b", "--status", "alive"]);
        let (agent, mut heads_rx) = scripted::agent(script(WEB)).await;
        let mut output = Output::kept();
        show(&agent, &options, &mut output).await.unwrap();
        heads_rx.recv().await.expect("the overview");
        let head = heads_rx.recv().await.unwrap();
        let line = "GET /api/v2/instances?service=web&host=a%20b&status=Alive HTTP/1.1\r\n";
        assert!(head.starts_with(line), "{head}");
        expect![[r#"
            SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
            web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
            web      web-02  b             -        Unhealthy  10 s    -                                        -
        "#]].assert_eq(&output.text());
    }

    #[tokio::test]
    async fn services_that_are_down_are_listed_with_the_reason() {
        let failure = r#"{"failure":"exited with code 1: docker logs web"}"#;
        let services = SERVICES.replace(r#""alive":2,"#, "");
        let script = script(WEB).v2("services", &services);
        let script = script.v2("instances/web-02/b", failure);
        let mut text = printed(script.clone(), &[]).await.unwrap();
        text += &printed(script, &["web"]).await.unwrap();
        expect![[r#"
            SERVICE    ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS        MODE  REASON
            orders-db  1      0          0        0         0     1      10432        tcp   -
            web        0      1          0        0         0     2      10080,10443  http  down: exited with code 1: docker logs web (on web-02)
            SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
            web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
            web      web-02  b             -        Unhealthy  10 s    -                                        exited with code 1: docker logs web
        "#]].assert_eq(&text);
    }

    #[tokio::test]
    async fn services_of_dead_hosts_are_listed_unlike_removed_ones() {
        let services = r#"{"services":[
            {"name":"old","instances":{"tombstone":1}},
            {"name":"pay","condition":"down","instances":{"tombstone":3,"down":2},"dead_hosts":["a","b"]},
            {"name":"web","instances":{"alive":1,"tombstone":1,"down":1},"hosts":1,"dead_hosts":["a"]}]}"#;
        let down = WEB.replace(r#""Unhealthy""#, r#""Tombstone","down":true"#);
        let script = script(&down).v2("services", services);
        let mut text = printed(script.clone(), &[]).await.unwrap();
        text += &printed(script, &["web"]).await.unwrap();
        expect![[r#"
            SERVICE  ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
            pay      0      0          0        0         3     0      -      -     down: hosts a, b are dead
            web      1      0          0        0         1     1      -      -     host a is dead
            SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
            web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
            web      web-02  b             -        Tombstone  10 s    -                                        its host is dead
        "#]].assert_eq(&text);
    }

    #[tokio::test]
    async fn status_takes_each_shown_word_and_the_word_of_the_api() {
        let both = WEB.replace("Alive", "Tombstone");
        let both = both.replace(r#""Unhealthy""#, r#""Tombstone","down":true,"later":1"#);
        for (status, gone, down) in [
            ("Gone", 1, 1),
            ("down", 0, 1),
            ("Tombstone", 1, 1),
            ("removed", 1, 1),
        ] {
            let (agent, _heads_rx) = scripted::agent(script(&both)).await;
            let mut terminal = Output::kept();
            terminal.width = 200;
            show(&agent, &options(&["--status", status]), &mut terminal)
                .await
                .unwrap();
            let text = terminal.text();
            let counts = ["Gone", "Down", "Tombstone"].map(|word| text.matches(word).count());
            assert_eq!(counts, [gone, down, 0], "{text}");
            let json = printed(script(&both), &["--status", status, "--json"])
                .await
                .unwrap();
            let counts = ["Tombstone", "later"].map(|word| json.matches(word).count());
            assert_eq!(counts, [gone + down, down], "{json}");
        }
    }

    #[tokio::test]
    async fn project_has_its_services_and_a_stopped_one_with_callers() {
        let services = r#"{"services":[{"name":"blog/db","project":"blog","instances":{"alive":1}},
            {"name":"shop/db","project":"shop","condition":"down","instances":{"tombstone":1}},
            {"name":"shop/old","project":"shop","condition":"idle","instances":{"tombstone":1}},
            {"name":"shop/web","project":"shop","instances":{"alive":1},"hosts":1}]}"#;
        let script = script(r#"{"instances":[]}"#).v2("services", services);
        expect![[r#"
            SERVICE   ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
            shop/db   0      0          0        0         1     0      -      -     down: it was stopped or removed, and still has callers
            shop/web  1      0          0        0         0     1      -      -     -
        "#]].assert_eq(&printed(script.clone(), &["shop"]).await.unwrap());
        let json = printed(script, &["shop", "--json"]).await.unwrap();
        assert!(
            json.contains("shop/old") && !json.contains("blog"),
            "{json}"
        );
    }

    #[tokio::test]
    async fn copies_homes_and_modes_are_named_with_their_hosts() {
        let services = r#"{"services":[
            {"name":"a/api","project":"a","condition":"up","instances":{"alive":2},"tcp_hosts":["y"]},
            {"name":"a/doubled","project":"a","condition":"up","instances":{"alive":2},"second_copies":["y"]},
            {"name":"a/lost","project":"a","condition":"down","instances":{"tombstone":1},"empty_home":"x"},
            {"name":"a/restored","project":"a","condition":"up","instances":{"alive":1,"tombstone":1,"down":1},
             "dead_hosts":["x"],"second_copies":["x"]},
            {"name":"b/web","project":"b","condition":"idle","instances":{"tombstone":1}}]}"#;
        let none = script(r#"{"instances":[]}"#).v2("services", services);
        let mut text = printed(none.clone(), &["a"]).await.unwrap();
        text += &printed(none, &["b"]).await.unwrap();
        let copy = r#"{"instances":[{"id":"c","name":"a/doubled","hostname":"y","status":"Alive","project":{"data":true}}]}"#;
        text += &printed(script(copy).v2("services", services), &["a/doubled"])
            .await
            .unwrap();
        expect![[r#"
            SERVICE     ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
            a/api       2      0          0        0         0     0      -      -     --http is missing on y
            a/doubled   2      0          0        0         0     0      -      -     a second copy on y gets no callers
            a/lost      0      0          0        0         1     0      -      -     down: it does not run on its home x
            a/restored  1      0          0        0         1     0      -      -     -
            1 gone; --all shows them
            SERVICE    HOST  ID  VERSION  STATUS  AGE  PORTS  REASON
            a/doubled  y     c   -        Alive   -    -      a second copy, which gets no callers
        "#]].assert_eq(&text);
    }

    #[tokio::test]
    async fn json_of_a_stale_agent_is_marked() {
        let stale = r#"{"ready":false,"awaited":["changes from a member"]}"#;
        for arguments in [&["--json"][..], &["web", "--json"]] {
            for (overview, expected) in [(stale, Value::Bool(true)), (OVERVIEW, Value::Null)] {
                let json = printed(script(WEB).v2("overview", overview), arguments).await;
                let document: Value = serde_json::from_str(&json.unwrap()).unwrap();
                assert_eq!(
                    (&document["stale"], &document["version"]),
                    (&expected, &7.into())
                );
            }
        }
    }

    #[tokio::test]
    async fn unknown_service_fails_with_similar_names() {
        let script = script(r#"{"version":7,"instances":[]}"#);
        let outcome = printed(script.clone(), &["order-db"]).await;
        let expected = r#"no instances of "order-db"; did you mean orders-db?"#;
        assert_eq!(outcome, Err(Error::msg(expected)));
        let outcome = printed(script, &["web", "--status", "draining"]).await;
        let expected = r#"no instances of "web" that are Draining"#;
        assert_eq!(outcome, Err(Error::msg(expected)));
    }
}
