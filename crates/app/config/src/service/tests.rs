//! Tests of errors in the service's environment file.

use keys::rotation::new_key;

use super::*;

fn token() -> String {
    let token = JoinToken {
        key: new_key().unwrap(),
        is_invitation: false,
        is_open: false,
        is_private: false,
        cluster_name: "lab".to_owned(),
        seeds: vec!["10.0.0.1".to_owned()],
    };
    token.encode().to_string()
}

fn settings(content: &[u8]) -> SystemdServiceSettings {
    let mut settings = SystemdServiceSettings::default();
    settings.add_environment_file("file", content);
    settings
}

#[test]
fn mistakes_are_named_by_their_line_and_without_the_key() {
    let (token, other) = (token(), token());
    let mut report = String::new();
    for text in [
        "SIDECAR_JOIN=TOKEN\r\n",
        "SIDECAR_JOIN=\\\nTOKEN",
        "#SIDECAR_JOIN=OTHER\nSIDECAR_JOIN='TOKEN'",
        "export SIDECAR_JOIN=TOKEN",
        "\n; SIDECAR_JOIN=TOKEN",
        "#SIDECAR_JOIN=TOKEN\nSIDECAR_SEEDS=a",
        "\u{feff}SIDECAR_JOIN=TOKEN",
        "SIDECAR_JION=TOKEN",
        "TOKEN",
        "SIDECAR_GOSIP_KEY_FILE=/keys",
        "# a note \\\nSIDECAR_JOIN=TOKEN",
        "SIDECAR_STATE_DIR=/aSIDECAR_JOIN=TOKEN",
        "SIDECAR_SEEDS=\"a\nSIDECAR_JOIN=TOKEN",
        "SIDECAR_JOIN=TOKEN\nSIDECAR_JOIN=",
        "SIDECAR_JOIN=TOKEN\nSIDECAR_JOIN=OTHER",
        "SIDECAR_JOIN=TOKEN # ours",
        "SIDECAR_JOIN=TOKEN\n\0",
    ] {
        let settings = settings(
            text.replace("TOKEN", &token)
                .replace("OTHER", &other)
                .as_bytes(),
        );
        assert!(settings.attempted_key_location().is_some(), "{text}");
        let outcome = settings.resolve_config("web-01", &|_| Ok(None));
        let problems = settings.problems(outcome.as_ref().err().map_or(&[], Vec::as_slice));
        let printed = format!(
            "{problems:?} {:?}",
            outcome.map(|config| (config.settings_listing_lines(), config.warnings))
        );
        assert!(!printed.contains(&token[12..40]), "{text}");
        report.push_str(&format!("{text:?}\n"));
        for Problem {
            severity,
            what,
            cause,
            ..
        } in problems
        {
            report.push_str(&format!("  {severity:?} {what}: {cause}\n"));
        }
    }
    expect_test::expect![[r##"
        "SIDECAR_JOIN=TOKEN\r\n"
        "SIDECAR_JOIN=\\\nTOKEN"
        "#SIDECAR_JOIN=OTHER\nSIDECAR_JOIN='TOKEN'"
        "export SIDECAR_JOIN=TOKEN"
          Failed file, line 1: SIDECAR_JOIN is ignored: systemd does not accept `export`
        "\n; SIDECAR_JOIN=TOKEN"
          Failed file, line 2: SIDECAR_JOIN is ignored: it is commented out
        "#SIDECAR_JOIN=TOKEN\nSIDECAR_SEEDS=a"
          Warning file, line 1: SIDECAR_JOIN is ignored: it is commented out
        "\u{feff}SIDECAR_JOIN=TOKEN"
          Failed file, line 1: SIDECAR_JOIN is ignored: its name has an invisible character, such as a byte order mark
        "SIDECAR_JION=TOKEN"
          Failed file, line 1: SIDECAR_JOIN is ignored: the line does not begin with SIDECAR_JOIN=
        "TOKEN"
          Failed file, line 1: SIDECAR_JOIN is ignored: the line does not begin with SIDECAR_JOIN=
        "SIDECAR_GOSIP_KEY_FILE=/keys"
          Failed file, line 1: SIDECAR_GOSSIP_KEY_FILE is ignored: the line does not begin with SIDECAR_GOSSIP_KEY_FILE=
        "# a note \\\nSIDECAR_JOIN=TOKEN"
          Failed file, line 2: SIDECAR_JOIN is ignored: the comment on line 1 ends with a backslash, which continues it before systemd 254
        "SIDECAR_STATE_DIR=/aSIDECAR_JOIN=TOKEN"
          Failed file, line 1: SIDECAR_JOIN is ignored: it is part of the value that begins on line 1
        "SIDECAR_SEEDS=\"a\nSIDECAR_JOIN=TOKEN"
          Failed file, line 1: SIDECAR_SEEDS is not usable: expected HOST, HOST:PORT, IP or [IPv6]:PORT
          Failed file, line 2: SIDECAR_JOIN is ignored: it is part of the value that begins on line 1
        "SIDECAR_JOIN=TOKEN\nSIDECAR_JOIN="
          Failed file, line 1: SIDECAR_JOIN is ignored: line 2 sets it again, and the last assignment counts
        "SIDECAR_JOIN=TOKEN\nSIDECAR_JOIN=OTHER"
          Warning file, line 1: SIDECAR_JOIN is ignored: line 2 sets it again, and the last assignment counts
        "SIDECAR_JOIN=TOKEN # ours"
          Failed file, line 1: SIDECAR_JOIN is not usable: expected the line that `sidecar join-token` prints; it is truncated or mistyped: its checksum is wrong; a # and the text after it are part of the value; move a comment to a line of its own
        "SIDECAR_JOIN=TOKEN\n\0"
          Failed systemd ignores all of file: line 2 is not UTF-8 text
    "##]].assert_eq(&report);
}

#[test]
fn file_of_the_package_has_no_mistake_and_no_key() {
    let settings = settings(include_bytes!("../../../../../packaging/sidecar.default"));
    assert!(!settings.has_assignment_lines());
    assert_eq!(settings.attempted_key_location(), None);
}

#[test]
fn other_settings_are_named_by_their_line() {
    let settings = settings(b"SIDECAR_DNS_BIND=x\nSIDECAR_DNS_BIND=true\nexport SIDECAR_ZONE=a\nSIDECAR_SEDS=a\n#SIDECAR_REGION=b");
    let problems = settings.problems(
        &settings
            .resolve_config("web-01", &|_| Ok(None))
            .unwrap_err(),
    );
    let expected = [
        "file, line 2: SIDECAR_DNS_BIND is not usable",
        "file, line 3: SIDECAR_ZONE is ignored",
        "file, line 4 has no effect",
    ];
    assert_eq!(
        Vec::from_iter(problems.iter().map(|problem| &problem.what)),
        expected
    );
}

#[test]
fn changes_since_the_start_include_secrets_and_removed_lines() {
    let settings = settings(b"SIDECAR_ZONE=a\nSIDECAR_API_TOKEN=new");
    let running = crate::testing::environment_map(&[
        ("SIDECAR_ZONE", "a"),
        ("SIDECAR_API_TOKEN", "old"),
        ("SIDECAR_REGION", "b"),
    ]);
    let token = "SIDECAR_API_TOKEN (file, line 2)";
    assert_eq!(settings.changed_settings(&running, false), [token]);
    assert_eq!(
        settings.changed_settings(&running, true),
        ["SIDECAR_REGION (removed)", token]
    );
}

#[test]
fn shell_variables_and_misspelt_settings_are_no_join_lines() {
    for (line, expected) in [
        ("SIDECAR_NODE_NAME=$HOSTNAME", "does not expand variables"),
        ("SIDECAR_ZOEN=c", "SIDECAR_ZONE"),
    ] {
        let settings = settings(line.as_bytes());
        let problems = settings.problems(&[]);
        assert_eq!(
            (problems.len(), settings.attempted_key_location()),
            (1, None),
            "{problems:?}"
        );
        assert!(problems[0].cause.contains(expected), "{problems:?}");
    }
}
