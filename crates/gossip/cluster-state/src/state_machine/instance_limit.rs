//! Limits how many instances and ports this agent announces under each host name. Pure.
//!
//! Agents enforce the same limits on the records that they receive, but older agents and Go
//! Sidecars do not. So the excess never leaves this host: an instance over the port limit is
//! announced without ports, and one over the instance limit is not announced at all. Instances that
//! are already announced keep their share of the quota.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use catalog::{HostLoad, INSTANCES_PER_HOST_MAX, InstanceRecord, PORTS_PER_HOST_MAX};
use health::LocalInstanceUpdate;
use problem::Problem;

/// Delay between the removal of an instance and handing its quota to waiting instances. The delay
/// avoids announcing waiting instances that are about to be removed too.
const QUOTA_HANDOVER_DELAY: Duration = Duration::from_secs(1);

/// Enforces the per-host limits of instances and ports on the instances that this agent announces.
#[derive(Debug, Default)]
pub(crate) struct InstanceQuota {
    /// Host and number of ports of each announced instance, by ID.
    shares: BTreeMap<String, (String, usize)>,
    loads: BTreeMap<String, HostLoad>,
    /// Latest update of each instance that a limit keeps from being announced, or from being
    /// announced with its ports. Keyed by host and ID.
    waiting: BTreeMap<String, BTreeMap<String, LocalInstanceUpdate>>,
    retry_at: Option<Instant>,
}

impl InstanceQuota {
    /// Applies the per-host limits to an instance update. Returns the update unchanged if it fits.
    /// Returns it without its ports if only the port limit is exceeded. Returns `None` if the
    /// instance limit is exceeded.
    pub(crate) fn apply_limits_to_update(
        &mut self,
        mut update: LocalInstanceUpdate,
        now: Instant,
    ) -> Option<LocalInstanceUpdate> {
        if let LocalInstanceUpdate::Gone { id } = &update {
            if self
                .waiting
                .values()
                .any(|waiting| waiting.contains_key(id))
            {
                // The excess instances are being removed, so restart the delay.
                self.retry_at = None;
            }
            self.release_instance_quota(id);
            self.schedule_retry(now);
        }
        let Some(record) = record_of(&mut update) else {
            return Some(update);
        };
        let (host, id) = (record.hostname.clone(), record.id.clone());
        let mut ports = record.port_list().len();
        let previous = self.release_instance_quota(&id);
        let load = self.loads.entry(host.clone()).or_default();
        if load.is_at_instance_limit() || !load.has_capacity_for_ports(ports) {
            let waiting = self.waiting.entry(host.clone()).or_default();
            waiting.insert(id.clone(), update.clone());
            if load.is_at_instance_limit() {
                return None;
            }
            record_of(&mut update)?.ports = Some(Vec::new());
            ports = 0;
        }
        load.add_instance(ports);
        if previous > ports {
            self.schedule_retry(now);
        }
        self.shares.insert(id, (host, ports));
        Some(update)
    }

    /// Releases the quota that an instance uses. Returns the number of ports that this frees.
    fn release_instance_quota(&mut self, id: &str) -> usize {
        self.waiting.retain(|_, waiting| {
            waiting.remove(id);
            !waiting.is_empty()
        });
        let Some((host, ports)) = self.shares.remove(id) else {
            return 0;
        };
        if let Some(load) = self.loads.get_mut(&host) {
            load.remove_instance(ports);
            if load.instances == 0 {
                self.loads.remove(&host);
            }
        }
        ports
    }

    fn schedule_retry(&mut self, now: Instant) {
        if !self.waiting.is_empty() {
            self.retry_at.get_or_insert(now + QUOTA_HANDOVER_DELAY);
        }
    }

    /// Time at which [`Self::take_fitting_updates`] has work to do.
    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Returns the updates of waiting instances that now fit within the limits.
    pub(crate) fn take_fitting_updates(&mut self, now: Instant) -> Vec<LocalInstanceUpdate> {
        if self.retry_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let waiting = std::mem::take(&mut self.waiting).into_values().flatten();
        let admitted = waiting.filter_map(|(id, update)| {
            let share = self.shares.get(&id).cloned();
            let update = self.apply_limits_to_update(update, now)?;
            (self.shares.get(&id) != share.as_ref()).then_some(update)
        });
        admitted.collect()
    }

    /// Returns the problems of local instances over the quota, and of the `overloaded` hosts in the
    /// catalog.
    pub(crate) fn problems<'a>(
        &self,
        overloaded: impl Iterator<Item = (&'a str, HostLoad)>,
    ) -> Vec<Problem> {
        let own = self.waiting.iter().map(|(host, waiting)| {
            let count = waiting.len();
            instance_limit_problem(host).with_cause(format!(
                "it announces {count} of its instances without ports, or not at all"
            ))
        });
        let others = overloaded.filter(|(host, _)| !self.waiting.contains_key(*host));
        let others = others.map(|(host, HostLoad { instances, ports })| {
            instance_limit_problem(host).into_warning().with_cause(format!(
                "it announces at least {instances} instances with {ports} ports, and the excess is not routed"
            ))
        });
        own.chain(others).collect()
    }
}

fn instance_limit_problem(host: &str) -> Problem {
    let what = format!(
        "{host} has reached the per-host limit: {INSTANCES_PER_HOST_MAX} instances, or {PORTS_PER_HOST_MAX} ports in all"
    );
    Problem::failed("services", what)
        .with_subject(host)
        .with_remedy(
            "move some containers, pods or static services to another host; the limit cannot be \
         raised",
        )
}

fn record_of(update: &mut LocalInstanceUpdate) -> Option<&mut InstanceRecord> {
    match update {
        LocalInstanceUpdate::Present { record, .. }
        | LocalInstanceUpdate::Crashed { record, .. } => Some(record),
        LocalInstanceUpdate::Gone { .. } | LocalInstanceUpdate::Listed(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering::Relaxed;

    use catalog::{Status, json};

    use super::*;
    use crate::test_cluster::{TestCluster, health_checked_update, now, service};

    const LARGE: usize = 1024;
    /// Number of large instances that a host can have beside a small one.
    const FITTING: usize = PORTS_PER_HOST_MAX / LARGE - 1;

    fn instance(host: &str, number: usize, ports: usize) -> InstanceRecord {
        let mut record = service(host, &format!("{number:05}"), 0, Status::Alive);
        let mut port = record.port_list()[0].clone();
        port.service_port = 0;
        record.ports = Some(vec![port; ports]);
        record
    }

    fn gone(number: usize) -> LocalInstanceUpdate {
        let id = format!("{number:05}");
        LocalInstanceUpdate::Gone { id }
    }

    /// Number of ports that `host` holds in the record of an instance of `h0`.
    fn ports_held(lab: &TestCluster, host: usize, number: usize) -> usize {
        let replica = lab.hosts[host].core.replica();
        let record = replica.record("h0", &format!("{number:05}"));
        record.unwrap().port_list().len()
    }

    #[test]
    fn excess_ports_stay_on_their_host_until_there_is_room() {
        let mut lab = TestCluster::new(&[0, 0]);
        lab.join(1, 0);
        for number in 0..=FITTING {
            lab.apply_local_update(0, health_checked_update(instance("h0", number, LARGE)));
        }
        lab.advance_time(QUOTA_HANDOVER_DELAY * 2);
        assert_eq!(ports_held(&lab, 1, FITTING - 1), LARGE);
        assert_eq!(ports_held(&lab, 1, FITTING), 0);
        let [problem] = &lab.hosts[0].core.per_host_limit_problems()[..] else {
            panic!("expected one problem");
        };
        assert!(
            problem
                .what
                .starts_with("h0 has reached the per-host limit")
        );

        lab.apply_local_update(0, gone(0));
        lab.advance_time(QUOTA_HANDOVER_DELAY * 2);
        assert_eq!(ports_held(&lab, 1, FITTING), LARGE);
        assert_eq!(lab.hosts[0].core.per_host_limit_problems(), []);
    }

    #[test]
    fn receivers_of_an_unlimited_host_report_it_and_agree() {
        let mut lab = TestCluster::new(&[0, 0]);
        lab.join(1, 0);
        lab.advance_time(QUOTA_HANDOVER_DELAY);
        // Each receiver gets the first records in another order, and the others from its peer.
        for (host, first) in [(0, 0..FITTING + 2), (1, 2..FITTING + 4)] {
            for number in first {
                let mut record = instance("old", number, LARGE);
                record.updated = lab.with_machine(host, |_, now| now.wall);
                lab.receive(host, json::encode_record(&record).into());
            }
        }
        lab.advance_time(Duration::from_secs(2));
        let activity = |lab: &TestCluster| {
            let counters = lab.hosts.iter().map(|host| &host.counters);
            let counts = counters.flat_map(|all| [&all.exchanges_different, &all.changes]);
            Vec::from_iter(counts.map(|count| count.load(Relaxed)))
        };
        let before = activity(&lab);
        lab.advance_time(Duration::from_secs(60));
        assert_eq!(activity(&lab), before);
        for host in &lab.hosts {
            let services = host.core.snapshot().hosts["old"].instances();
            let ports = Vec::from_iter(services.map(|service| service.port_list().len()));
            assert_eq!(ports, [&[LARGE; FITTING + 1][..], &[0; 3]].concat());
            assert_eq!(host.core.per_host_limit_problems()[0].subject, "old");
        }
    }

    #[test]
    fn excess_instances_wait_and_other_hosts_have_their_own_quota() {
        let (mut quota, start) = (InstanceQuota::default(), now(0).monotonic);
        let update = |host, number| health_checked_update(instance(host, number, 1));
        for number in 0..INSTANCES_PER_HOST_MAX {
            assert!(
                quota
                    .apply_limits_to_update(update("a", number), start)
                    .is_some()
            );
        }
        let [late, ended, elsewhere] = [0, 1, 2].map(|more| INSTANCES_PER_HOST_MAX + more);
        assert_eq!(quota.apply_limits_to_update(update("a", late), start), None);
        assert_eq!(
            quota.apply_limits_to_update(update("a", ended), start),
            None
        );
        assert!(
            quota
                .apply_limits_to_update(update("b", elsewhere), start)
                .is_some()
        );
        assert!(
            quota
                .apply_limits_to_update(update("a", 7), start)
                .is_some()
        );
        quota.apply_limits_to_update(gone(0), start);
        quota.apply_limits_to_update(gone(ended), start + QUOTA_HANDOVER_DELAY / 2);
        assert_eq!(quota.take_fitting_updates(start + QUOTA_HANDOVER_DELAY), []);
        let admitted = quota.take_fitting_updates(start + QUOTA_HANDOVER_DELAY * 2);
        assert_eq!(admitted, [update("a", late)]);
        assert_eq!(quota.next_deadline(), None);
    }
}
