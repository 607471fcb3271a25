//! An orderly shutdown and the next boot, in the order of the systemd units: see "Boots and shutdowns" in
//! `docs/guides/production.md`.
//!
//! Only the host's published port and the connections to its instances may fail. Its own clients must be served until the
//! daemon has stopped, and again from their start.

use std::thread::sleep;

use rustix::process::Signal;

use super::{
    STEP_TIMEOUT,
    cluster::{Cluster, lock},
    events::CLOSED_WITHIN,
    judge::Condition,
    layout::{HOSTS, PRIMARY_HOST},
    node::Node,
    now,
    schedule::Event,
};
use crate::Exit;

impl Cluster<'_> {
    /// Needs a round of its own, since it does not hold its locks between the steps.
    pub(super) fn shut_down_and_boot(&self, event: &Event) {
        let (host, begun) = (event.host, now());
        let (names, ids) = self.instances_on(host);
        let conditions = Vec::from_iter(
            names
                .into_iter()
                .flat_map(|name| [Condition::Drained(name.clone()), Condition::Ending(name)]),
        );

        self.with_node(event, Node::withdraw);
        self.step(format!("  {} has withdrawn its instances", HOSTS[host]));
        for condition in &conditions {
            self.begin(condition.clone());
        }
        // "The last instance of a service serves until it ends", and the store may be on this host.
        self.check_writes();
        self.begin(Condition::IngressDown(host));
        self.power_off(host);
        sleep(event.hold);

        for condition in &conditions {
            self.end(condition);
        }
        self.boot(host);
        // All containers have to return without help: unlike a drain, the withdrawal does not outlast the boot.
        for id in ids {
            self.retry(host, &format!("wait {id} --timeout 5s"));
        }
        if host == PRIMARY_HOST {
            lock(&self.journal).span(begun, now() + CLOSED_WITHIN, Condition::PrimaryAway);
        }
        self.await_site();
        self.end(&Condition::IngressDown(host));
    }

    /// Names and IDs of the services' containers on a host.
    fn instances_on(&self, host: usize) -> (Vec<String>, Vec<String>) {
        let services = Vec::from_iter(self.services.iter().map(lock));
        services
            .iter()
            .flat_map(|containers| containers.iter())
            .filter(|container| container.host == host)
            .map(|container| (container.name.clone(), container.id().expect("it runs")))
            .unzip()
    }

    fn power_off(&self, host: usize) {
        lock(&self.daemons[host]).end(Signal::TERM, STEP_TIMEOUT);
        self.step(format!("  the engine of {} has stopped", HOSTS[host]));
        let mut node = lock(&self.nodes[host]);
        node.client = None;
        node.stop(Signal::TERM);
        assert_eq!(
            node.agent().exit_status(),
            Some(Exit::Code(0)),
            "after SIGTERM"
        );
        self.lab.cut_power(host);
        node.forget_programs();
        self.step(format!("  {} is off", HOSTS[host]));
    }

    fn boot(&self, host: usize) {
        let (mut daemon, mut node) = (lock(&self.daemons[host]), lock(&self.nodes[host]));
        self.lab.set_link_up(host, true);
        node.boot();
        self.step(format!("  {} routes; its engine starts", HOSTS[host]));
        daemon.reboot(self.lab, self.lab.host(host));
        self.start_host_client(host, &mut node);
        daemon.wait_within(STEP_TIMEOUT);
    }
}
