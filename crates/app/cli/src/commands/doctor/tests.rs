//! Tests of the diagnosis, with resources that the tests create and with scripted agents.

use std::net::TcpListener;

use config::testing::{config_from_variables, try_config_from_variables};

use super::*;
use crate::api_client::{
    scripted::{self, ResponseScript},
    settings,
};

/// Returns a configuration that needs no resources of the machine, with these variables added.
fn minimal_config(others: &[(&str, &str)]) -> Config {
    let variables = [
        ("SIDECAR_DISCOVERY", ""),
        ("SIDECAR_BIND_IP", "127.0.0.1"),
        ("SIDECAR_ADVERTISE_IP", "127.0.0.1"),
        ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1"),
    ];
    config_from_variables(&[&variables, others].concat())
}

fn of<'a>(findings: &'a [DiagnosticStep], step: &str) -> Vec<&'a DiagnosticStep> {
    Vec::from_iter(findings.iter().filter(|finding| finding.step == step))
}

/// Returns the only finding of a step, which is a failure.
fn failure<'a>(findings: &'a [DiagnosticStep], step: &str) -> &'a DiagnosticStep {
    assert_eq!(
        states(findings, step),
        [FindingStatus::Failed],
        "{findings:?}"
    );
    of(findings, step)[0]
}

fn states(findings: &[DiagnosticStep], step: &str) -> Vec<FindingStatus> {
    Vec::from_iter(of(findings, step).iter().map(|finding| finding.state))
}

#[tokio::test]
async fn every_invalid_variable_is_reported() {
    let bad =
        try_config_from_variables(&[("SIDECAR_BIND_PORT", "0"), ("SIDECAR_HTTP_BIND", "here")]);
    let findings = run_all_checks(None, bad, None).await.unwrap();
    assert_eq!(states(&findings, "config"), [FindingStatus::Failed; 2]);
    assert!(findings.iter().all(|finding| finding.fix.is_some()));
}

#[tokio::test]
async fn busy_port_is_reported_with_its_owner() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let config = minimal_config(&[
        ("SIDECAR_BIND_PORT", &port),
        ("SIDECAR_HTTP_BIND", &format!("127.0.0.1:{port}")),
        ("SIDECAR_DNS_BIND", &format!("127.0.0.1:{port}")),
    ]);
    let findings = host::check_host_requirements(&config).await;
    for step in ["gossip", "api", "dns"] {
        let finding = failure(&findings, step);
        let owner = format!("(pid {})", std::process::id());
        let names_owner = finding.cause.as_ref().unwrap().contains(&owner);
        assert!(names_owner || !cfg!(target_os = "linux"), "{finding:?}");
        assert!(finding.command.as_ref().unwrap().starts_with("SIDECAR_"));
    }
}

#[tokio::test]
async fn readable_key_files_are_reported_without_their_keys() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys");
    let key = crate::keygen::generate_gossip_key(32).unwrap();
    std::fs::write(&path, format!("{}\n", key.as_str())).unwrap();
    let config = minimal_config(&[("SIDECAR_GOSSIP_KEY_FILE", path.to_str().unwrap())]);
    for (mode, state) in [
        (0o600, FindingStatus::Ok),
        (0o640, FindingStatus::Ok),
        (0o644, FindingStatus::Failed),
    ] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let findings = files::check_secret_files(&config, false).await;
        assert_eq!(states(&findings, "keys"), [state], "{mode:o}");
        assert!(!format!("{findings:?}").contains(&key.as_str()[..16]));
    }
    std::fs::write(&path, format!("{}x\n", key.as_str())).unwrap();
    let findings = files::check_secret_files(&config, false).await;
    assert_eq!(states(&findings, "keys"), [FindingStatus::Failed]);
    assert!(!format!("{findings:?}").contains(&key.as_str()[..16]));
}

#[tokio::test]
async fn missing_programs_and_engines_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let socket = format!("unix://{}/docker.sock", dir.path().display());
    let config = minimal_config(&[
        ("SIDECAR_PROXY", "haproxy"),
        ("SIDECAR_HAPROXY_BINARY", "/no/such/haproxy"),
        ("SIDECAR_DISCOVERY", "docker"),
        ("DOCKER_URL", &socket),
    ]);
    failure(&host::check_host_requirements(&config).await, "haproxy");
    let findings = sources::check_discovery_sources(&config).await;
    let remedy = failure(&findings, "docker").fix.as_ref().unwrap();
    assert!(remedy.contains("correct DOCKER_URL"), "{remedy}");
}

#[tokio::test]
async fn one_reachable_seed_is_enough() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let good = listener.local_addr().unwrap().to_string();
    let findings = seeds::check_seeds(
        &minimal_config(&[("SIDECAR_SEEDS", "127.0.0.1:1")]).seeds_with_error_context(),
    )
    .await;
    assert_eq!(states(&findings, "seeds"), [FindingStatus::Failed]);
    let both = format!("127.0.0.1:1,{good}");
    let findings =
        seeds::check_seeds(&minimal_config(&[("SIDECAR_SEEDS", &both)]).seeds_with_error_context())
            .await;
    assert_eq!(
        states(&findings, "seeds"),
        [FindingStatus::Warning, FindingStatus::Ok]
    );
}

/// Returns a healthy agent with these settings and these keys of `/api/v2/local`.
fn running(settings: &[(&str, &str)], local: &str) -> ResponseScript {
    let overview = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:00Z","proxy":{"plane":"none","bind_ip":null},"trouble":[],"problems":0}"#;
    ResponseScript::default()
        .with_v2_response("overview", overview)
        .with_v2_response("local", &format!("{{{local}}}"))
        .with_v2_response("settings", &settings::tests::document(settings))
}

async fn diagnosis(script: ResponseScript, own: &[(&str, &str)]) -> Vec<DiagnosticStep> {
    let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
    run_all_checks(Some(agent.endpoint), try_config_from_variables(own), None)
        .await
        .unwrap()
}

#[tokio::test]
async fn running_agents_report_replaces_local_checks() {
    let theirs = [
        ("SIDECAR_PROXY", "none"),
        ("DOCKER_URL", "unix:///no/such/docker.sock"),
    ];
    let source = r#""sources":{"docker":{"state":"following","instances":2}}"#;
    let findings = diagnosis(running(&theirs, source), &[("SIDECAR_BIND_PORT", "0")]).await;
    assert_eq!(
        states(&findings, "config"),
        [FindingStatus::Ok],
        "{findings:?}"
    );
    assert_eq!(states(&findings, "docker"), [FindingStatus::Ok]);

    let problem = Problem::failed("docker", "no access").with_command("chmod");
    let local = format!(r#"{source},"problems":{}"#, serde_json::json!([problem]));
    let findings = diagnosis(running(&theirs, &local), &[]).await;
    assert_eq!(of(&findings, "docker"), [&DiagnosticStep::from(problem)]);

    let older = running(&theirs, "").with_response("/api/v2/settings", 404, "404 page not found\n");
    let findings = diagnosis(older, &[]).await;
    assert_eq!(states(&findings, "config"), [FindingStatus::Warning]);
}

#[tokio::test]
async fn docker_outage_comes_first_with_a_running_agent() {
    let outage =
        Problem::failed("docker", "unreachable").with_command("sudo systemctl start docker");
    let effect = Problem::failed("compose", "no host runs shop/db");
    let local = format!(r#""problems":{}"#, serde_json::json!([effect, outage]));
    let findings = diagnosis(running(&[], &local), &[]).await;
    assert_eq!(findings[0], DiagnosticStep::from(outage));
}

#[tokio::test]
async fn docker_outage_comes_first_without_an_agent() {
    let dir = tempfile::tempdir().unwrap();
    let socket = format!("unix://{}/docker.sock", dir.path().display());
    let config = minimal_config(&[("SIDECAR_DISCOVERY", "docker"), ("DOCKER_URL", &socket)]);
    let findings = run_all_checks(None, Ok(config), None).await.unwrap();
    assert_eq!(&findings[0], failure(&findings, "docker"));
}

#[tokio::test]
async fn seed_with_the_api_port_is_corrected() {
    let config = minimal_config(&[("SIDECAR_SEEDS", "127.0.0.1:7777")]);
    let findings = seeds::check_seeds(&config.seeds_with_error_context()).await;
    let command = failure(&findings, "seeds").command.as_deref();
    assert_eq!(command, Some("SIDECAR_SEEDS=127.0.0.1:7946"));
}

#[tokio::test]
async fn new_key_is_not_proposed_beside_a_key_that_is_meant() {
    let key = crate::keygen::generate_gossip_key(32).unwrap();
    let overview = r#"{"hostname":"web-01","ready":true,"encrypted":false,"problems":0}"#;
    let (misspelt, right) = (
        [("SIDECAR_GOSIP_KEY", key.as_str())],
        [("SIDECAR_GOSSIP_KEY", key.as_str())],
    );
    for (of_agent, of_shell, command) in [
        (&[][..], &[][..], Some("sidecar join-token")),
        (&misspelt, &[], None),
        (&[], &right, None),
    ] {
        let findings = diagnosis(
            running(of_agent, "").with_v2_response("overview", overview),
            of_shell,
        )
        .await;
        assert_eq!(
            of(&findings, "keys")[0].command.as_deref(),
            command,
            "{findings:?}"
        );
    }
}
