//! The head of the report, and the choice of its parts.

mod databases;
mod exchanges;
mod idle;
mod propagation;
mod rounds;
mod table;
mod tunnel;

use std::{fs, process::Command, thread, time::Instant};

use blackbox::builds;

const USUAL_PARTS: &str = "propagation,idle,streams,tunnel,databases";

pub(crate) fn run() {
    let names = std::env::var("HEADLINE_PARTS");
    let names = names.as_deref().unwrap_or(USUAL_PARTS);
    let parts = Vec::from_iter(names.split(',').map(|name| (name, part(name))));
    print_head();
    let mut times = Vec::new();
    for (name, run) in parts {
        let start = Instant::now();
        run();
        times.push(format!("{name} {} s", start.elapsed().as_secs()));
    }
    println!("\nThe parts took: {}.", times.join(", "));
}

fn part(name: &str) -> fn() {
    match name {
        "propagation" => propagation::run,
        "idle" => idle::cluster,
        "streams" => idle::event_streams,
        "tunnel" => tunnel::run,
        "databases" => databases::run,
        "vpns" => databases::run_with_vpns,
        other => panic!("HEADLINE_PARTS has {other:?}, expected one of {USUAL_PARTS},vpns"),
    }
}

fn print_head() {
    let cores = thread::available_parallelism().unwrap();
    let date = output(Command::new("date").arg("+%F"));
    let description = output(Command::new("lscpu").env("LC_ALL", "C"));
    let mut lines = description.lines();
    let model = lines.find_map(|line| line.trim().strip_prefix("Model name:"));
    let model = model.unwrap_or("an unknown processor").trim();
    println!("{date}, {cores} cores of {model}\n");
    for (build, program) in builds() {
        let version = output(Command::new(&program).arg("--version"));
        let bytes = fs::metadata(&program).unwrap().len();
        println!("- {build}: {version}, {bytes} bytes");
    }
    println!("\nA cell has the median, and in brackets the least and the largest value.");
}

fn output(command: &mut Command) -> String {
    let output = command.output();
    let output = output.unwrap_or_else(|error| panic!("{command:?}: {error}"));
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
