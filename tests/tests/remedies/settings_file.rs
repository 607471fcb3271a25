//! Mistakes in `/etc/default/sidecar`, with the project's unit under a real systemd.

use std::fs;

use blackbox::{AgentBuilder, Lab, ServiceManager, sidecar};
use serde_json::Value;

use super::mentions;
use crate::fixtures::{
    check::{ensure, wait},
    cluster::{assert_contains, items},
    source::eventually_by_command,
};

const FILE: &str = "/etc/default/sidecar";
const NOBODY: &str = "setpriv --reuid 65534 --regid 65534 --clear-groups";

/// A host whose systemd has the unit, and a directory `/etc/default` of its own.
struct System<'lab> {
    lab: &'lab Lab,
    manager: ServiceManager,
}

impl<'lab> System<'lab> {
    fn start(lab: &'lab Lab) -> Self {
        let agent = AgentBuilder::new(lab, 0)
            .env_remove("SIDECAR_CLUSTER_NAME")
            .env_remove("SIDECAR_SEEDS");
        let manager = ServiceManager::start(lab, 0, agent, "");
        let system = Self { lab, manager };
        // Every user can run the program at this path.
        system.run(&format!(
            "mount -t tmpfs -o mode=755 tmpfs /etc/default; mkdir /run/bin; touch /run/bin/sidecar
             mount --bind '{}' /run/bin/sidecar; printf '#!/bin/sh\\nexec \"$@\"\\n' > /run/bin/sudo; chmod +x /run/bin/sudo",
            sidecar().display()
        ));
        system
    }

    fn try_run(&self, line: &str) -> Result<String, String> {
        let script = format!("PATH=/run/bin:$PATH; {line}");
        self.manager.run(&["sh", "-e", "-c", &script])
    }

    #[track_caller]
    fn run(&self, line: &str) -> String {
        self.try_run(line)
            .unwrap_or_else(|output| panic!("{line}: {output}"))
    }

    fn write(&self, content: impl AsRef<[u8]>) {
        let copy = self.lab.dir().join("settings");
        fs::write(&copy, content).unwrap();
        self.run(&format!("install -m 600 {} {FILE}", copy.display()));
    }

    /// Returns the warnings and failures of `doctor`, which is typed after this prefix.
    fn problems(&self, prefix: &str) -> Vec<Value> {
        let output = self.run(&format!("{prefix} sidecar doctor --json || true"));
        let document: Value = serde_json::from_str(&output).expect(&output);
        let findings = items(&document["findings"]);
        let problems = Vec::from_iter(findings.filter(|step| step["state"] != "ok").cloned());
        assert!(
            !output.contains("to create a cluster") || !self.has_line(),
            "{output}"
        );
        problems
    }

    fn has_line(&self) -> bool {
        self.try_run(&format!("grep -q sidecar1- {FILE}")).is_ok()
    }

    /// Returns the command of the problem with this fragment.
    fn remedy(&self, prefix: &str, fragment: &str) -> String {
        eventually_by_command(&format!("doctor reports {fragment:?}"), || {
            let problems = self.problems(prefix);
            let problem = problems.iter().find(|problem| mentions(problem, fragment));
            let problem = problem.ok_or_else(|| format!("{problems:#?}"))?;
            Ok(problem["command"].as_str().unwrap_or_default().to_owned())
        })
    }

    /// Expects an agent that encrypts, and no problem of the file.
    fn expect_corrected(&self) {
        let problems = self.problems("");
        let mut steps = problems
            .iter()
            .map(|problem| problem["step"].as_str().unwrap());
        assert!(
            !steps.any(|step| ["settings-file", "keys", "service"].contains(&step)),
            "{problems:#?}"
        );
    }
}

#[test]
fn join_line_is_ignored_or_not_applied_yet() {
    let lab = Lab::new(&["packaged"]);
    let system = System::start(&lab);
    let line = system.run("SIDECAR_STATE_DIR=/run/first-host sidecar join-token");
    let token = line.trim_start_matches("SIDECAR_JOIN=");
    for (content, cause) in [
        (format!("export {line}\n"), "does not accept `export`"),
        (format!("#{line}\n"), "commented out"),
        (format!("\u{feff}{line}\r\n"), "byte order mark"),
        (
            format!("SIDECAR_JION=\"{token}\"\n"),
            "does not begin with SIDECAR_JOIN=",
        ),
        (format!("# a note \\\n{line}\n"), "ends with a backslash"),
        (format!("{line}\nSIDECAR_JOIN=\n"), "line 2 sets it again"),
    ] {
        system.write(&content);
        system.run("systemctl restart sidecar");
        let refusals = ["config", "join-token"]
            .map(|command| system.try_run(&format!("sidecar {command}")).unwrap_err());
        assert_contains(&refusals[0], &[FILE, "SIDECAR_JOIN is ignored", cause]);
        assert_contains(&refusals[1], &["second cluster"]);
        assert!(!format!("{refusals:?} {:?}", system.problems("")).contains(token));
        system.run(&system.remedy("", cause));
        system.expect_corrected();
    }

    system.write(format!("{line}\nexport SIDECAR_ZONE=a\n"));
    system.run(&system.remedy("", "line 2: SIDECAR_ZONE is ignored"));
    system.expect_corrected();

    system.write("");
    system.run("systemctl restart sidecar");
    assert_eq!(
        system.remedy("", "this host has no key"),
        "sudo sidecar invite"
    );
    system.write(format!("\n{line}\n"));
    let problems = system.problems(NOBODY);
    let is_warned = |problem: &Value| mentions(problem, "cannot read");
    assert!(!problems.iter().any(is_warned), "{problems:#?}");
    let as_root = "sudo sidecar doctor";
    assert_contains(
        &system.run(&format!("{NOBODY} sidecar doctor || true")),
        &["cannot read /etc/default/sidecar", as_root],
    );
    assert_contains(
        &system.run(&format!("{as_root} || true")),
        &["was not restarted"],
    );
    let of_shell = system.run(&format!("{NOBODY} sidecar config"));
    assert_contains(&of_shell, &["cannot read", "sudo sidecar config"]);
    assert_contains(
        &system.run("sudo sidecar config"),
        &["SIDECAR_JOIN: (hidden) (/etc/default/sidecar, line 2)"],
    );
    assert_eq!(system.run("sidecar join-token"), line);
    system.run(&system.remedy("", "SIDECAR_JOIN (/etc/default/sidecar, line 2)"));
    system.expect_corrected();
}

#[test]
fn service_does_not_start_and_an_agent_is_run_by_hand() {
    let lab = Lab::new(&["packaged"]);
    let system = System::start(&lab);
    system.write("# DNS\nSIDECAR_DNS_BIND=true\n");
    system.try_run("systemctl start sidecar").unwrap_err();
    let invalid = "/etc/default/sidecar, line 2: SIDECAR_DNS_BIND is not usable";
    system.remedy("", invalid);
    assert_contains(&system.try_run("sidecar config").unwrap_err(), &[invalid]);
    // With variables of its own, the command checks these.
    assert_contains(
        &system.run("SIDECAR_ZONE=a sidecar config"),
        &["SIDECAR_ZONE: a (environment)"],
    );

    system.run("systemctl stop sidecar; systemctl reset-failed");
    let by_hand = AgentBuilder::new(&lab, 0).start();
    wait("the agent is ready", || by_hand.expect_ready());
    let report = system.run("sidecar doctor; sidecar config");
    assert_contains(
        &report,
        &["applies only to sidecar.service, not to the running agent"],
    );
    assert!(!report.contains("is not usable"), "{report}");

    // The other agent has the gossip port.
    system.write("");
    system.try_run("systemctl start sidecar").unwrap_err();
    system.run(&system.remedy("", "sidecar.service failed"));
}

#[test]
fn file_is_read_as_by_systemd() {
    let lab = Lab::new(&["packaged"]);
    let system = System::start(&lab);
    let name = "HAPROXY_RELOAD_COMMAND";
    let values = [
        "a b  # no comment ; nor this \t",
        "  'a \\' \"b\"  c 'd' ",
        "\"a \\\" \\$ \\n \\\\ \\\nb\nc\" # d",
        "a \\\n  b\\ \\c\\\\ \\ ",
        "a\\\r\nb",
        "$HOME\r",
        "first\n; X=\"\n\t NAME = last\nexport NAME=no\n1NAME=no\n=NAME=no",
        "\"open\nX=1",
    ];
    for value in values {
        let content = format!(
            "SIDECAR_PROXY=builtin\n{name}={}\n",
            value.replace("NAME", name)
        );
        system.write(&content);
        system.run("systemctl restart sidecar");
        let environment = system
            .run("cat /proc/$(systemctl show --value --property MainPID sidecar)/environ; echo .");
        let of_systemd = environment
            .split('\0')
            .find_map(|variable| variable.strip_prefix(name)?.strip_prefix('='));
        let document: Value = serde_json::from_str(&system.run("sidecar config --json")).unwrap();
        let ours = items(&document["settings"]).find(|setting| setting["name"] == name);
        assert_eq!(ours.unwrap()["value"].as_str(), of_systemd, "{content:?}");
    }
    for content in [&b"SIDECAR_ZONE=a\nX=\xe4\n"[..], b"SIDECAR_ZONE=a\n\0\n"] {
        system.write(content);
        system.run("systemctl restart sidecar");
        let environment =
            system.run("cat /proc/$(systemctl show --value --property MainPID sidecar)/environ");
        ensure(!environment.contains("SIDECAR_ZONE"), content).unwrap();
        system.remedy("", "systemd ignores all of /etc/default/sidecar");
    }
}
