//! Tests that `openapi.json` is correct: it lists every path, each path responds, and the responses
//! match their schemas.

use std::{collections::BTreeSet, sync::LazyLock};

use axum::http::Method;
use keys::rotation::KeyChange;

use super::{v2::cluster, *};
use crate::http::{
    commands::{ApiVersion, DrainCommand},
    router::{ApiCommand, ApiEndpoint, RouteError, endpoint_for_request},
    v2::{OPENAPI_JSON, V2Endpoint},
};

static DESCRIPTION: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(OPENAPI_JSON.decompressed_text()).unwrap());

/// Defines the path of every target, and the list of all paths. A new target does not compile
/// without a path, and the test fails if the description lacks it.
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
    ApiEndpoint::RootRedirect => "/",
    // Covers the page's files, which are not part of the API.
    ApiEndpoint::Ui { .. } => "/ui/",
    ApiEndpoint::UiIndexRedirect => "/ui/index.html",
    ApiEndpoint::Servers => "/servers",
    ApiEndpoint::Services => "/api/services.json",
    ApiEndpoint::OneService { .. } => "/api/services/{name}.json",
    ApiEndpoint::State => "/api/state.json",
    ApiEndpoint::Watch => "/api/watch",
    ApiEndpoint::Command(ApiCommand::Drain(DrainCommand { undrain: false, api_version: ApiVersion::Legacy, .. })) => "/api/services/{id}/drain",
    ApiEndpoint::Command(ApiCommand::Drain(DrainCommand { undrain: true, api_version: ApiVersion::Legacy, .. })) => "/api/services/{id}/undrain",
    ApiEndpoint::Command(ApiCommand::Drain(DrainCommand { undrain: false, api_version: ApiVersion::V2, .. })) => "/api/v2/instances/{id}/drain",
    ApiEndpoint::Command(ApiCommand::Drain(DrainCommand { undrain: true, api_version: ApiVersion::V2, .. })) => "/api/v2/instances/{id}/undrain",
    ApiEndpoint::Command(ApiCommand::ForgetHost(_)) => "/api/v2/hosts/{host}/forget",
    ApiEndpoint::Command(ApiCommand::SetHome(_)) => "/api/v2/homes/{service}",
    ApiEndpoint::Command(ApiCommand::ForgetHome(_)) => "/api/v2/homes/{service}/forget",
    ApiEndpoint::V2(V2Endpoint::Inventories(_)) => "/api/v2/inventories/{name}",
    ApiEndpoint::V2(V2Endpoint::Problems) => "/api/v2/problems",
    ApiEndpoint::Command(ApiCommand::RecordDeploy(_)) => "/api/v2/deploys/{name}",
    ApiEndpoint::Command(ApiCommand::RecordDeployEvent(_)) => "/api/v2/deploys/{name}/events",
    ApiEndpoint::V2(V2Endpoint::DeployStatus(_)) => "/api/v2/deploys/{name}/status",
    ApiEndpoint::V2(V2Endpoint::Daemon) => "/api/v2/engine",
    ApiEndpoint::V2(V2Endpoint::Homes) => "/api/v2/homes",
    ApiEndpoint::Command(ApiCommand::AcquireDeployLock(_)) => "/api/v2/turns/{service}/take",
    ApiEndpoint::Command(ApiCommand::ReleaseDeployLock(_)) => "/api/v2/turns/{service}/end",
    ApiEndpoint::Command(ApiCommand::TakeHold(_)) => "/api/v2/holds/{service}/take",
    ApiEndpoint::Command(ApiCommand::EndHold(_)) => "/api/v2/holds/{service}/end",
    ApiEndpoint::Command(ApiCommand::DrainHost) => "/api/v2/host/drain",
    ApiEndpoint::Command(ApiCommand::UndrainHost) => "/api/v2/host/undrain",
    ApiEndpoint::Command(ApiCommand::ChangeKeys(KeyChange::Rotate)) => "/api/v2/gossip-keys/rotate",
    ApiEndpoint::Command(ApiCommand::ChangeKeys(KeyChange::Finish)) => "/api/v2/gossip-keys/finish",
    ApiEndpoint::Command(ApiCommand::ChangeKeys(KeyChange::Open)) => "/api/v2/gossip-keys/open",
    ApiEndpoint::Command(ApiCommand::Expel(_)) | ApiEndpoint::Command(ApiCommand::ChangeKeys(KeyChange::Expel)) => "/api/v2/hosts/{host}/expel",
    ApiEndpoint::Command(ApiCommand::Join) => "/api/v2/host/join",
    ApiEndpoint::Command(ApiCommand::Invite) => "/api/v2/invitations",
    ApiEndpoint::Command(ApiCommand::InviteGuest) => "/api/v2/guests",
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
    ApiEndpoint::V2(V2Endpoint::Access) => "/api/v2/access",
    ApiEndpoint::V2(V2Endpoint::Overview) => "/api/v2/overview",
    ApiEndpoint::V2(V2Endpoint::Services) => "/api/v2/services",
    ApiEndpoint::V2(V2Endpoint::Service { .. }) => "/api/v2/services/{name}",
    ApiEndpoint::V2(V2Endpoint::Instances) => "/api/v2/instances",
    ApiEndpoint::V2(V2Endpoint::Instance { .. }) => "/api/v2/instances/{host}/{id}",
    ApiEndpoint::V2(V2Endpoint::Hosts) => "/api/v2/hosts",
    ApiEndpoint::V2(V2Endpoint::Admissions) => "/api/v2/admissions",
    ApiEndpoint::V2(V2Endpoint::Routes) => "/api/v2/routes",
    ApiEndpoint::V2(V2Endpoint::Local) => "/api/v2/local",
    ApiEndpoint::V2(V2Endpoint::Settings) => "/api/v2/settings",
    ApiEndpoint::V2(V2Endpoint::Proxy) => "/api/v2/proxy",
    ApiEndpoint::V2(V2Endpoint::Changes) => "/api/v2/changes",
    ApiEndpoint::V2(V2Endpoint::Events) => "/api/v2/events",
    ApiEndpoint::V2(V2Endpoint::History) => "/api/v2/history",
    ApiEndpoint::V2(V2Endpoint::Traffic) => "/api/v2/traffic",
    ApiEndpoint::V2(V2Endpoint::Wait { .. }) => "/api/v2/wait/{name}",
    ApiEndpoint::V2(V2Endpoint::Named(_)) => "/api/v2/names/{name}",
    ApiEndpoint::V2(V2Endpoint::Explain(_)) => "/api/v2/explain/{subject}",
}

#[test]
fn openapi_document_lists_exactly_the_existing_paths() {
    let described = DESCRIPTION["paths"].as_object().unwrap();
    let mut deprecated = Vec::new();
    for (template, methods) in described {
        let path = template.replace(['{', '}'], "");
        for (method, operation) in methods.as_object().unwrap() {
            let method: Method = method.to_uppercase().parse().unwrap();
            let target = endpoint_for_request(&method, &path);
            let target = target.unwrap_or_else(|refusal| panic!("{method} {path}: {refusal:?}"));
            if operation["deprecated"] == true {
                deprecated.push(template.as_str());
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
                let refusal = endpoint_for_request(&method, &path).unwrap_err();
                assert_eq!(refusal, RouteError::MethodNotAllowed, "{method} {path}");
            }
        }
    }
    assert_eq!(deprecated, ["/services.json", "/state.json", "/watch"]);
    for path in PATHS {
        assert!(described.contains_key(*path), "{path} is not described");
    }
}

/// Returns the target of a reference, which must exist, or else the value itself.
fn resolved(value: &Value) -> &Value {
    let target = |reference: &str| DESCRIPTION.pointer(reference.strip_prefix('#')?);
    let reference = value["$ref"].as_str();
    reference.map_or(value, |reference| target(reference).expect(reference))
}

/// Checks that all references resolve.
fn expect_references(value: &Value) {
    resolved(value);
    match value {
        Value::Object(members) => members.values().for_each(expect_references),
        Value::Array(elements) => elements.iter().for_each(expect_references),
        _ => {}
    }
}

#[test]
fn openapi_document_is_valid_openapi_3_1() {
    assert_eq!(DESCRIPTION["openapi"], "3.1.0");
    for key in ["title", "version"] {
        assert!(DESCRIPTION["info"][key].is_string(), "info.{key}");
    }
    expect_references(&DESCRIPTION);
    let mut ids = BTreeSet::new();
    for (path, methods) in DESCRIPTION["paths"].as_object().unwrap() {
        assert!(path.starts_with('/'), "{path}");
        for (method, operation) in methods.as_object().unwrap() {
            let request = format!("{method} {path}");
            let id = operation["operationId"].as_str().expect("operationId");
            assert!(ids.insert(id.to_owned()), "{request}: {id} is taken");
            let responses = operation["responses"].as_object().expect("responses");
            for (status, response) in responses {
                let description = &resolved(response)["description"];
                assert!(description.is_string(), "{request}: {status}");
            }
            // Each variable in the path is a required parameter.
            let parameters = operation["parameters"].as_array().into_iter().flatten();
            let required: BTreeSet<_> = parameters
                .map(resolved)
                .filter(|parameter| parameter["in"] == "path" && parameter["required"] == true)
                .map(|parameter| parameter["name"].as_str().unwrap())
                .collect();
            let variables = path.split(['{', '}']).skip(1).step_by(2);
            assert_eq!(required, variables.collect(), "{request}");
        }
    }
}

/// Returns a validator that lists the violations of a schema of the description.
pub(super) fn violations(schema: &str) -> impl Fn(&Value) -> Vec<String> {
    let schema = json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "$ref": format!("#/components/schemas/{schema}"),
        "components": DESCRIPTION["components"],
    });
    // A validator crate would add 40 packages to every `cargo test`, and change the features of
    // `regex`.
    move |document| {
        let directory = tempfile::tempdir().unwrap();
        for (name, content) in [("schema", &schema), ("document", document)] {
            fs::write(directory.path().join(name), content.to_string()).unwrap();
        }
        let output = std::process::Command::new("jsonschema")
            .args([
                "--error-format",
                "violation {error.json_path}: {error.message}\n",
            ])
            .args(["--instance", "document", "schema"])
            .current_dir(&directory)
            .output()
            .expect("this test needs jsonschema: apt-get install -y python3-jsonschema");
        let log = String::from_utf8_lossy(&output.stderr);
        let violations = log
            .lines()
            .filter_map(|line| line.strip_prefix("violation "));
        let violations = Vec::from_iter(violations.map(str::to_owned));
        assert_eq!(output.status.success(), violations.is_empty(), "{log}");
        violations
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "needs jsonschema; tests/run runs it"]
async fn responses_match_their_schemas() {
    let (handler, mut agent) = handler(cluster().snapshot().clone());
    // Make wait requests return at once.
    agent.routing_rx.close();
    agent.route(Routes::from_snapshot(&agent.snapshot()));
    agent.announce(Status::Draining);
    agent.recorded().await;
    let mut compared = 0;
    for (template, methods) in DESCRIPTION["paths"].as_object().unwrap() {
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
        let (document, violations) = (handler.document(&path).await, violations(schema));
        assert_eq!(violations(&document), [""; 0], "{path}: {document}");
        assert_ne!(violations(&json!({"version": "1"})), [""; 0], "{schema}");
        compared += 1;
    }
    assert_eq!(compared, 30);
    for path in [
        "/api/v2/services/unknown",
        "/api/services/unknown.json",
        "/api/v2/instances?a=b",
    ] {
        let error = handler.get(path).await.json();
        assert_eq!(violations("Error")(&error), [""; 0], "{path}");
    }
}
