//! Hosts that lack a requirement of the BPF programs.

use std::fs;

use super::*;

/// Starts the agent by `wrapper`. The built-in proxy serves, and log, `explain` and `doctor` have cause and remedy.
fn is_reported(wrapper: &str, messages: [&str; 2]) {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _server = respond(host, 8300, "web");
    let program = sidecar().display().to_string();
    let script = format!("#!/bin/sh\nexec {wrapper} {program} \"$@\"\n");
    let wrapped = lab.script("wrapped", &script);
    let reports = |command: String| {
        let output = host.run(&Vec::from_iter(command.split(' ')));
        let report = String::from_utf8_lossy(&output.stdout);
        let report = Vec::from_iter(report.split_whitespace()).join(" ");
        for message in messages {
            assert_eq!(contains(&report, message), Ok(()), "{command}");
        }
        output.status.success()
    };
    let (group, path) = (host.control_group().display(), wrapped.display());
    let env = "env SIDECAR_DISCOVERY=static";
    reports(format!(
        "{env} SIDECAR_PROXY=kernel SIDECAR_CGROUP={group} {path} doctor"
    ));

    let agent = kernel(&lab, 0, &[web(8300)]).program(&wrapped).start();
    wait_ready(&agent);
    throughout("the proxy serves", TWO_CHECKS, || serves(host, WEB, "web"));
    assert_eq!(
        messages.map(|message| agent.count_log_lines(message)),
        [1, 1]
    );
    assert!(reports(format!("{program} explain {WEB}")));
    assert!(reports(format!("{program} explain web")));
    assert!(!reports(format!("{env} {program} doctor")));
    assert!(table(host, TABLE).is_err());
}

#[test]
fn missing_capability_is_reported() {
    is_reported(
        "setpriv --bounding-set -bpf,-sys_admin --",
        ["may not load BPF programs", "--cap-add BPF"],
    );
}

#[test]
fn missing_write_access_is_reported() {
    is_reported(
        "unshare --mount sh -c 'mount -t bpf -o mode=500 bpf /sys/fs/bpf && exec \"$@\"' sh \
         setpriv --bounding-set -dac_override --",
        ["has no write access", "user write access to /sys/fs/bpf"],
    );
}

#[test]
fn missing_control_group_is_reported() {
    is_reported(
        "env SIDECAR_CGROUP=/proc",
        ["/proc is not a cgroup v2 directory", "set SIDECAR_CGROUP"],
    );
}

#[test]
fn programs_are_attached_to_a_recreated_control_group() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _server = respond(host, 8300, "web");
    let group = format!("{}-clients", host.control_group().display());
    let create = || {
        fs::create_dir(&group).unwrap();
        fs::write(format!("{group}/cgroup.type"), "threaded").unwrap();
    };
    let remove = || {
        wait("the group is removed", || {
            fs::remove_dir(&group).map_err(describe)
        });
    };
    // A connection to the built-in proxy has the bind address as its source.
    let client = format!(
        "echo $$ > {group}/cgroup.procs && curl -so /dev/null -w '%{{local_ip}}' http://{PROXY_IP}:{WEB}/"
    );
    let wait_direct = || {
        wait("the connection is direct", || {
            equals(
                host.try_output(&["sh", "-c", &client])?,
                host.ip.to_string(),
            )
        });
    };
    create();
    let mut agent = kernel(&lab, 0, &[web(8300)])
        .env("SIDECAR_CGROUP", &group)
        .start();
    wait_direct();

    remove();
    create();
    wait_direct();

    remove();
    wait_detached(host);
    create();
    wait_direct();

    agent.kill();
    remove();
    create();
    agent.restart();
    wait_direct();
    assert_eq!(fs::read_dir(programs(host)).unwrap().count(), 1);
    remove();
}
