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
    api_client::{address::ConnectionFlags, agent::AgentClient, staleness},
    terminal::output::Output,
};

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    connection: ConnectionFlags,
    /// Print JSON, with all projects and problems.
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let mut responses = Box::pin(fetch_inputs(&agent)).await?;
    responses.checks = describe_failed_checks(
        &agent,
        &responses.overview,
        responses.services.iter(),
        &responses.instances,
    )
    .await;
    let report = StatusReport::build(&responses, &agent.endpoint);
    if options.json {
        output.json(&staleness::mark_if_stale(
            &encode(&report),
            &responses.overview,
        ))?;
    } else {
        let lines = screen::screen_lines(&report, output);
        output.lines(&lines)?;
    }
    Ok(Exit::Ok)
}

/// Returns a warning for `doctor` if the cluster has problems other than those of the agent's own
/// host. The warning refers the user to `sidecar status`.
pub(super) async fn cluster_warning(agent: &AgentClient) -> Option<Problem> {
    report::cluster_warning(&Box::pin(fetch_inputs(agent)).await.ok()?)
}

/// Fetches the API responses that `sidecar status` needs, except for the descriptions of failed
/// health checks.
async fn fetch_inputs(agent: &AgentClient) -> Result<StatusResponses, Error> {
    // Make these requests first, because they are slow if a host is unresponsive. Catalog data that
    // was fetched before them could be outdated by the time they finish.
    let (local, cluster, failing) = tokio::join!(
        agent.local_status_after_probe(),
        agent.cluster_problems(),
        FailingTraffic::fetch_both_windows(agent)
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
