//! Short runs of the sequence test. `tests/scripts/sequences` runs all of it.

use blackbox::sequences::Sequences;

use super::*;

#[test]
fn database_keeps_its_writes_through_a_move_a_crash_and_a_move_back() {
    let sequences = Sequences::new(&sidecar(), None);
    let findings = sequences.replay("1 move:db crash:db follow-advice move-back:db");
    assert_eq!(findings.unwrap(), [""; 0]);
}

#[test]
fn writes_and_the_step_that_version_0_9_0_loses_are_found() {
    let sequences = Sequences::new(&Release::of("0.9.0").program(), None);
    let findings = sequences.replay("1 deploy deploy move:worker").unwrap();
    assert_says(
        &findings.concat(),
        &[
            "a write to the ledger exists on no host",
            "clerk runs without some of its accounts",
            "web serves without its pre_start",
            "SEQUENCES_REPLAY='1 deploy",
        ],
    );
}

#[test]
fn sample_of_the_sequences_has_no_finding() {
    assert_eq!(Sequences::new(&sidecar(), None).sample(8), [""; 0]);
}
