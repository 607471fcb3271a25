//! Minimal web server for the demo and for experiments. It returns its name, and its health can be changed by a
//! request.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
};

use anyhow::Context as _;
use axum::{
    Router,
    extract::{Query, State},
    http::StatusCode,
    routing::get,
};
use serde::Deserialize;

use crate::signals::Signals;

#[derive(Debug, Deserialize)]
struct NewHealth {
    status: u16,
}

/// Serves until SIGTERM or SIGINT. The first process of a container ignores them unless it installs handlers.
///
/// # Errors
/// If the address cannot be bound, or signal handlers cannot be installed.
pub async fn run(listen: SocketAddr, name: &str) -> anyhow::Result<()> {
    let mut signals = Signals::listen()?;
    let listener = tokio::net::TcpListener::bind(listen)
        .await
        .with_context(|| format!("sample service cannot listen on {listen}"))?;
    let health = Arc::new(AtomicU16::new(200));
    let body = format!("{name}\n");
    let app = Router::new()
        .route("/", get(move || async move { body }))
        .route("/health", get(report_health).post(set_health))
        .with_state(health);
    tokio::select! {
        served = axum::serve(listener, app) => served.context("sample service"),
        _ = signals.stop() => Ok(()),
    }
}

async fn report_health(State(health): State<Arc<AtomicU16>>) -> StatusCode {
    StatusCode::from_u16(health.load(Ordering::Relaxed)).unwrap_or(StatusCode::OK)
}

async fn set_health(
    State(health): State<Arc<AtomicU16>>,
    Query(new): Query<NewHealth>,
) -> (StatusCode, String) {
    let status = new.status;
    if StatusCode::from_u16(status).is_err() {
        let text = format!("status={status} is not usable: expected 100 to 999\n");
        return (StatusCode::BAD_REQUEST, text);
    }
    health.store(status, Ordering::Relaxed);
    (
        StatusCode::OK,
        format!("health checks now answer {status}\n"),
    )
}
