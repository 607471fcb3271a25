//! The problems of the agent on the page.

use blackbox::{AgentBuilder, Browser, Engine, IMAGE, Lab, eventually, sidecar};
use serde_json::Value;

use super::{SHOWN, page};

#[test]
fn page_and_doctor_list_all_containers_with_wrong_labels() {
    let lab = Lab::new(&["alpha"]);
    let engine = Engine::start(&lab, lab.host(0), "page");
    let agent = AgentBuilder::new(&lab, 0)
        .env("SIDECAR_DISCOVERY", "docker")
        .env("DOCKER_URL", &engine.url())
        .start();
    let browser = Browser::start(&lab, 0);
    browser.resize(1280, 900);
    browser.open(&page(""));
    for number in 0..7 {
        let name = format!("--name=cart-{number}");
        let label = format!("--label=ServiceNam=cart{number}");
        let check = "--label=HealthCheck=AlwaysSuccessful";
        engine.docker(&["run", "-d", &name, &label, check, IMAGE]);
    }
    let program = sidecar().display().to_string();
    let findings = eventually("doctor has seven commands", SHOWN, || {
        let output = agent.host.run(&[&program, "doctor", "--json"]);
        let report: Value = serde_json::from_slice(&output.stdout).unwrap();
        let mut findings = report["findings"].as_array().unwrap().clone();
        findings.retain(|finding| finding["step"] == "docker" && finding["command"].is_string());
        (findings.len() == 7)
            .then_some(findings)
            .ok_or_else(|| report.to_string())
    });
    for finding in findings {
        let (what, command) = (&finding["what"], &finding["command"]);
        let script = format!(
            "return [...document.querySelectorAll('code.remedy')] \
                 .some(code => code.textContent === {command} && code.parentNode.textContent.startsWith({what}))"
        );
        browser.wait(&format!("the page has {what}"), SHOWN, &script);
    }
    browser.resize(360, 740);
    let is_narrow = "return document.documentElement.scrollWidth <= innerWidth";
    assert_eq!(browser.run(is_narrow, &[]), true);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
