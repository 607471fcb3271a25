//! `sidecar status`: this host, its cluster, the projects and the worst problems, on one screen.
//!
//! The command runs no checks itself; it only summarises the agent's responses. Where a line omits
//! details, it names the command that shows them.

mod report;
mod screen;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use api::schema::{ClusterProblems, Hosts, Instances, Services, encode};
use clap::Args;
use problem::{Error, Exit, Problem};

use self::report::{StatusReport, StatusResponses};
use super::{services::describe_failed_checks, traffic::FailingTraffic};
use crate::{
    api_client::{address::Connection, agent::AgentClient, staleness},
    terminal::output::Output,
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    connection: Connection,
    /// Print JSON, with all projects and problems.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let mut documents = Box::pin(fetch_inputs(&agent)).await?;
    documents.checks = describe_failed_checks(
        &agent,
        &documents.overview,
        documents.services.iter(),
        &documents.instances,
    )
    .await;
    let report = StatusReport::build(&documents, &agent.endpoint);
    if options.json {
        output.json(&staleness::mark_if_stale(
            &encode(&report),
            &documents.overview,
        ))?;
    } else {
        let lines = screen::screen_lines(&report, output);
        output.lines(&lines)?;
    }
    Ok(Exit::Ok)
}

/// Returns a warning for `doctor` that points to `sidecar status`, if the cluster has problems
/// beyond those of the agent's host.
pub(super) async fn cluster_warning(agent: &AgentClient) -> Option<Problem> {
    report::cluster_warning(&Box::pin(fetch_inputs(agent)).await.ok()?)
}

/// Fetches everything except the descriptions of failed health checks.
async fn fetch_inputs(agent: &AgentClient) -> Result<StatusResponses, Error> {
    // Fetch these first: they wait for unresponsive hosts, and the catalog may change meanwhile.
    let (local, cluster, failing) = tokio::join!(
        agent.probed_local_status(),
        agent.cluster_problems(),
        FailingTraffic::fetch_fully(agent)
    );
    let local = local?;
    let overview = agent.overview().await?;
    let Services { services, .. } = agent.services().await?;
    let Instances { instances, .. } = agent.instances().await?;
    let Hosts { hosts, .. } = agent.hosts().await?;
    let cluster = cluster.unwrap_or_else(|failure| {
        let problem =
            Problem::warning("cluster", "the problems of other hosts are unknown").because(failure);
        Some(ClusterProblems {
            problems: vec![problem.into()],
            ..ClusterProblems::default()
        })
    });
    Ok(StatusResponses {
        overview,
        local,
        cluster: cluster.unwrap_or_default(),
        services,
        instances,
        hosts,
        checks: HashMap::new(),
        failing,
        bound: net::api_beacon::published_addresses(),
    })
}
