//! `sidecar demo`: runs three real agents and a few sample services on this machine. It prints a
//! line for every change, with the time that the change took to reach every agent.
//!
//! The demo needs neither root nor Docker. The agents listen on 127.0.0.1, 127.0.0.2 and 127.0.0.3,
//! and announce services from static files. Agents and services are child processes of this same
//! binary, and end with the demo.

mod demo_processes;
mod follow;
mod load_generator;
mod observer;
pub mod sample_service;

use std::time::{Duration, Instant};

use cli::terminal::Output;
use sys::process::signals::Signals;
use tokio::sync::mpsc;

use self::{
    demo_processes::{DemoProcesses, HOST_NUMBERS, api_address, node_name},
    observer::{AgentInstancesReport, PropagationObserver},
};

/// Interval between checks of the child processes.
const CHILD_EXIT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Runs the demo until Ctrl-C.
///
/// # Errors
/// If an address is missing, a port is in use, or a child cannot be started.
pub async fn run() -> anyhow::Result<()> {
    // Install the signal handlers first, so that a signal cannot leave child processes or files
    // behind.
    let mut signals = Signals::listen()?;
    // SIGHUP means that the terminal was closed.
    let mut hangups_rx = signals.reloads_tx.subscribe();
    DemoProcesses::ensure_ports_are_free()?;
    let mut processes = DemoProcesses::start()?;
    print("starting three agents and five instances of two services ...\n\n");

    let started = Instant::now();
    let (reports_tx, mut reports_rx) = mpsc::channel(1024);
    for (agent, host) in HOST_NUMBERS.enumerate() {
        sys::task::spawn(follow::follow_agent(
            agent,
            api_address(host),
            reports_tx.clone(),
        ));
    }
    let mut observer = PropagationObserver::new(HOST_NUMBERS.map(node_name).collect());
    let served = load_generator::wait_for_services();
    tokio::pin!(served);
    let mut is_introduced = false;
    let mut check_timer = tokio::time::interval(CHILD_EXIT_POLL_INTERVAL);
    loop {
        let are_all_alive =
            observer.instance_count_if_all_alive() == Some(DemoProcesses::total_instances());
        let lines = tokio::select! {
            _ = signals.wait_for_stop() => break,
            _ = hangups_rx.changed() => break,
            Some(AgentInstancesReport { agent, at, seen }) = reports_rx.recv() => {
                let lines = observer.record_agent_report(agent, at, seen);
                // Until all agents and services are up, changes are just part of startup, so hide
                // them.
                if is_introduced { lines } else { Vec::new() }
            }
            // Start the load only once all services respond: earlier requests would fail, and the
            // web UI would show them as errors.
            () = &mut served, if are_all_alive && !is_introduced => {
                is_introduced = true;
                load_generator::start();
                print(&processes.introduction_text()?);
                vec!["every host knows all instances and serves all services".to_owned()]
            }
            _ = check_timer.tick() => processes.restart_exited_children()?,
        };
        for line in lines {
            print_event(started, &line);
        }
    }
    print("\nstopping\n");
    processes.stop().await
}

fn print_event(started: Instant, event: &str) {
    let line = format!("{:>7.1} s  {event}", started.elapsed().as_secs_f64());
    let _ = Output::stdout().write_lines([&line]);
}

/// Prints a text. Errors are ignored, as the terminal may have been closed.
fn print(text: &str) {
    let _ = Output::stdout().write_unwrapped(text);
}
