//! Address, token and TLS trust for requests to an agent. Flags take precedence over variables, and
//! variables over the settings of the local agent.

use std::{
    collections::BTreeMap,
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
};

use clap::Args;
use hyper::header::HeaderValue;
use net::{
    connector::{Address, split_authority},
    http_client::{validate_url, without_credentials},
};
use problem::Error;
use sys::{
    files::{secret_file, user_file},
    text::invisible,
};

/// Default port of the API.
const DEFAULT_API_PORT: u16 = 7777;
/// Environment variable with the path of a token file.
const TOKEN_FILE_VARIABLE: &str = "SIDECAR_API_TOKEN_FILE";
/// Maximum length of a token, in bytes.
const TOKEN_BYTES_MAX: usize = 4096;

/// Which agent to ask.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ConnectionFlags {
    /// Address of the agent; default: SIDECAR_ADDR, or else the agent of this host.
    #[arg(long, value_name = "HOST[:PORT]")]
    pub(crate) addr: Option<String>,
    /// File with the token for agents on other hosts; default: SIDECAR_API_TOKEN or
    /// SIDECAR_API_TOKEN_FILE.
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
    /// Use TLS; the same as an address that begins with https://.
    #[arg(long)]
    tls: bool,
    /// Trust the certificate authorities in this PEM file instead of the system's.
    #[arg(long, value_name = "FILE")]
    ca: Option<PathBuf>,
}

/// API endpoint of an agent, with the credentials for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentEndpoint {
    /// The URL scheme: `http` or `https`.
    pub(crate) scheme: &'static str,
    /// Host and port of the agent's API.
    pub(crate) address: Address,
    /// Name of the flag or variable that chose the endpoint; `None` for the agent of this host.
    pub(crate) chosen_by: Option<&'static str>,
    /// API addresses of this host's other agents; empty if the user gave an address.
    pub(crate) others: Vec<SocketAddr>,
    /// Bearer token, sent with every request. It is marked as sensitive, which hides it from
    /// `Debug`.
    pub(crate) token: Option<HeaderValue>,
    /// Accepted server certificates.
    pub(crate) trust: TrustedCertificates,
}

/// Accepted server certificates for TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum TrustedCertificates {
    /// The system's certificate authorities.
    System,
    /// The certificate authorities in this file.
    Authorities(PathBuf),
    /// Trust the certificate in this file, which is the one that this host's agent serves.
    Certificate(PathBuf),
}

impl fmt::Display for AgentEndpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.scheme {
            "http" => self.address.fmt(f),
            scheme => write!(f, "{scheme}://{}", self.address),
        }
    }
}

impl AgentEndpoint {
    /// Returns the endpoint of an agent on another host, without TLS and without a token.
    pub(crate) fn remote(address: Address) -> Self {
        Self {
            scheme: "http",
            address,
            chosen_by: Some("--addr"),
            others: Vec::new(),
            token: None,
            trust: TrustedCertificates::System,
        }
    }

    /// Returns the URL of a path.
    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme, self.address.authority())
    }

    /// Returns whether the agent runs on this machine: it has a loopback address, or no address was
    /// given.
    pub(crate) fn is_this_host(&self) -> bool {
        let is_loopback = |ip: IpAddr| ip.is_loopback();
        self.chosen_by.is_none()
            || self.address.host == "localhost"
            || self.address.host.parse().is_ok_and(is_loopback)
    }

    /// Returns the endpoint on another host with the same port, scheme and credentials.
    pub(crate) fn with_host(&self, host: &str) -> Self {
        let mut endpoint = self.clone();
        host.clone_into(&mut endpoint.address.host);
        endpoint
    }
}

impl ConnectionFlags {
    /// Returns the endpoint that the flags and variables select. `agents` are the API addresses of
    /// this host's agents.
    pub(crate) fn select_endpoint(
        &self,
        environment: &BTreeMap<String, String>,
        agents: &[SocketAddr],
    ) -> Result<AgentEndpoint, Error> {
        let variable = |name: &str| environment.get(name).filter(|value| !value.is_empty());
        let flag = self.addr.as_ref().map(|text| ("--addr", text));
        let given = flag.or_else(|| Some(("SIDECAR_ADDR", variable("SIDECAR_ADDR")?)));
        let own_certificate = variable("SIDECAR_API_TLS_CERT").filter(|_| given.is_none());
        let (is_tls, address, others) = match given {
            Some((name, text)) => {
                let (is_tls, address) = parse_address(name, text)?;
                (is_tls, address, Vec::new())
            }
            None => {
                let (own, others) = local_agent_address(variable("SIDECAR_HTTP_BIND"), agents)?;
                let address = Address {
                    host: own.ip().to_string(),
                    port: own.port(),
                };
                (own_certificate.is_some(), address, others)
            }
        };
        let is_tls = is_tls || self.tls;
        if self.ca.is_some() && !is_tls {
            return Err(Error::usage(
                "--ca requires TLS: add --tls, or https:// to the address",
            ));
        }
        let token = match (&self.token_file, given, variable("SIDECAR_API_TOKEN")) {
            (Some(path), ..) => Some(read_token("--token-file", path)),
            // Send no token to this host's agent. It requires none from local clients, and the
            // current user may be unable to read its token file.
            (None, None, _) => None,
            (None, _, Some(token)) => Some(token_to_header_value("SIDECAR_API_TOKEN", token)),
            (None, _, None) => variable(TOKEN_FILE_VARIABLE)
                .map(|path| read_token(TOKEN_FILE_VARIABLE, path.as_ref())),
        };
        Ok(AgentEndpoint {
            scheme: if is_tls { "https" } else { "http" },
            address,
            chosen_by: given.map(|(name, _)| name),
            others,
            token: token.transpose()?,
            trust: match (&self.ca, own_certificate) {
                (Some(path), _) => TrustedCertificates::Authorities(path.clone()),
                (None, Some(path)) => TrustedCertificates::Certificate(path.into()),
                (None, None) => TrustedCertificates::System,
            },
        })
    }
}

/// Reads the first token from a token file. The file may also hold further tokens and comments.
fn read_token(name: &str, path: &Path) -> Result<HeaderValue, Error> {
    let name = format!("{name}: {}", path.display());
    let text = user_file::read(path, secret_file::SECRET_FILE_BYTES_MAX);
    let text = text.map_err(|error| Error::usage(format!("{name}: {error}")))?;
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'));
    token_to_header_value(&name, first.unwrap_or_default())
}

/// Trims and validates an API token, and converts it to a header value. Error messages never
/// contain any part of the token.
fn token_to_header_value(name: &str, text: &str) -> Result<HeaderValue, Error> {
    let token = invisible::trim(text);
    let expected = match HeaderValue::from_str(&format!("Bearer {token}")) {
        _ if token.is_empty() => "it is empty",
        _ if token.len() > TOKEN_BYTES_MAX => "it is longer than 4096 bytes",
        Ok(mut header) if token.chars().all(|char| char.is_ascii_graphic()) => {
            header.set_sensitive(true);
            return Ok(header);
        }
        _ => "it contains spaces or characters other than printable ASCII",
    };
    Err(Error::usage(format!(
        "{name} is not a valid token: {expected}"
    )))
}

/// Parses an address such as `web-01`, `10.0.0.1:7777` or `https://web-01`, and returns whether it
/// asks for TLS.
fn parse_address(name: &str, text: &str) -> Result<(bool, Address), Error> {
    let fail = |reason: &str| {
        let expected = "expected HOST, HOST:PORT, http://HOST:PORT or https://HOST:PORT";
        let text = without_credentials(text);
        Error::usage(format!(
            "{name}={text:?} is not an agent address: {reason}; {expected}"
        ))
    };
    let trimmed = invisible::trim(text);
    let (is_tls, rest) = match trimmed.split_once("://") {
        Some(("http", rest)) => (false, rest),
        Some(("https", rest)) => (true, rest),
        Some(_) => return Err(fail("its scheme is not http or https")),
        None => (false, trimmed),
    };
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    if rest.contains(['/', '?', '#', '@']) {
        return Err(fail("only a host and a port can be given"));
    }
    let (host, port) = split_authority(rest).map_err(|reason| fail(&reason))?;
    let port = port.unwrap_or(DEFAULT_API_PORT);
    let address = Address { host, port };
    validate_url(&format!("http://{}", address.authority()))
        .map_err(|_| fail("its host is not a name or an address"))?;
    Ok((is_tls, address))
}

/// Chooses which of this host's agents to use. Returns its API address, and the addresses of the
/// other agents.
///
/// `SIDECAR_HTTP_BIND` decides if it is set. Otherwise, if exactly one agent is running, that agent
/// is used. In all other cases, the default port is used.
fn local_agent_address(
    http_bind: Option<&String>,
    agents: &[SocketAddr],
) -> Result<(SocketAddr, Vec<SocketAddr>), Error> {
    let mut agents: Vec<SocketAddr> = agents.iter().copied().map(local_connect_address).collect();
    let default = SocketAddr::new(Ipv4Addr::LOCALHOST.into(), DEFAULT_API_PORT);
    let own = match (http_bind, agents.as_slice()) {
        (Some(text), _) => local_connect_address(text.parse().map_err(|_| {
            let why = "expected IP:PORT; or set the address of the agent with --addr";
            Error::usage(format!("SIDECAR_HTTP_BIND={text:?} is not usable: {why}"))
        })?),
        (None, [only]) => *only,
        (None, _) => default,
    };
    agents.retain(|agent| *agent != own);
    Ok((own, agents))
}

/// Returns the address at which a local client reaches a socket that is bound to `bound`. A
/// wildcard address becomes loopback.
pub(crate) fn local_connect_address(bound: SocketAddr) -> SocketAddr {
    let ip: IpAddr = match bound.ip() {
        IpAddr::V4(ip) if ip.is_unspecified() => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(ip) if ip.is_unspecified() => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    };
    SocketAddr::new(ip, bound.port())
}

#[cfg(test)]
mod tests {
    use config::testing::environment_map;

    use super::*;

    fn place(addr: Option<&str>, variables: &[(&str, &str)]) -> Result<AgentEndpoint, Error> {
        let connection = ConnectionFlags {
            addr: addr.map(str::to_owned),
            ..ConnectionFlags::default()
        };
        connection.select_endpoint(&environment_map(variables), &[])
    }

    fn url(addr: Option<&str>, variables: &[(&str, &str)]) -> String {
        place(addr, variables).unwrap().url("")
    }

    #[test]
    fn local_agent_is_reached_at_its_bind_address() {
        for (bind, expected) in [
            ("", "http://127.0.0.1:7777"),
            ("0.0.0.0:8080", "http://127.0.0.1:8080"),
            ("[::]:8080", "http://[::1]:8080"),
            ("10.0.0.1:1", "http://10.0.0.1:1"),
        ] {
            assert_eq!(url(None, &[("SIDECAR_HTTP_BIND", bind)]), expected);
        }
        let error = place(None, &[("SIDECAR_HTTP_BIND", "here")]).unwrap_err();
        assert!(error.to_string().contains("SIDECAR_HTTP_BIND=\"here\""));
    }

    #[test]
    fn only_local_agent_is_found_at_any_port() {
        let select = |bind: &str, agents: &[&str]| {
            let variables = environment_map(&[("SIDECAR_HTTP_BIND", bind)]);
            let agents = Vec::from_iter(agents.iter().map(|agent| agent.parse().unwrap()));
            let endpoint = ConnectionFlags::default()
                .select_endpoint(&variables, &agents)
                .unwrap();
            format!("{endpoint} {:?}", endpoint.others)
        };
        assert_eq!(select("", &["0.0.0.0:7070"]), "127.0.0.1:7070 []");
        let two = ["0.0.0.0:7070", "10.0.0.1:7071"];
        let both = "[127.0.0.1:7070, 10.0.0.1:7071]";
        assert_eq!(select("", &two), format!("127.0.0.1:7777 {both}"));
        let with_default = ["0.0.0.0:7070", "0.0.0.0:7777"];
        assert_eq!(select("", &with_default), "127.0.0.1:7777 [127.0.0.1:7070]");
        // An explicit setting takes precedence.
        assert_eq!(select("0.0.0.0:1", &two), format!("127.0.0.1:1 {both}"));
    }

    #[test]
    fn flags_take_precedence_and_the_port_is_optional() {
        let variables = [("SIDECAR_ADDR", "b"), ("SIDECAR_HTTP_BIND", "0.0.0.0:1")];
        assert_eq!(url(None, &variables), "http://b:7777");
        for (addr, expected) in [
            ("a", "http://a:7777"),
            ("10.0.0.1:80", "http://10.0.0.1:80"),
            ("[fd00::1]:80", "http://[fd00::1]:80"),
            ("fd00::1", "http://[fd00::1]:7777"),
            ("http://a/", "http://a:7777"),
            ("https://a:8443", "https://a:8443"),
        ] {
            assert_eq!(url(Some(addr), &variables), expected);
        }
        for addr in ["", "ftp://a", "a:b", "a/b", "user@a", "a b", "http://a?x"] {
            let error = place(Some(addr), &[]).unwrap_err().to_string();
            assert!(error.contains(&format!("--addr={addr:?}")), "{error}");
        }
    }

    #[test]
    fn local_agents_certificate_is_pinned() {
        let variables = [("SIDECAR_API_TLS_CERT", "/a.pem")];
        let local = place(None, &variables).unwrap();
        assert_eq!(local.url(""), "https://127.0.0.1:7777");
        assert_eq!(
            local.trust,
            TrustedCertificates::Certificate("/a.pem".into())
        );
        let remote = place(Some("https://web-02"), &variables).unwrap();
        assert_eq!(remote.trust, TrustedCertificates::System);
    }

    #[test]
    fn token_sources_have_precedence_and_stay_hidden() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, "# one, and the one before\n of-the-file \nolder\n").unwrap();
        let by_file = ("SIDECAR_API_TOKEN_FILE", file.path().to_str().unwrap());
        let both = [("SIDECAR_API_TOKEN", "of-the-variable"), by_file];
        let remote = |variables: &[(&str, &str)]| place(Some("web-02"), variables);
        let by_flag = ConnectionFlags {
            token_file: Some(file.path().into()),
            ..ConnectionFlags::default()
        };
        let by_flag = by_flag.select_endpoint(&environment_map(&both), &[]);
        for (endpoint, expected) in [
            // The local agent needs no token.
            (place(None, &both), None),
            (remote(&both), Some("Bearer of-the-variable")),
            (remote(&[by_file]), Some("Bearer of-the-file")),
            (by_flag, Some("Bearer of-the-file")),
            (remote(&[]), None),
        ] {
            let endpoint = endpoint.unwrap();
            assert!(
                !format!("{endpoint:?}{endpoint}").contains("of-the"),
                "{endpoint:?}"
            );
            assert_eq!(endpoint.token, expected.map(HeaderValue::from_static));
        }
        let error = remote(&[("SIDECAR_API_TOKEN", "s3cret\nline")]).unwrap_err();
        assert!(!error.to_string().contains("s3cret"), "{error}");
    }
}
