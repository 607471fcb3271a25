//! Routes, catalogs, timeouts and assertions for tests.

#![allow(clippy::unwrap_used, reason = "only tests use this module")]

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use catalog::{
    CatalogState, InstanceRecord, Moment, Port, PortReachability, ProxyMode, RecordAuthor,
    RecordExpiryPolicy, Snapshot, Status,
};
use routes::{Endpoint, Route, Routes};

/// Timeout of each step, far longer than any of them takes; reached only when something hangs.
pub const STEP_TIMEOUT: Duration = Duration::from_secs(20);

#[track_caller]
pub fn assert_contains(text: &str, part: &str) {
    assert!(text.contains(part), "no {part:?} in {text:?}");
}

pub async fn within_timeout<T>(what: &str, future: impl Future<Output = T>) -> T {
    let outcome = tokio::time::timeout(STEP_TIMEOUT, future).await;
    outcome.unwrap_or_else(|_| panic!("timeout while waiting for {what}"))
}

/// Polls until `holds` returns `true`, and panics after a timeout. For conditions that cannot be
/// awaited.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + STEP_TIMEOUT;
    while !holds() {
        assert!(
            Instant::now() < deadline,
            "timeout while waiting for {what}"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

pub fn endpoint(id: &str, address: SocketAddr, weight: u8) -> Endpoint {
    Endpoint {
        hostname: "node".into(),
        id: id.into(),
        address,
        weight,
        is_watched: false,
        tunnel: None,
        address_ownership: None,
    }
}

/// A route to endpoints of equal weight.
pub fn route(service: &str, mode: ProxyMode, addresses: &[SocketAddr]) -> Route {
    let endpoints = addresses
        .iter()
        .map(|address| endpoint(&address.to_string(), *address, 100));
    Route {
        service: service.into(),
        mode,
        endpoints: endpoints.collect(),
        ..Route::default()
    }
}

/// Builds routes without endpoints from `(service port, service name, mode)` tuples.
pub fn routes(services: &[(u16, &str, ProxyMode)]) -> Routes {
    let mut routes = Routes::default();
    for (port, service, mode) in services {
        routes
            .by_port
            .insert(*port, route(service, *mode, &[]).into());
    }
    routes
}

pub fn now() -> Moment {
    Moment {
        wall: "2026-02-03T09:15:27.123456789Z".parse().unwrap(),
        monotonic: Instant::now(),
    }
}

/// Builds an alive instance in http mode at 10.0.0.1. `ports` holds `(service port, real port)`
/// pairs.
pub fn instance_record(host: &str, id: &str, name: &str, ports: &[(u16, u16)]) -> InstanceRecord {
    let port = |&(service_port, port): &(u16, u16)| Port {
        kind: "tcp".into(),
        port,
        service_port,
        ip: "10.0.0.1".into(),
        reachability: PortReachability::Public,
        claim_state: catalog::ServicePortOwnership::Holding,
    };
    InstanceRecord {
        id: id.into(),
        name: name.into(),
        image: "image:1".into(),
        created: now().wall,
        hostname: host.into(),
        ports: Some(ports.iter().map(port).collect()),
        updated: now().wall,
        proxy_mode: "http".into(),
        weight: None,
        locality: None,
        tags: catalog::Tags::default(),
        status: Status::Alive,
    }
}

/// Builds a catalog snapshot for a host named `here`. The hosts of `instances` are its cluster
/// members.
pub fn snapshot(instances: impl IntoIterator<Item = InstanceRecord>) -> Snapshot {
    let mut state = CatalogState::new("here", "test");
    for instance in instances {
        state.mark_member_up(&instance.hostname, RecordExpiryPolicy::Membership, now());
        state
            .merge_record(instance, RecordAuthor::Own, now())
            .unwrap();
    }
    state.snapshot().clone()
}
