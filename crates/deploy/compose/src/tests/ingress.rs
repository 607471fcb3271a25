//! The label `SidecarIngress`.

use problem::Error;

use super::*;
use crate::{notes::note_on_ingress, preflight::check_labels};

/// A project whose `web` has the label and two ports, unless `changes` replaces them.
fn shop(changes: &Value) -> Project {
    let mut web = json!({
        "labels": { "SidecarIngress": "true" },
        "ports": [
            { "target": 80, "published": "8080", "host_ip": "::1" },
            { "target": 53, "published": "53", "protocol": "udp" },
        ],
    });
    for (key, value) in changes.as_object().unwrap() {
        web[key] = value.clone();
    }
    project(json!({ "web": web, "db": {} }))
}

#[test]
fn ingress_takes_the_ports_and_no_other_setting() {
    let first = file(&shop(&json!({})), "web", "");
    let (web, ingress) = (settings(&first, "web"), settings(&first, "web-ingress"));
    assert!(web.contains("ports: !reset []"), "{web}");
    assert!(web.contains(r#"expose: ["80/tcp","53/udp"]"#), "{web}");
    assert!(ingress.contains(r#""host_ip":"::1""#), "{ingress}");
    let new_version = shop(&json!({
        "image": "web:2", "expose": ["9"], "scale": 3, "profiles": ["site"],
        "labels": { "SidecarIngress": "yes", "ProxyMode": "http", "traefik.enable": "true" },
        "networks": { "default": { "aliases": ["db"] } },
    }));
    assert_eq!(
        settings(&file(&new_version, "web db", &first), "web-ingress"),
        ingress
    );
}

#[test]
fn ingress_is_removed_when_its_label_or_its_service_leaves() {
    let containers = [LocalContainer {
        service: "web-ingress".into(),
        is_stand_in: true,
        ..LocalContainer::default()
    }];
    for (changes, chosen) in [(json!({ "labels": {} }), "web"), (json!({}), "db")] {
        let (project, cluster) = (shop(&changes), cluster(&[]));
        let plan = Plan::new(&project, names(chosen), None, &cluster, &containers);
        let text = override_file::render_override_file(&plan, "/state");
        assert!(settings(&text, "web-ingress").contains(r#""replicas":0"#));
        assert!(!text.contains(" ports:"), "{text}");
        assert!(!file(&project, chosen, &text).contains("web-ingress"));
    }
}

#[test]
fn label_that_cannot_work_is_refused() {
    for (changes, cause) in [
        (
            json!({ "labels": { "SidecarIngress": "80" } }),
            "expected true or false",
        ),
        (
            json!({ "labels": { "SidecarIngress": "1", "SidecarDiscover": "0" } }),
            "SidecarDiscover",
        ),
        (
            json!({ "network_mode": "host", "networks": {} }),
            "network_mode: host",
        ),
        (json!({ "expose": ["1000-1126"] }), "129 ports"),
        (
            json!({ "ports": [{ "target": 9, "protocol": "sctp" }] }),
            "9/sctp",
        ),
    ] {
        let (project, cluster) = (shop(&changes), cluster(&[]));
        let plan = |chosen| Plan::new(&project, names(chosen), None, &cluster, &[]);
        let Err(Error { problem, .. }) = check_labels(&plan("web")) else {
            panic!("{changes} is accepted");
        };
        assert!(problem.to_string().contains(cause), "{problem}");
        check_labels(&plan("db")).unwrap();
    }
}

#[test]
fn label_has_no_effect_on_a_guest_or_without_a_port_to_publish() {
    for (changes, is_guest) in [
        (json!({}), true),
        (json!({ "ports": [] }), false),
        (json!({ "scale": 0 }), false),
    ] {
        let (project, mut cluster) = (shop(&changes), cluster(&[]));
        cluster.is_guest = is_guest;
        let plan = Plan::new(&project, names("web"), None, &cluster, &[]);
        check_labels(&plan).unwrap();
        assert!(note_on_ingress(&plan, "web").unwrap().contains("no effect"));
    }
}
