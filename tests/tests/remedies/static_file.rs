//! Mistakes in the static file.

use blackbox::Lab;
use serde_json::{Value, json};

use super::Shell;
use crate::fixtures::{
    agent::write_services,
    plane::{Plane, announce, respond, target, wait_served},
    source::assert_parts,
};

/// Returns an entry with one key renamed.
fn renamed(entry: &Value, from: &str, to: &str) -> Value {
    let text = entry.to_string();
    serde_json::from_str(&text.replace(&format!("{from:?}"), &format!("{to:?}"))).unwrap()
}

#[test]
fn misspelt_key_is_named_and_fails_doctor_only_if_a_route_is_lost() {
    let lab = Lab::new(&["solo"]);
    let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
    let _server = respond(host, 8000, "web");
    let web = target("web", "http", 8000, 10001);
    let mut agent = Plane::Builtin.on(&lab, 0).agent(&[]).start();
    for (key, written, code) in [
        ("ServicePort", "Service_Port", 1),
        ("ProxyMode", "ProxyMod", 0),
    ] {
        let wrong = renamed(&web, key, written);
        announce(&lab, &mut agent, std::slice::from_ref(&wrong));
        let advice = shell.advice("doctor", written);
        assert_eq!(shell.output("sidecar doctor").status.code(), Some(code));
        let status = shell.output("sidecar status").stdout;
        assert_parts(
            String::from_utf8_lossy(&status),
            &format!("web … {written}"),
        );
        assert_eq!(shell.advice("explain web", written), advice);
        let fixes = shell.problems("explain web").unwrap().into_iter();
        assert_eq!(fixes.filter(|step| step["fix"].is_string()).count(), 1);

        let meant = advice.split('"').nth(1).expect(&advice);
        announce(&lab, &mut agent, &[renamed(&wrong, written, meant)]);
        shell.expect_gone("doctor", written);
        wait_served(host, 10001, "web");
    }
}

#[test]
fn entry_without_a_service_port_or_a_check() {
    let lab = Lab::new(&["solo"]);
    let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
    let server = respond(host, 8000, "web");
    let page = "<!DOCTYPE html>\n<h1>Not found</h1>";
    server.set_raw(
        "/version",
        &format!(
            "HTTP/1.1 404 Not Found\r\ncontent-length: {}\r\n\r\n{page}",
            page.len()
        ),
    );
    let mut web = json!({ "Service": { "Name": "web", "Ports": [{ "Port": 8000 }] } });
    let mut agent = Plane::Builtin
        .on(&lab, 0)
        .agent(std::slice::from_ref(&web))
        .start();
    let advice = shell.advice("explain web", "no service port");
    assert_parts(advice, r#"add "ServicePort" to port 8000 … static file"#);
    let advice = shell.advice("doctor", "404");
    for command in ["status", "doctor", "explain web"] {
        let output = format!("{:?}", shell.output(&format!("sidecar {command}")));
        assert!(
            !output.contains("<h1>") && !output.contains("docker run"),
            "{output}"
        );
    }

    web["Service"]["Ports"][0]["ServicePort"] = json!(10001);
    let check = &advice[advice.find('{').unwrap()..=advice.find('}').unwrap()];
    web["Check"] = serde_json::from_str(check).expect(&advice);
    announce(&lab, &mut agent, &[web]);
    wait_served(host, 10001, "web");
}

#[test]
fn entry_whose_program_does_not_listen_on_its_port() {
    let lab = Lab::new(&["solo"]);
    let (host, shell) = (lab.host(0), Shell::new(&lab, 0));
    let mut web = target("web", "http", 8000, 10001);
    web["Check"] = json!({ "Type": "Tcp" });
    let _agent = Plane::Builtin.on(&lab, 0).agent(&[web]).start();
    let advice = shell.advice("explain web", "Connection refused");
    assert_parts(advice, "make its program listen on this address");
    let _server = respond(host, 8000, "web");
    wait_served(host, 10001, "web");
    shell.expect_gone("doctor", "Connection refused");
}

#[test]
fn entry_at_loopback_or_with_a_service_port_that_is_taken() {
    let lab = Lab::new(&["own", "other"]);
    let (host, shell) = (lab.host(0), Shell::new(&lab, 1));
    let _server = respond(host, 8000, "web");
    let mut web = target("web", "http", 8000, 10001);
    web["Service"]["Ports"][0]["IP"] = json!("127.0.0.1");
    let own = Plane::Builtin.on(&lab, 0);
    let _own = own.agent(std::slice::from_ref(&web)).start();
    let _other = Plane::Builtin.on(&lab, 1).agent(&[]).start();
    let advice = shell.advice("explain web", "only its own host");
    assert_parts(advice, "set its IP … static file");
    web["Service"]["Ports"][0]["IP"] = json!(host.ip);
    write_services(&lab, host, std::slice::from_ref(&web));
    wait_served(lab.host(1), 10001, "web");

    for port in [10001, 10002] {
        write_services(
            &lab,
            host,
            &[web.clone(), target("wiki", "http", 8000, port)],
        );
        if port == 10001 {
            let advice = shell.advice("explain wiki", "belongs to web");
            assert_parts(advice, "another service port in the static file");
        }
    }
    wait_served(lab.host(1), 10002, "web");
}
