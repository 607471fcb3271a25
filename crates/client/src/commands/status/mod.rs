//! `sidecar status`: this host, its cluster, the projects and the worst problems, on one screen.
//!
//! It only selects from the documents of the agent. Each line that leaves something out names the command that has the rest.

mod report;
mod screen;
#[cfg(test)]
mod tests;

use api::schema::{Hosts, Instances, Services, encode};
use clap::Args;

use self::report::{Documents, Report};
use super::{services::failed_checks, traffic::Failing};
use crate::{
    api_client::{address::Connection, agent::Agent, staleness},
    terminal::{Exit, Failure, output::Output},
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

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let agent = Agent::of(&options.connection)?;
    let overview = agent.overview().await?;
    let Services { services, .. } = agent.services().await?;
    let Instances { instances, .. } = agent.instances().await?;
    let Hosts { hosts, .. } = agent.hosts().await?;
    let (local, checks, failing) = tokio::join!(
        agent.probed(),
        failed_checks(&agent, &overview, services.iter(), &instances),
        Failing::glance(&agent),
    );
    let documents = Documents {
        local: local?,
        overview,
        services,
        instances,
        hosts,
        checks,
        failing,
        bound: net::api_beacon::published(),
    };
    let report = Report::of(&documents, &agent.place);
    if options.json {
        output.json(&staleness::marked(&encode(&report), &documents.overview))?;
    } else {
        let lines = screen::lines(&report, output);
        output.lines(&lines)?;
    }
    Ok(Exit::Ok)
}
