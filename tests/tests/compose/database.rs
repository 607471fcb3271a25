//! The commands for one host that move and restore a database, with this machine's PostgreSQL.

use blackbox::{Image, Page, require};

use super::*;

pub(super) const SHOP: &str = "volumes: { orders: {} }
services:
  web:
    image: postgres
    command: [/bin/bash, -c, read]
    stdin_open: true
    stop_signal: SIGKILL
    depends_on: [db]
  db:
    image: postgres
    command: [/start]
    stop_signal: SIGINT
    expose: ['5432']
    volumes: ['orders:/var/lib/postgresql/data']
";

/// Sends a statement to `server` from a container of this host.
pub(super) fn sql(
    project: &ProjectDirectory<'_>,
    container: &str,
    server: &str,
    statement: &str,
) -> Check<String> {
    project.try_run(&format!(
        "docker exec shop-{container}-1 psql -h {server} -U postgres -Atqc '{statement}'"
    ))
}

/// Places an order through the stand-in, which may have to wait for the database.
fn order(project: &ProjectDirectory<'_>, number: u8) {
    let insert = format!("insert into orders values ({number}) on conflict do nothing");
    wait("the order is stored", || sql(project, "web", "db", &insert));
}

/// The orders in the copy of this host.
fn orders(project: &ProjectDirectory<'_>) -> String {
    let select = "select number from orders order by 1";
    sql(project, "db", "127.0.0.1", select)
        .unwrap()
        .replace('\n', " ")
}

#[test]
fn postgres_is_moved_and_restored_as_the_manual_says() {
    let lab = Lab::new(&["db-01", "db-02", "db-03"]);
    let daemons = [0, 1, 2].map(|host| DockerDaemon::launch(&lab, lab.host(host), &[]));
    let postgres = Image::postgres(&lab);
    let busybox = Image::from_files(&lab, &[(&require("busybox"), "bin/tar")]);
    for daemon in &daemons {
        daemon.wait();
        daemon.import(&postgres, "postgres", &["ENV PGHOST=127.0.0.1"]);
        daemon.import(&busybox, "busybox", &[]);
    }
    let agents = agents(&lab, &daemons);
    let projects = [0, 1, 2].map(|host| ProjectDirectory::new(&lab, host, &daemons[host], "shop"));
    let [first, second, third] = &projects;
    for (project, services) in [(first, "web db"), (second, "web"), (third, "web")] {
        project.write("compose.yaml", SHOP);
        project.run(&format!(
            "sidecar compose {services} && docker compose up -d"
        ));
    }
    let create = "create table if not exists orders (number int primary key)";
    wait("the table exists", || sql(third, "web", "db", create));
    order(third, 1);
    let manual = Page::read("docs/reference/compose.md");

    let steps = manual.section("### Moving data by hand");
    let ssh = format!(
        "ssh() {{ shift; DOCKER_HOST={} \"$@\"; }}",
        daemons[1].url()
    );
    first.run(&format!("{ssh}\n{}", steps[0].text));
    second.run(&steps[1].text);
    first.run(&steps[2].text);
    order(third, 2);
    assert_eq!(orders(second), "1 2");
    second.run("docker compose exec -T db pg_dump -U postgres > backup.sql");
    let backup = second.run("cat backup.sql");
    third.write("backup.sql", &backup);

    lab.set_link_up(1, false);
    wait("the home is dead", || {
        agents[2].expect_members(&["db-01", "db-03"])
    });
    third.run(&manual.section("### Restoring data by hand")[0].text);
    order(first, 3);
    lab.set_link_up(1, true);
    wait("the former home knows the new one", || {
        contains(second.try_run("sidecar home")?, "it was restored there")
    });
    wait("its own copy is reported", || {
        contains(
            second.run("sidecar doctor || true"),
            "a second copy of shop/db runs on db-02",
        )
    });
    for (number, project) in (4..).zip(&projects) {
        order(project, number);
    }
    assert_eq!([orders(second), orders(third)], ["1 2", "1 2 3 4 5 6"]);

    let guide = Page::read("docs/guides/databases.md");
    let undo = first.run(&guide.section("## Two copies")[0].text);
    assert_says(&undo, &["The home of shop/db is db-02"]);
    wait("the callers are back", || {
        equals(sql(third, "web", "db", "select count(*) from orders")?, "2")
    });
}
