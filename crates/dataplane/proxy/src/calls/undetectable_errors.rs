//! Kinds of errors that a data plane cannot detect. The bits are sent between agents, and must keep
//! their meanings in all versions.

use serde::{Deserialize, Serialize};

/// Bit set of the kinds of errors that a data plane cannot detect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndetectableErrorKinds(u32);

/// Description of each bit, from bit 1 on. Each completes the sentence "Errors of this service do
/// not include …".
const ERROR_KIND_DESCRIPTIONS: [&str; 9] = [
    "any failure of the connections that the kernel makes directly",
    "connections refused at its closed port, which the agent cannot observe",
    "failed requests inside connections and UDP sessions, which the built-in proxy does not read",
    "failed or unanswered requests inside connections, which HAProxy does not read",
    "gRPC statuses, which HAProxy does not count",
    "clients that give up before the timeout, which HAProxy counts only from version 3.3",
    "failures of established connections, which Envoy does not count",
    "gRPC clients that give up, which Envoy does not count",
    "clients that give up and gRPC statuses, since Envoy does not answer at /clusters",
];

impl UndetectableErrorKinds {
    /// The empty set: all errors are detected.
    pub const NONE: Self = Self(0);

    /// The kernel data plane detects no errors at all.
    pub const ANY_ERROR_IN_KERNEL_PLANE: Self = Self(1 << 1);
    pub const REFUSED_CONNECTIONS: Self = Self(1 << 2);
    pub const BUILTIN_IN_CONNECTION_ERRORS: Self = Self(1 << 3);
    pub const HAPROXY_IN_CONNECTION_ERRORS: Self = Self(1 << 4);
    pub const HAPROXY_GRPC_STATUSES: Self = Self(1 << 5);
    pub const HAPROXY_CLIENT_ABORTS: Self = Self(1 << 6);
    pub const ENVOY_ESTABLISHED_ERRORS: Self = Self(1 << 7);
    pub const ENVOY_GRPC_ABORTS: Self = Self(1 << 8);
    pub const ENVOY_WITHOUT_CLUSTER_STATS: Self = Self(1 << 9);

    /// Adds the kinds of another set.
    pub fn add(&mut self, other: Self) {
        self.0 |= other.0;
    }

    /// Returns a description of each kind of error in the set.
    pub fn descriptions(self) -> Vec<String> {
        let known = (1..).zip(ERROR_KIND_DESCRIPTIONS);
        let known = known.filter(|(bit, _)| self.0 & (1_u32 << bit) != 0);
        let mut phrases = Vec::from_iter(known.map(|(_, phrase)| phrase.to_owned()));
        if self.0 >> (ERROR_KIND_DESCRIPTIONS.len() + 1) != 0 {
            phrases.push("further kinds, which only a newer agent can name".to_owned());
        }
        phrases
    }
}
