//! Maintains the list of [silent hosts](SilentHost): those that were just declared dead and may
//! still return.

use std::{net::SocketAddr, sync::Arc};

use super::{CatalogState, Moment};
use crate::{HostDeathGraceStage, InstanceRecord, SILENT_HOST_GRACE_PERIOD, SilentHost};

impl CatalogState {
    /// Starts the grace period of a member that has stopped responding at `address`; see
    /// [`SilentHost`]. Must be called before [`CatalogState::mark_member_down`].
    pub fn start_grace_period(&mut self, name: &str, address: SocketAddr, now: Moment) {
        let Some(host) = self.view.hosts.get(name) else {
            return;
        };
        let serves = |instance: &&Arc<InstanceRecord>| instance.is_alive_or_draining();
        let instances = Vec::from_iter(host.instances().filter(serves).cloned());
        if instances.is_empty() {
            return;
        }
        let silent = Arc::new(SilentHost {
            address,
            instances,
            stage: HostDeathGraceStage::Alleged,
            since: now.monotonic,
        });
        Arc::make_mut(&mut self.view.silent).insert(host.name.clone(), silent);
    }

    /// Stops waiting for a host that was just declared dead to return; see [`SilentHost`]. Does
    /// nothing if the host is not in that grace period.
    pub fn end_grace_period(&mut self, name: &str) {
        if !self.view.silent.contains_key(name) {
            return;
        }
        Arc::make_mut(&mut self.view.silent).remove(name);
        self.set_tunnel_endpoint(name, None);
        self.view.version += 1;
    }

    /// Advances the grace period of hosts that were just declared dead: confirms a death that was
    /// not refuted in time, and drops hosts whose grace period has ended.
    pub(super) fn advance_grace_periods(&mut self, now: Moment) {
        self.unmark_silent_hosts_where(|host| {
            host.since + SILENT_HOST_GRACE_PERIOD <= now.monotonic
        });
        let hosts = Arc::make_mut(&mut self.view.silent).values_mut();
        for host in hosts.filter(|host| host.grace_stage_deadline() <= now.monotonic) {
            Arc::make_mut(host).stage = HostDeathGraceStage::Confirmed;
            self.view.version += 1;
        }
    }

    pub(super) fn unmark_silent_hosts_where(&mut self, is_over: impl Fn(&SilentHost) -> bool) {
        let silent = self.view.silent.clone();
        for (name, _) in silent.iter().filter(|(_, host)| is_over(host)) {
            self.end_grace_period(name);
        }
    }

    /// Handles a `record` that changes an instance of a host that was just declared dead. The
    /// instance is removed from the list of that host's last known instances, which routing uses
    /// while it waits for the host to return.
    ///
    /// Such records can still arrive: a peer that can reach the host may relay a failed health
    /// check.
    pub(super) fn update_silent_host(&mut self, record: &InstanceRecord) {
        if let Some(host) = Arc::make_mut(&mut self.view.silent).get_mut(&*record.hostname) {
            let instances = &mut Arc::make_mut(host).instances;
            instances
                .retain(|known| known.id != record.id || !known.differs_ignoring_timestamp(record));
        }
    }
}
