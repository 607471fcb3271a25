//! This host's record of successful deploys, from which a laptop derives the command for a
//! rollback.

use std::io;

use compose::{
    compose_cli::OutputCache,
    files::{ProjectDirectory, Upload, history::PastDeploy},
};

use super::machine::{MemberAgent, SessionContext};
use crate::messages::ImageVariableHistory;

pub(super) async fn load_image_history(
    context: &SessionContext<impl MemberAgent>,
    upload: &mut Upload,
    variables: &[String],
) -> ImageVariableHistory {
    let stored = upload.directory.record.all_stored_variables();
    let history = &mut upload.directory.record.history;
    let values = stored.values().filter(|(name, _)| variables.contains(name));
    let mut images = ImageVariableHistory {
        deploys: history.deploys.clone(),
        ..ImageVariableHistory::default()
    };
    for (name, value) in values {
        // Version 0.7.0 stored values without their commits, so use the commit of the agent's last
        // deploy.
        if !history.commits.contains_key(name) && history.deploys.is_empty() {
            let statuses = context
                .agent
                .compare_with_desired_state(&context.options.project)
                .await
                .unwrap_or_default();
            let commit = statuses
                .into_iter()
                .find_map(|status| status.revision.commit);
            history
                .commits
                .extend(commit.map(|commit| (name.clone(), commit)));
        }
        images.values.insert(name.clone(), value.clone());
    }
    ImageVariableHistory {
        commits: history.commits.clone(),
        ..images
    }
}

/// Records a successful deploy in this host's history. Also stores the deploy's variables, even if
/// nothing else changed on this host, so that all hosts have the same values.
pub(super) fn record_successful_deploy(
    upload: &Upload,
    compose_cache: &OutputCache,
    deploy: PastDeploy,
    is_complete: bool,
) -> io::Result<()> {
    let mut directory = ProjectDirectory::open(&upload.directory.root)?;
    if directory.record.manifest.project.is_empty() {
        return Ok(());
    }
    if directory.record.history.commits.is_empty() {
        // If no files were installed, the commits that `load_image_history` found have not been
        // saved yet.
        directory
            .record
            .history
            .commits
            .clone_from(&upload.directory.record.history.commits);
    }
    upload.store_env_values(&mut directory.record);
    directory.record.compose_answers = compose_cache.entries_to_persist();
    directory.record.history.add_deploy(deploy);
    if is_complete {
        directory.record.history.forget_unlisted();
    }
    directory.save()
}
