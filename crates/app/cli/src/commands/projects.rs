//! Helpers for Compose projects: selecting services by a command-line argument, and suggesting the
//! proxy's `http` mode. No I/O.

use std::collections::BTreeMap;

use api::schema::{Mode, ServiceSummary};
use problem::{Problem, shell_quote};

use crate::terminal::text::abbreviated_list;

/// Usual ports of servers that do not speak HTTP: SMTP, DNS, LDAP, SQL Server, MQTT, MySQL, NATS,
/// PostgreSQL, AMQP, Redis, PgBouncer, Kafka, memcached and MongoDB. Proxying them in `http` mode
/// would break their clients.
const NON_HTTP_PORTS: [u16; 14] = [
    25, 53, 389, 1433, 1883, 3306, 4222, 5432, 5672, 6379, 6432, 9092, 11211, 27017,
];

/// Splits a service's name into its Compose project and its Compose service name. Returns `None` if
/// the service belongs to no project.
///
/// Containers that version 0.4.0 has deployed do not name their project. So a service also counts as
/// part of a project if it has ports that are reached by Compose service name.
pub(super) fn split_project_name(service: &ServiceSummary) -> Option<(&str, &str)> {
    let is_in_project = service.project.is_some() || !service.named_ports.is_empty();
    service.name.rsplit_once('/').filter(|_| is_in_project)
}

/// Returns the names of the services that the command-line argument `selector` selects. It is tried
/// as a full service name first, then as a project name, and then as a Compose service name.
pub(super) fn service_names_matching<'a>(
    selector: &str,
    services: &'a [ServiceSummary],
) -> Vec<&'a str> {
    let project = selector.strip_suffix('/').unwrap_or(selector);
    let rules: [&dyn Fn(&ServiceSummary) -> bool; 3] = [
        &|service| service.name == selector,
        &|service| split_project_name(service).is_some_and(|(name, _)| name == project),
        &|service| split_project_name(service).is_some_and(|(_, name)| name == selector),
    ];
    let mut selections = rules.into_iter().map(|selects| {
        let selected = services.iter().filter(|service| selects(service));
        Vec::from_iter(selected.map(|service| &*service.name))
    });
    selections
        .find(|names| !names.is_empty())
        .unwrap_or_default()
}

/// Returns a note that names the hosts which run a service in `tcp` mode while other hosts run it
/// in `http` mode.
pub(super) fn mixed_proxy_modes_note(service: &ServiceSummary) -> Option<String> {
    let hosts = Vec::from_iter(service.tcp_hosts.iter().cloned());
    (!hosts.is_empty()).then(|| format!("--http is missing on {}", abbreviated_list(&hosts)))
}

/// Returns hints that suggest the proxy's `http` mode. A project gets one hint if it has services
/// in `tcp` mode that may speak HTTP. Only services for which `is_shown` returns true are
/// considered.
pub(super) fn http_mode_hints(
    all: &[ServiceSummary],
    is_shown: &dyn Fn(&str) -> bool,
) -> Vec<Problem> {
    let mut by_project = BTreeMap::<_, Vec<_>>::new();
    for service in all
        .iter()
        .filter(|service| service.mode == Mode::Tcp && service.instances.alive > 0)
    {
        let ports = &service.named_ports;
        if !ports.is_empty()
            && !NON_HTTP_PORTS.iter().any(|port| ports.contains(port))
            && is_shown(&service.name)
            && let Some((project, name)) = split_project_name(service)
        {
            by_project.entry(project).or_default().push((name, service));
        }
    }
    let hints = by_project.into_iter().map(|(project, services)| {
        let listed = abbreviated_list(&Vec::from_iter(
            services.iter().map(|(name, _)| name.to_string()),
        ));
        // The suggested `--http` flag names a specific service if some hosts already run that
        // service in `http` mode, or if it is the only candidate. Otherwise the flag gets the
        // placeholder `SERVICE`, because only the operator knows which services speak HTTP.
        let mixed = services
            .iter()
            .find(|(_, service)| !service.tcp_hosts.is_empty());
        let (argument, hosts) = match (mixed, &services[..]) {
            (Some((name, service)), _) => (
                *name,
                abbreviated_list(&Vec::from_iter(service.tcp_hosts.iter().cloned())),
            ),
            (None, [(name, _)]) => (*name, "each of its hosts".to_owned()),
            (None, _) => ("SERVICE", "each of its hosts".to_owned()),
        };
        let argument = shell_quote(argument);
        Problem::warning(
            "mode",
            format!("HTTP errors of {listed} ({project}) are not measured"),
        )
        .with_remedy(format!(
            "to measure them, set `http: true` in sidecar.yaml, or add `--http {argument}` to your deploy on {hosts}"
        ))
    });
    hints.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn services() -> Vec<ServiceSummary> {
        let services = [
            ("blog/db", "tcp", 5432),
            ("blog/web", "tcp", 80),
            ("shop/api", "tcp", 80),
            ("shop/db", "tcp", 5432),
            ("shop/proxy", "http", 80),
            ("shop/web", "tcp", 3000),
            ("grafana/loki", "tcp", 0),
            ("web", "tcp", 0),
        ];
        let summary = |(name, mode, port): (&str, &str, u16)| {
            let mut service = ServiceSummary {
                name: name.to_owned(),
                mode: mode.into(),
                ..ServiceSummary::default()
            };
            service.named_ports.extend((port > 0).then_some(port));
            service.instances.alive = 1;
            service
        };
        services.map(summary).into()
    }

    #[test]
    fn word_selects_a_service_before_a_project_and_a_short_name() {
        for (selector, expected) in [
            ("web", "web"),
            ("blog", "blog/db blog/web"),
            ("blog/", "blog/db blog/web"),
            ("db", "blog/db shop/db"),
            ("shop/db", "shop/db"),
            // A part of an image name is not a project.
            ("grafana", ""),
            ("loki", ""),
        ] {
            assert_eq!(
                service_names_matching(selector, &services()).join(" "),
                expected,
                "{selector}"
            );
        }
    }

    #[test]
    fn hint_leaves_out_databases_and_labelled_services() {
        let hints = http_mode_hints(&services(), &|_| true);
        expect_test::expect![[r#"
            HTTP errors of web (blog) are not measured; to measure them, set `http: true` in sidecar.yaml, or add `--http web` to your deploy on each of its hosts
            HTTP errors of api, web (shop) are not measured; to measure them, set `http: true` in sidecar.yaml, or add `--http SERVICE` to your deploy on each of its hosts"#]]
        .assert_eq(&Vec::from_iter(hints.iter().map(Problem::to_string)).join("\n"));
    }

    #[test]
    fn hint_names_the_host_that_lacks_the_mode() {
        let mut services = services();
        services[5].tcp_hosts.insert("web-02".to_owned());
        let hint = http_mode_hints(&services, &|_| true)[1].to_string();
        assert!(
            hint.ends_with("`--http web` to your deploy on web-02"),
            "{hint}"
        );
    }
}
