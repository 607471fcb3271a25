//! Real clients and servers in containers, by each way between them. All hosts share the cores.

mod stand_in_memory;
mod vpns;
mod ways;

use blackbox::{Lab, builds, postgres_programs};
use serde_json::Value;

use self::{vpns::Vpn, ways::Way};
use super::{
    rounds::{scaled, turns},
    table::{Table, with_spread},
};

const ROUNDS: usize = 5;

/// Returns transactions, commands or megabytes per second.
type Load = fn(&Way<'_>) -> f64;

const LOADS: [(&str, Load); 5] = [
    ("pgbench, 1 client", |way| queries(way, "-c 1 -t 5000")),
    ("16 clients", |way| queries(way, "-c 16 -t 700")),
    ("Redis, 32 clients", |way| gets(way, "-c 32 -n 30000")),
    ("a connection for each command", |way| {
        gets(way, "-c 8 -n 2000 -k 0")
    }),
    ("bulk", megabytes),
];

/// The rates of one way: for each load, those of its rounds.
type Rates = [Vec<f64>; LOADS.len()];

pub(super) fn run() {
    compare(|_| Vec::new());
}

pub(super) fn run_with_vpns() {
    compare(vpns::start);
}

fn compare(start_vpns: fn(&Lab) -> Vec<Vpn>) {
    let builds = builds();
    let lab = Lab::exclusive(&["one", "two", "three", "four"][..2 * builds.len()]);
    let daemons = ways::start_daemons(&lab);
    let vpns = start_vpns(&lab);
    let (mut ways, _haproxies) = ways::without_sidecar(&lab, &daemons, &vpns);
    let (mut agents, mut memory) = (Vec::new(), Table::of_builds());
    for (index, (build, program)) in builds.iter().enumerate() {
        let (its_ways, its_agents) = ways::with_sidecar(&lab, &daemons, index, (build, program));
        ways.extend(its_ways);
        agents.push(its_agents);
    }
    let rates = measure(&ways);
    for index in 0..builds.len() {
        stand_in_memory::add(&mut memory, index, &ways::stand_in(&daemons, index));
    }

    let names = Vec::from_iter(builds.iter().map(|(name, _)| *name));
    print_rates(&ways, &rates, &names, &vpns);
    memory.print("Proportional memory (PSS) of a stand-in in MiB:");
}

fn measure(ways: &[Way<'_>]) -> Vec<Rates> {
    let mut rates = vec![Rates::default(); ways.len()];
    for round in 0..scaled(ROUNDS) {
        // The speed of a machine drifts, so the ways follow each other closely, and are compared within a round.
        for (index, (_, load)) in LOADS.iter().enumerate() {
            for way in turns(round, ways.len()) {
                rates[way][index].push(load(&ways[way]));
            }
        }
    }
    rates
}

fn print_rates(ways: &[Way<'_>], rates: &[Rates], builds: &[&str], vpns: &[Vpn]) {
    let print_head = |title: &str| {
        let headings = LOADS.map(|(heading, _)| heading).join(" | ");
        println!("\n{title}\n\n| way | {headings} |\n|---|--:|--:|--:|--:|--:|");
    };
    let print_row = |title: &str, cells: &Rates| {
        let cells = cells.each_ref().map(|values| with_spread(values));
        println!("| {title} | {} |", cells.join(" | "));
    };
    let rates_of = |name: &str| &rates[ways.iter().position(|way| way.name == name).unwrap()];
    let print_ratios = |title: &str, one: &str, other: &str| {
        print_row(title, &ratios(rates_of(one), rates_of(other)));
    };

    let rounds = scaled(ROUNDS);
    print_head(&format!(
        "Databases, relative to plain Compose on one host, {rounds} rounds:"
    ));
    print_row(
        "plain Compose: per second, bulk in MB",
        rates_of(ways::PLAIN),
    );
    for way in ways.iter().filter(|way| way.name != ways::PLAIN) {
        print_ratios(&way.name, &way.name, ways::PLAIN);
    }

    print_head("Ratios within each round:");
    let vpns = vpns.iter().map(|vpn| vpn.name);
    for other in [ways::HAPROXIES].into_iter().chain(vpns) {
        for build in builds {
            let way = ways::name(ways::TUNNEL, build);
            print_ratios(&format!("{way} : {other}"), &way, other);
        }
    }
    if let [this, before] = builds {
        for way in [ways::SAME_HOST, ways::TUNNEL] {
            let (one, other) = (ways::name(way, this), ways::name(way, before));
            print_ratios(&format!("{one} : {before}"), &one, &other);
        }
    }
}

fn ratios(one: &Rates, other: &Rates) -> Rates {
    std::array::from_fn(|load| {
        let rounds = one[load].iter().zip(&other[load]);
        Vec::from_iter(rounds.map(|(one, other)| one / other))
    })
}

fn queries(way: &Way<'_>, flags: &str) -> f64 {
    let (pgbench, server) = (postgres_programs().join("pgbench"), &way.server);
    let flags = format!("-n -S {flags} -h {server} -U postgres");
    number_after(way, &format!("{} {flags}", pgbench.display()), "tps = ")
}

fn gets(way: &Way<'_>, flags: &str) -> f64 {
    let command = format!("redis-benchmark -h {} -t get --csv {flags}", way.server);
    number_after(way, &command, "\"GET\",\"")
}

fn megabytes(way: &Way<'_>) -> f64 {
    let report = way.call(&format!("iperf3 -c {} -t 1 -R -J", way.server));
    let document: Value = serde_json::from_str(&report).unwrap();
    let bits = document["end"]["sum_received"]["bits_per_second"].as_f64();
    bits.unwrap_or_else(|| panic!("{}: {report}", way.name)) / 8e6
}

/// The number that follows a mark in the output of a command.
fn number_after(way: &Way<'_>, command: &str, mark: &str) -> f64 {
    let report = way.call(command);
    let number = report.split_once(mark).and_then(|(_, rest)| {
        let word = rest.split([' ', '"']).next()?;
        word.parse().ok()
    });
    number.unwrap_or_else(|| panic!("{}: {report}", way.name))
}
