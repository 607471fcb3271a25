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
            assert_eq!(node.queued_user_broadcast_count(), 0, "seed {seed}");
            requests += node.counters().messages_wanted as usize;
        }
        assert!(
            requests / HOSTS <= REQUESTS_PER_RECORD_MAX * HOSTS * SERVICES,
            "seed {seed}: {requests} requests"
        );
    }
}
