//! Tests of flap damping beside other instances.

use catalog::Status::{Alive, Draining, Tombstone, Unhealthy};

use super::*;

#[tokio::test(start_paused = true)]
async fn instance_is_damped_unless_all_instances_failed_with_it() {
    for (others, is_damped) in [
        (&[Unhealthy][..], false),
        (&[Unhealthy, Draining, Tombstone], false),
        (&[Unhealthy, Alive], true),
        (&[], true),
    ] {
        let mut checker = TestChecker::new();
        checker.alive("a").await;
        let mut recovery = String::new();
        for _ in 0..3 {
            for id in ["a", "b", "c", "d"].into_iter().take(1 + others.len()) {
                checker.publish(record(id, Alive)).await;
            }
            checker.call().await.fail();
            assert_eq!(checker.update().await, "a Unhealthy checked 32768");
            checker.publish(record("a", Unhealthy)).await;
            for (id, status) in ["b", "c", "d"].into_iter().zip(others) {
                checker.publish(record(id, *status)).await;
            }
            checker.call().await.pass();
            recovery = checker.update().await;
        }
        assert_eq!(recovery != "a Alive checked 32768", is_damped, "{others:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn damped_instance_stays_damped_when_the_steady_one_fails() {
    let mut checker = TestChecker::new();
    checker.alive("a").await;
    checker.publish(record("b", Alive)).await;
    checker.play("-+-+-+").await;
    while !checker.update().await.ends_with("can serve") {}
    checker.publish(record("a", Unhealthy)).await;
    checker.publish(record("b", Unhealthy)).await;
    checker.play("++").await;
    assert!(checker.status_json()["damped"].is_object());
}
