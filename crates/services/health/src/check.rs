//! Builds check plans from the health check settings in labels or the static file. Pure.
//!
//! The kinds are Go Sidecar's `HttpGet`, `External` and `AlwaysSuccessful`, plus `Tcp`, `Grpc`,
//! `Docker` and, for pods, `Kubernetes`, in any letter case; any other value means `HttpGet`. A
//! check that cannot run always fails and gives the reason. Diagnostics for the user are called
//! notices here.

pub(crate) mod kinds;
mod port;
mod target;

use std::{
    fmt,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use discovery::{Crash, Diagnostic, DockerHealthResult, Instance};
use net::{
    connector::Address,
    http_client::{HeaderMap, without_credentials},
};
use sys::{subprocess::shell_words, text::suggest::SpellingDictionary};

use self::target::WrongCheckAddress;
use super::{
    arguments::{self, EvaluatedTemplate},
    policy::{self, CheckPolicy},
};

/// The labels that set a health check's kind and arguments, and the prefix of the labels that add
/// HTTP headers.
const KIND_LABEL: &str = "HealthCheck";
const ARGS_LABEL: &str = "HealthCheckArgs";
const HEADER_LABEL_PREFIX: &str = "HealthCheckHeader_";

/// How an instance is checked: the check, its timing and thresholds, and diagnostics about its
/// configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CheckPlan {
    /// The kind of check, as users name it.
    pub(super) kind: CheckKind,
    /// The check to run, with its evaluated arguments.
    pub(super) check: Check,
    /// Interval, timeout and thresholds.
    pub(super) policy: CheckPolicy,
    /// Diagnostics about errors in the check's configuration.
    pub(super) notices: Vec<Diagnostic>,
    /// An informational notice that no check is configured, so the default is used.
    pub(super) default_notice: Option<Diagnostic>,
    /// The notice that explains a failure of the check.
    pub(super) cause: Option<Diagnostic>,
    /// A possible explanation, shown only if the check fails without any response.
    pub(super) possible_cause: Option<Diagnostic>,
    /// Set while a default HTTP check has yet to find out whether the port speaks HTTP.
    pub(super) protocol_detection: Option<HttpProtocolDetection>,
    /// Whether the check is postponed until it is known how this host, which is behind NAT, reaches
    /// the instance.
    pub(super) is_deferred: bool,
    /// The container's listening sockets ([`Instance::sockets`]). They are part of the plan so that
    /// a change of the sockets restarts the check, which then runs at once.
    pub(super) sockets: Vec<SocketAddr>,
}

impl CheckPlan {
    /// Whether both plans run the same check, so that their results count towards the same
    /// thresholds.
    pub(super) fn is_same_check(&self, other: &Self) -> bool {
        let same = match (&self.check, &other.check) {
            (Check::Docker { .. }, Check::Docker { .. })
            | (Check::Kubernetes { .. }, Check::Kubernetes { .. }) => true,
            (this, that) => this == that,
        };
        same && self.kind == other.kind
    }

    /// Replaces a default HTTP check with its TCP fallback.
    pub(super) fn fall_back_to_tcp(&mut self) {
        if let Some(trial) = self.protocol_detection.take() {
            (self.kind, self.check) = (CheckKind::Tcp, trial.fallback);
            self.default_notice = Some(self.default_check_notice());
        }
    }

    fn default_check_notice(&self) -> Diagnostic {
        let (kind, check) = (self.kind.as_str(), &self.check);
        Diagnostic::new(format!(
            "no health check given, using the default: {kind} {check}"
        ))
    }

    /// Returns the known explanation for a failure. `has_answered` is whether the server responded.
    pub(super) fn failure_cause(&self, has_answered: bool) -> Option<&Diagnostic> {
        let possible_cause = self.possible_cause.as_ref().filter(|_| !has_answered);
        self.cause.as_ref().or(possible_cause)
    }

    /// Returns the details of the crash if this plan belongs to a crashed container.
    pub(super) fn container_crash(&self) -> Option<&Crash> {
        match &self.check {
            Check::Crashed(crash) => Some(crash),
            _ => None,
        }
    }
}

/// A default HTTP check that has yet to find out whether its port speaks HTTP. The `trial` module
/// runs it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct HttpProtocolDetection {
    /// The `Tcp` check of the same port, used if the port does not speak HTTP.
    pub(super) fallback: Check,
    /// Whether the container has no service name and no Sidecar labels
    /// ([`Instance::is_unlabelled`]).
    pub(super) is_unlabelled: bool,
}

/// Kinds of checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CheckKind {
    HttpGet,
    External,
    AlwaysSuccessful,
    Tcp,
    Grpc,
    Docker,
    Kubernetes,
    /// A placeholder kind for a container that has crashed. Users cannot select it.
    Container,
}

impl CheckKind {
    /// The kinds that users can select.
    const ALL: [Self; 7] = [
        Self::HttpGet,
        Self::External,
        Self::AlwaysSuccessful,
        Self::Tcp,
        Self::Grpc,
        Self::Docker,
        Self::Kubernetes,
    ];

    /// Parses the value of a label or of the static file, in any letter case.
    fn parse(word: &str) -> Option<Self> {
        let mut all = Self::ALL.into_iter();
        all.find(|kind| kind.as_str().eq_ignore_ascii_case(word))
    }

    /// The kind's name in labels, API responses and metrics.
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::HttpGet => "HttpGet",
            Self::External => "External",
            Self::AlwaysSuccessful => "AlwaysSuccessful",
            Self::Tcp => "Tcp",
            Self::Grpc => "Grpc",
            Self::Docker => "Docker",
            Self::Kubernetes => "Kubernetes",
            Self::Container => "Container",
        }
    }
}

/// A check that is ready to run.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Check {
    /// Healthy while a GET of this URL ends with a status from 200 to 299.
    HttpGet {
        /// URL of the request.
        url: String,
        /// Configured header fields, marked as sensitive.
        headers: HeaderMap,
    },
    /// Healthy while this command exits with status 0.
    External {
        /// The program and its arguments; never empty.
        words: Vec<String>,
    },
    /// Always healthy, without a check.
    AlwaysSuccessful,
    /// Healthy while `address` accepts connections. For a published port, the container behind it
    /// must accept them too.
    Tcp {
        /// The address to connect to.
        address: Address,
        /// The container endpoints to which Docker forwards the connection. `None` if `address` is
        /// not a published port; empty if Docker lists no address for the container.
        container: Option<Vec<SocketAddr>>,
        /// Whether the check may open a full connection to `address` to confirm that the container
        /// refuses connections. Unlike the usual half-open probe, that connection is visible to a
        /// server that has just started listening.
        may_confirm: bool,
    },
    /// Healthy while any of these addresses accepts connections. Images may expose ports that their
    /// processes never open.
    AnyTcp {
        /// The first address to try. If all addresses fail, its error is reported.
        first: Address,
        others: Vec<Address>,
    },
    /// Healthy while a server reports `SERVING` by grpc.health.v1.
    Grpc {
        /// Server and service to check.
        target: GrpcTarget,
    },
    /// Healthy while Docker reports the container as healthy.
    Docker {
        /// The container's health, as Docker reports it.
        health: DockerHealthResult,
    },
    /// Healthy while Kubernetes reports the pod as ready.
    Kubernetes {
        /// The pod's readiness, as Kubernetes reports it.
        readiness: DockerHealthResult,
    },
    /// Never healthy: the container has crashed.
    Crashed(Crash),
    /// Never healthy: the configured check cannot run.
    Unusable {
        /// Why the check cannot run.
        reason: String,
    },
}

/// Server and service of a gRPC check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct GrpcTarget {
    /// Address of the server.
    pub(super) address: Address,
    /// Whether the connection is encrypted.
    pub(super) encrypted: bool,
    /// Name of the service to check; empty means the server as a whole.
    pub(super) service: String,
}

impl fmt::Display for GrpcTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = if self.encrypted { "grpcs" } else { "grpc" };
        write!(f, "{scheme}://{}/{}", self.address, self.service)
    }
}

/// Shows the evaluated argument, shell-quoted and without credentials, or `unusable: ` and the
/// reason if the check cannot run.
impl fmt::Display for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::HttpGet { url, .. } => f.write_str(&without_credentials(url)),
            Self::External { words } => {
                let words: Vec<_> = words.iter().map(|word| without_credentials(word)).collect();
                f.write_str(&shell_words::join(&words))
            }
            Self::Tcp { address, .. } => address.fmt(f),
            Self::AnyTcp { first, others } => {
                first.fmt(f)?;
                others
                    .iter()
                    .try_for_each(|other| write!(f, " or {}", other.port))
            }
            Self::Grpc { target } => target.fmt(f),
            Self::AlwaysSuccessful
            | Self::Docker { .. }
            | Self::Kubernetes { .. }
            | Self::Crashed(_) => Ok(()),
            Self::Unusable { reason } => write!(f, "unusable: {reason}"),
        }
    }
}

/// Uses `Display`, which redacts passwords in URLs.
impl fmt::Debug for Check {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Check({self})")
    }
}

impl Check {
    fn failing_as_unreachable() -> Self {
        let reason = "this host cannot connect to the container".to_owned();
        Self::Unusable { reason }
    }

    /// Whether the check passes only if the agent can connect to the instance.
    pub(super) fn must_connect_to_instance(&self) -> bool {
        matches!(
            self,
            Self::HttpGet { .. } | Self::Tcp { .. } | Self::AnyTcp { .. } | Self::Grpc { .. }
        )
    }

    /// Whether running the check again would always give the same result.
    pub(super) fn has_constant_result(&self) -> bool {
        matches!(
            self,
            Self::AlwaysSuccessful
                | Self::Docker { .. }
                | Self::Kubernetes { .. }
                | Self::Crashed(_)
                | Self::Unusable { .. }
        )
    }
}

/// Notice for a published port that accepts connections, although the container itself cannot be
/// reached.
pub(super) fn unreachable_notice(reason: &str) -> Diagnostic {
    Diagnostic::new(format!(
        "the health check cannot connect to the container itself ({reason}), and a published port may accept \
         connections although no process listens; to check the process, use HealthCheck=HttpGet"
    ))
}

/// Settings of this host that checks depend on.
#[derive(Debug, Clone)]
pub(super) struct CheckDefaults {
    /// This host's advertised address
    /// ([`HealthConfig::advertise_rx`](super::HealthConfig::advertise_rx)).
    pub(super) advertise_ip: IpAddr,
    /// The address at which the proxy serves all services
    /// ([`HealthConfig::bind_ip`](super::HealthConfig::bind_ip)).
    pub(super) bind_ip: IpAddr,
    /// The URL path of the default HTTP check
    /// ([`HealthConfig::default_endpoint`](super::HealthConfig::default_endpoint)).
    pub(super) default_endpoint: String,
    /// Default interval, timeout and thresholds, for instances that do not set their own.
    pub(super) policy: CheckPolicy,
}

impl CheckDefaults {
    pub(super) fn new(
        advertise_ip: IpAddr,
        bind_ip: IpAddr,
        default_endpoint: &str,
        interval: Duration,
        timeout: Duration,
    ) -> Self {
        let default_endpoint = default_endpoint.to_owned();
        // One failure makes an instance unhealthy, one success makes it alive, as in Go Sidecar.
        let (rise, fall) = (1, 1);
        let policy = CheckPolicy {
            interval,
            timeout,
            rise,
            fall,
        };
        Self {
            advertise_ip,
            bind_ip,
            default_endpoint,
            policy,
        }
    }
}

/// Returns the diagnostics for an instance's check on a host with these addresses. Callers must use
/// only the suggested edits of the diagnostics. The texts are not fit to show, because they quote
/// placeholder values instead of the agent's real defaults.
pub fn fix_diagnostics(
    instance: &Instance,
    advertise_ip: IpAddr,
    bind_ip: IpAddr,
) -> Vec<Diagnostic> {
    let defaults = CheckDefaults::new(advertise_ip, bind_ip, "", Duration::ZERO, Duration::ZERO);
    let plan = build_plan(instance, &defaults);
    let diagnostics = plan.default_notice.into_iter().chain(plan.notices);
    diagnostics.chain(plan.possible_cause).collect()
}

/// Makes the check plan of an instance.
pub(super) fn build_plan(instance: &Instance, defaults: &CheckDefaults) -> CheckPlan {
    // Build the check from a static service's DNS name rather than its address, because the `Host`
    // header and TLS need the name. The dialer maps the name to the announced address.
    let written = instance.with_dns_names();
    let instance = written.as_ref().unwrap_or(instance);
    let mut plan = CheckPlan {
        kind: CheckKind::AlwaysSuccessful,
        check: Check::AlwaysSuccessful,
        policy: defaults.policy,
        notices: Vec::new(),
        default_notice: None,
        cause: None,
        possible_cause: None,
        protocol_detection: None,
        is_deferred: false,
        sockets: instance.sockets.clone(),
    };
    if let Some(crash) = &instance.crash {
        (plan.kind, plan.check) = (CheckKind::Container, Check::Crashed(crash.clone()));
        return plan;
    }
    let spec = &instance.check;
    let word = spec
        .kind
        .as_deref()
        .map(str::trim)
        .filter(|word| !word.is_empty());
    let args = spec.args.as_deref().unwrap_or_default();
    match word {
        None => plan.set_default_check(instance, defaults),
        Some(word) => plan.set_check_from_kind_name(word, instance, defaults),
    }
    let unread = match (word, plan.kind) {
        (None, _) => Some("there is no health check; set its type in HealthCheck"),
        (Some(_), CheckKind::Docker) => Some("Docker runs the image's HEALTHCHECK"),
        (Some(_), CheckKind::Kubernetes) => Some("Kubernetes runs the probes of the pod"),
        _ => None,
    };
    if let Some(reason) = unread.filter(|_| !args.trim().is_empty()) {
        let redacted = without_credentials(args);
        let notice = Diagnostic::new(format!(
            "health check arguments {redacted:?} are ignored because {reason}"
        ));
        plan.notices.push(match word {
            None => notice.set_label(KIND_LABEL, guess_kind(args)),
            Some(_) => notice.with_label_removal_fix(ARGS_LABEL),
        });
    }
    if plan.kind != CheckKind::HttpGet && !spec.headers.0.is_empty() {
        let kind = plan.kind.as_str();
        let notice = Diagnostic::new(format!(
            "headers of the health check are ignored because {kind} sends none"
        ));
        let labels = spec
            .headers
            .0
            .keys()
            .map(|name| format!("{HEADER_LABEL_PREFIX}{name}"));
        plan.notices.push(labels.fold(notice, |notice, label| {
            notice.with_label_removal_fix(&label)
        }));
    }
    plan.apply_policy(instance);
    plan
}

/// The kind of check that these arguments are probably meant for.
fn guess_kind(args: &str) -> &'static str {
    match args.split_once([' ', ':']) {
        Some(("http" | "https", _)) => "HttpGet",
        None if args.starts_with('/') => "HttpGet",
        _ if args.contains(' ') && !args.starts_with("{{") => "External",
        _ => "Tcp",
    }
}

impl CheckPlan {
    fn apply_policy(&mut self, instance: &Instance) {
        let spec = &instance.check;
        let (policy, bad) = policy::parse_policy(spec, self.policy);
        self.policy = policy;
        self.notices.extend(bad);
        if !self.check.has_constant_result() {
            return;
        }
        // This kind of check runs only once, so a rise or fall threshold above 1 could never be
        // reached.
        (self.policy.rise, self.policy.fall) = (1, 1);
        let settings = [
            policy::INTERVAL_SETTING,
            policy::TIMEOUT_SETTING,
            policy::RISE_SETTING,
            policy::FALL_SETTING,
        ];
        let given = settings
            .iter()
            .zip([&spec.interval, &spec.timeout, &spec.rise, &spec.fall]);
        let labels: Vec<&str> = given
            .filter_map(|((label, _), value)| value.as_ref().and(Some(*label)))
            .collect();
        if !labels.is_empty() && !matches!(self.check, Check::Unusable { .. }) {
            let (names, kind) = (labels.join(", "), self.kind.as_str());
            let notice = Diagnostic::new(format!(
                "{names} of the health check is ignored because {kind} is not repeated"
            ));
            self.notices.push(
                labels
                    .into_iter()
                    .fold(notice, Diagnostic::with_label_removal_fix),
            );
        }
    }

    fn set_default_check(&mut self, instance: &Instance, defaults: &CheckDefaults) {
        let authority = port::default_check_host_port(instance, defaults.advertise_ip);
        if instance.record.tags.is_in_compose_project() {
            if let Some(check) = kinds::any_open_port_check(instance) {
                (self.kind, self.check) = (CheckKind::Tcp, check);
            }
        } else if let Some(authority) =
            authority.filter(|_| !port::are_public_ports_all_udp(instance))
        {
            let endpoint = &defaults.default_endpoint;
            let slash = if endpoint.starts_with('/') { "" } else { "/" };
            let mut url = format!("http://{authority}{slash}{endpoint}");
            match arguments::evaluate_template(&url, &instance.record, defaults.advertise_ip) {
                Ok(evaluated) => url = evaluated.text,
                Err(error) => self.notices.push(template_error_notice(&url, &error)),
            }
            let headers = kinds::parse_headers(instance, &mut self.notices);
            (self.kind, self.check) = (CheckKind::HttpGet, Check::HttpGet { url, headers });
            // No TCP fallback if headers are configured: the user clearly wants an HTTP request.
            let fallback = kinds::tcp_check(&authority, instance).ok();
            let fallback = fallback.filter(|_| instance.check.headers.0.is_empty());
            self.protocol_detection = fallback.map(|fallback| HttpProtocolDetection {
                fallback,
                is_unlabelled: instance.is_unlabelled,
            });
            if port::has_known_non_http_port(instance) {
                self.fall_back_to_tcp();
            }
        }
        if self.kind == CheckKind::AlwaysSuccessful && instance.hints.is_unreachable {
            self.check_remaining_ports(instance, defaults);
        }
        let (notice, spec) = (self.default_check_notice(), &instance.check);
        // Few servers respond on the URL path of the default HTTP check. So the notice suggests a
        // TCP check if the checked port has a service port and the user has set no arguments or
        // headers.
        let is_routed = port::default_port(instance).is_some_and(|port| port.service_port != 0);
        let is_open = is_routed
            && self.kind == CheckKind::HttpGet
            && spec.args.is_none()
            && spec.headers.0.is_empty();
        self.default_notice = Some(if is_open {
            notice.set_label(KIND_LABEL, "Tcp")
        } else {
            notice
        });
    }

    /// Sets a TCP check for an instance whose unreachable ports were dropped from its record.
    /// Without that check, the instance would be mistaken for a worker without ports, and count as
    /// healthy. If the instance still serves over UDP, its check is left unchanged.
    fn check_remaining_ports(&mut self, instance: &Instance, defaults: &CheckDefaults) {
        self.check = match build_address_check(CheckKind::Tcp, "", instance, defaults) {
            _ if instance.record.port_list().is_empty() => Check::failing_as_unreachable(),
            Ok(check) if !port::are_public_ports_all_udp(instance) => check,
            _ => return,
        };
        self.kind = CheckKind::Tcp;
    }

    fn set_check_from_kind_name(
        &mut self,
        word: &str,
        instance: &Instance,
        defaults: &CheckDefaults,
    ) {
        self.kind = CheckKind::parse(word).unwrap_or_else(|| {
            let kinds = CheckKind::ALL.map(CheckKind::as_str);
            let text = format!(
                "health check {word:?} is not one of {}; using HttpGet instead",
                kinds.join(", ")
            );
            let meant = SpellingDictionary::from_iter(kinds).closest(word);
            self.notices
                .push(Diagnostic::new(text).set_label(KIND_LABEL, meant.unwrap_or("HttpGet")));
            CheckKind::HttpGet
        });
        if instance.hints.is_command_refused {
            let reason =
                "the command is from an image that is not in SIDECAR_TRUSTED_IMAGES".into();
            self.check = Check::Unusable { reason };
            return;
        }
        let check = match self.kind {
            CheckKind::AlwaysSuccessful => Ok(Check::AlwaysSuccessful),
            CheckKind::Docker => kinds::docker_check(instance).map_err(Diagnostic::new),
            CheckKind::Kubernetes => kinds::kubernetes_check(instance).map_err(Diagnostic::new),
            _ => self.build_check(instance, defaults),
        };
        if check.is_err() && instance.hints.is_unreachable {
            // The check's arguments refer to a port that was dropped as unreachable. Report the
            // unreachable port, since advice about the arguments would mislead.
            self.check = Check::failing_as_unreachable();
            return;
        }
        self.check = check.unwrap_or_else(|diagnostic| {
            let reason = diagnostic.text.clone();
            let notice =
                prefix_diagnostic_text("the health check can never succeed, because", diagnostic);
            let notice = with_default_fix(notice, self.kind, instance, defaults);
            self.notices.push(notice);
            Check::Unusable { reason }
        });
        if matches!(&self.check, Check::Tcp { container: Some(endpoints), .. } if endpoints.is_empty())
        {
            self.notices
                .push(unreachable_notice("Docker reports no address for it"));
        }
        if self.check.has_constant_result() {
            return;
        }
        match target::diagnose_wrong_address(self.kind, instance, defaults) {
            Some(WrongCheckAddress::Certain(diagnostic)) => {
                self.cause.get_or_insert_with(|| diagnostic.clone());
                self.notices.push(diagnostic);
            }
            Some(WrongCheckAddress::Possible(diagnostic)) => self.possible_cause = Some(diagnostic),
            None => {}
        }
    }

    fn build_check(
        &mut self,
        instance: &Instance,
        defaults: &CheckDefaults,
    ) -> Result<Check, Diagnostic> {
        let (kind, notices) = (self.kind, &mut self.notices);
        let args = instance.check.args.as_deref().unwrap_or_default();
        let EvaluatedTemplate { text, missing } =
            match arguments::evaluate_template(args, &instance.record, defaults.advertise_ip) {
                Ok(evaluated) => evaluated,
                Err(error) => {
                    let notice = template_error_notice(args, &error);
                    notices.push(with_default_fix(notice, kind, instance, defaults));
                    let (text, missing) = (args.to_owned(), Vec::new());
                    if kind == CheckKind::HttpGet {
                        let headers = kinds::parse_headers(instance, notices);
                        return Ok(Check::HttpGet { url: text, headers });
                    }
                    EvaluatedTemplate { text, missing }
                }
            };
        let mut missing = missing
            .into_iter()
            .map(|call| port::unmatched_port_notice(call, instance));
        let check = match kind {
            CheckKind::External => {
                self.cause = shell_syntax_notice(&text, args);
                notices.extend(self.cause.clone());
                kinds::external_check(&text)
            }
            CheckKind::Tcp | CheckKind::Grpc => {
                build_address_check(kind, text.trim(), instance, defaults)
            }
            _ => kinds::http_get_check(text, kinds::parse_headers(instance, notices)),
        };
        let check =
            check.map_err(|reason| missing.next().unwrap_or_else(|| Diagnostic::new(reason)));
        notices.extend(missing.map(|diagnostic| {
            prefix_diagnostic_text("the health check arguments are wrong, because", diagnostic)
        }));
        check
    }
}

fn prefix_diagnostic_text(start: &str, mut diagnostic: Diagnostic) -> Diagnostic {
    diagnostic.text = format!("{start} {diagnostic}");
    diagnostic
}

/// If a notice has no suggested fix, adds labels for a working check: an HTTP request to the port
/// that clients use, or else a TCP connection to it.
fn with_default_fix(
    notice: Diagnostic,
    kind: CheckKind,
    instance: &Instance,
    defaults: &CheckDefaults,
) -> Diagnostic {
    let Some(port) = port::default_port(instance).filter(|_| notice.edits.is_empty()) else {
        return notice;
    };
    let is_at_host = port.service_port != 0
        && (port.has_host_only_address() || port.ip == defaults.advertise_ip.to_string());
    if kind != CheckKind::HttpGet || !is_at_host {
        return notice
            .set_label(KIND_LABEL, "Tcp")
            .with_label_removal_fix(ARGS_LABEL);
    }
    let args = instance.check.args.as_deref().unwrap_or_default().trim();
    let (scheme, rest) = args.split_once("://").unwrap_or(("", args));
    let scheme = if scheme == "https" { scheme } else { "http" };
    let path = rest.split_once('/').map_or("", |(_, path)| path);
    let path = if path.contains(['{', '@']) { "" } else { path };
    let port = port.service_port;
    notice.set_label(
        ARGS_LABEL,
        format!("{scheme}://{{{{ host }}}}:{{{{ tcp {port} }}}}/{path}"),
    )
}

/// Builds a TCP or gRPC check of `host:port`, defaulting to the port that clients use.
fn build_address_check(
    kind: CheckKind,
    text: &str,
    instance: &Instance,
    defaults: &CheckDefaults,
) -> Result<Check, String> {
    let default = || {
        port::default_check_host_port(instance, defaults.advertise_ip).ok_or_else(|| {
            format!(
                "{} needs host:port as its argument, or an instance with a TCP port",
                kind.as_str()
            )
        })
    };
    let text = match text {
        "" => default()?,
        text => text.to_owned(),
    };
    match kind {
        CheckKind::Grpc => kinds::grpc_check(&text),
        _ => kinds::tcp_check(&text, instance),
    }
}

/// Builds the notice for a template that failed and is therefore used literally.
fn template_error_notice(source: &str, error: &arguments::ArgumentsError) -> Diagnostic {
    let args = without_credentials(source);
    Diagnostic::new(format!(
        "health check arguments {args:?} are used literally because the template fails ({error})"
    ))
}

/// Returns a notice if a check's command uses shell syntax, since it runs without a shell.
fn shell_syntax_notice(text: &str, args: &str) -> Option<Diagnostic> {
    let syntax = shell_words::find_shell_syntax(text)?;
    let line = |args: &str| format!("sh -c {}", problem::shell_quote(args));
    let notice = Diagnostic::new(format!(
        "the health check command runs without a shell, so {syntax:?} is one of its arguments; write {}",
        line(&without_credentials(args.trim()))
    ));
    Some(notice.set_label(ARGS_LABEL, line(args.trim())))
}

#[cfg(test)]
mod tests;
