//! Checks that `docs/limits.md` has the values of the source.

use std::{collections::BTreeSet, fs};

use blackbox::{Page, project};

/// Subject of each row, source file below `crates`, and name of the constant or field with the limit.
const BOUNDS: &str = "\
hosts | memberlist/src/node/config.rs members_max
name of a host | memberlist/src/node/config.rs NAME_BYTES_MAX
name of the cluster | memberlist/src/node/config.rs CLUSTER_NAME_BYTES_MAX
gossip keys | memberlist/src/wire/limits.rs KEYS_MAX
gossip connections from others | memberlist/src/driver/streams/admission.rs INBOUND_MAX
of these from one address | memberlist/src/driver/streams/admission.rs INBOUND_PER_ADDRESS_MAX
state exchanges that others have under way with one host | memberlist/src/driver/streams.rs INBOUND_EXCHANGES_MAX
message over a connection | memberlist/src/wire/limits.rs STREAM_BYTES_MAX
message over a connection, encrypted | memberlist/src/wire/limits.rs SEALED_STREAM_BYTES_MAX
records of one host or cluster as Go Sidecar sends them | memberlist/src/wire/limits.rs USER_STATE_BYTES_MAX
datagram, unpacked | memberlist/src/wire/limits.rs DECOMPRESSED_PACKET_BYTES_MAX
a record's stamp, ahead of the cluster's time | catalog/src/state.rs FUTURE_STAMP_MAX
a clock's difference from the cluster's time | cluster/src/clock.rs TOLERANCE
a record that nobody refreshes, with a Go Sidecar in the cluster | catalog/src/state.rs LIFESPAN
the same while it drains | catalog/src/state.rs DRAINING_LIFESPAN
a tombstone is remembered for | catalog/src/state.rs TOMBSTONE_LIFESPAN
tombstones of one host | catalog/src/state.rs TOMBSTONES_MAX
a host that stood still | cluster/src/state_machine/time.rs SLEEP_MAX
a name, an image or another text of a record | catalog/src/service.rs TEXT_BYTES_MAX
ports of an instance | catalog/src/service.rs PORTS_MAX
static file | discovery/src/static_file.rs FILE_BYTES_MAX
entries of a static file | discovery/src/static_file/schema.rs TARGETS_MAX
argument of a check in a static file | discovery/src/static_file/schema.rs ARGS_BYTES_MAX
value of a `HealthCheck…` label | discovery/src/docker/labels.rs CHECK_BYTES_MAX
listing of the Docker engine | discovery/src/docker/client.rs LISTING_BYTES_MAX
event of the Docker engine | discovery/src/docker/client.rs EVENT_BYTES_MAX
page of a listing of Kubernetes | discovery/src/kubernetes/transport.rs PAGE_BYTES_MAX
object of Kubernetes | discovery/src/kubernetes/watch.rs OBJECT_BYTES_MAX
pods with a label | discovery/src/kubernetes/store.rs OBJECTS_MAX
listeners | api/src/webhooks/mod.rs LISTENERS_MAX
changes that wait for a slow listener | api/src/http/v2/event_log.rs CHANGES_MAX
answer to a check that is read | net/src/http_client.rs BODY_BYTES_MAX
head of that answer | net/src/http_client.rs HEAD_BYTES_MAX
header fields of that head | net/src/http_client.rs HEAD_FIELDS_MAX
header fields that a check sends | health/src/check/kinds.rs HEADERS_MAX
beginning of the answer that is shown | net/src/http_client.rs BODY_START_BYTES_MAX
redirects that are followed | net/src/http_client.rs REDIRECTS_MAX
output of a command that is kept | net/src/command.rs OUTPUT_BYTES_MAX
template: source | gotemplate/src/lib.rs SOURCE_BYTES_MAX
template: output | gotemplate/src/lib.rs OUTPUT_BYTES_MAX
template: steps | gotemplate/src/lib.rs STEPS_MAX
template: depth | gotemplate/src/lib.rs DEPTH_MAX
connections of clients, or as many as the [open files](#open-files) suffice for | proxy/src/builtin/mod.rs connections_max
head of a message | proxy/src/builtin/http/mod.rs HEAD_BYTES_MAX
fields in a head | proxy/src/builtin/http/h1/head.rs FIELDS_MAX
requests at a time of one HTTP/2 connection | proxy/src/builtin/http/h2/mod.rs STREAMS_MAX
data on one HTTP/2 connection that its receivers have not read | proxy/src/builtin/http/h2/mod.rs CONNECTION_WINDOW_BYTES
kept connections to one instance | proxy/src/builtin/http/h1/pool.rs IDLE_MAX
a kept connection without a request | proxy/src/builtin/http/h1/pool.rs IDLE_TIME_MAX
time for an instance to take a connection | proxy/src/builtin/mod.rs connect_timeout
time for an instance to begin its answer | proxy/src/builtin/mod.rs response_timeout
a request's instance, when its host acknowledges nothing | proxy/src/builtin/mod.rs unheard_max
time for a client to send the head of a request | proxy/src/builtin/mod.rs client_timeout
a client that is silent between requests | proxy/src/builtin/mod.rs idle_timeout
a port without any instance answers 503 for | proxy/src/builtin/mod.rs VACANT_HOLD
open connections, when the agent leaves | proxy/src/builtin/mod.rs drain_deadline
lines of the access log that wait | proxy/src/builtin/http/access.rs LINES_MAX
idle connections to one host | proxy/src/builtin/tunnel/outbound.rs IDLE_PER_HOST_MAX
an idle connection between hosts | proxy/src/builtin/tunnel/outbound.rs IDLE_TIME_MAX
handshakes at a time with one host | proxy/src/builtin/tunnel/outbound.rs HANDSHAKES_PER_HOST_MAX
handshakes at a time of other hosts | proxy/src/builtin/tunnel/inbound.rs HANDSHAKES_MAX
time for a handshake | proxy/src/builtin/tunnel/inbound.rs HANDSHAKE_TIMEOUT
time for a peer to prove a valid key, after that of its connections is retired | proxy/src/builtin/tunnel/mod.rs PROOF_TIMEOUT
datagrams that wait for the tunnel to one instance | proxy/src/builtin/tunnel/datagrams.rs QUEUE_BYTES_MAX
HAProxy in runtime mode: services of a kind | proxy/src/haproxy/settings.rs MAX
HAProxy in runtime mode: connections | proxy/src/haproxy/runtime/layout.rs CONNECTIONS_MAX
HAProxy by a configuration file: time for a command | proxy/src/haproxy/command.rs COMMAND_TIMEOUT
a connection to an instance that has left the routes, when its host acknowledges no data | proxy/src/acknowledgements.rs SILENCE_MAX
datagrams that wait in a socket, about 10,000 small ones; without `CAP_NET_ADMIN` at most `net.core.rmem_max` | proxy/src/builtin/datagrams.rs SOCKET_BUFFER_BYTES
a UDP session without a datagram | proxy/src/builtin/datagrams.rs IDLE_TIMEOUT
a UDP session with a single datagram of the client | proxy/src/builtin/datagrams.rs IDLE_TIMEOUT_SINGLE
kernel: turns of a service | proxy/src/kernel/round_robin.rs TURNS_MAX
kernel: services | proxy/src/kernel/tables.rs SERVICES_MAX
kernel: endpoints of all services | proxy/src/kernel/tables.rs ENDPOINTS_MAX
kernel: turns of all services | proxy/src/kernel/tables.rs TURNS_MAX
kernel: dead endpoints that are counted | proxy/src/kernel/departures.rs DEAD_ENDPOINTS_MAX
kernel: a dead endpoint is counted for | proxy/src/kernel/departures.rs DEAD_ENDPOINT_TTL
Envoys that are fed | proxy/src/envoy/server.rs STREAMS_MAX
connections at a time, or an eighth of the agent's open files | api/src/http/limits.rs CONNECTIONS_MAX
watchers (`/api/v2/events`, `/api/watch`), or a quarter of the agent's open files | api/src/http/limits.rs WATCHERS_MAX
changes kept for who was away | api/src/http/v2/event_log.rs CHANGES_MAX
head of a request | api/src/http/connection.rs BUFFER_BYTES_MAX
lines of a head | api/src/http/connection.rs HEADERS_MAX
body of a request | api/src/http/connection.rs BODY_BYTES_MAX
time for a head, and between requests | api/src/http/connection.rs HEAD_TIMEOUT
a reader that takes nothing | api/src/http/connection.rs WRITE_TIMEOUT
tokens | api/src/api_tokens.rs TOKENS_MAX
a drain's `wait` | api/src/http/commands.rs WAIT_MAX
a drain's `timeout` | api/src/http/commands.rs DRAIN_TIMEOUT_MAX
questions at a time whether all hosts have applied a change | cluster/src/route_ack.rs INQUIRIES_MAX
a wait's `timeout` | api/src/http/v2/wait.rs TIMEOUT_MAX
instances in a wait | api/src/http/v2/wait.rs INSTANCES_MAX
events in the history | history/src/journal.rs EVENTS_MAX
age of events in the history | history/src/journal.rs LIFESPAN
hosts that are asked for their history | history/src/collect.rs HOSTS_MAX
explanations at a time | api/src/http/handlers.rs EXPLANATIONS_MAX
instances in an explanation | api/src/explain/mod.rs INSTANCES_MAX
a profile | api/src/http/profile.rs SECONDS_MAX
answer by UDP | dns/src/answer.rs DATAGRAM_BYTES_MAX
answer by UDP to clients without EDNS | dns/src/answer.rs PLAIN_BYTES_MAX
records of one answer | dns/src/answer.rs RECORDS_MAX
long answers to one address, in a second | dns/src/rate_limit.rs BYTES_PER_SECOND
connections by TCP, or a sixteenth of the agent's open files | dns/src/streams.rs CONNECTIONS_MAX
label that is made of a service's name | dns/src/names.rs LABEL_BYTES_MAX
how long others keep an answer | sidecar/src/config/dns.rs TTL_MAX
changes that the log tells one by one, in a second | cluster/src/change_log.rs TOLD_MAX
document that a command reads | sidecar/src/client/api.rs DOCUMENT_BYTES_MAX
file of port names | sidecar/src/client/services_file/mod.rs FILE_BYTES_MAX
hosts of a simulation | simulator/src/options.rs HOSTS_MAX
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
        .map(|it| it.trim().replace('_', "").parse::<u64>().ok());
    factors.product()
}

/// Value of a constant, or of a field in a `Default` implementation.
fn bound(source: &str, name: &str) -> Option<Bound> {
    let constant = format!("const {name}: ");
    let text = match source.split_once(&constant) {
        Some((_, rest)) => rest.split_once(" = ")?.1.split_once(';')?.0,
        None => {
            let (_, rest) = source.split_once(&format!("\n            {name}: "))?;
            rest.split_once(",\n")?.0
        }
    };
    let time = text
        .strip_prefix("Duration::from_")
        .and_then(|it| it.strip_suffix(')'));
    match time.and_then(|it| it.split_once('(')) {
        Some(("secs", text)) => Some(Bound::Millis(number(text)? * 1000)),
        Some(("millis", text)) => Some(Bound::Millis(number(text)?)),
        Some(_) => None,
        None => number(text).map(Bound::Number),
    }
}

/// The accepted notations in the page: `1,024`, `16 MiB`, `10 min`.
fn shown(bound: Bound, name: &str) -> Vec<String> {
    let grouped = |value: u64| {
        let digits = value.to_string();
        let mut text = String::new();
        for (place, digit) in digits.char_indices() {
            if place > 0 && (digits.len() - place).is_multiple_of(3) {
                text.push(',');
            }
            text.push(digit);
        }
        text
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
fn every_bound_is_that_of_the_source() {
    let page = Page::read("docs/limits.md");
    let rows = page.text.lines().filter_map(|line| {
        let mut cells = line.strip_prefix("| ")?.split(" | ");
        Some((cells.next()?, cells.next()?)).filter(|(what, _)| *what != "what")
    });
    let rows: Vec<(&str, &str)> = rows.collect();
    let mut named = BTreeSet::new();
    for line in BOUNDS.lines() {
        let (what, place) = line.split_once(" | ").unwrap();
        let (file, name) = place.split_once(' ').unwrap();
        let source = fs::read_to_string(project().join("crates").join(file));
        let source = source.unwrap_or_else(|error| panic!("{file}: {error}"));
        let found = bound(&source, name).unwrap_or_else(|| panic!("{file} has no {name}"));
        let row = rows.iter().find(|(it, _)| *it == what);
        let (_, said) = row.unwrap_or_else(|| panic!("the page says nothing of {what:?}"));
        let shown = shown(found, name);
        assert!(
            shown.iter().any(|it| it == said),
            "{what}: {said}, and {name} is {shown:?}"
        );
        named.insert(what);
    }
    // The table of variables has these limits.
    let variables = ["records from others that wait"];
    let unnamed = rows
        .iter()
        .find(|(what, _)| !named.contains(what) && !variables.contains(what));
    assert_eq!(unnamed, None, "which constant is it?");
}
