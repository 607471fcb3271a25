//! Renders HAProxy's configuration file from a template: Go's `text/template` with the data and
//! functions of Go Sidecar, so that existing templates give the same text.
//!
//! Pure. The time is a parameter, so two renderings with the same time differ only if the services
//! have changed.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::Path,
    rc::Rc,
};

use catalog::Timestamp;
use gotemplate::{Functions, ParameterType, PlainStruct, Template, Value};
use problem::shell_quote;
use sys::platform::Platform;

use super::{capacity::HaproxyCapacity, instances::TemplateCatalog};
use catalog::template_context::{GO_TYPE_NAME, TemplateInstance, timestamp_to_value};

/// Default template.
const BUILT_IN_TEMPLATE: &str = include_str!("default.cfg.tmpl");
/// Server option of the default template that needs Linux's `TCP_USER_TIMEOUT`. Elsewhere HAProxy
/// rejects it as an unknown keyword.
const TCP_USER_TIMEOUT_OPTION: &str = " tcp-ut 25s";

/// Returns the default template for the HAProxy of `platform`.
pub(super) fn built_in_template(platform: Platform, restricts_statistics: bool) -> String {
    use super::statistics_page::access_rules;
    let template =
        BUILT_IN_TEMPLATE.replace(access_rules(false), access_rules(restricts_statistics));
    match platform {
        Platform::Linux => template,
        Platform::MacOs => template.replace(TCP_USER_TIMEOUT_OPTION, ""),
    }
}

/// Template data that does not come from the cluster.
#[derive(Debug, Clone)]
pub(super) struct TemplateSettings<'a> {
    /// Result of the template function `bindIP`.
    pub(super) bind: IpAddr,
    /// The template's `.User`.
    pub(super) user: &'a str,
    /// The template's `.Group`.
    pub(super) group: &'a str,
    /// Whether `ipFor` returns host names.
    pub(super) use_hostnames: bool,
    /// Result of the template function `statsSocket`.
    pub(super) stats_socket: &'a Path,
    /// Results of the template functions `maxConnections` and `maxThreads`.
    pub(super) capacity: HaproxyCapacity,
    /// Result of the template function `hasKeepAliveTimes`.
    pub(super) has_keepalive_times: bool,
    /// Result of the template function `hasSyslog`.
    pub(super) has_syslog: bool,
}

/// Renders `source`. Errors contain `name`.
///
/// # Errors
/// When the template is invalid, or accesses data that does not exist.
pub(super) fn render(
    name: &str,
    source: &str,
    catalog: &TemplateCatalog,
    settings: &TemplateSettings<'_>,
    now: Timestamp,
) -> Result<String, String> {
    let functions = template_functions(catalog, settings, now);
    let template = Template::parse(name, source, &functions.names());
    let template = template.map_err(|error| format!("parse: {error}"))?;
    let rendered = template.execute(&template_data(catalog, settings), &functions);
    rendered.map_err(|error| format!("execute: {error}"))
}

fn template_data(catalog: &TemplateCatalog, settings: &TemplateSettings<'_>) -> Value {
    let services = catalog.services.iter().map(|(name, service)| {
        let records = service.instances.iter().map(|instance| &instance.record);
        let records = records.map(|record| Value::object(TemplateInstance::new(record)));
        (name.as_str(), Value::list(records))
    });
    Value::object(PlainStruct::new(
        "struct { Services map[string][]*service.Service; User string; Group string }",
        [
            ("Services", Value::map(services, Value::list([]))),
            ("User", settings.user.into()),
            ("Group", settings.group.into()),
        ],
    ))
}

fn template_functions<'a>(
    catalog: &'a TemplateCatalog,
    settings: &'a TemplateSettings<'a>,
    now: Timestamp,
) -> Functions<'a> {
    let service = |arguments: &[Value]| {
        let name = arguments[0].as_str().unwrap_or_default();
        catalog.services.get(name)
    };
    let places = Rc::new(InstanceAddresses::from_catalog(catalog));
    let of_instance = [ParameterType::String, ParameterType::Object(GO_TYPE_NAME)];
    // Shell quoting is safe here, as HAProxy parses single quotes the same way.
    let socket = shell_quote(&settings.stats_socket.to_string_lossy());
    Functions::new()
        .with_function("now", &[], move |_| Ok(timestamp_to_value(now)))
        .with_function("bindIP", &[], |_| Ok(settings.bind.to_string().into()))
        .with_function("statsSocket", &[], move |_| Ok(socket.as_str().into()))
        .with_function("maxConnections", &[], |_| {
            let connections = settings.capacity.connections;
            Ok(connections.to_string().into())
        })
        .with_function("maxThreads", &[], |_| {
            let threads = settings.capacity.threads;
            Ok(threads.map_or_else(|| "".into(), |threads| threads.to_string().into()))
        })
        .with_function("hasKeepAliveTimes", &[], |_| {
            Ok(settings.has_keepalive_times.into())
        })
        .with_function("hasSyslog", &[], |_| Ok(settings.has_syslog.into()))
        .with_function("getMode", &[ParameterType::String], move |arguments| {
            let mode = service(arguments).map_or("http", |service| match service.mode {
                catalog::ProxyMode::Tcp => "tcp",
                catalog::ProxyMode::Http | catalog::ProxyMode::Ws => "http",
            });
            Ok(mode.into())
        })
        .with_function("getPorts", &[ParameterType::String], move |arguments| {
            let ports = service(arguments)
                .into_iter()
                .flat_map(|service| &service.ports);
            let ports = ports.map(|(port, real)| (port.to_string(), real.to_string().into()));
            Ok(Value::map(ports, "".into()))
        })
        .with_function("vacantPorts", &[], move |_| {
            let ports = catalog.vacant.iter();
            let ports = ports.map(|(port, name)| (port.to_string(), name.as_str().into()));
            Ok(Value::map(ports, "".into()))
        })
        .with_function("portFor", &of_instance, {
            let places = places.clone();
            move |arguments| {
                let (_, port) = places.find_ip_and_port(arguments);
                Ok(port.map_or_else(|| "-1".into(), |port| port.to_string().into()))
            }
        })
        .with_function("ipFor", &of_instance, move |arguments| {
            if service_port_argument(arguments).is_none() {
                return Ok("-1".into());
            }
            let Some(instance) = arguments[1].downcast::<TemplateInstance>() else {
                return Ok("-1".into());
            };
            let hostname = instance.record().hostname.as_str();
            let (ip, _) = places.find_ip_and_port(arguments);
            Ok(match ip {
                Some(ip) if net::api_alias::is_api_alias(ip) => ip.to_string().into(),
                Some(ip) if !(settings.use_hostnames && is_valid_hostname(hostname)) => {
                    ip.to_string().into()
                }
                _ => hostname.into(),
            })
        })
        .with_function(
            "weightOf",
            &[ParameterType::Object(GO_TYPE_NAME)],
            |arguments| {
                let instance = arguments[0].downcast::<TemplateInstance>();
                let weight = instance.map(|instance| instance.record().weight());
                Ok(weight.unwrap_or(catalog::DEFAULT_WEIGHT).to_string().into())
            },
        )
        .with_function("sanitizeName", &[ParameterType::String], |arguments| {
            Ok(sanitize_name(arguments[0].as_str().unwrap_or_default()).into())
        })
}

/// Parses a template function's first argument, the service port, as Go's `ParseInt` does.
fn service_port_argument(arguments: &[Value]) -> Option<i64> {
    arguments[0].as_str()?.parse().ok()
}

/// Addresses of every instance, by service, host and ID as templates see them.
struct InstanceAddresses<'a>(BTreeMap<(&'a str, &'a str, &'a str), &'a BTreeMap<u16, SocketAddr>>);

impl<'a> InstanceAddresses<'a> {
    fn from_catalog(catalog: &'a TemplateCatalog) -> Self {
        let services = catalog.services.values();
        let instances = services.flat_map(|service| &service.instances);
        let places = instances.map(|instance| {
            let record = &instance.record;
            let key = (&*record.name, &*record.hostname, &*record.id);
            (key, &instance.routed)
        });
        Self(places.collect())
    }

    /// Returns the IP address and port for a template function's arguments, which are a service
    /// port and an instance. The address comes from that port's route. If the instance is not in
    /// the route, it comes from the first matching port of the instance's record.
    fn find_ip_and_port(&self, arguments: &[Value]) -> (Option<IpAddr>, Option<u16>) {
        let wanted = service_port_argument(arguments).and_then(|port| u16::try_from(port).ok());
        let (Some(wanted), Some(instance)) = (wanted, arguments[1].downcast::<TemplateInstance>())
        else {
            return (None, None);
        };
        let record = instance.record();
        let key = (&*record.name, &*record.hostname, &*record.id);
        if let Some(at) = self.0.get(&key).and_then(|routed| routed.get(&wanted)) {
            return (Some(at.ip()), Some(at.port()));
        }
        let mut ports = record.port_list().iter();
        let port = ports.find(|port| port.service_port == wanted);
        let ip = port.and_then(catalog::InstanceRecord::port_ip_address);
        (ip, port.map(|port| port.port))
    }
}

/// Whether the text is a valid host name.
fn is_valid_hostname(text: &str) -> bool {
    let labels = text.split('.').all(|label| {
        (1..=63).contains(&label.len())
            && !label.starts_with('-')
            && label
                .chars()
                .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '_')
    });
    labels && text.len() <= 253
}

/// Replaces all characters except lower case letters, digits and hyphens with a hyphen.
pub(super) fn sanitize_name(name: &str) -> String {
    let is_kept = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    name.replace(|c| !is_kept(c), "-")
}

#[cfg(test)]
mod tests;
