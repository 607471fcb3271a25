//! Discovery source for services listed in a static file, such as databases on this host and
//! machines without a sidecar.
//!
//! The file is applied as a whole or not at all: while it is missing or invalid, its last valid
//! content stays in effect. It is polled every second, because file notifications fail with bind
//! mounts, symlink swaps and overlays. A reload reads it at once.
//!
//! The `schema` module parses the JSON. Field names and defaults are those of Go Sidecar, with
//! three differences: a missing port type means `tcp`, a missing proxy mode means `http`, and
//! instance IDs are stable across restarts.

mod dns_name;
mod dns_names;
mod failover;
mod former_addresses;
mod misspelt_keys;
mod own_hostname;
mod port_tests;
pub(crate) mod schema;

#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use catalog::{InstanceRecord, PORTS_PER_HOST_MAX, Port, Timestamp};
use problem::{Problem, ProblemReporter, shell_quote};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::dns_names::DnsNames;
use self::schema::{ListWithIndexedErrors, StaticFileEntry};
use super::{
    CheckHeaders, CheckSpec, Instance, SourceEvent, SourceName, SourceSender,
    status::{DiscoveryStatus, StatusReporter},
    webhook_url,
};
use sys::{
    files::{file_watcher::FileWatcher, user_file},
    text::invisible::is_invisible,
};

/// Maximum size of the file, in bytes.
pub const STATIC_FILE_BYTES_MAX: u64 = 16 << 20;
/// How long to wait for the first lookup of a new DNS name before announcing the file's services
/// without it.
const FIRST_DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// The key under which diagnostics about failed DNS lookups are reported.
const DNS_DIAGNOSTICS_KEY: &str = "DNS names";

/// Path of the file, and defaults for missing values.
#[derive(Debug, Clone)]
pub struct StaticConfig {
    /// Path of the static file.
    pub path: PathBuf,
    /// Name of this host.
    pub hostname: String,
    /// The IP address for ports that specify none.
    pub advertise_ip: IpAddr,
}

/// Reason why the file cannot be used. Its last valid content stays in effect; the file is read
/// again when it changes.
#[derive(Debug, thiserror::Error)]
pub enum StaticError {
    /// There is no such file.
    #[error("static file {path:?} does not exist")]
    Missing {
        /// Path of the static file.
        path: PathBuf,
    },
    /// The path is a directory or a device. Docker creates a directory for a bind mount if its file
    /// is missing.
    #[error(
        "static file {path:?} is not a file; it was probably missing when a container mounted it"
    )]
    NoFile {
        /// Path of the static file.
        path: PathBuf,
    },
    /// The file could not be read, is too large, or is not text.
    #[error("cannot read static file {path:?}: {error}")]
    Read {
        /// Path of the static file.
        path: PathBuf,
        /// The underlying I/O error.
        error: io::Error,
    },
    /// The file is not JSON, or a value has the wrong type.
    #[error("static file {path:?}, line {line}, column {column}: {problem}")]
    Invalid {
        /// Path of the static file.
        path: PathBuf,
        /// Line of the error, starting at 1.
        line: usize,
        /// Column of the error, starting at 1.
        column: usize,
        /// The JSON path and what was expected there. The actual value is left out, as it may be a
        /// secret.
        problem: String,
    },
    /// The file lists too many ports on behalf of other hosts. The catalog's port limit applies per
    /// host name, so a file could otherwise exceed it by using many host names.
    #[error(
        "static file {path:?} has {ports} ports of other hosts, expected at most {PORTS_PER_HOST_MAX}"
    )]
    TooManyPorts {
        /// Path of the static file.
        path: PathBuf,
        /// Number of ports that the file lists for other hosts.
        ports: usize,
    },
}

impl StaticError {
    /// Converts the error to a problem with a remedy. `path` is the static file.
    pub fn to_problem(&self, path: &Path) -> Problem {
        let problem = match self {
            Self::Missing { .. } => {
                return Problem::failed("static", self.to_string())
                    .with_remedy("create it at this path, which STATIC_CONFIG_FILE sets");
            }
            Self::Invalid {
                line,
                column,
                problem,
                ..
            } => {
                let (key, cause) = match problem.split_once(": ") {
                    Some((key, cause)) if key.starts_with('[') => {
                        (format!(", in entry {key}"), cause)
                    }
                    _ => (String::new(), &**problem),
                };
                let what =
                    format!("static file {path:?} is invalid at line {line}, column {column}{key}");
                let found = ["invalid type: ", "invalid value: "].iter();
                let found = found.filter_map(|start| cause.strip_prefix(start)).next();
                let cause = found.map_or_else(|| cause.to_owned(), |kind| format!("found {kind}"));
                Problem::failed("static", what).with_cause(cause)
            }
            _ => Problem::failed("static", self.to_string()),
        };
        problem
            .with_remedy("correct the file, which the agent reloads automatically; to test it")
            .with_command(format!(
                "sidecar static check {}",
                shell_quote(&path.to_string_lossy())
            ))
    }

    /// The source state to report for this error.
    fn source_state(&self) -> &'static str {
        match self {
            Self::Read { error, .. } if error.kind() == io::ErrorKind::InvalidData => "invalid",
            Self::Missing { .. } | Self::NoFile { .. } | Self::Read { .. } => "unreachable",
            Self::Invalid { .. } | Self::TooManyPorts { .. } => "invalid",
        }
    }
}

/// Content of a valid static file.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct StaticServices {
    /// The file's instances, with distinct IDs.
    pub instances: Vec<Instance>,
    /// Likely mistakes in the file. Those of misspelt keys have the instance's ID as their subject.
    pub problems: Vec<Problem>,
}

/// Parses the text of a static file. Every record gets `now` as its creation time.
///
/// # Errors
/// Returns the first error in the text. None of the file's services are used in that case.
pub fn parse(
    text: &str,
    config: &StaticConfig,
    now: Timestamp,
) -> Result<StaticServices, StaticError> {
    let targets: Option<ListWithIndexedErrors<StaticFileEntry>> =
        sys::json::decode(text).map_err(|error| {
            let (line, column) = (error.line(), error.column());
            let problem = user_file::redact_serde_error(&error.to_string());
            let place = format!(" at line {line} column {column}");
            let problem = match problem.strip_suffix(&place).unwrap_or(&problem) {
                _ if text.trim().is_empty() => "the file is empty; write [] if it has no services",
                _ if is_yaml(text) => "this looks like YAML; the static file is JSON",
                _ if is_invisible_char_at(text, line, column) => {
                    "this character is invisible; replace it with a space"
                }
                problem => problem,
            };
            StaticError::Invalid {
                path: config.path.clone(),
                line,
                column,
                problem: problem.to_owned(),
            }
        })?;
    let mut content = StaticServices::default();
    let file = config.path.display();
    let warning = |what: String| {
        Problem::warning("static", what)
            .with_subject(&file)
            .with_remedy(format!("correct {file}"))
    };
    let Some(ListWithIndexedErrors(targets)) = targets else {
        // Accept `null` with a warning, because Go encodes an empty list that way.
        let path = &config.path;
        content.problems.push(warning(format!(
            "static file {path:?} is null instead of a list, so it has no services"
        )));
        return Ok(content);
    };
    let mut ids = BTreeSet::new();
    for target in targets {
        let written = &target.service.name;
        let instance = entry_to_instance(&target, config, now);
        let name = instance.record.name.clone();
        if name != *written {
            content.problems.push(warning(format!(
                "static service {written:?} has spaces around its name, which are ignored"
            )));
        }
        if ids.insert(instance.record.id.clone()) {
            let record = &instance.record;
            let keys = target.misspelt_keys().into_iter();
            let keys = keys.map(|key| misspelt_key_problem(record, key, &config.path));
            let values = record_warnings(record).into_iter().map(warning);
            content.problems.extend(keys.chain(values));
            content.instances.push(instance);
        } else {
            content.problems.push(warning(format!(
                "static service {name:?} is listed again with the same ports; the first entry is used"
            )));
        }
    }
    let records = content.instances.iter().map(|instance| &instance.record);
    let of_others = records.filter(|record| record.hostname != config.hostname);
    let ports = of_others.map(|record| record.port_list().len()).sum();
    if ports > PORTS_PER_HOST_MAX {
        let path = config.path.clone();
        return Err(StaticError::TooManyPorts { path, ports });
    }
    Ok(content)
}

/// Reports a misspelt key of an entry. It is a failure only if the entry loses a route by it.
fn misspelt_key_problem(
    record: &InstanceRecord,
    (written, meant): (&str, &str),
    path: &Path,
) -> Problem {
    let name = &record.name;
    let what = format!("static service {name:?} has the unknown key {written:?}");
    let problem = match meant {
        "Ports" | "ServicePort" => {
            Problem::failed("static", what).with_cause("the key is ignored, so a port has no route")
        }
        _ => Problem::warning("static", what).with_cause("the key is ignored"),
    };
    problem
        .with_subject(&record.id)
        .with_remedy(format!("rename it to {meant:?} in {}", path.display()))
}

/// Whether the character at this position, as `serde_json` counts it, is invisible.
fn is_invisible_char_at(text: &str, line: usize, column: usize) -> bool {
    let line = text.split('\n').nth(line.saturating_sub(1));
    let rest = line.and_then(|line| line.get(column.saturating_sub(1)..));
    rest.is_some_and(|rest| rest.starts_with(is_invisible))
}

/// Whether the text looks like YAML: its first line after any directives and comments is a list
/// item or a key.
fn is_yaml(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let is_head = |line: &str| ["#", "%", "---"].iter().any(|mark| line.starts_with(mark));
    let first = lines.find(|line| !line.is_empty() && !is_head(line));
    first.is_some_and(|line| {
        let is_key = |(key, value): (&str, &str)| {
            let is_plain = |c: char| c.is_alphanumeric() || "_-. \"'".contains(c);
            key.chars().all(is_plain) && (value.is_empty() || value.starts_with(' '))
        };
        line == "-" || line.starts_with("- ") || line.split_once(':').is_some_and(is_key)
    })
}

fn entry_to_instance(target: &StaticFileEntry, config: &StaticConfig, now: Timestamp) -> Instance {
    let mut record = target
        .service
        .to_record(&config.hostname, config.advertise_ip, now);
    record.id = record.static_id();
    let word = |text: &str| {
        let text = text.trim_matches(is_invisible);
        (!text.is_empty()).then(|| text.to_owned())
    };
    // The webhook is always at this host's address, even if the record names another host.
    let port = Some(target.listen_port.0).filter(|port| *port != 0);
    let listener = port.map(|port| webhook_url(&config.advertise_ip.to_string(), port));
    let check = CheckSpec {
        kind: word(&target.check.kind),
        args: word(&target.check.args),
        headers: CheckHeaders(target.check.headers.0.clone()),
        interval: word(&target.check.interval.0),
        timeout: word(&target.check.timeout.0),
        rise: word(&target.check.rise.0),
        fall: word(&target.check.fall.0),
    };
    let mut instance = Instance::new(record, check);
    instance.listener = listener;
    let file = config.path.display();
    instance.hints.remedy = match (&instance.check.kind, &instance.check.args) {
        (None, None) => format!(r#"add "Check": {{"Type": "Tcp"}} to its entry in {file}"#),
        _ => format!(r#"correct "Check" in its entry in {file}"#),
    };
    instance
}

/// Reads the file once, as the agent does.
///
/// # Errors
/// Fails if the file cannot be read or is invalid.
pub async fn read_static_services(config: &StaticConfig) -> Result<StaticServices, StaticError> {
    let path = &config.path;
    let fail = |error: io::Error| {
        let path = path.clone();
        match error.kind() {
            io::ErrorKind::NotFound => StaticError::Missing { path },
            _ => StaticError::Read { path, error },
        }
    };
    let metadata = tokio::fs::metadata(path).await.map_err(fail)?;
    if !metadata.is_file() {
        return Err(StaticError::NoFile { path: path.clone() });
    }
    let text = user_file::read_async(path, STATIC_FILE_BYTES_MAX).await;
    parse(&text.map_err(fail)?, config, SystemTime::now().into())
}

/// Watches the static file and announces its services, until `shutdown` or until the receiver of
/// `events_tx` is closed. Whenever `reload_rx` changes, the file is read again even if it seems
/// unchanged. The source's status is published to `sources_tx`.
pub async fn run(
    config: StaticConfig,
    names: DnsNames,
    sources_tx: watch::Sender<DiscoveryStatus>,
    reload_rx: watch::Receiver<u64>,
    events_tx: SourceSender,
    shutdown: CancellationToken,
) {
    let mut watcher = StaticFileWatcher {
        config,
        names,
        reporter: StatusReporter::new(SourceName::Static, sources_tx),
        events_tx,
        announced: BTreeMap::new(),
    };
    tokio::select! {
        () = shutdown.cancelled() => {}
        () = watcher.watch(reload_rx) => {}
    }
}

struct StaticFileWatcher {
    config: StaticConfig,
    names: DnsNames,
    reporter: StatusReporter,
    events_tx: SourceSender,
    /// The instances from the file's last valid content, by ID.
    announced: BTreeMap<String, Instance>,
}

impl StaticFileWatcher {
    async fn watch(&mut self, reload_rx: watch::Receiver<u64>) {
        let mut watcher = FileWatcher::new(&[&self.config.path]).with_reload_trigger(reload_rx);
        loop {
            let Ok(is_reload) = self.watch_dns_until_reload(&mut watcher).await else {
                return;
            };
            if is_reload {
                // Reset the reporter, so that an operator who requested a reload sees an unchanged
                // error logged again.
                self.reporter.outage = ProblemReporter::default();
            }
            match read_static_services(&self.config).await {
                Ok(content) => {
                    if self.announce_instances(content).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    if let StaticError::Read { .. } = error {
                        watcher.force_change();
                    }
                    let (problem, count) =
                        (error.to_problem(&self.config.path), self.announced.len());
                    self.reporter.mark_source_unavailable(
                        error.source_state(),
                        problem,
                        count,
                        None,
                    );
                }
            }
        }
    }

    /// Announces address changes of the file's DNS names, until the file changes or a reload is
    /// requested. Returns whether it was a reload. An error means that the event receiver is
    /// closed.
    async fn watch_dns_until_reload(&mut self, watcher: &mut FileWatcher) -> Result<bool, ()> {
        let mut edit = std::pin::pin!(watcher.changed());
        loop {
            let (path, problems) = (
                self.config.path.display().to_string(),
                self.names.problems(),
            );
            self.reporter
                .set_diagnostics(DNS_DIAGNOSTICS_KEY, &path, None, problems);
            tokio::select! {
                is_reload = &mut edit => return Ok(is_reload),
                () = self.names.wait_for_change() => {}
            }
            let mut changed = Vec::new();
            for instance in self.announced.values_mut() {
                if self.names.write_resolved_addresses(instance) {
                    changed.push(instance.clone());
                }
            }
            for instance in changed {
                self.send(SourceEvent::Apply(instance)).await?;
            }
        }
    }

    /// Sends the instances of the file. An error means that the receiver is closed.
    async fn announce_instances(&mut self, content: StaticServices) -> Result<(), ()> {
        self.names
            .track_names(&content.instances, FIRST_DNS_LOOKUP_TIMEOUT)
            .await;
        let mut now = BTreeMap::new();
        for mut instance in content.instances {
            self.names.write_resolved_addresses(&mut instance);
            if let Some(previous) = self.announced.get(&instance.record.id) {
                instance.record.created = previous.record.created;
            }
            now.insert(instance.record.id.clone(), instance);
        }
        let previous = &self.announced;
        let added = now.keys().filter(|id| !previous.contains_key(*id)).count();
        let removed = previous.keys().filter(|id| !now.contains_key(*id)).count();
        let changed = now
            .iter()
            .filter(|(id, new)| previous.get(*id).is_some_and(|old| old != *new));
        tracing::info!(
            path = %self.config.path.display(),
            services = now.len(),
            added,
            removed,
            changed = changed.count(),
            "static file read",
        );
        self.send(SourceEvent::Init).await?;
        for instance in now.values() {
            self.send(SourceEvent::InitApply(instance.clone())).await?;
        }
        self.send(SourceEvent::InitDone).await?;
        let path = self.config.path.display().to_string();
        self.reporter
            .set_diagnostics(&path, &path, None, content.problems);
        self.announced = now;
        self.reporter.mark_working(self.announced.len());
        Ok(())
    }

    async fn send(&self, event: SourceEvent) -> Result<(), ()> {
        self.events_tx
            .send((SourceName::Static, event))
            .await
            .map_err(|_| ())
    }
}

/// Returns warnings for an invalid proxy mode or address. These are not errors, because Go Sidecar
/// accepts any text for them.
fn record_warnings(record: &InstanceRecord) -> Vec<String> {
    let (name, mode) = (&record.name, &record.proxy_mode);
    let mut faults = Vec::new();
    if record.parsed_proxy_mode().is_none() {
        faults.push(format!("ProxyMode {mode:?} is not one of http, tcp, ws"));
    }
    let ports = record.port_list().iter();
    let ports = ports.filter(|port| {
        InstanceRecord::port_ip_address(port).is_none() && !Port::is_dns_name(&port.ip)
    });
    faults.extend(ports.map(|port| {
        format!(
            "IP {:?} of port {} is not an address or a DNS name",
            port.ip, port.port
        )
    }));
    let format_warning = |fault| format!("static service {name:?}: {fault}; proxies ignore it");
    faults.into_iter().map(format_warning).collect()
}
