//! Protection against the kernel's OOM killer, which children inherit from the agent. See
//! proc_pid_oom_score_adj(5).

use std::fs;

/// Maximum number of processes to visit. A child that has just started has few descendants.
const DESCENDANTS_MAX: usize = 64;

/// Removes the OOM protection from a child that has just started, and from its descendants.
///
/// Doing so before `exec` would need unsafe code. Each process is changed before its children are
/// listed, so a later child inherits the change.
pub(super) fn remove_oom_protection(child: u32) {
    let own = fs::read_to_string("/proc/self/oom_score_adj");
    if !own.is_ok_and(|score| score.starts_with('-')) {
        return;
    }
    let mut pending = vec![child.to_string()];
    for _ in 0..DESCENDANTS_MAX {
        let Some(pid) = pending.pop() else { return };
        // The process may already have exited.
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), "0");
        let children = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
        pending.extend(
            children
                .unwrap_or_default()
                .split_whitespace()
                .map(str::to_owned),
        );
    }
}
