//! Tests of the health checker with paused time and manually completed checks.

mod default_check;
mod exited_ports;
mod late;
mod real_checks;
mod shared_outages;

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use catalog::{CatalogState, Moment, RecordAuthor, Timestamp};
use tokio::{
    sync::{oneshot, watch},
    task::JoinHandle,
    time::timeout,
};

use super::*;
use crate::status::CheckStatuses;
use crate::{flap_damping::DAMPING_RULE_TEXT, probe::ProbeSuccess};

use discovery::{Crash, DockerHealthResult};
use net::{
    connector::{Address, DialError, Dialer},
    resolver::Resolver,
};

const INTERVAL: Duration = Duration::from_secs(3);

/// A running check; dropping the reply makes it fail.
struct RecordedCheck {
    check: Check,
    at: Instant,
    reply_tx: oneshot::Sender<Result<ProbeSuccess, ProbeFailure>>,
}

impl RecordedCheck {
    fn pass(self) {
        self.reply_tx.send(Ok(ProbeSuccess::default())).unwrap();
    }

    fn fail(self) {
        self.reply_tx.send(Err(failure())).unwrap();
    }

    fn url(&self) -> &str {
        match &self.check {
            Check::HttpGet { url, .. } => url,
            other => panic!("not a URL: {other:?}"),
        }
    }
}

fn failure() -> ProbeFailure {
    ProbeFailure::Unusable {
        reason: "scripted failure".to_owned(),
    }
}

/// Passes every check to the test.
#[derive(Clone)]
struct ManualProbe(mpsc::UnboundedSender<RecordedCheck>);

impl Probe for ManualProbe {
    async fn run(&mut self, check: &Check, _limit: Duration) -> Result<ProbeSuccess, ProbeFailure> {
        let (reply_tx, reply_rx) = oneshot::channel();
        let _ = self.0.send(RecordedCheck {
            check: check.clone(),
            at: Instant::now(),
            reply_tx,
        });
        reply_rx.await.unwrap_or_else(|_| Err(failure()))
    }
}

/// A checker and the ends of its channels.
struct TestChecker {
    sources_tx: mpsc::Sender<(SourceName, SourceEvent)>,
    updates_rx: mpsc::Receiver<LocalInstanceUpdate>,
    calls_rx: mpsc::UnboundedReceiver<RecordedCheck>,
    checks_tx: watch::Sender<CheckStatuses>,
    advertise_tx: watch::Sender<IpAddr>,
    catalog: CatalogState,
    catalog_tx: watch::Sender<Arc<Snapshot>>,
    shutdown: CancellationToken,
    checker: JoinHandle<()>,
}

fn config() -> HealthConfig {
    HealthConfig {
        withdrawal: CancellationToken::new(),
        advertise_rx: watch::channel(Ipv4Addr::LOCALHOST.into()).1,
        bind_ip: [192, 168, 168, 168].into(),
        default_endpoint: "/version".to_owned(),
        interval: INTERVAL,
        timeout: Duration::from_millis(2999),
        catalog_rx: watch::channel(Arc::new(Snapshot::empty("", ""))).1,
        status_tx: watch::Sender::default(),
        host_tx: watch::Sender::default(),
        listeners_tx: watch::channel(discovery::WebhookUrls::new()).0,
    }
}

/// Source of the results of checks.
enum Probes {
    Manual,
    Real,
}

impl TestChecker {
    /// Starts a checker whose checks the test completes manually.
    fn new() -> Self {
        Self::start(config(), Probes::Manual)
    }

    fn start(mut config: HealthConfig, probes: Probes) -> Self {
        let (sources_tx, sources_rx) = mpsc::channel(16);
        let (updates_tx, updates_rx) = mpsc::channel(16);
        let (calls_tx, calls_rx) = mpsc::unbounded_channel();
        let shutdown = CancellationToken::new();
        let (advertise_tx, advertise_rx) = watch::channel(Ipv4Addr::LOCALHOST.into());
        config.advertise_rx = advertise_rx;
        let catalog = CatalogState::new("node-a", "test");
        let catalog_tx = watch::Sender::new(Arc::new(catalog.snapshot().clone()));
        config.catalog_rx = catalog_tx.subscribe();
        let (checks_tx, stop) = (config.status_tx.clone(), shutdown.clone());
        let (probe, dialer) = (ManualProbe(calls_tx), Dialer::new(Resolver::default()));
        let checker = match probes {
            Probes::Manual => tokio::spawn(run(config, probe, sources_rx, updates_tx, stop)),
            Probes::Real => tokio::spawn(crate::run(config, dialer, sources_rx, updates_tx, stop)),
        };
        Self {
            sources_tx,
            updates_rx,
            calls_rx,
            checks_tx,
            advertise_tx,
            catalog,
            catalog_tx,
            shutdown,
            checker,
        }
    }

    async fn send(&self, event: SourceEvent) {
        let sent = self.sources_tx.send((SourceName::Docker, event));
        sent.await.unwrap();
    }

    /// Sends a listing of the static file with one instance.
    async fn list(&self, instance: Instance) {
        self.list_from(SourceName::Static, instance).await;
    }

    async fn list_from(&self, source: SourceName, instance: Instance) {
        for event in [
            SourceEvent::Init,
            SourceEvent::InitApply(instance),
            SourceEvent::InitDone,
        ] {
            self.sources_tx.send((source, event)).await.unwrap();
        }
    }

    async fn apply(&self, instance: &Instance) {
        self.send(SourceEvent::Apply(instance.clone())).await;
    }

    /// Puts a record into the catalog, and lets the checker handle that.
    async fn publish(&mut self, mut record: InstanceRecord) {
        record.updated = Timestamp::from_unix_nanos(self.catalog.snapshot().version.into());
        let now = Moment {
            wall: record.updated,
            monotonic: Instant::now().into_std(),
        };
        self.catalog
            .merge_record(record, RecordAuthor::Own, now)
            .unwrap();
        self.catalog_tx
            .send_replace(Arc::new(self.catalog.snapshot().clone()));
        // Paused time only advances once all tasks are idle.
        tokio::time::sleep(Duration::from_millis(1)).await;
    }

    /// The next check, however long it takes.
    async fn call(&mut self) -> RecordedCheck {
        self.calls_rx.recv().await.unwrap()
    }

    /// The next update in short: id, status, whether it was checked, and the real port.
    async fn update(&mut self) -> String {
        print(self.updates_rx.recv().await.unwrap())
    }

    /// Adds a new instance, which must be announced as unchecked.
    async fn discover(&mut self, instance: &Instance) {
        self.apply(instance).await;
        let id = &instance.record.id;
        assert_eq!(self.update().await, format!("{id} Unknown unchecked 32768"));
    }

    /// Discovers an instance and passes its first check.
    async fn alive(&mut self, id: &str) {
        self.discover(&http(id)).await;
        self.call().await.pass();
        assert_eq!(self.update().await, format!("{id} Alive checked 32768"));
    }
}

fn print(update: LocalInstanceUpdate) -> String {
    match update {
        LocalInstanceUpdate::Present {
            record: service,
            checked,
            can_serve,
            ..
        } => {
            let checked = if checked { "checked" } else { "unchecked" };
            let port = service.port_list()[0].port;
            let serves = if can_serve { " can serve" } else { "" };
            let late = if service.is_late() { " late" } else { "" };
            format!(
                "{} {} {checked} {port}{serves}{late}",
                service.id, service.status
            )
        }
        LocalInstanceUpdate::Crashed {
            record: service, ..
        } => format!("{} crashed", service.id),
        LocalInstanceUpdate::Gone { id } => format!("{id} gone"),
        LocalInstanceUpdate::Listed(source) => format!("{source:?} listed"),
    }
}

fn instance(id: &str, kind: &str, args: &str) -> Instance {
    crate::tests::instance(id, Some(kind), Some(args))
}

fn http(id: &str) -> Instance {
    instance(id, "HttpGet", "http://{{ host }}:{{ tcp 8080 }}/{{ .ID }}")
}

/// The record of the instance `a` of the checker's host, or of another one elsewhere.
fn record(id: &str, status: Status) -> InstanceRecord {
    let hostname = format!("node-{id}");
    InstanceRecord {
        hostname,
        status,
        ..crate::tests::service(id)
    }
}

fn moved(id: &str, port: u16) -> Instance {
    let mut instance = http(id);
    instance.record.ports.as_mut().unwrap()[0].port = port;
    instance
}

#[tokio::test(start_paused = true)]
async fn checks_follow_the_address_of_the_host() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    checker.advertise_tx.send_replace([10, 0, 0, 7].into());
    let call = checker.call().await;
    assert_eq!(call.url(), "http://10.0.0.7:32768/a");
    assert_eq!(checker.update().await, "a Alive checked 32768");
}

#[tokio::test(start_paused = true)]
async fn new_instance_is_announced_and_checked_at_once() {
    let mut checker = TestChecker::new();
    let start = Instant::now();
    checker.discover(&http("a")).await;
    let call = checker.call().await;
    assert_eq!((call.at, call.url()), (start, "http://127.0.0.1:32768/a"));
    call.pass();
    assert_eq!(checker.update().await, "a Alive checked 32768");
    assert_eq!(Instant::now(), start);
}

#[tokio::test(start_paused = true)]
async fn one_failure_is_unhealthy_and_one_success_is_alive() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let first = checker.call().await;
    let began = first.at;
    first.pass();
    let call = checker.call().await;
    assert_eq!(call.at, began + INTERVAL);
    call.fail();
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    // The second failure sends no update: the next update is the recovery.
    for _ in 0..2 {
        let call = checker.call().await;
        call.fail();
    }
    let call = checker.call().await;
    assert_eq!(call.at, began + 4 * INTERVAL);
    call.pass();
    assert_eq!(checker.update().await, "a Alive checked 32768");
}

#[tokio::test(start_paused = true)]
async fn descriptor_shortage_does_not_change_the_status() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    for _ in 0..5 {
        let shortage = ProbeFailure::Tcp {
            address: Address::parse("10.0.0.1:32768").unwrap(),
            cause: DialError::Connect {
                address: ([10, 0, 0, 1], 32768).into(),
                cause: rustix::io::Errno::MFILE.into(),
            },
        };
        let call = checker.call().await;
        call.reply_tx.send(Err(shortage)).unwrap();
    }
    // The next update is about a failure of the instance itself.
    checker.call().await.fail();
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    let status = checker.checks_tx.borrow().by_instance["a"].clone();
    assert_eq!(status.in_a_row, 1);
}

#[tokio::test(start_paused = true)]
async fn hanging_check_delays_no_other() {
    let mut checker = TestChecker::new();
    checker.discover(&http("a")).await;
    let hanging = checker.call().await;
    checker.alive("b").await;
    let mut last = checker.call().await;
    for _ in 0..5 {
        let began = last.at;
        last.pass();
        last = checker.call().await;
        assert_eq!(last.at, began + INTERVAL);
        assert_eq!(last.url(), "http://127.0.0.1:32768/b");
    }
    assert!(!hanging.reply_tx.is_closed());
    hanging.pass();
    assert_eq!(checker.update().await, "a Alive checked 32768");
}

#[tokio::test(start_paused = true)]
async fn changed_port_is_announced_and_checked_at_once() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let mut old = checker.call().await;
    let changed = Instant::now();
    checker.apply(&moved("a", 40000)).await;
    assert_eq!(checker.update().await, "a Alive checked 40000");
    old.reply_tx.closed().await;
    let call = checker.call().await;
    assert_eq!((call.at, call.url()), (changed, "http://127.0.0.1:40000/a"));
    call.fail();
    assert_eq!(checker.update().await, "a Unhealthy checked 40000");
    // A changed instance is checked as often as a new one.
    assert_eq!(checker.call().await.at, changed + Duration::from_millis(50));
}

#[tokio::test(start_paused = true)]
async fn edited_static_service_is_replaced_without_a_gap() {
    let mut checker = TestChecker::new();
    checker.list(http("a")).await;
    assert_eq!(checker.update().await, "a Unknown unchecked 32768");
    assert_eq!(checker.update().await, "Static listed");
    checker.call().await.pass();
    assert_eq!(checker.update().await, "a Alive checked 32768");
    checker.list(moved("b", 40000)).await;
    assert_eq!(checker.update().await, "b Alive checked 40000");
    assert_eq!(checker.update().await, "a gone");
    // The first check decides.
    checker.call().await.fail();
    assert_eq!(checker.update().await, "b Unhealthy checked 40000");
}

#[tokio::test(start_paused = true)]
async fn edited_static_service_inherits_no_flap_penalty() {
    let mut checker = TestChecker::new();
    checker.list(http("a")).await;
    assert_eq!(checker.update().await, "a Unknown unchecked 32768");
    assert_eq!(checker.update().await, "Static listed");
    checker.play("+-+-+-+").await;
    for status in ["Alive", "Unhealthy"].repeat(3) {
        assert_eq!(checker.update().await, format!("a {status} checked 32768"));
    }
    assert_eq!(
        checker.update().await,
        "a Unhealthy checked 32768 can serve"
    );
    checker.list(moved("b", 40000)).await;
    assert_eq!(
        checker.update().await,
        "b Unhealthy checked 40000 can serve"
    );
    assert_eq!(checker.update().await, "a gone");
    checker.call().await.pass();
    assert_eq!(checker.update().await, "b Alive checked 40000");
}

#[tokio::test(start_paused = true)]
async fn another_check_replaces_the_old_one() {
    let mut checker = TestChecker::new();
    checker.apply(&http("a")).await;
    let mut old = checker.call().await;
    let external = instance("a", "External", "/bin/check {{ tcp 8080 }}");
    checker.apply(&external).await;
    old.reply_tx.closed().await;
    let words = ["/bin/check", "32768"].map(str::to_owned).into();
    assert_eq!(checker.call().await.check, Check::External { words });
}

#[tokio::test(start_paused = true)]
async fn unchanged_instance_keeps_its_running_check() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let call = checker.call().await;
    checker.apply(&http("a")).await;
    checker.list_from(SourceName::Docker, http("a")).await;
    assert_eq!(checker.update().await, "Docker listed");
    assert!(!call.reply_tx.is_closed());
    assert!(checker.calls_rx.try_recv().is_err());
}

#[tokio::test(start_paused = true)]
async fn removed_instance_is_no_longer_checked() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    checker.alive("b").await;
    let mut call = checker.call().await;
    let is_a = call.url().ends_with("/a");
    let (first, second) = if is_a { ("a", "b") } else { ("b", "a") };
    checker.send(SourceEvent::Delete { id: first.into() }).await;
    assert_eq!(checker.update().await, format!("{first} gone"));
    call.reply_tx.closed().await;
    for _ in 0..3 {
        let call = checker.call().await;
        assert!(call.url().ends_with(second));
        call.pass();
    }
}

#[tokio::test(start_paused = true)]
async fn checks_continue_after_all_sources_have_ended() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    drop(checker.sources_tx);
    checker.calls_rx.recv().await.unwrap().fail();
    assert_eq!(
        print(checker.updates_rx.recv().await.unwrap()),
        "a Unhealthy checked 32768"
    );
}

#[tokio::test(start_paused = true)]
async fn nothing_runs_after_shutdown() {
    let mut checker = TestChecker::new();
    checker.apply(&http("a")).await;
    let call = checker.call().await;
    checker.shutdown.cancel();
    checker.checker.await.unwrap();
    assert!(call.reply_tx.is_closed());
}

#[tokio::test(start_paused = true)]
async fn stops_when_the_update_receiver_is_closed() {
    let mut checker = TestChecker::new();
    checker.apply(&http("a")).await;
    let call = checker.call().await;
    drop(checker.updates_rx);
    checker.checker.await.unwrap();
    assert!(call.reply_tx.is_closed());
}

#[tokio::test(start_paused = true)]
async fn outdated_outcome_is_dropped() {
    let (outcomes_tx, _outcomes_rx) = mpsc::channel(16);
    let (updates_tx, _updates_rx) = mpsc::channel(16);
    let (calls_tx, _calls_rx) = mpsc::unbounded_channel();
    let mut checker = HealthChecker::new(config(), ManualProbe(calls_tx), outcomes_tx, updates_tx);
    checker.start_monitoring(http("a"), None);
    let outcome = |generation, result| CheckOutcome {
        id: "a".to_owned(),
        generation,
        result,
        took: Duration::ZERO,
        has_fallen_back: false,
    };
    let old = checker.generation;
    checker.start_monitoring(moved("a", 40000), None);
    assert_eq!(
        checker.handle_outcome(outcome(old, Ok(ProbeSuccess::default()))),
        None
    );
    let update = checker.handle_outcome(outcome(checker.generation, Err(failure())));
    assert_eq!(print(update.unwrap()), "a Unhealthy checked 40000");
}

fn spec(interval: &str, rise: &str, fall: &str) -> Instance {
    let mut instance = http("a");
    instance.check.interval = Some(interval.to_owned());
    instance.check.rise = Some(rise.to_owned());
    instance.check.fall = Some(fall.to_owned());
    instance
}

impl TestChecker {
    /// Completes the next checks: `+` passes, `-` fails.
    async fn play(&mut self, results: &str) {
        for result in results.chars() {
            let call = self.call().await;
            match result {
                '+' => call.pass(),
                _ => call.fail(),
            }
        }
    }

    /// Published status of the check of `a`.
    fn status_json(&self) -> serde_json::Value {
        serde_json::to_value(self.checks_tx.borrow().by_instance.get("a")).unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn applies_interval_rise_and_fall_of_the_instance() {
    let mut checker = TestChecker::new();
    checker.discover(&spec("1m", "2", "3")).await;
    checker.play("++").await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
    checker.play("--+---").await;
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    checker.play("+-+").await;
    let call = checker.call().await;
    let began = call.at;
    call.pass();
    assert_eq!(checker.update().await, "a Alive checked 32768");
    assert_eq!(checker.call().await.at, began + Duration::from_secs(60));
    let check = checker.status_json();
    assert_eq!(
        [&check["interval_ms"], &check["rise"], &check["fall"]],
        [60_000, 2, 3]
    );
}

#[tokio::test(start_paused = true)]
async fn invalid_setting_appears_in_the_status() {
    let mut checker = TestChecker::new();
    checker.discover(&spec("often", "1", "1")).await;
    checker.play("+").await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
    let check = checker.status_json();
    assert_eq!(check["interval_ms"], 3000);
    let notice = check["notices"][0].as_str().unwrap();
    assert!(
        notice.contains("(HealthCheckInterval) \"often\" is not"),
        "{notice}"
    );
}

#[tokio::test(start_paused = true)]
async fn flapping_instance_is_damped_and_released() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    for _ in 0..2 {
        checker.play("-").await;
        assert_eq!(checker.update().await, "a Unhealthy checked 32768");
        checker.play("+").await;
        assert_eq!(checker.update().await, "a Alive checked 32768");
    }
    let fallen = checker.call().await;
    let third_fall = fallen.at;
    fallen.fail();
    // Damping does not delay the change to unhealthy.
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    assert_eq!(Instant::now(), third_fall);
    checker.play("+").await;
    assert_eq!(
        checker.update().await,
        "a Unhealthy checked 32768 can serve"
    );
    // The next check starts after the result of this one was processed.
    let call = checker.call().await;
    let check = checker.status_json();
    assert_eq!(check["status"], "Unhealthy");
    assert_eq!(check["last"]["healthy"], true);
    assert_eq!(check["damped"]["rule"], DAMPING_RULE_TEXT);
    assert!(check["damped"]["until"].is_string());
    call.pass();
    let released = loop {
        tokio::select! {
            biased;
            Some(update) = checker.updates_rx.recv() => break print(update),
            call = checker.calls_rx.recv() => call.unwrap().pass(),
        }
    };
    assert_eq!(released, "a Alive checked 32768");
    let damped = Instant::now() - third_fall;
    let bounds = Duration::from_secs(35)..Duration::from_secs(48);
    assert!(bounds.contains(&damped), "{damped:?}");
    assert_eq!(checker.status_json()["damped"], serde_json::Value::Null);
    assert_eq!(checker.status_json()["status"], "Alive");
}

#[tokio::test(start_paused = true)]
async fn leaving_instance_can_serve_while_healthy() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let mut leaving = instance("a", "HttpGet", "");
    leaving.is_leaving = true;
    checker.apply(&leaving).await;
    assert_eq!(checker.update().await, "a Draining checked 32768 can serve");
    checker.play("-").await;
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
}

#[tokio::test(start_paused = true)]
async fn crash_is_reported_without_a_check_or_penalty() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let crash = Crash {
        is_out_of_memory: false,
        exit_code: 1,
        container: "web".to_owned(),
        ended: Timestamp::EPOCH,
        kept_until: None,
    };
    // Crashes are no reason for flap damping.
    for _ in 0..4 {
        let mut crashed = http("a");
        crashed.crash = Some(crash.clone());
        checker.apply(&crashed).await;
        assert_eq!(checker.update().await, "a crashed");
        let check = checker.status_json();
        assert_eq!(check["kind"], "Container");
        assert_eq!(check["status"], "Unhealthy");
        let text = "exited with code 1 (see `docker logs web`)";
        assert_eq!(check["last"]["summary"], text);
        checker.alive("a").await;
    }
}

#[tokio::test(start_paused = true)]
async fn pod_follows_readiness_without_damping() {
    let mut checker = real(INTERVAL);
    let start = Instant::now();
    let mut pod = instance("a", "Kubernetes", "");
    for healthy in [true, false].repeat(8) {
        pod.docker_health = Some(DockerHealthResult {
            healthy: Some(healthy),
            output: String::new(),
        });
        checker.apply(&pod).await;
        // The change itself, with the old status.
        checker.update().await;
        let status = if healthy { "Alive" } else { "Unhealthy" };
        assert_eq!(checker.update().await, format!("a {status} checked 32768"));
    }
    assert_eq!(Instant::now(), start);
}

#[tokio::test(start_paused = true)]
async fn status_includes_the_last_result() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let call = checker.call().await;
    let took = Duration::from_millis(250);
    tokio::time::advance(took).await;
    call.fail();
    assert_eq!(checker.update().await, "a Unhealthy checked 32768");
    tokio::time::advance(Duration::from_millis(100)).await;
    let check = checker.status_json();
    let url = "http://127.0.0.1:32768/a";
    assert_eq!(
        [&check["kind"], &check["args"], &check["status"]],
        ["HttpGet", url, "Unhealthy"]
    );
    let last = &check["last"];
    assert_eq!(last["summary"], "scripted failure");
    assert_eq!([&last["duration_ms"], &last["age_ms"]], [250, 100]);
    assert_eq!(last["healthy"], false);
    checker
        .send(SourceEvent::Delete { id: "a".to_owned() })
        .await;
    assert_eq!(checker.update().await, "a gone");
    assert_eq!(checker.status_json(), serde_json::Value::Null);
}

#[tokio::test(start_paused = true)]
async fn docker_health_does_not_affect_other_check_kinds() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    let call = checker.call().await;
    let mut instance = http("a");
    instance.docker_health = Some(DockerHealthResult {
        healthy: Some(false),
        output: String::new(),
    });
    checker.apply(&instance).await;
    checker.alive("b").await;
    assert!(!call.reply_tx.is_closed());
}

/// An instance with a HEALTHCHECK that has this result.
fn docker(healthy: Option<bool>) -> Instance {
    let mut instance = instance("a", "Docker", "");
    instance.docker_health = Some(DockerHealthResult {
        healthy,
        output: "check output".to_owned(),
    });
    instance
}

/// The checker as in production, with real checks.
fn real(interval: Duration) -> TestChecker {
    let mut config = config();
    (config.interval, config.timeout) = (interval, Duration::from_secs(30));
    TestChecker::start(config, Probes::Real)
}
