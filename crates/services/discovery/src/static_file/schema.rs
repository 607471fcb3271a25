//! The JSON of the static file: an array of targets, with the field names Go Sidecar gave them.
//!
//! This module only defines the JSON structure; the parent module handles defaults, IDs and
//! validation. `Deserialize` is implemented manually for three reasons: Go matches keys without
//! regard to case, `null` leaves a field unset, and an error should name the field and the target.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
};

use super::misspelt_keys::WrittenKeys;
use crate::{Diagnostic, balancing};
use catalog::{InstanceRecord, LocalityPolicy, Port, Protocol, ProxyMode, Status, Timestamp};
use serde::de::{
    Deserialize, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

use sys::text::invisible::{self, is_invisible};
use sys::text::values::parse_duration;

/// Maximum number of targets in a file.
pub const STATIC_FILE_ENTRIES_MAX: usize = 10_000;
/// Maximum length of a check's argument, a URL or a command line, in bytes.
pub const CHECK_ARGS_BYTES_MAX: usize = 16 << 10;

/// One entry of the static file: a service, its health check, and its event listener port.
#[derive(Default)]
pub(super) struct StaticFileEntry {
    pub(super) service: RawService,
    pub(super) check: RawCheck,
    /// The port on this host at which the service receives cluster events; 0 if it has none.
    pub(super) listen_port: PortNumber,
    keys: WrittenKeys,
}

#[derive(Debug, Default)]
pub(super) struct RawService {
    pub(super) name: String,
    pub(super) image: String,
    pub(super) hostname: String,
    pub(super) proxy_mode: String,
    pub(super) weight: Weight,
    pub(super) locality: LocalitySetting,
    sticky: BalancingValue,
    backup: BalancingValue,
    plain_backup: LenientBalancingValue,
    on_unhealthy: BalancingValue,
    pub(super) ports: Option<ListWithIndexedErrors<RawPort>>,
    keys: WrittenKeys,
}

#[derive(Debug, Default)]
pub(super) struct RawPort {
    pub(super) kind: PortType,
    pub(super) port: PortNumber,
    pub(super) service_port: PortNumber,
    pub(super) ip: String,
    keys: WrittenKeys,
}

#[derive(Default)]
pub(super) struct RawCheck {
    pub(super) kind: String,
    pub(super) args: String,
    pub(super) headers: Headers,
    pub(super) interval: DurationText,
    pub(super) timeout: DurationText,
    pub(super) rise: RiseFallCount,
    pub(super) fall: RiseFallCount,
    keys: WrittenKeys,
}

/// Implements `Deserialize` for a JSON object with Go's rules: unknown keys are ignored, the last
/// of repeated keys wins, and `null` changes nothing. The value is validated when the object ends,
/// so that an error gets that line number.
macro_rules! object {
    ($type:ident, $expected:literal, { $($key:literal => $field:ident),+ $(,)? }) => {
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Fields;

                impl<'de> Visitor<'de> for Fields {
                    type Value = $type;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($expected)
                    }

                    fn visit_unit<E: Error>(self) -> Result<$type, E> {
                        Ok($type::default())
                    }

                    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<$type, A::Error> {
                        let mut object = $type::default();
                        while let Some(key) = map.next_key::<String>()? {
                            let key = invisible::trim(&key);
                            $(if key.eq_ignore_ascii_case($key) {
                                object.keys.add_known($key);
                                let value = map.next_value();
                                if let Some(value) = value.map_err(|error| prefix_error_path(concat!(".", $key), error))? {
                                    object.$field = value;
                                }
                                continue;
                            })+
                            object.keys.add_unknown(key, &[$($key),+]);
                            map.next_value::<IgnoredAny>()?;
                        }
                        object.validate().map_err(A::Error::custom)?;
                        Ok(object)
                    }
                }

                deserializer.deserialize_any(Fields)
            }
        }
    };
}

impl StaticFileEntry {
    /// Returns the misspelt keys at all levels, each with the key that was probably meant.
    pub(super) fn misspelt_keys(&self) -> BTreeSet<(&str, &'static str)> {
        let ports = self.service.ports.iter().flat_map(|ports| &ports.0);
        let objects = [&self.keys, &self.service.keys, &self.check.keys].into_iter();
        let objects = objects.chain(ports.map(|port| &port.keys));
        objects.flat_map(WrittenKeys::misspelt).collect()
    }

    fn validate(&self) -> Result<(), String> {
        self.keys.reject_misspelt("Service")?;
        if invisible::trim(&self.service.name).is_empty() {
            return Err(".Service.Name: it is empty, expected the name of the service".to_owned());
        }
        Ok(())
    }
}

impl RawService {
    /// The instance's record; `hostname` and `ip` are the defaults for missing values.
    pub(super) fn to_record(
        &self,
        hostname: &str,
        ip: IpAddr,
        created: Timestamp,
    ) -> InstanceRecord {
        let mut record = self.base_record(hostname, ip, created);
        // Ignore the diagnostics: `check` has already validated these settings.
        self.apply_balancing(&mut record);
        record
    }

    fn apply_balancing(&self, record: &mut InstanceRecord) -> Vec<Diagnostic> {
        balancing::apply_balancing(record, |name| match name {
            balancing::STICKY_LABEL => Some(&self.sticky.0),
            balancing::BACKUP_LABEL => Some(&self.backup.0),
            balancing::LEGACY_BACKUP_LABEL => Some(&self.plain_backup.0),
            _ => Some(&self.on_unhealthy.0),
        })
    }

    fn base_record(&self, hostname: &str, ip: IpAddr, created: Timestamp) -> InstanceRecord {
        let or = |text: &str, default: &str| {
            let text = text.trim_matches(is_invisible);
            if text.is_empty() {
                default.to_owned()
            } else {
                text.to_owned()
            }
        };
        let port = |raw: &RawPort| Port {
            kind: raw.kind.0.as_str().to_owned(),
            port: raw.port.0,
            service_port: raw.service_port.0,
            ip: or(&raw.ip, &ip.to_string()),
            reachability: catalog::PortReachability::Public,
            claim_state: catalog::ServicePortOwnership::Holding,
        };
        let proxy_mode = self.proxy_mode.trim_matches(is_invisible);
        InstanceRecord {
            id: String::new(),
            name: invisible::trim(&self.name).to_owned(),
            image: self.image.clone(),
            created,
            hostname: or(&self.hostname, hostname),
            ports: self
                .ports
                .as_ref()
                .map(|ports| ports.0.iter().map(port).collect()),
            updated: Timestamp::EPOCH,
            proxy_mode: match ProxyMode::parse(proxy_mode) {
                Some(mode) => mode.as_str().to_owned(),
                None => proxy_mode.to_owned(),
            },
            status: Status::Unknown,
            weight: self.weight.0,
            locality: self.locality.0,
            tags: catalog::Tags::default(),
        }
    }

    fn validate(&self) -> Result<(), String> {
        self.keys.reject_misspelt("Name")?;
        let mut record = self.base_record("any", IpAddr::from([0, 0, 0, 0]), Timestamp::EPOCH);
        record.id.push_str("any");
        if let Some(diagnostic) = self.apply_balancing(&mut record).pop() {
            return Err(diagnostic.text);
        }
        record.validate().map_err(|error| error.to_string())?;
        for (key, text) in [
            ("Name", &record.name),
            ("Hostname", &record.hostname),
            ("ProxyMode", &record.proxy_mode),
        ] {
            if let Some(found) = invisible::find(text) {
                return Err(format!(".{key}: {found}"));
            }
        }
        Ok(())
    }
}

impl RawPort {
    fn validate(&self) -> Result<(), String> {
        self.keys.reject_misspelt("Port")?;
        if self.port.0 == 0 {
            return Err(".Port: it is 0 or absent, expected the real port, 1 to 65535".to_owned());
        }
        Ok(())
    }
}

impl RawCheck {
    fn validate(&self) -> Result<(), String> {
        let fields = self.headers.0.iter();
        let fields = fields.map(|(name, value)| name.len() + value.len()).sum();
        for (key, length) in [("Args", self.args.len()), ("Headers", fields)] {
            if length > CHECK_ARGS_BYTES_MAX {
                return Err(format!(
                    ".{key}: it is {length} bytes long, more than {CHECK_ARGS_BYTES_MAX}"
                ));
            }
        }
        Ok(())
    }
}

object!(StaticFileEntry, "a target such as {\"Service\": {…}, \"Check\": {…}}", {
    "Service" => service,
    "Check" => check,
    "ListenPort" => listen_port,
});
object!(RawService, "a service such as {\"Name\": \"db\", \"Ports\": […]}", {
    "Name" => name,
    "Image" => image,
    "Hostname" => hostname,
    "ProxyMode" => proxy_mode,
    "Weight" => weight,
    "Locality" => locality,
    "Sticky" => sticky,
    "SidecarBackup" => backup,
    "Backup" => plain_backup,
    "OnUnhealthy" => on_unhealthy,
    "Ports" => ports,
});
object!(RawPort, "a port such as {\"Type\": \"tcp\", \"Port\": 5432, \"ServicePort\": 10432}", {
    "Type" => kind,
    "Port" => port,
    "ServicePort" => service_port,
    "IP" => ip,
});
object!(RawCheck, "a check such as {\"Type\": \"HttpGet\", \"Args\": \"http://…\"}", {
    "Type" => kind,
    "Args" => args,
    "Headers" => headers,
    "Interval" => interval,
    "Timeout" => timeout,
    "Rise" => rise,
    "Fall" => fall,
});

/// Implements `Deserialize` for a scalar. Each visitor method is given a closure that returns
/// `None` for an invalid value.
macro_rules! scalar {
    ($type:ident, $expected:literal, $($method:ident($kind:ident: $raw:ty) => $read:expr),+) => {
        impl<'de> Deserialize<'de> for $type {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                struct Scalar;

                impl Visitor<'_> for Scalar {
                    type Value = $type;

                    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                        f.write_str($expected)
                    }

                    $(fn $method<E: Error>(self, raw: $raw) -> Result<$type, E> {
                        let read: fn($raw) -> Option<$type> = $read;
                        read(raw).ok_or_else(|| E::invalid_value(Unexpected::$kind(raw), &self))
                    })+
                }

                deserializer.deserialize_any(Scalar)
            }
        }
    };
}

/// A duration in Go's format, kept as text; empty when not given. The health checks validate its
/// range.
#[derive(Debug, Default)]
pub(super) struct DurationText(pub(super) String);

scalar!(DurationText, "a duration such as \"3s\", \"1m30s\" or \"500ms\"", visit_str(Str: &str) => |text| {
    (text.is_empty() || parse_duration(text).is_some()).then(|| DurationText(text.to_owned()))
});

/// The HTTP headers of a health check: values by name.
#[derive(Default)]
pub(super) struct Headers(pub(super) BTreeMap<String, String>);

impl<'de> Deserialize<'de> for Headers {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Fields;

        impl<'de> Visitor<'de> for Fields {
            type Value = Headers;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("header fields such as {\"Host\": \"shop.example\"}")
            }

            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Headers, A::Error> {
                let mut fields = BTreeMap::new();
                while let Some(name) = map.next_key::<String>()? {
                    fields.insert(name, map.next_value()?);
                }
                Ok(Headers(fields))
            }
        }

        deserializer.deserialize_any(Fields)
    }
}

/// The value of a load-balancing setting, written as a string or a boolean; empty when not given.
#[derive(Debug, Default)]
struct BalancingValue(String);

scalar!(BalancingValue, "a text, true or false",
    visit_bool(Bool: bool) => |value| Some(BalancingValue(value.to_string())),
    visit_str(Str: &str) => |text| Some(BalancingValue(text.to_owned()))
);

/// Like [`BalancingValue`], but a value that is neither a string nor a boolean is
/// ignored instead of rejected. Used for a key that other tools also put in the file.
#[derive(Debug, Default)]
struct LenientBalancingValue(String);

impl<'de> Deserialize<'de> for LenientBalancingValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let value = serde_json::Value::deserialize(deserializer)?;
        let setting = BalancingValue::deserialize(value).unwrap_or_default();
        Ok(Self(setting.0))
    }
}

/// An instance's load-balancing weight; `None` when not given.
#[derive(Debug, Default)]
pub(super) struct Weight(pub(super) Option<u8>);

scalar!(Weight, "a weight from 1 to 255; to stop the traffic to an instance, use `sidecar drain`", visit_u64(Unsigned: u64) => |number| {
    let weight = u8::try_from(number).ok().filter(|weight| *weight > 0)?;
    Some(Weight(Some(weight)))
});

/// The `Locality` setting, which makes clients prefer nearby instances; `None` when not given.
#[derive(Debug, Default)]
pub(super) struct LocalitySetting(pub(super) Option<LocalityPolicy>);

impl<'de> Deserialize<'de> for LocalitySetting {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let text = String::deserialize(deserializer)?;
        let policy = LocalityPolicy::parse(&text);
        policy.map(Self).map_err(|policy| {
            D::Error::invalid_value(Unexpected::Str(policy), &"any, host or zone")
        })
    }
}

/// A rise or fall count, written as a number or a string and kept as a string; empty when not
/// given.
#[derive(Debug, Default)]
pub(super) struct RiseFallCount(pub(super) String);

scalar!(RiseFallCount, "a number of results in a row such as 3",
    visit_u64(Unsigned: u64) => |number| Some(RiseFallCount(number.to_string())),
    visit_str(Str: &str) => |text| {
        (text.is_empty() || text.parse::<u32>().is_ok()).then(|| RiseFallCount(text.to_owned()))
    }
);

/// Prepends a position, `.Key` or `[index]`, to an error's text, so that nested positions form a
/// path: `[0].Service.Ports[1].Port: …`. `serde_json` keeps line and column at the text's end.
fn prefix_error_path<E: Error>(place: impl fmt::Display, error: E) -> E {
    let text = error.to_string();
    let joint = if text.starts_with(['.', '[']) {
        ""
    } else {
        ": "
    };
    E::custom(format_args!("{place}{joint}{text}"))
}

/// An array whose errors include the zero-based index of the failing item.
#[derive(Debug)]
pub(super) struct ListWithIndexedErrors<T>(pub(super) Vec<T>);

impl<'de, T: Deserialize<'de>> Deserialize<'de> for ListWithIndexedErrors<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Items<T>(std::marker::PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for Items<T> {
            type Value = ListWithIndexedErrors<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("an array")
            }

            fn visit_seq<A: SeqAccess<'de>>(
                self,
                mut seq: A,
            ) -> Result<ListWithIndexedErrors<T>, A::Error> {
                let mut items = Vec::new();
                loop {
                    let index = items.len();
                    let item = seq.next_element();
                    match item
                        .map_err(|error| prefix_error_path(format_args!("[{index}]"), error))?
                    {
                        None => return Ok(ListWithIndexedErrors(items)),
                        Some(_) if index == STATIC_FILE_ENTRIES_MAX => {
                            let most = format_args!("more than {STATIC_FILE_ENTRIES_MAX} items");
                            return Err(A::Error::custom(most));
                        }
                        Some(item) => items.push(item),
                    }
                }
            }
        }

        deserializer.deserialize_any(Items(std::marker::PhantomData))
    }
}

/// A port from 0 to 65535.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct PortNumber(pub(super) u16);

scalar!(PortNumber, "a port from 0 to 65535", visit_u64(Unsigned: u64) => |number| {
    u16::try_from(number).ok().map(PortNumber)
});

/// A port's protocol: `tcp` (the default) or `udp`, in any letter case.
#[derive(Debug, Clone, Copy)]
pub(super) struct PortType(pub(super) Protocol);

impl Default for PortType {
    fn default() -> Self {
        Self(Protocol::Tcp)
    }
}

scalar!(PortType, "\"tcp\" or \"udp\"", visit_str(Str: &str) => |word| match word {
    "" => Some(PortType::default()),
    word => Protocol::parse(word).map(PortType),
});
