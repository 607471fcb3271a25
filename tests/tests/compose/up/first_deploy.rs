//! The first `up` replaces the containers of plain Compose, which may have files and values that exist nowhere else.

use super::*;

const KEPT_IMAGES: &str = "docker images --format '{{.Repository}}:{{.Tag}}' sidecar-kept";

/// Gives both directories the same project, and starts it on the host with these variables.
fn run_plainly(
    checkout: &ProjectDirectory<'_>,
    host: &ProjectDirectory<'_>,
    settings: &str,
    variables: &str,
) {
    write_web(checkout, settings, "rows: ");
    write_web(host, settings, "rows: ");
    host.run(&format!("{variables} docker compose up -d"));
}

fn in_container(host: &ProjectDirectory<'_>, script: &str) {
    host.run(&format!(
        "docker exec shop-web-1 /bin/busybox sh -ec '{script}'"
    ));
}

#[test]
fn files_outside_volumes_stay_in_an_image_unless_there_is_no_room() {
    on_hosts(|_, checkout, [one], [daemon]| {
        run_plainly(checkout, one, "expose: ['80']", "");
        in_container(one, "/bin/busybox mkdir /uploads; echo photo >/uploads/1");
        // A sparse file counts with its full size.
        let data = daemon.socket().with_file_name("data");
        let free = format!("$(df --output=avail -k {} | tail -1)", data.display());
        one.run(&format!(
            "docker exec shop-web-1 /bin/busybox truncate -s $(({free} * 2048)) /uploads/video"
        ));
        let before = daemon.containers(false);
        assert_says(
            &checkout.try_run(UP).unwrap_err(),
            &[
                "no room to keep the files that shop-web-1 has",
                "free up disk space",
            ],
        );
        assert_eq!(daemon.containers(false), before);

        in_container(one, "/bin/busybox rm /uploads/video");
        let output = checkout.run(UP);
        let image = one.run(KEPT_IMAGES);
        let removal = format!("docker image rm {image}");
        assert_says(&output, &["such as /uploads/1", &removal]);
        assert_eq!(
            one.run(&format!(
                "docker run --rm {image} /bin/busybox cat /uploads/1"
            )),
            "photo"
        );

        // Later deploys neither remove that image nor make another.
        in_web(checkout, "echo >/note");
        write_web(checkout, "expose: ['80'], environment: [N=2]", "");
        checkout.run(UP);
        assert_eq!(one.run(KEPT_IMAGES), image);
        one.run(&removal);
    });
}

#[test]
fn mount_points_logs_and_temporary_files_leave_no_image() {
    on_hosts(|_, checkout, [one], _| {
        run_plainly(
            checkout,
            one,
            "init: true, volumes: ['rows:/srv/deep/data']",
            "",
        );
        in_container(
            one,
            "/bin/busybox mkdir -p /tmp /var/log /root/.cache /empty; \
             for file in /tmp/a /var/log/b /root/.cache/c /app.pid /srv/deep/data/d; do echo >$file; done",
        );
        let output = checkout.run(UP);
        assert!(!output.contains("outside its volumes"), "{output}");
        assert_eq!(one.run(KEPT_IMAGES), "");
    });
}

#[test]
fn value_from_the_shell_is_dropped_only_on_request() {
    on_hosts(|_, checkout, [one], _| {
        let settings = "environment: ['PASSWORD=${PASSWORD}', TOKEN, 'BLANK=${BLANK}']";
        run_plainly(checkout, one, settings, "PASSWORD=hidden-1 TOKEN=hidden-2");
        let refusal = checkout.try_run(UP).unwrap_err();
        assert_says(
            &refusal,
            &[
                "web would lose the value of PASSWORD, TOKEN",
                "`environment`",
                "`PASSWORD=`, `TOKEN=` into .env",
            ],
        );
        assert!(!refusal.contains("hidden"), "{refusal}");

        checkout.write(
            "sidecar.yaml",
            "{hosts: {one: [web]}, environment: [TOKEN]}",
        );
        checkout.write(".env", "PASSWORD=");
        checkout.run(&format!("TOKEN=hidden-2 {UP}"));
        assert_eq!(in_web(checkout, "echo [$PASSWORD] $TOKEN"), "[] hidden-2");
        assert_says(&checkout.run(UP), &["shop is up to date"]);
    });
}
