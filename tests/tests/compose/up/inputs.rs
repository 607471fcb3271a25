//! Stored variables, included files, written files, built images, and the flags of `exec`.

use super::*;

#[test]
fn pipeline_and_laptop_deploy_the_same_values_and_a_written_file_moves() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, _]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    let place = |hosts| {
        checkout.write(
            "sidecar.yaml",
            &format!("{{hosts: {{{hosts}}}, environment: [API_KEY], include: [dist]}}"),
        );
    };
    checkout.write(
        "compose.yaml",
        &format!(
            "services:
  web:
    image: {IMAGE}
    stop_signal: SIGKILL
    environment: [API_KEY, 'MODE=$STAGE']
    volumes: ['./dist:/dist:ro', './db.json:/db.json']
"
        ),
    );
    place("one: [web]");
    checkout.run("echo dist >.gitignore; echo [] >db.json; git init -q; git add -A");
    assert_says(
        &checkout.try_run(UP).unwrap_err(),
        &["includes dist, which is missing"],
    );

    let output = checkout.run(&format!(
        "mkdir dist; touch dist/a dist/b; API_KEY='s3cret $x' {UP} 2>&1"
    ));
    assert_says(
        &output,
        &[
            "outside Git: dist/a, dist/b",
            "variables: API_KEY",
            "STAGE variable is not set",
        ],
    );
    assert!(!output.contains("s3cret"), "{output}");
    assert_eq!(
        one.run("grep -rl s3cret ../sidecar-projects | xargs stat -c %a"),
        "600"
    );
    assert_says(
        &checkout.run("rm dist/b; sidecar up --dry-run"),
        &["files to delete: dist/b"],
    );
    checkout.run(UP);
    assert_eq!(
        in_web(checkout, "echo $API_KEY /dist/*"),
        "s3cret $x /dist/a"
    );

    in_web(checkout, "echo orders >/db.json");
    place("one: [], two: [web]");
    assert_says(
        &checkout.try_run(UP).unwrap_err(),
        &[
            "two lacks the value stored on one",
            "without the content of db.json",
        ],
    );
    checkout.run(&format!("API_KEY=new {UP} --move-data"));
    assert_says(&checkout.run(UP), &["up to date"]);
    assert_eq!(in_web(checkout, "/bin/busybox cat /db.json"), "orders");

    checkout.run("sed -i '1a printf Welcome' ../ssh");
    let exec = "B=2 sidecar exec -it -e A=1 -e B -w /dist web /bin/busybox sh -c 'echo $A$B$PWD; exit 9' </dev/null || echo $?";
    assert_eq!(checkout.run(exec), "12/dist\n9");
}

#[test]
fn builds_keep_one_old_image_and_may_not_redirect_the_data() {
    let lab = Lab::new(&["one", "laptop"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "page")];
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    checkout.write("sidecar.yaml", "hosts: {one: [web]}");
    checkout.write("compose.yaml", "{volumes: {rows: {}}, services: {web: {build: ., stop_signal: SIGKILL, volumes: ['rows:/pg']}}}");
    let deploy = |line: &str| {
        checkout.write(
            "Dockerfile",
            &format!("FROM {IMAGE}\nENV PGDATA=/pg/17\n{line}"),
        );
        checkout.try_run(&format!("git init -q; git add -A; {UP}"))
    };
    let images = [1, 2, 3, 4].map(|version| {
        deploy(&format!("ENV VERSION={version}")).unwrap();
        if version == 1 {
            one.run("docker tag shop-web keepsake");
        }
        one.run("docker images -q shop-web")
    });
    let exists = |id| one.try_run(&format!("docker image inspect {id}")).is_ok();
    assert_eq!(images.map(exists), [true, false, true, true]);

    in_web(
        checkout,
        "/bin/busybox mkdir $PGDATA; echo orders >$PGDATA/rows",
    );
    assert_says(
        &deploy("ENV PGDATA=/pg/18").unwrap_err(),
        &[
            "its data is in /pg/17",
            "PGDATA=/pg/18",
            "no container was changed",
        ],
    );
    checkout.run("echo dist | tee .gitignore >dist");
    let failed = deploy("COPY dist /").unwrap_err();
    let error = failed
        .lines()
        .find(|line| line.contains("cannot build"))
        .unwrap();
    assert_says(error, &["lacks dist", "`include`"]);
}

#[test]
fn old_read_only_copies_on_the_new_host_are_compared() {
    on_hosts(|_, checkout, [one, two], _| {
        let fill = |host: &ProjectDirectory<'_>, files: u32| {
            host.run(&format!(
                "docker run --rm -v shop_maps:/maps -v $PWD/../sidecar-projects/shop/media:/media {IMAGE} \
                 /bin/busybox sh -c 'echo {files} >/maps/index; cd /media; touch $(seq {files})'"
            ));
        };
        write_web(
            checkout,
            "volumes: ['maps:/maps:ro', './media:/media:ro']",
            "maps: {}",
        );
        checkout.run(UP);
        fill(one, 300);
        fill(two, 150);
        checkout.write("sidecar.yaml", "hosts: {one: [], two: [web]}");
        let preview = || checkout.run(&format!("{MOVE} --dry-run"));
        assert_says(
            &preview(),
            &[
                "shop_maps, which web mounts on two, differs",
                "media, which web mounts on two, differs",
            ],
        );
        fill(two, 300);
        let output = preview();
        assert!(!output.contains("which web mounts"), "{output}");
    });
}

#[test]
fn untracked_sqlite_database_stays_while_a_deleted_source_file_goes() {
    /// Runs a statement, and exits without a checkpoint, as if the connection were still open.
    const SQL: &str = "python3 -c 'import os, sqlite3, sys
db = sqlite3.connect(\"app.db\", isolation_level=None)
print(db.execute(sys.argv[1]).fetchall(), flush=True)
os._exit(0)'";
    on_hosts(|_, checkout, [one], _| {
        let on_host = |script: &str| one.run(&format!("cd ../sidecar-projects/shop; {script}"));
        write_web(checkout, "volumes: ['.:/app']", "");
        checkout.run(&format!(
            "{SQL} 'pragma journal_mode=wal'; touch old.py; git init -q; git add -A; {UP}"
        ));
        on_host(&format!("{SQL} 'create table orders as select 7'"));
        let output = checkout.run(&format!("git rm -qf app.db old.py; {UP}"));
        assert_says(
            &output,
            &["app.db is no longer uploaded, but stays", "`exclude`"],
        );
        checkout.write("sidecar.yaml", "{hosts: {one: [web]}, exclude: [app.db]}");
        checkout.run(UP);
        assert_eq!(
            on_host(&format!("test ! -e old.py; {SQL} 'select * from orders'")),
            "[(7,)]"
        );
    });
}

#[test]
fn redirected_output_of_exec_keeps_its_bytes_at_a_terminal() {
    on_hosts(|_, checkout, [_], _| {
        write_web(checkout, "", "");
        checkout.run(UP);
        checkout.run(
            "script -qec 'sidecar exec -it web /bin/busybox seq 2 >../dump' /dev/null </dev/null",
        );
        assert_eq!(checkout.run("od -An -tx1 ../dump | xargs"), "31 0a 32 0a");
    });
}

#[test]
fn label_file_counts_as_it_is_sent() {
    on_hosts(|_, checkout, [_], [daemon]| {
        write_web(checkout, "label_file: ./labels, container_name: web", "");
        let public = || daemon.inspect("web")["Config"]["Labels"]["public"].clone();
        checkout.write("labels", "team=shop\npublic=true\n");
        checkout.run(UP);
        assert_eq!(public(), "true");
        checkout.write("labels", "team=shop\n");
        checkout.run(UP);
        assert!(public().is_null());
        let id = daemon.inspect("web")["Id"].clone();
        checkout.write("labels", "# A comment.\nteam=shop\n");
        checkout.run(UP);
        assert_eq!(daemon.inspect("web")["Id"], id);
    });
}
