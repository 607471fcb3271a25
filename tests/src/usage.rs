//! Resource usage of processes, from `/proc`.

use std::{fs, time::Duration};

use rustix::{
    process::Pid,
    thread::{CpuSet, sched_setaffinity},
};

/// CPU time of a process and its threads.
pub(crate) fn processor(pid: u32) -> Duration {
    ticks(&format!("/proc/{pid}/stat"), 11)
}

/// CPU time of this program's children that have ended.
pub(crate) fn ended_children() -> Duration {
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

pub(crate) fn resident_kib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let number = line.and_then(|line| line.trim().strip_suffix(" kB"));
    number.unwrap().parse().unwrap()
}

pub(crate) fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).unwrap().count()
}

/// Pins all threads of a process to one core.
pub(crate) fn pin(pid: u32, core: usize) {
    let mut cores = CpuSet::new();
    cores.set(core);
    for task in fs::read_dir(format!("/proc/{pid}/task")).unwrap() {
        let number = task.unwrap().file_name().to_string_lossy().parse().unwrap();
        sched_setaffinity(Pid::from_raw(number), &cores).unwrap();
    }
}
