//! The balancer beside plain round robin, in virtual time. `BALANCE_SEEDS` sets the number of random
//! worlds, and a failure prints its seed and its world.

mod run;
mod world;

use std::{collections::BTreeSet, ops::Range};

use rand::{RngExt as _, SeedableRng as _, seq::IndexedRandom as _};
use rand_pcg::Pcg64Mcg;

use self::world::{Behaviour, Error, Instance, Policy, Seen, World};
use super::{
    entry::{CallKind, Role},
    standing::LONG_CALL,
};

const UNLIMITED: usize = usize::MAX;
const WELL: Behaviour = Behaviour {
    latency: 0.1,
    error_rate: 0.0,
    error_latency: 0.0,
    error: Error::Status(500),
    fails_late: false,
};
const BROKEN: Behaviour = Behaviour {
    error_rate: 1.0,
    ..WELL
};
const DECLINING: Behaviour = Behaviour {
    error: Error::Status(429),
    ..BROKEN
};
const HANGING: Behaviour = Behaviour {
    latency: 1000.0,
    ..WELL
};
const FAULT: Range<f64> = 5.0..25.0;
const RECOVERED: Range<f64> = 35.0..45.0;

/// A service with 30 calls a second, whose instances behave as in `sick` during the fault.
fn service(sick: &[Behaviour]) -> World {
    let instance = |&sick| Instance {
        role: Role {
            weight: 100,
            ..Role::default()
        },
        workers: UNLIMITED,
        well: WELL,
        sick,
        cold_delay: 0.0,
    };
    World {
        instances: sick.iter().map(instance).collect(),
        kind: CallKind::Request,
        hosts: 1,
        has_uploads: false,
        calls_per_second: 30.0,
        is_random: false,
        patience: 2.0,
        bad_calls: None,
        stream_time: 0.0,
        fault: FAULT,
        end: RECOVERED.end,
    }
}

/// The mean of `value` over the calls that began in `period`.
fn mean(calls: &[Seen], period: Range<f64>, value: impl Fn(&Seen) -> f64) -> f64 {
    let calls = Vec::from_iter(calls.iter().filter(|call| period.contains(&call.began)));
    calls.iter().copied().map(value).sum::<f64>() / calls.len() as f64
}

fn failed(calls: &[Seen], period: Range<f64>) -> f64 {
    mean(calls, period, |call| f64::from(call.has_failed))
}

fn share(calls: &[Seen], period: Range<f64>, instance: usize) -> f64 {
    mean(calls, period, |call| f64::from(call.instance == instance))
}

#[track_caller]
fn assert_even(world: &World, calls: &[Seen], period: Range<f64>) {
    let count = world.instances.len();
    for instance in 0..count {
        let share = share(calls, period.clone(), instance) * count as f64;
        assert!(share >= 0.9, "{instance} gets {share} in {world:#?}");
    }
}

fn seeds() -> Range<u64> {
    let default = match std::env::var_os("FULL_SUITE") {
        Some(_) => 1000,
        None => 100,
    };
    0..std::env::var("BALANCE_SEEDS").map_or(default, |count| count.parse().unwrap())
}

#[test]
fn sick_instance_costs_few_calls_and_gets_its_share_back() {
    let half = Behaviour {
        error_rate: 0.5,
        error_latency: WELL.latency,
        ..WELL
    };
    let [hangs_up, stalls, loses_data] = [Error::Closes, Error::Stalls, Error::GrpcStatus(15)]
        .map(|error| Behaviour { error, ..BROKEN });
    for (sick, kind, failed_max) in [
        (&[BROKEN, WELL][..], CallKind::Request, 0.02),
        (&[BROKEN, WELL, WELL], CallKind::Request, 0.02),
        (&[BROKEN, BROKEN, WELL], CallKind::Request, 0.04),
        (&[half, WELL, WELL], CallKind::Request, 0.04),
        (&[HANGING, WELL, WELL], CallKind::Request, 0.03),
        (&[HANGING, WELL, WELL], CallKind::Connection, 0.03),
        (&[hangs_up, WELL], CallKind::Connection, 0.02),
        (&[stalls, WELL, WELL], CallKind::Request, 0.04),
        (&[loses_data, WELL], CallKind::Request, 0.02),
    ] {
        let world = World {
            kind,
            ..service(sick)
        };
        for seed in seeds().step_by(10) {
            let calls = world.run(Policy::Ours, seed);
            let failed = failed(&calls, FAULT);
            assert!(failed <= failed_max, "{failed}, seed {seed}: {world:#?}");
            assert_even(&world, &calls, RECOVERED);
        }
    }
}

#[test]
fn instance_that_refuses_or_closes_costs_only_a_few_uploads() {
    for (error, failed_max) in [(Error::Refuses, 0.0), (Error::Closes, 0.02)] {
        let world = World {
            has_uploads: true,
            ..service(&[Behaviour { error, ..BROKEN }, WELL, WELL])
        };
        let calls = world.run(Policy::Ours, 0);
        assert!(failed(&calls, FAULT) <= failed_max, "{error:?}");
        assert!(calls.iter().all(|call| call.has_body || !call.has_failed));
        assert_even(&world, &calls, RECOVERED);
    }
}

#[test]
fn request_that_every_instance_closes_moves_no_other_to_the_reserve() {
    for period in [5, 10, 30] {
        let mut world = World {
            bad_calls: Some((period, Error::Closes)),
            ..service(&[WELL; 3])
        };
        world.instances[2].role.weight = 0;
        let moved = share(&world.run(Policy::Ours, 0), 0.0..world.end, 2);
        assert!(moved <= 0.01, "{moved} with a period of {period}");
    }
}

#[test]
fn each_of_many_hosts_finds_the_sick_instance_by_itself() {
    let world = World {
        hosts: 10,
        calls_per_second: 100.0,
        fault: 20.0..80.0,
        end: 110.0,
        ..service(&[BROKEN, WELL, WELL])
    };
    let calls = world.run(Policy::Ours, 0);
    let first = BTreeSet::from_iter(calls[..3].iter().map(|call| call.instance));
    assert_eq!(first.len(), 3, "the hosts are out of step");
    let failed = failed(&calls, world.fault.clone());
    assert!(failed <= 0.03, "{failed}");
    assert_even(&world, &calls, 100.0..110.0);
}

#[test]
fn varying_latencies_are_not_taken_for_an_overload() {
    for (latency, error_rate) in [(0.02, 0.5), (0.1, 0.5), (0.3, 0.5), (0.3, 1.0), (1.0, 1.0)] {
        let well = Behaviour { latency, ..WELL };
        let mut world = World {
            is_random: true,
            patience: 30.0,
            fault: 10.0..70.0,
            end: 70.0,
            ..service(&[Behaviour { error_rate, ..well }, well])
        };
        world.instances.iter_mut().for_each(|one| one.well = well);
        let runs = (0..20).map(|seed| failed(&world.run(Policy::Ours, seed), world.fault.clone()));
        let of_round_robin = runs.sum::<f64>() / 20.0 / (error_rate / 2.0);
        assert!(
            of_round_robin < 0.1,
            "{of_round_robin}: {latency} s, {error_rate}"
        );
    }
}

#[test]
fn hanging_instance_gets_few_calls_of_patient_clients() {
    let world = World {
        calls_per_second: 1.0,
        patience: 60.0,
        fault: 60.0..660.0,
        end: 660.0,
        ..service(&[HANGING, WELL])
    };
    let failed = failed(&world.run(Policy::Ours, 0), world.fault.clone());
    assert!(failed < 0.05, "{failed}");
}

#[test]
fn slow_instance_delays_few_calls_and_gets_its_share_back() {
    let slow = Behaviour {
        latency: 10.0 * WELL.latency,
        ..WELL
    };
    let mut world = service(&[slow, WELL, WELL]);
    let calls = world.run(Policy::Ours, 0);
    let took = mean(&calls, FAULT, |call| call.took);
    assert!(took <= 0.13, "{took}");
    assert_even(&world, &calls, RECOVERED);

    world.instances[0].sick.latency = 3.0 * WELL.latency;
    let share = share(&world.run(Policy::Ours, 0), FAULT, 0);
    assert!(share <= 0.03, "{share}");
}

#[test]
fn shares_stay_even_if_calls_fail_everywhere() {
    for count in 2..=4 {
        let outage = service(&vec![BROKEN; count]);
        assert_even(&outage, &outage.run(Policy::Ours, 0), FAULT);
        // With a period that fits the number of instances, round robin sends all to the same one.
        for period in 2..=6 {
            for error in [Error::Status(500), Error::Status(404)] {
                let world = World {
                    bad_calls: Some((period, error)),
                    ..service(&vec![WELL; count])
                };
                assert_even(&world, &world.run(Policy::Ours, 0), 0.0..world.end);
            }
        }
    }
}

#[test]
fn quick_errors_of_all_instances_do_not_hold_back_one_that_has_recovered() {
    let well = Behaviour {
        latency: 1.0,
        error_rate: 0.3,
        ..WELL
    };
    let mut world = World {
        calls_per_second: 300.0,
        ..service(&[BROKEN, well])
    };
    world.instances.iter_mut().for_each(|one| one.well = well);
    let calls = world.run(Policy::Ours, 0);
    let sick = share(&calls, FAULT, 0);
    assert!(sick < 0.1, "{sick}");
    assert_even(&world, &calls, RECOVERED);
}

#[test]
fn quick_refusals_attract_no_calls() {
    let declines_half = Behaviour {
        error_rate: 0.5,
        ..DECLINING
    };
    for (sick, is_spared) in [(declines_half, false), (DECLINING, true), (BROKEN, true)] {
        for calls_per_second in [3.0, 30.0, 300.0] {
            let mut world = World {
                calls_per_second,
                ..service(&[sick, WELL])
            };
            world.instances[0].role.is_spared = is_spared;
            let share = share(&world.run(Policy::Ours, 0), FAULT, 0);
            assert!((0.48..=0.52).contains(&share), "{share}: {world:#?}");
        }
    }
}

#[test]
fn instance_that_declines_every_call_is_avoided_unless_all_do() {
    let world = service(&[DECLINING, WELL, WELL]);
    let calls = world.run(Policy::Ours, 0);
    let failed = failed(&calls, FAULT.start + 6.0..FAULT.end);
    assert!(failed <= 0.02, "{failed}");
    assert_even(&world, &calls, RECOVERED);

    let world = service(&[DECLINING; 3]);
    assert_even(&world, &world.run(Policy::Ours, 0), FAULT);
}

#[test]
fn error_at_the_end_of_a_stream_counts_like_one_at_its_start() {
    for (fails_late, calls_per_second) in [(true, 5.0), (true, 100.0), (false, 5.0)] {
        let sick = Behaviour {
            fails_late,
            ..BROKEN
        };
        let world = World {
            calls_per_second,
            stream_time: 3.0,
            fault: 5.0..60.0,
            end: 100.0,
            ..service(&[sick, WELL, WELL])
        };
        let calls = world.run(Policy::Ours, 0);
        let failed = failed(&calls, 20.0..60.0);
        assert!(failed <= 0.03, "{failed}: {world:#?}");
        assert_even(&world, &calls, 75.0..100.0);
    }
}

#[test]
fn trial_that_never_ends_passes() {
    let world = World {
        stream_time: 1000.0,
        end: 50.0,
        ..service(&[BROKEN, WELL])
    };
    let calls = world.run(Policy::Ours, 0);
    assert!(failed(&calls, FAULT) <= 0.02);
    assert!(share(&calls, 40.0..50.0, 0) >= 0.5);
}

#[test]
fn cold_instance_warms_up_and_one_that_stays_slow_is_avoided() {
    let well = Behaviour {
        latency: 0.02,
        ..WELL
    };
    let mut world = service(&[well; 3]);
    world.instances.iter_mut().for_each(|one| one.well = well);
    (world.instances[0].cold_delay, world.end) = (0.23, 90.0);
    assert_even(&world, &world.run(Policy::Ours, 0), 25.0..35.0);

    // One worker cannot carry its share at first.
    world.instances[0].workers = 1;
    let calls = world.run(Policy::Ours, 0);
    assert!(failed(&calls, 0.0..world.end) == 0.0);
    assert_even(&world, &calls, 80.0..90.0);

    (world.instances[0].workers, world.is_random) = (UNLIMITED, true);
    let is_warm = |seed: &u64| share(&world.run(Policy::Ours, *seed), 80.0..90.0, 0) > 0.25;
    let warm = (0..50).filter(is_warm).count();
    assert!(warm >= 48, "{warm} of 50");

    let slow = Behaviour {
        latency: 10.0 * WELL.latency,
        ..WELL
    };
    let mut world = service(&[slow, WELL, WELL]);
    world.fault = 0.0..world.end;
    let share = share(&world.run(Policy::Ours, 0), 30.0..world.end, 0);
    assert!(share <= 0.02, "{share}");
}

#[test]
fn avoidance_yields_if_the_other_instance_cannot_carry_the_load() {
    let well = Behaviour {
        latency: 0.2,
        error_latency: 0.2,
        ..WELL
    };
    for (error_rate, seed) in [0.2, 0.5, 1.0]
        .into_iter()
        .flat_map(|rate| seeds().step_by(10).map(move |seed| (rate, seed)))
    {
        let mut world = World {
            calls_per_second: 7.5,
            fault: 5.0..120.0,
            end: 120.0,
            ..service(&[Behaviour { error_rate, ..well }, well])
        };
        for instance in &mut world.instances {
            (instance.workers, instance.well) = (1, well);
        }
        let calls = world.run(Policy::Ours, seed);
        let slowest = calls.iter().map(|call| call.took).fold(0.0, f64::max);
        assert!(slowest < world.patience, "{error_rate}, seed {seed}");
        let delayed = mean(&calls, 0.0..37.0, |call| f64::from(call.took > 0.8));
        assert!(error_rate > 0.2 || delayed < 0.1, "{delayed}, seed {seed}");
    }
}

#[test]
fn errors_move_calls_to_the_reserve_unless_the_instance_is_on_loopback() {
    for (near, distant, is_loopback, expected) in [
        (BROKEN, WELL, false, 0.9..=1.0),
        (HANGING, WELL, false, 0.8..=1.0),
        (BROKEN, BROKEN, false, 0.0..=0.1),
        (BROKEN, WELL, true, 0.0..=0.0),
        (HANGING, WELL, true, 0.0..=0.0),
    ] {
        let mut world = service(&[near, distant]);
        world.instances[0].role.is_loopback = is_loopback;
        world.instances[1].role.weight = 0;
        let calls = world.run(Policy::Ours, 0);
        let moved = share(&calls, FAULT, 1);
        assert!(expected.contains(&moved), "{moved}: {world:#?}");
        assert!(share(&calls, RECOVERED, 0) > 0.9, "{world:#?}");
    }
}

/// Draws a service whose instances all behave alike, and have enough workers for their weights.
fn random_service(random: &mut Pcg64Mcg) -> World {
    let mut pick = |values: &[f64]| *values.choose(random).unwrap();
    let latency = pick(&[0.002, 0.02, 0.1, 0.3]);
    let well = Behaviour {
        latency,
        error_rate: pick(&[0.0, 0.0, 0.0, 0.01, 0.05, 0.2]),
        error_latency: latency * pick(&[0.0, 1.0]),
        ..WELL
    };
    let mut world = service(&vec![well; pick(&[2.0, 2.0, 3.0, 4.0, 8.0]) as usize]);
    let has_weights = pick(&[0.0, 1.0]) > 0.0;
    for instance in world.instances.iter_mut().skip(1).filter(|_| has_weights) {
        instance.role.weight = pick(&[1.0, 10.0, 50.0, 100.0, 200.0]) as u8;
    }
    world.calls_per_second = pick(&[3.0, 10.0, 30.0, 100.0]);
    let weights: f64 = (world.instances.iter().map(|one| f64::from(one.role.weight))).sum();
    let utilisation = pick(&[0.0, 0.3, 0.6, 0.8]);
    for instance in &mut world.instances {
        let busy = world.calls_per_second * latency * f64::from(instance.role.weight) / weights;
        (instance.workers, instance.well) = ((busy / utilisation).ceil() as usize, well);
    }
    World {
        kind: [CallKind::Request, CallKind::Connection][pick(&[0.0, 0.0, 1.0]) as usize],
        is_random: pick(&[0.0, 1.0]) > 0.0,
        patience: pick(&[1.0, 2.0, 10.0]).max(10.0 * latency),
        fault: 10.0..70.0,
        end: 130.0,
        ..world
    }
}

/// Returns `world`, a copy whose calls are streams, and one with uploads from many hosts.
fn variants(world: World, random: &mut Pcg64Mcg) -> [World; 3] {
    let (mut streams, fails_late) = (world.clone(), random.random_bool(0.4));
    streams.stream_time = *[0.5, 3.0, 20.0].choose(random).unwrap();
    for instance in &mut streams.instances {
        (instance.well.fails_late, instance.sick.fails_late) = (fails_late, fails_late);
    }
    let mut fleet = World {
        hosts: *[2, 5, 20].choose(random).unwrap(),
        has_uploads: true,
        ..world.clone()
    };
    let errors = [
        Error::Status(503),
        Error::GrpcStatus(14),
        Error::Stalls,
        Error::Closes,
        Error::Refuses,
    ];
    for instance in fleet
        .instances
        .iter_mut()
        .filter(|one| one.sick != one.well)
    {
        // A port is either open or closed.
        let count = errors.len() - usize::from(instance.sick.error_rate < 1.0);
        instance.sick.error = *errors[..count].choose(random).unwrap();
        instance.cold_delay = instance.well.latency * *[0.0, 0.0, 3.0].choose(random).unwrap();
    }
    // Retries have no budget, so they can overload the other instances, as a failed check does.
    let is_retried = |one: &Instance| matches!(one.sick.error, Error::Closes | Error::Refuses);
    if fleet.instances.iter().any(is_retried) {
        (fleet.instances.iter_mut()).for_each(|one| one.workers = UNLIMITED);
    }
    [world, streams, fleet]
}

#[test]
fn alike_instances_get_their_weights() {
    for seed in seeds() {
        let random = &mut Pcg64Mcg::seed_from_u64(seed);
        let mut world = random_service(random);
        // With as many workers and twice the weight, an instance has longer queues, and is slower.
        if world.instances.iter().any(|one| one.role.weight != 100) {
            (world.instances.iter_mut()).for_each(|one| one.workers = UNLIMITED);
        }
        for world in variants(world, random) {
            let [ours, plain] =
                [Policy::Ours, Policy::RoundRobin].map(|policy| world.run(policy, seed));
            for instance in 0..world.instances.len() {
                let count = |calls: &[Seen]| {
                    calls
                        .iter()
                        .filter(|call| call.instance == instance)
                        .count() as f64
                };
                // The first errors of long streams can look like a fault, until a trial has passed.
                let one_mistake = match world.instances[0].well.fails_late {
                    true => world.calls_per_second * world.stream_time.min(LONG_CALL.as_secs_f64()),
                    false => 0.0,
                };
                let (got, due) = (count(&ours), count(&plain));
                assert!(
                    (got - due).abs() <= 0.1 * due + 3.0 * due.sqrt() + one_mistake,
                    "seed {seed}: instance {instance} gets {got} calls, not {due}, in {world:?}"
                );
            }
        }
    }
}

#[test]
fn failures_exceed_those_of_round_robin_only_by_chance() {
    // The failures of both policies, in each of the variants.
    let mut totals = [(0.0, 0.0); 3];
    for seed in seeds() {
        let random = &mut Pcg64Mcg::seed_from_u64(seed);
        let mut world = random_service(random);
        for _ in 0..random.random_range(1..=3) {
            let at = random.random_range(0..world.instances.len());
            let sick = &mut world.instances[at].sick;
            match random.random_range(0..5) {
                0 => sick.latency *= random.random_range(2.0..20.0),
                1 => sick.error_rate = 1.0,
                2 => {
                    (sick.error_rate, sick.error_latency) = (random.random(), world.patience * 2.0);
                }
                _ => sick.error_rate = random.random(),
            }
        }
        for (world, total) in variants(world, random).iter().zip(&mut totals) {
            let [ours, plain] = [Policy::Ours, Policy::RoundRobin].map(|policy| {
                let calls = world.run(policy, seed);
                let is_bounded = |call: &Seen| call.deliveries <= 2 - u8::from(call.has_body);
                assert!(calls.iter().all(is_bounded), "seed {seed}: {world:?}");
                calls.iter().filter(|call| call.has_failed).count() as f64
            });
            // If round robin fails most calls, the instances drown in abandoned work under any policy,
            // and each call that has been moved makes that last longer.
            let has_collapsed = plain > world.calls_per_second * world.end / 2.0;
            assert!(
                has_collapsed || ours <= plain + 3.0 * (ours + plain).sqrt(),
                "seed {seed}: {ours} calls fail, but {plain} with round robin, in {world:?}"
            );
            *total = (total.0 + ours, total.1 + plain);
        }
    }
    // A stream may show its error only after a third of the fault, and each host has to learn alone.
    for ((ours, plain), share_max) in totals.into_iter().zip([0.6, 0.8, 0.8]) {
        assert!(ours < share_max * plain, "{ours} against {plain}");
    }
}
