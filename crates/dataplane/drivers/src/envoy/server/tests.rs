//! Tests of the server with clients over real connections.

use std::collections::BTreeSet;

use envoy_types::pb::envoy::service::discovery::v3::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use tonic::transport::Channel;

use super::{
    super::{EnvoyPlane, EnvoyStatus, Settings, subscription::tests::apply},
    *,
};
use proxy::{
    plane::DataPlane as _,
    test_data::{self, eventually, within_timeout},
};
use routes::RoutingView;

struct Server {
    server: XdsServer,
    resources: Resources,
}

impl Server {
    async fn start() -> Self {
        // No other test uses this address, so the port stays free.
        let free = std::net::TcpListener::bind("127.0.0.241:0")
            .unwrap()
            .local_addr();
        let mut server = XdsServer::new(free.unwrap(), "here".to_owned());
        listen(&mut server).await;
        let resources = Resources::default();
        Self { server, resources }
    }

    async fn channel(&self) -> Channel {
        let endpoint = Channel::from_shared(format!("http://{}", self.server.address));
        endpoint.unwrap().connect().await.unwrap()
    }

    async fn client(&self, node: &str) -> Client {
        Client::open(self.channel().await, node).await.unwrap()
    }

    fn publish(&mut self, kind: ResourceType, names: &[&str], content: &str) {
        let changes = names.iter().map(|name| (kind, *name, Some(content)));
        let resources = apply(&mut self.resources, changes);
        self.server.publish(resources.version, &resources);
    }

    fn status(&self) -> EnvoyStatus {
        self.server.status.current_status()
    }

    async fn until(&self, holds: impl Fn(&EnvoyStatus) -> bool) -> EnvoyStatus {
        eventually("the status", || holds(&self.status())).await;
        self.status()
    }
}

async fn listen(server: &mut XdsServer) {
    // A child process of another test may have the socket for a moment.
    let retries = async {
        while server.status.current_status().listening.is_none() {
            server.listen().await;
            tokio::task::yield_now().await;
        }
    };
    within_timeout("a listener", retries).await;
}

/// A client with the delta protocol.
struct Client {
    requests_tx: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl Client {
    async fn open(channel: Channel, node: &str) -> Result<Self, Status> {
        let (requests_tx, requests_rx) = mpsc::channel(16);
        requests_tx
            .try_send(request(ResourceType::Cluster, node))
            .unwrap();
        let mut client = AggregatedDiscoveryServiceClient::new(channel);
        let call = client.delta_aggregated_resources(ReceiverStream::new(requests_rx));
        Ok(Self {
            requests_tx,
            responses: call.await?.into_inner(),
        })
    }

    async fn next(&mut self) -> DeltaDiscoveryResponse {
        let next = within_timeout("a response", self.responses.message()).await;
        next.unwrap().expect("the stream goes on")
    }

    async fn answer(&self, response: &DeltaDiscoveryResponse, error: Option<&str>) {
        let acknowledgement = build(|request: &mut DeltaDiscoveryRequest| {
            request.type_url = response.type_url.clone();
            request.response_nonce = response.nonce.clone();
            request.error_detail = error.map(|message| {
                build(|status: &mut rpc::Status| {
                    status.code = 3;
                    status.message = message.to_owned();
                })
            });
        });
        self.requests_tx.send(acknowledgement).await.unwrap();
    }
}

fn request(kind: ResourceType, node: &str) -> DeltaDiscoveryRequest {
    build(|request: &mut DeltaDiscoveryRequest| {
        request.type_url = kind.type_url();
        request.node = Some(build(|identity: &mut Node| identity.id = node.to_owned()));
    })
}

fn names(response: &DeltaDiscoveryResponse) -> BTreeSet<&str> {
    let resources = response.resources.iter();
    resources.map(|resource| resource.name.as_str()).collect()
}

#[tokio::test]
async fn first_envoy_gets_the_resources_that_were_only_counted() {
    let mut plane = EnvoyPlane::new(Settings {
        node: "here".to_owned(),
        port: 0,
        bind: [127, 0, 0, 1].into(),
        hostnames: None,
        settings_file: None,
        is_main_plane: false,
    });
    plane.server = Server::start().await.server;
    let web = test_data::instance_record("far", "1", "web", &[(80, 8080)]);
    let catalog = Arc::new(test_data::snapshot([web]));
    let view = RoutingView {
        routes: Arc::new(routes::Routes::from_snapshot(&catalog)),
        catalog,
        ..RoutingView::empty("", "")
    };
    plane.apply_routing_view(&Arc::new(view)).await;
    let status = plane.server.status.current_status();
    assert!(status.routing && plane.resource_builder.resources().is_none());
    assert_eq!(status.resources["listener"], 1);

    let endpoint = Channel::from_shared(format!("http://{}", plane.server.address));
    let channel = endpoint.unwrap().connect().await.unwrap();
    let mut client = Client::open(channel, "late").await.unwrap();
    within_timeout("the news of the stream", plane.wait_for_event()).await;
    let clusters = client.next().await.resources;
    assert_eq!(clusters.len(), status.resources["cluster"]);
    assert_eq!(clusters[0].name, "web:80");
}

#[tokio::test]
async fn first_response_waits_for_routing_and_may_be_empty() {
    let mut server = Server::start().await;
    let (nodes, mut clients) = (["web-01", "any other name", ""], Vec::new());
    for node in nodes {
        clients.push(server.client(node).await);
    }
    let status = server.until(|status| status.streams.len() == 3).await;
    assert!(status.responses.is_empty());

    server.publish(ResourceType::Cluster, &[], "");
    for client in &mut clients {
        let response = client.next().await;
        assert_eq!(response.type_url, ResourceType::Cluster.type_url());
        assert_eq!(response.resources, []);
        client.answer(&response, None).await;
    }
    let status = server.until(|status| status.acks.get("cluster") == Some(&3));
    let streams = status.await.streams;
    assert!(streams.iter().map(|stream| &stream.node).eq(nodes));

    // The status omits closed streams.
    clients.pop();
    server.until(|status| status.streams.len() == 2).await;
}

#[tokio::test]
async fn sotw_response_is_sent_for_changes_of_its_type_only() {
    let mut server = Server::start().await;
    server.publish(ResourceType::Cluster, &["a:1"], "1");
    server.publish(ResourceType::Listener, &["a:1"], "1");
    let (requests_tx, requests_rx) = mpsc::channel(16);
    let mut client = AggregatedDiscoveryServiceClient::new(server.channel().await);
    let request = |nonce: &str| {
        build(|request: &mut DiscoveryRequest| {
            request.type_url = ResourceType::Cluster.type_url();
            request.response_nonce = nonce.to_owned();
        })
    };
    requests_tx.send(request("")).await.unwrap();
    let call = client.stream_aggregated_resources(ReceiverStream::new(requests_rx));
    let mut responses = call.await.unwrap().into_inner();
    let first = responses.message().await.unwrap().unwrap();
    assert_eq!(first.type_url, ResourceType::Cluster.type_url());
    assert_eq!(first.resources.len(), 1);
    assert_eq!(
        first.resources[0].type_url,
        ResourceType::Cluster.type_url()
    );
    assert_eq!(first.resources[0].value, b"1");
    requests_tx.send(request(&first.nonce)).await.unwrap();
    server.until(|status| !status.acks.is_empty()).await;
    server.publish(ResourceType::Listener, &["a:1"], "2");
    server.publish(ResourceType::Cluster, &["b:2"], "1");
    let second = responses.message().await.unwrap().unwrap();
    assert_eq!(second.resources.len(), 2);
    assert_ne!(second.version_info, first.version_info);
    assert_eq!(server.status().responses["cluster"], 2);
}

#[tokio::test]
async fn rejected_resource_is_reported_and_blocks_no_other() {
    let mut server = Server::start().await;
    server.publish(ResourceType::Cluster, &["good:1", "bad:2", "fine:3"], "1");
    let mut client = server.client("web-01").await;
    let message = "Error adding/updating cluster(s) bad:2: not for me";
    let first = client.next().await;
    assert_eq!(first.resources.len(), 3);
    client.answer(&first, Some(message)).await;
    let second = client.next().await;
    assert_eq!(names(&second), ["fine:3", "good:1"].into());
    client.answer(&second, None).await;
    let third = client.next().await;
    assert_eq!(names(&third), ["bad:2"].into());
    client.answer(&third, Some(message)).await;
    let status = server.until(|status| !status.rejected.is_empty()).await;
    let [rejected] = status.rejected.as_slice() else {
        panic!("{:?}", status.rejected);
    };
    assert_eq!((&*rejected.kind, &*rejected.name), ("cluster", "bad:2"));
    assert_eq!(rejected.words, message);
    assert_eq!(rejected.nodes, ["web-01".to_owned()].into());
    assert_eq!((status.nacks["cluster"], status.acks["cluster"]), (2, 1));
    server.publish(ResourceType::Cluster, &["next:4"], "1");
    assert_eq!(names(&client.next().await), ["next:4"].into());
    drop(client);
    server.until(|status| status.rejected.is_empty()).await;
}

#[tokio::test]
async fn streams_are_limited_to_256() {
    let mut server = Server::start().await;
    server.publish(ResourceType::Cluster, &["a:1"], "1");
    let mut clients = Vec::new();
    while clients.len() < XDS_STREAMS_MAX {
        let channel = server.channel().await;
        for _ in 0..STREAMS_PER_CONNECTION_MAX {
            clients.push(Client::open(channel.clone(), "").await.unwrap());
        }
    }
    let refused = Client::open(server.channel().await, "one too many").await;
    assert_eq!(
        refused.err().unwrap().code(),
        tonic::Code::ResourceExhausted
    );
    assert_eq!(server.status().streams_refused, 1);

    for client in &mut clients {
        let response = client.next().await;
        client.answer(&response, None).await;
    }
    let are_settled = |status: &EnvoyStatus| status.streams.iter().all(|stream| stream.settled);
    server.until(are_settled).await;
    server.publish(ResourceType::Cluster, &["b:2"], "1");
    for client in &mut clients {
        assert_eq!(names(&client.next().await), ["b:2"].into());
    }
}

#[tokio::test]
async fn changes_are_merged_while_a_response_is_unanswered() {
    let mut server = Server::start().await;
    server.publish(ResourceType::Cluster, &["a:1"], "0");
    let mut client = server.client("slow").await;
    let first = client.next().await;
    for number in 1..=1000 {
        server.publish(ResourceType::Cluster, &["a:1"], &number.to_string());
    }
    // Another resource type is not blocked.
    let listeners = request(ResourceType::Listener, "slow");
    client.requests_tx.send(listeners).await.unwrap();
    assert_eq!(
        client.next().await.type_url,
        ResourceType::Listener.type_url()
    );
    assert_eq!(server.status().responses["cluster"], 1);
    client.answer(&first, None).await;
    let resource = client.next().await.resources.remove(0).resource;
    assert_eq!(resource.unwrap().value, b"1000");
}

#[tokio::test]
async fn port_in_use_is_reported_and_retried() {
    let busy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut server = XdsServer::new(busy.local_addr().unwrap(), String::new());
    server.listen().await;
    assert!(server.status.current_status().trouble.is_some());
    drop(busy);
    listen(&mut server).await;
    assert_eq!(server.status.current_status().trouble, None);
}
