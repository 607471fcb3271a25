//! DNS for services: with real clients, through real forwarders, and port names in `/etc/services`.

use std::{fs, net::Ipv4Addr, time::Duration};

use blackbox::{Agent, AgentBuilder, Answer, Host, Lab, Responder, eventually, require, sidecar};
use serde_json::{Value, json};

/// Timeout for a change. Changes take less than a second; the machine may be busy.
const SEEN: Duration = Duration::from_secs(20);
/// Port of the services in the tests.
const REAL_PORT: u16 = 8300;
const SERVICE_PORT: u16 = 10_080;
/// DNS address of the agents. Containers reach it like the services.
const DNS: &str = "192.168.168.168:53";
const SERVICES_IP: &str = "192.168.168.168";

/// A service. A path of the responder on its host determines its health.
fn service(name: &str, service_port: u16) -> Value {
    let url = format!("http://{{{{ host }}}}:{REAL_PORT}/{name}");
    json!({
        "Service": {
            "Name": name, "ProxyMode": "tcp",
            "Ports": [{ "Port": REAL_PORT, "ServicePort": service_port }],
        },
        "Check": { "Type": "HttpGet", "Args": url },
    })
}

/// Output of `dig +short` on a host, sorted.
fn dig(host: &Host, words: &[&str]) -> Result<Vec<String>, String> {
    let patience = ["dig", "+short", "+tries=1", "+time=2"];
    let said = host.try_said(&[&patience, words].concat())?;
    let mut lines: Vec<String> = said.lines().map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

fn expect(found: Result<Vec<String>, String>, wanted: &[&str]) -> Result<(), String> {
    let found = found?;
    (found == wanted)
        .then_some(())
        .ok_or_else(|| format!("{found:?}, not {wanted:?}"))
}

/// Runs a program with these files mounted over those of the system, as in a container.
fn with_files(host: &Host, files: &[(&str, &str)], program: &str) -> Result<String, String> {
    let mounts = files
        .iter()
        .map(|(file, at)| format!("mount --bind {file} {at} && "));
    let script = format!("{}exec {program}", mounts.collect::<String>());
    host.try_said(&["unshare", "--mount", "sh", "-c", &script])
}

/// Two hosts. The second has the services, the first runs the DNS server and its clients.
fn two_hosts(lab: &Lab) -> (Agent, Agent, Responder) {
    let responder = Responder::start(lab.host(1), (Ipv4Addr::UNSPECIFIED, REAL_PORT).into());
    responder.set("/", Answer::ok("awesome"));
    let asked = AgentBuilder::new(lab, 0)
        .env("SIDECAR_DNS_BIND", DNS)
        .env("SIDECAR_DNS_TTL", "0s")
        .start();
    let owner = AgentBuilder::new(lab, 1)
        .services(&[
            service("awesome-svc", SERVICE_PORT),
            service("Nginx:1.2", 10_081),
        ])
        .start();
    (asked, owner, responder)
}

#[test]
fn a_program_reaches_a_service_by_name_and_port() {
    let lab = Lab::new(&["asks", "serves"]);
    let (agent, _owner, responder) = two_hosts(&lab);
    let host = lab.host(0);
    let server = format!("@{SERVICES_IP}");
    let name = "awesome-svc.service.sidecar";
    eventually("the service has its name", SEEN, || {
        expect(dig(host, &[&server, name]), &[SERVICES_IP])
    });

    // Resolve by the configuration alone, with the port by its name.
    let resolv_conf = lab.write("resolv.conf", &format!("nameserver {SERVICES_IP}\n"));
    let resolv_conf = resolv_conf.display().to_string();
    let services = lab.dir().join("services").display().to_string();
    let program = sidecar().display().to_string();
    host.said(&[&program, "services-file", &services]);
    let files = [
        (resolv_conf.as_str(), "/etc/resolv.conf"),
        (&services, "/etc/services"),
    ];
    let found = with_files(host, &files, &format!("getent hosts {name}")).unwrap();
    assert_eq!(found.split_whitespace().next(), Some(SERVICES_IP));
    require("python3");
    let fetch = format!(
        "python3 -c 'import socket, urllib.request\n\
         port = socket.getservbyname(\"awesome-svc\")\n\
         print(urllib.request.urlopen(f\"http://{name}:{{port}}/\", timeout=5).read().decode())'"
    );
    let said = with_files(host, &files, &fetch).unwrap();
    assert_eq!(said.trim(), "awesome");

    // The addresses of the instances themselves.
    let ip = lab.host(1).ip.to_string();
    let target = format!(
        "{}.awesome-svc.instances.service.sidecar",
        ip.replace('.', "-")
    );
    let srv = format!("0 100 {REAL_PORT} {target}.");
    for (words, wanted) in [
        (["awesome-svc.instances.service.sidecar", "A"], ip.as_str()),
        ([&target, "A"], &ip),
        (["_awesome-svc._tcp.service.sidecar", "SRV"], &srv),
        (["_10080._awesome-svc._tcp.sidecar.local", "SRV"], &srv),
        (["nginx-1-2.service.sidecar", "A"], SERVICES_IP),
        (["services.sidecar", "A"], SERVICES_IP),
    ] {
        let by_udp = dig(host, &[&[server.as_str()], &words[..]].concat());
        assert_eq!(by_udp, Ok(vec![wanted.to_owned()]), "{words:?}");
        let by_tcp = dig(host, &[&[server.as_str(), "+tcp"], &words[..]].concat());
        assert_eq!(by_tcp, Ok(vec![wanted.to_owned()]), "{words:?}");
    }
    let said = host.said(&["dig", &server, "example.com"]);
    assert!(said.contains("status: REFUSED"), "{said}");

    responder.set("/awesome-svc", Answer::status(500));
    eventually("an unhealthy service has no name", SEEN, || {
        let said = host.said(&["dig", &server, name]);
        let is_gone = said.contains("status: NXDOMAIN") && said.contains("SOA");
        is_gone.then_some(()).ok_or(said)
    });
    let queries = agent.metrics("sidecar_dns_queries_total").unwrap();
    let count = |series: &str| queries[&format!("sidecar_dns_queries_total{{{series}}}")];
    assert!(count("type=\"A\",result=\"no-name\"") >= 1.0, "{queries:?}");
    assert!(count("type=\"A\",result=\"refused\"") >= 1.0, "{queries:?}");
    assert!(
        count("type=\"SRV\",result=\"answered\"") >= 4.0,
        "{queries:?}"
    );
}

#[test]
fn instances_of_a_private_host_have_the_address_of_the_services() {
    let lab = Lab::new(&["asks", "serves"]);
    let responder = Responder::start(lab.host(1), (Ipv4Addr::UNSPECIFIED, REAL_PORT).into());
    responder.set("/", Answer::ok("awesome"));
    let host = lab.host(0);
    let key = host.said(&[&sidecar().display().to_string(), "keygen"]);
    let agent = |host| AgentBuilder::new(&lab, host).env("SIDECAR_GOSSIP_KEY", key.trim());
    let _asked = agent(0).env("SIDECAR_DNS_BIND", DNS).start();
    let mut web = service("web", SERVICE_PORT);
    web["Service"]["Ports"] = ["tcp", "udp"]
        .map(|kind| json!({ "Type": kind, "Port": REAL_PORT, "ServicePort": SERVICE_PORT }))
        .into();
    let owner = agent(1).env("SIDECAR_PRIVATE", "true");
    let _owner = owner.services(&[web]).start();
    let server = format!("@{SERVICES_IP}");
    let target = "192-168-168-168.web.instances.service.sidecar.";
    let record = format!("0 100 {SERVICE_PORT} {target}");
    for name in ["_web._tcp.service.sidecar", "_web._udp.service.sidecar"] {
        eventually("the record leads to the proxy", SEEN, || {
            expect(dig(host, &[&server, name, "SRV"]), &[&record])
        });
    }
    for name in [
        target,
        "web.instances.service.sidecar",
        "web.service.sidecar",
    ] {
        expect(dig(host, &[&server, name]), &[SERVICES_IP]).unwrap();
    }
    let url = format!("http://{SERVICES_IP}:{SERVICE_PORT}/");
    eventually("that address works", SEEN, || {
        host.try_said(&["curl", "-sf", &url])
    });
}

#[test]
fn a_forwarder_asks_the_agent_and_answers_come_from_the_address_that_was_asked() {
    let lab = Lab::new(&["asks", "serves"]);
    let responder = Responder::start(lab.host(1), (Ipv4Addr::UNSPECIFIED, REAL_PORT).into());
    let _agent = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_DNS_BIND", "0.0.0.0:53")
        .services(&[service("web", SERVICE_PORT)])
        .start();
    let (asks, serves) = (lab.host(0), lab.host(1));
    let ip = serves.ip.to_string();
    // The path of a container: through its host to an address without any other route.
    asks.said(&["ip", "route", "add", SERVICES_IP, "via", &ip]);
    for server in [SERVICES_IP, &ip] {
        let server = format!("@{server}");
        eventually("both addresses answer", SEEN, || {
            expect(dig(asks, &[&server, "web.service.sidecar"]), &[SERVICES_IP])
        });
    }
    let forward = format!("--server=/sidecar/{ip}");
    let _dnsmasq = lab.program(
        0,
        "dnsmasq",
        &[
            "dnsmasq",
            "--keep-in-foreground",
            "--conf-file=/dev/null",
            "--pid-file=",
            "--user=root",
            "--no-resolv",
            "--no-hosts",
            "--listen-address=127.0.0.1",
            "--bind-interfaces",
            &forward,
        ],
    );
    eventually("dnsmasq forwards", SEEN, || {
        expect(
            dig(asks, &["@127.0.0.1", "web.service.sidecar"]),
            &[SERVICES_IP],
        )
    });
    let srv = dig(asks, &["@127.0.0.1", "_web._tcp.service.sidecar", "SRV"]).unwrap();
    assert!(
        srv[0].starts_with(&format!("0 100 {REAL_PORT} ")),
        "{srv:?}"
    );
    drop(responder);
}

#[test]
fn a_file_of_port_names_follows_the_services_and_keeps_its_other_lines() {
    let lab = Lab::new(&["asks", "serves"]);
    let (_agent, _owner, _responder) = two_hosts(&lab);
    let host = lab.host(0);
    let program = sidecar().display().to_string();
    let theirs = "ssh\t22/tcp  # theirs\n";
    let file = lab.write("services", theirs);
    let file = file.display().to_string();
    let port = |name: &str| {
        let files = [(file.as_str(), "/etc/services")];
        let found = with_files(host, &files, &format!("getent services {name}"))?;
        let port = found.split_whitespace().nth(1);
        port.map(str::to_owned).ok_or(found)
    };
    let watching = ["services-file", &file, "--watch"];
    let _watcher = lab.program(
        0,
        "services-file",
        &[&[program.as_str()], &watching[..]].concat(),
    );
    for (name, wanted) in [("awesome-svc", "10080/tcp"), ("nginx-1-2", "10081/tcp")] {
        eventually("the file has the port", SEEN, || {
            let found = port(name)?;
            (found == wanted).then_some(()).ok_or(found)
        });
    }
    let printed = host.said(&[&program, "services-file"]);
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        format!("{theirs}{printed}")
    );

    let moved = Value::from(vec![service("awesome-svc", 10_090)]);
    lab.write("static-serves.json", &moved.to_string());
    eventually("the file follows", SEEN, || {
        let found = port("awesome-svc")?;
        let is_alone = port("nginx-1-2").is_err();
        (found == "10090/tcp" && is_alone)
            .then_some(())
            .ok_or(found)
    });
    assert!(fs::read_to_string(&file).unwrap().starts_with(theirs));

    // A mounted file cannot be replaced, so the command writes in place.
    let update = format!("{program} services-file /etc/services");
    let mounted = lab.write("mounted", theirs).display().to_string();
    with_files(host, &[(&mounted, "/etc/services")], &update).unwrap();
    let written = fs::read_to_string(&mounted).unwrap();
    assert!(
        written.starts_with(theirs) && written.contains("10090/tcp"),
        "{written}"
    );
}

#[test]
fn a_dns_port_that_cannot_be_had_is_told_and_had_as_soon_as_it_is_free() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let taken = host.datagrams(([0, 0, 0, 0], 53).into());
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DNS_BIND", DNS)
        .start();
    eventually("the overview tells of it", SEEN, || {
        let overview = agent.api("/api/v2/overview").map_err(|it| it.to_string())?;
        let overview: Value = serde_json::from_str(&overview.body).map_err(|it| it.to_string())?;
        let trouble = overview["trouble"].to_string();
        let is_told = trouble.contains("dns: DNS port 192.168.168.168:53 is in use");
        is_told.then_some(()).ok_or(trouble)
    });
    let program = sidecar().display().to_string();
    let variable = format!("SIDECAR_DNS_BIND={DNS}");
    let doctor = || {
        let output = host.run(&["env", &variable, "SIDECAR_DISCOVERY=", &program, "doctor"]);
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        let line = said.lines().find(|line| line.contains(" dns "));
        line.map(str::to_owned).ok_or(said)
    };
    let found = doctor().unwrap();
    assert!(
        found.starts_with('✗') && found.contains("set SIDECAR_DNS_BIND"),
        "{found}"
    );
    assert!(
        found.contains(&format!("(pid {})", std::process::id())),
        "{found}"
    );

    drop(taken);
    eventually("names are served", SEEN, || {
        expect(
            dig(host, &["@192.168.168.168", "services.sidecar"]),
            &[SERVICES_IP],
        )
    });
    let found = doctor().unwrap();
    assert!(found.starts_with('✓'), "{found}");
}

#[test]
fn systemd_resolved_finds_services_beside_a_global_name_server() {
    let lab = Lab::new(&["alpha", "names"]);
    let _services = Responder::on_each(&lab, REAL_PORT);
    let zone = [
        "--no-resolv",
        "--local=/#/",
        "--host-record=files.lab,10.9.9.9",
    ];
    let dnsmasq = ["dnsmasq", "--no-daemon", "--conf-file=/dev/null"];
    let _names = lab.program(1, "dnsmasq", &[dnsmasq, zone].concat());
    let settings = lab.write(
        "resolved.conf",
        &format!("[Resolve]\nDNS={}\n", lab.host(1).ip),
    );
    let users = lab.write("passwd", "systemd-resolve:x:990:990::/:/bin/false\n");
    let resolved = format!(
        "mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /etc; mkdir /run/systemd /etc/systemd
         cp {settings:?} /etc/systemd; cp {users:?} /etc; exec {:?}",
        require("systemd-resolved")
    );
    let resolved = lab.program(
        0,
        "resolved",
        &["unshare", "--mount", "sh", "-ec", &resolved],
    );
    let resolves = |name: &str, address: &str| {
        eventually(name, SEEN, || {
            let found = dig(lab.host(0), &["@127.0.0.53", name])?;
            (found == [address])
                .then_some(())
                .ok_or_else(|| format!("{found:?}"))
        });
    };
    resolves("files.lab", "10.9.9.9");

    let mounts = format!("--mount=/proc/{}/ns/mnt", resolved.pid());
    let mut agent = AgentBuilder::new(&lab, 0)
        .program(&require("nsenter"))
        .args(&[&mounts, &sidecar().display().to_string()])
        .services(&[
            service("web", SERVICE_PORT),
            service("cart", SERVICE_PORT + 1),
        ])
        .env("SIDECAR_DNS_BIND", DNS)
        .start();
    resolves("web.service.sidecar", SERVICES_IP);
    resolves("files.lab", "10.9.9.9");

    agent.set("SIDECAR_DNS_BIND", "192.168.168.168:8600");
    agent.restart();
    resolves("cart.service.sidecar", SERVICES_IP);

    agent.signal(rustix::process::Signal::TERM);
    agent.ends(SEEN);
    assert!(!lab.host(0).said(&["ip", "link"]).contains("sidecar-dns"));
}
