//! Permissions of a service account, as manifests grant them.

use std::{fs, path::Path};

use serde::Deserialize as _;
use serde_json::Value;

/// Rules that bindings of some manifests grant, with the namespace to which each applies; `None` is all.
#[derive(Debug, Default)]
pub(super) struct Rules(Vec<(Option<String>, Value)>);

impl Rules {
    pub(super) fn read(manifests: &[&Path]) -> Self {
        let objects: Vec<Value> = manifests.iter().flat_map(|path| objects(path)).collect();
        let text = |value: &Value| value.as_str().map(str::to_owned);
        let mut rules = Vec::new();
        for binding in &objects {
            let role = &binding["roleRef"];
            // A RoleBinding grants a Role of its own namespace, or a ClusterRole.
            let is_granted = |object: &&Value| {
                let is_named =
                    object["kind"] == role["kind"] && object["metadata"]["name"] == role["name"];
                let is_here = object["metadata"]["namespace"] == binding["metadata"]["namespace"];
                is_named && (is_here || role["kind"] == "ClusterRole")
            };
            let granted = objects.iter().find(is_granted);
            let granted = granted.and_then(|role| role["rules"].as_array());
            let namespace = text(&binding["metadata"]["namespace"]);
            rules.extend(
                granted
                    .into_iter()
                    .flatten()
                    .map(|rule| (namespace.clone(), rule.clone())),
            );
        }
        Self(rules)
    }

    /// Whether the objects of a namespace, or of all, may be listed or watched.
    pub(super) fn allow(&self, verb: &str, plural: &str, namespace: Option<&str>) -> bool {
        let has = |list: &Value, name: &str| {
            let mut list = list.as_array().into_iter().flatten();
            list.any(|entry| entry == name)
        };
        self.0.iter().any(|(place, rule)| {
            let is_here = place.is_none() || place.as_deref() == namespace;
            is_here && has(&rule["resources"], plural) && has(&rule["verbs"], verb)
        })
    }
}

/// The objects of a manifest.
pub(super) fn objects(manifest: &Path) -> Vec<Value> {
    let text = fs::read_to_string(manifest)
        .unwrap_or_else(|error| panic!("{}: {error}", manifest.display()));
    let documents = yaml_serde::Deserializer::from_str(&text);
    let objects = documents.map(|object| Value::deserialize(object).expect("manifests are YAML"));
    objects.collect()
}
