//! Supervises the discovery sources: starts the configured ones, or auto-detects those that are
//! available now or later.
//!
//! A new source is a module that sends `SourceEvent`s and is started here. It needs a variant of
//! `SourceName`, an entry in `SourceName::ALL`, and settings in `config::sources`.

use std::{io::ErrorKind, net::IpAddr, path::Path, time::Duration};

use problem::{Problem, ProblemReporter};
use tokio::{task::JoinSet, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{
    DiscoverySettings, SourceName, SourceSender,
    docker::{self, DaemonEndpoint, DaemonError, DockerConfig},
    kubernetes,
    static_file::{self, DnsNames, StaticConfig},
};
use net::resolver::Resolver;

/// Ping timeout, after which the Docker daemon counts as absent.
const DOCKER_PING_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for pinging a local Docker socket. It can be short, because a socket without a daemon
/// refuses the connection within this time.
const LOCAL_PING_TIMEOUT: Duration = Duration::from_millis(500);
/// The previous agent stored the ports that containers publish. If no Docker daemon appears, those
/// ports stay reserved for this long after startup.
const STORED_PORTS_TTL: Duration = Duration::from_secs(300);
/// Interval between attempts to detect the discovery sources that are not available yet.
const DETECTION_INTERVAL: Duration = Duration::from_secs(2);

/// Detects the available sources: a Docker daemon that responds or is about to start, and a static
/// file that exists.
pub async fn detect_available_sources(
    docker: &DaemonEndpoint,
    static_file: &Path,
    resolver: &Resolver,
) -> Vec<SourceName> {
    let daemon = has_docker_daemon(docker, resolver)
        .await
        .then_some(SourceName::Docker);
    let file = static_file.exists().then_some(SourceName::Static);
    daemon.into_iter().chain(file).collect()
}

async fn has_docker_daemon(endpoint: &DaemonEndpoint, resolver: &Resolver) -> bool {
    if !matches!(endpoint, DaemonEndpoint::Unix(_)) {
        return docker::ping_daemon(endpoint, resolver, DOCKER_PING_TIMEOUT)
            .await
            .is_ok();
    }
    // Treat a timeout as a sign that the daemon is present. At boot, systemd holds the Docker
    // socket, and only starts Docker once this agent is routing.
    let result = docker::ping_daemon(endpoint, resolver, LOCAL_PING_TIMEOUT).await;
    matches!(result, Ok(_) | Err(DaemonError::Timeout(_)))
}

/// Runs the discovery `sources` until `shutdown`. If `automatic` is set, also starts sources that
/// become available later.
pub async fn run(
    settings: DiscoverySettings,
    sources: Vec<SourceName>,
    automatic: bool,
    resolver: Resolver,
    events_tx: SourceSender,
    shutdown: CancellationToken,
) {
    if !sources.contains(&SourceName::Static) {
        // Drop the addresses that the previous agent stored for the static file's DNS names:
        // without that source, nothing would refresh them.
        let host_tx = &settings.host_tx;
        host_tx.send_if_modified(|host| !std::mem::take(&mut host.static_addresses).is_empty());
    }
    let mut tasks = JoinSet::new();
    let supervisor = DiscoverySupervisor {
        settings,
        resolver,
        events_tx,
        shutdown,
    };
    for source in &sources {
        sys::task::spawn_in_join_set(&mut tasks, supervisor.clone().supervise(*source));
    }
    if automatic {
        supervisor.start_detected_sources(sources, &mut tasks).await;
    } else if !sources.contains(&SourceName::Docker) {
        supervisor.forget_published_ports();
    }
    while tasks.join_next().await.is_some() {}
}

#[derive(Clone)]
struct DiscoverySupervisor {
    settings: DiscoverySettings,
    resolver: Resolver,
    events_tx: SourceSender,
    shutdown: CancellationToken,
}

impl DiscoverySupervisor {
    /// Starts the Docker and static file sources when they become available, unless already
    /// `started`.
    async fn start_detected_sources(&self, mut started: Vec<SourceName>, tasks: &mut JoinSet<()>) {
        let settings = &self.settings;
        let (mut reload_rx, mut reporter) =
            (settings.reload_rx.clone(), ProblemReporter::default());
        let began = Instant::now();
        loop {
            let has_file = started.contains(&SourceName::Static) || settings.static_file.exists();
            let mut error = None;
            if !started.contains(&SourceName::Docker) {
                error = docker::ping_daemon(&settings.docker, &self.resolver, DOCKER_PING_TIMEOUT)
                    .await
                    .err();
            }
            if error.is_some() && began.elapsed() >= STORED_PORTS_TTL {
                self.forget_published_ports();
            }
            reporter.replace_problems(
                error
                    .as_ref()
                    .and_then(|error| self.docker_absent_problem(error, has_file)),
            );
            for (source, is_there) in [
                (SourceName::Docker, error.is_none()),
                (SourceName::Static, has_file),
            ] {
                if is_there && !started.contains(&source) {
                    info!(source = source.as_str(), "found a new source of services");
                    started.push(source);
                    sys::task::spawn_in_join_set(tasks, self.clone().supervise(source));
                }
            }
            if has_file && error.is_none() {
                return;
            }
            tokio::select! {
                () = self.shutdown.cancelled() => return,
                () = tokio::time::sleep(DETECTION_INTERVAL) => {}
                Ok(()) = reload_rx.changed() => {}
            }
        }
    }

    /// Drops the published ports that the previous agent stored, as there is no Docker daemon to
    /// update them.
    fn forget_published_ports(&self) {
        let host_tx = &self.settings.host_tx;
        host_tx.send_if_modified(|host| !std::mem::take(&mut host.published_ports).is_empty());
    }

    /// Returns a problem that explains why Docker was not auto-detected. Returns `None` if the
    /// Docker socket is merely missing and the host has a static file.
    fn docker_absent_problem(&self, error: &DaemonError, has_file: bool) -> Option<Problem> {
        let mut problem = error.to_problem(&self.settings.docker);
        if !matches!(error, DaemonError::Connect(error) if error.kind() == ErrorKind::NotFound) {
            return Some(problem);
        }
        let (docker, file) = (&self.settings.docker, self.settings.static_file.display());
        // Only say that there is no daemon if the default socket is missing. A socket at another
        // path may belong to a socket proxy, with a running daemon behind it.
        let missing = match docker.is_default() {
            true => "there is no Docker daemon and no static file".to_owned(),
            false => format!("{} and there is no static file", problem.what),
        };
        problem.what = format!("{missing}, so this host announces no services");
        let problem = problem.with_cause(format!(
            "{docker} and {file} do not exist; the agent uses both as soon as they appear"
        ));
        (!has_file).then_some(problem)
    }

    async fn supervise(self, source: SourceName) {
        let mut advertise_rx = self.settings.advertise_rx.clone();
        loop {
            let ip = *advertise_rx.borrow_and_update();
            let stop = self.shutdown.child_token();
            let running = self.clone().run_source(source, ip, stop.clone());
            tokio::pin!(running);
            tokio::select! {
                () = &mut running => return,
                // Restart the source when this host's address changes. A restarted source first
                // sends a complete listing, which then has the new address.
                Ok(()) = advertise_rx.changed(), if source != SourceName::Kubernetes => {
                    stop.cancel();
                    running.await;
                }
            }
        }
    }

    /// Runs a source until `stop`, with the host's current address.
    async fn run_source(self, source: SourceName, advertise_ip: IpAddr, stop: CancellationToken) {
        let (settings, resolver, events_tx) = (self.settings, self.resolver, self.events_tx);
        let (hostname, sources_tx) = (settings.hostname, settings.status_tx);
        match source {
            SourceName::Docker => {
                let config = DockerConfig {
                    endpoint: settings.docker,
                    naming: settings.docker_naming,
                    rules: settings.docker_rules,
                    images: settings.docker_images,
                    hold: settings.docker_hold,
                    has_gossip_key: settings.has_gossip_key,
                    sources_tx,
                    host_tx: settings.host_tx,
                    hostname,
                    advertise_ip,
                };
                let jobs =
                    docker::jobs::watch_jobs(config.clone(), resolver.clone(), settings.jobs_tx);
                tokio::select! {
                    () = docker::run(config, resolver, events_tx, stop) => {}
                    () = jobs => {}
                }
            }
            SourceName::Kubernetes => {
                let config = settings.kubernetes;
                kubernetes::run(config, hostname, sources_tx, resolver, events_tx, stop).await;
            }
            SourceName::Static => {
                let path = settings.static_file;
                let config = StaticConfig {
                    path,
                    hostname,
                    advertise_ip,
                };
                let names = DnsNames::new(resolver, &config, settings.host_tx);
                static_file::run(
                    config,
                    names,
                    sources_tx,
                    settings.reload_rx,
                    events_tx,
                    stop,
                )
                .await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[tokio::test]
    async fn socket_that_accepts_requests_has_an_engine_before_its_first_answer() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("docker.sock");
        let (endpoint, resolver) = (DaemonEndpoint::Unix(path.clone()), Resolver::default());
        assert!(!has_docker_daemon(&endpoint, &resolver).await);
        let _listener = UnixListener::bind(path).unwrap();
        assert!(has_docker_daemon(&endpoint, &resolver).await);
    }
}
