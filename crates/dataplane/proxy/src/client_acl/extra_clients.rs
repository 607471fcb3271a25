//! Additional clients, such as virtual machines or the network behind a gateway, that the operator
//! allows on private routes. By default, those routes accept only this host and its containers.

use std::{net::IpAddr, str::FromStr};

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Maximum length of an interface name: `IFNAMSIZ` without the terminating NUL.
const INTERFACE_NAME_BYTES_MAX: usize = 15;

/// One entry of the [list of additional allowed clients](super::PRIVATE_CLIENTS_ENV_VAR).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[serde(try_from = "String", into = "String")]
pub enum AllowedClient {
    /// Clients with an address in this network.
    Network(IpNet),
    /// Clients behind the interface with this name. A trailing `*` matches any suffix.
    Interface(String),
}

/// Error for text that is neither a network nor an interface pattern.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} names no clients: expected ADDRESS/BITS without bits set behind them, or the name of an interface"
)]
pub struct AllowedClientError(String);

impl AllowedClient {
    pub(super) fn matches_address(&self, ip: IpAddr) -> bool {
        matches!(self, Self::Network(network) if network.contains(&ip))
    }

    pub(super) fn matches_interface(&self, name: &str) -> bool {
        let Self::Interface(pattern) = self else {
            return false;
        };
        match pattern.strip_suffix('*') {
            Some(beginning) => name.starts_with(beginning),
            None => name == pattern,
        }
    }
}

impl FromStr for AllowedClient {
    type Err = AllowedClientError;

    fn from_str(text: &str) -> Result<Self, AllowedClientError> {
        match text.parse::<IpNet>() {
            Ok(network) if network.trunc() == network => Ok(Self::Network(network)),
            _ if is_interface_pattern(text) => Ok(Self::Interface(text.to_owned())),
            _ => Err(AllowedClientError(text.to_owned())),
        }
    }
}

fn is_interface_pattern(text: &str) -> bool {
    let name = text.strip_suffix('*').unwrap_or(text);
    let is_allowed = |char: char| char.is_ascii_alphanumeric() || "-._".contains(char);
    // Require a letter. The kernel allows interface names such as `10.0.0` and `10.0.0.0-9`, but in
    // this setting they are most likely mistyped networks.
    let has_letter = name.contains(|char: char| char.is_ascii_alphabetic());
    text == "*"
        || (has_letter && name.len() <= INTERFACE_NAME_BYTES_MAX && name.chars().all(is_allowed))
}

impl TryFrom<String> for AllowedClient {
    type Error = AllowedClientError;

    fn try_from(text: String) -> Result<Self, AllowedClientError> {
        text.parse()
    }
}

impl From<AllowedClient> for String {
    fn from(client: AllowedClient) -> Self {
        client.to_string()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_survive_the_way_to_the_proxy_process() {
        for text in ["virbr0", "tap*", "*", "bond0.7", "10.0.0.0/8", "fd00::/8"] {
            let client: AllowedClient = text.parse().unwrap();
            let json = serde_json::to_value(&client).unwrap();
            assert_eq!(json, text);
            assert_eq!(
                serde_json::from_value::<AllowedClient>(json).unwrap(),
                client
            );
        }
    }

    #[test]
    fn mistaken_networks_are_no_interfaces() {
        let networks = ["10.0.0", "10.0.0.*", "10.0.0.1/8", "10.0.0.0/33", "fd00:"];
        let names = ["", "**", "*br", "eth 0", "sixteen-letters0"];
        for text in networks.into_iter().chain(names) {
            let error = AllowedClientError(text.to_owned());
            assert_eq!(text.parse::<AllowedClient>(), Err(error));
        }
    }
}
