//! Loading of the page, and a cluster with many services.

use serde_json::json;

use super::WebUiFixture;
use crate::fixtures::cluster::service;

const PAGE_BYTES: u64 = 260 * 1024;

#[test]
fn page_loads_from_own_agent_and_retries_failed_script() {
    let fixture = WebUiFixture::single(&[service("web", 9600)]);
    fixture.browser.block(&["*/ui/store.js"]);
    fixture.browser.open("http://127.0.0.1:7777/ui/#services");
    let tries = "Number(sessionStorage.getItem('sidecar-tries'))";
    fixture.until(&format!("{tries} >= 1"));
    fixture.browser.block(&[]);
    fixture.until("one('#services [data-key=web]') !== null");
    assert_eq!(fixture.eval(tries), 0, "the count is reset");
    fixture.assert_no_errors();

    let loaded = "['navigation', 'resource'].flatMap(type => performance.getEntriesByType(type))";
    let foreign =
        format!("{loaded}.filter(entry => new URL(entry.name).origin !== location.origin)");
    assert_eq!(fixture.eval(&foreign), json!([]));
    let bytes = fixture.eval(&format!(
        "{loaded}.filter(entry => new URL(entry.name).pathname.startsWith('/ui/'))
             .reduce((sum, entry) => sum + entry.decodedBodySize, 0)"
    ));
    let is_small = |bytes| (20_000..=PAGE_BYTES).contains(&bytes);
    assert!(bytes.as_u64().is_some_and(is_small), "{bytes}");
}

#[test]
fn lists_and_filters_thousand_services() {
    let services = (0..1000).map(|number| service(&format!("service-{number:04}"), 0));
    let fixture = WebUiFixture::single(&Vec::from_iter(services));
    fixture.open("#services");
    fixture.until("all('#services .fold').length === 1000");
    fixture.browser.click("#filter");
    fixture.browser.type_text("service-012");
    fixture.until("all('#services .fold').length === 10");
    fixture.assert_no_errors();
}
