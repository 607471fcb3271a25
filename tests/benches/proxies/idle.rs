//! Memory of a proxy with idle client connections.

use std::{
    io,
    net::TcpStream,
    time::{Duration, Instant},
};

use blackbox::{Host, Lab, usage};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::ways::{self, Way};

const WANTED: u64 = 10_000;
/// A connection takes two files, and the built-in proxy reserves a share of its limit for other uses.
const FILES_PER_CONNECTION: u64 = 3;
/// Connections of the readiness probes.
const FORMER_FILES: usize = 8;
/// A proxy may release buffers of clients that are idle for a while.
const QUIET: Duration = Duration::from_secs(8);
const SETTLED: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) fn run() {
    let connections = connections();
    println!(
        "\nResident memory with {connections} connections that have sent nothing, each line a fresh process:\n"
    );
    println!("| proxy | before | with them | for each | {QUIET:?} later | for each |");
    println!("|---|---|---|---|---|---|");
    for mode in [0, 1] {
        with_lab(|lab| {
            let (_agent, ways) = ways::builtin(lab, 0);
            measure(lab.host(0), &ways[mode], connections);
        });
        with_lab(|lab| {
            let (_process, ways) = ways::haproxy(lab, 0);
            measure(lab.host(0), &ways[mode], connections);
        });
    }
    with_lab(|lab| {
        if let Some((_process, way)) = ways::envoy(lab, 0) {
            measure(lab.host(0), &way, connections);
        }
    });
}

fn with_lab(act: impl FnOnce(&Lab)) {
    let lab = Lab::exclusive(&["plain"]);
    let _backend = ways::backend(&lab, 0);
    act(&lab);
}

/// Raises the limit of open files for this process and its children as far as possible, and returns it.
pub(crate) fn raise_open_files_limit() -> Rlimit {
    let mut limit = getrlimit(Resource::Nofile);
    let wanted = WANTED * FILES_PER_CONNECTION;
    if limit.maximum.is_some_and(|maximum| maximum < wanted) {
        let higher = Rlimit {
            current: Some(wanted),
            maximum: Some(wanted),
        };
        // Requires a privilege. Without it the limit stays.
        let _ = setrlimit(Resource::Nofile, higher);
    }
    limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    setrlimit(Resource::Nofile, limit).unwrap();
    limit
}

/// Number of connections that the limit of open files allows.
fn connections() -> usize {
    let limit = raise_open_files_limit();
    let possible = limit.maximum.unwrap_or(u64::MAX) / FILES_PER_CONNECTION;
    if possible < WANTED {
        println!(
            "no process may have more than {} open files",
            limit.maximum.unwrap_or_default()
        );
    }
    usize::try_from(possible.min(WANTED)).unwrap()
}

fn measure(host: &Host, way: &Way, count: usize) {
    let proxy = way.proxy.unwrap();
    let before = usage::resident_kib(proxy);
    let files = usage::open_files(proxy);
    let streams: io::Result<Vec<TcpStream>> =
        host.within(|| (0..count).map(|_| TcpStream::connect(way.at)).collect());
    let streams = streams.unwrap();
    // A few of the connections that were open before may be closed by now.
    let all_there = || usage::open_files(proxy) + FORMER_FILES >= files + count;
    let after = settled(proxy, all_there);
    std::thread::sleep(QUIET);
    let later = usage::resident_kib(proxy);
    let each = |memory: u64| memory.saturating_sub(before) as f64 / streams.len() as f64;
    println!(
        "| {} | {before} KiB | {after} KiB | {:.2} KiB | {later} KiB | {:.2} KiB |",
        way.name,
        each(after),
        each(later),
    );
}

/// Resident memory once all connections are open and it no longer grows.
fn settled(proxy: u32, all_there: impl Fn() -> bool) -> u64 {
    let start = Instant::now();
    loop {
        let memory = usage::resident_kib(proxy);
        std::thread::sleep(SETTLED);
        if all_there() && usage::resident_kib(proxy) <= memory {
            return memory;
        }
        assert!(start.elapsed() < TIMEOUT, "not all connections arrive");
    }
}
