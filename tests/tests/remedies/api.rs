//! An API that answers at a public address without a token, because its operator has opened it.

use blackbox::{API_PORT, Lab, Profile, eventually};

use super::Shell;
use crate::{
    fixtures::{
        check::{WAIT_TIMEOUT, equals},
        cluster::assert_contains,
    },
    keys::{
        invitations::operate,
        join_token::{join_token, private},
    },
};

const WARNING: &str = "the API answers at the public address 203.0.113.1:7777 without a token";

#[test]
fn open_api_at_a_public_address() {
    let lab = Lab::with_profile(Profile::Public, &["server", "laptop"]);
    let line = join_token(&lab, lab.host(0), "").token();
    let agent = private(&lab, 0, &line).env("SIDECAR_API_TOKEN_READS", "false");
    let mut agent = agent.start();
    let shell = Shell::new(&lab, 0);
    let address = (lab.host(0).ip, API_PORT).into();
    let await_status = |expected: Option<u16>| {
        eventually("the laptop gets this status", WAIT_TIMEOUT, || {
            let response = lab.host(1).get(address, "/api/state.json");
            equals(response.ok().map(|response| response.status), expected)
        });
    };
    let invite = || operate(&lab, 0, "invite").assert_prints(0, &[]).stderr;
    await_status(Some(200));
    assert_contains(&invite(), &[WARNING]);
    assert_eq!(
        shell.field_of_problem("doctor", WARNING, "state"),
        "warning"
    );

    shell.corrects_setting(&mut agent, WARNING);
    await_status(None);

    // The other remedy.
    let settings = "SIDECAR_API_TOKEN=token-of-this-test SIDECAR_API_TOKEN_READS=true";
    shell.restart_with(
        &mut agent,
        &format!("SIDECAR_HTTP_BIND=0.0.0.0:7777 {settings}"),
    );
    await_status(Some(403));
    assert!(!invite().contains(WARNING));
    shell.expect_gone("doctor", WARNING);
    let refused = Shell::new(&lab, 1).output("sidecar services --addr 203.0.113.1");
    assert_eq!(refused.status.code(), Some(4));
    assert_contains(&String::from_utf8_lossy(&refused.stderr), &["--token-file"]);
}
