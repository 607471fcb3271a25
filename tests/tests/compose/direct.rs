//! The label `SidecarDirect`.

use super::{
    releases::{run_with_exit_code, start_daemons},
    *,
};

/// `bus` answers with `$V` and the client's address, or crashes if that is `bad`. `early` starts before it.
const SERVICES: &str = r#"x-app: &app { image: lab/app:1, stop_signal: KILL, command: [busybox, sleep, '999'] }
services:
  early: *app
  web: *app
  bus:
    <<: *app
    command: [sh, -c, '[ ${V:-first} != bad ] && exec busybox nc -ll -p 80 -e sh -c "echo ${V:-first}; busybox netstat -tn"']
    expose: ['80']
    depends_on: [early]
    labels: { SidecarDirect: 'true' }
"#;

#[test]
fn local_callers_are_seen_with_their_address_and_keep_that_of_the_service() {
    let lab = Lab::new(&["one", "two"]);
    let daemons = start_daemons(&lab);
    let _agents = agents(&lab, &daemons);
    let [one, two] = [0, 1].map(|host| {
        let project = ProjectDirectory::new(&lab, host, &daemons[host], "shop");
        project.write("compose.yaml", SERVICES);
        project
    });
    let address = |service: &str| {
        one.run(&format!(
            "docker inspect -f '{{{{.NetworkSettings.Networks.shop_default.IPAddress}}}}' $(docker compose ps -q {service})"
        ))
    };
    let call = |project: &ProjectDirectory<'_>, host: &str| {
        wait("bus answers", || {
            let script = format!(
                "docker compose exec -T web busybox timeout 20 busybox nc {host} 80 </dev/null"
            );
            let answer = project.try_run(&script)?;
            contains(&answer, "Foreign Address").map(|()| answer)
        })
    };

    let started = one.run("sidecar deploy early web bus --watch 0s");
    assert_says(&started, &["connect only to the bus on their own host"]);
    assert_says(&call(&one, "bus"), &[&format!("{}:", address("web"))]);
    two.run("sidecar deploy web --watch 0s");
    assert_says(&call(&two, "bus"), &["first"]);

    // A lower address is free now.
    let known = address("bus");
    one.run("docker compose stop early");
    one.write(
        "compose.yaml",
        &SERVICES.replace("early: *app", "early: { <<: *app, scale: 0 }"),
    );
    assert_says(
        &run_with_exit_code(&one, "V=bad sidecar deploy", 6),
        &["the old bus is running again"],
    );
    assert_says(&call(&one, &known), &["first"]);
    one.run("V=second sidecar deploy --watch 0s");
    assert_says(&call(&one, &known), &["second"]);
    let strangers = "docker ps -a --format '{{.Names}}' | busybox grep -v ^shop- || true";
    assert_eq!(one.run(strangers), "");

    // The instance of the other host does not help the callers here.
    two.run("V=other sidecar deploy web bus --watch 0s");
    one.run("docker compose stop bus");
    wait("the stopped service is reported", || {
        contains(
            two.run("sidecar status || true"),
            "shop/bus does not run on this host",
        )
    });
    assert_says(
        &one.run("V=second sidecar deploy --watch 0s"),
        &["bus was down, and may have a new IP address; restart shop-web-1"],
    );
    assert_eq!(address("bus"), known);
    one.run("sidecar deploy web --watch 0s --remove-orphans");
    assert_says(&call(&one, "bus"), &["other"]);
}
