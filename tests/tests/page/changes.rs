//! The reasons of changes, and the events of hosts.

use blackbox::MockResponse;

use super::{WebUiFixture, appearance::assert_readable};

/// Waits for a row of the changes that matches a regular expression.
fn await_change(fixture: &WebUiFixture, pattern: &str) {
    fixture.until(&format!(
        "all('section:not([hidden]) .timeline li').some(row => /{pattern}/.test(row.textContent))"
    ));
}

#[test]
fn changes_have_reasons_and_include_the_death_of_a_host() {
    let mut fixture = WebUiFixture::cluster();
    fixture.open_cluster("#changes");
    fixture.responders[1].set("/health", MockResponse::status(503));
    await_change(&fixture, "Unhealthy.*only-beta.*answers 503");
    fixture.responders[1].set("/health", MockResponse::status(200));
    await_change(&fixture, "Alive.*only-beta.*its health check passes");
    fixture.agents[2].kill();
    let death = "host died.*gamma.*it stopped responding";
    await_change(&fixture, death);
    await_change(&fixture, "Down.*only-gamma.*its host is dead");
    assert_readable(&fixture, || {});

    // A page that is opened afterwards has the same rows, and the filter finds them.
    fixture.browser.reload();
    await_change(&fixture, "Unhealthy.*only-beta.*answers 503");
    fixture.open("#changes?q=host%3Agamma+status%3Adead");
    fixture.until_eq("all('#changes .timeline li').length", 1);
    await_change(&fixture, death);
    fixture.open("#overview");
    await_change(&fixture, death);
    fixture.assert_no_errors();
}
