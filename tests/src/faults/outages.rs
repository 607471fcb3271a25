//! Short outages of a host and of a path. In a round of their own, they must not cost a session or a primary.

use std::{thread::sleep, time::Duration};

use rustix::process::Signal;

use super::{
    cluster::{Cluster, lock},
    judge::Condition,
    layout::HOSTS,
    now,
    schedule::Event,
};

/// The longest "short outage" of `docs/discovery/failover.md`.
const OUTAGE_MAX: Duration = Duration::from_secs(8);

impl Cluster<'_> {
    /// Takes the link of a host away, and freezes its agent and proxies.
    pub(super) fn pause_host(&self, event: &Event) {
        let _partition = lock(&self.partition);
        self.with_node(event, |node| {
            let begun = now();
            self.lab.partition(&[event.host]);
            node.signal_programs(Signal::STOP);
            sleep(event.hold);
            self.lab.partition(&[]);
            node.signal_programs(Signal::CONT);
            self.excuse_if_long(begun);
        });
    }

    /// Drops all that the other host begins to send to the host. Its replies pass.
    pub(super) fn cut_one_way(&self, event: &Event) {
        let _filter = lock(&self.filters[event.host]);
        self.announce(
            event,
            &format!("{} to {}", HOSTS[event.other_host], HOSTS[event.host]),
        );
        let (host, source) = (
            self.lab.host(event.host),
            self.lab.host(event.other_host).ip,
        );
        let rules = format!(
            "table inet one_way {{ chain incoming {{ type filter hook prerouting priority -150; \
             ip saddr {source} ct direction original drop; }}; }}"
        );
        let begun = now();
        host.output(&["nft", &rules]);
        sleep(event.hold);
        host.output(&["nft", "delete table inet one_way"]);
        self.excuse_if_long(begun);
    }

    /// A busy machine may stretch an outage beyond the promise. The rest of the round then counts as one of faults.
    fn excuse_if_long(&self, begun: Duration) {
        let length = now().saturating_sub(begun);
        self.step(format!("  the outage has lasted {length:.1?}"));
        if length > OUTAGE_MAX {
            lock(&self.journal).begin(begun, Condition::Faults);
        }
    }
}
