//! Real databases: PostgreSQL moves under writes, and both it and Redis are restored as the manual says.

use std::time::Duration;

use blackbox::{Image, Page, require};

use super::*;
use crate::compose::database::{SHOP, sql};

/// Kills the command when it prints a text.
fn kill_at(shop: &ProjectDirectory<'_>, text: &str) {
    shop.run(&format!(
        "rm -f ../lines; mkfifo ../lines; sidecar up --move-data --watch 0s >../lines &
        sed '/{text}/q' ../lines | tee ../seen; kill -KILL $! || true; grep -q '{text}' ../seen"
    ));
}

#[test]
fn no_acknowledged_write_is_lost_although_the_move_is_killed_at_each_step() {
    let lab = Lab::new(&["one", "web-02", "three", "laptop"]);
    let daemons = [0, 1, 2].map(|host| DockerDaemon::launch(&lab, lab.host(host), &[]));
    let postgres = Image::postgres(&lab);
    for daemon in &daemons {
        daemon.wait();
        daemon.import(&postgres, "postgres", &["ENV PGHOST=127.0.0.1"]);
    }
    let agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two, three]) = with_logins(&lab, &daemons);
    let shop = &laptop.project;
    for (project, stage) in [(&one, "production"), (shop, "laptop")] {
        project.write("compose.yaml", SHOP);
        project.write(".env", &format!("STAGE={stage}"));
    }
    one.run("docker compose up -d");
    wait("the table exists", || {
        sql(
            &one,
            "web",
            "db",
            "create table if not exists orders (number int)",
        )
    });

    let moved = "hosts: {one: [], web-02: [db], three: [web]}";
    shop.write("sidecar.yaml", moved);
    assert_says(
        &shop.try_run("sidecar up").unwrap_err(),
        &[
            ".env would be replaced",
            "db has its data on one",
            "nothing was changed",
        ],
    );
    assert_eq!(
        one.run("ls -A | xargs; cat .env"),
        ".env compose.yaml\nSTAGE=production"
    );
    shop.write(".env", "STAGE=production");
    shop.write(
        "sidecar.yaml",
        "hosts: {one: [db], web-02: [], three: [web]}",
    );
    shop.run("sidecar up --watch 0s");

    let (mut number, mut acknowledged) = (0, Vec::new());
    let insert = |number: u32| {
        sql(
            &three,
            "web",
            "db",
            &format!("insert into orders values ({number})"),
        )
    };
    let write = || {
        number += 1;
        acknowledged.extend(insert(number).ok().map(|_| number.to_string()));
    };
    shop.write("sidecar.yaml", moved);
    while_probing(Duration::from_millis(300), write, || {
        kill_at(shop, "stop for the move");
        wait("the old copy serves again", || insert(0));
        // A kill may come too late for its step, and then the next run begins with a later one.
        for text in [
            r"compare the checksums\|db.*: start",
            r"its home\|db.*: start\|db: wait",
            r"db.*: start\|db: wait\|SERVICE",
        ] {
            kill_at(shop, text);
        }
        shop.run("sidecar up --move-data --watch 0s");
        insert(0).unwrap();
    });
    let stored = sql(&two, "db", "127.0.0.1", "select number from orders").unwrap();
    assert!(!acknowledged.is_empty());
    acknowledged.retain(|number| !stored.lines().any(|line| line == number));
    assert_eq!(acknowledged, [""; 0], "these writes are lost");

    shop.write(
        "sidecar.yaml",
        "hosts: {one: [db], web-02: [], three: [web]}",
    );
    assert_says(
        &shop.try_run("sidecar up --move-data").unwrap_err(),
        &["shop_orders already contains data"],
    );

    let manual = Page::read("docs/guides/databases.md");
    // The laptop has the real home directory.
    let commands = |heading| manual.section(heading)[0].text.replace("~/", "../");
    let backup = commands("## Backing up a database");
    shop.run(&format!("exec </dev/null; {backup}"));
    lab.set_link_up(1, false);
    for agent in [&agents[0], &agents[2]] {
        wait("the home is dead", || {
            agent.expect_members(&["one", "three"])
        });
    }
    shop.write(
        "sidecar.yaml",
        "hosts: {one: [], web-02: [], three: [web, db]}",
    );
    shop.run(&commands("## Restoring a database"));
    assert_eq!(
        sql(&three, "web", "db", "select number from orders").unwrap(),
        stored
    );
}

#[test]
fn backup_of_the_manual_has_the_database_that_the_container_names() {
    on_hosts(|lab, checkout, [one], [daemon]| {
        let variables = ["ENV PGHOST=127.0.0.1", "ENV POSTGRES_DB=shop"];
        daemon.import(&Image::postgres(lab), "postgres", &variables);
        checkout.write("sidecar.yaml", "hosts: {one: [db, web]}");
        checkout.write("compose.yaml", SHOP);
        checkout.run(UP);
        // The lab's image does not read the variable.
        wait("the database exists", || {
            sql(one, "db", "127.0.0.1", "create database shop")
        });
        one.run("docker exec shop-db-1 psql -U postgres shop -c 'create table orders ()'");
        let manual = Page::read("docs/guides/databases.md");
        let backup = manual.section("## Backing up a database")[0].text.clone();
        let backup = backup.replace("~/", "../");
        let dump = checkout.run(&format!("exec </dev/null; {backup}\ncat ../backup.sql"));
        assert_says(&dump, &["CREATE TABLE public.orders"]);
    });
}

#[test]
fn redis_is_restored_as_the_manual_says() {
    on_hosts(|lab, checkout, [one], [daemon]| {
        let [shell, server, client] = ["busybox", "redis-server", "redis-cli"].map(require);
        let files = [
            (&*shell, "bin/sh"),
            (&server, "bin/redis-server"),
            (&server, "bin/redis-check-rdb"),
            (&client, "bin/redis-cli"),
        ];
        daemon.import(&Image::from_files(lab, &files), "redis", &[]);
        checkout.write("sidecar.yaml", "hosts: {one: [redis]}");
        let manual = Page::read("docs/guides/databases.md");
        let blocks = manual.section("## Backing up and restoring Redis");
        let [backup, restore] = [0, 1].map(|block| blocks[block].text.replace("~/", "../"));
        let redis = |command: &str| {
            one.try_run(&format!("docker exec shop-redis-1 redis-cli -e {command}"))
        };
        for append_only in ["no", "yes"] {
            checkout.write(
                "compose.yaml",
                &format!(
                    "volumes: {{keys: {{}}}}
services:
  redis:
    image: redis
    command: redis-server --dir /data --appendonly {append_only}
    expose: ['6379']
    tmpfs: [/tmp]
    volumes: ['keys:/data']"
                ),
            );
            checkout.run(UP);
            redis("set orders 7").unwrap();
            checkout.run(&format!("exec </dev/null; {backup}"));
            redis("set orders 0").unwrap();
            checkout.run(&restore);
            redis("incr orders").unwrap();
            one.run("docker restart shop-redis-1");
            assert_eq!(wait("Redis responds", || redis("get orders")), "8");
        }
    });
}
