//! The problems of the agent on the page.

use std::cell::OnceCell;

use blackbox::{AgentBuilder, DockerDaemon, IMAGE, eventually};
use serde_json::Value;

use super::WebUiFixture;
use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    cluster::{items, run},
};

#[test]
fn page_and_doctor_list_all_containers_with_wrong_labels() {
    let daemon = OnceCell::new();
    let fixture = WebUiFixture::start(1, |lab, host| {
        let daemon = daemon.get_or_init(|| DockerDaemon::start(lab, lab.host(host), "page"));
        let agent = AgentBuilder::new(lab, host).env("SIDECAR_DISCOVERY", "docker");
        agent.env("DOCKER_URL", &daemon.url())
    });
    let daemon = daemon.into_inner().expect("the site has started it");
    fixture.open("");
    for number in 0..7 {
        let labels = format!("-l ServiceNam=cart{number} -l HealthCheck=AlwaysSuccessful");
        let line = format!("run -d --name cart-{number} {labels} {IMAGE}");
        daemon.docker(&Vec::from_iter(line.split(' ')));
    }
    let findings = eventually("doctor has seven commands", WAIT_TIMEOUT, || {
        let report = run(fixture.lab.host(0), "doctor --json").stdout;
        let report: Value = serde_json::from_str(&report).expect(&report);
        let mut findings = Vec::from_iter(items(&report["findings"]).cloned());
        findings.retain(|finding| finding["step"] == "docker" && finding["command"].is_string());
        ensure(findings.len() == 7, report).map(|()| findings)
    });
    for finding in findings {
        fixture.until(&format!(
            "all('code.remedy').some(code => code.textContent === {} && code.parentNode.textContent.startsWith({}))",
            finding["command"], finding["what"]
        ));
    }
    fixture.browser.resize(360, 740);
    fixture.assert_fits_window();
    fixture.assert_no_errors();
}

#[test]
fn containers_without_labels_need_no_attention() {
    let daemon = OnceCell::new();
    let fixture = WebUiFixture::start(1, |lab, host| {
        let daemon = daemon.get_or_init(|| DockerDaemon::start(lab, lab.host(host), "page"));
        daemon.agent(lab, host)
    });
    let daemon = daemon.into_inner().expect("the site has started it");
    fixture.open("");
    // Neither listens at its port.
    daemon.run_script("plain", "-P", "busybox sleep 3600");
    daemon.run_script("cart", "-P -l ServiceName=cart", "busybox sleep 3600");
    fixture.until("all('.attention li').some(line => /^cart.*1 unhealthy/.test(line.textContent))");
    fixture.until("all('.count').some(count => count.textContent === '1 unknown')");
    fixture.until(&format!(
        "all('.attention li').every(line => !line.textContent.includes('{IMAGE}'))"
    ));
    fixture.assert_no_errors();
}
