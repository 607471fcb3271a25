//! `sidecar home`: shows or sets a service's home, the host that has its data.

use api::schema::{Home, HomeChangeResponse, Homes, Instance, encode};
use catalog::HomeReason;
use clap::Args;
use problem::{CommandExitCode, Error, shell_quote};

use crate::{
    api_client::{address::ConnectionFlags, agent::AgentClient},
    terminal::{
        output::{Output, print_to_stderr},
        table::Table,
        text::{abbreviated_list, format_age, printable_message},
    },
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Stateful service, as PROJECT/SERVICE; default: all.
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Route all connections to the service to this host. No data is copied or deleted.
    #[arg(value_name = "HOST")]
    host: Option<String>,
    /// Forget the home of a service that was removed.
    #[arg(long, requires = "service", conflicts_with = "host")]
    forget: bool,
    /// Accept a host that has no known copy of the service's data.
    #[arg(long, requires = "host")]
    force: bool,
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print the API's JSON document.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let mut known = agent.fetch_homes(false).await?;
    let all = agent.fetch_instances().await?;
    let document = match (&options.service, &options.host) {
        (Some(service), Some(host)) => {
            agent
                .set_home(service, host, HomeReason::Command, options.force)
                .await?
        }
        (Some(service), None) if options.forget => agent.forget_home(service).await?,
        (service, _) => {
            if let Some(service) = service {
                known.homes = vec![find_home(&known, service)?.clone()];
            }
            return print_homes(&agent, &known, &all.instances, options, output).await;
        }
    };
    let change = document.deserialize()?;
    match options.json {
        true => output.write_json(&document.text)?,
        false => output.write_lines(&home_change_lines(&change, &all.instances))?,
    }
    Ok(match change.unconfirmed.is_empty() {
        true => CommandExitCode::Ok,
        false => CommandExitCode::Unconfirmed,
    })
}

fn find_home<'a>(known: &'a Homes, service: &str) -> Result<&'a Home, Error> {
    known.for_service(service).ok_or_else(|| {
        let names = Vec::from_iter(known.homes.iter().map(|home| home.service.clone()));
        Error::msg(match names.is_empty() {
            true => format!(
                "{service:?} has no home (the host with its data); no \
                 stateful service has been deployed yet"
            ),
            false => format!(
                "{service:?} has no home (the host with its data); services that have one: {}",
                abbreviated_list(&names)
            ),
        })
    })
}

async fn print_homes(
    agent: &AgentClient,
    known: &Homes,
    instances: &[Instance],
    options: &Options,
    output: &mut Output,
) -> Result<CommandExitCode, Error> {
    if options.json {
        output.write_json(&encode(known))?;
        return Ok(CommandExitCode::Ok);
    }
    if known.homes.is_empty() {
        print_to_stderr(
            "no service has a home: the host with a stateful service's data \
             is recorded at its first deploy",
        );
        return Ok(CommandExitCode::Ok);
    }
    let overview = agent.fetch_overview().await?;
    let mut table = Table::new([
        "SERVICE",
        "HOME",
        "STATE",
        "SINCE",
        "BECAUSE",
        "OTHER COPIES",
    ]);
    for home in &known.homes {
        let state = if runs_on(instances, &home.service, &home.host) {
            "runs"
        } else if running_instances(instances, &home.service).any(is_stateless) {
            "unused"
        } else if !home.is_member {
            "host away"
        } else if runs_with_plain_compose(agent, home).await {
            "plain Compose"
        } else {
            "stopped"
        };
        let mut others = home.rivals.clone();
        others.extend(other_hosts_running(instances, &home.service, &home.host));
        others.sort();
        others.dedup();
        table.add_row([
            &*home.service,
            &home.host,
            state,
            &format_age(&home.since, &overview.now),
            home.reason.explanation(),
            &others.join(" "),
        ]);
    }
    output.write_table(&table)?;

    Ok(CommandExitCode::Ok)
}

/// Whether the instance belongs to a stateless Compose service, which gets traffic on any host.
fn is_stateless(instance: &Instance) -> bool {
    instance.project.as_ref().is_some_and(|part| !part.data)
}

/// Returns whether the service runs with plain Compose on its home (the host with its data), as it
/// does after `sidecar compose --off`. Such a container is not announced as an instance.
async fn runs_with_plain_compose(agent: &AgentClient, home: &Home) -> bool {
    let Some((project, name)) = home.service.rsplit_once('/') else {
        return false;
    };
    let Ok(inventories) = agent.fetch_project_inventories(project).await else {
        return false;
    };
    inventories.for_host(&home.host).is_some_and(|inventory| {
        let is_chosen = inventory.chosen.iter().any(|chosen| chosen == name);
        let mut services = inventory.services.iter();
        !is_chosen && services.any(|service| service.service == name && service.is_running)
    })
}

fn running_instances<'a>(
    instances: &'a [Instance],
    service: &'a str,
) -> impl Iterator<Item = &'a Instance> {
    let all = instances.iter();
    all.filter(move |instance| instance.name == service && !instance.is_tombstone())
}

fn runs_on(instances: &[Instance], service: &str, host: &str) -> bool {
    running_instances(instances, service).any(|instance| instance.hostname == host)
}

/// The hosts besides `home` on which a service runs.
fn other_hosts_running(instances: &[Instance], service: &str, home: &str) -> Vec<String> {
    let hosts = running_instances(instances, service).map(|instance| instance.hostname.clone());
    hosts.filter(|host| host != home).collect()
}

/// Returns the output lines that describe a change of a service's home, and say how to undo it.
pub(super) fn home_change_lines(
    change: &HomeChangeResponse,
    instances: &[Instance],
) -> Vec<String> {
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
            "The home of {service} is {host}. Connections to it fail until it runs on {host}."
        )),
    }
    if let Some(previous) = change
        .previous
        .as_ref()
        .filter(|previous| Some(*previous) != change.host.as_ref())
    {
        let kept = format!("The data on {previous} is unchanged.");
        lines.push(match change.host {
            Some(_) => {
                let undo = format!(
                    "sidecar home {} {}",
                    shell_quote(service),
                    shell_quote(previous)
                );
                format!("{kept} To go back to it: {undo}")
            }
            None => kept,
        });
    }
    if !change.unconfirmed.is_empty() {
        lines.push(format!(
            "Not confirmed by {}: clients on those hosts switch over once \
             the change reaches them.",
            abbreviated_list(&change.unconfirmed)
        ));
    }

    lines.iter().map(|line| printable_message(line)).collect()
}
