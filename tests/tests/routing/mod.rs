//! The way from a client to an instance: names, ports and data planes.

mod datagrams;
mod dns;
mod envoy;
mod failures;
mod glitches;
mod grpc;
mod kernel_plane;
mod like_haproxy;
mod lost_hosts;
mod near_instances;
mod open_connections;
mod planes_agree;
mod proxy_outlives_agents;
mod published_ports;
mod repeated_requests;
mod service_ports;
mod sessions;
mod sick_instances;
mod weights;
