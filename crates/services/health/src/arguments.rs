//! Evaluates the templates in health check arguments. They use Go's `text/template` syntax, with
//! the functions that Go Sidecar defines. The `gotemplate` crate implements the language; this
//! module provides the instance's data and the functions.

use std::{cell::RefCell, collections::BTreeSet, net::IpAddr};

use catalog::{InstanceRecord, Port, Protocol};
use gotemplate::{Functions, ParameterType, Template, Value};

use catalog::template_context::{TemplateInstance, port_behind_service_port};

/// Maximum number of recorded `tcp`/`udp` calls that matched no port.
const UNMATCHED_PORT_CALLS_MAX: usize = 4;

/// Why a template in health check arguments could not be evaluated.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum ArgumentsError {
    /// The template is invalid, or calls unknown functions.
    #[error(transparent)]
    Parse(#[from] gotemplate::ParseError),
    /// The template refers to missing data.
    #[error(transparent)]
    Execute(#[from] gotemplate::ExecError),
}

/// The output of an evaluated template.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct EvaluatedTemplate {
    pub(super) text: String,
    /// The distinct `tcp`/`udp` calls that matched no port.
    pub(super) missing: Vec<TemplatePortFunctionCall>,
}

/// A call of the function `tcp` or `udp` in a health check template. `Display` formats it in
/// template syntax.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
#[display("{{{{ {} {} }}}}", self.protocol.as_str(), self.number)]
pub(super) struct TemplatePortFunctionCall {
    pub(super) protocol: Protocol,
    pub(super) number: i64,
}

/// Evaluates the template `source` for one instance.
///
/// - `{{ host }}` is `advertise_ip`.
/// - `{{ container }}` is the host name in the instance record.
/// - `{{ tcp N }}` and `{{ udp N }}` are the real port behind service port N, or -1.
/// - The dot is the instance record.
///
/// Private ports (those that only this host can reach) are not at the advertised address. If the
/// template refers only to such ports, or the instance has no other ports, both `host` and
/// `container` are the address of those ports instead.
pub(super) fn evaluate_template(
    source: &str,
    record: &InstanceRecord,
    advertise_ip: IpAddr,
) -> Result<EvaluatedTemplate, ArgumentsError> {
    if !source.contains("{{") {
        return Ok(EvaluatedTemplate {
            text: source.to_owned(),
            missing: Vec::new(),
        });
    }
    let host = advertise_ip.to_string();
    let (evaluated, mut named) = execute_template(source, record, &host, &record.hostname)?;
    if named.is_empty() {
        named.extend(record.port_list());
    }
    match named.first() {
        Some(port) if named.iter().all(|port| port.has_host_only_address()) => {
            Ok(execute_template(source, record, &port.ip, &port.ip)?.0)
        }
        _ => Ok(evaluated),
    }
}

/// Executes a template with these values of `host` and `container`. Also returns the ports that it
/// names.
fn execute_template<'a>(
    source: &str,
    record: &'a InstanceRecord,
    host: &str,
    container: &str,
) -> Result<(EvaluatedTemplate, BTreeSet<&'a Port>), ArgumentsError> {
    let (missing, named) = (RefCell::new(Vec::new()), RefCell::new(BTreeSet::new()));
    let port = |protocol| {
        let (missing, named) = (&missing, &named);
        move |arguments: &[Value]| {
            let number = arguments[0].as_int();
            let matched = number
                .and_then(|number| u16::try_from(number).ok())
                .and_then(|number| {
                    let is_named = |port: &&Port| {
                        port.is_routed_by_name()
                            && port.port == number
                            && port.protocol() == Some(protocol)
                    };
                    let by_name = || record.port_list().iter().find(is_named);
                    record
                        .port_for_service_port(number, protocol)
                        .or_else(by_name)
                });
            named.borrow_mut().extend(matched);
            if let (None, Some(number)) = (matched, number) {
                let call = TemplatePortFunctionCall { protocol, number };
                let mut missing = missing.borrow_mut();
                if missing.len() < UNMATCHED_PORT_CALLS_MAX && !missing.contains(&call) {
                    missing.push(call);
                }
            }
            Ok(match matched {
                Some(port) => Value::Int(port.port.into()),
                None => port_behind_service_port(record, number, protocol),
            })
        }
    };
    let functions = Functions::new()
        .with_function("host", &[], |_| Ok(host.into()))
        .with_function("container", &[], |_| Ok(container.into()))
        .with_function("tcp", &[ParameterType::Int64], port(Protocol::Tcp))
        .with_function("udp", &[ParameterType::Int64], port(Protocol::Udp));
    let template = Template::parse("check", source, &functions.names())?;
    let text = template.execute(&Value::object(TemplateInstance::new(record)), &functions)?;
    drop(functions);
    let missing = missing.into_inner();
    Ok((EvaluatedTemplate { text, missing }, named.into_inner()))
}

#[cfg(test)]
mod tests {
    use catalog::{PortReachability, Status};

    use super::*;

    /// The record from which Go produced the expected outputs below.
    fn record() -> InstanceRecord {
        let port = |kind: &str, port, service_port| Port {
            kind: kind.to_owned(),
            port,
            service_port,
            ip: "10.20.0.11".to_owned(),
            reachability: PortReachability::Public,
            claim_state: catalog::ServicePortOwnership::Holding,
        };
        InstanceRecord {
            id: "a1b2c3d4e5f6".to_owned(),
            name: "web".to_owned(),
            image: "registry.example:5000/team/web:1.4.2".to_owned(),
            created: "2026-02-03T09:15:27Z".parse().unwrap(),
            hostname: "node-a".to_owned(),
            ports: Some(vec![
                port("tcp", 32790, 10100),
                port("tcp", 32791, 9000),
                port("udp", 32053, 53),
                port("tcp", 32792, 0),
            ]),
            updated: "2026-02-03T09:16:00.123456789Z".parse().unwrap(),
            proxy_mode: "http".to_owned(),
            weight: None,
            locality: None,
            tags: catalog::Tags::default(),
            status: Status::Alive,
        }
    }

    fn render(source: &str) -> Result<String, String> {
        let evaluated = evaluate_template(source, &record(), "10.20.0.11".parse().unwrap());
        Ok(evaluated.map_err(|error| error.to_string())?.text)
    }

    /// Cases that the recorded vectors lack.
    #[test]
    fn templates_have_the_fields_and_functions_of_go() {
        for (source, output) in [
            (
                "{{ udp 10100 }} {{ tcp 53 }} {{ tcp 1 }} {{ tcp 65537 }} {{ tcp -1 }}",
                "-1 -1 -1 -1 -1",
            ),
            (
                "{{ range .Ports }}{{ .IP }}:{{ .ServicePort }} {{ end }}",
                "10.20.0.11:10100 10.20.0.11:9000 10.20.0.11:53 10.20.0.11:0 ",
            ),
            (
                "{{ .Version }} {{ .IsAlive }} {{ .IsTombstone }} {{ .IsDraining }}",
                "1.4.2 true false false",
            ),
            (
                "{{ .StatusString }} {{ .ListenerName }}",
                "Alive Service(web-a1b2c3d4e5f6)",
            ),
            (
                "{{ .PortForServicePort 10100 \"tcp\" }} {{ .PortForServicePort 1 \"tcp\" }}",
                "32790 -1",
            ),
        ] {
            assert_eq!(render(source).as_deref(), Ok(output), "{source}");
        }
    }

    #[test]
    fn templates_match_go_vectors() {
        let file = include_str!("../../../base/gotemplate/tests/vectors/check-args.json");
        let file: serde_json::Value = serde_json::from_str(file).unwrap();
        let cases = file["cases"].as_array().unwrap();
        assert_eq!(cases.len(), 73);
        for case in cases {
            let ours = render(case["template"].as_str().unwrap());
            match case.get("error") {
                // An empty output is left out of the file.
                None => {
                    let output = case["output"].as_str().unwrap_or_default();
                    assert_eq!(ours.as_deref(), Ok(output), "{case}");
                }
                Some(_) => assert!(ours.is_err(), "{case}: {ours:?}"),
            }
        }
    }

    #[test]
    fn template_errors_name_the_fault() {
        for (source, error) in [
            ("{{ host", "unclosed action"),
            ("{{ nope }}", "function \"nope\" not defined"),
            ("{{ tcp \"10100\" }}", "expected integer"),
            (
                "{{ .Nope }}",
                "can't evaluate field Nope in type *service.Service",
            ),
            ("{{ .PortForServicePort 1 }}", "want 2 got 1"),
            (
                "{{ .PortForServicePort \"tcp\" 1 }}",
                "want an integer and a string",
            ),
            ("{{ .Version 1 }}", "want 0 got 1"),
        ] {
            let actual = render(source).unwrap_err();
            assert!(actual.contains(error), "{source}: {actual}");
        }
    }

    #[test]
    fn host_is_the_container_for_private_ports() {
        let private = Port {
            kind: "tcp".to_owned(),
            port: 80,
            service_port: 9500,
            ip: "172.17.0.2".to_owned(),
            reachability: PortReachability::Tunnel,
            claim_state: catalog::ServicePortOwnership::Holding,
        };
        let (mut mixed, mut only) = (record(), record());
        mixed.ports.get_or_insert_default().push(private.clone());
        only.ports = Some(vec![private]);
        for (service, source, output) in [
            (&mixed, "{{ host }}:{{ tcp 9500 }}", "172.17.0.2:80"),
            (&mixed, "{{ container }}:{{ tcp 9500 }}", "172.17.0.2:80"),
            (&mixed, "{{ host }}:{{ tcp 9000 }}", "10.20.0.11:32791"),
            (&mixed, "{{ host }}:8080", "10.20.0.11:8080"),
            (&only, "{{ host }}:8080", "172.17.0.2:8080"),
        ] {
            let evaluated = evaluate_template(source, service, "10.20.0.11".parse().unwrap());
            assert_eq!(evaluated.unwrap().text, output, "{source}");
        }
    }

    #[test]
    fn instance_without_ports_has_an_empty_list() {
        let service = InstanceRecord {
            ports: None,
            ..record()
        };
        let source = "{{ len .Ports }} {{ range .Ports }}x{{ else }}none{{ end }}";
        let ip = "::1".parse().unwrap();
        assert_eq!(
            evaluate_template(source, &service, ip).unwrap().text,
            "0 none"
        );
        assert_eq!(
            evaluate_template("{{ host }}", &service, ip).unwrap().text,
            "::1"
        );
    }
    #[test]
    fn missing_ports_are_deduplicated_and_bounded() {
        let source = "{{ tcp 80 }}{{ tcp 80 }}{{ udp 10100 }}{{ tcp 9000 }}";
        let evaluated = evaluate_template(source, &record(), "::1".parse().unwrap()).unwrap();
        let calls: Vec<String> = evaluated.missing.iter().map(ToString::to_string).collect();
        assert_eq!(calls, ["{{ tcp 80 }}", "{{ udp 10100 }}"]);
        let many: String = (1..100).map(|n| format!("{{{{ tcp {n} }}}}")).collect();
        let evaluated = evaluate_template(&many, &record(), "::1".parse().unwrap()).unwrap();
        assert_eq!(evaluated.missing.len(), UNMATCHED_PORT_CALLS_MAX);
    }
}
