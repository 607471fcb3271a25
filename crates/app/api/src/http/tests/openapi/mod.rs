//! Generates `openapi.json` from the types of `crate::schema`, the table in `paths`, and
//! `frame.json`, which has what no type describes, such as the documents of Go Sidecar.
//! `UPDATE_EXPECT=1 cargo test -p api openapi` writes the file.

mod paths;

use schemars::{Schema, generate::SchemaSettings, transform::RecursiveTransform};
use serde_json::{Value, json};

use crate::schema::{AgentStatusEvent, HelloEvent, MissedChangesEvent, TrafficEvent};

/// Longest value that is written on one line, in bytes.
const LINE_BYTES_MAX: usize = 200;
/// Keys that are written first, in this order.
const FIRST_KEYS: [&str; 7] = [
    "openapi",
    "info",
    "servers",
    "tags",
    "paths",
    "summary",
    "description",
];

#[test]
fn openapi_file_is_generated_from_the_types() {
    let mut settings = SchemaSettings::draft2020_12().for_serialize();
    settings.definitions_path = "/components/schemas".into();
    let mut types = settings
        .with_transform(RecursiveTransform(simplify))
        .into_generator();
    let mut document: Value = serde_json::from_str(include_str!("frame.json")).unwrap();
    for operation in paths::operations(&mut types) {
        let (method, path) = operation.request.split_once(' ').unwrap();
        document["paths"][path][method.to_lowercase()] = operation.fields;
    }
    // The data of server-sent events.
    types.subschema_for::<HelloEvent>();
    types.subschema_for::<MissedChangesEvent>();
    types.subschema_for::<AgentStatusEvent>();
    types.subschema_for::<TrafficEvent>();
    let schemas = &mut document["components"]["schemas"];
    for (name, schema) in types.take_definitions(true) {
        assert!(schemas.get(&name).is_none(), "{name} is described twice");
        schemas[name] = schema;
    }
    refine(schemas);
    expect_test::expect_file!["../../v2/openapi.json"].assert_eq(&(printed(&document, "") + "\n"));
}

/// Removes keys that matter only to Rust deserialisers, and line breaks from descriptions.
fn simplify(schema: &mut Schema) {
    schema.remove("default");
    schema.remove("readOnly");
    if schema
        .get("format")
        .is_some_and(|format| format != "date-time")
    {
        schema.remove("format");
    }
    if let Some(Value::String(description)) = schema.get_mut("description") {
        *description = description.replace('\n', " ").replace("`None`", "null");
    }
}

/// Narrows values that the types hold as plain strings and numbers.
fn refine(schemas: &mut Value) {
    let time = r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-9]{2}(\.[0-9]{1,9})?Z$";
    schemas["Time"]["pattern"] = time.into();
    let versioned = "Overview Services Instances InstanceDetail Hosts Routes Hello";
    let states = ["listing", "following", "unreachable", "invalid"];
    for (owners, key, constraint) in [
        (versioned, "version", named("Version")),
        ("Instance ServiceSummary", "mode", named("Mode")),
        ("Change", "id", named("ChangeId")),
        ("Changes Hello Reset", "last", named("ChangeId")),
        (
            "Changes",
            "changes",
            json!({ "maxItems": crate::http::RETAINED_CHANGES_MAX }),
        ),
        ("Source", "since", named("Time")),
        ("Source", "state", json!({ "enum": states })),
        ("CheckEvidence", "at", named("Time")),
        ("Damped", "until", named("Time")),
        (
            "ClosedPath",
            "direction",
            json!({ "enum": ["from_peer", "to_peer"] }),
        ),
        ("Overview Agent", "encrypted", json!({ "type": "boolean" })),
    ] {
        for owner in owners.split(' ') {
            let property = schemas[owner]["properties"][key].as_object_mut();
            let property = property.unwrap_or_else(|| panic!("{owner} has no {key}"));
            property.extend(constraint.as_object().unwrap().clone());
        }
    }
}

/// Formats JSON with short values on one line.
fn printed(value: &Value, indent: &str) -> String {
    let (line, inner) = (value.to_string(), format!("{indent}  "));
    let (brackets, members): (_, Vec<String>) = match value {
        Value::Object(members) if line.len() > LINE_BYTES_MAX => {
            let mut members: Vec<_> = members.iter().collect();
            members.sort_by_key(|(key, _)| {
                FIRST_KEYS.iter().take_while(|first| *first != key).count()
            });
            let members = members.into_iter();
            let members =
                members.map(|(key, value)| format!("{key:?}: {}", printed(value, &inner)));
            (['{', '}'], members.collect())
        }
        Value::Array(elements) if line.len() > LINE_BYTES_MAX => {
            let elements = elements.iter().map(|element| printed(element, &inner));
            (['[', ']'], elements.collect())
        }
        _ => return line,
    };
    let ([open, close], members) = (brackets, members.join(&format!(",\n{inner}")));
    format!("{open}\n{inner}{members}\n{indent}{close}")
}

/// Returns a reference to a schema.
fn named(name: &str) -> Value {
    json!({ "$ref": format!("#/components/schemas/{name}") })
}

/// One method of one path.
struct Operation {
    /// `METHOD PATH`.
    request: &'static str,
    fields: Value,
}

impl Operation {
    fn new(request: &'static str, id: &str, tags: &[&str]) -> Self {
        let fields = json!({ "operationId": id, "tags": tags });
        Self { request, fields }
    }

    fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        self.fields[key] = value.into();
        self
    }

    fn summary(self, summary: &str) -> Self {
        self.with("summary", summary)
    }

    /// Requires a request from this host, or a token.
    fn secured(self) -> Self {
        self.with("security", json!([{}, { "token": [] }]))
    }

    /// Adds a parameter that is a plain string.
    fn text(self, place: &str, name: &str, description: &str) -> Self {
        self.parameter(place, name, description, json!({ "type": "string" }))
    }

    fn parameter(self, place: &str, name: &str, description: &str, schema: Value) -> Self {
        let mut parameter =
            json!({ "in": place, "name": name, "description": description, "schema": schema });
        if place == "path" {
            parameter["required"] = true.into();
        }
        self.add_parameter(parameter)
    }

    /// Adds a parameter of `frame.json`.
    fn shared_parameter(self, name: &str) -> Self {
        self.add_parameter(json!({ "$ref": format!("#/components/parameters/{name}") }))
    }

    fn add_parameter(self, parameter: Value) -> Self {
        let parameters = self.fields["parameters"].as_array();
        let mut parameters = parameters.cloned().unwrap_or_default();
        parameters.push(parameter);
        self.with("parameters", parameters)
    }

    /// Adds a response without a body.
    fn empty(mut self, status: u16, description: &str) -> Self {
        self.fields["responses"][status.to_string()]["description"] = description.into();
        self
    }

    fn json(self, status: u16, description: &str, schema: impl Into<Value>) -> Self {
        self.content(status, description, "application/json", schema.into())
    }

    fn content(mut self, status: u16, description: &str, media_type: &str, schema: Value) -> Self {
        self.fields["responses"][status.to_string()]["content"][media_type]["schema"] = schema;
        self.empty(status, description)
    }

    /// Adds responses of `frame.json`.
    fn or(mut self, names: &[&str]) -> Self {
        let responses = &mut self.fields["responses"];
        for name in names {
            let status = match *name {
                "NotModified" => {
                    responses["200"]["headers"]["ETag"]["$ref"] =
                        "#/components/headers/ETag".into();
                    "304"
                }
                "BadQuery" => "400",
                "Forbidden" => "403",
                "NotOfThisHost" => "404",
                "Misdirected" => "421",
                "Unavailable" => "503",
                _ => panic!("there is no response {name}"),
            };
            responses[status]["$ref"] = format!("#/components/responses/{name}").into();
        }
        self
    }
}
