//! Compose starts other services than a host has chosen.

use std::time::{Duration, Instant};

use super::*;

/// `more` has further services.
fn shop(more: &str) -> String {
    format!(
        "x-box: &box {{ image: {IMAGE}, stop_signal: SIGKILL }}
volumes: {{ rows: {{}}, more: {{}} }}
services:
  web: {{ <<: *box, depends_on: [db] }}
  db: {{ <<: *box, volumes: ['rows:/data'] }}
{more}"
    )
}

fn start_daemons(lab: &Lab) -> [DockerDaemon; 2] {
    [
        DockerDaemon::start_newest(lab, lab.host(0), "front"),
        DockerDaemon::start(lab, lab.host(1), "back"),
    ]
}

#[track_caller]
fn doctor_fails_soon(project: &ProjectDirectory<'_>, text: &str) {
    let start = Instant::now();
    wait(text, || {
        contains(
            project.try_run("sidecar doctor").err().unwrap_or_default(),
            text,
        )
    });
    assert!(start.elapsed() < Duration::from_secs(10), "{text}");
}

#[track_caller]
fn doctor_forgets(project: &ProjectDirectory<'_>, text: &str) {
    wait("the problem ends", || {
        let report = project.run("sidecar doctor || true");
        if report.contains(text) {
            Err(report)
        } else {
            Ok(())
        }
    });
}

#[test]
fn lost_override_file_is_a_failure_that_a_bare_call_repairs() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = start_daemons(&lab);
    let mut agents = agents(&lab, &daemons);
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for (project, service) in [(&back, "db"), (&front, "web")] {
        project.write("compose.yaml", &shop(""));
        project.run(&format!(
            "sidecar compose {service} && docker compose up -d --wait"
        ));
    }
    let call = "docker exec shop-web-1 /bin/busybox wget -qO- http://db/";
    let repair = "sidecar compose && docker compose up -d --wait";

    front.run("docker compose down; rm compose.override.yaml");
    replace(&mut agents[0], &sidecar());
    front.run("docker compose up -d; docker exec shop-db-1 /bin/busybox touch /data/order");
    doctor_fails_soon(&front, "a second shop/db runs on this host");
    let local = crate::fixtures::agent::get_json(&agents[0], "/api/v2/local").unwrap();
    let first = &local["problems"][0];
    assert_eq!([&first["part"], &first["severity"]], ["data", "failed"]);
    assert_says(&front.run(repair), &["stays in the volume rows"]);
    assert_eq!(front.run(call), "back");
    doctor_forgets(&front, "shop/");
    front.run(&format!(
        "docker run --rm -v shop_rows:/data {IMAGE} /bin/busybox ls /data/order"
    ));

    back.run("rm compose.override.yaml; docker compose up -d");
    doctor_fails_soon(
        &back,
        "shop/db is running, but is not registered in the cluster",
    );
    back.run(repair);
    doctor_forgets(&back, "is not registered");

    front.write(
        "compose.yaml",
        &shop("  queue: { <<: *box, volumes: ['more:/data'] }"),
    );
    front.run("docker compose up -d");
    doctor_fails_soon(
        &front,
        "shop/queue is running on a host that sidecar did not deploy it to",
    );
    let refusal = front.try_run(repair).unwrap_err();
    assert_says(&refusal, &["queue has data on front, but"]);
    front.run("sidecar compose --off; docker compose down --remove-orphans");
    assert!(!front.run("docker volume ls").contains("sidecar-choice"));
}

#[test]
fn unread_override_file_fails_until_containers_show_that_it_is_passed() {
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "one")];
    let _agents = agents(&lab, &daemons);
    let project = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    project.write("compose.yaml", &shop(""));
    project.write(
        "compose.override.yml",
        "services: { web: { hostname: mine } }",
    );
    let flags = "-f compose.yaml -f compose.override.yml";
    for arguments in ["db", "web"] {
        let refusal = project.try_run(&format!("sidecar compose {arguments}"));
        assert_says(&refusal.unwrap_err(), &["Compose would start db"]);
    }
    let warning = project.run(&format!("sidecar compose {flags} web"));
    assert_says(&warning, &["! compose", "Compose would start db"]);

    let compose = format!("docker compose {flags} -f compose.sidecar.yaml");
    project.run(&format!(
        "{compose} up -d; sidecar compose; {compose} down; sidecar compose"
    ));
    project.run("docker compose up -d web --no-deps");
    project.try_run("sidecar compose").unwrap_err();

    project.write(
        "settings",
        "OURS=compose.sidecar.yaml\nCOMPOSE_FILE=compose.yaml:${OURS}\n",
    );
    let output = project.run("COMPOSE_ENV_FILES=settings sidecar compose web");
    assert_says(&output, &["Apply it"]);
    // The variable is forgotten in the next call.
    project.run("COMPOSE_ENV_FILES=settings docker compose up -d --force-recreate");
    project.try_run("sidecar compose").unwrap_err();
}

#[test]
fn services_of_an_active_profile_run_only_where_they_are_named() {
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "one")];
    let _agents = agents(&lab, &daemons);
    let project = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let more = "  cron: { <<: *box, profiles: [full] }\n  mail: { <<: *box, profiles: [extra] }";
    project.write("compose.yaml", &shop(more));
    project.write(".env", "COMPOSE_PROFILES=full");
    let running = || {
        let format = r#"'{{.Label "com.docker.compose.service"}}'"#;
        project.run(&format!(
            "docker ps -f label=SidecarCompose --format {format} | sort | xargs"
        ))
    };
    let output = project.run("sidecar compose web && docker compose up -d");
    assert_says(&output, &["no host runs cron"]);
    assert_eq!(running(), "web");

    let up = "docker compose --profile extra up -d";
    project.run(up);
    wait("the tool is reported", || {
        contains(
            project.run("sidecar doctor || true"),
            "shop/mail is running on a host that sidecar did not deploy it to",
        )
    });
    project.run(&format!(
        "sidecar compose --profile extra; sidecar compose; {up}"
    ));
    assert_eq!(running(), "web");
    project.run("sidecar compose web cron && docker compose up -d");
    assert_eq!(running(), "cron web");
}

#[test]
fn other_project_is_named_and_an_empty_volume_is_no_copy() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let front = ProjectDirectory::new(&lab, 0, &daemons[0], "shop-main");
    let back = ProjectDirectory::new(&lab, 1, &daemons[1], "shop");
    for project in [&front, &back] {
        project.write("compose.yaml", &shop(""));
    }
    back.run("sidecar compose db && docker compose up -d");
    let output = front.run("sidecar wait shop/db; sidecar compose web && docker compose up -d");
    let warning = "no host runs shop-main/db, but back runs shop/db";
    assert_says(&output, &[warning, "COMPOSE_PROJECT_NAME=shop "]);
    assert!(!output.contains("No host runs db yet"), "{output}");
    wait("doctor names it", || {
        contains(front.run("sidecar doctor || true"), warning)
    });
    front.run("docker compose down && sidecar compose --off");
    front.write(".env", "COMPOSE_PROJECT_NAME=shop");
    front.run("sidecar compose web && docker compose up -d --wait");
    doctor_forgets(&front, "shop-main");

    back.run("docker compose stop db");
    let in_volume = format!("docker run --rm -v shop_rows:/data {IMAGE} /bin/busybox");
    front.run(&format!(
        "sidecar wait shop/db --gone; {in_volume} mkdir /data/empty"
    ));
    let refusal = front.try_run("sidecar compose web db").unwrap_err();
    assert_says(&refusal, &["db has its data on back"]);
    let fill = "dd if=/dev/zero of=/data/empty/rows bs=1M count=20";
    let output = front.run(&format!("{in_volume} {fill}; sidecar compose web db"));
    assert!(!output.contains("cannot check whether"), "{output}");
    assert_eq!(front.run("docker ps -aq -f volume=shop_rows"), "");
}

#[test]
fn advice_repeats_the_flags_and_misses_no_service_that_may_have_finished() {
    let lab = Lab::new(&["front", "back"]);
    let daemons = start_daemons(&lab);
    let agents = agents(&lab, &daemons);
    wait("the hosts have met", || {
        agents[0].expect_members(&["back", "front"])
    });
    let [front, back] =
        [0, 1].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    for project in [&front, &back] {
        project.write("compose.yaml", &shop(""));
        project.write("prod.yaml", &shop(&format!("  seed: {{ image: {IMAGE} }}")));
        project.write("my env", "");
    }
    let flags = "-p live --env-file 'my env' -f prod.yaml --profile=full";
    assert_says(
        &back.run(&format!("sidecar compose {flags} seed")),
        &[
            "docker compose -p live --env-file 'my env' -f prod.yaml -f compose.sidecar.yaml --profile=full up -d",
        ],
    );
    wait("only the database is missing", || {
        let output = front.try_run(&format!("sidecar deploy --dry-run {flags} web"))?;
        contains(output, &format!("sidecar deploy {flags} web db\n"))
    });
    assert_says(
        &back.run("sidecar deploy -p live --dry-run"),
        &["this run uses compose.yaml, but the previous one used prod.yaml and my env"],
    );
}
