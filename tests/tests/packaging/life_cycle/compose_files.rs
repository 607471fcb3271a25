//! The files of `docker/`. The playground has no services of its own to change, and its test is in `images`.

use std::fs;

use blackbox::{DockerDaemon, Lab, project_root};

use super::{
    Clients::{Interrupted, Served},
    Cluster, HOSTS, Restart, WEB_PORT,
    instances::Instances,
};
use crate::{
    fixtures::{
        check::{ensure, serves, wait},
        source::{assert_parts, has_parts},
        status::await_reported_outage,
    },
    packaging::site::localhost,
};

const PLAIN: [&str; 2] = ["compose.yaml", "compose.hello.yaml"];
const KERNEL: [&str; 2] = ["compose.yaml", "compose.kernel.yaml"];
const FILTER: [&str; 2] = ["compose.yaml", "compose.filter.yaml"];
const LIVE_RESTORE: [&str; 2] = ["compose.yaml", "compose.live-restore.yaml"];
const COMPANION: [&str; 1] = ["compose.haproxy.yaml"];
const RECREATE_AGENT: &str = "up --detach --force-recreate --no-deps sidecar";

impl Cluster<'_> {
    fn compose(&self, files: &[&str], command: &str) {
        self.site.compose(files, command, &self.join);
    }

    /// The life of an agent whose built-in proxy runs in its container.
    fn live_with(&self, files: &[&str], further: Option<Restart<'_>>) {
        let (recreate, kill) = (
            || self.compose(files, RECREATE_AGENT),
            || self.kill("proxy-worker"),
        );
        let mut restarts = vec![
            Restart("recreate the agent", Interrupted, &recreate),
            Restart("kill the proxy", Interrupted, &kill),
        ];
        restarts.extend(further);
        self.live(&self.site.daemon, &restarts, || self.compose(files, "down"));
    }

    /// Both output streams of a container.
    fn logs(&self, container: &str) -> String {
        let line = format!(
            "docker --host {} logs {container} 2>&1",
            self.site.daemon.url()
        );
        self.site.host.output(&["sh", "-c", &line])
    }

    fn start_kernel(&self) {
        self.compose(&KERNEL, "up --detach");
        wait("the programs are attached", || {
            has_parts(
                self.site.browse("/api/v2/local"),
                r#""mechanism": "sockets""#,
            )
        });
    }
}

#[test]
fn every_compose_file_has_a_life_cycle() {
    let tested = [&PLAIN[..], &KERNEL, &FILTER, &LIVE_RESTORE, &COMPANION].concat();
    for file in fs::read_dir(project_root().join("docker")).unwrap() {
        let name = file.unwrap().file_name().into_string().unwrap();
        let is_tested = tested.contains(&&*name) || name == "compose.playground.yaml";
        assert!(is_tested || !name.ends_with(".yaml"), "{name}");
    }
}

#[test]
fn agent_in_a_container() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    cluster.site.build(&lab);
    cluster.compose(&PLAIN, "up --detach");
    cluster.site.await_hello(1);
    cluster.live_with(&PLAIN, None);
}

fn with_bpf_file_system(lab: &Lab) -> Cluster<'_> {
    let cluster = Cluster::with_docker(lab, "tcp");
    cluster.site.daemon.shell("mount -t bpf bpf /sys/fs/bpf");
    cluster.site.build(lab);
    cluster
}

#[test]
fn kernel_as_data_plane() {
    let lab = Lab::new(&HOSTS);
    let cluster = with_bpf_file_system(&lab);
    let daemon = &cluster.site.daemon;
    cluster.start_kernel();
    // For hosts with AppArmor, and for Linux 5.10.
    assert_parts(daemon.inspect("sidecar"), "apparmor=unconfined … memlock");
    let restart = || {
        for command in ["kill --signal SIGUSR1", "wait", "start"] {
            daemon.cli(&format!("{command} sidecar"));
        }
    };
    cluster.live_with(&KERNEL, Some(Restart("SIGUSR1", Served, &restart)));
}

#[test]
fn successor_of_a_killed_kernel_agent_names_its_programs_and_their_removal() {
    let lab = Lab::new(&HOSTS);
    let cluster = with_bpf_file_system(&lab);
    let (site, daemon) = (&cluster.site, &cluster.site.daemon);
    cluster.start_kernel();
    wait("the peer is reached", || {
        serves(site.host, WEB_PORT, "peer")
    });
    daemon.cli("rm --force sidecar");

    cluster.compose(&["compose.yaml"], "up --detach");
    let doctor = || {
        let line = format!(
            "docker --host {} exec sidecar sidecar doctor || true",
            daemon.url()
        );
        site.host.output(&["sh", "-c", &line])
    };
    let command = wait("doctor names the programs", || {
        let report = doctor();
        has_parts(&report, "BPF programs … sudo rm")?;
        let rest = &report[report.find("sudo rm").unwrap_or_default()..];
        Ok(rest.lines().next().unwrap_or_default().replace("sudo ", ""))
    });
    Instances::start(daemon, "local", cluster.web);
    wait("the peer has the instance", || {
        serves(&cluster.peer.host, WEB_PORT, "local")
    });
    let outdated = site.host.count_responses(WEB_PORT, 6).unwrap();
    assert_eq!(Vec::from_iter(outdated.keys()), ["peer"]);

    daemon.shell(&command);
    cluster.await_web(&["peer", "local"]);
    wait("the problem ends", || {
        let report = doctor();
        ensure(!report.contains("BPF programs"), report)
    });
}

#[test]
fn filtered_docker_socket() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let (site, daemon) = (&cluster.site, &cluster.site.daemon);
    site.build_with_haproxy(&lab);
    cluster.compose(&FILTER, "up --detach");

    let volume = daemon.cli("volume inspect --format {{.Mountpoint}} docker_engine");
    let docker = |command: &str| {
        let line = format!("docker --host unix://{volume}/docker.sock {command}");
        site.host.try_output(&["sh", "-c", &line])
    };
    wait("reading is allowed", || docker("ps"));
    for command in ["stop sidecar", "images", "exec sidecar sidecar version"] {
        assert_parts(docker(command).expect_err(command), "403");
    }
    let restart = || cluster.compose(&FILTER, "restart --timeout 1 engine");
    cluster.live_with(
        &FILTER,
        Some(Restart("restart the filter", Served, &restart)),
    );
}

#[test]
fn docker_with_live_restore() {
    let lab = Lab::new(&HOSTS);
    let options = ["--live-restore", "--host", "unix:///run/docker.sock"];
    let cluster = Cluster::start(&lab, "http", |host| {
        DockerDaemon::start_with(&lab, host, "", &options)
    });
    let daemon = &cluster.site.daemon;
    // As under systemd.
    daemon.shell("mount --make-shared /run");
    cluster.site.build(&lab);
    cluster.compose(&LIVE_RESTORE, "up --detach");
    let restart = || {
        daemon.stop();
        daemon.start_again();
    };
    cluster.live_with(
        &LIVE_RESTORE,
        Some(Restart("restart Docker", Served, &restart)),
    );
}

#[test]
fn agent_and_haproxy_in_one_container() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let daemon = &cluster.site.daemon;
    cluster.site.build_with_haproxy(&lab);
    daemon.cli(&format!(
        "run -d --name sidecar --restart unless-stopped --network host --cap-add NET_ADMIN -v sidecar:/var/lib/sidecar \
         -v /var/run/docker.sock:/var/run/docker.sock -v /proc:/host/proc:ro -e SIDECAR_JOIN={} sidecar:haproxy",
        cluster.join
    ));
    let restarts = [
        Restart("kill HAProxy", Interrupted, &|| cluster.kill("haproxy")),
        Restart("restart the container", Interrupted, &|| {
            daemon.cli("restart sidecar");
        }),
    ];
    cluster.live(daemon, &restarts, || {
        daemon.cli("stop sidecar");
        assert_eq!(daemon.inspect("sidecar")["State"]["ExitCode"], 0);
    });
}

#[test]
fn agent_and_haproxy_in_two_containers() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let daemon = &cluster.site.daemon;
    cluster.site.build_with_haproxy(&lab);
    cluster.compose(&COMPANION, "up --detach");
    let restarts = [
        Restart("recreate the agent", Served, &|| {
            cluster.compose(&COMPANION, RECREATE_AGENT);
        }),
        Restart("kill HAProxy", Interrupted, &|| cluster.kill("haproxy")),
        Restart("restart the companion", Interrupted, &|| {
            daemon.cli("stop sidecar-haproxy");
            assert_eq!(daemon.inspect("sidecar-haproxy")["State"]["ExitCode"], 0);
            await_reported_outage(cluster.site.host, "web", WEB_PORT);
            cluster.compose(&COMPANION, RECREATE_AGENT);
            await_reported_outage(cluster.site.host, "web", WEB_PORT);
            daemon.cli("start sidecar-haproxy");
        }),
    ];
    cluster.live(daemon, &restarts, || {
        let log = cluster.logs("sidecar-haproxy");
        assert!(!log.contains("KILL"), "{log}");
        daemon.cli("kill --signal SIGTERM sidecar");
        daemon.cli("wait sidecar");
        cluster.compose(&COMPANION, "down");
    });
}

#[test]
fn companion_and_explain_name_the_port_to_publish() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let (site, daemon) = (&cluster.site, &cluster.site.daemon);
    site.build_with_haproxy(&lab);
    cluster.compose(&COMPANION, "up --detach");
    let labels = "-l ServiceName=hidden -l ServicePort_80=9700 -l HealthCheck=Tcp";
    daemon.run("hidden", labels);
    wait("the companion names the port", || {
        has_parts(cluster.logs("sidecar-haproxy"), "hidden … 9700 … -p 80")
    });
    daemon.cli("exec sidecar sidecar wait hidden");
    for subject in ["hidden", "9700"] {
        // It exits with 0, since other hosts reach the instance.
        let explanation = daemon.cli(&format!("exec sidecar sidecar explain {subject}"));
        assert_parts(explanation, "haproxy-api … publish … -p 80");
    }
    let health = site.host.get(localhost(7778), "/health");
    assert_eq!(health.unwrap().status, 200);

    daemon.cli("rm --force hidden");
    daemon.run("hidden", &format!("{labels} -p 80"));
    wait("it is served", || serves(site.host, 9700, ""));
    let explanation = daemon.cli("exec sidecar sidecar explain 9700");
    assert!(!explanation.contains("-p 80"), "{explanation}");
}
