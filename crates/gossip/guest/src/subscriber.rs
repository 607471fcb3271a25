//! The connection of a guest to its member, and to the next one when that is lost.

use std::{
    io,
    time::{Duration, SystemTime},
};

use keys::{guest_connection::ConnectError, trust::Refusal};
use net::interfaces::source_towards;
use proxy::builtin::Paths;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tracing::{debug, info};
use traffic::{GuestCalls, HostTraffic};

use crate::{
    messages::{News, REPORT_INTERVAL, REPORTED_MAX, Report, TRANSFER_TIMEOUT},
    mirror::Mirror,
    search::{GuestConnection, Probes, Search},
    serving::{Link, Serving},
};

/// Time between two looks at the clock and the network. They send nothing.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// Time between two looks from which the machine has slept. The monotonic clock may stand still meanwhile.
const SLEEP_MIN: Duration = Duration::from_secs(3);
/// Time for a reply, in addition to the round trips that the connection has begun with.
const REPLY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Keeps a guest current.
#[derive(Debug)]
pub struct Subscriber {
    /// Finds members.
    pub search: Search,
    /// Receives the state.
    pub serving: Serving,
    /// The tunnels of the guest's proxy.
    pub paths: Paths,
    /// The calls of the guest's clients.
    pub traffic: HostTraffic,
    /// Its readings.
    pub calls_rx: mpsc::Receiver<Vec<GuestCalls>>,
}

/// The end of a connection.
#[derive(Debug)]
enum Loss {
    /// The member has ended it, or its agent has stopped.
    Member(ConnectError),
    /// It may be the guest's own network, for this reason. Then the tunnels are affected too.
    Network(&'static str),
}

impl From<io::Error> for Loss {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => Self::Member(error.into()),
            // A router that has forgotten the connection may reset it.
            _ => Self::Network("the connection failed"),
        }
    }
}

/// The reports of one connection.
#[derive(Debug)]
struct Reporting {
    /// Time of the last one.
    sent: Instant,
    /// Whether a message of the member has followed it.
    is_answered: bool,
    /// The open connections that the member knows of.
    open: Vec<GuestCalls>,
}

impl Reporting {
    /// Returns the report for a reading, unless it has no news.
    fn of_calls(&mut self, mut calls: Vec<GuestCalls>) -> Option<Report> {
        calls.truncate(REPORTED_MAX);
        if calls == self.open {
            return None;
        }
        let open = calls.iter().filter(|calls| calls.open > 0);
        self.open = open
            .map(|calls| GuestCalls {
                total: 0,
                ..calls.clone()
            })
            .collect();
        Some(Report { calls: Some(calls) })
    }
}

impl Subscriber {
    /// Follows the cluster until the invitation is over, and returns the reason. The last routes stay in force between two connections.
    pub async fn run(mut self) -> Refusal {
        let mut mirror = None;
        let mut are_paths_doubtful = false;
        loop {
            let mut connection = match self.search.find(mirror.as_ref()).await {
                Ok(connection) => connection,
                Err(refusal) => return refusal,
            };
            // Not earlier: the address that was lost may have returned, with its connections.
            if std::mem::take(&mut are_paths_doubtful) {
                self.paths.doubt();
            }
            let Err(loss) = self.follow(&mut connection, &mut mirror).await;
            self.serving.lose_member();
            let member = connection.member;
            match loss {
                Loss::Member(ConnectError::Ended(refusal)) => return refusal,
                Loss::Member(error) => debug!(member, %error, "the member has ended the call"),
                Loss::Network(reason) => {
                    info!(member, reason, "looking for a member again");
                    are_paths_doubtful = true;
                }
            }
        }
    }

    async fn follow(
        &mut self,
        connection: &mut GuestConnection,
        mirror: &mut Option<Mirror>,
    ) -> Result<std::convert::Infallible, Loss> {
        let first = timeout(TRANSFER_TIMEOUT, connection.transport.receive()).await;
        let first = unless_refused(first.map_err(io::Error::from)??)?;
        let welcome = first.welcome.clone();
        let welcome = welcome.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
        let is_first = mirror.is_none();
        let mirror = mirror.get_or_insert_with(|| Mirror::new(welcome));
        mirror.apply(first);
        let (member, address) = (&connection.member, connection.address);
        // The command announces the first member itself. A later one is news.
        if is_first {
            debug!(member, %address, "following a member");
        } else {
            info!(member, %address, "following a member");
        }

        let mut probes = Probes::default();
        let mut reporting = Reporting {
            sent: Instant::now(),
            is_answered: true,
            open: Vec::new(),
        };
        let (mut looks, mut looked) = (interval(LOOK_INTERVAL), SystemTime::now());
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_changed = true;
        loop {
            if std::mem::take(&mut has_changed) {
                self.publish(mirror, connection, &probes);
                probes.start(&self.search, mirror, &connection.member);
            }
            let mut report = None;
            tokio::select! {
                biased;
                news = connection.transport.receive() => {
                    let news = unless_refused(news?)?;
                    reporting.is_answered = true;
                    has_changed = !news.is_empty();
                    mirror.apply(news);
                }
                Some(has_found) = probes.next() => has_changed = has_found,
                Some(calls) = self.calls_rx.recv() => report = reporting.of_calls(calls),
                _ = looks.tick() => {
                    look(connection, &reporting, std::mem::replace(&mut looked, SystemTime::now()))?;
                    if reporting.is_answered && reporting.sent.elapsed() >= REPORT_INTERVAL {
                        report = Some(Report::default());
                        self.traffic.refresh();
                        self.paths.trim();
                        probes.start(&self.search, mirror, &connection.member);
                    }
                }
            }
            if let Some(report) = report {
                let sending = timeout(REPLY_TIMEOUT, connection.transport.send(&report));
                sending.await.map_err(io::Error::from)??;
                // The oldest report without a reply counts.
                if std::mem::take(&mut reporting.is_answered) {
                    reporting.sent = Instant::now();
                }
            }
        }
    }

    fn publish(&mut self, mirror: &Mirror, connection: &GuestConnection, probes: &Probes) {
        let link = Link {
            member: &connection.member,
            address: connection.address,
            source: connection.source,
            direct: &|host| probes.direct(mirror, host),
        };
        self.serving.publish(mirror, &link);
    }
}

fn unless_refused(mut news: News) -> Result<News, Loss> {
    match news.refusal.take() {
        Some(refusal) => Err(Loss::Member(refusal.into())),
        None => Ok(news),
    }
}

/// Checks that the connection can still work. `looked` is the time of the last look.
fn look(
    connection: &GuestConnection,
    reporting: &Reporting,
    looked: SystemTime,
) -> Result<(), Loss> {
    if looked.elapsed().is_ok_and(|pause| pause >= SLEEP_MIN) {
        return Err(Loss::Network("this machine was asleep"));
    }
    if source_towards(connection.address.ip()) != Some(connection.source) {
        return Err(Loss::Network("the network has changed"));
    }
    if !reporting.is_answered && reporting.sent.elapsed() >= REPLY_TIMEOUT + connection.took {
        return Err(Loss::Network("the member does not answer"));
    }
    Ok(())
}
