//! The service model of a sidecar cluster and its replicated state.
//!
//! This crate uses no sockets, clocks or environment variables. Its inputs are the time
//! ([`Moment`]) and instance records ([`InstanceRecord`]). Its outputs are immutable
//! [`Snapshot`]s that share structure. Only the [`json`] module knows the JSON format of Go Sidecar
//! and its clients.
//!
//! The record lifecycle, merge order and lifespans follow Go Sidecar, with one deliberate
//! difference. When a host dies or a record expires, snapshots show a tombstone (a *derived* one),
//! but the stored record is not changed. A host that returns therefore shows its services as they
//! were, and a record's timestamp only ever comes from the clock of its *origin*, the host that
//! wrote it.
//!
//! The modules `snapshot`, `host_digest`, `departed` and `json` form an import cycle. A snapshot
//! holds the digests of its hosts and the departed hosts. Digests and JSON are computed from a
//! snapshot, and departed hosts decode their records with that JSON.
#![warn(missing_docs)]

mod address_ownership;
mod change;
mod claims;
mod departed;
mod digest;
mod entry;
mod fingerprint;
mod guest;
mod homes;
mod host_digest;
mod host_limits;
pub mod json;
mod local_host;
mod local_projects;
mod locality;
mod member_kind;
mod port;
mod port_confirmations;
mod recent;
mod record;
mod silent;
mod snapshot;
mod state;
mod static_id;
mod sticky;
mod tags;
pub mod template_context;
mod timestamp;
mod tunnel;

pub use address_ownership::{
    AddressOwnership, BridgeMemberInterface, ContainerWithPrivatePorts, NetworkNamespace,
};
pub use change::{AddressChange, CatalogInstanceChange};
pub use claims::{PortClaimantFilter, ServicePortClaim};
pub use departed::{
    DEAD_HOST_INSTANCES_MAX, DEPARTED_HOST_LIFESPAN, DEPARTED_HOSTS_MAX, DepartedHost,
    DepartedHosts, DepartureKind,
};
pub use digest::{
    BUCKET_BITMAP_BYTES, BUCKET_COUNT, BucketSet, DIGEST_BYTES, Digest, bucket_of, content_hash,
    decode_buckets, encode_buckets,
};
pub use entry::{DRAINING_RECORD_LIFESPAN, TOMBSTONE_LIFESPAN, UNREFRESHED_LIFESPAN};
pub use fingerprint::Fingerprint;
pub use guest::GuestScope;
pub use homes::{
    Home, HomeDecision, HomeDecisionMetadata, HomeError, HomeReason, Homes, SERVICES_WITH_HOME_MAX,
};
pub use host_digest::{HOST_DIGEST_BYTES, HostDigestComparison, HostDigests};
pub use host_limits::{HostLoad, INSTANCES_PER_HOST_MAX, PORTS_PER_HOST_MAX};
pub use local_host::LocalHost;
pub use local_projects::{ComposeIssues, ServiceHostAssignment, UnmanagedContainer};
pub use locality::{Locality, LocalityPolicy};
pub use member_kind::{MemberImplementation, RecordExpiryPolicy};
pub use port::{
    Port, PortReachability, Protocol, ServicePortOwnership, is_ephemeral_port, join_host_port,
};
pub use port_confirmations::{ConfirmationRequests, PortConfirmations};
pub use record::{
    DEFAULT_WEIGHT, InstanceRecord, InvalidService, PORTS_PER_INSTANCE_MAX, ProxyMode, Status,
    TEXT_FIELD_BYTES_MAX, image_repository,
};
pub use silent::{HostDeathGraceStage, SILENT_HOST_GRACE_PERIOD, SilentHost};
pub use snapshot::{HostRecords, InstanceDiff, Snapshot, merge_join_by};
pub use state::{
    CatalogState, FUTURE_CLOCK_SKEW_MAX, MergeOutcome, Moment, RecordAuthor, RecordRejection,
    TOMBSTONES_PER_HOST_MAX, UNREFRESHED_AGE_MAX,
};
pub use sticky::StickyMode;
pub use tags::Tags;
pub use timestamp::{InvalidTimestamp, Timestamp};
pub use tunnel::{GuestTunnelAuthorization, TunnelAuthConfig, TunnelHost, TunnelKey};
