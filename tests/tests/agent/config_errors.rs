//! Invalid configuration is rejected as a whole, before the agent opens any port. The output for valid configuration
//! has the source of each value.

use std::{fs, net::Ipv4Addr};

use blackbox::{API_PORT, AgentBuilder, Exit, GOSSIP_PORT, Lab, WAIT_TIMEOUT};

use crate::fixtures::source::{has_lines, with_variables};

/// Runs the binary on the host `solo`, in the lab's directory. Returns its exit status and output.
pub(crate) fn run(lab: &Lab, arguments: &str, variables: &[(&str, &str)]) -> (Exit, String) {
    let builder = AgentBuilder::new(lab, 0).args(&Vec::from_iter(arguments.split_whitespace()));
    // All commands append to the same log.
    let log = lab.dir().join("sidecar-solo.log");
    let before = fs::read_to_string(&log).unwrap_or_default().len();
    let mut process = with_variables(builder, variables).launch();
    (
        process.wait_for_exit(WAIT_TIMEOUT).0,
        process.log().split_off(before),
    )
}

#[test]
fn reports_all_invalid_values_before_binding_a_port() {
    let lab = Lab::new(&["solo"]);
    // An agent that tried to bind would report these ports instead.
    let _taken = [API_PORT, GOSSIP_PORT]
        .map(|port| lab.host(0).listen((Ipv4Addr::UNSPECIFIED, port).into()));
    let invalid = [
        ("SIDECAR_PUSH_PULL_INTERVAL", "5parsecs", "20s"),
        ("SIDECAR_BIND_PORT", "seventy", "65535"),
        ("SIDECAR_GOSSIP_INTERVAL", "soon", "200ms"),
        ("SIDECAR_ADVERTISE_IP", "10.88.0.999", "address"),
        ("DOCKER_URL", "gopher://engine", "unix://"),
    ];
    let (exit, output) = run(&lab, "", &invalid.map(|(name, value, _)| (name, value)));
    assert_eq!(exit, Exit::Code(1), "{output}");
    for (name, value, expected) in invalid {
        has_lines(&output, &[&format!("{name} … {value} … {expected}")]).unwrap();
    }
    assert!(!output.contains("is in use"), "{output}");
}

#[test]
fn config_prints_effective_values_and_unknown_variables() {
    let lab = Lab::new(&["solo"]);
    let variables = [
        ("SIDECAR_CLUSTER_NAME", "overridden"),
        ("SIDECAR_SEEDS", "10.88.0.7,10.88.0.8:7000"),
        ("SIDECAR_SEED", "10.88.0.7"),
        ("SIDECAR_NODE_NAME", "solo # the only one"),
        ("USER", "unrelated"),
    ];
    let (exit, output) = run(&lab, "--cluster-name flagged config", &variables);
    assert_eq!(exit, Exit::Code(0), "{output}");
    let lines = [
        "SIDECAR_CLUSTER_NAME: flagged",
        "SIDECAR_SEEDS … 10.88.0.8:7000",
        "SIDECAR_BIND_PORT: 7946 (default)",
        "SIDECAR_SEED is not a known setting",
        "SIDECAR_NODE_NAME seems to have a comment",
    ];
    has_lines(&output, &lines).unwrap();
    assert!(
        !output.contains("overridden") && !output.contains("unrelated"),
        "{output}"
    );
}

#[test]
fn join_line_as_an_argument_is_refused_and_not_repeated() {
    let lab = Lab::new(&["solo"]);
    for (command, code) in [("", 1), ("config", 1), ("explain", 2)] {
        let arguments = format!("{command} SIDECAR_JOIN=sidecar1-s3cret");
        let (exit, output) = run(&lab, &arguments, &[]);
        assert_eq!(exit, Exit::Code(code), "{output}");
        has_lines(&output, &["SIDECAR_JOIN … /etc/default/sidecar"]).unwrap();
        assert!(!output.contains("s3cret"), "{output}");
    }
}

/// Runs a shell script on a host of its own, with the program as `$0`, and returns its output.
fn shell(script: &str) -> String {
    let lab = Lab::new(&["solo"]);
    let directory = format!("--chdir={}", lab.dir().display());
    let program = blackbox::sidecar().display().to_string();
    let path = "PATH=/usr/bin:/bin";
    let command = ["env", "-i", &directory, path, "sh", "-c", script, &program];
    let output = lab.host(0).run(&command);
    String::from_utf8([output.stdout, output.stderr].concat()).expect("it writes UTF-8")
}

#[test]
fn invalid_utf8_is_refused() {
    let output = shell(
        r#"export SIDECAR_HTTP_BIND="$(printf '127.0.0.1:7777\240')"
        export HAPROXY_API_HAPROXY_API_BIND_IP="$(printf '127.0.0.1\240')"
        for command in "" config services haproxy-api; do timeout 5 "$0" $command; echo "exit code $?"; done"#,
    );
    let refused = "SIDECAR_HTTP_BIND=\"(hidden)\" is not usable: expected visible text in UTF-8; \
                   character 15 is not UTF-8";
    assert_eq!(output.matches(refused).count(), 2, "{output}");
    assert!(
        output.contains("exit code 1\nexit code 1\nexit code 2\nexit code 1\n"),
        "{output}"
    );
}

/// A reader such as `head` closes the output early.
#[test]
fn closed_output_is_no_error() {
    let output = shell(
        r#"echo '[]' >static.json; mkfifo pipe; : <pipe & exec 3>pipe; wait
        for words in config "config --json" "static check static.json" "static check static.json --json" keygen \
            envoy-bootstrap version --version --help "completions bash" "simulate --hosts 2 --duration 1"; do
            "$0" $words >&3 || echo "$words: exit code $?"
        done
        "$0" --nonsense 2>&3; echo "exit code $?""#,
    );
    assert!(!output.contains("panicked"), "{output}");
    assert!(output.contains("exit code 1\n"), "{output}");
    assert_eq!(output.matches("exit code").count(), 1, "{output}");
}
