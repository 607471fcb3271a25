//! Parsers for the values of settings. No I/O.
//!
//! A parser returns [`Parsed`]. [`required_value`], [`optional_value`] and [`list`] build a parser
//! from a description of the expected format and a function that returns an `Option`.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    str::FromStr,
    time::Duration,
};

use catalog::Locality;
use discovery::{
    SourceName,
    docker::{DaemonEndpoint, ServiceNaming},
};
use drivers::{
    haproxy::{HaproxyMode, HaproxyPoolCounts},
    kinds::DataPlaneKind,
};
use keys::{key_file::parse_key, token::JoinToken};
use memberlist::{Keyring, Subnet};
use net::{
    connector::{Address, split_authority},
    http_client::validate_url,
};
use proxy::client_acl::AllowedClient;
use sys::text::values::{parse_bool, parse_duration, parse_int, parse_list};
use tracing::Level;

/// Placeholder for a secret.
pub const HIDDEN_SECRET_PLACEHOLDER: &str = "(hidden)";
/// Expected format of the advertised address.
pub(super) const ADVERTISE_IP_FORMAT: &str = "an IP address at which other hosts reach this one; 127.0.0.1 only if \
                                     SIDECAR_GOSSIP_BIND_IP is a loopback address, too";
/// Maximum TTL of DNS records, in seconds. After an instance is removed, clients may keep using its
/// cached address for this long.
const DNS_TTL_SECONDS_MAX: u32 = 60;
const DEFAULT_STATSD_PORT: u16 = 8125;

/// The result of parsing a setting: its value, or all the reasons why its text is invalid.
pub type Parsed<T> = Result<T, Vec<InvalidValue>>;
/// A name or an address, with a port if one is given.
pub type HostPort = (String, Option<u16>);

/// Reason why a text is invalid.
#[derive(Debug)]
pub struct InvalidValue {
    /// The part of the value to quote in the error message; `None` quotes the whole value.
    pub(super) quoted: Option<String>,
    pub(super) expected: String,
}

fn invalid_value(quoted: Option<&str>, expected: impl Into<String>) -> Vec<InvalidValue> {
    let (quoted, expected) = (quoted.map(str::to_owned), expected.into());
    vec![InvalidValue { quoted, expected }]
}

pub fn required_value<T>(
    text: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Parsed<T> {
    parse(text).ok_or_else(|| invalid_value(None, expected))
}

/// Like [`required_value`]; an empty text means `None`.
pub fn optional_value<T>(
    text: &str,
    expected: &str,
    parse: impl Fn(&str) -> Option<T>,
) -> Parsed<Option<T>> {
    parse_unless_empty(text, |text| required_value(text, expected, &parse))
}

pub(super) fn parse_unless_empty<T>(
    text: &str,
    parse: impl Fn(&str) -> Parsed<T>,
) -> Parsed<Option<T>> {
    (!text.is_empty()).then(|| parse(text)).transpose()
}

/// Parses a list. Each invalid item has its own error.
pub(super) fn list<T>(text: &str, expected: &str, parse: fn(&str) -> Option<T>) -> Parsed<Vec<T>> {
    let (mut items, mut rejections) = (Vec::new(), Vec::new());
    for item in parse_list(text) {
        // Keep passwords out of the error. The list is split at commas, so if a URL's password
        // contains a comma, even an item without `@` may hold part of that password.
        let quoted = match item.rsplit_once('@') {
            Some((_, host)) => &format!("…@{host}"),
            None if text.contains('@') => HIDDEN_SECRET_PLACEHOLDER,
            None => &item,
        };
        match parse(&item) {
            Some(parsed) => items.push(parsed),
            None => rejections.extend(invalid_value(Some(quoted), expected)),
        }
    }
    rejections.is_empty().then_some(items).ok_or(rejections)
}

/// Parses a list; `None` if any item is invalid.
fn parse_all_items<T>(text: &str, parse: impl Fn(&str) -> Option<T>) -> Option<Vec<T>> {
    parse_list(text).iter().map(|item| parse(item)).collect()
}

/// Parses a value with its `FromStr` implementation.
pub fn from_str<T: FromStr>(text: &str) -> Option<T> {
    text.parse().ok()
}

pub(super) fn non_zero<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}

pub(super) fn non_empty<T: for<'a> From<&'a str>>(text: &str) -> Option<T> {
    (!text.is_empty()).then(|| text.into())
}

pub(super) fn any_text<T: for<'a> From<&'a str>>(text: &str) -> Parsed<T> {
    Ok(text.into())
}

pub fn optional_text<T: for<'a> From<&'a str>>(text: &str) -> Parsed<Option<T>> {
    Ok(non_empty(text))
}

/// Returns `text` unchanged if `is_valid` is true, and otherwise an error that states what is
/// `expected`.
fn accept_text_if<T: for<'a> From<&'a str>>(
    text: &str,
    is_valid: bool,
    expected: &str,
) -> Parsed<T> {
    required_value(text, expected, |text| is_valid.then(|| text.into()))
}

pub(super) fn bounded_string(text: &str, bytes_max: usize) -> Parsed<String> {
    let expected = format!("at most {bytes_max} bytes");
    accept_text_if(text, text.len() <= bytes_max, &expected)
}

/// Parses a value without whitespace, for use in HAProxy's configuration or in a command.
pub(super) fn single_word(text: &str) -> Parsed<String> {
    let is_word = !text.contains(|char: char| char.is_control() || char.is_whitespace());
    accept_text_if(text, is_word, "text without spaces or control characters")
}

pub(super) fn path(text: &str) -> Parsed<PathBuf> {
    let is_path = !text.is_empty() && !text.contains(char::is_control);
    accept_text_if(text, is_path, "the path of a file or directory")
}

pub(super) fn absolute_path(text: &str) -> Parsed<Option<PathBuf>> {
    let expected = "an absolute path, or an empty value";
    parse_unless_empty(text, |text| {
        accept_text_if(text, text.starts_with('/'), expected)
    })
}

/// Parses the path of a file with a secret. If the PEM content was given instead of the path, the
/// error does not repeat it.
pub(super) fn secret_path(text: &str) -> Parsed<Option<PathBuf>> {
    let expected = "the path of the file, not its content";
    match text.contains("-----BEGIN ") {
        true => Err(invalid_value(Some(HIDDEN_SECRET_PLACEHOLDER), expected)),
        false => optional_text(text),
    }
}

pub(super) fn node_name(text: &str) -> Parsed<String> {
    let is_name = (1..=255).contains(&text.len()) && !text.contains(char::is_control);
    let expected = "a name of 1 to 255 bytes without control characters";
    accept_text_if(text, is_name, expected)
}

/// Parses the name of a zone or region.
pub(super) fn locality_name(text: &str) -> Parsed<String> {
    let bytes_max = Locality::NAME_BYTES_MAX;
    let expected = format!("at most {bytes_max} letters, digits and characters of \"._-\"");
    accept_text_if(text, Locality::is_valid_name(text), &expected)
}

/// Parses a boolean.
///
/// # Errors
/// If `text` is none of Go's spellings of `true` and `false`.
pub fn boolean(text: &str) -> Parsed<bool> {
    required_value(text, "true or false", parse_bool)
}

pub(super) fn integer_in_range<T: TryFrom<u64>>(
    text: &str,
    range: RangeInclusive<u64>,
) -> Parsed<T> {
    let expected = format!("a whole number from {} to {}", range.start(), range.end());
    let number = parse_int(text).filter(|number| range.contains(number));
    required_value(text, &expected, |_| number?.try_into().ok())
}

pub(super) fn port(text: &str) -> Parsed<u16> {
    integer_in_range(text, 1..=65535)
}

pub(super) fn duration(text: &str) -> Parsed<Duration> {
    required_value(text, "a duration such as 20s, 1m30s or 0", parse_duration)
}

/// Parses a duration; zero means no limit.
pub(super) fn optional_duration_limit(text: &str) -> Parsed<Option<Duration>> {
    duration(text).map(non_zero)
}

pub(super) fn non_zero_duration(text: &str) -> Parsed<Duration> {
    let parse = |text: &str| parse_duration(text).filter(|interval| interval.as_millis() > 0);
    required_value(
        text,
        "a duration of at least 1ms such as 200ms or 1s",
        parse,
    )
}

pub(super) fn ttl(text: &str) -> Option<u32> {
    let ttl = parse_duration(text).filter(|ttl| ttl.subsec_nanos() == 0)?;
    let seconds = ttl.as_secs().try_into().ok()?;
    (seconds <= DNS_TTL_SECONDS_MAX).then_some(seconds)
}

/// Parses an address that is neither a multicast address nor the broadcast address.
pub(super) fn unicast_ip(text: &str) -> Option<IpAddr> {
    from_str(text).filter(is_unicast)
}

pub(super) fn unicast_socket(text: &str) -> Option<SocketAddr> {
    from_str(text).filter(|address: &SocketAddr| is_unicast(&address.ip()))
}

fn is_unicast(ip: &IpAddr) -> bool {
    !ip.is_multicast() && *ip != Ipv4Addr::BROADCAST
}

pub(super) fn advertised_ip(text: &str) -> Parsed<Option<IpAddr>> {
    let parse = |text: &str| unicast_ip(text).filter(|ip| !ip.is_unspecified());
    optional_value(text, ADVERTISE_IP_FORMAT, parse)
}

pub(super) fn service_bind_ip(text: &str) -> Parsed<IpAddr> {
    let ip = optional_value(text, "an IP address for this host", unicast_ip)?;
    Ok(ip.unwrap_or(IpAddr::V4(Ipv4Addr::UNSPECIFIED)))
}

pub(super) fn subnets(text: &str) -> Parsed<Vec<Subnet>> {
    let expected = "networks such as 10.0.0.0/8 or fd00::/8, without host bits, or addresses";
    list(text, expected, from_str)
}

pub(super) fn allowed_clients(text: &str) -> Parsed<Vec<AllowedClient>> {
    let expected = "names of interfaces such as virbr0 or tap*, networks such as \
                    10.0.0.0/8 without host bits, or addresses";
    list(text, expected, |item| match item.parse::<Subnet>() {
        // Normalise: add the prefix length to a single address, and convert an IPv4-mapped one to
        // IPv4.
        Ok(subnet) => from_str(&subnet.to_string()),
        Err(_) => from_str(item),
    })
}

fn is_host_name(text: &str) -> bool {
    let is_allowed = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
    (1..=253).contains(&text.len()) && text.chars().all(is_allowed)
}

/// Parses a name or an address without a port.
pub(super) fn host(text: &str) -> Option<String> {
    let parse = |host: &str| Address::parse(&format!("{host}:1"));
    let address = parse(&format!("[{text}]")).or_else(|_| parse(text));
    non_empty(&address.ok()?.host)
}

pub fn host_port(text: &str) -> Option<HostPort> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some((address.ip().to_string(), Some(address.port())));
    }
    let bracketed = || text.strip_prefix('[')?.strip_suffix(']');
    if let Ok(ip) = bracketed().unwrap_or(text).parse::<IpAddr>() {
        return Some((ip.to_string(), None));
    }
    let (host, port) = split_authority(text).ok()?;
    (is_host_name(&host) && port != Some(0)).then_some((host, port))
}

pub(super) fn seeds(text: &str) -> Parsed<Vec<HostPort>> {
    list(text, "HOST, HOST:PORT, IP or [IPv6]:PORT", host_port)
}

pub(super) fn statsd_server(text: &str) -> Parsed<Option<(String, u16)>> {
    let server = optional_value(text, "HOST:PORT of a statsd server", host_port)?;
    Ok(server.map(|(host, port)| (host, port.unwrap_or(DEFAULT_STATSD_PORT))))
}

pub(super) fn api_host_names(text: &str) -> Parsed<Vec<String>> {
    let expected = "names without ports such as sidecar.example.com, or *.example.com";
    list(text, expected, |name| {
        is_host_name(name.strip_prefix("*.").unwrap_or(name)).then(|| name.to_lowercase())
    })
}

pub(super) fn url_list(text: &str) -> Parsed<Vec<String>> {
    let parse = |url: &str| validate_url(url).is_ok().then(|| url.to_owned());
    list(text, "URLs such as http://HOST:PORT/PATH", parse)
}

pub(super) fn join_token(text: &str) -> Parsed<Option<JoinToken>> {
    let expected = "the line that `sidecar join-token` prints";
    let reject = |problem| invalid_value(None, format!("{expected}; {problem}"));
    parse_unless_empty(text, |text| JoinToken::parse(text).map_err(reject))
}

pub(super) fn keyring(text: &str) -> Parsed<Keyring> {
    let expected = "16, 24 or 32 bytes in base64, as printed by `sidecar keygen`; \
                    separate several keys with commas";
    let reject = |problem: String| invalid_value(None, format!("{expected}; {problem}"));
    let keys = (1..).zip(parse_list(text)).map(|(number, key)| {
        parse_key(&key).map_err(|problem| reject(format!("number {number} is {problem}")))
    });
    let keys: Parsed<Vec<_>> = keys.collect();
    Keyring::from_keys(keys?).map_err(|problem| reject(problem.to_string()))
}

pub(super) fn delegate_versions(text: &str) -> Parsed<[u8; 3]> {
    let expected = "three numbers from 0 to 255: min,max,current, with min <= current <= max";
    required_value(text, expected, |text| {
        let versions @ [min, max, current]: [u8; 3] =
            parse_all_items(text, from_str)?.try_into().ok()?;
        (min..=max).contains(&current).then_some(versions)
    })
}

pub(super) fn data_plane(text: &str) -> Parsed<DataPlaneKind> {
    let names = DataPlaneKind::ALL.map(DataPlaneKind::name);
    required_value(
        text,
        &format!("one of {}", names.join(", ")),
        DataPlaneKind::from_name,
    )
}

/// Parses the mode of HAProxy; `None` for `auto`.
pub(super) fn haproxy_mode(text: &str) -> Parsed<Option<HaproxyMode>> {
    match text {
        "auto" => Ok(None),
        "classic" => Ok(Some(HaproxyMode::Classic)),
        "runtime" => Ok(Some(HaproxyMode::Runtime)),
        _ => Err(invalid_value(None, "auto, classic or runtime")),
    }
}

pub(super) fn port_ranges(text: &str) -> Option<Vec<RangeInclusive<u16>>> {
    let ranges = parse_all_items(text, |range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let (first, last) = (non_zero(from_str(first)?)?, from_str(last)?);
        (first <= last).then_some(first..=last)
    });
    ranges.filter(|ranges| !ranges.is_empty())
}

pub(super) fn haproxy_pool_counts(text: &str) -> Option<HaproxyPoolCounts> {
    let [http, tcp]: [u16; 2] = parse_all_items(text, from_str)?.try_into().ok()?;
    let is_valid = (1..=HaproxyPoolCounts::MAX).contains(&http.max(tcp));
    is_valid.then_some(HaproxyPoolCounts { http, tcp })
}

pub(super) fn discovery_sources(text: &str) -> Parsed<Vec<SourceName>> {
    list(
        text,
        "docker, static or kubernetes_api",
        SourceName::from_name,
    )
}

/// Validates the URL of a Docker daemon. It stays a string, as its meaning depends on the TLS
/// settings.
pub(super) fn docker_url(text: &str) -> Parsed<String> {
    let expected = "unix://PATH, tcp://HOST:PORT, http://HOST:PORT or https://HOST:PORT";
    accept_text_if(text, DaemonEndpoint::parse(text).is_ok(), expected)
}

/// Parses `SERVICES_NAMER`, and returns whether service names come from a regex.
pub(super) fn is_regex_service_namer(text: &str) -> Parsed<bool> {
    match text {
        "docker_label" | "regex" => Ok(text == "regex"),
        _ => Err(invalid_value(None, "docker_label or regex")),
    }
}

pub(super) fn service_name_regex(text: &str) -> Parsed<ServiceNaming> {
    let expected = "a regular expression with a group, such as ^/(.+)(-[0-9a-z]{7,14})$";
    ServiceNaming::from_pattern(text)
        .map_err(|reason| invalid_value(None, format!("{expected}: {reason}")))
}

/// Parses Go Sidecar's log levels, and the aliases of its logging library.
pub fn log_level(text: &str) -> Parsed<Level> {
    match text.to_ascii_lowercase().as_str() {
        "trace" => Ok(Level::TRACE),
        "debug" => Ok(Level::DEBUG),
        "info" => Ok(Level::INFO),
        "warn" | "warning" => Ok(Level::WARN),
        "error" | "fatal" | "panic" => Ok(Level::ERROR),
        _ => Err(invalid_value(None, "debug, info, warn or error")),
    }
}
