//! Scenarios: load and faults of a simulated cluster, and the measurements during the run.

use std::time::Duration;

use catalog::InstanceRecord;
use memberlist::sim::HostId;
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_pcg::Pcg64Mcg;

use super::{
    options::{NetworkProfile, Options, Scenario},
    report::{ScenarioPhaseTiming, TrafficSample},
    simulated_cluster::{SEED_HOSTS_MAX, SimulatedCluster, instance_id},
};

const SECOND: Duration = Duration::from_secs(1);
/// Step by which virtual time advances. After each step, the scenario reports progress and checks
/// for the event that it is waiting for.
const SIMULATION_STEP: Duration = Duration::from_millis(50);
/// Number of instances that change in the `churn` scenario.
const CHURN_INSTANCES: usize = 100;
/// Maximum number of instances replaced in a deployment.
const DEPLOYMENT_INSTANCES_MAX: usize = 100;
/// How long to wait at the end of a scenario for changes that have not reached all hosts.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);
/// How often the network profile `partition` splits the cluster, each time for
/// [`PARTITION_DURATION`].
const PARTITION_INTERVAL: Duration = Duration::from_secs(20);
const PARTITION_DURATION: Duration = Duration::from_secs(5);

/// Callback that is given the name of the current phase and the elapsed virtual time after each
/// step.
pub(super) type OnProgress<'a> = &'a mut dyn FnMut(&'static str, Duration);

/// Runs the scenario of `options` on this cluster. Returns the timed phases and the traffic over
/// time.
///
/// # Errors
/// If the gossip rejects a setting.
pub(super) fn run(
    cluster: &mut SimulatedCluster,
    options: &Options,
    progress: OnProgress<'_>,
) -> anyhow::Result<(Vec<ScenarioPhaseTiming>, Vec<TrafficSample>)> {
    let mut run = ScenarioRun {
        cluster,
        options,
        rng: Pcg64Mcg::seed_from_u64(options.seed ^ 0x5706),
        progress,
        phase: "idle",
        phases: Vec::new(),
        traffic: Vec::new(),
        sampled: Duration::ZERO,
        is_partitioned: false,
        controls_partitions: matches!(options.scenario, Scenario::Partition | Scenario::Reunion),
    };
    let time = options.scenario_duration();
    match options.scenario {
        Scenario::Idle => run.advance_virtual_time(time),
        Scenario::Change => run.run_health_changes(time),
        Scenario::Churn => run.run_churn(time),
        Scenario::Deploy => run.run_deploy(time),
        Scenario::Join => run.run_join()?,
        Scenario::Rack => run.run_rack_failure(time)?,
        Scenario::Restart => run.run_restart(time)?,
        Scenario::Partition => run.run_partition(time),
        Scenario::Reunion => run.run_long_partition_merge(time),
    }
    Ok((run.phases, run.traffic))
}

struct ScenarioRun<'a> {
    cluster: &'a mut SimulatedCluster,
    options: &'a Options,
    rng: Pcg64Mcg,
    progress: OnProgress<'a>,
    /// Name of the current phase.
    phase: &'static str,
    phases: Vec<ScenarioPhaseTiming>,
    traffic: Vec<TrafficSample>,
    /// Time of the last traffic sample.
    sampled: Duration,
    /// Whether the cluster is currently split by the periodic partition of the network profile
    /// `partition`.
    is_partitioned: bool,
    /// Whether the scenario controls partitions itself, instead of the network profile.
    controls_partitions: bool,
}

impl ScenarioRun<'_> {
    fn run_health_changes(&mut self, time: Duration) {
        self.phase = "changes";
        let end = self.cluster.elapsed() + time;
        while self.cluster.elapsed() < end {
            self.cycle_random_health_status(true);
            let delay = Duration::from_millis(400).mul_f64(0.75 + 0.5 * self.rng.random::<f64>());
            self.advance_virtual_time(delay);
        }
        self.wait_for_propagation();
    }

    fn run_churn(&mut self, time: Duration) {
        self.phase = "churn";
        let (hosts, services) = (self.cluster.host_count(), self.options.services as usize);
        let end = self.cluster.elapsed() + time;
        let mut instance = 0;
        while self.cluster.elapsed() < end {
            let host = instance * hosts / CHURN_INSTANCES;
            self.cluster
                .cycle_health_status(host, instance % services, true);
            instance = (instance + 1) % CHURN_INSTANCES;
            self.advance_virtual_time(SECOND / self.options.rate);
        }
        self.wait_for_propagation();
    }

    fn run_deploy(&mut self, time: Duration) {
        self.phase = "deployment";
        let instances = self.cluster.host_count().min(DEPLOYMENT_INSTANCES_MAX);
        let mut hosts: Vec<HostId> = (0..self.cluster.host_count()).collect();
        hosts.shuffle(&mut self.rng);
        let delay = time / u32::try_from(instances).unwrap_or(u32::MAX);
        for &host in &hosts[..instances] {
            let (old, new) = (instance_id(host, 0), instance_id(host, 0xf0_0000));
            let successor = |own: &mut Vec<InstanceRecord>| {
                if let Some(first) = own.iter().find(|own| own.id == old).cloned() {
                    own.push(InstanceRecord {
                        id: new.clone(),
                        image: format!("{}-next", first.image),
                        ..first
                    });
                }
            };
            self.cluster.change_services(host, &new, true, successor);
            self.advance_virtual_time(delay / 2);
            let retire = |own: &mut Vec<InstanceRecord>| own.retain(|own| own.id != old);
            self.cluster.change_services(host, &old, true, retire);
            self.advance_virtual_time(delay / 2);
        }
        self.wait_for_propagation();
    }

    fn run_join(&mut self) -> anyhow::Result<()> {
        let last = self.cluster.host_count() - 1;
        self.phase = "host leaves";
        self.cluster.leave(last);
        let event = "a host that leaves is gone everywhere";
        self.measure_time_until(event, 10 * SECOND, |cluster| {
            cluster
                .member_count_per_host()
                .take(last)
                .all(|members| members == last)
        });
        self.advance_virtual_time(5 * SECOND);
        self.cluster.network.crash(last);
        self.phase = "host joins";
        self.cluster.network.restart(last)?;
        self.measure_convergence("a host that starts agrees with all others", 60 * SECOND);
        Ok(())
    }

    fn run_rack_failure(&mut self, time: Duration) -> anyhow::Result<()> {
        let hosts = self.cluster.host_count();
        let survivors = hosts - (hosts / 20).max(1);
        self.phase = "before";
        self.advance_virtual_time(2 * SECOND);
        for host in survivors..hosts {
            self.cluster.network.crash(host);
        }
        self.phase = "rack is dead";
        let event = "the dead are known to be dead everywhere";
        self.measure_time_until(event, 2 * time, |cluster| {
            cluster
                .member_count_per_host()
                .all(|members| members == survivors)
        });
        self.advance_virtual_time(5 * SECOND);
        for host in survivors..hosts {
            self.cluster.network.restart(host)?;
        }
        self.phase = "rack returns";
        self.measure_convergence("all agree after the rack is back", 2 * time);
        Ok(())
    }

    fn run_restart(&mut self, time: Duration) -> anyhow::Result<()> {
        let hosts = self.cluster.host_count();
        self.phase = "before";
        self.advance_virtual_time(SECOND);
        for host in 0..hosts {
            self.cluster.network.crash(host);
        }
        self.phase = "restart";
        // Seeds start first, as other hosts need them to join.
        let mut order: Vec<HostId> = (0..hosts).collect();
        order[SEED_HOSTS_MAX.min(hosts)..].shuffle(&mut self.rng);
        let delay = time / u32::try_from(hosts).unwrap_or(u32::MAX);
        for host in order {
            self.cluster.start_without_state(host)?;
            self.advance_virtual_time(delay);
        }
        self.phase = "after the last start";
        self.measure_convergence("all agree after the last start", 2 * PROPAGATION_TIMEOUT);
        Ok(())
    }

    fn run_partition(&mut self, time: Duration) {
        let parts = self.rng.random_range(2..=4);
        self.partition_randomly(parts);
        self.phase = "in parts";
        let end = self.cluster.elapsed() + time;
        while self.cluster.elapsed() < end {
            self.cycle_random_health_status(false);
            self.advance_virtual_time(SECOND);
        }
        self.heal_partition();
    }

    fn run_long_partition_merge(&mut self, time: Duration) {
        self.phase = "in parts";
        self.advance_virtual_time(time);
        self.heal_partition();
    }

    fn heal_partition(&mut self) {
        self.cluster.network.heal_partition();
        self.phase = "together again";
        let apart: Vec<usize> = self.cluster.member_count_per_host().collect();
        let event = "the first to see more than its part";
        self.measure_time_until(event, 2 * PROPAGATION_TIMEOUT, |cluster| {
            let mut counts = cluster.member_count_per_host().zip(&apart);
            counts.any(|(members, before)| members > *before)
        });
        self.controls_partitions = false;
        self.measure_convergence("identical digests after that", 4 * PROPAGATION_TIMEOUT);
    }

    /// Assigns each host randomly to one of `parts` parts.
    fn partition_randomly(&mut self, parts: u32) {
        let sides = (0..self.cluster.host_count()).map(|_| self.rng.random_range(0..parts));
        self.cluster
            .network
            .partition_by_sides(sides.collect(), Vec::new());
    }

    fn cycle_random_health_status(&mut self, measure_spread: bool) {
        let host = self.rng.random_range(0..self.cluster.host_count());
        let service = self.rng.random_range(0..self.options.services as usize);
        self.cluster
            .cycle_health_status(host, service, measure_spread);
    }

    /// Waits until all changes have reached all hosts, or until a timeout.
    fn wait_for_propagation(&mut self) {
        self.phase = "the last to hear";
        let end = self.cluster.elapsed() + PROPAGATION_TIMEOUT;
        while self.cluster.elapsed() < end && !self.cluster.watch.borrow().have_all_changes_spread()
        {
            self.advance_virtual_time(SIMULATION_STEP);
        }
    }

    fn measure_convergence(&mut self, name: &'static str, limit: Duration) {
        self.measure_time_until(name, limit, SimulatedCluster::has_converged);
    }

    /// Runs the simulation until `done` returns `true` or `limit` has passed, and records the time
    /// taken as a [`ScenarioPhaseTiming`] called `name`.
    fn measure_time_until(
        &mut self,
        name: &'static str,
        limit: Duration,
        done: impl Fn(&SimulatedCluster) -> bool,
    ) {
        let begin = self.cluster.elapsed();
        let mut outcome_s = None;
        while outcome_s.is_none() && self.cluster.elapsed() < begin + limit {
            self.advance_virtual_time(SIMULATION_STEP);
            outcome_s = done(self.cluster).then(|| (self.cluster.elapsed() - begin).as_secs_f64());
        }
        self.phases.push(ScenarioPhaseTiming {
            name,
            outcome_s,
            limit_s: limit.as_secs_f64(),
        });
    }

    /// Advances virtual time in small steps. Each step also starts or ends the network profile's
    /// partitions, samples the traffic and reports progress.
    fn advance_virtual_time(&mut self, time: Duration) {
        let end = self.cluster.elapsed() + time;
        while self.cluster.elapsed() < end {
            self.apply_partition_schedule();
            let step = SIMULATION_STEP.min(end - self.cluster.elapsed());
            self.cluster.network.run_for(step);
            self.sample_traffic();
            (self.progress)(self.phase, self.cluster.elapsed());
        }
    }

    /// With the network profile `partition`, starts or ends its periodic partition when that is
    /// due.
    fn apply_partition_schedule(&mut self) {
        if self.options.network != NetworkProfile::Partition || self.controls_partitions {
            return;
        }
        let phase = self.cluster.elapsed().as_nanos() % PARTITION_INTERVAL.as_nanos();
        let is_partitioned = phase >= (PARTITION_INTERVAL - PARTITION_DURATION).as_nanos();
        if is_partitioned && !self.is_partitioned {
            self.partition_randomly(2);
        } else if !is_partitioned && self.is_partitioned {
            self.cluster.network.heal_partition();
        }
        self.is_partitioned = is_partitioned;
    }

    /// Records a traffic sample once a second.
    fn sample_traffic(&mut self) {
        let elapsed = self.cluster.elapsed();
        if elapsed - self.sampled < SECOND {
            return;
        }
        let window = elapsed - std::mem::replace(&mut self.sampled, elapsed);
        let mut sent = self.cluster.take_sent_bytes_per_host();
        let sample = TrafficSample::from_window(elapsed, window, &mut sent);
        self.traffic.extend(sample);
    }
}
