//! The xDS gRPC service. It runs one task per stream, and leaves all decisions to
//! [`XdsClientSession`].

use std::{net::SocketAddr, sync::Arc, time::Duration};

use envoy_types::pb::{
    envoy::{
        config::core::v3::{ControlPlane, Node},
        service::discovery::v3::{
            DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
            Resource as DeltaResource,
            aggregated_discovery_service_server::{
                AggregatedDiscoveryService, AggregatedDiscoveryServiceServer,
            },
        },
    },
    google::{protobuf::Any, rpc},
};
use net::{agent_port::AgentListenerKind, http_server};
use problem::Problem;
use tokio::{
    net::TcpListener,
    sync::{mpsc, watch},
    time::Instant,
};
use tokio_util::{sync::CancellationToken, task::AbortOnDropHandle};
use tonic::{
    Request as TonicRequest, Response as TonicResponse, Status, Streaming,
    codegen::tokio_stream::wrappers::ReceiverStream, service::Routes,
};
use tracing::debug;

use super::{
    messages::build,
    resources::{Resource, ResourceType, Resources},
    status::SharedXdsStatus,
    subscription::{Protocol, Request, Response, XdsClientSession, truncate_nack_message},
};

/// Maximum number of concurrent streams. Each Envoy has one.
pub const XDS_STREAMS_MAX: usize = 256;
/// Maximum number of HTTP/2 streams per connection. Envoy uses one stream, and opens another only
/// to replace it.
const STREAMS_PER_CONNECTION_MAX: u32 = 16;
/// Maximum size of an xDS request, in bytes. It is enough for the resource names and versions of
/// 100,000 services.
const REQUEST_BYTES_MAX: usize = 32 << 20;
/// Capacity of the response queue. At most one response per resource type is outstanding, so it
/// never fills up.
const RESPONSE_QUEUE_CAPACITY: usize = 8;
/// Idle time after which the server sends an HTTP/2 ping to detect a vanished Envoy.
/// `KEEPALIVE_PING_TIMEOUT` is how long it waits for the answer.
const KEEPALIVE_PING_INTERVAL: Duration = Duration::from_secs(30);
const KEEPALIVE_PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Channel on which all xDS streams receive the current resources. It holds `None` until the first
/// resources are published.
pub(super) type ResourcesReceiver = watch::Receiver<Option<Arc<Resources>>>;

/// The xDS server. Its port and its streams close when it is dropped.
#[derive(Debug)]
pub(super) struct XdsServer {
    pub(super) address: SocketAddr,
    pub(super) status: Arc<SharedXdsStatus>,
    /// Why the xDS port could not be opened; `None` if there was no failure.
    pub(super) problem: Option<Problem>,
    node: String,
    resources_tx: watch::Sender<Option<Arc<Resources>>>,
    task: Option<AbortOnDropHandle<()>>,
}

impl XdsServer {
    pub(super) fn new(address: SocketAddr, node: String) -> Self {
        Self {
            address,
            status: Arc::default(),
            node,
            resources_tx: watch::Sender::new(None),
            task: None,
            problem: None,
        }
    }

    /// Binds the xDS port and starts serving, unless the server is already running.
    pub(super) async fn listen(&mut self) {
        if self.task.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let listener = match TcpListener::bind(self.address).await {
            Ok(listener) => listener,
            Err(error) => {
                let explain = || AgentListenerKind::Xds.bind_failure_problem(self.address, &error);
                self.problem.get_or_insert_with(explain);
                return self.status.set_listen_result(Err(error.to_string()));
            }
        };
        self.problem = None;
        self.status.set_listen_result(Ok(self.address));
        let service = AggregatedDiscoveryServiceServer::new(XdsService {
            node: self.node.clone(),
            resources_rx: self.resources_tx.subscribe(),
            status: self.status.clone(),
        });
        let routes = Routes::new(service.max_decoding_message_size(REQUEST_BYTES_MAX));
        let mut protocols = http_server::http1_and_http2_config().http2_only();
        protocols
            .http2()
            .max_concurrent_streams(STREAMS_PER_CONNECTION_MAX)
            .keep_alive_interval(KEEPALIVE_PING_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_PING_TIMEOUT);
        let server = http_server::serve(
            listener,
            routes.into_axum_router(),
            protocols,
            CancellationToken::new(),
        );
        self.task = Some(AbortOnDropHandle::new(sys::task::spawn(server)));
    }

    /// Publishes `resources` to all xDS streams. `routes_version` is the version of the routes from
    /// which they were built.
    pub(super) fn publish(&self, routes_version: u64, resources: &Resources) {
        if self.status.set_versions(routes_version, resources) {
            debug!(number = resources.version, "resources for Envoy");
            let resources = Arc::new(resources.clone());
            self.resources_tx.send_replace(Some(resources));
        }
    }
}

#[derive(Debug)]
struct XdsService {
    node: String,
    resources_rx: ResourcesReceiver,
    status: Arc<SharedXdsStatus>,
}

type ResponseStream<T> = ReceiverStream<Result<T, Status>>;

#[tonic::async_trait]
impl AggregatedDiscoveryService for XdsService {
    type StreamAggregatedResourcesStream = ResponseStream<DiscoveryResponse>;

    async fn stream_aggregated_resources(
        &self,
        call: TonicRequest<Streaming<DiscoveryRequest>>,
    ) -> Result<TonicResponse<Self::StreamAggregatedResourcesStream>, Status> {
        self.open_stream(call.into_inner())
    }

    type DeltaAggregatedResourcesStream = ResponseStream<DeltaDiscoveryResponse>;

    async fn delta_aggregated_resources(
        &self,
        call: TonicRequest<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<TonicResponse<Self::DeltaAggregatedResourcesStream>, Status> {
        self.open_stream(call.into_inner())
    }
}

impl XdsService {
    fn open_stream<Q: XdsRequest>(
        &self,
        requests: Streaming<Q>,
    ) -> Result<TonicResponse<ResponseStream<Q::Response>>, Status> {
        let Some(number) = self.status.add_stream(Q::PROTOCOL, XDS_STREAMS_MAX) else {
            return Err(Status::resource_exhausted(format!(
                "{XDS_STREAMS_MAX} streams are open already"
            )));
        };
        let (responses_tx, responses_rx) = mpsc::channel(RESPONSE_QUEUE_CAPACITY);
        let stream = XdsStream {
            number,
            node: self.node.clone(),
            status: self.status.clone(),
            session: XdsClientSession::new(Q::PROTOCOL),
            resources_rx: self.resources_rx.clone(),
        };
        sys::task::spawn(stream.run(requests, responses_tx));
        Ok(TonicResponse::new(ReceiverStream::new(responses_rx)))
    }
}

/// An open xDS stream to one Envoy.
struct XdsStream {
    number: u64,
    /// Name of this agent's host.
    node: String,
    status: Arc<SharedXdsStatus>,
    session: XdsClientSession,
    resources_rx: ResourcesReceiver,
}

impl Drop for XdsStream {
    fn drop(&mut self) {
        self.status.remove_stream(self.number);
    }
}

impl XdsStream {
    async fn run<Q: XdsRequest>(
        mut self,
        mut requests: Streaming<Q>,
        responses_tx: mpsc::Sender<Result<Q::Response, Status>>,
    ) {
        self.resources_rx.mark_changed();
        loop {
            while let Some(response) = self.session.poll_response(Instant::now().into_std()) {
                self.status
                    .increment_counter(response.kind, |status| &mut status.responses);
                let response = Q::encode_response(response, &self.node);
                if responses_tx.try_send(Ok(response)).is_err() {
                    return;
                }
            }
            self.status.update_stream_status(self.number, &self.session);
            let deadline = self.session.next_delayed_send_time().map(Instant::from_std);
            tokio::select! {
                () = responses_tx.closed() => return,
                changed = self.resources_rx.changed() => {
                    if changed.is_err() {
                        return;
                    }
                    let newest = self.resources_rx.borrow_and_update().clone();
                    if let Some(newest) = newest {
                        self.session.set_resources(&newest);
                    }
                }
                request = requests.message() => match request {
                    Ok(Some(request)) => self.handle_request(request),
                    Ok(None) => return,
                    Err(error) => {
                        debug!(%error, "an Envoy's stream has ended");
                        return;
                    }
                },
                () = sys::task::sleep_until_or_forever(deadline) => {}
            }
        }
    }

    fn handle_request<Q: XdsRequest>(&mut self, request: Q) {
        let (node, type_url, request) = request.into_parts();
        if let Some(node) = node {
            debug!(node = node.id, "an Envoy has identified itself");
            self.status
                .set_node_id(self.number, truncate_nack_message(&node.id));
        }
        let Some(kind) = ResourceType::from_type_url(&type_url) else {
            debug!(
                kind = type_url,
                "an Envoy requests an unknown resource type"
            );
            return;
        };
        let now = Instant::now().into_std();
        match self.session.process_request(kind, request, now) {
            Some(true) => self
                .status
                .increment_counter(kind, |status| &mut status.acks),
            Some(false) => self
                .status
                .increment_counter(kind, |status| &mut status.nacks),
            None => {}
        }
    }
}

/// Common interface of the requests of both protocol variants.
trait XdsRequest: Send + 'static {
    const PROTOCOL: Protocol;
    type Response: Send + 'static;

    /// Splits the request into the client's node identity, if sent, the type URL, and the
    /// protocol-independent request.
    fn into_parts(self) -> (Option<Node>, String, Request);
    fn encode_response(response: Response, node: &str) -> Self::Response;
}

fn control_plane_identity(node: &str) -> Option<ControlPlane> {
    Some(build(|identity: &mut ControlPlane| {
        identity.identifier = node.to_owned();
    }))
}

fn resource_to_any(kind: ResourceType, resource: &Resource) -> Any {
    build(|any: &mut Any| {
        any.type_url = kind.type_url();
        any.value = resource.encoded.clone();
    })
}

fn error_message(error: Option<rpc::Status>) -> Option<String> {
    error.map(|error| error.message)
}

impl XdsRequest for DiscoveryRequest {
    const PROTOCOL: Protocol = Protocol::Sotw;
    type Response = DiscoveryResponse;

    fn into_parts(self) -> (Option<Node>, String, Request) {
        let request = Request {
            nonce: self.response_nonce,
            error: error_message(self.error_detail),
            names: self.resource_names,
            version: self.version_info,
            ..Request::default()
        };
        (self.node, self.type_url, request)
    }

    fn encode_response(response: Response, node: &str) -> DiscoveryResponse {
        let resources = response.resources.iter();
        build(|encoded: &mut DiscoveryResponse| {
            encoded.version_info = response.version;
            encoded.resources = resources
                .map(|resource| resource_to_any(response.kind, resource))
                .collect();
            encoded.type_url = response.kind.type_url();
            encoded.nonce = response.nonce;
            encoded.control_plane = control_plane_identity(node);
        })
    }
}

impl XdsRequest for DeltaDiscoveryRequest {
    const PROTOCOL: Protocol = Protocol::Delta;
    type Response = DeltaDiscoveryResponse;

    fn into_parts(self) -> (Option<Node>, String, Request) {
        let request = Request {
            nonce: self.response_nonce,
            error: error_message(self.error_detail),
            names: self.resource_names_subscribe,
            unsubscribe: self.resource_names_unsubscribe,
            initial: self.initial_resource_versions.into_iter().collect(),
            version: String::new(),
        };
        (self.node, self.type_url, request)
    }

    fn encode_response(response: Response, node: &str) -> DeltaDiscoveryResponse {
        let resources = response.resources.iter().map(|resource| {
            build(|delta: &mut DeltaResource| {
                delta.name = resource.name.to_string();
                delta.version = resource.version.clone();
                delta.resource = Some(resource_to_any(response.kind, resource));
            })
        });
        build(|encoded: &mut DeltaDiscoveryResponse| {
            encoded.resources = resources.collect();
            encoded.removed_resources = response.removed.iter().map(ToString::to_string).collect();
            encoded.type_url = response.kind.type_url();
            encoded.nonce = response.nonce;
            encoded.control_plane = control_plane_identity(node);
        })
    }
}

#[cfg(test)]
mod tests;
