//! The package's units under a real systemd, with each data plane.

use std::cell::RefCell;

use blackbox::{Bootstrap, Envoy, Lab, ServiceManager, require, under_load};

use super::{
    Clients::{Interrupted, Served},
    Cluster, HOSTS, REMOTE_PORT, Restart,
};
use crate::{fixtures::source::assert_parts, packaging::package::pack};

/// The subject's system, with the installed package.
struct System(ServiceManager);

impl System {
    /// `prepare` is a script that runs before the agent restarts with these settings.
    fn install(lab: &Lab, cluster: &Cluster<'_>, settings: &str, prepare: &str) -> Self {
        pack(lab);
        let system = Self(ServiceManager::copy_of_this_machine(lab, 0));
        let (socket, join) = (cluster.site.daemon.socket().display(), &cluster.join);
        system.run(&format!(
            "rm -f /usr/sbin/policy-rc.d; ln -s {socket} /run/docker.sock
            dpkg --no-triggers --install /mnt/current.deb
            printf '%s\\n' SIDECAR_JOIN={join} {settings} >>/etc/default/sidecar
            {prepare}
            systemctl daemon-reload; systemctl restart sidecar"
        ));
        system
    }

    #[track_caller]
    fn run(&self, script: &str) {
        if let Err(output) = self.0.run(&["sh", "-ec", script]) {
            let journal = self.0.run(&["journalctl", "--no-pager", "-n", "60"]);
            panic!("{script}: {output}\n{}", journal.unwrap_or_default());
        }
    }

    /// `restart_proxy` stops the data plane abruptly, and `stop_proxy` ends one that the package does not own.
    fn live(&self, cluster: &Cluster<'_>, restart_proxy: Restart<'_>, stop_proxy: impl FnOnce()) {
        let restart = || self.run("systemctl restart sidecar");
        let restarts = [
            Restart("restart the agent", Served, &restart),
            restart_proxy,
        ];
        cluster.live(&cluster.site.daemon, &restarts, || {
            self.run("dpkg --no-triggers --purge sidecar");
            stop_proxy();
        });
    }
}

#[test]
fn built_in_proxy() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let system = System::install(&lab, &cluster, "", "");
    let kill = || cluster.kill("proxy-worker");
    system.live(
        &cluster,
        Restart("kill the proxy", Interrupted, &kill),
        || {},
    );
}

#[test]
fn kernel() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "tcp");
    // The control group of the clients is outside of this systemd's. Scripts run in the test's cgroup namespace.
    let group = cluster
        .site
        .host
        .control_group()
        .file_name()
        .unwrap()
        .display();
    let prepare = format!(
        "mkdir /run/groups; mount -t cgroup2 none /run/groups
        echo SIDECAR_CGROUP=$(find /run/groups -type d -name {group}) >>/etc/default/sidecar
        mountpoint -q /sys/fs/bpf || mount -t bpf bpf /sys/fs/bpf
        install -D -t /etc/systemd/system/sidecar.service.d /usr/share/doc/sidecar/packaging/kernel.conf"
    );
    let system = System::install(&lab, &cluster, "", &prepare);
    assert_parts(
        cluster.site.browse("/api/v2/local"),
        r#""mechanism": "sockets""#,
    );
    // Only the connections to `remote` bypass the proxy: this systemd does not see the processes behind Docker's ports.
    let kill = || {
        under_load(cluster.site.host, &[REMOTE_PORT], || {
            cluster.kill("proxy-worker");
        });
    };
    system.live(
        &cluster,
        Restart("kill the proxy", Interrupted, &kill),
        || {},
    );
}

fn live_with_haproxy(mode: &str) {
    require("haproxy");
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let settings = format!("SIDECAR_PROXY=haproxy SIDECAR_HAPROXY_MODE={mode}");
    let system = System::install(&lab, &cluster, &settings, "");
    let kill = || cluster.kill("haproxy");
    system.live(&cluster, Restart("kill HAProxy", Interrupted, &kill), || {});
}

#[test]
fn haproxy_in_runtime_mode() {
    live_with_haproxy("runtime");
}

#[test]
fn haproxy_in_classic_mode() {
    live_with_haproxy("classic");
}

#[test]
fn envoy() {
    let lab = Lab::new(&HOSTS);
    let cluster = Cluster::with_docker(&lab, "http");
    let start = || Envoy::start(&lab, 0, &Bootstrap::delta());
    let envoy = RefCell::new(Some(start()));
    let system = System::install(&lab, &cluster, "SIDECAR_PROXY=envoy", "");
    let stop = || drop(envoy.take());
    let restart = || {
        stop();
        envoy.replace(Some(start()));
    };
    system.live(
        &cluster,
        Restart("restart Envoy", Interrupted, &restart),
        stop,
    );
}
