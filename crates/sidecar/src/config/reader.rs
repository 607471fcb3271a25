//! Parser of single settings, with the precedence of flags, variables and defaults.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
    path::PathBuf,
    time::Duration,
};

use catalog::Locality;
use memberlist::CLUSTER_NAME_BYTES_MAX;

use gotemplate::values::{parse_bool, parse_duration, parse_int, parse_list};

use super::{
    ConfigError, Discovery, Flags, HIDDEN, Origin, Seed, Setting,
    variables::{self, find},
};
use discovery::{
    SourceName,
    docker::{Encryption, Endpoint, Naming},
};
use net::http_client::{check_url, without_credentials};

/// A secret, or the file that holds it.
pub(super) enum Secret {
    None,
    Text {
        text: String,
        /// Flag or variable that holds the text.
        given_as: String,
    },
    File(PathBuf),
}

/// Reads settings by precedence and collects errors. An invalid value is replaced by the default, so that the other
/// settings are checked, too; the replacement never leaves `resolve`.
pub(super) struct Reader<'a> {
    flags: &'a Flags,
    pub(super) environment: &'a BTreeMap<String, String>,
    pub(super) settings: Vec<Setting>,
    pub(super) errors: Vec<ConfigError>,
}

impl<'a> Reader<'a> {
    pub(super) fn new(flags: &'a Flags, environment: &'a BTreeMap<String, String>) -> Self {
        Self {
            flags,
            environment,
            settings: Vec::new(),
            errors: Vec::new(),
        }
    }

    /// Returns the effective value, and the name of the flag or variable that holds it.
    pub(super) fn take(&mut self, name: &'static str) -> (String, String) {
        let variable = find(name).expect("invariant: every name asked for is in the table");
        let flag = variable
            .flag
            .and_then(|flag| Some((flag, self.flags.get(flag)?)));
        let (value, given_as, origin) = if let Some((flag, values)) = flag {
            (values.join(","), format!("--{flag}"), Origin::Flag(flag))
        } else if let Some((name, value)) = self.variable(variable) {
            (value, name.to_owned(), Origin::Variable(name.to_owned()))
        } else {
            (
                variable.default.to_owned(),
                name.to_owned(),
                Origin::Default,
            )
        };
        let error = ConfigError::of_odd_character(&given_as, &value);
        let value = match error {
            Some(_) => variable.default.to_owned(),
            None => value,
        };
        self.errors.extend(error);
        // Only URLs: a pattern may contain a colon and an `@`, too.
        let shown = match value.contains("://") {
            true => without_credentials(&value),
            false => value.clone(),
        };
        self.settings.push(Setting {
            name,
            value: shown,
            origin,
        });
        (value, given_as)
    }

    pub(super) fn variable(
        &self,
        variable: &variables::Variable,
    ) -> Option<(&'static str, String)> {
        let mut names = std::iter::once(&variable.name).chain(variable.fallbacks);
        names.find_map(|name| {
            let value = self.environment.get(*name)?;
            // An empty `DOCKER_URL` falls back to the engine's own variable, `DOCKER_HOST`.
            let is_set = !value.is_empty() || *name != "DOCKER_URL";
            is_set.then(|| (*name, value.clone()))
        })
    }

    pub(super) fn wrong(&mut self, name: String, value: &str, expected: impl Into<String>) {
        self.errors.push(ConfigError {
            name,
            value: without_credentials(value),
            expected: expected.into(),
        });
    }

    pub(super) fn text(&mut self, name: &'static str) -> String {
        self.take(name).0
    }

    /// Reads a text; `None` if it is empty.
    pub(super) fn optional_text(&mut self, name: &'static str) -> Option<String> {
        Some(self.text(name)).filter(|it| !it.is_empty())
    }

    /// Reads the path of a file with a secret. The content instead of the path is an error that does not repeat it.
    pub(super) fn secret_path(&mut self, name: &'static str) -> String {
        let (path, given_as) = self.take(name);
        if !path.contains("-----BEGIN ") {
            return path;
        }
        self.hide_setting();
        self.wrong(given_as, HIDDEN, "the path of the file, not its content");
        HIDDEN.to_owned()
    }

    /// Hides the value of the setting that was read last.
    pub(super) fn hide_setting(&mut self) {
        if let Some(setting) = self.settings.last_mut() {
            HIDDEN.clone_into(&mut setting.value);
        }
    }

    /// Reads a secret, or the path of a file with it. No part of the secret may appear in a published setting or in an
    /// error.
    pub(super) fn secret(&mut self, name: &'static str, file_name: &'static str) -> Secret {
        let (text, given_as) = self.take(name);
        if !text.is_empty() {
            self.hide_setting();
        }
        let file = self.secret_path(file_name);
        if text.is_empty() {
            return match file.as_str() {
                "" => Secret::None,
                file => Secret::File(file.into()),
            };
        }
        if !file.is_empty() {
            let expected = format!("nothing while {name} is set: keep one of the two");
            self.wrong(file_name.to_owned(), &file, expected);
        }
        Secret::Text { text, given_as }
    }

    pub(super) fn switch(&mut self, name: &'static str) -> bool {
        self.parsed(name, "true or false", parse_bool)
    }

    pub(super) fn parsed<T>(
        &mut self,
        name: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> T {
        let (value, given_as) = self.take(name);
        parse(&value).unwrap_or_else(|| {
            self.wrong(given_as, &value, expected);
            let default = find(name).map_or("", |variable| variable.default);
            parse(default).expect("invariant: defaults parse")
        })
    }

    /// Like [`Self::parsed`]; an empty value means `None`.
    pub(super) fn optional<T>(
        &mut self,
        name: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Option<T> {
        self.parsed(name, expected, |text| match text {
            "" => Some(None),
            text => parse(text).map(Some),
        })
    }

    /// Reads an address to listen on.
    pub(super) fn bind_ip(&mut self, name: &'static str) -> IpAddr {
        self.parsed(name, "an IP address of this host, or 0.0.0.0", |text| {
            text.parse().ok().filter(is_unicast)
        })
    }

    /// Reads the advertised address.
    pub(super) fn advertise_ip(&mut self) -> Option<IpAddr> {
        self.optional("SIDECAR_ADVERTISE_IP", ADVERTISED, |text| {
            let ip = text.parse().ok();
            ip.filter(|ip: &IpAddr| is_unicast(ip) && !ip.is_unspecified())
        })
    }

    pub(super) fn optional_ip(&mut self, name: &'static str) -> Option<IpAddr> {
        self.optional(name, "an IP address of this host", |text| {
            text.parse().ok().filter(is_unicast)
        })
    }

    pub(super) fn number<T: TryFrom<u64>>(
        &mut self,
        name: &'static str,
        range: RangeInclusive<u64>,
    ) -> T {
        let expected = format!("a whole number from {} to {}", range.start(), range.end());
        self.parsed(name, &expected, |text| {
            let number = parse_int(text).filter(|it| range.contains(it))?;
            T::try_from(number).ok()
        })
    }

    pub(super) fn duration(&mut self, name: &'static str, least: Duration) -> Duration {
        let expected = if least.is_zero() {
            "a duration such as 20s, 1m30s or 0"
        } else {
            "a duration of at least 1ms such as 200ms or 1s"
        };
        self.parsed(name, expected, |text| {
            parse_duration(text).filter(|it| *it >= least)
        })
    }

    /// Reads a duration; zero means no limit.
    pub(super) fn time_limit(&mut self, name: &'static str) -> Option<Duration> {
        Some(self.duration(name, Duration::ZERO)).filter(|it| !it.is_zero())
    }

    pub(super) fn list<T>(
        &mut self,
        name: &'static str,
        expected: &str,
        parse: impl Fn(&str) -> Option<T>,
    ) -> Vec<T> {
        let (value, given_as) = self.take(name);
        let mut items = Vec::new();
        for item in parse_list(&value) {
            match parse(&item) {
                Some(parsed) => items.push(parsed),
                None => {
                    // A comma in a password ends the item, so the `@` may be in another one.
                    let shown = match item.rsplit_once('@') {
                        Some((_, host)) => format!("…@{host}"),
                        None if value.contains('@') => HIDDEN.to_owned(),
                        None => item,
                    };
                    self.wrong(given_as.clone(), &shown, expected);
                }
            }
        }
        items
    }

    /// Reads the webhook URLs. Passwords in them are not printed.
    pub(super) fn listeners(&mut self) -> Vec<String> {
        let expected = "URLs such as http://HOST:PORT/PATH";
        let usable = |url: &str| check_url(url).is_ok().then(|| url.to_owned());
        let urls = self.list("LISTENERS_URLS", expected, usable);
        if let Some(setting) = self.settings.last_mut() {
            let shown: Vec<String> = urls.iter().map(|url| without_credentials(url)).collect();
            setting.value = shown.join(" ");
        }
        urls
    }

    pub(super) fn discovery(&mut self) -> Discovery {
        let expected = "docker, static or kubernetes_api";
        let mut chosen = self.list("SIDECAR_DISCOVERY", expected, |word| match word {
            "docker" => Some(SourceName::Docker),
            "kubernetes_api" => Some(SourceName::Kubernetes),
            "static" => Some(SourceName::Static),
            _ => None,
        });
        chosen.dedup();
        match self.settings.last() {
            Some(Setting {
                origin: Origin::Default,
                ..
            }) => Discovery::Automatic,
            _ => Discovery::Chosen(chosen),
        }
    }

    /// Reads the endpoint of the container engine, and the variables of Docker's command line.
    pub(super) fn docker(&mut self) -> Endpoint {
        let verify = !self.text("DOCKER_TLS_VERIFY").is_empty();
        let given = self.text("DOCKER_CERT_PATH");
        let home = self.environment.get("HOME").filter(|it| !it.is_empty());
        let certificates = match (given.as_str(), home) {
            ("", None) => None,
            ("", Some(home)) => Some(PathBuf::from(home).join(".docker")),
            (given, _) => Some(PathBuf::from(given)),
        };
        // An https address without these variables uses the system's certificate authorities.
        let encryption = if verify || !given.is_empty() {
            Encryption::Tls { certificates }
        } else {
            Encryption::None
        };
        self.parsed(
            "DOCKER_URL",
            "unix://PATH, tcp://HOST:PORT, http://HOST:PORT or https://HOST:PORT",
            |text| Endpoint::with_encryption(text, &encryption).ok(),
        )
    }

    pub(super) fn naming(&mut self) -> Naming {
        let by_pattern = self.parsed(
            "SERVICES_NAMER",
            "docker_label or regex",
            |word| match word {
                "docker_label" => Some(false),
                "regex" => Some(true),
                _ => None,
            },
        );
        let (label, given_as) = self.take("SERVICES_NAME_LABEL");
        if label.is_empty() {
            self.wrong(given_as, &label, "the name of a label");
        }
        let (pattern, given_as) = self.take("SERVICES_NAME_MATCH");
        if !by_pattern {
            return Naming::Label(label);
        }
        Naming::pattern(&pattern).unwrap_or_else(|reason| {
            let expected = format!(
                "a regular expression with a group, such as ^/(.+)(-[0-9a-z]{{7,14}})$: {reason}"
            );
            self.wrong(given_as, &pattern, expected);
            Naming::default()
        })
    }

    /// Reads an absolute path; `None` if it is empty.
    pub(super) fn absolute_path(&mut self, name: &'static str) -> Option<PathBuf> {
        let expected = "an absolute path, or an empty value";
        self.optional(name, expected, |text| {
            text.starts_with('/').then(|| text.into())
        })
    }

    pub(super) fn cluster_name(&mut self) -> String {
        let expected = format!("at most {CLUSTER_NAME_BYTES_MAX} bytes");
        self.parsed("SIDECAR_CLUSTER_NAME", &expected, |text| {
            (text.len() <= CLUSTER_NAME_BYTES_MAX).then(|| text.to_owned())
        })
    }

    /// Reads the name of a zone or region.
    pub(super) fn place(&mut self, variable: &'static str) -> String {
        let expected = format!(
            "at most {} letters, digits and characters of \"._-\"",
            Locality::NAME_BYTES_MAX
        );
        self.parsed(variable, &expected, |text| {
            Locality::is_name(text).then(|| text.to_owned())
        })
    }

    pub(super) fn node_name(&mut self, hostname: &str) -> String {
        let (value, given_as) = self.take("SIDECAR_NODE_NAME");
        let name = if value.is_empty() { hostname } else { &value };
        if name.is_empty() || name.len() > 255 || name.chars().any(char::is_control) {
            self.wrong(
                given_as,
                name,
                "a name of 1 to 255 bytes without control characters",
            );
        }
        if let Some(setting) = self.settings.last_mut() {
            setting.value = name.to_owned();
        }
        name.to_owned()
    }
}

/// Expected format of the advertised address.
pub(super) const ADVERTISED: &str = "an IP address at which other hosts reach this one; 127.0.0.1 only if \
                                     SIDECAR_GOSSIP_BIND_IP is a loopback address, too";

/// Whether an address is neither a multicast address nor the broadcast address.
pub(super) fn is_unicast(ip: &IpAddr) -> bool {
    !ip.is_multicast() && *ip != IpAddr::from(Ipv4Addr::BROADCAST)
}

pub(super) fn parse_seed(text: &str, default_port: u16) -> Option<Seed> {
    if let Ok(address) = text.parse::<SocketAddr>() {
        return Some(Seed {
            host: address.ip().to_string(),
            port: address.port(),
        });
    }
    let bare = text
        .strip_prefix('[')
        .and_then(|it| it.strip_suffix(']'))
        .unwrap_or(text);
    if let Ok(ip) = bare.parse::<IpAddr>() {
        return Some(Seed {
            host: ip.to_string(),
            port: default_port,
        });
    }
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) => (host, port.parse().ok().filter(|port| *port != 0)?),
        None => (text, default_port),
    };
    let is_name = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '.' | '_');
    (!host.is_empty() && host.len() <= 253 && host.chars().all(is_name)).then(|| Seed {
        host: host.to_owned(),
        port,
    })
}

pub(super) fn parse_versions(text: &str) -> Option<[u8; 3]> {
    let numbers: Vec<u8> = parse_list(text)
        .iter()
        .map(|item| item.parse().ok())
        .collect::<Option<_>>()?;
    let versions: [u8; 3] = numbers.try_into().ok()?;
    let [min, max, current] = versions;
    (min <= current && current <= max).then_some(versions)
}

/// Parses the original's log levels, and the aliases of its log library.
pub(crate) fn parse_level(text: &str) -> Option<tracing::Level> {
    match text.to_ascii_lowercase().as_str() {
        "trace" => Some(tracing::Level::TRACE),
        "debug" => Some(tracing::Level::DEBUG),
        "info" => Some(tracing::Level::INFO),
        "warn" | "warning" => Some(tracing::Level::WARN),
        "error" | "fatal" | "panic" => Some(tracing::Level::ERROR),
        _ => None,
    }
}
