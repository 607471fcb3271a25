//! Resource usage of this process, where the system reports it.

use std::{sync::atomic::AtomicU64, time::Duration};

/// Number of log lines that this process has dropped.
pub static DROPPED_LOG_LINES: AtomicU64 = AtomicU64::new(0);
/// Number of panics in this process. Most terminate only one task.
pub static PANIC_COUNT: AtomicU64 = AtomicU64::new(0);

/// Memory usage of this process, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Resident memory.
    pub resident: u64,
    /// Resident memory that is not backed by files.
    pub anonymous: u64,
}

/// CPU time of all threads so far.
pub fn cpu_time() -> Duration {
    let used = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::try_from(used).unwrap_or_default()
}

/// Current memory usage.
pub fn memory_usage() -> Option<MemoryUsage> {
    let statm = std::fs::read_to_string("/proc/self/statm").ok()?;
    let mut pages = statm.split(' ').skip(1).map(str::parse::<u64>);
    let (resident, shared) = (pages.next()?.ok()?, pages.next()?.ok()?);
    let page = u64::try_from(rustix::param::page_size()).ok()?;
    Some(MemoryUsage {
        resident: resident * page,
        anonymous: resident.saturating_sub(shared) * page,
    })
}

/// Peak memory usage so far, in MiB.
pub fn peak_memory_mib() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: f64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib / 1024.0)
}

/// Number of open file descriptors.
pub fn open_descriptor_count() -> Option<u64> {
    let entries = std::fs::read_dir("/proc/self/fd").ok()?;
    // Subtract the descriptor that is used to read this directory.
    u64::try_from(entries.count().saturating_sub(1)).ok()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;

    #[test]
    fn allocations_and_open_files_are_reported() {
        let before = memory_usage().unwrap();
        let file = std::fs::File::open("/proc/self/statm").unwrap();
        let taken = vec![1_u8; 64 << 20];
        let bytes = std::hint::black_box(&taken).len() as u64;
        let after = memory_usage().unwrap();
        assert!(
            after.anonymous >= before.anonymous + bytes / 2,
            "{before:?} {after:?}"
        );
        assert!(after.resident >= after.anonymous);
        // The three standard streams and the file.
        assert!(open_descriptor_count().unwrap() >= 4);
        assert!(peak_memory_mib().unwrap() >= 32.0);
        drop((file, taken));
        assert!(cpu_time() > Duration::ZERO);
    }
}
