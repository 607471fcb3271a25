//! Commands on a terminal of 80 columns, with long names and failing checks.

use blackbox::{Agent, AgentBuilder, Lab, Status, eventually, sidecar};
use serde_json::{Value, json};

use crate::fixtures::{check::WAIT_TIMEOUT, cluster::contains};

const COLUMNS: usize = 80;
const HOSTS: [&str; 2] = [
    "ip-10-20-3-41.eu-central-1.compute",
    "ip-10-20-7-112.eu-central-1.compute",
];
const FAILING: &str = "payment-reconciliation-worker";
const HEALTHY: &str = "customer-notification-gateway";

/// Runs a line for a shell on the first host. `sidecar` is in its path.
fn piped(lab: &Lab, line: &str) -> String {
    let directory = sidecar().with_file_name("");
    let path = format!("PATH={}:/usr/bin:/bin", directory.display());
    let state = format!("SIDECAR_STATE_DIR={}/state", lab.dir().display());
    let shell = ["env", "-i", &path, &state, "sh", "-c", line];
    let output = lab.host(0).run(&shell);
    String::from_utf8([output.stdout, output.stderr].concat()).expect("the output is UTF-8")
}

/// Runs a line in a pseudo-terminal, and returns the visible text.
fn on_terminal(lab: &Lab, line: &str) -> String {
    let script = lab.write("typed", &format!("stty cols {COLUMNS} rows 24\n{line}\n"));
    let session = format!("script -qc 'sh {}' /dev/null", script.display());
    let output = piped(lab, &session).replace('\r', "");
    let mut pieces = output.split('\u{1b}');
    let plain = pieces.next().into_iter();
    let coloured = pieces.map(|piece| piece.split_once('m').expect("a colour").1);
    plain.chain(coloured).collect()
}

/// Runs a line in a pseudo-terminal until it prints `expected`, and expects that only single words are too wide for it.
fn fitting(lab: &Lab, line: &str, expected: &str) -> String {
    let output = eventually(&format!("{line} prints {expected:?}"), WAIT_TIMEOUT, || {
        let output = on_terminal(lab, line);
        let words = Vec::from_iter(output.split_whitespace()).join(" ");
        contains(&words, &[expected]).map(|()| output)
    });
    for row in output.lines() {
        let word = row.trim_end_matches(" \\");
        // A break in a quoted argument would change it.
        let is_quoted =
            word.starts_with('\'') && word.ends_with('\'') && word.matches('\'').count() == 2;
        let is_one_word = is_quoted || !word.contains(' ');
        assert!(
            row.chars().count() <= COLUMNS || is_one_word,
            "{line}: {row}"
        );
    }
    output
}

fn start(lab: &Lab) -> [Agent; 2] {
    let service = |name: &str, port: u16, check: &str| {
        json!({
            "Service": {
                "Name": name, "Image": format!("registry.example.com/shop/{name}:2026.02.03-4f9c2d1"),
                "Ports": [
                    { "Type": "tcp", "Port": port, "ServicePort": port + 2000 },
                    { "Type": "tcp", "Port": port + 1, "ServicePort": port + 2001 },
                ],
            },
            "Check": { "Type": "External", "Args": check },
        })
    };
    let failure = format!(
        "sh -c 'test -e {}/broken || exit 0; echo cannot connect to orders-db.service.sidecar:10432, the pool has no \
         connection left after 30 attempts; exit 2'",
        lab.dir().display()
    );
    let own = [service(FAILING, 8300, &failure)];
    let other = [own[0].clone(), service(HEALTHY, 8310, "true")];
    let agents = [(0, &own[..]), (1, &other[..])].map(|(host, services)| {
        let builder = AgentBuilder::new(lab, host).services(services);
        builder.env("SIDECAR_NODE_NAME", HOSTS[host]).start()
    });
    let expect = |status| {
        eventually("all checks have their result", WAIT_TIMEOUT, || {
            agents[0].expect_instances(HEALTHY, &[(HOSTS[1], Status::Alive)])?;
            agents[0].expect_instances(FAILING, &HOSTS.map(|host| (host, status)))
        });
    };
    expect(Status::Alive);
    lab.write("broken", "");
    expect(Status::Unhealthy);
    agents
}

#[test]
fn no_command_is_wider_than_the_terminal() {
    let lab = Lab::new(&["one", "two"]);
    let _agents = start(&lab);
    let file = lab.dir().join("static-two.json").display().to_string();
    let reason = "no connection left after 30 attempts";
    let watch = format!(
        "watch & watch=$!
         for action in drain undrain drain undrain; do sidecar $action {FAILING} --wait >/dev/null; done
         kill $watch"
    );
    let simulate = "simulate --hosts 3 --duration 1 2>/dev/null";
    for (arguments, expected) in [
        ("members", HOSTS[1]),
        ("services", reason),
        (&format!("services {FAILING}"), reason),
        ("history", reason),
        (&format!("wait {HEALTHY}"), "routed by"),
        (&format!("wait {FAILING} --timeout 1s"), reason),
        (&format!("explain {FAILING}"), reason),
        (&format!("explain {HEALTHY}"), "routed on"),
        ("doctor", "agent"),
        (&format!("static check {file}"), "announced:"),
        ("join-token", "SIDECAR_JOIN="),
        (&format!("drain {FAILING} --wait"), "confirmed by"),
        (&watch, "Draining"),
        ("members --addr 127.0.0.1:1", "refused"),
        ("status", "is down"),
        ("state", "unknown command"),
        ("services --status sick", "possible values"),
        (simulate, "hosts"),
    ] {
        fitting(&lab, &format!("sidecar {arguments}"), expected);
    }
    fitting(&lab, "SIDECAR_SEDS=a sidecar config", "did you mean");
    let invalid = "SIDECAR_PROXY=nginx SIDECAR_GOSSIP_KEY=a sidecar";
    fitting(&lab, invalid, "not usable");

    let status = on_terminal(&lab, "sidecar status");
    assert!(status.lines().count() <= 22, "{status}");
    let beside = piped(&lab, "sidecar");
    contains(&beside, &["an agent already runs", "`sidecar status`"]).unwrap();

    let history = on_terminal(&lab, "sidecar history");
    let has_event = |row: &str| row.starts_with("20") && row.contains("Alive → Unhealthy");
    assert!(history.lines().any(has_event), "{history}");
    let narrow = on_terminal(&lab, "COLUMNS=60 sidecar history");
    assert!(
        narrow.lines().all(|row| row.chars().count() <= 60),
        "{narrow}"
    );
    // Scripts get one line per item, whatever the variable says.
    let table = piped(&lab, &format!("COLUMNS=60 sidecar services {FAILING}"));
    assert_eq!(table.lines().count(), 3, "{table}");
    let document = on_terminal(&lab, "sidecar doctor --json");
    serde_json::from_str::<Value>(&document).expect("JSON is not wrapped");
}

#[test]
fn wrapped_command_can_be_pasted() {
    let lab = Lab::new(&["one", "two"]);
    let _agents = start(&lab);
    let line = format!("sidecar drain {HEALTHY} --timeout 1h30m --wait=2m30s");
    let words = |message: &str| {
        let command = message
            .split('`')
            .nth(1)
            .expect("the message has a command");
        let script = lab.write("pasted", &format!("printf '%s\\n' {command}\n"));
        piped(&lab, &format!("sh {}", script.display()))
    };
    let wrapped = fitting(&lab, &line, "runs on");
    assert!(wrapped.contains(" \\\n"), "{wrapped}");
    assert_eq!(words(&wrapped), words(&piped(&lab, &line)));
    assert!(words(&wrapped).ends_with("\n--token-file\nFILE\n"));
}

#[test]
fn help_fits_terminal_and_overview_has_two_screens() {
    let lab = Lab::new(&["one"]);
    let help = fitting(&lab, "sidecar --help", "sidecar help variables");
    assert!(help.lines().count() <= 48, "{help}");
    assert_eq!(
        help,
        piped(&lab, "sidecar --help"),
        "it fits for a pager, too"
    );
    fitting(&lab, "sidecar help variables", "SIDECAR_LOGGING_FORMAT");
    let candidates = piped(&lab, "sidecar complete -- ''");
    let commands = candidates.lines().filter_map(|row| row.split('\t').next());
    let commands: Vec<&str> = commands.filter(|command| *command != "help").collect();
    assert!(
        commands.iter().all(|command| help.contains(command)),
        "{help}"
    );
    assert!(commands.len() > 15, "{commands:?}");
    for command in commands.into_iter().chain(["static check"]) {
        let usage = format!("Usage: sidecar {command}");
        let by_flag = fitting(&lab, &format!("sidecar {command} --help"), &usage);
        assert_eq!(
            by_flag,
            on_terminal(&lab, &format!("sidecar help {command}"))
        );
    }
}
