//! Accuracy and cost of the traffic figures: `cargo bench -p blackbox --bench cluster_traffic`.
//!
//! - `accuracy`: ten Docker hosts with 50 services. The figures of one minute are compared with those of the load generators.
//! - `cost`: 100 hosts with 500 services. Processor time and network traffic of an agent, with the page closed and with its
//!   map open in Chromium on another host.
//!
//! `TRAFFIC_PARTS=accuracy,cost` selects the parts.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
mod figures {
    use std::{
        collections::BTreeSet,
        thread,
        time::{Duration, Instant},
    };

    use blackbox::{API_PORT, Agent, Browser, Lab, Line, Shop};
    use serde_json::Value;

    const PROGRAMS: [&str; 2] = [
        env!("CARGO_BIN_EXE_lab-backend"),
        env!("CARGO_BIN_EXE_lab-caller"),
    ];

    fn lab(hosts: usize) -> Lab {
        let names = Vec::from_iter((1..=hosts).map(|number| format!("host-{number:02}")));
        Lab::alone(&Vec::from_iter(names.iter().map(String::as_str)))
    }

    fn summary(agent: &Agent) -> Value {
        let (api, path) = (agent.api_address(), "/api/v2/traffic?window=1m");
        let response = agent.host.get_patiently(api, path, Duration::from_secs(30));
        serde_json::from_str(&response.unwrap().body).unwrap()
    }

    fn items(list: &Value) -> impl Iterator<Item = &Value> {
        list.as_array().into_iter().flatten()
    }

    pub(crate) fn accuracy() {
        const PER_SECOND: u32 = 10;
        let lab = lab(10);
        let shop = Shop::start(&lab, PROGRAMS, 10);
        let (lines, summary) = thread::scope(|scope| {
            let calling = scope.spawn(|| shop.call(6, PER_SECOND, 90, 20));
            thread::sleep(Duration::from_secs(85));
            let summary = summary(&shop.agents[0]);
            (calling.join().unwrap(), summary)
        });
        let string = |value: &Value| value.as_str().unwrap().to_owned();
        let reported = BTreeSet::from_iter(items(&summary["services"]).flat_map(|service| {
            let callers = items(&service["callers"]);
            callers.map(|caller| [&caller["kind"], &caller["name"], &service["name"]].map(string))
        }));
        let real = BTreeSet::from_iter(
            lines
                .iter()
                .map(|line| [line.caller.0, &line.caller.1, &line.service].map(str::to_owned)),
        );
        println!(
            "10 hosts, {} services, {} lines on the map: {} false, {} missing\n",
            items(&summary["services"]).count(),
            reported.len(),
            reported.difference(&real).count(),
            real.difference(&reported).count(),
        );
        println!(
            "| largest deviation of a service from its load generators | | wanted |\n|---|---|---|"
        );
        for (key, wanted) in [
            ("per_second", 2),
            ("error_share", 2),
            ("p50_ms", 10),
            ("p99_ms", 10),
        ] {
            let deviation = |service: &Value| {
                let name = string(&service["name"]);
                let own = || lines.iter().filter(|line| line.service == name);
                let errors: u64 = own().map(|line| line.measured.errors).sum();
                let total: usize = own().map(|line| line.measured.millis.len()).sum();
                let real = match key {
                    "per_second" => own().count() as f64 * f64::from(PER_SECOND),
                    "error_share" => errors as f64 / total as f64,
                    "p50_ms" => Line::quantile_ms(&lines, &name, 0.5),
                    _ => Line::quantile_ms(&lines, &name, 0.99),
                };
                (service[key].as_f64().unwrap() / real - 1.0).abs() * 100.0
            };
            let largest = items(&summary["services"])
                .map(deviation)
                .fold(0.0, f64::max);
            println!("| {key} | {largest:.2} % | ≤ {wanted} % |");
        }
    }

    /// Bytes that a host has received and sent, from other hosts and to them.
    fn network_bytes(agent: &Agent) -> u64 {
        let devices = agent.host.output(&["cat", "/proc/net/dev"]);
        let (_, counters) = devices.split_once("eth0:").unwrap();
        let counters = counters.split_whitespace().take(9).step_by(8);
        counters.map(|bytes| bytes.parse::<u64>().unwrap()).sum()
    }

    /// All namespaces share one table of neighbours, which has room for 1,024 entries apart from permanent ones.
    fn introduce_hosts(lab: &Lab) {
        let commands = String::from_iter(lab.hosts().iter().map(|host| {
            let link = host.output(&["ip", "-brief", "link", "show", "eth0"]);
            let address = link.split_whitespace().nth(2).unwrap();
            format!(
                "neighbour replace {} lladdr {address} dev eth0 nud permanent\n",
                host.ip
            )
        }));
        let file = lab.write("neighbours", &commands).display().to_string();
        for host in lab.hosts() {
            host.output(&["ip", "-batch", &file]);
        }
    }

    pub(crate) fn cost() {
        const MEASURED: Duration = Duration::from_secs(60);
        let lab = lab(100);
        introduce_hosts(&lab);
        let shop = Shop::start(&lab, PROGRAMS, 0);
        let agent = &shop.agents[0];
        agent.host.output(&["nft", "delete table inet firewall"]);
        let browser = Browser::start(&lab, 1);
        let measure = || {
            let (began, time, bytes) =
                (Instant::now(), agent.processor_time(), network_bytes(agent));
            thread::sleep(MEASURED);
            let (time, bytes) = (agent.processor_time() - time, network_bytes(agent) - bytes);
            let seconds = began.elapsed().as_secs_f64();
            [bytes as f64 / 1e3, time.as_secs_f64() * 100.0].map(|total| total / seconds)
        };
        let (closed, open, summary) = thread::scope(|scope| {
            scope.spawn(|| shop.call(15, 1, 210, 20));
            // The gossip of the start has to end first.
            thread::sleep(Duration::from_secs(80));
            let closed = measure();
            browser.open(&format!("http://{}:{API_PORT}/ui/#map", agent.host.ip));
            (closed, measure(), summary(agent))
        });
        let requests = "return performance.getEntriesByType('resource').filter(entry => entry.name.includes('v2/traffic')).length";
        println!(
            "\n{} of 100 hosts answer, {} services, {} lines; refresh after {} ms, {} requests of the page\n",
            items(&summary["hosts"])
                .filter(|host| host["missing"].is_null())
                .count(),
            items(&summary["services"]).count(),
            items(&summary["services"])
                .flat_map(|service| items(&service["callers"]))
                .count(),
            summary["refresh_ms"],
            browser.run(requests, &[]),
        );
        println!(
            "| on its host | page closed | page open | cost | wanted |\n|---|---|---|---|---|"
        );
        let rows = [("network, kB/s", 100), ("agent, % of a processor", 2)];
        for (index, (title, wanted)) in rows.into_iter().enumerate() {
            let (closed, open) = (closed[index], open[index]);
            println!(
                "| {title} | {closed:.2} | {open:.2} | {:.2} | < {wanted} |",
                open - closed
            );
        }
    }
}

fn main() {
    #[cfg(target_os = "linux")]
    for part in std::env::var("TRAFFIC_PARTS")
        .as_deref()
        .unwrap_or("accuracy,cost")
        .split(',')
    {
        match part {
            "accuracy" => figures::accuracy(),
            "cost" => figures::cost(),
            _ => panic!("TRAFFIC_PARTS has {part:?}: expected accuracy or cost"),
        }
    }
}
