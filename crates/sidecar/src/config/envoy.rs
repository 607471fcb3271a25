//! Settings of xDS for Envoy.

use std::{net::IpAddr, path::PathBuf};

use gotemplate::values::parse_bool;

use super::Reader;
use net::connector::Address;

/// Variables of the original that imply an Envoy on this host.
const TELLING: [&str; 4] = [
    "ENVOY_USE_GRPC_API",
    "ENVOY_GRPC_PORT",
    "ENVOY_BIND_IP",
    "ENVOY_USE_HOSTNAMES",
];

/// Settings of the xDS server for Envoy. Fields carry the meaning of the variable they are named after; see
/// [`super::variables::VARIABLES`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvoyConfig {
    /// `ENVOY_USE_GRPC_API`.
    pub use_grpc_api: bool,
    /// `ENVOY_GRPC_PORT`.
    pub grpc_port: u16,
    /// `ENVOY_BIND_IP`; `None` for the bind address of all data planes.
    pub bind_ip: Option<IpAddr>,
    /// `ENVOY_USE_HOSTNAMES`.
    pub use_hostnames: bool,
    /// `SIDECAR_ENVOY_SETTINGS_FILE`.
    pub settings_file: Option<PathBuf>,
    /// `SIDECAR_ENVOY_ADMIN`, `host:port`; `None` when empty.
    pub admin: Option<String>,
}

impl EnvoyConfig {
    pub(super) fn read(reader: &mut Reader<'_>) -> Self {
        Self {
            use_grpc_api: reader.switch("ENVOY_USE_GRPC_API"),
            grpc_port: reader.number("ENVOY_GRPC_PORT", 1..=65535),
            bind_ip: reader.optional_ip("ENVOY_BIND_IP"),
            use_hostnames: reader.switch("ENVOY_USE_HOSTNAMES"),
            settings_file: reader
                .optional_text("SIDECAR_ENVOY_SETTINGS_FILE")
                .map(PathBuf::from),
            admin: reader.optional("SIDECAR_ENVOY_ADMIN", "HOST:PORT", |text| {
                Address::parse(text).ok().map(|it| it.authority())
            }),
        }
    }
}

impl Reader<'_> {
    /// Returns the variable of the original that implies an Envoy, if one is set.
    pub(super) fn told_of_envoy(&self) -> Option<&'static str> {
        let given = |name: &str| self.environment.get(name).filter(|it| !it.is_empty());
        if given("ENVOY_USE_GRPC_API").and_then(|it| parse_bool(it)) == Some(false) {
            return None;
        }
        TELLING.into_iter().find(|name| given(name).is_some())
    }
}

#[cfg(test)]
mod tests {
    use crate::config::tests::resolve;

    #[test]
    fn defaults_match_go_sidecar() {
        let envoy = resolve(&[]).unwrap().envoy;
        assert!(envoy.use_grpc_api && !envoy.use_hostnames);
        assert_eq!((envoy.grpc_port, envoy.bind_ip), (7776, None));
        assert_eq!(envoy.settings_file, None);
        assert_eq!(envoy.admin.as_deref(), Some("127.0.0.1:9901"));
    }

    #[test]
    fn go_sidecars_envoy_variables_select_envoy() {
        let disabled = ("HAPROXY_DISABLE", "true");
        let kind = |more: &[(&str, &str)]| {
            let all: Vec<_> = [disabled].iter().chain(more).copied().collect();
            resolve(&all).unwrap().proxy.name
        };
        assert_eq!(kind(&[]), "none");
        assert_eq!(kind(&[("ENVOY_BIND_IP", "10.0.0.1")]), "envoy");
        assert_eq!(kind(&[("ENVOY_USE_GRPC_API", "false")]), "none");
        assert_eq!(
            kind(&[("ENVOY_GRPC_PORT", "7000"), ("SIDECAR_PROXY", "none")]),
            "none"
        );
        let config = resolve(&[
            ("HAPROXY_BIND_IP", "10.0.0.1"),
            ("ENVOY_BIND_IP", "10.0.0.2"),
        ]);
        let config = config.unwrap();
        assert_eq!(config.bind_ip.to_string(), "10.0.0.1");
        assert_eq!(config.envoy.bind_ip, "10.0.0.2".parse().ok());
        for (name, value) in [
            ("ENVOY_GRPC_PORT", "0"),
            ("ENVOY_BIND_IP", "here"),
            ("SIDECAR_ENVOY_ADMIN", "9901"),
        ] {
            assert!(resolve(&[(name, value)]).is_err(), "{name}={value}");
        }
    }
}
