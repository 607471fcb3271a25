//! Reads the counters of this host's HAProxy from its admin socket. The modules `calls` and
//! `traffic` interpret them.
//!
//! This module forms an import cycle with `reconciliation` and `runtime`. A mode reads the counters
//! before a reload, and the counters need the pools and the worker of runtime mode.

use std::{
    collections::HashMap,
    path::PathBuf,
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use futures_util::future::BoxFuture;
use routes::Routes;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::{
    HaproxyConfig, HaproxyMode,
    calls::{self, CallDeltaTracker},
    runtime::{read_service_ports_by_pool, read_worker_identity},
    socket::{AdminSession, SocketError},
    stat::RoutesByProxyName,
    traffic::{self, ResponseTimeTotals},
};
use proxy::{
    calls::{CallCounterReadContext, CallCountsSample},
    plane::PlaneCounters,
    traffic::Traffic,
};

/// Timeout for a regular reading of HAProxy's counters. The reading just before a reload uses the
/// shorter `PRE_RELOAD_READ_TIMEOUT`, because it delays the reload.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const PRE_RELOAD_READ_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of pools (pre-allocated backends) to query one by one. HAProxy 2.6 needs 0.16 ms
/// for one pool, and 12 ms to list all of the default 1,536, used or not.
const POOL_QUERIES_MAX: usize = 64;
/// HAProxy command that lists the frontends, backends and servers (types 1, 2 and 4) of all
/// proxies.
const SHOW_PROXY_STATS: &str = "show stat -1 7 -1";
/// HAProxy command that lists all servers (type 4, ID -1) of all proxies (ID -1).
const SHOW_SERVER_STATS: &str = "show stat -1 4 -1";

/// Reads traffic and call counters from HAProxy's admin socket.
#[derive(Debug, Default)]
pub(super) struct HaproxyCounterReader {
    socket: PathBuf,
    has_pools: bool,
    call_tracker: Mutex<CallDeltaTracker>,
    sums: Mutex<ResponseTimeTotals>,
    has_warned_of_grpc: AtomicBool,
}

impl PlaneCounters for HaproxyCounterReader {
    fn add_traffic<'a>(
        &'a self,
        routes: &'a Routes,
        traffic: &'a mut Traffic,
    ) -> BoxFuture<'a, ()> {
        Box::pin(async {
            if let Err(error) = self.read_traffic(routes, traffic).await {
                traffic.error = Some(error.to_string());
            }
        })
    }

    fn take_call_counts<'a>(
        &'a self,
        reading: CallCounterReadContext<'a>,
    ) -> BoxFuture<'a, Result<CallCountsSample, String>> {
        Box::pin(async move {
            let tracker = &mut *self.call_tracker.lock().await;
            match timeout(
                READ_TIMEOUT,
                self.read_call_counters(tracker, reading.routes),
            )
            .await
            {
                Ok(Ok(())) => Ok(tracker.take_unreported()),
                Ok(Err(error)) if error.is_not_listening() && !self.has_pools => Err(format!(
                    "HAProxy does not run, or its configuration has no admin socket: stats socket {}",
                    self.socket.display()
                )),
                Ok(Err(error)) => Err(error.to_string()),
                Err(_) => Err(format!("HAProxy has not answered within {READ_TIMEOUT:?}")),
            }
        })
    }
}

impl HaproxyCounterReader {
    pub(super) fn new(config: &HaproxyConfig) -> Self {
        Self {
            socket: config.admin_socket(),
            has_pools: config.mode == HaproxyMode::Runtime,
            ..Self::default()
        }
    }

    /// Reads and keeps the call counts of the HAProxy process that a reload is about to replace, so
    /// that they are not lost. Does nothing if the agent has never been asked for call counts.
    pub(super) async fn save_before_reload(&self, routes: &Routes) {
        let collecting = async {
            let tracker = &mut *self.call_tracker.lock().await;
            if tracker.has_previous_reading() {
                // Ignore the error: if it persists, the next regular reading reports it.
                let _ = self.read_call_counters(tracker, routes).await;
            }
        };
        let _ = timeout(PRE_RELOAD_READ_TIMEOUT, collecting).await;
    }

    async fn read_routes_by_proxy_name<'a>(
        &self,
        session: &mut AdminSession,
        routes: &'a Routes,
    ) -> Result<RoutesByProxyName<'a>, SocketError> {
        let pools = match self.has_pools {
            true => read_service_ports_by_pool(session).await?,
            false => HashMap::new(),
        };
        Ok(RoutesByProxyName { pools, routes })
    }

    async fn read_traffic(&self, routes: &Routes, sum: &mut Traffic) -> Result<(), SocketError> {
        let mut session = AdminSession::open(&self.socket).await?;
        let table = session.send(SHOW_SERVER_STATS).await?;
        let routes = self.read_routes_by_proxy_name(&mut session, routes).await?;
        let sums = &mut *self.sums.lock().await;
        traffic::add_server_traffic(&table, |proxy| Some(routes.route_for(proxy)?.0), sums, sum);
        Ok(())
    }

    /// Reads HAProxy's call counters into the given tracker. Cancel safe, as the tracker is changed
    /// only after the last response.
    async fn read_call_counters(
        &self,
        tracker: &mut CallDeltaTracker,
        routes: &Routes,
    ) -> Result<(), SocketError> {
        let began = Instant::now();
        let mut session = AdminSession::open(&self.socket).await?;
        let worker = read_worker_identity(&mut session).await?;
        let process = (worker.pid, worker.uptime);
        let routes = self.read_routes_by_proxy_name(&mut session, routes).await?;
        let is_few = self.has_pools && routes.pools.len() <= POOL_QUERIES_MAX;
        let is_partial =
            is_few && tracker.is_same_process(process) && tracker.pools == routes.pools;
        let mut tables = Vec::new();
        if is_partial {
            for pool in routes.pools.keys() {
                tables.push(session.send(&format!("show stat {pool} 6 -1")).await?);
            }
        } else {
            tables.push(session.send(SHOW_PROXY_STATS).await?);
        }
        let lacks_reuse = |table: &String| calls::lacks_grpc_reuse(table, worker.version);
        if tables.iter().any(lacks_reuse) && !self.has_warned_of_grpc.swap(true, Relaxed) {
            tracing::warn!(
                remedy = "use HAProxy 3.0 or later, or SIDECAR_PROXY=builtin",
                "this HAProxy opens a connection for each gRPC call to an instance that was added at run time"
            );
        }
        let route_of = |proxy: &str| Some(routes.route_for(proxy)?.1);
        let proxies = tables
            .iter()
            .flat_map(|table| calls::parse_proxy_counts(table, worker.version, &route_of));
        tracker.record_reading(process, began, proxies.collect(), is_partial);
        tracker.pools = routes.pools;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proxy::test_data::assert_contains;

    #[tokio::test]
    async fn missing_admin_socket_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let counters = HaproxyCounterReader {
            socket: dir.path().join("haproxy_stats.sock"),
            ..HaproxyCounterReader::default()
        };
        let reading = CallCounterReadContext {
            routes: &Routes::default(),
            has_host_network: false,
        };
        let error = counters.take_call_counts(reading).await.unwrap_err();
        assert_contains(&error, "has no admin socket: stats socket /");
    }
}
