//! Facts that end the wait for a [silent host](catalog::SilentHost) early: it was expelled, another member has its address, or
//! its gossip port refuses connections.
//!
//! A machine that refuses is not interrupted. Its agent has ended, it has rebooted, or it is another one. Nobody checks the
//! instances there, and their ports may soon belong to other programs.

use std::{io::ErrorKind, net::SocketAddr, sync::Arc, time::Duration};

use futures_util::future::join_all;
use routes::View;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep_until, timeout_at},
};

use crate::{departures::Departures, registry::WriterCommand};

/// Interval of the tests, and time for the answer to each.
const TEST_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum hosts under test. The others are awaited for the full time.
const TESTED_MAX: usize = 64;

/// Tests the silent hosts, until the writer ends.
pub async fn watch(departures: Departures, is_expelled: impl Fn(&str) -> bool) {
    let mut views_rx = departures.views_rx.clone();
    let has_silent = |view: &Arc<View>| !view.catalog.silent.is_empty();
    while views_rx.wait_for(has_silent).await.is_ok() {
        let silent = views_rx.borrow().catalog.silent.clone();
        let members = departures.gossip.members();
        let deadline = Instant::now() + TEST_INTERVAL;
        let mut tests = Vec::new();
        for (name, host) in silent.iter() {
            let mut others = members.iter().filter(|member| *member.name != **name);
            if is_expelled(name) || others.any(|member| member.addr == host.address) {
                departures
                    .command(WriterCommand::EndSilence(name.clone()))
                    .await;
            } else if tests.len() < TESTED_MAX {
                tests.push(test(&departures, name.clone(), host.address, deadline));
            }
        }
        join_all(tests).await;
        sleep_until(deadline).await;
    }
}

async fn test(departures: &Departures, name: Arc<str>, address: SocketAddr, deadline: Instant) {
    let answer = timeout_at(deadline, TcpStream::connect(address)).await;
    if matches!(answer, Ok(Err(error)) if error.kind() == ErrorKind::ConnectionRefused) {
        departures.command(WriterCommand::EndSilence(name)).await;
    }
}
