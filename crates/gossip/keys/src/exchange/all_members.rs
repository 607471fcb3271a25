//! Runs exchanges with many members, using the protocol that each member's version supports.

use std::sync::Arc;

use cluster_state::member_meta;
use futures_util::{StreamExt as _, stream};
use memberlist::Member;
use tracing::debug;

use crate::{
    exchange::{ExchangeError, ExpectedPeerName, KeyExchangeOutcome, RosterSyncScope, compat},
    store::KeyStore,
};

/// Maximum number of members that are contacted at a time.
const CONCURRENT_EXCHANGES_MAX: usize = 32;

impl KeyStore {
    /// Exchanges gossip keys and rosters (the known hosts, invitations, expulsions and guests) with
    /// `members`. Failed exchanges are retried later.
    pub(crate) async fn exchange_keys_with_all(
        self: &Arc<Self>,
        members: Vec<Member>,
        scope: RosterSyncScope,
    ) -> Vec<(Member, Result<KeyExchangeOutcome, ExchangeError>)> {
        let exchanges = stream::iter(members).map(|member| async move {
            let outcome = match member_meta::host_key(&member.meta) {
                Some(_) => {
                    self.exchange_keys_with(
                        member.addr,
                        ExpectedPeerName::Named(&member.name),
                        scope,
                    )
                    .await
                }
                None => compat::exchange_key_documents(self, &member).await,
            };
            if let Err(error) = &outcome {
                debug!(peer = member.name, %error, "no exchange of keys");
            }
            self.record_key_exchange(&member.name, outcome.is_ok());
            (member, outcome)
        });
        exchanges
            .buffer_unordered(CONCURRENT_EXCHANGES_MAX)
            .collect()
            .await
    }
}
