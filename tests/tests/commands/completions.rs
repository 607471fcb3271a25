//! Completion in real interactive shells: a line is typed with a tab in it, and the shell runs the result.

use std::fs;

use blackbox::{AgentBuilder, Lab, WAIT_TIMEOUT, eventually, haproxy_target, require, sidecar};

/// Runs a shell on a terminal and types a line when the prompt is there. Ends with the shell.
const TYPIST: &str = r#"
import os, pty, signal, sys
signal.alarm(30)
pid, terminal = pty.fork()
if pid == 0:
    os.execvp(sys.argv[2], sys.argv[2:])
seen = b""
while b"READY>" not in seen:
    seen += os.read(terminal, 4096)
os.write(terminal, sys.argv[1].encode())
try:
    while os.read(terminal, 4096):
        pass
except OSError:
    pass
"#;

/// Typed words, and what a tab makes of them.
const LINES: [(&str, &str); 7] = [
    ("undr", "undrain"),
    ("explain ord", "explain orders"),
    ("drain --wait ord", "drain --wait orders"),
    ("services --host al", "services --host alpha"),
    ("services --host=al", "services --host=alpha"),
    (
        "wait --addr 127.0.0.1:7777 ord",
        "wait --addr 127.0.0.1:7777 orders",
    ),
    ("static check only", "static check only.json"),
];

#[test]
fn shells_complete_commands_files_and_names() {
    let lab = Lab::new(&["alpha"]);
    let agent =
        AgentBuilder::new(&lab, 0).services(&[haproxy_target("orders", "http", 8300, 9500)]);
    let _agent = agent.start();
    let (directory, program) = (lab.dir().display().to_string(), sidecar());
    // It passes questions to the program, and records the completed lines instead of running them.
    let recorder = format!(
        "#!/bin/sh\ncase $1 in complete|completions) exec {} \"$@\";; esac\necho \"$@\" >> {directory}/typed\n",
        program.display()
    );
    lab.script("sidecar", &recorder);
    lab.write("only.json", "");
    lab.write(".bashrc", "PS1='READY>'; . <(sidecar completions bash)\n");
    lab.write(
        ".zshrc",
        "PS1='READY>'; sidecar completions zsh > _sidecar; fpath=($PWD $fpath); autoload compinit; compinit -u\n",
    );
    let fish = "function fish_prompt; echo 'READY>'; end; sidecar completions fish | source";
    let keys = String::from_iter(LINES.map(|(typed, _)| format!("sidecar {typed}\t\n"))) + "exit\n";
    let expected = String::from_iter(LINES.map(|(_, completed)| format!("{completed}\n")));
    let path = format!("PATH={directory}:/usr/bin:/bin");
    let home = format!("HOME={directory}");
    let python = require("python3").display().to_string();
    let env = ["env", "-i", "-C", &directory, &path, &home, "TERM=vt100"];
    let typist = [&python, "-c", TYPIST, &keys];
    let shells: [&[&str]; 3] = [
        &["bash", "--noprofile"],
        &["zsh", "--no-globalrcs"],
        &["fish", "--no-config", "--init-command", fish],
    ];
    for shell in shells {
        require(shell[0]);
        // On a busy machine the agent may answer too late for a completion.
        eventually(shell[0], WAIT_TIMEOUT, || {
            let typed = lab.write("typed", "");
            lab.host(0)
                .try_output(&[&env[..], &typist, shell].concat())?;
            let typed = fs::read_to_string(typed).expect("the file exists");
            (typed == expected).then_some(()).ok_or(typed)
        });
    }
}
