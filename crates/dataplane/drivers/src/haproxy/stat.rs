//! Parser for HAProxy's CSV table of counters (`show stat`, Management Guide, 9.1).

use std::collections::HashMap;

use routes::{Route, Routes};

/// Maps the names of HAProxy's frontends and backends to their routes.
#[derive(Debug)]
pub(super) struct RoutesByProxyName<'a> {
    /// In runtime mode, the service port that each pool (pre-allocated backend) serves.
    pub(super) pools: HashMap<String, u16>,
    pub(super) routes: &'a Routes,
}

/// A response to `show stat`.
#[derive(Debug)]
pub(super) struct StatTable<'a> {
    columns: HashMap<&'a str, usize>,
    lines: &'a str,
}

/// One row of `show stat`: the counters of a frontend, backend or server.
#[derive(Debug)]
pub(super) struct StatRow<'a> {
    columns: &'a HashMap<&'a str, usize>,
    fields: Vec<&'a str>,
}

impl<'a> RoutesByProxyName<'a> {
    /// Returns the service port and the route that belong to the HAProxy frontend or backend named
    /// `proxy`.
    pub(super) fn route_for(&self, proxy: &str) -> Option<(u16, &'a Route)> {
        let port = self
            .pools
            .get(proxy)
            .copied()
            .or_else(|| port_from_proxy_name(proxy))?;
        Some((port, self.routes.by_port.get(&port)?))
    }
}

impl<'a> StatTable<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let (head, lines) = text.split_once('\n').unwrap_or((text, ""));
        let columns = head.trim_start_matches("# ").split(',').zip(0..).collect();
        Self { columns, lines }
    }

    pub(super) fn rows(&self) -> impl Iterator<Item = StatRow<'_>> {
        self.lines.lines().map(|line| StatRow {
            columns: &self.columns,
            fields: line.split(',').collect(),
        })
    }
}

impl<'a> StatRow<'a> {
    /// Returns a field; a missing one is empty.
    pub(super) fn text(&self, column: &str) -> &'a str {
        let index = self.columns.get(column);
        let field = index.and_then(|index| self.fields.get(*index));
        field.copied().unwrap_or_default()
    }

    /// Returns a counter; a missing one is 0.
    pub(super) fn number(&self, column: &str) -> u64 {
        self.text(column).parse().unwrap_or(0)
    }
}

/// Parses the service port from the name of a HAProxy frontend or backend. Both the built-in
/// template and Go Sidecar's templates name them `<service>-<ServicePort>`.
pub(super) fn port_from_proxy_name(proxy: &str) -> Option<u16> {
    proxy.rsplit_once('-')?.1.parse().ok()
}
