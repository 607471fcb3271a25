//! Rounds, result tables and ratios.

use std::{collections::BTreeMap, time::Duration};

use blackbox::Lab;

use crate::{
    idle, usage,
    ways::{self, Way},
    wrk,
};

/// Host of the proxies.
const PLAIN: usize = 0;
/// Host whose kernel replaces addresses when a client connects.
const REDIRECTING: usize = 1;
const SMALL_CONNECTIONS: u32 = 64;
const LARGE_CONNECTIONS: u32 = 16;
const LARGE_MB: f64 = blackbox::backend::LARGE_BYTES as f64 / 1e6;

/// Figures of one data path in one round, and later their medians.
#[derive(Debug, Clone, Copy)]
struct Figures {
    per_second: f64,
    p50: f64,
    p99: f64,
    /// CPU seconds per request: of the proxy, if it has a process, and of client, proxy and backend together.
    proxy: Option<f64>,
    everybody: f64,
}

impl Figures {
    fn median(of: &[Self]) -> Self {
        let middle = |what: &dyn Fn(&Self) -> f64| {
            let mut values: Vec<f64> = of.iter().map(what).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        Self {
            per_second: middle(&|it| it.per_second),
            p50: middle(&|it| it.p50),
            p99: middle(&|it| it.p99),
            proxy: of[0]
                .proxy
                .map(|_| middle(&|it| it.proxy.unwrap_or_default())),
            everybody: middle(&|it| it.everybody),
        }
    }
}

fn number(name: &str, usual: u64) -> u64 {
    std::env::var(name).map_or(usual, |it| it.parse().unwrap())
}

pub(crate) fn run() {
    let parts = std::env::var("PROXIES_PARTS")
        .unwrap_or_else(|_| "small,connections,large,memory".to_owned());
    let parts: Vec<&str> = parts.split(',').collect();
    if parts != ["memory"] {
        let lab = Lab::alone(&["plain", "redirecting"]);
        // The kernel accounts for the processor time of each group, so all hosts have one.
        for host in lab.hosts() {
            host.control_group();
        }
        let hosts = [PLAIN, REDIRECTING];
        let backends = hosts.map(|host| ways::backend(&lab, host));
        let backends = backends.each_ref().map(|it| it.pid());
        let (_agent, builtin) = ways::builtin(&lab, PLAIN);
        let (_haproxy, haproxy) = ways::haproxy(&lab, PLAIN);
        let envoy = ways::envoy(&lab, PLAIN);
        let (_programs, sockets) = ways::sockets(&lab, REDIRECTING);
        let mut ways = vec![ways::direct(&lab, PLAIN), sockets];
        ways.extend(builtin);
        ways.extend(haproxy);
        ways.extend(envoy.iter().map(|(_, way)| way.clone()));
        if parts.contains(&"small") {
            small(&lab, &backends, &ways);
        }
        if parts.contains(&"connections") {
            connections(&lab, &backends, &ways);
        }
        if parts.contains(&"large") {
            large(&lab, &backends, &ways);
        }
    }
    if parts.contains(&"memory") {
        idle::run();
    }
}

fn small(lab: &Lab, backends: &[u32], ways: &[Way]) {
    let ways: Vec<Way> = ways
        .iter()
        .filter(|it| it.name != "haproxy splice")
        .cloned()
        .collect();
    let taken = rounds(lab, backends, &ways, "/", SMALL_CONNECTIONS, None);
    let all = medians(&taken);
    println!("\nA body of 6 bytes over {SMALL_CONNECTIONS} connections, keep-alive:\n");
    println!(
        "| way | requests/s | p50 | p99 | requests/CPU s of proxy | of client, proxy and backend |"
    );
    println!("|---|---|---|---|---|---|");
    for (way, figures) in ways.iter().zip(&all) {
        let proxy = figures
            .proxy
            .map_or_else(|| "–".to_owned(), |it| format!("{:.0}", 1.0 / it));
        println!(
            "| {} | {:.0} | {:.2} ms | {:.2} ms | {proxy} | {:.0} |",
            way.name,
            figures.per_second,
            figures.p50 * 1e3,
            figures.p99 * 1e3,
            1.0 / figures.everybody,
        );
    }
    let all: BTreeMap<&str, (Figures, &Vec<Figures>)> = ways
        .iter()
        .map(|it| it.name)
        .zip(all.into_iter().zip(&taken))
        .collect();
    println!("\nRatios of the medians; in brackets the least and the largest of a round.\n");
    println!("| ratio | requests/s | requests/CPU s of proxy | of all | p99 | wanted |");
    println!("|---|---|---|---|---|---|");
    for (one, other, wanted) in [
        ("kernel sockets", "direct", 0.97),
        ("kernel sockets", "haproxy tcp", 1.5),
        ("builtin tcp", "haproxy tcp", 1.0),
        ("builtin http", "haproxy http", 1.0),
        ("builtin http", "envoy http", 2.5),
        ("builtin http near", "builtin http", 1.0),
    ] {
        let Some(((a, a_rounds), (b, b_rounds))) = all.get(one).zip(all.get(other)) else {
            continue;
        };
        let ratio = |a: &Figures, b: &Figures| Some(b.proxy? / a.proxy?);
        let rounds = a_rounds.iter().zip(b_rounds.iter());
        let mut spread: Vec<f64> = rounds.filter_map(|(a, b)| ratio(a, b)).collect();
        spread.sort_by(f64::total_cmp);
        let proxy = match (ratio(a, b), &spread[..]) {
            (Some(median), [least, .., largest]) => {
                format!("{median:.2} ({least:.2}–{largest:.2})")
            }
            (Some(only), _) => format!("{only:.2}"),
            (None, _) => "–".to_owned(),
        };
        println!(
            "| {one} : {other} | {:.2} | {proxy} | {:.2} | {:.2} | ≥ {wanted} |",
            a.per_second / b.per_second,
            b.everybody / a.everybody,
            a.p99 / b.p99,
        );
    }
}

/// New connections: one for each request.
fn connections(lab: &Lab, backends: &[u32], ways: &[Way]) {
    let ways: Vec<Way> = ways
        .iter()
        .filter(|it| !it.name.contains("http") && it.name != "haproxy splice")
        .cloned()
        .collect();
    // Otherwise closed connections would occupy all ports for a minute.
    for host in lab.hosts() {
        host.said(&["sysctl", "-w", "net.ipv4.tcp_max_tw_buckets=64"]);
    }
    let header = Some("Connection: close");
    let taken = rounds(lab, backends, &ways, "/", SMALL_CONNECTIONS, header);
    let all = medians(&taken);
    println!("\nA connection for each request, {SMALL_CONNECTIONS} at a time:\n");
    println!("| way | connections/s | to direct | p99 |\n|---|---|---|---|");
    for (way, figures) in ways.iter().zip(&all) {
        println!(
            "| {} | {:.0} | {:.2} | {:.2} ms |",
            way.name,
            figures.per_second,
            figures.per_second / all[0].per_second,
            figures.p99 * 1e3,
        );
    }
}

fn large(lab: &Lab, backends: &[u32], ways: &[Way]) {
    let all = medians(&rounds(
        lab,
        backends,
        ways,
        "/large",
        LARGE_CONNECTIONS,
        None,
    ));
    println!("\nBodies of 1 MiB over {LARGE_CONNECTIONS} connections:\n");
    println!("| way | MB/s | MB/CPU s of proxy | of client, proxy and backend |");
    println!("|---|---|---|---|");
    for (way, figures) in ways.iter().zip(&all) {
        let proxy = figures
            .proxy
            .map_or_else(|| "–".to_owned(), |it| format!("{:.0}", LARGE_MB / it));
        println!(
            "| {} | {:.0} | {proxy} | {:.0} |",
            way.name,
            figures.per_second * LARGE_MB,
            LARGE_MB / figures.everybody,
        );
    }
    let all: BTreeMap<&str, Figures> = ways.iter().map(|it| it.name).zip(all).collect();
    println!("\n| ratio | MB/s | MB/CPU s of proxy | wanted |\n|---|---|---|---|");
    for (one, other) in [
        ("builtin tcp", "haproxy tcp"),
        ("builtin tcp", "haproxy splice"),
        ("builtin http", "haproxy http"),
        ("builtin http", "envoy http"),
    ] {
        let Some((a, b)) = all.get(one).zip(all.get(other)) else {
            continue;
        };
        let proxy = b.proxy.unwrap_or_default() / a.proxy.unwrap_or_default();
        println!(
            "| {one} : {other} | {:.2} | {proxy:.2} | ≥ 1 |",
            a.per_second / b.per_second
        );
    }
}

fn medians(taken: &[Vec<Figures>]) -> Vec<Figures> {
    taken.iter().map(|it| Figures::median(it)).collect()
}

/// Figures of each round for each data path. The paths take turns.
fn rounds(
    lab: &Lab,
    backends: &[u32],
    ways: &[Way],
    path: &str,
    connections: u32,
    header: Option<&str>,
) -> Vec<Vec<Figures>> {
    let (rounds, seconds) = (number("PROXIES_ROUNDS", 5), number("PROXIES_SECONDS", 4));
    let mut taken = vec![Vec::new(); ways.len()];
    for way in ways {
        // Warm-up: fills caches and grows buffers before the measurement.
        wrk::run_with(lab.host(way.host), way.at, path, connections, 1, header);
    }
    for round in 0..usize::try_from(rounds).unwrap() {
        for step in 0..ways.len() {
            // Each round begins with another path: the speed of a shared machine may change at the pace of the rounds.
            let number = (round + step) % ways.len();
            let (taken, way) = (&mut taken[number], &ways[number]);
            let used = || {
                let proxy = way.proxy.map(usage::processor).unwrap_or_default();
                let others = usage::ended_children() + usage::processor(backends[way.host]);
                [proxy, others]
            };
            let before = used();
            let host = lab.host(way.host);
            let report = wrk::run_with(host, way.at, path, connections, seconds, header);
            let after = used();
            let each = |time: Duration| time.as_secs_f64() / report.requests;
            let proxy = each(after[0] - before[0]);
            taken.push(Figures {
                per_second: report.per_second,
                p50: report.p50.as_secs_f64(),
                p99: report.p99.as_secs_f64(),
                proxy: way.proxy.map(|_| proxy),
                everybody: proxy + each(after[1] - before[1]),
            });
        }
    }
    taken
}
