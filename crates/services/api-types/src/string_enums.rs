//! String enums of the API: states, outcomes, kinds and modes. The fields that hold them document
//! each value.
//!
//! An agent of another version may send unknown values. These are preserved, so that clients can
//! display and forward them.

use std::{borrow::Cow, fmt};

use catalog::{ProxyMode, Status};
use schemars::{JsonSchema, Schema, SchemaGenerator};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Defines enums that are strings in JSON.
macro_rules! words {
    ($($(#[$comment:meta])* $name:ident { $($variant:ident = $word:literal,)+ })+) => {$(
        $(#[$comment])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub enum $name {
            $($variant,)+
            /// A value that this version does not know; empty for a missing key.
            Other(String),
        }

        impl $name {
            /// The values that this version knows.
            pub const WORDS: &[&str] = &[$($word),+];

            pub fn as_str(&self) -> &str {
                match self {
                    $(Self::$variant => $word,)+
                    Self::Other(word) => word,
                }
            }
        }

        impl From<&str> for $name {
            fn from(word: &str) -> Self {
                match word {
                    $($word => Self::$variant,)+
                    _ => Self::Other(word.to_owned()),
                }
            }
        }

        impl Default for $name {
            fn default() -> Self {
                Self::Other(String::new())
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.pad(self.as_str())
            }
        }

        impl Serialize for $name {
            fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
                serializer.serialize_str(self.as_str())
            }
        }

        impl<'de> Deserialize<'de> for $name {
            fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
                Ok(String::deserialize(deserializer)?.as_str().into())
            }
        }

        /// The JSON schema allows any string, because some API fields copy an arbitrary value from
        /// a catalog record. Fields with a fixed set of values list them individually.
        impl JsonSchema for $name {
            fn inline_schema() -> bool {
                true
            }

            fn schema_name() -> Cow<'static, str> {
                String::schema_name()
            }

            fn json_schema(generator: &mut SchemaGenerator) -> Schema {
                String::json_schema(generator)
            }
        }
    )+};
}

words! {
    /// Whether a host trusts the machines that can reach it.
    NetworkAccess {
        Open = "open",
        Closed = "closed",
    }
    /// A service's progress in the last deploy on its host.
    DeployProgress {
        Excluded = "excluded",
        Unchanged = "unchanged",
        Pending = "pending",
        Passed = "passed",
    }
    /// How a service ran on a host before a deploy.
    PreDeployBehaviour {
        Absent = "absent",
        Steady = "steady",
        Recycling = "recycling",
        Failing = "failing",
    }
    /// How the containers of a service differ from the desired state.
    DifferenceKind {
        Outdated = "outdated",
        Stopped = "stopped",
        Restarting = "restarting",
        Unhealthy = "unhealthy",
    }
    /// Category of the reason why instances of a service get no traffic.
    CauseCode {
        DeadHost = "dead-host",
        EmptyHome = "empty-home",
        SecondCopy = "second-copy",
        Unhealthy = "unhealthy",
        Unchecked = "unchecked",
        Drained = "drained",
        Stopped = "stopped",
        NotRouted = "not-routed",
    }
    /// Status of an instance, as in [`Status`].
    InstanceStatus {
        Alive = "Alive",
        Tombstone = "Tombstone",
        Unhealthy = "Unhealthy",
        Unknown = "Unknown",
        Draining = "Draining",
    }

    /// The proxy mode of a service or a port.
    Mode {
        Http = "http",
        Tcp = "tcp",
        Ws = "ws",
        Udp = "udp",
    }

    /// Protocol of a port.
    Transport {
        Tcp = "tcp",
        Udp = "udp",
    }

    /// How a container's private (unpublished) port can be reached.
    PrivateAccess {
        Tunnel = "tunnel",
        Local = "local",
    }

    /// Reason why a port is not routed to an instance.
    UnroutedReason {
        NotAlive = "not-alive",
        Reserve = "reserve",
        Standby = "standby",
        Pending = "pending",
        PortOwned = "port-owned",
        UnknownMode = "unknown-mode",
        ModeDiffers = "mode-differs",
        NoAddress = "no-address",
        OnLoopback = "on-loopback",
        NoPort = "no-port",
        NoKey = "no-key",
        NoTunnel = "no-tunnel",
        SecondCopy = "second-copy",
    }

    /// State of a host in its cluster.
    HostState {
        Alive = "alive",
        Suspect = "suspect",
        Dead = "dead",
        Left = "left",
    }

    /// The gossip implementation that a host runs.
    HostKind {
        Sidecar = "sidecar",
        GoSidecar = "go-sidecar",
        Foreign = "foreign",
        Unknown = "unknown",
    }

    /// The data plane of a host: a value of `SIDECAR_PROXY`.
    DataPlaneName {
        Builtin = "builtin",
        Kernel = "kernel",
        Haproxy = "haproxy",
        Envoy = "envoy",
        None = "none",
    }

    /// Outcome of a request to acquire or release a host's deploy lock.
    DeployLockOutcome {
        Granted = "granted",
        Held = "held",
        Failed = "failed",
        Ended = "ended",
    }

    /// Outcome of waiting for instances to reach a state on all hosts.
    WaitOutcome {
        Confirmed = "confirmed",
        Unconfirmed = "unconfirmed",
        Unhealthy = "unhealthy",
        Excluded = "excluded",
        Missing = "missing",
    }

    /// State of an invitation that lets new hosts join the cluster.
    InvitationState {
        Open = "open",
        Used = "used",
        Expired = "expired",
        Cancelled = "cancelled",
    }

    /// Whether a guest may still access the cluster.
    GuestState {
        Valid = "valid",
        Expired = "expired",
        Expelled = "expelled",
    }
}

impl InstanceStatus {
    /// Returns the status as the CLI displays it. `is_host_dead` is needed because the API uses
    /// `Tombstone` both for stopped instances and for those on a dead host.
    pub fn display_name(&self, is_host_dead: bool) -> &str {
        match self {
            Self::Tombstone if is_host_dead => "Down",
            Self::Tombstone => "Gone",
            status => status.as_str(),
        }
    }
}

impl From<Status> for InstanceStatus {
    fn from(status: Status) -> Self {
        match status {
            Status::Alive => Self::Alive,
            Status::Tombstone => Self::Tombstone,
            Status::Unhealthy => Self::Unhealthy,
            Status::Unknown => Self::Unknown,
            Status::Draining => Self::Draining,
        }
    }
}

impl From<ProxyMode> for Mode {
    fn from(mode: ProxyMode) -> Self {
        mode.as_str().into()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;
    use crate::Instance;

    #[test]
    fn words_are_written_as_they_were_read() {
        for (word, kind) in [
            ("go-sidecar", HostKind::GoSidecar),
            ("Sidecar", HostKind::Other("Sidecar".to_owned())),
        ] {
            assert_eq!(from_value::<HostKind>(json!(word)).unwrap(), kind);
            assert_eq!(json!(kind), word);
        }
    }

    #[test]
    fn missing_key_is_an_empty_word() {
        let instance: Instance = from_value(json!({})).unwrap();
        assert_eq!([instance.status.as_str(), instance.mode.as_str()], ["", ""]);
    }

    #[test]
    fn words_are_padded() {
        assert_eq!(
            format!("{:<4}|{:>5}", Mode::Ws, Mode::from("quic")),
            "ws  | quic"
        );
    }

    #[test]
    fn schema_is_that_of_a_string() {
        let mut types = SchemaGenerator::default();
        assert_eq!(
            types.subschema_for::<Mode>(),
            types.subschema_for::<String>()
        );
        assert_eq!(
            types.subschema_for::<Option<Mode>>(),
            types.subschema_for::<Option<String>>()
        );
    }
}
