//! Metrics of the process itself, under the names that Prometheus clients commonly use.

use std::{sync::atomic::Ordering, time::UNIX_EPOCH};

use super::{Metrics, MetricsText};
use sys::{process::process_stats, version::Version};

impl Metrics {
    pub(super) fn write_process_metrics(&self, text: &mut MetricsText) {
        let Version { number, commit } = self.version;
        text.begin_family("Version and commit of the program, as labels; the value is always 1.")
            .gauge("sidecar_build_info")
            .add_sample(format!("version=\"{number}\",commit=\"{commit}\""), 1);
        text.begin_family("Whether the agent has finished starting.")
            .gauge("sidecar_ready")
            .write_unlabelled(u8::from(self.ready_rx.borrow().is_empty()));
        text.begin_family(
            "Log lines that were dropped because the reader of standard error was too slow.",
        )
        .counter("sidecar_log_lines_dropped_total")
        .write_unlabelled(process_stats::DROPPED_LOG_LINES.load(Ordering::Relaxed));
        text.begin_family("Panics in the agent. Each is a bug; the log has details.")
            .counter("sidecar_panics_total")
            .write_unlabelled(process_stats::PANIC_COUNT.load(Ordering::Relaxed));
        let started = self.started.duration_since(UNIX_EPOCH).unwrap_or_default();
        text.begin_family("Start time of the agent, in seconds since 1970.")
            .gauge("process_start_time_seconds")
            .write_unlabelled(started.as_secs_f64());
        let help = "Processor time of the agent, in seconds. The built-in proxy is a separate \
                    process and not included.";
        text.begin_family(help)
            .counter("process_cpu_seconds_total")
            .write_unlabelled(process_stats::cpu_time().as_secs_f64());
        if let Some(memory) = process_stats::memory_usage() {
            text.begin_family("Resident memory of the agent, in bytes.")
                .gauge("process_resident_memory_bytes")
                .write_unlabelled(memory.resident);
        }
        if let Some(open) = process_stats::open_descriptor_count() {
            text.begin_family("Open file descriptors of the agent.")
                .gauge("process_open_fds")
                .write_unlabelled(open);
        }
    }
}
