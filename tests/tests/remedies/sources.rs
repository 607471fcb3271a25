//! Mistakes with Docker, Kubernetes, the static file and health checks.

use std::{
    fs,
    os::unix::fs::{PermissionsExt, chown},
    path::Path,
};

use blackbox::{
    Agent, AgentBuilder, Engine, IMAGE, KubeApi, KubePod, Lab, Route, Status, eventually, project,
    sidecar,
};
use serde_json::{Value, json};

use super::{SETTLED, Shell};

/// Containers with one mistake each: name, options, and a part of the problem. `PORT` is a ServicePort of its own, `TCP`
/// a check that passes. All get their name as `ServiceName`, unless the options have that.
const MISTAKES: [(&str, &str, &str); 24] = [
    (
        "cart",
        "-P -l ServiceNam=cart -l ServicePort_80=PORT",
        "ServiceNam=cart",
    ),
    ("swapped", "-p 80 -l ServicePort_PORT=80", "swapped"),
    (
        "api-port",
        "-P -l ServicePort_80=7777 TCP",
        "port of the agent",
    ),
    (
        "gossip-port",
        "-P -l ServicePort_80=7946 TCP",
        "port of the agent",
    ),
    (
        "host-network",
        "--network host -l ServicePort_80=PORT",
        "host's network",
    ),
    (
        "no-url",
        "-P -l ServicePort_80=PORT -l HealthCheck=HttpGet",
        "needs a URL",
    ),
    (
        "private",
        "-l ServicePort_80=PORT -l HealthCheck=HttpGet",
        "needs a URL",
    ),
    (
        "host-port",
        "-p 18080:80 -l ServicePort_18080=PORT TCP",
        "port on the host",
    ),
    (
        "other-port",
        "-P -l ServicePort_8080=PORT TCP",
        "listens on 80",
    ),
    (
        "no-suffix",
        "-P -l ServicePort=PORT TCP",
        "mean ServicePort_80",
    ),
    (
        "named-port",
        "-P -l ServicePort_web=PORT TCP",
        "not a container port",
    ),
    (
        "protocol",
        "-P -l ServicePort_80=PORT/tcp TCP",
        "not a port",
    ),
    (
        "only-ipv6",
        "-p '[::]::80' -l ServicePort_80=PORT TCP",
        "no reachable port",
    ),
    (
        "mode",
        "-P -l ServicePort_80=PORT -l ProxyMode=https TCP",
        "ProxyMode",
    ),
    (
        "network",
        "-l ServicePort_80=PORT -l SidecarNetwork=lan TCP",
        "SidecarNetwork",
    ),
    (
        "brackets",
        "-P -l 'ServiceName=<shop>' -l ServicePort_80=PORT TCP",
        "invalid character",
    ),
    (
        "no-check",
        "-P -l ServicePort_80=PORT",
        "no health check of its own",
    ),
    (
        "kind",
        "-P -l ServicePort_80=PORT -l HealthCheck=Http",
        "is not one of",
    ),
    (
        "path",
        "-P -l ServicePort_80=PORT -l HealthCheckArgs=/index.html",
        "are ignored",
    ),
    (
        "template",
        "-P -l ServicePort_80=PORT -l HealthCheck=HttpGet -l 'HealthCheckArgs=http://{{ host }}:{{tcp 80}}/'",
        "no ServicePort 80",
    ),
    (
        "operators",
        "-P -l ServicePort_80=PORT -l HealthCheck=External -l 'HealthCheckArgs=test -d / || exit 1'",
        "without a shell",
    ),
    (
        "no-unit",
        "-P -l ServicePort_80=PORT -l HealthCheckInterval=2 TCP",
        "not a duration",
    ),
    (
        "no-healthcheck",
        "-P -l ServicePort_80=PORT -l HealthCheck=Docker",
        "has none",
    ),
    (
        "three",
        "-l servicename=three -l ServicePort_PORT=80 -l HealtCheck=HttpGet -l Weight=0",
        "HealtCheck",
    ),
];

fn dock(lab: &Lab) -> (Engine, Agent, Shell) {
    let engine = Engine::start(lab, lab.host(0), "container\n");
    let agent = AgentBuilder::new(lab, 0).env("SIDECAR_DISCOVERY", "docker");
    let agent = agent.env("DOCKER_URL", &engine.url()).start();
    let shell = Shell::new(lab, 0).with("DOCKER_HOST", &engine.url());
    let shell = shell.with("DOCKER_URL", &engine.url());
    (engine, agent, shell)
}

fn document(agent: &Agent, path: &str) -> Result<Value, String> {
    let answer = agent.api(path).map_err(|error| error.to_string())?;
    serde_json::from_str(&answer.body).map_err(|error| error.to_string())
}

/// Checks that the service answers at its ServicePort.
fn answers(agent: &Agent, service: &str) -> Result<(), String> {
    let routes = document(agent, "/api/v2/routes")?;
    let mut all = routes["routes"].as_array().into_iter().flatten();
    let route = all.find(|route| route["service"] == service);
    let port = route.and_then(|route| u16::try_from(route["service_port"].as_u64()?).ok());
    let port = port.ok_or_else(|| format!("no route to {service}"))?;
    agent
        .host
        .expect_route(port, &Route::Answer("container".to_owned()))
}

/// The problems of containers and checks that `doctor` prints.
fn problems(shell: &Shell) -> Result<Vec<Value>, String> {
    let mut problems = shell.problems("doctor")?;
    problems.retain(|problem| problem["step"] == "docker" || problem["step"] == "check");
    Ok(problems)
}

fn expect_no_problems(shell: &Shell) {
    eventually("no problem is left", SETTLED, || {
        match &problems(shell)?[..] {
            [] => Ok(()),
            left => Err(format!("{left:#?}")),
        }
    });
}

#[test]
fn one_printed_line_corrects_all_labels_of_a_container() {
    let lab = Lab::new(&["dock"]);
    let (_engine, agent, shell) = dock(&lab);
    for (port, (name, options, _)) in (9600..).zip(MISTAKES) {
        let mut options = options
            .replace("PORT", &port.to_string())
            .replace("TCP", "-l HealthCheck=Tcp");
        if !options.to_lowercase().contains("servicenam") {
            options += &format!(" -l ServiceName={name}");
        }
        shell.types(&format!("docker run -d --name {name} {options} {IMAGE}"));
    }
    let lines: Vec<String> = eventually("doctor has a line for each", SETTLED, || {
        let problems = problems(&shell)?;
        assert!(
            problems.iter().all(|problem| problem["state"] == "warning"),
            "{problems:#?}"
        );
        let line = |(name, _, text): &(&str, &str, &str)| {
            let start = format!("docker rm -f {name} && docker run -d --name {name} ");
            let matching = problems
                .iter()
                .filter(|problem| super::mentions(problem, text));
            let mut commands = matching.filter_map(|problem| problem["command"].as_str());
            let line = commands.find(|command| command.starts_with(&start));
            line.map(str::to_owned)
                .ok_or_else(|| format!("none for {name}: {problems:#?}"))
        };
        MISTAKES.iter().map(line).collect()
    });
    for line in &lines {
        println!("{line}");
        shell.types(line);
    }
    for (name, ..) in MISTAKES {
        eventually(&format!("{name} answers"), SETTLED, || {
            answers(&agent, name)
        });
    }
    expect_no_problems(&shell);
    assert_eq!(agent.mentions("=Unknown"), 0, "{}", agent.log());
}

#[test]
fn a_replacement_keeps_options_and_data_and_shows_no_secret() {
    let lab = Lab::new(&["dock"]);
    let (engine, agent, shell) = dock(&lab);
    let script = "'/bin/busybox httpd -f -p 80 -h /www # s3cret'";
    shell.types(&format!(
        "docker network create back && docker run -d --name db --network back --restart unless-stopped \
         -p 18080:80 -v /data -v named:/named:ro -e 'PASSWORD=my s3cret' -w /www --hostname db1 --stop-timeout 0 \
         --cap-drop KILL --health-cmd '/bin/busybox true s3cret' -l 'owner=Sales s3cret' -l ServiceName=db \
         -l ServicePort_9500=80 -l HealthCheck=HttpGet -l HealthCheckHeader_X-Id=s3cret \
         --entrypoint /bin/busybox {IMAGE} sh -c {script}"
    ));
    engine.docker(&["exec", "db", "/bin/busybox", "touch", "/data/orders"]);
    let settings = || {
        let text = engine.docker(&["inspect", "db"]);
        let mut all: Value = serde_json::from_str(&text).expect("it is JSON");
        let mut settings = json!([all[0]["Config"].take(), all[0]["HostConfig"].take()]);
        let labels = settings[0]["Labels"]
            .as_object_mut()
            .expect("it has labels");
        labels.retain(|label, _| !label.starts_with("ServicePort_") && label != "HealthCheckArgs");
        // The anonymous volume is taken from the old container.
        (settings[0]["Volumes"], settings[1]["VolumesFrom"]) = (Value::Null, Value::Null);
        settings
    };
    let before = settings();
    let line = shell.remedy("doctor", "swapped");
    println!("{line}");
    let shown = document(&agent, "/api/v2/local").expect("the API answers");
    let shown = format!("{shown} {}", agent.log());
    assert!(!shown.contains("s3cret"), "{shown}");
    shell.types(&line);
    eventually("it answers", SETTLED, || answers(&agent, "db"));
    assert_eq!(settings(), before);
    engine.docker(&["exec", "db", "/bin/busybox", "ls", "/data/orders"]);
    assert_eq!(engine.docker(&["ps", "-a", "--format", "{{.Names}}"]), "db");
    expect_no_problems(&shell);

    // A line would lose the first container's option, and Compose would undo it for the second.
    for (name, option, remedy) in [
        ("odd", "--tmpfs /scratch", "mind this setting: Tmpfs"),
        (
            "composed",
            "-l com.docker.compose.container-number=1",
            "in its Compose file",
        ),
    ] {
        shell.types(&format!(
            "docker run -d --name {name} {option} -l ServiceNam={name} {IMAGE}"
        ));
        let problem = eventually("the remedy is a text", SETTLED, || {
            let mut problems = problems(&shell)?.into_iter();
            problems
                .find(|problem| problem["fix"].to_string().contains(remedy))
                .ok_or_else(|| agent.log())
        });
        assert!(
            problem["fix"]
                .to_string()
                .contains(&format!("ServiceName={name}")),
            "{problem}"
        );
        assert_eq!(problem["command"], Value::Null);
    }
}

#[test]
fn containers_that_are_paused_have_crashed_or_lost_their_network() {
    let lab = Lab::new(&["dock"]);
    let (engine, agent, shell) = dock(&lab);
    let labels = |name: &str, port: u16| {
        format!(
            "--name {name} -l ServiceName={name} -l ServicePort_80={port} -l HealthCheck=Tcp {IMAGE}"
        )
    };
    let serves = |name: &str| {
        eventually(&format!("{name} answers"), SETTLED, || {
            answers(&agent, name)
        });
    };
    let fails_once = "busybox test -e /ran && exec busybox httpd -f -p 80 -h /www; busybox touch /ran; \
                      until busybox test -e /end; do busybox usleep 20000; done; exit 3";
    shell.types(&format!(
        "docker run -d -P {} /bin/busybox sh -c '{fails_once}'",
        labels("once", 9500)
    ));
    eventually("it is known", SETTLED, || {
        agent.expect_instances("once", &[("dock", Status::Unhealthy)])
    });
    engine.docker(&["exec", "-d", "once", "/bin/busybox", "touch", "/end"]);
    shell.corrects("doctor", "has crashed");
    serves("once");

    engine.docker(&["pause", "once"]);
    shell.corrects("doctor", "it is paused");
    serves("once");

    let vpn = "--name vpn -p 80 --stop-timeout 0 -l SidecarDiscover=false";
    shell.types(&format!(
        "docker run -d {vpn} {IMAGE} /bin/busybox sleep 3600"
    ));
    shell.types(&format!(
        "docker run -d --stop-timeout 0 --network container:vpn {}",
        labels("app", 9501)
    ));
    serves("app");
    for (action, text) in [
        ("restart", "was started after app"),
        ("stop", "is not running"),
    ] {
        engine.docker(&[action, "vpn"]);
        shell.corrects("doctor", text);
        serves("app");
    }
}

#[test]
fn a_restart_loop_is_one_problem_with_the_exit_code_and_the_log() {
    let lab = Lab::new(&["dock"]);
    let (engine, agent, shell) = dock(&lab);
    for (name, code) in [("failing", 3), ("finishing", 0)] {
        shell.types(&format!(
            "docker run -d --name {name} --restart always -P -l ServiceName={name} -l ServicePort_80=950{code} \
             -l HealthCheck=Tcp -l Weight=0 {IMAGE} /bin/busybox sh -c 'echo no database; busybox usleep 500000; exit {code}'"
        ));
        let command = shell.remedy("doctor", &format!("it exited with code {code}"));
        assert_eq!(command, format!("docker logs {name}"));
        assert!(shell.types(&command).contains("no database"));
    }
    let restarts = || {
        let count = engine.docker(&["inspect", "-f", "{{.RestartCount}}", "finishing"]);
        count.parse::<u32>().expect("it is a number")
    };
    let restart_twice = || {
        let wanted = restarts() + 2;
        eventually("it is restarted again", SETTLED, || {
            (restarts() >= wanted)
                .then_some(())
                .ok_or_else(|| agent.log())
        });
    };
    restart_twice();
    let warnings = agent.mentions("level=warn");
    restart_twice();
    assert_eq!(agent.mentions("level=warn"), warnings, "{}", agent.log());
    assert_eq!(
        agent.mentions("exits and is restarted"),
        2,
        "{}",
        agent.log()
    );
    let checks = problems(&shell).expect("doctor answers");
    let checks = checks.iter().filter(|problem| problem["step"] == "check");
    assert_eq!(checks.count(), 2, "{}", agent.log());
    engine.docker(&["rm", "-f", "failing", "finishing"]);
    expect_no_problems(&shell);
}

/// `usermod` changes a copy of the accounts, from which the agent gets its groups as at a login.
#[test]
fn an_agent_without_access_to_the_socket_names_its_user_and_the_group() {
    let lab = Lab::new(&["dock"]);
    let engine = Engine::start(&lab, lab.host(0), "container\n");
    let labels = "-l ServiceName=web -l ServicePort_80=9500 -l HealthCheck=Tcp";
    let shell = Shell::new(&lab, 0).with("DOCKER_HOST", &engine.url());
    let shell = shell.with("DOCKER_URL", &engine.url());
    shell.types(&format!("docker run -d -P {labels} {IMAGE}"));
    chown(engine.socket(), None, Some(1)).expect("root may");
    let dir = lab.dir().display();
    shell.types(&format!(
        "mkdir {dir}/etc && cp /etc/passwd /etc/group {dir}/etc && cp {} {dir}/agent",
        sidecar().display()
    ));
    lab.script(
        "usermod",
        &format!("#!/bin/sh\nexec /usr/sbin/usermod --prefix {dir} \"$@\"\n"),
    );
    for directory in [lab.dir(), engine.socket().parent().expect("it is in one")] {
        fs::set_permissions(directory, fs::Permissions::from_mode(0o755)).expect("root may");
    }
    let login = format!(
        "exec setpriv --reuid nobody --regid 65534 --groups 65534$(awk -F: '$4 ~ /nobody/ {{ printf \",%s\", $3 }}' \
         {dir}/etc/group) env SIDECAR_STATE_DIR= SIDECAR_ADVERTISE_IP={} DOCKER_URL={} {dir}/agent",
        lab.host(0).ip,
        engine.url()
    );
    let mut agent = lab.program(0, "outside", &["sh", "-c", &login]);
    let command = shell.remedy("doctor", "Permission denied");
    assert_eq!(command, "sudo usermod -aG daemon nobody");
    assert_eq!(shell.run("sidecar doctor").status.code(), Some(1));
    shell.types(&command);
    agent.kill();
    let _agent = lab.program(0, "inside", &["sh", "-c", &login]);
    eventually("the container is found", SETTLED, || {
        let output = shell.run("sidecar wait web --timeout 1s");
        output
            .status
            .success()
            .then_some(())
            .ok_or_else(|| format!("{output:?}"))
    });
    shell.expect_gone("doctor", "Permission denied");
}

/// `kubectl` passes the manifest to the test, which grants it in the lab's API server.
#[test]
fn a_refusal_of_kubernetes_names_the_file_that_grants_the_namespace() {
    for (namespace, file) in [
        ("orders", "rbac-namespace.yaml"),
        ("", "rbac-all-namespaces.yaml"),
    ] {
        let lab = Lab::new(&["node-a"]);
        let api = KubeApi::start(lab.host(0), 8080);
        let base = project().join("docs/kubernetes/rbac.yaml");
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
        shell.types(&format!("cd {} && {command}", project().display()));
        api.grant(&[&base, Path::new(&applied)]);
        eventually("the pod is found", SETTLED, || {
            agent.expect_instances("web", &[("node-a", Status::Alive)])
        });
        shell.expect_gone("doctor", "403");
        let log = agent.log();
        let is_warning = |line: &&str| line.contains("level=warn") && line.contains("cannot watch");
        assert_eq!(log.lines().filter(is_warning).count(), 1, "{log}");
    }
}
