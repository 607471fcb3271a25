//! The cost of sticky routes with 100 instances, against the same route without the label.

use blackbox::{AgentBuilder, Lab, PROXY_IP};

use crate::{
    rounds::{self, Load, Rounds, SMALL},
    usage,
    ways::{self, Way},
};

const INSTANCES: u8 = 100;
/// Values of the label. Clients without the proxy's cookie get one with each response, which is its most costly case.
const LABELS: [&str; 4] = ["false", "cookie", "cookie:id", "client"];
const FIRST_PORT: u16 = 9100;

pub(crate) fn run() {
    let lab = Lab::alone(&["plain"]);
    let backend = ways::backend(&lab, 0);
    let mut services = Vec::new();
    for (label, port) in LABELS.into_iter().zip(FIRST_PORT..) {
        for number in 1..=INSTANCES {
            let mut target = ways::target(label, "http", port);
            target["Service"]["Sticky"] = label.into();
            target["Service"]["Ports"][0]["IP"] = format!("127.0.1.{number}").into();
            services.push(target);
        }
    }
    let _agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_PROXY_THREADS", "1")
        .services(&services)
        .start();
    let ways = Vec::from_iter(LABELS.into_iter().zip(FIRST_PORT..).map(|(name, port)| {
        let at = (PROXY_IP, port).into();
        ways::serves(lab.host(0), at);
        Way {
            name,
            host: 0,
            at,
            proxies: vec![ways::worker(lab.host(0))],
        }
    }));
    usage::pin(ways[0].proxies[0], 0);
    let load = Load {
        header: Some("Cookie: theme=dark; id=4711"),
        ..SMALL
    };
    let taken = Rounds::new(&lab, &[backend.pid()], "PROXIES").run(&ways, load);
    println!(
        "\n| Sticky, {INSTANCES} instances | CPU time of a request, against no label |\n|---|---|"
    );
    for (way, rounds) in ways.iter().zip(&taken).skip(1) {
        let pairs = rounds.iter().zip(&taken[0]);
        let mut ratios =
            Vec::from_iter(pairs.filter_map(|(sticky, plain)| Some(sticky.proxy? / plain.proxy?)));
        ratios.sort_by(f64::total_cmp);
        println!(
            "| {} | {} |",
            way.name,
            rounds::with_spread(Some(ratios[ratios.len() / 2]), &ratios, 2)
        );
    }
}
