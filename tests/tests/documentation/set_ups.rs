//! The first tutorial, and the pages about the ways to run an agent.

use blackbox::{Block, Image, plugin_directory};

use super::*;
use crate::packaging::site::DockerHost;

const INSTALL: &str = "docs/start/install.md";

/// A daemon with substitutes for the tutorial's images.
fn tutorial_daemon(lab: &Lab, host: usize, postgres: &Image) -> DockerDaemon {
    let daemon = DockerDaemon::launch(lab, lab.host(host), &[]);
    daemon.wait();
    let (busybox, page) = (require("busybox"), lab.write("index.html", "Welcome\n"));
    let files = [
        (&*busybox, "bin/sh"),
        (&*busybox, "bin/rm"),
        (&*busybox, "bin/httpd"),
        (&*page, "usr/share/nginx/html/index.html"),
    ];
    // Like nginx, it ends at its stop signal.
    let command = r#"CMD ["sh", "-c", "trap exit TERM; httpd -f -h /usr/share/nginx/html & wait"]"#;
    daemon.import_files(lab, "nginx", &files, &["EXPOSE 80", command]);
    let changes = ["VOLUME /var/lib/postgresql/data", r#"CMD ["/start"]"#];
    daemon.import(postgres, "postgres", &changes);
    daemon
}

/// Types the commands of a block on one of its hosts, and compares their output line by line.
fn compare(reader: &DocRunner<'_>, host: usize, block: &Block) -> Result<(), String> {
    let script = block.script().expect("the block has commands");
    // As in a terminal, a failed command does not end the session.
    let output = reader.try_run(host, &format!("set +e\n{script}true"), 0)?;
    ensure(
        block.matches_output(&output),
        format_args!(
            "line {} shows:\n{}but the commands give:\n{output}",
            block.line, block.text
        ),
    )
}

#[test]
fn discovery_tutorial_prints_what_it_shows() {
    let lab = hosts(&["web-01", "web-02"]);
    let mut reader = DocRunner::new(&lab);
    let postgres = Image::postgres(&lab);
    let daemons = [0, 1].map(|host| tutorial_daemon(&lab, host, &postgres));
    for (host, daemon) in daemons.iter().enumerate() {
        reader.link_docker_socket(host, daemon);
        reader.try_run(host, "mkdir -p /etc/sidecar", 0).unwrap();
        // As the package's unit does.
        reader.spawn(host, "STATIC_CONFIG_FILE=/etc/sidecar/static.json sidecar");
        await_output(&reader, host, "sidecar members", " alive ", 1);
    }
    let page = Page::read("docs/start/tutorial.md");
    for block in page.blocks() {
        if block.language != "console" {
            reader.run_block(&page, &block);
            continue;
        }
        for host in reader.hosts_of(&page, &block) {
            match block.note.repeats {
                true => eventually("the output is that of the page", WAIT_TIMEOUT, || {
                    compare(&reader, host, &block)
                }),
                false => compare(&reader, host, &block).unwrap(),
            }
        }
    }
}

#[test]
fn haproxy_containers_and_their_removal_work_as_shown() {
    require("nft");
    let lab = hosts(&["web-01"]);
    let mut reader = DocRunner::new(&lab);
    let daemon = start_daemons(&lab, &reader).remove(0);
    let docker_host = DockerHost {
        host: lab.host(0),
        daemon,
    };
    docker_host.build_with_haproxy(&lab);
    let (docker, compose) = (require("docker"), plugin_directory().join("docker-compose"));
    let (docker, compose) = (docker.display(), compose.display());
    let with_compose = format!(
        "#!/bin/sh\n[ $1 = compose ] || exec {docker} \"$@\"\nshift; exec {compose} \"$@\"\n"
    );
    lab.script("bin/docker", &with_compose);
    docker_host
        .daemon
        .run("hello", "-P -l ServicePort_80=9500 -l HealthCheck=Tcp");
    let await_haproxy = |reader: &DocRunner<'_>| {
        await_output(reader, 0, "curl -s 192.168.168.168:9500", "web-01", 1);
        assert!(!docker_host.host.processes("haproxy").is_empty());
    };

    reader.run_section(INSTALL, "## Agent and HAProxy in one container");
    await_haproxy(&reader);
    docker_host.daemon.cli("rm --force sidecar");

    let page = Page::read(INSTALL);
    let [start, remove] = &page.section("## Agent and HAProxy in two containers")[..] else {
        panic!("expected two blocks");
    };
    reader.run_block(&page, start);
    await_haproxy(&reader);
    reader.run_block(&page, remove);
    assert_eq!(docker_host.daemon.containers(true).len(), 1);

    // The commands must not reach the BPF programs of other tests.
    let leftovers = page.section("## Uninstalling").pop().unwrap().text;
    let script = format!(
        "mount -t bpf bpf /sys/fs/bpf; mkdir /sys/fs/bpf/sidecar-1-7946
        nft add table inet sidecar_7946_ports; nft add table inet sidecar_7946_guard
        {leftovers}ls /sys/fs/bpf; nft list tables; ip address"
    );
    let left = reader.try_run(0, &script, 0).unwrap();
    assert!(
        !left.contains("sidecar") && !left.contains("192.168.168.168"),
        "{left}"
    );
}

/// Follows the page for a member's laptop. `start` starts the agent with the commands of the section `way`.
fn join_as_member(way: &str, start: impl FnOnce(&Lab, &mut DocRunner<'_>, &str)) {
    let lab = hosts(&["web-01", "laptop"]);
    let _services = Responder::on_each(&lab, PORT);
    let mut reader = private_cluster(&lab);
    agent(&mut reader, 0, &[service("hello", "hello:1", 9500)], "");
    let page = Page::read("docs/guides/laptops.md");
    for block in &page.section("## Joining as a member")[..2] {
        reader.run_block(&page, block);
    }
    let [agent, call] = &page.section(way)[..] else {
        panic!("expected two blocks");
    };
    start(&lab, &mut reader, &agent.text);
    reader.run_block(&page, call);
    reader.run_section(&page.name, "### Calling the laptop");
}

#[test]
fn laptop_joins_with_root_as_shown() {
    join_as_member("### With root", |_, reader, script| {
        reader.spawn(1, script);
    });
}

#[test]
fn laptop_joins_without_root_as_shown() {
    join_as_member("### Without root", |lab, reader, script| {
        // The user may be unable to enter the directories above the program.
        std::fs::copy(sidecar(), lab.dir().join("bin/sidecar")).unwrap();
        let user = "setpriv --reuid=65534 --regid=65534 --clear-groups";
        reader.spawn(1, &format!("chown 65534 .; exec {user} env {script}"));
    });
}
