//! Decides who may read the copy of a closed agent's catalog: this host and its containers. Members
//! of the cluster and clients with a token can ask the agent instead.

use std::net::{IpAddr, SocketAddr};

use axum::http::{header::HOST, request::Parts, uri::Authority};
use proxy::client_acl::{ClientAcl, ClientAddress};

/// The reason that a refused client gets, and that the log has once.
pub(super) const REFUSAL: &str = "the agent is closed, so only this host and its containers may \
    read its state here. To admit everybody, start haproxy-api with SIDECAR_API_TOKEN_READS=false";

/// Returns whether `request` comes from this host or one of its containers.
pub(super) fn is_local(request: &Parts, acl: &ClientAcl) -> bool {
    let Some(&address) = request.extensions.get::<SocketAddr>() else {
        return false;
    };
    let client = ClientAddress {
        address,
        ingress: None,
    };
    let host = request.headers.get(HOST);
    let host = host.and_then(|host| Authority::try_from(host.as_bytes()).ok());
    match client.ip().is_loopback() {
        true => !host.is_some_and(|host| is_public_name(host.host())),
        false => acl.admits(client, None),
    }
}

/// A web page can point its own domain at 127.0.0.1, and read through the operator's browser.
fn is_public_name(host: &str) -> bool {
    host.contains('.') && !host.starts_with('[') && host.parse::<IpAddr>().is_err()
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    #[test]
    fn other_machines_and_pages_of_other_domains_are_not_local() {
        for (client, host, expected) in [
            ("127.0.0.1:1", "127.0.0.1:7778", true),
            ("[::1]:1", "[::1]:7778", true),
            ("[::ffff:127.0.0.1]:1", "localhost:7778", true),
            ("127.0.0.1:1", "page.example:7778", false),
            ("203.0.113.9:1", "localhost:7778", false),
        ] {
            let client: SocketAddr = client.parse().unwrap();
            let request = Request::builder().header(HOST, host).extension(client);
            let (request, ()) = request.body(()).unwrap().into_parts();
            let actual = is_local(&request, &ClientAcl::new(&[]));
            assert_eq!(actual, expected, "{client} {host}");
        }
    }
}
