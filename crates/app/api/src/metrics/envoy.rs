//! Metrics of the xDS server.

use super::{Metrics, MetricsText};
use drivers::envoy::resources::ResourceType;

impl Metrics {
    pub(super) fn write_envoy_metrics(&self, text: &mut MetricsText) {
        let Some(envoy) = self.status.planes.envoy_status() else {
            return;
        };
        text.begin_family("Whether the xDS server is listening.")
            .gauge("sidecar_envoy_listening")
            .write_unlabelled(u8::from(envoy.listening.is_some()));
        text.begin_family("Connected Envoys.")
            .gauge("sidecar_envoy_streams")
            .write_unlabelled(envoy.streams.len());
        let unsettled = envoy
            .streams
            .iter()
            .filter(|stream| !stream.settled)
            .count();
        text.begin_family("Connected Envoys that have not accepted all current resources.")
            .gauge("sidecar_envoy_streams_unsettled")
            .write_unlabelled(unsettled);
        text.begin_family("Streams refused because of the connection limit.")
            .counter("sidecar_envoy_streams_refused_total")
            .write_unlabelled(envoy.streams_refused);
        let kinds = ResourceType::ALL.map(ResourceType::as_str);
        let kinds = kinds.map(|kind| (format!("kind=\"{kind}\""), kind));
        text.begin_family("Current resources, by kind.")
            .gauge("sidecar_envoy_resources")
            .add_sample_per_item(&kinds, |kind| envoy.resources.get(kind).unwrap_or(&0));
        text.begin_family("Resources that at least one Envoy rejects.")
            .gauge("sidecar_envoy_rejected")
            .add_sample_per_item(&kinds, |kind| {
                let rejected = envoy.rejected.iter();
                rejected.filter(|rejection| rejection.kind == *kind).count()
            });
        text.begin_family("Responses sent to Envoys.")
            .counter("sidecar_envoy_responses_total")
            .add_sample_per_item(&kinds, |kind| envoy.responses.get(kind).unwrap_or(&0));
        text.begin_family("Responses that Envoys accepted.")
            .counter("sidecar_envoy_acks_total")
            .add_sample_per_item(&kinds, |kind| envoy.acks.get(kind).unwrap_or(&0));
        text.begin_family("Responses that Envoys rejected.")
            .counter("sidecar_envoy_nacks_total")
            .add_sample_per_item(&kinds, |kind| envoy.nacks.get(kind).unwrap_or(&0));
    }
}
