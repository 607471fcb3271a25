//! The Debian package, installed by apt in a new Debian system that runs a real systemd.

mod boots;
mod release;
mod upgrades;

use std::{
    collections::BTreeSet,
    fs,
    io::{Read as _, Write as _},
    sync::OnceLock,
};

use blackbox::{
    AgentBuilder, Lab, PROXY_IP, Responder, ServiceManager, Status, WAIT_TIMEOUT, echo, eventually,
    haproxy_target, project_root, require, sidecar, stripped,
};
use serde_json::{Value, json};

use crate::fixtures::{
    check::{ensure, serves},
    source::assert_parts,
};

const PORT: u16 = 8300;
const SERVICE_PORT: u16 = 9500;
const SETTINGS: &str = "/etc/default/sidecar";
/// Files of the package under test and of an earlier one, in the system.
const PACKAGE: &str = "/mnt/current.deb";
const EARLIER_PACKAGE: &str = "/mnt/earlier.deb";

/// Writes the package under test to `current.deb` in the lab's directory.
pub(crate) fn pack(lab: &Lab) {
    /// Content of the package, which is the same for all tests.
    static PACKED: OnceLock<Vec<u8>> = OnceLock::new();
    let package = PACKED.get_or_init(|| {
        require("readelf");
        let program = format!("SIDECAR_BIN={}", stripped(lab, &sidecar()));
        let directory = format!("DIST={}", lab.dir().display());
        let pack = project_root().join("packaging/pack").display().to_string();
        let command = [
            "env",
            &program,
            &directory,
            "COMPRESSION=none",
            &pack,
            "deb",
        ];
        fs::read(lab.host(0).output(&command).trim_end()).expect("it prints the file")
    });
    fs::write(lab.dir().join("current.deb"), package).expect("the directory is writable");
}

/// A Debian system on a host of a lab, by default the first. It has the lab's directory at `/mnt`, with the package under test.
struct System<'lab> {
    lab: &'lab Lab,
    manager: ServiceManager,
    /// State before the first installation.
    clean: BTreeSet<String>,
}

impl<'lab> System<'lab> {
    fn start(lab: &'lab Lab) -> Self {
        Self::on(lab, 0)
    }

    fn on(lab: &'lab Lab, host: usize) -> Self {
        pack(lab);
        let mut system = Self {
            lab,
            manager: ServiceManager::debian(lab, host),
            clean: BTreeSet::new(),
        };
        system.clean = system.state();
        system
    }

    /// Runs a shell script, which must succeed, and returns its output.
    #[track_caller]
    fn run(&self, script: &str) -> String {
        match self.manager.run(&["sh", "-e", "-c", script]) {
            Ok(output) => output,
            Err(output) => {
                let journal = self.manager.run(&["journalctl", "--no-pager", "-n", "60"]);
                panic!("{script}: {output}\n{}", journal.unwrap_or_default())
            }
        }
    }

    /// Runs apt without a terminal, so that a question of dpkg is a failure.
    #[track_caller]
    fn apt(&self, arguments: &str) -> String {
        let output = self.run(&format!("apt-get --yes {arguments} 2>&1"));
        assert!(!output.contains("dpkg: warning"), "{output}");
        output
    }

    fn write(&self, path: &str, content: &str) {
        self.lab.write("transfer", content);
        self.run(&format!("cat /mnt/transfer > {path}"));
    }

    fn property(&self, name: &str) -> String {
        self.run(&format!("systemctl show --value --property {name} sidecar"))
    }

    /// Joins a new private cluster and announces services, as an operator does after the installation. Returns the settings.
    fn configure(&self, join: &str, services: &[Value]) -> String {
        self.run("mkdir -p /etc/sidecar");
        self.write("/etc/sidecar/static.json", &json!(services).to_string());
        self.run(&format!("echo '{join}' >> {SETTINGS}"));
        self.run("systemctl restart sidecar");
        self.run(&format!("cat {SETTINGS}"))
    }

    fn mode_of_settings(&self) -> String {
        self.run(&format!("stat --format '%a %U' {SETTINGS}"))
    }

    fn await_route(&self, host: usize) {
        eventually("the service is reached", WAIT_TIMEOUT, || {
            serves(self.lab.host(host), SERVICE_PORT, "packaged")
        });
    }

    /// One line for each file, account, address, port name and process of the agent. Logs and caches of Debian's own
    /// programs are left out.
    fn state(&self) -> BTreeSet<String> {
        let script = r"
            find / -xdev \( -path /tmp -o -path /var/tmp -o -path /var/log -o -path /var/cache -o -path /var/lib/apt \
                -o -path /var/lib/dpkg -o -path /var/lib/systemd \) -prune -o -print
            find /run /var/lib /var/log -name '*sidecar*'
            cat /etc/passwd /etc/group
            md5sum /etc/services
            ip -oneline -4 address | awk '{ print $2, $4 }'
            readlink /proc/[0-9]*/exe | grep sidecar || true";
        self.run(script).lines().map(str::to_owned).collect()
    }

    /// Purges the package, and checks that the system is as it was before the installation.
    fn purge(&self) {
        self.apt("purge sidecar");
        let state = self.state();
        let changes = Vec::from_iter(state.symmetric_difference(&self.clean));
        assert!(changes.is_empty(), "{changes:#?}");
        assert_eq!(self.property("LoadState"), "not-found");
    }
}

fn web() -> Value {
    haproxy_target("web", "http", PORT, SERVICE_PORT)
}

#[test]
fn package_installs_a_running_agent_and_purge_leaves_nothing() {
    let lab = Lab::new(&["packaged", "other"]);
    let (host, _services) = (lab.host(0), Responder::on_each(&lab, PORT));
    echo(host, (host.ip, PORT + 1).into());
    let system = System::start(&lab);

    system.apt(&format!("install {PACKAGE}"));
    system.run("systemctl is-active sidecar");
    assert_eq!(system.property("UnitFileState"), "enabled");
    assert_eq!(system.mode_of_settings(), "600 root");
    assert_eq!(system.run("dpkg --verify sidecar"), "");
    let page = system.run("LC_ALL=C.UTF-8 man --warnings sidecar 2>&1");
    assert!(page.starts_with("SIDECAR(1)"), "{page}");
    let parts = "sidecar drain [OPTIONS] … --token-file … SIDECAR_JOIN";
    assert_parts(page, parts);
    system.run(
        "cd /usr/share; ls bash-completion/completions/sidecar zsh/vendor-completions/_sidecar \
         fish/vendor_completions.d/sidecar.fish sidecar/alerts.yml",
    );

    let join = system.run("sidecar join-token");
    let stream = haproxy_target("stream", "tcp", PORT + 1, SERVICE_PORT + 1);
    let settings = system.configure(&join, &[web(), stream]);
    let token = join.trim_start_matches("SIDECAR_JOIN=");
    let other = crate::keys::join_token::private(&lab, 1, token).start();
    system.await_route(1);
    system.run("sidecar services-file /etc/services; getent services web");

    // The system has no procps.
    let reads = || system.run("journalctl --unit sidecar | grep -c 'static file read'");
    let before = reads();
    system.run("test ! -e /bin/kill; systemctl reload sidecar");
    eventually("the file is read again", WAIT_TIMEOUT, || {
        ensure(reads() != before, &before)
    });

    // The proxy would outlive the agent for this connection.
    let at = (PROXY_IP, SERVICE_PORT + 1).into();
    let _connection = eventually("a connection is open", WAIT_TIMEOUT, || {
        let opened = host.connect(at).and_then(|mut connection| {
            connection.write_all(b"ping")?;
            connection.read_exact(&mut [0; 4])?;
            Ok(connection)
        });
        opened.map_err(|error| error.to_string())
    });
    system.apt("remove sidecar");
    assert_eq!(host.processes("proxy-worker"), [0; 0]);
    eventually("the host has left", WAIT_TIMEOUT, || {
        other.expect_instances("web", &[("packaged", Status::Tombstone)])
    });

    // A removal keeps the settings, so the next installation returns to the cluster.
    system.apt(&format!("install {PACKAGE}"));
    assert_eq!(system.run(&format!("cat {SETTINGS}")), settings);
    system.await_route(1);
    system.purge();
}

#[test]
fn package_respects_the_choices_of_the_operator() {
    let lab = Lab::new(&["packaged"]);
    let system = System::start(&lab);
    let has_address = || system.run("ip address").contains(&PROXY_IP.to_string());
    let reinstall = format!("install --reinstall {PACKAGE}");

    // An address that the agent has added stays for another program.
    system.apt(&format!("install {PACKAGE}"));
    let listener = lab.host(0).listen((PROXY_IP, 80).into());
    system.apt("remove sidecar");
    assert!(has_address());
    drop(listener);

    system.apt(&format!("install {PACKAGE}"));
    system.run(&format!("chmod 640 {SETTINGS}"));
    system.run("systemctl disable --now sidecar");
    system.apt(&reinstall);
    assert_eq!(system.mode_of_settings(), "640 root");
    assert_eq!(system.property("UnitFileState"), "disabled");
    assert_eq!(system.property("ActiveState"), "inactive");

    // This time the address was there before the agent. A damaged block is not for a script to repair.
    let services = "# BEGIN services of sidecar\nmine 1/tcp";
    system.write("/etc/services", services);
    system.write("/etc/sidecar/api.pem", "mine");
    system.run("apt-get --yes purge sidecar");
    assert!(has_address());
    assert_eq!(system.run("cat /etc/services"), services);
    assert_eq!(system.run("ls /etc/sidecar"), "api.pem");
}

#[test]
fn example_unit_serves_after_start_and_drains_on_stop() {
    let lab = Lab::new(&["packaged", "other"]);
    let system = System::start(&lab);
    system.apt(&format!("install {PACKAGE}"));
    // The system has no Python.
    system.run(
        r"cd /usr/share/doc/sidecar/examples/schedulers
        cp orders.json /etc/sidecar/static.json
        sed 's|^ExecStart=.*|ExecStart=/usr/bin/sidecar sample-service --listen 0.0.0.0:8080 --name orders|' \
            orders.service > /etc/systemd/system/orders.service
        echo SIDECAR_SEEDS=127.0.0.1 >> /etc/default/sidecar
        systemctl daemon-reload
        systemctl restart sidecar",
    );
    let other = AgentBuilder::new(&lab, 1).env_remove("SIDECAR_CLUSTER_NAME");
    let other = other.start();
    for _ in 0..2 {
        system.run("systemctl start orders");
        eventually("it is served", WAIT_TIMEOUT, || {
            serves(&other.host, 9510, "orders")
        });
        system.run("systemctl stop orders");
        let result = system.run("systemctl show --value --property Result orders");
        assert_eq!(result, "success");
    }
    eventually("each stop began with a drain", WAIT_TIMEOUT, || {
        let history = system.run("sidecar history orders --json");
        let drains = history.matches(r#""status":"Draining""#).count();
        ensure(drains >= 2, history)
    });
}
