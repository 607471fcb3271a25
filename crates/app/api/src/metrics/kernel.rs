//! Metrics of the kernel data plane.

use super::{Metrics, MetricsText, UDP, escape_label};
use drivers::kernel::KernelState;

impl Metrics {
    pub(super) fn kernel(&self, text: &mut MetricsText) {
        let Some(kernel) = self.status.planes.kernel() else {
            return;
        };
        text.help("Whether the kernel has the current routes.")
            .gauge("sidecar_kernel_applied")
            .value(u8::from(kernel.state == KernelState::Applied));
        text.help("Services that the kernel serves.")
            .gauge("sidecar_kernel_services")
            .value(kernel.services);
        text.help("Services in mode tcp that the built-in proxy serves.")
            .gauge("sidecar_kernel_services_left_to_builtin")
            .value(kernel.left_to_builtin.len());
        text.help("Dead endpoints, whose connections are terminated.")
            .gauge("sidecar_kernel_dead_endpoints")
            .value(kernel.dead_endpoints);
        text.help("Batches of changes that the kernel accepted.")
            .counter("sidecar_kernel_transactions_total")
            .value(kernel.transactions);
        text.help("Batches of changes that the kernel rejected.")
            .counter("sidecar_kernel_failures_total")
            .value(kernel.failures);
        text.help("Times that the BPF programs were found detached.")
            .counter("sidecar_kernel_repairs_total")
            .value(kernel.repairs);
        text.help("Total time spent applying route changes to the kernel.")
            .counter("sidecar_kernel_apply_seconds_total")
            .value(kernel.apply_total.as_secs_f64());
        text.help("Duration of the last change.")
            .gauge("sidecar_kernel_last_apply_seconds")
            .value(kernel.last_apply.as_secs_f64());
        let tcp = kernel.ports.iter().map(|port| (port, ""));
        let udp = kernel.udp_ports.iter().map(|port| (port, UDP));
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
        text.help("Connections to an endpoint.")
            .counter("sidecar_kernel_connections_total")
            .each(&endpoints, |endpoint| endpoint.connections);
        // Keep the names of these retired metrics, because released versions exported them.
        for name in ["sidecar_kernel_packets_total", "sidecar_kernel_bytes_total"] {
            text.help("Has no samples: direct connections are not counted by packet.")
                .counter(name);
        }
    }
}
