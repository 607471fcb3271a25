//! Networking: name resolution, addresses and outgoing connections. Nothing here calls libc's
//! resolver.

pub mod address_ownership;
pub mod advertise;
pub mod agent_port;
pub mod api_alias;
pub mod api_beacon;
pub mod bind_address;
mod certificate;
pub mod client_cert;
pub mod connections;
pub mod connector;
pub mod container_sockets;
pub mod hairpin;
pub mod half_open;
pub mod handshake_packets;
pub mod host_key;
pub mod http_client;
pub mod http_connection;
pub mod http_server;
mod interface;
pub mod interfaces;
pub mod lines;
#[cfg(target_os = "linux")]
pub mod linux;
pub mod namespace;
pub mod pem;
pub mod port_owner;
pub mod public_address;
pub mod resolver;
#[cfg_attr(not(target_os = "linux"), expect(dead_code))]
mod socket_table;
#[cfg(any(test, feature = "testing"))]
pub mod test_tls;
pub mod trusted_certs;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use rustls::crypto::CryptoProvider;

// Both libraries have the same interface.
cfg_select! {
    feature = "ring" => {
        use aws_lc_rs as _;
        use ring as crypto;
        use rustls::crypto::ring as tls_crypto;
    }
    _ => {
        use aws_lc_rs as crypto;
        use rustls::crypto::aws_lc_rs as tls_crypto;
    }
}

/// The cryptography of all TLS connections. It prefers the post-quantum key exchange
/// X25519MLKEM768, except with the feature `ring`.
#[cfg_attr(
    feature = "ring",
    expect(deprecated, reason = "the feature asks for it")
)]
pub fn crypto_provider() -> CryptoProvider {
    tls_crypto::default_provider()
}

/// All ASCII characters but RFC 3986's unreserved ones.
const URL_ENCODE_SET: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// Percent-encodes text for a URL path segment or query value: everything but RFC 3986's unreserved
/// characters becomes `%XX`.
pub fn percent_encoded(text: &str) -> String {
    utf8_percent_encode(text, URL_ENCODE_SET).to_string()
}

/// Whether a deploy is changing the containers of this Compose project on this host.
#[cfg_attr(not(target_os = "linux"), expect(unused_variables))]
pub fn is_deploying(project: &str) -> bool {
    #[cfg(target_os = "linux")]
    return linux::project_lock::is_rollout_in_progress(project);
    #[cfg(not(target_os = "linux"))]
    return false;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_segments_and_query_values_are_encoded() {
        assert_eq!(percent_encoded("a/b c%ü-1.x"), "a%2Fb%20c%25%C3%BC-1.x");
        assert_eq!(
            percent_encoded(r#"{"id":["a-1"]}"#),
            "%7B%22id%22%3A%5B%22a-1%22%5D%7D"
        );
    }
}
