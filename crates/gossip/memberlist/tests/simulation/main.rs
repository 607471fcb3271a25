//! Runs a range of seeds (a *band*) through the simulator. [`Scenario`] derives a complete run from
//! its seed: a cluster with its settings, a chaos phase, a calm phase, and fault scenarios with
//! time bounds. The same seed gives the same run, bit for bit, so a seed is a bug report.
//! `memberlist::sim` lists the properties.
//!
//! | module | responsibility |
//! | --- | --- |
//! | `options`, `nemesis` | choice of settings and faults |
//! | `scenario`, `fault_scenarios`, `relay_scenario` | course of a run, and the conditions at its end |
//!
//! | variable | effect |
//! | --- | --- |
//! | `SIM_SEEDS` | number of seeds in the band, default 3 |
//! | `FULL_SUITE` | raises that default to 18 |
//! | `SIM_FIRST` | first seed of the band, default 0 |
//! | `SIM_ALL` | continue after a failure, to report all of them |
//! | `SIM_SEED` | the seed that `replay` prints in full; without it `replay` is ignored |

mod fault_scenarios;
mod nemesis;
mod options;
mod relay_scenario;
mod scenario;

use std::{ops::Range, sync::mpsc::sync_channel, thread, time::Instant};

use memberlist::sim::SimEventCounts;

use self::fault_scenarios::FaultScenario;
use self::scenario::{Report, Scenario};

/// Number of seeds that a plain `cargo test` runs. The full suite runs `FULL_BAND`.
const BAND: u64 = 3;
const FULL_BAND: u64 = 18;
/// With at least this many seeds, every kind of fault must occur in some run.
const BAND_MIN: u64 = 36;

fn number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok()
}

fn describe_failure(report: &Report) -> String {
    let Report {
        seed, violation, ..
    } = report;
    format!(
        "seed {seed}: {violation:?}\nreplay: SIM_SEED={seed} cargo test -p memberlist --test \
         simulation replay -- --ignored --nocapture"
    )
}

/// Returns the reports of these seeds in order, from as many threads as there are processors.
fn reports(seeds: Range<u64>) -> impl Iterator<Item = Report> {
    let workers = thread::available_parallelism().map_or(1, usize::from);
    let workers: Vec<_> = (0..workers)
        .map(|worker| {
            let own = seeds.clone().skip(worker).step_by(workers);
            // Each worker is only one report ahead: the loop ends at the first failure.
            let (report_tx, report_rx) = sync_channel(1);
            thread::spawn(move || {
                let mut reports = own.map(|seed| Scenario::new(seed).run());
                while reports
                    .next()
                    .is_some_and(|report| report_tx.send(report).is_ok())
                {}
            });
            report_rx
        })
        .collect();
    (0..workers.len())
        .cycle()
        .map_while(move |worker| workers[worker].recv().ok())
}

#[test]
fn band() {
    let first = number("SIM_FIRST").unwrap_or(0);
    let is_full = std::env::var_os("FULL_SUITE").is_some();
    let seeds = number("SIM_SEEDS").unwrap_or(if is_full { FULL_BAND } else { BAND });
    let begin = Instant::now();
    let mut total = SimEventCounts::default();
    let mut virtual_seconds = 0.0;
    let mut failures = Vec::new();
    let mut reported = 0;
    for report in reports(first..first + seeds) {
        let seed = report.seed;
        reported += 1;
        if let Some(violation) = &report.violation {
            // One line for machines, then one for humans.
            println!(
                "SIM-VIOLATION seeds={} invariant={}",
                seed - first + 1,
                violation.invariant
            );
            failures.push(describe_failure(&report));
            if number("SIM_ALL").is_none() {
                break;
            }
        }
        total.absorb(&report.counts);
        virtual_seconds += report.elapsed.as_secs_f64();
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    assert_eq!(reported, seeds, "a simulation panicked, see above");
    let wall = begin.elapsed().as_secs_f64();
    println!("{seeds} seeds, {virtual_seconds:.0} virtual seconds in {wall:.1}");
    for (name, count) in total.rows() {
        println!("{name:>30} {count}");
    }
    if seeds >= BAND_MIN {
        let vacuous: Vec<&str> = total
            .rows()
            .into_iter()
            .filter(|(_, count)| *count == 0)
            .map(|(name, _)| name)
            .collect();
        if !vacuous.is_empty() {
            println!("SIM-VIOLATION seeds={seeds} invariant=non-vacuity: {vacuous:?}");
            panic!("counters that stayed zero: {vacuous:?}");
        }
    }
}

#[test]
#[ignore = "shows the seed SIM_SEED in full; the band has the others"]
fn replay() {
    let seed = number("SIM_SEED").unwrap_or(1);
    let report = Scenario::new(seed).run();
    println!("{:#?}", report.options);
    for line in &report.log {
        println!("{line}");
    }
    for (name, count) in report.counts.rows() {
        println!("{name:>30} {count}");
    }
    println!("trace {:016x}", report.trace_hash);
    assert!(report.violation.is_none(), "{}", describe_failure(&report));
}

#[test]
fn seed_replays_the_same_run() {
    let [one, two, other] = [2, 2, 3].map(|seed| Scenario::new(seed).run());
    assert_eq!(one.trace_hash, two.trace_hash);
    assert_ne!(one.trace_hash, other.trace_hash);
    assert_eq!((one.counts, one.log), (two.counts, two.log));
}

#[test]
fn consecutive_seeds_cover_every_fault_scenario() {
    let mut fault_scenarios: Vec<FaultScenario> = (0..FaultScenario::ALL.len() as u64)
        .flat_map(|seed| Scenario::new(seed).options().fault_scenarios.clone())
        .collect();
    fault_scenarios.sort_by_key(|fault_scenario| format!("{fault_scenario:?}"));
    fault_scenarios.dedup();
    assert_eq!(fault_scenarios.len(), FaultScenario::ALL.len());
}
