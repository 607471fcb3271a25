//! Fetches the keys from the seeds for a host that cannot gossip with them yet, because it has only
//! an invitation or was offline during a key change.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc};

use cluster_state::join::{
    KeyRenewal, Renewal,
    seeds::{SeedError, SeedErrorKind},
};
use futures_util::{
    StreamExt as _,
    future::{BoxFuture, join_all},
    stream::FuturesUnordered,
};
use sys::task::blocking;

use crate::{
    exchange::{ExchangeError, ExpectedHost, Extent, Holding, compat},
    store::KeyStore,
    token::Invited,
    trust::Refusal,
};

/// The keys of an agent as its [`cluster_state::join::Joiner`] needs them.
#[derive(Debug)]
pub struct SeedKeys(pub Arc<KeyStore>);

impl KeyRenewal for SeedKeys {
    fn is_due(&self) -> bool {
        self.0.require_membership().is_err()
    }

    fn is_expelled(&self) -> bool {
        self.0.expulsion().is_some()
    }

    fn renew(&self, seeds: Vec<SocketAddr>) -> BoxFuture<'_, Renewal> {
        Box::pin(async move {
            let mut reasons = BTreeMap::new();
            if !self.0.lacks_keys() {
                match self.catch_up(&seeds).await {
                    Renewal::Unchanged(found) if !self.is_expelled() => reasons = found,
                    renewal => return renewal,
                }
            }
            let Some(invited) = self.0.invitation() else {
                return Renewal::Unchanged(reasons);
            };
            match self.redeem(invited, &seeds).await {
                Ok(()) => Renewal::Renewed,
                // If the host already has keys, an unreachable inviter is not why it cannot join.
                Err(Unadmitted::Unanswered(_)) if !self.is_due() => Renewal::Unchanged(reasons),
                Err(Unadmitted::Refused(error) | Unadmitted::Unanswered(error)) => {
                    Renewal::Unchanged(BTreeMap::from_iter(
                        seeds.iter().map(|seed| (*seed, error.clone())),
                    ))
                }
            }
        })
    }
}

/// Reason why an invitation could not be redeemed.
pub(crate) enum Unadmitted {
    /// The inviter rejected the invitation.
    Refused(SeedError),
    /// The inviter was not asked, or not reached.
    Unanswered(SeedError),
}

pub(crate) fn failure(kind: SeedErrorKind, reason: impl ToString) -> SeedError {
    let reason = reason.to_string();
    SeedError { kind, reason }
}

impl SeedKeys {
    async fn redeem(&self, invited: Invited, seeds: &[SocketAddr]) -> Result<(), Unadmitted> {
        let store = self.0.clone();
        if !blocking(move || store.can_save()).await {
            let reason = "an invitation works only once, and this host cannot store the key in SIDECAR_STATE_DIR";
            return Err(Unadmitted::Unanswered(failure(
                SeedErrorKind::NotStored,
                reason,
            )));
        }
        redeem_at_any(&self.0, &invited, seeds).await.map(drop)
    }

    async fn catch_up(&self, seeds: &[SocketAddr]) -> Renewal {
        let attempts = seeds.iter().map(async |seed| {
            match self
                .0
                .exchange(*seed, ExpectedHost::Any, Extent::News)
                .await
            {
                // An agent without a host key closes the connection, so try the legacy exchange.
                Err(ExchangeError::Failed(_)) => compat::exchange_at(&self.0, *seed).await,
                outcome => outcome,
            }
        });
        let outcomes = join_all(attempts).await;
        if outcomes.iter().any(Result::is_ok) {
            return Renewal::Renewed;
        }
        // A host that has missed a change is refused by hosts that still show a pass for its key.
        let was_member = self.0.trust().roster.hosts.len() > 1;
        let reasons = seeds.iter().zip(outcomes).filter_map(|(seed, outcome)| {
            let error = match outcome.err()? {
                ExchangeError::Refused(refusal @ Refusal::Expelled(_)) => refused(refusal),
                ExchangeError::Untrusted(Refusal::Expelled(_)) => {
                    failure(SeedErrorKind::Expelled, "that host was expelled")
                }
                ExchangeError::Untrusted(_) | ExchangeError::Compat(_) if was_member => failure(
                    SeedErrorKind::Stranger,
                    "that agent does not have this cluster's key",
                ),
                _ => return None,
            };
            Some((*seed, error))
        });
        Renewal::Unchanged(BTreeMap::from_iter(reasons))
    }
}

/// Presents an invitation to its inviter, which may be at any of the `seeds`.
pub(crate) async fn redeem_at_any(
    store: &Arc<KeyStore>,
    invited: &Invited,
    seeds: &[SocketAddr],
) -> Result<Holding, Unadmitted> {
    let attempt = async |seed| (seed, store.redeem(seed, invited).await);
    // Only the inviter's response matters, so do not wait for unresponsive seeds.
    let mut attempts = FuturesUnordered::from_iter(seeds.iter().copied().map(attempt));
    let mut unanswered = None;
    while let Some((seed, outcome)) = attempts.next().await {
        match outcome {
            Ok(holding) => return Ok(holding),
            Err(ExchangeError::Refused(refusal)) => {
                return Err(Unadmitted::Refused(refused(refusal)));
            }
            Err(ExchangeError::OtherHost) => {}
            Err(error) => unanswered = Some(format!("{seed}: {error}")),
        }
    }
    let inviter = invited.inviter.short();
    Err(Unadmitted::Unanswered(match unanswered {
        Some(error) => failure(
            SeedErrorKind::UNREACHABLE,
            format!(
                "only the inviter, with the fingerprint {inviter}, accepts the invitation, and it was not reached ({error})"
            ),
        ),
        None => failure(
            SeedErrorKind::Uninvited,
            format!(
                "no host in the join line has the key of the inviter, {inviter}: it was reinstalled, or has moved"
            ),
        ),
    }))
}

/// Converts a seed's rejection of this host into a [`SeedError`].
pub(crate) fn refused(refusal: Refusal) -> SeedError {
    let kind = match refusal {
        Refusal::OtherCluster => SeedErrorKind::OtherSettings,
        Refusal::NameTaken(_) => SeedErrorKind::NameTaken,
        _ => SeedErrorKind::Uninvited,
    };
    failure(kind, refusal)
}
