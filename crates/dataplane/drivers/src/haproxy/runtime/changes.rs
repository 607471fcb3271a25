//! Changes HAProxy without a reload: sends the planned commands to its admin socket, and reads its
//! state back to verify them.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    plan::{self, AdminSocketCommand, DesiredBackends, ObservedHaproxyState},
    rotation,
    state::{self, CommandOutcome},
};
use crate::haproxy::{error::HaproxyError, reconciliation::ReconcileScope, socket::AdminSession};

/// Maximum number of times that commands are planned and sent in one reconciliation. Several rounds
/// may be needed, because one round can free pre-allocated backends that the next one assigns.
const PLANNING_ROUNDS_MAX: usize = 4;
/// Maximum number of changed pools (pre-allocated backends) whose state is read back from HAProxy
/// one by one. If more have changed, HAProxy's whole state is read.
const POOL_REREADS_MAX: usize = 8;
/// Maximum number of server deletions that one reconciliation attempts.
const DELETIONS_PER_PASS_MAX: usize = 500;

/// Sends commands until HAProxy reaches the desired state, beginning with those of `plan`. Returns
/// the service ports for which no pre-allocated backend was free.
pub(super) async fn converge(
    session: &mut AdminSession,
    mut plan: plan::AdminCommandPlan,
    observed: &mut ObservedHaproxyState,
    wanted: &DesiredBackends,
    scope: ReconcileScope,
    hostname: &str,
) -> Result<Vec<u16>, HaproxyError> {
    let mut rejection = None;
    let (mut touched, mut added) = (BTreeSet::new(), BTreeMap::<_, BTreeSet<_>>::new());
    for _ in 0..PLANNING_ROUNDS_MAX {
        if plan.changes.is_empty() {
            for (pool, servers) in &observed.pools {
                let commands = added
                    .get(pool)
                    .map(|added| rotation::commands(*pool, servers, added, hostname));
                for command in commands.into_iter().flatten() {
                    session.send(&command.to_string()).await?;
                }
            }
            if scope == ReconcileScope::Change {
                plan.cleanup
                    .retain(|command| command.pool().is_some_and(|pool| touched.contains(&pool)));
            }
            delete_drained_servers(session, observed, &plan.cleanup).await?;
            return Ok(plan.unplaced.into_keys().collect());
        }
        for command in &plan.changes {
            let response = session.send(&command.to_string()).await?;
            if let CommandOutcome::Rejected(reason) =
                state::parse_command_outcome(command, &response)
            {
                rejection = Some(format!("\"{command}\": {reason:?}"));
            }
            touched.extend(command.pool());
            if let AdminSocketCommand::AddServer(pool, name, ..) = command {
                added.entry(*pool).or_default().insert(name.clone());
            }
        }
        if touched.len() > POOL_REREADS_MAX || rejection.is_some() {
            *observed = state::read(session).await?;
        } else {
            state::reread_port_map_and_pools(session, observed, &touched).await?;
        }
        plan = plan::plan_commands(observed, wanted);
    }
    let rejection =
        rejection.unwrap_or_else(|| "all changes, although it reported success".to_owned());
    Err(HaproxyError::CommandRejected(rejection))
}

/// Deletes disabled servers once their last connection has closed. If the server's host has stopped
/// acknowledging packets, kills those connections.
async fn delete_drained_servers(
    session: &mut AdminSession,
    observed: &mut ObservedHaproxyState,
    deletions: &[AdminSocketCommand],
) -> Result<(), HaproxyError> {
    let lost = std::sync::LazyLock::new(unresponsive_tcp_peers);
    for command in deletions.iter().take(DELETIONS_PER_PASS_MAX) {
        let response = session.send(&command.to_string()).await?;
        match (state::parse_command_outcome(command, &response), command) {
            (CommandOutcome::Rejected(reason), _) => {
                return Err(HaproxyError::CommandRejected(format!(
                    "\"{command}\": {reason:?}"
                )));
            }
            (CommandOutcome::Busy, AdminSocketCommand::DeleteServer(pool, name)) => {
                let servers = observed.pools.get(pool);
                let address = servers.and_then(|servers| servers.get(name)?.address);
                if address.is_some_and(|address| lost.contains(&address)) {
                    let command = format!("shutdown sessions server {pool}/{name}");
                    session.send(&command).await?;
                }
            }
            _ => observed.simulate_command(command),
        }
    }
    Ok(())
}

fn unresponsive_tcp_peers() -> BTreeSet<std::net::SocketAddr> {
    #[cfg(target_os = "linux")]
    match proxy::tcp_acks::peers_that_stopped_acking() {
        Ok(peers) => return peers,
        Err(error) => tracing::debug!(%error, "cannot read the state of HAProxy's connections"),
    }
    BTreeSet::new()
}
