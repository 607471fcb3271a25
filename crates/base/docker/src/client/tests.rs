//! Tests of the CLI-based client, with a shell script in place of `docker`.

use super::*;
use crate::command_line::CliConnectionPool;

/// A fake daemon that names each container after the process that responds. The ID in a request
/// selects a fault.
const ENGINE: &str = r#"
answer() { printf 'HTTP/1.1 %s X\r\nContent-Length: %s\r\n\r\n%s' "$1" "${#2}" "$2"; }
while read -r method path version; do
    while read -r header && [ "${#header}" -gt 1 ]; do :; done
    case $path in
        /containers/json*) answer 200 '[{"Id":"gone"},{"Id":"web"}]' ;;
        */gone*) answer 404 '{"message":"No such container"}' ;;
        */slow/*) read -r never ;;
        */last/*) answer 200 '{}'; read -r next; exit ;;
        /_ping) pings=$((pings + 1)); answer 200 OK ;;
        */pings/*) answer 200 "{\"Name\":\"${pings:-0}\"}" ;;
        */start) answer 304 '' ;;
        /images/create*) answer 200 '{"errorDetail":{"message":"no space"}}' ;;
        *) answer 200 "{\"Name\":\"$$\"}" ;;
    esac
done
"#;

fn client_of(program: Vec<&'static str>) -> DockerClient {
    let command_line = Arc::new(CliConnectionPool::new(program));
    DockerClient::with_transport(
        Transport::CommandLine(command_line),
        Duration::from_secs(60),
    )
}

fn client(script: &'static str) -> DockerClient {
    client_of(vec!["sh", "-c", script, "docker"])
}

async fn process_of(client: &DockerClient) -> i32 {
    client
        .inspect_container("web")
        .await
        .unwrap()
        .name()
        .parse()
        .unwrap()
}

#[tokio::test]
async fn one_process_serves_all_clones_also_after_an_error() {
    let client = client(ENGINE);
    let first = process_of(&client).await;
    let error = client.inspect_container("gone").await.unwrap_err();
    assert!(matches!(error, DaemonError::NotFound { .. }), "{error}");
    assert_eq!(process_of(&client.clone()).await, first);
}

#[tokio::test]
async fn process_has_a_group_of_its_own() {
    let client = client(ENGINE);
    let process = rustix::process::Pid::from_raw(process_of(&client).await);
    assert_eq!(rustix::process::getpgid(process).ok(), process);
}

#[tokio::test]
async fn connection_that_has_ended_unnoticed_fails_no_change() {
    let client = client(ENGINE);
    client.inspect_container("last").await.unwrap();
    client.stop_container("web").await.unwrap();
}

#[tokio::test]
async fn connection_that_has_ended_unnoticed_fails_no_read() {
    let client = client(ENGINE);
    let first = process_of(&client).await;
    client.inspect_container("last").await.unwrap();
    assert_ne!(process_of(&client).await, first);
}

#[tokio::test]
async fn read_takes_no_ping() {
    let client = client(ENGINE);
    for _ in 0..3 {
        assert_eq!(client.inspect_container("pings").await.unwrap().name(), "0");
    }
    client.start_container("web").await.unwrap();
    assert_eq!(client.inspect_container("pings").await.unwrap().name(), "1");
}

#[tokio::test]
async fn slow_or_cancelled_request_delays_no_other() {
    let client = client(ENGINE);
    let first = process_of(&client).await;
    let second = tokio::select! {
        biased;
        outcome = client.stop_container("slow") => panic!("{outcome:?}"),
        second = process_of(&client) => second,
    };
    assert_ne!(second, first);
    assert_eq!(process_of(&client).await, second);
}

#[tokio::test]
async fn container_that_is_removed_after_the_listing_is_left_out() {
    assert_eq!(client(ENGINE).inspect_matching(&[]).await.unwrap().len(), 1);
}

#[tokio::test]
async fn change_that_is_done_already_succeeds() {
    let client = client(ENGINE);
    client.start_container("web").await.unwrap();
    client.remove_container("gone").await.unwrap();
}

#[tokio::test]
async fn import_can_fail_after_a_successful_status() {
    let outcome = client(ENGINE).import_image("web", "", Vec::new()).await;
    assert_eq!(outcome.unwrap_err().to_string(), "no space");
}

#[tokio::test]
async fn failure_of_the_program_is_reported_in_its_words() {
    for (client, expected) in [
        (
            client("echo $1 denied >&2; exit 1"),
            "ps denied (docker, exit status: 1)",
        ),
        (
            client("echo no socket >&2; [ $1 = ps ]"),
            "no socket (docker, exit status: 1)",
        ),
        (
            client_of(vec!["/no/docker"]),
            "cannot run docker: No such file or directory (os error 2)",
        ),
    ] {
        assert_eq!(
            client.daemon_info().await.unwrap_err().to_string(),
            expected
        );
    }
}
