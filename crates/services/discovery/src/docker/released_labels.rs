//! Tests that the labels of every released version still have an effect.

use serde_json::{Map, Value, json};

use super::{
    fixtures::{default_context, parse},
    labels::to_instance,
};

/// Describes the instance that the agent derives from a container with these labels, ignoring
/// warnings.
fn describe_instance(labels: &[&str]) -> String {
    let pairs = labels.iter().map(|label| label.split_once('=').unwrap());
    let labels = Map::from_iter(pairs.map(|(name, value)| (name.to_owned(), Value::from(value))));
    let container = parse(json!({
        "Id": "a1b2c3d4e5f6a7b8", "Names": ["/web"], "Image": "web", "Created": 1_770_110_127, "State": "running",
        "Labels": labels,
        "Ports": [{ "IP": "0.0.0.0", "PrivatePort": 80, "PublicPort": 8080, "Type": "tcp" }],
        "NetworkSettings": { "Networks": { "lan": { "IPAddress": "172.18.0.2" } } },
    }));
    let instance = to_instance(&container, default_context()).instance;
    format!("{instance:?}")
}

#[test]
fn released_labels_have_an_effect() {
    // Compare against a container that already has one Sidecar label. The mere presence of any
    // Sidecar label changes the instance, and that change must not count as an effect of the label
    // under test.
    let base = "HealthCheckRise=7";
    assert_eq!(
        describe_instance(&[base, "NoSuchLabel=true"]),
        describe_instance(&[base])
    );
    for line in sys::release_fixtures::distinct_lines_across_releases("labels") {
        let labels = Vec::from_iter([base].into_iter().chain(line.split(' ')));
        let (_, preconditions) = labels.split_last().unwrap();
        assert_ne!(
            describe_instance(&labels),
            describe_instance(preconditions),
            "{line}"
        );
    }
}
