//! Reads the memory use of the host and its services from `/proc`. Docker's stats API is not used,
//! since it takes a second and needs the memory cgroup, which small machines often lack.

use std::fs;

use super::changes::MemoryUsage;
use crate::project::LocalContainer;

/// Measures available memory and the use of each service. Does blocking I/O.
pub(super) fn measure_memory(containers: &[LocalContainer]) -> MemoryUsage {
    let host = fs::read_to_string("/proc/meminfo").unwrap_or_default();
    let mut memory = MemoryUsage {
        available: parse_kib_field(&host, "MemAvailable:"),
        ..MemoryUsage::default()
    };
    for process in fs::read_dir("/proc").into_iter().flatten().flatten() {
        let read = |file| fs::read_to_string(process.path().join(file)).unwrap_or_default();
        let groups = read("cgroup");
        if let Some(container) = containers
            .iter()
            .find(|container| groups.contains(&container.id))
        {
            let status = read("status");
            let used = parse_kib_field(&status, "VmRSS:") + parse_kib_field(&status, "VmSwap:");
            *memory.used.entry(container.service.clone()).or_default() += used;
        }
    }
    memory
}

/// Returns the number from a line such as `VmRSS: 812 kB`, or 0 if there is no such line.
fn parse_kib_field(text: &str, field_name: &str) -> u64 {
    let rest = text.lines().find_map(|line| line.strip_prefix(field_name));
    rest.and_then(|rest| rest.split_whitespace().next()?.parse().ok())
        .unwrap_or(0)
}
