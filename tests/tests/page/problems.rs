//! The problems of the agent on the page.

use std::cell::OnceCell;

use blackbox::{AgentBuilder, Engine, IMAGE, eventually};
use serde_json::Value;

use super::Site;
use crate::fixtures::{
    check::{SETTLED, ensure},
    cluster::{items, run},
};

#[test]
fn page_and_doctor_list_all_containers_with_wrong_labels() {
    let engine = OnceCell::new();
    let site = Site::start(1, |lab, host| {
        let engine = engine.get_or_init(|| Engine::start(lab, lab.host(host), "page"));
        let agent = AgentBuilder::new(lab, host).env("SIDECAR_DISCOVERY", "docker");
        agent.env("DOCKER_URL", &engine.url())
    });
    let engine = engine.into_inner().expect("the site has started it");
    site.open("");
    for number in 0..7 {
        let labels = format!("-l ServiceNam=cart{number} -l HealthCheck=AlwaysSuccessful");
        let line = format!("run -d --name cart-{number} {labels} {IMAGE}");
        engine.docker(&Vec::from_iter(line.split(' ')));
    }
    let findings = eventually("doctor has seven commands", SETTLED, || {
        let report = run(site.lab.host(0), "doctor --json").stdout;
        let report: Value = serde_json::from_str(&report).expect(&report);
        let mut findings = Vec::from_iter(items(&report["findings"]).cloned());
        findings.retain(|finding| finding["step"] == "docker" && finding["command"].is_string());
        ensure(findings.len() == 7, report).map(|()| findings)
    });
    for finding in findings {
        site.until(&format!(
            "all('code.remedy').some(code => code.textContent === {} && code.parentNode.textContent.startsWith({}))",
            finding["command"], finding["what"]
        ));
    }
    site.browser.resize(360, 740);
    site.assert_fits_window();
    site.assert_no_errors();
}

#[test]
fn containers_without_labels_need_no_attention() {
    let engine = OnceCell::new();
    let site = Site::start(1, |lab, host| {
        let engine = engine.get_or_init(|| Engine::start(lab, lab.host(host), "page"));
        engine.agent(lab, host)
    });
    let engine = engine.into_inner().expect("the site has started it");
    site.open("");
    // Neither listens at its port.
    engine.run_script("plain", "-P", "busybox sleep 3600");
    engine.run_script("cart", "-P -l ServiceName=cart", "busybox sleep 3600");
    site.until("all('.attention li').some(line => /^cart.*1 unhealthy/.test(line.textContent))");
    site.until("all('.count').some(count => count.textContent === '1 unknown')");
    site.until(&format!(
        "all('.attention li').every(line => !line.textContent.includes('{IMAGE}'))"
    ));
    site.assert_no_errors();
}
