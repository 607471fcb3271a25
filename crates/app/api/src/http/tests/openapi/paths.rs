//! The table of all paths of the API.

use deploy_state::{DeployEvent, DeployStatus};
use schemars::SchemaGenerator;
use serde_json::json;

use super::{Operation, named};
use crate::schema::*;

/// Returns all operations, and adds the types of their responses to `types`.
pub(super) fn operations(types: &mut SchemaGenerator) -> Vec<Operation> {
    vec![
        Operation::new("GET /api/v2/openapi.json", "openapi", &["operation"])
            .summary("This OpenAPI description")
            .json(200, "The file", json!({"type": "object", "required": ["openapi", "info", "paths"]}))
            .or(&["NotModified"]),
        Operation::new("GET /api/v2/overview", "overview", &["documents"])
            .summary("Summary of the agent and its cluster")
            .json(200, "The overview", types.subschema_for::<Overview>()),
        Operation::new("GET /api/v2/services", "services", &["documents"])
            .summary("All services, sorted by name")
            .json(200, "The services", types.subschema_for::<Services>())
            .or(&["NotModified", "BadQuery"]),
        Operation::new("GET /api/v2/services/{name}", "service", &["documents"])
            .summary("Instances of one service, sorted by host and id")
            .shared_parameter("ServiceName")
            .json(200, "The instances", named("Service"))
            .json(404, "The service has no known instance", named("Error"))
            .or(&["NotModified", "BadQuery"]),
        Operation::new("GET /api/v2/instances", "instances", &["documents"])
            .summary("All instances, or those that match every filter, sorted by host and id")
            .text("query", "service", "Name of the service.")
            .text("query", "host", "Name of the host.")
            .parameter("query", "status", "Status of the instance, case-insensitive.", named("Status"))
            .json(200, "The instances", types.subschema_for::<Instances>())
            .or(&["NotModified", "BadQuery"]),
        Operation::new("GET /api/v2/instances/{host}/{id}", "instance", &["documents"])
            .summary("Details of one instance")
            .with("description", "Only the agent of the instance's host knows the results of its health check.")
            .text("path", "host", "Name of the instance's host.")
            .shared_parameter("InstanceId")
            .json(200, "The instance", types.subschema_for::<InstanceDetail>())
            .json(404, "The instance is unknown", named("Error")),
        Operation::new("POST /api/v2/instances/{id}/drain", "drain", &["commands"])
            .summary("Drain an instance of this host: remove it from all routes")
            .secured()
            .shared_parameter("InstanceId")
            .text("query", "timeout", "Time after which the drain ends, as a Go duration such as 10m.")
            .shared_parameter("Wait")
            .text("query", "idle", "Then wait at most this long for the end of its connections, up to 5m.")
            .json(202, "The instance is draining", types.subschema_for::<DrainResponse>())
            .or(&["BadQuery", "Forbidden", "NotOfThisHost", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/instances/{id}/undrain", "undrain", &["commands"])
            .summary("Put a drained instance of this host back into rotation")
            .secured()
            .shared_parameter("InstanceId")
            .shared_parameter("Wait")
            .json(202, "The instance has the status of its health check", types.subschema_for::<DrainResponse>())
            .or(&["BadQuery", "Forbidden", "NotOfThisHost", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/host/drain", "drainHost", &["commands"])
            .summary("Drain all present and later instances of this host, and wait for confirmations and open connections")
            .secured()
            .text("query", "timeout", "Time after which the drain ends, as a Go duration such as 10m.")
            .text("query", "wait", "Longest wait, as a Go duration; 30s by default, up to 5m.")
            .parameter("query", "force", "true to drain the last healthy instances of a service, too.", json!({"type": "boolean"}))
            .json(202, "The host is drained", types.subschema_for::<HostDrainResponse>())
            .json(409, "A service has no healthy instance on another host; the host is not drained", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/host/undrain", "undrainHost", &["commands"])
            .summary("End the drain of this host, and wait for checks and confirmations")
            .secured()
            .text("query", "wait", "Longest wait, as a Go duration; 30s by default, up to 5m.")
            .json(202, "The host is not drained", types.subschema_for::<HostDrainResponse>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        key_change(types, "POST /api/v2/gossip-keys/rotate", "rotateKeys", "Distribute a new gossip key to all hosts, and encrypt with it"),
        key_change(types, "POST /api/v2/gossip-keys/finish", "finishKeyChange", "Retire old gossip keys on all hosts, and reject gossip in plain text"),
        key_change(types, "POST /api/v2/gossip-keys/open", "openGossip", "Return to gossip in plain text on all hosts"),
        Operation::new("GET /api/v2/hosts", "hosts", &["documents"])
            .summary("Hosts of the cluster and their states, sorted by name")
            .json(200, "The hosts", types.subschema_for::<Hosts>())
            .or(&["NotModified"]),
        Operation::new("POST /api/v2/hosts/{host}/forget", "forgetHost", &["commands"])
            .summary("Make all agents treat a dead host like one that has left")
            .secured()
            .text("path", "host", "Name of the host.")
            .json(200, "The host is forgotten", types.subschema_for::<ForgetHostResponse>())
            .json(404, "No former member has this name", named("Error"))
            .json(409, "The host is a member", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("GET /api/v2/homes", "homes", &["documents"])
            .summary("The host that has the data of each service, since when and why")
            .text("query", "probe", "`true` asks each home first, for up to 2 s.")
            .json(200, "The homes", types.subschema_for::<Homes>())
            .or(&["BadQuery"]),
        Operation::new("GET /api/v2/inventories/{name}", "inventories", &["documents"])
            .summary("The containers and volumes with data of a Compose project, on all members")
            .text("path", "name", "The name that the project has in Compose.")
            .json(200, "The answers within 5 s", types.subschema_for::<ProjectInventory>()),
        Operation::new("GET /api/v2/problems", "problems", &["documents"])
            .summary("The problems of the other members, and releases that differ between hosts")
            .json(200, "The answers within 3 s", types.subschema_for::<ClusterProblems>()),
        Operation::new("POST /api/v2/deploys/{name}", "noteDeploy", &["commands"])
            .summary("Note that this host has just deployed the running images of a project; for `sidecar deploy`")
            .secured()
            .text("path", "name", "The name that the project has in Compose.")
            .text("query", "commit", "Their Git commit, followed by `-dirty` if the checkout has changes.")
            .json(200, "The deploy is noted", types.subschema_for::<RecordDeployResult>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/deploys/{name}/events", "noteDeployEvent", &["commands"])
            .summary("Record what this host should run of a project, and how far its deploy has come; for `sidecar deploy`")
            .secured()
            .text("path", "name", "The name that the project has in Compose.")
            .with("requestBody", json!({ "required": true, "content": { "application/json": { "schema": types.subschema_for::<DeployEvent>() } } }))
            .json(200, "The event is recorded", types.subschema_for::<RecordDeployResult>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("GET /api/v2/deploys/{name}/status", "deployStatus", &["documents"])
            .summary("This host's services of a project, compared with its last deploy")
            .text("path", "name", "The name that the project has in Compose.")
            .text("query", "peers", "`true` adds the other hosts of that deploy, if they answer within 3 s.")
            .json(200, "The comparison", types.subschema_for::<DeployStatus>())
            .or(&["BadQuery", "Unavailable"]),
        Operation::new("GET /api/v2/engine", "engine", &["documents"])
            .summary("The container engine that this agent watches")
            .json(200, "Its identity", types.subschema_for::<DockerDaemonIdentity>()),
        Operation::new("POST /api/v2/homes/{service}", "chooseHome", &["commands"])
            .summary("Lead all callers of a service with data to one host")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .text("query", "host", "A member, or an earlier home.")
            .text("query", "reason", "`command`, the default, or `move` or `restore`.")
            .text("query", "force", "`true` accepts a host that is not known to have had the service.")
            .json(200, "The decision is recorded", types.subschema_for::<HomeChangeResponse>())
            .json(404, "The service has no data", named("Error"))
            .json(409, "The host has not had the service, or the table of homes is full", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("POST /api/v2/homes/{service}/forget", "forgetHome", &["commands"])
            .summary("Forget the home of a service that was removed")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .json(200, "The home is forgotten", types.subschema_for::<HomeChangeResponse>())
            .json(404, "The service has no home", named("Error"))
            .json(409, "The service runs", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("POST /api/v2/turns/{service}/take", "takeTurn", &["commands"])
            .summary("Take or renew this host's turn to replace a service; for `sidecar deploy`")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .json(200, "The outcome of one attempt", types.subschema_for::<DeployLockResponse>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/turns/{service}/end", "endTurn", &["commands"])
            .summary("End that turn")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .json(200, "The turn ends", types.subschema_for::<DeployLockResponse>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/holds/{service}/take", "takeHold", &["commands"])
            .summary("For 5 s, announce this host's instances of a service as draining while others serve; for `sidecar deploy`")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .text("query", "except", "IDs of the instances that are not held, with commas between them.")
            .json(200, "The hold is in force", types.subschema_for::<TrafficHoldState>())
            .json(409, "This host has too many holds", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/v2/holds/{service}/end", "endHold", &["commands"])
            .summary("End that hold")
            .secured()
            .text("path", "service", "`PROJECT/SERVICE`, percent-encoded.")
            .json(200, "The hold has ended", types.subschema_for::<TrafficHoldState>())
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("GET /api/v2/admissions", "admissions", &["documents"])
            .summary("Invitations, expulsions and guests")
            .text("query", "lists", "`false` leaves the lists empty, for a client that needs only `exclusion`.")
            .json(200, "The lists", types.subschema_for::<ClusterAccessRecords>()),
        Operation::new("POST /api/v2/host/join", "join", &["commands"])
            .summary("Take the join line in a file of the state directory; for `sidecar join` and `invite`")
            .secured()
            .text("query", "proof", "Name of that file.")
            .json(200, "The host is a member, or starts anew as one", types.subschema_for::<JoinResponse>())
            .json(409, "Nothing has changed", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("POST /api/v2/invitations", "invite", &["commands"])
            .summary("Add the invitation in a file of the state directory; for `sidecar invite`")
            .secured()
            .text("query", "proof", "Name of that file.")
            .json(200, "The invitation, without its secret", types.subschema_for::<Invitation>())
            .json(404, "The agent has no join line", named("Error"))
            .json(409, "This host cannot admit others", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("POST /api/v2/guests", "inviteGuest", &["commands"])
            .summary("Add the guest in a file of the state directory; for `sidecar invite --guest`")
            .secured()
            .text("query", "proof", "Name of that file.")
            .json(200, "The guest, without its secrets", types.subschema_for::<Guest>())
            .json(404, "The agent has no join line", named("Error"))
            .json(409, "This host cannot admit others", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected"]),
        Operation::new("POST /api/v2/hosts/{host}/expel", "expelHost", &["commands"])
            .summary("Make all hosts refuse one, and change the gossip key without it; for `sidecar expel`")
            .secured()
            .text("path", "host", "Name or fingerprint of the host, or of a guest.")
            .text("query", "proof", "Name of a file that the client has created in the state directory.")
            .json(200, "The host is expelled", types.subschema_for::<ExpelResponse>())
            .json(404, "The host is unknown, or the agent has no join line", named("Error"))
            .json(409, "A member could not follow; nothing has changed", named("Error"))
            .or(&["BadQuery", "Forbidden", "Misdirected", "Unavailable"]),
        Operation::new("GET /api/v2/routes", "routes", &["documents"])
            .summary("Routes of this host, and the excluded instances with reasons")
            .json(200, "The routes", types.subschema_for::<ServedRoutes>())
            .or(&["NotModified"]),
        Operation::new("GET /api/v2/local", "local", &["documents"])
            .summary("State of this host: sources, checks, webhooks, data plane")
            .text("query", "probe", "`true` asks the data plane first, for up to 3 s, so that a proxy that hangs is among the problems.")
            .json(200, "The state", types.subschema_for::<LocalStatusResponse>()),
        Operation::new("GET /api/v2/access", "access", &["documents"])
            .summary("Whether the agent accepts commands from this client")
            .json(200, "The permissions", types.subschema_for::<ClientPermissions>()),
        Operation::new("GET /api/v2/explain/{subject}", "explain", &["documents"])
            .summary("Why a service, an instance or a port is routed on this host or not, as `sidecar explain --json` prints it")
            .text("path", "subject", "Name of a service, ID of an instance or its beginning, or a ServicePort.")
            .json(200, "The explanation, also of an unknown subject", types.subschema_for::<Explanation>())
            .or(&["Unavailable"]),
        Operation::new("GET /api/v2/names/{name}", "named", &["documents"])
            .summary("The service and the container of this host that have a name")
            .text("path", "name", "Name of a service or a container.")
            .json(200, "The meanings, also of an unknown name", types.subschema_for::<NameLookupResponse>()),
        Operation::new("GET /api/v2/settings", "settings", &["documents"])
            .summary("The settings of this agent, without secrets")
            .json(200, "The settings", types.subschema_for::<Settings>()),
        Operation::new("GET /api/v2/proxy", "proxy", &["documents"])
            .summary("Ports and endpoints of the built-in proxy")
            .json(200, "State of the proxy", types.subschema_for::<BuiltinProxyStats>()),
        Operation::new("GET /api/v2/changes", "changes", &["news"])
            .summary("Latest changes, oldest first; the agent keeps the last 4,096")
            .parameter("query", "since", "Return only the changes after the one with this id. If the agent no longer has all of them, it returns all that it has.", named("ChangeId"))
            .json(200, "The changes", types.subschema_for::<InstanceChanges>())
            .or(&["BadQuery"]),
        Operation::new("GET /api/v2/history", "history", &["news"])
            .summary("Events of the last 24 hours on all hosts: deploys, failed checks, drains, members that joined or were lost")
            .text("query", "service", "Return only the events of this service, and of its hosts.")
            .text("query", "since", "Maximum age of the events, as a Go duration such as 2h.")
            .parameter("query", "containers", "Also return the names of the containers.", json!({"type": "boolean", "default": false}))
            .json(200, "The events", types.subschema_for::<ClusterEventHistory>())
            .or(&["BadQuery"]),
        Operation::new("GET /api/v2/traffic", "traffic", &["news"])
            .summary("Calls to the services over all hosts: rates, errors, latency and callers")
            .with("description", "The agent asks all others at their gossip ports. Without `service`, it repeats its answer for `refresh_ms`.")
            .parameter("query", "window", "Time that the figures cover.", json!({"type": "string", "enum": ["10s", "1m", "10m", "1h"], "default": "1m"}))
            .text("query", "service", "Return only the calls to this service.")
            .json(200, "The figures", types.subschema_for::<TrafficSummary>())
            .or(&["BadQuery"]),
        Operation::new("GET /api/v2/events", "events", &["news"])
            .summary("Stream of server-sent events")
            .with("description", "The first event is `hello` (schema Hello). `change` (Change) and `reset` (Reset) have ids from which a client can resume. `hosts` (a list of Host) is sent at the beginning and when a host joins, leaves, fails or is suspected, at most every 250 ms. `agent` (Agent) is sent at the beginning, when the state of this agent changes, and every 5 s. `traffic` (Traffic) is sent every 2 s, or less often if the figures are large or the data plane is slow to return them. After `reset`, the client has missed changes and must request the documents again. A comment is sent at least every 15 s. A client that reads nothing for 30 s is disconnected.")
            .parameter("query", "topics", "Topics, separated by commas: changes, hosts, agent, traffic. The default is changes and hosts.", json!({"type": "string", "default": "changes,hosts"}))
            .parameter("query", "last_event_id", "Id of the last received event, for clients that cannot set the header.", named("ChangeId"))
            .parameter("header", "Last-Event-ID", "Id of the last received event. Takes precedence over the query parameter.", named("ChangeId"))
            .content(200, "Endless stream of events", "text/event-stream", json!({"type": "string"}))
            .or(&["BadQuery", "Unavailable"]),
        Operation::new("GET /api/v2/wait/{name}", "wait", &["news"])
            .summary("Answer once instances are healthy and every host routes to them, or once no host does")
            .text("path", "name", "Name of a service, or ID of an instance or its beginning.")
            .text("query", "version", "Only instances of this version, which is the tag of their image.")
            .parameter("query", "count", "Number of healthy instances; 1 by default.", json!({"type": "integer", "minimum": 1, "maximum": 256}))
            .parameter("query", "gone", "true to wait until no host routes to any of the instances.", json!({"type": "boolean"}))
            .text("query", "timeout", "Longest wait, as a Go duration; 60s by default, up to 1h.")
            .json(200, "The outcome", types.subschema_for::<InstanceWaitResponse>())
            .or(&["BadQuery"]),
        Operation::new("GET /debug/pprof/profile", "profile", &["operation"])
            .summary("Processor time profile of the agent and its proxy")
            .with("description", "The response is sent at the end of the measurement. Available only with SIDECAR_PROFILER=true, for requests from this host or with the token.")
            .parameter("query", "seconds", "Duration of the measurement.", json!({"type": "integer", "minimum": 1, "maximum": 120, "default": 30}))
            .content(200, "Compressed profile.proto, for `go tool pprof` and similar tools", "application/octet-stream", json!({}))
            .json(404, "The profiler is disabled", named("Error"))
            .json(501, "The kernel does not permit samples of this process; the message has the reason", named("Error"))
            .or(&["BadQuery", "Forbidden", "Unavailable"]),
        Operation::new("GET /metrics", "metrics", &["operation"])
            .summary("Prometheus metrics")
            .content(200, "Text exposition format 0.0.4", "text/plain", json!({"type": "string"})),
        Operation::new("GET /health", "health", &["operation"])
            .summary("Liveness of the agent")
            .json(200, "The agent is alive", named("Health")),
        Operation::new("GET /ready", "ready", &["operation"])
            .summary("Readiness of the agent")
            .json(200, "The agent is ready", types.subschema_for::<ReadyResponse>())
            .json(503, "The agent is not ready", types.subschema_for::<ReadyResponse>()),
        Operation::new("GET /", "home", &["operation"])
            .summary("Redirect to the web page")
            .empty(301, "Redirect to /ui/"),
        Operation::new("GET /ui/", "page", &["operation"])
            .summary("The web page")
            .content(200, "The page", "text/html", json!({"type": "string"}))
            .or(&["NotModified"]),
        Operation::new("GET /ui/index.html", "pageByName", &["operation"])
            .summary("Redirect to the web page")
            .empty(301, "Redirect to /ui/"),
        Operation::new("GET /servers", "servers", &["original"])
            .summary("The text page of Go Sidecar")
            .content(200, "The page", "text/html", json!({"type": "string"})),
        Operation::new("GET /v1/clusters", "envoyClusters", &["original"])
            .summary("Envoy API v1: clusters, one per service and ServicePort; also at /v1/clusters/CLUSTER/NODE")
            .json(200, "The clusters", json!({"type": "object", "required": ["clusters"], "properties": {"clusters": {"type": "array", "items": {"type": "object"}}}})),
        Operation::new("GET /v1/listeners", "envoyListeners", &["original"])
            .summary("Envoy API v1: listeners of the services; also at /v1/listeners/CLUSTER/NODE")
            .json(200, "The listeners", json!({"type": "object", "required": ["listeners"], "properties": {"listeners": {"type": "array", "items": {"type": "object"}}}})),
        Operation::new("GET /v1/registration/{service}", "envoyRegistration", &["original"])
            .summary("Envoy API v1: instances of a service at a ServicePort")
            .text("path", "service", "NAME:PORT")
            .json(200, "The instances; an empty list for an unknown service", json!({"type": "object", "required": ["env", "hosts", "service"], "properties": {"env": {"type": "string"}, "service": {"type": "string"}, "hosts": {"type": "array", "items": {"type": "object"}}}}))
            .json(404, "The port is missing", named("Error")),
        Operation::new("GET /api/services.json", "originalServices", &["original"])
            .summary("Services by name, and the cluster members, as indented JSON")
            .json(200, "The services, compressed if the request accepts it", named("OriginalServices")),
        Operation::new("OPTIONS /api/services.json", "preflight", &["original"])
            .summary("CORS preflight; any single segment below /api/ has the same response")
            .empty(200, "GET is permitted from every origin"),
        Operation::new("GET /api/services/{name}.json", "originalService", &["original"])
            .summary("Instances of one service, as indented JSON")
            .shared_parameter("ServiceName")
            .json(200, "The instances", named("OriginalServices"))
            .json(404, "The service has no known instance, or the extension is not json", named("Error")),
        Operation::new("GET /api/state.json", "originalState", &["original"])
            .summary("The whole catalog")
            .json(200, "The state, compressed if the request accepts it", named("OriginalState")),
        Operation::new("GET /api/watch", "originalWatch", &["original"])
            .summary("Stream of documents: one at the beginning and one after each change, without separators")
            .parameter("query", "by_service", "false selects the whole state instead of the services by name.", json!({"type": "boolean", "default": true}))
            .json(200, "Endless stream of documents", json!({"type": "object"}))
            .or(&["Unavailable"]),
        Operation::new("POST /api/services/{id}/drain", "originalDrain", &["original", "commands"])
            .summary("Drain an instance of this host: remove it from all routes")
            .secured()
            .shared_parameter("InstanceId")
            .json(202, "The instance is draining", named("OriginalCommanded"))
            .or(&["Forbidden", "NotOfThisHost", "Misdirected", "Unavailable"]),
        Operation::new("POST /api/services/{id}/undrain", "originalUndrain", &["original", "commands"])
            .summary("Put a drained instance of this host back into rotation")
            .secured()
            .shared_parameter("InstanceId")
            .json(202, "The instance has the status of its health check", named("OriginalCommanded"))
            .or(&["Forbidden", "NotOfThisHost", "Misdirected", "Unavailable"]),
        Operation::new("GET /services.json", "deprecatedServices", &["original"])
            .summary("Same as /api/services.json")
            .with("deprecated", true)
            .json(200, "The services", named("OriginalServices")),
        Operation::new("GET /state.json", "deprecatedState", &["original"])
            .summary("Same as /api/state.json")
            .with("deprecated", true)
            .json(200, "The state", named("OriginalState")),
        Operation::new("GET /watch", "deprecatedWatch", &["original"])
            .summary("Same as /api/watch")
            .with("deprecated", true)
            .json(200, "Endless stream of documents", json!({"type": "object"})),
    ]
}

fn key_change(
    types: &mut SchemaGenerator,
    request: &'static str,
    id: &str,
    summary: &str,
) -> Operation {
    Operation::new(request, id, &["commands"])
        .summary(summary)
        .secured()
        .text("query", "proof", "Proof that the client may write to the agent's state directory, made by `sidecar join-token`.")
        .text("query", "without", "Names of hosts that may lose contact, separated by commas.")
        .json(200, "The outcome", types.subschema_for::<GossipKeyChangeResponse>())
        .json(404, "The agent was not started with a join token", named("Error"))
        .json(409, "The change is not possible now, as another one has not been finished, there is none, or `without` names an unknown host", named("Error"))
        .or(&["BadQuery", "Forbidden", "Misdirected"])
}
