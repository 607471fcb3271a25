//! The ports in the last record of a project's container. They decide whether its service counts as
//! down once the container is removed.

use std::io;

use catalog::{PortReachability, Timestamp};

use super::*;

const PORT: u16 = 32768;

/// What the tests of the port find.
#[derive(Debug, Clone, Copy, PartialEq)]
enum PortTest {
    Unfinished,
    Refused,
    /// The container has exited before the test, so its address is gone.
    Unanswered,
    Accepted,
    /// The port accepts, and refuses after the check has changed.
    Closed,
}

fn worker() -> Instance {
    let mut worker = instance("a", "HttpGet", "http://127.0.0.1:9/");
    worker.record.tags.set_compose_services("web,worker");
    let port = &mut worker.record.ports.as_mut().unwrap()[0];
    port.service_port = 0;
    port.reachability = PortReachability::Tunnel;
    worker
}

fn crashed(mut worker: Instance) -> Instance {
    worker.crash = Some(Crash {
        exit_code: 1,
        is_out_of_memory: false,
        container: "worker".to_owned(),
        ended: Timestamp::EPOCH,
        kept_until: None,
    });
    worker
}

fn refuse(call: RecordedCheck) {
    let Check::Tcp { address, .. } = call.check else {
        panic!("not a port test: {:?}", call.check);
    };
    let cause = DialError::Connect {
        address: SocketAddr::from(([10, 0, 0, 1], PORT)),
        cause: io::ErrorKind::ConnectionRefused.into(),
    };
    let failure = ProbeFailure::Tcp { address, cause };
    call.reply_tx.send(Err(failure)).unwrap();
}

/// Returns the record of the next update, or `None` if the instance is gone.
async fn next_record(checker: &mut TestChecker) -> Option<InstanceRecord> {
    match checker.updates_rx.recv().await.unwrap() {
        LocalInstanceUpdate::Present { record, .. }
        | LocalInstanceUpdate::Crashed { record, .. } => Some(record),
        _ => None,
    }
}

/// Runs a worker until it exits and is removed, and returns its last record.
async fn last_record(test: PortTest, exit_code: i64) -> InstanceRecord {
    let mut checker = TestChecker::new();
    let mut worker = worker();
    checker.apply(&worker).await;
    let mut last = next_record(&mut checker).await.unwrap();
    checker.call().await.pass();
    let mut call = Some(checker.call().await);
    match test {
        PortTest::Unfinished => {}
        PortTest::Refused => refuse(call.take().unwrap()),
        PortTest::Unanswered => drop(call.take()),
        PortTest::Accepted | PortTest::Closed => call.take().unwrap().pass(),
    }
    while call.is_none() && !last.is_alive() {
        last = next_record(&mut checker).await.unwrap();
    }
    if test == PortTest::Closed {
        worker.record.image.push_str("-changed");
        checker.apply(&worker).await;
        checker.call().await.pass();
        refuse(checker.call().await);
        while !last.tags.is_non_listening_port(PORT) {
            last = next_record(&mut checker).await.unwrap();
        }
    }
    if exit_code != 0 {
        checker.apply(&crashed(worker)).await;
    }
    checker.send(SourceEvent::Delete { id: "a".into() }).await;
    while let Some(record) = next_record(&mut checker).await {
        last = record;
    }
    last
}

#[tokio::test(start_paused = true)]
async fn last_record_lists_a_port_as_closed_unless_it_was_open() {
    for test in [
        PortTest::Unfinished,
        PortTest::Refused,
        PortTest::Unanswered,
        PortTest::Accepted,
        PortTest::Closed,
    ] {
        for exit_code in [0, 1] {
            let record = last_record(test, exit_code).await;
            assert_eq!(
                record.tags.is_non_listening_port(PORT),
                !matches!(test, PortTest::Accepted | PortTest::Closed),
                "{test:?}, exit code {exit_code}"
            );
        }
    }
}

/// Docker 28 lists a container without its ports while it exits.
#[tokio::test(start_paused = true)]
async fn port_that_appears_after_a_crash_is_closed_unless_the_run_was_missed() {
    let mut portless = worker();
    portless.record.ports = Some(Vec::new());
    for (before, is_closed) in [
        (vec![portless.clone()], true),
        (vec![portless.clone(), crashed(portless.clone())], true),
        (vec![crashed(portless.clone())], false),
    ] {
        let mut checker = TestChecker::new();
        for instance in before.iter().chain([&crashed(worker())]) {
            checker.apply(instance).await;
        }
        checker.send(SourceEvent::Delete { id: "a".into() }).await;
        let mut last = None;
        while let Some(record) = next_record(&mut checker).await {
            last = Some(record);
        }
        let tags = last.unwrap().tags;
        assert_eq!(tags.is_non_listening_port(PORT), is_closed, "{before:?}");
    }
}
