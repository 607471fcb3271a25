//! The place of the override file among the user's files.

use super::*;

#[test]
fn files_of_the_user_and_of_other_projects_stay() {
    let lab = Lab::new(&["one"]);
    let daemons = [DockerDaemon::start(&lab, lab.host(0), "one")];
    let _agents = agents(&lab, &daemons);
    let shop = ProjectDirectory::new(&lab, 0, &daemons[0], "shop");
    let refusal = |script| shop.try_run(script).unwrap_err();
    assert_says(&refusal("sidecar compose web"), &["no compose.yaml"]);
    shop.write("compose.yaml", &two_services());
    assert_says(&refusal("sidecar compose"), &["project shop has db, web"]);
    assert_says(&refusal("sidecar compose webb"), &["did you mean web?"]);

    shop.run("mkdir below; cd below; sidecar compose shop/web");
    let first = shop.run("cat compose.override.yaml");
    let staging = shop.run("sidecar compose; sidecar compose -p staging db");
    assert_says(
        &staging,
        &["docker compose -p staging -f compose.yaml -f compose.sidecar.yaml up -d"],
    );
    assert_eq!(shop.run("cat compose.override.yaml"), first);
    shop.run("sidecar compose --off; sidecar compose -p staging --off");
    assert_eq!(shop.run("ls -A"), "below\ncompose.yaml");

    let own = "services: { web: { hostname: mine } }";
    shop.write("compose.override.yaml", own);
    let line = "COMPOSE_FILE=compose.yaml:compose.override.yaml:compose.sidecar.yaml";
    assert_says(&refusal("sidecar compose web"), &[line]);
    shop.write(".env", line);
    assert_says(
        &shop.run("sidecar compose; docker compose config"),
        &["Apply it", "mine", "sidecar-stand-in-never-pull"],
    );
    assert_says(
        &shop.run("sidecar compose --off"),
        &["Remove it from COMPOSE_FILE"],
    );
    assert_eq!(shop.run("cat compose.override.yaml"), own);
}
