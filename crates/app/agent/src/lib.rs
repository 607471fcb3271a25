//! The agent, assembled in the order of the data flow. Start reading here.
//!
//! Discovery finds this host's instances and passes them to the health checker. The checked
//! instances go to the catalog's writer, which exchanges records with other hosts by gossip. After
//! each change the writer publishes a [`RoutingView`]: the catalog with its routes. The data
//! planes, DNS, API and webhooks read that view.

mod address;
mod api;
mod api_entrance;
mod clone_check;
mod cluster_problems;
mod data_plane;
mod dns;
mod gossip;
mod guests;
mod history;
mod host_keys;
mod host_name;
#[cfg(target_os = "linux")]
mod instance_lock;
mod inventories;
mod join_command;
mod join_state;
mod locks;
mod port_confirmations;
mod route_acks;
mod services;
mod stand_ins;
mod startup_log;
mod stored_state;
#[cfg(target_os = "linux")]
mod systemd;
mod traffic;
mod tunnels;
mod withdrawal;
mod writer;

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Duration,
};

use ::api::{http::RETAINED_CHANGES_MAX, webhooks::ListenerStatus};
use catalog::LocalHost;
use cluster_state::{status::ClusterStatus, writer::WriterCommand};
use config::{AgentFlags, Config, ConfigPurpose, advertise::AddressSelector};
use discovery::{DiscoveryStatus, docker::jobs::LocalComposeJobs};
use futures_util::future::LocalBoxFuture;
use health::CheckStatuses;
use net::{
    advertise::{AdvertisedAddress, AdvertisedAddressSource},
    resolver::Resolver,
};
use problem::{Problem, ProblemReporter};
use routes::RoutingView;
use sys::{
    journal::{Cursor, Journal, SharedJournal},
    process::{
        descriptor_limit_warning, raise_descriptor_limit,
        signals::{Signals, StopMode},
    },
    version::Version,
};
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::{info, warn};

use self::{api::ApiDependencies, join_command::JoinRequestHandler};

/// Timeout for announcing to peers that this host leaves.
const CLUSTER_LEAVE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for all tasks to stop at shutdown; longer than the drain deadline of the proxy.
const TASK_STOP_TIMEOUT: Duration = Duration::from_secs(7);

/// The state that all of the agent's components share, including the tokens and task trackers that
/// stop them.
struct Agent {
    config: Config,
    version: Version<'static>,
    /// Advertised address, at which peers reach this host.
    advertise_tx: watch::Sender<IpAddr>,
    /// This host's addresses, ports, keys and containers, on which its routes depend.
    host_tx: watch::Sender<LocalHost>,
    /// The job containers of this host's Compose projects.
    jobs_tx: watch::Sender<LocalComposeJobs>,
    /// The address that the agent advertised when it started, or the unspecified address if it had
    /// none. A loopback address means that all hosts of the cluster run on this machine.
    initial_advertised_ip: IpAddr,
    resolver: Resolver,
    statuses: ComponentStatuses,
    /// Incremented by each reload request (SIGHUP).
    reloads_tx: watch::Sender<u64>,
    tasks: TaskTracker,
    /// Tasks that end when gossip stops, after all other tasks.
    gossip_tasks: TaskTracker,
    shutdown: CancellationToken,
    /// Cancelled once the proxy serves its first routes, or has logged why it cannot.
    proxy_ready: CancellationToken,
    /// Cancelled when this host is about to shut down.
    withdrawal: CancellationToken,
    /// Cancelled before `shutdown` when this host leaves the cluster.
    leaving: CancellationToken,
    /// Cancelled if this machine, after it has joined the cluster, turns out to be a clone of
    /// another host that is still running.
    clone_detected: CancellationToken,
}

/// Status of each component, for `/api/v2/local` and the metrics.
#[derive(Debug, Default)]
struct ComponentStatuses {
    sources_tx: watch::Sender<DiscoveryStatus>,
    checks_tx: watch::Sender<CheckStatuses>,
    listeners_tx: watch::Sender<BTreeMap<String, ListenerStatus>>,
    cluster_tx: watch::Sender<ClusterStatus>,
}

/// Handles to a started agent's gossip node and catalog writer, needed to stop it.
struct RunningAgent {
    gossip: memberlist::Handle,
    commands_tx: mpsc::Sender<WriterCommand>,
}

/// Runs the agent until one of `signals` stops it. If the host's name or join line changes, the
/// agent resolves its configuration from `flags` again and restarts.
///
/// # Errors
/// If gossip cannot start: its port is in use, or its keys or metadata are invalid.
pub fn run<'a>(
    config: Config,
    version: Version<'static>,
    flags: &'a AgentFlags,
    mut signals: Signals,
) -> LocalBoxFuture<'a, anyhow::Result<()>> {
    // Boxed, so that the calling crate does not compile the start-up future a second time.
    Box::pin(async move {
        let mut next = Some(config);
        while let Some(config) = next {
            next = run_until_reconfigured(config, version, flags, &mut signals).await?;
        }
        Ok(())
    })
}

/// Runs the agent until it is stopped, or until the host's name or its join line changes. After
/// such a change, returns the configuration with which to start again.
async fn run_until_reconfigured(
    config: Config,
    version: Version<'static>,
    flags: &AgentFlags,
    signals: &mut Signals,
) -> anyhow::Result<Option<Config>> {
    startup_log::log_settings(&config, version);
    // Lock the gossip port before the directories, so that on exit the port is unlocked after them.
    // A new agent that gets the port's lock then never finds the directories still locked by the
    // previous agent.
    #[cfg(target_os = "linux")]
    let _instance_lock = instance_lock::lock_gossip_port(config.gossip_bind)?;
    let (config, _directory_locks) = stored_state::lock_user_directories(config, flags)?;
    let directories = config.user_directories.clone();
    let resolve = || {
        flags
            .resolve_with_directories(ConfigPurpose::Agent, &directories)
            .ok()
    };
    let renamed = host_name::wait_for_hostname_change(config.node_name.clone(), resolve);
    raise_descriptor_limit();
    let mut reporter = ProblemReporter::default();
    let warnings = config.warnings.iter();
    let warnings = warnings.map(|warning| Problem::warning("config", warning));
    reporter.replace_problems(warnings.chain(descriptor_limit_warning()));
    let resolver = Resolver::default();
    let mut selector = AddressSelector::new(&config, resolver.clone());
    let advertised = selector.select_address(None).await;
    let agent = Agent {
        advertise_tx: watch::channel(advertised.ip).0,
        host_tx: watch::Sender::new(address::initial_local_host(&config, advertised.ip)),
        jobs_tx: watch::Sender::default(),
        initial_advertised_ip: match advertised.rule {
            AdvertisedAddressSource::LoopbackFallback => Ipv4Addr::UNSPECIFIED.into(),
            _ => advertised.ip,
        },
        config,
        version,
        resolver,
        statuses: ComponentStatuses::default(),
        reloads_tx: signals.reloads_tx.clone(),
        tasks: TaskTracker::new(),
        gossip_tasks: TaskTracker::new(),
        shutdown: CancellationToken::new(),
        proxy_ready: CancellationToken::new(),
        withdrawal: signals.withdrawal.clone(),
        leaving: CancellationToken::new(),
        clone_detected: CancellationToken::new(),
    };
    let (running, mut join_commands) = tokio::select! {
        started = agent.start(advertised, selector) => started?,
        _ = signals.wait_for_stop() => {
            agent.stop_tasks().await;
            info!("stopped while starting");
            return Ok(None);
        }
    };
    let stop = tokio::select! {
        stop = signals.wait_for_stop() => stop,
        config = renamed => {
            // Leave the cluster under the old host name. The data plane keeps running, as in a
            // restart.
            agent.stop(StopMode::Leave, running).await;
            return Ok(Some(config));
        }
        () = agent.clone_detected.cancelled() => {
            let config = agent.config.clone();
            agent.stop(StopMode::Leave, running).await;
            return Ok(Some(config));
        }
        new_line = join_commands.wait_for_new_join_line(&agent, flags) => {
            agent.stop(new_line.stop, running).await;
            join_commands.forget_members_if_leaving(&new_line).await;
            return Ok(Some(new_line.config));
        }
    };
    let stop = match stop {
        StopMode::Leave if agent.config.leave_on_stop => StopMode::Leave,
        _ => StopMode::Restart,
    };
    #[cfg(target_os = "linux")]
    systemd::notify_stopping();
    match stop {
        StopMode::Leave => {
            info!("leaving the cluster; a second signal ends the process at once");
            agent.leaving.cancel();
        }
        StopMode::Restart => info!(
            "stopping for a restart, without leaving the cluster: other hosts keep this host's \
             services until the suspicion timeout; a second signal ends the process at once"
        ),
    }
    tokio::select! {
        () = agent.stop(stop, running) => Ok(None),
        _ = signals.wait_for_stop() => {
            warn!("stopped at once by a second signal");
            logging::flush();
            std::process::exit(1)
        }
    }
}

impl Agent {
    /// Starts all components in the order of the data flow. Each takes the outputs of earlier ones
    /// and returns its own.
    async fn start(
        &self,
        advertised: AdvertisedAddress,
        selector: AddressSelector,
    ) -> anyhow::Result<(RunningAgent, JoinRequestHandler)> {
        let config = &self.config;
        let first_view = RoutingView::empty(&config.node_name, &config.cluster_name);
        let (views_tx, views_rx) = watch::channel(Arc::new(first_view));
        let stored = self.load_state().await;
        let (gossip, guests_rx) = self
            .start_gossip(&advertised, selector, &stored, &views_rx)
            .await?;
        let (keys, responder) = (gossip.keys.clone(), gossip.responder.clone());
        let is_clone = gossip.clone_query.is_clone;
        let sources = self.initial_sources().await;
        let source_events_rx = self.start_discovery(&sources, &stored);
        let (local_rx, listeners_rx) = self.start_health_checks(source_events_rx, &views_rx);
        let handle = gossip.handle.clone();
        let changes = SharedJournal::new(Journal::new(RETAINED_CHANGES_MAX));
        let members = SharedJournal::new(Journal::new(RETAINED_CHANGES_MAX));
        let directory = stored.directory.clone();
        let history = self
            .start_history(directory, &gossip, &changes, &members, &views_rx)
            .await;
        let locks_tx = self
            .start_cluster_lock_tasks(stored.directory.clone(), &gossip, &views_rx)
            .await;
        let inventories = self.start_inventory_responder(&gossip, &views_rx);
        let problems = self
            .start_problem_collector(stored.directory.clone(), &gossip, &views_rx)
            .await;
        self.start_webhooks(changes.clone(), &views_rx, listeners_rx);
        // Subscribe to the journal of changes before the catalog writer starts, so that no change
        // is missed.
        let cursor = Cursor::new(&changes);
        let outputs = (views_tx, changes, members);
        let writer = self.start_catalog_writer(gossip, sources, local_rx, &stored, outputs);
        let (planes, plane) = self.start_data_planes(
            &self.start_api_route_rewriter(&views_rx),
            stored.directory.path(),
            stored.trust,
        );
        let forget_companion_tx = self.start_companion_plane(&planes, &stored.directory).await;
        let are_routes_applied_rx = self.start_route_acks(&planes, writer.routed_tx.clone());
        self.start_port_confirmations(&planes, &handle, &responder);
        let traffic = self.start_traffic_stats(&planes, &handle, &responder);
        let dns = self.start_dns(plane.bind_ip, &views_rx);
        let commands_tx = writer.commands_tx.clone();
        // A machine that was cloned from another host stays out of gossip, so report its catalog as
        // permanently out of date. As a result, the agent never becomes ready and serves no guests.
        let is_current_rx = if is_clone {
            watch::channel(false).1
        } else {
            self.start_reachability_probes(&handle, &views_rx, &commands_tx, keys.clone())
        };
        let catalog = (views_rx.clone(), is_current_rx.clone());
        self.start_guest_server(keys.clone(), &handle, guests_rx, catalog, &traffic.own);
        let (join_state_rx, is_excluded_rx) = self.publish_join_state(&handle, keys.clone());
        let ready_rx = self.publish_readiness(
            &views_rx,
            are_routes_applied_rx,
            is_current_rx,
            is_excluded_rx,
        );
        #[cfg(target_os = "linux")]
        self.spawn_until_shutdown(systemd::run_systemd_notifier(
            self.proxy_ready.clone(),
            ready_rx.clone(),
            join_state_rx.clone(),
            commands_tx.clone(),
        ));
        let (join_commands, join_tx) =
            JoinRequestHandler::new(&handle, keys.clone(), &stored.directory);
        self.start_api(ApiDependencies {
            views_rx,
            gossip: handle.clone(),
            plane,
            reports: planes.reports,
            dns,
            ready_rx,
            changes: cursor,
            history,
            traffic,
            inventories,
            problems,
            keys: keys.clone(),
            trust: stored.trust,
            state_directory: stored.directory.clone(),
            join_tx,
            forget_companion_tx,
            locks_tx,
            join_state_rx,
            writer,
        });
        if is_clone {
            // A machine that was cloned from another host does not join the cluster. Send `Joined`
            // anyway, so that the catalog writer does not wait for a join. Sending cannot fail: the
            // writer runs until `commands_tx` is dropped.
            let _ = commands_tx.send(WriterCommand::Joined).await;
        } else {
            self.start_joining_cluster(handle.clone(), commands_tx.clone(), keys, stored.members);
        }
        let running = RunningAgent {
            gossip: handle,
            commands_tx,
        };
        Ok((running, join_commands))
    }

    /// Spawns a task that is cancelled when the agent shuts down.
    fn spawn_until_shutdown<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) {
        let shutdown = self.shutdown.clone();
        sys::task::spawn_tracked(&self.tasks, async move {
            shutdown.run_until_cancelled(task).await;
        });
    }

    /// Wraps an async query handler in a blocking one, as the query responder requires.
    fn blocking_handler<Q, A, F: AsyncFn(Q) -> Option<A>>(
        &self,
        handler: F,
    ) -> impl Fn(Q) -> Option<A> + use<Q, A, F> {
        let (runtime, shutdown) = (tokio::runtime::Handle::current(), self.shutdown.clone());
        // Cancel the handler at shutdown, because its timers must not outlive the Tokio runtime.
        move |query| runtime.block_on(shutdown.run_until_cancelled(handler(query)))?
    }

    /// Reports a problem that stays active until the agent stops.
    fn report_permanent_problem(&self, problem: Problem) {
        self.spawn_until_shutdown(async move {
            let mut reporter = ProblemReporter::default();
            reporter.replace_problems([problem]);
            std::future::pending::<()>().await;
        });
    }

    /// Returns the address that this host advertises now.
    fn advertised_ip(&self) -> IpAddr {
        *self.advertise_tx.borrow()
    }

    /// Stops all components. With [`StopMode::Leave`], it first announces that this host leaves,
    /// while all components still work. In the other modes gossip is stopped last, so that peers do
    /// not suspect this host while its other tasks are still stopping.
    async fn stop(self, how: StopMode, running: RunningAgent) {
        let RunningAgent {
            gossip,
            commands_tx,
        } = running;
        if how == StopMode::Leave {
            let (done_tx, done_rx) = oneshot::channel();
            if commands_tx
                .send(WriterCommand::DeregisterAll(done_tx))
                .await
                .is_ok()
                && tokio::time::timeout(CLUSTER_LEAVE_TIMEOUT, done_rx)
                    .await
                    .is_err()
            {
                warn!("could not deregister this host's services in time");
            }
            gossip.leave(CLUSTER_LEAVE_TIMEOUT).await;
        }
        self.stop_tasks().await;
        gossip.shutdown().await;
        self.gossip_tasks.close();
        self.gossip_tasks.wait().await;
        info!("stopped");
    }

    async fn stop_tasks(&self) {
        self.shutdown.cancel();
        self.tasks.close();
        if tokio::time::timeout(TASK_STOP_TIMEOUT, self.tasks.wait())
            .await
            .is_err()
        {
            warn!("some connections were still open at the end of the drain time");
        }
    }
}
