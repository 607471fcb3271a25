//! Handles Ctrl-C while `sidecar up` carries out its deploy steps. Before the first step, Ctrl-C
//! terminates the process as usual.

use std::{process, thread};

use multi_host::run::interruption::DeployInterruptHandle;
use tokio::{runtime, signal::ctrl_c};

use crate::terminal::output::print_to_stderr;

/// The exit code that a shell reports for a process killed by SIGINT.
const SIGINT_EXIT_CODE: i32 = 130;

/// Forwards Ctrl-C to `interruption` from a separate thread, since the deploy blocks the calling
/// thread. If that cannot be set up, the signal keeps its usual effect.
pub(super) fn forward_ctrl_c(interruption: DeployInterruptHandle) {
    let listen = async move {
        ctrl_c().await.ok()?;
        print_to_stderr(&format!(
            "interrupted: {}; press Ctrl-C again to exit and let the hosts finish",
            interruption.describe_effect()
        ));
        // Interrupt the hosts from another thread, so that this thread can still receive a second
        // Ctrl-C. The call writes to each host, and a slow host may block that write.
        thread::spawn(move || interruption.interrupt_hosts());
        ctrl_c().await.ok()
    };
    thread::spawn(move || {
        let runtime = runtime::Builder::new_current_thread().enable_io().build();
        if runtime.is_ok_and(|runtime| runtime.block_on(listen).is_some()) {
            exit_interrupted(
                "the hosts will finish the rollback on their own; run `sidecar ps` to see the \
                 result",
            );
        }
    });
}

pub(super) fn exit_interrupted(message: &str) -> ! {
    print_to_stderr(message);
    process::exit(SIGINT_EXIT_CODE)
}
