//! Persists, for the next agent, whether each local service holds its service ports or waits for
//! another service to release them.
//!
//! The records in the cluster also show which services wait. But those records are lost when all
//! agents restart together, and they do not show whether an instance was ever healthy.

use std::{collections::BTreeMap, time::Duration};

use catalog::ServicePortClaim;
use routes::LocalPortClaimState;
use serde::{Deserialize, Serialize};
use sys::{
    files::state_file::{RecoveryPolicy, StateDirectory, StateFile},
    task::changed_or_shutdown,
};
use tokio::{sync::watch, time::sleep};
use tokio_util::sync::CancellationToken;

const PORT_CLAIMS_FILE: StateFile = StateFile {
    name: "claims.json",
    version: 1,
    // About a hundred bytes for each claim.
    bytes_max: 16 << 20,
    // A stale file is worse than none: it could make a service wait for a service port that is
    // already routed to it.
    recovery: RecoveryPolicy::MustBeFresh,
    consequence_if_lost: "only the cluster remembers which services own their ports",
};

/// After writing the file, wait this long per entry before writing it again. There is one entry for
/// each service port that a local service uses. This keeps CPU use low during a burst of changes,
/// however large the file is. With a hundred entries, the wait is 10 ms.
const WRITE_DELAY_PER_CLAIM: Duration = Duration::from_micros(100);

/// For each service port of each local service, whether the service holds the port or waits for it,
/// as stored for the next agent.
pub type StoredPortClaims = BTreeMap<ServicePortClaim, LocalPortClaimState>;

#[derive(Serialize, Deserialize)]
struct PortClaimsFile {
    claims: Vec<ClaimsFileEntry>,
}

#[derive(Serialize, Deserialize)]
struct ClaimsFileEntry {
    #[serde(flatten)]
    claim: ServicePortClaim,
    #[serde(rename = "tenure")]
    local_state: LocalPortClaimState,
}

/// Loads which service ports the local services held or waited for under the previous agent. The
/// result is empty if there is no readable file. Blocks.
pub fn load(directory: &StateDirectory) -> StoredPortClaims {
    let document = directory.load_json::<PortClaimsFile>(PORT_CLAIMS_FILE);
    let entries = document.into_iter().flat_map(|document| document.claims);
    entries
        .map(|entry| (entry.claim, entry.local_state))
        .collect()
}

/// Stores which service ports the local services hold or wait for, after each change and a last
/// time at `shutdown`.
pub async fn persist_changes(
    directory: StateDirectory,
    mut claims_rx: watch::Receiver<StoredPortClaims>,
    shutdown: CancellationToken,
) {
    while changed_or_shutdown(&mut claims_rx, &shutdown).await {
        let local_claims = claims_rx.borrow_and_update().clone();
        let delay = WRITE_DELAY_PER_CLAIM.mul_f64(local_claims.len() as f64);
        directory
            .save_json(PORT_CLAIMS_FILE, &to_file_format(local_claims))
            .await;
        shutdown.run_until_cancelled(sleep(delay)).await;
    }
}

fn to_file_format(local_claims: StoredPortClaims) -> PortClaimsFile {
    let entries = local_claims.into_iter();
    let claims = entries
        .map(|(claim, local_state)| ClaimsFileEntry { claim, local_state })
        .collect();
    PortClaimsFile { claims }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn format_is_stable() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        assert!(load(&directory).is_empty());
        let content = concat!(
            r#"{"claims":[{"protocol":"tcp","port":5432,"service":"db","mode":"tcp","tenure":"holding"},"#,
            r#"{"protocol":"udp","port":53,"service":"dns","mode":null,"tenure":"waiting"}]}"#
        );
        fs::write(path.path().join(PORT_CLAIMS_FILE.name), content).unwrap();
        let loaded = to_file_format(load(&directory));
        assert_eq!(serde_json::to_string(&loaded).unwrap(), content);
    }

    #[tokio::test(start_paused = true)]
    async fn changes_wait_for_the_pause_or_the_shutdown() {
        let path = tempfile::tempdir().unwrap();
        let directory = StateDirectory::open(path.path(), true);
        let claim = |port| ServicePortClaim {
            protocol: catalog::Protocol::Udp,
            port,
            service: "dns".to_owned(),
            mode: None,
        };
        let claims = |count| {
            let states = (1..=count).map(|port| (claim(port), LocalPortClaimState::Holding));
            StoredPortClaims::from_iter(states)
        };
        let (claims_tx, claims_rx) = watch::channel(StoredPortClaims::new());
        let shutdown = CancellationToken::new();
        let keeper = tokio::spawn(persist_changes(
            directory.clone(),
            claims_rx,
            shutdown.clone(),
        ));
        // The paused clock stands still during a write.
        let step = WRITE_DELAY_PER_CLAIM * 600;
        for (count, stored) in [(1000, 1000), (1001, 1001), (1002, 1001)] {
            claims_tx.send_replace(claims(count));
            sleep(step).await;
            assert_eq!(load(&directory).len(), stored);
        }
        shutdown.cancel();
        keeper.await.unwrap();
        assert_eq!(load(&directory), claims(1002));
    }

    #[test]
    fn files_of_released_versions_survive() {
        sys::release_fixtures::assert_state_round_trips(PORT_CLAIMS_FILE, |directory| {
            PORT_CLAIMS_FILE.encode(&to_file_format(load(directory)))
        });
    }
}
