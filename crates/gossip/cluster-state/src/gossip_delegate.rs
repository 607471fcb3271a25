//! Delegate for gossip: provides the payload of state exchanges.

use std::{sync::Arc, time::SystemTime};

use bytes::Bytes;
use catalog::json;
use futures_util::future::BoxFuture;
use memberlist::Member;
use routes::RoutingView;
use tokio::sync::watch;

use crate::{
    detached::change_feed::ChangeFeed,
    member_meta,
    peer_query::QueryResponder,
    readiness,
    sync::{
        anti_entropy,
        message::{ChangeFeedPosition, Message},
        pages,
    },
    writer::suspend::SuspendDetector,
};

/// Provides gossip with the catalog for state exchanges.
#[derive(Debug)]
pub struct CatalogDelegate {
    /// The published catalog.
    pub view_rx: watch::Receiver<Arc<RoutingView>>,
    /// Detects that this process was stopped or suspended for too long.
    pub suspend_detector: Arc<SuspendDetector>,
    /// Responds to queries from other agents.
    pub responder: Arc<QueryResponder>,
    /// Serves catalog changes to hosts that gossip cannot reach.
    pub feed: Arc<ChangeFeed>,
}

impl memberlist::Delegate for CatalogDelegate {
    fn local_state(&self, _join: bool) -> Bytes {
        if self.suspend_detector.was_suspended_too_long() {
            return Bytes::new();
        }
        let snapshot = self.view_rx.borrow().catalog.clone();
        Bytes::from(json::encode_push_pull_state(&snapshot))
    }

    fn initial_state(&self, peer: Option<&Member>, join: bool) -> Bytes {
        if peer.is_none() && self.suspend_detector.was_suspended_too_long() {
            return Bytes::new();
        }
        let view = self.view_rx.borrow().clone();
        let is_starting = join && readiness::is_first_join_pending(&view);
        anti_entropy::opening_message(&view.catalog, peer, is_starting, SystemTime::now().into())
            .unwrap_or_else(|| self.local_state(join))
    }

    fn push_pull_reply(&self, theirs: &Bytes, _join: bool) -> Bytes {
        if let Some(position) = ChangeFeedPosition::from_request(theirs) {
            return self.feed.encode_reply(position).unwrap_or_default();
        }
        if !Message::starts_with_magic_byte(theirs)
            && self.suspend_detector.was_suspended_too_long()
        {
            return Bytes::new();
        }
        let snapshot = self.view_rx.borrow().catalog.clone();
        anti_entropy::reply_to_opening_message(&snapshot, theirs, SystemTime::now().into())
    }

    fn answers_while_detached(&self, theirs: &Bytes) -> bool {
        let message = Message::decode(theirs);
        matches!(message, Ok((_, Message::Reach { .. })))
    }

    fn long_poll_wait(&self, theirs: &Bytes) -> Option<BoxFuture<'_, bool>> {
        self.feed.wait_if_long_poll(theirs)
    }

    fn digest_only_request(&self, peer: &Member, members: u64) -> Option<Bytes> {
        let snapshot = self.view_rx.borrow().catalog.clone();
        let clock = SystemTime::now().into();
        member_meta::is_agent(&peer.meta)
            .then(|| anti_entropy::encode_root_hash_message(&snapshot, clock, Some(members)))
    }

    fn digest_only_reply(&self, theirs: &Bytes, members: u64) -> Option<Bytes> {
        if let Some(position) = ChangeFeedPosition::from_request(theirs) {
            return (position.members == members).then(|| self.feed.encode_reply(position))?;
        }
        let view = self.view_rx.borrow().clone();
        let (ours, clock) = (&view.catalog, SystemTime::now().into());
        let has_joined = !readiness::is_first_join_pending(&view)
            && !self.suspend_detector.was_suspended_too_long();
        (self.responder.reply(ours, theirs))
            .or_else(|| pages::reply_to_page_request(ours, theirs, has_joined, clock))
            .or_else(|| anti_entropy::reply_to_member_hash(ours, theirs, clock, members))
    }
}
