//! The event in which `sidecar deploy` adds an instance to a service, replaces it, and removes it.

use super::{
    STEP_TIMEOUT,
    cluster::{Cluster, lock},
    docker::{IMAGE, PROGRAM},
    judge::Condition,
    layout::{DATAGRAM_PORT, HOSTS, RELEASED, SERVICES, STREAM_PORT, instance_name},
    schedule::Event,
};
use crate::{ProjectDirectory, eventually};

impl Cluster<'_> {
    /// The first attempt at the replacement is killed after the event's hold.
    pub(super) fn release(&self, event: &Event) {
        let (service, host) = (SERVICES[RELEASED], event.host);
        let _service = lock(&self.services[RELEASED]);
        self.announce(event, &format!("{} on {}", service.name, HOSTS[host]));
        let [old, new] =
            [(); 2].map(|()| instance_name(RELEASED, host, self.next_number(RELEASED)));
        let directory = ProjectDirectory::new(self.lab, host, &lock(&self.daemons[host]), &old);
        directory.write("compose.yaml", &compose_file());
        let deploy = |name: &str, replicas: usize| {
            format!("env NAME={name} REPLICAS={replicas} sidecar deploy app --watch 1s")
        };
        let retry = |script: &str| {
            eventually(script, STEP_TIMEOUT, || directory.try_run(script));
            self.step(format!("  `{script}` succeeds"));
        };
        let containers = || {
            let list = "docker ps --all --no-trunc --filter label=com.docker.compose.service=app --format {{.Command}}";
            eventually(list, STEP_TIMEOUT, || directory.try_run(list))
        };
        // An attempt that meets a fault may stop either container.
        self.begin(Condition::Ending(old.clone()));
        self.begin(Condition::Ending(new.clone()));
        retry(&deploy(&old, 1));
        let killed = format!(
            "timeout -s KILL {}s {}",
            1.0 + event.hold.as_secs_f64(),
            deploy(&new, 1)
        );
        let outcome = directory.try_run(&killed);
        self.step(format!("  `{killed}`: {outcome:?}"));
        retry(&deploy(&new, 1));
        assert_eq!(containers(), format!("\"/{PROGRAM} serve {new}\""));
        retry(&deploy(&new, 0));
        assert_eq!(containers(), "");
        retry(&format!("NAME={new} REPLICAS=0 sidecar compose --off"));
    }
}

fn compose_file() -> String {
    let service = SERVICES[RELEASED];
    let (project, port) = (service.stem(), service.port);
    format!(
        "name: {project}
services:
  app:
    image: {IMAGE}
    entrypoint: [/{PROGRAM}, serve, $NAME]
    scale: $REPLICAS
    network_mode: bridge
    restart: unless-stopped
    stop_grace_period: 3s
    expose: ['{STREAM_PORT}', {DATAGRAM_PORT}/udp]
    labels:
      ServicePort_{STREAM_PORT}: '{port}'
      ServicePort_{DATAGRAM_PORT}: '{port}'
      HealthCheck: Tcp
      HealthCheckTimeout: 10s
"
    )
}
