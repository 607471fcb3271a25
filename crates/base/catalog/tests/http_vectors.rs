//! Tests of the JSON format against recordings of a Go Sidecar cluster: recorded documents are
//! decoded, merged into a state and encoded again, and must match byte for byte.
//!
//! Timestamps that the recording node set itself (`LastChanged`, `LastUpdated`) are taken from the
//! recording; everything else is computed. `vectors/http/README.md` describes how the recordings
//! were made.
// Helper functions belong to the tests, but have no attribute that the linter recognises.
#![allow(clippy::unwrap_used)]

use std::{
    collections::BTreeMap,
    fs,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use catalog::{
    CatalogInstanceChange, CatalogState, InstanceRecord, Moment, RecordAuthor, RecordExpiryPolicy,
    Snapshot, Status, Timestamp, json,
};
use serde_json::Value;

fn vector(path: &str) -> String {
    let path = PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/vectors")
        .join(path);
    fs::read_to_string(&path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

fn parsed(path: &str) -> Value {
    serde_json::from_str(&vector(path)).unwrap()
}

fn time(value: &Value) -> Timestamp {
    value.as_str().unwrap().parse().unwrap()
}

/// State that received `records` at the time of the newest one, and that time.
fn received(members: &[&str], records: Vec<InstanceRecord>) -> (CatalogState, Moment) {
    let wall = records.iter().map(|record| record.updated).max().unwrap();
    let monotonic = Instant::now();
    let now = Moment { wall, monotonic };
    let mut state = CatalogState::new("web-01", "lab");
    for member in members {
        state.mark_member_up(member, RecordExpiryPolicy::Refresh, now);
    }
    for record in records {
        state.merge_record(record, RecordAuthor::Peer, now).unwrap();
    }
    (state, now)
}

/// Snapshot of `records`, with web-01 to web-03 as members.
fn merged(records: Vec<InstanceRecord>) -> Snapshot {
    let (state, _) = received(&["web-01", "web-02", "web-03"], records);
    state.snapshot().clone()
}

fn records_of_state(document: &str) -> Vec<InstanceRecord> {
    let records = json::decode_state_records(document.as_bytes()).unwrap();
    records.into_iter().map(Result::unwrap).collect()
}

/// Records of a document of services by name.
fn records_by_name(document: &Value) -> Vec<InstanceRecord> {
    let lists = document.as_object().unwrap().values();
    let records = lists.flat_map(|list| list.as_array().unwrap());
    records
        .map(|record| json::decode_record(record.to_string().as_bytes()).unwrap())
        .collect()
}

/// Gives a snapshot the timestamps that the recording node set by its own clock.
fn stamped(mut snapshot: Snapshot, document: &Value) -> Snapshot {
    snapshot.last_changed = time(&document["LastChanged"]);
    for (name, server) in document["Servers"].as_object().unwrap() {
        let host = Arc::make_mut(snapshot.hosts.get_mut(name.as_str()).expect(name));
        host.last_changed = time(&server["LastChanged"]);
        host.last_updated = time(&server["LastUpdated"]);
    }
    snapshot
}

#[test]
fn state_documents_match_recordings() {
    for file in [
        "api-state.json",
        "legacy-state.json",
        "after-kill-state.json",
        "api-watch-by_service-false.1.json",
        "api-watch-by_service-false.2.json",
    ] {
        let recorded = vector(&format!("http/{file}"));
        let document = serde_json::from_str(&recorded).unwrap();
        let snapshot = stamped(merged(records_of_state(&recorded)), &document);
        assert_eq!(json::encode_state(&snapshot), recorded, "{file}");
        // No record is derived, so peers receive the same document.
        assert_eq!(json::encode_push_pull_state(&snapshot), recorded, "{file}");
    }
}

#[test]
fn last_updated_is_the_newest_record_of_the_host() {
    let recorded = vector("http/api-state.json");
    let snapshot = merged(records_of_state(&recorded));
    let document: Value = serde_json::from_str(&recorded).unwrap();
    for (name, server) in document["Servers"].as_object().unwrap() {
        let host = snapshot.hosts.get(name.as_str()).unwrap();
        assert_eq!(host.last_updated, time(&server["LastUpdated"]), "{name}");
    }
}

#[test]
fn watch_documents_match_recordings() {
    for file in [
        "api-watch.1.json",
        "api-watch.2.json",
        "legacy-watch.1.json",
        "legacy-watch.2.json",
    ] {
        let recorded = vector(&format!("http/{file}"));
        let snapshot = merged(records_by_name(&serde_json::from_str(&recorded).unwrap()));
        assert_eq!(json::encode_services_by_name(&snapshot), recorded, "{file}");
    }
}

#[test]
fn services_documents_match_recordings() {
    for file in ["api-services.json", "legacy-services.json"] {
        let recorded = vector(&format!("http/{file}"));
        let document: Value = serde_json::from_str(&recorded).unwrap();
        let snapshot = merged(records_by_name(&document["Services"]));
        assert_eq!(
            json::encode_services_and_members(&snapshot),
            recorded,
            "{file}"
        );
    }
}

#[test]
fn services_after_host_death_match_recording() {
    let recorded = vector("http/after-kill-services.json");
    let document: Value = serde_json::from_str(&recorded).unwrap();
    let mut snapshot = merged(records_by_name(&document["Services"]));
    let names = document["ClusterMembers"].as_object().unwrap().keys();
    let members = names.map(|name| (Arc::from(name.as_str()), RecordExpiryPolicy::Refresh));
    snapshot.members = members.collect();
    assert_eq!(snapshot.members.size(), 2);
    assert_eq!(json::encode_services_and_members(&snapshot), recorded);
}

#[test]
fn state_with_dead_host_matches_recording() {
    // Go Sidecar rewrites the records of a dead host. Here the same document must result from the
    // original records and the host's death alone.
    let recorded = vector("http/after-kill-state.json");
    let mut records = records_of_state(&recorded);
    for record in &mut records {
        if record.hostname == "web-03" {
            record.status = Status::Alive;
        }
    }
    let (mut state, now) = received(&[], records);
    assert_eq!(state.mark_member_down("web-03", now).len(), 2);
    let document = serde_json::from_str(&recorded).unwrap();
    let snapshot = stamped(state.snapshot().clone(), &document);
    assert_eq!(json::encode_state(&snapshot), recorded);
}

#[test]
fn single_service_documents_match_recordings() {
    for (file, name) in [
        ("api-services-frontend.json", "frontend"),
        ("api-services-sick.json", "sick"),
        ("after-drain-frontend.json", "frontend"),
    ] {
        let recorded = vector(&format!("http/{file}"));
        let mut document: Value = serde_json::from_str(&recorded).unwrap();
        let snapshot = merged(records_by_name(&document["Services"]));
        let ours = json::encode_service_list(&snapshot, name).unwrap();
        // Go Sidecar lists instances in arbitrary order: sort the recorded ones as this
        // implementation does, then write them with the same indentation.
        let instances = document["Services"][name].as_array_mut().unwrap();
        let by_id: BTreeMap<String, usize> = instances
            .iter()
            .enumerate()
            .map(|(place, record)| (record["ID"].as_str().unwrap().to_owned(), place))
            .collect();
        let blocks: Vec<&str> = recorded
            .split("      {\n        \"ID\"")
            .skip(1)
            .map(|block| block.split("\n      }").next().unwrap())
            .collect();
        let order = snapshot.instances().map(|service| by_id[&service.id]);
        let list: Vec<String> = order
            .map(|place| format!("      {{\n        \"ID\"{}\n      }}", blocks[place]))
            .collect();
        let (head, _) = recorded.split_once("      {\n        \"ID\"").unwrap();
        let (_, tail) = recorded.rsplit_once("      }\n    ]").unwrap();
        assert_eq!(
            ours,
            format!("{head}{}\n    ]{tail}", list.join(",\n")),
            "{file}"
        );
    }
    let snapshot = merged(records_of_state(&vector("http/api-state.json")));
    assert_eq!(json::encode_service_list(&snapshot, "nope"), None);
}

#[test]
fn listener_event_matches_recording() {
    let recorded = vector("http/listener-post.json");
    let document: Value = serde_json::from_str(&recorded).unwrap();
    let event = &document["ChangeEvent"];
    let change = CatalogInstanceChange {
        record: Arc::new(json::decode_record(event["Service"].to_string().as_bytes()).unwrap()),
        previous: Status::from_wire(event["PreviousStatus"].as_i64().unwrap()),
        address_changes: Vec::new(),
        time: time(&event["Time"]),
        derived: false,
    };
    let records = records_of_state(&document["State"].to_string());
    let snapshot = stamped(merged(records), &document["State"]);
    assert_eq!(json::encode_change_event(&snapshot, &change), recorded);
}

/// Collects the plain text of every user message in a file of captured packets.
fn user_messages(value: &Value, messages: &mut Vec<Vec<u8>>) {
    match value {
        Value::Object(map) => {
            if let Some(Value::String(hex)) = map.get("plaintext_hex") {
                let bytes: Vec<u8> = (0..hex.len())
                    .step_by(2)
                    .map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap())
                    .collect();
                // Type 8 is memberlist's user message; the record follows.
                let (kind, record) = bytes.split_first().unwrap();
                assert_eq!(*kind, 8);
                messages.push(record.to_vec());
            }
            map.values()
                .for_each(|inner| user_messages(inner, messages));
        }
        Value::Array(list) => list.iter().for_each(|inner| user_messages(inner, messages)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {}
    }
}

#[test]
fn gossiped_records_match_captures() {
    for (file, status, count) in [
        ("user.json", None, 6),
        ("user_tombstone.json", Some(Status::Tombstone), 3),
        ("user_unhealthy.json", Some(Status::Unhealthy), 3),
    ] {
        let mut messages = Vec::new();
        user_messages(&parsed(&format!("sidecar/{file}")), &mut messages);
        assert_eq!(messages.len(), count, "{file}");
        for message in messages {
            let record = json::decode_record(&message).unwrap();
            assert!(
                status.is_none_or(|status| record.status == status),
                "{file}"
            );
            assert_eq!(json::encode_record(&record).as_bytes(), message, "{file}");
        }
    }
}

#[test]
fn decoding_is_as_tolerant_as_go() {
    let odd = br#"{"iD":"a","NAME":"web","Hostname":"h","Updated":"2026-02-03T10:15:27.5+01:00",
        "Created":null,"Ports":[{"type":"TCP","Port":1}],"Status":9,"Extra":{"deep":[1,2.5]}}"#;
    let record = json::decode_record(odd).unwrap();
    assert_eq!((record.id.as_str(), record.name.as_str()), ("a", "web"));
    assert_eq!(record.updated.to_string(), "2026-02-03T09:15:27.5Z");
    assert_eq!(record.created, Timestamp::go_zero());
    assert_eq!(record.status, Status::Tombstone);
    let port = &record.port_list()[0];
    assert_eq!((port.port, port.service_port), (1, 0));
    for (bad, named) in [
        (&br#"{"ID":"a","Hostname":"h","Status":"0"}"#[..], "Status"),
        (br#"{"ID":"a","Hostname":"h","Status":0.5}"#, "Status"),
        (br#"{"ID":"a","Hostname":"h","Updated":"noon"}"#, "Updated"),
        (
            br#"{"ID":"a","Hostname":"h","Ports":[{"Port":65536}]}"#,
            "Port",
        ),
        (br#"{"ID":"a"}"#, "Hostname"),
        (br#"["ID"]"#, "Service"),
    ] {
        let error = json::decode_record(bad).unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
}

#[test]
fn invalid_utf8_decodes_as_replacement_character() {
    let record =
        json::decode_record(b"{\"ID\":\"a\",\"Name\":\"w\xff\",\"Hostname\":\"h\"}").unwrap();
    assert_eq!(record.name, "w\u{fffd}");
    let state =
        b"{\"Servers\":{\"h\":{\"Services\":{\"a\":{\"ID\":\"a\xfe\",\"Hostname\":\"h\"}}}}}";
    let records = json::decode_state_records(state).unwrap();
    assert_eq!(records[0].as_ref().unwrap().id, "a\u{fffd}");
}

#[test]
fn malformed_record_does_not_hide_the_others() {
    let recorded = br#"{"Servers":{"h":{"Services":{"a":{"ID":"a","Hostname":"h"},"b":{"ID":7}}},
        "g":{"Services":null},"f":null}}"#;
    let records = json::decode_state_records(recorded).unwrap();
    assert_eq!(records.len(), 2);
    assert_eq!(records.iter().filter(|record| record.is_ok()).count(), 1);
    assert!(json::decode_state_records(b"{}").unwrap().is_empty());
    assert!(json::decode_state_records(b"{\"Servers\":[]}").is_err());
}

#[test]
fn strings_are_escaped_like_go() {
    let mut out = String::new();
    json::write_json_string(&mut out, "<a href=\"x\">&\u{2028}\u{1}\u{7f}\t\\é</a>");
    assert_eq!(
        out,
        "\"\\u003ca href=\\\"x\\\"\\u003e\\u0026\\u2028\\u0001\u{7f}\\t\\\\é\\u003c/a\\u003e\""
    );
}

#[test]
fn empty_snapshot_is_a_valid_document() {
    let empty = Snapshot::empty("web-01", "lab");
    assert_eq!(json::encode_services_by_name(&empty), "{}");
    assert_eq!(
        json::encode_services_and_members(&empty),
        "{\n  \"Services\": {},\n  \"ClusterName\": \"lab\"\n}"
    );
    assert_eq!(
        json::encode_state(&empty),
        "{\"Servers\":{},\"LastChanged\":\"1970-01-01T00:00:00Z\",\"ClusterName\":\"lab\",\
         \"Hostname\":\"web-01\"}"
    );
    let mut alone = empty;
    alone
        .members
        .insert_mut("web-01".into(), RecordExpiryPolicy::Membership);
    assert!(
        json::encode_services_and_members(&alone)
            .contains("\"LastUpdated\": \"1970-01-01T00:00:00Z\",\n      \"ServiceCount\": 0\n")
    );
}

#[test]
fn expired_record_is_left_out_of_the_replica() {
    let records = records_of_state(&vector("http/api-state.json"));
    let (mut state, start) = received(&[], records);
    let later = Duration::from_secs(80);
    state.expire_records(Moment {
        wall: start.wall.plus(later),
        monotonic: start.monotonic + later,
    });
    assert!(json::encode_state(state.snapshot()).contains("\"Status\":1"));
    assert!(json::encode_push_pull_state(state.snapshot()).starts_with("{\"Servers\":{},"));
}
