//! The default check at ports that may not speak HTTP.

use net::http_client::HttpError;

use super::*;

fn without_check(is_unlabelled: bool) -> Instance {
    Instance {
        is_unlabelled,
        ..crate::tests::instance("a", None, None)
    }
}

/// Completes the checks according to a script, such as `tcp:ok get:404`, and asserts their kinds.
async fn play(checker: &mut TestChecker, script: &str) {
    for step in script.split(' ') {
        let (kind, answer) = step.split_once(':').unwrap();
        let call = checker.call().await;
        let is_request = matches!(call.check, Check::HttpGet { .. });
        assert_eq!(is_request, kind == "get", "{step} of {script}");
        let (url, text) = (String::new(), String::new());
        let result = match answer {
            "ok" => Ok(ProbeSuccess::default()),
            "refused" => Err(failure()),
            "closed" => Err(HttpError::InvalidResponse { url, reason: text }.into()),
            "greeting" => Err(HttpError::OtherProtocol { url }.into()),
            status => Err(ProbeFailure::Status {
                url,
                status: status.parse().unwrap(),
                body: text,
            }),
        };
        call.reply_tx.send(result).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn service_loses_the_request_only_to_another_protocol() {
    for script in [
        "get:refused get:closed get:greeting tcp:ok tcp:refused tcp:ok",
        "get:404 get:greeting get:ok",
        "get:ok get:greeting get:closed get:ok",
    ] {
        let mut checker = TestChecker::new();
        checker.discover(&without_check(false)).await;
        play(&mut checker, script).await;
    }
}

#[tokio::test(start_paused = true)]
async fn unlabelled_container_keeps_the_request_only_if_it_passes() {
    for script in [
        "tcp:refused tcp:refused tcp:ok get:closed tcp:ok tcp:ok tcp:ok",
        "tcp:ok get:greeting tcp:ok tcp:ok tcp:ok",
        "tcp:ok get:404 tcp:ok tcp:ok tcp:ok",
        "tcp:ok get:503 tcp:ok get:ok get:404 get:closed get:ok",
    ] {
        let mut checker = TestChecker::new();
        checker.discover(&without_check(true)).await;
        play(&mut checker, script).await;
    }
}

#[tokio::test(start_paused = true)]
async fn fallback_is_shown_and_outlasts_a_change_of_the_instance() {
    let mut checker = TestChecker::new();
    let mut instance = without_check(false);
    checker.discover(&instance).await;
    play(&mut checker, "get:greeting tcp:ok").await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
    assert_eq!(checker.status_json()["kind"], "Tcp");
    instance.record.name = "renamed".to_owned();
    checker.apply(&instance).await;
    assert_eq!(checker.update().await, "a Alive checked 32768");
    play(&mut checker, "tcp:ok tcp:ok").await;
}

#[tokio::test(start_paused = true)]
async fn unlabelled_container_is_unknown_unless_its_request_passes() {
    for (script, status) in [
        ("tcp:refused", "Unknown"),
        ("tcp:ok get:greeting tcp:ok", "Unknown"),
        ("tcp:ok get:ok", "Alive"),
    ] {
        let mut checker = TestChecker::new();
        checker.discover(&without_check(true)).await;
        play(&mut checker, script).await;
        assert_eq!(checker.update().await, format!("a {status} checked 32768"));
    }
}
