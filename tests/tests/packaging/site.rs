//! A host that builds and runs the images of `docker/`, without a registry. The image with HAProxy gets the HAProxy of this
//! machine.

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Command,
};

use blackbox::{
    API_PORT, DockerDaemon, Host, Lab, Request, project_root, require, sidecar, stable_compose,
    stripped,
};

use crate::fixtures::check::{ensure, wait};

/// The service port of `compose.hello.yaml`.
const HELLO_PORT: u16 = 9500;
const HAPROXY: &str = "haproxy:3.2";

pub(super) fn localhost(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

pub(crate) struct DockerHost<'lab> {
    pub(crate) host: &'lab Host,
    pub(crate) daemon: DockerDaemon,
}

impl<'lab> DockerHost<'lab> {
    /// Starts a daemon that has no images.
    pub(super) fn start(lab: &'lab Lab, number: usize) -> Self {
        let host = lab.host(number);
        let daemon = DockerDaemon::launch(lab, host, &[]);
        daemon.wait();
        Self { host, daemon }
    }

    /// Builds the image `sidecar`.
    pub(super) fn build(&self, lab: &Lab) {
        self.build_on(lab, "none");
    }

    /// Builds `sidecar` and `sidecar:haproxy`. The base image has the user and the stop signal of Docker's official one.
    pub(crate) fn build_with_haproxy(&self, lab: &Lab) {
        let users = lab.write("passwd", "root:x:0:0::/:\nhaproxy:x:99:99::/:\n");
        let groups = lab.write("group", "root:x:0:\nhaproxy:x:99:\n");
        let files = [
            (&*require("haproxy"), "usr/local/sbin/haproxy"),
            (&*require("busybox"), "bin/sh"),
            (&users, "etc/passwd"),
            (&groups, "etc/group"),
        ];
        self.daemon.import_files(lab, "haproxy-files", &files, &[]);
        let dockerfile = r#"FROM haproxy-files
            ENV PATH=/usr/local/sbin:/usr/local/bin:/bin
            STOPSIGNAL SIGUSR1
            USER haproxy
            CMD ["haproxy", "-W", "-db", "-f", "/usr/local/etc/haproxy/haproxy.cfg"]"#;
        let build = format!(r#"echo "$DOCKERFILE" | docker build --quiet --tag {HAPROXY} -"#);
        self.run(&build, &[("DOCKERFILE", dockerfile)]);
        self.build_on(lab, HAPROXY);
    }

    fn build_on(&self, lab: &Lab, haproxy: &str) {
        let program = stripped(lab, &sidecar());
        self.run(
            "./build",
            &[("SIDECAR_BIN", &program), ("HAPROXY", haproxy)],
        );
    }

    /// Runs a command line in `docker/` against this host's daemon. It must succeed.
    pub(super) fn run(&self, line: &str, variables: &[(&str, &str)]) {
        let output = Command::new("sh")
            .args(["-c", line])
            .current_dir(project_root().join("docker"))
            .env("DOCKER_HOST", self.daemon.url())
            .env("DOCKER_SOCKET", self.daemon.socket())
            .env("CONTROL_GROUPS", self.host.control_group())
            .envs(variables.iter().copied())
            .output()
            .expect("sh can be started");
        assert!(output.status.success(), "{line}: {output:?}");
    }

    /// Runs a command of Compose for the project `docker`. `join` is the value of `SIDECAR_JOIN`.
    pub(super) fn compose(&self, files: &[&str], command: &str, join: &str) {
        let compose = stable_compose().display().to_string();
        let files = files.join(" --file ");
        let line = format!("{compose} --project-name docker --file {files} {command}");
        self.run(&line, &[("SIDECAR_JOIN", join)]);
    }

    /// Waits until the service of `compose.hello.yaml` responds from this many instances.
    pub(super) fn await_hello(&self, instances: usize) {
        wait("the sample service is reached", || {
            let pages = self.host.count_responses(HELLO_PORT, 12)?;
            ensure(pages.len() == instances, pages)
        });
    }

    /// Sends a request to the agent as a browser on this host does, until it succeeds.
    pub(super) fn browse(&self, path: &str) -> String {
        let request = Request {
            headers: &[("Host", "localhost:7777")],
            ..Request::get(path)
        };
        wait("the API responds", || {
            let response = self.host.request(localhost(API_PORT), &request);
            let response = response.map_err(|error| error.to_string())?;
            ensure(response.status == 200, &response.body).map(|()| response.body)
        })
    }
}
