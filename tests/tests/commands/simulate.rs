//! `sidecar simulate`: table, JSON and chart output, and errors that name the invalid argument.

use std::{fs, process::Command};

use crate::fixtures::cluster::{Run, assert_contains};

fn simulate(flags: &str) -> Run {
    let mut command = Command::new(blackbox::sidecar());
    command.arg("simulate").args(flags.split_whitespace());
    Run::of(command.output().expect("the program starts"))
}

#[test]
fn simulate_prints_json_report() {
    let flags = "--hosts 12 --services 2 --scenario churn --rate 5 --duration 2 --json --seed 7";
    let report = simulate(flags).json(0);
    for measured in ["cpu_s", "wall_s", "peak_memory_mib"] {
        assert!(report["totals"].get(measured).is_some(), "{report}");
    }
    assert_eq!(report["settings"]["hosts"], 12);
    assert_eq!(report["spread"]["missing"], 0);
    assert_eq!(report["totals"]["lost_services"], 0);
}

#[test]
fn simulate_prints_table_and_writes_plot() {
    let directory = tempfile::tempdir().unwrap();
    let plot = directory.path().join("change.svg").display().to_string();
    simulate(&format!(
        "--hosts 9 --scenario change --duration 2 --plot {plot}"
    ))
    .assert_prints(0, &["9 hosts, 10 services each", "until every host knows"]);
    let svg = fs::read_to_string(&plot).expect("the plot is written");
    assert!(svg.starts_with("<svg ") && svg.trim_end().ends_with("</svg>"));
}

#[test]
fn simulate_names_invalid_argument() {
    for (flags, parts) in [
        ("--hosts 1", &["--hosts", "2..=16000"][..]),
        ("--hosts 20000", &["--hosts", "2..=16000"]),
        ("--scenario earthquake", &["--scenario", "earthquake"]),
        ("--network carrier-pigeon", &["--network", "carrier-pigeon"]),
        ("--duration soon", &["--duration", "soon"]),
        ("--hosts 2 --duration 1 --plot /no/a.svg", &["/no/a.svg"]),
    ] {
        let run = simulate(flags);
        assert_ne!(run.code, Some(0), "{flags}");
        assert_contains(&run.stderr, parts);
    }
}
