//! `sidecar static check`: previews the services, health checks and routes of a static file.
//!
//! The preview matches what an agent would do, because it uses the agent's code and the
//! configuration from this environment: the static source reads the file, the `health` crate plans
//! the checks, and the `routes` crate derives the routes. The services of other hosts are unknown
//! here, so the preview cannot tell if one of them already uses a service port that the file asks
//! for.

use std::{
    collections::BTreeSet,
    path::PathBuf,
    time::{Duration, Instant, SystemTime},
};

use api::http::routes_response;
use catalog::{
    CatalogState, InstanceRecord, Moment, Port, Protocol, RecordAuthor, Status, json::encode_record,
};
use config::{Config, advertise::advertise_address, checks::health_config};
use discovery::{
    Instance,
    static_file::{self, DnsNames, StaticConfig, StaticError, StaticServices},
};
use health::CheckStatus;
use net::resolver::Resolver;
use problem::{Problem, Severity};
use routes::Routes;
use tokio::sync::watch;

/// Timeout for resolving the DNS names in the static file. The resolver's own timeouts from
/// resolv.conf usually expire earlier, and then give a more specific error.
const DNS_LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

/// Services, checks and routes that an agent would derive from a file.
#[derive(Debug)]
pub struct StaticFilePreview {
    pub(crate) path: PathBuf,
    pub(crate) instances: Vec<(InstanceRecord, CheckStatus)>,
    /// The routes that would exist if all health checks passed, ignoring the services of other
    /// hosts.
    pub(crate) routes: Routes,
    /// Likely mistakes in the settings of the services.
    pub(crate) problems: Vec<Problem>,
}

/// Reads the static file `file` as an agent with this configuration would. The inner error means
/// that the file is invalid or unreadable.
///
/// # Errors
/// If no network interface has an address that other hosts can reach.
pub async fn preview_static_file(
    config: &Config,
    file: PathBuf,
) -> anyhow::Result<Result<StaticFilePreview, StaticError>> {
    let advertise_ip = advertise_address(config)?;
    let source = StaticConfig {
        path: file,
        hostname: config.node_name.clone(),
        advertise_ip,
    };
    let StaticServices {
        instances,
        problems,
    } = match static_file::read_static_services(&source).await {
        Ok(instances) => instances,
        Err(error) => return Ok(Err(error)),
    };
    let (_, advertise_rx) = watch::channel(advertise_ip);
    let health = health_config(config, advertise_rx, watch::Sender::default());
    let now = Moment {
        wall: SystemTime::now().into(),
        monotonic: Instant::now(),
    };
    let mut state = CatalogState::new(&config.node_name, &config.cluster_name);
    let mut preview = StaticFilePreview {
        path: source.path.clone(),
        instances: Vec::new(),
        routes: Routes::default(),
        problems,
    };
    let free = first_unused_service_port(&instances);
    let mut names = DnsNames::new(Resolver::default(), &source, watch::Sender::default());
    names.track_names(&instances, DNS_LOOKUP_TIMEOUT).await;
    preview.problems.extend(names.problems());
    for mut instance in instances {
        names.write_resolved_addresses(&mut instance);
        let problems = &mut preview.problems;
        let has_lost_route = |problem: &Problem| {
            problem.subject == instance.record.id && problem.severity == Severity::Failed
        };
        if !problems.iter().any(has_lost_route) {
            problems.extend(missing_service_port_warning(&instance.record, free));
        }
        let check = health::initial_check_status(&health, &instance);
        let name = &instance.record.name;
        let notices = check.notices.iter();
        let notices = notices.map(|notice| format!("static service {name:?}: {notice}"));
        problems.extend(notices.map(|notice| Problem::warning("static", notice)));
        let record = InstanceRecord {
            status: Status::Alive,
            updated: now.wall,
            ..instance.record
        };
        state.merge_record(record.clone(), RecordAuthor::Own, now)?;
        preview.instances.push((record, check));
    }
    preview.routes = Routes::from_snapshot(state.snapshot());
    Ok(Ok(preview))
}

/// Returns the first service port from 10080 on that no service of the file uses.
fn first_unused_service_port(instances: &[Instance]) -> u16 {
    let records = instances.iter().map(|instance| &instance.record);
    let ports = records.flat_map(InstanceRecord::port_list);
    let taken: BTreeSet<u16> = ports.map(|port| port.service_port).collect();
    let mut ports = 10080..=u16::MAX;
    ports.find(|port| !taken.contains(port)).unwrap_or(10080)
}

/// Returns the warning for a service without a ServicePort; `free` is a port to suggest.
fn missing_service_port_warning(record: &InstanceRecord, free: u16) -> Option<Problem> {
    let tcp = |port: &&Port| port.protocol() == Some(Protocol::Tcp);
    let mut ports = record.port_list().iter().filter(tcp);
    if ports.clone().any(|port| port.service_port != 0) {
        return None;
    }
    let name = &record.name;
    let remedy = match ports.next() {
        Some(port) => format!("add \"ServicePort\": {free} to its port {}", port.port),
        None => format!(
            "add the TCP port that it listens on, such as \"Ports\": [{{ \
             \"Port\": 8080, \"ServicePort\": {free} }}]"
        ),
    };
    let what = format!(
        "static service {name:?} has no ServicePort for TCP, so no traffic is routed to it"
    );
    Some(Problem::warning("static", what).with_remedy(remedy))
}

/// Returns the result as JSON: `valid`, and with it the announced services and routes, or the
/// `error`.
///
/// # Errors
/// None in practice: encoding plain values does not fail.
pub fn outcome_to_json(
    outcome: &Result<StaticFilePreview, StaticError>,
) -> Result<String, serde_json::Error> {
    let document = match outcome {
        Ok(preview) => {
            let services = preview.instances.iter().map(|(instance, check)| {
                let record: serde_json::Value = sys::json::decode(&encode_record(instance))?;
                let check = serde_json::json!({
                    "kind": check.kind, "args": check.args,
                    "interval_ms": check.interval_ms, "timeout_ms": check.timeout_ms,
                    "rise": check.rise, "fall": check.fall,
                });
                Ok(serde_json::json!({ "record": record, "check": check }))
            });
            serde_json::json!({
                "valid": true,
                "file": preview.path.display().to_string(),
                "services": services.collect::<Result<Vec<_>, serde_json::Error>>()?,
                "routing": routes_response::to_api_routes(&preview.routes),
                "remarks": Vec::from_iter(preview.problems.iter().map(ToString::to_string)),
            })
        }
        Err(error) => {
            let (line, column) = match error {
                StaticError::Invalid { line, column, .. } => (Some(line), Some(column)),
                _ => (None, None),
            };
            serde_json::json!({
                "valid": false,
                "error": { "line": line, "column": column, "message": error.to_string() },
            })
        }
    };
    serde_json::to_string_pretty(&document)
}

#[cfg(test)]
mod tests;
