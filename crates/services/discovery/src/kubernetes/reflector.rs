//! Watch loop for one kind of Kubernetes object. The `watch` module builds the requests, and the
//! `transport` module sends them. This module decides on the delay before a retry, and on the
//! errors to report.
//!
//! All objects are listed again after an outage and at least every 15 min. That way the agent also
//! notices when etcd was restored from a backup.

use std::{pin::Pin, time::Duration};

use problem::{Problem, shell_quote};
use tokio::time::{Instant, sleep_until};

use super::{
    objects::KubernetesObject,
    transport::{ApiConnector, ApiError, ApiResponse, Transport},
    watch::{ListWatch, ObjectEvent, ObjectListFilter, WATCH_TIMEOUT_SECONDS, WatchError},
};
use sys::backoff::{Backoff, jittered};

/// Minimum and maximum delay before a retry, unless the server asks for more.
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(4));
/// The retry backoff starts again from its minimum if the failed watch had been open for at least
/// this long.
const BACKOFF_RESET_UPTIME: Duration = Duration::from_secs(1);
/// Transient failures are only reported once they have lasted this long.
const ERROR_REPORT_DELAY: Duration = Duration::from_secs(3);
/// When a watch ends, relist if the listing is older than this. A watch does not reveal that the
/// cluster was restored from a backup: the server just waits until its resource version reaches the
/// requested one.
const RELIST_INTERVAL: Duration = Duration::from_secs(600);

/// An event from the watch loop: an object change, or a change in the state of the watch.
pub(super) enum ReflectorEvent<T> {
    /// An object was listed, changed or deleted, or a listing began or ended.
    Event(ObjectEvent<T>),
    /// The watch has started: from now on every change is reported.
    Watching,
    /// The objects are being listed again, because the server no longer has the change history
    /// needed to resume the watch.
    Listing,
    /// The watch has failed, and reports no changes until it recovers. Holds the problem to report.
    Lost(Problem),
}

/// A future for the next event, which also returns the task that produces the following ones.
type NextEventFuture<T> =
    Pin<Box<dyn Future<Output = (ReflectorEvent<T>, ReflectorTask<T>)> + Send>>;

/// The watch loop for objects of one kind.
pub(super) struct Reflector<T> {
    /// The pending future, stored so that it resumes if a caller drops [`Reflector::next`].
    next: NextEventFuture<T>,
}

impl<T: KubernetesObject> Reflector<T> {
    pub(super) fn new(connector: &ApiConnector, filter: ObjectListFilter) -> Self {
        let task = ReflectorTask::new(connector.clone(), filter);
        Self {
            next: Box::pin(task.next()),
        }
    }

    /// Waits for the next event. Cancel safe.
    pub(super) async fn next(&mut self) -> ReflectorEvent<T> {
        let (event, task) = (&mut self.next).await;
        self.next = Box::pin(task.next());
        event
    }

    /// Waits for the next object event. Fails with the problem if the watch is lost. Cancel safe.
    pub(super) async fn next_change(&mut self) -> Result<ObjectEvent<T>, Problem> {
        loop {
            match self.next().await {
                ReflectorEvent::Event(event) => return Ok(event),
                ReflectorEvent::Lost(problem) => return Err(problem),
                ReflectorEvent::Watching | ReflectorEvent::Listing => {}
            }
        }
    }
}

/// Why a list or watch request failed.
#[derive(Debug, thiserror::Error)]
enum ReflectorError {
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error(transparent)]
    Watch(#[from] WatchError),
}

struct ReflectorTask<T> {
    /// Template of the problem reported for any failure, without cause and remedy.
    outage: Problem,
    transport: Transport,
    list_watch: ListWatch<T>,
    /// The open watch.
    watch: Option<ApiResponse>,
    /// Time at which the last watch was opened; `None` after an error.
    opened_at: Option<Instant>,
    /// Time of the first failure since the last success, and whether the server has responded since
    /// then.
    failing_since: Option<(Instant, bool)>,
    /// The `Retry-After` delay of the last response.
    retry_after: Option<Duration>,
    backoff: Backoff,
    /// The earliest time at which the next request may be sent to the API server.
    next_at: Instant,
    /// When to list all objects again even if no watch has failed.
    relist_at: Instant,
}

impl<T: KubernetesObject> ReflectorTask<T> {
    fn new(connector: ApiConnector, filter: ObjectListFilter) -> Self {
        Self {
            outage: Problem::failed(
                "pods",
                format!(
                    "cannot watch the Kubernetes API at {}",
                    connector.credential_cache.access
                ),
            ),
            transport: Transport::new(connector),
            list_watch: ListWatch::new(filter),
            watch: None,
            opened_at: None,
            failing_since: None,
            retry_after: None,
            backoff: RETRY_BACKOFF,
            next_at: Instant::now(),
            relist_at: Instant::now() + jittered(RELIST_INTERVAL),
        }
    }

    async fn next(mut self) -> (ReflectorEvent<T>, Self) {
        loop {
            let event = match self.poll_api_once().await {
                Ok(event) => event,
                Err(error) => self.handle_error(&error),
            };
            if let Some(event) = event {
                return (event, self);
            }
        }
    }

    /// Schedules the next attempt. Returns an event if the error is to be reported.
    fn handle_error(&mut self, error: &ReflectorError) -> Option<ReflectorEvent<T>> {
        let now = Instant::now();
        let kind = T::PLURAL_RESOURCE_NAME;
        tracing::debug!(kind, error = %describe_error(error), "a request to the Kubernetes API failed");
        self.watch = None;
        let opened_at = self.opened_at.take();
        // List again without backoff. This cannot loop quickly, because the transport limits how
        // often watches start.
        if matches!(error, ReflectorError::Watch(WatchError::Expired)) {
            self.next_at = now;
            return Some(ReflectorEvent::Listing);
        }
        if opened_at.is_some_and(|at| now - at >= BACKOFF_RESET_UPTIME) {
            self.backoff.reset();
        }
        let retry_after = self.retry_after.take().unwrap_or_default();
        self.next_at = now + jittered(self.backoff.next_delay()).max(retry_after);
        // Transient failures are only reported after a delay. Restart that delay when the server
        // goes from unreachable to responding with errors, or back.
        let has_answered = matches!(error, ReflectorError::Watch(_));
        self.failing_since
            .take_if(|failure| failure.1 != has_answered);
        let (failing_since, _) = *self.failing_since.get_or_insert((now, has_answered));
        // These errors are usually transient. A server that has just started denies all requests
        // until it has loaded the permissions; an overloaded or stopping one rejects some; and a
        // busy one expires the pages of a listing.
        let is_brief = opened_at.is_some()
            || matches!(
                error,
                ReflectorError::Watch(WatchError::Refused {
                    code: 403 | 410 | 429 | 500..,
                    ..
                })
            );
        if is_brief && now + retry_after < failing_since + ERROR_REPORT_DELAY {
            return None;
        }
        if matches!(error, ReflectorError::Api(_)) {
            // List all objects again after the outage: the cluster may come back with different
            // data, for example from a backup.
            self.list_watch.relist();
        }
        Some(ReflectorEvent::Lost(self.outage_problem(error)))
    }

    fn outage_problem(&self, error: &ReflectorError) -> Problem {
        let problem = self.outage.clone().with_cause(describe_error(error));
        let ReflectorError::Watch(WatchError::Refused { code, .. }) = error else {
            return problem
                .with_remedy("check K8S_KUBE_API_IP, K8S_CREDS_PATH and SIDECAR_KUBECONFIG");
        };
        match code {
            400 => problem.with_remedy("if the API server uses TLS, use an https:// URL in SIDECAR_KUBECONFIG"),
            401 => problem.with_remedy(
                "renew the token or certificate; without TLS, credentials are sent only to a server on this host",
            ),
            403 => {
                let namespace = self.list_watch.filter.namespace.as_deref();
                let problem = problem
                    .with_remedy("grant the permission, using the manifests in the sidecar repository");
                problem.with_command(rbac_grant_command(T::PLURAL_RESOURCE_NAME, namespace))
            }
            _ => problem.with_remedy("read the log of the API server"),
        }
    }

    /// Makes one request or reads one chunk of the watch, unless an event is already queued.
    /// Returns an event if one is ready.
    async fn poll_api_once(&mut self) -> Result<Option<ReflectorEvent<T>>, ReflectorError> {
        if let Some(event) = self.list_watch.pop_event() {
            return Ok(Some(ReflectorEvent::Event(event)));
        }
        if let Some(watch) = &mut self.watch {
            match watch.next_chunk().await? {
                Some(bytes) => self.list_watch.receive_watch_bytes(&bytes)?,
                None => {
                    self.watch = None;
                    // If the watch ended before its timeout, list all objects again. An API server
                    // ends watches early when it stops, or when its data store was replaced.
                    let lasted = self.opened_at.map(|at| at.elapsed().as_secs());
                    if lasted.is_some_and(|seconds| seconds + 1 < WATCH_TIMEOUT_SECONDS) {
                        self.list_watch.relist();
                    }
                }
            }
            return Ok(None);
        }
        sleep_until(self.next_at).await;
        if self.relist_at <= Instant::now() {
            self.relist_at = Instant::now() + jittered(RELIST_INTERVAL);
            self.list_watch.relist();
        }
        let api_request = self.list_watch.next_request();
        let response = self.transport.send_request(&api_request).await?;
        let status = response.status;
        self.retry_after = response.retry_after;
        if status.is_success() {
            self.failing_since = None;
        }
        if api_request.is_watch && status.is_success() {
            self.list_watch.start_watch();
            self.watch = Some(response);
            self.opened_at = Some(Instant::now());
            return Ok(Some(ReflectorEvent::Watching));
        }
        let body = response.read_body().await?;
        if !status.is_success() {
            return Err(self
                .list_watch
                .handle_error_response(status.as_u16(), &body)
                .into());
        }
        self.list_watch.receive_page(&body)?;
        Ok(None)
    }
}

/// Returns the `kubectl` command that grants read access to this kind of object, in one namespace
/// or in all.
fn rbac_grant_command(kind: &str, namespace: Option<&str>) -> String {
    match (kind, namespace) {
        ("nodes", _) | (_, Some("default")) => "kubectl apply -f docs/kubernetes/rbac.yaml".into(),
        (_, None) => "kubectl apply -f docs/kubernetes/rbac-all-namespaces.yaml".into(),
        (_, Some(namespace)) => format!(
            "sed {} docs/kubernetes/rbac-namespace.yaml | kubectl apply -f -",
            shell_quote(&format!("s/namespace: shop/namespace: {namespace}/"))
        ),
    }
}

/// Formats the error as one line of at most 400 characters.
fn describe_error(error: &ReflectorError) -> String {
    let text = error.to_string();
    let line = text
        .chars()
        .map(|char| if char.is_control() { ' ' } else { char });
    line.take(400).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::time::advance;

    use super::*;
    use crate::kubernetes::{
        access::{ApiAccess, CredentialCache},
        objects::Node,
    };
    use net::{connector::Dialer, resolver::Resolver};

    fn task() -> ReflectorTask<Node> {
        let connector = ApiConnector {
            credential_cache: Arc::new(CredentialCache::new(ApiAccess::Kubeconfig("none".into()))),
            dialer: Dialer::new(Resolver::default()),
            timeout: Duration::from_secs(10),
        };
        let filter = ObjectListFilter {
            namespace: None,
            labels: None,
            fields: None,
            from_cache: false,
        };
        ReflectorTask::new(connector, filter)
    }

    fn refused(code: u16) -> ReflectorError {
        let message = String::new();
        WatchError::Refused { code, message }.into()
    }

    #[tokio::test(start_paused = true)]
    async fn forbidden_is_tolerated_briefly_after_an_outage() {
        let mut task = task();
        let away = ReflectorError::Api(ApiError::TimedOut(Duration::ZERO));
        for _ in 0..8 {
            assert!(task.handle_error(&away).is_some());
            advance(Duration::from_secs(1)).await;
        }
        assert!(task.handle_error(&refused(403)).is_none());
        advance(ERROR_REPORT_DELAY).await;
        assert!(task.handle_error(&refused(403)).is_some());
    }

    #[tokio::test]
    async fn remedy_names_the_setting_or_rbac_file() {
        let advice = |code| task().outage_problem(&refused(code)).remedy_with_command();
        // Go servers return 400 for plain HTTP on a TLS port.
        assert!(advice(400).contains("SIDECAR_KUBECONFIG"));
        assert!(advice(403).ends_with("/rbac.yaml"));
        assert!(rbac_grant_command("pods", Some("default")).ends_with("/rbac.yaml"));
        assert!(rbac_grant_command("pods", None).ends_with("/rbac-all-namespaces.yaml"));
        assert!(rbac_grant_command("pods", Some("orders")).contains("/rbac-namespace.yaml"));
    }

    #[tokio::test(start_paused = true)]
    async fn expired_listing_is_retried_after_a_pause() {
        let mut task = task();
        assert!(task.handle_error(&refused(410)).is_none());
        assert!(task.next_at > Instant::now());
    }
}
