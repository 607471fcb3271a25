//! Resource usage and settings of the current process. This module itself handles the file
//! descriptor limit and the parent-death signal.

pub mod accounts;
pub mod cgroups;
pub mod container;
pub mod descriptors;
pub mod process_stats;
pub mod signals;

use std::sync::atomic::{AtomicBool, Ordering};

use problem::Problem;
use tracing::warn;

/// Raises the soft limit of file descriptors to the hard limit, because every proxied connection
/// uses two descriptors. The usual soft limit of 1,024 exists only for the sake of programs that
/// use `select`.
pub fn raise_descriptor_limit() {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    /// The highest soft limit that every version of macOS accepts.
    const MACOS_OPEN_MAX: u64 = 10_240;
    let limit = getrlimit(Resource::Nofile);
    // Unlike Linux, macOS reports no hard limit by default, although its kernel enforces one.
    let fallback = limit.current.unwrap_or(0).max(MACOS_OPEN_MAX);
    let raised = Rlimit {
        current: Some(limit.maximum.unwrap_or(fallback)),
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        warn!(%error, "cannot raise the limit of open files; it stays at {:?}", limit.current);
    }
}

/// Returns a warning if the file descriptor limit is so low that clients may have to wait.
pub fn descriptor_limit_warning() -> Option<Problem> {
    let (limit, recommended) = (
        descriptors::open_files_limit(),
        descriptors::RECOMMENDED_OPEN_FILES_MIN,
    );
    (limit < recommended).then(|| {
        Problem::warning("limits", format!("only {limit} files may be open"))
            .with_cause("under load, clients have to wait")
            .with_remedy(format!(
                "allow {recommended} or more with LimitNOFILE= in the systemd unit, docker run --ulimit nofile=, or ulimit -n"
            ))
    })
}

/// Whether the parent-death signal is set. The kernel stores that setting per thread, so other
/// threads cannot query it.
static EXITS_WITH_PARENT: AtomicBool = AtomicBool::new(false);

/// Returns whether [`exit_with_parent`] was called. Callers use this to give their own child
/// processes the same setting.
#[cfg(target_os = "linux")]
pub fn exits_with_parent() -> bool {
    EXITS_WITH_PARENT.load(Ordering::Relaxed)
}

/// Asks the kernel to send SIGTERM to this process when its parent exits.
pub fn exit_with_parent() {
    EXITS_WITH_PARENT.store(true, Ordering::Relaxed);
    #[cfg(target_os = "linux")]
    {
        let signal = Some(rustix::process::Signal::TERM);
        if let Err(error) = rustix::process::set_parent_process_death_signal(signal) {
            warn!(%error, "cannot tie this process to its parent");
        }
    }
}
