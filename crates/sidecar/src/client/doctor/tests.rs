//! Tests of the diagnosis, with resources that the tests create and with scripted agents.

use std::{collections::BTreeMap, net::TcpListener};

use super::*;
use crate::{
    client::{
        scripted::{self, Script},
        settings,
    },
    config::Flags,
};

fn config(variables: &[(&str, &str)]) -> Result<Config, Vec<ConfigError>> {
    let environment: BTreeMap<String, String> = variables
        .iter()
        .map(|(name, value)| (name.to_string(), value.to_string()))
        .collect();
    Config::resolve(&Flags::new(), &environment, "here")
}

/// Returns a configuration that needs no resources of the machine, with these variables added.
fn modest(others: &[(&'static str, &str)]) -> Config {
    let mut variables = vec![
        ("SIDECAR_DISCOVERY", ""),
        ("SIDECAR_BIND_IP", "127.0.0.1"),
        ("SIDECAR_ADVERTISE_IP", "127.0.0.1"),
        ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1"),
    ];
    variables.retain(|(name, _)| others.iter().all(|(other, _)| other != name));
    variables.extend(others);
    config(&variables).unwrap()
}

fn of<'a>(findings: &'a [Finding], step: &str) -> Vec<&'a Finding> {
    findings.iter().filter(|it| it.step == step).collect()
}

fn states(findings: &[Finding], step: &str) -> Vec<Mark> {
    of(findings, step).iter().map(|it| it.state).collect()
}

#[tokio::test]
async fn every_invalid_variable_is_reported() {
    let bad = config(&[("SIDECAR_BIND_PORT", "0"), ("SIDECAR_HTTP_BIND", "here")]);
    let findings = look(None, bad).await.unwrap();
    assert_eq!(states(&findings, "config"), [Mark::Failed; 2]);
    assert!(findings.iter().all(|it| it.fix.is_some()));
}

#[tokio::test]
async fn a_busy_port_is_reported_with_its_owner() {
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let port = taken.local_addr().unwrap().port().to_string();
    let config = modest(&[
        ("SIDECAR_BIND_PORT", &port),
        ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1"),
        ("SIDECAR_HTTP_BIND", &format!("127.0.0.1:{port}")),
    ]);
    let findings = host::look(&config, None).await;
    for step in ["gossip", "api"] {
        let [finding] = of(&findings, step)[..] else {
            panic!("{findings:?}");
        };
        assert_eq!(finding.state, Mark::Failed);
        let cause = finding.cause.as_deref().unwrap();
        if cfg!(target_os = "linux") {
            assert!(
                cause.contains(&format!("(pid {})", std::process::id())),
                "{cause}"
            );
        }
        assert!(
            finding
                .fix
                .as_deref()
                .unwrap()
                .contains(&format!(":{port}"))
        );
    }
    // A running agent owns the port.
    let findings = host::look(&config, Some(&Default::default())).await;
    assert_eq!(states(&findings, "gossip"), [Mark::Ok]);
    assert_eq!(states(&findings, "api"), []);
}

#[tokio::test]
async fn a_busy_dns_port_is_reported_with_its_owner() {
    let taken = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap().to_string();
    assert_eq!(dns::look(&modest(&[]), false), None);
    let finding = dns::look(&modest(&[("SIDECAR_DNS_BIND", &address)]), true).unwrap();
    assert_eq!(finding.state, Mark::Failed);
    assert!(finding.fix.unwrap().contains("SIDECAR_DNS_BIND"));
    if cfg!(target_os = "linux") {
        let owner = format!("(pid {})", std::process::id());
        assert!(finding.cause.unwrap().contains(&owner));
    }
}

#[tokio::test]
async fn readable_key_files_are_reported_without_their_keys() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("keys");
    let key = crate::keygen::generate(32).unwrap();
    std::fs::write(&path, format!("{}\n", key.as_str())).unwrap();
    let config = modest(&[("SIDECAR_GOSSIP_KEY_FILE", path.to_str().unwrap())]);
    for (mode, state) in [(0o600, Mark::Ok), (0o640, Mark::Ok), (0o644, Mark::Failed)] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let findings = host::look(&config, None).await;
        assert_eq!(states(&findings, "keys"), [state], "{mode:o}");
    }
    std::fs::write(&path, format!("{}x\n", key.as_str())).unwrap();
    let findings = host::look(&config, None).await;
    assert_eq!(states(&findings, "keys"), [Mark::Failed]);
    assert!(!format!("{findings:?}").contains(&key.as_str()[..16]));
}

#[test]
fn a_settings_file_with_another_mode_is_reported() {
    use std::os::unix::fs::PermissionsExt as _;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sidecar");
    assert_eq!(host::settings_file(&path), None);
    std::fs::write(&path, "").unwrap();
    for (mode, is_reported) in [(0o600, false), (0o640, true), (0o644, true)] {
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(mode)).unwrap();
        let finding = host::settings_file(&path);
        assert_eq!(finding.is_some(), is_reported, "{mode:o}");
        assert!(finding.is_none_or(|it| it.cause.unwrap().contains(&format!("{mode:o}"))));
    }
}

#[tokio::test]
async fn missing_programs_and_engines_are_reported() {
    let dir = tempfile::tempdir().unwrap();
    let socket = format!("unix://{}/docker.sock", dir.path().display());
    let config = modest(&[
        ("SIDECAR_PROXY", "haproxy"),
        ("SIDECAR_HAPROXY_BINARY", "/no/such/haproxy"),
        ("SIDECAR_DISCOVERY", "docker"),
        ("DOCKER_URL", &socket),
    ]);
    let findings = host::look(&config, None).await;
    assert_eq!(states(&findings, "haproxy"), [Mark::Failed]);
    let findings = sources::look(&config, None).await;
    let [engine] = of(&findings, "docker")[..] else {
        panic!("{findings:?}");
    };
    assert_eq!(engine.state, Mark::Failed);
    assert!(
        engine
            .fix
            .as_deref()
            .unwrap()
            .contains("systemctl start docker")
    );
}

#[tokio::test]
async fn one_reachable_seed_is_enough() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let good = listener.local_addr().unwrap().to_string();
    let findings = seeds::look(&modest(&[("SIDECAR_SEEDS", "127.0.0.1:1")]), false).await;
    assert_eq!(states(&findings, "seeds"), [Mark::Failed]);
    let both = format!("127.0.0.1:1,{good}");
    let findings = seeds::look(&modest(&[("SIDECAR_SEEDS", &both)]), true).await;
    assert_eq!(states(&findings, "seeds"), [Mark::Warning, Mark::Ok]);
}

#[tokio::test]
async fn problems_reported_by_the_agent_are_shown() {
    let overview = r#"{"hostname":"web-01","cluster_name":"lab","ready":false,"awaited":["checks"],
        "now":"2026-02-03T12:00:00Z","proxy":{"plane":"builtin","bind_ip":"192.168.168.168"},
        "trouble":["docker: no answer","port 10080 (web): in use"]}"#;
    let proxy = r#"{"ports":[{"service_port":10080,"service":"web","listening":false,
        "trouble":"address in use"},{"service_port":10081,"service":"db","listening":true}]}"#;
    let metrics = "# TYPE sidecar_clock_correction_seconds gauge\n\
        sidecar_clock_correction_seconds -400.5\n";
    let script = Script::default()
        .at("/api/v2/overview", 200, overview)
        .at("/api/v2/proxy", 200, proxy)
        .at("/metrics", 200, metrics);
    let (agent, _heads_rx) = scripted::agent(script).await;
    let (findings, overview) = agent::look(&agent).await;
    assert!(overview.is_some());
    let lines: Vec<String> = findings
        .iter()
        .map(|it| crate::client::finding::line(it, &Output::kept()))
        .collect();
    let text = lines.join("\n");
    for part in [
        "is not ready: it waits for: checks",
        "the agent reports a problem: docker: no answer",
        "web: cannot listen at 192.168.168.168 port 10080: address in use",
        "clock is 400 s ahead of the cluster's time",
    ] {
        assert!(text.contains(part), "{part}:\n{text}");
    }
    assert!(findings.iter().all(|it| it.state == Mark::Failed), "{text}");
}

/// Returns a healthy agent with these settings and this view of its cluster.
fn running(settings: &[(&str, &str)], cluster: &str) -> Script {
    let overview = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
        "now":"2026-02-03T12:00:00Z","proxy":{"plane":"none","bind_ip":null},"trouble":[]}"#;
    Script::default()
        .at("/api/v2/overview", 200, overview)
        .at("/api/v2/proxy", 200, r#"{"ports":[]}"#)
        .at("/api/v2/local", 200, &format!("{{{cluster}}}"))
        .at(
            "/api/v2/settings",
            200,
            &settings::tests::document(settings),
        )
}

async fn diagnosis(script: Script, own: &[(&str, &str)]) -> Vec<Finding> {
    let (agent, _heads_rx) = scripted::agent(script).await;
    look(Some(agent.place), config(own)).await.unwrap()
}

#[tokio::test]
async fn the_running_agents_settings_take_precedence() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("services.json");
    std::fs::write(&file, "[]").unwrap();
    let theirs = [
        ("SIDECAR_DISCOVERY", "static"),
        ("STATIC_CONFIG_FILE", file.to_str().unwrap()),
        ("SIDECAR_ADVERTISE_IP", "127.0.0.1"),
        ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.1"),
        ("SIDECAR_PROXY", "none"),
    ];
    let ours = [
        ("SIDECAR_DISCOVERY", "docker"),
        ("DOCKER_URL", "unix:///no/such/docker.sock"),
    ];
    let findings = diagnosis(running(&theirs, ""), &ours).await;
    assert_eq!(states(&findings, "static"), [Mark::Ok], "{findings:?}");
    assert_eq!(states(&findings, "docker"), []);
    // Invalid settings of this process do not count either.
    let findings = diagnosis(running(&theirs, ""), &[("SIDECAR_BIND_PORT", "0")]).await;
    assert_eq!(states(&findings, "config"), [Mark::Ok], "{findings:?}");
    // An older agent lacks this document.
    let older = running(&theirs, "").at("/api/v2/settings", 404, "404 page not found\n");
    let findings = diagnosis(older, &ours).await;
    assert_eq!(states(&findings, "config"), [Mark::Warning, Mark::Ok]);
    assert_eq!(states(&findings, "docker"), [Mark::Failed]);
}

#[tokio::test]
async fn an_agent_without_a_joined_seed_is_reported() {
    let seeds = |joined: bool| {
        format!(
            r#""cluster":{{"advertised":"10.0.0.1:7946","chosen_by":"","seeds":[{{"seed":"10.0.0.2:7946",
            "joined":{joined},"reason":null,"remedy":null}}],"reachability":{{"state":"unknown"}}}}"#
        )
    };
    let settings = [("SIDECAR_SEEDS", "10.0.0.2"), ("SIDECAR_DISCOVERY", "")];
    for (joined, state) in [(true, Mark::Ok), (false, Mark::Failed)] {
        let findings = diagnosis(running(&settings, &seeds(joined)), &[]).await;
        assert_eq!(states(&findings, "seeds"), [state], "{findings:?}");
        assert_eq!(states(&findings, "address"), [Mark::Ok], "{findings:?}");
    }
    let silent = r#""cluster":{"advertised":"10.0.0.1:7946","seeds":[]}"#;
    let findings = diagnosis(running(&settings, silent), &[]).await;
    assert_eq!(states(&findings, "seeds"), [Mark::Failed], "{findings:?}");
}

#[tokio::test]
async fn a_seed_with_the_api_port_is_corrected() {
    let config = modest(&[("SIDECAR_SEEDS", "127.0.0.1:7777")]);
    let findings = seeds::look(&config, false).await;
    assert_eq!(states(&findings, "seeds"), [Mark::Failed]);
    let fix = findings[0].fix.as_deref().unwrap();
    assert_eq!(fix, "use 127.0.0.1:7946 in SIDECAR_SEEDS");
}
