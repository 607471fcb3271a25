//! Runs exchanges with many members.

use std::{io, sync::Arc};

use cluster_state::member_meta;
use futures_util::{StreamExt as _, stream};
use memberlist::Member;
use tracing::debug;

use crate::{
    exchange::{ExchangeError, ExpectedPeerName, KeyExchangeOutcome, RosterSyncScope},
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
            // An agent's metadata may have had no room for its host key, so every agent is asked.
            let outcome = match member_meta::is_agent(&member.meta) {
                true => {
                    let name = ExpectedPeerName::Named(&member.name);
                    self.exchange_keys_with(member.addr, name, scope).await
                }
                false => Err(io::Error::from(io::ErrorKind::Unsupported).into()),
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
