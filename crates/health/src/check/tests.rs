//! Checks and notices for the settings that owners write.

use std::time::Duration;

use catalog::Port;

use super::*;
use crate::tests::service;
use discovery::{CheckHeaders, CheckSpec};

const POLICY: CheckPolicy = CheckPolicy {
    interval: Duration::from_secs(3),
    timeout: Duration::from_millis(2999),
    rise: 1,
    fall: 1,
};

fn planned(instance: &Instance) -> (Check, Vec<Remark>) {
    let defaults = CheckDefaults {
        advertise_ip: "10.20.0.11".parse().unwrap(),
        default_endpoint: "/version".to_owned(),
        policy: POLICY,
    };
    let plan = plan(instance, &defaults);
    (
        plan.check,
        plan.notices.into_iter().chain(plan.default).collect(),
    )
}

fn spec(kind: Option<&str>, args: Option<&str>) -> (Check, String) {
    let check = CheckSpec {
        kind: kind.map(str::to_owned),
        args: args.map(str::to_owned),
        ..CheckSpec::default()
    };
    let (check, notices) = planned(&Instance {
        service: service("a"),
        check,
        engine_health: None,
        listener: None,
        bindings: Vec::new(),
        is_leaving: false,
        crash: None,
        guidance: discovery::Guidance::default(),
    });
    let notices: Vec<String> = notices.iter().map(ToString::to_string).collect();
    (check, notices.join("; "))
}

fn http(url: &str) -> Check {
    Check::HttpGet {
        url: url.to_owned(),
        headers: HeaderMap::new(),
    }
}

#[test]
fn settings_become_checks() {
    let url = "http://{{ host }}:{{ tcp 8080 }}/";
    assert_eq!(
        spec(Some("HttpGet"), Some(url)),
        (http("http://10.20.0.11:32768/"), String::new())
    );
    assert_eq!(
        spec(Some(" External "), Some("/bin/check -H {{ host }} 'a b'")),
        (
            Check::External {
                words: ["/bin/check", "-H", "10.20.0.11", "a b"]
                    .map(str::to_owned)
                    .into()
            },
            String::new()
        )
    );
    assert_eq!(
        spec(Some("AlwaysSuccessful"), Some("{{ anything")),
        (Check::AlwaysSuccessful, String::new())
    );
}

#[test]
fn unknown_kind_is_http_get_with_a_warning() {
    for word in ["Ping", "Http"] {
        let (check, notices) = spec(Some(word), Some("http://:1/"));
        assert_eq!(check, http("http://:1/"));
        for part in [
            word,
            "HttpGet",
            "External",
            "AlwaysSuccessful",
            "Tcp",
            "Grpc",
            "Docker",
        ] {
            assert!(notices.contains(part), "{notices}");
        }
    }
}

#[test]
fn kind_is_case_insensitive() {
    for (word, args, check) in [
        ("httpget", "http://:1/", "http://:1/"),
        ("EXTERNAL", "/bin/true", "/bin/true"),
        ("TCP", "10.0.0.1:80", "10.0.0.1:80"),
        ("grpc", ":9", "grpc://:9/"),
        ("alwayssuccessful", "", ""),
    ] {
        let (planned, notices) = spec(Some(word), Some(args));
        assert_eq!(
            (planned.to_string().as_str(), notices.as_str()),
            (check, "")
        );
    }
}

#[test]
fn url_without_scheme_is_unusable() {
    let (check, notices) = spec(Some("HttpGet"), Some("localhost:8080"));
    assert!(check.to_string().starts_with("unusable: "), "{check}");
    assert!(notices.contains("begin with http://"), "{notices}");
}

#[test]
fn shell_syntax_has_a_notice_with_a_working_command() {
    let line = "curl -sf http://{{ host }}:8000/ || exit 1";
    let (check, notices) = spec(Some("External"), Some(line));
    let expected = "curl -sf http://10.20.0.11:8000/ '||' exit 1";
    assert_eq!(check.to_string(), expected);
    let remedy = "sh -c 'curl -sf http://{{ host }}:8000/ || exit 1'";
    assert!(notices.ends_with(remedy), "{notices}");
    let (check, notices) = spec(Some("External"), Some(remedy));
    let words = ["sh", "-c", "curl -sf http://10.20.0.11:8000/ || exit 1"];
    let words = words.map(str::to_owned).into();
    assert_eq!((check, notices.as_str()), (Check::External { words }, ""));
    // An operator of the template language.
    let template = "/bin/check {{ .Name | printf \"%s\" }}";
    assert_eq!(spec(Some("External"), Some(template)).1, "");
}

#[test]
fn missing_or_malformed_arguments_are_unusable() {
    for (kind, args, reason) in [
        ("HttpGet", None, "HttpGet needs a URL"),
        ("HttpGet", Some(" "), "HttpGet needs a URL"),
        ("External", None, "External needs a command line"),
        (
            "External",
            Some("{{ \"\" }}"),
            "External needs a command line",
        ),
        ("External", Some("it's"), "the quote ' at character 3"),
    ] {
        let (check, notices) = spec(Some(kind), args);
        assert!(
            matches!(&check, Check::Unusable { reason: it } if it.contains(reason)),
            "{check:?}"
        );
        assert!(
            notices.contains("can never succeed") && notices.contains(reason),
            "{notices}"
        );
    }
}

#[test]
fn failing_template_is_used_literally() {
    let (check, notices) = spec(Some("HttpGet"), Some("http://{{ nope }}/"));
    assert_eq!(check, http("http://{{ nope }}/"));
    assert!(
        notices.contains("function \"nope\" not defined"),
        "{notices}"
    );
}

#[test]
fn default_check_uses_the_first_tcp_port() {
    let port = |kind: &str, ip: &str| Port {
        kind: kind.to_owned(),
        port: 32768,
        service_port: 0,
        ip: ip.to_owned(),
        access: catalog::Access::Public,
    };
    for (ports, check) in [
        (
            vec![port("tcp", "10.0.0.9")],
            http("http://10.0.0.9:32768/version"),
        ),
        (
            vec![port("tcp", "0.0.0.0")],
            http("http://10.20.0.11:32768/version"),
        ),
        (
            vec![port("tcp", "::")],
            http("http://10.20.0.11:32768/version"),
        ),
        (
            vec![port("tcp", "")],
            http("http://10.20.0.11:32768/version"),
        ),
        (
            vec![port("tcp", "fd00::1")],
            http("http://[fd00::1]:32768/version"),
        ),
        (
            vec![port("tcp", "db.local")],
            http("http://db.local:32768/version"),
        ),
        (
            vec![
                port("udp", "10.0.0.8"),
                port("tcp", "10.0.0.9"),
                port("tcp", "10.0.0.7"),
            ],
            http("http://10.0.0.9:32768/version"),
        ),
        (vec![port("udp", "10.0.0.9")], Check::AlwaysSuccessful),
        (vec![], Check::AlwaysSuccessful),
    ] {
        let mut service = service("a");
        service.ports = Some(ports);
        let instance = Instance {
            service,
            check: CheckSpec::default(),
            engine_health: None,
            listener: None,
            bindings: Vec::new(),
            is_leaving: false,
            crash: None,
            guidance: discovery::Guidance::default(),
        };
        let kind = match check {
            Check::AlwaysSuccessful => "AlwaysSuccessful",
            _ => "HttpGet",
        };
        let default = format!("no health check given, using the default: {kind} {check}");
        let (planned, notices) = planned(&instance);
        let notices: Vec<String> = notices.iter().map(Remark::to_string).collect();
        assert_eq!((planned, notices), (check, vec![default]));
    }
    // As in Go, a kind that is set but empty is none.
    assert_eq!(
        spec(Some(""), None).0,
        http("http://10.0.0.1:32768/version")
    );
    assert!(
        spec(None, Some("http://x/"))
            .1
            .contains("\"http://x/\" are ignored")
    );
}

#[test]
fn default_endpoint_may_be_empty_or_a_template() {
    let instance = Instance {
        service: service("a"),
        check: CheckSpec::default(),
        engine_health: None,
        listener: None,
        bindings: Vec::new(),
        is_leaving: false,
        crash: None,
        guidance: discovery::Guidance::default(),
    };
    for (endpoint, url) in [
        ("", "http://10.0.0.1:32768/"),
        ("ping", "http://10.0.0.1:32768/ping"),
        ("/{{ .Name }}", "http://10.0.0.1:32768/web"),
    ] {
        let defaults = CheckDefaults {
            advertise_ip: "10.20.0.11".parse().unwrap(),
            default_endpoint: endpoint.to_owned(),
            policy: POLICY,
        };
        assert_eq!(plan(&instance, &defaults).check, http(url));
    }
}

fn instance(kind: &str, args: &str) -> Instance {
    Instance {
        service: service("a"),
        check: CheckSpec {
            kind: Some(kind.to_owned()),
            args: Some(args.to_owned()),
            ..CheckSpec::default()
        },
        engine_health: None,
        listener: None,
        bindings: Vec::new(),
        is_leaving: false,
        crash: None,
        guidance: discovery::Guidance::default(),
    }
}

#[test]
fn tcp_takes_an_address_or_the_first_tcp_port() {
    for (args, address) in [
        ("{{ host }}:{{ tcp 8080 }}", "10.20.0.11:32768"),
        ("tcp://db.local:5432", "db.local:5432"),
        (":5432", ":5432"),
        (" [fd00::1]:1 ", "[fd00::1]:1"),
        ("", "10.0.0.1:32768"),
    ] {
        let (check, notices) = planned(&instance("Tcp", args));
        assert!(matches!(check, Check::Tcp { .. }), "{args}: {check:?}");
        assert_eq!((check.to_string().as_str(), notices), (address, vec![]));
    }
    for (args, reason) in [
        ("{{ host }}:{{ tcp 1 }}", "\"-1\" is not a port number"),
        ("10.0.0.1", "no port"),
        ("http://10.0.0.1:80/", "is not"),
    ] {
        let (check, notices) = spec(Some("Tcp"), Some(args));
        assert!(matches!(check, Check::Unusable { .. }), "{check:?}");
        assert!(
            notices.contains("can never succeed: Tcp needs host:port") && notices.contains(reason),
            "{notices}"
        );
    }
    let mut portless = instance("Tcp", "");
    portless.service.ports = None;
    let (check, _) = planned(&portless);
    assert!(
        matches!(&check, Check::Unusable { reason } if reason.contains("the instance has no TCP port")),
        "{check:?}"
    );
}

#[test]
fn grpc_takes_a_server_and_optional_service() {
    for (args, target) in [
        ("{{ host }}:{{ tcp 8080 }}", "grpc://10.20.0.11:32768/"),
        ("10.0.0.1:9/my.Service", "grpc://10.0.0.1:9/my.Service"),
        ("http://:9/a/b", "grpc://:9/a/b"),
        ("https://web:9", "grpcs://web:9/"),
        ("grpcs://web:9/x", "grpcs://web:9/x"),
        ("", "grpc://10.0.0.1:32768/"),
    ] {
        let (check, notices) = planned(&instance("Grpc", args));
        assert!(matches!(check, Check::Grpc { .. }), "{args}: {check:?}");
        assert_eq!((check.to_string().as_str(), notices), (target, vec![]));
    }
    for (args, reason) in [
        ("ftp://web:9", "\"ftp\" is not grpc"),
        ("web", "no port"),
        ("web:x/y", "\"x\" is not a port number"),
    ] {
        let (_, notices) = spec(Some("Grpc"), Some(args));
        assert!(notices.contains(reason), "{notices}");
    }
}

#[test]
fn docker_check_needs_a_healthcheck() {
    let health = EngineHealth {
        healthy: Some(true),
        output: "fine".to_owned(),
    };
    let mut instance = instance("Docker", "");
    instance.engine_health = Some(health.clone());
    assert_eq!(planned(&instance), (Check::Docker { health }, vec![]));

    instance.engine_health = None;
    let (check, notices) = planned(&instance);
    assert!(matches!(check, Check::Unusable { .. }), "{check:?}");
    let notice = notices[0].to_string();
    assert!(
        notice.contains("Docker uses the HEALTHCHECK") && notice.contains("this instance has none"),
        "{notice}"
    );
}

#[test]
fn unused_settings_have_notices() {
    let mut instance = instance("Docker", "/bin/true");
    instance.engine_health = Some(EngineHealth {
        healthy: None,
        output: String::new(),
    });
    instance.check.interval = Some("5s".to_owned());
    instance.check.fall = Some("3".to_owned());
    let notices: Vec<String> = planned(&instance).1.iter().map(Remark::to_string).collect();
    assert_eq!(
        notices,
        [
            "health check arguments \"/bin/true\" are ignored because the engine runs the check of \
             the image",
            "HealthCheckInterval, HealthCheckFall of the health check is ignored because Docker is \
             not repeated",
        ]
    );
}

#[test]
fn constant_check_ignores_rise_and_fall() {
    let mut instance = instance("AlwaysSuccessful", "");
    (instance.check.rise, instance.check.fall) = (Some("9".to_owned()), Some("9".to_owned()));
    let defaults = CheckDefaults {
        advertise_ip: "10.20.0.11".parse().unwrap(),
        default_endpoint: String::new(),
        policy: POLICY,
    };
    assert_eq!(plan(&instance, &defaults).policy, POLICY);
}

#[test]
fn invalid_setting_does_not_affect_the_others() {
    let mut instance = instance("HttpGet", "http://:1/");
    instance.check.interval = Some("soon".to_owned());
    instance.check.rise = Some("2".to_owned());
    let defaults = CheckDefaults {
        advertise_ip: "10.20.0.11".parse().unwrap(),
        default_endpoint: String::new(),
        policy: POLICY,
    };
    let plan = plan(&instance, &defaults);
    assert_eq!(plan.policy, CheckPolicy { rise: 2, ..POLICY });
    assert!(
        matches!(&plan.notices[..], [notice] if notice.text.contains("(HealthCheckInterval)")),
        "{:?}",
        plan.notices
    );
}

#[test]
fn passwords_in_urls_are_not_shown() {
    let (check, _) = spec(Some("HttpGet"), Some("http://me:secret@web:1/x"));
    assert_eq!(check.to_string(), "http://…@web:1/x");
    let (check, _) = spec(Some("External"), Some("curl -f http://me:secret@web:1/x"));
    assert_eq!(check.to_string(), "curl -f 'http://…@web:1/x'");
    for kind in [None, Some("HttpGet"), Some("Ping")] {
        let (_, notices) = spec(kind, Some("http://me:secret@{{ nope }}:1/"));
        assert!(
            notices.contains("…@{{ nope }}") && !notices.contains("secret"),
            "{notices}"
        );
    }
}

#[test]
fn headers_are_sent_by_http_checks_and_never_displayed() {
    let fields = |fields: &[(&str, &str)]| {
        let fields = fields
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        CheckHeaders(fields.collect())
    };
    let plan = |kind: Option<&str>, headers: CheckHeaders| {
        let check = CheckSpec {
            kind: kind.map(str::to_owned),
            args: kind.map(|_| "http://a/".to_owned()),
            headers,
            ..CheckSpec::default()
        };
        let (check, notices) = planned(&Instance {
            service: service("a"),
            check,
            engine_health: None,
            listener: None,
            bindings: Vec::new(),
            is_leaving: false,
            crash: None,
            guidance: discovery::Guidance::default(),
        });
        let notices: Vec<_> = notices.iter().map(ToString::to_string).collect();
        (check, notices)
    };
    for kind in [None, Some("HttpGet")] {
        let headers = fields(&[("Authorization", "Bearer secret"), ("host", "shop.example")]);
        let (check, notices) = plan(kind, headers.clone());
        let Check::HttpGet { headers: sent, .. } = &check else {
            panic!("{check:?}");
        };
        assert_eq!(sent["authorization"], "Bearer secret");
        assert_eq!(sent["host"], "shop.example");
        for text in [
            format!("{check:?} {check}"),
            notices.join(" "),
            format!("{headers:?}"),
        ] {
            assert!(!text.contains("secret") && !text.contains("shop"), "{text}");
        }
    }
    let bad = fields(&[
        ("a b", "secret"),
        ("b", "secret\n"),
        ("Connection", "secret"),
    ]);
    let (check, notices) = plan(Some("HttpGet"), bad.clone());
    assert_eq!(check, http("http://a/"));
    assert_eq!(
        notices,
        [
            "header \"Connection\" of the health check is ignored: the agent sets this field",
            "header \"a b\" of the health check is ignored: this is not the name of a header field",
            "header \"b\" of the health check is ignored: its value has characters that are not \
             allowed in header fields",
        ]
    );
    let (_, notices) = plan(Some("AlwaysSuccessful"), bad);
    assert_eq!(
        notices,
        ["headers of the health check are ignored because AlwaysSuccessful sends none"]
    );
}
