//! Instance as a template value, with the fields and methods of Go's type. Users' templates for
//! check arguments and HAProxy configuration files are evaluated with it.

use crate::{InstanceRecord, Port, Protocol, Status, Timestamp};
use gotemplate::{Object, PlainStruct, Time, Value};

/// Name of the type in Go; error messages quote it, and template functions check for it.
pub const GO_TYPE_NAME: &str = "*service.Service";

/// An instance as templates see it. Its fields are converted to template values once, on creation.
#[derive(Debug)]
pub struct TemplateInstance {
    record: InstanceRecord,
    fields: PlainStruct,
}

impl TemplateInstance {
    /// Converts an instance record into a template value.
    pub fn new(record: &InstanceRecord) -> Self {
        let fields = PlainStruct::new(
            GO_TYPE_NAME,
            [
                ("ID", record.id.as_str().into()),
                ("Name", record.name.as_str().into()),
                ("Image", record.image.as_str().into()),
                ("Created", timestamp_to_value(record.created)),
                ("Hostname", record.hostname.as_str().into()),
                (
                    "Ports",
                    Value::list(record.port_list().iter().map(port_to_value)),
                ),
                ("Updated", timestamp_to_value(record.updated)),
                ("ProxyMode", record.proxy_mode.as_str().into()),
                ("Status", Value::Int(record.status.to_wire_number().into())),
            ],
        );
        Self {
            record: record.clone(),
            fields,
        }
    }

    /// The underlying record.
    pub fn record(&self) -> &InstanceRecord {
        &self.record
    }

    fn call_getter(&self, method: &str) -> Option<Value> {
        let record = &self.record;
        Some(match method {
            "IsAlive" => record.is_alive().into(),
            "IsTombstone" => record.is_tombstone().into(),
            "IsDraining" => (record.status == Status::Draining).into(),
            "StatusString" => record.status.to_string().into(),
            "Version" => record.image_version().into(),
            "ListenerName" => format!("Service({}-{})", record.name, record.id).into(),
            _ => return None,
        })
    }

    fn port_for_service_port(&self, arguments: &[Value]) -> Result<Value, String> {
        let [number, kind] = arguments else {
            return Err(format!(
                "wrong number of args: want 2 got {}",
                arguments.len()
            ));
        };
        match (number.as_int(), kind.as_str()) {
            (Some(number), Some(kind)) => Ok(Protocol::parse(kind)
                .map_or(Value::Int64(-1), |protocol| {
                    port_behind_service_port(&self.record, Some(number), protocol)
                })),
            _ => Err("wrong type of args: want an integer and a string".to_owned()),
        }
    }
}

impl Object for TemplateInstance {
    fn type_name(&self) -> &str {
        self.fields.type_name()
    }

    fn field(&self, name: &str) -> Option<Value> {
        self.fields.field(name)
    }

    fn call_method(&self, method: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
        if method == "PortForServicePort" {
            return Some(self.port_for_service_port(arguments));
        }
        let value = self.call_getter(method)?;
        Some(if arguments.is_empty() {
            Ok(value)
        } else {
            Err(format!(
                "wrong number of args: want 0 got {}",
                arguments.len()
            ))
        })
    }

    fn to_go_string(&self) -> String {
        self.fields.to_go_string()
    }
}

fn port_to_value(port: &Port) -> Value {
    Value::object(PlainStruct::new(
        "service.Port",
        [
            ("Type", port.kind.as_str().into()),
            ("Port", Value::Int64(port.port.into())),
            ("ServicePort", Value::Int64(port.service_port.into())),
            ("IP", port.ip.as_str().into()),
        ],
    ))
}

/// Converts a timestamp to a value of Go's `time.Time` in UTC.
pub fn timestamp_to_value(timestamp: Timestamp) -> Value {
    // The conversion cannot fail, because both timestamp types cover the same range.
    let moment = jiff::Timestamp::from_nanosecond(timestamp.as_unix_nanos());
    Time::utc(moment.unwrap_or_default()).into()
}

/// Returns the instance's actual port for a service port, or -1 if it has none.
pub fn port_behind_service_port(
    record: &InstanceRecord,
    service_port: Option<i64>,
    protocol: Protocol,
) -> Value {
    let port = service_port
        .and_then(|number| u16::try_from(number).ok())
        .and_then(|number| record.port_for_service_port(number, protocol));
    Value::Int64(port.map_or(-1, |port| i64::from(port.port)))
}
