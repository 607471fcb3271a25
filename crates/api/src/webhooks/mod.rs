//! Webhooks: each change of a service is sent to the configured listeners by POST, with the whole state.
//!
//! Listeners are configured by `LISTENERS_URLS`, by the label `SidecarListener` of a container on this host, or by
//! `ListenPort` in the static file. The latter two exist as long as their instances. Each listener has a worker and a
//! position in one bounded ring of changes, so that no listener delays another or the writer.

mod cookies;
mod delivery;
#[cfg(test)]
mod tests;

use std::{collections::BTreeMap, fmt, sync::Arc, time::SystemTime};

use catalog::{Change, Timestamp};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::{broadcast, watch};
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::{cookies::Cookies, delivery::Delivery};
use discovery::Listeners;
use net::{
    http_client::{HttpClient, without_credentials},
    repeated_failure::RepeatedFailure,
};
use routes::View;

/// Maximum number of listeners, of instances and others; further ones are ignored and logged.
const LISTENERS_MAX: usize = 256;

/// Status of a webhook.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListenerStatus {
    /// Destination of the events, without credentials.
    pub url: String,
    /// Number of accepted events.
    pub delivered: u64,
    /// Number of failed requests.
    pub failed: u64,
    /// Number of events replaced by later ones before they were accepted.
    pub merged: u64,
    /// Reason why the last request failed; `None` if it succeeded.
    pub trouble: Option<String>,
}

impl ListenerStatus {
    /// Status of a listener that has received nothing yet.
    pub fn new(url: &str) -> Self {
        Self {
            url: without_credentials(url),
            ..Self::default()
        }
    }
}

/// Settings and data sources of the listeners.
pub struct Settings {
    /// `LISTENERS_URLS`.
    pub urls: Vec<String>,
    /// Name of this host, part of the cookie that ties a listener's requests to one backend.
    pub hostname: String,
    /// Changes from the writer, which publishes the snapshot with a change first. The channel's capacity is the backlog
    /// of the slowest listener: beyond it, the listener misses the oldest changes, never the last.
    pub changes_tx: broadcast::Sender<Change>,
    /// The newest state.
    pub views_rx: watch::Receiver<Arc<View>>,
    /// HTTP client for the requests.
    pub client: HttpClient,
    /// Destination of the status of each webhook, by name.
    pub status_tx: watch::Sender<BTreeMap<String, ListenerStatus>>,
}

/// The active listeners, each with its worker.
pub struct Dispatcher {
    settings: Settings,
    fixed: Listeners,
    workers: BTreeMap<String, ListenerTask>,
}

impl Dispatcher {
    /// Starts the listeners of the settings. They receive every change from now on.
    pub fn start(settings: Settings) -> Self {
        let mut fixed = Listeners::new();
        for url in &settings.urls {
            let mut name = format!("UrlListener({})", without_credentials(url));
            // Two URLs may differ only in the hidden part.
            while fixed.get(&name).is_some_and(|other| other != url) {
                name.push('+');
            }
            fixed.insert(name, url.clone());
        }
        let mut workers = BTreeMap::new();
        settings.update(&mut workers, fixed.clone());
        Self {
            settings,
            fixed,
            workers,
        }
    }

    /// Serves the listeners of `listeners_rx` as well, until it is dropped. A new listener receives nothing until the next
    /// change: it requests the state itself when it starts.
    pub async fn run(mut self, mut listeners_rx: watch::Receiver<Listeners>) {
        loop {
            let mut wanted = listeners_rx.borrow_and_update().clone();
            wanted.extend(self.fixed.clone());
            self.settings.update(&mut self.workers, wanted);
            if listeners_rx.changed().await.is_err() {
                // The sender is gone: the set of listeners is final.
                return std::future::pending().await;
            }
        }
    }
}

/// An active listener.
struct ListenerTask {
    url: String,
    /// Aborts the worker's task when dropped.
    _task: AbortOnDropHandle<()>,
}

/// Without the URLs, which may have passwords.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut settings = f.debug_struct("Settings");
        settings
            .field("hostname", &self.hostname)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Dispatcher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Dispatcher").field(&self.settings).finish()
    }
}

impl Settings {
    fn update(&self, workers: &mut BTreeMap<String, ListenerTask>, wanted: Listeners) {
        workers.retain(|name, worker| {
            let stays = wanted.get(name) == Some(&worker.url);
            if !stays {
                info!(listener = name, "listener removed");
            }
            stays
        });
        for (name, url) in wanted {
            if workers.contains_key(&name) {
                continue;
            }
            if workers.len() >= LISTENERS_MAX {
                warn!(
                    listener = name,
                    "listener ignored: the limit is {LISTENERS_MAX}"
                );
                continue;
            }
            let status = ListenerStatus::new(&url);
            let shown = status.url.as_str();
            info!(listener = name, url = shown, "listener gets every change");
            let delivery = Delivery {
                name: name.clone(),
                url: url.clone(),
                client: self.client.clone(),
                cookies: Cookies::new(&self.hostname, SystemTime::now().into()),
                views_rx: self.views_rx.clone(),
                status,
                status_tx: self.status_tx.clone(),
                sent: Timestamp::EPOCH,
                lag: RepeatedFailure::default(),
            };
            let task = tokio::spawn(delivery.run(self.changes_tx.subscribe()));
            let _task = AbortOnDropHandle::new(task);
            workers.insert(name, ListenerTask { url, _task });
        }
    }
}
