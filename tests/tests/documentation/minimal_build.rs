//! The build without the default features.

use std::os::unix::fs::symlink;

use super::*;
use crate::fixtures::plane::respond;

#[test]
fn readme_example_works_and_missing_commands_name_the_full_build() {
    let lab = hosts(&["web-01", "web-02"]);
    let mut reader = DocRunner::new(&lab);
    // This directory comes first in the reader's search path.
    symlink(blackbox::minimal_sidecar(), lab.dir().join("bin/sidecar")).unwrap();
    for (command, exit_code) in [
        ("up --dry-run", 2),
        ("help deploy", 2),
        ("session e30", 2),
        ("demo", 1),
        ("simulate --hosts 3", 1),
    ] {
        let output = reader.try_run(0, &format!("sidecar {command} 2>&1"), exit_code);
        contains(
            &output.unwrap(),
            &["is not in this minimal build", "Debian package"],
        )
        .unwrap();
    }
    await_output(
        &reader,
        0,
        "sidecar man-page",
        "This build lacks up, down, ps",
        1,
    );

    let _daemons = start_daemons(&lab, &reader);
    let _database = respond(lab.host(1), 5432, "orders");
    let static_file = Page::read("README.md")
        .section("## The static file")
        .remove(0);
    let static_file = static_file.text.replace("10.0.0.9", "10.0.0.2");
    reader.write_file(0, "orders.json", &static_file);
    for (host, agent) in [
        (0, "STATIC_CONFIG_FILE=orders.json sidecar"),
        (1, "sidecar"),
    ] {
        reader.spawn(host, agent);
        await_output(&reader, host, "sidecar members", " alive ", 1);
    }
    follow_readme(&mut reader);
    await_output(&reader, 1, "curl -s http://services:10432/", "orders", 1);
}
