//! Mistakes with Docker, Kubernetes, the static file and health checks.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
};

use blackbox::{
    AgentBuilder, DockerDaemon, IMAGE, KubeApi, KubePod, Lab, Status, eventually, project_root,
    sidecar,
};
use serde_json::{Value, json};

use super::{Shell, WAIT_TIMEOUT, mentions};
use crate::fixtures::{
    agent::get_json,
    check::ensure,
    docker::{DockerFixture, PAGE, SERVE_UNTIL_EXIT, WEB},
    source::{eventually_by_command, has_parts, local_status},
};

/// Options of containers with one mistake each, and a part of the problem. Placeholders:
/// - `NAME` and `PORT` are the container's name and a service port of its own. `ServiceName` is
///   `NAME` by default.
/// - `PUBLISHED` publishes port 80 with that service port.
/// - `TCP` is a check that passes.
const MISTAKES: [(&str, &str); 23] = [
    ("PUBLISHED -l ServiceNam=NAME", "ServiceNam=web-"),
    ("-p 80 -l ServicePort_PORT=80", "swapped"),
    ("-P -l ServicePort_80=7777 TCP", "port of the agent"),
    ("--network host -l ServicePort_80=PORT", "host's network"),
    ("PUBLISHED -l HealthCheck=HttpGet", "needs a URL"),
    (
        "-l ServicePort_80=PORT -l HealthCheck=HttpGet",
        "needs a URL",
    ),
    (
        "-p 18080:80 -l ServicePort_18080=PORT TCP",
        "port on the host",
    ),
    ("-P -l ServicePort_8080=PORT TCP", "listens on 80"),
    ("-P -l ServicePort=PORT TCP", "mean ServicePort_80"),
    ("-P -l ServicePort_web=PORT TCP", "not a container port"),
    ("-P -l ServicePort_80=PORT/tcp TCP", "not a port"),
    (
        "-p [::]::80 -l ServicePort_80=PORT TCP",
        "no reachable port",
    ),
    ("PUBLISHED -l ProxyMode=https TCP", "ProxyMode"),
    (
        "-l ServicePort_80=PORT -l SidecarNetwork=lan TCP",
        "SidecarNetwork",
    ),
    ("PUBLISHED -l ServiceName=<shop> TCP", "invalid character"),
    ("PUBLISHED", "no health check of its own"),
    ("PUBLISHED -l HealthCheck=Http", "is not one of"),
    ("PUBLISHED -l HealthCheckArgs=/index.html", "are ignored"),
    (
        "PUBLISHED -l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{ host }}:{{tcp 80}}/'",
        "no ServicePort 80",
    ),
    (
        "PUBLISHED -l HealthCheck=External -l 'HealthCheckArgs=test -d / || exit 1'",
        "without a shell",
    ),
    ("PUBLISHED -l HealthCheckInterval=2 TCP", "not a duration"),
    ("PUBLISHED -l HealthCheck=Docker", "has none"),
    (
        "-l servicename=NAME -l ServicePort_PORT=80 -l HealtCheck=HttpGet -l Weight=0",
        "HealtCheck",
    ),
];

/// Waits until the service responds at its service port.
pub(super) fn await_service(docker: &DockerFixture, service: &str) {
    eventually(&format!("{service} responds"), WAIT_TIMEOUT, || {
        let routes = get_json(docker.agent(), "/api/v2/routes").unwrap();
        let mut routes = routes["routes"].as_array().into_iter().flatten();
        let route = routes.find(|route| route["service"] == service);
        let port = route.and_then(|route| u16::try_from(route["service_port"].as_u64()?).ok());
        docker.check_served(port.ok_or("no route")?)
    });
}

/// The problems of containers and checks that `doctor` prints.
fn problems(shell: &Shell) -> Result<Vec<Value>, String> {
    let mut problems = shell.problems("doctor")?;
    problems.retain(|problem| problem["step"] == "docker" || problem["step"] == "check");
    Ok(problems)
}

pub(super) fn expect_no_problems(shell: &Shell) {
    eventually_by_command("no problem is left", || {
        let problems = problems(shell)?;
        ensure(problems.is_empty(), json!(problems))
    });
}

#[test]
fn one_printed_line_corrects_all_labels_of_a_container() {
    let docker = DockerFixture::alone();
    let shell = Shell::beside(&docker);
    let mut containers = Vec::new();
    for (port, (options, problem)) in (9600..).zip(MISTAKES) {
        let name = format!("web-{port}");
        let mut options = options
            .replace("PUBLISHED", "-P -l ServicePort_80=PORT")
            .replace("NAME", &name)
            .replace("PORT", &port.to_string())
            .replace("TCP", "-l HealthCheck=Tcp");
        if !options.to_lowercase().contains("servicenam") {
            options += &format!(" -l ServiceName={name}");
        }
        docker
            .daemon
            .run(&name, &format!("--stop-timeout 0 {options}"));
        containers.push((name, problem));
    }
    let lines: Vec<String> = eventually_by_command("doctor has a line for each", || {
        let problems = problems(&shell)?;
        let is_warning = |problem: &Value| problem["state"] == "warning";
        assert!(problems.iter().all(is_warning), "{problems:#?}");
        let line = |(name, fragment): &(String, &str)| {
            let run = format!(" && docker run -d --name {name} ");
            let matching = problems
                .iter()
                .filter(|problem| mentions(problem, fragment));
            let mut commands = matching.filter_map(|problem| problem["command"].as_str());
            let line = commands.find(|command| command.contains(&run));
            line.map(str::to_owned)
                .ok_or_else(|| format!("none for {name}: {problems:#?}"))
        };
        containers.iter().map(line).collect()
    });
    for line in &lines {
        shell.run(line);
    }
    for (name, _) in &containers {
        await_service(&docker, name);
    }
    expect_no_problems(&shell);
    assert_eq!(docker.agent().count_log_lines("=Unknown"), 0);
}

#[test]
fn replacement_keeps_options_and_data_and_shows_no_secret() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    let script = "'/bin/busybox httpd -f -p 80 -h /www # s3cret'";
    shell.run(&format!(
        "docker network create back && docker run -d --name db --network back --restart unless-stopped \
         -p 18080:80 -v /data -v named:/named:ro -e 'PASSWORD=my s3cret' -w /www --hostname db1 --stop-timeout 0 \
         --cap-drop KILL --health-cmd '/bin/busybox true s3cret' -l 'owner=Sales s3cret' -l ServiceName=db \
         -l ServicePort_9500=80 -l HealthCheck=HttpGet -l HealthCheckHeader_X-Id=s3cret \
         --entrypoint /bin/busybox {IMAGE} sh -c {script}"
    ));
    daemon.cli("exec db /bin/busybox touch /data/orders /uploads");
    let old = daemon.containers(false).remove(0);
    let settings = || {
        let container = daemon.inspect("db");
        let mut settings = json!([container["Config"], container["HostConfig"]]);
        let labels = settings[0]["Labels"].as_object_mut().expect("a map");
        labels.retain(|label, _| !label.starts_with("ServicePort_") && label != "HealthCheckArgs");
        // The anonymous volume is taken from the old container.
        (settings[0]["Volumes"], settings[1]["VolumesFrom"]) = (Value::Null, Value::Null);
        settings
    };
    let before = settings();
    let line = shell.remedy("doctor", "swapped");
    let published = format!("{} {}", local_status(docker.agent()), docker.agent().log());
    assert!(!published.contains("s3cret"), "{published}");
    shell.run(&line);
    await_service(&docker, "db");
    assert_eq!(settings(), before);
    daemon.cli("exec db /bin/busybox ls /data/orders");
    let kept = daemon.inspect(&old);
    assert_eq!(kept["State"]["Running"], false);
    assert_eq!(kept["HostConfig"]["RestartPolicy"]["Name"], "no");
    daemon.cli(&format!("cp {old}:/uploads -"));
    expect_no_problems(&shell);

    // A line would lose an option or the files, or Compose would undo it.
    let compose = "-l com.docker.compose.container-number=1";
    for (name, option, remedy) in [
        ("odd", "--tmpfs /scratch", "keep this setting: Tmpfs"),
        ("passing", "--rm", "--rm deletes them"),
        ("composed", compose, "in its Compose file"),
    ] {
        daemon.run(name, &format!("{option} -l ServiceNam={name}"));
        let remedy = format!("{remedy} … ServiceName={name}");
        let problem = eventually_by_command("the remedy is a text", || {
            let mut problems = problems(&shell)?.into_iter();
            let problem = problems.find(|problem| has_parts(&problem["fix"], &remedy).is_ok());
            problem.ok_or_else(|| docker.agent().log())
        });
        assert_eq!(problem["command"], Value::Null);
    }
}

#[test]
fn service_with_containers_of_two_compose_projects() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    let compose = "-l com.docker.compose.container-number=1 -l com.docker.compose.project";
    for project in ["blue", "green"] {
        daemon.run(project, &format!("{WEB} {compose}={project}"));
        // Both projects have a container of one image without labels, which is no service.
        let name = format!("{project}-db");
        daemon.run(&name, &format!("--network none {compose}={project}"));
    }
    eventually("all four are announced", WAIT_TIMEOUT, || {
        let source = local_status(docker.agent())["sources"]["docker"].take();
        ensure(source["instances"] == 4, source)
    });
    docker.await_listed("web", &[Status::Alive; 2]);
    for command in ["doctor", "explain web"] {
        let mut problems = shell.problems(command).expect("the agent responds");
        problems.retain(|problem| mentions(problem, "several Compose projects"));
        assert!(!problems.is_empty(), "{command}");
        for problem in problems {
            assert_eq!(problem["state"], "warning");
            has_parts(&problem, "blue … green … SidecarProject … web").unwrap();
        }
    }

    daemon.cli("rm -f green");
    let shared = format!("{WEB} {compose}=green -l SidecarProject=blue");
    let id = daemon.run("green", &shared);
    eventually("the new container is announced", WAIT_TIMEOUT, || {
        has_parts(&local_status(docker.agent())["checks"], &id[..12])
    });
    expect_no_problems(&shell);
}

#[test]
fn crashed_paused_or_disconnected_container() {
    let docker = DockerFixture::alone();
    let (daemon, shell) = (&docker.daemon, Shell::beside(&docker));
    let corrects = |problem, port| {
        shell.corrects("doctor", problem);
        docker.await_served(port);
    };
    daemon.run_script(
        "web",
        &format!("{WEB} -l HealthCheck=Tcp"),
        SERVE_UNTIL_EXIT,
    );
    docker.await_served(9500);
    docker.exit("web", 3);
    corrects("has crashed", 9500);
    daemon.cli("pause web");
    corrects("it is paused", 9500);

    daemon.run_script(
        "vpn",
        "-p 80 --stop-timeout 0 -l SidecarDiscover=false",
        "busybox sleep 3600",
    );
    let labels = "-l ServiceName=app -l ServicePort_80=9501 -l HealthCheck=Tcp";
    daemon.run(
        "app",
        &format!("--stop-timeout 0 --network container:vpn {labels}"),
    );
    docker.await_served(9501);
    daemon.cli("restart vpn");
    corrects("was started after app", 9501);
    daemon.cli("stop vpn");
    corrects("is not running", 9501);
}

#[test]
fn restart_loop_is_one_problem_with_exit_code_and_log() {
    let docker = DockerFixture::alone();
    let (daemon, agent, shell) = (&docker.daemon, docker.agent(), Shell::beside(&docker));
    for (name, code) in [("failing", 3), ("finishing", 0)] {
        let options = format!(
            "--restart always -P -l ServiceName={name} -l ServicePort_80=950{code} -l HealthCheck=Tcp -l Weight=0"
        );
        let script = format!("echo no database; busybox usleep 500000; exit {code}");
        daemon.run_script(name, &options, &script);
        let command = shell.remedy("doctor", &format!("it exited with code {code}"));
        assert_eq!(command, format!("docker logs {name}"));
        assert!(shell.run(&command).contains("no database"));
    }
    let restarts = || {
        daemon.inspect("finishing")["RestartCount"]
            .as_u64()
            .expect("a number")
    };
    let await_two_restarts = || {
        let expected = restarts() + 2;
        eventually("the container restarts", 2 * WAIT_TIMEOUT, || {
            ensure(restarts() >= expected, "not yet")
        });
    };
    await_two_restarts();
    let warnings = agent.count_log_lines("level=warn");
    await_two_restarts();
    let lines = ["level=warn", "exits and is restarted"].map(|part| agent.count_log_lines(part));
    assert_eq!(lines, [warnings, 2], "{}", agent.log());
    let checks = problems(&shell).expect("doctor responds");
    let checks = checks.iter().filter(|problem| problem["step"] == "check");
    assert_eq!(checks.count(), 2, "{}", agent.log());
    daemon.cli("rm -f failing finishing");
    expect_no_problems(&shell);
}

/// `usermod` changes a copy of the accounts, from which the agent gets its groups as at a login.
#[test]
fn agent_without_access_to_the_docker_socket() {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    let shell = Shell::new(&lab, 0).with("DOCKER_HOST", &daemon.url());
    let shell = shell.with("DOCKER_URL", &daemon.url());
    daemon.run("web", WEB);
    chown(daemon.socket(), None, Some(1)).expect("the test runs as root");
    let dir = lab.dir().display();
    shell.run(&format!(
        "mkdir {dir}/etc && cp /etc/passwd /etc/group {dir}/etc && cp {} {dir}/agent",
        sidecar().display()
    ));
    let usermod = format!("#!/bin/sh\nexec /usr/sbin/usermod --prefix {dir} \"$@\"\n");
    lab.script("usermod", &usermod);
    for directory in [
        lab.dir(),
        daemon.socket().parent().expect("it has a directory"),
    ] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755))
            .expect("the test runs as root");
    }
    let login = format!(
        "exec setpriv --reuid nobody --regid 65534 --groups 65534$(awk -F: '$4 ~ /nobody/ {{ printf \",%s\", $3 }}' \
         {dir}/etc/group) env SIDECAR_STATE_DIR= SIDECAR_ADVERTISE_IP={} DOCKER_URL={} {dir}/agent",
        lab.host(0).ip,
        daemon.url()
    );
    let mut agent = lab.spawn(0, "outside", &["sh", "-c", &login]);
    let command = shell.remedy("doctor", "Permission denied");
    assert_eq!(command, "sudo usermod -aG daemon nobody");
    assert_eq!(shell.output("sidecar doctor").status.code(), Some(1));
    shell.run(&command);
    agent.kill();
    let _agent = lab.spawn(0, "inside", &["sh", "-c", &login]);
    shell.retry("sidecar wait web --timeout 5s");
    shell.expect_gone("doctor", "Permission denied");
}

/// The socket proxy is the HAProxy of `docker/compose.filter.yaml`.
#[test]
fn stopped_socket_proxy_is_named_and_not_bypassed() {
    let lab = Lab::new(&["dock"]);
    let daemon = DockerDaemon::start(&lab, lab.host(0), PAGE);
    daemon.run("web", WEB);
    let socket = lab.dir().join("filter.sock").display().to_string();
    let url = format!("unix://{socket}");
    let filter =
        fs::read_to_string(project_root().join("docker/engine-filter.cfg")).expect("it is shipped");
    let filter = filter.replace("/run/engine/docker.sock", &socket).replace(
        "/var/run/docker.sock",
        &daemon.socket().display().to_string(),
    );
    lab.write("filter.cfg", &filter);
    // As in the agent's container, the default path has /dev/null.
    let masked = format!(
        "#!/bin/sh\nexec unshare --mount sh -c 'mount -t tmpfs run /run && ln -s /dev/null /run/docker.sock && exec \"$0\"' '{}'\n",
        sidecar().display()
    );
    let agent = daemon
        .agent(&lab, 0)
        .program(&lab.script("masked", &masked));
    let agent = agent.env("DOCKER_URL", &url).start();
    let shell = Shell::new(&lab, 0);
    // The socket is missing at first, and has no listener after the kill.
    for cause in ["filter.sock", "Connection refused"] {
        let advice = shell.advice("doctor", cause);
        assert!(
            advice.contains(&url) && advice.contains("socket proxy"),
            "{advice}"
        );
        let mut proxy = lab.spawn(0, "filter", &["haproxy", "-db", "-f", "filter.cfg"]);
        shell.expect_gone("doctor", "Docker is unreachable");
        shell.retry("sidecar wait web --timeout 5s");
        proxy.kill();
    }
    assert_eq!(
        agent.count_log_lines("/var/run/docker.sock"),
        0,
        "{}",
        agent.log()
    );
}

/// `kubectl` passes the manifest to the test, which grants it in the lab's API server.
#[test]
fn namespace_that_kubernetes_does_not_grant() {
    for (namespace, file) in [
        ("orders", "rbac-namespace.yaml"),
        ("", "rbac-all-namespaces.yaml"),
    ] {
        let lab = Lab::new(&["node-a"]);
        let api = KubeApi::start(lab.host(0), 8080);
        let base = project_root().join("docs/kubernetes/rbac.yaml");
        api.grant(&[&base]);
        api.node("node-a", "10.30.0.4");
        let mut pod = KubePod::new("web-1", "node-a", "web");
        "orders".clone_into(&mut pod.namespace);
        api.pod(&pod);
        let agent = AgentBuilder::new(&lab, 0)
            .env("SIDECAR_DISCOVERY", "kubernetes_api")
            .env("K8S_KUBE_API_IP", &api.at.ip().to_string())
            .env("K8S_KUBE_API_PORT", "8080")
            .env("K8S_NAMESPACE", namespace)
            .start();
        let shell = Shell::new(&lab, 0);
        let command = shell.remedy("doctor", "403");
        assert!(command.contains(file), "{command}");
        let applied = lab.dir().join("applied.yaml");
        let kubectl = format!(
            "#!/bin/sh\n[ \"$1 $2\" = 'apply -f' ] && cat \"$3\" > {}\n",
            applied.display()
        );
        lab.script("kubectl", &kubectl);
        shell.run(&format!("cd {} && {command}", project_root().display()));
        api.grant(&[&base, &applied]);
        eventually("the pod is found", WAIT_TIMEOUT, || {
            agent.expect_instances("web", &[("node-a", Status::Alive)])
        });
        shell.expect_gone("doctor", "403");
        let log = agent.log();
        let is_warning = |line: &&str| line.contains("level=warn") && line.contains("cannot watch");
        assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
    }
}
