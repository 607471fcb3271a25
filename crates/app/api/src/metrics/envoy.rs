//! Metrics of the xDS server.

use super::{Metrics, MetricsText};
use drivers::envoy::resources::ResourceType;

impl Metrics {
    pub(super) fn envoy(&self, text: &mut MetricsText) {
        let Some(envoy) = self.status.planes.envoy() else {
            return;
        };
        text.help("Whether the xDS server is listening.")
            .gauge("sidecar_envoy_listening")
            .value(u8::from(envoy.listening.is_some()));
        text.help("Connected Envoys.")
            .gauge("sidecar_envoy_streams")
            .value(envoy.streams.len());
        let unsettled = envoy
            .streams
            .iter()
            .filter(|stream| !stream.settled)
            .count();
        text.help("Connected Envoys that have not accepted all current resources.")
            .gauge("sidecar_envoy_streams_unsettled")
            .value(unsettled);
        text.help("Streams refused because of the connection limit.")
            .counter("sidecar_envoy_streams_refused_total")
            .value(envoy.streams_refused);
        let kinds = ResourceType::ALL.map(ResourceType::as_str);
        let kinds = kinds.map(|kind| (format!("kind=\"{kind}\""), kind));
        text.help("Current resources, by kind.")
            .gauge("sidecar_envoy_resources")
            .each(&kinds, |kind| envoy.resources.get(kind).unwrap_or(&0));
        text.help("Resources that at least one Envoy rejects.")
            .gauge("sidecar_envoy_rejected")
            .each(&kinds, |kind| {
                let rejected = envoy.rejected.iter();
                rejected.filter(|rejection| rejection.kind == *kind).count()
            });
        text.help("Responses sent to Envoys.")
            .counter("sidecar_envoy_responses_total")
            .each(&kinds, |kind| envoy.responses.get(kind).unwrap_or(&0));
        text.help("Responses that Envoys accepted.")
            .counter("sidecar_envoy_acks_total")
            .each(&kinds, |kind| envoy.acks.get(kind).unwrap_or(&0));
        text.help("Responses that Envoys rejected.")
            .counter("sidecar_envoy_nacks_total")
            .each(&kinds, |kind| envoy.nacks.get(kind).unwrap_or(&0));
    }
}
