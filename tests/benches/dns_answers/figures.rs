//! Measurements and result tables.

use std::{fmt::Write as _, time::Duration};

use blackbox::{AgentBuilder, Host, Lab, eventually, haproxy_target};
use serde_json::Value;

const SERVICES: u16 = 1000;
const SERVICES_IP: &str = "192.168.168.168";
const AGENT_PORT: u16 = 5301;
const DNSMASQ_PORT: u16 = 5302;
/// Duration of one measurement.
const SECONDS: &str = "5";
/// Maximum number of queries in flight.
const OUTSTANDING: &str = "200";
const PATIENCE: Duration = Duration::from_secs(60);

/// Queries to both servers, for a thousand names: title, name and record type of each.
type Question = fn(u16) -> (String, &'static str);
const QUESTIONS: [(&str, Question); 3] = [
    ("address of a service", |number| {
        (format!("s{number}.service.sidecar"), "A")
    }),
    ("a name that is not there", |number| {
        (format!("x{number}.service.sidecar"), "A")
    }),
    ("real port of its instance (SRV)", |number| {
        (format!("_s{number}._tcp.service.sidecar"), "SRV")
    }),
];

#[expect(clippy::print_stdout, reason = "the table is what the bench is for")]
pub(crate) fn run() {
    let lab = Lab::alone(&["one"]);
    let host = lab.host(0);
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DNS_BIND", &format!("127.0.0.1:{AGENT_PORT}"))
        .services(&(0..SERVICES).map(target).collect::<Vec<_>>())
        .start();
    let config = lab.write("dnsmasq.conf", &dnsmasq(&host.ip.to_string()));
    let config = format!("--conf-file={}", config.display());
    let dnsmasq = lab.program(0, "dnsmasq", &["dnsmasq", "--keep-in-foreground", &config]);
    for port in [AGENT_PORT, DNSMASQ_PORT] {
        eventually("the last name is there", PATIENCE, || {
            let name = format!("_s{}._tcp.service.sidecar", SERVICES - 1);
            let dig = format!("dig +short +tries=1 @127.0.0.1 -p {port} {name} SRV");
            let answer = host.try_output(&Vec::from_iter(dig.split(' ')))?;
            answer.starts_with("0 100 ").then_some(()).ok_or(answer)
        });
    }
    println!("| answers per second of one processor | sidecar | dnsmasq | ratio |");
    println!("|---|---|---|---|");
    for (title, question) in QUESTIONS {
        let mut lines = String::new();
        for (name, kind) in (0..SERVICES).map(question) {
            writeln!(lines, "{name} {kind}").expect("writing to a String cannot fail");
        }
        let questions = lab.write("questions", &lines).display().to_string();
        let ours = measure(host, AGENT_PORT, &questions, || agent.processor_time());
        let theirs = measure(host, DNSMASQ_PORT, &questions, || dnsmasq.processor_time());
        println!(
            "| {title} | {ours:.0} | {theirs:.0} | {:.2} |",
            ours / theirs
        );
    }
}

fn target(number: u16) -> Value {
    haproxy_target(&format!("s{number}"), "tcp", 8000, 10_000 + number)
}

/// Configuration of dnsmasq with the same names as local records.
fn dnsmasq(ip: &str) -> String {
    let mut config = format!(
        "port={DNSMASQ_PORT}\nlisten-address=127.0.0.1\nbind-interfaces\nno-resolv\nno-hosts\n\
         user=root\npid-file=\nlocal=/sidecar/\n"
    );
    for number in 0..SERVICES {
        let target = format!("i.s{number}.instances.service.sidecar");
        write!(
            config,
            "host-record=s{number}.service.sidecar,{SERVICES_IP}\nhost-record={target},{ip}\n\
             srv-host=_s{number}._tcp.service.sidecar,{target},8000,0,100\n"
        )
        .expect("writing to a String cannot fail");
    }
    config
}

/// Responses to the client per second of the server's CPU time.
fn measure(host: &Host, port: u16, questions: &str, spent: impl Fn() -> Duration) -> f64 {
    let dnsperf =
        format!("dnsperf -s 127.0.0.1 -p {port} -d {questions} -l {SECONDS} -q {OUTSTANDING}");
    let before = spent();
    let report = host.output(&Vec::from_iter(dnsperf.split(' ')));
    let spent = spent() - before;
    let line = report
        .lines()
        .find_map(|line| line.trim().strip_prefix("Queries completed:"));
    let answers = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    let answers = answers.unwrap_or_else(|| panic!("not a report of dnsperf: {report}"));
    answers / spent.as_secs_f64()
}
