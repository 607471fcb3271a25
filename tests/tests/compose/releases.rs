//! `sidecar deploy`.

use std::time::Duration;

use blackbox::{Image, PROXY_IP, Page, Traffic, eventually, require, throughout};

use super::*;

const SERVICE_PORT: u16 = 10_080;
/// Time for several calls of Compose on a busy machine.
const STEPS: Duration = Duration::from_secs(180);
/// A deploy that stays in the watch of its first new container.
const STAYING: &str = "echo $$ >pid; exec sidecar deploy --watch 1h";

/// A container ends once its host has the file `crash-RELEASE`, and `migrate` fails while it has the file `bad`.
fn services() -> String {
    let until_crash = |release: &str| {
        format!(
            "trap exit TERM; until [ -e /host/crash-{release} ]; do busybox sleep 0.1; done; echo out of luck; exit 3"
        )
    };
    format!(
        "x-app: &app {{ image: lab/app:1, volumes: ['.:/host:ro'], stop_grace_period: 20s }}
services:
  api:
    <<: *app
    command: [sh, -c, '/lab-backend 0.0.0.0:80 api-${{API:-1}} & {}']
    expose: ['80']
    labels: {{ ServicePort_80: '{SERVICE_PORT}', HealthCheck: Tcp, HealthCheckTimeout: 30s }}
    depends_on: {{ migrate: {{ condition: service_completed_successfully }} }}
  worker:
    <<: *app
    container_name: worker
    command: [sh, -c, 'echo ${{WORKER:-w1}} >>/starts; {}']
  migrate:
    image: lab/app:1
    command: [sh, -c, '${{MIGRATION:-true}}']
    depends_on: [db]
  db:
    image: lab/app:1
    command: [sh, -c, '${{DB:-true}} && exec /lab-backend 0.0.0.0:5432 db']
    expose: ['5432']
    volumes: ['rows:/rows']
    stop_signal: SIGKILL
volumes: {{ rows: {{}} }}
",
        until_crash("${API:-1}"),
        until_crash("${WORKER:-w1}"),
    )
}

pub(super) fn start_daemons(lab: &Lab) -> [DockerDaemon; 2] {
    let daemons = [
        DockerDaemon::start(lab, lab.host(0), "one"),
        DockerDaemon::start_newest(lab, lab.host(1), "two"),
    ];
    import_app(lab, &daemons);
    daemons
}

fn import_app(lab: &Lab, daemons: &[DockerDaemon]) {
    let (busybox, backend) = (
        require("busybox"),
        Path::new(env!("CARGO_BIN_EXE_lab-backend")),
    );
    let files = [
        (&*busybox, "bin/sh"),
        (&*busybox, "bin/busybox"),
        (backend, "lab-backend"),
    ];
    let image = Image::from_files(lab, &files);
    for daemon in daemons {
        daemon.import(&image, "lab/app:1", &["ENV PATH=/bin"]);
    }
}

fn projects<'lab>(lab: &'lab Lab, daemons: &[DockerDaemon]) -> [ProjectDirectory<'lab>; 2] {
    [0, 1].map(|host| {
        let project = ProjectDirectory::new(lab, host, &daemons[host], "shop");
        project.write("compose.yaml", &services());
        project
    })
}

/// Runs a script that has to end with this code, and returns its output.
#[track_caller]
pub(super) fn run_with_exit_code(project: &ProjectDirectory<'_>, script: &str, code: u8) -> String {
    let output = project.run(&format!("sh -c '{script}' || echo \"exit $?\""));
    assert!(output.ends_with(&format!("exit {code}")), "{output}");
    output
}

fn await_output(project: &ProjectDirectory<'_>, script: &str, part: &str) {
    eventually(part, STEPS, || {
        contains(project.run(&format!("{script} || true")), part)
    });
}

fn replicas(project: &ProjectDirectory<'_>, service: &str) -> Vec<String> {
    let ids = project.run(&format!(
        "docker ps -aq -f label=com.docker.compose.service={service}"
    ));
    ids.lines().map(str::to_owned).collect()
}

#[test]
fn releases_lose_no_request_and_failed_ones_leave_the_old_containers() {
    let lab = Lab::new(&["one", "two"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [one, two] = projects(&lab, &daemons);
    // Compose would read this file in place of the written one.
    two.write(
        "compose.override.yaml",
        "services: { api: { environment: { OWN: file } } }",
    );
    let plan = one.run("sidecar deploy db api --dry-run; ls");
    assert_says(&plan, &["run migrate", "Nothing was changed"]);
    assert!(!plan.contains("compose.override.yaml") && daemons[0].containers(true).is_empty());
    one.run("sidecar deploy db api --http api --watch 0s");
    two.run("sidecar deploy api --http api --watch 0s");
    assert_says(
        &two.run("docker exec shop-api-1 busybox env"),
        &["OWN=file"],
    );
    assert_says(
        &run_with_exit_code(&two, "sidecar compose", 1),
        &["Compose would start db"],
    );
    let database = || daemons[0].inspect("shop-db-1")["State"]["StartedAt"].clone();
    let database_before = database();

    let traffic = Traffic::start(lab.host(1), (PROXY_IP, SERVICE_PORT).into(), 20);
    let pulls = "git() { echo API=2 >.env; }";
    let release =
        &Page::read("docs/reference/compose.md").section("### Releasing one host")[0].text;
    thread::scope(|scope| {
        for project in [&one, &two] {
            scope.spawn(|| {
                assert_says(
                    &project.run(&format!("{pulls}; {release}")),
                    &["api: drain shop-api-1", "Deployed shop"],
                );
            });
        }
    });
    assert_says(
        &one.run("sidecar services shop/api --json"),
        &[r#""mode":"http""#],
    );
    assert_says(
        &one.run("sidecar deploy"),
        &["no host runs worker", "shop is up to date on one."],
    );
    let up = one.run("docker compose --dry-run up --no-start");
    assert!(up.contains("Running") && !up.contains("reat"), "{up}");

    let serving = replicas(&one, "api");
    let failed_job = run_with_exit_code(
        &one,
        "API=3 MIGRATION=\"echo no such table; false\" sidecar deploy",
        6,
    );
    assert_says(&failed_job, &["shop-migrate-1 | no such table"]);
    thread::scope(|scope| {
        let crashing =
            scope.spawn(|| run_with_exit_code(&one, "API=3 sidecar deploy --watch 1h", 6));
        await_output(&one, "sidecar services shop/api", "Draining");
        one.write("crash-3", "");
        let parts = [
            "| out of luck",
            "the container exited with code 3; rolled back: the old api is running",
        ];
        assert_says(&crashing.join().unwrap(), &parts);
    });
    assert_eq!(replicas(&one, "api"), serving);

    // The loop of the manual, which ends at the host that fails.
    let hosts = &Page::read("docs/reference/compose.md").section("### Releasing one host")[1].text;
    let ssh = "git() { :; }; ssh() { echo on $1; [ $1 = db-01 ] && (cd ..; eval \"$2\"); }";
    let output = one.run(&format!("{ssh}; {hosts}"));
    assert_says(&output, &["up to date on one", "on web-01"]);
    assert!(!output.contains("on web-02"), "{output}");

    let report = traffic.stop();
    assert!(report.failures.is_empty(), "{:#?}", report.failures);
    assert!(
        report.answers.keys().any(|answer| answer.contains("api-2")),
        "{:?}",
        report.answers
    );
    assert_eq!(database(), database_before);

    for _repetition in 0..2 {
        assert_says(
            &run_with_exit_code(&one, "DB=false sidecar deploy", 6),
            &["shop-db-1 failed"],
        );
        assert_says(
            &daemons[0].inspect("shop-db-1")["Config"]["Cmd"].to_string(),
            &["false &&"],
        );
    }
}

#[test]
fn hosts_take_turns_and_interrupted_releases_are_undone_or_repaired() {
    let lab = Lab::new(&["one", "two"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [one, two] = projects(&lab, &daemons);
    let without_job = services().replace("depends_on: { migrate", "x-depends_on: { migrate");
    for (project, chosen) in [(&one, "api worker"), (&two, "worker")] {
        project.write("compose.yaml", &without_job);
        project.run(&format!("sidecar deploy {chosen} --watch 0s"));
    }
    assert_says(
        &run_with_exit_code(&one, "sidecar deploy worker", 1),
        &["would remove api, which no other host runs"],
    );
    let starts = "docker exec worker busybox cat /starts";

    thread::scope(|scope| {
        let interrupted = scope.spawn(|| one.try_run(&format!("export WORKER=w2; {STAYING}")));
        await_output(&one, starts, "w2");
        let waiting = scope.spawn(|| two.run("WORKER=w2 sidecar deploy --watch 0s"));
        await_output(
            &two,
            "sidecar doctor",
            "the deploy of shop/worker waits for one",
        );
        assert_eq!(two.run(starts), "w1");
        one.run("kill -INT $(cat pid)");
        assert_says(
            &interrupted.join().unwrap().unwrap_err(),
            &["interrupted; rolled back: the old worker is running again"],
        );
        waiting.join().unwrap();
    });
    await_output(&one, starts, "w1\nw1");

    let killed = |variable: &str, script: &str, sign: &str| {
        thread::scope(|scope| {
            let running = scope.spawn(|| one.try_run(&format!("export {variable}; {STAYING}")));
            await_output(&one, script, sign);
            one.run("kill -KILL $(cat pid)");
            running.join().unwrap().unwrap_err();
        });
    };
    killed("WORKER=w3", starts, "w3");
    one.write("crash-w3", "");
    assert_says(
        &run_with_exit_code(&one, "WORKER=w3 sidecar deploy --watch 1h", 6),
        &["the old worker is running again"],
    );
    await_output(&one, starts, "w1\nw1\nw1");
    assert_eq!(one.run("docker images -q 'sidecar-previous/*'"), "");

    killed("API=2", "sidecar services shop/api", "Draining");
    let both = replicas(&one, "api");
    assert_eq!(both.len(), 2);
    one.run("API=2 sidecar deploy --watch 0s");
    assert_eq!(replicas(&one, "api"), both[..1], "the new container stays");
    let response = lab
        .host(1)
        .get_with_timeout((PROXY_IP, SERVICE_PORT).into(), "/", WAIT_TIMEOUT);
    assert_says(&response.unwrap().body, &["api-2"]);

    let failing = run_with_exit_code(&one, "API=2 sidecar deploy --recreate db", 2);
    assert_says(&failing, &["this host runs only api, worker"]);
    assert_says(
        &one.run("API=2 sidecar deploy --recreate api --dry-run"),
        &["replace api"],
    );
}

/// Runs a test on one host, in a project whose file it writes.
fn on_one_host(test: impl FnOnce(&ProjectDirectory<'_>)) {
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start_newest(&lab, lab.host(0), "one")];
    import_app(&lab, &daemons);
    let _agents = agents(&lab, &daemons);
    test(&ProjectDirectory::new(&lab, 0, &daemons[0], "shop"));
}

/// A server that answers with `$V`, or crashes if that is `bad`.
fn server(name: &str, settings: &str) -> String {
    format!(
        "services:
  {name}: {{ image: lab/app:1, command: [sh, -c, '[ $V != bad ] && exec /lab-backend 0.0.0.0:80 $V'], stop_signal: KILL, {settings} }}
"
    )
}

/// A proxy that avoided the new container would leave it with a few errors among many good calls, and the deploy would pass.
#[test]
fn release_whose_errors_begin_late_is_rolled_back() {
    /// Longer than any new instance keeps its share in spite of errors.
    const GOOD_TIME: Duration = Duration::from_secs(6);
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start_newest(&lab, lab.host(0), "one")];
    import_app(&lab, &daemons);
    let _agents = agents(&lab, &daemons);
    let project = &ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let settings = format!(
        "environment: [V], expose: ['80'], labels: {{ ServicePort_80: '{SERVICE_PORT}', HealthCheck: Tcp }}"
    );
    project.write("compose.yaml", &server("api", &settings));
    project.run("V=old sidecar deploy api --http api --watch 0s");
    let call = format!("curl -s {PROXY_IP}:{SERVICE_PORT}");
    let traffic = Traffic::start(lab.host(0), (PROXY_IP, SERVICE_PORT).into(), 20);
    let output = thread::scope(|scope| {
        let deploy =
            scope.spawn(|| run_with_exit_code(project, "V=new sidecar deploy --watch 40s", 6));
        await_output(project, &call, "new");
        throughout("both versions work", GOOD_TIME, || {
            project.try_run(&format!("{call} --fail")).map(drop)
        });
        project.run("docker exec shop-api-2 busybox wget -qO- 127.0.0.1/sickness/Fails");
        deploy.join().unwrap()
    });
    traffic.stop();
    assert_says(&output, &["requests to it failed", "rolled back"]);
}

#[test]
fn published_port_passes_to_an_ingress_and_a_renamed_service_or_returns() {
    on_one_host(|shop| {
        let answer = || shop.run("busybox wget -qO- http://127.0.0.1:8080/");
        let settings =
            "container_name: site, ports: ['8080:80'], labels: [SidecarIngress=$INGRESS]";
        shop.write("compose.yaml", &server("web", settings));
        shop.run("V=first sidecar deploy web --watch 0s");
        let mut serving = "first";
        for (name, ingress, release) in [
            ("web", true, "added"),
            ("web", false, "removed"),
            ("front", false, "renamed"),
        ] {
            shop.write("compose.yaml", &server(name, settings));
            let deploy =
                format!("INGRESS={ingress} sidecar deploy {name} --remove-orphans --watch 0s");
            assert_says(
                &run_with_exit_code(shop, &format!("V=bad {deploy}"), 6),
                &[" again"],
            );
            assert_says(&answer(), &[serving]);
            shop.run(&format!("V={release} {deploy}"));
            assert_says(&answer(), &[release]);
            serving = release;
        }
        assert_eq!(shop.run("docker images -q 'sidecar-previous/*'"), "");
    });
}

#[test]
fn rollback_keeps_the_data_and_flags_decide_on_jobs_and_pulls() {
    on_one_host(|shop| {
        let settings = "volumes: [/uploads], deploy: { update_config: { failure_action: rollback } }, expose: ['80'], \
                        depends_on: { migrate: { condition: service_completed_successfully } }";
        let job = "  migrate: { image: '127.0.0.1:1/app:1', pull_policy: missing, command: [sh, -c, '[ $V != older ]'] }";
        shop.write("compose.yaml", &(server("web", settings) + job));
        shop.run("docker tag lab/app:1 127.0.0.1:1/app:1; V=first sidecar deploy web --watch 0s");
        shop.run("docker exec shop-web-1 busybox touch /uploads/photo");
        assert_says(
            &shop.run("V=first sidecar deploy --recreate migrate"),
            &["migrate: run"],
        );
        assert_says(
            &run_with_exit_code(shop, "V=first sidecar deploy --pull", 1),
            &["cannot pull the images"],
        );

        assert_says(
            &run_with_exit_code(shop, "V=bad sidecar deploy", 6),
            &["the old web is running again"],
        );
        let failure = run_with_exit_code(shop, "V=older sidecar deploy", 6);
        assert_says(&failure, &["until this job succeeds"]);
        assert!(!failure.contains("--no-jobs"), "{failure}");
        shop.run("V=older sidecar deploy --no-jobs --watch 0s");
        assert_eq!(
            shop.run("docker exec shop-web-1 busybox ls /uploads"),
            "photo"
        );
    });
}

#[test]
fn container_of_another_project_keeps_the_address_or_is_named() {
    on_one_host(|shop| {
        let settings = "expose: ['80'], deploy: { update_config: { order: start-first } }";
        shop.write("compose.yaml", &server("app", "expose: ['80']"));
        shop.run("V=first sidecar deploy app --watch 0s");
        // Like Caddy, it resolves the name for each request and tries every address.
        shop.write(
            "client",
            "while :; do
  (for ip in $(busybox nslookup -type=a app. | busybox awk '/^Address: / { print $2 }'); do
    busybox timeout 5 busybox wget -qO- http://$ip/ && exit
  done; echo outage)
  echo; busybox sleep 0.1
done",
        );
        shop.run("docker run -d --name entrance --network shop_default --stop-signal KILL lab/app:1 sh -c \"$(cat client)\"");
        await_output(shop, "docker logs entrance", "first");
        let address = shop.run(
            "docker inspect -f '{{.NetworkSettings.Networks.shop_default.IPAddress}}' shop-app-1",
        );
        assert_says(
            &shop.run("V=second sidecar deploy --watch 1s"),
            &["start again at the old IP address", "no requests seen"],
        );
        assert_says(
            &run_with_exit_code(shop, "V=bad sidecar deploy", 6),
            &["the old app is running"],
        );
        await_output(shop, "docker logs entrance", "second");
        let answers = shop.run("docker logs entrance");
        assert!(!answers.contains("outage"), "{answers}");
        assert_eq!(replicas(shop, "app").len(), 1);
        assert_says(
            &shop.run("docker exec entrance busybox wget -qO- http://shop-app-1/; V=second sidecar deploy"),
            &["second", "up to date"],
        );
        assert_says(
            &shop.run(&format!(
                "docker exec entrance busybox wget -qO- http://{address}/"
            )),
            &["second"],
        );

        shop.write("compose.yaml", &server("app", settings));
        assert_says(
            &shop.run("V=third sidecar deploy --watch 0s"),
            &["app has a new IP address; restart entrance"],
        );
    });
}

#[test]
fn dry_run_needs_no_image_of_the_release() {
    on_one_host(|shop| {
        // Compose looks at the new image only if the old container has a mount.
        let file = server("app", "expose: ['80'], volumes: ['.:/host:ro']");
        shop.write("compose.yaml", &file);
        shop.run("V=first sidecar deploy app --watch 0s");
        shop.write("compose.yaml", &file.replace("lab/app:1", "lab/app:2"));
        let plan = shop.run("V=first sidecar deploy --dry-run");
        assert_says(
            &plan,
            &["pull app", "replace app: start the new container before"],
        );
    });
}

#[test]
fn blue_and_green_are_never_down_together() {
    on_one_host(|shop| {
        let green = server("green", "ports: ['8082:80']").replace("services:", "");
        shop.write(
            "compose.yaml",
            &(server("blue", "ports: ['8081:80']") + &green),
        );
        shop.run("V=first sidecar deploy blue green --watch 0s");
        let output = shop.run("V=second sidecar deploy --watch 0s");
        let (before_green_stops, _) = output.split_once("green: stop").unwrap();
        assert_says(before_green_stops, &["blue: wait until all hosts route"]);
        assert_says(
            &shop.run("busybox wget -qO- http://127.0.0.1:8082/"),
            &["second"],
        );
    });
}

#[test]
fn deploy_from_a_new_directory_may_leave_logs_behind_but_no_data() {
    on_one_host(|shop| {
        let file = server("app", "expose: ['80'], volumes: ['./logs:/app/logs']");
        shop.write("template", &format!("name: shop\n{file}"));
        let deploy = |version: &str| {
            format!(
                "mkdir {version} && cd {version} && cp ../template compose.yaml && V={version} sidecar deploy app --watch 0s"
            )
        };
        shop.run(&deploy("first"));
        shop.write("first/logs/app.log", "started");
        assert_says(
            &shop.run(&deploy("second")),
            &["app leaves its logs behind in", "first/logs"],
        );
        shop.write("second/logs/orders.db", "SQLite format 3\0");
        assert_says(
            &run_with_exit_code(shop, &deploy("third"), 1),
            &["app would leave its data behind in", "second/logs"],
        );
    });
}

#[test]
fn renewed_stand_ins_keep_their_addresses() {
    on_one_host(|shop| {
        let web = server("web", "stop_grace_period: $GRACE").replace("services:", "");
        let network = "networks: { default: { name: shared, external: true } }\n";
        shop.write(
            "compose.yaml",
            &(server("api", "expose: ['80']") + &web + network),
        );
        shop.run("docker network create shared && docker run -d --name early --network shared lab/app:1 busybox sleep 999");
        shop.run("V=first GRACE=10s sidecar deploy api web --watch 0s");
        // The daemon would prefer this lower address.
        shop.run("docker rm -f early");
        let inspect = |field: &str| {
            shop.run(&format!(
                "docker inspect -f '{{{{{field}}}}}' shop-api-stand-in-1 shop-web-stand-in-1"
            ))
        };
        let addresses = || inspect(".NetworkSettings.Networks.shared.IPAddress");
        let before = addresses();
        shop.run("V=first GRACE=20s sidecar deploy --renew-stand-ins --watch 0s");
        assert_eq!(inspect(".Config.StopTimeout"), "25\n25");
        assert_eq!(addresses(), before);
    });
}
