//! The memory of a stand-in. Its share of a program's pages falls with the number of containers on the machine.

use std::fs;

use crate::headline::table::Table;

/// Adds the figures of the container with this ID.
pub(super) fn add(table: &mut Table, build: usize, container: &str) {
    // The daemon knows these processes by the numbers of another namespace.
    let own = mebibytes(|pid| process_file(pid, "cgroup").contains(container));
    let shim = mebibytes(|pid| {
        let command = process_file(pid, "cmdline");
        command.contains("containerd-shim") && command.contains(container)
    });
    table.add("its processes", build, own);
    table.add("with its containerd shim", build, own + shim);
}

/// The proportional memory of the selected processes.
fn mebibytes(is_selected: impl Fn(u32) -> bool) -> f64 {
    let entries = fs::read_dir("/proc").unwrap().flatten();
    let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
    let kib = pids.filter(|pid| is_selected(*pid)).filter_map(|pid| {
        let sums = process_file(pid, "smaps_rollup");
        let line = sums.lines().find_map(|line| line.strip_prefix("Pss:"))?;
        line.trim().strip_suffix(" kB")?.parse::<f64>().ok()
    });
    kib.sum::<f64>() / 1024.0
}

/// Returns a file of a process; an empty one if it has ended.
fn process_file(pid: u32, name: &str) -> String {
    fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default()
}
