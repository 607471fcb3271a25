//! Stored variables, included files, written files, built images, and the flags of `exec`.

use super::*;

const UP: &str = "sidecar up --watch 0s";

fn in_web(checkout: &ProjectDirectory<'_>, script: &str) -> String {
    checkout.types(&format!(
        "sidecar exec web /bin/busybox sh -c '{script}' </dev/null"
    ))
}

#[test]
fn pipeline_and_laptop_deploy_the_same_values_and_a_written_file_moves() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let engines = [0, 1].map(|host| Engine::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &engines);
    let (laptop, [one, _]) = with_logins(&lab, &engines);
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
    checkout.types("echo dist >.gitignore; echo [] >db.json; git init -q; git add -A");
    assert_says(
        &checkout.attempts(UP).unwrap_err(),
        &["includes dist, which is missing"],
    );

    let output = checkout.types(&format!(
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
        one.types("grep -rl s3cret ../sidecar-projects | xargs stat -c %a"),
        "600"
    );
    assert_says(
        &checkout.types("rm dist/b; sidecar up --dry-run"),
        &["files to delete: dist/b"],
    );
    checkout.types(UP);
    assert_eq!(
        in_web(checkout, "echo $API_KEY /dist/*"),
        "s3cret $x /dist/a"
    );

    in_web(checkout, "echo orders >/db.json");
    place("one: [], two: [web]");
    assert_says(
        &checkout.attempts(UP).unwrap_err(),
        &[
            "two lacks the value stored on one",
            "without the content of db.json",
        ],
    );
    checkout.types(&format!("API_KEY=new {UP} --move-data"));
    assert_says(&checkout.types(UP), &["up to date"]);
    assert_eq!(in_web(checkout, "/bin/busybox cat /db.json"), "orders");

    checkout.types("sed -i '1a printf Welcome' ../ssh");
    let exec = "B=2 sidecar exec -it -e A=1 -e B -w /dist web /bin/busybox sh -c 'echo $A$B$PWD; exit 9' </dev/null || echo $?";
    assert_eq!(checkout.types(exec), "12/dist\n9");
}

#[test]
fn builds_keep_one_old_image_and_may_not_redirect_the_data() {
    let lab = Lab::new(&["one", "laptop"]);
    let engines = [Engine::start(&lab, lab.host(0), "page")];
    let _agents = lone_agents(&lab, &engines);
    let (laptop, [one]) = with_logins(&lab, &engines);
    let checkout = &laptop.project;
    checkout.write("sidecar.yaml", "hosts: {one: [web]}");
    checkout.write("compose.yaml", "{volumes: {rows: {}}, services: {web: {build: ., stop_signal: SIGKILL, volumes: ['rows:/pg']}}}");
    let deploy = |line: &str| {
        checkout.write(
            "Dockerfile",
            &format!("FROM {IMAGE}\nENV PGDATA=/pg/17\n{line}"),
        );
        checkout.attempts(&format!("git init -q; git add -A; {UP}"))
    };
    let images = [1, 2, 3, 4].map(|version| {
        deploy(&format!("ENV VERSION={version}")).unwrap();
        if version == 1 {
            one.types("docker tag shop-web keepsake");
        }
        one.types("docker images -q shop-web")
    });
    let exists = |id| one.attempts(&format!("docker image inspect {id}")).is_ok();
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
    checkout.types("echo dist | tee .gitignore >dist");
    let failed = deploy("COPY dist /").unwrap_err();
    let error = failed
        .lines()
        .find(|line| line.contains("cannot build"))
        .unwrap();
    assert_says(error, &["lacks dist", "`include`"]);
}
