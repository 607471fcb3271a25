//! Effects of the settings that belong to no other topic.

use std::{fs, time::Duration};

use blackbox::{AgentBuilder, Lab};

use crate::fixtures::{
    agent::get_json,
    check::{equals, wait},
    plane::{any, describe, proxied, target},
};

#[test]
fn excluded_address_is_not_advertised() {
    const SECOND: &str = "10.99.0.2";
    for is_first_excluded in [false, true] {
        let lab = Lab::new(&["solo"]);
        let host = lab.host(0);
        host.output(&["ip", "address", "add", SECOND, "dev", "eth0"]);
        let first = host.ip.to_string();
        let (excluded, advertised) = match is_first_excluded {
            true => (first.as_str(), SECOND),
            false => (SECOND, first.as_str()),
        };
        let agent = AgentBuilder::new(&lab, 0)
            .env_remove("SIDECAR_ADVERTISE_IP")
            .env("SIDECAR_EXCLUDE_IPS", excluded)
            .start();
        wait("the other address is advertised", || {
            let hosts = get_json(&agent, "/api/v2/hosts")?;
            equals(&hosts["hosts"][0]["address"], &format!("{advertised}:7946"))
        });
    }
}

#[test]
fn files_of_the_ui_directory_replace_those_of_the_page() {
    const STYLE: &str = "body { color: teal }";
    let lab = Lab::new(&["solo"]);
    let directory = lab.dir().join("page");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("style.css"), STYLE).unwrap();
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_UI_DIR", &directory.display().to_string())
        .start();
    assert_eq!(agent.api("/ui/style.css").unwrap().body, STYLE);
    assert_eq!(agent.api("/ui/").unwrap().status, 200);
}

#[test]
fn silent_instance_gets_504_after_the_response_timeout() {
    const PORT: u16 = 10_000;
    /// Shorter than the default of the timeout, 60 s.
    const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
    let lab = Lab::new(&["solo"]);
    let host = lab.host(0);
    // The kernel completes the handshakes, and nothing reads the requests.
    let _silent = host.listen(any(8300));
    let _agent = AgentBuilder::new(&lab, 0)
        .services(&[target("web", "http", 8300, PORT)])
        .env("SIDECAR_PROXY_RESPONSE_TIMEOUT", "1s")
        .start();
    wait("the proxy stops waiting", || {
        let response = host.get_with_timeout(proxied(PORT), "/", REQUEST_TIMEOUT);
        equals(response.map_err(describe)?.status, 504)
    });
}
