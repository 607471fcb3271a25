//! Containers that do not find the names of the agent's DNS server.

use std::path::Path;

use blackbox::{DockerDaemon, Lab, PROXY_IP, require};

use super::Shell;
use crate::fixtures::docker::PAGE;

/// A program that succeeds if all its arguments have an address.
const LOOKUP: &str = "#include <netdb.h>
int main(int count, char **names) {
    struct addrinfo *found;
    while (--count) if (getaddrinfo(names[count], 0, 0, &found)) return 1;
    return 0;
}
";

#[test]
fn containers_with_glibc_and_musl_find_services_and_other_names() {
    let lab = Lab::new(&["dock", "names"]);
    let dnsmasq = "dnsmasq --no-daemon --conf-file=/dev/null --no-resolv --local=/#/ --host-record=files.lab,10.9.9.9";
    let _dnsmasq = lab.spawn(1, "dnsmasq", &Vec::from_iter(dnsmasq.split(' ')));
    // With systemd-resolved, Docker gives containers the upstream server of the host in the same way.
    let upstream = lab.host(1).ip.to_string();
    let daemon = DockerDaemon::start_with(&lab, lab.host(0), PAGE, &["--dns", &upstream]);
    let builder = daemon.agent(&lab, 0).env_remove("SIDECAR_SEEDS");
    let _agent = builder
        .env("SIDECAR_DNS_BIND", &format!("{PROXY_IP}:53"))
        .start();
    let shell = Shell::new(&lab, 0).with("DOCKER_HOST", &daemon.url());
    let source = lab.write("lookup.c", LOOKUP);
    let loader = format!("/lib/ld-musl-{}.so.1", std::env::consts::ARCH);
    for (name, compiler, option) in [("glibc", "cc", ""), ("musl", "musl-gcc", "-static")] {
        let (program, busybox) = (lab.dir().join(name), require("busybox"));
        shell.run(&format!(
            "{:?} {option} -o {program:?} {source:?}",
            require(compiler)
        ));
        let mut files = vec![(&*program, "lookup"), (&*busybox, "busybox")];
        // Alpine has this file.
        files.extend((name == "musl").then(|| (Path::new(&loader), &loader[1..])));
        daemon.import_files(
            &lab,
            name,
            &files,
            &[r#"CMD ["/busybox", "sleep", "3600"]"#],
        );
        daemon.cli(&format!("run -d --stop-timeout 0 --name {name} {name}"));
        let lookup = format!("docker exec {name} /lookup files.lab");
        shell.retry(&lookup);
        let lookup = format!("{lookup} services.sidecar");
        assert!(!shell.output(&lookup).status.success());

        shell.corrects("doctor", "service names do not resolve");
        shell.run(&lookup);
        assert!(
            shell
                .run("sidecar doctor")
                .contains("can resolve service names")
        );
        daemon.cli(&format!("rm -f {name}"));
    }
}
