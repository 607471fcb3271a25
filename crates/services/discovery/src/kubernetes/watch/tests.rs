//! Tests of the watch protocol: the requests and events that follow from a server's responses.

use serde_json::json;

use super::{
    super::{
        objects::{Node, Pod, PodState},
        test_recordings::recorded_response_body,
    },
    *,
};

fn list_watch(from_cache: bool) -> ListWatch<Node> {
    ListWatch::new(ObjectListFilter {
        namespace: None,
        labels: Some("a,b!=c".to_owned()),
        fields: None,
        from_cache,
    })
}

fn page(names: &[&str], meta: Value) -> String {
    let items = names
        .iter()
        .map(|name| json!({ "metadata": { "name": name } }));
    json!({ "metadata": meta, "items": items.collect::<Vec<_>>() }).to_string()
}

/// A watcher after an empty listing, which continues after version 5.
fn listed() -> ListWatch<Node> {
    let mut list_watch = list_watch(true);
    let nothing = page(&[], json!({ "resourceVersion": "5" }));
    list_watch.receive_page(nothing.as_bytes()).unwrap();
    assert_eq!(drain(&mut list_watch), ["init", "done"]);
    list_watch.start_watch();
    list_watch
}

fn line(kind: &str, name: &str, version: u32) -> String {
    let meta = json!({ "name": name, "resourceVersion": version.to_string() });
    json!({ "type": kind, "object": { "metadata": meta } }).to_string() + "\n"
}

fn drain(list_watch: &mut ListWatch<Node>) -> Vec<String> {
    let events = std::iter::from_fn(|| list_watch.pop_event());
    let lines = events.map(|event| match event {
        ObjectEvent::Init => "init".to_owned(),
        ObjectEvent::InitApply(node) => format!("listed {}", node.key),
        ObjectEvent::InitDone => "done".to_owned(),
        ObjectEvent::Apply(node) => format!("apply {}", node.key),
        ObjectEvent::Delete(node) => format!("delete {}", node.key),
    });
    lines.collect()
}

/// Version after which the next watch continues; `None` before a listing.
fn position(list_watch: &ListWatch<Node>) -> Option<String> {
    let ApiRequest { path, is_watch } = list_watch.next_request();
    assert_eq!(is_watch, path.contains("watch=true"), "{path}");
    let version = path.split("&resourceVersion=").nth(1)?;
    Some(version.split('&').next().unwrap().to_owned())
}

#[test]
fn paged_listing_is_followed_by_a_watch() {
    let mut list_watch = list_watch(false);
    let first = "/api/v1/nodes?limit=250&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, first);
    let body = page(
        &["a", "b"],
        json!({ "resourceVersion": "7", "continue": "x=" }),
    );
    list_watch.receive_page(body.as_bytes()).unwrap();
    assert_eq!(drain(&mut list_watch), ["init", "listed a", "listed b"]);
    let next = "/api/v1/nodes?limit=250&continue=x%3D&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, next);
    let body = page(&["c"], json!({ "resourceVersion": "7", "continue": "" }));
    list_watch.receive_page(body.as_bytes()).unwrap();
    assert_eq!(drain(&mut list_watch), ["listed c", "done"]);
    let watch = ApiRequest {
        path:
            "/api/v1/nodes?watch=true&allowWatchBookmarks=true&timeoutSeconds=290&resourceVersion=7\
               &labelSelector=a%2Cb%21%3Dc"
                .to_owned(),
        is_watch: true,
    };
    assert_eq!(list_watch.next_request(), watch);
}

#[test]
fn cached_listing_has_one_page() {
    let mut list_watch = list_watch(true);
    list_watch.filter.namespace = Some("shop".to_owned());
    let path = "/api/v1/namespaces/shop/nodes?resourceVersion=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, path);
    // Go writes an empty list as `null`.
    let nothing = br#"{"metadata":{"resourceVersion":"7"},"items":null}"#;
    list_watch.receive_page(nothing).unwrap();
    assert_eq!(drain(&mut list_watch), ["init", "done"]);
    // Another server's cache may be older, so it does not count any more.
    list_watch.relist();
    let path = "/api/v1/namespaces/shop/nodes?limit=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, path);
}

#[test]
fn expired_continue_token_restarts_without_pages() {
    let mut list_watch = list_watch(false);
    let start = list_watch.next_request();
    let first = recorded_response_body("list-page-1");
    list_watch.receive_page(first.as_bytes()).unwrap();
    let error =
        list_watch.handle_error_response(410, recorded_response_body("410-continue").as_bytes());
    // Only an expired watch is retried without backoff.
    let is_refused = |error| matches!(error, WatchError::Refused { code: 410, .. });
    assert!(is_refused(error));
    let whole = "/api/v1/nodes?limit=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, whole);
    let error =
        list_watch.handle_error_response(410, recorded_response_body("410-continue").as_bytes());
    assert!(is_refused(error));
    assert_eq!(list_watch.next_request(), start);
    list_watch.receive_page(first.as_bytes()).unwrap();
    let events = drain(&mut list_watch);
    let page = ["init", "listed page-0", "listed page-1"];
    assert_eq!(events, [page, page].concat());
}

#[test]
fn follows_recorded_pod_lifecycle() {
    let mut list_watch = ListWatch::<Pod>::new(list_watch(true).filter);
    let (empty, life) = (
        recorded_response_body("list-empty"),
        recorded_response_body("watch-pod-life"),
    );
    list_watch.receive_page(empty.as_bytes()).unwrap();
    list_watch.start_watch();
    list_watch.receive_watch_bytes(life.as_bytes()).unwrap();
    let mut states = Vec::new();
    while let Some(event) = list_watch.pop_event() {
        states.push(match event {
            ObjectEvent::Apply(pod) => match pod.value.state {
                PodState::Ready => "ready",
                PodState::NotReady(_) => "not ready",
                PodState::Terminating => "terminating",
                PodState::Ended => "ended",
            },
            ObjectEvent::Delete(_) => "deleted",
            _ => "listed",
        });
    }
    states.dedup();
    let life = ["listed", "not ready", "ready", "terminating", "deleted"];
    assert_eq!(states, life);
    // The next watch resumes from the bookmark at the end of this one.
    let request = list_watch.next_request();
    assert!(request.path.contains("&resourceVersion=3"), "{request:?}");
}

#[test]
fn interrupted_watch_yields_each_change_once() {
    let lines = [
        line("ADDED", "ä", 6),
        line("MODIFIED", "ä", 8),
        line("DELETED", "ä", 9),
    ];
    let all = lines.concat();
    for cut in 0..=all.len() {
        let mut list_watch = listed();
        let (before, _) = all.as_bytes().split_at(cut);
        for part in before.chunks(7) {
            list_watch.receive_watch_bytes(part).unwrap();
        }
        // The next watch receives all changes after the version that it requests.
        let version: u32 = position(&list_watch).unwrap().parse().unwrap();
        list_watch.start_watch();
        let versions = [6, 8, 9];
        let rest = lines.iter().zip(versions).filter(|entry| entry.1 > version);
        for (line, _) in rest {
            list_watch.receive_watch_bytes(line.as_bytes()).unwrap();
        }
        let events = drain(&mut list_watch);
        assert_eq!(events, ["apply ä", "apply ä", "delete ä"], "cut at {cut}");
        assert_eq!(position(&list_watch).as_deref(), Some("9"));
    }
}

#[test]
fn bookmark_advances_the_version_without_an_event() {
    let mut list_watch = listed();
    list_watch
        .receive_watch_bytes(line("BOOKMARK", "", 70).as_bytes())
        .unwrap();
    assert!(list_watch.pop_event().is_none());
    assert_eq!(position(&list_watch).as_deref(), Some("70"));
}

#[test]
fn expired_watch_causes_a_new_listing() {
    let mut refused = listed();
    let error =
        refused.handle_error_response(410, recorded_response_body("410-continue").as_bytes());
    assert!(matches!(error, WatchError::Expired), "{error}");

    let mut interrupted = listed();
    let stream = line("ADDED", "a", 6) + &recorded_response_body("watch-410-cache");
    let error = interrupted
        .receive_watch_bytes(stream.as_bytes())
        .unwrap_err();
    assert!(matches!(error, WatchError::Expired), "{error}");
    assert_eq!(drain(&mut interrupted), ["apply a"]);

    for mut list_watch in [refused, interrupted] {
        assert_eq!(position(&list_watch), None);
        let body = page(&["b"], json!({ "resourceVersion": "90" }));
        list_watch.receive_page(body.as_bytes()).unwrap();
        assert_eq!(drain(&mut list_watch), ["init", "listed b", "done"]);
        assert_eq!(position(&list_watch).as_deref(), Some("90"));
    }
}

#[test]
fn other_errors_keep_the_version() {
    let mut list_watch = listed();
    let error = list_watch.handle_error_response(403, br#"{"message":"nodes is forbidden"}"#);
    let text = "HTTP status 403: nodes is forbidden";
    assert_eq!(error.to_string(), text);
    let error = list_watch
        .handle_error_response(502, b"<html>\n")
        .to_string();
    assert_eq!(error, "HTTP status 502: <html>");
    let error = json!({ "type": "ERROR", "object": { "code": 500, "message": "etcd" } });
    let error = list_watch
        .receive_watch_bytes(format!("{error}\n").as_bytes())
        .unwrap_err();
    assert_eq!(error.to_string(), "HTTP status 500: etcd");
    assert_eq!(position(&list_watch).as_deref(), Some("5"));
}

#[test]
fn malformed_response_causes_a_new_listing() {
    let too_long = "x".repeat(WATCHED_OBJECT_BYTES_MAX + 1);
    for odd in ["no JSON\n", "{}\n", &too_long] {
        let mut list_watch = listed();
        list_watch.receive_watch_bytes(odd.as_bytes()).unwrap_err();
        assert_eq!(position(&list_watch), None);
    }
    let mut list_watch = list_watch(false);
    for odd in ["", "[]", r#"{"metadata":{},"items":[]}"#] {
        list_watch.receive_page(odd.as_bytes()).unwrap_err();
        assert_eq!(position(&list_watch), None);
    }
}
