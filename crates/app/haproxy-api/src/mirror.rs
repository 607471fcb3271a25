//! The newest catalog state received from the agent, and the snapshot built from it. No I/O.
//!
//! A fetched state is always current, but a posted state was only current when it was sent. Posts
//! may arrive out of order, so a post that is older than the known state is ignored.

use std::{collections::BTreeSet, sync::Arc, time::Instant};

use catalog::{CatalogState, InstanceRecord, Snapshot, Timestamp, json};
use serde::Deserialize;
use serde_json::{Value, value::RawValue};
use sys::text::pluralize;

use super::unpublished::UnroutableServicePort;

/// An agent's catalog state, decoded from JSON, together with the original text.
#[derive(Debug)]
pub(super) struct DecodedCatalog {
    text: String,
    last_changed: Timestamp,
    snapshot: Snapshot,
    /// Unpublished container ports, which are left out of the snapshot.
    unpublished: BTreeSet<UnroutableServicePort>,
    /// Number of records that could not be decoded.
    pub(super) undecodable_record_count: usize,
}

/// The webhook message that an agent posts: its whole state, and the instance that changed.
#[derive(Debug)]
pub(super) struct PostedCatalogChange {
    pub(super) state: DecodedCatalog,
    /// The instance whose change triggered the post, as raw JSON.
    service: Option<Value>,
}

#[derive(Deserialize)]
struct CatalogMetadata {
    #[serde(rename = "LastChanged", default)]
    last_changed: String,
    #[serde(rename = "Hostname", default)]
    hostname: String,
    #[serde(rename = "ClusterName", default)]
    cluster_name: String,
}

#[derive(Deserialize)]
struct RawWebhookBody<'a> {
    #[serde(rename = "State", borrow)]
    state: &'a RawValue,
    #[serde(rename = "ChangeEvent", default)]
    event: Value,
}

/// Result of applying a received state to the mirror.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CatalogUpdateOutcome {
    /// The document has replaced the current state.
    Accepted,
    /// The current state is newer, so the document is ignored.
    Stale,
}

/// Local copy of the newest catalog state received from the agent.
#[derive(Debug)]
pub(super) struct CatalogMirror {
    subscribed: BTreeSet<String>,
    current: Option<DecodedCatalog>,
    /// The JSON of the instance whose change triggered the last accepted post.
    pub(super) last_service_changed: Value,
    /// Number of accepted states.
    pub(super) accepted_count: u64,
}

impl DecodedCatalog {
    /// Decodes a state document, without the records that cannot be decoded.
    ///
    /// # Errors
    /// If it is not a state document, or none of its records can be decoded.
    pub(super) fn decode(text: &str, now: Instant) -> anyhow::Result<Self> {
        let head: CatalogMetadata = sys::json::decode(text)?;
        let last_changed = head.last_changed.parse().unwrap_or(Timestamp::EPOCH);
        let mut state = CatalogState::new(&head.hostname, &head.cluster_name);
        let records = json::decode_state_records(text.as_bytes())?;
        let (count, readable) = (records.len(), records.iter().flatten().count());
        if let (0, Some(Err(error))) = (readable, records.first()) {
            anyhow::bail!("its {} cannot be read: {error}", pluralize(count, "record"));
        }
        let mut unpublished = BTreeSet::new();
        for record in records.into_iter().flatten() {
            unpublished.extend(UnroutableServicePort::from_record(&record));
            add_portable_record(&mut state, record, now);
        }
        Ok(Self {
            text: text.to_owned(),
            last_changed,
            snapshot: state.snapshot().clone(),
            unpublished,
            undecodable_record_count: count - readable,
        })
    }

    /// Returns the number of instances that receive traffic.
    pub(super) fn alive_instance_count(&self) -> usize {
        let services = self.snapshot.instances();
        services.filter(|service| service.is_alive()).count()
    }
}

/// Adds a record to `state`, after removing two things that are unusable here:
/// - its preference for nearby instances, because the agent's state document does not say where
///   hosts are;
/// - ports whose address is valid only on the instance's own host, because this process may run on
///   another machine.
fn add_portable_record(state: &mut CatalogState, mut record: InstanceRecord, monotonic: Instant) {
    record.locality = None;
    if let Some(ports) = &mut record.ports {
        ports.retain(|port| !port.has_host_only_address());
    }
    state.add_copied_record(record.into(), monotonic);
}

impl PostedCatalogChange {
    /// Decodes a posted message.
    ///
    /// # Errors
    /// If the message or its state cannot be decoded.
    pub(super) fn decode(text: &str, now: Instant) -> anyhow::Result<Self> {
        let envelope: RawWebhookBody<'_> = sys::json::decode(text)?;
        let state = DecodedCatalog::decode(envelope.state.get(), now)?;
        let service = envelope.event.get("Service");
        Ok(Self {
            state,
            service: service.filter(|service| service.is_object()).cloned(),
        })
    }
}

impl CatalogMirror {
    pub(super) fn new(subscribed: impl IntoIterator<Item = String>) -> Self {
        Self {
            subscribed: subscribed.into_iter().collect(),
            current: None,
            last_service_changed: Value::Null,
            accepted_count: 0,
        }
    }

    /// Accepts a fetched state. Its timestamp may be older than that of the stored state, because a
    /// fetch always returns the agent's current state.
    ///
    /// The exception is a newer state that was posted while the fetch was running. The fetched
    /// state is then ignored. To detect that, `before` is the value of
    /// [`CatalogMirror::accepted_count`] at the start of the fetch.
    pub(super) fn apply_fetched_catalog(
        &mut self,
        document: DecodedCatalog,
        before: u64,
    ) -> CatalogUpdateOutcome {
        if self.accepted_count != before && self.is_newer_than(&document) {
            return CatalogUpdateOutcome::Stale;
        }
        self.replace_catalog(document);
        CatalogUpdateOutcome::Accepted
    }

    fn replace_catalog(&mut self, document: DecodedCatalog) {
        self.accepted_count += 1;
        self.current = Some(document);
    }

    fn is_newer_than(&self, document: &DecodedCatalog) -> bool {
        let current = self.current.as_ref();
        current.is_some_and(|current| document.last_changed < current.last_changed)
    }

    /// Accepts a posted state unless it is older than the current one. If the timestamps are equal,
    /// the posted state is accepted, because several changes may share a timestamp.
    pub(super) fn apply_posted_catalog(
        &mut self,
        post: PostedCatalogChange,
    ) -> CatalogUpdateOutcome {
        if self.is_newer_than(&post.state) {
            return CatalogUpdateOutcome::Stale;
        }
        if let Some(service) = post.service {
            self.last_service_changed = service;
        }
        self.replace_catalog(post.state);
        CatalogUpdateOutcome::Accepted
    }

    /// Returns the number of instances in the current state that receive traffic.
    pub(super) fn alive_instance_count(&self) -> Option<usize> {
        self.current
            .as_ref()
            .map(DecodedCatalog::alive_instance_count)
    }

    /// Returns the snapshot that HAProxy serves, which contains only the subscribed services;
    /// `None` until a state has been received. The snapshot's version is the number of states
    /// accepted so far.
    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        let mut snapshot = self.current.as_ref()?.snapshot.clone();
        if !self.subscribed.is_empty() {
            let mut state = CatalogState::new(&snapshot.hostname, &snapshot.cluster_name);
            let subscribed =
                |service: &&Arc<InstanceRecord>| self.subscribed.contains(&service.name);
            for service in snapshot.instances().filter(subscribed) {
                add_portable_record(&mut state, (**service).clone(), Instant::now());
            }
            snapshot = state.snapshot().clone();
        }
        snapshot.version = self.accepted_count;
        snapshot.changes = self.accepted_count;
        snapshot.last_changed = self.last_changed();
        Some(snapshot)
    }

    /// Returns the ports of subscribed services that HAProxy cannot reach.
    pub(super) fn unroutable_service_ports(&self) -> impl Iterator<Item = &UnroutableServicePort> {
        let ports = self.current.iter().flat_map(|current| &current.unpublished);
        ports.filter(|port| self.subscribed.is_empty() || self.subscribed.contains(&port.service))
    }

    /// Returns the current state as received, if there is one.
    pub(super) fn raw_state_json(&self) -> Option<&str> {
        self.current.as_ref().map(|current| current.text.as_str())
    }

    /// Returns when the current state last changed; the Unix epoch if no state has been received.
    pub(super) fn last_changed(&self) -> Timestamp {
        let current = self.current.as_ref();
        current.map_or(Timestamp::EPOCH, |current| current.last_changed)
    }
}

#[cfg(test)]
mod tests {
    use routes::Routes;

    use super::*;

    /// Message that Go Sidecar posted to a listener.
    const RECORDED: &str =
        include_str!("../../../base/catalog/tests/vectors/http/listener-post.json");

    fn state(second: u32, names: &[&str]) -> String {
        let services: Vec<String> = names
            .iter()
            .enumerate()
            .map(|(number, name)| {
                format!(
                    r#""id{number}":{{"ID":"id{number}","Name":"{name}","Image":"i",
                    "Created":"2026-01-01T00:00:00Z","Hostname":"h",
                    "Ports":[{{"Type":"tcp","Port":8080,"ServicePort":{port},"IP":"10.0.0.1"}}],
                    "Updated":"2026-01-01T00:00:{second:02}Z","ProxyMode":"http","Status":0}}"#,
                    port = 9000 + number,
                )
            })
            .collect();
        format!(
            r#"{{"Servers":{{"h":{{"Name":"h","Services":{{{}}}}}}},
            "LastChanged":"2026-01-01T00:00:{second:02}Z","ClusterName":"c","Hostname":"h"}}"#,
            services.join(",")
        )
    }

    fn post(second: u32, names: &[&str]) -> PostedCatalogChange {
        let state = state(second, names);
        let text = format!(
            r#"{{"State":{state},"ChangeEvent":{{"Service":{{"Name":"x{second}"}},"PreviousStatus":0}}}}"#
        );
        PostedCatalogChange::decode(&text, Instant::now()).unwrap()
    }

    fn served(mirror: &CatalogMirror) -> Vec<String> {
        let routes = Routes::from_snapshot(&mirror.snapshot().unwrap()).by_port;
        routes.values().map(|route| route.service.clone()).collect()
    }

    #[test]
    fn posts_of_go_sidecar_are_decoded() {
        let post = PostedCatalogChange::decode(RECORDED, Instant::now()).unwrap();
        assert_eq!(post.state.undecodable_record_count, 0);
        let mut mirror = CatalogMirror::new([]);
        assert_eq!(
            mirror.apply_posted_catalog(post),
            CatalogUpdateOutcome::Accepted
        );
        assert!(mirror.alive_instance_count().unwrap() > 3);
        assert!(!served(&mirror).is_empty());
        assert!(mirror.last_service_changed["Name"].is_string());
    }

    #[test]
    fn older_posts_are_ignored_and_equally_old_ones_applied() {
        let mut mirror = CatalogMirror::new([]);
        assert_eq!(mirror.snapshot().map(|snapshot| snapshot.version), None);
        assert_eq!(
            mirror.apply_posted_catalog(post(5, &["a"])),
            CatalogUpdateOutcome::Accepted
        );
        assert_eq!(
            mirror.apply_posted_catalog(post(4, &["b"])),
            CatalogUpdateOutcome::Stale
        );
        assert_eq!(served(&mirror), ["a"]);
        assert_eq!(mirror.last_service_changed["Name"], "x5");
        assert_eq!(
            mirror.apply_posted_catalog(post(5, &["c"])),
            CatalogUpdateOutcome::Accepted
        );
        assert_eq!(served(&mirror), ["c"]);
        // A fetched state is current, even after a clock has gone back.
        let fetched =
            |second| DecodedCatalog::decode(&state(second, &["d"]), Instant::now()).unwrap();
        let before = mirror.accepted_count;
        let outcome = mirror.apply_fetched_catalog(fetched(3), before);
        assert_eq!(outcome, CatalogUpdateOutcome::Accepted);
        assert_eq!(served(&mirror), ["d"]);
        assert_eq!(mirror.snapshot().unwrap().changes, 3);
        // A fetched state is ignored if a newer one was posted after the fetch started.
        assert_eq!(
            mirror.apply_posted_catalog(post(4, &["e"])),
            CatalogUpdateOutcome::Accepted
        );
        let outcome = mirror.apply_fetched_catalog(fetched(3), before + 1);
        assert_eq!(outcome, CatalogUpdateOutcome::Stale);
        assert_eq!(served(&mirror), ["e"]);
    }

    #[test]
    fn companion_ignores_locality() {
        let near =
            state(1, &["web", "web"]).replacen("\"Hostname\":\"h\"", "\"Hostname\":\"g\"", 1);
        let near = near.replace("\"Status\"", "\"Locality\":\"host\",\"Status\"");
        let near = near.replace("9001", "9000");
        let mut mirror = CatalogMirror::new([]);
        let document = DecodedCatalog::decode(&near, Instant::now()).unwrap();
        mirror.apply_fetched_catalog(document, 0);
        let routes = Routes::from_snapshot(&mirror.snapshot().unwrap());
        assert_eq!(routes.by_port[&9000].endpoints.len(), 2);
    }

    #[test]
    fn private_port_takes_no_route_from_published_ones() {
        let text = state(1, &["web", "web"]).replace("9001", "9000");
        let text = text.replacen("\"Ports\"", "\"PrivatePorts\"", 1);
        let document = DecodedCatalog::decode(&text, Instant::now()).unwrap();
        let route = &Routes::from_snapshot(&document.snapshot).by_port[&9000];
        assert_eq!(
            (route.endpoints.len(), route.needs_builtin_proxy()),
            (1, false)
        );
    }

    #[test]
    fn unpublished_ports_of_running_subscribed_services_are_reported() {
        let reported = |text: &str, subscribed: &[&str]| {
            let mut mirror = CatalogMirror::new(subscribed.iter().map(ToString::to_string));
            mirror.apply_fetched_catalog(DecodedCatalog::decode(text, Instant::now()).unwrap(), 0);
            Vec::from_iter(
                mirror
                    .unroutable_service_ports()
                    .map(|port| port.to_problem().to_string()),
            )
        };
        let published = state(1, &["web"]);
        let text = published.replace("\"Ports\"", "\"PrivatePorts\"");
        let [problem] = &reported(&text, &[])[..] else {
            panic!("one port is unpublished");
        };
        assert!(
            problem.contains("web at h on service port 9000"),
            "{problem}"
        );
        assert!(problem.ends_with("-p 8080"), "{problem}");
        assert_eq!(reported(&text, &["other"]), [""; 0]);
        let stopped = text.replace("\"Status\":0", "\"Status\":1");
        let named = text.replace("\"ServicePort\":9000", "\"ServicePort\":0");
        for text in [published, stopped, named] {
            assert_eq!(reported(&text, &[]), [""; 0], "{text}");
        }
    }

    #[test]
    fn only_subscribed_services_are_served() {
        let mut mirror = CatalogMirror::new(["b".to_owned()]);
        mirror.apply_posted_catalog(post(1, &["a", "b", "c"]));
        assert_eq!(served(&mirror), ["b"]);
        assert_eq!(mirror.alive_instance_count(), Some(3));
    }

    #[test]
    fn invalid_documents_fail_and_invalid_records_are_skipped() {
        let now = Instant::now();
        for text in ["", "[]", "{}", "{\"State\":null}", "{\"State\":3}"] {
            assert!(PostedCatalogChange::decode(text, now).is_err(), "{text:?}");
        }
        let text = state(1, &["a", "b"]).replace("\"Name\":\"b\"", "\"Name\":7");
        assert_eq!(
            DecodedCatalog::decode(&text, now)
                .unwrap()
                .undecodable_record_count,
            1
        );
        let text = text.replace("\"Name\":\"a\"", "\"Name\":7");
        assert!(DecodedCatalog::decode(&text, now).is_err());
    }
}
