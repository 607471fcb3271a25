//! Regression tests for the fuzz corpora, without a fuzzer: each input of `fuzz/corpus` runs
//! through the code of its target.

#[allow(unreachable_pub, reason = "there it is a library")]
#[path = "../../../fuzz/src/lib.rs"]
mod targets;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use data_encoding::BASE64;

fn fuzz() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../fuzz")
}

/// Runs every input of a target. A panic names the input.
fn run(target: &str, body: fn(&[u8])) {
    let path = fuzz().join(format!("corpus/{target}.txt"));
    let corpus = fs::read_to_string(path).expect("each target has a corpus");
    assert!(!corpus.is_empty(), "{target} has no inputs");
    for line in corpus.lines() {
        let (name, encoded) = line.split_once(' ').expect("a name and an input");
        let input = BASE64.decode(encoded.as_bytes()).expect(name);
        let outcome = std::panic::catch_unwind(|| body(&input));
        assert!(outcome.is_ok(), "{target} fails on {name}");
    }
}

#[test]
fn packet() {
    run("packet", targets::packet::run);
}

#[test]
fn stream() {
    run("stream", targets::stream::run);
}

#[test]
fn node() {
    run("node", targets::node::run);
}

#[test]
fn catalog_json() {
    run("catalog_json", targets::catalog_json::run);
}

#[test]
fn template() {
    run("template", targets::template::run);
}

#[test]
fn join_line() {
    run("join_line", targets::join_line::run);
}

#[test]
fn peer_question() {
    run("peer_question", targets::peer_question::run);
}

#[test]
fn guest() {
    run("guest", guest::fuzz::run);
}

#[cfg(target_os = "linux")]
#[test]
fn stand_in() {
    run("stand_in", targets::stand_in::run);
}

#[test]
fn every_target_is_run() {
    let names = |directory: &str| -> BTreeSet<String> {
        let entries = fs::read_dir(fuzz().join(directory)).expect("readable");
        let paths = entries.map(|entry| entry.expect("readable").path());
        paths
            .map(|path| {
                path.file_stem()
                    .expect("a name")
                    .to_string_lossy()
                    .into_owned()
            })
            .collect()
    };
    // The crate `proxy` runs the first two.
    let run = [
        "http1",
        "tunnel",
        "join_line",
        "peer_question",
        "guest",
        "stand_in",
        "packet",
        "stream",
        "node",
        "catalog_json",
        "template",
    ];
    assert_eq!(names("fuzz_targets"), run.map(String::from).into());
    assert_eq!(names("corpus"), run.map(String::from).into());
}
