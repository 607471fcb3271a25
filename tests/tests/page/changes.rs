//! The reasons of changes, and the events of hosts.

use blackbox::Answer;

use super::{Site, appearance::assert_readable};

/// Waits for a row of the changes that matches a regular expression.
fn await_change(site: &Site, pattern: &str) {
    site.until(&format!(
        "all('section:not([hidden]) .timeline li').some(row => /{pattern}/.test(row.textContent))"
    ));
}

#[test]
fn changes_have_reasons_and_include_the_death_of_a_host() {
    let mut site = Site::cluster();
    site.open_cluster("#changes");
    site.responders[1].set("/health", Answer::status(503));
    await_change(&site, "Unhealthy.*only-beta.*answers 503");
    site.responders[1].set("/health", Answer::status(200));
    await_change(&site, "Alive.*only-beta.*its health check passes");
    site.agents[2].kill();
    let death = "host died.*gamma.*it stopped responding";
    await_change(&site, death);
    await_change(&site, "Down.*only-gamma.*its host is dead");
    assert_readable(&site, || {});

    // A page that is opened afterwards has the same rows, and the filter finds them.
    site.browser.reload();
    await_change(&site, "Unhealthy.*only-beta.*answers 503");
    site.open("#changes?q=host%3Agamma+status%3Adead");
    site.until_eq("all('#changes .timeline li').length", 1);
    await_change(&site, death);
    site.open("#overview");
    await_change(&site, death);
    site.assert_no_errors();
}
