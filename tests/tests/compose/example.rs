//! The application in `examples/shop` on three hosts, with this machine's PostgreSQL and Redis in place of their images.

use std::{collections::BTreeSet, time::Duration};

use blackbox::{Browser, Host, Image, Page, project_root, require};

use super::*;

const PRODUCTION: u16 = 8080;
const STAGING: u16 = 8081;

#[test]
fn shop_runs_twice_through_a_deploy_a_move_and_the_loss_of_a_host() {
    let lab = Lab::new(&["data", "one", "two"]);
    let mut daemons: [DockerDaemon; 3] = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [shop, staging] = ["shop", "staging"].map(|name| {
        [0, 1, 2].map(|host| {
            let directory = ProjectDirectory::new(&lab, host, &daemons[host], name);
            directory.run(&format!(
                "cp -r {}/examples/shop/. .",
                project_root().display()
            ));
            directory
        })
    });
    let commands = Page::read("docs/reference/compose.md").section("## Commands for one host");
    shop[0].run(&commands[0].text);
    for directory in &shop[1..] {
        assert_says(&directory.run(&commands[1].text), &["migrate is a job"]);
    }
    for (directory, services) in staging.iter().zip(["api worker", "web", "db redis"]).rev() {
        directory.write(
            ".env",
            &format!("COMPOSE_PROJECT_NAME=staging\nPORT={STAGING}\nRELEASE=next\n"),
        );
        directory.run(&format!(
            "sidecar compose {services} && docker compose up -d"
        ));
    }
    shop[0].run("sidecar wait shop/api --count 2; sidecar wait shop/web --count 2; sidecar wait staging/web");

    let one = lab.host(1);
    let orders = |count| BTreeSet::from_iter((0..count).map(|_| order(one, PRODUCTION).unwrap()));
    assert_eq!(orders(6).len(), 2, "the instances of both hosts answer");
    assert_says(&order(one, STAGING).unwrap(), &["release next"]);
    let count = "docker compose exec -T worker psql -Atc 'select count(*) from orders'";
    wait("production has its orders", || {
        equals(shop[1].try_run(count)?, "6")
    });
    wait("staging has its own", || {
        equals(staging[0].try_run(count)?, "1")
    });
    let report = shop[0].run("docker compose --progress quiet run --rm -T report");
    assert_eq!(report.lines().last(), Some("6"));
    let outsider = shop[1].try_run("docker compose exec -T web nc redis 6379");
    assert_says(&outsider.unwrap_err(), &["bad address"]);
    page_shows_the_projects(&lab);

    let started = || daemons[1].inspect("shop-web-1")["State"]["StartedAt"].clone();
    let before = started();
    let addresses =
        || shop[1].run("docker exec shop-web-1 nslookup -type=a api. | grep '^Address: '");
    let addresses_before = addresses();
    let probe = || drop(order(one, PRODUCTION).unwrap());
    // Its server does not finish requests when it is stopped.
    let drain = "sidecar drain shop-api-1 --wait; while docker top shop-api-1 | tail -n +3 | grep -q .; do :; done";
    while_probing(Duration::from_millis(300), probe, || {
        for directory in &shop[1..] {
            directory.write(".env", "RELEASE=2");
            directory.run(&format!(
                "{drain}; docker compose up -d api; sidecar wait shop-api-1"
            ));
        }
        assert!(orders(4).iter().all(|answer| answer.contains("release 2")));
        shop[0].run("sidecar compose db redis api; RELEASE=3 docker compose up -d; sidecar wait shop/api --count 3");
        shop[1].run(&format!(
            "{drain}; sidecar compose web worker; docker compose up -d"
        ));
    });
    assert_eq!(started(), before, "the caller keeps running");
    assert_eq!(addresses(), addresses_before, "it keeps its stand-in");

    lab.cut_power(2);
    daemons[2].kill();
    wait("the last instance answers", || {
        (0..4).try_for_each(|_| contains(order(one, PRODUCTION)?, "release 3"))
    });
    wait("the refusal names the dead host", || {
        let refusal = staging[0]
            .try_run("sidecar compose api worker db")
            .unwrap_err();
        contains(
            refusal,
            "the data of staging/db was last on two, which is dead",
        )
    });
}

pub(super) fn order(host: &Host, port: u16) -> Check<String> {
    let response = host
        .get_with_timeout((host.ip, port).into(), "/cgi-bin/order", WAIT_TIMEOUT)
        .map_err(describe)?;
    equals(response.status, 200)?;
    Ok(response.body)
}

fn page_shows_the_projects(lab: &Lab) {
    let browser = Browser::start(lab, 1);
    browser.open("http://127.0.0.1:7777/ui/#services");
    let script = "const rows = [...document.querySelectorAll('.list > .group')];
        return rows.length == 2 && rows.every(row => row.textContent == 'Project ' + row.nextSibling.dataset.key.split('/')[0])";
    browser.wait("each project has a heading", WAIT_TIMEOUT, script);
    browser.open("http://127.0.0.1:7777/ui/#routes");
    let script = "return ['5432 shop/db', '5432 staging/db'].every(key => {
        const text = document.querySelector(`[data-key='${key}']`)?.textContent ?? '';
        return text.includes(':5432') && text.includes('1 endpoint') })";
    browser.wait("each database has a route", WAIT_TIMEOUT, script);
    assert_eq!(browser.errors(), [""; 0]);
}

/// Starts daemons with the images of the example on the first hosts.
pub(super) fn start_daemons<const HOSTS: usize>(lab: &Lab) -> [DockerDaemon; HOSTS] {
    let daemons: [DockerDaemon; HOSTS] =
        std::array::from_fn(|host| DockerDaemon::launch(lab, lab.host(host), &[]));
    let busybox = require("busybox");
    let applets = [
        "bin/sh",
        "bin/httpd",
        "bin/wget",
        "bin/nc",
        "bin/nslookup",
        "bin/grep",
        "bin/hostname",
    ];
    let web = Image::from_files(lab, &applets.map(|path| (&*busybox, path)));
    let redis = Image::from_files(lab, &[(&require("redis-server"), "bin/redis-server")]);
    let postgres = Image::postgres(lab);
    for daemon in &daemons {
        daemon.wait();
        daemon.import(&web, "busybox:1.36", &[]);
        daemon.import(
            &redis,
            "redis:7",
            &[
                "EXPOSE 6379",
                "VOLUME /data",
                r#"CMD ["redis-server", "--protected-mode", "no"]"#,
            ],
        );
        daemon.import(
            &postgres,
            "postgres:15",
            &[
                "EXPOSE 5432",
                // This server has no Unix socket.
                "ENV PGHOST=127.0.0.1",
                "VOLUME /var/lib/postgresql/data",
                r#"CMD ["/start"]"#,
            ],
        );
    }
    daemons
}
