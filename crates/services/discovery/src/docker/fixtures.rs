//! Containers and mapping settings for the tests of several modules.

use std::sync::LazyLock;

use docker::{Container, parse_listing};
use serde_json::Value;

use super::{LabelValidationRules, ServiceNaming, labels::ConversionContext};

/// Parses a listing in which all containers are valid.
pub(super) fn parse_containers(containers: &Value) -> Vec<Container> {
    let listing = parse_listing(containers.to_string().as_bytes()).unwrap();
    assert!(listing.undecodable.is_empty(), "{:?}", listing.undecodable);
    listing.containers
}

/// Parses one container of a listing.
pub(super) fn parse(container: Value) -> Container {
    parse_containers(&Value::Array(vec![container])).remove(0)
}

/// Default settings of the host `node-a` at 10.20.0.11, with a gossip key.
pub(super) fn default_context() -> ConversionContext<'static> {
    static NAMING: LazyLock<ServiceNaming> = LazyLock::new(ServiceNaming::default);
    static RULES: LazyLock<LabelValidationRules> = LazyLock::new(LabelValidationRules::default);
    ConversionContext {
        hostname: "node-a",
        advertise_ip: [10, 20, 0, 11].into(),
        naming: &NAMING,
        rules: &RULES,
        has_gossip_key: true,
        private_ip: None,
        unreachable: &[],
        observed: &[],
    }
}
