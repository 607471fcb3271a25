//! Loading of the page, and a cluster with many services.

use serde_json::json;

use super::Site;
use crate::fixtures::cluster::service;

const PAGE_BYTES: u64 = 260 * 1024;

#[test]
fn page_loads_from_own_agent_and_retries_failed_script() {
    let site = Site::single(&[service("web", 9600)]);
    site.browser.block(&["*/ui/store.js"]);
    site.browser.open("http://127.0.0.1:7777/ui/#services");
    let tries = "Number(sessionStorage.getItem('sidecar-tries'))";
    site.until(&format!("{tries} >= 1"));
    site.browser.block(&[]);
    site.until("one('#services [data-key=web]') !== null");
    assert_eq!(site.eval(tries), 0, "the count is reset");
    site.assert_no_errors();

    let loaded = "['navigation', 'resource'].flatMap(type => performance.getEntriesByType(type))";
    let foreign =
        format!("{loaded}.filter(entry => new URL(entry.name).origin !== location.origin)");
    assert_eq!(site.eval(&foreign), json!([]));
    let bytes = site.eval(&format!(
        "{loaded}.filter(entry => new URL(entry.name).pathname.startsWith('/ui/'))
             .reduce((sum, entry) => sum + entry.decodedBodySize, 0)"
    ));
    let is_small = |bytes| (20_000..=PAGE_BYTES).contains(&bytes);
    assert!(bytes.as_u64().is_some_and(is_small), "{bytes}");
}

#[test]
fn lists_and_filters_thousand_services() {
    let services = (0..1000).map(|number| service(&format!("service-{number:04}"), 0));
    let site = Site::single(&Vec::from_iter(services));
    site.open("#services");
    site.until("all('#services .fold').length === 1000");
    site.browser.click("#filter");
    site.browser.type_text("service-012");
    site.until("all('#services .fold').length === 10");
    site.assert_no_errors();
}
