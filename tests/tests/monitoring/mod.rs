//! Metrics, alerts and the figures of calls.

mod alerts;
mod cluster_traffic;
mod failed_calls;
mod metrics;
mod traffic_planes;
mod verdicts;
