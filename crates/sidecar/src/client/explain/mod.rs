//! `sidecar explain`: explains why a service is routed on the agent's host or not. Steps from the container to the
//! client: source, check, record, host, ports, route, data plane, one line for each.
//!
//! `world` holds the agent's documents, `instance` and `port` explain them, `unknown` suggests similar names. All but
//! the fetching is pure.

mod instance;
mod port;
#[cfg(test)]
mod tests;
mod unknown;
mod world;

use clap::Args;
use serde::Serialize;

use self::world::World;
use super::{
    Exit, Failure,
    address::Connection,
    api::Agent,
    documents::Instance,
    output::{Colour, Output},
    selection::{by_id, by_name},
    settings::Settings,
    text::printable,
};
use crate::config::{AgentFlags, environment};
use discovery::docker::{ContainerDiagnosis, diagnose_containers};
use net::resolver::Resolver;
use problem::{Finding, Mark};

/// Maximum number of instances to explain for one service; only the number of the others is shown.
const INSTANCES_MAX: usize = 50;

/// Timeout for listing the containers of the engine.
const ENGINE_WITHIN: std::time::Duration = std::time::Duration::from_secs(5);

/// Hint for a service that is routed on a host with a firewall.
const FIREWALL: &str = "if containers on this host cannot connect, its firewall may drop their packets → sidecar doctor";

/// What is to be explained.
#[derive(Debug, Args)]
pub struct Options {
    /// Service name, instance ID or its beginning (at least 4 characters), or service port.
    #[arg(value_name = "NAME|ID|PORT")]
    subject: String,
    #[command(flatten)]
    connection: Connection,
    /// Print JSON.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(
    options: &Options,
    flags: &AgentFlags,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    let mut world = World::fetch(&agent).await?;
    let found = meant(&options.subject, &world);
    let is_missed = found.iter().all(|instance| instance.is_gone());
    // This host's checks are explained with all details.
    let elsewhere = found.into_iter();
    let elsewhere = elsewhere.filter(|instance| !world.is_own(instance));
    let elsewhere: Vec<&Instance> = elsewhere.collect();
    world.failures = agent.failures(&elsewhere).await;
    if is_missed && agent.place.is_this_host() {
        world.containers = containers(&agent, flags).await;
    }
    let explanation = explain(&options.subject, &world);
    if options.json {
        let document =
            serde_json::to_string(&explanation).map_err(|error| Failure::no(error.to_string()))?;
        output.json(&document)?;
    } else {
        let mut lines = explanation.lines(output);
        if explanation.routed && agent.place.is_this_host() && may_drop_containers() {
            lines.push(FIREWALL.to_owned());
        }
        output.lines(&lines)?;
    }
    Ok(if explanation.routed {
        Exit::Ok
    } else {
        Exit::No
    })
}

/// Returns whether a firewall may drop the packets of this host's containers.
fn may_drop_containers() -> bool {
    #[cfg(target_os = "linux")]
    return super::doctor::firewall::is_possible();
    #[cfg(not(target_os = "linux"))]
    return false;
}

/// Returns the containers of the engine that the agent follows; none if the engine cannot be queried, which the agent
/// reports. An older agent does not publish its settings; those of this process are used instead.
async fn containers(agent: &Agent, flags: &AgentFlags) -> Vec<ContainerDiagnosis> {
    let config = match Settings::of(agent).await {
        Some(settings) => settings.config(&environment()),
        None => flags.resolve(),
    };
    let Ok(config) = config else {
        return Vec::new();
    };
    let (endpoint, naming) = (&config.docker, &config.docker_naming);
    diagnose_containers(endpoint, naming, &Resolver::default(), ENGINE_WITHIN)
        .await
        .unwrap_or_default()
}

/// Explanation of why a service, an instance or a port is routed on a host or not.
#[derive(Debug, Serialize)]
struct Explanation {
    /// The command line argument.
    subject: String,
    /// Name of the host with these routes.
    host: String,
    /// Whether traffic reaches it: the port, or at least one of the instances.
    routed: bool,
    parts: Vec<Part>,
}

/// One instance, or one port.
#[derive(Debug, Serialize)]
struct Part {
    title: String,
    routed: bool,
    steps: Vec<Finding>,
}

impl Part {
    /// Returns a part that is routed if none of its steps has failed.
    fn of(title: String, steps: Vec<Finding>) -> Self {
        Self {
            title,
            routed: steps.iter().all(|step| step.state != Mark::Failed),
            steps,
        }
    }
}

impl Explanation {
    fn lines(&self, output: &Output) -> Vec<String> {
        let mut lines = Vec::new();
        for part in &self.parts {
            let verdict = if part.routed {
                output.paint(Colour::Green, "routed")
            } else {
                output.paint(Colour::Red, "not routed")
            };
            lines.push(format!(
                "{}: {verdict} on {}",
                printable(&part.title),
                printable(&self.host)
            ));
            let steps = part.steps.iter();
            lines.extend(
                steps.map(|step| format!("  {}", crate::client::finding::line(step, output))),
            );
        }
        lines
    }
}

/// Explains the instances or the port that the argument selects. Names take precedence over ports, and ports over
/// prefixes of IDs.
fn explain(subject: &str, world: &World) -> Explanation {
    let found = meant(subject, world);
    let parts = match (found.as_slice(), port_of(subject)) {
        ([], Some(port)) => port::explain(port, world),
        ([], None) => vec![unknown::explain(subject, world)],
        (found, _) => instances(found, world),
    };
    Explanation {
        subject: subject.to_owned(),
        host: world.overview.hostname.clone(),
        routed: parts.iter().any(|part| part.routed),
        parts,
    }
}

/// Returns the instances that the argument selects.
fn meant<'a>(subject: &str, world: &'a World) -> Vec<&'a Instance> {
    let all = &world.instances;
    let exact: Vec<_> = all.iter().filter(|it| it.id == subject).collect();
    if !exact.is_empty() {
        return exact;
    }
    let named = by_name(subject, all);
    if !named.is_empty() || port_of(subject).is_some() {
        return named;
    }
    by_id(subject, all)
}

fn port_of(subject: &str) -> Option<u16> {
    subject.parse().ok().filter(|port| *port != 0)
}

fn instances(found: &[&Instance], world: &World) -> Vec<Part> {
    let mut parts: Vec<Part> = found
        .iter()
        .take(INSTANCES_MAX)
        .map(|it| instance::explain(it, world))
        .collect();
    if let Some(more) = found.len().checked_sub(INSTANCES_MAX).filter(|it| *it > 0) {
        let step = Finding::warning("more", format!("{more} instances are not explained"))
            .fix("specify one by its ID; to list the IDs: sidecar services NAME");
        parts.push(Part {
            title: format!("{more} more"),
            routed: false,
            steps: vec![step],
        });
    }
    parts
}
