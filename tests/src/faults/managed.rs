//! A managed database, which fails over by changing the address of its name.
//!
//! The steady host announces it from its static file, and only during the event. The laptop has the name server.

use std::{
    io::{Read as _, Write as _},
    net::{Ipv4Addr, TcpStream},
    thread::sleep,
    time::{Duration, Instant},
};

use rustix::process::Signal;
use serde_json::{Value, json};

use super::{
    STEP_TIMEOUT,
    cluster::{Cluster, lock},
    layout::{HOSTS, LAPTOP, STEADY_HOST},
    schedule::Event,
};
use crate::{Lab, NameServer, PROXY_IP, echo, eventually};

const PORT: u16 = 5_432;
const SERVICE_PORT: u16 = 10_086;
const PRIMARY: Server = Server {
    host: LAPTOP,
    greeting: "primary",
};
const STANDBY: Server = Server {
    host: STEADY_HOST,
    greeting: "standby",
};
/// A name that changes again within 5 min rotates, and its connections stay (`docs/discovery/failover.md`).
const ROTATES_WITHIN: Duration = Duration::from_secs(5 * 60);

/// A server that responds to the first message with its greeting, and echoes all others.
#[derive(Debug, Clone, Copy)]
struct Server {
    host: usize,
    greeting: &'static str,
}

#[derive(Debug)]
pub(super) struct ManagedDatabase {
    /// Time at which all hosts had followed the latest failback.
    failed_back: Option<Instant>,
}

impl ManagedDatabase {
    pub(super) fn start(lab: &Lab) -> Self {
        for Server { host, greeting } in [PRIMARY, STANDBY] {
            echo::serve(
                lab.host(host).listen((Ipv4Addr::UNSPECIFIED, PORT).into()),
                greeting,
            );
        }
        Self { failed_back: None }
    }
}

impl Cluster<'_> {
    pub(super) fn fail_over_by_dns(&self, event: &Event) {
        let mut database = lock(&self.managed);
        self.announce(event, "db.lab");
        let must_close = database
            .failed_back
            .is_none_or(|at| at.elapsed() > ROTATES_WITHIN);
        let names = NameServer::start(self.lab, LAPTOP, &[PRIMARY.host]);
        self.set_static_file(&json!([{
            "Service": {
                "Name": "managed", "ProxyMode": "tcp", "OnUnhealthy": "close",
                "Ports": [{ "Type": "tcp", "IP": "db.lab", "Port": PORT, "ServicePort": SERVICE_PORT }],
            },
            "Check": { "Type": "AlwaysSuccessful" },
        }]));
        let mut pool = self.await_pool(PRIMARY);
        for server in [STANDBY, PRIMARY] {
            names.point_to(&[server.host]);
            let former = std::mem::replace(&mut pool, self.await_pool(server));
            if must_close {
                for (name, connection) in HOSTS.iter().zip(&former) {
                    let what = format!("{name} closes its connection to the former address");
                    eventually(&what, STEP_TIMEOUT, || {
                        exchange(connection, "?").map_or(Ok(()), |()| Err("it is open".to_owned()))
                    });
                }
            }
            sleep(event.hold);
            for (name, connection) in HOSTS.iter().zip(&pool) {
                let outcome = exchange(connection, "?");
                assert!(
                    outcome.is_ok(),
                    "{name} has lost the {}: {outcome:?}",
                    server.greeting
                );
            }
        }
        database.failed_back = Some(Instant::now());
        self.set_static_file(&json!([]));
    }

    fn set_static_file(&self, entries: &Value) {
        let name = format!("static-{}.json", HOSTS[STEADY_HOST]);
        self.lab.write(&name, &entries.to_string());
        lock(&self.nodes[STEADY_HOST]).agent().signal(Signal::HUP);
    }

    /// Returns a connection from each host, as soon as the service port leads to this server.
    fn await_pool(&self, server: Server) -> [TcpStream; HOSTS.len()] {
        let pool = std::array::from_fn(|host| {
            let what = format!("{} connects to the {}", HOSTS[host], server.greeting);
            eventually(&what, STEP_TIMEOUT, || {
                let connection = self.lab.host(host).connect((PROXY_IP, SERVICE_PORT).into());
                let connection = connection.map_err(|error| error.to_string())?;
                exchange(&connection, server.greeting).map(|()| connection)
            })
        });
        self.step(format!("  all hosts connect to the {}", server.greeting));
        pool
    }
}

/// Sends a text, and checks that the response is the same.
fn exchange(mut connection: &TcpStream, text: &str) -> Result<(), String> {
    let mut response = vec![0; text.len()];
    connection
        .write_all(text.as_bytes())
        .and_then(|()| connection.read_exact(&mut response))
        .map_err(|error| error.to_string())?;
    (response == text.as_bytes())
        .then_some(())
        .ok_or_else(|| String::from_utf8_lossy(&response).into_owned())
}
