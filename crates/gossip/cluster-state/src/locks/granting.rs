//! State machine of a lock grantor: responds to requests from its table, and expires the locks of
//! hosts that have gone. Pure.
//!
//! | from | event | to |
//! |---|---|---|
//! | idle | a lock is granted | counting |
//! | counting | a second has passed, and no lock is left | idle |
//! | counting | a second has passed, and a holder has stopped renewing and its agent is down | probing |
//! | probing | each probe has a result | counting; locks of holders whose machines are up do not age |

use std::{
    collections::{BTreeSet, VecDeque},
    mem,
    net::SocketAddr,
    time::{Duration, Instant},
};

use catalog::Snapshot;
use memberlist::{Member, NodeState};
use tracing::warn;

use super::grant_table::{GrantTable, GrantorRequest, GrantorResponse};

/// Interval of [`GrantTable::age_and_expire_locks`], and the timeout of a probe.
pub(super) const EXPIRY_TICK_INTERVAL: Duration = Duration::from_secs(1);

/// An action that [`LockGrantorStateMachine`] asks its driver to perform.
#[derive(Debug)]
pub enum Action {
    /// Write [`LockGrantorStateMachine::table`] to disk before sending any response.
    Store,
    /// Test whether the machine of this holder is up, and pass the result to
    /// [`LockGrantorStateMachine::handle_probe_result`].
    Probe(String, SocketAddr),
}

/// State machine that grants locks and expires them.
#[derive(Debug)]
pub struct LockGrantorStateMachine {
    table: GrantTable,
    /// Time of the next one-second tick; `None` while there are no locks.
    tick_at: Option<Instant>,
    outstanding_probes: usize,
    /// Lock holders whose agent is down, but whose machine has answered a probe during the current
    /// tick.
    without_agent: BTreeSet<String>,
    actions: VecDeque<Action>,
}

impl LockGrantorStateMachine {
    /// Creates the state machine with the locks that the previous agent had granted.
    pub fn new(table: GrantTable, now: Instant) -> Self {
        Self {
            table,
            tick_at: Some(now),
            outstanding_probes: 0,
            without_agent: BTreeSet::new(),
            actions: VecDeque::new(),
        }
    }

    /// The granted locks.
    pub fn table(&self) -> &GrantTable {
        &self.table
    }

    /// Returns the next action. Poll until `None` after every input.
    pub fn poll(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Time of the next call to [`LockGrantorStateMachine::handle_timeout`].
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.tick_at.filter(|_| self.outstanding_probes == 0)
    }

    /// Handles a lock request and returns the response; `None` if the request exceeds the limits.
    pub fn handle_request(
        &mut self,
        request: &GrantorRequest,
        now: Instant,
    ) -> Option<GrantorResponse> {
        let earlier = self.table.len();
        let response = self.table.apply_request(request);
        if self.table.len() != earlier {
            self.actions.push_back(Action::Store);
            self.tick_at.get_or_insert(now + EXPIRY_TICK_INTERVAL);
        }
        response
    }

    /// Ages the locks by one second if a tick is due, however late the call is. `members` are those
    /// that are alive or suspect.
    pub fn handle_timeout(&mut self, members: &[Member], catalog: &Snapshot, now: Instant) {
        if self.poll_timeout().is_none_or(|due| now < due) {
            return;
        }
        let ended = self
            .table
            .age_and_expire_locks(&mem::take(&mut self.without_agent));
        if !ended.is_empty() {
            self.actions.push_back(Action::Store);
        }
        for (job, holder) in ended {
            warn!(job, holder, "a lock expired: its host no longer renews it");
        }
        self.tick_at = (self.table.len() > 0).then(|| now + EXPIRY_TICK_INTERVAL);
        for (host, address) in self.table.holders_not_renewing() {
            if is_agent_down(&host, address, members, catalog) {
                self.outstanding_probes += 1;
                self.actions.push_back(Action::Probe(host, address));
            }
        }
    }

    /// Handles the result of an [`Action::Probe`].
    pub fn handle_probe_result(&mut self, host: String, is_up: bool) {
        self.outstanding_probes -= 1;
        if is_up {
            self.without_agent.insert(host);
        }
    }
}

/// Whether a lock holder's agent seems to be down while its machine may still run the job.
///
/// Returns `false` if the agent is alive, since it then renews the locks that it needs. Also
/// returns `false` if another member has taken over the address, or if the host has left the
/// cluster, which includes removal by `members --forget`.
fn is_agent_down(host: &str, address: SocketAddr, members: &[Member], snapshot: &Snapshot) -> bool {
    if let Some(member) = members.iter().find(|member| member.name == host) {
        return member.state == NodeState::Suspect;
    }
    let has_left = snapshot
        .departed
        .get(host)
        .is_some_and(|host| !host.is_dead());
    let is_reused = members.iter().any(|member| member.addr == address);
    !has_left && !is_reused
}
