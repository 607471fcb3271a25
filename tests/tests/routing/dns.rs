//! DNS for services: with real clients, through real forwarders, and port names in `/etc/services`. The records of the
//! zone have their cases in the crate `dns`.

use std::{fs, path::Path};

use blackbox::{Agent, AgentBuilder, Host, Lab, MockResponse, require, sidecar};
use rustix::process::Signal;
use serde_json::Value;

use crate::fixtures::{
    agent::{cli_ok, get_json, stop},
    check::*,
    plane::*,
};

/// Port of the services in the tests.
const REAL_PORT: u16 = 8300;
const SERVICE_PORT: u16 = 10_080;
/// DNS address of the agents. Containers reach it like the services.
const DNS: &str = "192.168.168.168:53";
const SERVICES_IP: &str = "192.168.168.168";

fn service(name: &str, service_port: u16) -> Value {
    target(name, "tcp", REAL_PORT, service_port)
}

/// Waits until `dig` on a host gets exactly this record from a server.
fn wait_record(host: &Host, server: &str, query: &str, record: &str) {
    let dig = format!("dig +short +tries=1 +time=2 @{server} {query}");
    wait(&dig, || equals(execute(host, &dig)?.trim(), record));
}

/// Runs a program with these files mounted over those of the system, as in a container.
fn with_files(host: &Host, files: &[(&Path, &str)], program: &str) -> Check<String> {
    let mount = |(file, at): &(&Path, &str)| format!("mount --bind {file:?} {at} && ");
    let script = String::from_iter(files.iter().map(mount)) + "exec " + program;
    host.try_output(&["unshare", "--mount", "sh", "-c", &script])
}

/// An agent with a DNS server on the first host.
fn name_server(lab: &Lab) -> AgentBuilder<'_> {
    AgentBuilder::new(lab, 0).env("SIDECAR_DNS_BIND", DNS)
}

/// Starts an agent with these services on the second host.
fn announcer(lab: &Lab, services: &[Value]) -> Agent {
    AgentBuilder::new(lab, 1).services(services).start()
}

#[test]
fn program_reaches_a_service_by_name_and_port_name() {
    let lab = Lab::new(&["client", "server"]);
    let (host, server) = (lab.host(0), respond(lab.host(1), REAL_PORT, "awesome"));
    let agent = name_server(&lab).env("SIDECAR_DNS_TTL", "0s").start();
    let health = format!("http://127.0.0.1:{REAL_PORT}/health");
    let _owner = announcer(
        &lab,
        &[checked(service("awesome-svc", SERVICE_PORT), &health)],
    );
    let name = "awesome-svc.service.sidecar";
    wait_record(host, SERVICES_IP, name, SERVICES_IP);

    // Resolve by the configuration alone, with the port by its name.
    let resolv_conf = lab.write("resolv.conf", &format!("nameserver {SERVICES_IP}\n"));
    let services = lab.dir().join("services");
    cli_ok(host, &format!("services-file {}", services.display()));
    let files = [
        (&*resolv_conf, "/etc/resolv.conf"),
        (&services, "/etc/services"),
    ];
    require("python3");
    let fetch = format!(
        "python3 -c 'import socket, urllib.request\n\
         port = socket.getservbyname(\"awesome-svc\")\n\
         print(urllib.request.urlopen(f\"http://{name}:{{port}}/\", timeout=5).read().decode())'"
    );
    assert_eq!(with_files(host, &files, &fetch).unwrap(), "awesome\n");

    let record = "0 100 8300 10-88-0-2.awesome-svc.instances.service.sidecar.";
    for transport in ["+notcp", "+tcp"] {
        let query = format!("{transport} _awesome-svc._tcp.service.sidecar SRV");
        wait_record(host, SERVICES_IP, &query, record);
    }
    let dig = |name: &str| execute(host, &format!("dig @{SERVICES_IP} {name}"));
    contains(dig("example.com").unwrap(), "status: REFUSED").unwrap();

    server.set("/health", MockResponse::status(500));
    wait("an unhealthy service has no instances", || {
        let instances = dig("awesome-svc.instances.service.sidecar")?;
        contains(instances, "status: NXDOMAIN")
    });
    // A server that starts now finds the name of its upstream.
    contains(dig(&format!("+short {name}")).unwrap(), SERVICES_IP).unwrap();
    for (kind, result, least) in [
        ("A", "no-name", 1.0),
        ("A", "refused", 1.0),
        ("SRV", "answered", 2.0),
    ] {
        let series = format!("sidecar_dns_queries_total{{type={kind:?},result={result:?}}}");
        assert!(metric(&agent, &series).unwrap() >= least, "{series}");
    }
}

#[test]
fn instances_of_a_private_host_resolve_to_the_proxy() {
    let lab = Lab::new(&["client", "server"]);
    let (host, _server) = (lab.host(0), respond(lab.host(1), REAL_PORT, "awesome"));
    let key = host.output(&[&sidecar().display().to_string(), "keygen"]);
    let _agent = name_server(&lab)
        .env("SIDECAR_GOSSIP_KEY", key.trim())
        .start();
    let _owner = AgentBuilder::new(&lab, 1)
        .env("SIDECAR_GOSSIP_KEY", key.trim())
        .env("SIDECAR_PRIVATE", "true")
        .services(&[service("web", SERVICE_PORT)])
        .start();
    let instance = "192-168-168-168.web.instances.service.sidecar.";
    let record = format!("0 100 {SERVICE_PORT} {instance}");
    wait_record(host, SERVICES_IP, "_web._tcp.service.sidecar SRV", &record);
    wait_record(host, SERVICES_IP, instance, SERVICES_IP);
    wait_record(
        host,
        SERVICES_IP,
        "web.instances.service.sidecar",
        SERVICES_IP,
    );
    wait_served(host, SERVICE_PORT, "awesome");
}

#[test]
fn wildcard_server_answers_at_each_address_and_to_forwarders() {
    let lab = Lab::new(&["server", "client"]);
    let agent = name_server(&lab).services(&[service("web", SERVICE_PORT)]);
    let agent = agent.env("SIDECAR_DNS_BIND", "0.0.0.0:53").start();
    let (client, ip) = (lab.host(1), agent.host.ip.to_string());
    // The path of a container: through its host to an address without any other route.
    client.output(&["ip", "route", "add", SERVICES_IP, "via", &ip]);
    let dnsmasq = format!(
        "dnsmasq --keep-in-foreground --conf-file=/dev/null --pid-file= --user=root --no-resolv \
         --no-hosts --listen-address=127.0.0.1 --bind-interfaces --server=/sidecar/{ip}"
    );
    let _dnsmasq = spawn(&lab, 1, "dnsmasq", &dnsmasq);
    for server in [SERVICES_IP, &ip, "127.0.0.1"] {
        wait_record(client, server, "web.service.sidecar", SERVICES_IP);
    }
    let record = "0 100 8300 10-88-0-1.web.instances.service.sidecar.";
    wait_record(client, "127.0.0.1", "_web._tcp.service.sidecar SRV", record);
}

#[test]
fn services_file_follows_changes_and_keeps_other_lines() {
    let lab = Lab::new(&["solo"]);
    let (host, program) = (lab.host(0), sidecar().display().to_string());
    let services = [service("awesome-svc", 10_080), service("Nginx:1.2", 10_081)];
    let mut agent = AgentBuilder::new(&lab, 0).services(&services).start();
    let foreign = "ssh\t22/tcp  # theirs\n";
    let file = lab.write("services", foreign);
    let getent = |name: &str| {
        let files = [(&*file, "/etc/services")];
        with_files(host, &files, &format!("getent services {name}"))
    };
    let watch = format!("{program} services-file {} --watch", file.display());
    let _watcher = spawn(&lab, 0, "services-file", &watch);
    for (name, port) in [("awesome-svc", " 10080/tcp"), ("nginx-1-2", " 10081/tcp")] {
        wait("the file has the port", || contains(getent(name)?, port));
    }
    let printed = host.output(&[&program, "services-file"]);
    assert_eq!(
        fs::read_to_string(&file).unwrap(),
        foreign.to_owned() + &printed
    );

    announce(&lab, &mut agent, &[service("awesome-svc", 10_090)]);
    wait("the file follows", || {
        equals(getent("nginx-1-2").ok(), None)?;
        contains(getent("awesome-svc")?, " 10090/tcp")
    });
    assert!(fs::read_to_string(&file).unwrap().starts_with(foreign));

    // A mounted file cannot be replaced, so the command writes in place.
    let update = format!("{program} services-file /etc/services");
    let mounted = lab.write("mounted", foreign);
    with_files(host, &[(&mounted, "/etc/services")], &update).unwrap();
    let written = fs::read_to_string(&mounted).unwrap();
    assert!(written.starts_with(foreign), "{written}");
    contains(written, "10090/tcp").unwrap();
}

#[test]
fn port_in_use_is_reported_and_bound_once_free() {
    let lab = Lab::new(&["solo"]);
    let (host, squatter) = (lab.host(0), lab.host(0).bind_udp(any(53)));
    let agent = name_server(&lab).start();
    wait("the overview reports the port", || {
        let trouble = &get_json(&agent, "/api/v2/overview")?["trouble"];
        contains(trouble, "dns: DNS port 192.168.168.168:53 is in use")
    });
    let (program, variable) = (
        sidecar().display().to_string(),
        format!("SIDECAR_DNS_BIND={DNS}"),
    );
    let diagnosis = |mark: char| {
        let output = host.run(&["env", &variable, "SIDECAR_DISCOVERY=", &program, "doctor"]);
        let report = String::from_utf8_lossy(&output.stdout);
        let line = report.lines().find(|line| line.contains(" dns "));
        let line = line.filter(|line| line.starts_with(mark));
        line.unwrap_or_else(|| panic!("no {mark} for DNS: {report}"))
            .to_owned()
    };
    let line = diagnosis('✗');
    contains(&line, "set SIDECAR_DNS_BIND").unwrap();
    contains(&line, &format!("(pid {})", std::process::id())).unwrap();

    drop(squatter);
    wait_record(host, SERVICES_IP, "services.sidecar", SERVICES_IP);
    diagnosis('✓');
}

#[test]
fn systemd_resolved_finds_services_beside_a_global_name_server() {
    let lab = Lab::new(&["alpha", "names"]);
    let dnsmasq = "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/#/ \
                   --host-record=files.lab,10.9.9.9";
    let _dnsmasq = spawn(&lab, 1, "dnsmasq", dnsmasq);
    let settings = format!("[Resolve]\nDNS={}\n", lab.host(1).ip);
    let settings = lab.write("resolved.conf", &settings);
    let users = lab.write("passwd", "systemd-resolve:x:990:990::/:/bin/false\n");
    let script = format!(
        "mount -t tmpfs tmpfs /run; mount -t tmpfs tmpfs /etc; mkdir /run/systemd /etc/systemd
         cp {settings:?} /etc/systemd; cp {users:?} /etc; exec {:?}",
        require("systemd-resolved")
    );
    let resolved = lab.spawn(0, "resolved", &["unshare", "--mount", "sh", "-ec", &script]);
    let resolves = |name, address| wait_record(lab.host(0), "127.0.0.53", name, address);
    resolves("files.lab", "10.9.9.9");

    let mounts = format!("--mount=/proc/{}/ns/mnt", resolved.pid());
    let mut agent = name_server(&lab)
        .program(&require("nsenter"))
        .args(&[&mounts, &sidecar().display().to_string()])
        .services(&[service("web", 10_080), service("cart", 10_081)])
        .start();
    resolves("web.service.sidecar", SERVICES_IP);
    resolves("files.lab", "10.9.9.9");

    agent.set_env("SIDECAR_DNS_BIND", "192.168.168.168:8600");
    agent.restart();
    resolves("cart.service.sidecar", SERVICES_IP);

    stop(&mut agent, Signal::TERM);
    assert!(!lab.host(0).output(&["ip", "link"]).contains("sidecar-dns"));
}
