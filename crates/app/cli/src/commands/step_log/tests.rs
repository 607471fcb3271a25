use expect_test::expect;

use super::*;

const DEPLOY: [(&str, &str); 13] = [
    ("one", "✓   0.8 s  api, web: build"),
    (
        "one",
        "· db stops before its new container starts, because it is stateful",
    ),
    (
        "two",
        "· db stops before its new container starts, because it is stateful",
    ),
    ("one", "✓   1.0 s  api, web, 2 stand-ins: start"),
    ("one", "! restart proxy"),
    ("one", "! restart proxy"),
    ("two", "! restart proxy"),
    (
        "one",
        "?   2.5 s  api, web: watch under calls: no requests seen",
    ),
    ("two", "✓   0.5 s  1 stand-in: start"),
    ("two", "✓   2.5 s  web: watch under calls"),
    ("two", "✗   3.0 s  worker: wait until healthy"),
    ("two", "✓   0.5 s  worker: restore shop-worker-1"),
    ("one", "…   1.0 s  db: wait until healthy: it is paused"),
];

fn text<H: AsRef<str>>(lines: impl IntoIterator<Item = (H, String)>) -> String {
    String::from_iter(
        lines
            .into_iter()
            .map(|(host, line)| host_prefix(host.as_ref()) + &line + "\n"),
    )
}

/// Returns the log after the deploy's lines, and what has stayed on the screen.
fn run(board: Option<ProgressBoard>, now: Instant) -> (StepLog, String) {
    let mut log = StepLog {
        board,
        ..StepLog::default()
    };
    let printed = text(
        DEPLOY
            .into_iter()
            .filter_map(|(host, line)| Some((host, log.process_line(host, line, now)?))),
    );
    (log, printed)
}

#[test]
fn pipe_gets_each_step_and_each_fact_once() {
    let now = Instant::now();
    let (log, printed) = run(None, now);
    expect![[r#"
        one  ✓   0.8 s  api, web: build
        one  · db stops before its new container starts, because it is stateful
        one  ✓   1.0 s  api, web, 2 stand-ins: start
        one  ! restart proxy
        two  ! restart proxy
        one  ✓   2.5 s  api, web: watch under calls
        two  ✓   0.5 s  1 stand-in: start
        two  ✓   2.5 s  web: watch under calls
        two  ✗   3.0 s  worker: wait until healthy
        two  ✓   0.5 s  worker: restore shop-worker-1
        one  …   1.0 s  db: wait until healthy: it is paused
        one  · api: no requests seen
    "#]]
    .assert_eq(&(printed + &text(log.final_lines(now, DeployOutcome::Failure))));
}

#[test]
fn terminal_gets_one_line_per_service_and_host() {
    let now = Instant::now();
    let (log, printed) = run(Some(ProgressBoard::default()), now);
    let later = now + Duration::from_secs(2);
    let screens = [
        printed,
        text(log.board.as_ref().unwrap().visible_lines(later, 23)),
        text(log.final_lines(later, DeployOutcome::Failure)),
        text(log.final_lines(later, DeployOutcome::Success)),
    ];
    expect![[r#"
        one  · db stops before its new container starts, because it is stateful
        one  ! restart proxy
        two  ! restart proxy

        one  ✓   0.8 s  api, web: build
        one  ✓   3.5 s  api: watch under calls
        one  ✓   3.5 s  web: watch under calls
        one  ✓   1.0 s  stand-ins: start
        two  ✓   0.5 s  stand-ins: start
        two  ✓   2.5 s  web: watch under calls
        two  ✗   3.5 s  worker: wait until healthy
        one  …   3.0 s  db: wait until healthy: it is paused

        one  ✓   0.8 s  api, web: build
        one  ✓   3.5 s  api: watch under calls
        one  ✓   3.5 s  web: watch under calls
        one  ✓   1.0 s  stand-ins: start
        two  ✓   0.5 s  stand-ins: start
        two  ✓   2.5 s  web: watch under calls
        two  ✗   3.5 s  worker: wait until healthy
        one  ✗   3.0 s  db: wait until healthy: it is paused
        one  · api: no requests seen

        one  ✓   0.8 s  api, web: build
        one  ✓   3.5 s  api: done
        one  ✓   3.5 s  web: done
        one  ✓   1.0 s  stand-ins: start
        two  ✓   0.5 s  stand-ins: start
        two  ✓   2.5 s  web: watch under calls
        two  ✓   3.5 s  worker: done
        one  ✓   3.0 s  db: wait until healthy: it is paused
        one  · api: no requests seen
    "#]]
    .assert_eq(&screens.join("\n"));
}

#[test]
fn low_terminal_keeps_what_is_running() {
    let now = Instant::now();
    let (mut log, _) = run(Some(ProgressBoard::default()), now);
    assert_eq!(
        log.process_line("two", "… files: uploading 3 files (151.0 MB)", now),
        None
    );
    expect![[r#"
        two  ✗   3.5 s  worker: wait until healthy
        one  …   1.0 s  db: wait until healthy: it is paused
        two  … files: uploading 3 files (151.0 MB)
    "#]]
    .assert_eq(&text(log.board.unwrap().visible_lines(now, 3)));
}

#[test]
fn shortened_line_fits_with_wide_characters() {
    assert_eq!(truncate_to_width("a\t世界", 5), "a 世");
}
