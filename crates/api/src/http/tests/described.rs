//! Tests that `openapi.json` is correct: it lists every path, each path answers, and the answers match their schemas.

use std::collections::BTreeSet;

use axum::http::Method;
use keys::change::KeyChange;

use super::{
    v2::{cluster, own},
    *,
};
use crate::http::{
    commands::ApiVersion,
    router::{ApiEndpoint, RouteError, resolve},
    v2::{OPENAPI, V2Endpoint},
};

fn description() -> Value {
    serde_json::from_str(OPENAPI).expect("the description is JSON")
}

/// Defines the path of every target, and the list of all paths. A new target does not compile without a path, and the
/// test fails if the description lacks it.
macro_rules! paths {
    ($($target:pat => $path:literal,)*) => {
        const PATHS: &[&str] = &[$($path),*];

        fn path_of(target: &ApiEndpoint) -> &'static str {
            match target {
                $($target => $path,)*
            }
        }
    };
}

paths! {
    ApiEndpoint::Home => "/",
    // Covers the page's files, which are not part of the API.
    ApiEndpoint::Ui { .. } => "/ui/",
    ApiEndpoint::UiByName => "/ui/index.html",
    ApiEndpoint::Servers => "/servers",
    ApiEndpoint::Services => "/api/services.json",
    ApiEndpoint::OneService { .. } => "/api/services/{name}.json",
    ApiEndpoint::State => "/api/state.json",
    ApiEndpoint::Watch => "/api/watch",
    ApiEndpoint::Drain { undrain: false, api_version: ApiVersion::Legacy, .. } => "/api/services/{id}/drain",
    ApiEndpoint::Drain { undrain: true, api_version: ApiVersion::Legacy, .. } => "/api/services/{id}/undrain",
    ApiEndpoint::Drain { undrain: false, api_version: ApiVersion::V2, .. } => "/api/v2/instances/{id}/drain",
    ApiEndpoint::Drain { undrain: true, api_version: ApiVersion::V2, .. } => "/api/v2/instances/{id}/undrain",
    ApiEndpoint::ChangeKeys(KeyChange::Rotate) => "/api/v2/gossip-keys/rotate",
    ApiEndpoint::ChangeKeys(KeyChange::Finish) => "/api/v2/gossip-keys/finish",
    ApiEndpoint::ChangeKeys(KeyChange::Open) => "/api/v2/gossip-keys/open",
    // Targets for OPTIONS and for unsupported formats share the path of another target.
    ApiEndpoint::Preflight => "/api/services.json",
    ApiEndpoint::UnknownExtension { .. } => "/api/services.json",
    ApiEndpoint::EnvoyRegistration { .. } => "/v1/registration/{service}",
    ApiEndpoint::EnvoyClusters => "/v1/clusters",
    ApiEndpoint::EnvoyListeners => "/v1/listeners",
    ApiEndpoint::Profile => "/debug/pprof/profile",
    ApiEndpoint::Metrics => "/metrics",
    ApiEndpoint::Health => "/health",
    ApiEndpoint::Ready => "/ready",
    ApiEndpoint::V2(V2Endpoint::OpenApi) => "/api/v2/openapi.json",
    ApiEndpoint::V2(V2Endpoint::Overview) => "/api/v2/overview",
    ApiEndpoint::V2(V2Endpoint::Services) => "/api/v2/services",
    ApiEndpoint::V2(V2Endpoint::Service { .. }) => "/api/v2/services/{name}",
    ApiEndpoint::V2(V2Endpoint::Instances) => "/api/v2/instances",
    ApiEndpoint::V2(V2Endpoint::Instance { .. }) => "/api/v2/instances/{host}/{id}",
    ApiEndpoint::V2(V2Endpoint::Hosts) => "/api/v2/hosts",
    ApiEndpoint::V2(V2Endpoint::Routes) => "/api/v2/routes",
    ApiEndpoint::V2(V2Endpoint::Local) => "/api/v2/local",
    ApiEndpoint::V2(V2Endpoint::Settings) => "/api/v2/settings",
    ApiEndpoint::V2(V2Endpoint::Proxy) => "/api/v2/proxy",
    ApiEndpoint::V2(V2Endpoint::Changes) => "/api/v2/changes",
    ApiEndpoint::V2(V2Endpoint::Events) => "/api/v2/events",
    ApiEndpoint::V2(V2Endpoint::History) => "/api/v2/history",
    ApiEndpoint::V2(V2Endpoint::Traffic) => "/api/v2/traffic",
    ApiEndpoint::V2(V2Endpoint::Wait { .. }) => "/api/v2/wait/{name}",
    ApiEndpoint::V2(V2Endpoint::Explain(_)) => "/api/v2/explain/{subject}",
}

#[test]
fn the_openapi_document_lists_exactly_the_existing_paths() {
    let description = description();
    let described = description["paths"].as_object().unwrap();
    let mut deprecated = BTreeSet::new();
    for (template, methods) in described {
        let path = template.replace(['{', '}'], "");
        for (method, operation) in methods.as_object().unwrap() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let found = resolve(&method, &path);
            let target = found.unwrap_or_else(|refusal| panic!("{method} {path}: {refusal:?}"));
            if operation["deprecated"] == true {
                deprecated.insert(template.as_str());
                assert_eq!(path_of(&target), format!("/api{template}"));
            } else {
                assert_eq!(path_of(&target), template);
            }
        }
        for method in [Method::POST, Method::GET, Method::DELETE] {
            let name = method.as_str().to_lowercase();
            // For GET, this is the path of an instance with the same name as the command.
            let is_other = method == Method::GET && template.starts_with("/api/v2/instances/{id}/");
            if methods.get(&name).is_none() && !is_other {
                let refused = resolve(&method, &path);
                assert_eq!(
                    refused,
                    Err(RouteError::MethodNotAllowed),
                    "{method} {path}"
                );
            }
        }
    }
    assert_eq!(
        deprecated,
        BTreeSet::from(["/services.json", "/state.json", "/watch"])
    );
    for path in PATHS {
        assert!(described.contains_key(*path), "{path} is not described");
    }
}

/// Checks that all references resolve.
fn expect_references(value: &Value, description: &Value) {
    match value {
        Value::Object(members) => {
            if let Some(Value::String(reference)) = members.get("$ref") {
                let pointer = reference.strip_prefix('#').expect("a local reference");
                assert!(description.pointer(pointer).is_some(), "{reference}");
            }
            members
                .values()
                .for_each(|it| expect_references(it, description));
        }
        Value::Array(elements) => elements
            .iter()
            .for_each(|it| expect_references(it, description)),
        _ => {}
    }
}

#[test]
fn the_openapi_document_is_valid_openapi_3_1() {
    let description = description();
    assert_eq!(description["openapi"], "3.1.0");
    for key in ["title", "version"] {
        assert!(description["info"][key].is_string(), "info.{key}");
    }
    expect_references(&description, &description);
    let mut ids = BTreeSet::new();
    for (path, methods) in description["paths"].as_object().unwrap() {
        assert!(path.starts_with('/'), "{path}");
        for (method, operation) in methods.as_object().unwrap() {
            let what = format!("{method} {path}");
            let id = operation["operationId"].as_str().expect("an id");
            assert!(ids.insert(id.to_owned()), "{what}: {id} is taken");
            let responses = operation["responses"].as_object().expect("responses");
            for (status, response) in responses {
                let reference = response["$ref"].as_str();
                let response = reference.map_or(response, |reference| {
                    description.pointer(&reference[1..]).unwrap()
                });
                assert!(response["description"].is_string(), "{what}: {status}");
            }
            // Each variable in the path is a required parameter.
            let parameters = operation["parameters"].as_array();
            let named: BTreeSet<_> = parameters
                .into_iter()
                .flatten()
                .map(|it| match it["$ref"].as_str() {
                    Some(reference) => description.pointer(&reference[1..]).unwrap(),
                    None => it,
                })
                .filter(|it| it["in"] == "path" && it["required"] == true)
                .map(|it| format!("{{{}}}", it["name"].as_str().unwrap()))
                .collect();
            let variables = path.split('/').filter_map(|it| {
                let end = it.find('}')?;
                Some(it[..=end].to_owned())
            });
            assert_eq!(named, variables.collect(), "{what}");
        }
    }
}

/// Returns the errors of `instance` under a schema of the description.
pub(super) fn faults(schema: &str, instance: &Value) -> Vec<String> {
    let mut description = description();
    let schema = serde_json::json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$ref": format!("#/components/schemas/{schema}"),
        "components": description["components"].take(),
    });
    let validator = jsonschema::validator_for(&schema).expect("a schema");
    validator
        .iter_errors(instance)
        .map(|error| format!("{}: {error}", error.instance_path))
        .collect()
}

#[tokio::test]
async fn responses_match_their_schemas() {
    let (handler, mut agent) = handler(cluster().snapshot().clone());
    // A wait ends at once.
    agent.routing_rx.close();
    agent
        .checks_tx
        .send_modify(|all| drop(all.by_instance.insert("0f".into(), own("web"))));
    let routes = Routes::of(&agent.snapshot());
    agent.route(routes);
    agent.tell(instance("web-01", "0f", Status::Draining, 9), Status::Alive);
    loop {
        let answer = handler.handle(&head("GET", "/api/v2/changes", &[])).await;
        if body_text(answer).await.contains("Draining") {
            break;
        }
        tokio::task::yield_now().await;
    }
    let description = description();
    let mut compared = 0;
    for (template, methods) in description["paths"].as_object().unwrap() {
        let content = &methods["get"]["responses"]["200"]["content"]["application/json"];
        let Some(reference) = content["schema"]["$ref"].as_str() else {
            continue;
        };
        let schema = reference.rsplit('/').next().unwrap();
        let path = template
            .replace("{name}", "web")
            .replace("{subject}", "web")
            .replace("{host}", "web-01")
            .replace("{id}", "0f");
        let answer = handler.handle(&head("GET", &path, &[])).await;
        assert_eq!(answer.status(), 200, "{path}");
        let document: Value = serde_json::from_str(&body_text(answer).await).unwrap();
        assert_eq!(faults(schema, &document), [""; 0], "{path}: {document}");
        assert_ne!(
            faults(schema, &serde_json::json!({"version": "1"})),
            [""; 0],
            "{schema} refuses nothing"
        );
        compared += 1;
    }
    assert_eq!(compared, 22);
    for path in [
        "/api/v2/services/nobody",
        "/api/services/nobody.json",
        "/api/v2/instances?a=b",
    ] {
        let answer = handler.handle(&head("GET", path, &[])).await;
        let document: Value = serde_json::from_str(&body_text(answer).await).unwrap();
        assert_eq!(faults("Error", &document), [""; 0], "{path}");
    }
}
