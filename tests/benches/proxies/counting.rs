//! Cost of the traffic figures for the built-in proxy: with the page closed, with it open, and in an earlier build.

use std::{
    path::PathBuf,
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::{Duration, Instant},
};

use blackbox::{Lab, sidecar};

use crate::{
    rounds::{self, CONNECTIONS, Figures, Rounds, SMALL},
    ways::{self, Way},
};

const NAMES: [&str; 3] = ["closed", "open", "before"];
/// Interval of the page's requests in a small cluster.
const REFRESH: Duration = Duration::from_secs(2);

pub(crate) fn run() {
    let lab = Lab::alone(&NAMES);
    let before = std::env::var_os("SIDECAR_BIN_BEFORE").map(PathBuf::from);
    let programs = [Some(sidecar()), Some(sidecar()), before];
    let hosts = programs
        .iter()
        .flatten()
        .enumerate()
        .map(|(host, program)| {
            let backend = ways::backend(&lab, host);
            (backend, ways::builtin(&lab, host, program))
        });
    let hosts = Vec::from_iter(hosts);
    let backends = Vec::from_iter(hosts.iter().map(|(backend, _)| backend.pid()));
    let (rounds, watched) = (Rounds::new(&lab, &backends, "PROXIES"), &hosts[1].1.0);
    let (end_tx, end_rx) = mpsc::channel::<()>();
    thread::scope(|scope| {
        scope.spawn(move || {
            let topics = "/api/v2/events?topics=changes,hosts,agent,traffic";
            let _events = watched.host.stream(watched.api_address(), topics).unwrap();
            while end_rx.recv_timeout(REFRESH) == Err(RecvTimeoutError::Timeout) {
                assert_eq!(watched.api("/api/v2/traffic").unwrap().status, 200);
            }
        });
        println!(
            "\nCalls per CPU second of the proxy: median of the rounds' ratios, the least and the largest.\n"
        );
        println!("| load | page open : closed | page closed : build before |\n|---|---|---|");
        let (began, used) = (Instant::now(), watched.processor_time());
        for (mode, load) in [(1, SMALL), (0, CONNECTIONS)] {
            let ways: Vec<Way> = hosts
                .iter()
                .map(|(_, (_, ways))| ways[mode].clone())
                .collect();
            let taken = rounds.run(&ways, load);
            let before = taken.get(2).map_or(&[][..], |rounds| rounds);
            let (open, closed) = (ratio(&taken[1], &taken[0]), ratio(&taken[0], before));
            println!("| {}: {} | {open} | {closed} |", ways[0].name, load.title);
        }
        let share = (watched.processor_time() - used).div_duration_f64(began.elapsed());
        println!(
            "\nWith the page open, the agent takes {:.2} % of a processor.",
            share * 100.0
        );
        drop(end_tx);
    });
}

fn ratio(one: &[Figures], other: &[Figures]) -> String {
    let rounds = one.iter().zip(other);
    let mut ratios =
        Vec::from_iter(rounds.filter_map(|(one, other)| Some(other.proxy? / one.proxy?)));
    ratios.sort_by(f64::total_cmp);
    rounds::with_spread(ratios.get(ratios.len() / 2).copied(), &ratios, 3)
}
