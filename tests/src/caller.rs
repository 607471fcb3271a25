//! A load generator that sends known requests to `lab-backend` at service ports, and prints what it
//! has measured.
//!
//! Of 20 requests, one fails and one takes [`SLOW_FACTOR`] times as long as the others. The rate does not depend on the
//! responses.

use std::{
    collections::BTreeMap,
    io::Write as _,
    process::ExitCode,
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    task::JoinSet,
};

use crate::{PROXY_IP, traffic::Response};

/// Delay of the slow requests, relative to the others.
pub const SLOW_FACTOR: u64 = 5;
const KINDS: u32 = 20;

/// Results at one port. The program prints them by port, as JSON.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct PortStats {
    /// Responses with a status from 500.
    pub errors: u64,
    /// Time of each request until its response.
    pub millis: Vec<f64>,
}

/// Entry point of the program. Its arguments are the rate for each port, the duration, and each port with the delay of
/// its responses.
///
/// # Panics
/// When an argument is wrong, or a request gets no response.
pub fn main() -> ExitCode {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [per_second, seconds] = [0, 1].map(|index| arguments[index].parse().expect("a number"));
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.enable_all().build().expect("a runtime");
    let mut ports = JoinSet::new();
    for argument in &arguments[2..] {
        let (port, delay) = argument.split_once(':').expect("PORT:MS");
        let (port, delay) = (port.parse().expect("a port"), delay.parse().expect("MS"));
        let calls = async move { (port, call(port, delay, per_second, seconds).await) };
        ports.spawn_on(calls, runtime.handle());
    }
    let measured = BTreeMap::from_iter(runtime.block_on(ports.join_all()));
    let json = serde_json::to_string(&measured).expect("plain values");
    writeln!(std::io::stdout(), "{json}").map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

async fn call(port: u16, delay_ms: u64, per_second: u32, seconds: u32) -> PortStats {
    let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
    let (idle, mut requests) = (Arc::<Mutex<Vec<TcpStream>>>::default(), JoinSet::new());
    for number in 0..per_second * seconds {
        ticks.tick().await;
        let path = match number % KINDS {
            3 => format!("/after/{}", delay_ms * SLOW_FACTOR),
            7 => "/fail".to_owned(),
            _ => format!("/after/{delay_ms}"),
        };
        let idle = idle.clone();
        requests.spawn(async move {
            let kept = idle.lock().expect("no panic").pop();
            let mut stream = match kept {
                Some(stream) => stream,
                None => TcpStream::connect((PROXY_IP, port)).await.expect("a proxy"),
            };
            let sent = Instant::now();
            let status = exchange(&mut stream, &path).await;
            idle.lock().expect("no panic").push(stream);
            (status, sent.elapsed())
        });
    }
    let mut measured = PortStats::default();
    for (status, time) in requests.join_all().await {
        measured.errors += u64::from(status >= 500);
        measured.millis.push(time.as_secs_f64() * 1e3);
    }
    measured
}

async fn exchange(stream: &mut TcpStream, path: &str) -> u16 {
    let (request, mut read) = (format!("GET {path} HTTP/1.1\r\nHost: lab\r\n\r\n"), vec![]);
    let sent = stream.write_all(request.as_bytes()).await;
    sent.expect("an open connection");
    loop {
        assert!(stream.read_buf(&mut read).await.expect("a response") > 0);
        if let Some(response) = Response::parse(&read).expect("HTTP") {
            return response.status;
        }
    }
}
