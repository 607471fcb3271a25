//! Recorded responses of a Kubernetes API server, for the tests of this crate and for the scripted
//! server of the black-box tests. `tests/vectors/kubernetes/README.md` describes them.

use std::{fs, path::Path};

use serde_json::Value;

/// Returns a recorded response as received, including its headers.
pub(crate) fn recorded_raw_response(name: &str) -> Vec<u8> {
    let file = format!("crates/services/discovery/tests/vectors/kubernetes/{name}.http");
    let directories = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let path = directories
        .map(|directory| directory.join(&file))
        .find(|path| path.exists())
        .unwrap_or_else(|| panic!("there is no {file}"));
    fs::read(path).expect("recordings are readable")
}

/// Returns the body of a recorded response.
pub(crate) fn recorded_response_body(name: &str) -> String {
    let response = String::from_utf8(recorded_raw_response(name)).expect("recordings are UTF-8");
    let (head, mut rest) = response
        .split_once("\r\n\r\n")
        .expect("answers have a head");
    if !head.contains("Transfer-Encoding: chunked") {
        return rest.to_owned();
    }
    let mut body = String::new();
    while let Some((size, chunk)) = rest.split_once("\r\n") {
        let size = usize::from_str_radix(size, 16).expect("chunks begin with their size");
        body += &chunk[..size];
        rest = chunk[size..].trim_start_matches("\r\n");
    }
    body
}

/// Returns the `items` of a recorded list response.
pub(crate) fn recorded_list_items(name: &str) -> Vec<Value> {
    let mut list: Value =
        serde_json::from_str(&recorded_response_body(name)).expect("lists are JSON");
    match list["items"].take() {
        Value::Array(items) => items,
        other => panic!("{name} has {other} instead of items"),
    }
}
