//! Interleaved measurements of data paths.

use std::{
    net::SocketAddr,
    path::Path,
    thread,
    time::{Duration, Instant},
};

use blackbox::{Lab, usage};

use crate::{ways::Way, wrk};

pub(crate) const SMALL: Load = Load {
    title: "A body of 6 bytes over 64 connections, keep-alive",
    path: "/",
    connections: 64,
    header: None,
};
pub(crate) const CONNECTIONS: Load = Load {
    title: "A connection for each request, 64 at a time",
    header: Some("Connection: close"),
    ..SMALL
};
pub(crate) const LARGE: Load = Load {
    title: "Bodies of 1 MiB over 16 connections",
    path: "/large",
    connections: 16,
    header: None,
};
pub(crate) const LARGE_MB: f64 = blackbox::backend::LARGE_BYTES as f64 / 1e6;

/// See [`Rounds::without_start`].
const START: Duration = Duration::from_secs(1);

/// Requests of the client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) title: &'static str,
    pub(crate) path: &'static str,
    pub(crate) connections: u32,
    pub(crate) header: Option<&'static str>,
}

/// Figures of one data path in one round, and later their medians.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Figures {
    pub(crate) per_second: f64,
    pub(crate) p50: f64,
    pub(crate) p99: f64,
    /// CPU seconds per request of the proxies, if they have processes.
    pub(crate) proxy: Option<f64>,
    /// CPU seconds per request of client, proxies and backend together.
    pub(crate) everybody: f64,
}

impl Figures {
    pub(crate) fn median(of: &[Self]) -> Self {
        let middle = |figure: &dyn Fn(&Self) -> f64| {
            let mut values: Vec<f64> = of.iter().map(figure).collect();
            values.sort_by(f64::total_cmp);
            values[values.len() / 2]
        };
        Self {
            per_second: middle(&|round| round.per_second),
            p50: middle(&|round| round.p50),
            p99: middle(&|round| round.p99),
            proxy: of[0]
                .proxy
                .map(|_| middle(&|round| round.proxy.unwrap_or_default())),
            everybody: middle(&|round| round.everybody),
        }
    }
}

/// Schedule of the measurements in a lab.
#[derive(Debug)]
pub(crate) struct Rounds<'lab> {
    lab: &'lab Lab,
    /// PID of the backend, by the host of its clients.
    backends: &'lab [u32],
    count: usize,
    seconds: u64,
    /// Address of the backend, if the start of each measurement is left out.
    counter: Option<SocketAddr>,
    /// Lua script of the client, which replaces the path and the header of a load.
    script: Option<&'lab Path>,
}

impl<'lab> Rounds<'lab> {
    /// Reads the variables `<prefix>_ROUNDS` and `<prefix>_SECONDS`.
    pub(crate) fn new(lab: &'lab Lab, backends: &'lab [u32], prefix: &str) -> Self {
        let variable = |name: &str| std::env::var(format!("{prefix}_{name}"));
        Self {
            lab,
            backends,
            count: variable("ROUNDS").map_or(5, |number| number.parse().unwrap()),
            seconds: variable("SECONDS").map_or(4, |number| number.parse().unwrap()),
            counter: None,
            script: None,
        }
    }

    /// Leaves the start of each measurement out of the rate and the proxies' CPU time. The client opens its connections
    /// anew each time, and their TLS handshakes would count against proxies that need one for each. The backend at this
    /// address counts the remaining requests.
    pub(crate) fn without_start(self, backend: SocketAddr) -> Self {
        let counter = Some(backend);
        Self { counter, ..self }
    }

    /// Takes the requests from a Lua script.
    pub(crate) fn with_script(self, script: &'lab Path) -> Self {
        let script = Some(script);
        Self { script, ..self }
    }

    /// Returns the figures of each round for each data path. The paths take turns.
    pub(crate) fn run(&self, ways: &[Way], load: Load) -> Vec<Vec<Figures>> {
        if load.header == CONNECTIONS.header {
            // Otherwise closed connections would occupy all ports for a minute.
            for host in self.lab.hosts() {
                host.output(&["sysctl", "-w", "net.ipv4.tcp_max_tw_buckets=64"]);
            }
        }
        // Warm-up: fills caches and grows buffers. A measurement without its start needs none.
        for way in ways.iter().filter(|_| self.counter.is_none()) {
            self.measure(way, load, 1);
        }
        let mut taken = vec![Vec::new(); ways.len()];
        for round in 0..self.count {
            for step in 0..ways.len() {
                // Each round begins with another path: the speed of a shared machine may change at the pace of the rounds.
                let number = (round + step) % ways.len();
                taken[number].push(self.measure(&ways[number], load, self.seconds));
            }
        }
        taken
    }

    fn measure(&self, way: &Way, load: Load, seconds: u64) -> Figures {
        let host = self.lab.host(way.host);
        let proxies = || -> Duration { way.proxies.iter().copied().map(usage::processor).sum() };
        let others = || usage::ended_children() + usage::processor(self.backends[way.host]);
        let client = |seconds| match self.script {
            Some(script) => wrk::run_script(host, way.at, script, load.connections, seconds),
            None => wrk::run_with(
                host,
                way.at,
                load.path,
                load.connections,
                seconds,
                load.header,
            ),
        };
        let (mut proxies_before, others_before) = (proxies(), others());
        let (report, requests, per_second);
        if let Some(backend) = self.counter {
            let count = || -> f64 {
                host.get(backend, "/count")
                    .unwrap()
                    .body
                    .trim()
                    .parse()
                    .unwrap()
            };
            (report, requests, per_second) = thread::scope(|scope| {
                let client = scope.spawn(|| client(START.as_secs() + seconds));
                thread::sleep(START);
                let (counted, start) = (count(), Instant::now());
                proxies_before = proxies();
                let report = client.join().unwrap();
                let (elapsed, requests) = (start.elapsed(), count() - counted);
                (report, requests, requests / elapsed.as_secs_f64())
            });
        } else {
            report = client(seconds);
            (requests, per_second) = (report.requests, report.per_second);
        }
        let proxy = (proxies() - proxies_before).as_secs_f64() / requests;
        Figures {
            per_second,
            p50: report.p50.as_secs_f64(),
            p99: report.p99.as_secs_f64(),
            proxy: (!way.proxies.is_empty()).then_some(proxy),
            everybody: proxy + (others() - others_before).as_secs_f64() / report.requests,
        }
    }
}

pub(crate) fn medians(taken: &[Vec<Figures>]) -> Vec<Figures> {
    taken.iter().map(|rounds| Figures::median(rounds)).collect()
}

/// Formats a median with the least and the largest value of the rounds: `1.21 (1.18–1.25)`.
pub(crate) fn with_spread(median: Option<f64>, rounds: &[f64], digits: usize) -> String {
    let mut rounds = rounds.to_vec();
    rounds.sort_by(f64::total_cmp);
    match (median, &rounds[..]) {
        (Some(median), [least, .., largest]) => {
            format!("{median:.digits$} ({least:.digits$}–{largest:.digits$})")
        }
        (Some(only), _) => format!("{only:.digits$}"),
        (None, _) => "–".to_owned(),
    }
}
