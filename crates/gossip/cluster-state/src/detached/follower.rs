//! Fetches catalog changes over outgoing connections while other hosts cannot connect to this one.
//! The host polls (*follows*) one member until a request fails, then picks another.
//!
//! | member | request | delay of a change |
//! |---|---|---|
//! | with a [`super::change_feed`] | a long poll that returns the changes | one round trip |
//! | Go Sidecar, or a seed of unknown kind | the whole state | [`FULL_STATE_POLL_INTERVAL`] |
//!
//! Each reply makes the catalog current for a limited time. Times are measured since boot,
//! including time spent suspended.
//!
//! A host that no peer reaches is ready only while replies arrive.

use std::{
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use memberlist::{Handle, PeerRequestError, PeerRequestErrorKind};
use routes::RoutingView;
use sys::{backoff::Backoff, lock};
use tokio::{
    sync::{mpsc, oneshot, watch},
    time::sleep,
};
use tracing::debug;

use crate::{
    attachment_state::GossipAttachmentState,
    detached::{
        change_feed::LONG_POLL_TIMEOUT,
        source_selection::{FetchProtocol, SourceCandidates, SourceSelector},
    },
    join::{GossipKeyFetcher, KeyRenewalOutcome},
    member_meta,
    peer_query::{malformed_response_error, timeout_error},
    sync::message::{ChangeFeedPosition, Message, MessageHeader},
    writer::{WriterCommand, now, suspend::time_since_boot},
};

/// Extra time allowed for a reply, on top of the long-poll timeout. Only by timing out does this
/// host notice an unresponsive member, or a NAT that has dropped the connection.
const LONG_POLL_EXTRA_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for a reply that may contain the whole catalog.
const FULL_REPLY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time allowed for failing over to another member before the catalog counts as stale.
const FAILOVER_GRACE: Duration = Duration::from_secs(1);
/// Interval between polls of a member that can only send its whole state. It is half of Go
/// Sidecar's default exchange interval, so that a record's refresh arrives before the record
/// expires.
const FULL_STATE_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Minimum time between two full resyncs caused by differing catalogs. Catalogs can differ
/// permanently, because of per-host instance limits or wrong clocks.
const FULL_RESYNC_INTERVAL_MIN: Duration = Duration::from_secs(30);
/// Delay before the next poll after a reply with changes. If the reply included the member table,
/// [`POLL_DELAY_PER_MEMBER`] is added for each member.
const POLL_DELAY_AFTER_CHANGES: Duration = Duration::from_millis(50);
const POLL_DELAY_PER_MEMBER: Duration = Duration::from_millis(3);
/// How often to fetch gossip keys from members that do not report key changes, in seconds.
const KEY_FETCH_INTERVAL_SECONDS: u64 = 60;
/// Backoff after failed requests.
const FAILED_POLL_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(50), Duration::from_secs(3));
/// Longest sleep before rechecking the clock, because timers stop during a suspend.
const SUSPEND_SAFE_SLEEP_MAX: Duration = Duration::from_millis(500);

/// Keeps this host's catalog up to date by polling a member while other hosts cannot connect to
/// this host.
#[derive(derive_more::Debug)]
#[debug("CatalogFollower")]
pub struct CatalogFollower {
    /// This host's gossip handle.
    pub gossip: Handle,
    /// The published view, which contains the catalog.
    pub view_rx: watch::Receiver<Arc<RoutingView>>,
    /// This host's advertised address. Open connections do not survive a change of it.
    pub advertise_rx: watch::Receiver<IpAddr>,
    /// Whether this host takes part in gossip, and how well peers can reach it.
    pub attachment_rx: watch::Receiver<GossipAttachmentState>,
    /// Members that cannot connect to this host.
    pub unreaching_rx: watch::Receiver<Vec<SocketAddr>>,
    /// Sends the fetched records to the catalog writer.
    pub commands_tx: mpsc::Sender<WriterCommand>,
    /// Fetches newer gossip keys. This host must fetch them itself, because no member can connect
    /// to it.
    pub keys: Option<Box<dyn GossipKeyFetcher>>,
    /// Publishes whether the catalog is current.
    pub is_current_tx: watch::Sender<bool>,
}

/// The member that this host currently polls for catalog changes.
#[derive(Debug)]
struct FollowedMember {
    address: SocketAddr,
    protocol: FetchProtocol,
    /// This host's position in the member's change feed. The position has no version until the
    /// first reply, so that the member answers the first request immediately.
    position: ChangeFeedPosition,
    /// The member's key change counter ([`ChangeFeedPosition::keys`]) when this host last fetched
    /// the gossip keys from it.
    keys_fetched: Option<u64>,
    /// Number of consecutive replies after which this host's catalog differed from the member's. A
    /// single mismatch is normal, because the member table may be ahead of the records.
    mismatches: u32,
}

impl CatalogFollower {
    /// Fetches changes whenever this host fails its reachability tests. Runs until the future is
    /// dropped.
    pub async fn run(self) {
        let mut attachment_rx = self.attachment_rx.clone();
        let current_until = Mutex::default();
        loop {
            let is_reached = *attachment_rx.borrow_and_update() == GossipAttachmentState::Member;
            self.publish_freshness(*lock(&current_until));
            tokio::select! {
                changed = attachment_rx.changed() => if changed.is_err() { return },
                () = self.poll_members_for_changes(&current_until), if !is_reached => {}
                () = self.mark_stale_on_expiry(&current_until), if !is_reached => {}
            }
        }
    }

    fn is_detached(&self) -> bool {
        *self.attachment_rx.borrow() == GossipAttachmentState::Detached
    }

    /// Returns the root hash that a member's catalog digest would have if that member had the same
    /// records as this host.
    fn expected_root_hash(&self) -> u64 {
        let catalog = self.view_rx.borrow().catalog.clone();
        match self.is_detached() {
            true => catalog.root_hash_of_others(),
            false => catalog.digest.root_hash(),
        }
    }

    /// Publishes whether the catalog is up to date. That is the case if this host receives gossip,
    /// or if the last reply has not expired. `until` is that reply's expiry, as a time since boot.
    fn publish_freshness(&self, until: Duration) {
        let is_current = self.attachment_rx.borrow().receives_gossip() || time_since_boot() < until;
        self.is_current_tx
            .send_if_modified(|was| std::mem::replace(was, is_current) != is_current);
    }

    async fn mark_stale_on_expiry(&self, current_until: &Mutex<Duration>) {
        loop {
            sleep(SUSPEND_SAFE_SLEEP_MAX).await;
            self.publish_freshness(*lock(current_until));
        }
    }

    async fn poll_members_for_changes(&self, current_until: &Mutex<Duration>) {
        let (mut selector, mut retries) = (SourceSelector::default(), FAILED_POLL_BACKOFF);
        let mut resync_not_before = Duration::ZERO;
        loop {
            let seeds = self.gossip.seeds().await;
            let chosen = selector.choose(self.source_candidates(), &seeds, &mut rand::rng());
            if let Some((address, protocol)) = chosen {
                let mut source = FollowedMember::new(address, protocol, self.expected_root_hash());
                loop {
                    let step =
                        self.poll_member_once(&mut source, current_until, &mut resync_not_before);
                    if let Err(error) = step.await {
                        debug!(member = %address, %error, "cannot fetch changes");
                        if error.suggests_key_mismatch() {
                            self.fetch_gossip_keys(address).await;
                        }
                        break;
                    }
                    retries = FAILED_POLL_BACKOFF;
                    if !selector.should_keep_source(
                        (address, protocol),
                        self.source_candidates(),
                        &mut rand::rng(),
                    ) {
                        break;
                    }
                }
            }
            sleep(retries.next_delay()).await;
        }
    }

    fn source_candidates(&self) -> SourceCandidates {
        let us = self.view_rx.borrow().catalog.hostname.clone();
        SourceCandidates::new(&us, &self.gossip.members(), &self.unreaching_rx.borrow())
    }

    /// Fetches and applies one reply, and sleeps until the next request is due.
    async fn poll_member_once(
        &self,
        source: &mut FollowedMember,
        current_until: &Mutex<Duration>,
        resync_not_before: &mut Duration,
    ) -> Result<(), PeerRequestError> {
        let (asked_at, before) = (time_since_boot(), source.position);
        let state = self.fetch_with_timeout(source).await?;
        let is_whole = source.update_position(&state)?;
        let is_same = self.merge_fetched_state(state).await;
        // Decide whether this reply extends the time for which the catalog counts as up to date. It
        // does in three cases:
        //
        // - The hashes of the two catalogs match.
        // - The reply contains all records. The hashes need not match then, since they may differ
        //   permanently.
        // - The catalog still counts as up to date. A mismatch is tolerated then, because most
        //   differences disappear with the next reply.
        if is_same || is_whole || *self.is_current_tx.borrow() {
            let until = source.catalog_fresh_until(asked_at);
            *lock(current_until) = until;
            self.publish_freshness(until);
        }
        self.fetch_keys_if_changed(source).await;
        let delay = self.next_poll_delay(source, before, asked_at);
        source.resync_on_mismatch(is_same, resync_not_before);
        sleep_until_uptime(time_since_boot() + delay).await;
        Ok(())
    }

    /// Fetches the gossip keys if the polled member reports that they have changed. After a
    /// failure, the next poll tries again.
    async fn fetch_keys_if_changed(&self, source: &mut FollowedMember) {
        let keys = Some(source.position.keys);
        if source.keys_fetched != keys && self.fetch_gossip_keys(source.address).await {
            source.keys_fetched = keys;
        }
    }

    /// Returns the delay before the next request. `before` is the feed position that the previous
    /// request was sent with.
    fn next_poll_delay(
        &self,
        source: &FollowedMember,
        before: ChangeFeedPosition,
        asked_at: Duration,
    ) -> Duration {
        if source.protocol != FetchProtocol::Feed || source.position == before {
            // Avoid a busy loop if a member replies immediately without changes. If it held the
            // request, the interval has already passed.
            (asked_at + source.idle_reply_interval()).saturating_sub(time_since_boot())
        } else if source.position.members != before.members {
            // Every membership change makes the member resend its whole member table. Wait longer
            // in large clusters, so that one reply covers more changes.
            POLL_DELAY_AFTER_CHANGES
                + POLL_DELAY_PER_MEMBER * self.gossip.watch_members().borrow().len() as u32
        } else {
            POLL_DELAY_AFTER_CHANGES
        }
    }

    async fn fetch_with_timeout(
        &self,
        source: &mut FollowedMember,
    ) -> Result<Bytes, PeerRequestError> {
        let within = match source.position.version {
            0 => FULL_REPLY_TIMEOUT,
            _ => LONG_POLL_TIMEOUT + LONG_POLL_EXTRA_TIMEOUT,
        };
        let mut advertise_rx = self.advertise_rx.clone();
        advertise_rx.mark_unchanged();
        tokio::select! {
            // Check the timeout first: a reply that was queued while this host was suspended is
            // outdated.
            biased;
            () = sleep_until_uptime(time_since_boot() + within) => Err(timeout_error()),
            Ok(()) = advertise_rx.changed() => Err(PeerRequestError::new(PeerRequestErrorKind::Unreachable, "this host has another address")),
            state = self.fetch_catalog_state(source) => state,
        }
    }

    /// Fetches the catalog state from the member that this host polls. If the reply includes a
    /// member table, the gossip layer applies that table.
    async fn fetch_catalog_state(
        &self,
        source: &mut FollowedMember,
    ) -> Result<Bytes, PeerRequestError> {
        let catalog = self.view_rx.borrow().catalog.clone();
        let (head, position) = (
            MessageHeader::from_snapshot(&catalog, now().wall),
            source.position,
        );

        let mut request = Bytes::new();
        if source.protocol == FetchProtocol::Feed {
            let own = self.gossip.member(&head.from);
            let host_key = own.and_then(|own| member_meta::host_key(&own.meta));
            let host_key = host_key
                .map(member_meta::encode_host_key_field)
                .unwrap_or_default()
                .into();
            request = Message::Follow { position, host_key }.encode(&head);
        }
        let (state, members) = self.gossip.fetch_state(source.address, request).await?;
        source.position.members = members.unwrap_or(position.members);
        Ok(state)
    }

    /// Merges fetched state. Returns whether this host then has the same records as the sender.
    async fn merge_fetched_state(&self, state: Bytes) -> bool {
        let (is_same_tx, is_same_rx) = oneshot::channel();
        let attachment = *self.attachment_rx.borrow();
        // The writer is gone only when the agent shuts down.
        let _ = self
            .commands_tx
            .send(WriterCommand::Fetched(state, attachment, is_same_tx))
            .await;
        is_same_rx.await.unwrap_or_default()
    }

    /// Fetches the gossip keys from `member`. Returns whether this host now has them.
    async fn fetch_gossip_keys(&self, member: SocketAddr) -> bool {
        match &self.keys {
            Some(keys) => matches!(keys.renew(vec![member]).await, KeyRenewalOutcome::Renewed),
            None => true,
        }
    }
}

impl FollowedMember {
    fn new(address: SocketAddr, protocol: FetchProtocol, root: u64) -> Self {
        Self {
            address,
            protocol,
            position: ChangeFeedPosition {
                root,
                ..ChangeFeedPosition::default()
            },
            keys_fetched: None,
            mismatches: 0,
        }
    }

    /// Returns the time between two replies while nothing changes.
    fn idle_reply_interval(&self) -> Duration {
        match self.protocol {
            FetchProtocol::Feed => LONG_POLL_TIMEOUT,
            FetchProtocol::WholeState => FULL_STATE_POLL_INTERVAL,
        }
    }

    /// Returns until when the catalog counts as up to date after a reply, as a time since boot. The
    /// deadline leaves enough time for the next request to fail and for another member to respond.
    fn catalog_fresh_until(&self, asked_at: Duration) -> Duration {
        // Estimate when the member produced the reply. The time is capped, because a long transfer
        // or a suspend before the merge would make old content look new.
        let answered =
            time_since_boot().min(asked_at + LONG_POLL_TIMEOUT + LONG_POLL_EXTRA_TIMEOUT);
        answered + self.idle_reply_interval() + LONG_POLL_EXTRA_TIMEOUT + FAILOVER_GRACE
    }

    /// Makes the next request ask for all records if the two catalogs have differed twice in a row.
    /// Does nothing before the time `resync_not_before`.
    fn resync_on_mismatch(&mut self, is_same: bool, resync_not_before: &mut Duration) {
        self.mismatches = if is_same { 0 } else { self.mismatches + 1 };
        if self.mismatches > 1 && time_since_boot() >= *resync_not_before {
            *resync_not_before = time_since_boot() + FULL_RESYNC_INTERVAL_MIN;
            // Send a random digest root. It matches none of the member's snapshots, so the member
            // replies with all records.
            self.position.root = rand::random();
            self.position.version = 0;
        }
    }

    /// Updates the position from a reply. Returns whether the reply contains all records.
    fn update_position(&mut self, state: &Bytes) -> Result<bool, PeerRequestError> {
        match (self.protocol, Message::decode(state)) {
            (
                FetchProtocol::Feed,
                Ok((
                    _,
                    Message::FeedUpdate {
                        position,
                        is_full_catalog: is_whole,
                        ..
                    },
                )),
            ) => {
                let members = self.position.members;
                self.position = ChangeFeedPosition {
                    members,
                    ..position
                };
                Ok(is_whole)
            }
            // An agent that was suspended for too long sends an empty state.
            (FetchProtocol::WholeState, _) if !state.is_empty() => {
                self.position.keys = time_since_boot().as_secs() / KEY_FETCH_INTERVAL_SECONDS;
                Ok(true)
            }
            _ => Err(malformed_response_error()),
        }
    }
}

/// Sleeps until `time`, measured since boot.
async fn sleep_until_uptime(time: Duration) {
    while let Some(rest) = time.checked_sub(time_since_boot()) {
        sleep(rest.min(SUSPEND_SAFE_SLEEP_MAX)).await;
    }
}
