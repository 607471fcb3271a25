//! Checks that `docs/reference/limits.md` states the limits of the code.

use std::{collections::BTreeMap, fmt::Debug, time::Duration};

const PAGE: &str = include_str!("../../../docs/reference/limits.md");

/// Returns the subject of each row, with the accepted notations of its limit.
#[rustfmt::skip]
fn limits() -> BTreeMap<&'static str, Vec<String>> {
    let proxy_defaults = proxy::builtin::ProxyLimits::default();
    BTreeMap::from([
        ("hosts", count(memberlist::node::MEMBERS_MAX)),
        ("concurrent requests from other hosts", count(memberlist::driver::INBOUND_EXCHANGES_MAX)),
        ("name of a host", bytes(memberlist::node::NAME_BYTES_MAX)),
        ("name of the cluster", bytes(memberlist::node::CLUSTER_NAME_BYTES_MAX)),
        ("gossip keys", count(memberlist::wire::KEYRING_KEYS_MAX)),
        ("open invitations", count(keys::roster::INVITATIONS_MAX)),
        ("invited guests", count(keys::roster::GUESTS_MAX)),
        ("guests at one member", count(guest::GUEST_CONNECTIONS_MAX)),
        ("expulsions", count(keys::roster::EXPULSIONS_MAX)),
        ("services with a [home](../guides/databases.md)", count(catalog::SERVICES_WITH_HOME_MAX)),
        ("record timestamp ahead of cluster time", time(catalog::FUTURE_CLOCK_SKEW_MAX)),
        ("age of a Go Sidecar's record", time(catalog::UNREFRESHED_LIFESPAN)),
        ("the same while draining", time(catalog::DRAINING_RECORD_LIFESPAN)),
        ("age of a tombstone", time(catalog::TOMBSTONE_LIFESPAN)),
        ("tombstones of one host", count(catalog::TOMBSTONES_PER_HOST_MAX)),
        ("time since a host died or left", time(catalog::DEPARTED_HOST_LIFESPAN)),
        ("hosts that died or left", count(catalog::DEPARTED_HOSTS_MAX)),
        ("instances of a dead host", count(catalog::DEAD_HOST_INSTANCES_MAX)),
        ("instances of one host", count(catalog::INSTANCES_PER_HOST_MAX)),
        ("instance ports per host", count(catalog::PORTS_PER_HOST_MAX)),
        ("name, image or other text", bytes(catalog::TEXT_FIELD_BYTES_MAX)),
        ("ports of an instance", count(catalog::PORTS_PER_INSTANCE_MAX)),
        ("size of the static file", bytes(discovery::limits::STATIC_FILE_BYTES_MAX)),
        ("entries of the static file", count(discovery::limits::STATIC_FILE_ENTRIES_MAX)),
        ("static ports with another `Hostname`", count(catalog::PORTS_PER_HOST_MAX)),
        ("argument of a static check", bytes(discovery::limits::CHECK_ARGS_BYTES_MAX)),
        ("value of a `HealthCheck…` label", bytes(discovery::limits::CHECK_LABEL_BYTES_MAX)),
        ("header fields of a check", count(health::limits::HEADERS_MAX)),
        ("response head of a check", bytes(net::http_client::RESPONSE_HEAD_BYTES_MAX)),
        ("response body of a check", bytes(net::http_client::RESPONSE_BODY_BYTES_MAX)),
        ("output of a check's command", bytes(sys::subprocess::command::OUTPUT_BYTES_MAX)),
        ("time since the last passed check, if [all time out](../discovery/labels.md#checks-that-time-out)", time(health::limits::TIMEOUT_GRACE_PERIOD)),
        ("template size", bytes(gotemplate::SOURCE_BYTES_MAX)),
        ("Docker's list of containers", bytes(docker::LIST_RESPONSE_BYTES_MAX)),
        ("labelled pods", count(discovery::limits::OBJECTS_PER_KIND_MAX)),
        ("webhooks", count(api::limits::LISTENERS_MAX)),
        ("clients, if [open files](#open-files) suffice", count(proxy_defaults.connections_max)),
        ("HTTP header size", bytes(proxy::limits::MESSAGE_HEAD_BYTES_MAX)),
        ("HTTP header fields", count(proxy::limits::HEADER_FIELDS_MAX)),
        ("streams of an HTTP/2 connection", count(proxy::limits::STREAMS_PER_CONNECTION_MAX)),
        ("HTTP/2 requests that are cancelled before the proxy has taken them", count(proxy::limits::RESET_STREAMS_MAX)),
        ("data of an HTTP/2 stream in one round trip", bytes(proxy::limits::STREAM_WINDOW_BYTES)),
        ("time to send request headers", time(proxy_defaults.client_timeout)),
        ("idle time between requests", time(proxy_defaults.idle_timeout)),
        ("pause of an upload after a successful response", time(proxy_defaults.idle_timeout)),
        ("pause of an upload after any other response", time(proxy::limits::LINGER_TOTAL_TIMEOUT)),
        ("the same over HTTP/2, after a status of 400 or more", time(proxy::limits::FAILED_UPLOAD_GRACE)),
        ("queued access log lines", count(proxy::limits::QUEUED_LINES_MAX)),
        ("UDP session without a datagram", time(proxy::limits::SESSION_IDLE_TIMEOUT)),
        ("the same after only one datagram", time(proxy::limits::SHORT_IDLE_TIMEOUT)),
        ("datagrams waiting in a socket", bytes(proxy::limits::SOCKET_BUFFER_BYTES)),
        ("HAProxy, runtime mode: pools of each kind", count(drivers::haproxy::HaproxyPoolCounts::MAX)),
        ("HAProxy, runtime mode: connections", count(drivers::limits::PREFERRED_MAXCONN)),
        ("HAProxy, classic mode: time for a command", time(drivers::limits::COMMAND_TIMEOUT)),
        #[cfg(target_os = "linux")]
        ("kernel: services", count(drivers::limits::SERVICES_MAP_CAPACITY)),
        #[cfg(target_os = "linux")]
        ("kernel: endpoints", count(drivers::limits::ENDPOINTS_MAP_CAPACITY)),
        #[cfg(target_os = "linux")]
        ("kernel: slots per service (sum of its weights in lowest terms)", count(drivers::limits::SLOTS_PER_CYCLE_MAX)),
        ("connected Envoys", count(drivers::limits::XDS_STREAMS_MAX)),
        ("connections", count(api::limits::NON_STREAMING_CONNECTIONS_MAX)),
        ("event streams", count(api::limits::STREAMING_CLIENTS_MAX)),
        ("changes kept for streams and webhooks", count(api::limits::RETAINED_CHANGES_MAX)),
        ("request head", bytes(api::limits::BUFFER_BYTES_MAX)),
        ("request header fields", count(api::limits::REQUEST_HEADERS_MAX)),
        ("request body", bytes(api::limits::REQUEST_BODY_BYTES_MAX)),
        ("time to send headers, or between requests", time(api::limits::REQUEST_HEAD_TIMEOUT)),
        ("time that a client leaves a response unread", time(api::limits::WRITE_TIMEOUT)),
        ("tokens", count(api::limits::TOKENS_PER_FILE_MAX)),
        ("`wait` of a drain", time(api::limits::HOST_CONFIRMATION_WAIT_MAX)),
        ("`timeout` of a drain", time(api::limits::DRAIN_TIMEOUT_MAX)),
        ("`timeout` of a wait", time(api::limits::WAIT_TIMEOUT_MAX)),
        ("instances that `wait` tracks", count(api::limits::INSTANCES_PER_WAIT_MAX)),
        ("document that a command reads", bytes(cli::limits::RESPONSE_BODY_BYTES_MAX)),
        ("endpoints of the built-in proxy in `/metrics`", count(api::limits::ENDPOINTS_IN_METRICS_MAX)),
        ("services in `/metrics`", count(api::limits::SERVICES_IN_METRICS_MAX)),
        ("duration of a profile", time(Duration::from_secs(api::limits::PROFILE_SECONDS_MAX))),
        ("events in the history", count(history::STORED_EVENTS_MAX)),
        ("UDP answer", bytes(dns::limits::UDP_RESPONSE_BYTES_MAX)),
        ("long UDP answers to another host, per second", bytes(dns::limits::BYTES_PER_SECOND_MAX)),
        ("records in an answer", count(dns::limits::ANSWER_RECORDS_MAX)),
        ("TCP connections", count(dns::limits::TCP_CONNECTIONS_MAX)),
        ("name of a service", bytes(dns::limits::LABEL_BYTES_MAX)),
    ])
}

fn count(value: impl TryInto<u64, Error: Debug>) -> Vec<String> {
    notations(value, &[(1, "")])
}

fn bytes(value: impl TryInto<u64, Error: Debug>) -> Vec<String> {
    notations(
        value,
        &[(1, " bytes"), (1 << 10, " KiB"), (1 << 20, " MiB")],
    )
}

fn time(value: Duration) -> Vec<String> {
    let units = [
        (1, " ms"),
        (1000, " s"),
        (60_000, " min"),
        (3_600_000, " h"),
    ];
    notations(value.as_millis(), &units)
}

/// Writes a value in each unit that divides it: `1,024 bytes` and `1 KiB`.
fn notations(value: impl TryInto<u64, Error: Debug>, units: &[(u64, &str)]) -> Vec<String> {
    let value: u64 = value.try_into().expect("a limit fits into 64 bits");
    let fitting = units.iter().filter(|(unit, _)| value.is_multiple_of(*unit));
    fitting
        .map(|(unit, name)| format!("{}{name}", with_commas(value / unit)))
        .collect()
}

fn with_commas(number: u64) -> String {
    match number / 1000 {
        0 => number.to_string(),
        thousands => format!("{},{:03}", with_commas(thousands), number % 1000),
    }
}

#[test]
fn documented_limits_are_those_of_the_code() {
    let rows = PAGE.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" | ");
        Some((cells.next()?, cells.next()?))
    });
    let mut limits = limits();
    for (subject, documented) in rows {
        let is_missing_here = subject.starts_with("kernel: ") && !cfg!(target_os = "linux");
        if subject == "what" || is_missing_here {
            continue;
        }
        let Some(accepted) = limits.remove(subject) else {
            panic!("the row {subject:?} has no constant");
        };
        assert!(
            accepted.iter().any(|notation| notation == documented),
            "{subject}: the page has {documented}, and the code {accepted:?}"
        );
    }
    assert!(limits.is_empty(), "the page has no row for {limits:?}");
}
