//! Settings of the data planes: which one to use, HAProxy, and xDS for Envoy.

use std::{net::IpAddr, path::PathBuf};

use drivers::{
    haproxy::{HaproxyConfig, HaproxyMode},
    kinds::DataPlaneKind,
};

use super::{SettingsReader, parse::boolean, variables::*};

/// Variables that only the HAProxy data plane uses. Setting any of them selects that data plane by
/// default.
const VARIABLES_IMPLYING_HAPROXY: &[&str] = &[
    HAPROXY_TEMPLATE_FILE.name(),
    HAPROXY_CONFIG_FILE.name(),
    HAPROXY_PID_FILE.name(),
    HAPROXY_RELOAD_COMMAND.name(),
    HAPROXY_VERIFY_COMMAND.name(),
];
/// Variables inherited from Go Sidecar whose presence indicates that Envoy runs on this host.
const VARIABLES_IMPLYING_ENVOY: &[&str] = &[
    ENVOY_USE_GRPC_API.name(),
    ENVOY_GRPC_PORT.name(),
    ENVOY_BIND_IP.name(),
    ENVOY_USE_HOSTNAMES.name(),
];

/// Settings of the xDS server for Envoy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EnvoyConfig {
    /// Whether the xDS server runs (`ENVOY_USE_GRPC_API`).
    pub use_grpc_api: bool,
    /// Port of the xDS server (`ENVOY_GRPC_PORT`).
    pub grpc_port: u16,
    /// Address of Envoy's listeners (`ENVOY_BIND_IP`). If `None`, Envoy uses the same address as
    /// the other data planes (`SIDECAR_BIND_IP`).
    pub bind_ip: Option<IpAddr>,
    /// Whether to resolve the endpoints' hostnames instead of using their announced addresses
    /// (`ENVOY_USE_HOSTNAMES`).
    pub use_hostnames: bool,
    /// JSON file with the services' limits and timeouts (`SIDECAR_ENVOY_SETTINGS_FILE`).
    pub settings_file: Option<PathBuf>,
    /// Envoy's admin interface as `host:port` (`SIDECAR_ENVOY_ADMIN`); `None` when empty.
    pub admin: Option<String>,
}

impl SettingsReader<'_> {
    /// Returns the data plane to use. The first rule that applies decides:
    /// 1. If `SIDECAR_PROXY` is set, it names the data plane.
    /// 2. Go Sidecar's `HAPROXY_DISABLE` means that another proxy serves the ports. The data plane
    ///    is then Envoy if Envoy variables are set and xDS is enabled, and otherwise none.
    /// 3. Any HAProxy setting selects HAProxy.
    /// 4. Otherwise the default of `SIDECAR_PROXY` applies.
    pub(super) fn read_data_plane(&mut self) -> DataPlaneKind {
        let (kind, is_disabled) = (
            self.read_setting(&PROXY),
            self.read_setting(&HAPROXY_DISABLE),
        );
        let text = |name: &str| self.environment.get(name).map_or("", String::as_str);
        let first_set =
            |names: &[&'static str]| names.iter().copied().find(|name| !text(name).is_empty());
        let serves_xds = boolean(text(ENVOY_USE_GRPC_API.name())).unwrap_or(true);
        let envoy = first_set(VARIABLES_IMPLYING_ENVOY).filter(|_| serves_xds);
        let (name, source) = match (envoy, first_set(VARIABLES_IMPLYING_HAPROXY)) {
            (Some(source), _) if is_disabled => ("envoy", source),
            (None, _) if is_disabled => ("none", HAPROXY_DISABLE.name()),
            (_, Some(source)) => ("haproxy", source),
            (_, None) => return kind,
        };
        self.set_implied_default(&PROXY, name, source)
            .unwrap_or(kind)
    }

    pub fn read_haproxy_config(&mut self) -> HaproxyConfig {
        let mode = self.read_setting(&HAPROXY_MODE);
        let template_file = self.read_setting(&HAPROXY_TEMPLATE_FILE);
        let reload_command = self.read_setting(&HAPROXY_RELOAD_COMMAND);
        let verify_command = self.read_setting(&HAPROXY_VERIFY_COMMAND);
        let automatic = match (&template_file, &reload_command, &verify_command) {
            (None, None, None) => HaproxyMode::Runtime,
            _ => HaproxyMode::Classic,
        };
        HaproxyConfig {
            mode: mode.unwrap_or(automatic),
            template_file,
            config_file: self.read_setting(&HAPROXY_CONFIG_FILE),
            pid_file: self.read_setting(&HAPROXY_PID_FILE),
            reload_command,
            verify_command,
            user: self.read_setting(&HAPROXY_USER),
            group: self.read_setting(&HAPROXY_GROUP),
            use_hostnames: self.read_setting(&HAPROXY_USE_HOSTNAMES),
            binary: self.read_setting(&HAPROXY_BINARY),
            hold_down: self.read_setting(&HAPROXY_HOLD_DOWN),
            dir: self.read_setting(&HAPROXY_DIR),
            ports: self.read_setting(&HAPROXY_PORTS),
            pools: self.read_setting(&HAPROXY_POOLS),
            restricts_statistics: false,
        }
    }

    pub(super) fn read_envoy_config(&mut self) -> EnvoyConfig {
        EnvoyConfig {
            use_grpc_api: self.read_setting(&ENVOY_USE_GRPC_API),
            grpc_port: self.read_setting(&ENVOY_GRPC_PORT),
            bind_ip: self.read_setting(&ENVOY_BIND_IP),
            use_hostnames: self.read_setting(&ENVOY_USE_HOSTNAMES),
            settings_file: self.read_setting(&ENVOY_SETTINGS_FILE),
            admin: self.read_setting(&ENVOY_ADMIN),
        }
    }
}
