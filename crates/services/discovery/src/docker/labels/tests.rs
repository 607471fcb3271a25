//! Tests of the mapping from labels to instances, one container at a time.

use catalog::PortReachability;
use expect_test::expect;
use serde_json::{Value, json};

use super::*;
use crate::docker::fixtures::{default_context, parse};

fn mapped(container: &Value) -> ContainerConversion {
    to_instance(&parse(container.clone()), default_context())
}

/// A container with these labels and these ports as (IP, private, public, type).
fn container(labels: Value, ports: &[(&str, u16, u16, &str)]) -> Value {
    let ports = ports.iter().map(|(ip, private, public, kind)| { json!({"IP": ip, "PrivatePort": private, "PublicPort": public, "Type": kind}) });
    let ports: Vec<_> = ports.collect();
    json!({"Id": "a1b2c3d4e5f6a7b8", "Names": ["/shop_web_1"], "Image": "acme/web:1.8.2",
        "Created": 1770110127, "Labels": labels, "Ports": ports, "State": "running"})
}

/// The instance, its ports, its check and the warnings, one on each line.
fn describe(container: &Value) -> String {
    let ContainerConversion { instance, warnings } = mapped(container);
    let Instance {
        record: service,
        check,
        ..
    } = instance.unwrap();
    let mut lines = format!("{} {:?} {}\n", service.id, service.name, service.proxy_mode);
    for port in service.port_list() {
        let (ip, kind, service_port) = (&port.ip, &port.kind, port.service_port);
        let is_private = port.reachability == PortReachability::Tunnel;
        let private = if is_private { " private" } else { "" };
        lines += &format!("{ip}:{}/{kind} <- {service_port}{private}\n", port.port);
    }
    if check != CheckSpec::default() {
        lines += &format!("{check:?}\n");
    }
    for warning in warnings {
        lines += &format!("! {warning}\n");
    }
    lines
}

#[test]
fn maps_all_record_fields() {
    let web = container(json!({"ServiceName": "web"}), &[]);
    let service = mapped(&web).instance.unwrap().record;
    assert_eq!(
        service,
        InstanceRecord {
            id: "a1b2c3d4e5f6".into(),
            name: "web".into(),
            image: "acme/web:1.8.2".into(),
            created: "2026-02-03T09:15:27Z".parse().unwrap(),
            hostname: "node-a".into(),
            ports: Some(vec![]),
            updated: Timestamp::EPOCH,
            proxy_mode: "http".into(),
            weight: None,
            locality: None,
            tags: catalog::Tags::default(),
            status: Status::Unknown,
        }
    );
}

#[test]
fn weight_is_a_number_from_1_to_255() {
    for (label, weight, warnings) in [
        ("1", Some(1), 0),
        ("255", Some(255), 0),
        ("", None, 0),
        ("0", None, 1),
        ("256", None, 1),
        ("half", None, 1),
    ] {
        let mapped = mapped(&container(json!({ "Weight": label }), &[]));
        assert_eq!(mapped.instance.unwrap().record.weight, weight, "{label:?}");
        assert_eq!(mapped.warnings.len(), warnings, "{label:?}");
    }
}

#[test]
fn maps_name_mode_and_check() {
    let arguments = "http://{{ host }}:{{ tcp 10110 }}/";
    let labels = [
        json!({}),
        json!({"ServiceName": "", "ProxyMode": ""}),
        json!({"ProxyMode": "ws", "HealthCheck": "HttpGet", "HealthCheckArgs": arguments}),
        json!({"ProxyMode": "HTTP", "HealthCheck": "", "HealthCheckArgs": null}),
    ];
    let described = labels.map(|labels| describe(&container(labels, &[])));
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        a1b2c3d4e5f6 "" http
        ! label ServiceName is empty, so the service has no name
        a1b2c3d4e5f6 "acme/web:1.8.2" ws
        CheckSpec { kind: Some("HttpGet"), args: Some("http://{{ host }}:{{ tcp 10110 }}/"), headers: [], interval: None, timeout: None, rise: None, fall: None }
        a1b2c3d4e5f6 "acme/web:1.8.2" http
    "#]].assert_eq(&described.concat());
}

#[test]
fn discover_label_hides_a_container() {
    for (value, is_announced) in [
        ("false", false),
        ("False", false),
        ("no", false),
        ("0", false),
        ("yes", true),
        ("never", true),
        ("", true),
    ] {
        let result = mapped(&container(json!({ "SidecarDiscover": value }), &[]));
        assert_eq!(result.instance.is_some(), is_announced, "{value:?}");
    }
}

#[test]
fn wildcard_bindings_merge_into_the_advertise_address() {
    let labels = json!({"ServicePort_80": "10100"});
    let ports = [
        ("0.0.0.0", 80, 32768, "tcp"),
        ("::", 80, 32768, "tcp"),
        ("[::]", 80, 32768, "tcp"),
        ("0:0:0:0:0:0:0:0", 80, 32768, "tcp"),
        ("", 80, 32768, "tcp"),
        ("::ffff:0.0.0.0", 80, 32768, "tcp"),
    ];
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 10100
    "#]]
    .assert_eq(&describe(&container(labels, &ports)));
}

#[test]
fn distinct_ports_keep_their_order() {
    let labels = json!({"ServicePort_53": "10053"});
    let ports = [
        ("0.0.0.0", 53, 32768, "udp"),
        ("0.0.0.0", 53, 32768, "tcp"),
        ("127.0.0.1", 53, 8053, "tcp"),
        ("0.0.0.0", 53, 8053, "tcp"),
        ("10.20.0.11", 53, 8053, "tcp"),
        ("fd00::1", 80, 8053, "tcp"),
        ("0.0.0.0", 9899, 9899, "sctp"),
        ("", 443, 0, "tcp"),
    ];
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/udp <- 10053
        10.20.0.11:32768/tcp <- 10053
        127.0.0.1:8053/tcp <- 10053
        10.20.0.11:8053/tcp <- 10053
        fd00::1:8053/tcp <- 0
    "#]]
    .assert_eq(&describe(&container(labels, &ports)));
}

#[test]
fn invalid_service_port_labels_warn_once() {
    let labels = json!({"ServicePort_80": "ten", "ServicePort_81": "10081", "ServicePort_82": "70000",
        "ServicePort_83": "-1", "ServicePort_84": "0", "ServicePort_web": "1",
        "ServicePort_080": "1", "ServicePort_": "1"});
    let ports = [
        ("0.0.0.0", 80, 32768, "tcp"),
        ("::", 80, 32768, "tcp"),
        ("", 81, 0, "tcp"),
        ("", 82, 32770, "tcp"),
        ("", 83, 32771, "tcp"),
        ("", 84, 32772, "tcp"),
    ];
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 0
        10.20.0.11:32770/tcp <- 0
        10.20.0.11:32771/tcp <- 0
        10.20.0.11:32772/tcp <- 0
        0.0.0.0:81/tcp <- 10081 private
        ! label ServicePort_ has no effect, because "" is not a container port from 1 to 65535
        ! label ServicePort_080 has no effect, because "080" is not a container port from 1 to 65535
        ! label ServicePort_80="ten" is not a port from 0 to 65535 and is ignored
        ! label ServicePort_82="70000" is not a port from 0 to 65535 and is ignored
        ! label ServicePort_83="-1" is not a port from 0 to 65535 and is ignored
        ! label ServicePort_web has no effect, because "web" is not a container port from 1 to 65535
    "#]]
    .assert_eq(&describe(&container(labels, &ports)));
}

/// A container with the address 172.17.0.2.
fn on_bridge(labels: Value, ports: &[(&str, u16, u16, &str)]) -> Value {
    in_networks(container(labels, ports), &[("bridge", "172.17.0.2")])
}

#[test]
fn labelled_ports_that_are_not_published_are_private() {
    let labels = json!({"ServicePort_53": "10053", "ServicePort_80": "10080", "ServicePort_81": "10081",
        "ServicePort_82": "10082", "ServicePort_83": "0", "ServicePort_84": "ten",
        "ServicePort_514": "10514"});
    let ports = [
        ("", 53, 0, "udp"),
        ("", 53, 0, "tcp"),
        ("", 514, 0, "udp"),
        ("0.0.0.0", 80, 32768, "tcp"),
        ("", 80, 0, "udp"),
        // The gateway mode `routed`.
        ("0.0.0.0", 82, 0, "tcp"),
        ("", 443, 0, "tcp"),
    ];
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 10080
        172.17.0.2:53/tcp <- 10053 private
        172.17.0.2:53/udp <- 10053 private
        172.17.0.2:81/tcp <- 10081 private
        172.17.0.2:82/tcp <- 10082 private
        172.17.0.2:514/udp <- 10514 private
        ! label ServicePort_84="ten" is not a port from 0 to 65535 and is ignored
    "#]]
    .assert_eq(&describe(&on_bridge(labels, &ports)));
}

#[test]
fn mistaken_port_label_counts_only_if_its_port_is_exposed() {
    for (value, published, hint) in [
        ("80", 0, "swapped"),
        ("9500", 8080, "the port on the host"),
        ("9500", 32768, "listens on 80"),
    ] {
        let labels = json!({ "ServicePort_8080": value });
        let ports = [("", 80, published, "tcp"), ("", 8080, 0, "tcp")];
        let claims = |mapped: &ContainerConversion| {
            let ports = mapped.instance.as_ref().unwrap().record.port_list();
            ports.iter().any(|port| port.service_port != 0)
        };
        let mistaken = mapped(&on_bridge(labels.clone(), &ports[..1]));
        assert!(!claims(&mistaken), "{hint}");
        assert!(mistaken.warnings[0].text.contains(hint), "{mistaken:?}");
        let exposed = mapped(&on_bridge(labels, &ports));
        assert!(claims(&exposed) && exposed.warnings.is_empty(), "{hint}");
    }
}

#[test]
fn listener_may_have_a_private_port() {
    let labels = json!({"ServicePort_80": "9500", "SidecarListener": "9500"});
    let instance = mapped(&on_bridge(labels, &[])).instance.unwrap();
    let url = "http://172.17.0.2:80/sidecar/update";
    assert_eq!(instance.listener.as_deref(), Some(url));
}

#[test]
fn restarting_container_is_not_announced() {
    let mut web = container(json!({}), &[]);
    web["State"] = json!("restarting");
    assert_eq!(mapped(&web).instance, None);
    web["State"] = json!("meditating");
    assert!(mapped(&web).instance.is_some());
}

#[test]
fn maps_empty_description_and_extreme_creation_time() {
    let service = mapped(&json!({"Id": "x"})).instance.unwrap().record;
    assert_eq!((&*service.id, &*service.name), ("x", ""));
    assert_eq!(service.created, Timestamp::EPOCH);
    let extreme = mapped(&json!({"Id": "x", "Created": i64::MAX}));
    assert!(extreme.instance.is_some());
}

#[test]
fn reads_check_settings_and_ignores_oversized_values() {
    let labels = json!({"HealthCheckInterval": "3s", "HealthCheckTimeout": "500ms", "HealthCheckRise": "2",
        "HealthCheckFall": "3", "HealthCheckArgs": "x".repeat(1 << 14),
        "HealthCheck": "Http\0Get", "HealthCheckHeader_X-Token": "secret"});
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        CheckSpec { kind: None, args: None, headers: ["X-Token"], interval: Some("3s"), timeout: Some("500ms"), rise: Some("2"), fall: Some("3") }
        ! label HealthCheck contains a NUL character and is ignored
        ! label HealthCheckArgs is 16384 bytes long and is ignored; at most 8192 are read
    "#]].assert_eq(&describe(&container(labels, &[])));
}

#[test]
fn trims_invisible_characters_from_labels() {
    let labels =
        json!({"ServiceName\u{200b}": "\u{feff}web\u{a0}", "ServicePort_80": "10100\u{a0}"});
    expect![[r#"
        a1b2c3d4e5f6 "web" http
        10.20.0.11:32768/tcp <- 10100
    "#]]
    .assert_eq(&describe(&container(
        labels,
        &[("0.0.0.0", 80, 32768, "tcp")],
    )));
}

#[test]
fn invalid_names_are_rejected_with_a_reason() {
    for (labels, reason) in [
        (json!({"ServiceName": "x".repeat(1 << 14)}), "16384"),
        (
            json!({"ServiceName": "web\n\tbind *:80"}),
            "field Name holds a control character",
        ),
        (json!({"ServiceName": "a\0b"}), "control character"),
        (json!({"ServiceName": "<script>"}), "'<'"),
        (
            json!({"ServiceName": "we\u{200b}b"}),
            r#""we\u{200b}b" contains"#,
        ),
        (json!({"ServiceName": "{{ host }}"}), "'{'"),
        (json!({"ServiceName": "web\" onload=\""}), "'\"'"),
        (json!({"ProxyMode": "<b>"}), "'<'"),
        (json!({"ProxyMode": "x".repeat(1 << 14)}), "16384"),
    ] {
        let result = mapped(&container(labels, &[]));
        assert_eq!(result.instance, None, "{reason}");
        let warning = result.warnings[0].to_string();
        assert!(warning.starts_with("it is ignored"), "{warning}");
        assert!(warning.contains(reason), "{reason}");
    }
}

#[test]
fn warnings_are_bounded() {
    let labels: serde_json::Map<String, Value> = (0..1000)
        .map(|number| (format!("ServicePort_x{number}"), json!("1")))
        .collect();
    let result = mapped(&container(Value::Object(labels), &[]));
    assert_eq!(result.warnings.len(), WARNINGS_MAX);
    assert!(result.instance.is_some());
}

#[test]
fn ineffective_labels_warn_with_suggestions() {
    let labels = json!({"HealtCheck": "HttpGet", "servicename": "web", "ServicePort80": "1",
        "SidecarDiscover": "never", "ServiceName": " web", "SidecarListener": "10110", "com.acme.team": "x"});
    expect![[r#"
        a1b2c3d4e5f6 "web" http
        ! unknown label HealtCheck=HttpGet; did you mean HealthCheck?
        ! unknown label ServicePort80=1; did you mean ServicePort_80?
        ! unknown label servicename=web; did you mean ServiceName?
        ! label ServiceName=" web" has spaces around the name, which are ignored
        ! label SidecarDiscover="never" has no effect; the value false hides a container
        ! label SidecarListener="10110" has no effect, because no ServicePort label of this container has this value for a TCP port
    "#]].assert_eq(&describe(&container(labels, &[])));
}

#[test]
fn listener_label_selects_a_service_port() {
    for (value, reason) in [("x", "not a port"), ("10101", "no ServicePort label")] {
        let labels = json!({"ServicePort_80": "10100", "SidecarListener": value});
        let result = mapped(&container(labels, &[("0.0.0.0", 80, 32768, "tcp")]));
        let warning = result.warnings[0].to_string();
        assert!(warning.contains(reason), "{warning}");
    }
    let labels = json!({"ServicePort_80": "10100", "SidecarListener": "10100"});
    for (ip, url) in [
        ("0.0.0.0", "http://10.20.0.11:32768/sidecar/update"),
        ("127.0.0.1", "http://127.0.0.1:32768/sidecar/update"),
        ("fd00::1", "http://[fd00::1]:32768/sidecar/update"),
    ] {
        let result = mapped(&container(labels.clone(), &[(ip, 80, 32768, "tcp")]));
        assert!(result.warnings.is_empty());
        assert_eq!(result.instance.unwrap().listener.as_deref(), Some(url));
    }
}

/// The container in these networks.
fn in_networks(mut container: Value, networks: &[(&str, &str)]) -> Value {
    let attached = networks
        .iter()
        .map(|(name, ip)| ((*name).to_owned(), json!({"IPAddress": ip})));
    container["NetworkSettings"] = json!({"Networks": attached.collect::<serde_json::Map<_, _>>()});
    container
}

#[test]
fn host_network_announces_labelled_ports() {
    let labels = json!({"SidecarNetwork": "host", "ServicePort_8080": "10100"});
    let attached = in_networks(container(labels, &[]), &[("host", "")]);
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:8080/tcp <- 10100
    "#]]
    .assert_eq(&describe(&attached));
    // Without the label, nothing is announced and there is a warning.
    let labels = json!({"ServicePort_8080": "10100"});
    let attached = in_networks(container(labels, &[]), &[("host", "")]);
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        ! label ServicePort_8080=10100 has no effect, because container port 8080 is not published; the container shares the host's network
    "#]].assert_eq(&describe(&attached));
}

#[test]
fn user_network_announces_the_container_address() {
    let networks = [("back", "172.20.0.5"), ("front", "172.21.0.5")];
    let labels = json!({"SidecarNetwork": "back", "ServicePort_80": "10100",
                        "ServicePort_53": "10053", "ServicePort_9000": "10900"});
    let ports = [
        ("", 53, 0, "udp"),
        ("0.0.0.0", 80, 32768, "tcp"),
        ("::", 80, 32768, "tcp"),
    ];
    let attached = in_networks(container(labels, &ports), &networks);
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        172.20.0.5:53/udp <- 10053
        172.20.0.5:80/tcp <- 10100
        172.20.0.5:9000/tcp <- 10900
    "#]]
    .assert_eq(&describe(&attached));
    let labels = json!({"SidecarNetwork": "backend", "ServicePort_80": "10100"});
    let attached = in_networks(container(labels, &ports), &networks);
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 10100
        ! label SidecarNetwork="backend" has no effect, because the container has no address in a network of that name (it has back, front)
    "#]].assert_eq(&describe(&attached));
}

#[test]
fn remedy_names_the_container_port() {
    let ports = [("0.0.0.0", 80, 9800, "tcp"), ("::", 80, 9800, "tcp")];
    for (label, remedy) in [
        ("ServicePort", "did you mean ServicePort_80?"),
        (
            "ServicePort_9800",
            "needs the port in the container, which is 80",
        ),
    ] {
        let result = mapped(&container(json!({ label: "10080" }), &ports));
        let warnings: Vec<String> = result.warnings.iter().map(ToString::to_string).collect();
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].ends_with(remedy), "{warnings:?}");
    }
}

#[test]
fn docker_check_kind_is_case_insensitive() {
    for (label, kind) in [("docker", "Docker"), (" DOCKER ", "Docker"), ("tcp", "tcp")] {
        let result = mapped(&container(json!({ "HealthCheck": label }), &[]));
        assert_eq!(result.instance.unwrap().check.kind.as_deref(), Some(kind));
    }
}

#[test]
fn container_is_unlabelled_without_any_of_our_labels() {
    for (labels, expected) in [
        (json!({}), true),
        (
            json!({"maintainer": "me", "com.docker.compose.project": "shop"}),
            true,
        ),
        (json!({"ServiceName": "acme/web:1.8.2"}), false),
        (json!({"ServicePort_80": "9500"}), false),
        (json!({"HealthCheckInterval": "1s"}), false),
        (json!({"HealthCheckHeader_Host": "shop"}), false),
    ] {
        let instance = mapped(&container(labels.clone(), &[])).instance.unwrap();
        assert_eq!(instance.is_unlabelled, expected, "{labels}");
    }
}

#[test]
fn our_backup_label_overrides_the_plain_one() {
    for (mut labels, is_backup) in [
        (json!({"SidecarBackup": "true"}), true),
        (json!({"Backup": "true"}), true),
        (json!({"Backup": "daily"}), false),
        (json!({"Backup": "true", "SidecarBackup": "false"}), false),
        (json!({"Backup": "false", "SidecarBackup": "true"}), true),
        (json!({"Backup": "daily", "SidecarBackup": "true"}), true),
    ] {
        labels["ServicePort_80"] = json!("9000");
        let mapped = mapped(&container(labels.clone(), &[("0.0.0.0", 80, 32768, "tcp")]));
        assert_eq!(mapped.warnings, [], "{labels}");
        let traits = mapped.instance.unwrap().record.tags;
        assert_eq!(traits.is_backup(), is_backup, "{labels}");
    }
}

#[test]
fn mistakes_in_the_balancing_are_named_but_labels_of_backup_tools_are_not() {
    let described = [
        json!({"ServicePort_80": "9000", "Sticky": "true", "SidecarBackup": "daily", "OnUnhealthy": "kill"}),
        json!({"ServicePort_80": "9000", "Sticky": "cookie", "ProxyMode": "tcp", "backup": "true"}),
        json!({"Backup": "daily"}),
    ];
    expect![[r#"
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 9000
        ! Sticky="true" is not one of cookie, cookie:NAME, header:NAME, client
        ! SidecarBackup="daily" is not one of true, false
        ! OnUnhealthy="kill" is not one of close, keep
        a1b2c3d4e5f6 "acme/web:1.8.2" tcp
        10.20.0.11:32768/tcp <- 9000
        ! Sticky=cookie has no effect in mode tcp, and needs ProxyMode=http
        a1b2c3d4e5f6 "acme/web:1.8.2" http
        10.20.0.11:32768/tcp <- 0
    "#]]
    .assert_eq(
        &described
            .map(|labels| describe(&container(labels, &[("0.0.0.0", 80, 32768, "tcp")])))
            .concat(),
    );
}

#[test]
fn all_ports_of_a_project_are_named_whatever_else_leads_to_them() {
    let labels =
        json!({"SidecarCompose": "shop/web", "ServiceName": "other", "ServicePort_80": "9000"});
    expect![[r#"
        a1b2c3d4e5f6 "shop/web" tcp
        10.20.0.11:8080/tcp <- 9000
        0.0.0.0:53/udp <- 0 private
        0.0.0.0:80/tcp <- 0 private
    "#]]
    .assert_eq(&describe(&container(
        labels,
        &[("0.0.0.0", 80, 8080, "tcp"), ("", 53, 0, "udp")],
    )));
}
