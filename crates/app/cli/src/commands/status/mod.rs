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
use problem::{CommandExitCode, Error, Problem};

use self::report::{StatusReport, StatusResponses};
use super::{services::describe_failed_checks, traffic::RecentCallFailures};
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

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let agent = AgentClient::from_connection(&options.connection)?;
    let mut responses = Box::pin(fetch_status_responses(&agent)).await?;
    responses.checks = describe_failed_checks(
        &agent,
        &responses.overview,
        responses.services.iter(),
        &responses.instances,
    )
    .await;
    let report = StatusReport::build(&responses, &agent.endpoint);
    if options.json {
        output.write_json(&staleness::mark_json_if_catalog_stale(
            &encode(&report),
            &responses.overview,
        ))?;
    } else {
        let lines = screen::screen_lines(&report, output);
        output.write_lines(&lines)?;
    }
    Ok(CommandExitCode::Ok)
}

/// Returns a warning for `doctor` if the cluster has problems other than those of the agent's own
/// host. The warning refers the user to `sidecar status`.
pub(super) async fn fetch_cluster_warning(agent: &AgentClient) -> Option<Problem> {
    report::cluster_problems_warning(&Box::pin(fetch_status_responses(agent)).await.ok()?)
}

/// Fetches the API responses that `sidecar status` needs, except for the descriptions of failed
/// health checks.
async fn fetch_status_responses(agent: &AgentClient) -> Result<StatusResponses, Error> {
    // Make these requests first, because they are slow if a host is unresponsive. Catalog data that
    // was fetched before them could be outdated by the time they finish.
    let (local, cluster, failing) = tokio::join!(
        agent.fetch_probed_status(),
        agent.fetch_cluster_problems(),
        RecentCallFailures::fetch_recent_windows(agent)
    );
    let local = local?;
    let overview = agent.fetch_overview().await?;
    let Services { services, .. } = agent.fetch_services().await?;
    let Instances { instances, .. } = agent.fetch_instances().await?;
    let Hosts { hosts, .. } = agent.fetch_hosts().await?;
    let cluster = cluster.unwrap_or_else(|failure| {
        let problem = Problem::warning("cluster", "the problems of other hosts are unknown")
            .with_cause(failure);
        ClusterProblems {
            problems: vec![problem.into()],
            ..ClusterProblems::default()
        }
    });
    Ok(StatusResponses {
        overview,
        local,
        cluster,
        services,
        instances,
        hosts,
        checks: HashMap::new(),
        failing,
        bound: net::api_beacon::published_api_addresses(),
    })
}
