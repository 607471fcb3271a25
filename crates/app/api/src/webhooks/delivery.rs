//! Delivers changes to one webhook listener, in order, one request at a time.
//!
//! A failed request is retried, quickly at first and then at growing intervals, until the listener
//! accepts it or a newer change replaces it. Every request carries the whole catalog state. So a
//! listener that was unavailable is up to date after the first request that it accepts.
//!
//! A request carries the newest state, which may already include later changes. Receivers written
//! for Go Sidecar would then ignore the events for those later changes, because they drop any event
//! that is not newer than the last state they got. To prevent this, each event's timestamp is
//! raised, if necessary, to just after the timestamp of the previously sent state.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use catalog::{CatalogInstanceChange, Timestamp, json};
use problem::{Problem, ProblemReporter};
use tracing::{info, warn};

use super::{ListenerStatus, WebhookSettings, cookies::Cookies};
use crate::local_state;
use sys::{
    backoff::Backoff,
    journal::{Cursor, MissedEntryCount},
    log::repeated_failure::FailureStreak,
};

/// Request timeout, as in Go Sidecar.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Delays before the first retries of a failed delivery. They are the same as in Go Sidecar, which
/// then gives up. This agent keeps retrying with `RETRY_BACKOFF`.
const RETRY_DELAYS: [Duration; 6] = [
    Duration::ZERO,
    Duration::ZERO,
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(300),
    Duration::from_millis(400),
];
/// Backoff for the attempts after `RETRY_DELAYS` is used up.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The delivery state of one webhook listener.
pub(super) struct WebhookWorker {
    name: String,
    url: String,
    settings: Arc<WebhookSettings>,
    changes: Cursor<CatalogInstanceChange>,
    cookies: Cookies,
    status: ListenerStatus,
    /// The `LastChanged` time of the last catalog state that was sent, whether or not the listener
    /// accepted it; initially the Unix epoch.
    last_sent_timestamp: Timestamp,
    /// Rate-limits the log warning about missed changes.
    lag: FailureStreak,
}

impl Drop for WebhookWorker {
    /// Removes the listener's status, however its worker ended.
    fn drop(&mut self) {
        let url = &self.status.url;
        self.settings.status_tx.send_modify(|all| {
            // Remove the status only if it belongs to this worker. A new listener with another URL
            // may already have taken over the name.
            if all.get(&self.name).is_some_and(|other| other.url == *url) {
                all.remove(&self.name);
            }
        });
    }
}

impl WebhookWorker {
    /// Creates the worker for a listener. It receives the changes made from now on.
    pub(super) fn new(name: &str, url: &str, settings: &Arc<WebhookSettings>) -> Self {
        let status = ListenerStatus::new(url);
        info!(
            listener = name,
            url = status.url,
            "sending changes to a listener"
        );
        Self {
            name: name.to_owned(),
            url: url.to_owned(),
            settings: settings.clone(),
            changes: Cursor::new(&settings.changes),
            cookies: Cookies::new(&settings.hostname, SystemTime::now().into()),
            status,
            last_sent_timestamp: Timestamp::EPOCH,
            lag: FailureStreak::default(),
        }
    }

    fn publish_status(&self) {
        let (name, status) = (self.name.clone(), self.status.clone());
        self.settings
            .status_tx
            .send_modify(|all| drop(all.insert(name, status)));
    }

    /// Delivers changes until the task is aborted.
    pub(super) async fn run(mut self) {
        self.publish_status();
        while let Some(next) = self.changes.next().await {
            match next {
                Ok(change) => self.deliver_with_retries(change).await,
                Err(MissedEntryCount(missed)) => self.record_missed_changes(missed),
            }
        }
    }

    async fn deliver_with_retries(&mut self, mut change: CatalogInstanceChange) {
        let (mut failures, mut backoff) = (0, RETRY_BACKOFF);
        let mut reporter = ProblemReporter::default();
        while let Err(error) = self.post_change(&change).await {
            failures += 1;
            self.status.failed += 1;
            self.status.trouble = Some(error.clone());
            self.publish_status();
            if failures >= RETRY_DELAYS.len() {
                let (name, url) = (&self.name, &self.status.url);
                let what = format!("listener {name} does not accept events");
                let remedy = format!("start the program at {url}, or correct the URL");
                let problem = Problem::failed("listener", what).with_subject(name);
                reporter.replace_problems([problem.with_cause(error).with_remedy(remedy)]);
            }
            let quick = RETRY_DELAYS.get(failures - 1).copied();
            tokio::time::sleep(quick.unwrap_or_else(|| backoff.next_delay())).await;
            if failures >= RETRY_DELAYS.len() {
                change = self.take_newest_change().unwrap_or(change);
            }
        }
        reporter.replace_problems(None);
        self.status.delivered += 1;
        self.status.trouble = None;
        self.publish_status();
    }

    /// Consumes all pending changes and returns the newest one, which supersedes the others.
    fn take_newest_change(&mut self) -> Option<CatalogInstanceChange> {
        let mut newest = None;
        while let Some(next) = self.changes.try_next() {
            match next {
                Ok(change) => {
                    // Count the change that this one supersedes as merged.
                    self.status.merged += 1;
                    newest = Some(change);
                }
                Err(MissedEntryCount(missed)) => self.record_missed_changes(missed),
            }
        }
        newest
    }

    fn record_missed_changes(&mut self, missed: u64) {
        if self.lag.record_failure(Instant::now()) {
            warn!(
                listener = self.name,
                missed, "listener is too slow: changes were merged with later ones"
            );
        }
        self.status.merged += missed;
        self.publish_status();
    }

    /// Sends one request; fails with the reason as text.
    async fn post_change(&mut self, change: &CatalogInstanceChange) -> Result<(), String> {
        let view = self.settings.views_rx.borrow().clone();
        let snapshot = match local_state::is_local_url(&self.url, &view.host) {
            true => Arc::new(local_state::snapshot_for_local_client(
                &view.catalog,
                &view.host,
            )),
            false => view.catalog.clone(),
        };
        let change = CatalogInstanceChange {
            time: change.time.max(self.last_sent_timestamp.next_nanosecond()),
            ..change.clone()
        };
        self.last_sent_timestamp = snapshot.last_changed;
        let body = json::encode_change_event(&snapshot, &change);
        let (client, cookie) = (&self.settings.client, self.cookies.cookie_header_value());
        let posted = client.post_json(&self.url, &cookie, body, REQUEST_TIMEOUT);
        let response = posted.await.map_err(|error| error.to_string())?;
        for cookie in &response.cookies {
            self.cookies.store(cookie);
        }
        if (200..=299).contains(&response.status) {
            return Ok(());
        }
        Err(format!("HTTP status {}", response.status))
    }
}
