//! Tests of other protocols than HTTP at a port in http mode.

use super::*;

#[tokio::test]
async fn client_of_another_protocol_is_relayed() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let hello = "\x16\x03\x01 hello";
    let (mut client, mut endpoint) = (rig.send(hello).await, peer.connection().await);
    assert_eq!(read_until(&mut endpoint, hello).await, hello);
    pass(&mut endpoint, &mut client, "\x16 welcome").await;
    assert_eq!(pass(&mut client, &mut endpoint, GET).await, GET);
    drop(client);
    assert_eq!(rest(&mut endpoint).await, "");
}

#[tokio::test]
async fn server_that_speaks_first_reaches_its_client() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    for _ in 0..2 {
        let (mut client, mut endpoint) = (rig.connect().await, peer.connection().await);
        pass(&mut endpoint, &mut client, "8.0.36").await;
        pass(&mut client, &mut endpoint, "login").await;
        endpoint.shutdown().await.unwrap();
        assert_eq!(rest(&mut client).await, "");
    }
}

#[tokio::test]
async fn late_request_is_served() {
    let (rig, mut peer) = Rig::scripted(quick()).await;
    let (mut client, mut silent) = (rig.connect().await, peer.connection().await);
    send(&mut client, GET).await;
    assert_eq!(rest(&mut silent).await, "", "it is closed unused");
    let mut endpoint = peer.request().await;
    respond(&mut endpoint, &mut client).await;

    // The service speaks HTTP, so a silent client is left alone.
    let mut late = rig.connect().await;
    sleep(Duration::from_millis(400)).await;
    assert!(peer.connections_rx.is_empty());
    send(&mut late, GET).await;
    read_head(&mut endpoint).await;
}

#[tokio::test]
async fn silent_client_does_not_delay_the_shutdown() {
    let mut limits = quick();
    limits.drain_deadline = STEP_TIMEOUT * 2;
    let (mut rig, mut peer) = Rig::scripted(limits).await;
    let (mut client, _silent) = (rig.connect().await, peer.connection().await);
    rig.stop().await;
    assert_eq!(rest(&mut client).await, "");
}
