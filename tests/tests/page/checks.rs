//! A failing health check on another host.

use blackbox::{AgentBuilder, Key, MockResponse};

use super::{WebUiFixture, appearance::assert_readable, services};

const TOKEN: &str = "a-token-for-the-page-of-this-test";
/// The body of the failing response, which only operators may see.
const OUTPUT: &str = "wrong password";
/// Expressions for the check in the row of the failing instance, and for the reason of the latest change.
const CELL: &str = "text('[data-key=shared] .instances .of-check .why')";
const REASON: &str = "text('#changes .timeline .of-reason')";

/// Opens the page of beta, for which the browser is a remote client, and makes the checks of alpha fail.
fn fail_check(fixture: &WebUiFixture) {
    fixture
        .browser
        .open("http://10.88.0.2:7777/ui/#services?open=shared");
    fixture.until("all('.instances .alive.status').length === 2");
    let failure = MockResponse {
        body: OUTPUT.into(),
        ..MockResponse::status(503)
    };
    fixture.responders[0].set("/health", failure);
}

/// Checks that the page lacks the check's output, and then enters the token.
fn sign_in(fixture: &WebUiFixture) {
    let has_output = format!("text('body').includes('{OUTPUT}')");
    assert_eq!(fixture.eval(&has_output), false);
    fixture.browser.click("#sign-in");
    fixture.until("document.activeElement.id === 'token'");
    fixture.browser.type_text(TOKEN);
    fixture.browser.press(&[Key::Enter]);
}

#[test]
fn failing_check_of_another_host_shows_its_cause() {
    let fixture = WebUiFixture::start(2, |lab, host| {
        let agent = AgentBuilder::new(lab, host).services(&services(host));
        agent.env("SIDECAR_API_TOKEN", TOKEN)
    });
    let browser = &fixture.browser;
    fail_check(&fixture);

    fixture.until_eq(CELL, "status 503");
    fixture.until_eq(
        "text('[data-key=shared] .cause')",
        "The service is degraded: 1 unhealthy on alpha: status 503",
    );
    browser.click("[data-key=shared] .instances .id");
    fixture.until("text('.detail .explanation').includes('status 503')");
    let passed =
        "all('.detail [data-state=ok]').map(step => step.firstChild.lastChild.textContent)";
    assert_eq!(fixture.eval(&format!("{passed}.includes('check')")), false);
    assert_readable(&fixture, || {});
    browser.click("#tabs a[href^='#changes']");
    fixture.until_eq(REASON, "status 503");

    sign_in(&fixture);
    fixture.until(&format!("{REASON}.includes('{OUTPUT}')"));
    fixture.eval("location.hash = '#services?open=shared'");
    fixture.until(&format!("{CELL}.includes('{OUTPUT}')"));
    fixture.assert_no_errors();
}
