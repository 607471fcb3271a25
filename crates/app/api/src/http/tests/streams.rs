//! Tests of slow exchanges: watches, clients that do not read, and requests that do not arrive.

use tokio::{io::DuplexStream, sync::OwnedSemaphorePermit, time::Instant};

use super::{recorded::comparable, *};

#[tokio::test]
async fn watch_sends_a_document_at_once_and_after_each_change() {
    let files = [1, 2].map(|number| format!("api-watch-by_service-false.{number}.json"));
    let (handler, agent) = handler(recorded_state(&files[0]));
    let mut state = handler.open("/api/watch?by_service=false", &[]).await;
    let mut by_name = handler.open("/watch", &[]).await;
    let mut expect = async |file| {
        assert_eq!(state.part().await, recorded_body(file));
        assert_eq!(
            by_name.part().await,
            json::encode_services_by_name(&agent.snapshot())
        );
        // A refresh without a change.
        agent.publish(|snapshot| snapshot.cluster_name = "refreshed".into());
        assert!(state.is_silent() && by_name.is_silent());
    };
    expect(&files[0]).await;
    let changes = agent.snapshot().changes;
    agent.publish(|snapshot| {
        *snapshot = recorded_state(&files[1]);
        snapshot.version += 1_000;
        snapshot.changes = changes + 1;
    });
    expect(&files[1]).await;
}

#[tokio::test]
async fn slow_watcher_skips_to_the_latest_document() {
    let (handler, agent) = handler(empty());
    let mut slow = handler.open("/watch?by_service=false", &[]).await;
    slow.part().await;
    (1..=5).for_each(|change| agent.publish_change(&format!("change-{change}")));
    assert!(slow.part().await.contains("\"ClusterName\":\"change-5\""));
    assert!(slow.is_silent());
    drop(agent);
    assert!(slow.0.next().await.is_none());
}

#[tokio::test]
async fn streams_hold_watcher_permits_instead_of_connection_permits() {
    let (handler, _agent) = handler(empty());
    let (connections, paths) = (Arc::new(Semaphore::new(1)), ["/api/v2/events", "/watch"]);
    let mut clients = Vec::new();
    for path in paths {
        let permit = connections.clone().try_acquire_owned().unwrap();
        let (mut client, _task) = connect(&handler, 1 << 16, &get(path), Some(permit)).await;
        client.read_u8().await.unwrap();
        assert_eq!(connections.available_permits(), 1, "after {path}");
        clients.push(client);
    }
    let mut streams = Vec::new();
    for path in paths.iter().cycle().take(WATCHERS - 2) {
        streams.push(handler.open(path, &[]).await);
    }
    for path in paths {
        let refused = handler.get(path).await;
        refused.assert_error(503, "the limit of 8 watching clients is reached");
        streams.remove(0);
        streams.push(handler.open(path, &[]).await);
    }
}

/// Reads the next chunk of a chunked response; `None` for the last.
async fn chunk(stream: &mut (impl AsyncReadExt + Unpin)) -> Option<String> {
    let line = line(stream).await;
    let length = usize::from_str_radix(&line, 16).unwrap_or_else(|_| panic!("no length: {line:?}"));
    let mut data = vec![0; length + 2];
    stream.read_exact(&mut data).await.unwrap();
    assert_eq!(data.split_off(length), b"\r\n");
    (length > 0).then(|| String::from_utf8(data).unwrap())
}

async fn line(stream: &mut (impl AsyncReadExt + Unpin)) -> String {
    let mut line = Vec::new();
    while !line.ends_with(b"\r\n") {
        line.push(stream.read_u8().await.unwrap());
    }
    String::from_utf8(line).unwrap().trim_end().to_owned()
}

async fn response_head(stream: &mut (impl AsyncReadExt + Unpin)) -> Vec<String> {
    let mut head = Vec::new();
    loop {
        match line(stream).await {
            line if line.is_empty() => return head,
            line => head.push(line),
        }
    }
}

#[tokio::test]
async fn each_document_is_a_chunk_and_shutdown_ends_the_response() {
    let server = Server::start(recorded_state("api-watch-by_service-false.1.json")).await;
    let mut stream = server.connect(&get("/api/watch")).await;
    let (head, recorded) = (
        response_head(&mut stream).await,
        recorded_body("api-watch.head.txt"),
    );
    assert!(head.iter().any(|line| line == "Transfer-Encoding: chunked"));
    assert_eq!(comparable(head), comparable(recorded.lines()));
    let first = chunk(&mut stream).await.unwrap();
    assert_eq!(
        first,
        json::encode_services_by_name(&server.agent.snapshot())
    );
    server.agent.publish_change("lab");
    assert_eq!(chunk(&mut stream).await, Some(first));
    server.stop.cancel();
    assert_eq!(chunk(&mut stream).await, None);
    server.task.await.unwrap();
}

fn get(path: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n")
}

/// Sends a request on a connection without a network, with at most `buffer` bytes in flight.
async fn connect(
    handler: &Arc<RequestHandler>,
    buffer: usize,
    request: &str,
    permit: Option<OwnedSemaphorePermit>,
) -> (DuplexStream, JoinHandle<()>) {
    let ((mut client, stream), stop) = (tokio::io::duplex(buffer), CancellationToken::new());
    let task = tokio::spawn(connection::serve_connection(
        Box::new(stream),
        None,
        handler.clone(),
        permit,
        stop,
    ));
    client.write_all(request.as_bytes()).await.unwrap();
    (client, task)
}

#[tokio::test(start_paused = true)]
async fn stalled_client_blocks_no_other_and_is_disconnected() {
    for path in ["/watch?by_service=false", "/api/v2/events?topics=changes"] {
        let ((handler, agent), started) = (handler(empty()), Instant::now());
        let (mut stalled, task) = connect(&handler, 64, &get(path), None).await;
        let (mut reader, _task) = connect(&handler, 1 << 20, &get(path), None).await;
        response_head(&mut reader).await;
        chunk(&mut reader).await.unwrap();
        for number in 1..=200 {
            // Use the event's ID as the cluster name, to match each state with its event.
            agent.publish(|snapshot| snapshot.cluster_name = agent.id(number).into());
            agent.announce(Status::Alive);
            assert!(
                chunk(&mut reader)
                    .await
                    .unwrap()
                    .contains(&agent.id(number))
            );
        }
        assert!(started.elapsed() < Duration::from_secs(1), "{path}");
        task.await.unwrap();
        assert_eq!(started.elapsed().as_secs(), 30, "{path}");
        assert!(stalled.read_to_end(&mut Vec::new()).await.unwrap() <= 64);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_but_reading_client_stays_connected() {
    let (handler, _agent) = handler(recorded_state("api-state.json"));
    let request = "GET /state.json HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
    let (mut slow, _task) = connect(&handler, 64, request, None).await;
    let (mut response, mut piece) = (Vec::new(), [0; 64]);
    loop {
        // Virtual time: the client is slow, the test is not.
        tokio::time::advance(Duration::from_secs(20)).await;
        match slow.read(&mut piece).await.unwrap() {
            0 => break,
            length => response.extend_from_slice(&piece[..length]),
        }
    }
    assert!(response.ends_with(recorded_body("api-state.json").as_bytes()));
}

#[tokio::test(start_paused = true)]
async fn idle_connection_without_a_request_times_out() {
    let (handler, _agent) = handler(empty());
    for sent in ["GET /state.json HTTP/1.1\r\nHos", "", &get("/health")] {
        let started = Instant::now();
        let (_client, task) = connect(&handler, 1 << 16, sent, None).await;
        task.await.unwrap();
        assert_eq!(started.elapsed().as_secs(), 10, "{sent:?}");
    }
}
