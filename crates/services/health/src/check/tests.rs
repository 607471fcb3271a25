//! Tests of the checks and notices that result from users' settings.

use std::time::Duration;

use catalog::Port;

use super::*;
use crate::tests;
use discovery::CheckHeaders;

const POLICY: CheckPolicy = CheckPolicy {
    interval: Duration::from_secs(3),
    timeout: Duration::from_millis(2999),
    rise: 1,
    fall: 1,
};

fn defaults(endpoint: &str) -> CheckDefaults {
    let ip = [10, 20, 0, 11].into();
    CheckDefaults::new(
        ip,
        [192, 168, 168, 168].into(),
        endpoint,
        POLICY.interval,
        POLICY.timeout,
    )
}

fn instance(kind: &str, args: &str) -> Instance {
    tests::instance("a", Some(kind), Some(args))
}

/// The check of an instance, and its notices.
fn planned(instance: &Instance) -> (Check, Vec<String>) {
    let plan = build_plan(instance, &defaults("/version"));
    let notices = plan.notices.iter().chain(&plan.default_notice);
    (plan.check, notices.map(Diagnostic::to_string).collect())
}

fn spec(kind: Option<&str>, args: Option<&str>) -> (Check, String) {
    let (check, notices) = planned(&tests::instance("a", kind, args));
    (check, notices.join("; "))
}

fn http(url: &str) -> Check {
    Check::HttpGet {
        url: url.to_owned(),
        headers: HeaderMap::new(),
    }
}

fn external(words: &[&str]) -> Check {
    let words = words.iter().map(ToString::to_string).collect();
    Check::External { words }
}

fn unusable_reason(check: &Check) -> &str {
    match check {
        Check::Unusable { reason } => reason,
        other => panic!("{other:?}"),
    }
}

#[test]
fn settings_become_checks() {
    let (url, line) = (
        "http://{{ host }}:{{ tcp 8080 }}/",
        "/bin/check -H {{ host }} 'a b'",
    );
    let command = external(&["/bin/check", "-H", "10.20.0.11", "a b"]);
    for (kind, args, check) in [
        ("HttpGet", url, http("http://10.20.0.11:32768/")),
        (" External ", line, command),
        ("AlwaysSuccessful", "{{ anything", Check::AlwaysSuccessful),
    ] {
        assert_eq!(planned(&instance(kind, args)), (check, vec![]));
    }
}

#[test]
fn unknown_kind_is_http_get_with_a_warning() {
    for word in ["Ping", "Http"] {
        let (check, notices) = spec(Some(word), Some("http://:1/"));
        assert_eq!(check, http("http://:1/"));
        let kinds = "HttpGet, External, AlwaysSuccessful, Tcp, Grpc, Docker";
        assert!(notices.contains(word), "{notices}");
        assert!(notices.contains(kinds), "{notices}");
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
        assert_eq!((&*planned.to_string(), &*notices), (check, ""));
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
    assert_eq!((check, &*notices), (external(&words), ""));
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
        assert!(unusable_reason(&check).contains(reason), "{check}");
        assert!(notices.contains("can never succeed"), "{notices}");
        assert!(notices.contains(reason), "{notices}");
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
        reachability: catalog::PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    };
    let tcp = |ip| port("tcp", ip);
    let mixed = vec![port("udp", "10.0.0.8"), tcp("10.0.0.9"), tcp("10.0.0.7")];
    for (ports, host) in [
        (vec![tcp("10.0.0.9")], Some("10.0.0.9")),
        (vec![tcp("0.0.0.0")], Some("10.20.0.11")),
        (vec![tcp("::")], Some("10.20.0.11")),
        (vec![tcp("")], Some("10.20.0.11")),
        (vec![tcp("fd00::1")], Some("[fd00::1]")),
        (vec![tcp("db.local")], Some("db.local")),
        (mixed, Some("10.0.0.9")),
        (vec![port("udp", "10.0.0.9")], None),
        (vec![], None),
    ] {
        let mut instance = tests::instance("a", None, None);
        instance.record.ports = Some(ports);
        let (kind, check) = match host {
            Some(host) => ("HttpGet", http(&format!("http://{host}:32768/version"))),
            None => ("AlwaysSuccessful", Check::AlwaysSuccessful),
        };
        let default = format!("no health check given, using the default: {kind} {check}");
        assert_eq!(planned(&instance), (check, vec![default]));
    }
    // As in Go, a kind that is set but empty is none.
    let (check, _) = spec(Some(""), None);
    assert_eq!(check, http("http://10.0.0.1:32768/version"));
    let (_, notices) = spec(None, Some("http://x/"));
    assert!(notices.contains("\"http://x/\" are ignored"), "{notices}");
}

#[test]
fn default_endpoint_may_be_empty_or_a_template() {
    let instance = tests::instance("a", None, None);
    for (endpoint, url) in [
        ("", "http://10.0.0.1:32768/"),
        ("ping", "http://10.0.0.1:32768/ping"),
        ("/{{ .Name }}", "http://10.0.0.1:32768/web"),
    ] {
        assert_eq!(build_plan(&instance, &defaults(endpoint)).check, http(url));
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
        ("{{ host }}:{{ tcp 1 }}", "has no ServicePort 1"),
        ("10.0.0.1", "no port"),
        ("http://10.0.0.1:80/", "is not"),
    ] {
        let (check, notices) = spec(Some("Tcp"), Some(args));
        assert!(matches!(check, Check::Unusable { .. }), "{check:?}");
        assert!(
            notices.contains("can never succeed") && notices.contains(reason),
            "{notices}"
        );
    }
    let mut portless = instance("Tcp", "");
    portless.record.ports = None;
    let (check, _) = planned(&portless);
    assert!(unusable_reason(&check).contains("an instance with a TCP port"));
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
    let health = DockerHealthResult {
        healthy: Some(true),
        output: "fine".to_owned(),
    };
    let mut instance = instance("Docker", "");
    instance.docker_health = Some(health.clone());
    assert_eq!(planned(&instance), (Check::Docker { health }, vec![]));

    instance.docker_health = None;
    let (check, notices) = planned(&instance);
    assert!(matches!(check, Check::Unusable { .. }), "{check:?}");
    let notice = &notices[0];
    assert!(
        notice.contains("Docker uses the HEALTHCHECK") && notice.contains("this instance has none"),
        "{notice}"
    );
}

#[test]
fn unused_settings_have_notices() {
    let mut instance = instance("Docker", "/bin/true");
    instance.docker_health = Some(DockerHealthResult::default());
    instance.check.interval = Some("5s".to_owned());
    instance.check.fall = Some("3".to_owned());
    let (_, notices) = planned(&instance);
    assert_eq!(
        notices,
        [
            "health check arguments \"/bin/true\" are ignored because \
             Docker runs the image's HEALTHCHECK",
            "HealthCheckInterval, HealthCheckFall of the health check is ignored because Docker is \
             not repeated",
        ]
    );
}

#[test]
fn constant_check_ignores_rise_and_fall() {
    let mut instance = instance("AlwaysSuccessful", "");
    (instance.check.rise, instance.check.fall) = (Some("9".to_owned()), Some("9".to_owned()));

    assert_eq!(build_plan(&instance, &defaults("")).policy, POLICY);
}

#[test]
fn invalid_setting_does_not_affect_the_others() {
    let mut instance = instance("HttpGet", "http://:1/");
    instance.check.interval = Some("soon".to_owned());
    instance.check.rise = Some("2".to_owned());

    let plan = build_plan(&instance, &defaults(""));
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
        let owned = |&(name, value): &(&str, &str)| (name.into(), value.into());
        CheckHeaders(fields.iter().map(owned).collect())
    };
    let plan = |kind: Option<&str>, headers: CheckHeaders| {
        let mut instance = tests::instance("a", kind, kind.map(|_| "http://a/"));
        instance.check.headers = headers;
        planned(&instance)
    };
    for kind in [None, Some("HttpGet")] {
        let headers = fields(&[
            ("Authorization", "Bearer secret"),
            ("host", "shop.example"),
            ("X-Probe", "grün"),
        ]);
        let (check, notices) = plan(kind, headers.clone());
        let Check::HttpGet { headers: sent, .. } = &check else {
            panic!("{check:?}");
        };
        assert_eq!(sent["authorization"], "Bearer secret");
        assert_eq!(sent["host"], "shop.example");
        assert_eq!(sent["x-probe"].as_bytes(), "grün".as_bytes());
        let output = format!("{check:?} {check} {notices:?} {headers:?}");
        assert!(!output.contains("secret"), "{output}");
        assert!(!output.contains("shop"), "{output}");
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
            "header \"Connection\" of the health check is ignored because the agent sets this field",
            "header \"a b\" of the health check is ignored because this is not the name of a header field",
            "header \"b\" of the health check is ignored because its value has characters that are not \
             allowed in header fields",
        ]
    );
    let (_, notices) = plan(Some("AlwaysSuccessful"), bad);
    assert_eq!(
        notices,
        ["headers of the health check are ignored because AlwaysSuccessful sends none"]
    );
}

#[test]
fn instance_with_an_unreachable_port_is_checked_at_another_or_fails() {
    let mut standalone = tests::instance("a", None, None);
    standalone.hints.is_unreachable = true;
    let mut member = standalone.clone();
    member.record.tags.set_compose_services("web");
    assert!(matches!(planned(&member).0, Check::Tcp { .. }));
    for mut instance in [standalone, member] {
        instance.record.ports = None;
        assert_eq!(planned(&instance).0, Check::failing_as_unreachable());
        instance.hints.is_unreachable = false;
        assert_eq!(planned(&instance).0, Check::AlwaysSuccessful);
    }
}
