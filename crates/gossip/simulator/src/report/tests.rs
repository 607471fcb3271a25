//! Tests of traffic samples, the JSON form, and the recorder compared with a sorted list.

use expect_test::expect;
use proptest::prelude::*;

use super::{spread::RECORDED_CHANGES_MAX, *};

/// A complete report, similar to that of a run with a thousand hosts.
pub(crate) fn sample() -> SimulationReport {
    let mut recorder = PropagationDelayRecorder::new(999);
    for change in 0..20 {
        let at = Duration::from_secs(60 + change as u64);
        recorder.record_change(at).unwrap();
        for host in 0..999_u64 {
            // A rising curve with a tail: most hosts receive a change within half a second, a few
            // after seconds.
            let place = (host as f64 + 0.5) / 999.0;
            let delay = 0.12 * (place / (1.0 - place)).powf(0.35) + 0.002 * change as f64;
            recorder.record_arrival(change, at + Duration::from_secs_f64(delay));
        }
    }
    let traffic = (1..=120).map(|second| {
        let at_s = f64::from(second);
        let mean = 900.0 + 6_000.0 * (-at_s / 8.0).exp() + 150.0 * (at_s / 5.0).sin();
        TrafficSample {
            at_s,
            bytes_per_host_per_s: HostLoadDistribution {
                mean,
                p99: mean * 2.2,
                max: mean * (3.0 + (at_s * 1.7).sin()),
            },
        }
    });
    SimulationReport {
        settings: RunSettings {
            hosts: 1_000,
            services_per_host: 10,
            network: NetworkProfile::Lan,
            scenario: Scenario::Change,
            seed: 42,
            virtual_s: 120.0,
        },
        phases: vec![
            ScenarioPhaseTiming {
                name: "identical digests after contact",
                outcome_s: Some(12.4),
                limit_s: 60.0,
            },
            ScenarioPhaseTiming {
                name: "dead host's services gone everywhere",
                outcome_s: None,
                limit_s: 30.0,
            },
        ],
        spread: recorder.propagation_delay_stats(),
        traffic: traffic.collect(),
        totals: RunTotals {
            datagrams: 1_234_567,
            bytes: 123_456_789,
            streams: 4_321,
            bytes_by_stream: 45_678_901,
            mean_bytes_per_host_per_s: 1_028.8,
            cpu_s: 31.25,
            wall_s: 33.5,
            peak_memory_mib: Some(412.6),
            false_deaths: 0,
            lost_services: 3,
            zombies: 0,
        },
    }
}

const MS: Duration = Duration::from_millis(1);

#[test]
fn quantiles_on_the_edges_of_buckets_are_exact() {
    let mut recorder = PropagationDelayRecorder::new(1_000);
    recorder.record_change(MS * 500).unwrap();
    for tenths in 1..=1_000_u32 {
        let at = MS * 500 + MS * tenths / 10;
        recorder.record_arrival(0, at);
    }
    let spread = recorder.propagation_delay_stats().unwrap();
    let quantiles = Quantiles {
        p50: 50.0,
        p90: 90.0,
        p99: 99.0,
        p99_9: 99.9,
        max: 100.0,
    };
    assert_eq!(spread.quantiles_ms, Some(quantiles));
    assert_eq!((spread.heard, spread.missing), (1_000, 0));
    assert_eq!(spread.changes_everywhere, 1);
    assert_eq!(spread.everywhere_ms.unwrap().p50, 100.0);
}

#[test]
fn hosts_without_the_change_are_missing_and_not_in_quantiles() {
    let mut recorder = PropagationDelayRecorder::new(4);
    recorder.record_change(MS).unwrap();
    recorder.record_change(MS).unwrap();
    recorder.record_change(MS).unwrap();
    for delay in [2, 3, 4, 250] {
        recorder.record_arrival(0, MS + MS * delay);
    }
    recorder.record_arrival(1, MS + MS * 9);
    let spread = recorder.propagation_delay_stats().unwrap();
    assert_eq!((spread.changes, spread.heard, spread.missing), (3, 5, 7));
    assert_eq!(spread.changes_everywhere, 1);
    assert_eq!(spread.quantiles_ms.unwrap().p50, 4.0);
    assert_eq!(spread.everywhere_ms.unwrap().p50, 250.0);
    // Two changes reached fewer than half of the hosts; this is the one with the latest last
    // arrival.
    let slowest = SlowestChangePropagation {
        change: 1,
        p50_ms: None,
        last_ms: Some(9.0),
        missing: 3,
    };
    assert_eq!(spread.slowest_change, Some(slowest));
    let ends = (spread.curve.first().unwrap(), spread.curve.last().unwrap());
    assert_eq!((ends.0.ms, ends.0.share), (1.9, 0.0));
    assert_eq!((ends.1.ms, ends.1.share), (250.0, 5.0 / 12.0));
}

#[test]
fn slowest_change_is_chosen_by_median() {
    let mut recorder = PropagationDelayRecorder::new(2);
    for delays in [[1, 90], [5, 6], [2, 3]] {
        let change = recorder.record_change(MS).unwrap();
        for delay in delays {
            recorder.record_arrival(change, MS + MS * delay);
        }
    }
    let slowest = SlowestChangePropagation {
        change: 1,
        p50_ms: Some(5.0),
        last_ms: Some(6.0),
        missing: 0,
    };
    assert_eq!(
        recorder.propagation_delay_stats().unwrap().slowest_change,
        Some(slowest)
    );
}

#[test]
fn no_records_give_no_spread() {
    assert_eq!(
        PropagationDelayRecorder::new(5).propagation_delay_stats(),
        None
    );
}

#[test]
fn change_that_no_host_received_has_no_quantiles() {
    let mut recorder = PropagationDelayRecorder::new(5);
    recorder.record_change(MS).unwrap();
    let spread = recorder.propagation_delay_stats().unwrap();
    assert_eq!((spread.heard, spread.missing), (0, 5));
    assert_eq!((spread.quantiles_ms, spread.everywhere_ms), (None, None));
    assert_eq!(spread.curve, []);
    assert_eq!(spread.slowest_change.unwrap().last_ms, None);
}

#[test]
#[should_panic(expected = "invariant")]
fn arrival_before_its_change_is_a_miscount() {
    let mut recorder = PropagationDelayRecorder::new(1);
    recorder.record_change(MS * 5).unwrap();
    recorder.record_arrival(0, MS);
}

#[test]
#[should_panic(expected = "invariant")]
fn more_arrivals_than_hosts_are_a_miscount() {
    let mut recorder = PropagationDelayRecorder::new(1);
    recorder.record_change(MS).unwrap();
    recorder.record_arrival(0, MS);
    recorder.record_arrival(0, MS);
}

#[test]
fn changes_are_bounded() {
    let mut recorder = PropagationDelayRecorder::new(1);
    for change in 0..RECORDED_CHANGES_MAX {
        assert_eq!(recorder.record_change(MS), Some(change));
    }
    assert_eq!(recorder.record_change(MS), None);
}

#[test]
fn delay_of_any_length_is_recorded() {
    let mut recorder = PropagationDelayRecorder::new(2);
    recorder.record_change(Duration::ZERO).unwrap();
    recorder.record_arrival(0, Duration::ZERO);
    recorder.record_arrival(0, Duration::MAX);
    let quantiles = recorder
        .propagation_delay_stats()
        .unwrap()
        .quantiles_ms
        .unwrap();
    assert_eq!(quantiles.p50, 0.1);
    assert_eq!(quantiles.max, u64::MAX as f64 / 1e6);
}

#[test]
fn sample_has_mean_and_nearest_rank_over_hosts() {
    let mut bytes: Vec<u64> = (1..=200).rev().collect();
    let second = Duration::from_secs(1);
    let sample = TrafficSample::from_window(second * 3, second * 2, &mut bytes).unwrap();
    let load = HostLoadDistribution {
        mean: 50.25,
        p99: 99.0,
        max: 100.0,
    };
    assert_eq!((sample.at_s, sample.bytes_per_host_per_s), (3.0, load));
    assert_eq!(TrafficSample::from_window(second, second, &mut []), None);
    assert_eq!(
        TrafficSample::from_window(second, Duration::ZERO, &mut [1]),
        None
    );
}

#[test]
fn json_has_the_fields_in_order() {
    let mut report = sample();
    report.traffic.truncate(1);
    report.traffic[0].bytes_per_host_per_s = HostLoadDistribution {
        mean: 1.0,
        p99: 2.5,
        max: 3.0,
    };
    let mut recorder = PropagationDelayRecorder::new(2);
    recorder.record_change(MS).unwrap();
    recorder.record_arrival(0, MS * 3);
    report.spread = recorder.propagation_delay_stats();
    expect![[r#"
        {
          "settings": {
            "hosts": 1000,
            "services_per_host": 10,
            "network": "lan",
            "scenario": "change",
            "seed": 42,
            "virtual_s": 120.0
          },
          "phases": [
            {
              "name": "identical digests after contact",
              "outcome_s": 12.4,
              "limit_s": 60.0
            },
            {
              "name": "dead host's services gone everywhere",
              "outcome_s": null,
              "limit_s": 30.0
            }
          ],
          "spread": {
            "changes": 1,
            "hosts_to_reach": 2,
            "heard": 1,
            "missing": 1,
            "quantiles_ms": {
              "p50": 2.0,
              "p90": 2.0,
              "p99": 2.0,
              "p99_9": 2.0,
              "max": 2.0
            },
            "changes_everywhere": 0,
            "everywhere_ms": null,
            "slowest_change": {
              "change": 0,
              "p50_ms": 2.0,
              "last_ms": 2.0,
              "missing": 1
            },
            "curve": [
              {
                "ms": 1.9,
                "share": 0.0
              },
              {
                "ms": 2.0,
                "share": 0.5
              }
            ]
          },
          "traffic": [
            {
              "at_s": 1.0,
              "bytes_per_host_per_s": {
                "mean": 1.0,
                "p99": 2.5,
                "max": 3.0
              }
            }
          ],
          "totals": {
            "datagrams": 1234567,
            "bytes": 123456789,
            "streams": 4321,
            "bytes_by_stream": 45678901,
            "mean_bytes_per_host_per_s": 1028.8,
            "cpu_s": 31.25,
            "wall_s": 33.5,
            "peak_memory_mib": 412.6,
            "false_deaths": 0,
            "lost_services": 3,
            "zombies": 0
          }
        }
    "#]]
    .assert_eq(&report.to_json());
}

proptest! {
    #[test]
    fn quantiles_are_those_of_a_sorted_list_within_a_bucket(
        delays_ns in prop::collection::vec(0_u64..20_000_000_000, 1..300),
        silent in 0_u32..50,
    ) {
        let hosts = u32::try_from(delays_ns.len()).unwrap() + silent;
        let mut recorder = PropagationDelayRecorder::new(hosts);
        recorder.record_change(MS).unwrap();
        for delay in &delays_ns {
            recorder.record_arrival(0, MS + Duration::from_nanos(*delay));
        }
        let spread = recorder.propagation_delay_stats().unwrap();
        let mut sorted = delays_ns;
        sorted.sort_unstable();
        let exact = |thousandths: usize| {
            sorted[(sorted.len() * thousandths).div_ceil(1_000) - 1] as f64 / 1e6
        };
        let quantiles = spread.quantiles_ms.unwrap();
        prop_assert_eq!(quantiles.max, exact(1_000));
        for (estimate, exact) in [
            (quantiles.p50, exact(500)),
            (quantiles.p90, exact(900)),
            (quantiles.p99, exact(990)),
            (quantiles.p99_9, exact(999)),
        ] {
            let coarse = if exact <= 100.0 { exact + 0.1 } else { exact * 1.01 };
            prop_assert!(estimate >= exact && estimate <= coarse + 1e-6, "{estimate} for {exact}");
        }
        prop_assert_eq!(spread.missing, u64::from(silent));

        let rises = |pair: &[SpreadCurvePoint]| pair[0].ms < pair[1].ms && pair[0].share < pair[1].share;
        prop_assert!(spread.curve.windows(2).all(rises), "{:?}", spread.curve);
        for point in &spread.curve {
            let arrived = sorted.iter().filter(|delay| **delay as f64 / 1e6 <= point.ms).count();
            prop_assert!((point.share - arrived as f64 / f64::from(hosts)).abs() < 1e-9);
        }
        if silent == 0 {
            for (mark, quantile) in [(0.5, quantiles.p50), (0.99, quantiles.p99), (0.999, quantiles.p99_9)] {
                let reached = spread.curve.iter().find(|point| point.share >= mark);
                prop_assert_eq!(reached.unwrap().ms, quantile);
            }
        }
    }
}
