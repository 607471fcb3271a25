//! `sidecar connect`: makes the cluster's services available on localhost.
//!
//! With a guest invitation, this process runs as a guest: a client that uses services without
//! joining the cluster. It runs the built-in proxy at 127.0.0.1 and ::1, and an API for the other
//! commands. Without an invitation, it forwards the same ports to the proxy of this host's agent
//! (see [`member`]).
//!
//! A guest needs no privileges and no Linux-only features. The exception is its optional support
//! for stand-ins, the containers that forward a Compose service to the cluster.

mod local_api;
mod member;
mod program;
mod report;
mod settings;
#[cfg(target_os = "linux")]
mod shared_socket;

use std::{ffi::OsString, pin::Pin, time::Duration};

use api::http::RETAINED_CHANGES_MAX;
use clap::Args;
use guest::{
    CatalogSubscriber, GuestOutputChannels, GuestPort, GuestPublisher, GuestStatus,
    GuestStatusReader, MemberSearch, PortForward, PortState,
};
use keys::{guest_connection::GuestClient, trust::TrustRejection};
use net::{connector::Dialer, resolver::Resolver};
use problem::{CommandExitCode, Error, Problem};
use proxy::{
    builtin::{self, BuiltinPlane},
    plane::DataPlaneRunner,
};
use sys::process::raise_descriptor_limit;
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use traffic::{HostTrafficHandle, TrafficRecorder};

use self::{
    local_api::LocalApi, member::LocalMemberAgent, program::ShutdownSignals,
    settings::GuestSettings,
};
use crate::terminal::{Output, output::print_to_stderr};

/// How long to wait for the first contact with a cluster member if a program is given after `--`.
/// Without such a program, `sidecar connect` waits indefinitely.
const FIRST_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of traffic samples that wait to be sent to a cluster member.
const QUEUED_TRAFFIC_SAMPLES_MAX: usize = 16;

/// Command line options.
#[derive(Debug, Args)]
pub struct Options {
    /// Ports to serve, such as shop/db:5432 or 15432:mail; default: all service ports.
    #[arg(value_name = "[LOCAL:]SERVICE[:PORT]")]
    forwards: Vec<PortForward>,
    /// Run this program once the ports are open, and exit when it exits.
    #[arg(last = true, value_name = "PROGRAM")]
    program: Vec<OsString>,
}

pub(crate) async fn run(options: &Options, output: &mut Output) -> Result<CommandExitCode, Error> {
    let mut signals = ShutdownSignals::listen()
        .map_err(|error| Error::msg(format!("cannot install signal handlers: {error}")))?;
    let member = match GuestSettings::is_guest_join_line_set() {
        true => None,
        false => LocalMemberAgent::find().await?,
    };
    raise_descriptor_limit();
    let (forwards, proxy_shutdown) = (options.forwards.clone(), CancellationToken::new());
    let (session, proxy) = match member {
        Some(member) => start_member_session(member, forwards, proxy_shutdown.clone()),
        None => {
            let settings = GuestSettings::from_environment(!options.program.is_empty())?;
            logging::start(settings.config.log_level, settings.config.log_format);
            start_guest_session(settings, forwards, proxy_shutdown.clone())?
        }
    };
    let end = run_session(options, session, &mut signals, output).await;
    // Shut the proxy down so that it resets its open connections. If the process just exited, they
    // would be closed normally, and clients would mistake truncated data for complete data.
    proxy_shutdown.cancel();
    let _ = proxy.await;
    logging::flush();
    match end? {
        SessionEnd::Stopped(exit) => Ok(exit),
        SessionEnd::ProgramExited(code) => std::process::exit(code),
    }
}

/// How a session ended, if it did not fail.
enum SessionEnd {
    /// Stopped by a signal.
    Stopped(CommandExitCode),
    /// The program after `--` exited with this code.
    ProgramExited(i32),
}

/// A run of `sidecar connect` whose proxy has started.
struct ConnectSession {
    /// The future that keeps the local ports up to date. It completes only on failure.
    port_updater: Pin<Box<dyn Future<Output = Error> + Send>>,
    status_reader: GuestStatusReader,
    role: SessionRole,
}

enum SessionRole {
    /// The process runs as a guest of the cluster. `GuestSettings` is kept here because it holds
    /// the lock on the directory for the stand-ins' sockets.
    Guest(Box<(LocalApi, GuestSettings)>),
    /// Runs on a cluster member; holds this host's name.
    Member(String),
}

async fn run_session(
    options: &Options,
    session: ConnectSession,
    signals: &mut ShutdownSignals,
    output: &mut Output,
) -> Result<SessionEnd, Error> {
    let ConnectSession {
        port_updater: mut following,
        mut status_reader,
        role,
    } = session;
    let has_program = !options.program.is_empty();
    let contact_timeout = if has_program {
        FIRST_CONTACT_TIMEOUT
    } else {
        Duration::MAX
    };
    let first = tokio::select! {
        first = timeout(contact_timeout, status_reader.next()) => first.map_err(|_| {
            Error::msg("no cluster member responded; check this machine's network or VPN").with_exit_code(CommandExitCode::Unreachable)
        })?,
        failure = &mut following => return Err(failure),
        _ = signals.next() => return Ok(SessionEnd::Stopped(CommandExitCode::No)),
    };
    require_usable_ports(&first.ports, options)?;
    // If a program is given after `--`, print to standard error, since standard output belongs to
    // that program.
    let mut errors = Output::stderr();
    let output = if has_program { &mut errors } else { output };
    let (heading, _held) = match role {
        SessionRole::Guest(guest) => {
            let (local_api, settings) = *guest;
            let heading = report::guest_ports_heading(&local_api.guest_name(), &first);
            local_api.start(settings.config.http_bind).await;
            (heading, settings.stand_ins)
        }
        SessionRole::Member(name) => (report::member_heading(&name, &first), None),
    };
    logging::flush();
    output.write_lines(&[heading])?;
    output.write_table(&report::ports_table(&first.ports))?;
    if has_program {
        sys::task::spawn(async move { print_to_stderr(&following.await.to_string()) });
        return Ok(SessionEnd::ProgramExited(
            program::run_child_program(&options.program, signals).await,
        ));
    }
    tokio::select! {
        never = print_guest_status_changes(status_reader, first, output) => match never {},
        failure = following => Err(failure),
        _ = signals.next() => Ok(SessionEnd::Stopped(CommandExitCode::Ok)),
    }
}

/// Creates the proxy for the local ports, and the runner that feeds it routes.
fn create_local_proxy(
    mut options: builtin::BuiltinProxyOptions,
    outputs: &GuestOutputChannels,
    shutdown: CancellationToken,
) -> (BuiltinPlane, DataPlaneRunner) {
    options.limits.drain_deadline = Duration::ZERO;
    let planes = DataPlaneRunner {
        // Turn off the proxy's own problem reports, whose fixes are meant for a host with an agent.
        // This command shows suitable fixes in its table of ports instead.
        reports_problems: false,
        ..DataPlaneRunner::new(outputs.proxy_views_tx.subscribe(), shutdown)
    };
    let plane = BuiltinPlane::new(&options, GuestPublisher::BIND_ADDRESS, None);
    (
        plane.with_secondary_bind(GuestPublisher::IPV6_BIND_ADDRESS),
        planes,
    )
}

/// Starts a session on a host that is a cluster member. Returns the session, and the task that runs
/// its local proxy.
fn start_member_session(
    member: LocalMemberAgent,
    forwards: Vec<PortForward>,
    proxy_shutdown: CancellationToken,
) -> (ConnectSession, JoinHandle<()>) {
    let outputs = GuestOutputChannels::new(RETAINED_CHANGES_MAX);
    let (plane, planes) = create_local_proxy(
        builtin::BuiltinProxyOptions::default(),
        &outputs,
        proxy_shutdown,
    );
    let session = ConnectSession {
        status_reader: outputs.status_reader(plane.status()),
        role: SessionRole::Member(member.hostname.clone()),
        port_updater: Box::pin(member.sync_forwarded_ports(forwards, outputs)),
    };
    (session, sys::task::spawn(planes.start_control_loop(plane)))
}

/// Starts a session as a guest, with a local proxy and a recorder for its traffic statistics.
/// Returns the session, and the task that runs the proxy.
fn start_guest_session(
    settings: GuestSettings,
    forwards: Vec<PortForward>,
    proxy_shutdown: CancellationToken,
) -> Result<(ConnectSession, JoinHandle<()>), Error> {
    let outputs = GuestOutputChannels::new(RETAINED_CHANGES_MAX);
    let stand_in_directory = settings
        .stand_ins
        .as_ref()
        .map(|stand_ins| stand_ins.directory.clone());
    let plane_options = builtin::BuiltinProxyOptions {
        limits: builtin::ProxyLimits {
            response_timeout: settings.config.proxy_response_timeout,
            ..builtin::ProxyLimits::default()
        },
        stand_in_directory: stand_in_directory.clone(),
        spares_failing: !settings.config.proxy_avoids_failing,
        ..builtin::BuiltinProxyOptions::default()
    };
    let (plane, planes) = create_local_proxy(plane_options, &outputs, proxy_shutdown);
    let (paths, plane_rx) = (plane.guest_tunnels(), plane.status());
    let proxy = sys::task::spawn(planes.start_control_loop(plane));

    let (traffic, (member_tx, calls_rx)) = (
        HostTrafficHandle::default(),
        mpsc::channel(QUEUED_TRAFFIC_SAMPLES_MAX),
    );
    let recorder = TrafficRecorder {
        views_rx: planes.views_rx.clone(),
        sources_rx: watch::channel(Default::default()).1,
        planes: planes.reports.clone(),
        member_tx: Some(member_tx),
    };
    sys::task::spawn(recorder.run(traffic.clone()));

    let status_reader = outputs.status_reader(plane_rx);
    let local_api = LocalApi::new(
        &settings.config,
        &outputs,
        status_reader.clone(),
        (planes.reports, traffic.clone()),
        stand_in_directory,
    );
    let guest = GuestClient::new(&settings.line).map_err(|error| Error::msg(error.to_string()))?;
    let subscriber = CatalogSubscriber {
        search: MemberSearch::new(guest, Dialer::new(Resolver::default()), settings.seeds()),
        publisher: GuestPublisher::new(&settings.line, forwards, outputs),
        tunnels: paths,
        traffic,
        calls_rx,
    };
    let session = ConnectSession {
        port_updater: Box::pin(async { invitation_rejected_error(subscriber.run().await) }),
        status_reader,
        role: SessionRole::Guest(Box::new((local_api, settings))),
    };
    Ok((session, proxy))
}

fn invitation_rejected_error(rejection: TrustRejection) -> Error {
    let problem = Problem::failed("guest", rejection.to_string())
        .with_remedy("to get a new invitation, run this on a cluster member");
    Error::new(
        CommandExitCode::Refused,
        problem.with_command("sudo sidecar invite --guest"),
    )
}

/// Fails if the local ports are not usable enough to continue. That is so in two cases:
///
/// - A port that was requested on the command line cannot work until the user does something.
/// - A program is given after `--`, and another process occupies a port. The program would reach
///   that process instead of the service.
fn require_usable_ports(ports: &[GuestPort], options: &Options) -> Result<(), Error> {
    let has_program = !options.program.is_empty();
    // Distinguish the two reasons why a port can be `Taken`. If another process occupies the port,
    // that is an error. If another service of the cluster got the same port number, it is not,
    // because no host serves this service at that number either.
    let is_foreign = |port: &GuestPort| {
        let mut same = ports
            .iter()
            .filter(|other| (other.local_port, other.udp) == (port.local_port, port.udp));
        same.all(|other| other.state == PortState::Taken)
    };
    let mut required = ports
        .iter()
        .filter(|port| match options.forwards.is_empty() {
            true => has_program && port.state == PortState::Taken && is_foreign(port),
            false => has_program || port.state.needs_user_action(),
        });
    match required.find_map(|port| port.problem()) {
        Some(problem) => Err(problem.into()),
        None => Ok(()),
    }
}

async fn print_guest_status_changes(
    mut status_reader: GuestStatusReader,
    mut before: GuestStatus,
    output: &mut Output,
) -> std::convert::Infallible {
    loop {
        let after = status_reader.next().await;
        // Ignore write errors: the ports stay open after the reader has closed the output.
        let _ = output.write_lines(&report::port_change_lines(&before.ports, &after.ports));
        before = after;
    }
}
