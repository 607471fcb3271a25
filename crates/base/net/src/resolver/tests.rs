//! Lookups with name servers on loopback addresses of this machine.

use std::collections::BTreeMap;

use hickory_proto::{
    op::{Message, ResponseCode},
    rr::{
        Record,
        rdata::{A, AAAA, CNAME, SRV},
    },
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, UdpSocket},
};

use super::*;
use crate::{
    connector::Dialer,
    http_client::{HeaderMap, HttpClient},
};

/// The behaviour of a name server.
#[derive(Debug, Clone)]
enum ServerBehaviour {
    Silent,
    Code(ResponseCode),
    /// Answers with these records, and with NXDOMAIN for other names.
    Zone(BTreeMap<&'static str, Vec<RData>>),
    /// Like `Zone`, but UDP responses are truncated.
    Large(BTreeMap<&'static str, Vec<RData>>),
    /// Like `Zone`, but queries for IPv4 addresses fail.
    FailsForV4(BTreeMap<&'static str, Vec<RData>>),
}

fn zone(records: &[(&'static str, &[RData])]) -> BTreeMap<&'static str, Vec<RData>> {
    let entry = |&(name, data): &(_, &[RData])| (name, data.to_vec());
    records.iter().map(entry).collect()
}

fn v4(text: &str) -> RData {
    RData::A(A(text.parse().unwrap()))
}

/// A server with one address for `db.lab`.
fn db_at(address: &str) -> ServerBehaviour {
    ServerBehaviour::Zone(zone(&[("db.lab.", &[v4(address)])]))
}

fn name(text: &str) -> Name {
    Name::from_ascii(text).unwrap()
}

impl ServerBehaviour {
    fn response(&self, query: &[u8], is_udp: bool) -> Option<Vec<u8>> {
        let query = Message::from_vec(query).unwrap();
        let mut response = Message::response(query.metadata.id, query.metadata.op_code);
        response.add_query(query.queries[0].clone());
        let question = &query.queries[0];
        let zone = match self {
            Self::Silent => return None,
            Self::Code(code) => {
                response.metadata.response_code = *code;
                return response.to_vec().ok();
            }
            Self::Large(_) if is_udp => {
                response.metadata.truncation = true;
                return response.to_vec().ok();
            }
            Self::FailsForV4(_) if question.query_type() == RecordType::A => {
                response.metadata.response_code = ResponseCode::ServFail;
                return response.to_vec().ok();
            }
            Self::Zone(zone) | Self::Large(zone) | Self::FailsForV4(zone) => zone,
        };
        let mut owner = question.name().clone();
        match zone.get(owner.to_ascii().as_str()) {
            None => response.metadata.response_code = ResponseCode::NXDomain,
            Some(records) => {
                for data in records {
                    let kind = data.record_type();
                    if kind == question.query_type() || kind == RecordType::CNAME {
                        response.add_answer(Record::from_rdata(owner.clone(), 60, data.clone()));
                    }
                    if let RData::CNAME(target) = data {
                        owner = target.0.clone();
                    }
                }
            }
        }
        response.to_vec().ok()
    }
}

/// Starts servers at 127.0.0.1, 127.0.0.2 and so on, and returns their common port.
async fn serve(scripts: &[ServerBehaviour]) -> u16 {
    'port: loop {
        let port = {
            let free = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            free.local_addr().unwrap().port()
        };
        let mut sockets = Vec::new();
        for last in 1..=scripts.len() {
            let address = format!("127.0.0.{last}:{port}");
            let udp = UdpSocket::bind(&address).await;
            let (Ok(udp), Ok(tcp)) = (udp, TcpListener::bind(&address).await) else {
                continue 'port;
            };
            sockets.push((udp, tcp));
        }
        for ((udp, tcp), script) in sockets.into_iter().zip(scripts) {
            let by_tcp = script.clone();
            tokio::spawn(async move {
                while let Ok((mut stream, _)) = tcp.accept().await {
                    let mut query = vec![0; stream.read_u16().await.unwrap().into()];
                    stream.read_exact(&mut query).await.unwrap();
                    let response = by_tcp.response(&query, false).unwrap();
                    stream.write_u16(response.len() as u16).await.unwrap();
                    stream.write_all(&response).await.unwrap();
                }
            });
            let script = script.clone();
            tokio::spawn(async move {
                let mut buffer = [0; 512];
                while let Ok((length, from)) = udp.recv_from(&mut buffer).await {
                    if let Some(response) = script.response(&buffer[..length], true) {
                        udp.send_to(&response, from).await.unwrap();
                    }
                }
            });
        }
        return port;
    }
}

/// Starts servers, and returns a resolver with the directory of its files.
async fn resolver(scripts: &[ServerBehaviour], resolv_conf: &str) -> (Resolver, tempfile::TempDir) {
    let (folder, port) = (tempfile::tempdir().unwrap(), serve(scripts).await);
    let [settings, hosts] = ["resolv.conf", "hosts"].map(|name| folder.path().join(name));
    std::fs::write(&settings, resolv_conf).unwrap();
    (Resolver::from_files(settings, hosts, port, None), folder)
}

async fn lookup(resolver: &Resolver, name: &str) -> String {
    match resolver.lookup(name).await {
        Ok(addresses) => Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(" "),
        Err(error) => error.reason,
    }
}

const TWO: &str = "nameserver 127.0.0.1\nnameserver 127.0.0.2\n";

#[tokio::test]
async fn next_server_is_queried_after_an_error_or_a_timeout() {
    let working = db_at("10.0.0.7");
    for first in [
        ServerBehaviour::Code(ResponseCode::Refused),
        ServerBehaviour::Code(ResponseCode::ServFail),
        ServerBehaviour::Silent,
    ] {
        let (resolver, _files) = resolver(&[first.clone(), working.clone()], TWO).await;
        assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.7", "{first:?}");
    }
}

#[tokio::test]
async fn first_answer_is_final_including_a_missing_name() {
    let first = db_at("10.0.0.7");
    let second = ServerBehaviour::Zone(zone(&[
        ("db.lab.", &[v4("10.0.0.8")]),
        ("other.lab.", &[v4("10.0.0.9")]),
    ]));
    let (resolver, _files) = resolver(&[first, second], TWO).await;
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.7");
    let error = lookup(&resolver, "other.lab").await;
    assert_eq!(error, "the name servers have no address for it");
}

#[tokio::test]
async fn tracked_name_keeps_its_address_while_only_the_other_family_is_answered() {
    let other = RData::AAAA(AAAA(Ipv6Addr::LOCALHOST));
    let server = ServerBehaviour::FailsForV4(zone(&[("db.lab.", &[other])]));
    let (resolver, _files) = resolver(&[server], "nameserver 127.0.0.1\n").await;
    assert_eq!(lookup(&resolver, "db.lab").await, "::1");

    let address = IpAddr::from([10, 0, 0, 7]);
    let mut tracker = DnsNameTracker::new(resolver, Duration::from_secs(60));
    tracker.start_tracking("db.lab", Some(address));
    tracker.wait_for_lookup_change().await;
    assert!(
        tracker
            .selected_addresses()
            .eq([("db.lab".to_owned(), address)])
    );
    assert_eq!(tracker.failed_lookups().count(), 1);
}

#[tokio::test]
async fn error_lists_each_server_with_its_answer() {
    let refusing = ServerBehaviour::Code(ResponseCode::Refused);
    let settings = format!("{TWO}options timeout:1\n");
    let (resolver, _files) = resolver(&[refusing, ServerBehaviour::Silent], &settings).await;
    let expected = "name server 127.0.0.1: Query Refused, 127.0.0.2: no answer";
    assert_eq!(lookup(&resolver, "db.lab").await, expected);
}

#[tokio::test]
async fn cname_truncated_and_srv_answers_are_resolved() {
    let alias = RData::CNAME(CNAME(name("db-1.lab.")));
    let service = |priority, port, host| RData::SRV(SRV::new(priority, 1, port, name(host)));
    let services = [service(2, 7946, "b.lab."), service(1, 7950, "a.lab.")];
    let server = ServerBehaviour::Large(zone(&[
        ("db.lab.", &[alias, v4("10.0.0.7"), v4("10.0.0.8")]),
        ("b.lab.", &[RData::AAAA(AAAA("fd00::7".parse().unwrap()))]),
        ("a.lab.", &[v4("10.0.0.7")]),
        ("_sidecar._tcp.lab.", &services),
    ]));
    let (resolver, _files) = resolver(&[server], "nameserver 127.0.0.1\nsearch lab\n").await;
    assert_eq!(lookup(&resolver, "db").await, "10.0.0.7 10.0.0.8");
    assert_eq!(lookup(&resolver, "b.lab").await, "fd00::7");
    let endpoints = resolver
        .lookup_socket_addresses("_sidecar._tcp.lab", 1)
        .await
        .unwrap();
    let expected = ["10.0.0.7:7950", "[fd00::7]:7946"];
    assert_eq!(endpoints, expected.map(|address| address.parse().unwrap()));
    let endpoints = resolver.lookup_socket_addresses("a.lab", 1).await.unwrap();
    assert_eq!(endpoints, ["10.0.0.7:1".parse().unwrap()]);
}

#[tokio::test]
async fn unknown_host_error_names_the_host() {
    let (resolver, _files) = resolver(&[db_at("10.0.0.7")], "nameserver 127.0.0.1\n").await;
    let (client, limit) = (
        HttpClient::new(Dialer::new(resolver)),
        Duration::from_secs(30),
    );
    let response = client.get("http://other.lab/", HeaderMap::new(), limit);
    let error = response.await.unwrap_err().to_string();
    assert!(error.contains("resolve \"other.lab\""), "{error}");
}

#[tokio::test]
async fn changed_resolv_conf_and_hosts_are_reloaded() {
    let servers = [db_at("10.0.0.7"), db_at("10.0.0.8")];
    let (resolver, files) = resolver(&servers, "nameserver 127.0.0.1\n").await;
    let write = |name, text| std::fs::write(files.path().join(name), text).unwrap();
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.7");
    write("resolv.conf", "# moved\nnameserver 127.0.0.2\n");
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.8");
    write("hosts", "10.0.0.9 db.lab\n");
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.9");
}

#[tokio::test]
async fn localhost_and_addresses_resolve_without_files_and_servers() {
    let folder = tempfile::tempdir().unwrap();
    let missing = folder.path().join("missing");
    let resolver = Resolver::from_files(missing.clone(), missing, 1, None);
    let addresses = resolver.lookup("app.LOCALHOST").await.unwrap();
    assert!(addresses.contains(&Ipv4Addr::LOCALHOST.into()));
    for text in ["10.0.0.1", "[fd00::1]", "fd00::1"] {
        assert_eq!(resolver.lookup(text).await.unwrap().len(), 1, "{text}");
    }
    assert!(resolver.lookup("not a name").await.is_err());
}

const VPN_CONNECTED: &str = "resolver #2\n  domain   : lab\n  nameserver[0] : 127.0.0.2\n";

/// Starts a public name server and that of a VPN. Returns a resolver that reads the output of
/// `scutil` from the file `scutil` in the directory, at this interval.
async fn resolver_with_split_dns(interval: Duration) -> (Resolver, tempfile::TempDir) {
    let public = zone(&[
        ("db.lab.", &[v4("192.0.2.7")]),
        ("web.org.", &[v4("192.0.2.8")]),
    ]);
    let seed = RData::SRV(SRV::new(1, 1, 7946, name("db.lab.")));
    let private = zone(&[
        ("db.lab.", &[v4("10.0.0.7")]),
        ("_sidecar._tcp.lab.", &[seed]),
    ]);
    let port = serve(&[public, private].map(ServerBehaviour::Zone)).await;
    let folder = tempfile::tempdir().unwrap();
    let [settings, hosts, scutil] =
        ["resolv.conf", "hosts", "scutil"].map(|name| folder.path().join(name));
    std::fs::write(&settings, "nameserver 127.0.0.1\n").unwrap();
    let reader = SplitDnsReader::new(vec!["/bin/cat".into(), scutil.into()], interval);
    (
        Resolver::from_files(settings, hosts, port, Some(reader)),
        folder,
    )
}

#[tokio::test]
async fn names_follow_a_vpn_that_connects_and_disconnects() {
    let (resolver, files) = resolver_with_split_dns(Duration::ZERO).await;
    let scutil = files.path().join("scutil");
    assert_eq!(lookup(&resolver, "db.lab").await, "192.0.2.7");

    std::fs::write(&scutil, VPN_CONNECTED).unwrap();
    let seeds = resolver
        .lookup_socket_addresses("_sidecar._tcp.lab", 1)
        .await;
    assert_eq!(seeds.unwrap(), ["10.0.0.7:7946".parse().unwrap()]);
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.7");
    assert_eq!(lookup(&resolver, "web.org").await, "192.0.2.8");

    // A failure of the command changes nothing.
    std::fs::remove_file(&scutil).unwrap();
    assert_eq!(lookup(&resolver, "db.lab").await, "10.0.0.7");
    std::fs::write(&scutil, "DNS configuration\n").unwrap();
    assert_eq!(lookup(&resolver, "db.lab").await, "192.0.2.7");
}

#[tokio::test]
async fn split_dns_is_read_once_in_its_interval() {
    let (resolver, files) = resolver_with_split_dns(Duration::MAX).await;
    assert_eq!(lookup(&resolver, "web.org").await, "192.0.2.8");
    std::fs::write(files.path().join("scutil"), VPN_CONNECTED).unwrap();
    assert_eq!(lookup(&resolver, "db.lab").await, "192.0.2.7");
}
