//! The invariants of requests and routes. Pure; times count from the Unix epoch.
//!
//! A request may fail only in a [`Condition`] for which the manual allows that. No condition excuses an answer of another
//! service, or of a retired version.

use std::{collections::BTreeSet, fmt, time::Duration};

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::layout::{
    HOSTS, Protocol, SERVICES, SITE, SITE_HOSTS, SITE_NUMBER, STORE, Service, WITH_BACKUPS,
    is_backup, service_of, stood_in_on,
};
use crate::FailureMode;

/// A sequence of requests of one client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Flow {
    pub(super) host: usize,
    pub(super) place: Place,
    pub(super) service: usize,
    pub(super) protocol: Protocol,
    pub(super) connection: Connection,
}

/// Place of a client on its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Place {
    Host,
    Container,
    /// On the host, with a stand-in in place of the service port.
    StandIn,
    /// On the laptop, as a visitor of the port that the host publishes.
    Ingress,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum Connection {
    New,
    Kept,
}

impl Flow {
    pub(super) fn all() -> impl Iterator<Item = Self> {
        let mut flows = Vec::new();
        let clients = (0..HOSTS.len()).flat_map(|at| {
            [Place::Host, Place::Container, Place::StandIn].map(|place| (at, place))
        });
        for (host, place) in clients {
            for (service, description) in SERVICES.iter().enumerate() {
                if place == Place::StandIn && service != stood_in_on(host) {
                    continue;
                }
                for &protocol in description.protocols {
                    flows.extend([Connection::New, Connection::Kept].map(|connection| Self {
                        host,
                        place,
                        service,
                        protocol,
                        connection,
                    }));
                }
            }
        }
        for host in SITE_HOSTS {
            flows.extend([Connection::New, Connection::Kept].map(|connection| Self {
                host,
                place: Place::Ingress,
                service: SITE_NUMBER,
                protocol: Protocol::Http,
                connection,
            }));
        }
        flows.into_iter()
    }

    fn target(self) -> Service {
        match self.service {
            SITE_NUMBER => SITE,
            service => SERVICES[service],
        }
    }
}

impl fmt::Display for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (host, service) = (HOSTS[self.host], self.target().name);
        let (place, connection, protocol) = (self.place, self.connection, self.protocol);
        write!(
            f,
            "{host} ({place:?}) to {service} ({connection:?} {protocol:?})"
        )
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) flow: Flow,
    /// Previous answer on its connection.
    pub(super) earlier: Option<Answer>,
    /// Previous answer in the session whose cookie it has.
    pub(super) session: Option<Answer>,
    pub(super) sent: Duration,
    pub(super) ended: Duration,
    pub(super) outcome: Outcome,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Answer {
    pub(super) instance: String,
    /// Time of its request.
    pub(super) sent: Duration,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) enum Outcome {
    /// Name of the instance.
    Answered(String),
    /// The connection ended without an answer.
    Closed(String),
    /// The client has given up waiting.
    TimedOut,
    Failed(String),
}

/// A state of the cluster that changes the demands on requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Condition {
    /// From the first fault of a round until the cluster has settled.
    Faults,
    /// The same for a single short outage. Sticky sessions and the clients of a primary may only be delayed.
    ShortOutage,
    /// A glitch drops packets. Nothing repeats a lost datagram.
    PacketLoss,
    /// The primary is drained or stopped. At its return, the connections to the backup are closed.
    PrimaryAway,
    /// A replaced proxy of this host may have connections, which `OnUnhealthy=close` ends "when any instance leaves the routes".
    OldProxy(usize),
    /// The clients of this host have no promise. Each event that sets it quotes the manual.
    Interrupted(usize),
    /// This host has HAProxy in classic mode, whose reloads close idle HTTP connections (`docs/integrations/haproxy-and-envoy.md`).
    Reloading(usize),
    /// This instance is being stopped. Its TCP connections and UDP sessions end with it.
    Ending(String),
    /// All hosts have confirmed the drain of this instance.
    Drained(String),
    /// This version of the site is broken, or `sidecar up` has replaced it.
    Retired(String),
    /// From the stop of this host's daemon in a shutdown until its published port answers again.
    IngressDown(usize),
    /// A planned restart of an agent. It excuses no request, but `sidecar up` may fail.
    AgentRestart,
    /// This instance passes its check and misbehaves. By its own account, it has affected the calls with these numbers.
    Sick {
        instance: String,
        sickness: FailureMode,
        affected: BTreeSet<u128>,
    },
}

impl Condition {
    /// Whether a sick instance has received this request, and has failed it in the way that its client saw.
    fn is_injected_failure(&self, request: &Request) -> bool {
        let Self::Sick {
            instance,
            sickness: failure_mode,
            affected,
        } = self
        else {
            return false;
        };
        let is_symptom = match (failure_mode, &request.outcome) {
            (FailureMode::Fails | FailureMode::FailsHalf, Outcome::Failed(error)) => {
                error.trim_end() == format!("500: {instance}")
            }
            (FailureMode::Hangs, Outcome::TimedOut) | (FailureMode::Closes, Outcome::Closed(_)) => {
                true
            }
            _ => false,
        };
        is_symptom && affected.contains(&request.sent.as_nanos())
    }
}

/// The time in which a condition holds.
#[derive(Debug, Clone)]
pub(super) struct Span {
    pub(super) condition: Condition,
    pub(super) from: Duration,
    /// [`Duration::MAX`] while it lasts.
    pub(super) to: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Answered,
    AnsweredByBackup,
    /// A session or the primary has outlasted a part of a short outage.
    KeptInOutage,
    AnsweredDuringFaults,
    FailedDuringFaults,
    FailedAsDocumented,
    FailedBySickInstance,
    /// A violation, as are the following ones.
    WrongService,
    WrongVersion,
    AnsweredAfterDrain,
    SessionMoved,
    BackupBesidePrimary,
    FailedInsteadOfWaiting,
    FailedWithoutFault,
}

impl Verdict {
    pub(super) fn is_violation(self) -> bool {
        self >= Self::WrongService
    }
}

pub(super) fn judge(request: &Request, spans: &[Span]) -> Verdict {
    let Request {
        flow,
        earlier,
        session,
        ..
    } = request;
    // A kept connection shows its end only at the next request, and so does a session.
    let since = earlier
        .as_ref()
        .or(session.as_ref())
        .map_or(request.sent, |answer| answer.sent);
    let spans_of = |condition| spans.iter().filter(move |span| span.condition == condition);
    let meets =
        |condition| spans_of(condition).any(|span| span.from <= request.ended && since <= span.to);
    // HTTP balances each request. In TCP and UDP, a connection stays with its instance.
    let bound_to = earlier.as_ref().filter(|_| flow.protocol != Protocol::Http);
    let is_interrupted = meets(Condition::Interrupted(flow.host));
    // An agent that is away for too long loses its instances on all hosts.
    let is_any_interrupted = (0..HOSTS.len()).any(|host| meets(Condition::Interrupted(host)));
    let has_to_wait =
        meets(Condition::ShortOutage) && (session.is_some() || flow.service == WITH_BACKUPS);

    if let Outcome::Answered(instance) = &request.outcome {
        let is_drained = spans_of(Condition::Drained(instance.clone()))
            .any(|span| span.from < request.sent && request.ended < span.to);
        let is_retired =
            spans_of(Condition::Retired(instance.clone())).any(|span| span.from < request.sent);
        let is_in_session = session.iter().any(|last| last.instance == *instance);
        let may_move = session
            .iter()
            .all(|last| meets(Condition::Ending(last.instance.clone())));
        return if service_of(instance) != flow.target().stem() {
            Verdict::WrongService
        } else if is_retired {
            Verdict::WrongVersion
        } else if meets(Condition::Faults) {
            Verdict::AnsweredDuringFaults
        } else if !is_in_session && !may_move && !is_any_interrupted {
            Verdict::SessionMoved
        } else if is_backup(instance) && !meets(Condition::PrimaryAway) && !is_any_interrupted {
            Verdict::BackupBesidePrimary
        } else if is_drained && bound_to.is_none() && !is_in_session && !is_interrupted {
            Verdict::AnsweredAfterDrain
        } else if is_backup(instance) {
            Verdict::AnsweredByBackup
        } else if has_to_wait {
            Verdict::KeptInOutage
        } else {
            Verdict::Answered
        };
    }
    let has_lost_instance =
        bound_to.is_some_and(|answer| meets(Condition::Ending(answer.instance.clone())));
    let has_met_reload = matches!(request.outcome, Outcome::Closed(_))
        && flow.protocol == Protocol::Http
        && flow.place != Place::Ingress
        && earlier.is_some()
        && meets(Condition::Reloading(flow.host));
    let is_closed_by_label = matches!(request.outcome, Outcome::Closed(_))
        && flow.service == WITH_BACKUPS
        && (meets(Condition::PrimaryAway)
            || meets(Condition::OldProxy(flow.host))
            || is_any_interrupted);
    let is_ingress_down = flow.place == Place::Ingress && meets(Condition::IngressDown(flow.host));
    let is_lost_datagram = matches!(request.outcome, Outcome::TimedOut)
        && flow.protocol == Protocol::Udp
        && meets(Condition::PacketLoss);
    let mut conditions = spans.iter().map(|span| &span.condition);
    if conditions.any(|condition| condition.is_injected_failure(request)) {
        Verdict::FailedBySickInstance
    } else if meets(Condition::Faults) {
        Verdict::FailedDuringFaults
    } else if is_interrupted
        || has_lost_instance
        || has_met_reload
        || is_closed_by_label
        || is_ingress_down
        || is_lost_datagram
    {
        Verdict::FailedAsDocumented
    } else if has_to_wait && !matches!(request.outcome, Outcome::TimedOut) {
        Verdict::FailedInsteadOfWaiting
    } else if meets(Condition::ShortOutage) {
        Verdict::FailedDuringFaults
    } else {
        Verdict::FailedWithoutFault
    }
}

/// A running container.
#[derive(Debug, Clone)]
pub(super) struct Running {
    pub(super) service: usize,
    pub(super) host: usize,
    pub(super) id: String,
}

/// Checks that the document `/api/v2/routes` leads to exactly these containers.
pub(super) fn judge_routes(document: &Value, containers: &[Running]) -> Result<(), String> {
    let elements = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let (mut wanted, mut actual) = (BTreeSet::new(), BTreeSet::new());
    for Running { service, host, id } in containers {
        let (service, host) = (SERVICES[*service], HOSTS[*host]);
        for protocol in service.protocols {
            let mode = format!("{protocol:?}").to_lowercase();
            let (port, name) = (service.port, service.name);
            wanted.insert(format!("{port}/{mode} to {name} {id} on {host}"));
        }
    }
    for route in ["routes", "udp_routes"]
        .map(|key| elements(&document[key]))
        .concat()
    {
        // The writes show where its route leads.
        if route["service"] == STORE {
            continue;
        }
        for endpoint in elements(&route["endpoints"]) {
            let (port, mode, name) = (&route["service_port"], &route["mode"], &route["service"]);
            let (id, host) = (&endpoint["id"], &endpoint["hostname"]);
            actual.insert(format!("{port}/{mode} to {name} {id} on {host}").replace('"', ""));
        }
    }
    if actual == wanted {
        return Ok(());
    }
    let (missing, surplus) = (wanted.difference(&actual), actual.difference(&wanted));
    let (missing, surplus) = (Vec::from_iter(missing), Vec::from_iter(surplus));
    Err(format!(
        "routes lack {missing:?}, and have too many: {surplus:?}"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Condition::*, Protocol::*, Verdict::*, *};

    /// A request of host 1 from second 10 to 11: to `web` in HTTP, otherwise to `db`.
    fn request(protocol: Protocol, outcome: Outcome) -> Request {
        let flow = Flow {
            host: 1,
            place: Place::Host,
            service: usize::from(protocol != Http),
            protocol,
            connection: Connection::New,
        };
        Request {
            flow,
            earlier: None,
            session: None,
            sent: Duration::from_secs(10),
            ended: Duration::from_secs(11),
            outcome,
        }
    }

    fn answered(protocol: Protocol, instance: &str) -> Request {
        request(protocol, Outcome::Answered(instance.to_owned()))
    }

    fn failed(protocol: Protocol) -> Request {
        request(protocol, Outcome::Failed("timeout".to_owned()))
    }

    fn closed(protocol: Protocol) -> Request {
        request(protocol, Outcome::Closed("reset".to_owned()))
    }

    /// The request on a connection on which this instance has answered at second 5.
    fn after(instance: &str, request: Request) -> Request {
        let (instance, sent) = (instance.to_owned(), Duration::from_secs(5));
        let earlier = Some(Answer { instance, sent });
        Request { earlier, ..request }
    }

    fn verdict(request: &Request, condition: Condition, from: u64, to: u64) -> Verdict {
        let (from, to) = (Duration::from_secs(from), Duration::from_secs(to));
        judge(
            request,
            &[Span {
                condition,
                from,
                to,
            }],
        )
    }

    #[test]
    fn answer_of_another_service_is_never_excused() {
        assert_eq!(judge(&answered(Http, "web-1"), &[]), Answered);
        for wrong in [
            answered(Http, "db-1"),
            answered(Udp, "web-1"),
            answered(Tcp, ""),
        ] {
            assert_eq!(judge(&wrong, &[]), WrongService);
            assert_eq!(verdict(&wrong, Faults, 0, 20), WrongService);
            assert_eq!(verdict(&wrong, Interrupted(1), 0, 20), WrongService);
        }
    }

    #[test]
    fn faults_excuse_only_the_requests_and_connections_that_meet_them() {
        assert_eq!(judge(&failed(Http), &[]), FailedWithoutFault);
        assert_eq!(verdict(&failed(Tcp), Faults, 11, 20), FailedDuringFaults);
        assert_eq!(verdict(&failed(Tcp), Faults, 12, 20), FailedWithoutFault);
        assert_eq!(verdict(&failed(Tcp), Faults, 0, 9), FailedWithoutFault);
        let kept = after("db-1", failed(Tcp));
        assert_eq!(verdict(&kept, Faults, 0, 9), FailedDuringFaults);
        assert_eq!(verdict(&kept, Faults, 0, 4), FailedWithoutFault);
    }

    #[test]
    fn interruption_excuses_only_its_host() {
        assert_eq!(
            verdict(&failed(Udp), Interrupted(1), 0, 20),
            FailedAsDocumented
        );
        assert_eq!(
            verdict(&failed(Udp), Interrupted(2), 0, 20),
            FailedWithoutFault
        );
    }

    #[test]
    fn packet_loss_excuses_only_unanswered_datagrams() {
        let in_loss = |request| verdict(&request, PacketLoss, 0, 20);
        assert_eq!(in_loss(request(Udp, Outcome::TimedOut)), FailedAsDocumented);
        for other in [
            failed(Udp),
            request(Tcp, Outcome::TimedOut),
            closed(Tcp),
            failed(Http),
        ] {
            assert_eq!(in_loss(other), FailedWithoutFault);
        }
    }

    #[test]
    fn stop_excuses_only_connections_that_are_bound_to_the_instance() {
        let stop = |request, name: &str| verdict(&request, Ending(name.to_owned()), 6, 7);
        assert_eq!(stop(after("db-1", closed(Tcp)), "db-1"), FailedAsDocumented);
        assert_eq!(stop(after("db-1", failed(Udp)), "db-1"), FailedAsDocumented);
        assert_eq!(stop(after("db-2", closed(Tcp)), "db-1"), FailedWithoutFault);
        assert_eq!(
            stop(after("web-1", closed(Http)), "web-1"),
            FailedWithoutFault
        );
        let ending = Ending("db-1".to_owned());
        assert_eq!(verdict(&closed(Tcp), ending, 0, 20), FailedWithoutFault);
    }

    #[test]
    fn reload_excuses_only_the_end_of_a_kept_http_connection() {
        let reload = |request| verdict(&request, Reloading(1), 0, 20);
        assert_eq!(reload(after("web-1", closed(Http))), FailedAsDocumented);
        assert_eq!(reload(after("web-1", failed(Http))), FailedWithoutFault);
        assert_eq!(reload(after("db-1", closed(Tcp))), FailedWithoutFault);
        assert_eq!(reload(closed(Http)), FailedWithoutFault);
    }

    #[test]
    fn sick_instance_excuses_only_its_own_failures() {
        let error = |text: &str| request(Http, Outcome::Failed(text.to_owned()));
        let timeout = || request(Http, Outcome::TimedOut);
        for (failure_mode, second, request, expected) in [
            (
                FailureMode::Fails,
                10,
                error("500: web-1\n"),
                FailedBySickInstance,
            ),
            (
                FailureMode::Fails,
                10,
                error("500: web-2\n"),
                FailedWithoutFault,
            ),
            (
                FailureMode::Fails,
                10,
                error("503: sidecar"),
                FailedWithoutFault,
            ),
            (FailureMode::Hangs, 10, timeout(), FailedBySickInstance),
            (FailureMode::Hangs, 9, timeout(), FailedWithoutFault),
            (FailureMode::Slow, 10, timeout(), FailedWithoutFault),
            (FailureMode::Closes, 10, closed(Tcp), FailedBySickInstance),
            (FailureMode::Closes, 9, closed(Tcp), FailedWithoutFault),
        ] {
            let sick = Sick {
                instance: "web-1".to_owned(),
                sickness: failure_mode,
                affected: [Duration::from_secs(second).as_nanos()].into(),
            };
            assert_eq!(verdict(&request, sick, 0, 20), expected, "{request:?}");
        }
    }

    /// The request as that of a visitor of the site.
    fn visit(mut request: Request) -> Request {
        (request.flow.place, request.flow.service) = (Place::Ingress, SITE_NUMBER);
        request
    }

    #[test]
    fn retired_version_answers_only_earlier_requests() {
        let request = visit(answered(Http, "site-1"));
        let retired = |name: &str, from| verdict(&request, Retired(name.into()), from, 20);
        assert_eq!(retired("site-1", 9), WrongVersion);
        assert_eq!(retired("site-1", 11), Answered);
        assert_eq!(retired("site-0", 9), Answered);
    }

    #[test]
    fn shutdown_excuses_only_the_visitors_of_its_host() {
        let down = |request, host| verdict(&request, IngressDown(host), 0, 20);
        assert_eq!(down(visit(failed(Http)), 1), FailedAsDocumented);
        assert_eq!(down(visit(failed(Http)), 2), FailedWithoutFault);
        assert_eq!(down(failed(Http), 1), FailedWithoutFault);
    }

    #[test]
    fn visitors_keep_their_connections_through_restarts_and_reloads() {
        let request = visit(after("site-1", closed(Http)));
        for condition in [AgentRestart, OldProxy(1), Reloading(1)] {
            assert_eq!(verdict(&request, condition, 0, 20), FailedWithoutFault);
        }
    }

    #[test]
    fn drained_instance_keeps_only_its_connections() {
        let drain = |request, name: &str, from| verdict(&request, Drained(name.into()), from, 20);
        let (web, db) = (answered(Http, "web-1"), answered(Tcp, "db-1"));
        assert_eq!(drain(db.clone(), "db-1", 9), AnsweredAfterDrain);
        assert_eq!(drain(after("web-1", web), "web-1", 9), AnsweredAfterDrain);
        assert_eq!(drain(db.clone(), "db-1", 11), Answered);
        assert_eq!(drain(db.clone(), "db-2", 9), Answered);
        assert_eq!(drain(after("db-1", db), "db-1", 9), Answered);
    }

    #[test]
    fn session_moves_only_when_its_instance_ends() {
        let in_session = |request| Request {
            session: after("web-1", failed(Http)).earlier,
            ..request
        };
        let [same, moved] = ["web-1", "web-2"].map(|name| in_session(answered(Http, name)));
        assert_eq!(verdict(&same, Drained("web-1".into()), 0, 20), Answered);
        assert_eq!(
            verdict(&moved, Drained("web-1".into()), 0, 20),
            SessionMoved
        );
        assert_eq!(verdict(&moved, ShortOutage, 0, 20), SessionMoved);
        assert_eq!(verdict(&moved, Ending("web-1".into()), 6, 7), Answered);
    }

    #[test]
    fn clients_of_a_primary_only_wait_in_a_short_outage() {
        for (mut request, in_outage, without_primary) in [
            (
                answered(Tcp, "queue-1-backup"),
                BackupBesidePrimary,
                AnsweredByBackup,
            ),
            (closed(Tcp), FailedInsteadOfWaiting, FailedAsDocumented),
            (
                request(Tcp, Outcome::TimedOut),
                FailedDuringFaults,
                FailedWithoutFault,
            ),
        ] {
            request.flow.service = WITH_BACKUPS;
            assert_eq!(verdict(&request, ShortOutage, 0, 20), in_outage);
            assert_eq!(verdict(&request, PrimaryAway, 0, 20), without_primary);
        }
    }

    #[test]
    fn violations_are_wrong_answers_and_unexcused_failures() {
        let violations = [
            WrongService,
            WrongVersion,
            AnsweredAfterDrain,
            SessionMoved,
            BackupBesidePrimary,
            FailedInsteadOfWaiting,
            FailedWithoutFault,
        ];
        assert!(violations.into_iter().all(Verdict::is_violation));
        let others = [
            Answered,
            AnsweredDuringFaults,
            FailedDuringFaults,
            FailedAsDocumented,
            FailedBySickInstance,
        ];
        assert!(!others.into_iter().any(Verdict::is_violation));
    }

    #[test]
    fn routes_lead_to_exactly_the_running_containers() {
        let route = |mode: &str, ids: &[&str]| {
            let endpoints = ids.iter().map(|id| json!({ "id": id, "hostname": "n2" }));
            let endpoints = Vec::from_iter(endpoints);
            json!([{ "service_port": 10_081, "service": "db", "mode": mode, "endpoints": endpoints }])
        };
        let check = |tcp: &[&str], udp: &[&str]| {
            let routes = json!({ "routes": route("tcp", tcp), "udp_routes": route("udp", udp) });
            let (service, host, id) = (1, 2, "a".to_owned());
            judge_routes(&routes, &[Running { service, host, id }])
        };
        assert_eq!(check(&["a"], &["a"]), Ok(()));
        let missing = check(&["a"], &[]).unwrap_err();
        assert!(
            missing.contains(r#"lack ["10081/udp to db a on n2"]"#),
            "{missing}"
        );
        let surplus = check(&["a", "b"], &["a"]).unwrap_err();
        assert!(
            surplus.contains(r#"many: ["10081/tcp to db b on n2"]"#),
            "{surplus}"
        );
    }
}
