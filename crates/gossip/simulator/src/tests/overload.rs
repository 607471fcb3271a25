//! Clusters whose agents get too little CPU time.

use super::*;

#[test]
fn starved_agents_become_idle_after_a_cold_start() {
    const HOSTS: usize = 20;
    const SERVICES: usize = 10;
    const TIME_PER_MESSAGE: Duration = Duration::from_millis(50);
    /// Slow responses cause repeated requests.
    const REQUESTS_PER_RECORD_MAX: usize = 6;
    for seed in seeds(1, 4) {
        let settings = settings(HOSTS, SERVICES, seed);
        let mut cluster = SimulatedCluster::with_settings(&settings, |_| 0).unwrap();
        let network = &mut cluster.network;
        (0..HOSTS).for_each(|host| network.crash(host));
        for host in 0..HOSTS {
            network.restart(host).unwrap();
            network.set_processing_limits(host, TIME_PER_MESSAGE, 4096);
            network.run_for(Duration::from_millis(20));
        }
        network.run_for(CALM);
        assert!(cluster.has_converged(), "seed {seed}");
        let mut requests = 0;
        for (_, node) in cluster.network.running_nodes() {
            assert_eq!(node.user_queue_len(), 0, "seed {seed}");
            requests += node.counters().messages_wanted as usize;
        }
        assert!(
            requests / HOSTS <= REQUESTS_PER_RECORD_MAX * HOSTS * SERVICES,
            "seed {seed}: {requests} requests"
        );
    }
}

/// Starts 60 hosts at once, each of which needs this long for a message. Returns the cluster once it
/// is complete.
fn cold_start(time_per_message: Duration, seed: u64) -> SimulatedCluster {
    const HOSTS: usize = 60;
    let mut cluster = SimulatedCluster::with_settings(&settings(HOSTS, 5, seed), |_| 0).unwrap();
    (0..HOSTS).for_each(|host| cluster.network.crash(host));
    for host in 0..HOSTS {
        cluster.start_without_state(host).unwrap();
        let network = &mut cluster.network;
        network.set_processing_limits(host, time_per_message, 4096);
        network.run_for(Duration::from_millis(20));
    }
    while !cluster.has_converged() {
        assert!(cluster.elapsed() < CALM, "seed {seed}");
        cluster.network.run_for(SECOND);
    }
    cluster
}

#[test]
fn starvation_slows_a_cold_start_without_more_work() {
    for seed in seeds(1, 3) {
        let [prompt, starved] = [0, 30].map(|millis| {
            let mut cluster = cold_start(Duration::from_millis(millis), seed);
            cluster.network.run_for(15 * SECOND);
            let deaths = cluster.network.event_counts().false_deaths;
            assert_eq!(deaths, 0, "seed {seed}");
            cluster.total_sent_traffic().total_bytes()
        });
        assert!(
            starved < prompt * 7 / 4,
            "seed {seed}: {starved} bytes instead of {prompt}"
        );
    }
}
