//! Request router: maps a method and a path to an endpoint. No I/O.
//!
//! It reproduces responses recorded from Go Sidecar, including their quirks. For example, an
//! unknown path `/api/NAME` is treated like a known path that was requested with the wrong method.

use axum::http::Method;
use keys::rotation::KeyChange;

use super::{
    commands::{ApiVersion, DrainCommand},
    ui,
    v2::{self, V2Endpoint},
};

/// An endpoint of the API.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ApiEndpoint {
    /// `/`: redirects to the web UI.
    RootRedirect,
    /// The web UI's page, or one of its static files.
    Ui(&'static ui::StaticFile),
    /// `/ui/index.html`, which redirects to the web UI's page at `/ui/`.
    UiIndexRedirect,
    /// `/servers`: Go Sidecar's text page of hosts and services.
    Servers,
    /// `/api/services.json`: the services by name, and the cluster members.
    Services,
    /// `/api/services/NAME.json`: the instances of the named service.
    OneService(String),
    /// `/api/state.json`: the whole catalog state.
    State,
    /// A streaming response: the catalog now, and again after each change.
    Watch,
    /// A request that changes state. Only agents accept these; `sidecar connect` does not.
    Command(ApiCommand),
    /// A CORS preflight request.
    Preflight,
    /// A known resource with an unsupported file extension.
    UnknownExtension {
        /// Whether the error response gets CORS headers. It gets them if the same resource,
        /// requested with the extension `.json`, would be served with them.
        cross_origin: bool,
    },
    /// A request below `/api/v2`.
    V2(V2Endpoint),
    /// Envoy's v1 API: the instances of a service at one service port. Holds the path segment,
    /// which should have the form `NAME:PORT`.
    EnvoyRegistration(String),
    /// Envoy's v1 API: all services at their service ports.
    EnvoyClusters,
    /// Envoy's v1 API: the listeners.
    EnvoyListeners,
    /// `/debug/pprof/profile`: records a CPU profile.
    Profile,
    /// Metrics for Prometheus.
    Metrics,
    /// `/health`: the liveness probe.
    Health,
    /// `/ready`: the readiness probe.
    Ready,
}

/// A POST request that changes state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ApiCommand {
    /// Drains or undrains an instance of this host.
    Drain(DrainCommand),
    /// Forgets a dead host, by name.
    ForgetHost(String),
    /// Sets a stateful service's home (the host with its data).
    SetHome(String),
    /// Forgets a stateful service's home (the host with its data).
    ForgetHome(String),
    /// Acquires or renews this host's deploy lock for a service.
    AcquireDeployLock(String),
    /// Releases this host's deploy lock for a service.
    ReleaseDeployLock(String),
    /// Takes or renews a hold, which keeps traffic away from this host's new instances of a
    /// service.
    TakeHold(String),
    /// Releases the hold on a service's new instances.
    EndHold(String),
    /// Records a finished deploy of a project on this host, as version 0.6.0 reports it.
    RecordDeploy(String),
    /// Records one event of a project's deploy on this host.
    RecordDeployEvent(String),
    /// Drains the whole host.
    DrainHost,
    /// Undrains the whole host.
    UndrainHost,
    /// Changes the gossip keys of the cluster.
    ChangeKeys(KeyChange),
    /// Makes this host join a cluster with a join line.
    Join,
    /// Adds an invitation for new hosts.
    Invite,
    /// Adds an invitation for a guest (a `sidecar connect` client).
    InviteGuest,
    /// Expels a host or guest, by name or fingerprint.
    Expel(String),
}

/// Reason why a path or method is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RouteError {
    /// Unknown path.
    NotFound,
    /// The path exists, but for other methods.
    MethodNotAllowed,
    /// The path is not in canonical form; contains the canonical path.
    Moved(String),
}

/// Maps a request's method and path to its endpoint.
pub(super) fn endpoint_for_request(method: &Method, path: &str) -> Result<ApiEndpoint, RouteError> {
    let Some(relative) = path.strip_prefix('/') else {
        return Err(RouteError::NotFound);
    };
    let segments: Vec<&str> = relative.split('/').collect();
    if let Some(clean) = canonical_path(&segments) {
        return Err(RouteError::Moved(clean));
    }
    let get = |endpoint| require_allowed_method(&[Method::GET], method, endpoint);
    // `read` accepts HEAD as well as GET. It is used for the static files, as in Go Sidecar, and
    // for the paths that Go Sidecar does not have.
    let read = |endpoint| require_allowed_method(&[Method::GET, Method::HEAD], method, endpoint);
    let post =
        |command| require_allowed_method(&[Method::POST], method, ApiEndpoint::Command(command));
    let decode = |segment| percent_decode(segment).ok_or(RouteError::NotFound);
    let drain = |id, order, api_version| {
        let (id, undrain) = (decode(id)?, order == "undrain");
        post(ApiCommand::Drain(DrainCommand {
            id,
            undrain,
            api_version,
        }))
    };
    match *segments {
        [""] => get(ApiEndpoint::RootRedirect),
        ["ui"] | ["ui", ""] => read(ApiEndpoint::Ui(ui::index_file())),
        ["ui", "index.html"] => read(ApiEndpoint::UiIndexRedirect),
        ["ui", name] => read(ApiEndpoint::Ui(
            ui::file_by_name(name).ok_or(RouteError::NotFound)?,
        )),
        ["servers"] => get(ApiEndpoint::Servers),
        ["debug", "pprof", "profile"] => get(ApiEndpoint::Profile),
        ["metrics"] => read(ApiEndpoint::Metrics),
        ["health"] => read(ApiEndpoint::Health),
        ["ready"] => read(ApiEndpoint::Ready),
        ["v1", "registration", service] => get(ApiEndpoint::EnvoyRegistration(decode(service)?)),
        ["v1", file] if !file.is_empty() && method == Method::OPTIONS => Ok(ApiEndpoint::Preflight),
        // Ignore the cluster and node names that Envoy appends to these paths.
        ["v1", "clusters"] | ["v1", "clusters", _, _] => get(ApiEndpoint::EnvoyClusters),
        ["v1", "listeners"] | ["v1", "listeners", _, _] => get(ApiEndpoint::EnvoyListeners),
        ["api", "services", id, order @ ("drain" | "undrain")] => {
            drain(id, order, ApiVersion::Legacy)
        }
        ["api", "v2", "instances", id, order @ ("drain" | "undrain")]
            if *method == Method::POST =>
        {
            drain(id, order, ApiVersion::V2)
        }
        ["api", "v2", "hosts", name, "forget"] => post(ApiCommand::ForgetHost(decode(name)?)),
        ["api", "v2", "hosts", name, "expel"] => post(ApiCommand::Expel(decode(name)?)),
        ["api", "v2", "homes", name] if !name.is_empty() => {
            post(ApiCommand::SetHome(decode(name)?))
        }
        ["api", "v2", "homes", name, "forget"] => post(ApiCommand::ForgetHome(decode(name)?)),
        ["api", "v2", "turns", name, "take"] => post(ApiCommand::AcquireDeployLock(decode(name)?)),
        ["api", "v2", "turns", name, "end"] => post(ApiCommand::ReleaseDeployLock(decode(name)?)),
        ["api", "v2", "holds", name, "take"] => post(ApiCommand::TakeHold(decode(name)?)),
        ["api", "v2", "holds", name, "end"] => post(ApiCommand::EndHold(decode(name)?)),
        ["api", "v2", "deploys", name] if !name.is_empty() => {
            post(ApiCommand::RecordDeploy(decode(name)?))
        }
        ["api", "v2", "deploys", name, "events"] if !name.is_empty() => {
            post(ApiCommand::RecordDeployEvent(decode(name)?))
        }
        ["api", "v2", "host", "join"] => post(ApiCommand::Join),
        ["api", "v2", "invitations"] => post(ApiCommand::Invite),
        ["api", "v2", "guests"] => post(ApiCommand::InviteGuest),
        ["api", "v2", "host", "drain"] => post(ApiCommand::DrainHost),
        ["api", "v2", "host", "undrain"] => post(ApiCommand::UndrainHost),
        ["api", "v2", "gossip-keys", "rotate"] => post(ApiCommand::ChangeKeys(KeyChange::Rotate)),
        ["api", "v2", "gossip-keys", "finish"] => post(ApiCommand::ChangeKeys(KeyChange::Finish)),
        ["api", "v2", "gossip-keys", "open"] => post(ApiCommand::ChangeKeys(KeyChange::Open)),
        ["api", "v2", ref rest @ ..] if !rest.is_empty() => {
            let v2_endpoint =
                v2::endpoint_for_path(rest, percent_decode).ok_or(RouteError::NotFound)?;
            read(ApiEndpoint::V2(v2_endpoint))
        }
        ["api", "services", file] => {
            get(resolve_service_json_path(file).ok_or(RouteError::NotFound)?)
        }
        ["api", file] if !file.is_empty() => match (method, legacy_endpoint(file)) {
            (&Method::OPTIONS, _) => Ok(ApiEndpoint::Preflight),
            (_, Some(endpoint)) => get(endpoint),
            (_, None) => Err(RouteError::MethodNotAllowed),
        },
        [file] => get(legacy_endpoint(file).ok_or(RouteError::NotFound)?),
        _ => Err(RouteError::NotFound),
    }
}

fn require_allowed_method(
    methods: &[Method],
    method: &Method,
    endpoint: ApiEndpoint,
) -> Result<ApiEndpoint, RouteError> {
    let is_allowed = methods.contains(method);
    is_allowed
        .then_some(endpoint)
        .ok_or(RouteError::MethodNotAllowed)
}

/// Resolves the endpoints that exist both below `/api` and, for old clients, at the root.
fn legacy_endpoint(file: &str) -> Option<ApiEndpoint> {
    if file == "watch" {
        return Some(ApiEndpoint::Watch);
    }
    match file.split_once('.')? {
        ("services", "json") => Some(ApiEndpoint::Services),
        ("state", "json") => Some(ApiEndpoint::State),
        (name @ ("services" | "state"), _) => Some(ApiEndpoint::UnknownExtension {
            cross_origin: name == "services",
        }),
        _ => None,
    }
}

/// Resolves `NAME.json`; the name may contain dots, and percent-encoded slashes.
fn resolve_service_json_path(file: &str) -> Option<ApiEndpoint> {
    let file = percent_decode(file)?;
    let (name, extension) = file.rsplit_once('.')?;
    if name.is_empty() || extension.is_empty() {
        return None;
    }
    Some(match extension {
        "json" => ApiEndpoint::OneService(name.to_owned()),
        _ => ApiEndpoint::UnknownExtension { cross_origin: true },
    })
}

/// Decodes percent-encoding; `None` if it is invalid or the result is not UTF-8.
fn percent_decode(segment: &str) -> Option<String> {
    let is_escape = |rest: &str| rest.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2;
    let text = percent_encoding::percent_decode_str(segment)
        .decode_utf8()
        .ok()?;
    segment
        .split('%')
        .skip(1)
        .all(is_escape)
        .then(|| text.into_owned())
}

/// Returns the path with its empty, `.` and `..` segments resolved; `None` if the path is already
/// canonical.
fn canonical_path(segments: &[&str]) -> Option<String> {
    let (last, inner) = segments.split_last()?;
    let unclean = |segment: &str| matches!(segment, "." | "..");
    if !inner.contains(&"") && !segments.iter().any(|segment| unclean(segment)) {
        return None;
    }
    let mut kept: Vec<&str> = Vec::new();
    for segment in segments {
        match *segment {
            "" | "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            segment => kept.push(segment),
        }
    }
    let mut path = format!("/{}", kept.join("/"));
    if (last.is_empty() || unclean(last)) && path != "/" {
        path.push('/');
    }
    Some(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(path: &str) -> Result<ApiEndpoint, RouteError> {
        endpoint_for_request(&Method::GET, path)
    }

    #[test]
    fn path_segments_are_decoded() {
        let one = |name: &str| ApiEndpoint::OneService(name.into());
        let service = V2Endpoint::Service("acme/web:1".into());
        let instance = V2Endpoint::Instance("web 01".into(), "0f".into());
        for (path, endpoint) in [
            ("/api/services/web.json", one("web")),
            ("/api/services/web.v2.json", one("web.v2")),
            ("/api/services/acme%2Fweb%3a1.json", one("acme/web:1")),
            ("/api/services/gr%C3%BCn.json", one("grün")),
            ("/api/v2/services/acme%2Fweb%3a1", ApiEndpoint::V2(service)),
            ("/api/v2/instances/web%2001/0f", ApiEndpoint::V2(instance)),
        ] {
            assert_eq!(get(path), Ok(endpoint), "{path}");
        }
        for file in ["%.json", "%4.json", "%zz.json", "%ff.json", "web", ".json"] {
            let path = format!("/api/services/{file}");
            assert_eq!(get(&path), Err(RouteError::NotFound), "{path}");
        }
    }

    #[test]
    fn envoy_v1_paths_are_resolved() {
        let registration = |service: &str| ApiEndpoint::EnvoyRegistration(service.into());
        for (path, endpoint) in [
            ("/v1/registration/web:80", registration("web:80")),
            ("/v1/registration/a%3Ab:80", registration("a:b:80")),
            ("/v1/clusters", ApiEndpoint::EnvoyClusters),
            ("/v1/clusters/lab/node", ApiEndpoint::EnvoyClusters),
            ("/v1/listeners", ApiEndpoint::EnvoyListeners),
            ("/v1/listeners/lab/node", ApiEndpoint::EnvoyListeners),
        ] {
            assert_eq!(get(path), Ok(endpoint), "{path}");
        }
    }

    #[test]
    fn legacy_paths_resolve_to_the_same_endpoints() {
        let documents = ["/services.json", "/state.json", "/watch"];
        for path in documents
            .into_iter()
            .chain(["/services.xml", "/state.tar.gz"])
        {
            assert_eq!(get(path), get(&format!("/api{path}")), "{path}");
            assert!(get(path).is_ok(), "{path}");
        }
    }

    #[test]
    fn wrong_methods_are_distinguished_from_unknown_paths() {
        use RouteError::{MethodNotAllowed, NotFound};
        for (method, path, refusal) in [
            (Method::HEAD, "/api/services.json", MethodNotAllowed),
            (Method::HEAD, "/watch", MethodNotAllowed),
            (Method::POST, "/state.json", MethodNotAllowed),
            (Method::DELETE, "/api/services/web.json", MethodNotAllowed),
            (Method::GET, "/api/services/x/drain", MethodNotAllowed),
            (Method::OPTIONS, "/api/services/web.json", MethodNotAllowed),
            (Method::POST, "/metrics", MethodNotAllowed),
            (Method::GET, "/api/anything", MethodNotAllowed),
            (Method::POST, "/api/v2/services", MethodNotAllowed),
            (Method::GET, "/api/v2", MethodNotAllowed),
            (Method::POST, "/v1/clusters", MethodNotAllowed),
            (Method::GET, "/v1/clusters/lab", NotFound),
            (Method::POST, "/api/v2/gossip-keys/other", NotFound),
            (Method::GET, "/api/v2/", NotFound),
            (Method::GET, "/api/v2/services/", NotFound),
            (Method::GET, "/api/v2/services/a/b", NotFound),
            (Method::GET, "/api/v2/services/%ff", NotFound),
            (Method::GET, "/api/any/thing", NotFound),
            (Method::GET, "/api", NotFound),
            (Method::GET, "/api/", NotFound),
            (Method::OPTIONS, "/other", NotFound),
            (Method::OPTIONS, "*", NotFound),
        ] {
            assert_eq!(
                endpoint_for_request(&method, path),
                Err(refusal),
                "{method} {path}"
            );
        }
        for path in ["/api/other", "/v1/clusters"] {
            assert_eq!(
                endpoint_for_request(&Method::OPTIONS, path),
                Ok(ApiEndpoint::Preflight)
            );
        }
        assert_eq!(
            endpoint_for_request(&Method::HEAD, "/health"),
            Ok(ApiEndpoint::Health)
        );
        for (path, undrain, api_version) in [
            ("/api/services/0f/drain", false, ApiVersion::Legacy),
            ("/api/services/0f/undrain", true, ApiVersion::Legacy),
            ("/api/v2/instances/0f/drain", false, ApiVersion::V2),
            ("/api/v2/instances/0%66/undrain", true, ApiVersion::V2),
        ] {
            let drain = DrainCommand {
                id: "0f".into(),
                undrain,
                api_version,
            };
            assert_eq!(
                endpoint_for_request(&Method::POST, path),
                Ok(ApiEndpoint::Command(ApiCommand::Drain(drain)))
            );
        }
    }

    #[test]
    fn unclean_paths_redirect_to_the_canonical_path() {
        for (path, clean) in [
            ("//api//state.json", "/api/state.json"),
            ("//elsewhere.example", "/elsewhere.example"),
            ("/api/./state.json", "/api/state.json"),
            ("/ui/../api/watch", "/api/watch"),
            ("/ui//", "/ui/"),
            ("/../..", "/"),
        ] {
            assert_eq!(get(path), Err(RouteError::Moved(clean.into())), "{path}");
        }
        assert_eq!(get("/ui/"), Ok(ApiEndpoint::Ui(ui::index_file())));
        let style = ui::file_by_name("style.css").unwrap();
        assert_eq!(get("/ui/style.css"), Ok(ApiEndpoint::Ui(style)));
        assert_eq!(get("/ui/other.css"), Err(RouteError::NotFound));
        assert_eq!(get("/"), Ok(ApiEndpoint::RootRedirect));
    }
}
