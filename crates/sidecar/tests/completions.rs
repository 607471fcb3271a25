//! Shell completion of the whole command line.

use std::process::Command;

/// Returns the candidates without their descriptions; `None` for file names.
fn candidates(line: &str) -> Option<String> {
    let mut program = Command::new(env!("CARGO_BIN_EXE_sidecar"));
    program.args(["complete", "--"]).args(line.split(' '));
    let output = program.output().expect("the program starts");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{line}");
    let text = String::from_utf8_lossy(&output.stdout);
    let names: Vec<&str> = text
        .lines()
        .filter_map(|line| line.split('\t').next())
        .collect();
    output.status.success().then(|| names.join(" "))
}

#[test]
fn commands_flags_and_fixed_values_come_from_the_definition() {
    for (line, expected) in [
        ("und", Some("undrain")),
        ("compl", Some("completions")),
        ("sample", Some("")),
        ("-n members und", Some("undrain")),
        ("-n ", Some("")),
        ("help und", Some("undrain")),
        ("static c", Some("check")),
        ("services --j", Some("--json")),
        ("services --with", Some("")),
        ("services --status un", Some("unhealthy unknown")),
        ("services --status=dr", Some("--status=draining")),
        ("services --nonsense=", Some("")),
        ("completions ", Some("bash zsh fish")),
        ("completions zsh ", Some("--help")),
        ("static check ", None),
        ("members --ca ", None),
    ] {
        assert_eq!(candidates(line).as_deref(), expected, "{line}");
    }
}
