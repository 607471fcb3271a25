//! CPU time of the built-in proxy for many kinds of traffic, beside that of the best peer.

mod client;
mod contenders;
mod rows;
mod server;

use std::{env, net::SocketAddr, sync::mpsc, thread, time::Duration};

use blackbox::{Lab, usage};
use tokio::{runtime, sync::oneshot};

use self::{
    contenders::{Contender, Program, SERVER},
    rows::{Row, Service, Setup},
};
use crate::{envoy, idle, rounds::with_spread};

/// Connections with which the memory of an idle client is measured.
const IDLE_CLIENTS: usize = 500;

pub(crate) fn run() {
    let variable = |name: &str, default: &str| {
        env::var(format!("PROXIES_{name}")).unwrap_or_else(|_| default.to_owned())
    };
    let rounds: usize = variable("ROUNDS", "5").parse().unwrap();
    let [sizes, counts] = ["SIZES", "COUNTS"].map(|name| variable(name, "1").parse().unwrap());
    let haproxies = Vec::from_iter(variable("HAPROXY", "haproxy").split(',').map(str::to_owned));
    let (wanted, has_envoy) = (variable("ROWS", ""), envoy::is_installed());
    let mut rows = rows::all();
    rows.retain(|row| wanted.split(',').any(|part| row.name.contains(part)));
    idle::raise_open_files_limit();

    println!(
        "\nMicroseconds of the proxy's CPU time for a call. A ratio above 1 means that ours is lower:\n"
    );
    println!("| traffic | built-in | best peer | its name | ratio |\n|---|--:|--:|---|--:|");
    let (mut ratios, mut memory) = (Vec::new(), Vec::new());
    for rows in rows.chunk_by(|one, other| one.setup == other.setup) {
        let setup = rows[0].setup;
        let mut services = Vec::from_iter(rows.iter().map(|row| row.service));
        services.sort_by_key(|service| *service as u16);
        services.dedup();
        let programs = Program::all(setup, &haproxies, has_envoy);
        with_contenders(setup, &programs, &services, |lab, contenders| {
            // First, since a proxy would reuse the memory of earlier clients.
            if setup == Setup::Plain && services.contains(&Service::H2) {
                memory.extend(
                    contenders
                        .iter()
                        .map(|contender| idle_memory(lab, contender)),
                );
            }
            ratios.extend(
                rows.iter()
                    .map(|row| compare(lab, contenders, row.scaled(sizes, counts), rounds)),
            );
        });
    }
    let mean = ratios.iter().map(|ratio| ratio.ln()).sum::<f64>() / ratios.len() as f64;
    println!("| geometric mean | | | | {:.2} |", mean.exp());
    if !memory.is_empty() {
        println!("\nKiB for an idle client of HTTP/2: {}.", memory.join("; "));
    }
}

fn with_contenders(
    setup: Setup,
    programs: &[Program],
    services: &[Service],
    act: impl FnOnce(&Lab, &[Contender]),
) {
    let names = Vec::from_iter((0..=programs.len()).map(|number| format!("host{number}")));
    let lab = Lab::exclusive(&Vec::from_iter(names.iter().map(String::as_str)));
    // Otherwise a round would inherit the closed connections of earlier ones.
    for host in lab.hosts() {
        host.output(&["sysctl", "-w", "net.ipv4.tcp_max_tw_buckets=0"]);
    }
    contenders::write_certificate(&lab);
    thread::scope(|scope| {
        let ((_stop_tx, stop_rx), (started_tx, started_rx)) =
            (oneshot::channel::<()>(), mpsc::channel());
        scope.spawn(|| {
            on_host(&lab, SERVER, async move {
                server::start().await.unwrap();
                started_tx.send(()).unwrap();
                drop(stop_rx.await);
            });
        });
        started_rx.recv().unwrap();
        let numbered = programs.iter().zip(SERVER + 1..);
        let contenders = Vec::from_iter(
            numbered.map(|(program, host)| program.start(&lab, host, setup, services)),
        );
        // Waking another core costs more than waking this one, so all get the same places.
        for contender in contenders.iter().filter(|_| setup != Setup::Threads) {
            for (side, pid) in contender.pids.iter().enumerate() {
                usage::pin(*pid, core(side));
            }
        }
        act(&lab, &contenders);
    });
}

fn core(number: usize) -> usize {
    number % thread::available_parallelism().unwrap()
}

/// Runs `work` in a thread of its own, away from the core of the first proxy.
fn on_host<T: Send>(lab: &Lab, host: usize, work: impl Future<Output = T> + Send) -> T {
    lab.host(host).within(|| {
        usage::pin_thread(core(if host == SERVER { 3 } else { 1 }));
        runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .unwrap()
            .block_on(work)
    })
}

fn address(contender: &Contender, service: Service) -> SocketAddr {
    (contender.entrance, service as u16).into()
}

fn idle_memory(lab: &Lab, contender: &Contender) -> String {
    let resident = || usage::memory_kib(contender.pids[0], "RssAnon") as f64;
    let open = || client::open_quiet(address(contender, Service::H2), IDLE_CLIENTS);
    let kib = on_host(lab, contender.host, async {
        // The first ones also fill the proxy's pools.
        let (_first, before) = (open().await.unwrap(), resident());
        let _second = open().await.unwrap();
        (resident() - before) / IDLE_CLIENTS as f64
    });
    format!("{} {kib:.0}", contender.name)
}

/// Prints a row, and returns its ratio.
fn compare(lab: &Lab, contenders: &[Contender], row: Row, rounds: usize) -> f64 {
    let serving = contenders
        .iter()
        .filter(|contender| contender.services.contains(&row.service));
    let mut taken = Vec::from_iter(serving.map(|contender| (contender, Vec::new())));
    for round in 0..rounds {
        // Each round begins with another contender: the speed of a shared machine may change at their pace.
        for step in 0..taken.len() {
            let number = (round + step) % taken.len();
            let (contender, samples) = &mut taken[number];
            let at = address(contender, row.service);
            let spent = || -> Duration {
                contender
                    .pids
                    .iter()
                    .copied()
                    .map(usage::exact_cpu_time)
                    .sum()
            };
            let measured = on_host(lab, contender.host, async {
                let _quiet = client::open_quiet(at, row.quiet).await?;
                client::measure(at, row.load, row.connections, spent).await
            });
            samples.push(measured.unwrap_or_else(|error| {
                assert!(number > 0, "{}: {error}", row.name);
                println!(
                    "| {} | | | {} failed: {error} | |",
                    row.name, contender.name
                );
                f64::INFINITY
            }));
        }
    }
    let ((_, ours), peers) = taken.split_first().unwrap();
    let best = peers
        .iter()
        .min_by(|one, other| median(&one.1).total_cmp(&median(&other.1)));
    let (peer, theirs) = best.unwrap();
    let ratios = Vec::from_iter(theirs.iter().zip(ours).map(|(theirs, ours)| theirs / ours));
    let ratio = median(&ratios);
    println!(
        "| {} | {:.1} | {:.1} | {} | {} |",
        row.name,
        median(ours),
        median(theirs),
        peer.name,
        with_spread(Some(ratio), &ratios, 2)
    );
    ratio
}

fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}
