//! The loads, and their figures.

use blackbox::{Lab, builds, postgres_programs};
use serde_json::Value;

use crate::{
    vpns,
    ways::{self, Way},
};

const HEADINGS: &str =
    "| pgbench, 1 client | 16 clients | Redis, 32 clients | a connection for each command | bulk |";

/// Transactions, commands or megabytes per second, for each heading.
type Rates = [f64; 5];

pub(crate) fn run() {
    let count = std::env::var("DATABASES_ROUNDS")
        .map_or(5, |text| text.parse().expect("a number of rounds"));
    let builds = builds();
    let lab = Lab::alone(&["one", "two", "three", "four"][..2 * builds.len()]);
    let engines = Vec::from_iter((0..lab.hosts().len()).map(|host| ways::start_engine(&lab, host)));
    let vpns = vpns::start(&lab);
    let (mut ways, mut agents) = (ways::without_sidecar(&lab, &engines, &vpns), Vec::new());
    let first_of_ours = ways.len();
    for (index, (build, program)) in builds.iter().enumerate() {
        let (of_build, its_agents) =
            ways::with_sidecar(&lab, &engines, 2 * index, (build, program));
        ways.extend(of_build);
        agents.push(its_agents);
    }
    let rounds = Vec::from_iter((0..count).map(|_| Vec::from_iter(ways.iter().map(measure))));
    // The speed of a machine drifts, so ways are compared within each round.
    let print = |title: &str, first: usize, base: &dyn Fn(&[Rates], usize) -> f64| {
        println!("| {title} {HEADINGS}\n|---|--:|--:|--:|--:|--:|");
        for (index, way) in ways.iter().enumerate().skip(first) {
            let cells = [0, 1, 2, 3, 4].map(|load| {
                let ratios = rounds
                    .iter()
                    .map(|round| round[index][load] / base(round, load));
                format!("{:.2}", median(ratios.collect()))
            });
            println!("| {} | {} |", way.name, cells.join(" | "));
        }
        println!();
    };
    print("per second", 0, &|_, _| 1.0);
    print("relative to one host", 1, &|round, load| round[0][load]);
    print(
        "relative to the better VPN",
        first_of_ours,
        &|round, load| {
            let of_vpns = ways.iter().zip(round).filter(|(way, _)| way.is_vpn);
            of_vpns.map(|(_, rates)| rates[load]).fold(0.0, f64::max)
        },
    );
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn measure(way: &Way<'_>) -> Rates {
    let (server, pgbench) = (&way.server, postgres_programs().join("pgbench"));
    let number_after = |text: &str, mark: &str| {
        let (_, rest) = text
            .split_once(mark)
            .unwrap_or_else(|| panic!("{}: {text}", way.name));
        rest.split([' ', '"']).next().unwrap().parse().unwrap()
    };
    let queries = |clients: u8| {
        let report = way.call(&format!(
            "{} -n -S -T 2 -c {clients} -h {server} -U postgres",
            pgbench.display()
        ));
        number_after(&report, "tps = ")
    };
    let gets = |flags: &str| {
        let report = way.call(&format!("redis-benchmark -h {server} -t get --csv {flags}"));
        number_after(&report, "\"GET\",\"")
    };
    let bulk = || {
        let report: Value =
            serde_json::from_str(&way.call(&format!("iperf3 -c {server} -t 2 -R -J"))).unwrap();
        report["end"]["sum_received"]["bits_per_second"]
            .as_f64()
            .unwrap()
            / 8e6
    };
    [
        queries(1),
        queries(16),
        gets("-c 32 -n 60000"),
        gets("-c 8 -n 4000 -k 0"),
        bulk(),
    ]
}
