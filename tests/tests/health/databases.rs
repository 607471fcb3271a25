//! The manual's checks for databases with a standby, on real servers that both call themselves primary.

use blackbox::{Lab, Page};

use crate::fixtures::{check::*, plane::*};

/// Returns the command below a heading.
fn recipe(heading: &str) -> String {
    let manual = Page::read("docs/discovery/failover.md").text;
    let part = manual.split_once(heading).unwrap().1;
    let block = part.split_once("```text\n").unwrap().1;
    block.split_once("```").unwrap().0.to_owned()
}

#[test]
fn former_redis_primary_fails_although_its_own_sentinel_names_it() {
    let lab = Lab::new(&["former", "current", "third"]);
    let mut check = recipe("## Redis with Sentinel");
    let server = format!(
        "redis-server --protected-mode no --dir {}",
        lab.dir().display()
    );
    let _servers = [0, 1].map(|host| spawn(&lab, host, "redis", &server));
    let _sentinels = [(0, 0), (1, 1), (2, 1)].map(|(host, primary)| {
        check = check.replace(
            &format!("10.0.0.{}", host + 1),
            &lab.host(host).ip.to_string(),
        );
        let settings = format!("sentinel monitor kv {} 6379 2\n", lab.host(primary).ip);
        let file = lab.write(&format!("sentinel-{host}.conf"), &settings);
        spawn(
            &lab,
            host,
            "sentinel",
            &format!("redis-server {} --sentinel", file.display()),
        )
    });
    let run = |host: usize, script: &str| lab.host(host).try_output(&["sh", "-c", script]);
    wait("the current primary passes", || run(1, &check));
    wait("the former one has one vote", || {
        run(0, &check.replace("[23]", "1"))
    });
    assert!(run(0, &check).is_err());
    assert!(run(2, &check).is_err(), "no server runs there");
}

#[test]
fn postgresql_primary_passes_only_with_its_standby_or_after_a_promotion() {
    let lab = Lab::new(&["first", "second"]);
    let check = recipe("## PostgreSQL with manual promotion");
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().display();
    execute(lab.host(0), &format!("chown postgres {path}")).unwrap();
    let as_postgres = |host: usize, script: &str| {
        format!(
            "cd {path}; export PGDATA={path}/{host} PGHOST=127.0.0.1 PATH=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1):$PATH
            exec setpriv --reuid=postgres --regid=postgres --clear-groups --pdeathsig=KILL sh -ec '{script}'"
        )
    };
    let run = |host: usize, script: &str| {
        lab.host(host)
            .try_output(&["sh", "-c", &as_postgres(host, script)])
    };
    let start = |host: usize| {
        let script = as_postgres(
            host,
            "exec postgres -F -h 0.0.0.0 -c unix_socket_directories=",
        );
        let server = lab.spawn(host, "postgres", &["sh", "-c", &script]);
        wait("PostgreSQL runs", || run(host, "pg_isready"));
        server
    };
    let passing = || [0, 1].map(|host| run(host, &check).is_ok());
    let crash = |host| run(host, "pg_ctl stop -m immediate").unwrap();

    run(
        0,
        "initdb -N -A trust; echo host replication all all trust >> $PGDATA/pg_hba.conf",
    )
    .unwrap();
    let _primary = start(0);
    run(
        1,
        &format!("pg_basebackup -NR -c fast -D $PGDATA -h {}", lab.host(0).ip),
    )
    .unwrap();
    let _standby = start(1);
    wait("the primary passes", || equals(passing(), [true, false]));

    crash(0);
    run(1, "pg_ctl promote").unwrap();
    let _former = start(0);
    wait("the promoted server passes", || run(1, &check));
    assert_eq!(passing(), [false, true]);

    crash(0);
    crash(1);
    run(1, "touch $PGDATA/standby.signal").unwrap();
    let _alone = start(1);
    run(1, "pg_ctl promote").unwrap();
    wait("it serves alone", || run(1, &check));
    crash(1);
}
