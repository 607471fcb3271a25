//! Tests that the API has the paths, parameters and keys of every released version.

use std::collections::BTreeSet;

use serde_json::Value;

/// Collects the names in an OpenAPI description, each with its path. Schema names are left out: no
/// client sees them.
struct Names<'a> {
    description: &'a Value,
    /// The references being followed, to detect a schema that contains itself.
    open: Vec<&'a str>,
    found: BTreeSet<String>,
}

impl<'a> Names<'a> {
    fn of(description: &'a Value) -> BTreeSet<String> {
        let mut names = Self {
            description,
            open: Vec::new(),
            found: BTreeSet::new(),
        };
        for (path, operations) in description["paths"].as_object().unwrap() {
            for (method, operation) in operations.as_object().unwrap() {
                names.visit(&format!("{method} {path}"), operation);
            }
        }
        // No path refers to the data of server-sent events.
        for event in ["Hello", "Reset", "AgentEvent", "Traffic"] {
            names.visit(event, &description["components"]["schemas"][event]);
        }
        names.found
    }

    fn visit(&mut self, place: &str, node: &'a Value) {
        self.found.insert(place.to_owned());
        for (keyword, value) in node.as_object().into_iter().flatten() {
            let listed = match value {
                Value::Array(values) => values.as_slice(),
                single => std::slice::from_ref(single),
            };
            match keyword.as_str() {
                "$ref" => self.follow(place, value.as_str().unwrap()),
                "properties" | "responses" | "content" => {
                    for (name, child) in value.as_object().unwrap() {
                        self.visit(&format!("{place} {name}"), child);
                    }
                }
                "name" => self.found.extend([format!("{place} {value}")]),
                "type" | "enum" | "const" => {
                    self.found
                        .extend(listed.iter().map(|one| format!("{place}: {one}")));
                }
                "schema"
                | "items"
                | "additionalProperties"
                | "anyOf"
                | "oneOf"
                | "allOf"
                | "parameters"
                | "requestBody" => {
                    listed.iter().for_each(|child| self.visit(place, child));
                }
                _ => {}
            }
        }
    }

    fn follow(&mut self, place: &str, reference: &'a str) {
        if !self.open.contains(&reference) {
            self.open.push(reference);
            self.visit(place, self.description.pointer(&reference[1..]).unwrap());
            self.open.pop();
        }
    }
}

#[test]
fn released_paths_parameters_and_keys_exist() {
    let ours = Names::of(&serde_json::from_str(include_str!("../v2/openapi.json")).unwrap());
    for (release, text) in sys::release_fixtures::fixture_files("openapi.json") {
        let theirs = Names::of(&serde_json::from_str(&text).unwrap());
        let sample = "get /api/v2/hosts 200 application/json hosts kind: \"go-sidecar\"";
        assert!(theirs.contains(sample), "{theirs:#?}");
        assert_eq!(
            Vec::from_iter(theirs.difference(&ours)),
            [""; 0],
            "{release}"
        );
    }
}
