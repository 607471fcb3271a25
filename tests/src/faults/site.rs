//! The site: a Compose project with an ingress, which the laptop deploys with `sidecar up` over SSH.

use std::net::SocketAddr;

use super::{
    STEP_TIMEOUT,
    cluster::{Cluster, command, lock},
    docker::{IMAGE, PROGRAM},
    judge::Condition,
    layout::{HOSTS, LAPTOP, SITE, SITE_HOSTS, STEADY_HOST, STREAM_PORT},
    now,
    schedule::Event,
};
use crate::{DockerDaemon, Lab, Laptop, ProjectDirectory, eventually};

/// Exit code of `up` when "a container or a job has failed" (`docs/reference/commands.md`).
const CONTAINER_FAILED: u8 = 6;
const SSH_PORT: u16 = 22;

#[derive(Debug)]
pub(super) struct IngressProject<'lab> {
    laptop: Laptop<'lab>,
    directories: [ProjectDirectory<'lab>; SITE_HOSTS.len()],
    /// Number of the latest healthy version.
    number: usize,
}

impl<'lab> IngressProject<'lab> {
    /// Sets up the laptop and the SSH servers, but deploys nothing.
    pub(super) fn new(lab: &'lab Lab, daemons: &[DockerDaemon]) -> Self {
        let directory = |host| ProjectDirectory::new(lab, host, &daemons[host], SITE.stem());
        let mut site = Self {
            laptop: Laptop::new(lab, SITE.stem()),
            directories: SITE_HOSTS.map(directory),
            number: 0,
        };
        let hosts = SITE_HOSTS.map(|host| format!("{}: [front]", HOSTS[host]));
        let settings = format!(
            "hosts: {{ {} }}\nservices: {{ front: {{ http: true, ingress: true }} }}\n",
            hosts.join(", ")
        );
        site.laptop.project.write("sidecar.yaml", &settings);
        site.start_missing_ssh_servers();
        site
    }

    fn start_missing_ssh_servers(&mut self) {
        for directory in &self.directories {
            let host = directory.host;
            if host.connect((host.ip, SSH_PORT).into()).is_err() {
                self.laptop.start_ssh_server(directory);
            }
        }
    }

    /// Name of the latest healthy version, which is also its answer to all requests.
    fn version(&self) -> String {
        format!("{}-{}", SITE.stem(), self.number)
    }

    /// Writes a Compose file in which `lab-faults` gets these arguments.
    fn check_out(&self, verb: &str, version: &str) {
        let port = SITE.port;
        let file = format!(
            "services:
  front:
    image: {IMAGE}
    entrypoint: [/{PROGRAM}, {verb}, {version}]
    restart: unless-stopped
    ports: ['{port}:{STREAM_PORT}']
    labels: {{ HealthCheck: Tcp, HealthCheckTimeout: 10s }}
"
        );
        self.laptop.project.write("compose.yaml", &file);
    }

    /// State and one other field of the service's containers, by host.
    fn containers(&self, field: &str) -> [String; SITE_HOSTS.len()] {
        let list = format!(
            "docker ps --all --no-trunc --filter label=com.docker.compose.service=front --format '{{{{.State}}}} {{{{.{field}}}}}'"
        );
        self.directories.each_ref().map(|host| host.run(&list))
    }
}

impl Cluster<'_> {
    pub(super) fn up_healthy(&self, event: &Event) {
        let site = &mut *lock(&self.site);
        let old = site.version();
        site.number += 1;
        self.announce(event, &site.version());
        self.deploy_site(site);
        self.begin(Condition::Retired(old));
    }

    /// The broken version passes its check and could answer, but crashes during the watch. So it must get no request.
    pub(super) fn up_broken(&self, event: &Event) {
        let site = &*lock(&self.site);
        let broken = format!("{}-broken", site.version());
        self.announce(event, &broken);
        self.begin(Condition::Retired(broken.clone()));
        let before = site.containers("ID");
        site.check_out("crash", &broken);
        // An agent does not store its holds, so a restart would route to the new container before the end of the watch.
        let rollout = lock(&self.rollout);
        // The crash ends the watch early.
        self.up(site, "--watch 60s", CONTAINER_FAILED);
        drop(rollout);
        assert_eq!(site.containers("ID"), before, "after the rollback");
        // `status` may report a failed deploy until the next successful one.
        self.deploy_site(site);
        assert_eq!(site.containers("ID"), before, "after the revert");
    }

    /// Deploys the latest healthy version, and checks that each host has exactly that.
    pub(super) fn deploy_site(&self, site: &IngressProject<'_>) {
        let version = site.version();
        site.check_out("serve", &version);
        self.up(site, "--watch 1s", 0);
        let expected = SITE_HOSTS.map(|_| format!("running \"/{PROGRAM} serve {version}\""));
        assert_eq!(site.containers("Command"), expected);
    }

    /// Runs `sidecar up`, and checks its exit code. Only a run that fails while an agent restarts gets another attempt.
    fn up(&self, site: &IngressProject<'_>, options: &str, exit_code: u8) {
        let what = format!("`sidecar up {options}` exits with {exit_code}");
        let script = format!("sidecar up {options} && echo 0 || echo $?");
        eventually(&what, STEP_TIMEOUT, || {
            let begun = now();
            let output = site.laptop.project.run(&script);
            let actual = output.lines().last().and_then(|line| line.parse().ok());
            if actual == Some(exit_code) {
                return Ok(());
            }
            let met_restart = lock(&self.journal).has_held_since(begun, &Condition::AgentRestart);
            assert!(
                met_restart && actual != Some(0),
                "not true: {what}:\n{output}"
            );
            self.step(format!("  `sidecar up` met a restart: {output:?}"));
            Err(output)
        });
        self.step(format!("  {what}"));
    }

    /// Starts the SSH servers and containers that have not survived, and waits for the site.
    pub(super) fn settle_site(&self) {
        let site = &mut *lock(&self.site);
        site.start_missing_ssh_servers();
        let start = format!(
            "docker ps -q -f status=exited -f label=com.docker.compose.project={} | xargs -r docker start",
            SITE.stem()
        );
        for directory in &site.directories {
            eventually(&start, STEP_TIMEOUT, || directory.try_run(&start));
        }
        self.await_site();
    }

    /// Waits until all instances are in the routes, and each published port answers.
    pub(super) fn await_site(&self) {
        let wait = format!(
            "wait {} --count {} --timeout 5s",
            SITE.name,
            SITE_HOSTS.len()
        );
        eventually("the site serves", STEP_TIMEOUT, || {
            command(self.lab, STEADY_HOST, &wait)?;
            SITE_HOSTS.into_iter().try_for_each(|host| {
                match self.lab.host(LAPTOP).get(self.ingress(host), "/") {
                    Ok(response) if response.status == 200 => Ok(()),
                    other => Err(format!("{}: {other:?}", HOSTS[host])),
                }
            })
        });
    }

    /// Address of the published port on a host.
    pub(super) fn ingress(&self, host: usize) -> SocketAddr {
        (self.lab.host(host).ip, SITE.port).into()
    }
}
