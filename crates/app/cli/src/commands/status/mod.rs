//! `sidecar status`: this host, its cluster, the projects and the worst problems, on one screen.
//!
//! The command only selects from the agent's responses. Each line that omits something names the
//! command that shows the rest.

mod report;
mod screen;
#[cfg(test)]
mod tests;

use std::collections::HashMap;

use api::schema::{ClusterProblems, Hosts, Instances, Services, encode};
use clap::Args;
use problem::{Error, Exit, Problem};

use self::report::{Documents, Report};
use super::{services::failed_checks, traffic::Failing};
use crate::{
    api_client::{address::Connection, agent::Agent, staleness},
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
    let agent = Agent::of(&options.connection)?;
    let mut documents = Box::pin(read(&agent)).await?;
    documents.checks = failed_checks(
        &agent,
        &documents.overview,
        documents.services.iter(),
        &documents.instances,
    )
    .await;
    let report = Report::of(&documents, &agent.place);
    if options.json {
        output.json(&staleness::marked(&encode(&report), &documents.overview))?;
    } else {
        let lines = screen::lines(&report, output);
        output.lines(&lines)?;
    }
    Ok(Exit::Ok)
}

/// Returns the warning with which `doctor` refers to `sidecar status`, if the cluster has problems
/// beyond those of the agent's host.
pub(super) async fn referral(agent: &Agent) -> Option<Problem> {
    report::referral(&Box::pin(read(agent)).await.ok()?)
}

/// Fetches everything except the descriptions of failed health checks.
async fn read(agent: &Agent) -> Result<Documents, Error> {
    // Fetch these first: they wait for unresponsive hosts, and the catalog may change meanwhile.
    let (local, cluster, failing) = tokio::join!(
        agent.probed(),
        agent.cluster_problems(),
        Failing::examine(agent)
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
    Ok(Documents {
        overview,
        local,
        cluster: cluster.unwrap_or_default(),
        services,
        instances,
        hosts,
        checks: HashMap::new(),
        failing,
        bound: net::api_beacon::published(),
    })
}
