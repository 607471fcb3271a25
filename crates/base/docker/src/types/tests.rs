//! Tests with recorded responses of Docker and Podman.

use catalog::Protocol;
use serde_json::{Value, json};

use super::*;

fn inspected(bytes: &[u8]) -> serde_json::Result<ContainerDetails> {
    serde_json::from_slice::<ContainerInspect>(bytes).map(ContainerDetails::from)
}

#[test]
fn malformed_container_hides_no_other() {
    let parsed = parse_listing(
        br#"[{"Id":"aa","Image":"a:1","State":"meditating"},
             {"Id":"bb","Created":"yesterday"},
             {"Id":"cc","Ports":null,"Labels":null,"Names":null,"New":{"x":[1]}},
             7, {"Id":""}, {"Id":"dd","Ports":[{"PrivatePort":70000}]}]"#,
    )
    .unwrap();
    let ids = parsed.containers.iter().map(|container| &*container.id);
    assert_eq!(Vec::from_iter(ids), ["aa", "cc"]);
    let ids = parsed.undecodable.iter().map(|entry| entry.id.as_deref());
    assert_eq!(Vec::from_iter(ids), [Some("bb"), None, None, Some("dd")]);
    assert!(parsed.undecodable[0].reason.contains("yesterday"));
}

#[test]
fn error_object_is_no_listing_and_null_is_empty() {
    assert!(parse_listing(br#"{"message":"no"}"#).is_err());
    assert!(parse_listing(b"null").unwrap().containers.is_empty());
}

#[test]
fn create_event_has_the_service_ports_of_its_labels() {
    let labels = json!({"ServicePort_80": "10379", "ServicePort_81": "x", "ServiceName": "web"});
    let created = json!({"Type": "container", "Action": "create", "Actor": {"ID": "aa", "Attributes": labels}});
    let expected = EventAction::Created {
        id: "aa".into(),
        service_ports: [10_379].into(),
    };
    assert_eq!(parse_event(created.to_string().as_bytes()).action, expected);
}

#[test]
fn parses_docker_and_podman_events() {
    use EventAction::{
        Exited, HealthChanged, NetworkChanged, Other, OutOfMemory, Paused, Renamed, Resumed,
        Started,
    };
    let id = || "ab".to_owned();
    let action_of = |line: Value| parse_event(line.to_string().as_bytes()).action;
    for (action, expected) in [
        ("start", Started(id())),
        ("die", Exited(id())),
        ("died", Exited(id())),
        ("remove", EventAction::Removed(id())),
        ("destroy", EventAction::Removed(id())),
        ("pause", Paused(id())),
        ("unpause", Resumed(id())),
        ("rename", Renamed(id())),
        ("oom", OutOfMemory(id())),
        ("health_status", HealthChanged(id())),
        ("health_status: unhealthy", HealthChanged(id())),
        ("cleanup", Other),
        ("init", Other),
        ("exec_die", Other),
    ] {
        // The current form, that of Podman, and that before API 1.22.
        for line in [
            json!({"Type": "container", "Action": action, "Actor": {"ID": "ab"}}),
            json!({"Type": "container", "Action": action, "status": action, "id": "ab"}),
            json!({"status": action, "id": "ab", "from": "x", "time": 1}),
        ] {
            assert_eq!(action_of(line), expected, "{action}");
        }
    }

    let signalled = |signal| EventAction::Signalled { id: id(), signal };
    let failed = EventAction::Failed {
        id: id(),
        exit_code: 3,
        name: Some("web".to_owned()),
    };
    let podman_exit = json!({"containerExitCode": "3", "name": "web"});
    for (action, attributes, expected) in [
        ("die", json!({"exitCode": "0"}), Exited(id())),
        ("died", podman_exit, failed),
        ("kill", json!({"signal": "15"}), signalled(Some(15))),
        ("kill", json!(null), signalled(None)),
    ] {
        let line = json!({"Action": action, "Actor": {"ID": "ab", "Attributes": attributes}});
        assert_eq!(action_of(line), expected);
    }

    // The actor of a network event is the network in Docker, and the container in Podman.
    for (action, actor, attributes, expected) in [
        (
            "connect",
            "n",
            json!({"container": "ab"}),
            NetworkChanged(id()),
        ),
        (
            "disconnect",
            "ab",
            json!({"name": "web"}),
            NetworkChanged(id()),
        ),
        ("destroy", "ab", json!(null), Other),
    ] {
        let actor = json!({"ID": actor, "Attributes": attributes});
        let line = json!({"Type": "network", "Action": action, "Actor": actor});
        assert_eq!(action_of(line), expected);
    }
    assert_eq!(
        (parse_event(b"\r").action, parse_event(b"{}").action),
        (Other, Other)
    );
    let stamped = parse_event(br#"{"Action":"start","id":"ab","timeNano":7}"#);
    assert_eq!(stamped.at, Some(7));
}

#[test]
fn malformed_events_are_unreadable() {
    for line in [
        "{",
        "[1",
        r#"{"Action":"die"}"#,
        r#"{"Action":"kill"}"#,
        r#"{"Action":7}"#,
        "\u{0}",
    ] {
        let action = parse_event(line.as_bytes()).action;
        assert!(matches!(action, EventAction::Unreadable(_)), "{line}");
    }
}

#[test]
fn reads_health_from_the_listed_status() {
    for (status, health) in [
        ("Up 3 seconds", None),
        ("Up 3 seconds (healthy)", Some(Some(true))),
        ("Up 2 hours (unhealthy)", Some(Some(false))),
        ("Up Less than a second (health: starting)", Some(None)),
        ("Up 2 minutes (Paused)", None),
        ("Exited (0) 3 seconds ago", None),
    ] {
        let container: Container =
            serde_json::from_value(json!({"Id": "aa", "Status": status})).unwrap();
        assert_eq!(container.healthcheck_result(), health, "{status}");
    }
}

#[test]
fn parses_full_and_empty_inspections() {
    let parsed = inspected(
        br#"{"State":{"Running":true,"StartedAt":"1970-01-01T00:00:01.000000005Z",
             "FinishedAt":"1970-01-01T00:00:02Z","OOMKilled":true,
             "Health":{"Status":"unhealthy","Log":[{"Output":"old"},{"Output":" refused\n"}]}},
             "NetworkSettings":{"Networks":{"bridge":{"IPAddress":"172.17.0.2","GlobalIPv6Address":""}}},
             "Config":{"StopSignal":"SIGQUIT","StopTimeout":30,"Image":"shop:1"},
             "HostConfig":{"PortBindings":{"80/tcp":[{"HostIp":"","HostPort":"10379"},{"HostIp":"::","HostPort":""}],
             "53/udp":[{"HostIp":"10.0.0.1","HostPort":"53-54"}],"90/tcp":null}}}"#,
    );
    let port = |ip: &str, private, public, kind: &str| PublishedPort {
        ip: Some(ip.to_owned()),
        private: Some(private),
        public: Some(public),
        kind: Some(kind.to_owned()),
    };
    let full = ContainerDetails {
        removes_itself: false,
        resolv_conf: std::path::PathBuf::new(),
        process: None,
        network_mode: String::new(),
        addresses: vec![[172, 17, 0, 2].into()],
        is_restarted: false,
        running_since: Some(1_000_000_005),
        stop_signal: Some(3),
        stop_timeout: Some(30),
        health: Some(DockerHealthResult {
            healthy: Some(false),
            output: "refused".into(),
        }),
        image: Some("shop:1".into()),
        port_bindings: vec![
            PortBinding {
                host: HostAddress::One([10, 0, 0, 1].into()),
                protocol: Protocol::Udp,
                host_ports: 53..=54,
            },
            PortBinding {
                host: HostAddress::All,
                protocol: Protocol::Tcp,
                host_ports: 10_379..=10_379,
            },
        ],
        ports: vec![
            port("10.0.0.1", 53, 53, "udp"),
            port("", 80, 10_379, "tcp"),
            port("::", 80, 80, "tcp"),
        ],
        ended_at: Some(2_000_000_000),
        is_out_of_memory: true,
    };
    assert_eq!(parsed.unwrap(), full);
    assert_eq!(inspected(b"{}").unwrap(), ContainerDetails::default());
    let ended = br#"{"State":{"Running":false,"StartedAt":"1970-01-01T00:00:01Z"},"Config":{"StopSignal":9}}"#;
    let ended = inspected(ended).unwrap();
    assert_eq!((ended.running_since, ended.stop_signal), (None, Some(9)));
    assert!(inspected(b"[]").is_err());
}

#[test]
fn reads_health_from_docker_and_podman_inspections() {
    for (health, expected) in [
        (json!(null), None),
        (
            json!({"Status": "starting", "FailingStreak": 0, "Log": []}),
            Some((None, "")),
        ),
        (
            json!({"Status": "healthy", "Log": [{"ExitCode": 0, "Output": "fine\n"}]}),
            Some((Some(true), "fine")),
        ),
        (
            json!({"Status": "unhealthy", "Log": null}),
            Some((Some(false), "")),
        ),
        (json!({"Status": "none", "Log": []}), None),
        // Podman without a check.
        (json!({"Status": "", "FailingStreak": 0, "Log": null}), None),
    ] {
        let body = json!({"State": {"Running": true, "Health": health}}).to_string();
        let parsed = inspected(body.as_bytes()).unwrap().health;
        let parsed = parsed.as_ref().map(|check| (check.healthy, &*check.output));
        assert_eq!(parsed, expected, "{body}");
    }
}

/// As Podman 4.3.1 lists a container with one port at a wildcard and one at an address.
#[test]
fn parses_podman_listing() {
    let parsed = parse_listing(
        br#"[{"Id":"fea6fea0885ceb35","Names":["/portx"],"Image":"localhost/lab/httpd:1.0",
             "Created":1795449946,"Ports":[{"PrivatePort":81,"PublicPort":18081,"Type":"tcp"},
             {"IP":"127.0.0.1","PrivatePort":80,"PublicPort":18080,"Type":"tcp"}],
             "Labels":{"ServiceName":"portx"},"State":"running","Status":"Up 3 seconds",
             "NetworkSettings":{"Networks":{"podman":{"IPAMConfig":null,"Links":null,
             "Aliases":["fea6fea0885c"],"IPAddress":"10.88.0.2","GlobalIPv6Address":""}}},
             "Mounts":[],"Name":"","Config":null,"NetworkingConfig":null,"Platform":null}]"#,
    );
    let parsed = parsed.unwrap();
    assert!(parsed.undecodable.is_empty(), "{parsed:?}");
    let container = &parsed.containers[0];
    let ports = container.ports().iter();
    let ports: Vec<_> = ports.map(|port| (port.ip(), port.host_port())).collect();
    assert_eq!(ports, [("", Some(18081)), ("127.0.0.1", Some(18080))]);
    assert_eq!(container.display_name(), "portx");
    assert_eq!(container.label("ServiceName"), Some("portx"));
    assert_eq!(container.healthcheck_result(), None);
    let networks: Vec<_> = container.addresses_by_network().collect();
    assert_eq!(networks, [("podman", Some("10.88.0.2"))]);
}

/// As Podman 4.3.1 and 5.8.6 list the pod `shop`, and a container of a directory.
#[test]
fn infra_containers_of_podman_are_left_out() {
    let parsed = parse_listing(
        br#"[{"Id":"3adb85831c66c617","Names":["/9e426c1890ac-infra"],
              "Image":"localhost/podman-pause:4.3.1-0","ImageID":"sha256:0490743edafad35b","Command":"",
              "Ports":[{"PrivatePort":80,"PublicPort":9080,"Type":"tcp"}],
              "Labels":{"ServiceName":"shop","io.buildah.version":"1.28.2"},"State":"running"},
             {"Id":"24859e90bf0dc61c","Names":["/61fc009eed5a-infra"],"Image":"","ImageID":"sha256:","Command":"",
              "Ports":[{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":9080,"Type":"tcp"}],
              "Labels":null,"State":"running"},
             {"Id":"35961fa0c10ed72d","Names":["/72fd10af0e6b-infra"],"Image":"","ImageID":"sha256:","Command":"",
              "Ports":[{"IP":"0.0.0.0","PrivatePort":80,"PublicPort":9080,"Type":"tcp"}],
              "Labels":{"ServiceName":"shop","ServicePort_80":"10080"},"State":"running"},
             {"Id":"1856cb49f18edf1b","Names":["/rooted"],"Image":"","ImageID":"sha256:",
              "Command":"/usr/bin/python3 /server.py","Ports":[],"Labels":{"ServiceName":"rooted"},"State":"running"}]"#,
    );
    let parsed = parsed.unwrap();
    assert!(parsed.undecodable.is_empty(), "{parsed:?}");
    let names = parsed.containers.iter().map(Container::display_name);
    assert_eq!(Vec::from_iter(names), ["72fd10af0e6b-infra", "rooted"]);
}

#[test]
fn short_id_never_splits_a_character() {
    assert_eq!(short_id("0123456789abcdef"), "0123456789ab");
    assert_eq!(short_id("01"), "01");
    assert_eq!(short_id("ééééééééééééé"), "éééééééééééé");
}

#[test]
fn unknown_states_are_no_error() {
    let document = json!({"State": {"Status": "stopping", "Health": {"Status": "reset"}}});
    let container: ContainerInspect = serde_json::from_value(document).unwrap();
    assert_eq!(container.state.status.as_str(), "stopping");
    assert_eq!(container.state.health.status, HealthState::Other);
}

#[test]
fn log_is_read_with_whole_frames_broken_ones_or_none() {
    assert_eq!(
        demultiplex_log(b"\x02\0\0\0\0\0\0\x02e\n\x01\0\0\0\0\0\0\x02o\n"),
        "o\ne\n"
    );
    assert_eq!(demultiplex_log(b"\x01\0\0\0\xff\xff\xff\xffcut"), "cut");
    assert_eq!(demultiplex_log(b"a terminal\r\n"), "a terminal\r\n");
}
