//! The proxy's side of a stand-in. The test sends the messages of version 1.

use std::os::fd::AsFd as _;

use net::linux::stand_in::{Message, PROXY_SOCKET_FILE_NAME, StandInChannel};
use routes::{ProjectServiceRoutes, ServiceAvailability};
use tempfile::TempDir;

use super::*;

const PORT: (Protocol, u16) = (Protocol::Tcp, 5432);

async fn proxy(directory: &TempDir, endpoints: &[SocketAddr]) -> Rig {
    let options = BuiltinProxyOptions {
        stand_in_directory: Some(directory.path().to_owned()),
        limits: quick(),
        ..BuiltinProxyOptions::default()
    };
    let mut rig = Rig::at(free_address(), &options, None);
    route_database(&mut rig, endpoints).await;
    rig
}

async fn route_database(rig: &mut Rig, endpoints: &[SocketAddr]) {
    let service = ProjectServiceRoutes {
        availability: if endpoints.is_empty() {
            ServiceAvailability::Down
        } else {
            ServiceAvailability::Routed
        },
        ports: vec![(PORT, route("shop/db", rig.mode, endpoints))],
        ..ProjectServiceRoutes::default()
    };
    rig.change(|routes| routes.named = Arc::new([("shop/db".to_owned(), service.into())].into()))
        .await;
}

/// Connects as a stand-in of 0.4.0, whose port is open from its start.
async fn hello(directory: &TempDir, version: u32) -> StandInChannel {
    connect(directory, version, vec![PORT], false).await
}

async fn connect(
    directory: &TempDir,
    version: u32,
    ports: Vec<(Protocol, u16)>,
    can_close: bool,
) -> StandInChannel {
    let channel = StandInChannel::connect(directory.path()).unwrap();
    let hello = Message::Hello {
        version,
        service: "shop/db".to_owned(),
        ports,
        can_close,
        partners: Vec::new(),
    };
    channel.send(&hello, None).await.unwrap();
    channel
}

async fn next(channel: &StandInChannel) -> Message {
    succeed("a message", channel.receive()).await.0
}

async fn lend(rig: &mut Rig, directory: &TempDir, socket: &TcpListener) -> StandInChannel {
    let channel = hello(directory, 1).await;
    assert_eq!(next(&channel).await, Message::Open(PORT));
    channel
        .send(&Message::Socket, Some(socket.as_fd()))
        .await
        .unwrap();
    rig.until("the port", |status| {
        status
            .stand_ins
            .services
            .iter()
            .any(|service| !service.ports.is_empty())
    })
    .await;
    channel
}

async fn outlast_accept_wait() {
    tokio::time::pause();
    // A paused clock advances only when all tasks have seen the latest routes.
    tokio::time::sleep(Duration::from_secs(31)).await;
    tokio::time::resume();
}

#[tokio::test]
async fn port_opens_with_an_instance_and_closes_when_the_service_stays_down() {
    let directory = TempDir::new().unwrap();
    let mut rig = proxy(&directory, &[]).await;
    let channel = connect(&directory, 1, Vec::new(), true).await;
    rig.until("the stand-in", |status| {
        !status.stand_ins.services.is_empty()
    })
    .await;
    outlast_accept_wait().await;
    assert_eq!(next(&channel).await, Message::Down);
    for _ in 0..2 {
        let (socket, _) = listen().await;
        route_database(&mut rig, &[free_address()]).await;
        assert_eq!(next(&channel).await, Message::Open(PORT));
        channel
            .send(&Message::Socket, Some(socket.as_fd()))
            .await
            .unwrap();
        assert_eq!(next(&channel).await, Message::Routed);
        route_database(&mut rig, &[]).await;
        outlast_accept_wait().await;
        assert_eq!(next(&channel).await, Message::Close(PORT));
        assert_eq!(next(&channel).await, Message::Down);
    }
}

#[tokio::test]
async fn client_waits_through_a_change_of_proxies_and_is_closed_with_the_stand_in() {
    let directory = TempDir::new().unwrap();
    let ((socket, address), (instance, endpoint)) = (listen().await, listen().await);
    let mut client = TcpStream::connect(address).await.unwrap();
    let mut first = proxy(&directory, &[]).await;
    let channel = lend(&mut first, &directory, &socket).await;
    first.stop().await;
    assert!(channel.receive().await.is_err());

    let mut second = proxy(&directory, &[]).await;
    let channel = lend(&mut second, &directory, &socket).await;
    route_database(&mut second, &[endpoint]).await;
    assert_eq!(next(&channel).await, Message::Routed);
    let (mut server, _) = succeed("the client", instance.accept()).await;
    pass(&mut client, &mut server, "select").await;

    within_timeout("the proxy's end", channel.shut_down_and_wait()).await;
    assert!(read_to_end(&mut client).await.0.is_empty());
    assert!(read_to_end(&mut server).await.0.is_empty());
}

#[tokio::test]
async fn kill_of_the_other_stand_in_ends_connections_and_its_stop_does_not() {
    let directory = TempDir::new().unwrap();
    let ((socket, address), (instance, endpoint)) = (listen().await, listen().await);
    let mut rig = proxy(&directory, &[endpoint]).await;
    let _lasting = lend(&mut rig, &directory, &socket).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let (mut server, _) = succeed("the client", instance.accept()).await;

    let stopped = hello(&directory, 1).await;
    assert_eq!(next(&stopped).await, Message::Open(PORT));
    within_timeout("the proxy's end", stopped.shut_down_and_wait()).await;
    pass(&mut client, &mut server, "select").await;

    let killed = hello(&directory, 1).await;
    assert_eq!(next(&killed).await, Message::Open(PORT));
    drop(killed);
    assert!(read_to_end(&mut client).await.0.is_empty());

    let mut client = TcpStream::connect(address).await.unwrap();
    let (mut server, _) = succeed("the next client", instance.accept()).await;
    pass(&mut client, &mut server, "select").await;
}

#[tokio::test]
async fn clients_of_a_service_that_stays_down_get_a_reset() {
    let directory = TempDir::new().unwrap();
    let (socket, address) = listen().await;
    let mut rig = proxy(&directory, &[]).await;
    let channel = lend(&mut rig, &directory, &socket).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    outlast_accept_wait().await;
    assert_eq!(next(&channel).await, Message::Down);
    assert_eq!(read_to_end(&mut client).await, RESET);
}

#[tokio::test]
async fn removed_socket_returns_and_names_an_unknown_version() {
    let directory = TempDir::new().unwrap();
    let _rig = proxy(&directory, &[]).await;
    let path = directory.path().join(PROXY_SOCKET_FILE_NAME);
    std::fs::remove_file(&path).unwrap();
    eventually("the socket", || path.exists()).await;
    let refusal = next(&hello(&directory, 2).await).await;
    assert_contains(
        &refusal.to_string(),
        "refused its messages have version 2, expected 1",
    );
}

#[tokio::test]
async fn request_on_a_kept_connection_waits_for_the_next_instance() {
    let directory = TempDir::new().unwrap();
    let ((socket, address), (instance, endpoint)) = (listen().await, listen().await);
    let mut rig = proxy(&directory, &[]).await;
    rig.mode = ProxyMode::Http;
    route_database(&mut rig, &[free_address()]).await;
    let _channel = lend(&mut rig, &directory, &socket).await;
    let mut client = TcpStream::connect(address).await.unwrap();
    let port = |status: &BuiltinProxyStatus| status.stand_ins.services[0].ports[0].1.clone();
    rig.until("the client", |status| port(status).connections_open == 1)
        .await;
    route_database(&mut rig, &[]).await;
    send(&mut client, "POST / HTTP/1.1\r\nhost: db\r\n\r\n").await;
    rig.until("the request", |status| port(status).requests_total == 1)
        .await;
    route_database(&mut rig, &[endpoint]).await;
    let (mut server, _) = succeed("the request", instance.accept()).await;
    read_until(&mut server, "POST /").await;
}
