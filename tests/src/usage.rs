//! Resource usage of processes and hosts, from `/proc`, for benches. Each function panics if its process has ended.
#![allow(clippy::unwrap_used, clippy::missing_panics_doc)]

use std::{fs, time::Duration};

use rustix::{
    process::Pid,
    thread::{CpuSet, sched_setaffinity},
};

use crate::Host;

/// CPU time of a process and its threads, in the kernel's ticks.
pub fn cpu_time(pid: u32) -> Duration {
    ticks(&format!("/proc/{pid}/stat"), 11)
}

/// The same in nanoseconds, for an idle process or a short time. Threads that have ended are missing.
pub fn exact_cpu_time(pid: u32) -> Duration {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    let spent = threads.flatten().filter_map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        text.split(' ').next()?.parse::<u64>().ok()
    });
    Duration::from_nanos(spent.sum())
}

/// CPU time of this program's children that have ended.
pub fn children_cpu_time() -> Duration {
    ticks("/proc/self/stat", 13)
}

/// Sum of two fields after the state, which follows the command in brackets.
fn ticks(path: &str, skip: usize) -> Duration {
    let stat = fs::read_to_string(path).unwrap();
    let (_, rest) = stat.rsplit_once(") ").unwrap();
    let fields = rest.split_whitespace().skip(skip).take(2);
    let ticks: u64 = fields.map(|field| field.parse::<u64>().unwrap()).sum();
    Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second())
}

/// Resident memory, including the pages of the program.
pub fn resident_kib(pid: u32) -> u64 {
    memory_kib(pid, "VmRSS")
}

/// A size in the status of a process, such as `VmHWM`.
pub fn memory_kib(pid: u32, key: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
    let number = line.and_then(|line| line.trim().strip_suffix(" kB"));
    number.unwrap().parse().unwrap()
}

/// Bytes that a host has sent.
pub fn sent_bytes(host: &Host) -> u64 {
    let devices = host.output(&["cat", "/proc/net/dev"]);
    let (_, counters) = devices.split_once("eth0:").unwrap();
    counters.split_whitespace().nth(8).unwrap().parse().unwrap()
}

/// Number of file descriptors.
pub fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

/// Pins all threads of a process to one core.
pub fn pin(pid: u32, core: usize) {
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let number = task.unwrap().file_name().to_string_lossy().parse().unwrap();
        set_core(Pid::from_raw(number), core);
    }
}

/// Pins the calling thread to one core.
pub fn pin_thread(core: usize) {
    set_core(None, core);
}

fn set_core(thread: Option<Pid>, core: usize) {
    let mut cores = CpuSet::new();
    cores.set(core);
    sched_setaffinity(thread, &cores).unwrap();
}
