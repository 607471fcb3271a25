//! Removes the agent's protection against the kernel's OOM killer from child processes, which would
//! otherwise inherit it. See proc_pid_oom_score_adj(5).

use std::fs;

/// Maximum number of processes whose OOM score is reset for one command. A child that has just
/// started has few descendants.
const DESCENDANTS_TO_RESET_MAX: usize = 64;

/// Resets the OOM score adjustment of a child that has just started, and of its descendants, so
/// that they lose the agent's protection from the OOM killer.
///
/// Resetting it between `fork` and `exec` would need unsafe code. Each process is reset before its
/// children are listed, so a child that is forked later inherits the new value.
pub(super) fn remove_oom_protection(child: u32) {
    let own = fs::read_to_string("/proc/self/oom_score_adj");
    if !own.is_ok_and(|score| score.starts_with('-')) {
        return;
    }
    let mut pending = vec![child.to_string()];
    for _ in 0..DESCENDANTS_TO_RESET_MAX {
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
