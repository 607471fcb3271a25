use std::collections::VecDeque;

use proptest::prelude::*;

use super::{type_state::NACK_RETRY_BACKOFF_MIN, *};

/// Simulated Envoy: applies responses, rejects configured resources, and checks the order.
struct Client {
    session: XdsClientSession,
    /// Resources of the server.
    resources: Resources,
    now: Instant,
    /// Versions of the applied resources, by type and name.
    versions: [BTreeMap<String, String>; 3],
    wants_endpoints: BTreeSet<String>,
    /// Resource versions that the client rejects.
    refuses: BTreeSet<(ResourceType, String)>,
    /// Whether the client's error messages name the rejected resource.
    is_clear: bool,
    unanswered: VecDeque<Response>,
    refused_responses: usize,
}

/// Type and name of a resource, and its content unless it is removed.
type Change<'a> = (ResourceType, &'a str, Option<&'a str>);

pub(in crate::envoy) fn apply<'a>(
    resources: &mut Resources,
    changes: impl IntoIterator<Item = Change<'a>>,
) -> Arc<Resources> {
    resources.apply_changes(changes.into_iter().map(|(kind, name, content)| {
        let name: Arc<str> = Arc::from(name);
        let resource = content.map(|content| Resource::new(&name, content.into()));
        (kind, name, resource)
    }));
    Arc::new(resources.clone())
}

/// All resources of these services.
fn services<'a>(names: &[&'a str], content: Option<&'a str>) -> Vec<Change<'a>> {
    let of_service = |name: &&'a str| ResourceType::ALL.map(|kind| (kind, *name, content));
    names.iter().flat_map(of_service).collect()
}

fn request(names: impl IntoIterator<Item = impl ToString>) -> Request {
    Request {
        names: names.into_iter().map(|name| name.to_string()).collect(),
        ..Request::default()
    }
}

impl Client {
    fn new(protocol: Protocol) -> Self {
        Self {
            session: XdsClientSession::new(protocol),
            resources: Resources::default(),
            now: Instant::now(),
            versions: Default::default(),
            wants_endpoints: BTreeSet::new(),
            refuses: BTreeSet::new(),
            is_clear: true,
            unanswered: VecDeque::new(),
            refused_responses: 0,
        }
    }

    /// A client that has not subscribed yet, of a server with these services.
    fn with(protocol: Protocol, names: &[&str]) -> Self {
        let mut client = Self::new(protocol);
        client.publish(services(names, Some("1")));
        client
    }

    /// Subscribes as a starting Envoy does.
    fn start(mut self) -> Self {
        for kind in [ResourceType::Cluster, ResourceType::Listener] {
            self.subscribe(kind);
            self.settle();
        }
        self
    }

    /// Begins a new stream, without a subscription. The client keeps its resources.
    fn reconnect(&mut self) {
        self.session = XdsClientSession::new(self.session.protocol);
        self.publish([]);
    }

    /// Subscribes on a new stream, with the versions that the client has.
    fn resubscribe(&mut self, kind: ResourceType) {
        let mut request = request(
            self.wants_endpoints
                .iter()
                .filter(|_| kind == ResourceType::Endpoints),
        );
        if self.session.protocol == Protocol::Delta {
            request.initial = self.versions[kind.index()].clone().into_iter().collect();
        }
        self.send(kind, request);
    }

    fn publish<'a>(&mut self, changes: impl IntoIterator<Item = Change<'a>>) {
        let resources = apply(&mut self.resources, changes);
        self.session.set_resources(&resources);
    }

    /// Makes the client reject resources of a type with the content "bad".
    fn refuse(&mut self, kind: ResourceType) {
        let version = Resource::new(&Arc::from(""), "bad".into()).version;
        self.refuses.insert((kind, version));
    }

    fn send(&mut self, kind: ResourceType, request: Request) {
        self.session.process_request(kind, request, self.now);
    }

    fn subscribe(&mut self, kind: ResourceType) {
        self.send(kind, Request::default());
    }

    /// Receives all available responses: at most one outstanding response per resource type.
    /// Returns the type and the number of resources of each outstanding one.
    fn receive(&mut self) -> Vec<(ResourceType, usize)> {
        while let Some(response) = self.session.poll_response(self.now) {
            assert!(
                self.unanswered
                    .iter()
                    .all(|open| open.kind != response.kind)
            );
            self.unanswered.push_back(response);
        }
        let summary = |response: &Response| (response.kind, response.resources.len());
        self.unanswered.iter().map(summary).collect()
    }

    /// Answers the oldest response. Like Envoy, it applies valid resources even if others are
    /// invalid.
    fn answer(&mut self) -> Option<()> {
        let response = self.unanswered.pop_front()?;
        let (kind, is_sotw) = (response.kind, self.session.protocol == Protocol::Sotw);
        let is_bad =
            |resource: &&Arc<Resource>| self.refuses.contains(&(kind, resource.version.clone()));
        let (bad, good): (Vec<_>, Vec<_>) = response.resources.iter().partition(is_bad);
        let versions = &mut self.versions[kind.index()];
        if is_sotw && kind != ResourceType::Endpoints {
            versions.retain(|name, _| response.resources.iter().any(|sent| *sent.name == *name));
        }
        for name in &response.removed {
            versions.remove(&**name);
        }
        for resource in good {
            // Ignore endpoints of a cluster that has been removed meanwhile.
            if kind != ResourceType::Endpoints || self.wants_endpoints.contains(&*resource.name) {
                versions.insert(resource.name.to_string(), resource.version.clone());
            }
        }
        let [clusters, endpoints, listeners] = &mut self.versions;
        for name in listeners.keys() {
            assert!(clusters.contains_key(name), "{name} lacks its cluster");
            assert!(endpoints.contains_key(name), "{name} lacks its endpoints");
        }
        endpoints.retain(|name, _| clusters.contains_key(name));
        let wanted = BTreeSet::from_iter(clusters.keys().cloned());

        let names = self.wants_endpoints.iter();
        let mut answer = request(names.filter(|_| is_sotw && kind == ResourceType::Endpoints));
        answer.nonce = response.nonce;
        if !bad.is_empty() {
            self.refused_responses += 1;
            let named = bad.iter().filter(|_| self.is_clear);
            let lines = String::from_iter(named.map(|bad| format!("{}: is bad\n", bad.name)));
            answer.error = Some(lines + "rejected");
        }
        self.send(kind, answer);
        if kind == ResourceType::Cluster && wanted != self.wants_endpoints {
            let before = std::mem::replace(&mut self.wants_endpoints, wanted.clone());
            let mut change = request(&wanted);
            if !is_sotw {
                change.names.retain(|name| !before.contains(name));
                change.unsubscribe = before.difference(&wanted).cloned().collect();
            }
            self.send(ResourceType::Endpoints, change);
        }
        Some(())
    }

    fn settle(&mut self) {
        self.settle_with(|_| ());
    }

    /// Answers until no response is left, and calls `check` after each.
    fn settle_with(&mut self, check: impl Fn(&Self)) {
        for _ in 0..10_000 {
            self.receive();
            if self.answer().is_none() {
                return;
            }
            check(self);
        }
        panic!("the exchange does not settle");
    }

    fn names(&self, kind: ResourceType) -> Vec<&str> {
        self.versions[kind.index()]
            .keys()
            .map(String::as_str)
            .collect()
    }
}

const BOTH: [Protocol; 2] = [Protocol::Sotw, Protocol::Delta];

#[test]
fn empty_response_is_sent_once_routing_begins() {
    for protocol in BOTH {
        let mut client = Client::new(protocol);
        client.subscribe(ResourceType::Cluster);
        client.subscribe(ResourceType::Listener);
        assert_eq!(client.session.poll_response(client.now), None);
        client.publish([]);
        assert_eq!(
            client.receive(),
            [(ResourceType::Cluster, 0), (ResourceType::Listener, 0)]
        );
        client.settle();
        assert!(client.session.is_all_sent_and_answered());
        assert_eq!(client.session.poll_response(client.now), None);
    }
}

#[test]
fn only_changes_are_sent() {
    for protocol in BOTH {
        let mut client = Client::with(protocol, &["a:1", "b:2"]).start();
        assert_eq!(client.names(ResourceType::Listener), ["a:1", "b:2"]);
        client.publish([(ResourceType::Endpoints, "a:1", Some("2"))]);
        assert_eq!(client.receive(), [(ResourceType::Endpoints, 1)]);
    }
}

#[test]
fn new_stream_continues_from_the_initial_versions() {
    let mut client = Client::with(Protocol::Delta, &["a:1", "b:2"]).start();
    client.reconnect();
    client.publish([services(&["b:2"], None), services(&["c:3"], Some("1"))].concat());
    for kind in ResourceType::ALL {
        client.resubscribe(kind);
    }
    client.receive();
    for response in &client.unanswered {
        assert!(response.resources.iter().all(|sent| &*sent.name == "c:3"));
    }
    client.settle();
    for kind in ResourceType::ALL {
        assert_eq!(client.names(kind), ["a:1", "c:3"], "{kind:?}");
    }
}

#[test]
fn cluster_changed_between_streams_gets_its_endpoints_again() {
    let mut client = Client::with(Protocol::Delta, &["a:1"]).start();
    client.reconnect();
    client.publish([(ResourceType::Cluster, "a:1", Some("2"))]);
    for kind in [ResourceType::Cluster, ResourceType::Endpoints] {
        client.resubscribe(kind);
        assert_eq!(client.receive().last(), Some(&(kind, 1)));
    }
}

#[test]
fn sotw_response_on_a_new_stream_removes_nothing() {
    let mut client = Client::with(Protocol::Sotw, &["a:1"]).start();
    client.reconnect();
    // Subscribe to all types before answering any response.
    for kind in ResourceType::ALL {
        client.resubscribe(kind);
    }
    client.settle_with(|client| assert_eq!(client.names(ResourceType::Listener), ["a:1"]));
    assert!(client.session.is_all_sent_and_answered());
}

#[test]
fn listener_is_replaced_without_a_gap() {
    for protocol in BOTH {
        let mut client = Client::with(protocol, &["a:80"]).start();
        client.publish([services(&["a:80"], None), services(&["b:80"], Some("1"))].concat());
        client.settle_with(|client| assert_eq!(client.names(ResourceType::Listener).len(), 1));
        for kind in ResourceType::ALL {
            assert_eq!(client.names(kind), ["b:80"]);
        }
    }
}

#[test]
fn grpc_cluster_arrives_before_its_listener_and_outlives_it() {
    const GRPC: &str = "a:1:grpc";
    let with_grpc = |content| {
        let of_grpc =
            [ResourceType::Cluster, ResourceType::Endpoints].map(|kind| (kind, GRPC, content));
        services(&["a:1"], content).into_iter().chain(of_grpc)
    };
    for protocol in BOTH {
        let mut client = Client::with(protocol, &[]).start();
        for content in [Some("1"), None] {
            client.publish(with_grpc(content));
            client.settle_with(|client| {
                let has_listener = !client.names(ResourceType::Listener).is_empty();
                for kind in [ResourceType::Cluster, ResourceType::Endpoints] {
                    assert!(!has_listener || client.names(kind).contains(&GRPC));
                }
            });
            let count = usize::from(content.is_some());
            assert_eq!(client.names(ResourceType::Listener).len(), count);
            assert_eq!(client.names(ResourceType::Endpoints).len(), 2 * count);
        }
    }
}

#[test]
fn listener_does_not_depend_on_a_rejected_cluster_for_grpc() {
    let mut client = Client::with(Protocol::Delta, &["a:1"]);
    client.publish(
        [ResourceType::Cluster, ResourceType::Endpoints]
            .map(|kind| (kind, "a:1:grpc", Some("bad"))),
    );
    client.refuse(ResourceType::Cluster);
    let mut client = client.start();
    client.now += DEPENDENCY_ACK_WAIT_MAX;
    client.settle();
    assert_eq!(client.names(ResourceType::Listener), ["a:1"]);
}

#[test]
fn rejected_resource_is_isolated_reported_once_and_retried() {
    for (protocol, is_clear) in [
        (Protocol::Sotw, true),
        (Protocol::Delta, true),
        (Protocol::Delta, false),
    ] {
        let mut client = Client::with(protocol, &["a:1", "b:2", "d:4", "e:5"]);
        client.publish(services(&["bad:3"], Some("bad")));
        client.refuse(ResourceType::Listener);
        client.is_clear = is_clear;
        let mut client = client.start();
        assert_eq!(
            client.names(ResourceType::Listener),
            ["a:1", "b:2", "d:4", "e:5"]
        );
        let rejections = client.session.rejections();
        let rejected = Vec::from_iter(rejections.map(|rejection| (rejection.kind, rejection.name)));
        assert_eq!(rejected, [(ResourceType::Listener, "bad:3".into())]);

        // The rejected resource does not block others, and is not sent again by itself.
        let refused = client.refused_responses;
        assert!(refused <= 4, "{refused}");
        client.publish(services(&["f:6"], Some("1")));
        client.settle();
        assert_eq!(client.names(ResourceType::Listener).len(), 5);
        assert_eq!(client.refused_responses, refused);
        let deadline = client.session.next_delayed_send_time().unwrap();
        assert_eq!(deadline - client.now, NACK_RETRY_BACKOFF_MIN);
        client.now = deadline;
        client.settle();
        assert_eq!(client.refused_responses, refused + 1);
        client.refuses.clear();
        client.now = client.session.next_delayed_send_time().unwrap();
        client.settle();
        assert_eq!(client.names(ResourceType::Listener).len(), 6);
        assert_eq!(client.session.rejections().count(), 0);
    }
}

#[test]
fn listener_of_a_rejected_cluster_is_not_sent() {
    let mut client = Client::new(Protocol::Delta);
    client.publish(services(&["bad:3"], Some("bad")));
    client.refuse(ResourceType::Cluster);
    let mut client = client.start();
    client.now += 2 * DEPENDENCY_ACK_WAIT_MAX;
    client.settle();
    assert!(client.names(ResourceType::Listener).is_empty());

    client.publish(services(&["bad:3"], None));
    client.settle();
    assert_eq!(client.session.rejections().count(), 0);
    client.publish(services(&["bad:3"], Some("2")));
    client.settle();
    assert_eq!(client.names(ResourceType::Listener), ["bad:3"]);
}

#[test]
fn named_subscription_gets_only_its_resources_and_removals() {
    for (protocol, removed) in [
        (Protocol::Delta, vec![Arc::from("missing:9")]),
        (Protocol::Sotw, Vec::new()),
    ] {
        let mut client = Client::with(protocol, &["a:1", "b:2"]);
        client.send(ResourceType::Endpoints, request(["b:2", "missing:9"]));
        assert_eq!(client.receive(), [(ResourceType::Endpoints, 1)]);
        assert_eq!(&*client.unanswered[0].resources[0].name, "b:2");
        assert_eq!(client.unanswered[0].removed, removed);
    }
}

#[test]
fn resent_cluster_gets_its_endpoints_again() {
    for protocol in BOTH {
        let mut client = Client::with(protocol, &["a:1"]).start();
        client.publish([(ResourceType::Cluster, "a:1", Some("2"))]);
        assert_eq!(
            client.receive(),
            [(ResourceType::Cluster, 1), (ResourceType::Endpoints, 1)]
        );
        client.settle();
        assert!(client.session.is_all_sent_and_answered());
    }
}

#[test]
fn dependencies_delay_a_change_for_one_second_at_most() {
    // The client never answers the response with clusters.
    let mut client = Client::with(Protocol::Delta, &["a:1"]);
    client.subscribe(ResourceType::Cluster);
    client.subscribe(ResourceType::Listener);
    assert_eq!(client.receive(), [(ResourceType::Cluster, 1)]);
    client.now += DEPENDENCY_ACK_WAIT_MAX;
    assert_eq!(client.session.next_delayed_send_time(), Some(client.now));
    assert_eq!(
        client.receive(),
        [(ResourceType::Cluster, 1), (ResourceType::Listener, 1)]
    );
}

#[test]
fn no_deadline_is_due_while_waiting_for_an_acknowledgement() {
    let mut client = Client::with(Protocol::Delta, &["a:1"]).start();
    // The first listener is sent and not answered. The next one waits for its cluster, which is not
    // answered either.
    client.publish([(ResourceType::Listener, "a:1", Some("2"))]);
    client.receive();
    client.publish(services(&["b:2"], Some("1")));
    for _ in 0..3 {
        client.receive();
        let deadline = client.session.next_delayed_send_time();
        assert!(deadline.is_none_or(|due| due > client.now), "{deadline:?}");
        client.now += DEPENDENCY_ACK_WAIT_MAX;
    }
    client.settle();
    assert_eq!(client.names(ResourceType::Listener), ["a:1", "b:2"]);
    assert_eq!(client.session.next_delayed_send_time(), None);
}

#[derive(Debug, Clone)]
enum Step {
    Set(usize, usize, u8),
    Remove(usize),
    Receive,
    Answer,
    Wait(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        3 => (0..6_usize, 0..3_usize, 0..4_u8).prop_map(|(name, kind, content)| Step::Set(name, kind, content)),
        2 => (0..6_usize).prop_map(Step::Remove),
        3 => Just(Step::Receive),
        4 => Just(Step::Answer),
        1 => (0..900_u64).prop_map(Step::Wait),
    ];
    proptest::collection::vec(step, 0..120)
}

proptest! {
    /// After any changes in any order, the client finally has all resources except those it
    /// rejects. At most one response per type was outstanding, and no listener arrived before its
    /// cluster.
    #[test]
    fn every_client_converges_to_the_current_resources(
        steps in steps(),
        is_delta: bool,
        is_clear: bool,
        bad in proptest::option::of(0..6_usize),
    ) {
        const NAMES: [&str; 6] = ["a:1", "b:1", "c:2", "d:3", "e:4", "bb:4"];
        let protocol = if is_delta { Protocol::Delta } else { Protocol::Sotw };
        let mut client = Client::with(protocol, &[]).start();
        // In state of the world, a client that does not name the rejected resource loses resources
        // that are sent separately.
        client.is_clear = is_clear || !is_delta;
        client.refuse(ResourceType::Listener);
        for step in steps {
            match step {
                Step::Set(name, changed, number) => {
                    let content = if bad == Some(name) { "bad" } else { &number.to_string() };
                    // A service always has resources of all types.
                    let mut changes = services(&[NAMES[name]], Some(content));
                    changes.retain(|(kind, name, _)| kind.index() == changed || client.resources.get(*kind, name).is_none());
                    client.publish(changes);
                }
                Step::Remove(name) => client.publish(services(&[NAMES[name]], None)),
                Step::Receive => drop(client.receive()),
                Step::Answer => drop(client.answer()),
                Step::Wait(millis) => {
                    // All responses are answered, and the time step is below
                    // `DEPENDENCY_ACK_WAIT_MAX`, so that the order always holds.
                    client.settle();
                    client.now += Duration::from_millis(millis);
                }
            }
        }
        client.settle();
        for kind in ResourceType::ALL {
            let accepted = client.resources.all(kind).filter(|resource| !client.refuses.contains(&(kind, resource.version.clone())));
            let expected = BTreeMap::from_iter(accepted.map(|resource| (resource.name.to_string(), resource.version.clone())));
            prop_assert_eq!(&client.versions[kind.index()], &expected, "{:?}", kind);
        }
    }
}
