//! The steps of `explain` on the page.

use blackbox::{AgentBuilder, GOSSIP_PORT, Key, eventually};
use serde_json::{Value, json};

use super::WebUiFixture;
use crate::fixtures::{
    check::{WAIT_TIMEOUT, ensure},
    cluster::{checked_service, items, run},
};

/// Waits until the explanation below `root` has this text, and returns its steps as pairs of state and name.
fn steps(fixture: &WebUiFixture, root: &str, part: &str) -> Value {
    fixture.until(&format!(
        "visibleText('{root} > .explanation').includes({part:?})
         && all('{root} > .explanation li').map(step => [step.dataset.state, step.firstChild.lastChild.textContent])"
    ))
}

fn open_reasons(fixture: &WebUiFixture) {
    fixture.open("#services?open=cart");
    fixture.until("one('.reasons') !== null");
    fixture.browser.click(".reasons summary");
}

#[test]
fn tunneled_endpoints_with_one_address_have_their_own_figures() {
    // As containers of different hosts, both instances have the same address.
    let mut cart = checked_service("cart", 9600);
    cart["Service"]["Ports"][0]["IP"] = json!("10.99.0.2");
    let fixture = WebUiFixture::start(3, |lab, host| {
        let add_address = ["ip", "address", "add", "10.99.0.2/32", "dev", "lo"];
        lab.host(host).output(&add_address);
        AgentBuilder::new(lab, host)
            .env("SIDECAR_GOSSIP_KEY", "MDEyMzQ1Njc4OWFiY2RlZg==")
            .env("SIDECAR_PRIVATE", "true")
            .services((host > 0).then(|| cart.clone()).as_slice())
    });
    let via = |peer| {
        format!(
            "10.99.0.2:8300 via {}:{GOSSIP_PORT}",
            fixture.lab.host(peer).ip
        )
    };
    let names = [1, 2].map(via);
    eventually("each endpoint has its series", WAIT_TIMEOUT, || {
        fixture.lab.host(0).count_responses(9600, 1)?;
        let mut series = fixture.agents[0].metrics("sidecar_proxy_endpoint_connections_total")?;
        series.retain(|_, count| *count > 0.0);
        let is_used = |name| series.keys().any(|labels| labels.contains(name));
        ensure(names.iter().all(is_used), &series)
    });
    fixture.open("#routes?open=9600");
    let with_rate =
        "all('.endpoints tbody tr').filter(row => row.cells[4]?.innerText.endsWith('/s'))";
    fixture.until_eq(
        &format!("{with_rate}.map(row => row.cells[0].innerText)"),
        names,
    );
    open_reasons(&fixture);
    steps(&fixture, ".reasons", "through a tunnel to");
    fixture.assert_no_errors();
}

#[test]
fn page_shows_same_steps_as_explain() {
    let fixture = WebUiFixture::single(&[checked_service("cart", 9600)]);
    let (browser, host) = (&fixture.browser, fixture.lab.host(0));
    open_reasons(&fixture);
    steps(&fixture, ".reasons", ": routed on alpha");

    run(host, "drain cart").assert_prints(0, &[]);
    let displayed = steps(&fixture, ".reasons", "it was drained");
    let explanation = run(host, "explain cart --json").json(1);
    let printed = || items(&explanation["parts"][0]["steps"]);
    let pairs = printed().map(|step| json!([step["state"], step["step"]]));
    assert_eq!(displayed, Value::from_iter(pairs));
    browser.click("#services .instances .id");
    assert_eq!(
        steps(&fixture, ".detail .wide", "it was drained"),
        displayed
    );

    // The command arrives in the clipboard.
    browser.click(".reasons button");
    fixture.until_eq("visibleText('.reasons button')", "Copied");
    browser.click("#filter");
    browser.paste();
    let command = printed().find_map(|step| step["command"].as_str());
    assert_eq!(fixture.eval("one('#filter').value").as_str(), command);

    browser.press(&[Key::Escape]);
    browser.type_text("crat");
    let unknown = steps(&fixture, "#services", "sidecar explain cart");
    assert_eq!(unknown, json!([["failed", "record"]]));
    browser.resize(360, 740);
    fixture.assert_fits_window();

    browser.press(&[Key::Escape]);
    browser.type_text("<img/src>");
    steps(&fixture, "#services", "\"<img/src>\": not routed");
    assert_eq!(fixture.eval("document.images.length"), 0);
    fixture.assert_no_errors();
}
