//! Runs one stage of a deploy: the group of steps that `sidecar up` asks this host to carry out at
//! a time. The request and the responses are framed messages on standard input and output. Progress
//! goes to standard error.

use std::{cell::RefCell, io, path::PathBuf, rc::Rc};

use clap::Args;
use compose::invocation::{Invocation, ServiceSelection};
use multi_host::{
    session::{StageProcessRequest, preflight},
    transport::Frame,
};
use problem::{CommandExitCode, Error};

use super::{
    phases,
    progress::ProgressPrinter,
    signals::{DeployInterruptState, run_with_signals},
};
use crate::{
    api_client::address::ConnectionFlags, commands::local_host::STDERR_CONSOLE, terminal::Output,
};

/// Command line options.
#[derive(Debug, Args)]
pub struct RemoteDeployStageOptions {
    /// The scratch directory of a check.
    scratch: Option<PathBuf>,
}

pub(in crate::commands) async fn run_remote_deploy_stage(
    args: &RemoteDeployStageOptions,
) -> Result<CommandExitCode, Error> {
    let StageProcessRequest {
        request,
        answers,
        has_terminal,
    } = Frame::read(&mut io::stdin())?.into_message()?;
    let answers = Rc::new(RefCell::new(answers));
    let mut output = Output::stderr();
    let progress = ProgressPrinter::for_sidecar_up(&mut output, has_terminal);
    let interruption = DeployInterruptState {
        is_remote: true,
        ..DeployInterruptState::default()
    };
    let task = async {
        let mut invocation = Invocation {
            options: request.options()?,
            services: ServiceSelection::Stage(Box::new(request.stage)),
            compose_cache: answers.clone(),
            ..Invocation::default()
        };
        let agent = &ConnectionFlags::default();
        match &args.scratch {
            Some(scratch) => {
                preflight::run(scratch, &invocation, agent, &progress, STDERR_CONSOLE).await
            }
            None => {
                // Ignore the `--recreate` flag: the request from `sidecar up` already lists the
                // containers to recreate.
                invocation.options.recreate.clear();
                phases::deploy(&invocation, agent, &progress, &interruption).await
            }
        }
    };
    let response = match run_with_signals(Box::pin(task), &progress, &interruption).await {
        // This was a preflight check, which has already written its responses to standard
        // output.
        Ok(CommandExitCode::Ok) if args.scratch.is_some() => return Ok(CommandExitCode::Ok),
        Ok(CommandExitCode::Ok) => Frame::from_message(&*answers.borrow()),
        Ok(exit) => Frame::from_error(
            &Error::msg(
                "not every host confirmed that it routes to the new containers; run `sidecar \
                 status` on a server to find the hosts that do not respond",
            )
            .with_exit_code(exit),
        ),
        Err(error) => Frame::from_error(&error),
    };
    // Ignore errors: the session may have closed.
    let _ = response.write(&mut io::stdout());
    Ok(CommandExitCode::Ok)
}
