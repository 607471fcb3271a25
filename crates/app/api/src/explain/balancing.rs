//! Explanation steps for a service with the load-balancing labels `Sticky`, `SidecarBackup` or
//! `OnUnhealthy`.

use catalog::StickyMode;
use problem::{DiagnosticStep, Problem};
use sys::text::format_list_up_to;

use super::{ExplainContext, LIST_ITEMS_MAX};
use crate::schema::{Endpoint, HostKind, HostState, Instance, Route};

/// Reports the effect of the load-balancing labels on a route.
pub(super) fn route_balancing_steps(
    route: &Route,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let Some(balancing) = &route.balancing else {
        return Vec::new();
    };
    let mut steps = Vec::new();
    if let Some(sticky) = balancing.sticky.as_deref().and_then(StickyMode::parse) {
        let means = match &sticky {
            StickyMode::OwnCookie => "a cookie of the proxy".to_owned(),
            StickyMode::Cookie(name) => format!("the cookie {name}"),
            StickyMode::Header(name) => format!("the header {name}"),
            StickyMode::Client => "its address".to_owned(),
        };
        steps.push(DiagnosticStep::ok(
            "sticky",
            format!("{means} keeps a client with one instance, on every host"),
        ));
        if let StickyMode::Cookie(name) = &sticky
            && is_session_cookie(name)
        {
            let lost = Problem::warning(
                "sticky",
                format!("sessions are lost if the instances set the cookie {name} themselves"),
            )
            .with_cause(
                "the cookie's hash may select a different instance from the one that set it",
            )
            .with_remedy("use Sticky=cookie");
            steps.push(lost.into());
        }
        let instances = context
            .instances
            .iter()
            .filter(|instance| instance.name == route.service && !instance.is_tombstone());
        let mut differing = instances
            .filter(|instance| instance.sticky != balancing.sticky)
            .peekable();
        if differing.peek().is_some() {
            let ids = format_list_up_to(differing.map(|instance| &instance.id), LIST_ITEMS_MAX);
            let mixed =
                Problem::warning("sticky", format!("Sticky={sticky} also applies to {ids}"))
                    .with_cause("the oldest instance with the label decides")
                    .with_remedy("give all instances the same label");
            steps.push(mixed.into());
        }
    }
    for (step, endpoints, effect) in [
        (
            "sticky",
            &balancing.draining,
            "draining, with their sessions",
        ),
        ("backup", &balancing.standby, "standing by, without traffic"),
    ] {
        if !endpoints.is_empty() {
            steps.push(DiagnosticStep::ok(
                step,
                format!("{effect}: {}", describe_endpoints(endpoints)),
            ));
        }
    }
    let instances = context.instances.iter();
    let mut existing = instances
        .filter(|instance| instance.name == route.service && !instance.is_tombstone())
        .peekable();
    if existing.peek().is_some()
        && existing.all(|instance| instance.backup)
        && route.silent.is_empty()
    {
        steps.push(routes::only_backups_problem(&route.service).into());
    }
    if balancing.closes {
        steps.push(DiagnosticStep::ok(
            "close",
            "connections are closed when their instance fails, or becomes a standby",
        ));
    }
    steps.extend(go_hosts_step(context));
    steps
}

/// Like `route_balancing_steps`, for all routes of an instance's service. Also warns if the
/// instance is a backup that gets all traffic.
pub(super) fn instance_balancing_steps(
    instance: &Instance,
    context: &ExplainContext,
) -> Vec<DiagnosticStep> {
    let mut steps = Vec::new();
    for route in routes_of(instance, context).take(LIST_ITEMS_MAX) {
        if instance.backup && contains_instance(&route.endpoints, instance) {
            let serving = Problem::warning("backup", "it is a backup, and gets all traffic");
            steps.push(serving.with_cause("no primary is healthy").into());
        }
        steps.extend(route_balancing_steps(route, context));
    }
    steps
}

/// Returns whether the instance is a backup that is on standby, and so gets no traffic.
pub(super) fn is_standby_backup(instance: &Instance, context: &ExplainContext) -> bool {
    routes_of(instance, context).any(|route| standby_backup_step(route, instance).is_some())
}

fn routes_of<'a>(
    instance: &Instance,
    context: &'a ExplainContext,
) -> impl Iterator<Item = &'a Route> {
    context
        .routes_of(&instance.name)
        .filter(|_| !instance.is_tombstone())
}

/// Reports an instance that a route leaves out because it is a backup.
pub(super) fn standby_backup_step(route: &Route, instance: &Instance) -> Option<DiagnosticStep> {
    let is_standby = contains_instance(&route.balancing.as_ref()?.standby, instance);
    is_standby.then(|| {
        DiagnosticStep::ok(
            "route",
            format!(
                "it is a backup; {} routes to {} for now",
                route.service_port,
                describe_endpoints(&route.endpoints)
            ),
        )
    })
}

/// Whether a cookie is named like the session cookie of a web framework: `JSESSIONID`, `PHPSESSID`,
/// `connect.sid`, or Socket.IO's `io`.
fn is_session_cookie(cookie: &str) -> bool {
    let cookie = cookie.to_ascii_lowercase();
    let last_word = cookie.rsplit(['.', '_', '-']).next();
    cookie.contains("sess") || cookie == "io" || last_word == Some("sid")
}

fn go_hosts_step(context: &ExplainContext) -> Option<DiagnosticStep> {
    let hosts = context.hosts.iter();
    let older =
        hosts.filter(|host| host.state == HostState::Alive && host.kind == HostKind::GoSidecar);
    let names = Vec::from_iter(older.map(|host| &host.name));
    (!names.is_empty()).then(|| {
        Problem::warning(
            "hosts",
            format!(
                "Sticky, SidecarBackup and OnUnhealthy have no effect on {}",
                format_list_up_to(names, LIST_ITEMS_MAX)
            ),
        )
        .with_cause("Go Sidecar sends its clients to any healthy instance")
        .with_remedy("replace it with this agent on those hosts")
        .into()
    })
}

fn contains_instance(endpoints: &[Endpoint], instance: &Instance) -> bool {
    endpoints
        .iter()
        .any(|endpoint| endpoint.hostname == instance.hostname && endpoint.id == instance.id)
}

fn describe_endpoints(endpoints: &[Endpoint]) -> String {
    format_list_up_to(
        endpoints
            .iter()
            .map(|endpoint| format!("{} at {}", endpoint.id, endpoint.hostname)),
        LIST_ITEMS_MAX,
    )
}
