//! Problems of the kernel data plane, for `explain` and `doctor`.

use super::documents::Driven;
use problem::Finding;

/// Reports the missing piece of a running agent's kernel data plane.
pub(super) fn problem(kernel: &Driven) -> Option<Finding> {
    if let Some(trouble) = &kernel.trouble {
        let remedy = kernel.remedy.as_deref();
        return Some(unusable(trouble, remedy.unwrap_or("see the agent's log")));
    }
    kernel.cannot_close.then(|| {
        Finding::warning("kernel", "connections to dead instances stay open")
            .because("this kernel lacks CONFIG_INET_DIAG_DESTROY")
            .fix("use a kernel with this option, or SIDECAR_PROXY=builtin")
    })
}

/// Reports a missing requirement.
pub(super) fn unusable(cause: &str, remedy: &str) -> Finding {
    Finding::failed("kernel", "the built-in proxy serves in place of the kernel")
        .because(cause)
        .fix(remedy)
}
