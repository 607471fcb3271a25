//! Tests of connections to a host whose ports are unconfirmed. Linux gives listeners ephemeral ports.

use catalog::PortConfirmations;

use super::*;

impl Rig {
    /// Tells the proxy whether the host of all endpoints is dead, and which request is settled.
    async fn confirm(&mut self, is_dead: bool, settled: u64) {
        let confirmations = PortConfirmations {
            dead: is_dead.then(|| "node".to_owned()).into_iter().collect(),
            settled: [("node".to_owned(), settled)].into(),
        };
        self.change(|routes| routes.port_confirmations = Some(confirmations.into()))
            .await;
    }

    async fn open_request(&mut self) -> u64 {
        let status = self.until("a request", |status| {
            !status.confirmation_requests.is_empty()
        });
        status.await.confirmation_requests["node"]
    }
}

#[tokio::test]
async fn held_connection_carries_data_only_if_its_port_is_confirmed() {
    for is_swapped in [false, true] {
        let (listener, address) = listen().await;
        let mut rig = Rig::tcp(quick(), &[address]).await;
        rig.confirm(true, 0).await;
        rig.confirm(false, 0).await;
        let request = rig.open_request().await;
        let mut client = rig.send("order").await;
        let (mut held, _) = succeed("the connection", listener.accept()).await;
        if is_swapped {
            rig.route(&[echo("").await]).await;
        }
        rig.confirm(false, request).await;
        if is_swapped {
            assert_eq!(finish(&mut client).await, "order");
            assert_eq!(read_to_end(&mut held).await.0, b"");
        } else {
            read_until(&mut held, "order").await;
        }
    }
}

#[tokio::test]
async fn unanswered_connect_holds_the_next_ones_while_there_is_an_agent() {
    let (listener, address) = listen().await;
    // With a full accept queue the kernel drops SYNs.
    rustix::net::listen(&listener, 0).unwrap();
    let _queued = TcpStream::connect(address).await.unwrap();
    let limits = ProxyLimits {
        connect_timeout_last: Duration::from_millis(500),
        ..quick()
    };
    let mut rig = Rig::tcp(limits, &[address]).await;
    rig.confirm(false, 0).await;
    let _client = rig.send("order").await;
    rig.open_request().await;
    listener.accept().await.unwrap();
    let (mut unconfirmed, _) = succeed("a connection", listener.accept()).await;
    assert_eq!(read_to_end(&mut unconfirmed).await.0, b"");

    // The agent has gone, so nobody could confirm.
    rig.change(|routes| routes.port_confirmations = None).await;
    let (mut next, _) = succeed("the next connection", listener.accept()).await;
    read_until(&mut next, "order").await;
}

#[tokio::test]
async fn datagrams_for_a_returned_host_are_dropped_until_it_confirms() {
    let mut rig = Rig::udp(quick(), &[datagrams::echo("").await]).await;
    let client = rig.udp_client().await;
    rig.confirm(true, 0).await;
    rig.confirm(false, 0).await;
    client.send(b"early").await.unwrap();
    rig.port(|port| port.connections_total == 1).await;
    let request = rig.open_request().await;
    rig.confirm(false, request).await;
    assert_eq!(datagrams::query(&client, "later").await, "later");
}
