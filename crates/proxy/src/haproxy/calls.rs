//! Calls that HAProxy has counted, by service.
//!
//! A backend counts each request or connection once, whatever its retries, and also its own 503. The counters belong to
//! one process: a new one begins at zero, and the last calls of its predecessor are lost unless they were collected before.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use tokio::time::Instant;

use super::stat::{Table, named_port};
use crate::calls::{Calls, Unit, increase};

/// State of the last reading.
#[derive(Debug)]
pub(super) struct Ledger {
    /// Process ID and uptime of the process that was read.
    process: Option<(u32, Duration)>,
    read_at: Instant,
    /// ServicePorts by pool, in runtime mode.
    pub(super) pools: HashMap<String, u16>,
    /// By the name of the backend, or of a frontend without one.
    proxies: HashMap<String, Counts>,
    /// Calls that no reader has taken yet, by service.
    untaken: BTreeMap<String, Calls>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Counts {
    service: Option<String>,
    unit: Unit,
    total: u64,
    errors: u64,
    open: u64,
}

impl Default for Ledger {
    fn default() -> Self {
        Self {
            process: None,
            read_at: Instant::now(),
            pools: HashMap::new(),
            proxies: HashMap::new(),
            untaken: BTreeMap::new(),
        }
    }
}

impl Ledger {
    pub(super) fn has_reader(&self) -> bool {
        self.process.is_some()
    }

    /// Whether the last reading was of this process. In a container, a new process may have the ID of the last one.
    pub(super) fn is_of(&self, (pid, uptime): (u32, Duration)) -> bool {
        self.process
            .is_some_and(|(known, earlier)| known == pid && earlier <= uptime)
    }

    /// Enters a reading that `began` at this time. If it `is_partial`, the other proxies have no service and no new calls.
    pub(super) fn enter(
        &mut self,
        process: (u32, Duration),
        began: Instant,
        proxies: HashMap<String, Counts>,
        is_partial: bool,
    ) {
        let is_same = self.is_of(process);
        // The counts of an older process, such as a replaced one that still answers, are of any age.
        let is_recent = is_same || process.1 <= self.read_at.elapsed();
        (self.process, self.read_at) = (Some(process), began);
        if !is_same {
            self.proxies.clear();
        }
        for calls in self.untaken.values_mut() {
            calls.open = 0;
        }
        for (name, counts) in proxies.iter().filter(|_| is_recent) {
            let earlier = self.proxies.get(name).cloned().unwrap_or_default();
            let service = match (earlier.service, &counts.service) {
                // The counters do not show which calls were made before the proxy changed its service.
                (Some(former), Some(service)) if former != *service => continue,
                (Some(service), _) => service,
                (None, Some(service)) => service.clone(),
                (None, None) => continue,
            };
            let calls = self.untaken.entry(service).or_default();
            calls.total += increase(counts.total, earlier.total);
            calls.errors += increase(counts.errors, earlier.errors);
            calls.open += counts.open;
            calls.unit = calls.unit.max(counts.unit);
        }
        if !is_partial {
            self.proxies.clear();
        }
        self.proxies.extend(proxies);
        self.untaken
            .retain(|_, calls| calls.total > 0 || calls.errors > 0 || calls.open > 0);
    }

    pub(super) fn take(&mut self) -> Vec<Calls> {
        let untaken = std::mem::take(&mut self.untaken).into_iter();
        untaken
            .map(|(service, calls)| Calls { service, ..calls })
            .collect()
    }
}

/// Returns the counts of the backends in a table. A frontend counts if its port has no backend: it answers by itself.
pub(super) fn parse(
    table: &str,
    service_of: impl Fn(&str) -> Option<String>,
) -> HashMap<String, Counts> {
    let mut proxies = HashMap::new();
    for row in Table::new(table).rows() {
        let (name, is_backend) = (row.text("pxname"), row.text("svname") == "BACKEND");
        let (unit, total, errors) = match (row.text("mode"), is_backend) {
            ("http", true) => (Unit::Requests, "stot", "hrsp_5xx"),
            ("http", false) => (Unit::Requests, "req_tot", "hrsp_5xx"),
            _ => (Unit::Connections, "stot", "econ"),
        };
        let counts = Counts {
            service: service_of(name),
            unit,
            total: row.number(total),
            errors: row.number(errors),
            open: if is_backend { row.number("scur") } else { 0 },
        };
        proxies.insert((is_backend, name.to_owned()), counts);
    }
    let with_backend = proxies.keys().filter(|(is_backend, _)| *is_backend);
    let with_backend: HashSet<u16> = with_backend
        .filter_map(|(_, name)| named_port(name))
        .collect();
    let is_counted = |is_backend: bool, name: &str| {
        is_backend || named_port(name).is_some_and(|port| !with_backend.contains(&port))
    };
    let counted = proxies.into_iter();
    let counted = counted.filter(|((is_backend, name), _)| is_counted(*is_backend, name));
    counted.map(|((_, name), counts)| (name, counts)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: &str = "# pxname,svname,scur,stot,econ,mode,hrsp_5xx,req_tot,\n";

    /// Enters a complete reading, and returns service, total, errors and open connections.
    fn read(
        ledger: &mut Ledger,
        (pid, uptime_secs): (u32, u64),
        rows: &str,
        service_of: impl Fn(&str) -> Option<&str>,
    ) -> Vec<String> {
        let service_of = |proxy: &str| service_of(proxy).map(str::to_owned);
        let proxies = parse(&format!("{HEAD}{rows}"), service_of);
        let process = (pid, Duration::from_secs(uptime_secs));
        ledger.enter(process, Instant::now(), proxies, false);
        let calls = ledger.take().into_iter();
        let line = |calls: Calls| {
            format!(
                "{} {} {} {}",
                calls.service, calls.total, calls.errors, calls.open
            )
        };
        calls.map(line).collect()
    }

    #[test]
    fn backends_add_up_and_a_frontend_counts_only_without_them() {
        let rows = "\
web-80,FRONTEND,4,5,,http,3,17,
web-80,BACKEND,1,10,1,http,2,10,
grpc-web-80,BACKEND,2,7,0,http,1,7,
db-5432,FRONTEND,8,9,,tcp,,0,
db-5432,BACKEND,8,9,1,tcp,,,
vacant-81,FRONTEND,1,1,,http,6,6,
stats,BACKEND,0,9,0,http,0,9,";
        let calls = read(&mut Ledger::default(), (1, 0), rows, |proxy| {
            proxy.rsplit('-').nth(1)
        });
        assert_eq!(calls, ["db 9 1 8", "vacant 6 6 0", "web 17 3 3"]);
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_new_process_counts_from_zero() {
        let mut ledger = Ledger::default();
        for (process, total, expected) in [
            ((1, 900), 5000, None),
            ((1, 910), 5004, Some(4)),
            // A reload, after which the replaced process answers once more.
            ((2, 3), 6000, Some(6000)),
            ((1, 930), 5009, None),
            ((2, 23), 6001, None),
            ((2, 33), 6003, Some(2)),
            // A restart with the same process ID.
            ((2, 5), 7000, Some(7000)),
        ] {
            tokio::time::advance(Duration::from_secs(10)).await;
            let row = format!("h0,BACKEND,0,{total},0,http,0,{total},");
            let expected = Vec::from_iter(expected.map(|total| format!("web {total} 0 0")));
            assert_eq!(read(&mut ledger, process, &row, |_| Some("web")), expected);
        }
    }

    #[test]
    fn reused_pool_does_not_carry_calls_over() {
        let mut ledger = Ledger::default();
        for (service, total, expected) in [
            (Some("web"), 100, Some("web 100 0 0")),
            (None, 103, Some("web 3 0 0")),
            (Some("shop"), 105, Some("shop 2 0 0")),
            (Some("mail"), 120, None),
            (Some("mail"), 121, Some("mail 1 0 0")),
        ] {
            let row = format!("h0,BACKEND,0,{total},0,http,0,{total},");
            let calls = read(&mut ledger, (1, 0), &row, |_| service);
            assert_eq!(calls, Vec::from_iter(expected));
        }
    }
}
