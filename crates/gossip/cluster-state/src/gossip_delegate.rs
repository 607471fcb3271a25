//! Delegate for gossip: provides the payload of state exchanges.

use std::{sync::Arc, time::SystemTime};

use bytes::Bytes;
use catalog::json;
use futures_util::future::BoxFuture;
use memberlist::Member;
use routes::View;
use tokio::sync::watch;

use crate::{
    detached::change_feed::Feed,
    member_meta,
    peer_query::{QueryResponder, Topic},
    sync::anti_entropy::{self, Position},
    writer::suspend::SuspendDetector,
};

/// Provides gossip with the catalog for state exchanges.
#[derive(Debug)]
pub struct CatalogDelegate {
    /// The published catalog.
    pub view_rx: watch::Receiver<Arc<View>>,
    /// Detects that this process was stopped or suspended for too long.
    pub awake: Arc<SuspendDetector>,
    /// Responds to queries from other agents.
    pub responder: Arc<QueryResponder>,
    /// Changes for detached hosts.
    pub feed: Arc<Feed>,
}

impl memberlist::Delegate for CatalogDelegate {
    fn local_state(&self, _join: bool) -> Bytes {
        if self.awake.has_overslept() {
            return Bytes::new();
        }
        let snapshot = self.view_rx.borrow().catalog.clone();
        Bytes::from(json::encode_replica(&snapshot))
    }

    fn opening(&self, peer: Option<&Member>, join: bool) -> Bytes {
        let snapshot = self.view_rx.borrow().catalog.clone();
        let clock = SystemTime::now().into();
        match peer {
            Some(peer) if member_meta::is_ours(&peer.meta) => {
                anti_entropy::opening(&snapshot, clock, None)
            }
            None if !self.awake.has_overslept() => anti_entropy::greeting(&snapshot, clock),
            _ => self.local_state(join),
        }
    }

    fn reply(&self, theirs: &Bytes, join: bool) -> Bytes {
        if let Some(position) = Position::of_request(theirs) {
            return self.feed.reply(position).unwrap_or_default();
        }
        if !anti_entropy::Message::is(theirs) {
            return self.local_state(join);
        }
        let snapshot = self.view_rx.borrow().catalog.clone();
        anti_entropy::reply(&snapshot, theirs, SystemTime::now().into())
    }

    fn secret_reply(&self, theirs: &Bytes) -> Option<Bytes> {
        self.responder.answer(Topic::Keys, theirs)
    }

    fn is_answered_when_detached(&self, theirs: &Bytes) -> bool {
        let message = anti_entropy::Message::decode(theirs);
        matches!(message, Ok((_, anti_entropy::Message::Reach { .. })))
    }

    fn hold(&self, theirs: &Bytes) -> Option<BoxFuture<'_, bool>> {
        self.feed.hold(theirs)
    }

    fn brief_opening(&self, peer: &Member, members: u64) -> Option<Bytes> {
        let snapshot = self.view_rx.borrow().catalog.clone();
        let clock = SystemTime::now().into();
        member_meta::is_ours(&peer.meta)
            .then(|| anti_entropy::opening(&snapshot, clock, Some(members)))
    }

    fn brief_reply(&self, theirs: &Bytes, members: u64) -> Option<Bytes> {
        if let Some(position) = Position::of_request(theirs) {
            return (position.members == members).then(|| self.feed.reply(position))?;
        }
        let snapshot = self.view_rx.borrow().catalog.clone();
        let reply = self.responder.reply(&snapshot, theirs);
        reply.or_else(|| {
            anti_entropy::brief_reply(&snapshot, theirs, SystemTime::now().into(), members)
        })
    }
}
