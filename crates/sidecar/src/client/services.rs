//! `sidecar services`: services by health, or instances by service, host or status.

use std::collections::{BTreeMap, BTreeSet};

use clap::{Args, ValueEnum};
use host::{compact::set_of, text::some_of};

use super::{
    Exit, Failure,
    address::Connection,
    api::{Agent, with_query},
    output::{Output, tell},
    table::Table,
    text::age,
    traffic::Failing,
};
use api::schema::{
    Counts, Failures, Instance, Instances, Overview, Port, ServiceState, ServiceSummary, Services,
};
use api::selection::similar;
use problem::shell_word;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Show the instances of this service.
    name: Option<String>,
    /// Show the instances of this host.
    #[arg(long, value_name = "HOST")]
    host: Option<String>,
    /// Show the instances with this status.
    #[arg(long, value_name = "STATUS", ignore_case = true)]
    status: Option<Status>,
    /// Include removed instances.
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
    #[value(aliases = ["removed", "gone"])]
    Tombstone,
}

impl Status {
    /// Returns the name of the status in the API, which is that of the variant.
    fn word(self) -> String {
        format!("{self:?}")
    }
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    show(&Agent::of(&options.connection)?, options, output).await
}

async fn show(agent: &Agent, options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let filters = [
        ("service", options.name.clone()),
        ("host", options.host.clone()),
        ("status", options.status.map(Status::word)),
    ];
    if filters.iter().all(|(_, value)| value.is_none()) {
        return all(agent, options, output).await;
    }
    let document = agent.get(&with_query("/api/v2/instances", filters)).await?;
    let matching: Instances = document.read()?;
    if matching.instances.is_empty() {
        return Err(Failure::no(nothing(agent, options).await?));
    }
    if options.json {
        output.json(&document.text)?;
        return Ok(Exit::Ok);
    }
    let overview: Overview = agent.read("/api/v2/overview").await?;
    let with_removed = options.all || options.status == Some(Status::Tombstone);
    let mut listed: Vec<&Instance> = matching.instances.iter().collect();
    listed.retain(|instance| with_removed || !instance.is_removed());
    if listed.is_empty() {
        let text = format!("{} removed; --all shows them", matching.instances.len());
        output.lines(&[text])?;
    } else {
        let (failures, failing) = tokio::join!(agent.failures(&listed), Failing::glance(agent));
        output.table(&instances(&listed, &overview.now, &failures, &failing))?;
        failing.tell_gap();
    }
    tell_staleness(&overview);
    Ok(Exit::Ok)
}

async fn all(agent: &Agent, options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let document = agent.get("/api/v2/services").await?;
    let services: Services = document.read()?;
    if options.json {
        output.json(&document.text)?;
    } else {
        let (failures, failing) = tokio::join!(down(agent, &services), Failing::glance(agent));
        output.table(&summary(&services, options.all, &failures?, &failing))?;
        for line in failing.of_removed(&services.services) {
            tell(&line);
        }
        failing.tell_gap();
        // The list is complete without this document.
        tell_staleness(&agent.read("/api/v2/overview").await.unwrap_or_default());
    }
    Ok(Exit::Ok)
}

/// Warns on standard error if no changes reach the agent.
pub(super) fn tell_staleness(overview: &Overview) {
    if let Some(stale) = overview.status.staleness() {
        tell(&stale.to_string());
    }
}

/// Returns the evidence of a failed check for each service without a healthy instance, by name.
async fn down(agent: &Agent, services: &Services) -> Result<BTreeMap<String, String>, Failure> {
    let is_down = |counts: Counts| counts.alive == 0 && counts.unhealthy > 0;
    let down = services.services.iter();
    let down = down.filter(|service| is_down(service.instances));
    let mut down: BTreeSet<&str> = set_of(down.map(|service| service.name.as_str()));
    if down.is_empty() {
        return Ok(BTreeMap::new());
    }
    let unhealthy: Instances = agent.read("/api/v2/instances?status=Unhealthy").await?;
    let mut first: Vec<&Instance> = unhealthy.instances.iter().collect();
    first.retain(|instance| instance.is_unhealthy() && down.remove(instance.name.as_str()));
    let mut failures = agent.failures(&first).await;
    let of_service = first.into_iter().filter_map(|instance| {
        let failure = failures.remove(&(instance.hostname.clone(), instance.id.clone()));
        Some((instance.name.clone(), failure?))
    });
    Ok(of_service.collect())
}

/// Returns the message for an empty result, with similar names that exist.
async fn nothing(agent: &Agent, options: &Options) -> Result<String, Failure> {
    let all: Services = agent.read("/api/v2/services").await?;
    let (name, host) = (options.name.as_deref(), options.host.as_ref());
    let mut text = "no instances".to_owned();
    text.extend(name.map(|name| format!(" of {name:?}")));
    text.extend(host.map(|host| format!(" on {host:?}")));
    text.extend(options.status.map(|status| format!(" that are {status:?}")));
    let names = Vec::from_iter(all.services.iter().map(|service| service.name.as_str()));
    if let Some(name) = name.filter(|name| !names.contains(name)) {
        text.push_str(&match similar(name, &names).as_slice() {
            [] => format!("; run `sidecar explain {}` for details", shell_word(name)),
            similar => format!("; did you mean {}?", similar.join(" or ")),
        });
    }
    Ok(text)
}

/// Formats the services by health, without those whose instances are all removed unless `with_removed`.
fn summary(
    services: &Services,
    with_removed: bool,
    failures: &BTreeMap<String, String>,
    failing: &Failing,
) -> Table {
    let headings = ["SERVICE"].into_iter().chain(Counts::HEADINGS);
    let mut table = Table::new(headings.chain(["HOSTS", "PORTS", "MODE", "REASON"]));
    let is_shown = |counts: Counts| with_removed || !counts.are_removed();
    let listed = services.services.iter();
    for service in listed.filter(|service| is_shown(service.instances)) {
        let counts = service.instances.cells();
        let ports = service
            .service_ports
            .union(&service.named_ports)
            .map(u16::to_string);
        let others = [
            service.hosts.to_string(),
            ports.collect::<Vec<_>>().join(","),
            service.mode.clone(),
            reason(service, failures.get(&service.name), failing),
        ];
        let cells = [service.name.clone()].into_iter().chain(counts);
        table.row(cells.chain(others));
    }
    table
}

/// Returns why a service is down, or else its dead hosts and failing calls. `failure` is the evidence of a failed check.
fn reason(service: &ServiceSummary, failure: Option<&String>, failing: &Failing) -> String {
    let counts = service.instances;
    let mut causes = Vec::new();
    causes.extend(match Vec::from_iter(&service.dead_hosts).as_slice() {
        [] => None,
        [host] => Some(format!("host {host} is dead")),
        hosts => Some(format!("host {} are dead", some_of(hosts, 1))),
    });
    if counts.state() != ServiceState::Down {
        causes.extend(failing.of_service(&service.name));
        return causes.join("; ");
    }
    if counts.unhealthy > 0 {
        causes.push(failure.map_or("its check fails", String::as_str).to_owned());
    } else if counts.unknown > 0 {
        causes.push("not checked yet".to_owned());
    } else if counts.draining > 0 {
        causes.push("drained".to_owned());
    }
    format!("down: {}", causes.join("; "))
}

fn instances(matching: &[&Instance], now: &str, failures: &Failures, failing: &Failing) -> Table {
    let mut table = Table::new([
        "SERVICE", "HOST", "ID", "VERSION", "STATUS", "AGE", "PORTS", "REASON",
    ]);
    for instance in matching {
        let key = (instance.hostname.clone(), instance.id.clone());
        let (status, reason) = match (instance.down, failures.get(&key)) {
            (true, _) => ("Down", Some("its host is dead".to_owned())),
            (false, Some(failure)) => (&*instance.status, Some(failure.clone())),
            (false, None) => (&*instance.status, failing.of_instance(&key.0, &key.1)),
        };
        table.row([
            instance.name.clone(),
            instance.hostname.clone(),
            instance.id.clone(),
            instance.version.clone(),
            status.to_owned(),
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
    use crate::client::scripted::{self, Script};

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

    async fn printed(script: Script, arguments: &[&str]) -> Result<String, Failure> {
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
            web        2      1          0        0         0     2      10080,10443  http  -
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
        assert_eq!(text, "2 removed; --all shows them\n");
        let text = printed(script, &["web", "--all"]).await.unwrap();
        assert_eq!(text.matches("Tombstone").count(), 2, "{text}");
    }

    #[tokio::test]
    async fn instances_are_listed_with_the_apis_filters() {
        let options = options(&["web", "--host", "a b", "--status", "alive"]);
        let (agent, mut heads_rx) = scripted::agent(script(WEB)).await;
        let mut output = Output::kept();
        show(&agent, &options, &mut output).await.unwrap();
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
            web        0      1          0        0         0     2      10080,10443  http  down: exited with code 1: docker logs web
            SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
            web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
            web      web-02  b             -        Unhealthy  10 s    -                                        exited with code 1: docker logs web
        "#]].assert_eq(&text);
    }

    #[tokio::test]
    async fn services_of_dead_hosts_are_listed_unlike_removed_ones() {
        let services = r#"{"services":[
            {"name":"old","instances":{"tombstone":1}},
            {"name":"pay","instances":{"tombstone":3,"down":2},"dead_hosts":["a","b"]},
            {"name":"web","instances":{"alive":1,"tombstone":1,"down":1},"hosts":1,"dead_hosts":["a"]}]}"#;
        let down = WEB.replace(r#""Unhealthy""#, r#""Tombstone","down":true"#);
        let script = script(&down).v2("services", services);
        let mut text = printed(script.clone(), &[]).await.unwrap();
        text += &printed(script, &["web"]).await.unwrap();
        expect![[r#"
            SERVICE  ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
            pay      0      0          0        0         3     0      -      -     down: host a and 1 more are dead
            web      1      0          0        0         1     1      -      -     host a is dead
            SERVICE  HOST    ID            VERSION  STATUS  AGE     PORTS                                    REASON
            web      web-01  0123456789ab  1.2      Alive   60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
            web      web-02  b             -        Down    10 s    -                                        its host is dead
        "#]].assert_eq(&text);
    }

    #[tokio::test]
    async fn unknown_service_fails_with_similar_names() {
        let script = script(r#"{"version":7,"instances":[]}"#);
        let outcome = printed(script.clone(), &["order-db"]).await;
        let expected = r#"no instances of "order-db"; did you mean orders-db?"#;
        assert_eq!(outcome, Err(Failure::no(expected)));
        let outcome = printed(script, &["web", "--status", "draining"]).await;
        let expected = r#"no instances of "web" that are Draining"#;
        assert_eq!(outcome, Err(Failure::no(expected)));
    }
}
