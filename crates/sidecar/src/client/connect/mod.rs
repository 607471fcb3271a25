//! `sidecar connect`: runs a guest in this process, with the built-in proxy at 127.0.0.1 and an API for the other commands.
//!
//! It needs no privilege, and nothing that only Linux has. Stand-ins are the exception, and optional.

mod local_api;
mod program;
mod report;
mod settings;

use std::{ffi::OsString, time::Duration};

use api::http::CHANGES_MAX;
use clap::Args;
use guest::{Board, Follower, GuestStatus, Outputs, Search, Serving, Wish};
use host::{compact::boxed, process::raise_descriptor_limit};
use keys::{trust::Refusal, visit::GuestHost};
use net::{connector::Dialer, resolver::Resolver};
use problem::Problem;
use proxy::{
    builtin::{self, BuiltinPlane},
    plane::Planes,
};
use tokio::{
    sync::{mpsc, watch},
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use traffic::{HostTraffic, Recorder};

use self::{local_api::LocalApi, settings::GuestSettings};
use super::{Exit, Failure, Output, output::tell};
use crate::{logging, signals::Signals};

/// Time for which a program waits for the first member. Without a program, the guest waits until it is stopped.
const PROGRAM_PATIENCE: Duration = Duration::from_secs(10);
/// Maximum number of readings of the proxy that wait for a member.
const READINGS_MAX: usize = 16;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Ports to serve, such as shop/db:5432 or 15432:mail; default: all service ports.
    #[arg(value_name = "[LOCAL:]SERVICE[:PORT]")]
    wishes: Vec<Wish>,
    /// Run this program once the ports are open, and end with it.
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

pub(super) async fn run(options: &Options, output: &mut Output) -> Result<Exit, Failure> {
    let mut signals = Signals::listen().map_err(|error| Failure::no(format!("{error:#}")))?;
    let has_program = !options.program.is_empty();
    let settings = GuestSettings::read(has_program)?;
    logging::start(settings.config.log_level, settings.config.log_format);
    raise_descriptor_limit();
    let outcome = connect(options, &settings, &mut signals, output).await;
    logging::flush();
    outcome
}

async fn connect(
    options: &Options,
    settings: &GuestSettings,
    signals: &mut Signals,
    output: &mut Output,
) -> Result<Exit, Failure> {
    let has_program = !options.program.is_empty();
    let (follower, mut board, local_api) = start(settings, options.wishes.clone())?;
    let mut following = boxed(follower.run());
    let patience = if has_program {
        PROGRAM_PATIENCE
    } else {
        Duration::MAX
    };
    let first = tokio::select! {
        first = timeout(patience, board.next()) => first.map_err(|_| Failure::new(Exit::Unreachable, "no member has answered"))?,
        refusal = &mut following => return Err(ended(refusal)),
        _ = signals.stop() => return Ok(Exit::No),
    };
    if !options.wishes.is_empty() {
        require_ports(&first, has_program)?;
    }
    // The standard output is the program's.
    let mut errors = Output::stderr();
    let output = if has_program { &mut errors } else { output };
    let name = local_api.name();
    local_api.start(settings.config.http_bind).await;
    logging::flush();
    output.lines(&[report::heading(&name, &first)])?;
    output.table(&report::table(&first.ports))?;
    if has_program {
        tokio::spawn(boxed(
            async move { tell(&ended(following.await).to_string()) },
        ));
        return Err(program::run(&options.program).await);
    }
    tokio::select! {
        never = print_changes(board, first, output) => match never {},
        refusal = following => Err(ended(refusal)),
        _ = signals.stop() => Ok(Exit::Ok),
    }
}

/// Starts the proxy and the recorder of its calls.
fn start(
    settings: &GuestSettings,
    wishes: Vec<Wish>,
) -> Result<(Follower, Board, LocalApi), Failure> {
    let outputs = Outputs::new(CHANGES_MAX);
    let planes = Planes {
        // Their remedies are those for a host. The table has the guest's.
        reports_problems: false,
        ..Planes::new(outputs.plane_views_tx.subscribe(), CancellationToken::new())
    };
    let stand_in_directory = settings
        .stand_ins
        .as_ref()
        .map(|held| held.directory.clone());
    let plane_options = builtin::Options {
        limits: builtin::Limits {
            response_timeout: settings.config.proxy_response_timeout,
            ..builtin::Limits::default()
        },
        stand_in_directory: stand_in_directory.clone(),
        ..builtin::Options::default()
    };
    let plane = BuiltinPlane::new(&plane_options, Serving::BIND, None);
    let (paths, plane_rx) = (plane.paths(), plane.status());
    tokio::spawn(boxed(planes.drive(plane)));

    let (traffic, (member_tx, calls_rx)) = (HostTraffic::default(), mpsc::channel(READINGS_MAX));
    let recorder = Recorder {
        views_rx: planes.views_rx.clone(),
        sources_rx: watch::channel(Default::default()).1,
        planes: planes.reports.clone(),
        member_tx: Some(member_tx),
    };
    tokio::spawn(boxed(recorder.run(traffic.clone())));

    let board = outputs.board(plane_rx);
    let local_api = LocalApi::new(
        &settings.config,
        &outputs,
        board.clone(),
        (planes.reports, traffic.clone()),
        stand_in_directory,
    );
    let guest = GuestHost::new(&settings.line).map_err(|error| Failure::no(error.to_string()))?;
    let follower = Follower {
        search: Search::new(guest, Dialer::new(Resolver::default()), settings.seeds()),
        serving: Serving::new(&settings.line, wishes, outputs),
        paths,
        traffic,
        calls_rx,
    };
    Ok((follower, board, local_api))
}

fn ended(refusal: Refusal) -> Failure {
    let problem = Problem::failed("guest", refusal.to_string()).fix("for a new line, on a member");
    Failure::of(Exit::Refused, problem.run("sudo sidecar invite --guest"))
}

/// Fails for a port of the command line that will not work by itself. A program would reach whatever else has its number.
fn require_ports(status: &GuestStatus, has_program: bool) -> Result<(), Failure> {
    let ports = status.ports.iter();
    let mut required = ports.filter(|port| has_program || port.state.needs_user());
    match required.find_map(|port| port.problem()) {
        Some(problem) => Err(Failure::of(Exit::No, problem)),
        None => Ok(()),
    }
}

async fn print_changes(
    mut board: Board,
    mut before: GuestStatus,
    output: &mut Output,
) -> std::convert::Infallible {
    loop {
        let after = board.next().await;
        // The ports stay open for a reader that has seen enough.
        let _ = output.lines(&report::changes(&before.ports, &after.ports));
        before = after;
    }
}
