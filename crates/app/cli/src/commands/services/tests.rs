use expect_test::expect;

use super::*;
use crate::api_client::scripted::{self, ResponseScript};

const SERVICES: &str = r#"{"version":7,"services":[
    {"name":"orders-db","instances":{"alive":1},"hosts":1,"service_ports":[10432],"mode":"tcp"},
    {"name":"web","instances":{"alive":2,"unhealthy":1},"hosts":2,
     "service_ports":[10080,10443],"mode":"http"}]}"#;
const WEB: &str = r#"{"version":7,"instances":[
    {"id":"0123456789ab","name":"web","image":"web:1.2","version":"1.2","hostname":"web-01",
     "status":"Alive","created":"2026-02-03T11:00:00Z","updated":"2026-02-03T11:59:00Z",
     "mode":"http","weight":1,
     "ports":[{"type":"tcp","port":8300,"service_port":10080,"ip":"10.0.0.1"},
              {"type":"udp","port":53,"service_port":0,"ip":"10.0.0.1"}]},
    {"id":"b","name":"web","image":"web","version":"","hostname":"web-02","status":"Unhealthy",
     "created":"2026-02-03T11:59:50Z","updated":"2026-02-03T11:59:50Z","ports":[]}]}"#;
const OVERVIEW: &str = r#"{"hostname":"web-01","cluster_name":"lab","ready":true,
    "now":"2026-02-03T12:00:00Z"}"#;

fn script(instances: &str) -> ResponseScript {
    ResponseScript::default()
        .with_v2_response("services", SERVICES)
        .with_v2_response("instances", instances)
        .with_v2_response("overview", OVERVIEW)
}

fn options(arguments: &[&str]) -> Options {
    let command = Options::augment_args(clap::Command::new("services").no_binary_name(true));
    clap::FromArgMatches::from_arg_matches(&command.get_matches_from(arguments)).unwrap()
}

async fn printed(script: ResponseScript, arguments: &[&str]) -> Result<String, Error> {
    let (agent, _heads_rx) = scripted::start_mock_agent(script).await;
    let mut output = Output::in_memory();
    list_services(&agent, &options(arguments), &mut output).await?;
    Ok(output.buffered_text())
}

#[tokio::test]
async fn services_are_counted_by_health() {
    let text = printed(script(WEB), &[]).await.unwrap();
    expect![[r#"
        SERVICE    ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS        MODE  REASON
        orders-db  1      0          0        0         0     1      10432        tcp   -
        web        2      1          0        0         0     2      10080,10443  http  1 unhealthy, its check fails
    "#]]
    .assert_eq(&text);
}

#[tokio::test]
async fn removed_instances_are_shown_on_request() {
    let removed = WEB.replace("Unhealthy", "Tombstone");
    let text = printed(script(&removed), &["web"]).await.unwrap();
    assert!(text.contains("Alive") && !text.contains("Tombstone"));
    let script = script(&removed.replace("Alive", "Tombstone"));
    let text = printed(script.clone(), &["web"]).await.unwrap();
    assert_eq!(text, "2 gone; --all shows them\n");
    let text = printed(script, &["web", "--all"]).await.unwrap();
    assert_eq!(text.matches("Tombstone").count(), 2, "{text}");
}

#[tokio::test]
async fn instances_are_listed_with_the_apis_filters() {
    let options = options(&["web", "--host", "a b", "--status", "alive"]);
    let (agent, mut heads_rx) = scripted::start_mock_agent(script(WEB)).await;
    let mut output = Output::in_memory();
    list_services(&agent, &options, &mut output).await.unwrap();
    heads_rx.recv().await.expect("the overview");
    let head = heads_rx.recv().await.unwrap();
    let line = "GET /api/v2/instances?service=web&host=a%20b&status=Alive HTTP/1.1\r\n";
    assert!(head.starts_with(line), "{head}");
    expect![[r#"
        SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
        web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
        web      web-02  b             -        Unhealthy  10 s    -                                        -
    "#]].assert_eq(&output.buffered_text());
}

#[tokio::test]
async fn services_that_are_down_are_listed_with_the_reason() {
    let failure = r#"{"failure":"exited with code 1: docker logs web"}"#;
    let services = SERVICES.replace(r#""alive":2,"#, "");
    let services = services.replace(r#""web","#, r#""web","condition":"down","#);
    let script = script(WEB).with_v2_response("services", &services);
    let script = script.with_v2_response("instances/web-02/b", failure);
    let mut text = printed(script.clone(), &[]).await.unwrap();
    text += &printed(script, &["web"]).await.unwrap();
    expect![[r#"
        SERVICE    ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS        MODE  REASON
        orders-db  1      0          0        0         0     1      10432        tcp   -
        web        0      1          0        0         0     2      10080,10443  http  down: exited with code 1: docker logs web (on web-02)
        SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
        web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
        web      web-02  b             -        Unhealthy  10 s    -                                        exited with code 1: docker logs web
    "#]].assert_eq(&text);
}

#[tokio::test]
async fn services_of_dead_hosts_are_listed_unlike_removed_ones() {
    let services = r#"{"services":[
        {"name":"old","instances":{"tombstone":1}},
        {"name":"pay","condition":"down","instances":{"tombstone":3,"down":2},"dead_hosts":["a","b"]},
        {"name":"web","instances":{"alive":1,"tombstone":1,"down":1},"hosts":1,"dead_hosts":["a"]}]}"#;
    let down = WEB.replace(r#""Unhealthy""#, r#""Tombstone","down":true"#);
    let script = script(&down).with_v2_response("services", services);
    let mut text = printed(script.clone(), &[]).await.unwrap();
    text += &printed(script, &["web"]).await.unwrap();
    expect![[r#"
        SERVICE  ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
        pay      0      0          0        0         3     0      -      -     down: hosts a, b are dead
        web      1      0          0        0         1     1      -      -     host a is dead
        SERVICE  HOST    ID            VERSION  STATUS     AGE     PORTS                                    REASON
        web      web-01  0123456789ab  1.2      Alive      60 min  10080→10.0.0.1:8300/tcp 10.0.0.1:53/udp  -
        web      web-02  b             -        Tombstone  10 s    -                                        its host is dead
    "#]].assert_eq(&text);
}

#[tokio::test]
async fn status_takes_each_shown_word_and_the_word_of_the_api() {
    let both = WEB.replace("Alive", "Tombstone");
    let both = both.replace(r#""Unhealthy""#, r#""Tombstone","down":true,"later":1"#);
    for (status, gone, down) in [
        ("Gone", 1, 1),
        ("down", 0, 1),
        ("Tombstone", 1, 1),
        ("removed", 1, 1),
    ] {
        let (agent, _heads_rx) = scripted::start_mock_agent(script(&both)).await;
        let mut terminal = Output::in_memory();
        terminal.width = 200;
        list_services(&agent, &options(&["--status", status]), &mut terminal)
            .await
            .unwrap();
        let text = terminal.buffered_text();
        let counts = ["Gone", "Down", "Tombstone"].map(|word| text.matches(word).count());
        assert_eq!(counts, [gone, down, 0], "{text}");
        let json = printed(script(&both), &["--status", status, "--json"])
            .await
            .unwrap();
        let counts = ["Tombstone", "later"].map(|word| json.matches(word).count());
        assert_eq!(counts, [gone + down, down], "{json}");
    }
}

#[tokio::test]
async fn project_has_its_services_and_a_stopped_one_with_callers() {
    let services = r#"{"services":[{"name":"blog/db","project":"blog","instances":{"alive":1}},
        {"name":"shop/db","project":"shop","condition":"down","instances":{"tombstone":1}},
        {"name":"shop/old","project":"shop","condition":"idle","instances":{"tombstone":1}},
        {"name":"shop/web","project":"shop","instances":{"alive":1},"hosts":1}]}"#;
    let script = script(r#"{"instances":[]}"#).with_v2_response("services", services);
    expect![[r#"
        SERVICE   ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
        shop/db   0      0          0        0         1     0      -      -     down: it was stopped or removed, and still has callers
        shop/web  1      0          0        0         0     1      -      -     -
    "#]].assert_eq(&printed(script.clone(), &["shop"]).await.unwrap());
    let json = printed(script, &["shop", "--json"]).await.unwrap();
    assert!(
        json.contains("shop/old") && !json.contains("blog"),
        "{json}"
    );
}

#[tokio::test]
async fn copies_homes_and_modes_are_named_with_their_hosts() {
    let services = r#"{"services":[
        {"name":"a/api","project":"a","condition":"up","instances":{"alive":2},"tcp_hosts":["y"]},
        {"name":"a/doubled","project":"a","condition":"up","instances":{"alive":2},"second_copies":["y"]},
        {"name":"a/lost","project":"a","condition":"down","instances":{"tombstone":1},"empty_home":"x"},
        {"name":"a/restored","project":"a","condition":"up","instances":{"alive":1,"tombstone":1,"down":1},
         "dead_hosts":["x"],"second_copies":["x"]},
        {"name":"b/web","project":"b","condition":"idle","instances":{"tombstone":1}}]}"#;
    let none = script(r#"{"instances":[]}"#).with_v2_response("services", services);
    let mut text = printed(none.clone(), &["a"]).await.unwrap();
    text += &printed(none, &["b"]).await.unwrap();
    let copy = r#"{"instances":[{"id":"c","name":"a/doubled","hostname":"y","status":"Alive","project":{"data":true}}]}"#;
    text += &printed(
        script(copy).with_v2_response("services", services),
        &["a/doubled"],
    )
    .await
    .unwrap();
    expect![[r#"
        SERVICE     ALIVE  UNHEALTHY  UNKNOWN  DRAINING  GONE  HOSTS  PORTS  MODE  REASON
        a/api       2      0          0        0         0     0      -      -     --http is missing on y
        a/doubled   2      0          0        0         0     0      -      -     a second copy on y gets no callers
        a/lost      0      0          0        0         1     0      -      -     down: it does not run on its home x
        a/restored  1      0          0        0         1     0      -      -     -
        1 gone; --all shows them
        SERVICE    HOST  ID  VERSION  STATUS  AGE  PORTS  REASON
        a/doubled  y     c   -        Alive   -    -      a second copy, which gets no callers
    "#]].assert_eq(&text);
}

#[tokio::test]
async fn json_of_a_stale_agent_is_marked() {
    let stale = r#"{"ready":false,"awaited":["changes from a member"]}"#;
    for arguments in [&["--json"][..], &["web", "--json"]] {
        for (overview, expected) in [(stale, Value::Bool(true)), (OVERVIEW, Value::Null)] {
            let json = printed(
                script(WEB).with_v2_response("overview", overview),
                arguments,
            )
            .await;
            let document: Value = serde_json::from_str(&json.unwrap()).unwrap();
            assert_eq!(
                (&document["stale"], &document["version"]),
                (&expected, &7.into())
            );
        }
    }
}

#[tokio::test]
async fn unknown_service_fails_with_similar_names() {
    let script = script(r#"{"version":7,"instances":[]}"#);
    let outcome = printed(script.clone(), &["order-db"]).await;
    let expected = r#"no instances of "order-db"; did you mean orders-db?"#;
    assert_eq!(outcome, Err(Error::msg(expected)));
    let outcome = printed(script, &["web", "--status", "draining"]).await;
    let expected = r#"no instances of "web" that are Draining"#;
    assert_eq!(outcome, Err(Error::msg(expected)));
}
