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
        let mut engine = Engine::new();
        engine.alive("a").await;
        let mut recovery = String::new();
        for _ in 0..3 {
            for id in ["a", "b", "c", "d"].into_iter().take(1 + others.len()) {
                engine.publish(record(id, Alive)).await;
            }
            engine.call().await.fail();
            assert_eq!(engine.update().await, "a Unhealthy checked 32768");
            engine.publish(record("a", Unhealthy)).await;
            for (id, status) in ["b", "c", "d"].into_iter().zip(others) {
                engine.publish(record(id, *status)).await;
            }
            engine.call().await.pass();
            recovery = engine.update().await;
        }
        assert_eq!(recovery != "a Alive checked 32768", is_damped, "{others:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn damped_instance_stays_damped_when_the_steady_one_fails() {
    let mut engine = Engine::new();
    engine.alive("a").await;
    engine.publish(record("b", Alive)).await;
    engine.play("-+-+-+").await;
    while !engine.update().await.ends_with("can serve") {}
    engine.publish(record("a", Unhealthy)).await;
    engine.publish(record("b", Unhealthy)).await;
    engine.play("++").await;
    assert!(engine.status_json()["damped"].is_object());
}
