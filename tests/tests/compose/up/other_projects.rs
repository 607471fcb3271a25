//! Advice never endangers the data of another project, or the only copy.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn staging_gets_its_own_volume_and_a_renamed_project_its_old_one() {
    on_hosts(|_, checkout, [one], _| {
        let up = |project: &str, volume: &str| {
            checkout.write(
                "sidecar.yaml",
                &format!("{{name: {project}, hosts: {{one: [web]}}}}"),
            );
            write_web(
                checkout,
                "volumes: ['rows:/data']",
                &format!("rows: {{name: {volume}}}"),
            );
            checkout.try_run(UP)
        };
        up("shop", "orders").unwrap();
        in_web(checkout, "echo >/data/production");
        let refusal = up("staging", "orders").unwrap_err();
        assert_says(
            &refusal,
            &[
                "with the project shop",
                "give the volume another `name`",
                "`sidecar down`",
            ],
        );
        assert!(!refusal.contains("docker "), "{refusal}");
        up("staging", "trials").unwrap();
        assert_eq!(in_web(checkout, "/bin/busybox ls /data"), "");
        one.run("docker exec shop-web-1 /bin/busybox ls /data/production");

        up("shop", "orders").unwrap();
        checkout.run("sidecar down");
        up("store", "orders").unwrap();
        assert_eq!(in_web(checkout, "/bin/busybox ls /data"), "production");
    });
}

#[test]
fn mistaken_home_is_taken_back_as_advised() {
    on_hosts(|_, checkout, [one, _], _| {
        checkout.write("compose.yaml", &shop());
        checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: [web]}");
        checkout.run(UP);
        store(one, "orders");
        one.run("sidecar home shop/db two --force");
        let refusal = checkout.try_run(UP).unwrap_err();
        let fix = "sidecar home shop/db one";
        assert_says(
            &refusal,
            &["db has its data only on one", &format!("{fix}\n")],
        );
        one.run(fix);
        checkout.run(UP);
        let read = "sidecar exec --host two web /bin/busybox wget -qO- http://db/ </dev/null";
        assert_eq!(checkout.run(read), "orders");
    });
}
