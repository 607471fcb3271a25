//! Size of the page, and a cluster with many services. The bench `page` measures times.

use blackbox::{AgentBuilder, Browser, Lab, eventually};
use serde_json::{Value, json};

use super::{SHOWN, page};

const PAGE_BYTES: u64 = 260 * 1024;
const SERVICES: usize = 1000;

#[test]
fn the_page_is_small_and_asks_nobody_but_its_agent() {
    let lab = Lab::new(&["alpha"]);
    let target = json!({ "Service": { "Name": "web", "Ports": [{ "Port": 8300, "ServicePort": 9600 }] }, "Check": { "Type": "AlwaysSuccessful" } });
    let _agent = AgentBuilder::new(&lab, 0).services(&[target]).start();
    let browser = Browser::start(&lab, 0);
    browser.open(&page("#services"));
    browser.wait(
        "the service is shown",
        SHOWN,
        "return document.querySelector('#services .fold') !== null",
    );
    let loaded = browser.run(
        "const all = [...performance.getEntriesByType('navigation'), ...performance.getEntriesByType('resource')]; \
         return [all.filter(it => new URL(it.name).origin !== location.origin).map(it => it.name), \
             all.filter(it => new URL(it.name).pathname.startsWith('/ui/')).reduce((sum, it) => sum + it.decodedBodySize, 0)]",
        &[],
    );
    assert_eq!(loaded[0], json!([]), "other origins");
    let bytes = loaded[1].as_u64().unwrap_or_default();
    assert!((20_000..=PAGE_BYTES).contains(&bytes), "{bytes} bytes");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_thousand_services_are_listed_and_filtered() {
    let lab = Lab::new(&["alpha"]);
    let services: Vec<Value> = (0..SERVICES)
        .map(|number| {
            json!({
                "Service": { "Name": format!("service-{number:04}"), "Ports": [{ "Port": 10_000 + number }] },
                "Check": { "Type": "AlwaysSuccessful" },
            })
        })
        .collect();
    let agent = AgentBuilder::new(&lab, 0).services(&services).launch();
    eventually("all instances are alive", 3 * SHOWN, || {
        let alive = agent.metrics("sidecar_catalog_instances{status=\"Alive\"}")?;
        let alive: f64 = alive.values().sum();
        (alive >= SERVICES as f64)
            .then_some(())
            .ok_or_else(|| format!("{alive} instances are alive"))
    });
    let browser = Browser::start(&lab, 0);
    browser.open(&page("#services"));
    let listed =
        |count| format!("return document.querySelectorAll('#services .fold').length === {count}");
    browser.wait("all services are listed", 3 * SHOWN, &listed(SERVICES));
    browser.click("#filter");
    browser.type_text("service-012");
    browser.wait("ten services are left", 3 * SHOWN, &listed(10));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
