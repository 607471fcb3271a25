//! Socket load balancing: clients whose connections the kernel redirects when they are opened.

use std::{fs, net::UdpSocket, os::unix::fs::MetadataExt as _, path::Path, process::Command};

use super::*;

const DNS: u16 = 9853;
const SYSLOG: u16 = 9814;

#[test]
fn local_clients_connect_directly_and_others_by_the_proxy() {
    const REQUESTS: usize = 40;
    let lab = Lab::new(&["near", "far", "guest"]);
    let (host, guest) = (lab.host(0), lab.host(2));
    let _servers = (Responder::on_each(&lab, 8300), respond(host, 8301, "page"));
    let page = target("page", "http", 8301, PAGE);
    let near = kernel(&lab, 0, &[with(web(8300), "Weight", 10), page]).start();
    let _far = announcer(&lab, &[with(web(8300), "Weight", 30)]);
    let clients = [host, &lab.add_network_behind(0)];
    wait_redirected(&near, 1);
    for client in clients {
        wait_balanced(client, WEB, &["far", "near"]);
        wait_served(client, PAGE, "page");
    }
    let count = |name: &str, label: &str| {
        let mut series = near.metrics(name).unwrap().into_iter();
        let series = series.find(|(series, _)| series.contains(label));
        series.map_or(0, |(_, count)| count as usize)
    };
    let by_proxy = || count("sidecar_proxy_connections_total", "service_port=\"9800\"");
    let before = by_proxy();
    for client in clients {
        assert_eq!(
            client.count_responses(WEB, REQUESTS).unwrap()["near"],
            REQUESTS / 4
        );
        assert_eq!(client.route(OTHER), Route::Closed);
    }
    assert_eq!(by_proxy(), before);
    // Java opens IPv6 sockets for IPv4 addresses.
    let mapped = (PROXY_IP.to_ipv6_mapped(), WEB).into();
    assert_eq!(host.connect(mapped).unwrap().peer_addr().unwrap(), mapped);

    // The programs on this host are in no group of an agent.
    execute(guest, &format!("ip route add {PROXY_IP} via {}", host.ip)).unwrap();
    assert_eq!(guest.count_responses(WEB, 16).unwrap().len(), 2);
    wait("the proxy counts them", || equals(by_proxy() - before, 16));

    // A socket that is bound to 127.0.0.1, as in Redis with `bind 127.0.0.1`, cannot reach another host by itself.
    let curl = format!("curl -s --interface 127.0.0.1 http://{PROXY_IP}:{WEB}/");
    let bodies = [(); 4].map(|()| execute(host, &curl).unwrap());
    contains(bodies.concat(), "far").unwrap();

    wait("the kernel counts its connections", || {
        let to_far = count("sidecar_kernel_connections_total", "10.88.0.2:8300");
        ensure(to_far >= clients.len() * REQUESTS * 3 / 4, to_far)
    });
}

#[test]
fn programs_outlive_an_agent_that_does_not_leave() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let (_server, mut agent) = serving_web(&lab);
    let (connection, directory) = (Connection::to(host, WEB, "web"), programs(host));
    under_load(host, &[WEB], || {
        for signal in [Signal::KILL, Signal::USR1] {
            stop(&mut agent, signal);
            assert!(directory.exists());
            // Without its proxy, only the kernel serves.
            for worker in workers(host) {
                send_signal(worker, Signal::KILL);
            }
            balances(host, WEB, &["web"]).unwrap();
            agent.restart();
            wait_redirected(&agent, 1);
        }
    });
    connection.is_open().unwrap();
    assert_eq!(status(&agent).unwrap()["transactions"], 0);

    // An agent with other settings replaces the proxy, and takes over the same programs.
    let inode = || fs::metadata(&directory).unwrap().ino();
    let before = inode();
    agent.set_env("SIDECAR_LOGGING_LEVEL", "debug");
    start_again(&mut agent);
    wait_redirected(&agent, 1);
    assert_eq!(inode(), before);
    assert_eq!(status(&agent).unwrap()["repairs"], 0);

    // Removal by hand, as documented.
    execute(host, &format!("rm -r {}", directory.display())).unwrap();
    wait_count(&agent, "repairs", 1);
    wait_redirected(&agent, 1);

    // Another data plane detaches them, and so does a graceful leave.
    agent.set_env("SIDECAR_PROXY", "builtin");
    agent.restart();
    under_load(host, &[WEB], || {
        wait_detached(host);
        balances(host, WEB, &["web"]).unwrap();
    });
    agent.set_env("SIDECAR_PROXY", "kernel");
    agent.restart();
    wait_redirected(&agent, 1);
    stop(&mut agent, Signal::TERM);
    assert!(!directory.exists());
    // The kernel detaches removed programs in its own time.
    wait_closed(host, WEB);
}

#[test]
fn running_proxy_detaches_programs_for_a_restricted_agent() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let (_server, mut agent) = serving_web(&lab);
    agent.kill();
    // As in a systemd service with ProtectKernelTunables=yes.
    let program = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -o remount,bind,ro /sys/fs/bpf && exec {}'\n",
        sidecar().display()
    );
    agent.replace_program(&lab.script("protected", &program));
    agent.set_env("SIDECAR_PROXY", "builtin");
    under_load(host, &[WEB], || {
        start_again(&mut agent);
        wait_detached(host);
    });
    agent.set_env("SIDECAR_PROXY", "kernel");
    agent.restart();
    wait("the log has the remedy", || {
        equals(agent.count_log_lines("packaging/kernel.conf"), 1)
    });
}

#[test]
fn next_agent_aborts_connections_to_a_drained_endpoint() {
    let lab = Lab::new(&["near", "far"]);
    let (host, _servers) = (lab.host(0), Responder::on_each(&lab, 8300));
    let mut near = kernel(&lab, 0, &[web(8300)]).start();
    let mut far = announcer(&lab, &[web(8300)]);
    wait_redirected(&near, 1);
    wait_balanced(host, WEB, &["far", "near"]);
    let connection = Connection::to(host, WEB, "far");
    drain(&far, "web");
    wait_balanced(host, WEB, &["near"]);
    near.restart();
    wait_redirected(&near, 1);
    connection.is_open().unwrap();
    announce(&lab, &mut far, &[]);
    connection.wait_aborted();
}

#[test]
fn masquerades_only_connections_from_local_networks() {
    let lab = Lab::new(&["near", "far", "guest"]);
    let [host, far, guest] = [0, 1, 2].map(|number| lab.host(number));
    let agent = kernel(&lab, 0, &[]);
    let behind = lab.add_network_behind(0);
    let agent = agent.start();
    let _far = announcer(&lab, &[web(8300)]);
    let instance = far.listen(any(8300));
    wait_redirected(&agent, 1);
    let source = |client: &Host, at: SocketAddr| {
        let mut connection = client.connect(at).unwrap();
        connection.write_all(b"x").unwrap();
        // Agents also connect to the instance, to see whether they reach it, and send nothing.
        let mut accepted = instance.incoming().flatten();
        let stream = accepted.find(|stream| matches!(stream.peek(&mut [0]), Ok(1)));
        stream.unwrap().peer_addr().unwrap().ip()
    };
    assert_eq!(source(&behind, proxied(WEB)), host.ip);

    // The first host is the gateway of a network with the guest, which it reaches by an interface of its own.
    let interface = "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_ignore &&
        ip link add link eth0 name lan type macvlan mode bridge && ip link set lan up &&
        ip addr add 10.99.0.1/24 dev lan";
    host.output(&["sh", "-c", interface]);
    execute(guest, "ip addr add 10.99.0.2/24 dev eth0").unwrap();
    execute(far, &format!("ip route add 10.99.0.0/24 via {}", host.ip)).unwrap();
    execute(guest, &format!("ip route add {} via 10.99.0.1", far.ip)).unwrap();
    assert_eq!(
        source(guest, (far.ip, 8300).into()).to_string(),
        "10.99.0.2"
    );

    // Changes of other programs to their own tables are no reason to make this one anew, with other handles.
    let name = format!("{TABLE}_sources");
    let before = table(host, &name).unwrap();
    execute(host, "nft add table ip theirs").unwrap();
    throughout("the table stays", TWO_CHECKS, || {
        equals(&table(host, &name)?, &before)
    });
    for command in ["flush", "delete"] {
        host.output(&["nft", command, "table", "inet", &name]);
        wait("the table is repaired", || {
            contains(table(host, &name)?, "masquerade")
        });
    }
}

#[test]
fn udp_replies_come_from_the_address_of_the_service() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let services = [8353, 8354].map(|port| {
        respond_udp(host, port, |_, port| port.to_string().into());
        udp_target("names", port, DNS)
    });
    let mut agent = kernel(&lab, 0, &services).start();
    wait_redirected(&agent, 1);
    wait_ready(&agent);
    let at = proxied(DNS);
    let [first, second] = ["8353", "8354"].map(|reply| Ok((reply.to_owned(), at)));
    let query = |client: &UdpSocket| {
        client.send_to(b"?", at).map_err(describe)?;
        receive(client)
    };
    let clients = [(); 4].map(|()| udp_socket(host, 0, WAIT_TIMEOUT));
    let mut replies = clients.each_ref().map(query);
    // An unconnected socket keeps its endpoint.
    assert_eq!(clients.each_ref().map(query), replies);
    replies.sort();
    assert_eq!(replies.each_ref(), [&first, &first, &second, &second]);

    let query_connected = |client: &UdpSocket| {
        client.send(b"?").map_err(describe)?;
        receive(client).map(|(reply, _)| reply)
    };
    let connected = wait("a socket is connected to the second instance", || {
        let client = udp_socket(host, 0, WAIT_TIMEOUT);
        host.within(|| client.connect(at)).unwrap();
        equals(query_connected(&client).unwrap(), "8354").map(|()| client)
    });
    assert_eq!(query(&connected), second);
    announce(&lab, &mut agent, &services[..1]);
    // Many programs ignore errors and never connect another socket.
    wait("the other instance responds", || {
        equals(query_connected(&connected)?, "8353")
    });
    // The built-in proxy serves the connected socket, and may have applied the change before the kernel.
    for client in &clients {
        wait("the kernel has the change", || {
            equals(&query(client), &first)
        });
    }
}

#[test]
fn real_udp_clients_reach_their_services() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let syslog = udp_socket(host, 8314, WAIT_TIMEOUT);
    let dnsmasq = "dnsmasq --no-daemon --no-resolv --no-hosts --port=8353 --user=root \
                   --address=/orders.example/10.1.2.3";
    let _dnsmasq = spawn(&lab, 0, "dnsmasq", dnsmasq);
    let services = [
        udp_target("names", 8353, DNS),
        udp_target("log", 8314, SYSLOG),
    ];
    let haproxy = blackbox::Haproxy::new(&lab, "run");
    for plane in ["kernel", "builtin", "haproxy", "envoy"] {
        let agent = haproxy.with_ports(kernel(&lab, 0, &services), "10000-10009");
        let mut agent = agent.env("SIDECAR_PROXY", plane).start();
        if plane == "kernel" {
            wait_redirected(&agent, 2);
        }
        let dig = format!("dig @{PROXY_IP} -p {DNS} +short +tries=1 +time=1 orders.example");
        wait(plane, || equals(execute(host, &dig)?.trim(), "10.1.2.3"));
        let logger = format!("logger --udp --server {PROXY_IP} --port {SYSLOG} greeting");
        execute(host, &logger).unwrap();
        let (message, _) = receive(&syslog).unwrap();
        assert!(message.ends_with("greeting"), "{plane}: {message}");
        stop(&mut agent, Signal::TERM);
    }
}

#[test]
fn checked_in_programs_match_their_source() {
    require("clang-14");
    require("llvm-objcopy-14");
    let crates = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates");
    let (script, dir) = (
        crates.join("dataplane/proxy/build-bpf"),
        tempfile::tempdir().unwrap(),
    );
    for module in [
        "dataplane/drivers/src/kernel",
        "dataplane/proxy/src/steering",
    ] {
        let module = crates.join(module);
        let built = dir.path().join("program.o");
        let output = Command::new(&script).arg(&module).arg(&built).output();
        assert!(output.as_ref().unwrap().status.success(), "{output:?}");
        let checked_in = module.join("program.o");
        let is_same = fs::read(built).unwrap() == fs::read(checked_in).unwrap();
        assert!(
            is_same,
            "program.o is not that of program.c: run {script:?} {module:?}"
        );
    }
}
