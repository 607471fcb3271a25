//! The instances on the subject's host. Each is a container that responds with its name.

use blackbox::DockerDaemon;

#[derive(Clone, Copy)]
pub(super) struct Service {
    pub(super) name: &'static str,
    pub(super) port: u16,
    pub(super) mode: &'static str,
}

impl Service {
    pub(super) const fn new(name: &'static str, port: u16, mode: &'static str) -> Self {
        Self { name, port, mode }
    }
}

/// The changes of instances, as the set-up's source of discovery sees them.
pub(super) trait Instances {
    fn start(&self, name: &str, service: Service);
    /// An unhealthy instance still responds to clients.
    fn set_healthy(&self, name: &str, is_healthy: bool);
    /// Begins a graceful stop. The instance responds until it is removed.
    fn stop(&self, name: &str);
    fn remove(&self, name: &str);
}

/// Containers with labels and a published port.
impl Instances for DockerDaemon {
    fn start(&self, name: &str, service: Service) {
        let Service { port, mode, .. } = service;
        let options = format!(
            "-p 80 -l ServiceName={} -l ServicePort_80={port} -l ProxyMode={mode} -l HealthCheck=HttpGet \
             -l 'HealthCheckArgs=http://{{{{ host }}}}:{{{{ tcp {port} }}}}/health' --stop-timeout 600",
            service.name
        );
        let script = format!(
            "cd /www; echo {name} >index.html; echo ok >health; exec /bin/busybox httpd -f -p 80"
        );
        self.run_script(name, &options, &script);
    }

    fn set_healthy(&self, name: &str, is_healthy: bool) {
        let command = if is_healthy { "touch" } else { "rm" };
        self.cli(&format!("exec {name} /bin/busybox {command} /www/health"));
    }

    fn stop(&self, name: &str) {
        // As the first process of its container, the server ignores the signal.
        self.cli(&format!("kill --signal TERM {name}"));
    }

    fn remove(&self, name: &str) {
        self.cli(&format!("rm --force {name}"));
    }
}
