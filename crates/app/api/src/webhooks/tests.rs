//! Tests with listeners on the loopback interface that respond with a given status.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use axum::http::{StatusCode, request::Parts};
use bytes::Bytes;
use catalog::{CatalogState, Moment, RecordAuthor, RecordExpiryPolicy, Status, Timestamp};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::*;
use crate::http::tests::instance;
use discovery::webhook_url;
use net::{connector::Dialer, resolver::Resolver};

const TIMEOUT: Duration = Duration::from_secs(20);

/// A received request.
#[derive(Debug)]
struct Post {
    line: String,
    cookie: String,
    body: serde_json::Value,
}

impl Post {
    fn instance(&self) -> &str {
        self.body["ChangeEvent"]["Service"]["ID"].as_str().unwrap()
    }
}

/// A listener that responds to every request with a configurable status.
struct Receiver {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    posts_rx: mpsc::UnboundedReceiver<Post>,
    _task: AbortOnDropHandle<()>,
}

impl Receiver {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (posts_tx, posts_rx) = mpsc::unbounded_channel();
        let status = Arc::new(AtomicU16::new(200));
        let current = status.clone();
        let receive = move |head: Parts, body: Bytes| async move {
            let status = StatusCode::from_u16(current.load(Ordering::SeqCst)).unwrap();
            let post = Post {
                line: format!("{} {} {:?}", head.method, head.uri, head.version),
                cookie: head.headers["cookie"].to_str().unwrap().to_owned(),
                body: serde_json::from_slice(&body).unwrap(),
            };
            posts_tx.send(post).unwrap();
            (status, [("set-cookie", "node=7; path=/")], "ok")
        };
        let server = axum::serve(listener, axum::Router::new().fallback(receive));
        let task = tokio::spawn(async { server.await.unwrap() });
        Self {
            address,
            status,
            posts_rx,
            _task: AbortOnDropHandle::new(task),
        }
    }

    fn url(&self) -> String {
        webhook_url(&self.address.ip().to_string(), self.address.port())
    }

    fn respond_with(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    async fn next(&mut self) -> Post {
        let post = timeout(TIMEOUT, self.posts_rx.recv()).await;
        post.expect("the listener receives a request").unwrap()
    }
}

/// The writer's side, and the dispatcher under test.
struct Fixture {
    state: CatalogState,
    now: Moment,
    changes: SharedJournal<CatalogInstanceChange>,
    views_tx: watch::Sender<Arc<RoutingView>>,
    listeners_tx: watch::Sender<WebhookUrls>,
    status_tx: watch::Sender<BTreeMap<String, ListenerStatus>>,
    _task: AbortOnDropHandle<()>,
}

impl Fixture {
    fn start(urls: Vec<String>) -> Self {
        let now = Moment {
            wall: "2026-02-03T09:15:27Z".parse().unwrap(),
            monotonic: std::time::Instant::now(),
        };
        let mut state = CatalogState::new("web-01", "lab");
        state.mark_member_up("web-01", RecordExpiryPolicy::Membership, now);
        let changes = SharedJournal::new(sys::journal::Journal::new(256));
        let view = RoutingView::from_snapshot(state.snapshot().clone());
        let (views_tx, views_rx) = watch::channel(Arc::new(view));
        let (listeners_tx, listeners_rx) = watch::channel(WebhookUrls::new());
        let status_tx = watch::Sender::<BTreeMap<String, ListenerStatus>>::default();
        let settings = WebhookSettings {
            urls,
            hostname: "web-01".to_owned(),
            changes: changes.clone(),
            views_rx,
            client: HttpClient::new(Dialer::new(Resolver::default())),
            status_tx: status_tx.clone(),
        };
        let dispatcher = WebhookDispatcher::start(settings);
        let task = tokio::spawn(dispatcher.follow_listeners(listeners_rx));
        Self {
            state,
            now,
            changes,
            views_tx,
            listeners_tx,
            status_tx,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Waits until this number of listeners is active.
    async fn served(&self, count: usize) {
        let mut polls = tokio::time::interval(Duration::from_millis(1));
        let served = async {
            while self.changes.receiver_count() != count {
                polls.tick().await;
            }
        };
        timeout(TIMEOUT, served).await.unwrap();
        self.until(|all| all.len() == count).await;
    }

    fn announce(&mut self, id: &str) {
        self.now.wall = self.now.wall.plus(Duration::from_secs(1));
        let mut service = instance("web-01", id, Status::Alive, 1);
        service.updated = self.now.wall;
        let applied = self
            .state
            .merge_record(service, RecordAuthor::Own, self.now)
            .unwrap();
        let catalog::MergeOutcome::New(Some(change)) = applied else {
            panic!("{applied:?}")
        };
        let view = Arc::new(RoutingView::from_snapshot(self.state.snapshot().clone()));
        self.views_tx.send_replace(view);
        self.changes.send_modify(|journal| journal.push(change));
    }

    /// Waits for a condition on the statuses of the listeners, in the order of their names.
    async fn until(&self, condition: impl Fn(&[&ListenerStatus]) -> bool) {
        let mut status_rx = self.status_tx.subscribe();
        let met = status_rx.wait_for(|all| condition(&Vec::from_iter(all.values())));
        let is_met = timeout(TIMEOUT, met).await.is_ok();
        assert!(is_met, "{:?}", self.status_tx.borrow());
    }
}

#[tokio::test]
async fn urls_differing_only_in_password_are_all_served() {
    let receiver = Receiver::start().await;
    let urls = ["a", "b"].map(|password| {
        let credentials = format!("://me:{password}@");
        receiver.url().replace("://", &credentials)
    });
    Fixture::start(urls.to_vec()).served(2).await;
}

#[tokio::test]
async fn each_change_is_posted_with_full_state_and_cookie() {
    let mut receiver = Receiver::start().await;
    let mut fixture = Fixture::start(vec![receiver.url()]);
    // The listener is served from the start.
    fixture.announce("aaaaaaaaaaaa");
    let first = receiver.next().await;
    assert_eq!(first.line, "POST /sidecar/update HTTP/1.1");
    let cookie = &first.cookie;
    let is_session = cookie.starts_with("sidecar-session-host=\"web-01-20");
    assert!(is_session && cookie.ends_with("+0000 UTC\""), "{cookie}");
    assert_eq!(first.body["State"]["ClusterName"], "lab");
    assert_eq!(first.body["ChangeEvent"]["PreviousStatus"], 3);
    fixture.announce("bbbbbbbbbbbb");
    let second = receiver.next().await;
    assert_eq!(second.cookie, format!("{}; node=7", first.cookie));
    let services = &second.body["State"]["Servers"]["web-01"]["Services"];
    assert_eq!(services.as_object().unwrap().len(), 2);
    assert_eq!(second.instance(), "bbbbbbbbbbbb");
    fixture
        .until(|all| all[0].delivered == 2 && all[0].trouble.is_none())
        .await;
}

/// Receivers written for Go Sidecar drop an event that is not later than the state they hold.
#[tokio::test]
async fn event_timestamps_follow_the_previously_sent_state() {
    let mut receiver = Receiver::start().await;
    let mut fixture = Fixture::start(vec![receiver.url()]);
    fixture.served(1).await;
    let ids = ["aaaaaaaaaaaa", "bbbbbbbbbbbb", "cccccccccccc"];
    // All changes happen before the first event is sent, so its state includes the last one.
    ids.iter().for_each(|id| fixture.announce(id));
    let mut previous = Timestamp::EPOCH;
    for id in ids {
        let event = receiver.next().await;
        assert_eq!(event.instance(), id);
        let time =
            |value: &serde_json::Value| value.as_str().unwrap().parse::<Timestamp>().unwrap();
        assert!(time(&event.body["ChangeEvent"]["Time"]) > previous, "{id}");
        previous = time(&event.body["State"]["LastChanged"]);
    }
}

#[tokio::test]
async fn failed_events_are_retried_then_merged_into_the_latest() {
    let mut receiver = Receiver::start().await;
    let mut fixture = Fixture::start(vec![receiver.url()]);
    fixture.served(1).await;
    receiver.respond_with(503);
    fixture.announce("aaaaaaaaaaaa");
    for _ in 0..6 {
        let again = receiver.next().await;
        assert_eq!(again.instance(), "aaaaaaaaaaaa");
        assert_eq!(again.body["State"]["Hostname"], "web-01");
    }
    let name = format!("UrlListener({})", receiver.url());
    fixture.until(|all| all[0].failed == 6).await;
    let trouble = fixture.status_tx.borrow()[&name].trouble.clone();
    assert_eq!(trouble.as_deref(), Some("HTTP status 503"));
    fixture.announce("bbbbbbbbbbbb");
    fixture.announce("cccccccccccc");
    receiver.respond_with(204);
    let newest = receiver.next().await;
    assert_eq!(newest.instance(), "cccccccccccc");
    fixture
        .until(|all| (all[0].delivered, all[0].merged) == (1, 2))
        .await;
    fixture.announce("dddddddddddd");
    assert_eq!(receiver.next().await.instance(), "dddddddddddd");
}

#[tokio::test]
async fn instance_listeners_are_added_and_removed_independently() {
    let mut fixed = Receiver::start().await;
    let (mut first, mut second) = (Receiver::start().await, Receiver::start().await);
    let mut fixture = Fixture::start(vec![fixed.url()]);
    fixture.served(1).await;
    // This listener never responds, so each request times out after 3 s.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = webhook_url("127.0.0.1", silent.local_addr().unwrap().port());
    let all = [
        ("Service(web-1)".to_owned(), first.url()),
        ("Service(silent-2)".to_owned(), silent),
    ];
    fixture.listeners_tx.send_replace(WebhookUrls::from(all));
    fixture.served(3).await;
    fixture.announce("aaaaaaaaaaaa");
    assert_eq!(fixed.next().await.instance(), "aaaaaaaaaaaa");
    assert_eq!(first.next().await.instance(), "aaaaaaaaaaaa");
    // The same listener at another URL.
    let moved = [("Service(web-1)".to_owned(), second.url())];
    fixture.listeners_tx.send_replace(WebhookUrls::from(moved));
    fixture.served(2).await;
    fixture.announce("bbbbbbbbbbbb");
    assert_eq!(second.next().await.instance(), "bbbbbbbbbbbb");
    assert_eq!(fixed.next().await.instance(), "bbbbbbbbbbbb");
    assert!(first.posts_rx.try_recv().is_err());
}
