//! `sidecar members`: hosts of the cluster as one agent sees them.

use std::slice::from_ref;

use api::schema::{
    COMPANION_NAME, ClusterAccessRecords, ForgetHostResponse, GuestState, Host, HostState,
    InstanceCounts, InvitationState,
};
use clap::Args;
use keys::trust::truncate_to_seconds;
use problem::{CommandExitCode, Error};

use super::traffic::RecentCallFailures;
use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient, staleness},
    terminal::{
        output::Output,
        table::Table,
        text::{format_age, format_short_fingerprints},
    },
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Make all agents forget this dead or departed host and its instances.
    ///
    /// The name `haproxy-api` makes this agent forget a companion that is gone.
    #[arg(long, value_name = "HOST")]
    forget: Option<String>,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    if let Some(host) = &options.forget {
        return forget_host(&agent, host, options, output).await;
    }
    let document = agent.fetch_hosts_response().await?;
    let mut hosts = document.deserialize()?;
    // Fetch the agent's current time: ages must be computed by the clock that produced the
    // timestamps.
    let overview = agent.fetch_overview().await?;
    if options.json {
        output.write_json(&staleness::mark_json_if_catalog_stale(
            &document.text,
            &overview,
        ))?;
        staleness::warn_if_catalog_stale(&overview);
        return Ok(CommandExitCode::Ok);
    }
    let failing = RecentCallFailures::fetch_with_short_timeout(&agent).await;
    // The table of hosts is worth printing without them.
    let admissions = agent.fetch_admissions().await.unwrap_or_default();
    // List an expelled host only in the table of expulsions.
    let is_expelled = |name: &str| admissions.expulsions.iter().any(|one| one.name == name);
    hosts
        .hosts
        .retain(|host| host.state != HostState::Left || !is_expelled(&host.name));
    output.write_table(&hosts_table(&hosts.hosts, &overview.now, &failing))?;
    for table in admission_tables(&admissions) {
        output.write_unwrapped("\n")?;
        output.write_table(&table)?;
    }
    failing.warn_if_stats_missing();
    staleness::warn_if_catalog_stale(&overview);
    Ok(CommandExitCode::Ok)
}

async fn forget_host(
    agent: &AgentClient,
    host: &str,
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    let document = agent.forget_host(host).await?;
    let ForgetHostResponse { name, unconfirmed } = document.deserialize()?;
    if options.json {
        output.write_json(&document.text)?;
        return Ok(CommandExitCode::Ok);
    }
    let mut lines = vec![match &*name {
        COMPANION_NAME => "the companion is forgotten; it counts again if it returns".to_owned(),
        _ => format!(
            "{name} and its instances are forgotten; it is a member again if it returns, unless it was expelled"
        ),
    }];
    if !unconfirmed.is_empty() {
        let hosts = unconfirmed.join(", ");
        lines.push(format!(
            "not confirmed by {hosts}: up-to-date agents will get the change from other hosts"
        ));
    }
    output.write_lines(&lines)?;
    Ok(CommandExitCode::Ok)
}

/// Formats the time since the last contact with a host.
fn last_heard_text(host: &Host, now: &str) -> String {
    match &host.last_heard {
        _ if host.own => "itself".to_owned(),
        Some(time) => format_age(time, now),
        // The host has no agent; other hosts announce its instances.
        None if host.state == HostState::Alive && host.address.is_none() => "never".to_owned(),
        None if host.state == HostState::Alive => "now".to_owned(),
        None => "unknown".to_owned(),
    }
}

/// Returns a host's cell in the TROUBLE column. The cell shows the number of the host's instances
/// that are down. If there are none, it names the services whose calls fail on that host.
fn trouble_cell(host: &Host, failing: &RecentCallFailures) -> String {
    match host.instances.down {
        0 => failing
            .describe_host_failures(&host.name)
            .unwrap_or_default(),
        down => format!("{down} down"),
    }
}

fn zone_and_region_text(host: &Host) -> String {
    let place = format!("{}/{}", host.region, host.zone);
    place.trim_matches('/').to_owned()
}

/// Formats the agent version without spaces. Adds the commit if other hosts run a different build
/// with the same version number.
fn version_cell(host: &Host, all: &[Host]) -> String {
    let (number, commit) = (&host.agent_version, &host.agent_commit);
    let mut same_version = all.iter().filter(|other| other.agent_version == *number);
    if commit.is_empty() || same_version.all(|other| other.agent_commit == *commit) {
        return number.clone();
    }
    format!("{number}+{commit}")
}

fn hosts_table(hosts: &[Host], now: &str, failing: &RecentCallFailures) -> Table {
    let problem_cells = Vec::from_iter(hosts.iter().map(|host| trouble_cell(host, failing)));
    // Show the optional columns only if some host has a value for them. In most clusters, no host
    // does.
    let has_problems = problem_cells.iter().any(|problem| !problem.is_empty());
    let has_keys = hosts.iter().any(|host| !host.fingerprint.is_empty());
    let has_places = hosts
        .iter()
        .any(|host| !zone_and_region_text(host).is_empty());

    let mut headings = vec!["HOST", "STATE", "KIND", "ADDRESS", "HEARD"];
    headings.extend(has_places.then_some("PLACE"));
    headings.extend(InstanceCounts::TABLE_HEADINGS);
    // Append new columns after this point. Scripts read the columns before it by position.
    headings.push("VERSION");
    headings.extend(has_keys.then_some("FINGERPRINT"));
    headings.extend(has_problems.then_some("TROUBLE"));
    let mut table = Table::new(headings);
    table.prioritise_columns(&["HOST", "STATE", "ADDRESS", "VERSION"]);
    for (host, problem) in hosts.iter().zip(problem_cells) {
        let mut cells = vec![
            host.name.clone(),
            host.state.to_string(),
            host.kind.to_string(),
            host.address.clone().unwrap_or_default(),
            last_heard_text(host, now),
        ];
        cells.extend(has_places.then(|| zone_and_region_text(host)));
        cells.extend(host.instances.table_cells());
        cells.push(version_cell(host, hosts));
        cells.extend(has_keys.then(|| format_short_fingerprints(from_ref(&host.fingerprint))));
        cells.extend(has_problems.then_some(problem));
        table.add_row(cells);
    }
    table
}

/// Returns one table each for the guests, the open invitations and the expulsions, omitting empty
/// ones.
fn admission_tables(admissions: &ClusterAccessRecords) -> Vec<Table> {
    let mut guests = Table::new(["GUEST", "UNTIL", "SERVICES", "BY", "FINGERPRINT"]);
    for guest in admissions
        .guests
        .iter()
        .filter(|guest| guest.state == GuestState::Valid)
    {
        let only = Some(guest.only.join(",")).filter(|only| !only.is_empty());
        guests.add_row([
            guest.name.clone(),
            truncate_to_seconds(guest.until).to_string(),
            only.unwrap_or_else(|| "all".to_owned()),
            guest.by.clone(),
            format_short_fingerprints(from_ref(&guest.fingerprint)),
        ]);
    }
    let mut tables = Vec::from_iter(Some(guests).filter(Table::has_rows));
    let open = admissions.invitations.iter();
    let open = Vec::from_iter(open.filter(|invitation| invitation.state == InvitationState::Open));
    if !open.is_empty() {
        let mut table = Table::new(["INVITER", "UNTIL", "USED", "ADMITTED"]);
        for invitation in open {
            let admitted = Vec::from_iter(invitation.admitted.iter().map(|host| &*host.name));
            let used = format!("{}/{}", admitted.len(), invitation.uses);
            let until = truncate_to_seconds(invitation.until).to_string();
            table.add_row([invitation.by.clone(), until, used, admitted.join(",")]);
        }
        tables.push(table);
    }
    if !admissions.expulsions.is_empty() {
        let mut table = Table::new(["EXPELLED", "FINGERPRINT", "BY", "AT"]);
        for expulsion in &admissions.expulsions {
            let keys = format_short_fingerprints(&expulsion.fingerprints);
            let at = truncate_to_seconds(expulsion.at).to_string();
            table.add_row([expulsion.name.clone(), keys, expulsion.by.clone(), at]);
        }
        tables.push(table);
    }
    tables
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::api_client::scripted::{self, ResponseScript};

    const HOSTS: &str = r#"{"version":7,"hosts":[
        {"name":"web-01","address":"10.0.0.1","own":true,"state":"alive","kind":"sidecar",
         "agent_version":"0.4.0","agent_commit":"364ea732",
         "last_updated":"2026-02-03T12:00:00Z","last_changed":null,
         "instances":{"alive":2,"unhealthy":1,"unknown":0,"draining":0,"tombstone":3}},
        {"name":"old-01","address":"10.0.0.2","own":false,"state":"dead","kind":"go-sidecar",
         "last_updated":"2026-01-01T00:00:00Z","last_heard":"2026-02-03T11:59:30Z",
         "instances":{"tombstone":3,"down":2}},
        {"name":"quiet-01","address":"10.0.0.3","own":false,"state":"alive","kind":"sidecar",
         "agent_version":"0.3.0","last_updated":"2026-01-01T00:00:00Z"},
        {"name":"evil\u001b[2J","address":null,"own":false,"state":"suspect","kind":"foreign",
         "last_updated":null}]}"#;
    const OVERVIEW: &str = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:10Z","proxy":{"plane":"none","bind_ip":null}}"#;

    const TRAFFIC: &str = r#"{"at":"2026-02-03T12:00:00Z","window_seconds":60,"refresh_ms":2000,"curve_step_seconds":20,
        "hosts":[],"services":[{"name":"shop","failing":true,
            "instances":[{"host":"web-01"},{"host":"quiet-01","failing":true}]}]}"#;

    #[test]
    fn builds_of_one_version_are_told_apart_by_their_commits() {
        let builds = [
            ("0.4.0", "aa"),
            ("0.4.0", "bb"),
            ("0.4.0", ""),
            ("0.5.0", "cc"),
        ];
        let hosts = builds.map(|(number, commit)| Host {
            agent_version: number.to_owned(),
            agent_commit: commit.to_owned(),
            ..Host::default()
        });
        let versions = hosts.each_ref().map(|host| version_cell(host, &hosts));
        assert_eq!(versions, ["0.4.0+aa", "0.4.0+bb", "0.4.0", "0.5.0"]);
    }

    #[tokio::test]
    async fn hosts_are_printed_as_a_table_or_as_json() {
        let script = ResponseScript::default()
            .with_v2_response("hosts", HOSTS)
            .with_v2_response("overview", OVERVIEW)
            .with_v2_response("traffic", TRAFFIC);
        let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
        let mut options = Options {
            connection: scripted::connection_flags_for(&agent),
            forget: None,
            json: false,
        };
        let mut output = Output::in_memory();
        assert_eq!(run(&options, &mut output).await, Ok(CommandExitCode::Ok));
        expect![[r#"
            HOST           STATE    KIND        ADDRESS   HEARD    ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  VERSION  TROUBLE
            web-01         alive    sidecar     10.0.0.1  itself   2      1          0        0         3     0.4.0    -
            old-01         dead     go-sidecar  10.0.0.2  40 s     0      0          0        0         3     -        2 down
            quiet-01       alive    sidecar     10.0.0.3  now      0      0          0        0         0     0.3.0    calls to shop fail
            evil\u{1b}[2J  suspect  foreign     -         unknown  0      0          0        0         0     -        -
        "#]].assert_eq(&output.buffered_text());
        let mut output = Output::in_memory();
        options.json = true;
        assert_eq!(run(&options, &mut output).await, Ok(CommandExitCode::Ok));
        assert_eq!(output.buffered_text().trim_end(), HOSTS);
    }
}
