//! `sidecar haproxy-api`: a companion process that drives HAProxy with an agent's state, received
//! over HTTP. That lets either be replaced alone, or HAProxy on a laptop follow a remote agent.
//!
//! The agent either posts its state to `POST /update` as a webhook (module [`api`]), or this
//! process watches the agent and fetches the state (module [`source`]). [`mirror`] keeps the newest
//! state, and [`drivers::haproxy`] applies it, as in the agent. An agent on the same host learns
//! through [`drivers::companion`] what HAProxy serves.
//!
//! The last applied state stays in force until a new valid one arrives. An agent that is
//! unreachable, not ready or sends invalid data therefore takes nothing out of service. When this
//! process exits, HAProxy keeps running unchanged.

mod api;
mod mirror;
pub mod settings;
mod source;
mod unpublished;

use std::{
    net::Ipv4Addr,
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::Context as _;
use catalog::LocalHost;
use drivers::{
    companion::{self, CompanionSetup},
    haproxy::HaproxyPlane,
};
use net::{
    bind_address,
    connector::Dialer,
    http_client::{HttpClient, without_credentials},
    http_server,
    resolver::Resolver,
};
use problem::ProblemReporter;
use proxy::plane::DataPlaneRunner;
use routes::{RouteDeriver, RoutingView};
use sys::process::{raise_descriptor_limit, signals::Signals};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tracing::info;

use self::{
    api::HandlerState,
    mirror::{CatalogMirror, CatalogUpdateOutcome},
    settings::Settings,
    source::{AgentClient, CatalogFetchClient},
    unpublished::UnroutableServicePort,
};

/// Timeout for open requests during shutdown.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);
/// Minimum interval between two fetches of the state, if the agent posts its changes to this
/// process. Fetches are then only needed to recover from a missed post.
const STATE_REFETCH_INTERVAL_MIN: Duration = Duration::from_secs(5);

/// Runs `sidecar haproxy-api` until a signal stops it.
///
/// # Errors
/// If the HTTP server's port is in use.
pub async fn run(settings: Settings, mut signals: Signals) -> anyhow::Result<()> {
    for warning in &settings.warnings {
        tracing::warn!("{warning}");
    }
    raise_descriptor_limit();
    let listener = TcpListener::bind(settings.http_bind)
        .await
        .with_context(|| format!("cannot listen on {}", settings.http_bind))?;
    info!(address = %settings.http_bind, "listening");
    let shutdown = CancellationToken::new();
    let tasks = TaskTracker::new();
    // Tasks that need no graceful shutdown, and are aborted on return.
    let mut sources = tokio::task::JoinSet::new();

    let (changes_tx, changes_rx) = mpsc::channel(1);
    let (refetch_tx, refetch_rx) = mpsc::channel(1);
    let (views_tx, views_rx) = watch::channel(Arc::new(RoutingView::empty("", "")));
    let (is_restricted_tx, is_restricted_rx) = watch::channel(false);
    let planes = DataPlaneRunner::new(views_rx, shutdown.clone());
    let api = HandlerState {
        mirror: Arc::new(Mutex::new(CatalogMirror::new(settings.subscribe.clone()))),
        reports: planes.reports.clone(),
        changes_tx,
        refetch_tx: refetch_tx.clone(),
        is_following: settings.follow.is_some(),
        is_refused: Arc::default(),
        is_restricted_rx: is_restricted_rx.clone(),
        readers: Arc::new(api::closed_agent_readers()),
    };
    let client = AgentClient {
        http: HttpClient::new(Dialer::new(Resolver::default())),
        authorization: settings.authorization,
        is_refused: api.is_refused.clone(),
    };
    let fetched_from = match &settings.follow {
        Some(authority) => Some(format!("http://{authority}/api/state.json")),
        None => settings.state_url.clone(),
    };
    if let Some(url) = fetched_from {
        info!(
            url = without_credentials(&url),
            "fetching states from this URL"
        );
        let source = CatalogFetchClient::new(client.clone(), &url);
        // With `follow`, this process watches the agent, and fetches the state at once after each
        // event. Otherwise the agent posts its state, and fetches are needed only at the start and
        // after a possibly missed change.
        let every = match settings.follow {
            Some(_) => Duration::ZERO,
            None => STATE_REFETCH_INTERVAL_MIN,
        };
        let is_restricted_tx = settings.restricts_reads.then_some(is_restricted_tx);
        sys::task::spawn_in_join_set(
            &mut sources,
            refetch_state_on_request(source, api.clone(), refetch_rx, every, is_restricted_tx),
        );
        let _ = refetch_tx.try_send(());
    }
    if let Some(authority) = settings.follow.clone() {
        let silence = source::WATCH_IDLE_TIMEOUT;
        sys::task::spawn_in_join_set(
            &mut sources,
            source::watch_agent_for_changes(client, authority, silence, refetch_tx),
        );
    }
    sys::task::spawn_in_join_set(
        &mut sources,
        publish_to_haproxy_driver(api.clone(), changes_rx, views_tx),
    );

    let (bind, problem) = bind_address::assign_or_fall_back(settings.bind_ip, "HAProxy");
    sys::task::spawn_in_join_set(&mut sources, bind_address::keep_assigned(bind, problem));
    let reserved = vec![settings.http_bind.port()];
    let haproxy = HaproxyPlane::new(settings.haproxy, bind, reserved, &planes)
        .restricting_statistics(is_restricted_rx);
    sys::task::spawn_tracked(&tasks, planes.start_control_loop(haproxy));
    let setup = CompanionSetup {
        address: listener.local_addr()?,
        bind_ip: bind,
        services: settings.subscribe.into_iter().collect(),
    };
    sys::task::spawn_in_join_set(
        &mut sources,
        companion::report_to_agent(planes, setup, settings.follow.is_some()),
    );

    let server = http_server::serve(
        listener,
        api.router(),
        http_server::http1_and_http2_config(),
        shutdown.clone(),
    );
    sys::task::spawn_tracked(&tasks, server);
    signals.wait_for_stop().await;
    info!("stopping; HAProxy keeps running");
    shutdown.cancel();
    tasks.close();
    let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, tasks.wait()).await;
    Ok(())
}

/// Fetches the state whenever `refetch_rx` signals that the mirror may be outdated. Tells
/// `is_restricted_tx` whether the agent is closed.
async fn refetch_state_on_request(
    mut source: CatalogFetchClient,
    api: HandlerState,
    mut refetch_rx: mpsc::Receiver<()>,
    every: Duration,
    is_restricted_tx: Option<watch::Sender<bool>>,
) {
    while refetch_rx.recv().await.is_some() {
        loop {
            let before = api.lock_catalog_mirror().accepted_count;
            let document = source
                .fetch_state_with_retry(|| api.lock_catalog_mirror().alive_instance_count())
                .await;
            if let Some(is_restricted_tx) = &is_restricted_tx {
                is_restricted_tx.send_replace(source.is_agent_closed);
            }
            let mut mirror = api.lock_catalog_mirror();
            if mirror.apply_fetched_catalog(document, before) == CatalogUpdateOutcome::Accepted {
                break;
            }
        }
        // If the channel is full, a notification is already pending.
        let _ = api.changes_tx.try_send(());
        tokio::time::sleep(every).await;
    }
}

/// Publishes each new state to the HAProxy driver, together with the routes derived from it.
/// HAProxy is left unchanged until the first state arrives.
async fn publish_to_haproxy_driver(
    api: HandlerState,
    mut changes_rx: mpsc::Receiver<()>,
    views_tx: watch::Sender<Arc<RoutingView>>,
) {
    let mut deriver = RouteDeriver::with_advertised_ip(Ipv4Addr::UNSPECIFIED.into());
    let mut unpublished = ProblemReporter::default();
    while changes_rx.recv().await.is_some() {
        unpublished.replace_problems(
            api.lock_catalog_mirror()
                .unroutable_service_ports()
                .map(UnroutableServicePort::to_problem),
        );
        if let Some(snapshot) = api.lock_catalog_mirror().snapshot() {
            views_tx.send_replace(Arc::new(RoutingView {
                routes: deriver.derive(&snapshot, &LocalHost::default()),
                is_routing: true,
                pending_steps: Vec::new(),
                ..RoutingView::from_snapshot(snapshot)
            }));
        }
    }
}
