//! Metrics of the kernel data plane.

use super::{Metrics, MetricsText, UDP_LABEL, escape_label};
use drivers::kernel::KernelSyncState;

impl Metrics {
    pub(super) fn write_kernel_plane_metrics(&self, text: &mut MetricsText) {
        let Some(kernel) = self.status.planes.kernel_status() else {
            return;
        };
        text.begin_family("Whether the kernel has the current routes.")
            .gauge("sidecar_kernel_applied")
            .write_unlabelled(u8::from(kernel.state == KernelSyncState::Applied));
        text.begin_family("Services that the kernel serves.")
            .gauge("sidecar_kernel_services")
            .write_unlabelled(kernel.services);
        text.begin_family("Services in mode tcp that the built-in proxy serves.")
            .gauge("sidecar_kernel_services_left_to_builtin")
            .write_unlabelled(kernel.left_to_builtin.len());
        text.begin_family("Dead endpoints, whose connections are terminated.")
            .gauge("sidecar_kernel_dead_endpoints")
            .write_unlabelled(kernel.dead_endpoints);
        text.begin_family("Batches of changes that the kernel accepted.")
            .counter("sidecar_kernel_transactions_total")
            .write_unlabelled(kernel.transactions);
        text.begin_family("Batches of changes that the kernel rejected.")
            .counter("sidecar_kernel_failures_total")
            .write_unlabelled(kernel.failures);
        text.begin_family("Times that the BPF programs were found detached.")
            .counter("sidecar_kernel_repairs_total")
            .write_unlabelled(kernel.repairs);
        text.begin_family("Total time spent applying route changes to the kernel.")
            .counter("sidecar_kernel_apply_seconds_total")
            .write_unlabelled(kernel.apply_total.as_secs_f64());
        text.begin_family("Duration of the last change.")
            .gauge("sidecar_kernel_last_apply_seconds")
            .write_unlabelled(kernel.last_apply.as_secs_f64());
        let tcp = kernel.ports.iter().map(|port| (port, ""));
        let udp = kernel.udp_ports.iter().map(|port| (port, UDP_LABEL));
        let endpoints = tcp.chain(udp).flat_map(|((service_port, port), protocol)| {
            let service = escape_label(&port.service);
            port.endpoints.iter().map(move |endpoint| {
                let port = format!("service_port=\"{service_port}\",service=\"{service}\"");
                (
                    format!("{port},endpoint=\"{}\"{protocol}", endpoint.address),
                    endpoint,
                )
            })
        });
        let endpoints: Vec<_> = endpoints.collect();
        text.begin_family("Connections to an endpoint.")
            .counter("sidecar_kernel_connections_total")
            .add_sample_per_item(&endpoints, |endpoint| endpoint.connections);
        // These metrics no longer have samples. Their names are still exported because released
        // versions had them.
        for name in ["sidecar_kernel_packets_total", "sidecar_kernel_bytes_total"] {
            text.begin_family("Has no samples: direct connections are not counted by packet.")
                .counter(name);
        }
    }
}
