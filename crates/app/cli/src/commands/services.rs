//! `sidecar services`: services by health, or instances by service, project, host or status.

use std::collections::{BTreeSet, HashMap};

use api::schema::{
    CauseCode, HealthCheckFailures, Instance, InstanceCounts, InstanceStatus, Instances,
    OutageCause, Overview, Port, ServiceSummary, Services,
};
use clap::{Args, ValueEnum};
use problem::{CommandExitCode, Error, ProblemCode, shell_quote};
use serde::de::DeserializeOwned;
use serde_json::Value;
use sys::text::suggest::similar_names;

use super::{projects, traffic::RecentCallFailures};
use crate::{
    api_client::{
        address::ConnectionFlags,
        agent::{AgentClient, RawJsonResponse},
        queries::InstanceFilter,
        staleness,
    },
    terminal::{
        output::{Output, print_to_stderr},
        table::Table,
        text::format_age,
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
    /// Show the instances with this status; gone includes down (on a dead host).
    #[arg(long, value_name = "STATUS", ignore_case = true)]
    status: Option<StatusFilter>,
    /// Include the instances that are gone.
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum StatusFilter {
    #[value(alias = "healthy")]
    Alive,
    Unhealthy,
    Unknown,
    Draining,
    // This filter also matches the instances of dead hosts, as the API's status `tombstone` does.
    #[value(name = "gone", aliases = ["tombstone", "removed"])]
    Tombstone,
    Down,
}

impl StatusFilter {
    /// Returns the corresponding API status.
    fn api_status(self) -> InstanceStatus {
        match self {
            Self::Alive => InstanceStatus::Alive,
            Self::Unhealthy => InstanceStatus::Unhealthy,
            Self::Unknown => InstanceStatus::Unknown,
            Self::Draining => InstanceStatus::Draining,
            Self::Tombstone | Self::Down => InstanceStatus::Tombstone,
        }
    }

    /// Returns whether an instance matches this filter. The caller has already selected the
    /// instances with the status [`Self::api_status`]. That is enough for every filter but `Down`,
    /// because the API reports both removed instances and those of dead hosts as tombstones.
    fn matches_instance(self, instance: &Instance) -> bool {
        self != Self::Down || instance.down
    }
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    list_services(
        &AgentClient::from_connection(&options.connection)?,
        options,
        output,
    )
    .await
}

async fn list_services(
    agent: &AgentClient,
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    // Continue if the agent cannot provide the overview: the lists do not depend on it.
    let overview = agent
        .fetch_overview()
        .await
        .or_else(|failure| match failure.exit {
            CommandExitCode::No => Ok(Overview::default()),
            _ => Err(failure),
        })?;
    let mut listing = ListingPrinter {
        agent,
        options,
        overview: &overview,
        output,
    };
    let outcome = listing.print_listing().await;
    staleness::warn_if_catalog_stale(&overview);
    outcome.map(|()| CommandExitCode::Ok)
}

struct ListingPrinter<'a> {
    agent: &'a AgentClient,
    options: &'a Options,
    overview: &'a Overview,
    output: &'a mut Output,
}

impl ListingPrinter<'_> {
    async fn print_listing(&mut self) -> Result<(), Error> {
        let options = self.options;
        let has_filter = options.host.is_some() || options.status.is_some();
        if (has_filter || options.name.is_some())
            && self.print_instances(options.name.as_deref(), None).await?
        {
            return Ok(());
        }
        let document = self.agent.fetch_services_response().await?;
        let Services { services, .. } = document.deserialize()?;
        let Some(word) = &options.name else {
            return match has_filter {
                true => Err(no_match_error(options, &services)),
                false => self.print_services(&document, &services, None).await,
            };
        };
        let names = projects::service_names_matching(word, &services);
        let is_project = |name: &&str| {
            name.strip_prefix(word.trim_end_matches('/'))
                .is_some_and(|rest| rest.starts_with('/'))
        };
        if !has_filter && names.first().is_some_and(is_project) {
            return self
                .print_services(&document, &services, Some(&names))
                .await;
        }
        let is_asked = names.is_empty() || names == [word];
        match !is_asked && self.print_instances(None, Some(&names)).await? {
            true => Ok(()),
            false => Err(no_match_error(options, &services)),
        }
    }

    /// Prints the instances that match the options, limited to one `service` or to the services in
    /// `names` if given. Returns whether any matched.
    async fn print_instances(
        &mut self,
        service: Option<&str>,
        names: Option<&[&str]>,
    ) -> Result<bool, Error> {
        let (agent, Options { host, status, .. }) = (self.agent, self.options);
        let filter = InstanceFilter {
            service,
            host: host.as_deref(),
            status: status.map(StatusFilter::api_status),
        };
        let document = agent.fetch_filtered_instances(filter).await?;
        let Instances { instances: all, .. } = document.deserialize()?;
        let is_wanted = |instance: &Instance| {
            status.is_none_or(|status| status.matches_instance(instance))
                && names.is_none_or(|names| names.contains(&&*instance.name))
        };
        let mut listed = Vec::from_iter(all.iter().filter(|instance| is_wanted(instance)));
        let count = listed.len();
        if count == 0 {
            return Ok(false);
        }
        if self.options.json {
            self.print_filtered_json(
                &document,
                "instances",
                &Vec::from_iter(all.iter().map(is_wanted)),
            )?;
            return Ok(true);
        }
        listed.retain(|instance| {
            self.options.all || status.is_some() || !instance.is_removed_by_live_host()
        });
        if listed.is_empty() {
            self.print_gone_count(count)?;
            warn_down_services(
                agent,
                &Vec::from_iter(all.iter().filter(|instance| is_wanted(instance))),
            )
            .await?;
        } else {
            let (mut failures, failing) = tokio::join!(
                agent.fetch_check_failures(&listed),
                RecentCallFailures::fetch_with_short_timeout(agent)
            );
            failures.extend(exclusion_reasons(agent, &listed).await);
            failures.extend(off_home_reasons(agent, &listed).await?);
            let table = instances_table(
                &listed,
                &self.overview.now,
                &failures,
                &failing,
                self.output,
            );
            self.output.write_table(&table)?;
            failing.warn_if_stats_missing();
        }
        Ok(true)
    }

    /// Prints the services in `names`, or all services if it is `None`.
    async fn print_services(
        &mut self,
        response: &RawJsonResponse<Services>,
        all: &[ServiceSummary],
        names: Option<&[&str]>,
    ) -> Result<(), Error> {
        let is_wanted =
            |service: &ServiceSummary| names.is_none_or(|names| names.contains(&&*service.name));
        if self.options.json {
            return self.print_filtered_json(
                response,
                "services",
                &Vec::from_iter(all.iter().map(is_wanted)),
            );
        }
        let agent = self.agent;
        let mut listed = Vec::from_iter(all.iter().filter(|service| is_wanted(service)));
        let checks = async {
            let mut unhealthy = Vec::new();
            if listed.iter().any(|service| service.instances.unhealthy > 0) {
                let filter = InstanceFilter {
                    status: Some(InstanceStatus::Unhealthy),
                    ..InstanceFilter::default()
                };
                let response = agent
                    .fetch_filtered_instances(filter)
                    .await?
                    .deserialize()?;
                unhealthy = response.instances;
            }
            Ok::<_, Error>(
                describe_failed_checks(agent, self.overview, listed.iter().copied(), &unhealthy)
                    .await,
            )
        };
        let (checks, failing) =
            tokio::join!(checks, RecentCallFailures::fetch_with_short_timeout(agent));
        let down = failing.down_services(all);
        let count = listed.len();
        listed.retain(|service| {
            self.options.all || !service.instances.are_all_removed() || down.contains(&service.name)
        });
        if listed.is_empty() && names.is_some() {
            return self.print_gone_count(count);
        }
        self.output
            .write_table(&services_table(&listed, &down, &checks?, &failing))?;
        for name in down.iter().filter(|_| names.is_none()) {
            if all.iter().all(|service| service.name != *name) {
                print_to_stderr(&format!(
                    "{name} is down: {}",
                    OutageCause::NO_INSTANCE_TEXT
                ));
            }
        }
        warn_missing_services(agent, &listed).await;
        failing.warn_if_stats_missing();
        Ok(())
    }

    fn print_gone_count(&mut self, count: usize) -> Result<(), Error> {
        self.output
            .write_lines(&[format!("{count} gone; --all shows them")])
    }

    /// Prints a JSON response, keeping only the `wanted` items of the array `list`. Unknown keys of
    /// a later version are preserved.
    fn print_filtered_json(
        &mut self,
        response: &RawJsonResponse<impl DeserializeOwned>,
        list: &str,
        wanted: &[bool],
    ) -> Result<(), Error> {
        let mut text = response.text.clone();
        if wanted.contains(&false) {
            let (mut value, mut wanted): (Value, _) = (response.deserialize_as()?, wanted.iter());
            if let Some(Value::Array(items)) = value.get_mut(list) {
                items.retain(|_| wanted.next() == Some(&true));
            }
            text = value.to_string();
        }
        self.output
            .write_json(&staleness::mark_json_if_catalog_stale(&text, self.overview))
    }
}

/// Warns about services that this host needs but that are missing from the printed table of
/// services. Only the projects that have a service in that table (`listed`) are considered.
async fn warn_missing_services(agent: &AgentClient, listed: &[&ServiceSummary]) {
    if listed.iter().all(|service| service.project.is_none()) {
        return;
    }
    // If the agent's problems cannot be fetched, print no warnings. The table is complete without
    // them.
    for problem in agent
        .fetch_local_status()
        .await
        .unwrap_or_default()
        .problems
    {
        let project = problem.subject.rsplit_once('/').map(|(project, _)| project);
        if problem.code == Some(ProblemCode::MissingService)
            && listed
                .iter()
                .any(|service| service.project.as_deref() == project)
            && listed.iter().all(|service| service.name != problem.subject)
        {
            print_to_stderr(&problem.to_string());
        }
    }
}

/// Prints a warning for each service that is down and has an instance in `instances`. The caller
/// passes instances that were removed.
async fn warn_down_services(agent: &AgentClient, instances: &[&Instance]) -> Result<(), Error> {
    let Services { services, .. } = agent.fetch_services().await?;
    for service in services.iter().filter(|service| service.is_down()) {
        let name = &service.name;
        if instances.iter().any(|instance| instance.name == *name) {
            let causes = format_outage_causes(service, None, &RecentCallFailures::default());
            print_to_stderr(&format!(
                "{name} is down: {causes}; run `sidecar explain {}`",
                shell_quote(name)
            ));
        }
    }
    Ok(())
}

/// Returns a reason for each healthy instance that is left out of a route.
async fn exclusion_reasons(agent: &AgentClient, instances: &[&Instance]) -> HealthCheckFailures {
    // The list of instances is complete without the reasons.
    let mut excluded = agent.fetch_routes().await.unwrap_or_default().excluded;
    excluded.retain(|lost| {
        instances
            .iter()
            .any(|one| one.id == lost.id && one.is_alive())
    });
    let reasons = excluded.into_iter().map(|lost| {
        let reason = format!("not routed, because {}", lost.explanation);
        ((lost.hostname, lost.id), reason)
    });
    reasons.collect()
}

/// Returns a reason for each instance that gets no traffic because it is not on its service's home
/// (the host that holds the data).
async fn off_home_reasons(
    agent: &AgentClient,
    instances: &[&Instance],
) -> Result<HealthCheckFailures, Error> {
    let mut reasons = HealthCheckFailures::new();
    let has_data = |instance: &&Instance| instance.project.as_ref().is_some_and(|part| part.data);
    if !instances.iter().any(has_data) {
        return Ok(reasons);
    }
    let Services { services, .. } = agent.fetch_services().await?;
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

/// Returns the description of one failed health check per service, keyed by service name. Only a
/// few are fetched, and services that are down take priority.
pub(super) async fn describe_failed_checks<'a>(
    agent: &AgentClient,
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
    let mut failures = agent.fetch_check_failures(&first).await;
    let of_service = first.into_iter().filter_map(|instance| {
        let (host, id) = (&instance.hostname, &instance.id);
        let mut failure = failures.remove(&(host.clone(), id.clone()))?;
        // Name the host, because the text may suggest a command that works only there.
        if *host != overview.hostname {
            failure = format!("{failure} (on {host})");
        }
        Some((instance.name.clone(), failure))
    });
    of_service.collect()
}

/// Returns the error for a listing in which no service or instance matches the options.
fn no_match_error(options: &Options, services: &[ServiceSummary]) -> Error {
    let (name, host) = (options.name.as_deref(), options.host.as_ref());
    let mut text = "no instances".to_owned();
    text.extend(name.map(|name| format!(" of {name:?}")));
    text.extend(host.map(|host| format!(" on {host:?}")));
    text.extend(options.status.map(|status| match status {
        StatusFilter::Tombstone => " that are Gone or Down".to_owned(),
        _ => format!(" that are {status:?}"),
    }));
    let unknown = name.filter(|name| projects::service_names_matching(name, services).is_empty());
    text.extend(unknown.map(|name| format!("; {}", unknown_name_hint(name, services))));
    Error::msg(text)
}

/// Returns a hint for a name that matches no service: similar names, or else `sidecar explain`.
pub(super) fn unknown_name_hint(name: &str, services: &[ServiceSummary]) -> String {
    let mut names = Vec::from_iter(services.iter().map(|service| service.name.as_str()));
    names.extend(
        services
            .iter()
            .filter_map(|service| Some(projects::split_project_name(service)?.0)),
    );
    match similar_names(name, &names).as_slice() {
        [] => format!("run `sidecar explain {}` for details", shell_quote(name)),
        similar => format!("did you mean {}?", similar.join(" or ")),
    }
}

/// Builds the table of services and their health. `checks` describes the failed health checks.
fn services_table(
    services: &[&ServiceSummary],
    down: &[String],
    checks: &HashMap<String, String>,
    call_failures: &RecentCallFailures,
) -> Table {
    let headings = ["SERVICE"]
        .into_iter()
        .chain(InstanceCounts::TABLE_HEADINGS);
    let mut table = Table::new(headings.chain(["HOSTS", "PORTS", "MODE", "REASON"]));
    for service in services {
        let counts = service.instances.table_cells();
        let ports = service
            .service_ports
            .union(&service.named_ports)
            .map(u16::to_string);
        let causes = format_outage_causes(service, checks.get(&service.name), call_failures);
        let causes = match causes.is_empty() {
            true => projects::mixed_proxy_modes_note(service).unwrap_or_default(),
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
        table.add_row(cells.chain(others));
    }
    table
}

/// Returns a text that says why a service is down or degraded, or that calls to it fail. `check` is
/// the description of one of its failed health checks.
pub(super) fn format_outage_causes(
    service: &ServiceSummary,
    check: Option<&String>,
    call_failures: &RecentCallFailures,
) -> String {
    let has_healthy = service.instances.alive > 0 && !service.is_down();
    let check = check.map_or("its check fails", String::as_str);
    let with_evidence = |cause: OutageCause| match cause.code {
        CauseCode::Unhealthy if has_healthy => format!("{}, {check}", cause.text),
        CauseCode::Unhealthy => check.to_owned(),
        _ => cause.text,
    };
    let mut causes: Vec<String> = service
        .outage_causes()
        .into_iter()
        .map(with_evidence)
        .collect();
    match call_failures.describe_service_failures(&service.name) {
        Some(calls) if has_healthy => causes.insert(0, calls),
        Some(_) if causes.is_empty() => causes.push(OutageCause::STOPPED_TEXT.to_owned()),
        _ => {}
    }
    causes.join("; ")
}

fn instances_table(
    matching: &[&Instance],
    now: &str,
    failures: &HealthCheckFailures,
    call_failures: &RecentCallFailures,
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
            (false, None) => call_failures.describe_instance_failures(&key.0, &key.1),
        };
        table.add_row([
            instance.name.clone(),
            instance.hostname.clone(),
            instance.id.clone(),
            instance.version.clone(),
            output
                .status_text(&instance.status, instance.down)
                .to_owned(),
            format_age(&instance.created, now),
            format_ports(&instance.ports),
            reason
                .or_else(|| instance.backup.then(|| "backup".to_owned()))
                .unwrap_or_default(),
        ]);
    }
    table
}

/// Formats a space-separated list of ports such as `10080→10.0.0.1:8300/tcp`. Each entry has the
/// service port, if there is one, and the instance's address. If that address is valid only on the
/// instance's own host, `(private)` is appended, without a space so that the entry stays one word.
fn format_ports(ports: &[Port]) -> String {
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
mod tests;
