//! Packets that vanish on the bridge. No host gets an error, and no host's firewall takes part.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::Duration,
};

use super::Lab;
use crate::tools;

/// Drops IPv4 packets from and to a host, for as long as it exists.
#[derive(Debug)]
#[must_use]
pub struct PacketFilter<'lab> {
    lab: &'lab Lab,
    table: String,
}

impl Lab {
    /// Drops the packets of a host that match this condition of `nft`. A `numgen` in it counts each direction separately.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn drop_packets(&self, number: usize, condition: &str) -> PacketFilter<'_> {
        self.filter(number, condition, "")
    }

    /// Drops 2% of the packets of a host. It takes every 50th, so that no run has the bad luck of a series of losses.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn drop_few_packets(&self, number: usize) -> PacketFilter<'_> {
        self.drop_packets(number, "numgen inc mod 50 == 0")
    }

    /// Drops all packets of a host for this time, and then returns. The kernel ends the outage, so a busy machine cannot
    /// prolong it.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn interrupt(&self, number: usize, length: Duration) {
        let timeout = format!("timeout {}ms", length.as_millis());
        let _filter = self.filter(number, "", &timeout);
        thread::sleep(length);
    }

    fn filter(&self, number: usize, condition: &str, timeout: &str) -> PacketFilter<'_> {
        static TABLES: AtomicUsize = AtomicUsize::new(0);
        let table = format!("table bridge t{}", TABLES.fetch_add(1, Ordering::Relaxed));
        let port = &self.ports[number][0];
        let [from, to] = ["iifname", "oifname"]
            .map(|side| format!("{side} @ports meta protocol ip {condition} counter drop"));
        let filter = PacketFilter { lab: self, table };
        tools::require("nft");
        tools::run(&filter.nft(&format!(
            "{} {{ set ports {{ type ifname; flags timeout; elements = {{ \"{port}\" {timeout} }}; }}; \
             chain passing {{ type filter hook forward priority 0; {from}; {to}; }}; }}",
            filter.table
        )));
        filter
    }
}

impl PacketFilter<'_> {
    /// Number of packets that it has dropped.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn dropped(&self) -> usize {
        let rules = tools::run(&self.nft(&format!("list {}", self.table)));
        let counters = rules.split("packets ").skip(1);
        counters
            .filter_map(|counter| counter.split(' ').next()?.parse::<usize>().ok())
            .sum()
    }

    fn nft<'a>(&'a self, command: &'a str) -> [&'a str; 6] {
        ["ip", "netns", "exec", &self.lab.bridge, "nft", command]
    }
}

impl Drop for PacketFilter<'_> {
    fn drop(&mut self) {
        tools::output(&self.nft(&format!("delete {}", self.table)));
    }
}
