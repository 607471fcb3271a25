//! `deploy` as a session of `sidecar up` runs it. The order and the answers are frames, and the output goes to standard error.

use std::{
    io,
    path::{Path, PathBuf},
};

use clap::Args;
use compose::{
    deploy::{release::Release, survey},
    engine::image,
    plan::{Plan, objection::Code},
};
use fleet::{
    messages::{Request, Survey},
    name,
    session::{containers, outline, preview},
    stage_request::StageRequest,
    transport::frames::Frame,
};
use problem::{Error, Exit, Problem};

use super::{
    phases,
    progress::Printer,
    report,
    signals::{Interruption, interruptible},
};
use crate::{
    api_client::address::Connection,
    commands::compose::{
        invocation::{Invocation, Requested},
        preparation::{Facts, Source},
        report as choice_report,
    },
    terminal::Output,
};

/// Command line options.
#[derive(Debug, Args)]
pub struct PartOptions {
    /// The scratch directory of a check.
    scratch: Option<PathBuf>,
}

pub(in crate::commands) async fn run_part(part: &PartOptions) -> Result<Exit, Error> {
    let request: StageRequest = Frame::read(&mut io::stdin())?.message()?;
    let mut output = Output::stderr();
    let (progress, interruption) = (Printer::new(&mut output), Interruption::default());
    let task = async {
        let mut invocation = Invocation {
            options: request.options()?,
            services: Requested::Stage(request.stage),
            ..Invocation::default()
        };
        match &part.scratch {
            Some(scratch) => check(scratch, &invocation, &progress).await,
            None => {
                // The stage names the containers instead.
                invocation.options.recreate.clear();
                phases::deploy(
                    &invocation,
                    &Connection::default(),
                    &progress,
                    &interruption,
                )
                .await
            }
        }
    };
    let answer = match interruptible(Box::pin(task), &progress, &interruption).await {
        Ok(Exit::Ok) => Frame::of(&()),
        Ok(exit) => Frame::of_error(
            &Error::msg("not every host has confirmed that it routes to the new containers")
                .with_exit(exit),
        ),
        Err(failure) => Frame::of_error(&failure),
    };
    // The session may have ended.
    let _ = answer.write(&mut io::stdout());
    Ok(Exit::Ok)
}

/// Answers with a survey. If the session goes on, it provides the images, and answers with the work.
async fn check(
    scratch: &Path,
    invocation: &Invocation,
    progress: &Printer<'_>,
) -> Result<Exit, Error> {
    let options = &invocation.options;
    let mut source = Source::find(invocation).await?;
    let directory = source
        .sent
        .clone()
        .ok_or_else(|| Error::msg("the Compose file is outside the directory of sidecar.yaml"))?;
    if !options.no_build {
        preview::check_contexts(scratch, &directory, &source.project)?;
    }
    let reads_override = source.files.is_read_by_default(&source.target);
    let other_name =
        name::conflict_on_host(&directory.root, &directory.record.manifest, reads_override);
    let files = source.files.names();
    let found = source.files.of_user.iter().chain(&source.files.variables);
    let found_files = found.map(|path| path.display().to_string()).collect();
    let mounts = preview::substitute(
        scratch,
        &directory,
        &mut source.project,
        &mut source.files,
        &mut source.target,
    )?;
    let facts = Facts::gather(source, invocation, &Connection::default()).await?;
    phases::require_locks(&facts)?;
    let (mut plan, mut survey) = survey(&facts, invocation)?;
    let other_files = plan.previous.change_of_files(&files);

    survey.problems.extend(other_name);
    survey.problems.extend(other_files.map(|warning| {
        warning.fix("unless you mean that, set `files` and `env_files` in sidecar.yaml")
    }));
    let (draft, meant) = facts.draft(&mut plan).await?;
    answer(&Frame::of(&Survey {
        mounts,
        found_files,
        ..survey
    }))?;
    Frame::read(&mut io::stdin())?.message::<Request>()?;

    let release = Release {
        plan: &plan,
        project: &meant,
    };
    let engine = facts.source.engine(draft.path());
    if !options.dry_run {
        image::provide(&facts.source.docker).await?;
    }
    phases::provide_images(&engine, &release, &facts, options, progress).await?;
    let mut changes = survey::changes(&engine, &release, options).await?;
    let mut outdated = changes.outdated.clone();
    // Each part would apply the flag anew, so the work names these containers too.
    for container in plan
        .containers
        .iter()
        .filter(|container| options.recreate.contains(&container.service))
    {
        outdated.remove(&container.id);
    }
    let mut work = outline::work(&release, &release.steps(&mut changes));
    work.has_more |= facts.source.target.previous.is_none();
    work.restarted = changes.outdated.difference(&outdated).cloned().collect();
    work.images = containers::moving_images(&facts.source.docker, &plan).await;
    work.warnings = report::warnings(&release, &changes);
    if let Some(named) = invocation
        .stage()
        .filter(|stage| !stage.subjects.is_empty())
    {
        plan.recreated
            .retain(|name, _| named.subjects.iter().any(|subject| subject == name));
    }
    work.warnings.extend(
        choice_report::notes_for_up(&plan)
            .into_iter()
            .map(|note| Problem::warning("compose", note.trim_start_matches("Warning: "))),
    );
    answer(&Frame::of(&work))?;
    Ok(Exit::Ok)
}

fn survey<'a>(facts: &'a Facts, invocation: &Invocation) -> Result<(Plan<'a>, Survey), Error> {
    let (mut plan, mut review) = facts.review(invocation)?;
    // The planner sees to the key.
    review.objections.retain(|objection| {
        objection.id.code != Code::NoGossipKey && !plan.previous.has_overruled(&objection.id)
    });
    let mut survey = outline::survey(&plan, &facts.copied());

    survey.problems.extend(
        review
            .objections
            .into_iter()
            .map(|objection| objection.problem),
    );
    survey.problems.extend(
        review
            .warnings
            .into_iter()
            .chain(plan.doubts())
            .map(Problem::demoted),
    );
    plan.accept_copies();
    plan.renew_stand_ins(invocation.options.renew_stand_ins);
    Ok((plan, survey))
}

fn answer(frame: &Frame) -> Result<(), Error> {
    Ok(frame.write(&mut io::stdout())?)
}
