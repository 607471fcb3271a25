//! The Git commit of a release, by which `status` tells whether all hosts have the same one.

use problem::Code;

use crate::{api_client::agent::Agent, terminal::output::tell};

/// Tells the agent that its host has deployed a project. The release is complete without that.
pub(super) async fn note(agent: &Agent, project: &str, commit: Option<&str>) {
    match agent.note_deploy(project, commit).await {
        // An older agent lacks the path.
        Err(failure) if failure.problem.code != Some(Code::NotFound) => {
            tell(&format!(
                "`sidecar status` will not know the commit of this release: {failure}"
            ));
        }
        _ => {}
    }
}
