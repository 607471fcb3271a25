//! Maintains a guest's connection to a cluster member, and switches to another member when the
//! connection is lost.

use std::{
    io,
    time::{Duration, SystemTime},
};

use keys::{guest_connection::ConnectError, trust::TrustRejection};
use net::interfaces::source_address_for;
use proxy::builtin::GuestTunnels;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, timeout},
};
use tracing::{debug, info};
use traffic::{GuestServiceCalls, HostTrafficHandle};

use crate::{
    messages::{
        ClusterStateDelta, FULL_UPDATE_TIMEOUT, GUEST_HEARTBEAT_INTERVAL, GuestHeartbeat,
        SERVICES_PER_REPORT_MAX,
    },
    mirror::ClusterMirror,
    search::{DirectPathProbes, GuestConnection, MemberSearch},
    serving::{GuestNetworkPaths, GuestPublisher},
};

/// How often to check for a clock jump or a network change. The checks send no traffic.
const CONNECTION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// A gap this long between two checks means that the machine was asleep. The monotonic clock may
/// stop during sleep.
const SUSPEND_THRESHOLD: Duration = Duration::from_secs(3);
/// Timeout for the member's reply to a report. The time that connection setup took is added to it.
const HEARTBEAT_REPLY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Keeps a guest's state up to date by following one member at a time.
#[derive(Debug)]
pub struct CatalogSubscriber {
    /// Finds a member to connect to.
    pub search: MemberSearch,
    /// Publishes routes and views from the state that the member sends.
    pub publisher: GuestPublisher,
    /// The tunnels of the guest's proxy.
    pub tunnels: GuestTunnels,
    /// Traffic stats of the guest's local clients.
    pub traffic: HostTrafficHandle,
    /// Traffic reports produced by `traffic`, to send to the member.
    pub calls_rx: mpsc::Receiver<Vec<GuestServiceCalls>>,
}

/// Why a connection to a member ended.
#[derive(Debug)]
enum DisconnectReason {
    /// The member closed the connection, or its agent stopped.
    Member(ConnectError),
    /// The guest's own network may have failed, for the given reason. Such a failure would also
    /// affect the guest's tunnels.
    Network(&'static str),
}

impl From<io::Error> for DisconnectReason {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof | io::ErrorKind::InvalidData => Self::Member(error.into()),
            // A router that has forgotten the connection may reset it.
            _ => Self::Network("the connection failed"),
        }
    }
}

/// State of the reports sent on one connection.
#[derive(Debug)]
struct TrafficReportState {
    /// When the last report was sent.
    sent: Instant,
    /// Whether the member has sent a message since that report.
    is_answered: bool,
    /// The counts of open connections per service, as last reported to the member.
    open: Vec<GuestServiceCalls>,
}

impl TrafficReportState {
    /// Builds the report for a traffic sample; `None` if nothing has changed.
    fn report_if_changed(&mut self, mut calls: Vec<GuestServiceCalls>) -> Option<GuestHeartbeat> {
        calls.truncate(SERVICES_PER_REPORT_MAX);
        if calls == self.open {
            return None;
        }
        let open = calls.iter().filter(|calls| calls.open > 0);
        self.open = open
            .map(|calls| GuestServiceCalls {
                total: 0,
                ..calls.clone()
            })
            .collect();
        Some(GuestHeartbeat { calls: Some(calls) })
    }
}

impl CatalogSubscriber {
    /// Follows the cluster until the invitation ends, and returns the reason. The last routes stay
    /// in effect between two connections.
    pub async fn run(mut self) -> TrustRejection {
        let mut mirror = None;
        let mut must_recheck_tunnels = false;
        loop {
            let mut connection = match self.search.connect_to_any_member(mirror.as_ref()).await {
                Ok(connection) => connection,
                Err(rejection) => return rejection,
            };
            // After a network failure, recheck the tunnels only once a member is reachable again.
            // Rechecking earlier could drop tunnels needlessly, since the guest's old address might
            // come back with its connections intact.
            if std::mem::take(&mut must_recheck_tunnels) {
                self.tunnels.recheck_connections();
            }
            let Err(disconnect) = self.receive_updates(&mut connection, &mut mirror).await;
            self.publisher.mark_disconnected();
            let member = connection.member;
            match disconnect {
                DisconnectReason::Member(ConnectError::Ended(rejection)) => return rejection,
                DisconnectReason::Member(error) => {
                    debug!(member, %error, "the member has ended the call");
                }
                DisconnectReason::Network(reason) => {
                    info!(member, reason, "looking for a member again");
                    must_recheck_tunnels = true;
                }
            }
        }
    }

    async fn receive_updates(
        &mut self,
        connection: &mut GuestConnection,
        mirror: &mut Option<ClusterMirror>,
    ) -> Result<std::convert::Infallible, DisconnectReason> {
        let first = timeout(FULL_UPDATE_TIMEOUT, connection.transport.receive()).await;
        let first = fail_if_guest_rejected(first.map_err(io::Error::from)??)?;
        let invitation = first.invitation.clone();
        let invitation = invitation.ok_or_else(|| io::Error::from(io::ErrorKind::InvalidData))?;
        let is_first = mirror.is_none();
        let mirror = mirror.get_or_insert_with(|| ClusterMirror::new(invitation));
        mirror.apply(first);
        let (member, address) = (&connection.member, connection.address);
        // The `connect` command prints the first member itself, so only later members are logged at
        // info level.
        if is_first {
            debug!(member, %address, "following a member");
        } else {
            info!(member, %address, "following a member");
        }

        let mut probes = DirectPathProbes::default();
        let mut report_state = TrafficReportState {
            sent: Instant::now(),
            is_answered: true,
            open: Vec::new(),
        };
        let (mut looks, mut last_check) = (interval(CONNECTION_CHECK_INTERVAL), SystemTime::now());
        looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_changed = true;
        loop {
            if std::mem::take(&mut has_changed) {
                self.publish(mirror, connection, &probes);
                probes.start_due_probes(&self.search, mirror, &connection.member);
            }
            let mut report = None;
            tokio::select! {
                biased;
                update = connection.transport.receive() => {
                    let update = fail_if_guest_rejected(update?)?;
                    report_state.is_answered = true;
                    has_changed = !update.is_empty();
                    mirror.apply(update);
                }
                Some(has_found) = probes.await_next_result() => has_changed = has_found,
                Some(calls) = self.calls_rx.recv() => report = report_state.report_if_changed(calls),
                _ = looks.tick() => {
                    check_connection(connection, &report_state, std::mem::replace(&mut last_check, SystemTime::now()))?;
                    if report_state.is_answered && report_state.sent.elapsed() >= GUEST_HEARTBEAT_INTERVAL {
                        report = Some(GuestHeartbeat::default());
                        self.traffic.request_traffic_sample();
                        self.tunnels.close_long_idle();
                        probes.start_due_probes(&self.search, mirror, &connection.member);
                    }
                }
            }
            if let Some(report) = report {
                let sending = timeout(HEARTBEAT_REPLY_TIMEOUT, connection.transport.send(&report));
                sending.await.map_err(io::Error::from)??;
                // The reply timeout runs from the oldest unanswered report.
                if std::mem::take(&mut report_state.is_answered) {
                    report_state.sent = Instant::now();
                }
            }
        }
    }

    fn publish(
        &mut self,
        mirror: &ClusterMirror,
        connection: &GuestConnection,
        probes: &DirectPathProbes,
    ) {
        let link = GuestNetworkPaths {
            member: &connection.member,
            address: connection.address,
            source: connection.source,
            direct: &|host| probes.direct_address(mirror, host),
        };
        self.publisher.publish_views_and_status(mirror, &link);
    }
}

fn fail_if_guest_rejected(
    mut update: ClusterStateDelta,
) -> Result<ClusterStateDelta, DisconnectReason> {
    match update.rejection.take() {
        Some(rejection) => Err(DisconnectReason::Member(rejection.into())),
        None => Ok(update),
    }
}

/// Fails if the machine has slept, its network has changed, or the member has not answered a report
/// in time. `last_check` is the time of the previous call.
fn check_connection(
    connection: &GuestConnection,
    report_state: &TrafficReportState,
    last_check: SystemTime,
) -> Result<(), DisconnectReason> {
    if last_check
        .elapsed()
        .is_ok_and(|gap| gap >= SUSPEND_THRESHOLD)
    {
        return Err(DisconnectReason::Network("this machine was asleep"));
    }
    if source_address_for(connection.address.ip()) != Some(connection.source) {
        return Err(DisconnectReason::Network("the network has changed"));
    }
    if !report_state.is_answered
        && report_state.sent.elapsed() >= HEARTBEAT_REPLY_TIMEOUT + connection.setup_time
    {
        return Err(DisconnectReason::Network("the member does not answer"));
    }
    Ok(())
}
