//! Result tables and ratios.

use std::collections::BTreeMap;

use blackbox::Lab;

use crate::{
    idle, instructions, kinds,
    rounds::{self, CONNECTIONS, Figures, LARGE, LARGE_MB, Rounds, SMALL, medians},
    ways::{self, Way},
};

/// Host of the proxies.
const PLAIN: usize = 0;
/// Host whose kernel replaces addresses when a client connects.
const REDIRECTING: usize = 1;

pub(crate) fn run() {
    let parts = std::env::var("PROXIES_PARTS")
        .unwrap_or_else(|_| "small,connections,large,kinds,memory,instructions".to_owned());
    let parts: Vec<&str> = parts.split(',').collect();
    if parts
        .iter()
        .any(|part| !["kinds", "memory", "instructions"].contains(part))
    {
        let lab = Lab::exclusive(&["plain", "redirecting"]);
        // The kernel accounts for the processor time of each group, so all hosts have one.
        for host in lab.hosts() {
            host.control_group();
        }
        let hosts = [PLAIN, REDIRECTING];
        let backends = hosts.map(|host| ways::backend(&lab, host));
        let backends = backends.each_ref().map(|backend| backend.pid());
        let (_agent, builtin) = ways::builtin(&lab, PLAIN);
        let (_haproxy, haproxy) = ways::haproxy(&lab, PLAIN);
        let envoy = ways::envoy(&lab, PLAIN);
        let (_programs, sockets) = ways::sockets(&lab, REDIRECTING);
        let mut ways = vec![ways::direct(&lab, PLAIN), sockets];
        ways.extend(builtin);
        ways.extend(haproxy);
        ways.extend(envoy.iter().map(|(_, way)| way.clone()));
        let rounds = Rounds::new(&lab, &backends);
        if parts.contains(&"small") {
            small(&rounds, &ways);
        }
        if parts.contains(&"connections") {
            connections(&rounds, &ways);
        }
        if parts.contains(&"large") {
            large(&rounds, &ways);
        }
    }
    if parts.contains(&"kinds") {
        kinds::run();
    }
    if parts.contains(&"memory") {
        idle::run();
    }
    if parts.contains(&"instructions") {
        instructions::run();
    }
}

fn small(rounds: &Rounds<'_>, ways: &[Way]) {
    let taken = rounds.run(ways, SMALL);
    let all = medians(&taken);
    println!("\n{}:\n", SMALL.title);
    println!("| way | requests/s | p99 | requests/CPU s of proxy | of client, proxy and backend |");
    println!("|---|---|---|---|---|");
    for (way, figures) in ways.iter().zip(&all) {
        let proxy = figures
            .proxy
            .map_or_else(|| "–".to_owned(), |seconds| format!("{:.0}", 1.0 / seconds));
        println!(
            "| {} | {:.0} | {:.2} ms | {proxy} | {:.0} |",
            way.name,
            figures.per_second,
            figures.p99 * 1e3,
            1.0 / figures.everybody,
        );
    }
    let all: BTreeMap<&str, (Figures, &Vec<Figures>)> = ways
        .iter()
        .map(|way| way.name)
        .zip(all.into_iter().zip(&taken))
        .collect();
    println!("\nRatios of the medians; in brackets the least and the largest of a round.\n");
    println!("| ratio | requests/s | requests/CPU s of proxy | of all | p99 |");
    println!("|---|---|---|---|---|");
    for (one, other) in [
        ("kernel sockets", "direct"),
        ("builtin tcp", "direct"),
        ("haproxy tcp", "direct"),
        ("builtin tcp", "haproxy tcp"),
        ("builtin http", "haproxy http"),
        ("builtin http", "envoy http"),
    ] {
        let Some(((a, a_rounds), (b, b_rounds))) = all.get(one).zip(all.get(other)) else {
            continue;
        };
        let ratio = |a: &Figures, b: &Figures| Some(b.proxy? / a.proxy?);
        let rounds = a_rounds.iter().zip(b_rounds.iter());
        let each: Vec<f64> = rounds.filter_map(|(a, b)| ratio(a, b)).collect();
        let proxy = rounds::with_spread(ratio(a, b), &each, 2);
        println!(
            "| {one} : {other} | {:.2} | {proxy} | {:.2} | {:.2} |",
            a.per_second / b.per_second,
            b.everybody / a.everybody,
            a.p99 / b.p99,
        );
    }
}

/// New connections: one for each request.
fn connections(rounds: &Rounds<'_>, ways: &[Way]) {
    let ways: Vec<Way> = ways
        .iter()
        .filter(|way| !way.name.contains("http"))
        .cloned()
        .collect();
    let taken = rounds.run(&ways, CONNECTIONS);
    let all = medians(&taken);
    println!("\n{}:\n", CONNECTIONS.title);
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

fn large(rounds: &Rounds<'_>, ways: &[Way]) {
    let all = medians(&rounds.run(ways, LARGE));
    println!("\n{}:\n", LARGE.title);
    println!("| way | MB/s | MB/CPU s of proxy | of client, proxy and backend |");
    println!("|---|---|---|---|");
    for (way, figures) in ways.iter().zip(&all) {
        let proxy = figures.proxy.map_or_else(
            || "–".to_owned(),
            |seconds| format!("{:.0}", LARGE_MB / seconds),
        );
        println!(
            "| {} | {:.0} | {proxy} | {:.0} |",
            way.name,
            figures.per_second * LARGE_MB,
            LARGE_MB / figures.everybody,
        );
    }
    let all: BTreeMap<&str, Figures> = ways.iter().map(|way| way.name).zip(all).collect();
    println!("\n| ratio | MB/s | MB/CPU s of proxy |\n|---|---|---|");
    for (one, other) in [
        ("builtin tcp", "haproxy tcp"),
        ("builtin http", "haproxy http"),
        ("builtin http", "envoy http"),
    ] {
        let Some((a, b)) = all.get(one).zip(all.get(other)) else {
            continue;
        };
        let proxy = b.proxy.unwrap_or_default() / a.proxy.unwrap_or_default();
        println!(
            "| {one} : {other} | {:.2} | {proxy:.2} |",
            a.per_second / b.per_second
        );
    }
}
