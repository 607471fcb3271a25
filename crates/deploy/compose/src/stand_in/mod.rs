//! The stand-in process: `sidecar stand-in SERVICE PORT… partner=SERVICE…`. It opens a service's
//! ports in its container, hands the sockets to the host's proxy, and sleeps. No client traffic
//! passes through it.
//!
//! `sidecar compose` writes this command line into files that survive upgrades, so it must stay as
//! stable as the protocol messages.
//!
//! A *partner* is another service with one of the same hostnames. Normally, clients wait at a port
//! while its service is unavailable. If a partner serves the same port, they are refused instead,
//! so that they try the hostname's next IP address.
//!
//! A stand-in runs as long as its container, even across upgrades of the agent. It finds each new
//! proxy at `stand-ins/proxy.sock` in the state directory.

mod forwarder;
mod health;
mod lock;
mod sockets;
mod stop;

use std::{
    ffi::OsString,
    io::{self, Write as _},
    os::unix::fs::MetadataExt as _,
    path::Path,
    process::ExitCode,
    time::Duration,
};

use net::linux::stand_in::{Message, PROTOCOL_VERSION, StandInChannel, parse_partner, parse_port};
use sys::backoff::Backoff;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::watch,
    time::{sleep, timeout},
};

pub(crate) use self::health::HEALTHCHECK_RETRIES;
use self::sockets::Sockets;

/// The `sidecar` subcommand that a stand-in container runs. Its Docker health check runs
/// `HEALTHCHECK_SUBCOMMAND`.
pub(crate) const STAND_IN_SUBCOMMAND: &str = "stand-in";
pub(crate) const HEALTHCHECK_SUBCOMMAND: &str = "stand-in-check";
/// The subcommand that runs in place of a cluster job on a guest machine, which must skip such
/// jobs.
pub(crate) const SKIPPED_JOB_SUBCOMMAND: &str = "stand-in-job";
/// The subcommand of a container that waits for a job's lock.
pub(crate) const JOB_LOCK_SUBCOMMAND: &str = "stand-in-lock";
/// The subcommand of a container that reserves an IP address during a deploy.
pub(crate) const PLACEHOLDER_COMMAND: &str = "stand-in-placeholder";
/// The subcommand of a container that takes over the IP address of a deploy's temporary container,
/// and forwards connections from that address to the service.
pub(crate) const FORWARDER_SUBCOMMAND: &str = "stand-in-forwarder";
/// The path, relative to the working directory, at which the container mounts the directory with
/// the proxy's socket.
pub(crate) const PROXY_SOCKET_DIRECTORY: &str = "proxy";
/// The first delay between attempts to connect to the proxy. The delay grows up to
/// `RECONNECT_DELAY_MAX`.
const RECONNECT_DELAY_MIN: Duration = Duration::from_millis(5);
const RECONNECT_DELAY_MAX: Duration = Duration::from_millis(500);
/// How long clients are kept waiting while there is no proxy, before they are refused. The proxy
/// may never come back, for example if the state directory was moved.
const PROXY_OUTAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// Time for the proxy to close client connections before the container's network is torn down.
const CONNECTION_CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// Runs the helper process that `args` selects: a stand-in, its health check, a lock container, a
/// placeholder or a forwarder. Returns its exit code, or `None` if `args` is any other command
/// line.
pub fn run_if_helper_subcommand(args: impl Iterator<Item = OsString>) -> Option<ExitCode> {
    let args = Vec::from_iter(args.map(|word| word.to_string_lossy().into_owned()));
    let outcome = match args.as_slice() {
        [command] if command == HEALTHCHECK_SUBCOMMAND => health::run_health_check(),
        [command] if command == PLACEHOLDER_COMMAND => run_ip_placeholder(),
        [command, args @ ..] if command == FORWARDER_SUBCOMMAND => block_on(forwarder::run(args)),
        [command, service, args @ ..] if command == STAND_IN_SUBCOMMAND => {
            block_on(serve(service, args))
        }
        [command, job, dependencies @ ..] if command == JOB_LOCK_SUBCOMMAND => {
            block_on(lock::wait_for_lock(job, dependencies))
        }
        // Ignore further arguments, which `docker compose run` may add.
        [command, job, ..] if command == SKIPPED_JOB_SUBCOMMAND => {
            print_to_stderr(&format!(
                "sidecar: {job} did not run, because jobs are skipped under `sidecar connect`; to \
                 run it on this machine, add it to the arguments of `sidecar compose`"
            ));
            Ok(())
        }
        _ => return None,
    };
    Some(match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            print_to_stderr(&format!("sidecar: {error}"));
            ExitCode::FAILURE
        }
    })
}

/// Prints the container's hostname, and waits until stdin is closed.
fn run_ip_placeholder() -> io::Result<()> {
    writeln!(
        io::stdout(),
        "{}",
        std::fs::read_to_string("/etc/hostname")?.trim()
    )?;
    io::copy(&mut io::stdin(), &mut io::sink()).map(drop)
}

fn block_on(future: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build()?.block_on(future)
}

/// Whether `docker compose run` started this container. That command attaches stdin, whereas
/// `docker compose up` leaves stdin at `/dev/null`.
fn is_compose_run() -> bool {
    let device = |path| std::fs::metadata(path).ok().map(|file| file.rdev());
    let devices = device("/proc/self/fd/0").zip(device("/dev/null"));
    std::process::id() == 1 && devices.is_some_and(|(input, null)| input != null)
}

async fn serve(service: &str, args: &[String]) -> io::Result<()> {
    let ports = Vec::from_iter(args.iter().filter_map(|word| parse_port(word)));
    let partners = Vec::from_iter(args.iter().filter_map(|word| parse_partner(word)));
    if ports.len() + partners.len() < args.len() {
        return Err(io::Error::other(format!(
            "this container is a stand-in, which only forwards traffic and cannot run commands; \
             use a host that runs {service}"
        )));
    }
    if is_compose_run() {
        return Err(io::Error::other(format!(
            "this container is a stand-in, which only forwards traffic; use a host that `sidecar \
             services {service}` lists"
        )));
    }
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (is_routed_tx, is_routed_rx) = watch::channel(false);
    let mut stand_in = StandIn {
        service,
        partners,
        sockets: Sockets::open(ports)?,
        channel: None,
        former_channels: Vec::new(),
        waited: Duration::ZERO,
        is_routed_tx,
        last_line: String::new(),
    };
    let stopped = async {
        tokio::select! {
            _ = terminate.recv() => stop::wait_for_callers_to_stop(service).await,
            _ = interrupt.recv() => {}
        }
    };
    tokio::select! {
        error = stand_in.stay_connected() => return Err(error),
        outcome = health::serve_health_checks(is_routed_rx) => outcome?,
        () = stopped => {}
    }
    if let Some(channel) = &stand_in.channel {
        let _ = timeout(CONNECTION_CLOSE_TIMEOUT, channel.shut_down_and_wait()).await;
    }
    Ok(())
}

struct StandIn<'a> {
    service: &'a str,
    /// The other services that share one of this service's hostnames; see [`Message::Hello`].
    partners: Vec<String>,
    sockets: Sockets,
    /// Connection to the latest proxy.
    channel: Option<StandInChannel>,
    /// Connections to earlier proxy processes that are still running. They are kept open, because
    /// such a proxy drops its clients when its connection closes.
    former_channels: Vec<StandInChannel>,
    /// How long the stand-in has been without a proxy.
    waited: Duration,
    /// Whether the service is routable, as last reported by a proxy. The value is kept while no
    /// proxy is connected and clients wait for one.
    is_routed_tx: watch::Sender<bool>,
    last_line: String,
}

impl StandIn<'_> {
    /// Connects to the proxy, and reconnects after each disconnect. Returns only if no proxy can
    /// ever connect again.
    async fn stay_connected(&mut self) -> io::Error {
        let mut backoff = Backoff::new(RECONNECT_DELAY_MIN, RECONNECT_DELAY_MAX);
        self.log_state_change("waiting for a healthy instance");
        if StandInChannel::connect(Path::new(PROXY_SOCKET_DIRECTORY)).is_err() {
            // There is no proxy to say whether the service is up, so reopen the ports that were
            // open when the container last ran.
            self.sockets.reopen_previous_ports();
        }
        loop {
            if let Err(error) = self.serve_proxy_connection(&mut backoff).await {
                self.log_state_change(&match self.waited < PROXY_OUTAGE_TIMEOUT {
                    true => format!("waiting for the sidecar proxy on this host: {error}"),
                    false => {
                        format!(
                            "refusing connections, because the sidecar proxy is down: {error}; \
                             try: sidecar doctor"
                        )
                    }
                });
            }
            // Remove the socket filters that the last proxy attached. The next proxy may be version
            // 0.4.0, which would not know that it has to remove them.
            self.sockets.remove_syn_filters();
            if std::fs::metadata(PROXY_SOCKET_DIRECTORY)
                .is_ok_and(|directory| directory.nlink() == 0)
            {
                // Exit, so that Docker restarts the container and mounts the new directory.
                return io::Error::other("the agent's state directory was removed");
            }
            if self.waited >= PROXY_OUTAGE_TIMEOUT {
                self.refuse_clients();
            }
            let delay = backoff.next_delay();
            sleep(delay).await;
            self.waited += delay;
        }
    }

    fn refuse_clients(&mut self) {
        for port in self.sockets.ports() {
            self.sockets.close(port);
        }
        self.is_routed_tx.send_replace(false);
    }

    /// Connects to the proxy, and handles its messages until it closes the connection.
    async fn serve_proxy_connection(&mut self, backoff: &mut Backoff) -> io::Result<()> {
        let channel = StandInChannel::connect(Path::new(PROXY_SOCKET_DIRECTORY))?;
        let hello = Message::Hello {
            version: PROTOCOL_VERSION,
            service: self.service.to_owned(),
            ports: self.sockets.ports(),
            can_close: true,
            partners: self.partners.clone(),
        };
        channel.send(&hello, None).await?;
        let former = self.channel.replace(channel);
        self.former_channels.extend(former);
        self.former_channels
            .retain(|former| !former.has_peer_closed());
        while let Some(channel) = &self.channel
            && let Ok((message, _)) = channel.receive().await
        {
            if !matches!(message, Message::Refused(_)) {
                self.waited = Duration::ZERO;
            }
            match message {
                Message::Open(port) => match self.sockets.get_or_open(port) {
                    Ok(socket) => {
                        channel.send(&Message::Socket, Some(socket)).await?;
                        self.sockets.save_open_ports_to_file();
                    }
                    Err(error) => {
                        channel
                            .send(&Message::Refused(error.to_string()), None)
                            .await?;
                    }
                },
                Message::Close(port) => {
                    self.sockets.close(port);
                    self.sockets.save_open_ports_to_file();
                }
                Message::Routed => {
                    backoff.reset();
                    self.is_routed_tx.send_replace(true);
                    self.log_state_change("routed");
                }
                Message::Down => {
                    self.is_routed_tx.send_replace(false);
                    self.log_state_change(&format!(
                        "no healthy instance; try: sidecar explain {}",
                        self.service
                    ));
                }
                Message::Refused(reason) => {
                    return Err(io::Error::other(format!(
                        "the proxy rejected this stand-in: {reason}"
                    )));
                }
                Message::Hello { .. } | Message::Socket => {}
            }
        }
        Ok(())
    }

    /// Logs the stand-in's state, unless it is the same as the last one logged.
    fn log_state_change(&mut self, state: &str) {
        if self.last_line != state {
            print_to_stderr(&format!("stand-in for {}: {state}", self.service));
            state.clone_into(&mut self.last_line);
        }
    }
}

/// Prints a line to stderr. Errors are ignored, as there is nowhere to report them.
fn print_to_stderr(line: &str) {
    let _ = writeln!(io::stderr(), "{line}");
}
