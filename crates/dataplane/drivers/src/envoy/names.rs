//! Builds the names of xDS resources, and maps them back to services and ports. No I/O.

use std::sync::Arc;

use routes::{Route, Routes};

/// A service port and the name of a service that uses it.
pub(super) type ClusterKey = (u16, String);

/// Name suffix of the xDS resources for gRPC requests. All other names end with a service port.
const GRPC_SUFFIX: &str = ":grpc";

/// Returns the name of the cluster for the gRPC requests of a listener.
pub(super) fn grpc_cluster_name(listener: &str) -> Arc<str> {
    format!("{listener}{GRPC_SUFFIX}").into()
}

/// Returns the name of the listener that uses a cluster.
pub(super) fn listener_of_cluster(cluster: &str) -> &str {
    cluster.strip_suffix(GRPC_SUFFIX).unwrap_or(cluster)
}

/// Returns the service port in a resource's name.
pub(super) fn port_from_resource_name(name: &str) -> Option<u16> {
    listener_of_cluster(name).rsplit_once(':')?.1.parse().ok()
}

/// Returns whether one of the agent's clusters is for gRPC requests. All other cluster names end
/// with a service port.
pub(super) fn is_grpc_cluster(cluster: &str) -> bool {
    cluster.ends_with("grpc")
}

/// Returns the service port and route that belong to an Envoy cluster. The name may be
/// `web:80:grpc`, or `web_80_grpc` as in Envoy's statistics, where punctuation is replaced.
///
/// Returns `None` if the port now belongs to another service. Also returns `None` if the cluster
/// forwards to the built-in proxy, which counts those requests itself.
pub(super) fn route_of_cluster<'a>(cluster: &str, routes: &'a Routes) -> Option<(u16, &'a Route)> {
    const CLUSTER_NAME_SEPARATORS: [char; 2] = [':', '_'];
    let of_grpc = cluster.strip_suffix("grpc");
    let listener = of_grpc.and_then(|rest| rest.strip_suffix(CLUSTER_NAME_SEPARATORS));
    let (service, port) = listener
        .unwrap_or(cluster)
        .rsplit_once(CLUSTER_NAME_SEPARATORS)?;
    let port = port.parse().ok()?;
    let route = routes
        .by_port
        .get(&port)
        .filter(|route| !route.needs_builtin_proxy())?;
    (alphanumeric_only(service) == alphanumeric_only(&route.service)).then_some((port, route))
}

fn alphanumeric_only(name: &str) -> String {
    name.replace(|sign: char| !sign.is_ascii_alphanumeric(), "")
}
