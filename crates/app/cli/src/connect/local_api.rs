//! The HTTP API that `sidecar connect` serves to clients on this machine. It is like an agent's
//! API, but without discovery, gossip and commands.

use std::{net::SocketAddr, path::PathBuf, sync::Arc, time::Duration};

use api::{
    http::{self, AccessPolicy, Api, EventLog, HostListCache, ProcessRole},
    local_status::ComponentStatusReceivers,
    schema::{DataPlaneInfo, StandInMountDirectory},
};
use cluster_state::{
    route_ack::{HostRouteAck, RouteAckResult},
    writer::ConfirmRoutingRequest,
};
use config::Config;
use guest::{GuestOutputChannels, GuestPublisher, GuestStatusReader};
use net::{api_alias::ApiLoopbackAlias, api_beacon};
use proxy::plane::PlaneReports;
use sys::journal::Cursor;
use tokio::{net::TcpListener, sync::mpsc};
use tokio_util::sync::CancellationToken;
use tracing::warn;
use traffic::{ClusterTrafficCollector, HostTrafficHandle};

/// The local API of `sidecar connect`, set up but not yet listening.
#[derive(Debug)]
pub(super) struct LocalApi {
    api: Api,
    routing_rx: mpsc::Receiver<ConfirmRoutingRequest>,
}

impl LocalApi {
    pub(super) fn new(
        config: &Config,
        outputs: &GuestOutputChannels,
        status_reader: GuestStatusReader,
        (planes, calls): (PlaneReports, HostTrafficHandle),
        stand_in_directory: Option<PathBuf>,
    ) -> Self {
        let views_rx = outputs.views_tx.subscribe();
        let event_log = Arc::new(EventLog::starting_now());
        sys::task::spawn(
            event_log
                .clone()
                .follow_journal(Cursor::new(&outputs.changes)),
        );
        let (routing_tx, routing_rx) = mpsc::channel(1);
        let api = Api {
            hosts: Arc::new(HostListCache::new(
                views_rx.clone(),
                outputs.members_tx.subscribe(),
            )),
            views_rx,
            local: ComponentStatusReceivers {
                problems: problem::current_problems,
                planes,
                calls: calls.clone(),
                ..ComponentStatusReceivers::with_no_running_components()
            },
            envoy_v1: http::EnvoyV1Settings {
                bind: GuestPublisher::BIND_ADDRESS,
                use_hostnames: false,
                api_alias: ApiLoopbackAlias::new(config.http_bind, 0),
            },
            routing_tx,
            history: Default::default(),
            traffic: ClusterTrafficCollector {
                own: calls,
                gossip: None,
            },
            access: Arc::new(AccessPolicy::new(http::AccessRules {
                is_closed: true,
                ..http::AccessRules::open(config.api.names.clone())
            })),
            tls: None,
            metrics: Arc::new(String::new),
            ready_rx: outputs.pending_tx.subscribe(),
            event_log,
            proxy: DataPlaneInfo {
                plane: drivers::kinds::DataPlaneKind::Builtin.name().into(),
                bind_ip: Some(GuestPublisher::BIND_ADDRESS),
                stand_ins: stand_in_directory.map(|directory| StandInMountDirectory {
                    path: directory.display().to_string(),
                    container: sys::process::container::own_container_id(),
                    locks: false,
                }),
            },
            daemon: None,
            web_ui: Arc::new(http::WebUi::load(None)),
            profiler: None,
            settings: config::print::settings_response_json(config).into(),
            encrypted: Arc::new(|| true),
            role: ProcessRole::Guest(status_reader),
        };
        Self { api, routing_rx }
    }

    /// Returns the guest's name, which is known once a member has responded.
    pub(super) fn guest_name(&self) -> String {
        self.api.views_rx.borrow().catalog.hostname.to_string()
    }

    /// Serves the API at the address `wanted`. Falls back to any free port, because an agent or
    /// another guest on this machine may already use that address.
    pub(super) async fn start(self, wanted: SocketAddr) {
        let bound = match TcpListener::bind(wanted).await {
            Ok(listener) => Ok(listener),
            Err(_) => TcpListener::bind((GuestPublisher::BIND_ADDRESS, 0)).await,
        };
        let (listener, address) = match bound
            .and_then(|listener| Ok((listener.local_addr()?, listener)))
        {
            Ok((address, listener)) => (listener, address),
            Err(error) => {
                return warn!(%error, "cannot open the local API, so other sidecar commands cannot query this \
                 `sidecar connect`");
            }
        };
        if address != wanted {
            tracing::info!(
                "{wanted} is taken: other commands reach this guest with --addr {address}"
            );
        }
        sys::task::spawn(auto_confirm_routing(self.guest_name(), self.routing_rx));
        sys::task::spawn(http::publish_polled_events(self.api.clone()));
        sys::task::spawn(async move {
            let _beacon = api_beacon::publish_api_address(address);
            http::serve(vec![listener], self.api, CancellationToken::new()).await;
        });
    }
}

/// Confirms each routing request at once. The API sends such a request for `sidecar wait`, to ask
/// whether all hosts route to certain instances.
///
/// No check is needed here. A request arrives only after this process's own routes meet the wait
/// condition, and `sidecar connect` does not ask other hosts.
async fn auto_confirm_routing(host: String, mut routing_rx: mpsc::Receiver<ConfirmRoutingRequest>) {
    while let Some(request) = routing_rx.recv().await {
        let own = HostRouteAck {
            host: host.clone(),
            after: Duration::ZERO,
        };
        // Ignore a failure to reply: the client may have disconnected.
        let _ = request.applied_tx.send(RouteAckResult {
            confirmed: vec![own],
            ..RouteAckResult::default()
        });
    }
}
