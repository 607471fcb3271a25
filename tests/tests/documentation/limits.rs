//! Checks that `docs/reference/limits.md` has the values of the source.

use std::{collections::BTreeSet, fs};

use blackbox::{Page, project};

/// Subject of each row, source file below `crates`, and name of the constant or field with the limit.
const BOUNDS: &str = "\
hosts | gossip/memberlist/src/node/config.rs MEMBERS_MAX
concurrent requests from other hosts | gossip/memberlist/src/driver/streams.rs INBOUND_EXCHANGES_MAX
name of a host | gossip/memberlist/src/node/config.rs NAME_BYTES_MAX
name of the cluster | gossip/memberlist/src/node/config.rs CLUSTER_NAME_BYTES_MAX
gossip keys | gossip/memberlist/src/wire/limits.rs KEYRING_KEYS_MAX
open invitations | gossip/keys/src/roster.rs INVITATIONS_MAX
invited guests | gossip/keys/src/roster.rs GUESTS_MAX
guests at one member | gossip/guest/src/server.rs GUEST_CONNECTIONS_MAX
expulsions | gossip/keys/src/roster.rs EXPULSIONS_MAX
services with a [home](../guides/databases.md) | base/catalog/src/homes.rs SERVICES_WITH_HOME_MAX
record timestamp ahead of cluster time | base/catalog/src/state.rs FUTURE_CLOCK_SKEW_MAX
age of a Go Sidecar's record | base/catalog/src/entry.rs UNREFRESHED_RECORD_LIFESPAN
the same while draining | base/catalog/src/entry.rs DRAINING_RECORD_LIFESPAN
age of a tombstone | base/catalog/src/entry.rs TOMBSTONE_LIFESPAN
tombstones of one host | base/catalog/src/state.rs TOMBSTONES_PER_HOST_MAX
time since a host died or left | base/catalog/src/departed.rs DEPARTED_HOST_LIFESPAN
hosts that died or left | base/catalog/src/departed.rs DEPARTED_HOSTS_MAX
instances of a dead host | base/catalog/src/departed.rs DEAD_HOST_INSTANCES_MAX
instances of one host | base/catalog/src/host_limits.rs LIVE_INSTANCES_PER_HOST_MAX
instance ports per host | base/catalog/src/host_limits.rs PORTS_PER_HOST_MAX
name, image or other text | base/catalog/src/service.rs TEXT_FIELD_BYTES_MAX
ports of an instance | base/catalog/src/service.rs PORTS_PER_INSTANCE_MAX
size of the static file | services/discovery/src/static_file.rs STATIC_FILE_BYTES_MAX
entries of the static file | services/discovery/src/static_file/schema.rs STATIC_FILE_ENTRIES_MAX
static ports with another `Hostname` | base/catalog/src/host_limits.rs PORTS_PER_HOST_MAX
argument of a static check | services/discovery/src/static_file/schema.rs CHECK_ARGS_BYTES_MAX
value of a `HealthCheck…` label | services/discovery/src/docker/labels.rs CHECK_LABEL_BYTES_MAX
header fields of a check | services/health/src/check/kinds.rs CONFIGURED_HTTP_HEADERS_MAX
response head of a check | base/net/src/http_client.rs RESPONSE_HEAD_BYTES_MAX
response body of a check | base/net/src/http_client.rs RESPONSE_BODY_BYTES_MAX
output of a check's command | base/sys/src/subprocess/command.rs CAPTURED_OUTPUT_BYTES_MAX
time since the last passed check, if [all time out](../discovery/labels.md#checks-that-time-out) | services/health/src/timeout_grace.rs TIMEOUT_GRACE_PERIOD
template size | base/gotemplate/src/lib.rs TEMPLATE_SOURCE_BYTES_MAX
Docker's list of containers | base/docker/src/client.rs LIST_RESPONSE_BYTES_MAX
labelled pods | services/discovery/src/kubernetes/store.rs OBJECTS_PER_KIND_MAX
webhooks | app/api/src/webhooks/mod.rs LISTENERS_MAX
clients, if [open files](#open-files) suffice | dataplane/proxy/src/builtin/limits/mod.rs connections_max
HTTP header size | dataplane/proxy/src/builtin/http/mod.rs MESSAGE_HEAD_BYTES_MAX
HTTP header fields | dataplane/proxy/src/builtin/http/head_error.rs HEADER_FIELDS_MAX
streams of an HTTP/2 connection | dataplane/proxy/src/builtin/http/h2/mod.rs STREAMS_PER_CONNECTION_MAX
data of an HTTP/2 stream in one round trip | dataplane/proxy/src/builtin/http/h2/mod.rs STREAM_WINDOW_BYTES
time to send request headers | dataplane/proxy/src/builtin/limits/mod.rs client_timeout
idle time between requests | dataplane/proxy/src/builtin/limits/mod.rs idle_timeout
pause of an upload after a successful response | dataplane/proxy/src/builtin/limits/mod.rs idle_timeout
pause of an upload after any other response | dataplane/proxy/src/builtin/http/mod.rs LINGER_TOTAL_TIMEOUT
the same over HTTP/2, after a status of 400 or more | dataplane/proxy/src/builtin/http/h2/client.rs UPLOAD_GRACE_AFTER_ERROR_STATUS
queued access log lines | dataplane/proxy/src/builtin/access_log.rs QUEUED_LINES_MAX
UDP session without a datagram | dataplane/proxy/src/builtin/udp.rs SESSION_IDLE_TIMEOUT
the same after only one datagram | dataplane/proxy/src/builtin/udp.rs SINGLE_DATAGRAM_IDLE_TIMEOUT
datagrams waiting in a socket | dataplane/proxy/src/builtin/udp/socket_options.rs SOCKET_BUFFER_BYTES
HAProxy, runtime mode: pools of each kind | dataplane/drivers/src/haproxy/settings.rs MAX
HAProxy, runtime mode: connections | dataplane/drivers/src/haproxy/runtime/layout.rs PREFERRED_MAXCONN
HAProxy, classic mode: time for a command | dataplane/drivers/src/haproxy/command.rs COMMAND_TIMEOUT
kernel: services | dataplane/drivers/src/kernel/tables.rs SERVICES_MAP_CAPACITY
kernel: endpoints | dataplane/drivers/src/kernel/tables.rs ENDPOINTS_MAP_CAPACITY
kernel: slots per service (sum of its weights in lowest terms) | dataplane/drivers/src/kernel/round_robin.rs SLOTS_PER_CYCLE_MAX
connected Envoys | dataplane/drivers/src/envoy/server.rs XDS_STREAMS_MAX
connections | app/api/src/http/limits.rs NON_STREAMING_CONNECTIONS_MAX
event streams | app/api/src/http/limits.rs STREAMING_CLIENTS_MAX
changes kept for streams and webhooks | app/api/src/http/v2/event_log.rs RETAINED_CHANGES_MAX
request head | app/api/src/http/connection.rs CONNECTION_BUFFER_BYTES_MAX
request header fields | app/api/src/http/connection.rs REQUEST_HEADERS_MAX
request body | app/api/src/http/request_body.rs REQUEST_BODY_BYTES_MAX
time to send headers, or between requests | app/api/src/http/connection.rs REQUEST_HEAD_TIMEOUT
time that a client leaves a response unread | app/api/src/http/connection.rs WRITE_TIMEOUT
tokens | app/api/src/api_tokens.rs TOKENS_PER_FILE_MAX
`wait` of a drain | app/api/src/http/commands.rs HOST_CONFIRMATION_WAIT_MAX
`timeout` of a drain | app/api/src/http/commands.rs DRAIN_TIMEOUT_MAX
`timeout` of a wait | app/api/src/http/v2/wait.rs WAIT_TIMEOUT_MAX
instances that `wait` tracks | app/api/src/http/v2/wait.rs INSTANCES_PER_WAIT_MAX
document that a command reads | app/cli/src/api_client/agent.rs RESPONSE_BODY_BYTES_MAX
endpoints of the built-in proxy in `/metrics` | app/api/src/metrics/plane.rs ENDPOINTS_IN_METRICS_MAX
services in `/metrics` | app/api/src/metrics/outages.rs SERVICES_IN_METRICS_MAX
duration of a profile | app/api/src/http/profile.rs PROFILE_SECONDS_MAX
events in the history | gossip/history/src/store.rs STORED_EVENTS_MAX
UDP answer | dataplane/dns/src/answer.rs UDP_RESPONSE_BYTES_MAX
long UDP answers to another host, per second | dataplane/dns/src/rate_limit.rs BYTES_PER_SECOND_PER_CLIENT_MAX
records in an answer | dataplane/dns/src/answer.rs ANSWER_RECORDS_MAX
TCP connections | dataplane/dns/src/streams.rs TCP_CONNECTIONS_MAX
name of a service | dataplane/dns/src/names.rs LABEL_BYTES_MAX
";

/// A value in the source: a number, or a time in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Bound {
    Number(u64),
    Millis(u64),
}

/// `16 << 20`, `64 * 1024`, `10_000`.
fn number(text: &str) -> Option<u64> {
    if let Some((left, right)) = text.split_once("<<") {
        return Some(number(left)? << number(right)?);
    }
    let factors = text
        .split('*')
        .map(|factor| factor.trim().replace('_', "").parse::<u64>().ok());
    factors.product()
}

/// Value of a constant, or of a field in a `Default` implementation.
fn bound(source: &str, name: &str) -> Option<Bound> {
    let constant = format!("const {name}: ");
    let expression = match source.split_once(&constant) {
        Some((_, rest)) => rest.split_once(" = ")?.1.split_once(';')?.0,
        None => {
            let (_, rest) = source.split_once(&format!("\n            {name}: "))?;
            rest.split_once(",\n")?.0
        }
    };
    let time = expression
        .strip_prefix("Duration::from_")
        .and_then(|call| call.strip_suffix(')'));
    match time.and_then(|call| call.split_once('(')) {
        Some(("secs", count)) => Some(Bound::Millis(number(count)? * 1000)),
        Some(("millis", count)) => Some(Bound::Millis(number(count)?)),
        Some(_) => None,
        None => number(expression).map(Bound::Number),
    }
}

/// The accepted notations in the page: `1,024`, `16 MiB`, `10 min`.
fn notations(bound: Bound, name: &str) -> Vec<String> {
    let grouped = |value: u64| {
        let digits = value.to_string();
        let mut grouped = String::new();
        for (place, digit) in digits.char_indices() {
            if place > 0 && (digits.len() - place).is_multiple_of(3) {
                grouped.push(',');
            }
            grouped.push(digit);
        }
        grouped
    };
    let units = |value: u64, units: &[(u64, &str)]| {
        let fitting = units.iter().filter(|(unit, _)| value.is_multiple_of(*unit));
        fitting
            .map(|(unit, word)| format!("{} {word}", grouped(value / unit)))
            .collect()
    };
    match bound {
        Bound::Millis(value) => units(
            value,
            &[(1, "ms"), (1000, "s"), (60_000, "min"), (3_600_000, "h")],
        ),
        Bound::Number(value) if name.contains("BYTES") => {
            units(value, &[(1, "bytes"), (1 << 10, "KiB"), (1 << 20, "MiB")])
        }
        Bound::Number(value) if name.contains("SECONDS") || name.contains("TTL") => {
            units(value, &[(1, "s"), (60, "min")])
        }
        Bound::Number(value) => vec![grouped(value)],
    }
}

#[test]
fn documented_limits_match_source() {
    let page = Page::read("docs/reference/limits.md");
    let rows = page.text.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" | ");
        Some((cells.next()?, cells.next()?)).filter(|(subject, _)| *subject != "what")
    });
    let rows: Vec<(&str, &str)> = rows.collect();
    let mut named = BTreeSet::new();
    for line in BOUNDS.lines() {
        let (subject, place) = line.split_once(" | ").unwrap();
        let (file, name) = place.split_once(' ').unwrap();
        let source = fs::read_to_string(project().join("crates").join(file));
        let source = source.unwrap_or_else(|error| panic!("{file}: {error}"));
        let value = bound(&source, name).unwrap_or_else(|| panic!("{file} has no {name}"));
        let row = rows.iter().find(|(title, _)| *title == subject);
        let (_, documented) = row.unwrap_or_else(|| panic!("the page has no row {subject:?}"));
        let notations = notations(value, name);
        assert!(
            notations.iter().any(|notation| notation == documented),
            "{subject}: {documented}, and {name} is {notations:?}"
        );
        named.insert(subject);
    }
    let unnamed = rows.iter().find(|(subject, _)| !named.contains(subject));
    assert_eq!(unnamed, None, "this row has no constant");
}
