//! The example on three hosts with the package, for a user who has only `sudo`.

use std::{
    fs::Permissions,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
};

use blackbox::{ServiceManager, project_root, require};

use super::*;
use crate::{compose::example, packaging::package::pack};

/// The daemon runs outside the system, so both see the home and the state directory at the same
/// path.
const INSTALL: &str = r#"
useradd --create-home --home-dir "$1/de ploy's" --password '*' --shell /bin/sh deploy
echo 'deploy ALL=(root) NOPASSWD: /usr/bin/sidecar' >/etc/sudoers.d/deploy
echo "127.0.0.1 $(hostname)" >>/etc/hosts
mkdir -p /run/sshd /usr/local/lib/docker/cli-plugins
ln -sf /mnt/docker-compose /usr/local/lib/docker/cli-plugins/
ln -s "$2" /run/docker.sock
echo "SIDECAR_STATE_DIR=$1/state" >/etc/default/sidecar
rm -f /usr/sbin/policy-rc.d
dpkg --no-triggers --install /mnt/current.deb
/usr/sbin/sshd -f "$3"
"#;

#[test]
fn one_command_leads_to_an_order() {
    require("sudo");
    require("sshd");
    let lab = Lab::new(&["web-01", "web-02", "web-03", "laptop"]);
    let daemons: [DockerDaemon; 3] = example::start_daemons(&lab);
    let laptop = Laptop::new(&lab, "checkout");
    pack(&lab);
    std::fs::copy(
        blackbox::plugin_directory().join("docker-compose"),
        lab.dir().join("docker-compose"),
    )
    .unwrap();
    let _systems = [0, 1, 2].map(|host| {
        let (system, own) = (
            ServiceManager::copy_of_this_machine(&lab, host),
            lab.dir().join(host.to_string()),
        );
        let arguments = [&own, daemons[host].socket(), &laptop.server_settings]
            .map(|path| path.to_str().unwrap());
        system
            .run(&[&["sh", "-ec", INSTALL, "sh"], &arguments[..]].concat())
            .unwrap();
        system
    });
    let shop = &laptop.project;
    shop.run(&format!(
        "cp -r {}/examples/shop/. .; mv sidecar.yaml ..",
        project_root().display()
    ));
    assert_says(
        &shop.try_run("sidecar up").unwrap_err(),
        &["name: shop", "[web, api, worker, db, redis]"],
    );
    shop.run(r"sed 's/web-0/deploy@&/; s/, db, redis]/, redis]\n  deploy@web-03: [db]/' ../sidecar.yaml >sidecar.yaml");
    shop.write(".env", "PASSWORD=hunter2\n");
    shop.write("api/-it's \"$(odd)\"", "odd content");

    let output = shop.run("sidecar up --watch 0s");
    assert_says(&output, &["Deployed shop on 3 hosts", "8080->80/tcp"]);
    assert!(!output.contains("hunter2"), "{output}");
    assert_says(&example::order(lab.host(0), 8080).unwrap(), &["release 1"]);
    wait("the order is stored", || {
        equals(
            shop.try_run(
                "echo 'select count(*) from orders' | sidecar exec db psql -U postgres -At",
            )?,
            "1",
        )
    });

    assert_eq!(shop.run(r#"sidecar exec api sh -c 'grep -h . "/www/$0"; exit 9' "$(ls api | grep odd)" || echo $?"#), "odd content\n9");
    assert_says(
        &shop.run("sidecar logs db"),
        &["deploy@web-03  db-1", "ready to accept connections"],
    );
    assert_eq!(shop.run("sidecar ps | grep -c ' Up '"), "6");
    assert_eq!(
        shop.run("ssh deploy@web-01 'find . ! -user deploy; ls -A | grep sidecar'"),
        "sidecar-projects"
    );
    assert_says(
        &shop.run("ssh deploy@web-02 'cd sidecar-projects/shop && sudo sidecar deploy'"),
        &["shop is up to date on web-02"],
    );

    std::fs::set_permissions(daemons[0].socket(), Permissions::from_mode(0o666)).unwrap();
    user_with_docker_writes_where_only_root_may(shop, &lab.dir().join("0/de ploy's"));
}

fn user_with_docker_writes_where_only_root_may(laptop: &ProjectDirectory<'_>, home: &Path) {
    let run = |script: &str| laptop.run(&format!("mkdir -p ../site; cd ../site; {script}"));
    run("echo 'hosts: {deploy@web-01: [site]}' >sidecar.yaml; echo 1 >key");
    laptop.write(
        "../site/compose.yaml",
        "secrets: {key: {file: key}}
services:
  site:
    image: busybox:1.36
    command: httpd -f
    stop_signal: SIGKILL
    secrets: [key]
    volumes: ['./conf:/conf:ro']
",
    );
    run("sidecar up --watch 0s");
    let key = home.join("sidecar-projects/site/key");
    chown(&key, Some(999), Some(999)).unwrap();
    std::fs::set_permissions(&key, Permissions::from_mode(0o400)).unwrap();

    run("mkdir conf; echo 2 | tee conf/site >key; sidecar up --watch 0s");
    let contents = run("sidecar exec site grep -h . /conf/site /run/secrets/key </dev/null");
    assert_eq!((&*contents, key.metadata().unwrap().uid()), ("2\n2", 999));
}
