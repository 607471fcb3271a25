//! Data and functions of the two kinds of templates, as used with Go to create the vectors.

#![allow(
    clippy::unwrap_used,
    reason = "outside of test functions clippy does not see that this is a test"
)]

use gotemplate::{Functions, Object, ParameterType, PlainStruct, Time, Value};
use serde_json::Value as Json;

/// A service record: fields in the order of the record, and the methods that templates use.
#[derive(Debug)]
struct Service {
    fields: PlainStruct,
    json: Json,
}

impl Service {
    fn read(json: &Json) -> Self {
        let time = |name: &str| Time::utc(json[name].as_str().unwrap().parse().unwrap()).into();
        let ports = json["Ports"].as_array().unwrap().iter().map(port);
        let fields = [
            ("ID", text(&json["ID"])),
            ("Name", text(&json["Name"])),
            ("Image", text(&json["Image"])),
            ("Created", time("Created")),
            ("Hostname", text(&json["Hostname"])),
            ("Ports", Value::list(ports)),
            ("Updated", time("Updated")),
            ("ProxyMode", text(&json["ProxyMode"])),
            ("Status", Value::Int(json["Status"].as_i64().unwrap())),
        ];
        let (fields, json) = (PlainStruct::new("*main.Service", fields), json.clone());
        Self { fields, json }
    }

    fn ports_of(&self, service_port: i64) -> impl Iterator<Item = &Json> {
        let ports = self.json["Ports"].as_array().unwrap().iter();
        ports.filter(move |port| port["ServicePort"] == service_port)
    }

    fn real_port(&self, service_port: i64, kind: &str) -> Value {
        let port = self
            .ports_of(service_port)
            .find(|port| port["Type"] == kind);
        port.map_or(Value::Int64(-1), |port| int64(&port["Port"]))
    }
}

impl Object for Service {
    fn type_name(&self) -> &str {
        self.fields.type_name()
    }

    fn field(&self, name: &str) -> Option<Value> {
        self.fields.field(name)
    }

    fn call_method(&self, method: &str, arguments: &[Value]) -> Option<Result<Value, String>> {
        match (method, arguments) {
            ("IsAlive", []) => Some(Ok((self.json["Status"] == 0).into())),
            ("PortForServicePort", [Value::Int(port), Value::String(kind)]) => {
                Some(Ok(self.real_port(*port, kind)))
            }
            ("IsAlive" | "PortForServicePort", _) => Some(Err("wrong arguments".to_owned())),
            _ => None,
        }
    }

    fn to_go_string(&self) -> String {
        self.fields.to_go_string()
    }
}

fn text(json: &Json) -> Value {
    json.as_str().unwrap().into()
}

fn int64(json: &Json) -> Value {
    Value::Int64(json.as_i64().unwrap())
}

fn port(json: &Json) -> Value {
    let fields = [
        ("Type", text(&json["Type"])),
        ("Port", int64(&json["Port"])),
        ("ServicePort", int64(&json["ServicePort"])),
        ("IP", text(&json["IP"])),
    ];
    Value::object(PlainStruct::new("main.Port", fields))
}

/// Returns the data and functions for a check's arguments.
fn check_args(file: &Json) -> (Value, Functions<'static>) {
    let find = |kind: &'static str| {
        let service = Service::read(&file["service"]);
        move |arguments: &[Value]| Ok(service.real_port(arguments[0].as_int().unwrap(), kind))
    };
    let hostname = text(&file["service"]["Hostname"]);
    let functions = Functions::new()
        .with_function("host", &[], |_| Ok("10.20.0.11".into()))
        .with_function("container", &[], move |_| Ok(hostname.clone()))
        .with_function("tcp", &[ParameterType::Int64], find("tcp"))
        .with_function("udp", &[ParameterType::Int64], find("udp"));
    (Value::object(Service::read(&file["service"])), functions)
}

/// Returns the data and functions for an HAProxy file.
fn haproxy(file: &Json) -> (Value, Functions<'static>) {
    let service = |name: &str| Value::object(Service::read(&file[name]));
    let services = [
        ("web", Value::list(["service", "service2"].map(service))),
        ("Team/DB_main.1", Value::list([service("service3")])),
    ];
    let fields = [
        ("Services", Value::map(services, Value::list([]))),
        ("User", "haproxy".into()),
        ("Group", "".into()),
    ];
    let type_name = "struct { Services map[string][]*main.Service; User string; Group string }";
    let now = Time::utc("2026-02-03T09:15:27.123456789Z".parse().unwrap());
    let with_service = [
        ParameterType::String,
        ParameterType::Object("*main.Service"),
    ];
    let functions = Functions::new()
        .with_function("now", &[], move |_| Ok(now.into()))
        .with_function("bindIP", &[], |_| Ok("192.168.168.168".into()))
        .with_function("getMode", &[ParameterType::String], |arguments| {
            let is_web = arguments[0].as_str() == Some("web");
            Ok(if is_web { "http" } else { "tcp" }.into())
        })
        .with_function("getPorts", &[ParameterType::String], |arguments| {
            let ports = match arguments[0].as_str().unwrap() {
                "web" => vec![("10100", "32790".into()), ("9000", "32791".into())],
                "Team/DB_main.1" => vec![("10200", "5432".into())],
                _ => Vec::new(),
            };
            Ok(Value::map(ports, "".into()))
        })
        .with_function("portFor", &with_service, |arguments| {
            let service: &Service = arguments[1].downcast().unwrap();
            let number = arguments[0].as_str().unwrap().parse().ok();
            let port = number.and_then(|number| service.ports_of(number).next());
            Ok(port.map_or_else(|| "-1".into(), |port| port["Port"].to_string().into()))
        })
        .with_function("ipFor", &with_service, |arguments| {
            let service: &Service = arguments[1].downcast().unwrap();
            let Ok(number) = arguments[0].as_str().unwrap().parse() else {
                return Ok("-1".into());
            };
            let ip = service.ports_of(number).next().map(|port| &port["IP"]);
            Ok(text(ip.unwrap_or_else(|| &service.json["Hostname"])))
        })
        .with_function("sanitizeName", &[ParameterType::String], |arguments| {
            let is_invalid = |char| !matches!(char, 'a'..='z' | '0'..='9' | '-');
            let name = arguments[0].as_str().unwrap();
            Ok(name.replace(is_invalid, "-").into())
        });
    (
        Value::object(PlainStruct::new(type_name, fields)),
        functions,
    )
}

/// Cases of a vector file, with the data and functions for their templates.
pub(crate) struct Vectors {
    pub(crate) cases: Vec<Json>,
    pub(crate) data: Value,
    pub(crate) functions: Functions<'static>,
}

/// Reads the two vector files.
pub(crate) fn vectors() -> [Vectors; 2] {
    let read = |file: &str, world: fn(&Json) -> (Value, Functions<'static>)| {
        let file: Json = serde_json::from_str(file).unwrap();
        let (data, functions) = world(&file);
        let cases = file["cases"].as_array().unwrap().clone();
        Vectors {
            cases,
            data,
            functions,
        }
    };
    [
        read(include_str!("../vectors/check-args.json"), check_args),
        read(include_str!("../vectors/haproxy.json"), haproxy),
    ]
}
