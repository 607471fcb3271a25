//! Fetches the keys from the seeds for a host that cannot gossip with them yet, because it has only
//! an invitation or was offline during a key change.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use cluster_state::join::{
    GossipKeyFetcher, KeyRenewalOutcome,
    seeds::{SeedError, SeedErrorKind},
};
use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use sys::task::run_blocking_work;

use crate::{
    exchange::{ExchangeError, ExpectedPeerName, PeerKeyStatus, RosterSyncScope},
    store::KeyStore,
    token::InvitationCredentials,
    trust::TrustRejection,
};

/// Adapter through which [`cluster_state::join::SeedJoiner`] fetches gossip keys from the seeds.
#[derive(Debug)]
pub struct SeedKeyFetcher(pub Arc<KeyStore>);

impl GossipKeyFetcher for SeedKeyFetcher {
    fn is_renewal_needed(&self) -> bool {
        self.0.require_membership().is_err()
    }

    fn is_expelled(&self) -> bool {
        self.0.own_expulsion().is_some()
    }

    fn renew(&self, seeds: Vec<SocketAddr>) -> BoxFuture<'_, KeyRenewalOutcome> {
        Box::pin(async move {
            let mut reasons = BTreeMap::new();
            if !self.0.has_unredeemed_invitation() {
                match self.fetch_current_keys(&seeds).await {
                    KeyRenewalOutcome::Unchanged(found) if !self.is_expelled() => reasons = found,
                    renewal => return renewal,
                }
            }
            let Some(credentials) = self.0.unredeemed_invitation() else {
                return KeyRenewalOutcome::Unchanged(reasons);
            };
            match self.redeem_invitation(credentials, &seeds).await {
                Ok(()) => KeyRenewalOutcome::Renewed,
                // This host already has keys, so an unreachable inviter is not the reason why the
                // join fails. Report the seeds' own errors instead.
                Err(RedeemError::Unanswered(_)) if !self.is_renewal_needed() => {
                    KeyRenewalOutcome::Unchanged(reasons)
                }
                Err(RedeemError::Refused(error) | RedeemError::Unanswered(error)) => {
                    KeyRenewalOutcome::Unchanged(BTreeMap::from_iter(
                        seeds.iter().map(|seed| (*seed, error.clone())),
                    ))
                }
            }
        })
    }
}

/// Reason why an invitation could not be redeemed.
pub(crate) enum RedeemError {
    /// The inviter rejected the invitation.
    Refused(SeedError),
    /// The inviter was not asked, or not reached.
    Unanswered(SeedError),
}

pub(crate) fn seed_error(kind: SeedErrorKind, reason: impl ToString) -> SeedError {
    let reason = reason.to_string();
    SeedError { kind, reason }
}

impl SeedKeyFetcher {
    async fn redeem_invitation(
        &self,
        credentials: InvitationCredentials,
        seeds: &[SocketAddr],
    ) -> Result<(), RedeemError> {
        let store = self.0.clone();
        if !run_blocking_work(move || store.is_state_dir_writable()).await {
            let reason = "an invitation works only once, and this host cannot store the key in SIDECAR_STATE_DIR";
            return Err(RedeemError::Unanswered(seed_error(
                SeedErrorKind::KeysNotStored,
                reason,
            )));
        }
        redeem_at_any_seed(&self.0, &credentials, seeds)
            .await
            .map(drop)
    }

    async fn fetch_current_keys(&self, seeds: &[SocketAddr]) -> KeyRenewalOutcome {
        let attempts = seeds.iter().map(async |seed| {
            self.0
                .exchange_keys_with(*seed, ExpectedPeerName::Any, RosterSyncScope::Updates)
                .await
        });
        let outcomes = join_all(attempts).await;
        if outcomes.iter().any(Result::is_ok) {
            return KeyRenewalOutcome::Renewed;
        }
        // A seed that has merely changed its keys can still prove that it knows this host's old
        // key. So if this host was a member before, a seed that gives no such proof belongs to
        // another cluster.
        let was_member = self.0.trust_state().roster.hosts.len() > 1;
        let reasons = seeds.iter().zip(outcomes).filter_map(|(seed, outcome)| {
            let error = match outcome.err()? {
                ExchangeError::Refused(rejection @ TrustRejection::Expelled(_)) => {
                    seed_error_from_rejection(rejection)
                }
                ExchangeError::Untrusted(TrustRejection::Expelled(_)) => {
                    seed_error(SeedErrorKind::SeedExpelled, "that host was expelled")
                }
                // An agent without keys closes the connection.
                ExchangeError::Untrusted(_) | ExchangeError::Failed(_) if was_member => seed_error(
                    SeedErrorKind::SeedInOtherCluster,
                    "that agent does not have this cluster's key",
                ),
                _ => return None,
            };
            Some((*seed, error))
        });
        KeyRenewalOutcome::Unchanged(BTreeMap::from_iter(reasons))
    }
}

/// Presents an invitation to its inviter, which may be at any of the `seeds`.
pub(crate) async fn redeem_at_any_seed(
    store: &Arc<KeyStore>,
    credentials: &InvitationCredentials,
    seeds: &[SocketAddr],
) -> Result<PeerKeyStatus, RedeemError> {
    let attempt = async |seed| (seed, store.redeem_invitation(seed, credentials).await);
    // Only the inviter's response matters, so do not wait for unresponsive seeds.
    let mut attempts = FuturesUnordered::from_iter(seeds.iter().copied().map(attempt));
    let mut unanswered = None;
    while let Some((seed, outcome)) = attempts.next().await {
        match outcome {
            Ok(key_status) => return Ok(key_status),
            Err(ExchangeError::Refused(rejection)) => {
                return Err(RedeemError::Refused(seed_error_from_rejection(rejection)));
            }
            Err(ExchangeError::OtherHost) => {}
            Err(error) => unanswered = Some((seed, error)),
        }
    }
    let inviter = credentials.inviter.to_short_hex();
    Err(RedeemError::Unanswered(match unanswered {
        Some((seed, error)) => seed_error(
            if error.is_timeout() {
                SeedErrorKind::TIMED_OUT
            } else {
                SeedErrorKind::UNREACHABLE
            },
            format!(
                "only the inviter, with the fingerprint {inviter}, accepts the invitation, and it was not reached ({seed}: {error})"
            ),
        ),
        None => seed_error(
            SeedErrorKind::Uninvited,
            format!(
                "no host in the join line has the key of the inviter, {inviter}: it was reinstalled, or has moved"
            ),
        ),
    }))
}

/// Converts a seed's rejection of this host into a [`SeedError`].
pub(crate) fn seed_error_from_rejection(rejection: TrustRejection) -> SeedError {
    let kind = match rejection {
        TrustRejection::OtherCluster => SeedErrorKind::SettingsMismatch,
        TrustRejection::NameTaken(_) => SeedErrorKind::NameTaken,
        _ => SeedErrorKind::Uninvited,
    };
    seed_error(kind, rejection)
}
