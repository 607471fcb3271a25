//! Tests of the watch protocol: the requests and events that follow from a server's answers.

use serde_json::json;

use super::{
    super::{
        objects::{Node, Pod, PodState},
        test_recordings::body,
    },
    *,
};

fn list_watch(from_cache: bool) -> ListWatch<Node> {
    ListWatch::new(Selection {
        namespace: None,
        labels: Some("a,b!=c".to_owned()),
        fields: None,
        from_cache,
    })
}

fn page(names: &[&str], meta: Value) -> String {
    let items = names.iter().map(|it| json!({ "metadata": { "name": it } }));
    json!({ "metadata": meta, "items": items.collect::<Vec<_>>() }).to_string()
}

/// A watcher after an empty listing, which continues after version 5.
fn listed() -> ListWatch<Node> {
    let mut list_watch = list_watch(true);
    let nothing = page(&[], json!({ "resourceVersion": "5" }));
    list_watch.receive_page(nothing.as_bytes()).unwrap();
    assert_eq!(told(&mut list_watch), ["init", "done"]);
    list_watch.start_watch();
    list_watch
}

fn line(kind: &str, name: &str, version: u32) -> String {
    let meta = json!({ "name": name, "resourceVersion": version.to_string() });
    format!(
        "{}\n",
        json!({ "type": kind, "object": { "metadata": meta } })
    )
}

fn told(list_watch: &mut ListWatch<Node>) -> Vec<String> {
    let events = std::iter::from_fn(|| list_watch.event());
    let words = events.map(|event| match event {
        Event::Init => "init".to_owned(),
        Event::InitApply(it) => format!("listed {}", it.key),
        Event::InitDone => "done".to_owned(),
        Event::Apply(it) => format!("apply {}", it.key),
        Event::Delete(it) => format!("delete {}", it.key),
    });
    words.collect()
}

/// Version after which the next watch continues; `None` before a listing.
fn position(list_watch: &ListWatch<Node>) -> Option<String> {
    let ApiRequest { path, is_watch } = list_watch.next_request();
    assert_eq!(is_watch, path.contains("watch=true"), "{path}");
    let version = path.split("&resourceVersion=").nth(1)?;
    Some(version.split('&').next().unwrap().to_owned())
}

#[test]
fn a_listing_comes_in_pages_and_a_watch_goes_on_after_it() {
    let mut list_watch = list_watch(false);
    let first = "/api/v1/nodes?limit=250&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, first);
    let body = page(
        &["a", "b"],
        json!({ "resourceVersion": "7", "continue": "x=" }),
    );
    list_watch.receive_page(body.as_bytes()).unwrap();
    assert_eq!(told(&mut list_watch), ["init", "listed a", "listed b"]);
    let next = "/api/v1/nodes?limit=250&continue=x%3D&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, next);
    let body = page(&["c"], json!({ "resourceVersion": "7", "continue": "" }));
    list_watch.receive_page(body.as_bytes()).unwrap();
    assert_eq!(told(&mut list_watch), ["listed c", "done"]);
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
fn what_the_server_has_at_hand_comes_in_one_page() {
    let mut list_watch = list_watch(true);
    list_watch.selection.namespace = Some("shop".to_owned());
    let path = "/api/v1/namespaces/shop/nodes?resourceVersion=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, path);
    // Go writes an empty list as `null`.
    let nothing = br#"{"metadata":{"resourceVersion":"7"},"items":null}"#;
    list_watch.receive_page(nothing).unwrap();
    assert_eq!(told(&mut list_watch), ["init", "done"]);
    // Another server's cache may be older, so it does not count any more.
    list_watch.relist();
    let path = "/api/v1/namespaces/shop/nodes?limit=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, path);
}

#[test]
fn a_listing_whose_token_has_expired_begins_again_without_pages() {
    let mut list_watch = list_watch(false);
    let start = list_watch.next_request();
    let first = body("list-page-1");
    list_watch.receive_page(first.as_bytes()).unwrap();
    let complaint = list_watch.receive_error(410, body("410-continue").as_bytes());
    // Only an expired watch is followed by a request without a pause.
    let is_refused = |error| matches!(error, WatchError::Refused { code: 410, .. });
    assert!(is_refused(complaint));
    let whole = "/api/v1/nodes?limit=0&labelSelector=a%2Cb%21%3Dc";
    assert_eq!(list_watch.next_request().path, whole);
    let complaint = list_watch.receive_error(410, body("410-continue").as_bytes());
    assert!(is_refused(complaint));
    assert_eq!(list_watch.next_request(), start);
    list_watch.receive_page(first.as_bytes()).unwrap();
    let told = told(&mut list_watch);
    let page = ["init", "listed page-0", "listed page-1"];
    assert_eq!(told, [page, page].concat());
}

#[test]
fn a_pod_is_followed_from_its_creation_to_its_end() {
    let mut list_watch = ListWatch::<Pod>::new(list_watch(true).selection);
    list_watch
        .receive_page(body("list-empty").as_bytes())
        .unwrap();
    list_watch.start_watch();
    list_watch
        .receive(body("watch-pod-life").as_bytes())
        .unwrap();
    let mut states = Vec::new();
    while let Some(event) = list_watch.event() {
        states.push(match event {
            Event::Apply(pod) => match pod.value.state {
                PodState::Ready => "ready",
                PodState::NotReady(_) => "not ready",
                PodState::Terminating => "terminating",
                PodState::Ended => "ended",
            },
            Event::Delete(_) => "deleted",
            _ => "listed",
        });
    }
    states.dedup();
    let life = ["listed", "not ready", "ready", "terminating", "deleted"];
    assert_eq!(states, life);
    // The bookmark at its end.
    let request = list_watch.next_request();
    assert!(request.path.contains("&resourceVersion=3"), "{request:?}");
}

#[test]
fn wherever_a_watch_is_cut_each_change_is_told_once() {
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
            list_watch.receive(part).unwrap();
        }
        // The next watch receives all changes after the version that it requests.
        let version: u32 = position(&list_watch).unwrap().parse().unwrap();
        list_watch.start_watch();
        let versions = [6, 8, 9];
        let rest = lines.iter().zip(versions).filter(|it| it.1 > version);
        for (line, _) in rest {
            list_watch.receive(line.as_bytes()).unwrap();
        }
        let told = told(&mut list_watch);
        assert_eq!(told, ["apply ä", "apply ä", "delete ä"], "cut at {cut}");
        assert_eq!(position(&list_watch).as_deref(), Some("9"));
    }
}

#[test]
fn a_bookmark_moves_the_place_and_tells_nothing() {
    let mut list_watch = listed();
    list_watch
        .receive(line("BOOKMARK", "", 70).as_bytes())
        .unwrap();
    assert!(list_watch.event().is_none());
    assert_eq!(position(&list_watch).as_deref(), Some("70"));
}

#[test]
fn a_server_that_has_forgotten_is_asked_for_everything() {
    let mut refused = listed();
    let complaint = refused.receive_error(410, body("410-continue").as_bytes());
    assert!(matches!(complaint, WatchError::Expired), "{complaint}");

    let mut interrupted = listed();
    let said = line("ADDED", "a", 6) + &body("watch-410-cache");
    let complaint = interrupted.receive(said.as_bytes()).unwrap_err();
    assert!(matches!(complaint, WatchError::Expired), "{complaint}");
    assert_eq!(told(&mut interrupted), ["apply a"]);

    for mut list_watch in [refused, interrupted] {
        assert_eq!(position(&list_watch), None);
        let body = page(&["b"], json!({ "resourceVersion": "90" }));
        list_watch.receive_page(body.as_bytes()).unwrap();
        assert_eq!(told(&mut list_watch), ["init", "listed b", "done"]);
        assert_eq!(position(&list_watch).as_deref(), Some("90"));
    }
}

#[test]
fn other_refusals_leave_the_place() {
    let mut list_watch = listed();
    let complaint = list_watch.receive_error(403, br#"{"message":"nodes is forbidden"}"#);
    let text = "it answers 403: nodes is forbidden";
    assert_eq!(complaint.to_string(), text);
    let complaint = list_watch.receive_error(502, b"<html>\n").to_string();
    assert_eq!(complaint, "it answers 502: <html>");
    let error = json!({ "type": "ERROR", "object": { "code": 500, "message": "etcd" } });
    let complaint = list_watch
        .receive(format!("{error}\n").as_bytes())
        .unwrap_err();
    assert_eq!(complaint.to_string(), "it answers 500: etcd");
    assert_eq!(position(&list_watch).as_deref(), Some("5"));
}

#[test]
fn what_cannot_be_read_is_listed_instead() {
    let too_long = "x".repeat(OBJECT_BYTES_MAX + 1);
    for odd in ["no JSON\n", "{}\n", &too_long] {
        let mut list_watch = listed();
        list_watch.receive(odd.as_bytes()).unwrap_err();
        assert_eq!(position(&list_watch), None);
    }
    let mut list_watch = list_watch(false);
    for odd in ["", "[]", r#"{"metadata":{},"items":[]}"#] {
        list_watch.receive_page(odd.as_bytes()).unwrap_err();
        assert_eq!(position(&list_watch), None);
    }
}
