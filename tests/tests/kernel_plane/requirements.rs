//! Hosts that lack a requirement of the BPF programs.

use std::fs;

use super::*;

/// Starts the agent by `wrapper`. The built-in proxy serves, and log, `explain` and `doctor` have cause and remedy.
fn is_reported(wrapper: &str, texts: [&str; 2]) {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _responder = responder(host, 8300, "web");
    let program = sidecar().display().to_string();
    let wrapped = lab.script(
        "wrapped",
        &format!("#!/bin/sh\nexec {wrapper} {program} \"$@\"\n"),
    );
    let reports = |command: &[&str]| {
        let output = host.run(command);
        let report = String::from_utf8_lossy(&output.stdout);
        let report = report.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            texts.iter().all(|text| report.contains(text)),
            "{command:?}: {report}"
        );
        output.status.success()
    };
    let group = format!("SIDECAR_CGROUP={}", host.control_group().display());
    let path = wrapped.display().to_string();
    let settings = [
        "env",
        "SIDECAR_DISCOVERY=static",
        "SIDECAR_PROXY=kernel",
        &group,
    ];
    reports(&[&settings[..], &[&path, "doctor"]].concat());

    let agent = kernel(&lab, 0, &[target("web", "tcp", 8300, WEB, 1)])
        .program(&wrapped)
        .start();
    is_ready(&agent);
    throughout("the built-in proxy serves", REPAIRED, || {
        served_by(host, WEB, &["web"])
    });
    assert_eq!(
        texts.map(|text| agent.mentions(text)),
        [1, 1],
        "{}",
        agent.log()
    );
    assert!(reports(&[&program, "explain", &WEB.to_string()]));
    assert!(reports(&[&program, "explain", "web"]));
    assert!(!reports(&[&settings[..2], &[&program, "doctor"]].concat()));
    assert!(table(host).is_err());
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
        ["/proc is not a control group", "set SIDECAR_CGROUP"],
    );
}

#[test]
fn programs_are_attached_to_a_control_group_that_is_made_again() {
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    let _responder = responder(host, 8300, "web");
    let group = format!("{}-clients", host.control_group().display());
    let create = || {
        fs::create_dir(&group).expect("a group");
        fs::write(format!("{group}/cgroup.type"), "threaded").expect("like the other groups");
    };
    let remove = || {
        eventually("the group is removed", SETTLED, || {
            fs::remove_dir(&group).map_err(|error| error.to_string())
        });
    };
    // A connection to the built-in proxy has the bind address as its source.
    let client = format!(
        "echo $$ > {group}/cgroup.procs && curl -so /dev/null -w '%{{local_ip}}' http://{PROXY_IP}:{WEB}/"
    );
    let is_direct = || {
        eventually("the connection is a direct one", SETTLED, || {
            let source = host.try_said(&["sh", "-c", &client])?;
            (source == host.ip.to_string()).then_some(()).ok_or(source)
        });
    };
    create();
    let mut agent = kernel(&lab, 0, &[target("web", "tcp", 8300, WEB, 1)])
        .env("SIDECAR_CGROUP", &group)
        .start();
    is_direct();

    remove();
    create();
    is_direct();

    remove();
    is_detached(host);
    create();
    is_direct();

    agent.kill();
    remove();
    create();
    agent.restart();
    is_direct();
    assert_eq!(
        fs::read_dir(programs(host)).expect("the versions").count(),
        1
    );
    remove();
}
