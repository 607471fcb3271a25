//! Responses about the hosts' Docker daemons and their containers. They are empty in the API of
//! `sidecar connect`.

use cluster_state::inventories::InventoryReader;

use super::Api;
use crate::schema::{EngineIdentity, Inventories};

fn reader(api: &Api) -> Option<&InventoryReader> {
    api.commands().ok()?.inventories.as_ref()
}

pub(super) async fn collect(api: &Api, project: &str) -> Inventories {
    match reader(api) {
        Some(reader) => Box::pin(reader.collect(project)).await,
        None => Inventories::default(),
    }
}

pub(super) async fn engine(api: &Api) -> EngineIdentity {
    let identity = match reader(api) {
        Some(reader) => Box::pin(reader.engine_identity()).await,
        None => Vec::new(),
    };
    EngineIdentity { identity }
}
