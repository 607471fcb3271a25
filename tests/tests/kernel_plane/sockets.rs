//! Socket load balancing: clients whose connections the kernel redirects when they are opened.

use std::{fs, net::UdpSocket, os::unix::fs::MetadataExt as _, path::Path};

use super::*;

const DNS: u16 = 9853;
const SYSLOG: u16 = 9814;

#[test]
fn programs_of_the_host_connect_directly_and_others_through_the_proxy() {
    let lab = Lab::new(&["near", "far", "guest"]);
    let hosts = lab.hosts();
    let _responders = [
        responder(&hosts[0], 8300, "near"),
        responder(&hosts[1], 8300, "far"),
        responder(&hosts[0], 8301, "page"),
    ];
    let web = |weight| target("web", "tcp", 8300, WEB, weight);
    let page = target("page", "http", 8301, PAGE, 1);
    let near = kernel(&lab, 0, &[web(10), page]).start();
    let _far = kernel(&lab, 1, &[web(30)]).start();
    let behind = lab.behind(0);
    for client in [&hosts[0], &behind] {
        eventually("both are reached", SETTLED, || {
            serves(&near, 1)?;
            served_by(client, WEB, &["far", "near"])?;
            served_by(client, PAGE, &["page"])
        });
    }
    let before = by_proxy(&near, WEB);
    for client in [&hosts[0], &behind] {
        let count = share(client, WEB, "near");
        assert_eq!(count, REQUESTS / 4, "{}", client.name);
        let closed = client.expect_route(OTHER, &Route::Closed);
        closed.expect("nobody offers that");
    }
    assert_eq!(by_proxy(&near, WEB), before);
    // Java opens IPv6 sockets for IPv4 addresses.
    let mapped = PROXY_IP.to_ipv6_mapped();
    let connection = hosts[0]
        .connect((mapped, WEB).into())
        .expect("a connection");
    let peer = connection.peer_addr().expect("a peer");
    assert_eq!(
        peer,
        (mapped, WEB).into(),
        "the address that the program knows"
    );

    // The programs on this host are in no group of an agent.
    let guest = &hosts[2];
    let route = format!("{PROXY_IP}/32");
    guest.said(&[
        "ip",
        "route",
        "add",
        &route,
        "via",
        &hosts[0].ip.to_string(),
    ]);
    served_by(guest, WEB, &["far", "near"]).expect("through the proxy");
    eventually("the proxy counts them", SETTLED, || {
        let count = by_proxy(&near, WEB) - before;
        (count == 16.0)
            .then_some(())
            .ok_or_else(|| count.to_string())
    });

    eventually("connections are counted", SETTLED, || {
        let counted = near.metrics("sidecar_kernel_connections_total")?;
        let far = counted.iter().find(|(it, _)| it.contains("10.88.0.2:8300"));
        let far = far.map_or(0.0, |(_, count)| *count);
        (far >= 600.0)
            .then_some(())
            .ok_or_else(|| format!("{counted:?}"))
    });
}

#[test]
fn changes_of_redirected_services_fail_no_request_and_close_connections_to_the_dead() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let _responders = [
        responder(&host, 8300, "first"),
        responder(&host, 8301, "second"),
    ];
    let first = target("web", "tcp", 8300, WEB, 1);
    let second = target("web", "tcp", 8301, WEB, 1);
    let mut agent = kernel(&lab, 0, &[first.clone(), second.clone()]).start();
    let behind = container_network(&lab);
    eventually("both are there", SETTLED, || {
        serves(&agent, 1)?;
        served_by(&host, WEB, &["first", "second"])
    });
    let mut of_first = [&host, &behind].map(|it| Held::to(it, WEB, "first"));
    let mut of_second = [&host, &behind].map(|it| Held::to(it, WEB, "second"));
    // A connection of the same host to the same instance that was not redirected.
    let mut own = Held(host.connect((host.ip, 8301).into()).expect("a connection"));
    own.goes_on("second");
    let requests = under_load(&host, &[WEB], || {
        for weight in [3, 7, 1] {
            let heavier = target("web", "tcp", 8300, WEB, weight);
            change(&lab, &mut agent, &[heavier, second.clone()]);
            eventually("turns are as the weight says", SETTLED, || {
                let counts = host.answers(WEB, 8 * (usize::from(weight) + 1))?;
                let count = counts.get("second").copied().unwrap_or_default();
                (7..=9)
                    .contains(&count)
                    .then_some(())
                    .ok_or_else(|| format!("{counts:?}"))
            });
        }
        change(&lab, &mut agent, &[first]);
        for held in &mut of_second {
            is_aborted(held);
        }
    });
    println!("{requests} requests, none failed");
    for held in &mut of_first {
        held.goes_on("first");
    }
    own.goes_on("second");
    counts_dead(&agent, 1);
}

#[test]
fn programs_outlive_an_agent_that_does_not_leave() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let (_responder, mut agent) = serving_web(&lab);
    let mut held = Held::to(&host, WEB, "web");
    let requests = under_load(&host, &[WEB], || {
        for signal in [None, Some(Signal::USR1), None] {
            match signal {
                None => agent.kill(),
                Some(signal) => {
                    agent.signal(signal);
                    assert_eq!(agent.ends(STOPPED).0, Exit::Code(0));
                }
            }
            assert!(attached(&host));
            // Without its proxy, only the kernel serves.
            for process in host.processes("proxy-worker") {
                let process = rustix::process::Pid::from_raw(process).expect("a process");
                rustix::process::kill_process(process, Signal::KILL).expect("it runs");
            }
            served_by(&host, WEB, &["web"]).expect("without any program of ours");
            agent.restart();
            eventually("the programs are taken over", SETTLED, || serves(&agent, 1));
        }
    });
    println!("{requests} requests, none failed");
    held.goes_on("web");
    assert_eq!(number(&agent, "transactions"), Ok(0));

    // An agent with other settings replaces the proxy, and takes over the same programs.
    let directory = programs(&host);
    let inode = || fs::metadata(&directory).map(|it| it.ino()).ok();
    let before = inode();
    agent.kill();
    agent.set("SIDECAR_LOGGING_LEVEL", "debug");
    agent.restart();
    is_ready(&agent);
    eventually("the programs are taken over", SETTLED, || serves(&agent, 1));
    assert_eq!(inode(), before);
    assert_eq!(number(&agent, "repairs"), Ok(0));

    // Removal by hand, as documented.
    host.said(&["rm", "-r", &directory.display().to_string()]);
    eventually("they are attached again", SETTLED, || {
        (number(&agent, "repairs")? == 1)
            .then_some(())
            .ok_or_else(|| "no repair".to_owned())?;
        serves(&agent, 1)
    });

    // Another data plane detaches them, and so does a graceful leave.
    agent.kill();
    agent.set("SIDECAR_PROXY", "builtin");
    agent.restart();
    under_load(&host, &[WEB], || {
        is_detached(&host);
        served_by(&host, WEB, &["web"]).expect("the built-in proxy serves");
    });
    agent.kill();
    agent.set("SIDECAR_PROXY", "kernel");
    agent.restart();
    eventually("the kernel serves again", SETTLED, || serves(&agent, 1));
    agent.signal(Signal::TERM);
    assert_eq!(agent.ends(STOPPED).0, Exit::Code(0));
    assert!(!attached(&host));
    // The kernel detaches removed programs in its own time.
    eventually("nobody serves", SETTLED, || {
        host.expect_route(WEB, &Route::Closed)
    });
}

#[test]
fn the_running_proxy_detaches_the_programs_for_an_agent_that_cannot() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let (_responder, mut agent) = serving_web(&lab);
    agent.kill();
    // As in a systemd service with ProtectKernelTunables=yes.
    let program = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -o remount,bind,ro /sys/fs/bpf && exec {}'\n",
        sidecar().display()
    );
    agent.replace_program(&lab.script("protected", &program));
    agent.set("SIDECAR_PROXY", "builtin");
    under_load(&host, &[WEB], || {
        agent.restart();
        is_detached(&host);
        is_ready(&agent);
    });
    agent.kill();
    agent.set("SIDECAR_PROXY", "kernel");
    agent.restart();
    eventually("the log has the remedy", SETTLED, || {
        let count = agent.mentions("packaging/kernel.conf");
        (count == 1).then_some(()).ok_or_else(|| agent.log())
    });
}

#[test]
fn the_next_agent_closes_connections_to_an_endpoint_that_was_drained_before() {
    let lab = Lab::new(&["near", "far"]);
    let hosts = lab.hosts();
    let _responders = [
        responder(&hosts[0], 8300, "near"),
        responder(&hosts[1], 8300, "far"),
    ];
    let web = target("web", "tcp", 8300, WEB, 1);
    let mut near = kernel(&lab, 0, std::slice::from_ref(&web)).start();
    let mut far = kernel(&lab, 1, &[web]).start();
    eventually("both are reached", SETTLED, || {
        serves(&near, 1)?;
        served_by(&hosts[0], WEB, &["far", "near"])
    });
    let mut held = Held::to(&hosts[0], WEB, "far");
    let instances = far.instances("web").expect("it answers");
    let drained = instances.iter().find(|it| it.host == "far");
    let path = format!("/api/services/{}/drain", drained.expect("it is there").id);
    let request = Request {
        method: "POST",
        ..Request::get(&path)
    };
    let answer = hosts[1].request(far.api_address(), &request);
    assert_eq!(answer.expect("an answer").status, 202);
    eventually("it gets no more", SETTLED, || {
        served_by(&hosts[0], WEB, &["near"])
    });
    near.kill();
    near.restart();
    eventually("the programs are taken over", SETTLED, || serves(&near, 1));
    held.goes_on("far");
    change(&lab, &mut far, &[]);
    is_aborted(&mut held);
}

#[test]
fn only_connections_from_networks_of_this_machine_get_its_address() {
    let lab = Lab::new(&["near", "far", "guest"]);
    let hosts = lab.hosts();
    let near = kernel(&lab, 0, &[]);
    let behind = lab.behind(0);
    let near = near.start();
    let _far = kernel(&lab, 1, &[target("web", "tcp", 8300, WEB, 1)]).start();
    let instance = hosts[1].listen((Ipv4Addr::UNSPECIFIED, 8300).into());
    eventually("the kernel has it", SETTLED, || serves(&near, 1));
    let source = |client: &Host, at: SocketAddr| {
        let mut connection = client.connect(at).expect("a connection");
        connection.write_all(b"it").expect("it is sent");
        // Agents also connect to the instance, to see whether they reach it, and send nothing.
        loop {
            let (mut stream, from) = instance.accept().expect("it arrives");
            if matches!(stream.read(&mut [0; 2]), Ok(1..)) {
                return from.ip();
            }
        }
    };
    assert_eq!(source(&behind, (PROXY_IP, WEB).into()), hosts[0].ip);

    // The first host is the gateway of a network with the guest, which it reaches by an interface of its own.
    let interface = "echo 1 > /proc/sys/net/ipv4/conf/eth0/arp_ignore &&
        ip link add link eth0 name lan type macvlan mode bridge && ip link set lan up &&
        ip addr add 10.99.0.1/24 dev lan";
    hosts[0].said(&["sh", "-c", interface]);
    hosts[2].said(&["ip", "addr", "add", "10.99.0.2/24", "dev", "eth0"]);
    let (gateway, far) = (hosts[0].ip.to_string(), hosts[1].ip.to_string());
    hosts[1].said(&["ip", "route", "add", "10.99.0.0/24", "via", &gateway]);
    hosts[2].said(&["ip", "route", "add", &far, "via", "10.99.0.1"]);
    let guest = source(&hosts[2], (hosts[1].ip, 8300).into());
    assert_eq!(guest, Ipv4Addr::new(10, 99, 0, 2));

    // Changes of other programs to their own tables are no reason to make this one anew.
    let name = format!("{TABLE}_sources");
    let table = || hosts[0].try_said(&["nft", "-a", "list", "table", "inet", &name]);
    let before = table().expect("there is a table");
    hosts[0].said(&["nft", "add", "table", "ip", "theirs"]);
    throughout("the table stays", REPAIRED, || {
        let now = table()?;
        (now == before).then_some(()).ok_or(now)
    });
    for command in ["flush", "delete"] {
        hosts[0].said(&["nft", command, "table", "inet", &name]);
        eventually("the table is repaired", SETTLED, || {
            let now = table()?;
            now.contains("masquerade").then_some(()).ok_or(now)
        });
    }
}

/// A program that binds its connections to 127.0.0.1, as Redis does with `bind 127.0.0.1`, cannot reach another host.
#[test]
fn clients_bound_to_a_loopback_address_are_served_by_the_built_in_proxy() {
    let lab = Lab::new(&["near", "far"]);
    let _responder = responder(lab.host(1), 8300, "far");
    let near = kernel(&lab, 0, &[]).start();
    let _far = kernel(&lab, 1, &[target("web", "tcp", 8300, WEB, 1)]).start();
    eventually("it is reached", SETTLED, || {
        serves(&near, 1)?;
        served_by(&near.host, WEB, &["far"])
    });
    let url = format!("http://{PROXY_IP}:{WEB}/");
    let answer = near
        .host
        .said(&["curl", "-s", "--interface", "127.0.0.1", &url]);
    assert_eq!(answer.trim_end(), "far");
}

/// Asks a UDP service, and returns the answer with its sender.
fn ask_by_datagram(client: &UdpSocket, at: SocketAddr) -> (String, SocketAddr) {
    client.set_read_timeout(Some(SETTLED)).expect("a timeout");
    client.send_to(b"?", at).expect("it is sent");
    let mut buffer = [0; 64];
    let (length, sender) = client.recv_from(&mut buffer).expect("an answer");
    (
        String::from_utf8_lossy(&buffer[..length]).into_owned(),
        sender,
    )
}

#[test]
fn datagrams_are_answered_from_the_address_of_their_service() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let instances: Vec<_> = [8353, 8354]
        .map(|port| host.datagrams((Ipv4Addr::UNSPECIFIED, port).into()))
        .into();
    for instance in &instances {
        let instance = instance.try_clone().expect("a second descriptor");
        std::thread::spawn(move || {
            let port = instance
                .local_addr()
                .expect("it is bound")
                .port()
                .to_string();
            while let Ok((_, client)) = instance.recv_from(&mut [0; 64]) {
                // An error means that the test is over.
                let _ = instance.send_to(port.as_bytes(), client);
            }
        });
    }
    let services = [8353, 8354].map(|port| datagram_target("names", port, DNS));
    let mut agent = kernel(&lab, 0, &services).start();
    eventually("the kernel has it", SETTLED, || serves(&agent, 1));
    is_ready(&agent);
    let at: SocketAddr = (PROXY_IP, DNS).into();
    let clients = [0; 4].map(|_| host.datagrams((Ipv4Addr::UNSPECIFIED, 0).into()));
    let answers = clients.each_ref().map(|it| ask_by_datagram(it, at));
    assert!(answers.iter().all(|it| it.1 == at), "{answers:?}");
    let of_first = answers.iter().filter(|it| it.0 == "8353").count();
    assert_eq!(of_first, 2, "{answers:?}");
    // An unconnected socket keeps its endpoint.
    for (client, answer) in clients.iter().zip(&answers) {
        assert_eq!(ask_by_datagram(client, at), *answer);
    }
    let endpoint = loop {
        let connected = host.datagrams((Ipv4Addr::UNSPECIFIED, 0).into());
        host.within(|| connected.connect(at)).expect("it connects");
        connected.send(b"?").expect("it is sent");
        connected
            .set_read_timeout(Some(SETTLED))
            .expect("a timeout");
        let mut buffer = [0; 64];
        let length = connected.recv(&mut buffer).expect("an answer");
        if buffer[..length] == *b"8354" {
            break connected;
        }
    };
    change(&lab, &mut agent, &services[..1]);
    // Many programs ignore errors and never connect another socket.
    eventually("the other instance answers", SETTLED, || {
        endpoint.send(b"?").map_err(|error| error.to_string())?;
        let mut buffer = [0; 64];
        let length = endpoint
            .recv(&mut buffer)
            .map_err(|error| error.to_string())?;
        (buffer[..length] == *b"8353")
            .then_some(())
            .ok_or_else(|| "it does not".to_owned())
    });
    // The built-in proxy serves the connected socket, and may have applied the change before the kernel.
    for client in &clients {
        eventually("the kernel has the change, too", SETTLED, || {
            let answer = ask_by_datagram(client, at);
            let is_moved = answer == ("8353".to_owned(), at);
            is_moved.then_some(()).ok_or_else(|| format!("{answer:?}"))
        });
    }
}

#[test]
fn real_udp_clients_reach_their_services() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0).clone();
    let log = host.datagrams((Ipv4Addr::UNSPECIFIED, 8314).into());
    log.set_read_timeout(Some(SETTLED)).expect("a timeout");
    let _names = lab.program(
        0,
        "dnsmasq",
        &[
            "dnsmasq",
            "--no-daemon",
            "--no-resolv",
            "--no-hosts",
            "--port=8353",
            "--user=root",
            "--address=/orders.example/10.1.2.3",
        ],
    );
    let services = [
        datagram_target("names", 8353, DNS),
        datagram_target("log", 8314, SYSLOG),
    ];
    let haproxy = Haproxy::new(&lab, "run");
    for plane in ["kernel", "builtin", "haproxy", "envoy"] {
        let mut agent = kernel(&lab, 0, &services)
            .env("SIDECAR_PROXY", plane)
            .env("SIDECAR_HAPROXY_PORTS", "10000-10009")
            .env("SIDECAR_HAPROXY_DIR", &haproxy.dir().display().to_string())
            .start();
        eventually("the name is resolved", SETTLED, || {
            if plane == "kernel" {
                serves(&agent, 2)?;
            }
            let (at, port) = (format!("@{PROXY_IP}"), DNS.to_string());
            let dig = [
                "dig",
                &at,
                "-p",
                &port,
                "+short",
                "+tries=1",
                "+time=1",
                "orders.example",
            ];
            let answer = host.try_said(&dig)?;
            (answer.trim() == "10.1.2.3").then_some(()).ok_or(answer)
        });
        let (at, port) = (PROXY_IP.to_string(), SYSLOG.to_string());
        host.said(&[
            "logger", "--udp", "--server", &at, "--port", &port, "a line",
        ]);
        let mut buffer = [0; 1024];
        let length = log.recv(&mut buffer).expect("a message");
        let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
        assert!(message.ends_with("a line"), "{message}");
        agent.signal(Signal::TERM);
        assert_eq!(agent.ends(STOPPED).0, Exit::Code(0));
    }
}

#[test]
fn the_checked_in_programs_are_built_from_their_source() {
    for program in ["clang-14", "llvm-objcopy-14"] {
        require(program);
    }
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../crates/proxy/src/kernel");
    let dir = tempfile::tempdir().expect("a directory");
    let built = dir.path().join("program.o");
    let output = std::process::Command::new(source.join("build"))
        .arg(&built)
        .output();
    let output = output.expect("it can be started");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let checked_in = fs::read(source.join("program.o")).expect("it is there");
    let is_same = fs::read(built).expect("it was built") == checked_in;
    assert!(
        is_same,
        "program.o is not that of program.c: run {}",
        source.join("build").display()
    );
}
