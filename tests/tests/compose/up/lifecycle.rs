//! The main paths of `sidecar up` on a small project, for the gate.

use super::*;
use crate::compose::homes::{shop, store};

#[test]
fn project_is_deployed_rolled_back_and_moved_with_its_data() {
    let lab = Lab::new(&["one", "two", "laptop"]);
    let daemons = [0, 1].map(|host| DockerDaemon::start(&lab, lab.host(host), "page"));
    let _agents = lone_agents(&lab, &daemons);
    let (laptop, [one, two]) = with_logins(&lab, &daemons);
    let checkout = &laptop.project;
    // A stateful service is rolled back only on request.
    let file = shop() + "    deploy: { update_config: { failure_action: rollback } }\n";
    let call = |service| page_of(checkout, service);

    checkout.write("compose.yaml", &file);
    checkout.write("sidecar.yaml", "hosts: {one: [web], two: [db]}");
    assert_says(
        &checkout.run("sidecar up --watch 0s"),
        &["Deployed shop on 2 hosts"],
    );
    store(&two, "orders");
    assert_eq!([call("web"), call("db")], ["page", "orders"]);

    // A database stops before its replacement starts, so this failure needs a rollback.
    checkout.write("compose.yaml", &file.replace("httpd,", "'false',"));
    assert_says(
        &checkout.run("sidecar up || echo exit code $?"),
        &["the old db is running again", "exit code 6"],
    );
    assert_eq!(call("db"), "orders");

    checkout.write("compose.yaml", &file);
    checkout.write("sidecar.yaml", "hosts: {one: [web, db], two: []}");
    assert_says(
        &checkout.try_run("sidecar up").unwrap_err(),
        &["--move-data"],
    );
    checkout.run("sidecar up --move-data --watch 0s");
    assert_eq!(call("db"), "orders");
    store(&one, "more orders");
    assert_eq!(call("db"), "more orders");
    assert_says(&checkout.run("sidecar up"), &["shop is up to date"]);

    checkout.run("sidecar down --volumes --yes");
    for host in [&one, &two] {
        assert_eq!(host.run("docker ps -aq; docker volume ls -q"), "");
    }

    // The laptop has no SSH server.
    checkout.write("sidecar.yaml", "hosts: {laptop: [web]}");
    assert_says(
        &checkout.try_run("sidecar exec web true").unwrap_err(),
        &["cannot log in", "any host that responded"],
    );
}
