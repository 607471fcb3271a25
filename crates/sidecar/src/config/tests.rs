use super::*;

use discovery::docker::Encryption;
use keys::key_file::GossipKeys;

fn environment(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs
        .iter()
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

pub(super) fn resolve(pairs: &[(&str, &str)]) -> Result<Config, Vec<ConfigError>> {
    Config::resolve(&Flags::new(), &environment(pairs), "box")
}

#[test]
fn defaults_match_go_sidecar() {
    let config = resolve(&[]).unwrap();
    assert_eq!(config.cluster_name, "default");
    assert_eq!(config.node_name, "box");
    assert_eq!(config.gossip_bind, "0.0.0.0:7946".parse().unwrap());
    assert_eq!(config.http_bind, "0.0.0.0:7777".parse().unwrap());
    assert_eq!(config.bind_ip, "192.168.168.168".parse::<IpAddr>().unwrap());
    assert_eq!(config.discovery, Discovery::Automatic);
    assert_eq!(config.push_pull_interval, Duration::from_secs(20));
    assert_eq!((config.gossip_messages, config.proxy.name), (15, "builtin"));
    assert!(config.warnings.is_empty());
    assert_eq!(config.settings.len(), VARIABLES.len());
}

#[test]
fn private_traffic_needs_a_gossip_key() {
    let private = ("SIDECAR_PRIVATE", "true");
    let errors = resolve(&[private]).unwrap_err();
    assert!(errors[0].expected.contains("sidecar join-token --private"));
    assert!(resolve(&[private, ("SIDECAR_GOSSIP_KEY_FILE", "/keys")]).is_ok());
    let errors = resolve(&[private, ("SIDECAR_JOIN", "mistyped")]).unwrap_err();
    assert_eq!((errors.len(), &*errors[0].name), (1, "SIDECAR_JOIN"));
    let variables = environment(&[private]);
    assert!(Config::resolve_for(Purpose::Keyless, &Flags::new(), &variables, "box").is_ok());
}

#[test]
fn flags_take_precedence_over_variables_and_replace_lists() {
    let flags = Flags::from([
        (
            "cluster-ip",
            vec!["10.0.0.1".to_owned(), "seed.example:7000".to_owned()],
        ),
        ("cluster-name", vec!["flagged".to_owned()]),
    ]);
    let environment = environment(&[
        ("SIDECAR_SEEDS", "10.9.9.9"),
        ("SIDECAR_CLUSTER_NAME", "variable"),
    ]);
    let config = Config::resolve(&flags, &environment, "box").unwrap();
    let seeds: Vec<String> = config.seeds.iter().map(ToString::to_string).collect();
    assert_eq!(seeds, ["10.0.0.1:7946", "seed.example:7000"]);
    assert_eq!(config.cluster_name, "flagged");
}

#[test]
fn all_errors_are_reported_at_once() {
    let errors = resolve(&[
        ("SIDECAR_PUSH_PULL_INTERVAL", "5"),
        ("SIDECAR_BIND_PORT", "seven"),
        ("SIDECAR_ADVERTISE_IP", "10.0.0.256"),
        ("SIDECAR_DISCOVERY", "docker,zookeeper"),
        ("SIDECAR_GOSSIP_INTERVAL", "0"),
        ("SIDECAR_PROXY", "nginx"),
        ("HAPROXY_BIND_IP", "here"),
    ])
    .unwrap_err();
    let named: Vec<&str> = errors.iter().map(|error| error.name.as_str()).collect();
    for name in [
        "SIDECAR_PUSH_PULL_INTERVAL",
        "SIDECAR_BIND_PORT",
        "SIDECAR_ADVERTISE_IP",
        "SIDECAR_DISCOVERY",
        "SIDECAR_GOSSIP_INTERVAL",
        "SIDECAR_PROXY",
        "HAPROXY_BIND_IP",
    ] {
        assert!(named.contains(&name), "{name} missing in {named:?}");
    }
    let text = errors
        .iter()
        .find(|it| it.name == "SIDECAR_PROXY")
        .unwrap()
        .to_string();
    assert_eq!(
        text,
        r#"SIDECAR_PROXY="nginx" is not usable: expected one of builtin, kernel, haproxy, envoy, none"#
    );
}

#[test]
fn the_bind_address_falls_back_to_go_sidecars_variables() {
    for (name, value) in [
        ("HAPROXY_BIND_IP", "10.1.1.1"),
        ("ENVOY_BIND_IP", "10.1.1.2"),
    ] {
        let config = resolve(&[(name, value), ("BIND_IP", "10.1.1.9")]).unwrap();
        assert_eq!(config.bind_ip.to_string(), value);
    }
    let config = resolve(&[("BIND_IP", "10.1.1.9")]).unwrap();
    assert_eq!(config.bind_ip.to_string(), "10.1.1.9");
    assert_eq!(config.warnings.len(), 1);
    let config = resolve(&[("HAPROXY_BIND_IP", "")]).unwrap();
    assert_eq!(config.bind_ip, IpAddr::from(Ipv4Addr::UNSPECIFIED));
}

#[test]
fn unrelated_variables_cause_no_warning() {
    let config = resolve(&[("USER", "me"), ("DEBUG", "*"), ("URL", "x"), ("GROUP", "g")]).unwrap();
    assert!(config.warnings.is_empty());
}

#[test]
fn settings_without_an_effect_cause_a_warning() {
    let warnings = |pairs: &[(&str, &str)]| resolve(pairs).unwrap().warnings;
    for name in WITHOUT_EFFECT {
        let expected = format!("{name} of Go Sidecar has no effect; remove it");
        assert_eq!(warnings(&[(name, "1")]), [expected]);
    }
    let given = [("HAPROXY_USER", "proxy"), ("HAPROXY_GROUP", "proxy")];
    let expected = "without SIDECAR_PROXY=haproxy, these settings have no effect: HAPROXY_USER, \
                    HAPROXY_GROUP";
    assert_eq!(warnings(&given), [expected]);
    let with_haproxy = [given[0], given[1], ("SIDECAR_PROXY", "haproxy")];
    for used in [&with_haproxy[..], &[("HAPROXY_USER", "haproxy")]] {
        assert_eq!(warnings(used), [""; 0]);
    }
}

#[test]
fn odd_characters_are_refused_with_their_position_and_without_the_value() {
    for (name, value, problem) in [
        (
            "SIDECAR_HTTP_BIND",
            "127.0.0.1:7777\u{fffd}",
            "character 15 is not UTF-8",
        ),
        (
            "SIDECAR_GOSSIP_KEY",
            "c2VjcmV0\u{fffd}",
            "character 9 is not UTF-8",
        ),
        (
            "SIDECAR_JOIN",
            "sidecar1-c2Vj\u{200b}cmV0",
            "character 14 is invisible (U+200B)",
        ),
        (
            "SIDECAR_CLUSTER_NAME",
            "pr\u{a0}od",
            "character 3 is invisible (U+00A0)",
        ),
        (
            "HAPROXY_BIND_IP",
            "\u{200b}",
            "character 1 is invisible (U+200B)",
        ),
    ] {
        let errors = resolve(&[(name, value)]).unwrap_err();
        let expected =
            format!("{name}=\"(hidden)\" is not usable: expected visible text in UTF-8; {problem}");
        let texts: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert_eq!(texts, [expected]);
    }
    let config = resolve(&[("SIDECAR_SEEDS\u{a0}", "a"), ("OTHER", "\u{fffd}")]).unwrap();
    let expected = r"SIDECAR_SEEDS\u{a0} is not a known setting; did you mean SIDECAR_SEEDS?";
    assert_eq!(config.warnings, [expected]);
}

#[test]
fn addresses_that_no_other_host_can_reach_are_refused() {
    for (name, value) in [
        ("SIDECAR_ADVERTISE_IP", "0.0.0.0"),
        ("SIDECAR_ADVERTISE_IP", "224.0.0.1"),
        ("SIDECAR_ADVERTISE_IP", "255.255.255.255"),
        ("SIDECAR_GOSSIP_BIND_IP", "ff02::1"),
        ("SIDECAR_HTTP_BIND", "224.0.0.1:7777"),
        ("SIDECAR_BIND_IP", "224.0.0.1"),
        ("ENVOY_BIND_IP", "224.0.0.1"),
    ] {
        let errors = resolve(&[(name, value)]).unwrap_err();
        assert_eq!((&*errors[0].name, &*errors[0].value), (name, value));
    }
    // The agent warns of a loopback address, unless all agents share a host.
    let lonely = resolve(&[("SIDECAR_ADVERTISE_IP", "127.0.0.2")]).unwrap();
    let error = lonely.unreachable_address().unwrap().to_string();
    assert!(lonely.warnings.contains(&error), "{:?}", lonely.warnings);
    let local = ["SIDECAR_ADVERTISE_IP", "SIDECAR_GOSSIP_BIND_IP"].map(|name| (name, "127.0.0.2"));
    assert_eq!(resolve(&local).unwrap().unreachable_address(), None);
}

#[test]
fn unknown_sidecar_variables_cause_a_warning() {
    let config = resolve(&[("SIDECAR_SEED", "x"), ("USER", "nonsense")]).unwrap();
    assert_eq!(config.warnings.len(), 1);
    assert_eq!(
        config.warnings[0],
        "SIDECAR_SEED is not a known setting; did you mean SIDECAR_SEEDS?"
    );
    // A typo in the prefix is found, too. Unrelated variables cause no warning.
    let config = resolve(&[("SIDECR_SEEDS", "x"), ("SEEDS", "x"), ("SIDECAR_ODD", "x")]).unwrap();
    assert_eq!(config.warnings.len(), 2, "{:?}", config.warnings);
}

#[test]
fn empty_discovery_and_empty_cluster_name_are_valid() {
    let config = resolve(&[("SIDECAR_DISCOVERY", ""), ("SIDECAR_CLUSTER_NAME", "")]).unwrap();
    assert_eq!(config.discovery, Discovery::Chosen(Vec::new()));
    assert_eq!(config.cluster_name, "");
}

#[test]
fn lists_may_be_separated_by_blanks() {
    let config = resolve(&[
        ("SIDECAR_DISCOVERY", "docker static"),
        ("SIDECAR_SEEDS", "a b,c"),
    ])
    .unwrap();
    let both = vec![SourceName::Docker, SourceName::Static];
    assert_eq!(config.discovery, Discovery::Chosen(both));
    assert_eq!(config.seeds.len(), 3);
}

#[test]
fn docker_host_is_the_fallback_for_an_unset_or_empty_url() {
    for url in [None, Some("")] {
        let mut pairs = vec![("DOCKER_HOST", "tcp://10.0.0.5:2375")];
        pairs.extend(url.map(|url| ("DOCKER_URL", url)));
        let config = resolve(&pairs).unwrap();
        assert_eq!(
            config.docker,
            Endpoint::parse("tcp://10.0.0.5:2375").unwrap()
        );
    }
}

#[test]
fn all_seed_formats_are_parsed() {
    for (text, shown) in [
        ("10.0.0.1", "10.0.0.1:7946"),
        ("10.0.0.1:1", "10.0.0.1:1"),
        ("host", "host:7946"),
        ("host.example:99", "host.example:99"),
        ("::1", "[::1]:7946"),
        ("[::1]", "[::1]:7946"),
        ("[::1]:5", "[::1]:5"),
    ] {
        assert_eq!(parse_seed(text, 7946).unwrap().to_string(), shown);
    }
    for text in ["host:port", "host:0", "a/b", ":7946", "-e;"] {
        assert!(parse_seed(text, 7946).is_none(), "{text}");
    }
}

#[test]
fn the_printed_configuration_has_the_source_of_each_value() {
    let lines = resolve(&[("HAPROXY_BIND_IP", "10.1.1.1")]).unwrap().lines();
    assert_eq!(lines[0].len(), 50);
    assert!(
        lines
            .iter()
            .any(|line| line == "  * SIDECAR_BIND_IP: 10.1.1.1 (environment, HAPROXY_BIND_IP)"),
        "{lines:#?}"
    );
    assert!(
        lines
            .iter()
            .any(|line| line.contains("SIDECAR_PROXY: builtin (default)"))
    );
}

#[test]
fn a_disabled_haproxy_selects_envoy_or_no_data_plane() {
    let disabled = ("HAPROXY_DISABLE", "true");
    assert_eq!(resolve(&[disabled]).unwrap().proxy.name, "none");
    let config = resolve(&[disabled, ("SIDECAR_PROXY", "builtin")]).unwrap();
    assert_eq!(config.proxy.name, "builtin");
    assert_eq!(
        resolve(&[("HAPROXY_DISABLE", "maybe")]).unwrap_err().len(),
        1
    );
}

/// 32 bytes of 1, and 16 bytes of 3.
const KEY_1: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
const KEY_3: &str = "AwMDAwMDAwMDAwMDAwMDAw==";

#[test]
fn gossip_keys_keep_their_order_and_stay_hidden() {
    let both = format!("{KEY_3},{KEY_1}");
    let config = resolve(&[("SIDECAR_GOSSIP_KEY", &both)]).unwrap();
    let GossipKeys::Given(keyring) = &config.gossip_security.keys else {
        panic!("{:?}", config.gossip_security);
    };
    let expected = [[3; 16].as_slice(), &[1; 32]].map(|it| memberlist::Key::new(it).unwrap());
    assert_eq!(keyring.keys(), expected);
    let shown = format!("{} {config:?}", config.lines().join("\n"));
    assert!(shown.contains("  * SIDECAR_GOSSIP_KEY: (hidden) (environment)"));
    assert!(!shown.contains(&KEY_1[..6]) && !shown.contains(&KEY_3[..6]));

    let file = resolve(&[("SIDECAR_GOSSIP_KEY_FILE", "/etc/keys")]).unwrap();
    let expected = GossipKeys::File("/etc/keys".into());
    assert_eq!(file.gossip_security.keys, expected);
    for none in [vec![], vec![("SIDECAR_GOSSIP_KEY", "")]] {
        let config = resolve(&none).unwrap();
        assert_eq!(config.gossip_security.keys, GossipKeys::None);
        let shown = config.lines().join("\n");
        assert!(shown.contains("  * SIDECAR_GOSSIP_KEY:  ("), "{shown}");
    }
}

#[test]
fn errors_for_invalid_gossip_keys_do_not_contain_them() {
    let too_short = format!("{KEY_1},AQEBAQEB");
    for (value, said) in [
        ("c2VjcmV0c2VjcmV0!", "number 1 is not base64"),
        (&too_short, "number 2 is of 6 bytes"),
        ("AQEB", "number 1 is of 3 bytes"),
        (",", "no gossip key"),
    ] {
        let errors = resolve(&[("SIDECAR_GOSSIP_KEY", value)]).unwrap_err();
        let text = format!("{} {errors:?}", errors[0]);
        assert!(text.contains(said), "{text}");
        assert!(text.contains("SIDECAR_GOSSIP_KEY=\"(hidden)\""), "{text}");
        assert!(!text.contains("c2Vj") && !text.contains("AQEB"), "{text}");
    }
    let errors = resolve(&[
        ("SIDECAR_GOSSIP_KEY", KEY_1),
        ("SIDECAR_GOSSIP_KEY_FILE", "/etc/keys"),
    ])
    .unwrap_err();
    assert_eq!((errors.len(), errors[0].value.as_str()), (1, "/etc/keys"));
    assert!(errors[0].to_string().contains("keep one of the two"));
}

#[test]
fn encryption_switches_and_label_are_parsed() {
    let security = resolve(&[]).unwrap().gossip_security;
    assert!(security.verify_incoming && security.verify_outgoing);
    assert_eq!(security.label, "");
    let config = resolve(&[
        ("SIDECAR_GOSSIP_KEY", KEY_1),
        ("SIDECAR_GOSSIP_VERIFY_INCOMING", "false"),
        ("SIDECAR_GOSSIP_LABEL", "blue"),
    ])
    .unwrap();
    let security = &config.gossip_security;
    assert!(!security.verify_incoming && security.verify_outgoing);
    assert_eq!(security.label, "blue");
    assert_eq!(config.warnings.len(), 1);
    assert!(config.warnings[0].contains("accepted from anybody"));

    let config = resolve(&[("SIDECAR_GOSSIP_VERIFY_OUTGOING", "0")]).unwrap();
    assert!(config.warnings[0].contains("means nothing without gossip keys"));
    let long = "l".repeat(256);
    for wrong in [
        ("SIDECAR_GOSSIP_LABEL", long.as_str()),
        ("SIDECAR_GOSSIP_VERIFY_INCOMING", "maybe"),
    ] {
        assert_eq!(resolve(&[wrong]).unwrap_err()[0].name, wrong.0);
    }
}

#[test]
fn allowed_gossip_networks_are_parsed() {
    let config = resolve(&[]).unwrap();
    assert!(config.gossip_security.allow_from.is_empty());
    let config = resolve(&[("SIDECAR_GOSSIP_ALLOW", "10.0.0.0/8, 192.168.1.7 fd00::/8")]).unwrap();
    let networks: Vec<String> = config
        .gossip_security
        .allow_from
        .iter()
        .map(ToString::to_string)
        .collect();
    assert_eq!(networks, ["10.0.0.0/8", "192.168.1.7/32", "fd00::/8"]);
    let errors = resolve(&[("SIDECAR_GOSSIP_ALLOW", "10.0.0.0/8,10.0.0.1/8,all")]).unwrap_err();
    let wrong: Vec<&str> = errors.iter().map(|error| &*error.value).collect();
    assert_eq!(wrong, ["10.0.0.1/8", "all"]);
    assert!(errors[0].to_string().contains("networks such as"));
}

#[test]
fn the_length_of_the_cluster_name_is_limited() {
    let longest = "c".repeat(255);
    let config = resolve(&[("SIDECAR_CLUSTER_NAME", &longest)]).unwrap();
    assert_eq!(config.cluster_name, longest);
    let too_long = "c".repeat(256);
    let errors = resolve(&[("SIDECAR_CLUSTER_NAME", &too_long)]).unwrap_err();
    assert_eq!(errors.len(), 1);
    assert_eq!(
        (&*errors[0].name, &*errors[0].value, &*errors[0].expected),
        ("SIDECAR_CLUSTER_NAME", &*too_long, "at most 255 bytes")
    );
}

#[test]
fn docker_service_names_come_from_a_label_or_a_pattern() {
    let config = resolve(&[]).unwrap();
    assert!(matches!(&config.docker_naming, Naming::Label(label) if label == "ServiceName"));
    assert_eq!(config.docker_hold, Some(Duration::from_secs(3600)));
    let config = resolve(&[
        ("SERVICES_NAMER", "regex"),
        ("SERVICES_NAME_MATCH", "^/(.+)(-[0-9a-z]{7,14})$"),
        ("SIDECAR_DOCKER_HOLD", "0"),
    ])
    .unwrap();
    assert!(matches!(&config.docker_naming, Naming::Pattern(_)));
    assert_eq!(config.docker_hold, None);
    for (name, value, expected) in [
        ("SERVICES_NAMER", "docker", "docker_label or regex"),
        ("SERVICES_NAME_MATCH", "^/.+$", "it has no group"),
        ("SERVICES_NAME_MATCH", "^/(.+", "unclosed group"),
        ("SERVICES_NAME_LABEL", "", "the name of a label"),
    ] {
        let mut variables = vec![(name, value)];
        if name == "SERVICES_NAME_MATCH" {
            variables.push(("SERVICES_NAMER", "regex"));
        }
        let errors = resolve(&variables).unwrap_err();
        assert_eq!(errors.len(), 1, "{errors:?}");
        let text = errors[0].to_string();
        assert!(text.contains(name) && text.contains(expected), "{text}");
    }
}

#[test]
fn docker_tls_variables_are_supported() {
    let certificates = |pairs: &[(&str, &str)]| {
        let Endpoint::Tcp { encryption, .. } = resolve(pairs).unwrap().docker else {
            panic!("{pairs:?} name no TCP endpoint");
        };
        match encryption {
            Encryption::None => "plain".to_owned(),
            Encryption::Tls { certificates } => match certificates {
                None => "system".to_owned(),
                Some(path) => path.display().to_string(),
            },
        }
    };
    let host = ("DOCKER_HOST", "tcp://10.0.0.5");
    let verify = ("DOCKER_TLS_VERIFY", "1");
    let path = ("DOCKER_CERT_PATH", "/certificates");
    let home = ("HOME", "/home/me");
    assert_eq!(certificates(&[host, home]), "plain");
    assert_eq!(certificates(&[host, ("DOCKER_TLS_VERIFY", "")]), "plain");
    assert_eq!(certificates(&[host, home, verify]), "/home/me/.docker");
    assert_eq!(certificates(&[host, home, verify, path]), "/certificates");
    assert_eq!(certificates(&[host, path]), "/certificates");
    assert_eq!(certificates(&[("DOCKER_URL", "https://a")]), "system");
    assert_eq!(certificates(&[("DOCKER_URL", "http://a"), verify]), "plain");
    let socket = resolve(&[verify, path]).unwrap().docker;
    assert_eq!(socket.to_string(), "unix:///var/run/docker.sock");
}

#[test]
fn passwords_in_urls_are_never_printed() {
    // Without a scheme, these are paths and a command.
    const NO_URLS: [&str; 3] = [
        "SIDECAR_KUBECONFIG",
        "STATIC_CONFIG_FILE",
        "HAPROXY_RELOAD_COMMAND",
    ];
    for name in [
        "DOCKER_URL",
        "DOCKER_HOST",
        "LISTENERS_URLS",
        "K8S_KUBE_API_IP",
        "SIDECAR_SEEDS",
        "SIDECAR_STATS_ADDR",
        "SIDECAR_ENVOY_ADMIN",
        "SIDECAR_KUBECONFIG",
        "STATIC_CONFIG_FILE",
        "HAPROXY_RELOAD_COMMAND",
    ] {
        for url in [
            "http://me:secret@web:1",
            "http://me:se/secret@web:1",
            "http://me:se,secret@web:1",
            "http://me:secret,secret@web:1",
            "me:secret@web:1",
            "http://a:1,http://me:secret@web:1/x",
        ] {
            if !url.contains("://") && NO_URLS.contains(&name) {
                continue;
            }
            let printed = match resolve(&[(name, url)]) {
                Ok(config) => format!("{config:?}{:?}{}", config.lines(), config.chosen()),
                Err(errors) => format!("{errors:?}"),
            };
            let is_hidden = !printed.contains("secret@") && !printed.contains(":secret");
            assert!(is_hidden, "{name}={url}: {printed}");
        }
    }
}

#[test]
fn non_default_settings_are_one_line_without_secrets() {
    assert_eq!(resolve(&[]).unwrap().chosen(), "");
    let config = resolve(&[
        ("SIDECAR_SEEDS", "10.0.0.1 10.0.0.2"),
        ("SIDECAR_BIND_PORT", "7946"),
        ("SIDECAR_CLUSTER_NAME", "it's"),
        ("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg=="),
    ]);
    assert_eq!(
        config.unwrap().chosen(),
        r"SIDECAR_SEEDS='10.0.0.1 10.0.0.2' SIDECAR_CLUSTER_NAME='it'\''s' SIDECAR_GOSSIP_KEY='(hidden)'"
    );
}
