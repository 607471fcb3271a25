//! Invalid configuration is rejected as a whole, before the agent opens any port. The output for valid configuration
//! has the source of each value.

use std::{fs, net::Ipv4Addr, time::Duration};

use blackbox::{API_PORT, AgentBuilder, Exit, GOSSIP_PORT, Lab};

const REFUSED: Duration = Duration::from_secs(5);

/// Variables with an effect.
const VARIABLES: &[&str] = &[
    "SIDECAR_SEEDS",
    "SIDECAR_CLUSTER_NAME",
    "SIDECAR_NODE_NAME",
    "SIDECAR_ADVERTISE_IP",
    "SIDECAR_EXCLUDE_IPS",
    "SIDECAR_BIND_PORT",
    "SIDECAR_GOSSIP_BIND_IP",
    "SIDECAR_HTTP_BIND",
    "SIDECAR_BIND_IP",
    "SIDECAR_PROXY",
    "SIDECAR_DISCOVERY",
    "DOCKER_URL",
    "STATIC_CONFIG_FILE",
    "SIDECAR_DEFAULT_CHECK_ENDPOINT",
    "SIDECAR_GOSSIP_INTERVAL",
    "SIDECAR_GOSSIP_MESSAGES",
    "SIDECAR_PUSH_PULL_INTERVAL",
    "SIDECAR_HANDOFF_QUEUE_DEPTH",
    "SIDECAR_GOSSIP_DELEGATE_VERSIONS",
    "SIDECAR_LOGGING_LEVEL",
    "SIDECAR_LOGGING_FORMAT",
];

/// Runs a command of the binary on a host of its own. Returns its exit status and output.
fn sidecar(lab: &Lab, words: &[&str], env: &[(&str, &str)]) -> (Exit, String) {
    let mut builder = AgentBuilder::new(lab, 0).args(words);
    for (name, value) in env {
        builder = builder.env(name, value);
    }
    // All commands append to the same log.
    let log = lab.dir().join("sidecar-solo.log");
    let before = fs::read_to_string(&log).unwrap_or_default().len();
    let mut process = builder.launch();
    let (exit, _) = process.ends(REFUSED);
    (exit, process.log().split_off(before))
}

#[test]
fn all_bad_values_are_reported_at_once_before_any_port_is_bound() {
    let lab = Lab::new(&["solo"]);
    // An agent that tried to bind would report these ports instead.
    let _api = lab.host(0).listen((Ipv4Addr::UNSPECIFIED, API_PORT).into());
    let _gossip = lab
        .host(0)
        .listen((Ipv4Addr::UNSPECIFIED, GOSSIP_PORT).into());
    let bad = [
        ("SIDECAR_PUSH_PULL_INTERVAL", "5parsecs", "20s"),
        ("SIDECAR_BIND_PORT", "seventy", "65535"),
        ("SIDECAR_GOSSIP_INTERVAL", "soon", "200ms"),
        ("SIDECAR_ADVERTISE_IP", "10.88.0.999", "address"),
        ("SIDECAR_PROXY", "carrier-pigeon", "builtin"),
        ("DOCKER_URL", "gopher://engine", "unix://"),
    ];
    let env: Vec<_> = bad.iter().map(|&(name, value, _)| (name, value)).collect();
    let (exit, output) = sidecar(&lab, &[], &env);
    assert_eq!(exit, Exit::Code(1), "{output}");
    for (name, value, expected) in bad {
        let line = output.lines().find(|line| line.contains(name));
        let line = line.unwrap_or_else(|| panic!("{name} is not reported:\n{output}"));
        assert!(
            line.contains(value),
            "{name} is reported without its value: {line}"
        );
        assert!(
            line.contains(expected),
            "{name} is reported without what was expected: {line}"
        );
    }
    assert!(
        !output.contains("is in use"),
        "no port was tried:\n{output}"
    );
}

#[test]
fn the_effective_configuration_is_printed_with_its_sources() {
    let lab = Lab::new(&["solo"]);
    let env = [
        ("SIDECAR_CLUSTER_NAME", "from-the-environment"),
        ("SIDECAR_SEEDS", "10.88.0.7,10.88.0.8:7000"),
        // Ignore the usual variables of a login shell.
        ("USER", "somebody"),
        ("DEBUG", "*"),
        ("URL", "nonsense"),
    ];
    let (exit, output) = sidecar(&lab, &["config"], &env);
    assert_eq!(exit, Exit::Code(0), "{output}");
    for (name, value) in [
        ("SIDECAR_CLUSTER_NAME", "from-the-environment"),
        ("SIDECAR_SEEDS", "10.88.0.8:7000"),
        ("SIDECAR_BIND_PORT", "7946"),
        ("SIDECAR_BIND_IP", "192.168.168.168"),
        ("SIDECAR_HTTP_BIND", "0.0.0.0:7777"),
        ("SIDECAR_PUSH_PULL_INTERVAL", "20s"),
    ] {
        let line = output.lines().find(|line| line.contains(name));
        let line = line.unwrap_or_else(|| panic!("{name} is not printed:\n{output}"));
        assert!(line.contains(value), "{name} should be {value}: {line}");
    }
    assert!(!output.contains("somebody"), "{output}");

    // The command line takes precedence over the environment.
    let (exit, output) = sidecar(&lab, &["--cluster-name", "from-the-line", "config"], &env);
    assert_eq!(exit, Exit::Code(0), "{output}");
    assert!(
        output.contains("from-the-line") && !output.contains("from-the-environment"),
        "{output}"
    );
}

#[test]
fn help_and_configuration_list_every_variable() {
    let lab = Lab::new(&["solo"]);
    for words in ["help variables", "config"] {
        let (exit, output) = sidecar(&lab, &Vec::from_iter(words.split(' ')), &[]);
        assert_eq!(exit, Exit::Code(0), "{output}");
        for name in VARIABLES {
            assert!(
                output.contains(name),
                "`sidecar {words}` does not mention {name}:\n{output}"
            );
        }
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
fn a_byte_that_is_not_utf8_is_refused() {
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
fn a_closed_output_is_no_error() {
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

#[test]
fn variables_that_do_nothing_are_pointed_out() {
    let lab = Lab::new(&["solo"]);
    let env = [
        ("SIDECAR_SEED", "10.88.0.7"),
        ("LISTENERS_URLS", "http://10.88.0.7/"),
    ];
    let (exit, output) = sidecar(&lab, &["config"], &env);
    assert_eq!(exit, Exit::Code(0), "{output}");
    for (name, _) in env {
        assert!(
            output.contains(name),
            "{name} is not pointed out:\n{output}"
        );
    }
}
