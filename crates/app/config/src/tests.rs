use std::net::Ipv4Addr;

use discovery::{SourceName, docker::Encryption, kubernetes::ApiAccess};
use drivers::haproxy::{HaproxyMode, HaproxyPoolCounts};
use expect_test::expect;
use sys::platform::Platform;

use super::{
    testing::{config_from_variables, environment_map, try_config_from_variables},
    *,
};

/// 32 bytes of 1, and 16 bytes of 3.
const KEY_1: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const KEY_3: &str = "AwMDAwMDAwMDAwMDAwMDAw==";

/// Returns the only error.
#[track_caller]
fn error(variables: &[(&str, &str)]) -> ConfigError {
    let [error] = try_config_from_variables(variables)
        .unwrap_err()
        .try_into()
        .unwrap();
    error
}

fn joined(items: &[impl ToString]) -> String {
    Vec::from_iter(items.iter().map(ToString::to_string)).join(" ")
}

#[test]
fn empty_environment_yields_the_defaults() {
    let config = config_from_variables(&[]);
    assert_eq!(config.cluster_name, "default");
    assert_eq!(config.node_name, "web-01");
    let addresses = joined(&[config.gossip_bind, config.http_bind]);
    assert_eq!(addresses, "0.0.0.0:7946 0.0.0.0:7777");
    assert_eq!(config.bind_ip.to_string(), "192.168.168.168");
    assert_eq!(config.discovery, DiscoverySourceSelection::Automatic);
    assert_eq!(config.push_pull_interval, Duration::from_secs(20));
    assert_eq!(
        (config.gossip_messages, config.proxy.name()),
        (15, "builtin")
    );
    assert_eq!((config.dns.bind, config.dns.ttl), (None, 1));
    assert!(config.warnings.is_empty() && config.non_default_assignments().is_empty());
    assert_eq!(config.settings.len(), VARIABLES.len(), "each row is read");
    expect![[r#"EnvoyConfig { use_grpc_api: true, grpc_port: 7776, bind_ip: None, use_hostnames: false, settings_file: None, admin: Some("127.0.0.1:9901") }"#]].assert_eq(&format!("{:?}", config.envoy));
    expect![[r#"GossipSecurity { keys: None, verify_incoming: true, verify_outgoing: true, is_private: false, label: "", allow_from: [] }"#]].assert_eq(&format!("{:?}", config.gossip_security));
}

#[test]
fn limits_of_gossip_are_read() {
    for (text, messages) in [("40", 40), ("0", 3)] {
        let config = config_from_variables(&[("SIDECAR_GOSSIP_MESSAGES", text)]);
        assert_eq!(config.gossip_messages, messages);
    }
    let depth = "SIDECAR_HANDOFF_QUEUE_DEPTH";
    assert_eq!(
        config_from_variables(&[(depth, "7")]).handoff_queue_depth,
        7
    );
    assert_eq!(error(&[(depth, "0")]).name, depth);
}

#[test]
fn invalid_value_is_named_with_the_expected_format() {
    let long = &"c".repeat(256);
    for (name, values, expected) in [
        ("SIDECAR_ADVERTISE_IP", &["0.0.0.0"][..], "other hosts"),
        ("SIDECAR_ADVERTISE_IP", &["224.0.0.1"], "other hosts"),
        ("SIDECAR_ADVERTISE_IP", &["255.255.255.255"], "other hosts"),
        ("SIDECAR_GOSSIP_BIND_IP", &["ff02::1"], "of this host"),
        ("SIDECAR_HTTP_BIND", &["224.0.0.1:7777"], "IP:PORT"),
        ("SIDECAR_BIND_IP", &["224.0.0.1"], "for this host"),
        ("SIDECAR_SEEDS", &["host:port", "host:0"], "HOST:PORT"),
        ("SIDECAR_SEEDS", &["a/b", ":7946", "-e;"], "HOST:PORT"),
        ("SIDECAR_CLUSTER_NAME", &[long], "at most 255 bytes"),
        ("SIDECAR_GOSSIP_LABEL", &[long], "at most 255 bytes"),
        ("SIDECAR_GOSSIP_VERIFY_INCOMING", &["maybe"], "true or"),
        ("SIDECAR_GOSSIP_ALLOW", &["all"], "networks such as"),
        ("SIDECAR_DNS_BIND", &["192.168.168.168"], "IP:PORT"),
        ("SIDECAR_DNS_TTL", &["500ms", "61s"], "whole seconds"),
        ("HAPROXY_DISABLE", &["maybe"], "true or false"),
        ("HAPROXY_USER", &["a\n\tb"], "without spaces"),
        ("HAPROXY_CONFIG_FILE", &[""], "the path of a file"),
        ("SIDECAR_HAPROXY_MODE", &["fast"], "classic or runtime"),
        ("SIDECAR_HAPROXY_PORTS", &["", "0", "9-8"], "ranges"),
        ("SIDECAR_HAPROXY_PORTS", &["1-", "65536", "x"], "ranges"),
        ("SIDECAR_HAPROXY_POOLS", &["", "0,0", "1"], "two numbers"),
        ("SIDECAR_HAPROXY_POOLS", &["1,2,3", "9000,1"], "to 8192"),
        ("ENVOY_GRPC_PORT", &["0"], "from 1 to 65535"),
        ("ENVOY_BIND_IP", &["here", "224.0.0.1"], "an IP address"),
        ("SIDECAR_ENVOY_ADMIN", &["9901"], "HOST:PORT"),
        ("SERVICES_NAMER", &["docker"], "docker_label or regex"),
        ("SERVICES_NAME_LABEL", &[""], "the name of a label"),
    ] {
        for value in values {
            // Otherwise ENVOY_BIND_IP is also read as the fallback of SIDECAR_BIND_IP.
            let error = error(&[("SIDECAR_BIND_IP", ""), (name, value)]);
            assert_eq!((&*error.name, &*error.value), (name, *value));
            assert!(error.expected.contains(expected), "{error}");
        }
    }
}

#[test]
fn all_errors_are_reported_at_once() {
    let variables = [
        ("SIDECAR_BIND_PORT", "seven"),
        ("SIDECAR_ADVERTISE_IP", "10.0.0.256"),
        ("HAPROXY_BIND_IP", "here"),
        ("SIDECAR_PROXY", "nginx"),
        ("SIDECAR_DISCOVERY", "docker,zookeeper"),
        ("SIDECAR_GOSSIP_INTERVAL", "0"),
        ("SIDECAR_PUSH_PULL_INTERVAL", "5"),
    ];
    let errors = try_config_from_variables(&variables).unwrap_err();
    let names = Vec::from_iter(errors.iter().map(|error| &error.name));
    assert_eq!(names, variables.map(|(name, _)| name));
    let expected = r#"SIDECAR_PROXY="nginx" is not usable: expected one of builtin, kernel, haproxy, envoy, none"#;
    assert_eq!(errors[3].to_string(), expected);
}

#[test]
fn private_traffic_needs_a_gossip_key() {
    let private = ("SIDECAR_PRIVATE", "true");
    let expected = error(&[private]).expected;
    assert!(expected.contains("sidecar join-token --private"));
    config_from_variables(&[private, ("SIDECAR_GOSSIP_KEY_FILE", "/keys")]);
    let mistyped = error(&[private, ("SIDECAR_JOIN", "mistyped")]);
    assert_eq!(mistyped.name, "SIDECAR_JOIN");
    let variables = environment_map(&[private]);
    Config::resolve_for_purpose(
        ConfigPurpose::Keyless,
        &FlagValues::new(),
        &variables,
        "box",
    )
    .unwrap();
}

#[test]
fn flags_take_precedence_over_variables_and_replace_lists() {
    let flags = FlagValues::from([
        ("cluster-ip", vec!["10.0.0.1".into(), "seed:7000".into()]),
        ("cluster-name", vec!["flagged".into()]),
    ]);
    let variables = environment_map(&[("SIDECAR_SEEDS", "other"), ("SIDECAR_CLUSTER_NAME", "x")]);
    let config = Config::resolve(&flags, &variables, "box").unwrap();
    assert_eq!(joined(&config.seeds), "10.0.0.1:7946 seed:7000");
    assert_eq!(config.cluster_name, "flagged");
}

#[test]
fn bind_address_falls_back_to_go_sidecars_variables() {
    for (variable, ip, warnings) in [
        (("HAPROXY_BIND_IP", "10.1.1.1"), [10, 1, 1, 1], 0),
        (("ENVOY_BIND_IP", "10.1.1.2"), [10, 1, 1, 2], 0),
        (("HAPROXY_BIND_IP", ""), [0; 4], 0),
        (("BIND_IP", "10.1.1.9"), [10, 1, 1, 9], 1),
    ] {
        let config = config_from_variables(&[("BIND_IP", "10.1.1.9"), variable]);
        assert_eq!(config.bind_ip, Ipv4Addr::from(ip));
        assert_eq!(config.warnings.len(), warnings);
    }
    let both = config_from_variables(&[("HAPROXY_BIND_IP", "::1"), ("ENVOY_BIND_IP", "::2")]);
    let addresses = [both.bind_ip, both.envoy.bind_ip.unwrap()];
    assert_eq!(joined(&addresses), "::1 ::2");
}

#[test]
fn unknown_sidecar_variables_cause_a_warning() {
    let unrelated = ["USER", "DEBUG", "URL", "GROUP", "SEEDS"].map(|name| (name, "\u{fffd}"));
    assert_eq!(config_from_variables(&unrelated).warnings, [""; 0]);
    for (name, remedy) in [
        ("SIDECAR_SEED", "did you mean SIDECAR_SEEDS?"),
        ("SIDECR_SEEDS", "did you mean SIDECAR_SEEDS?"),
        ("SIDECAR_SEEDS\u{a0}", "did you mean SIDECAR_SEEDS?"),
        ("SIDECAR_ODD", "`sidecar help variables` lists all"),
    ] {
        let expected = format!("{} is not a known setting; {remedy}", name.escape_default());
        assert_eq!(config_from_variables(&[(name, "x")]).warnings, [expected]);
    }
}

#[test]
fn settings_without_an_effect_cause_a_warning() {
    for name in IGNORED_GO_VARIABLES {
        let expected = format!("{name} of Go Sidecar has no effect; remove it");
        assert_eq!(config_from_variables(&[(name, "1")]).warnings, [expected]);
    }
    let (user, group) = (("HAPROXY_USER", "proxy"), ("HAPROXY_GROUP", "proxy"));
    let expected =
        "without SIDECAR_PROXY=haproxy, these settings have no effect: HAPROXY_USER, HAPROXY_GROUP";
    assert_eq!(config_from_variables(&[user, group]).warnings, [expected]);
    let with_haproxy = config_from_variables(&[user, group, ("SIDECAR_PROXY", "haproxy")]);
    assert_eq!(with_haproxy.warnings, [""; 0]);
    assert_eq!(
        config_from_variables(&[("HAPROXY_PID_FILE", "/var/run/haproxy.pid")]).warnings,
        [""; 0]
    );
}

#[test]
fn odd_characters_are_refused_by_position() {
    for (name, value, problem) in [
        ("SIDECAR_HTTP_BIND", "[::]:1\u{fffd}", "7 is not UTF-8"),
        ("SIDECAR_GOSSIP_KEY", "c2VjcmV0\u{fffd}", "9 is not UTF-8"),
        ("SIDECAR_JOIN", "c2\u{200b}Vj", "3 is invisible (U+200B)"),
        ("SIDECAR_ZONE", "pr\u{a0}od", "3 is invisible (U+00A0)"),
        ("HAPROXY_BIND_IP", "\u{200b}", "1 is invisible (U+200B)"),
    ] {
        let expected = format!("visible text in UTF-8; character {problem}");
        let expected = ConfigError::new(name, "(hidden)", &expected);
        assert_eq!(error(&[(name, value)]), expected);
    }
}

#[test]
fn advertised_loopback_address_causes_a_warning() {
    let advertised = ("SIDECAR_ADVERTISE_IP", "127.0.0.2");
    let alone = config_from_variables(&[advertised]);
    let error = alone.loopback_advertise_ip_error().unwrap();
    assert_eq!(alone.warnings, [error.to_string()]);
    let one_machine = config_from_variables(&[advertised, ("SIDECAR_GOSSIP_BIND_IP", "127.0.0.2")]);
    assert_eq!(one_machine.loopback_advertise_ip_error(), None);
}

#[test]
fn cluster_name_may_be_empty_or_of_255_bytes() {
    for name in ["", &"c".repeat(255)] {
        assert_eq!(
            config_from_variables(&[("SIDECAR_CLUSTER_NAME", name)]).cluster_name,
            name
        );
    }
}

#[test]
fn discovery_lists_any_number_of_sources() {
    let both = vec![SourceName::Docker, SourceName::Static];
    for (text, sources) in [("", Vec::new()), ("docker static", both)] {
        let discovery = config_from_variables(&[("SIDECAR_DISCOVERY", text)]).discovery;
        assert_eq!(discovery, DiscoverySourceSelection::Chosen(sources));
    }
}

#[test]
fn all_seed_formats_are_parsed() {
    let given = "10.0.0.1 10.0.0.1:1,host host.example:99, ::1 [::1] [::1]:5";
    let expected =
        "10.0.0.1:7946 10.0.0.1:1 host:7946 host.example:99 [::1]:7946 [::1]:7946 [::1]:5";
    assert_eq!(
        joined(&config_from_variables(&[("SIDECAR_SEEDS", given)]).seeds),
        expected
    );
}

#[test]
fn dns_address_and_ttl_are_parsed() {
    for (ttl, seconds) in [("0", 0), ("0s", 0), ("1m", 60)] {
        let dns =
            config_from_variables(&[("SIDECAR_DNS_BIND", "[::1]:53"), ("SIDECAR_DNS_TTL", ttl)])
                .dns;
        assert_eq!((dns.bind, dns.ttl), ("[::1]:53".parse().ok(), seconds));
    }
}

#[test]
fn printed_configuration_has_the_source_of_each_value() {
    let lines =
        config_from_variables(&[("HAPROXY_BIND_IP", "::1"), ("HAPROXY_TEMPLATE_FILE", "t")])
            .settings_listing_lines();
    assert_eq!(lines[0].len(), 50);
    for line in [
        "  * SIDECAR_BIND_IP: ::1 (environment, HAPROXY_BIND_IP)",
        "  * SIDECAR_PROXY: haproxy (environment, HAPROXY_TEMPLATE_FILE)",
        "  * SIDECAR_BIND_PORT: 7946 (default)",
    ] {
        assert!(lines.contains(&line.to_owned()), "{line}: {lines:#?}");
    }
}

#[test]
fn go_sidecars_variables_imply_the_data_plane() {
    let (disabled, template) = (("HAPROXY_DISABLE", "true"), ("HAPROXY_TEMPLATE_FILE", "t"));
    let envoy = ("ENVOY_GRPC_PORT", "7000");
    for (variables, plane) in [
        (&[template][..], "haproxy"),
        (&[template, disabled], "none"),
        (&[template, ("SIDECAR_PROXY", "builtin")], "builtin"),
        (&[disabled], "none"),
        (&[disabled, ("SIDECAR_PROXY", "builtin")], "builtin"),
        (&[disabled, ("ENVOY_BIND_IP", "10.0.0.1")], "envoy"),
        (&[disabled, ("ENVOY_USE_GRPC_API", "false")], "none"),
        (&[disabled, envoy, ("SIDECAR_PROXY", "none")], "none"),
    ] {
        assert_eq!(
            config_from_variables(variables).proxy.name(),
            plane,
            "{variables:?}"
        );
    }
}

#[test]
fn haproxy_defaults_are_go_sidecars_paths_and_runtime_mode() {
    let mut haproxy = config_from_variables(&[("SIDECAR_PROXY", "haproxy")]).haproxy;
    assert_eq!(haproxy.mode, HaproxyMode::Runtime);
    assert_eq!(&haproxy.config_file, "/etc/haproxy.cfg");
    assert_eq!(&haproxy.pid_file, "/var/run/haproxy.pid");
    assert_eq!(haproxy.group, "");
    assert_eq!(haproxy.ports, [std::ops::RangeInclusive::new(10000, 10999)]);
    assert_eq!((haproxy.pools.http, haproxy.pools.tcp), (512, 512));
    haproxy.mode = HaproxyMode::Classic;
    assert_eq!(&haproxy.admin_socket(), "/var/run/haproxy_stats.sock");
}

#[test]
fn haproxy_user_and_directory_default_to_those_of_the_platform() {
    let set = [("HAPROXY_USER", "haproxy"), ("SIDECAR_HAPROXY_DIR", "/own")];
    for (platform, variables, user, dir) in [
        (Platform::Linux, &[][..], "haproxy", "/run/sidecar"),
        (Platform::MacOs, &[], "daemon", "/var/run/sidecar"),
        (Platform::MacOs, &set, "haproxy", "/own"),
    ] {
        let (flags, environment) = (FlagValues::default(), environment_map(variables));
        let mut reader = SettingsReader::new(&flags, &environment);
        reader.platform = platform;
        let haproxy = reader.read_haproxy_config();
        assert_eq!((&*haproxy.user, haproxy.dir), (user, dir.into()));
    }
}

#[test]
fn template_or_command_selects_classic_mode() {
    for variable in [
        ("HAPROXY_TEMPLATE_FILE", "x"),
        ("HAPROXY_RELOAD_COMMAND", "x"),
        ("HAPROXY_VERIFY_COMMAND", "x"),
        ("SIDECAR_HAPROXY_MODE", "classic"),
    ] {
        assert_eq!(
            config_from_variables(&[variable]).haproxy.mode,
            HaproxyMode::Classic
        );
    }
}

#[test]
fn haproxy_ports_and_pools_are_parsed() {
    let ports = ("SIDECAR_HAPROXY_PORTS", "80, 8000-8010");
    let haproxy = config_from_variables(&[ports, ("SIDECAR_HAPROXY_POOLS", "8,0")]).haproxy;
    assert_eq!(haproxy.ports, [80..=80, 8000..=8010]);
    assert_eq!(haproxy.pools, HaproxyPoolCounts { http: 8, tcp: 0 });
}

#[test]
fn gossip_keys_keep_their_order_and_stay_hidden() {
    let given = config_from_variables(&[("SIDECAR_GOSSIP_KEY", &format!("{KEY_3},{KEY_1}"))]);
    let keys = [&[3; 16][..], &[1; 32]].map(|bytes| memberlist::Key::new(bytes).unwrap());
    let keyring = memberlist::Keyring::from_keys(keys).unwrap();
    assert_eq!(given.gossip_security.keys, GossipKeySource::Given(keyring));
    let printed = format!("{} {given:?}", joined(&given.settings_listing_lines()));
    assert!(printed.contains("  * SIDECAR_GOSSIP_KEY: (hidden) (environment)"));
    assert!(!printed.contains(&KEY_1[..6]) && !printed.contains(&KEY_3[..6]));

    let file = config_from_variables(&[("SIDECAR_GOSSIP_KEY_FILE", "/keys")]);
    assert_eq!(
        file.gossip_security.keys,
        GossipKeySource::File("/keys".into())
    );
    let empty = config_from_variables(&[("SIDECAR_GOSSIP_KEY", "")]);
    assert_eq!(empty.gossip_security.keys, GossipKeySource::None);
    assert!(joined(&empty.settings_listing_lines()).contains("  * SIDECAR_GOSSIP_KEY:  ("));
}

#[test]
fn errors_for_invalid_gossip_keys_do_not_contain_them() {
    for (value, reason) in [
        ("c2VjcmV0c2VjcmV0!", "number 1 is not base64"),
        (&format!("{KEY_1},AQEBAQEB"), "number 2 is of 6 bytes"),
        ("AQEB", "number 1 is of 3 bytes"),
        (",", "no gossip key"),
    ] {
        let text = error(&[("SIDECAR_GOSSIP_KEY", value)]).to_string();
        assert!(text.contains(reason), "{text}");
        assert!(text.contains("SIDECAR_GOSSIP_KEY=\"(hidden)\""), "{text}");
        assert!(!text.contains("c2Vj") && !text.contains("AQEB"), "{text}");
    }
    let file = ("SIDECAR_GOSSIP_KEY_FILE", "/keys");
    let both = error(&[("SIDECAR_GOSSIP_KEY", KEY_1), file]);
    assert!(both.value == "/keys" && both.expected.contains("keep one of the two"));
}

#[test]
fn encryption_switches_and_label_are_parsed() {
    let open = config_from_variables(&[
        ("SIDECAR_GOSSIP_KEY", KEY_1),
        ("SIDECAR_GOSSIP_VERIFY_INCOMING", "false"),
        ("SIDECAR_GOSSIP_LABEL", "blue"),
    ]);
    let security = &open.gossip_security;
    assert!(!security.verify_incoming && security.verify_outgoing);
    assert_eq!((&*security.label, open.warnings.len()), ("blue", 1));
    assert!(open.warnings[0].contains("accepted from anybody"));
    let keyless = config_from_variables(&[("SIDECAR_GOSSIP_VERIFY_OUTGOING", "0")]);
    assert!(keyless.warnings[0].contains("has no effect without gossip keys"));
}

#[test]
fn allowed_gossip_networks_are_parsed() {
    let config =
        config_from_variables(&[("SIDECAR_GOSSIP_ALLOW", "10.0.0.0/8, 192.168.1.7 fd00::/8")]);
    let networks = joined(&config.gossip_security.allow_from);
    assert_eq!(networks, "10.0.0.0/8 192.168.1.7/32 fd00::/8");
    let errors =
        try_config_from_variables(&[("SIDECAR_GOSSIP_ALLOW", "10.0.0.0/8,10.0.0.1/8,all")])
            .unwrap_err();
    let invalid = Vec::from_iter(errors.iter().map(|error| &error.value));
    assert_eq!(invalid, ["10.0.0.1/8", "all"]);
}

#[test]
fn private_clients_are_interfaces_and_networks() {
    let name = "SIDECAR_PRIVATE_CLIENTS";
    let config =
        config_from_variables(&[(name, "virbr0, tap* 10.0.0.0/8,fd00::7,::ffff:10.1.2.3")]);
    let clients = joined(&config.private_clients);
    assert_eq!(clients, "virbr0 tap* 10.0.0.0/8 fd00::7/128 10.1.2.3/32");
    let errors = try_config_from_variables(&[(name, "eth0,10.0.0.1/8,10.0.0.*,*br")]).unwrap_err();
    let invalid = Vec::from_iter(errors.iter().map(|error| &error.value));
    assert_eq!(invalid, ["10.0.0.1/8", "10.0.0.*", "*br"]);
}

#[test]
fn docker_host_is_the_fallback_for_an_unset_or_empty_url() {
    let host = ("DOCKER_HOST", "tcp://10.0.0.5:2375");
    for variables in [&[host][..], &[host, ("DOCKER_URL", "")]] {
        assert_eq!(
            config_from_variables(variables).docker,
            DaemonEndpoint::parse(host.1).unwrap()
        );
    }
}

#[test]
fn docker_service_names_come_from_a_label_or_a_pattern() {
    let default = config_from_variables(&[]);
    assert!(
        matches!(&default.docker_naming, ServiceNaming::Label(label) if label == "ServiceName")
    );
    assert_eq!(
        default.docker_outage_grace_period,
        Some(Duration::from_secs(3600))
    );
    assert_eq!(
        config_from_variables(&[("SIDECAR_DOCKER_HOLD", "0")]).docker_outage_grace_period,
        None
    );
    let (namer, name) = (("SERVICES_NAMER", "regex"), "SERVICES_NAME_MATCH");
    let naming = config_from_variables(&[namer, (name, "^/(.+)(-[0-9a-z]{7,14})$")]).docker_naming;
    assert!(matches!(naming, ServiceNaming::Pattern(_)));
    for (pattern, reason) in [("^/.+$", "it has no group"), ("^/(.+", "unclosed group")] {
        let error = error(&[namer, (name, pattern)]);
        assert!(error.name == name && error.expected.contains(reason));
    }
}

#[test]
fn docker_tls_variables_are_supported() {
    let tls = |directory: Option<&str>| Encryption::Tls {
        certificates: directory.map(PathBuf::from),
    };
    let (host, home) = (("DOCKER_HOST", "tcp://10.0.0.5"), ("HOME", "/me"));
    let (verify, path) = (("DOCKER_TLS_VERIFY", "1"), ("DOCKER_CERT_PATH", "/pem"));
    for (variables, expected) in [
        (&[host, home][..], Encryption::None),
        (&[host, ("DOCKER_TLS_VERIFY", "")], Encryption::None),
        (&[host, home, verify], tls(Some("/me/.docker"))),
        (&[host, home, verify, path], tls(Some("/pem"))),
        (&[host, path], tls(Some("/pem"))),
        (&[("DOCKER_URL", "https://a")], tls(None)),
        (&[("DOCKER_URL", "http://a"), verify], Encryption::None),
    ] {
        let DaemonEndpoint::Tcp { encryption, .. } = config_from_variables(variables).docker else {
            panic!("{variables:?} name no TCP endpoint");
        };
        assert_eq!(encryption, expected, "{variables:?}");
    }
    let socket = config_from_variables(&[verify, path]).docker;
    assert_eq!(socket.to_string(), "unix:///var/run/docker.sock");
}

#[test]
fn kubernetes_defaults_match_go_sidecar() {
    let kubernetes = config_from_variables(&[]).kubernetes;
    assert_eq!(kubernetes.access.to_string(), "http://127.0.0.1:8080");
    assert_eq!(kubernetes.namespace.as_deref(), Some("default"));
    assert!(kubernetes.timeout == Duration::from_secs(3) && !kubernetes.all_nodes);
}

#[test]
fn go_sidecars_short_variable_names_are_supported() {
    let Config { kubernetes, .. } = config_from_variables(&[
        ("KUBE_API_IP", "10.1.1.1"),
        ("KUBE_API_PORT", "443"),
        ("K8S_NAMESPACE", "shop"),
        ("NAMESPACE", "other"),
        ("ANNOUNCE_ALL_NODES", "true"),
        ("CREDS_PATH", "/creds"),
        ("SIDECAR_KUBERNETES_HOLD", "0"),
    ]);
    assert_eq!(kubernetes.access.to_string(), "https://10.1.1.1:443");
    assert_eq!(kubernetes.namespace.as_deref(), Some("shop"));
    assert!(kubernetes.all_nodes && kubernetes.hold.is_none());
    assert!(
        matches!(&kubernetes.access, ApiAccess::Account { directory, .. } if directory == "/creds")
    );
}

#[test]
fn pods_use_their_own_cluster_by_default() {
    let host = ("KUBERNETES_SERVICE_HOST", "fd00::1");
    let port = ("KUBERNETES_SERVICE_PORT", "7445");
    for (variable, server) in [
        (port, "https://[fd00::1]:7445"),
        (("KUBE_API_IP", "127.0.0.1"), "http://127.0.0.1:8080"),
        (("SIDECAR_KUBECONFIG", "/config"), "/config"),
    ] {
        let access = config_from_variables(&[host, port, variable])
            .kubernetes
            .access;
        assert_eq!(access.to_string(), server);
    }
}

#[test]
fn unused_kubernetes_settings_are_not_validated() {
    let invalid = ("KUBE_TIMEOUT", "soon");
    config_from_variables(&[invalid]);
    let error = error(&[invalid, ("SIDECAR_DISCOVERY", "static,kubernetes_api")]);
    assert_eq!(error.name, "KUBE_TIMEOUT");
}

#[test]
fn passwords_in_urls_are_never_printed() {
    let addresses = [
        "DOCKER_URL",
        "DOCKER_HOST",
        "LISTENERS_URLS",
        "K8S_KUBE_API_IP",
        "SIDECAR_SEEDS",
        "SIDECAR_STATS_ADDR",
        "SIDECAR_ENVOY_ADMIN",
    ];
    let assert_hidden = |name: &str, url: &str| {
        let printed = match try_config_from_variables(&[(name, url)]) {
            Ok(config) => format!(
                "{config:?}{:?}{}",
                config.settings_listing_lines(),
                config.non_default_assignments()
            ),
            Err(errors) => format!("{errors:?}"),
        };
        let is_hidden = !printed.contains("secret@") && !printed.contains(":secret");
        assert!(is_hidden, "{name}={url}: {printed}");
    };
    for name in addresses {
        assert_hidden(name, "me:secret@web:1");
    }
    // Skip the node name, which is public.
    let names = VARIABLES.iter().flat_map(row::EnvVariableSpec::names);
    for name in names.filter(|name| *name != NODE_NAME.name()) {
        for password in ["secret", "se/secret", "se,secret", "secret,secret"] {
            assert_hidden(name, &format!("http://me:{password}@web:1"));
        }
        assert_hidden(name, "http://a:1,http://me:secret@web:1/x");
    }
}

#[test]
fn non_default_settings_are_one_line_without_secrets() {
    let config = config_from_variables(&[
        ("SIDECAR_SEEDS", "10.0.0.1 10.0.0.2"),
        ("SIDECAR_BIND_PORT", "7946"),
        ("SIDECAR_CLUSTER_NAME", "it's"),
        ("SIDECAR_GOSSIP_KEY", KEY_3),
    ]);
    let expected = r"SIDECAR_SEEDS='10.0.0.1 10.0.0.2' SIDECAR_CLUSTER_NAME='it'\''s' SIDECAR_GOSSIP_KEY='(hidden)'";
    assert_eq!(config.non_default_assignments(), expected);
}

#[test]
fn comment_in_any_value_is_refused_or_reported() {
    for variable in VARIABLES.iter().filter(|variable| !variable.is_command) {
        let value = format!("{} # production", variable.default);
        let variables = [
            ("SIDECAR_DISCOVERY", "kubernetes_api"),
            ("SIDECAR_API_TLS_CERT", "cert.pem"),
            ("SIDECAR_API_TLS_KEY", "key.pem"),
            (variable.name, &*value),
        ];
        let messages = match try_config_from_variables(&variables) {
            Ok(config) => config.warnings,
            Err(errors) => errors.iter().map(ToString::to_string).collect(),
        };
        let explains =
            |text: &String| text.starts_with(variable.name) && text.contains("a line of its own");
        assert!(
            messages.iter().any(explains),
            "{}: {messages:?}",
            variable.name
        );
        let is_repeated = messages.concat().contains("production");
        assert!(
            !(is_repeated && sys::subprocess::command::SECRET_ENV_VARS.contains(&variable.name))
        );
    }
}

#[test]
fn valid_value_keeps_its_comment() {
    for (name, warnings) in [
        ("shop # production", 1),
        ("shop\t#production", 1),
        ("shop# production", 1),
        ("# production", 1),
        ("shop#1", 0),
    ] {
        let config = config_from_variables(&[("SIDECAR_CLUSTER_NAME", name)]);
        assert_eq!(config.cluster_name, name);
        assert_eq!(config.warnings.len(), warnings, "{name}");
    }
    let command = config_from_variables(&[("HAPROXY_RELOAD_COMMAND", "reload # at once")]);
    assert_eq!(command.warnings, [""; 0]);
}
