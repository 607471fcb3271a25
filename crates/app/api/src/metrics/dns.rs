//! Metrics of the DNS server.

use super::{Metrics, MetricsText};

impl Metrics {
    pub(super) fn write_dns_metrics(&self, text: &mut MetricsText) {
        let Some(dns) = self.status.dns.as_ref().map(|status| status.snapshot()) else {
            return;
        };
        text.begin_family("Whether the DNS server is listening.")
            .gauge("sidecar_dns_listening")
            .write_unlabelled(u8::from(dns.listening.is_some()));
        text.begin_family("Services with a DNS name.")
            .gauge("sidecar_dns_services")
            .write_unlabelled(dns.services);
        text.begin_family("Truncated answers, which clients request again by TCP.")
            .counter("sidecar_dns_truncated_total")
            .write_unlabelled(dns.truncated);
        text.begin_family("Answers that the system could not send.")
            .counter("sidecar_dns_unsent_total")
            .write_unlabelled(dns.unsent);
        let mut queries = text
            .begin_family("DNS queries, by type and result.")
            .counter("sidecar_dns_queries_total");
        for (kind, results) in &dns.queries {
            for (result, count) in results {
                queries.add_sample(format_args!("type=\"{kind}\",result=\"{result}\""), count);
            }
        }
    }
}
