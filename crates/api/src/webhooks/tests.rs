//! Tests with listeners on the loopback interface that answer with a given status.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU16, Ordering},
    },
    time::Duration,
};

use catalog::{Author, Now, Service, State, Status, Timestamp, Upkeep};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::TcpListener,
    sync::mpsc,
    task::JoinHandle,
    time::timeout,
};

use super::*;
use discovery::listener_url;
use net::{connector::Dialer, resolver::Resolver};

const PATIENCE: Duration = Duration::from_secs(20);

/// A received request.
#[derive(Debug)]
struct Taken {
    line: String,
    cookie: String,
    body: serde_json::Value,
}

impl Taken {
    fn instance(&self) -> &str {
        self.body["ChangeEvent"]["Service"]["ID"].as_str().unwrap()
    }
}

/// Answers every request with the status set.
struct Receiver {
    address: SocketAddr,
    status: Arc<AtomicU16>,
    taken_rx: mpsc::UnboundedReceiver<Taken>,
    _task: AbortOnDropHandle<()>,
}

impl Receiver {
    async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (taken_tx, taken_rx) = mpsc::unbounded_channel();
        let status = Arc::new(AtomicU16::new(200));
        let answer = status.clone();
        let task = tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut reader = BufReader::new(&mut stream);
                let (mut line, mut cookie, mut length) = (String::new(), String::new(), 0);
                reader.read_line(&mut line).await.unwrap();
                loop {
                    let mut header = String::new();
                    reader.read_line(&mut header).await.unwrap();
                    let Some((name, value)) = header.trim_end().split_once(": ") else {
                        break;
                    };
                    match name {
                        "cookie" => value.clone_into(&mut cookie),
                        "content-length" => length = value.parse().unwrap(),
                        _ => {}
                    }
                }
                let mut body = vec![0; length];
                reader.read_exact(&mut body).await.unwrap();
                let status = answer.load(Ordering::SeqCst);
                let said = format!(
                    "HTTP/1.1 {status} As told\r\nset-cookie: node=7; path=/\r\ncontent-length: 2\r\n\r\nok"
                );
                stream.write_all(said.as_bytes()).await.unwrap();
                let line = line.trim_end().to_owned();
                let body = serde_json::from_slice(&body).unwrap();
                if taken_tx.send(Taken { line, cookie, body }).is_err() {
                    return;
                }
            }
        });
        Self {
            address,
            status,
            taken_rx,
            _task: AbortOnDropHandle::new(task),
        }
    }

    fn url(&self) -> String {
        listener_url(&self.address.ip().to_string(), self.address.port())
    }

    fn answer(&self, status: u16) {
        self.status.store(status, Ordering::SeqCst);
    }

    async fn next(&mut self) -> Taken {
        let taken = timeout(PATIENCE, self.taken_rx.recv()).await;
        taken.expect("a request comes").unwrap()
    }
}

/// The writer's side, and the dispatcher under test.
struct Bench {
    state: State,
    now: Now,
    changes_tx: broadcast::Sender<Change>,
    views_tx: watch::Sender<Arc<View>>,
    listeners_tx: watch::Sender<Listeners>,
    status_tx: watch::Sender<BTreeMap<String, ListenerStatus>>,
    _task: AbortOnDropHandle<()>,
}

impl Bench {
    fn start(urls: Vec<String>) -> Self {
        let now = Now {
            wall: "2026-02-03T09:15:27Z".parse().unwrap(),
            monotonic: std::time::Instant::now(),
        };
        let mut state = State::new("web-01", "lab");
        state.member_up("web-01", Upkeep::Membership, now);
        let (changes_tx, _) = broadcast::channel(256);
        let view = View::of(state.snapshot().clone());
        let (views_tx, views_rx) = watch::channel(Arc::new(view));
        let (listeners_tx, listeners_rx) = watch::channel(Listeners::new());
        let status_tx = watch::Sender::<BTreeMap<String, ListenerStatus>>::default();
        let settings = Settings {
            urls,
            hostname: "web-01".to_owned(),
            changes_tx: changes_tx.clone(),
            views_rx,
            client: HttpClient::new(Dialer::new(Resolver::default())),
            status_tx: status_tx.clone(),
        };
        let dispatcher = Dispatcher::start(settings);
        let task: JoinHandle<()> = tokio::spawn(dispatcher.run(listeners_rx));
        Self {
            state,
            now,
            changes_tx,
            views_tx,
            listeners_tx,
            status_tx,
            _task: AbortOnDropHandle::new(task),
        }
    }

    /// Waits until this number of listeners is active.
    async fn served(&self, count: usize) {
        let served = async {
            while self.changes_tx.receiver_count() != count
                || self.status_tx.borrow().len() != count
            {
                tokio::task::yield_now().await;
            }
        };
        timeout(PATIENCE, served).await.expect("they are served");
    }

    fn happens(&mut self, id: &str) {
        self.now.wall = self.now.wall.plus(Duration::from_secs(1));
        let service = Service {
            id: id.to_owned(),
            name: "web".to_owned(),
            image: "acme/web".to_owned(),
            created: Timestamp::EPOCH,
            hostname: "web-01".to_owned(),
            ports: None,
            updated: self.now.wall,
            proxy_mode: "http".to_owned(),
            weight: None,
            locality: None,
            status: Status::Alive,
        };
        let applied = self.state.apply(service, Author::Own, self.now).unwrap();
        let catalog::Applied::New(Some(change)) = applied else {
            panic!("{applied:?}")
        };
        let view = Arc::new(View::of(self.state.snapshot().clone()));
        self.views_tx.send_replace(view);
        self.changes_tx.send(change).unwrap();
    }

    async fn settled(&self, name: &str, is: impl Fn(&ListenerStatus) -> bool) {
        let settled = async {
            while !self.status_tx.borrow().get(name).is_some_and(&is) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let in_time = timeout(PATIENCE, settled).await;
        in_time.unwrap_or_else(|_| panic!("{:?}", self.status_tx.borrow()));
    }
}

#[tokio::test]
async fn urls_that_differ_only_in_their_passwords_are_all_served() {
    let receiver = Receiver::start().await;
    let urls = ["a", "b"].map(|password| {
        let credentials = format!("://me:{password}@");
        receiver.url().replace("://", &credentials)
    });
    Bench::start(urls.to_vec()).served(2).await;
}

#[tokio::test]
async fn each_change_is_posted_with_the_full_state_and_a_cookie() {
    let mut receiver = Receiver::start().await;
    let mut bench = Bench::start(vec![receiver.url()]);
    // The listener is served from the start.
    bench.happens("aaaaaaaaaaaa");
    let first = receiver.next().await;
    assert_eq!(first.line, "POST /sidecar/update HTTP/1.1");
    assert!(
        first.cookie.starts_with("sidecar-session-host=\"web-01-20")
            && first.cookie.ends_with("+0000 UTC\""),
        "{}",
        first.cookie
    );
    assert_eq!(first.body["State"]["ClusterName"], "lab");
    assert_eq!(first.body["ChangeEvent"]["PreviousStatus"], 3);
    bench.happens("bbbbbbbbbbbb");
    let second = receiver.next().await;
    assert_eq!(second.cookie, format!("{}; node=7", first.cookie));
    let services = &second.body["State"]["Servers"]["web-01"]["Services"];
    assert_eq!(services.as_object().unwrap().len(), 2);
    assert_eq!(second.instance(), "bbbbbbbbbbbb");
    let name = format!("UrlListener({})", receiver.url());
    bench
        .settled(&name, |it| it.delivered == 2 && it.trouble.is_none())
        .await;
}

/// Receivers written for Go Sidecar drop an event that is not later than the state they hold.
#[tokio::test]
async fn event_timestamps_follow_the_previously_sent_state() {
    let mut receiver = Receiver::start().await;
    let mut bench = Bench::start(vec![receiver.url()]);
    bench.served(1).await;
    let ids = ["aaaaaaaaaaaa", "bbbbbbbbbbbb", "cccccccccccc"];
    // All changes happen before the first event is sent, so its state includes the last one.
    ids.iter().for_each(|id| bench.happens(id));
    let mut known = Timestamp::EPOCH;
    for id in ids {
        let event = receiver.next().await;
        assert_eq!(event.instance(), id);
        let time = |it: &serde_json::Value| it.as_str().unwrap().parse::<Timestamp>().unwrap();
        assert!(time(&event.body["ChangeEvent"]["Time"]) > known, "{id}");
        known = time(&event.body["State"]["LastChanged"]);
    }
}

#[tokio::test]
async fn failed_events_are_retried_and_then_merged_into_the_latest() {
    let mut receiver = Receiver::start().await;
    let mut bench = Bench::start(vec![receiver.url()]);
    bench.served(1).await;
    receiver.answer(503);
    bench.happens("aaaaaaaaaaaa");
    for _ in 0..6 {
        let again = receiver.next().await;
        assert_eq!(again.instance(), "aaaaaaaaaaaa");
        assert_eq!(again.body["State"]["Hostname"], "web-01");
    }
    let name = format!("UrlListener({})", receiver.url());
    bench.settled(&name, |it| it.failed == 6).await;
    let trouble = bench.status_tx.borrow()[&name].trouble.clone();
    assert_eq!(trouble.as_deref(), Some("it answers with status 503"));
    bench.happens("bbbbbbbbbbbb");
    bench.happens("cccccccccccc");
    receiver.answer(204);
    let newest = receiver.next().await;
    assert_eq!(newest.instance(), "cccccccccccc");
    bench
        .settled(&name, |it| (it.delivered, it.merged) == (1, 2))
        .await;
    bench.happens("dddddddddddd");
    assert_eq!(receiver.next().await.instance(), "dddddddddddd");
}

#[tokio::test]
async fn instance_listeners_are_added_and_removed_independently() {
    let mut fixed = Receiver::start().await;
    let (mut first, mut second) = (Receiver::start().await, Receiver::start().await);
    let mut bench = Bench::start(vec![fixed.url()]);
    bench.served(1).await;
    // This listener never answers, so each request times out after 3 s.
    let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let silent = listener_url("127.0.0.1", silent.local_addr().unwrap().port());
    let all = [
        ("Service(web-1)".to_owned(), first.url()),
        ("Service(silent-2)".to_owned(), silent),
    ];
    bench.listeners_tx.send_replace(Listeners::from(all));
    bench.served(3).await;
    bench.happens("aaaaaaaaaaaa");
    assert_eq!(fixed.next().await.instance(), "aaaaaaaaaaaa");
    assert_eq!(first.next().await.instance(), "aaaaaaaaaaaa");
    // The same listener at another URL.
    let moved = [("Service(web-1)".to_owned(), second.url())];
    bench.listeners_tx.send_replace(Listeners::from(moved));
    bench.served(2).await;
    bench.happens("bbbbbbbbbbbb");
    assert_eq!(second.next().await.instance(), "bbbbbbbbbbbb");
    assert_eq!(fixed.next().await.instance(), "bbbbbbbbbbbb");
    assert!(first.taken_rx.try_recv().is_err());
}
