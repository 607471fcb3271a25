//! `sidecar home`: shows or names the host that has the data of a service.

use std::time::Duration;

use api::schema::{Home, HomeChange, Homes, Instance, Instances, Overview, encode};
use catalog::HomeReason;
use clap::Args;
use cluster::data_homes::older_agents_problem;
use net::percent_encoded;
use problem::shell_word;
use serde::de::DeserializeOwned;

use crate::{
    api_client::{
        address::Connection,
        agent::{Agent, Document, with_query},
    },
    terminal::{
        Exit, Failure,
        output::{Output, tell},
        table::Table,
        text::{age, printable_message, some_of},
    },
};

/// Additional time for the agent to reach all others.
const PATIENCE: Duration = Duration::from_secs(60);

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Service with data, as PROJECT/SERVICE; default: all.
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Lead all its callers to this host. No data is copied or deleted.
    #[arg(value_name = "HOST")]
    host: Option<String>,
    /// Forget the home of a service that was removed.
    #[arg(long, requires = "service", conflicts_with = "host")]
    forget: bool,
    /// Accept a host that is not known to have had the service.
    #[arg(long, requires = "host")]
    force: bool,
    #[command(flatten)]
    connection: Connection,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    let Some(mut known) = homes(&agent, false).await? else {
        return Err(Failure::no(
            "the agent is older than 0.5.0, and knows no homes",
        ));
    };
    let all: Instances = agent.read("/api/v2/instances").await?;
    let document = match (&options.service, &options.host) {
        (Some(service), Some(host)) => {
            choose(&agent, service, host, HomeReason::Command, options.force).await?
        }
        (Some(service), None) if options.forget => {
            let path = format!("/api/v2/homes/{}/forget", percent_encoded(service));
            agent.command(&path, PATIENCE).await?
        }
        (service, _) => {
            if let Some(service) = service {
                known.homes = vec![only(&known, service)?.clone()];
            }
            return show(&agent, &known, &all.instances, options, output).await;
        }
    };
    let change: HomeChange = document.read()?;
    match options.json {
        true => output.json(&document.text)?,
        false => output.lines(&report(&change, &all.instances))?,
    }
    Ok(match change.unconfirmed.is_empty() {
        true => Exit::Ok,
        false => Exit::Unconfirmed,
    })
}

/// Returns the homes that the agent knows; `None` if it is of an earlier version. It `probes` whether they answer.
pub(super) async fn homes(agent: &Agent, probes: bool) -> Result<Option<Homes>, Failure> {
    read_if_known(agent, &format!("/api/v2/homes?probe={probes}")).await
}

/// Reads a document for which the agent asks others; `None` if its version lacks the path.
pub(super) async fn read_if_known<T: DeserializeOwned>(
    agent: &Agent,
    path: &str,
) -> Result<Option<T>, Failure> {
    match agent.get_later(path, PATIENCE).await {
        Err(failure) if failure.exit == Exit::No => Ok(None),
        document => document?.read().map(Some),
    }
}

/// Makes a host the home of a service. The document is a [`HomeChange`].
pub(super) async fn choose(
    agent: &Agent,
    service: &str,
    host: &str,
    reason: HomeReason,
    is_forced: bool,
) -> Result<Document, Failure> {
    let reason = encode(&reason).trim_matches('"').to_owned();
    let path = format!("/api/v2/homes/{}", percent_encoded(service));
    let query = [
        ("host", Some(host.to_owned())),
        ("reason", Some(reason)),
        ("force", is_forced.then(|| "true".to_owned())),
    ];
    agent.command(&with_query(&path, query), PATIENCE).await
}

fn only<'a>(known: &'a Homes, service: &str) -> Result<&'a Home, Failure> {
    known.of(service).ok_or_else(|| {
        let names = Vec::from_iter(known.homes.iter().map(|home| home.service.clone()));
        Failure::no(match names.is_empty() {
            true => format!("{service:?} has no home, and no other service has one"),
            false => format!("{service:?} has no home; these have: {}", some_of(&names)),
        })
    })
}

async fn show(
    agent: &Agent,
    known: &Homes,
    instances: &[Instance],
    options: &Options,
    output: &mut Output,
) -> Result<Exit, Failure> {
    if options.json {
        output.json(&encode(known))?;
        return Ok(Exit::Ok);
    }
    if known.homes.is_empty() {
        tell("no service has a home: one with data gets it when `sidecar compose` first runs it");
        return Ok(Exit::Ok);
    }
    let overview: Overview = agent.read("/api/v2/overview").await?;
    let mut table = Table::new([
        "SERVICE",
        "HOME",
        "STATE",
        "SINCE",
        "BECAUSE",
        "OTHER COPIES",
    ]);
    for home in &known.homes {
        let state = match runs_on(instances, &home.service, &home.host) {
            true => "runs",
            false if home.is_member => "stopped",
            false => "host away",
        };
        let mut others = home.rivals.clone();
        others.extend(other_copies(instances, &home.service, &home.host));
        others.sort();
        others.dedup();
        table.row([
            &*home.service,
            &home.host,
            state,
            &age(&home.since, &overview.now),
            home.reason.explanation(),
            &others.join(" "),
        ]);
    }
    output.table(&table)?;
    if !known.older_agents.is_empty() {
        tell(&older_agents_problem(&known.older_agents).to_string());
    }
    Ok(Exit::Ok)
}

fn running<'a>(instances: &'a [Instance], service: &'a str) -> impl Iterator<Item = &'a Instance> {
    let all = instances.iter();
    all.filter(move |instance| instance.name == service && !instance.is_gone())
}

fn runs_on(instances: &[Instance], service: &str, host: &str) -> bool {
    running(instances, service).any(|instance| instance.hostname == host)
}

/// The hosts besides `home` on which a service runs.
fn other_copies(instances: &[Instance], service: &str, home: &str) -> Vec<String> {
    let hosts = running(instances, service).map(|instance| instance.hostname.clone());
    hosts.filter(|host| host != home).collect()
}

/// Says what a decision has changed, and how to undo it.
pub(super) fn report(change: &HomeChange, instances: &[Instance]) -> Vec<String> {
    let service = &change.service;
    let mut lines = Vec::new();
    match &change.host {
        None => lines.push(format!(
            "{service} has no home now. The host on which it starts next becomes its home."
        )),
        Some(host) if runs_on(instances, service, host) => lines.push(format!(
            "The home of {service} is {host}. All callers reach the data there."
        )),
        Some(host) => lines.push(format!(
            "The home of {service} is {host}. Its callers reach no instance until it runs there."
        )),
    }
    if let Some(previous) = change
        .previous
        .as_ref()
        .filter(|previous| Some(*previous) != change.host.as_ref())
    {
        let kept = format!("The data on {previous} stays as it is.");
        lines.push(match change.host {
            Some(_) => {
                let undo = format!(
                    "sidecar home {} {}",
                    shell_word(service),
                    shell_word(previous)
                );
                format!("{kept} To go back to it: {undo}")
            }
            None => kept,
        });
    }
    if !change.unconfirmed.is_empty() {
        lines.push(format!(
            "Not confirmed by {}: callers there follow once their host has learned of it.",
            some_of(&change.unconfirmed)
        ));
    }
    if !change.older_agents.is_empty() {
        let older = older_agents_problem(&change.older_agents);
        lines.push(format!("Warning: {older}."));
    }
    lines.iter().map(|line| printable_message(line)).collect()
}
