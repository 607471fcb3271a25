//! The random fault test: overlapping changes and faults in a cluster whose clients ask all the time.
//!
//! Five hosts have a Docker daemon each, and begin with different data planes. Five services answer
//! with their names, in HTTP, TCP and UDP, at published and unpublished ports. Two of them are in
//! projects, and are also called through stand-ins.
//! One has sticky sessions, and one has backups and `OnUnhealthy=close`. A sixth service, the store, has data and takes numbered
//! writes. A laptop deploys a seventh, the site, with `sidecar up`, and visits its ingress on two hosts. Rounds of sick
//! instances, of glitches, of planned changes, of a DNS failover, of a shutdown, of a single short outage, of faults and of a lost
//! service take turns.
//!
//! | invariant | checked by |
//! |---|---|
//! | no answer of another service, ever | `judge` |
//! | without a fault, no failed request, and none for a drained instance | `judge` |
//! | without a fault or in a short outage, sessions stay, no backup serves beside its primary, and their clients get no error | `judge` |
//! | an instance that passes its check and misbehaves fails only the calls that reach it | `judge` |
//! | the built-in proxy at least halves those calls, compared with round robin, and returns to the recovered instance | `sick` |
//! | lost packets, an outage of 1 s and a paused server fail only datagrams, and repeat no request | `judge`, `glitches` |
//! | after a DNS failover, all hosts connect to the new address, and close the connections to the old one and no others | `managed` |
//! | `up` deploys a healthy version and rolls back a broken one; no answer of a broken or replaced version, ever | `site`, `judge` |
//! | a shutdown ends only the host's ingress and the connections to its instances, and all return at the boot | `shutdown`, `judge` |
//! | no write to an outdated copy from a host that knows of a newer one | `writes` |
//! | after each round, right routes and a clean `doctor` on all hosts, and an answer for each client | `cluster`, `run` |
//! | `status` on each host names a service whose calls have failed for 15 s, and nothing at the start and the end | `failures`, `run` |
//! | after each round, no ✗ about reachability remains in `status` on any host | `run` |
//! | at the end, no leaked process, descriptor, memory, table or BPF program | `leaks` |

mod client;
mod cluster;
mod docker;
mod events;
mod failures;
mod glitches;
mod journal;
mod judge;
mod layout;
mod leaks;
mod managed;
mod node;
mod outages;
mod release;
mod run;
mod schedule;
mod server;
mod shutdown;
mod sick;
mod site;
mod store;
mod writes;

use std::{
    io,
    path::Path,
    str::FromStr,
    time::{Duration, SystemTime},
};

use self::judge::Place;
pub(crate) use self::schedule::Random;
use crate::Lab;

/// Names of the hosts that the lab needs.
pub const HOSTS: &[&str] = &{
    let [n0, n1, n2, n3, n4] = layout::HOSTS;
    [n0, n1, n2, n3, n4, "laptop"]
};

/// Default seed, and that of the full suite.
const SEED: u64 = 1;
/// Timeout of each step. A flapping instance stays out of the routes for up to 90 s, and the machine may be busy.
const STEP_TIMEOUT: Duration = Duration::from_secs(150);
/// Mean pause between the requests of a visitor. The site has few flows, and each step of a deploy should meet requests.
const VISITOR_PAUSE_MS: usize = 200;

/// Settings of a run.
#[derive(Debug, Clone)]
pub struct Faults {
    /// `FAULTS_SEED`: selects the data planes and events.
    seed: u64,
    /// `FAULTS_SECONDS`: time in which further rounds begin. Each run has one of each kind.
    seconds: u64,
    /// `FAULTS_PER_SECOND`: requests of all clients together, apart from the visitors of the site.
    per_second: usize,
    /// `FAULTS_WITHOUT`: kinds of events to leave out, such as `CutPower,Partition`. The others stay the same, which
    /// narrows a failure down.
    without: String,
}

impl Faults {
    /// Reads the variables, with these defaults.
    ///
    /// # Panics
    /// When one is not a number.
    pub fn from_variables(seconds: u64, per_second: usize) -> Self {
        Self {
            seed: variable("FAULTS_SEED").unwrap_or(SEED),
            seconds: variable("FAULTS_SECONDS").unwrap_or(seconds),
            per_second: variable("FAULTS_PER_SECOND").unwrap_or(per_second),
            without: variable("FAULTS_WITHOUT").unwrap_or_default(),
        }
    }

    /// Runs the test in a lab with [`HOSTS`], and prints a line after each round. `program` is `lab-faults`, and
    /// `command` the one that started this run.
    ///
    /// # Panics
    /// After the first round with a violation: with the events around it, and the command that repeats the run.
    pub fn run(&self, lab: &Lab, program: &Path, command: &str) {
        if let Err(report) = run::run(self, lab, program) {
            let Self {
                seed,
                seconds,
                per_second,
                ..
            } = self;
            let set = |name| Some(format!("{name}={} ", std::env::var(name).ok()?));
            let optional = String::from_iter(
                ["SIDECAR_BIN", "FAULTS_WITHOUT"]
                    .into_iter()
                    .filter_map(set),
            );
            panic!(
                "seed {seed} fails; repeat it with\n\
                 {optional}FAULTS_SEED={seed} FAULTS_SECONDS={seconds} FAULTS_PER_SECOND={per_second} {command}\n{report}"
            );
        }
    }
}

pub(crate) fn variable<T: FromStr>(name: &str) -> Option<T> {
    let value = std::env::var(name).ok()?;
    let number = value.parse();
    Some(number.unwrap_or_else(|_| panic!("{name} is {value:?}, expected a number")))
}

/// Entry point of `lab-faults`: `serve NAME`, `crash NAME`, `store GENERATION FILE`, `visit HOST ADDRESS FILE`, or
/// `ask-on-host` or `ask-in-container` with `HOST PAUSE_MS FILE`.
///
/// # Errors
/// When an argument is wrong, a port is in use, or the file cannot be written.
pub fn main() -> io::Result<()> {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let number = |text: &str| text.parse::<usize>().map_err(io::Error::other);
    let ask = |places: &[Place], host, pause, file| {
        client::ask(
            number(host)?,
            places,
            client::local_address,
            number(pause)?,
            file,
        )
    };
    match Vec::from_iter(arguments.iter().map(String::as_str))[..] {
        ["serve", name] => server::serve(name),
        ["crash", name] => server::crash(name),
        ["visit", host, address, file] => {
            let address = address.parse().map_err(io::Error::other)?;
            client::ask(
                number(host)?,
                &[Place::Ingress],
                |_| address,
                VISITOR_PAUSE_MS,
                file,
            )
        }
        ["store", generation, file] => writes::store(number(generation)? as u64, file),
        ["ask-on-host", host, pause, file] => {
            let (writer, memory) = (number(host)?, format!("{file}.known-{host}"));
            std::thread::spawn(move || writes::write(writer, Path::new(&memory)));
            ask(&[Place::Host, Place::StandIn], host, pause, file)
        }
        ["ask-in-container", host, pause, file] => ask(&[Place::Container], host, pause, file),
        _ => Err(io::Error::other(format!("unknown arguments {arguments:?}"))),
    }
}

/// Time since the Unix epoch: the clock that clients, events and logs share.
fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}
