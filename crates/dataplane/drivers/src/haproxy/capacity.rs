//! Computes a `maxconn` and thread count that fit the resource limits of HAProxy's process, in both
//! modes.

use std::{fs, num::NonZeroUsize};

use rustix::process::{Pid, Resource, getrlimit};

/// The `maxconn` value that lets HAProxy accept as many connections as its descriptor limit allows.
pub(super) const MAXCONN_AUTOMATIC: u64 = 0;
/// Fixed number of file descriptors that HAProxy needs besides those for listeners and connections.
/// It also needs `DESCRIPTORS_PER_THREAD` for each thread.
const DESCRIPTOR_OVERHEAD: u64 = 256;
const DESCRIPTORS_PER_THREAD: u64 = 3;
/// The most threads that HAProxy supports. `THREAD_GROUPS_MAX` is its limit for thread groups.
const HAPROXY_THREADS_MAX: u64 = 1024;
const THREAD_GROUPS_MAX: u64 = 32;
/// Largest number of threads that every HAProxy version keeps in a single thread group. With more
/// threads, HAProxy 3.4 creates several groups.
const THREADS_PER_GROUP_MAX: u64 = 16;

/// Connection and thread limits that fit within HAProxy's file descriptor limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct HaproxyCapacity {
    /// Maximum number of concurrent connections, or [`MAXCONN_AUTOMATIC`].
    pub(super) connections: u64,
    /// Number of threads; `None` lets HAProxy choose.
    pub(super) threads: Option<u64>,
}

/// Limits of the process that runs HAProxy.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProcessLimits {
    /// Maximum number of open file descriptors.
    pub(super) descriptors: u64,
    /// Number of processors.
    pub(super) processors: u64,
}

impl ProcessLimits {
    /// Returns the limits that the next HAProxy worker will have. If a `master` process is running,
    /// the worker gets the master's descriptor limit, because a reload does not change it.
    /// Otherwise HAProxy will inherit this agent's limit.
    pub(super) fn for_next_worker(master: Option<Pid>) -> Self {
        let own = || getrlimit(Resource::Nofile).maximum;
        let descriptors = master.and_then(descriptor_limit_of).or_else(own);
        // Use the affinity mask: HAProxy starts a thread per allowed CPU, even if a cgroup quota is
        // lower.
        let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
        let processors = count_allowed_processors(&status).unwrap_or_else(|| {
            std::thread::available_parallelism().map_or(1, NonZeroUsize::get) as u64
        });
        Self {
            // Cap at the Linux kernel's default maximum, which also stands in for "unlimited".
            descriptors: descriptors.unwrap_or(1 << 20).min(1 << 20),
            processors,
        }
    }

    /// Returns `maxconn` and thread settings with which HAProxy can start while listening on
    /// `ports` ports. `connections` is the preferred `maxconn`.
    ///
    /// HAProxy refuses to start if its file descriptor limit is too low for its `maxconn` and its
    /// listeners. It opens every port once per thread group. The agent cannot know the number of
    /// threads and groups, which depend on HAProxy's version and on the operator's settings. So an
    /// explicit `maxconn` is set only if the descriptors suffice even in the worst case.
    pub(super) fn fit_capacity(self, ports: u64, connections: u64) -> HaproxyCapacity {
        let needed = |threads: u64| {
            ports * threads.min(THREAD_GROUPS_MAX) + DESCRIPTORS_PER_THREAD * threads
        };
        let always_fits =
            DESCRIPTOR_OVERHEAD + needed(HAPROXY_THREADS_MAX) + 2 * connections <= self.descriptors;
        // Limit HAProxy to one thread group if its listeners and threads could otherwise take more
        // than half of the descriptors. The rest is needed for connections.
        let needs_one_group = needed(self.processors) > self.descriptors / 2;
        HaproxyCapacity {
            connections: if always_fits {
                connections
            } else {
                MAXCONN_AUTOMATIC
            },
            threads: needs_one_group.then_some(self.processors.clamp(1, THREADS_PER_GROUP_MAX)),
        }
    }
}

/// Counts the processors in the affinity mask of a process, from its `status` in Linux's `/proc`.
fn count_allowed_processors(status: &str) -> Option<u64> {
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("Cpus_allowed:"))?;
    let digits = mask.chars().filter_map(|digit| digit.to_digit(16));
    Some(digits.map(|digit| u64::from(digit.count_ones())).sum())
}

/// Maximum number of descriptors of a running process, from Linux's `/proc`.
fn descriptor_limit_of(pid: Pid) -> Option<u64> {
    let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
    let mut lines = limits.lines();
    let line = lines.find(|line| line.starts_with("Max open files"))?;
    // `Max open files  SOFT  HARD  files`
    line.split_whitespace().nth(4)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_and_threads_fit_the_descriptors() {
        for (descriptors, processors, connections, threads) in [
            (4096, 2, MAXCONN_AUTOMATIC, None),
            (4096, 128, MAXCONN_AUTOMATIC, Some(16)),
            // Enough for two threads, but the operator may have set more.
            (34_000, 2, MAXCONN_AUTOMATIC, None),
            (40_000, 2, 16_384, None),
            (1 << 20, 128, 16_384, None),
        ] {
            let limits = ProcessLimits {
                descriptors,
                processors,
            };
            let capacity = limits.fit_capacity(100, 16_384);
            let seen = (capacity.connections, capacity.threads);
            assert_eq!(seen, (connections, threads), "{descriptors} {processors}");
        }
    }

    #[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
    #[test]
    fn limit_of_a_running_process_is_read() {
        let own = Pid::from_raw(std::process::id().cast_signed());
        let (read, own_limits) = (
            ProcessLimits::for_next_worker(own),
            ProcessLimits::for_next_worker(None),
        );
        assert_eq!(read.descriptors, own_limits.descriptors);
        let limit = getrlimit(Resource::Nofile).maximum;
        assert_eq!(own.and_then(descriptor_limit_of), limit, "not the fallback");
    }

    #[test]
    fn processors_of_the_affinity_mask_are_counted() {
        let status =
            "Name:\tsidecar\nCpus_allowed:\tff,ffffffff,fffffff7\nCpus_allowed_list:\t0-2,4-71\n";
        assert_eq!(count_allowed_processors(status), Some(71));
        assert_eq!(count_allowed_processors("Name:\tsidecar\n"), None);
    }
}
