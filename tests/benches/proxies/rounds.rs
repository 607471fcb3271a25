//! Interleaved measurements of data paths.

use std::time::Duration;

use blackbox::{Lab, usage};

use crate::{ways::Way, wrk};

pub(crate) const SMALL: Load = Load {
    title: "A body of 6 bytes over 64 connections, keep-alive",
    path: "/",
    connections: 64,
    closes: false,
};
pub(crate) const CONNECTIONS: Load = Load {
    title: "A connection for each request, 64 at a time",
    closes: true,
    ..SMALL
};
pub(crate) const LARGE: Load = Load {
    title: "Bodies of 1 MiB over 16 connections",
    path: "/large",
    connections: 16,
    closes: false,
};
pub(crate) const LARGE_MB: f64 = blackbox::backend::LARGE_BYTES as f64 / 1e6;

/// Requests of the client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) title: &'static str,
    pub(crate) path: &'static str,
    pub(crate) connections: u32,
    /// Whether each request has a connection of its own.
    pub(crate) closes: bool,
}

/// Figures of one data path in one round, and later their medians.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Figures {
    pub(crate) per_second: f64,
    pub(crate) p99: f64,
    /// CPU seconds per request of the proxy, if it is a process.
    pub(crate) proxy: Option<f64>,
    /// CPU seconds per request of client, proxy and backend together.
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
}

impl<'lab> Rounds<'lab> {
    pub(crate) fn new(lab: &'lab Lab, backends: &'lab [u32]) -> Self {
        let variable = |name: &str| std::env::var(format!("PROXIES_{name}"));
        Self {
            lab,
            backends,
            count: variable("ROUNDS").map_or(5, |number| number.parse().unwrap()),
            seconds: variable("SECONDS").map_or(4, |number| number.parse().unwrap()),
        }
    }

    /// Returns the figures of each round for each data path. The paths take turns.
    pub(crate) fn run(&self, ways: &[Way], load: Load) -> Vec<Vec<Figures>> {
        if load.closes {
            // Otherwise closed connections would occupy all ports for a minute.
            for host in self.lab.hosts() {
                host.output(&["sysctl", "-w", "net.ipv4.tcp_max_tw_buckets=64"]);
            }
        }
        // Warm-up: fills caches and grows buffers.
        for way in ways {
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
        let of_proxy = || way.proxy.map_or(Duration::ZERO, usage::cpu_time);
        let others = || usage::children_cpu_time() + usage::cpu_time(self.backends[way.host]);
        let (proxy_before, others_before) = (of_proxy(), others());
        let report = wrk::run(
            host,
            way.at,
            load.path,
            load.connections,
            seconds,
            load.closes,
        );
        let proxy = (of_proxy() - proxy_before).as_secs_f64() / report.requests;
        Figures {
            per_second: report.per_second,
            p99: report.p99.as_secs_f64(),
            proxy: way.proxy.map(|_| proxy),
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
