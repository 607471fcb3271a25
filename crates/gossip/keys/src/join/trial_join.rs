//! Tests a join line for `sidecar join`: the host asks the line's cluster for admission while its
//! agent keeps running unchanged.
//!
//! The test uses a *candidate*: a temporary key store that is not saved to disk. The candidate
//! connects just as the agent would after restarting with the join line, and with the same key
//! pair. So an invitation that has admitted the candidate also admits the restarted agent.

use std::{io, net::SocketAddr, sync::Arc};

use cluster_state::join::seeds::{SeedError, SeedErrorKind};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use memberlist::Handle;
use sys::files::state_file::StateDirectory;

use crate::{
    exchange::{ExchangeError, ExpectedPeerName, KeyExchangeOutcome, RosterSyncScope},
    join::{
        key_probe::{ProbeOutcome, ProbeTarget, probe_key},
        seed_key_exchange::{
            RedeemError, redeem_at_any_seed, seed_error, seed_error_from_rejection,
        },
    },
    store::{
        KeyStore, TrialJoinGossipEndpoint,
        startup::{HostIdentitySettings, StartupKeyState, StoredKeysClusterMatch},
    },
    token::JoinToken,
    trust::TrustRejection,
};

/// A temporary key store with which this host tests a join line before adopting it.
#[derive(Debug)]
pub struct JoinLineTester {
    store: Arc<KeyStore>,
    /// Whether the keys on disk belong to the join line's cluster.
    pub cluster: StoredKeysClusterMatch,
}

/// Result of a successful trial join: a member of the cluster has accepted this host.
#[derive(Debug, Default)]
pub struct TrialJoinSuccess {
    /// Why the member could not connect back to the joining host, if it could not.
    pub cannot_connect: Option<String>,
}

impl JoinLineTester {
    /// Prepares the test. The running `gossip` is only used to open connections. Blocks.
    ///
    /// # Errors
    /// If the system has no random numbers.
    pub fn new(
        directory: &StateDirectory,
        token: &JoinToken,
        host: HostIdentitySettings<'_>,
        gossip: Handle,
    ) -> io::Result<Self> {
        let start = StartupKeyState::load(directory, token, host)?;
        let cluster = start.cluster;
        let mut store = KeyStore::new(StateDirectory::default(), token, start)?;
        let address = SocketAddr::new(host.ip, gossip.local_addr().port());
        store.trial_join = Some(TrialJoinGossipEndpoint { gossip, address });
        let store = Arc::new(store);
        Ok(Self { store, cluster })
    }

    /// Whether the join line belongs to a cluster that has expelled this host, and predates the
    /// expulsion.
    pub fn is_expelled(&self) -> bool {
        self.store.own_expulsion().is_some()
    }

    /// Asks the `seeds` for admission. Succeeds as soon as one of them accepts.
    ///
    /// # Errors
    /// The most informative error and the seed that it concerns; `None` if there are no seeds.
    pub async fn ask_seeds_to_admit(
        &self,
        seeds: &[SocketAddr],
    ) -> Result<TrialJoinSuccess, Option<(SocketAddr, SeedError)>> {
        let mut error = None;
        if !self.store.has_unredeemed_invitation() {
            match self.authenticate_to_any_seed(seeds).await {
                Ok(admission) => return Ok(admission),
                Err(found) => error = found,
            }
        }
        let Some(credentials) = self.store.unredeemed_invitation() else {
            return Err(error);
        };
        match redeem_at_any_seed(&self.store, &credentials, seeds).await {
            Ok(key_status) => Ok(TrialJoinSuccess {
                cannot_connect: key_status.cannot_connect,
            }),
            // Attribute the error to the inviter, which an invitation lists as its first seed.
            Err(RedeemError::Refused(error) | RedeemError::Unanswered(error)) => {
                Err(seeds.first().map(|seed| (*seed, error)))
            }
        }
    }

    async fn authenticate_to_any_seed(
        &self,
        seeds: &[SocketAddr],
    ) -> Result<TrialJoinSuccess, Option<(SocketAddr, SeedError)>> {
        let attempt = async |seed| (seed, self.authenticate_to(seed).await);
        let mut attempts = FuturesUnordered::from_iter(seeds.iter().copied().map(attempt));
        let mut found = None;
        while let Some((seed, outcome)) = attempts.next().await {
            match outcome {
                Ok(admission) => return Ok(admission),
                Err(error)
                    if matches!(
                        error.kind,
                        SeedErrorKind::UNREACHABLE | SeedErrorKind::TIMED_OUT
                    ) =>
                {
                    found = found.or(Some((seed, error)));
                }
                // A rejection is more informative than an unreachable seed.
                Err(error) => found = Some((seed, error)),
            }
        }
        Err(found)
    }

    async fn authenticate_to(&self, seed: SocketAddr) -> Result<TrialJoinSuccess, SeedError> {
        match self
            .store
            .exchange_keys_with(seed, ExpectedPeerName::Any, RosterSyncScope::Updates)
            .await
        {
            Ok(KeyExchangeOutcome::Synced(key_status)) => Ok(TrialJoinSuccess {
                cannot_connect: key_status.cannot_connect,
            }),
            Err(ExchangeError::Untrusted(TrustRejection::Expelled(_))) => Err(seed_error(
                SeedErrorKind::SeedExpelled,
                "that host was expelled",
            )),
            Err(ExchangeError::Refused(rejection) | ExchangeError::Untrusted(rejection)) => {
                Err(seed_error_from_rejection(rejection))
            }
            Err(error) if error.is_timeout() => Err(seed_error(SeedErrorKind::TIMED_OUT, error)),
            Err(ExchangeError::Failed(error)) if is_unreachable(&error) => {
                Err(seed_error(SeedErrorKind::UNREACHABLE, error))
            }
            // Fall back to a ping: a host with operator-managed keys does not authorise peers, and
            // a host without a host key closes the connection.
            Ok(KeyExchangeOutcome::ManualKeys(_)) | Err(_) => self.ping(seed).await,
        }
    }

    async fn ping(&self, address: SocketAddr) -> Result<TrialJoinSuccess, SeedError> {
        let document = self.store.key_document();
        let key = document.encrypts_outgoing().then(|| document.primary());
        let (cluster, label) = &self.store.identity().cluster;
        let receiver = ProbeTarget {
            address,
            name: "",
            cluster,
            label,
        };
        match probe_key(key, receiver).await {
            ProbeOutcome::Accepted => Ok(TrialJoinSuccess::default()),
            ProbeOutcome::TimedOut => {
                Err(seed_error(SeedErrorKind::TIMED_OUT, "no answer in time"))
            }
            ProbeOutcome::Rejected | ProbeOutcome::Closed => {
                let reason = format!(
                    "the host at {address} does not use the key in the join line, or its \
                     SIDECAR_GOSSIP_LABEL or SIDECAR_GOSSIP_ALLOW rejects this host"
                );
                Err(seed_error(SeedErrorKind::Uninvited, reason))
            }
        }
    }
}

fn is_unreachable(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    matches!(
        error.kind(),
        ConnectionRefused | HostUnreachable | NetworkUnreachable
    )
}
