//! Encodes routes and placements (which proxy serves a port, and how clients reach it) for the
//! messages to proxy processes. Those processes may run another version.
//!
//! A message describes a [`PortProxyPlacement`] with four fields. One of them, `is_withheld`,
//! assigns the port to the built-in proxy. That field is only set if the other three do not already
//! imply the assignment, since a proxy does not need to know why it serves a port.

use std::borrow::Cow;

use catalog::ProxyMode;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Endpoint, InterceptionMode, LoadBalancingSettings, PortProxyPlacement, Route};

/// How the built-in proxy listens on a port when it does not use BPF steering. Do not add variants:
/// released proxies would fail to decode them.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum WireListenMode {
    #[default]
    Direct,
    Redirected,
    Never,
    Ceded,
}

/// The serialised form of a [`PortProxyPlacement`]. It is used for ports without a route, and
/// always includes all fields.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct WirePortPlacement {
    listen: WireListenMode,
    is_private: bool,
    is_steered: bool,
    is_withheld: bool,
}

impl WirePortPlacement {
    fn new(placement: PortProxyPlacement, is_private: bool) -> Self {
        let listen = match placement {
            PortProxyPlacement::Unserved => WireListenMode::Never,
            PortProxyPlacement::External => WireListenMode::Ceded,
            _ if placement.mode_without_bpf() == Some(InterceptionMode::Redirected) => {
                WireListenMode::Redirected
            }
            _ => WireListenMode::Direct,
        };
        Self {
            listen,
            is_private,
            is_steered: placement.preferred_interception() == Some(InterceptionMode::Steered),
            is_withheld: placement.needs_builtin_proxy()
                && listen == WireListenMode::Direct
                && !is_private,
        }
    }

    fn to_port_placement(&self) -> PortProxyPlacement {
        let placement = match self.listen {
            WireListenMode::Never => PortProxyPlacement::Unserved,
            WireListenMode::Ceded => PortProxyPlacement::External,
            WireListenMode::Redirected => {
                PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected)
            }
            WireListenMode::Direct if self.is_private || self.is_withheld => {
                PortProxyPlacement::builtin_proxy(InterceptionMode::Direct)
            }
            WireListenMode::Direct => PortProxyPlacement::default(),
        };
        match self.is_steered {
            true => placement.with_bpf_steering(),
            false => placement,
        }
    }
}

impl Serialize for PortProxyPlacement {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        WirePortPlacement::new(*self, false).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for PortProxyPlacement {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(WirePortPlacement::deserialize(deserializer)?.to_port_placement())
    }
}

/// The serialised form of a [`Route`]. It declares the fields of [`WirePortPlacement`] again, so
/// that it can omit those with default values.
#[derive(Serialize, Deserialize)]
struct WireRoute<'a> {
    service: Cow<'a, str>,
    mode: ProxyMode,
    endpoints: Cow<'a, [Endpoint]>,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    reserve: Cow<'a, [Endpoint]>,
    #[serde(default, skip_serializing_if = "<[_]>::is_empty")]
    silent: Cow<'a, [Endpoint]>,
    #[serde(default, skip_serializing_if = "is_default")]
    listen: WireListenMode,
    #[serde(default, skip_serializing_if = "is_default")]
    is_private: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    is_steered: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    is_withheld: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    balancing: Option<Cow<'a, LoadBalancingSettings>>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    home: Option<Cow<'a, str>>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Serialize for Route {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let flags = WirePortPlacement::new(self.placement, self.is_private);
        let wire = WireRoute {
            service: Cow::Borrowed(&self.service),
            mode: self.mode,
            endpoints: Cow::Borrowed(&self.endpoints),
            reserve: Cow::Borrowed(&self.reserve),
            silent: Cow::Borrowed(&self.silent),
            listen: flags.listen,
            is_private: flags.is_private,
            is_steered: flags.is_steered,
            is_withheld: flags.is_withheld,
            balancing: self.balancing.as_deref().map(Cow::Borrowed),
            home: self.home.as_deref().map(Cow::Borrowed),
        };
        wire.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Route {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let wire = WireRoute::deserialize(deserializer)?;
        let flags = WirePortPlacement {
            listen: wire.listen,
            is_private: wire.is_private,
            is_steered: wire.is_steered,
            is_withheld: wire.is_withheld,
        };
        Ok(Self {
            service: wire.service.into_owned(),
            mode: wire.mode,
            endpoints: wire.endpoints.into_owned(),
            reserve: wire.reserve.into_owned(),
            silent: wire.silent.into_owned(),
            placement: flags.to_port_placement(),
            is_private: wire.is_private,
            balancing: wire.balancing.map(Cow::into_owned).map(Box::new),
            home: wire.home.map(Cow::into_owned),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(flags: &str) -> String {
        format!(r#"{{"service":"web","mode":"http","endpoints":[]{flags}}}"#)
    }

    #[test]
    fn each_placement_of_a_route_has_its_released_text() {
        let [direct, redirected] = [InterceptionMode::Direct, InterceptionMode::Redirected]
            .map(PortProxyPlacement::builtin_proxy);
        for (flags, placement) in [
            ("", PortProxyPlacement::default()),
            (
                r#","is_steered":true"#,
                PortProxyPlacement::default().with_bpf_steering(),
            ),
            (r#","is_private":true"#, direct),
            (r#","is_withheld":true"#, direct),
            (
                r#","is_private":true,"is_steered":true"#,
                direct.with_bpf_steering(),
            ),
            (r#","listen":"redirected""#, redirected),
            (r#","listen":"redirected","is_private":true"#, redirected),
            (
                r#","listen":"redirected","is_steered":true"#,
                redirected.with_bpf_steering(),
            ),
            (r#","listen":"never""#, PortProxyPlacement::Unserved),
            (r#","listen":"ceded""#, PortProxyPlacement::External),
        ] {
            let text = route(flags);
            let decoded: Route = serde_json::from_str(&text).unwrap();
            assert_eq!(decoded.placement, placement, "{text}");
            assert_eq!(serde_json::to_string(&decoded).unwrap(), text);
            let alone = serde_json::to_string(&placement).unwrap();
            assert_eq!(
                serde_json::from_str::<PortProxyPlacement>(&alone).unwrap(),
                placement
            );
        }
    }

    #[test]
    fn redundant_flags_of_a_released_agent_change_nothing() {
        for (flags, placement) in [
            (
                r#","listen":"redirected","is_withheld":true"#,
                PortProxyPlacement::builtin_proxy(InterceptionMode::Redirected),
            ),
            (
                r#","listen":"never","is_steered":true"#,
                PortProxyPlacement::Unserved,
            ),
            (
                r#","listen":"ceded","is_steered":true"#,
                PortProxyPlacement::External,
            ),
        ] {
            let decoded: Route = serde_json::from_str(&route(flags)).unwrap();
            assert_eq!(decoded.placement, placement, "{flags}");
        }
    }

    #[test]
    fn port_without_a_route_has_all_flags() {
        assert_eq!(
            serde_json::to_string(&PortProxyPlacement::default().with_bpf_steering()).unwrap(),
            r#"{"listen":"direct","is_private":false,"is_steered":true,"is_withheld":false}"#
        );
    }
}
