//! Webhooks: each change of a service is sent to the configured listeners by POST, with the whole
//! state.
//!
//! Listeners come from `LISTENERS_URLS`, from the label `SidecarListener` of a container on this
//! host, or from `ListenPort` in the static file. The last two kinds exist only as long as their
//! instance does.
//!
//! Each listener has its own task, and its own cursor in the catalog writer's journal of changes.
//! So no listener delays another one or the writer. A slow listener may miss old changes, but
//! always gets the latest state.
//!
//! For sticky load balancers, requests carry the cookie `sidecar-session-host` and any cookies that
//! the listener has set.

mod cookies;
mod delivery;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use catalog::CatalogInstanceChange;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;
use tracing::{info, warn};

use self::delivery::WebhookWorker;
use discovery::WebhookUrls;
use net::http_client::{HttpClient, without_credentials};
use routes::RoutingView;
use sys::journal::SharedJournal;

/// Maximum number of listeners, configured or discovered; further ones are ignored and logged.
pub const LISTENERS_MAX: usize = 256;

/// Status of a webhook.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(default)]
pub struct ListenerStatus {
    /// Destination of the events, without credentials.
    pub url: String,
    /// Number of events that the listener has accepted.
    pub delivered: u64,
    /// Number of failed requests.
    pub failed: u64,
    /// Number of events that a later event replaced before the listener had accepted them.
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
#[derive(derive_more::Debug)]
// Omits the URLs, which may contain passwords.
#[debug("Settings({} hidden)", self.urls.len())]
pub struct WebhookSettings {
    /// URLs of the configured listeners (`LISTENERS_URLS`).
    pub urls: Vec<String>,
    /// Name of this host, part of the cookie that ties a listener's requests to one backend.
    pub hostname: String,
    /// The catalog writer's journal of changes. A change appears here only after the snapshot that
    /// contains it has been published. A listener that falls behind by more than the journal's
    /// capacity misses the oldest changes, but never the latest.
    pub changes: SharedJournal<CatalogInstanceChange>,
    /// The newest catalog state, which each request carries.
    pub views_rx: watch::Receiver<Arc<RoutingView>>,
    /// HTTP client for the requests.
    pub client: HttpClient,
    /// Channel on which each webhook's status is published, by name.
    pub status_tx: watch::Sender<BTreeMap<String, ListenerStatus>>,
}

/// Runs one delivery worker for each active webhook listener.
#[derive(derive_more::Debug)]
#[debug("WebhookDispatcher({settings:?})")]
pub struct WebhookDispatcher {
    settings: Arc<WebhookSettings>,
    configured_urls: WebhookUrls,
    /// The URL and worker task of each listener, by listener name. Dropping a task's handle aborts
    /// the task.
    workers: HashMap<String, (String, AbortOnDropHandle<()>)>,
}

impl WebhookDispatcher {
    /// Starts a worker for each listener URL in `settings`. They receive every change from now on.
    pub fn start(settings: WebhookSettings) -> Self {
        let mut fixed = WebhookUrls::new();
        for url in &settings.urls {
            let mut name = format!("UrlListener({})", without_credentials(url));
            // A listener's name is its URL without credentials, so two different URLs may yield the
            // same name. Append `+` until the name is unique.
            while fixed.get(&name).is_some_and(|other| other != url) {
                name.push('+');
            }
            fixed.insert(name, url.clone());
        }
        let mut dispatcher = Self {
            settings: Arc::new(settings),
            configured_urls: fixed,
            workers: HashMap::new(),
        };
        dispatcher.sync_workers(WebhookUrls::new());
        dispatcher
    }

    /// Starts and stops workers as discovered listeners appear in and disappear from
    /// `listeners_rx`. The configured listeners always keep their workers.
    ///
    /// A new listener receives nothing until the next change, because it is expected to fetch the
    /// initial state itself.
    pub async fn follow_listeners(mut self, mut listeners_rx: watch::Receiver<WebhookUrls>) {
        loop {
            let wanted = listeners_rx.borrow_and_update().clone();
            self.sync_workers(wanted);
            if listeners_rx.changed().await.is_err() {
                // The sender is gone: the set of listeners is final.
                return std::future::pending().await;
            }
        }
    }

    /// Starts and stops workers to match the configured listeners plus `wanted`.
    fn sync_workers(&mut self, mut wanted: WebhookUrls) {
        wanted.extend(self.configured_urls.clone());
        self.workers.retain(|name, (url, _)| {
            let stays = wanted.get(name) == Some(url);
            if !stays {
                info!(listener = name, "listener removed");
            }
            stays
        });
        wanted.retain(|name, _| !self.workers.contains_key(name));
        for (listener, url) in wanted {
            if self.workers.len() >= LISTENERS_MAX {
                warn!(listener, "listener ignored: the limit is {LISTENERS_MAX}");
                continue;
            }
            let delivery = WebhookWorker::new(&listener, &url, &self.settings);
            let task = AbortOnDropHandle::new(sys::task::spawn(delivery.run()));
            self.workers.insert(listener, (url, task));
        }
    }
}
