//! A member's settings, with their units, defaults and rationale. One flat struct configures both
//! the state machine and the driver. The state machine never reads `bind`.
//!
//! Defaults are the LAN profile of the Go library as Go Sidecar configures it.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::cluster_id::ClusterIdCodec;
use super::subnet::Subnet;
use crate::wire::{ClusterNameFilter, Envelope, Keyring, LABEL_BYTES_MAX};

/// Longest metadata of a member, in bytes. Go rejects longer metadata at the sender.
pub const META_BYTES_MAX: usize = 512;

/// Default of [`Config::members_max`].
pub const MEMBERS_MAX: usize = 16_384;

/// Longest name of a member, in bytes.
pub const NAME_BYTES_MAX: usize = 255;

/// Longest name of a cluster, in bytes. Every announcement carries it.
pub const CLUSTER_NAME_BYTES_MAX: usize = 255;

/// Size of a compound message that holds only the longest possible alive message, excluding the
/// cluster name: name and metadata at their limits, an IPv6 address, any incarnation and port.
const ALIVE_DATAGRAM_BYTES_MAX: usize = 4 + 91 + NAME_BYTES_MAX + META_BYTES_MAX;

/// Upper limit of `udp_buffer_size`: the maximum UDP payload, less room for headers.
const UDP_BUFFER_SIZE_MAX: usize = 65_000;

/// Longest user message sent by stream, in bytes.
pub const STREAM_USER_MESSAGE_BYTES_MAX: usize = 1 << 20;

/// The memberlist variant for which outgoing messages are written. Messages from both variants are
/// always accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MemberlistVariant {
    /// The fork inside Go Sidecar. It does not know the state *left*, which is therefore sent as
    /// *dead*.
    GoSidecar,
    /// HashiCorp memberlist 0.1.6 and later, which supports the state *left*.
    HashiCorp,
}

/// Settings of one member. Start from [`Config::lan`] and change individual fields.
#[derive(Debug, Clone)]
pub struct Config {
    /// Name of this member, unique in the cluster, 1 to 255 bytes without control characters. The
    /// name is the identity; address and port are attributes.
    pub name: String,
    /// Cluster name written into every announcement and compared byte for byte, at most 255 bytes.
    /// Default `default`.
    pub cluster_name: String,
    /// Accept announcements without a cluster name, for HashiCorp peers. A *different* name is
    /// still rejected. Default no.
    pub accept_missing_cluster_name: bool,
    /// The memberlist variant for which messages are written. Default
    /// [`MemberlistVariant::GoSidecar`].
    pub variant: MemberlistVariant,
    /// Bind address of the UDP socket and the TCP listener. Default `0.0.0.0:7946`; port 0 picks a
    /// free port.
    pub bind: SocketAddr,
    /// Address at which peers reach this member. Must be a unicast address.
    pub advertise: IpAddr,
    /// Port at which peers reach this member. Default: the bound port.
    pub advertise_port: Option<u16>,
    /// Opaque metadata, at most 512 bytes. Default none.
    pub meta: Bytes,
    /// How the cluster identity is encoded in member metadata. Cluster identities are enabled if
    /// this codec can decode `meta`. Default none, since Go does not support them.
    pub affiliation_codec: Option<ClusterIdCodec>,
    /// Addresses of the members of a cluster that this node may have left. Their messages are
    /// dropped for a minute after the start, or until a seed's member table lists them. Default
    /// none.
    pub outsiders: Vec<SocketAddr>,
    /// Delegate protocol versions: minimum, maximum, spoken. Push/pull fails between members with
    /// disjoint ranges. Serf agents use 2, 5, 5. Default 0, 0, 0.
    pub delegate_versions: [u8; 3],

    /// Gossip keys. With keys, all traffic is encrypted, and only traffic encrypted with one of
    /// them is accepted. Only the driver uses this setting and the next three; the state machine
    /// just reserves space for their overhead. Default none, since Go Sidecar does not support
    /// keys.
    pub keyring: Option<Keyring>,
    /// Whether to reject plaintext if there are keys. Default yes; turn it off while keys are
    /// rolled out to a plaintext cluster.
    pub verify_incoming: bool,
    /// Whether to encrypt outgoing traffic if there are keys. Default yes; turn it off while keys
    /// are rolled out to a plaintext cluster.
    pub verify_outgoing: bool,
    /// Label in front of all traffic, at most 255 bytes. Traffic with another label is dropped.
    /// Default none, since Go Sidecar and HashiCorp before 0.3 do not support labels.
    pub label: String,
    /// Networks from which traffic is accepted. Other traffic is counted and dropped unread, so a
    /// member outside these networks becomes suspect and then dead. Outgoing connections are not
    /// affected. Only the driver uses this setting. Default none, which accepts all.
    pub allow_from: Vec<Subnet>,
    /// Whether this node stays alone: it drops all datagrams unread, and replies to every request
    /// with an error. Only the driver uses this setting. Default no.
    pub refuses_peers: bool,

    /// Time between gossip rounds; zero turns gossip off. Default 200 ms.
    pub gossip_interval: Duration,
    /// Maximum number of packets sent to each target per gossip round. Default 15.
    pub gossip_messages: usize,
    /// Members gossiped to per round. Default 3.
    pub gossip_nodes: usize,
    /// Time for which dead members still receive gossip, so that they can refute, and the age at
    /// which they are reaped. Default 30 s.
    pub gossip_to_the_dead: Duration,
    /// Retransmit multiplier: each broadcast is transmitted `retransmit_mult` × ⌈log10(members +
    /// 1)⌉ times. Default 4.
    pub retransmit_mult: u32,
    /// Bytes per gossip interval for broadcasts that are sent at once instead of with the next
    /// round. Default 64 KiB.
    pub eager_bytes_per_interval: usize,
    /// Predicate on a member's metadata: whether the member supports lazy push. Such members
    /// receive the IDs of application messages and request those they lack, instead of receiving
    /// every message repeatedly. Default none, since Go does not support lazy push.
    pub lazy_push: Option<fn(meta: &[u8]) -> bool>,

    /// Time between state exchanges in a cluster of up to 32 members. In larger clusters, the
    /// interval grows with the logarithm of the member count. Zero turns state exchanges off.
    /// Default 20 s.
    pub push_pull_interval: Duration,
    /// Time between attempts to reach failed members and missing seeds again, ± 20 %. Zero turns
    /// them off. Default 10 s.
    pub rejoin_interval: Duration,

    /// Time between probe rounds; zero turns off failure detection and the reaping of dead members.
    /// Default 1 s.
    pub probe_interval: Duration,
    /// Whether to monitor a neighbour in addition to the regular probes. With the live members
    /// ordered by name, this node watches the next one and sends heartbeats to the previous one.
    /// That bounds the time until a dead host is detected. Default yes.
    pub watch_neighbour: bool,
    /// Time to wait for a direct ack before indirect probes. Keep it above the 99th percentile of
    /// round-trip times and below `probe_interval`. Default 500 ms.
    pub probe_timeout: Duration,
    /// Number of members asked to probe a target indirectly. Default 3.
    pub indirect_checks: usize,
    /// Whether to try a TCP ping along with the indirect probes. Default yes.
    pub tcp_pings: bool,
    /// Maximum factor by which an unhealthy node slows its probes. The health score stays below
    /// this value. Default 8.
    pub awareness_max_multiplier: u32,

    /// Suspicion multiplier: the minimum suspicion timeout is `suspicion_mult` × max(1,
    /// log10(members)) × `probe_interval`. Default 5.
    pub suspicion_mult: u32,
    /// Maximum suspicion timeout, as a multiple of the minimum. Default 6.
    pub suspicion_max_timeout_mult: u32,
    /// How long a member must be dead before a node at another address may take over its name.
    /// Default 30 s; zero means never. A member that left can be replaced at once.
    pub dead_node_reclaim: Duration,

    /// Size limit of a datagram, label and encryption included, in bytes. The longest possible
    /// announcement must fit (862 bytes plus cluster name, label and encryption); at most 65 000.
    /// Default 1400.
    pub udp_buffer_size: usize,
    /// Compress datagrams that shrink, and all streams. Default yes.
    pub compression: bool,
    /// Timeout that applies separately to connecting, reading and writing a stream. Default 10 s.
    pub tcp_timeout: Duration,

    /// Limit on members in the table; others are rejected and counted. Default 16 384.
    pub members_max: usize,
    /// Limit on queued user broadcasts; those transmitted most often are dropped first. Default
    /// 8192.
    pub broadcasts_max: usize,
    /// Limit on user messages waiting for the application; newer ones are dropped and counted when
    /// it is reached. Default 1024.
    pub handoff_queue_depth: usize,
    /// Seed of the node's random number generator. With the same seed and the same inputs, a node
    /// behaves identically.
    pub seed: u64,
}

/// A setting outside its range. Nothing was started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// `name` is empty, too long or has control characters.
    #[error("node name {0:?}: expected 1 to 255 bytes without control characters")]
    Name(String),
    /// `meta` is too long.
    #[error("metadata of {0} bytes: expected at most 512")]
    Meta(usize),
    /// `advertise` is not a unicast address.
    #[error("advertise address {0}: expected a unicast address peers can reach")]
    Advertise(IpAddr),
    /// `advertise_port` is zero.
    #[error("advertise port 0: expected 1 to 65535")]
    AdvertisePort,
    /// `cluster_name` is too long.
    #[error("cluster name of {0} bytes: expected at most {CLUSTER_NAME_BYTES_MAX}")]
    ClusterName(usize),
    /// `udp_buffer_size` is out of range.
    #[error(
        "udp buffer size {bytes}: expected {min} to {UDP_BUFFER_SIZE_MAX} bytes (the longest \
         announcement must fit, with cluster name, label and encryption)"
    )]
    UdpBufferSize {
        /// The configured `udp_buffer_size`.
        bytes: usize,
        /// Smallest valid size, given the cluster name, label and keys.
        min: usize,
    },
    /// A multiplier, count or timeout is zero where zero has no meaning.
    #[error("{0} is 0: expected at least 1")]
    Zero(&'static str),
    /// `label` is too long.
    #[error("label of {0} bytes: expected at most {LABEL_BYTES_MAX}")]
    Label(usize),
    /// Delegate versions are not ordered.
    #[error("delegate versions {0:?}: expected minimum <= spoken <= maximum")]
    DelegateVersions([u8; 3]),
}

impl Config {
    /// Returns the default settings, which are those of Go Sidecar's LAN profile.
    pub fn lan(name: impl Into<String>, advertise: IpAddr) -> Self {
        Self {
            name: name.into(),
            cluster_name: "default".to_owned(),
            accept_missing_cluster_name: false,
            variant: MemberlistVariant::GoSidecar,
            bind: SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), 7946),
            advertise,
            advertise_port: None,
            meta: Bytes::new(),
            affiliation_codec: None,
            outsiders: Vec::new(),
            delegate_versions: [0; 3],
            keyring: None,
            verify_incoming: true,
            verify_outgoing: true,
            label: String::new(),
            allow_from: Vec::new(),
            refuses_peers: false,
            gossip_interval: Duration::from_millis(200),
            gossip_messages: 15,
            gossip_nodes: 3,
            gossip_to_the_dead: Duration::from_secs(30),
            retransmit_mult: 4,
            eager_bytes_per_interval: 64 * 1024,
            lazy_push: None,
            push_pull_interval: Duration::from_secs(20),
            rejoin_interval: Duration::from_secs(10),
            probe_interval: Duration::from_secs(1),
            watch_neighbour: true,
            probe_timeout: Duration::from_millis(500),
            indirect_checks: 3,
            tcp_pings: true,
            awareness_max_multiplier: 8,
            suspicion_mult: 5,
            suspicion_max_timeout_mult: 6,
            dead_node_reclaim: Duration::from_secs(30),
            udp_buffer_size: 1400,
            compression: true,
            tcp_timeout: Duration::from_secs(10),
            members_max: MEMBERS_MAX,
            broadcasts_max: 8192,
            handoff_queue_depth: 1024,
            seed: 0,
        }
    }

    /// Checks that every setting is within its range.
    ///
    /// # Errors
    /// The first setting that is out of range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        if self.name.is_empty()
            || self.name.len() > NAME_BYTES_MAX
            || self.name.chars().any(char::is_control)
        {
            return Err(ConfigError::Name(self.name.clone()));
        }
        if self.meta.len() > META_BYTES_MAX {
            return Err(ConfigError::Meta(self.meta.len()));
        }
        if self.label.len() > LABEL_BYTES_MAX {
            return Err(ConfigError::Label(self.label.len()));
        }
        let broadcast = self.advertise == IpAddr::V4(Ipv4Addr::BROADCAST);
        if self.advertise.is_unspecified() || self.advertise.is_multicast() || broadcast {
            return Err(ConfigError::Advertise(self.advertise));
        }
        if self.advertise_port == Some(0) {
            return Err(ConfigError::AdvertisePort);
        }
        if self.cluster_name.len() > CLUSTER_NAME_BYTES_MAX {
            return Err(ConfigError::ClusterName(self.cluster_name.len()));
        }
        let (bytes, min) = (self.udp_buffer_size, self.udp_buffer_size_min());
        if !(min..=UDP_BUFFER_SIZE_MAX).contains(&bytes) {
            return Err(ConfigError::UdpBufferSize { bytes, min });
        }
        let [min, max, current] = self.delegate_versions;
        if !(min <= current && current <= max) {
            return Err(ConfigError::DelegateVersions(self.delegate_versions));
        }
        let at_least_one = [
            ("retransmit_mult", self.retransmit_mult == 0),
            ("suspicion_mult", self.suspicion_mult == 0),
            (
                "suspicion_max_timeout_mult",
                self.suspicion_max_timeout_mult == 0,
            ),
            (
                "awareness_max_multiplier",
                self.awareness_max_multiplier == 0,
            ),
            ("probe_timeout", self.probe_timeout.is_zero()),
            ("tcp_timeout", self.tcp_timeout.is_zero()),
            ("members_max", self.members_max == 0),
            ("handoff_queue_depth", self.handoff_queue_depth == 0),
        ];
        match at_least_one.iter().find(|(_, zero)| *zero) {
            Some((setting, _)) => Err(ConfigError::Zero(setting)),
            None => Ok(()),
        }
    }

    /// Returns the smallest datagram size into which the longest possible alive message fits, so
    /// that this node can forward any member's alive message.
    fn udp_buffer_size_min(&self) -> usize {
        let overhead = self.envelope().packet_overhead_bytes();
        ALIVE_DATAGRAM_BYTES_MAX + self.cluster_name.len() + overhead
    }

    /// Whether traffic from this address is accepted.
    pub fn allows_ip(&self, ip: IpAddr) -> bool {
        self.allow_from.is_empty() || self.allow_from.iter().any(|net| net.contains(ip))
    }

    /// Returns the filter that drops messages with another cluster name.
    pub fn cluster_name_filter(&self) -> ClusterNameFilter {
        ClusterNameFilter {
            name: self.cluster_name.clone(),
            accept_missing: self.accept_missing_cluster_name,
        }
    }

    /// Label and encryption of all traffic.
    pub fn envelope(&self) -> Envelope {
        Envelope {
            label: self.label.as_str().into(),
            keyring: self.keyring.clone().map(Arc::new),
            verify_incoming: self.verify_incoming,
            verify_outgoing: self.verify_outgoing,
        }
    }

    /// Returns the port at which peers reach this member. If a peer's alive message gives port 0,
    /// this port is assumed for that peer too.
    pub fn advertised_port(&self) -> u16 {
        self.advertise_port.unwrap_or_else(|| self.bind.port())
    }
}
