//! Start-up of the HTTP API and the web UI, with their access rules.
//!
//! If the API port is busy, the agent runs without its API and keeps trying to bind it. If the
//! gossip port is busy, the agent exits, so that its supervisor sees the failure.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use ::api::{
    api_tokens::{self, ApiTokens, TokenSource},
    explain::DockerSettings,
    http::{
        self, AccessPolicy, AccessRules, AgentCommandChannels, Api, EventLog, HostListCache,
        JoinRequest, ProcessRole, TlsTerminator,
    },
    local_status::ComponentStatusReceivers,
    metrics::{Metrics, statsd},
};
use catalog::CatalogInstanceChange;
use cluster_state::readiness;
use config::NetworkTrust;
use history::collect::ClusterHistoryReader;
use keys::store::KeyStore;
use net::{agent_port::AgentListenerKind, api_beacon, bind_address::reachable_ip_for_bound};
use problem::ProblemReporter;
use proxy::{
    client_acl::{ClientAcl, ClientAddress},
    plane::PlaneReports,
};
use routes::RoutingView;
use sys::{files::state_file::StateDirectory, journal::Cursor};
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};
use traffic::ClusterTrafficCollector;

use super::{Agent, join_state::JoinState, writer::CatalogWriterHandle};

/// Delay before the next attempt to bind a busy port.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Everything that the API needs from other components: its data sources, and the channels on which
/// it sends commands.
pub(super) struct ApiDependencies {
    pub(super) views_rx: watch::Receiver<Arc<RoutingView>>,
    pub(super) gossip: memberlist::Handle,
    pub(super) plane: ::api::schema::DataPlaneInfo,
    pub(super) reports: PlaneReports,
    pub(super) dns: Option<Arc<dns::SharedDnsStatus>>,
    pub(super) ready_rx: watch::Receiver<Vec<&'static str>>,
    pub(super) changes: Cursor<CatalogInstanceChange>,
    pub(super) history: ClusterHistoryReader,
    pub(super) traffic: ClusterTrafficCollector,
    pub(super) inventories: cluster_state::inventories::InventoryReader,
    pub(super) problems: Arc<::api::cluster_problems::ClusterProblemCollector>,
    pub(super) keys: Option<Arc<KeyStore>>,
    pub(super) trust: NetworkTrust,
    pub(super) state_directory: StateDirectory,
    pub(super) join_tx: mpsc::Sender<JoinRequest>,
    pub(super) forget_companion_tx: Option<mpsc::Sender<drivers::companion::ForgetRequest>>,
    pub(super) locks_tx: mpsc::Sender<cluster_state::locks::HolderRequest>,
    pub(super) join_state_rx: watch::Receiver<JoinState>,
    pub(super) writer: CatalogWriterHandle,
}

impl Agent {
    /// Publishes what `/ready` is waiting for: pending start-up steps, a data plane that does not
    /// apply new routes, a stale catalog, or a cluster that rejects this host.
    pub(super) fn publish_readiness(
        &self,
        views_rx: &watch::Receiver<Arc<RoutingView>>,
        are_routes_applied_rx: watch::Receiver<bool>,
        is_current_rx: watch::Receiver<bool>,
        is_excluded_rx: watch::Receiver<bool>,
    ) -> watch::Receiver<Vec<&'static str>> {
        let (pending_tx, pending_rx) = watch::channel(views_rx.borrow().pending_steps.clone());
        let publish = readiness::publish_unmet_conditions(
            views_rx.clone(),
            are_routes_applied_rx,
            is_current_rx,
            is_excluded_rx,
            pending_tx,
        );
        self.spawn_until_shutdown(publish);
        pending_rx
    }

    fn start_metrics(
        &self,
        inputs: &ApiDependencies,
        status: &ComponentStatusReceivers,
    ) -> Arc<Metrics> {
        let metrics = Arc::new(Metrics {
            views_rx: inputs.views_rx.clone(),
            gossip: inputs.gossip.clone(),
            counters: inputs.writer.counters.clone(),
            status: status.clone(),
            ready_rx: inputs.ready_rx.clone(),
            started: SystemTime::now(),
            version: self.version,
        });
        if let Some(receiver) = &self.config.statsd_server {
            let (name, resolver) = (self.config.node_name.clone(), self.resolver.clone());
            self.spawn_until_shutdown(statsd::send_reports_forever(
                receiver.clone(),
                name,
                metrics.clone(),
                resolver,
            ));
        }
        metrics
    }

    /// Starts the API. Once its address is known, also logs how to add another host to the cluster.
    pub(super) fn start_api(&self, inputs: ApiDependencies) {
        let config = &self.config;
        let status = ComponentStatusReceivers {
            problems: problem::current_problems,
            sources_rx: self.statuses.sources_tx.subscribe(),
            checks_rx: self.statuses.checks_tx.subscribe(),
            listeners_rx: self.statuses.listeners_tx.subscribe(),
            cluster_rx: self.statuses.cluster_tx.subscribe(),
            planes: inputs.reports.clone(),
            calls: inputs.traffic.own.clone(),
            dns: inputs.dns.clone(),
        };
        let metrics = self.start_metrics(&inputs, &status);
        let api_logged = CancellationToken::new();
        let (ready_rx, views_rx) = (inputs.ready_rx.clone(), inputs.views_rx.clone());
        self.start_readiness_logger(api_logged.clone(), ready_rx, views_rx, inputs.join_state_rx);
        let gossip = inputs.gossip;
        let hosts = Arc::new(HostListCache::new(
            inputs.views_rx.clone(),
            gossip.watch_members(),
        ));
        let event_log = Arc::new(EventLog::starting_now());
        self.spawn_until_shutdown(event_log.clone().follow_journal(inputs.changes));
        let api = Api {
            views_rx: inputs.views_rx,
            local: status,
            envoy_v1: http::EnvoyV1Settings {
                bind: config.bind_ip,
                use_hostnames: config.haproxy.use_hostnames,
                api_alias: self.api_loopback_alias(),
            },
            routing_tx: inputs.writer.routing_tx,
            history: inputs.history,
            traffic: inputs.traffic,
            access: Arc::new(self.api_access_policy(inputs.trust, &gossip)),
            tls: self.start_tls_reloader(),
            metrics: Arc::new(move || metrics.render()),
            ready_rx: inputs.ready_rx,
            event_log,
            hosts,
            proxy: inputs.plane,
            daemon: self.docker_settings(),
            web_ui: Arc::new(http::WebUi::load(config.api.ui_directory.as_deref())),
            profiler: config.api.profiler.then(http::ProfilerLock::default),
            settings: config::print::settings_response_json(config).into(),
            encrypted: Arc::new(move || gossip.is_encrypting()),
            role: ProcessRole::Member(Box::new(AgentCommandChannels {
                drain_tx: inputs.writer.drain_tx,
                host_drain_tx: inputs.writer.host_drain_tx,
                hold_tx: inputs.writer.hold_tx,
                locks_tx: inputs.locks_tx,
                departures: Some(inputs.writer.departures),
                homes: Some(inputs.writer.homes),
                inventories: Some(inputs.inventories),
                problems: Some(inputs.problems),
                drains_written_rx: inputs.writer.drains_written_rx,
                keys: inputs.keys,
                state_directory: inputs.state_directory,
                join_tx: inputs.join_tx,
                forget_companion_tx: inputs.forget_companion_tx,
            })),
        };
        self.drain_on_sigusr2(api.clone());
        self.start_http_server(api, api_logged);
    }

    /// Returns the settings with which the API reaches the Docker daemon, if Docker is a discovery
    /// source.
    pub(super) fn docker_settings(&self) -> Option<DockerSettings> {
        let config = &self.config;
        let has_daemon = match &config.discovery {
            config::DiscoverySourceSelection::Automatic => true,
            config::DiscoverySourceSelection::Chosen(sources) => {
                sources.contains(&discovery::SourceName::Docker)
            }
        };
        has_daemon.then(|| DockerSettings {
            endpoint: config.docker.clone(),
            naming: config.docker_naming.clone(),
            resolver: self.resolver.clone(),
        })
    }

    /// Builds the API's access rules. The token file, if any, is reloaded when it changes.
    fn api_access_policy(&self, trust: NetworkTrust, gossip: &memberlist::Handle) -> AccessPolicy {
        let api = &self.config.api;
        let tokens_rx = match &api.tokens {
            TokenSource::None => None,
            TokenSource::Given(tokens) => Some(watch::channel(Arc::new(tokens.clone())).1),
            TokenSource::File(path) => {
                let (tokens_tx, tokens_rx) = watch::channel(Arc::new(ApiTokens::default()));
                let (path, shutdown) = (path.clone(), self.shutdown.clone());
                sys::task::spawn_tracked(
                    &self.tasks,
                    api_tokens::watch_token_file(path, tokens_tx, shutdown),
                );
                Some(tokens_rx)
            }
        };
        let (members_rx, advertise_rx) = (gossip.watch_members(), self.advertise_tx.subscribe());
        let containers = ClientAcl::new(&[]);
        let is_in_cluster = move |address| {
            let client = ClientAddress {
                address,
                ingress: None,
            };
            let (members, own) = (members_rx.borrow().clone(), *advertise_rx.borrow());
            members.iter().any(|member| member.addr.ip() == client.ip())
                || containers.admits(client, Some(own))
        };
        AccessPolicy::new(AccessRules {
            tokens_rx,
            readers: trust.readers(&self.config),
            is_in_cluster: Box::new(is_in_cluster),
            is_closed: trust.is_closed(),
            names: api.names.clone(),
        })
    }

    fn start_tls_reloader(&self) -> Option<TlsTerminator> {
        let files = self.config.api.tls.clone()?;
        let (tls, reloader) = TlsTerminator::new();
        self.spawn_until_shutdown(reloader.watch_files(files, self.reloads_tx.subscribe()));
        Some(tls)
    }

    /// Starts the task that serves the API. The task cancels `api_logged` once it has logged either
    /// the web UI's URL or the reason why the port cannot be bound yet.
    fn start_http_server(&self, api: Api, api_logged: CancellationToken) {
        self.spawn_until_shutdown(http::publish_polled_events(api.clone()));
        let (address, entrance) = (self.config.http_bind, self.api_loopback_alias().address);
        let page_url = web_ui_url(address, self.advertised_ip(), api.tls.is_some());
        let shutdown = self.shutdown.clone();
        sys::task::spawn_tracked(&self.tasks, async move {
            let bound = shutdown.run_until_cancelled(bind_api(address, &api_logged));
            let Some(listener) = bound.await else {
                return;
            };
            let mut listeners = vec![listener];
            match TcpListener::bind(entrance).await {
                Ok(listener) => listeners.push(listener),
                // The second listener, at the loopback address for proxied clients, could not be
                // bound. That is expected if the first listener is bound to all addresses. Other
                // failures need no warning either: the data planes' connections to the API are then
                // refused, and the data planes report that.
                Err(error) => debug!(%entrance, %error, "no second listener of the API"),
            }
            let beacon = api_beacon::publish_api_address(address);
            info!("the web UI and the API are at {page_url}");
            api_logged.cancel();
            let ends = shutdown.clone();
            let serve = http::serve(listeners, api, shutdown);
            // Stop publishing the API's address as soon as shutdown begins. The next agent may
            // start, and publish its own address, while this agent's last connections are still
            // finishing.
            let withdraw = async {
                ends.cancelled().await;
                drop(beacon);
            };
            tokio::join!(serve, withdraw);
        });
    }
}

/// Returns the web UI's URL. If the API is bound to all addresses, the URL uses the advertised one,
/// provided that the API listens on it.
fn web_ui_url(bound: SocketAddr, advertised: IpAddr, is_encrypted: bool) -> String {
    let ip = reachable_ip_for_bound(bound.ip(), advertised);
    let scheme = if is_encrypted { "https" } else { "http" };
    format!("{scheme}://{}/", SocketAddr::new(ip, bound.port()))
}

/// Binds the API port, and retries while another process uses it. On the first failure, reports the
/// problem and cancels `api_logged`, so that the start-up log does not wait for the API's URL.
async fn bind_api(address: SocketAddr, api_logged: &CancellationToken) -> TcpListener {
    let mut reporter = ProblemReporter::default();
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return listener,
            Err(error) if !api_logged.is_cancelled() => {
                let explain = move || AgentListenerKind::Api.bind_failure_problem(address, &error);
                reporter.replace_problems(sys::task::spawn_blocking(explain).await);
                api_logged.cancel();
            }
            Err(_) => {}
        }
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn page_url_has_the_bound_address_or_else_the_advertised_one() {
        let url = |bound: &str, is_encrypted| {
            let advertised = "10.0.0.1".parse().unwrap();
            web_ui_url(bound.parse().unwrap(), advertised, is_encrypted)
        };
        assert_eq!(url("0.0.0.0:7777", false), "http://10.0.0.1:7777/");
        assert_eq!(url("127.0.0.1:80", true), "https://127.0.0.1:80/");
        assert_eq!(url("[::1]:7777", false), "http://[::1]:7777/");
    }
}
