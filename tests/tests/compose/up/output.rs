//! What `up` and `logs` print: few warnings, each fact once, and no more of a build than is news.

use super::{
    desired_state::{IDLE, SERVER, compose_file},
    *,
};

/// The lines with a warning, a note or an inconclusive step.
fn remarks(output: &str) -> Vec<String> {
    let has_sign = |line: &&str| {
        let words = line
            .split_whitespace()
            .skip_while(|word| word.ends_with(','));
        words.take(2).any(|word| ["!", "·", "?"].contains(&word))
    };
    output.lines().filter(has_sign).map(str::to_owned).collect()
}

/// Six stateful servers, three stateless ones, and a service of an inactive profile.
fn nine_services() -> String {
    let stateful = ["cache", "db", "mail", "queue", "search", "store"];
    let keys =
        stateful.map(|name| format!("expose: [80], environment: [V], volumes: ['{name}:/data']"));
    let writer = format!("echo row >/data/rows; {SERVER}");
    let mut services = Vec::from_iter(
        stateful
            .iter()
            .zip(&keys)
            .map(|(name, keys)| [*name, &writer, keys]),
    );
    services.extend([
        [
            "api",
            SERVER,
            "expose: [80], environment: [V], depends_on: [db], volumes: ['/tmp:/tmp']",
        ],
        [
            "web",
            SERVER,
            "expose: [80], environment: [V], depends_on: [api]",
        ],
        ["admin", SERVER, "expose: [80], environment: [V]"],
        [
            "ftp",
            SERVER,
            "expose: [21], profiles: [legacy], environment: ['PASV_ADDRESS=$FTP_HOST']",
        ],
    ]);
    format!(
        "{}volumes: {{{}}}",
        compose_file(&services),
        stateful.join(", ")
    )
}

#[test]
fn takeover_of_nine_services_has_at_most_two_warnings_and_the_next_deploy_none() {
    on_hosts(|_, checkout, [one, _], _| {
        for project in [one, checkout] {
            project.write("compose.yaml", &nine_services());
            project.write(".env", "V=1");
        }
        one.run("docker compose up -d");
        checkout.write(
            "sidecar.yaml",
            "hosts: {one: [api, admin, cache, db, mail, queue, search, store], two: [web]}",
        );
        let takeover = checkout.run("sidecar up --watch 1s --parallel 9");
        checkout.write(".env", "V=2");
        let next = checkout.run("sidecar up --watch 1s --parallel 9");
        let stops = "one  · each of api, cache, db, mail, queue, search, store stops before its new container starts, because it is stateful";
        assert_eq!(
            remarks(&takeover),
            [
                "! one      requests to admin, api, cache, db, mail, queue, search, store and 1 more may fail during this first deploy: \
             containers that plain `docker compose` started connect directly, not through sidecar",
                stops,
                "one  · admin, api, cache, db, mail, queue, search, store: no requests seen"
            ]
        );
        assert_eq!(
            remarks(&next),
            [
                stops,
                "one, two  · admin, api, cache, db, mail, queue, search, store, web: no requests seen"
            ]
        );
        assert_eq!(remarks(&checkout.run("sidecar up")), [""; 0]);
    });
}

#[test]
fn mount_that_another_service_fills_and_a_renamed_service_get_no_surplus_message() {
    on_hosts(|_, checkout, [_], _| {
        let services = [
            ["app", IDLE, "volumes: ['./storage:/app/storage']"],
            ["web", SERVER, "volumes: ['./storage/public:/public:ro']"],
        ];
        checkout.write("compose.yaml", &compose_file(&services));
        for name in ["wbe", "frontend"] {
            checkout.write("sidecar.yaml", &format!("hosts: {{one: [app, {name}]}}"));
            let refusal = checkout.try_run(UP).unwrap_err();
            assert_eq!(refusal.matches('✗').count(), 1, "{refusal}");
            assert_says(&refusal, &[name, "web"]);
        }
        checkout.write("sidecar.yaml", "hosts: {one: [app, web]}");
        let output = checkout.run(UP);
        assert!(!output.contains("! "), "{output}");
    });
}

#[test]
fn mistake_in_the_compose_file_gets_one_error_for_all_hosts() {
    on_hosts(|_, checkout, [_, _], _| {
        checkout.write("sidecar.yaml", "hosts: {one: [web], two: [web]}");
        write_web(checkout, "imag: typo", "");
        let refusal = checkout.try_run(UP).unwrap_err();
        assert_eq!(refusal.matches('✗').count(), 1, "{refusal}");
        assert_says(&refusal, &["one, two", "./compose.yaml", "imag"]);
    });
}

#[test]
fn cached_build_prints_one_line_and_a_failed_one_its_log() {
    on_hosts(|_, checkout, [_], _| {
        checkout.write(
            "compose.yaml",
            "services: {web: {build: ., stop_signal: SIGKILL}}",
        );
        let deploy = |script: &str| {
            checkout.write(
                "Dockerfile",
                &format!("FROM {IMAGE}\nRUN [\"/bin/busybox\", \"sh\", \"-c\", \"{script}\"]"),
            );
            checkout.try_run(UP)
        };
        let compile = "echo compiled $((6 * 7)) files";
        assert_says(&deploy(compile).unwrap(), &["compiled 42 files"]);

        let cached = deploy(compile).unwrap();
        let of_host = Vec::from_iter(cached.lines().filter(|line| line.starts_with("one ")));
        assert!(
            matches!(of_host[..], [line] if line.ends_with("web: build")),
            "{cached}"
        );

        assert_says(
            &deploy("echo error in line $((6 * 7)); exit 1").unwrap_err(),
            &["error in line 42"],
        );
    });
}

#[test]
fn large_upload_is_announced() {
    on_hosts(|_, checkout, [one], _| {
        write_web(checkout, "", "");
        let sum = checkout.run("head -c 3000000 /dev/urandom | tee video | cksum");
        assert_says(&checkout.run(UP), &["files: uploading 2 files (3 MB)"]);
        assert_eq!(one.run("cksum <../sidecar-projects/shop/video"), sum);
        assert!(!checkout.run(UP).contains("upload"));
    });
}

#[test]
fn wait_for_a_long_interval_is_explained_and_the_advice_ends_it() {
    let lab = Lab::new(&["one", "laptop"]);
    let daemons = [DockerDaemon::start_newest(&lab, lab.host(0), "page")];
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, _) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    checkout.write("sidecar.yaml", "hosts: {one: [web]}");
    let deploy = |keys: &str| {
        write_web(
            checkout,
            &format!("healthcheck: {{test: [CMD, /bin/busybox, 'true'], {keys}}}"),
            "",
        );
        checkout.run(UP)
    };
    assert_says(
        &deploy("interval: 15s"),
        &[
            "the `interval` of 15s",
            "add `start_period: 1m` and `start_interval: 1s`",
        ],
    );
    // Without the advice, this deploy would outlast the test.
    let output = deploy("interval: 1h, start_period: 1m, start_interval: 1s");
    assert!(!output.contains("start_interval"), "{output}");
}

#[test]
fn logs_follow_a_service_through_a_deploy_and_a_move() {
    on_hosts(|_, checkout, [_, _], _| {
        let deploy = |version: u32, hosts: &str| {
            let script = format!(r#"printf "version {version}\r\n"; {SERVER}"#);
            checkout.write(
                "compose.yaml",
                &compose_file(&[["web", &script, "expose: [80]"]]),
            );
            checkout.write("sidecar.yaml", &format!("hosts: {{{hosts}}}"));
            checkout.run(UP);
        };
        let shows = |text: &str| {
            wait("the line is shown", || {
                contains(checkout.try_run("cat ../log")?, text)
            });
        };
        deploy(1, "one: [web], two: []");
        checkout.run("(sidecar logs -f web; echo code $?) >../log 2>&1 </dev/null &");
        shows("version 1");
        deploy(2, "one: [web], two: []");
        shows("version 2");
        deploy(3, "one: [], two: [web]");
        shows("version 3");
        checkout.run("sidecar down");
        shows("code 0");
        let log = checkout.run("cat ../log");
        let lines = log.lines().map(|line| line.rsplit("| ").next().unwrap());
        assert_eq!(
            Vec::from_iter(lines),
            ["version 1", "version 2", "version 3", "code 0"]
        );
    });
}
