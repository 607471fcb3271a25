//! Tests of the documentation: they run its commands literally, on hosts as described there, and check that all names
//! exist.

mod minimal_build;
mod set_ups;
mod text;

use std::{
    path::Path,
    time::{Duration, Instant},
};

use blackbox::{
    DocRunner, DockerDaemon, IMAGE, Lab, LegacyPeer, Page, Responder, Timing, eventually, require,
    sidecar, stripped,
};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    cluster::{PORT, contains},
};

/// Command blocks that these tests do not run: page, first line, and reason. If the reason names a test, that test
/// covers the command.
const ASIDE: &[(&str, &str, &str)] = &[
    (
        "README.md",
        "cargo run --profile demo -- demo   # three agents with sample services, at http://127.0.0.1:17777/",
        "commands/demo.rs::printed_commands_work_and_no_process_remains",
    ),
    (
        "README.md",
        "packaging/pack deb && sudo apt-get install ./dist/sidecar_0.10.0_amd64.deb",
        "packaging/package.rs::package_installs_a_running_agent_and_purge_leaves_nothing",
    ),
    (
        "README.md",
        "sudo docker build -t sidecar .",
        "packaging/dockerfile.rs::readme_reaches_a_service_with_docker_alone",
    ),
    (
        "docs/start/install.md",
        "docker compose --file docker/compose.playground.yaml up",
        "packaging/dockerfile.rs::playground_builds_its_image_and_follows_failed_checks_and_restarts",
    ),
    (
        "README.md",
        "cd examples/shop",
        "compose/up/shop.rs::one_command_leads_to_an_order",
    ),
    (
        "docs/start/compose-tutorial.md",
        "cp -r examples/shop ~ && cd ~/shop",
        "the test copies the shop",
    ),
    (
        "docs/start/install.md",
        "sudo apt-get install ./sidecar_0.10.0_amd64.deb",
        "packaging/package.rs::package_installs_a_running_agent_and_purge_leaves_nothing",
    ),
    (
        "docs/start/install.md",
        "cargo install --locked --path crates/sidecar",
        "it builds the program once more",
    ),
    (
        "docs/start/install.md",
        "sudo apt-get purge sidecar",
        "packaging/package.rs::package_installs_a_running_agent_and_purge_leaves_nothing",
    ),
    (
        "docs/guides/your-project.md",
        "ssh web-01 sudo -n sidecar --version",
        "compose/up/shop.rs::one_command_leads_to_an_order",
    ),
    (
        "docs/guides/your-project.md",
        "sidecar up --dry-run",
        "compose/up/database.rs::no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step",
    ),
    (
        "docs/guides/your-project.md",
        "sidecar ps",
        "compose/tutorial.rs::commands_print_what_the_tutorial_shows",
    ),
    (
        "docs/guides/your-project.md",
        "sidecar up --move-data",
        "compose/up/database.rs::no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step",
    ),
    (
        "docs/guides/your-project.md",
        "sudo sidecar compose --off",
        "compose/up/plain_compose.rs::remedies_keep_the_current_data_beside_an_old_volume",
    ),
    (
        "docs/guides/releases.md",
        "sidecar up",
        "compose/tutorial.rs::commands_print_what_the_tutorial_shows",
    ),
    (
        "docs/guides/databases.md",
        r#"sidecar exec db sh -c 'pg_dump -U "${POSTGRES_USER:-postgres}" -d "$POSTGRES_DB" --clean --if-exists' > ~/backup.sql"#,
        "compose/up/database.rs::no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step",
    ),
    (
        "docs/guides/databases.md",
        "sidecar up --move-data",
        "compose/up/database.rs::no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step",
    ),
    (
        "docs/guides/databases.md",
        "sidecar up --skip web-02 --force db",
        "compose/up/database.rs::no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step",
    ),
    (
        "docs/guides/databases.md",
        "sidecar exec redis redis-cli --rdb - > ~/backup.rdb",
        "compose/up/database.rs::redis_is_restored_as_the_manual_says",
    ),
    (
        "docs/guides/databases.md",
        "sidecar exec redis sh -ec '",
        "compose/up/database.rs::redis_is_restored_as_the_manual_says",
    ),
    (
        "docs/guides/databases.md",
        "sidecar home shop/db db-02",
        "compose/database.rs::postgres_is_moved_and_restored_as_the_manual_says",
    ),
    (
        "docs/guides/databases.md",
        "sidecar up --skip web-02 --force",
        "it needs the reader's backup of uploaded files",
    ),
    (
        "docs/guides/databases.md",
        "ssh web-01 docker compose -p shop stop backend",
        "it needs two major versions of PostgreSQL",
    ),
    (
        "docs/guides/databases.md",
        "sidecar up --force db",
        "it needs two major versions of PostgreSQL",
    ),
    (
        "docs/guides/releases.md",
        "git checkout 1a2b3c4d",
        "compose/up/pipeline.rs::pipeline_of_the_manual_is_rolled_back_from_a_second_checkout",
    ),
    (
        "docs/guides/releases.md",
        "sidecar up --config staging.yaml",
        "compose/up/down.rs::staging_goes_down_alone_and_production_finds_its_data_again",
    ),
    (
        "docs/guides/hosts.md",
        "sidecar drain --host",
        "documentation/mod.rs::reboot_and_retirement_work_as_shown",
    ),
    (
        "docs/guides/hosts.md",
        "sidecar undrain --host",
        "documentation/mod.rs::reboot_and_retirement_work_as_shown",
    ),
    (
        "docs/guides/hosts.md",
        "sudo sidecar expel web-02",
        "documentation/mod.rs::reboot_and_retirement_work_as_shown",
    ),
    (
        "docs/discovery/drains.md",
        "deploy.sh nginx:1.28",
        "deploys/schedulers.rs::script_replaces_containers_or_keeps_the_old_ones",
    ),
    (
        "docs/discovery/drains.md",
        "ansible-playbook --inventory HOSTS ansible.yml --extra-vars image=nginx:1.28",
        "deploys/schedulers.rs::playbook_replaces_a_container_or_keeps_the_old_one",
    ),
    (
        "docs/reference/compose.md",
        "sidecar compose db redis && docker compose up -d",
        "compose/example.rs::shop_runs_twice_through_a_deploy_a_move_and_the_loss_of_a_host",
    ),
    (
        "docs/reference/compose.md",
        "sidecar compose web api worker && docker compose up -d",
        "compose/example.rs::shop_runs_twice_through_a_deploy_a_move_and_the_loss_of_a_host",
    ),
    (
        "docs/reference/compose.md",
        "git pull && sidecar deploy",
        "compose/releases.rs::releases_lose_no_request_and_failed_ones_leave_the_old_containers",
    ),
    (
        "docs/reference/compose.md",
        "for host in db-01 web-01 web-02; do",
        "compose/releases.rs::releases_lose_no_request_and_failed_ones_leave_the_old_containers",
    ),
    (
        "docs/reference/compose.md",
        "docker compose stop db",
        "compose/database.rs::postgres_is_moved_and_restored_as_the_manual_says",
    ),
    (
        "docs/reference/compose.md",
        "sidecar compose web db && docker compose up -d",
        "compose/database.rs::postgres_is_moved_and_restored_as_the_manual_says",
    ),
    (
        "docs/reference/compose.md",
        "sidecar compose web && docker compose up -d",
        "compose/database.rs::postgres_is_moved_and_restored_as_the_manual_says",
    ),
    (
        "docs/reference/compose.md",
        "sidecar compose --force web db && docker compose up -d db",
        "compose/database.rs::postgres_is_moved_and_restored_as_the_manual_says",
    ),
    (
        "docs/reference/api.md",
        "go tool pprof -top cpu.pb.gz",
        "it takes Go",
    ),
    (
        "docs/integrations/kubernetes.md",
        "kubectl apply -f docs/kubernetes/rbac.yaml",
        "there is no Kubernetes to apply them to",
    ),
    (
        "docs/integrations/kubernetes.md",
        "curl http://192.168.168.168:10020/",
        "discovery/kubernetes.rs::hosts_outside_reach_pods_and_pods_reach_services_outside",
    ),
    (
        "docs/integrations/kubernetes.md",
        "psql -h 192.168.168.168 -p 10432",
        "discovery/kubernetes.rs::hosts_outside_reach_pods_and_pods_reach_services_outside",
    ),
];

/// Hosts with the addresses in the pages.
fn hosts(names: &[&str]) -> Lab {
    require("curl");
    Lab::in_subnet([10, 0, 0], names)
}

fn follow(reader: &mut DocRunner<'_>, page: &str) {
    let aside = ASIDE.iter().filter(|(name, ..)| *name == page);
    let aside: Vec<&str> = aside.map(|(_, line, _)| *line).collect();
    reader.run_page(page, &aside);
}

fn service(name: &str, image: &str, service_port: u16) -> Value {
    let port = json!({ "Port": PORT, "ServicePort": service_port });
    json!({
        "Service": { "Name": name, "Image": image, "Ports": [port] },
        "Check": { "Type": "HttpGet", "Args": format!("http://{{{{ host }}}}:{PORT}/") },
    })
}

/// Prints a join line on the first host, which the pages presuppose.
fn private_cluster(lab: &Lab) -> DocRunner<'_> {
    let reader = DocRunner::new(lab);
    let printed = reader.try_run(0, "sidecar join-token", 0);
    printed.expect("the line is printed");
    reader
}

/// Starts a daemon on each host. Its image replaces those in the pages, and returns the name of the
/// host.
fn start_daemons(lab: &Lab, reader: &DocRunner<'_>) -> Vec<DockerDaemon> {
    Vec::from_iter(lab.hosts().iter().enumerate().map(|(number, host)| {
        let daemon = DockerDaemon::start(lab, host, &format!("Hostname: {}\n", host.name));
        for name in ["nginx", "traefik/whoami"] {
            daemon.docker(&["tag", IMAGE, name]);
        }
        reader.link_docker_socket(number, &daemon);
        daemon
    }))
}

/// Repeats a script on a host until its output has a text this many times.
fn await_output(reader: &DocRunner<'_>, host: usize, script: &str, part: &str, count: usize) {
    eventually(script, WAIT_TIMEOUT, || {
        let output = reader.try_run(host, script, 0)?;
        ensure(output.matches(part).count() == count, output)
    });
}

/// An agent of the private cluster with these services and variables, which the pages presuppose.
fn agent(reader: &mut DocRunner<'_>, host: usize, services: &[Value], variables: &str) {
    let file = format!("services-{host}.json");
    reader.write_file(host, &file, &Value::from(services.to_vec()).to_string());
    let script = format!("SIDECAR_JOIN=… {variables} STATIC_CONFIG_FILE={file} sidecar");
    reader.spawn(host, &script);
}

#[test]
fn docker_pages_work_as_shown() {
    require("sysctl");
    let lab = hosts(&["web-01", "web-02"]);
    let mut reader = DocRunner::new(&lab);
    let daemons = start_daemons(&lab, &reader);
    let changes = [r#"ENTRYPOINT ["sidecar"]"#, "LABEL SidecarDiscover=false"];
    let program = stripped(&lab, &sidecar());
    let files = [(Path::new(&program), "usr/local/bin/sidecar")];
    daemons[1].import_files(&lab, "sidecar", &files, &changes);
    for part in ["## Firewall", "## Other distributions", "## Containers"] {
        reader.run_section("docs/start/install.md", part);
    }
    // The invitation is used up.
    let printed = reader.try_run(0, "sidecar join-token", 0);
    printed.expect("the line is printed");
    for page in [
        "docs/discovery/labels.md",
        "docs/reference/docker.md",
        "docs/guides/production.md",
    ] {
        follow(&mut reader, page);
    }
    for part in [
        "## From Registrator and Consul",
        "## From one Traefik per host",
    ] {
        reader.run_section("docs/integrations/migration.md", part);
    }
    replace_agent_by_compose(&reader);
}

/// Replaces the second host's agent with that of the annotated Compose file, whose service the first host then reaches.
fn replace_agent_by_compose(reader: &DocRunner<'_>) {
    let blocks = Page::read("docs/start/install.md").section("## The agent in a Compose file");
    let [file, commands, ..] = &blocks[..] else {
        panic!("{blocks:#?}");
    };
    reader.write_file(1, "compose.yaml", &file.text);
    // Debian 12 has no plug-in for Compose.
    let compose = blackbox::stable_compose().display().to_string();
    let commands = commands.text.replace("docker compose", &compose);
    let script = format!("docker stop sidecar\ndocker rm sidecar\n{commands}");
    reader.try_run(1, &script, 0).expect("Compose starts both");
    eventually("the other host reaches the service", WAIT_TIMEOUT, || {
        reader.try_run(0, "curl -f http://192.168.168.168:10088/", 0)
    });
}

#[test]
fn operation_pages_work_as_shown() {
    require("openssl");
    // The third host has no agent.
    let lab = hosts(&["web-01", "web-02", "web-03"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    reader.write_file(0, "token", "0123456789abcdef0123456789abcdef\n");
    let variables = "SIDECAR_API_TOKEN_FILE=token SIDECAR_PROFILER=true";
    let database = service("orders-db", "postgres 16.2", 10432);
    let mut failing = service("billing", "billing:3", 10090);
    failing["Check"] = json!({ "Type": "External", "Args": "false" });
    let first = [service("web", "web:1.2", 10080), database, failing];
    agent(&mut reader, 0, &first, variables);
    let second = [service("web", "web:1.1", 10080)];
    agent(&mut reader, 1, &second, variables);
    let list = "curl -f localhost:7777/ready && sidecar services web";
    await_output(&reader, 0, list, " Alive ", 2);
    // `history web` needs an event, and instances that an agent finds at its start are none.
    let drain = "sidecar drain web --wait && sidecar undrain web --wait";
    reader
        .try_run(0, drain, 0)
        .expect("web is drained and back");
    for page in [
        "docs/reference/commands.md",
        "docs/discovery/drains.md",
        "docs/guides/troubleshooting.md",
        "docs/guides/monitoring.md",
        "docs/reference/api.md",
        "docs/reference/settings.md",
        "docs/reference/measurements.md",
    ] {
        follow(&mut reader, page);
    }
    // These drain an instance and change the keys, so they come last.
    reader.run_section("docs/reference/security.md", "## The API");
    reader.run_section("docs/reference/proxy.md", "## Tunnels");
    follow(&mut reader, "docs/guides/hosts.md");
    reader.run_section("docs/reference/security.md", "## Gossip keys");
}

#[test]
fn reboot_and_retirement_work_as_shown() {
    let lab = hosts(&["web-01", "web-02"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    for host in 0..2 {
        agent(&mut reader, host, &[service("web", "web:1.2", 10080)], "");
    }
    await_output(&reader, 1, "sidecar services web", " Alive ", 2);
    let page = Page::read("docs/guides/hosts.md");
    let [drain, undrain] = &page.section("## Rebooting a host")[..] else {
        panic!("expected two blocks");
    };
    let expel = &page.section("## Retiring a host")[0];
    reader.run_block(&page, drain);
    reader.restart(1, Signal::TERM);
    await_output(&reader, 0, "sidecar services web", " Draining ", 1);
    reader.run_block(&page, undrain);
    reader.run_block(&page, drain);
    reader.stop(1);
    reader.run_block(&page, expel);
}

#[test]
fn laptop_page_works_as_shown() {
    require("psql");
    let lab = hosts(&["web-01", "laptop"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    let daemon = DockerDaemon::start(&lab, lab.host(0), "");
    let image = blackbox::Image::postgres(&lab);
    daemon.import(
        &image,
        "postgres",
        &[
            "EXPOSE 5432",
            "VOLUME /var/lib/postgresql/data",
            r#"CMD ["/start"]"#,
        ],
    );
    daemon.cli("run -d -l SidecarCompose=shop/db postgres");
    reader.link_docker_socket(0, &daemon);
    agent(
        &mut reader,
        0,
        &[service("mail", "mail:1", 10025)],
        "SIDECAR_DISCOVERY=docker,static",
    );
    await_output(&reader, 0, "sidecar services shop/db", " Alive ", 1);
    for part in ["## Giving a colleague access", "## Connecting"] {
        reader.run_section("docs/guides/laptops.md", part);
    }
    await_output(&reader, 1, "curl -sf 127.0.0.1:10025", "web-01", 1);
    await_output(&reader, 0, "sidecar expel guest-ana", "is expelled", 1);
}

#[test]
fn dns_page_works_as_shown() {
    for program in ["dig", "python3"] {
        require(program);
    }
    let lab = hosts(&["web-01", "web-02"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    let service = service("awesome-svc", "web:1.2", 10080);
    agent(&mut reader, 1, &[service], "");
    // The page queries the host's resolver before it describes its configuration.
    reader.write_file(0, "/etc/resolv.conf", "nameserver 192.168.168.168\n");
    follow(&mut reader, "docs/discovery/dns.md");
    // The table of clients.
    let bash = "echo >/dev/tcp/services/awesome-svc";
    reader.try_run(0, bash, 0).expect("Bash accepts the name");
    let malformed_url = 3;
    let curl = reader.try_run(0, "curl http://services:awesome-svc/", malformed_url);
    curl.expect("curl rejects it");
}

#[test]
fn envoy_page_works_as_shown() {
    require("envoy");
    let lab = hosts(&["web-01", "web-02"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    agent(&mut reader, 1, &[service("web", "web:1.2", 10080)], "");
    reader.run_section("docs/integrations/haproxy-and-envoy.md", "## Envoy");
}

#[test]
fn kernel_and_haproxy_pages_work_as_shown() {
    for program in ["nft", "haproxy"] {
        require(program);
    }
    let lab = hosts(&["web-01", "web-02", "web-03"]);
    let mut reader = private_cluster(&lab);
    reader.run_section("docs/reference/proxy.md", "## The kernel as data plane");
    await_output(&reader, 0, "sidecar members", " alive ", 1);
    // The companion on the third host is no member.
    reader.stop(0);
    reader.write_file(0, "token", "0123456789abcdef0123456789abcdef\n");
    agent(&mut reader, 0, &[], "SIDECAR_API_TOKEN_FILE=token");
    reader.run_section("docs/integrations/haproxy-and-envoy.md", "## HAProxy");
    await_output(&reader, 0, "sidecar members", " alive ", 2);
}

#[test]
fn migration_from_go_sidecar_works_as_shown() {
    require("haproxy");
    let lab = hosts(&["web-01", "web-02"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut go = LegacyPeer::start(lab.host(0).clone(), "default", Timing::GO);
    go.offer_routed("3f2a9c0d77e1", "web", PORT, 10080);
    let mut reader = DocRunner::new(&lab);
    // Remains of Go Sidecar after its end: its address, and a running HAProxy.
    let left = "defaults\n    mode http\n    timeout connect 5s\n    timeout client 1m\n    timeout server 1m\n\
                listen web-10080\n    bind 192.168.168.168:10080\n    server web 10.0.0.1:8300\n";
    reader.write_file(1, "/etc/haproxy.cfg", left);
    let leave = "ip address add 192.168.168.168/32 dev lo\n\
                 haproxy -D -f /etc/haproxy.cfg -p /var/run/haproxy.pid";
    reader.try_run(1, leave, 0).expect("HAProxy starts");
    reader.run_section("docs/integrations/migration.md", "## From Go Sidecar");
    // The agent's own proxy adds this field.
    let request = "curl -i http://192.168.168.168:10080/ | tr A-Z a-z";
    await_output(&reader, 1, request, "\nvia: ", 1);
}

/// The README's commands for an agent that is already installed, on two hosts.
fn follow_readme(reader: &mut DocRunner<'_>) {
    let page = Page::read("README.md");
    let labels = page.section("## One host").pop().expect("it has blocks");
    reader.run_block(&page, &labels);
    reader.run_section("README.md", "## A second host");
}

/// It takes less than a minute, with only the gossip port and the published ports open.
#[test]
fn readme_sets_up_private_cluster_in_four_commands() {
    let lab = hosts(&["web-01", "web-02"]);
    let mut reader = DocRunner::new(&lab);
    let _daemons = start_daemons(&lab, &reader);
    // Each host accepts only its own packets and responses, until the documented rules open the one port.
    let closed = "iptables -A INPUT -i lo -j ACCEPT\n\
                  iptables -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT\n\
                  iptables -A INPUT -j DROP";
    let opened = &Page::read("docs/start/install.md").section("## Firewall")[0].text;
    for host in 0..2 {
        for rules in [closed, opened.as_str()] {
            reader.try_run(host, rules, 0).expect("the rules are valid");
        }
    }
    let begun = Instant::now();
    for host in 0..2 {
        reader.spawn(host, "sidecar");
        await_output(&reader, host, "sidecar members", " alive ", 1);
    }
    follow_readme(&mut reader);
    await_output(&reader, 1, "curl -s http://services:9500/", "web-01", 1);
    for host in 0..2 {
        let overview = "curl -s localhost:7777/api/v2/overview";
        let overview = reader.try_run(host, overview, 0).expect("the API responds");
        assert!(overview.contains(r#""encrypted":true"#), "{overview}");
    }
    let took = begun.elapsed();
    assert!(took < Duration::from_secs(60), "{took:?}");
}
