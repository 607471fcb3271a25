//! Address of a Docker daemon, parsed from `DOCKER_URL`.
//!
//! Supports the same URL schemes as the Docker CLI, except those that need another program, such as
//! `ssh://`. The `transport` module makes the connections.

use std::{fmt, path::PathBuf, str::FromStr};

use net::{connector::split_authority_with, http_client::without_credentials};

/// Default TCP ports of a Docker daemon, without and with TLS.
const TCP_PORT_DEFAULT: u16 = 2375;
const TLS_PORT_DEFAULT: u16 = 2376;

/// Address of a Docker daemon, or of another server with the same API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DaemonEndpoint {
    /// A socket in the file system.
    Unix(PathBuf),
    /// HTTP over TCP.
    Tcp {
        /// Host name or IP address; an IPv6 address without its brackets.
        host: String,
        /// Port, 2375 by default, and 2376 with TLS.
        port: u16,
        /// Encryption of the connection.
        encryption: Encryption,
    },
}

/// Encryption of a TCP connection to a Docker daemon.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Encryption {
    /// No encryption.
    #[default]
    None,
    /// The connection uses TLS. The Docker daemon's certificate is always verified.
    Tls {
        /// Directory with `ca.pem` and, if the daemon authenticates its clients, `cert.pem` and
        /// `key.pem`. If `None`, the system's root certificates are used.
        certificates: Option<PathBuf>,
    },
}

/// The error for a string that is not a valid endpoint.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error(
    "{value:?} is not a Docker endpoint: {reason}; expected unix:///var/run/docker.sock, \
     tcp://host:2375, http://host:2375 or https://host:2376"
)]
pub struct InvalidEndpoint {
    /// The rejected URL, without credentials.
    pub value: String,
    /// Why the URL is invalid.
    pub reason: &'static str,
}

impl DaemonEndpoint {
    /// Parses `unix:///path`, `tcp://host:port`, `http://host:port` or `https://host:port`.
    ///
    /// # Errors
    /// Fails for any other scheme, a relative socket path, a missing host, a path after the port,
    /// or a port outside 1 to 65535.
    pub fn parse(text: &str) -> Result<Self, InvalidEndpoint> {
        Self::parse_with_encryption(text, &Encryption::None)
    }

    /// Like [`Self::parse`], but applies `encryption` to `tcp://` and `https://` URLs. With
    /// [`Encryption::None`], `https://` still uses TLS, with the system's root certificates.
    ///
    /// # Errors
    /// Fails in the same cases as [`DaemonEndpoint::parse`].
    pub fn parse_with_encryption(
        text: &str,
        encryption: &Encryption,
    ) -> Result<Self, InvalidEndpoint> {
        let fail = |reason| InvalidEndpoint {
            value: without_credentials(text),
            reason,
        };
        let (scheme, rest) = text
            .split_once("://")
            .ok_or_else(|| fail("it has no scheme"))?;
        match scheme.to_ascii_lowercase().as_str() {
            "unix" if rest.len() > 1 && rest.starts_with('/') => Ok(Self::Unix(rest.into())),
            "unix" => Err(fail("the path of the socket is not absolute")),
            scheme @ ("tcp" | "http" | "https") => {
                let encryption = match (scheme, encryption) {
                    ("http", _) => Encryption::None,
                    ("https", Encryption::None) => Encryption::Tls { certificates: None },
                    (_, given) => given.clone(),
                };
                let default = match encryption {
                    Encryption::None => TCP_PORT_DEFAULT,
                    Encryption::Tls { .. } => TLS_PORT_DEFAULT,
                };
                let (host, port) = parse_host_and_port(rest, default).map_err(fail)?;
                Ok(Self::Tcp {
                    host,
                    port,
                    encryption,
                })
            }
            _ => Err(fail("its scheme is unknown")),
        }
    }

    /// Value of the `Host` header, which the Docker daemon ignores on a Unix socket but HTTP
    /// requires.
    pub(crate) fn authority(&self) -> String {
        match self {
            Self::Unix(_) => "docker".to_owned(),
            Self::Tcp { host, port, .. } => catalog::join_host_port(host, port),
        }
    }
}

fn parse_host_and_port(text: &str, default: u16) -> Result<(String, u16), &'static str> {
    let text = text.strip_suffix('/').unwrap_or(text);
    if text.contains(['/', '?', '#', '@']) {
        return Err("only host and port may follow the scheme");
    }
    // /etc/hosts may have any name.
    let is_in_name = |char: char| char != ':' && !char.is_whitespace();
    // The parser's reason may quote a password.
    let (host, port) = split_authority_with(text, is_in_name).unwrap_or_default();
    match port.unwrap_or(default) {
        port @ 1.. if !host.is_empty() => Ok((host, port)),
        _ => Err("it has no valid host, or its port is not a number from 1 to 65535"),
    }
}

impl FromStr for DaemonEndpoint {
    type Err = InvalidEndpoint;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        Self::parse(text)
    }
}

impl fmt::Display for DaemonEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unix(path) => write!(f, "unix://{}", path.display()),
            Self::Tcp {
                encryption: Encryption::None,
                ..
            } => write!(f, "tcp://{}", self.authority()),
            Self::Tcp { .. } => write!(f, "https://{}", self.authority()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_docker_host_forms() {
        for (url, printed) in [
            ("unix:///var/run/docker.sock", "unix:///var/run/docker.sock"),
            ("tcp://10.0.0.1:2376", "tcp://10.0.0.1:2376"),
            ("http://engine.local:80/", "tcp://engine.local:80"),
            ("tcp://engine", "tcp://engine:2375"),
            ("tcp://büro:1", "tcp://büro:1"),
            ("TCP://[fd00::1]:2375", "tcp://[fd00::1]:2375"),
            ("tcp://[::1]", "tcp://[::1]:2375"),
        ] {
            assert_eq!(DaemonEndpoint::parse(url).unwrap().to_string(), printed);
        }
        assert_eq!(
            DaemonEndpoint::parse("tcp://[::1]:1").unwrap(),
            DaemonEndpoint::Tcp {
                host: "::1".into(),
                port: 1,
                encryption: Encryption::None,
            }
        );
    }

    #[test]
    fn tls_applies_to_tcp_and_https_only() {
        let tls = Encryption::Tls {
            certificates: Some("/certificates".into()),
        };
        for (url, given, printed, certificates) in [
            ("https://a", &Encryption::None, "https://a:2376", None),
            ("https://a:1", &tls, "https://a:1", Some("/certificates")),
            ("tcp://a", &tls, "https://a:2376", Some("/certificates")),
        ] {
            let endpoint = DaemonEndpoint::parse_with_encryption(url, given).unwrap();
            assert_eq!(endpoint.to_string(), printed, "{url}");
            let wanted = Encryption::Tls {
                certificates: certificates.map(Into::into),
            };
            assert!(
                matches!(&endpoint, DaemonEndpoint::Tcp { encryption, .. } if *encryption == wanted),
                "{endpoint:?}"
            );
        }
        for (url, printed) in [("http://a", "tcp://a:2375"), ("unix:///a", "unix:///a")] {
            let endpoint = DaemonEndpoint::parse_with_encryption(url, &tls).unwrap();
            assert_eq!(endpoint.to_string(), printed);
        }
    }

    #[test]
    fn errors_name_the_fault_and_the_expected_form() {
        for (url, reason) in [
            ("", "no scheme"),
            ("/var/run/docker.sock", "no scheme"),
            ("unix://", "not absolute"),
            ("unix:///", "not absolute"),
            ("unix://run/docker.sock", "not absolute"),
            ("tcp://", "no valid host"),
            ("tcp://:2375", "no valid host"),
            ("tcp://a:0", "1 to 65535"),
            ("tcp://a:65536", "1 to 65535"),
            ("tcp://a:b", "1 to 65535"),
            ("tcp://[::1", "no valid host"),
            ("tcp://[a]:1", "no valid host"),
            ("tcp://[::1]x", "no valid host"),
            ("tcp://a:1/v1.40", "only host and port"),
            ("ssh://a", "unknown"),
        ] {
            let error = DaemonEndpoint::parse(url).unwrap_err().to_string();
            assert!(error.contains(reason), "{url}: {error}");
            assert!(error.contains(&format!("{url:?}")), "{error}");
            assert!(error.contains("unix:///var/run/docker.sock"), "{error}");
        }
    }
}
