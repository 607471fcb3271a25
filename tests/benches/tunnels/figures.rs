//! Result tables and ratios.

use blackbox::{Identity, Lab, usage};

use crate::{
    pairs::{self, RECEIVER, SENDER},
    rounds::{CONNECTIONS, Figures, LARGE, Load, Rounds, SMALL, with_spread},
    sustained,
    ways::{self, Way},
};

/// Two ways, and the least ratio of their figures if there is a target.
type Ratio = (&'static str, &'static str, Option<f64>);

/// A figure of which more is better. A way without a proxy has none for the proxies' CPU time.
type Figure = fn(&Figures) -> Option<f64>;

const PER_SECOND: Figure = |figures| Some(figures.per_second);
const PER_PROXY_SECOND: Figure = |figures| Some(1.0 / figures.proxy?);
const PER_TOTAL_SECOND: Figure = |figures| Some(1.0 / figures.everybody);

/// Ratios whose targets apply to the proxies' CPU time.
const EFFICIENCY: &[Ratio] = &[
    ("tunnel tcp", "haproxy tcp", Some(1.2)),
    ("tunnel http", "haproxy http", Some(1.2)),
    ("tunnel http", "haproxy http-tcp", Some(1.2)),
    ("tunnel http", "haproxy h2", Some(1.2)),
    ("tunnel tcp", "envoy tcp", None),
    ("tunnel http", "envoy http", None),
    ("tunnel http", "envoy h2", None),
];
/// Ratios whose targets apply to the rate.
const RATE: &[Ratio] = &[
    ("tunnel tcp", "plain tcp", Some(0.8)),
    ("tunnel http", "plain http", Some(0.8)),
    ("tunnel tcp", "haproxy tcp", None),
    ("tunnel http", "haproxy http", None),
];
/// Streams of HTTP/2 against a pool of connections.
const STREAMS: &[Ratio] = &[
    ("haproxy h2", "haproxy http", None),
    ("envoy h2", "envoy http", None),
    ("relay h2", "relay pool", None),
];

pub(crate) fn run() {
    if cfg!(debug_assertions) {
        println!("The backend and the relays are not optimised: this is a debug build.");
    }
    let lab = Lab::alone(&["sender", "receiver"]);
    Identity::make(lab.dir(), &lab.host(RECEIVER).ip.to_string());
    let backend = ways::backend(&lab, RECEIVER);
    let mut ways = vec![Way {
        host: SENDER,
        ..ways::direct(&lab, RECEIVER)
    }];
    let _agents = pairs::sidecars(&lab, &mut ways);
    let _haproxies = pairs::haproxies(&lab, &mut ways);
    let _envoys = pairs::envoys(&lab, &mut ways);
    let _relays = pairs::relays(&lab, &mut ways);
    ways.retain(|way| pairs::is_selected("TUNNELS_WAYS", way.name));
    pairs::pin(backend.pid(), RECEIVER);
    // The client inherits the core of this process.
    usage::pin(std::process::id(), SENDER);

    // Only on request, and before the part `connections` limits TIME_WAIT.
    if std::env::var("TUNNELS_PARTS").is_ok_and(|parts| parts.contains("sustained")) {
        sustained::run(&lab, &ways);
    }
    let backends = [backend.pid()];
    let rounds =
        Rounds::new(&lab, &backends, "TUNNELS").without_start(ways::direct(&lab, RECEIVER).at);
    for (part, load, ratios, target) in [
        ("small", SMALL, EFFICIENCY, "per CPU s of proxies"),
        ("large", LARGE, EFFICIENCY, "per CPU s of proxies"),
        ("connections", CONNECTIONS, RATE, "per s"),
    ] {
        if pairs::is_selected("TUNNELS_PARTS", part) {
            let taken = rounds.run(&ways, load);
            print_figures(load, &ways, &taken);
            print_ratios(&[ratios, STREAMS].concat(), target, &ways, &taken);
        }
    }
}

fn print_figures(load: Load, ways: &[Way], taken: &[Vec<Figures>]) {
    println!(
        "\n{}. Medians; in brackets the least and the largest of a round.\n",
        load.title
    );
    println!("| way | requests/s | per CPU s of proxies | of client, proxies and backend | p99 |");
    println!("|---|---|---|---|---|");
    for (way, rounds) in ways.iter().zip(taken) {
        let median = Figures::median(rounds);
        let cells = [PER_SECOND, PER_PROXY_SECOND, PER_TOTAL_SECOND].map(|figure| {
            let each: Vec<f64> = rounds.iter().filter_map(figure).collect();
            with_spread(figure(&median), &each, 0)
        });
        println!(
            "| {} | {} | {:.2} ms |",
            way.name,
            cells.join(" | "),
            median.p99 * 1e3
        );
    }
}

fn print_ratios(ratios: &[Ratio], target: &str, ways: &[Way], taken: &[Vec<Figures>]) {
    println!("\n| ratio | per s | per CPU s of proxies | of all | wanted, {target} |");
    println!("|---|---|---|---|---|");
    let rounds_of = |name: &str| Some(&taken[ways.iter().position(|way| way.name == name)?]);
    for (one, other, wanted) in ratios {
        let Some((ones, others)) = rounds_of(one).zip(rounds_of(other)) else {
            continue;
        };
        let cells = [PER_SECOND, PER_PROXY_SECOND, PER_TOTAL_SECOND].map(|figure| {
            let ratio = |(a, b): (&Figures, &Figures)| Some(figure(a)? / figure(b)?);
            let each: Vec<f64> = ones.iter().zip(others).filter_map(ratio).collect();
            let median = ratio((&Figures::median(ones), &Figures::median(others)));
            with_spread(median, &each, 2)
        });
        let wanted = wanted.map_or_else(|| "–".to_owned(), |least| format!("≥ {least}"));
        println!("| {one} : {other} | {} | {wanted} |", cells.join(" | "));
    }
}
