//! Recorded messages of released versions, from `tests/vectors/worker`, and tests that both sides
//! understand each other.

use std::mem::discriminant;

use serde::Deserialize;
use serde_json::Value;
use sys::release_fixtures;

use super::{
    WorkerSettings,
    driver::worker_hello,
    messages::{FromWorker, ToWorker},
};

/// The recorded worker protocol messages of one released version.
pub(super) struct ReleaseProtocolFixture {
    pub(super) name: String,
    /// Messages that this release's worker sent to the next agent. The last one hands over the
    /// ports.
    pub(super) from_proxy: Vec<Value>,
    /// Number of sockets that the worker sent after its handover message.
    pub(super) sockets: usize,
    /// Messages that this release's agent sent to a worker of another version.
    to_proxy: Vec<Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum RecordedProtocolLine {
    FromProxy(Value),
    Sockets(usize),
    ToProxy(Value),
}

pub(super) fn recorded_releases() -> Vec<ReleaseProtocolFixture> {
    let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/vectors/worker");
    let files = std::fs::read_dir(directory).unwrap();
    let files = files.map(|file| file.unwrap().path());
    let files = files.filter(|path| path.extension().is_some_and(|kind| kind == "jsonl"));
    let versions = files.map(|path| {
        let mut version = ReleaseProtocolFixture {
            name: path.file_stem().unwrap().to_string_lossy().into_owned(),
            from_proxy: Vec::new(),
            sockets: 0,
            to_proxy: Vec::new(),
        };
        for line in std::fs::read_to_string(&path).unwrap().lines() {
            match sys::json::decode(line).unwrap() {
                RecordedProtocolLine::FromProxy(message) => version.from_proxy.push(message),
                RecordedProtocolLine::Sockets(count) => version.sockets = count,
                RecordedProtocolLine::ToProxy(message) => version.to_proxy.push(message),
            }
        }
        version
    });
    versions.collect()
}

fn has_same_json_type(recorded: &Value, ours: &Value) -> bool {
    recorded.is_null() || ours.is_null() || discriminant(recorded) == discriminant(ours)
}

#[test]
fn messages_keep_every_field_that_released_versions_require() {
    let settings = WorkerSettings {
        bind: [192, 168, 168, 168].into(),
        gossip_port: 7946,
        log_level: "INFO".to_owned(),
        log_format: sys::log::log_format::LogFormat::Text,
        threads: None,
        open_files: 1024,
        can_steer: true,
        can_detach: true,
        follows_exclusions: true,
        options: proxy::builtin::BuiltinProxyOptions::default(),
    };
    let versions = recorded_releases();
    assert!(!versions.is_empty());
    for version in versions {
        for recorded in &version.from_proxy {
            let ours = match serde_json::from_value(recorded.clone()).unwrap() {
                FromWorker::Hello(_) => FromWorker::Hello(worker_hello(&settings)),
                message => message,
            };
            let ours = serde_json::to_value(ours).unwrap();
            let fields =
                release_fixtures::differing_json_paths(recorded, &ours, has_same_json_type);
            assert_eq!(fields, [""; 0], "{}", version.name);
        }
    }
}

/// Checks the worker messages recorded from whole clusters. Unlike those in `tests/vectors/worker`,
/// they cover projects, tunnels and sticky routes.
#[test]
fn recorded_cluster_messages_round_trip() {
    release_fixtures::assert_messages_round_trip::<FromWorker>(
        release_fixtures::distinct_lines_across_releases("proxy.jsonl"),
    );
}

#[test]
fn commands_of_released_agents_are_understood() {
    for version in recorded_releases() {
        let commands = version.to_proxy.into_iter();
        let commands: Vec<ToWorker> = commands
            .map(|command| serde_json::from_value(command).unwrap())
            .collect();
        let knows = |kind: fn(&ToWorker) -> bool| commands.iter().any(kind);
        assert!(knows(|command| matches!(command, ToWorker::HandOver)));
        assert!(knows(|command| matches!(command, ToWorker::Stop)));
    }
}
