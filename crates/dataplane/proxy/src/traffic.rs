//! Traffic counters of this host's data plane, in one format for all data planes. The numbers only
//! grow, and readers derive rates from them. Collected only on demand.

use std::{collections::BTreeMap, net::SocketAddr, time::SystemTime};

use catalog::Timestamp;
use routes::PortKey;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// Cumulative traffic counters of all ports.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct Traffic {
    /// Traffic by service port.
    pub ports: BTreeMap<u16, PortTraffic>,
    /// The ports of stand-ins, each with the name of its service.
    pub stand_in_ports: Vec<(String, PortKey, PortTraffic)>,
    /// Human-readable reason why counters are missing; `None` if there are counters.
    pub error: Option<String>,
}

/// Traffic of one ServicePort. Values that a data plane does not report are `None`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct PortTraffic {
    /// Time at which the counters were read.
    pub at: Timestamp,
    /// Total number of requests; 0 in tcp mode.
    pub requests_total: u64,
    /// Open client connections.
    pub connections_open: Option<u64>,
    /// Client connections in total.
    pub connections_total: u64,
    /// Total time of all responses, in milliseconds.
    pub sum_ms: Option<f64>,
    /// Endpoints, ordered by address.
    pub endpoints: Vec<EndpointTraffic>,
}

/// The traffic of one endpoint.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct EndpointTraffic {
    /// Address of the endpoint.
    pub address: SocketAddr,
    /// Address of the tunnel to the endpoint, if there is one. Containers of different hosts may
    /// have the same address.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub via: Option<SocketAddr>,
    /// Total number of requests to the endpoint, or of connections in tcp mode.
    pub requests_total: u64,
    /// Number of requests in flight, or of open connections in tcp mode.
    pub in_flight: Option<u64>,
    /// Number of requests without a response, or of failed connections in tcp mode.
    pub failed: Option<u64>,
    /// Sum of the endpoint's response times, in milliseconds.
    pub sum_ms: Option<f64>,
    /// Whether the endpoint is tried only after all others, because it does not respond or keeps
    /// failing calls.
    pub avoided: bool,
}

impl Traffic {
    /// Returns the counters of a service port. New ones are zero and have the current time.
    pub fn port_entry(&mut self, number: u16) -> &mut PortTraffic {
        self.ports
            .entry(number)
            .or_insert_with(PortTraffic::new_zeroed)
    }
}

impl PortTraffic {
    /// Returns zeroed counters with the current time.
    pub(crate) fn new_zeroed() -> Self {
        Self {
            at: SystemTime::now().into(),
            requests_total: 0,
            connections_open: None,
            connections_total: 0,
            sum_ms: None,
            endpoints: Vec::new(),
        }
    }

    /// Adds the traffic of an endpoint, and adds its count to the port's total: to the connections
    /// if `is_tcp`, otherwise to the requests.
    pub fn add_endpoint(&mut self, endpoint: EndpointTraffic, is_tcp: bool) {
        if is_tcp {
            self.connections_total += endpoint.requests_total;
        } else {
            self.requests_total += endpoint.requests_total;
        }
        self.merge_endpoint(endpoint);
    }

    /// Adds the traffic of an endpoint. An address occurs twice if two data planes serve it, or if
    /// a proxy counts gRPC apart from other requests.
    pub fn merge_endpoint(&mut self, endpoint: EndpointTraffic) {
        if let Some(sum_ms) = endpoint.sum_ms {
            *self.sum_ms.get_or_insert_default() += sum_ms;
        }
        let endpoints = &mut self.endpoints;
        let same = match endpoints
            .binary_search_by_key(&(endpoint.address, endpoint.via), |other| {
                (other.address, other.via)
            }) {
            Ok(index) => &mut endpoints[index],
            Err(index) => return endpoints.insert(index, endpoint),
        };
        same.requests_total += endpoint.requests_total;
        same.in_flight = [same.in_flight, endpoint.in_flight].into_iter().sum();
        same.failed = [same.failed, endpoint.failed].into_iter().sum();
        same.sum_ms = [same.sum_ms, endpoint.sum_ms].into_iter().sum();
        same.avoided |= endpoint.avoided;
    }
}
