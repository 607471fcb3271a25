//! User actions and live updates.

use blackbox::{AgentBuilder, Key, MockResponse, Status, eventually};

use super::{NAMES, WebUiFixture, services};
use crate::fixtures::{
    agent::write_services,
    check::WAIT_TIMEOUT,
    cluster::{checked_service, on_all, run},
};

/// Waits until the row of a host's instance of `shared` has this word.
fn await_row(fixture: &WebUiFixture, host: &str, word: &str) {
    fixture.until(&format!(
        "visibleTexts('#services [data-key=shared] .instances tbody tr')
             .some(row => row.includes('{host}') && row.includes('{word}'))"
    ));
}

/// Adds a service on the third host.
fn add_newcomer(fixture: &WebUiFixture) {
    let newcomer = vec![checked_service("newcomer", 9700)];
    write_services(
        &fixture.lab,
        fixture.lab.host(2),
        &[services(2), newcomer].concat(),
    );
}

#[test]
fn changes_on_other_hosts_appear_without_a_reload() {
    let fixture = WebUiFixture::cluster();
    let browser = &fixture.browser;
    fixture.open_cluster("#services?open=shared");
    fixture.eval("window.unchanged = true");
    await_row(&fixture, "beta", "Alive");
    // The agent has the evidence of its own check.
    await_row(&fixture, "alpha", "200");
    for (http_status, status) in [(503, "Unhealthy"), (200, "Alive")] {
        fixture.responders[1].set("/health", MockResponse::status(http_status));
        await_row(&fixture, "beta", status);
    }
    browser.click("#services [data-key=shared] .history summary");
    fixture.until(
        "visibleTexts('#services [data-key=shared] .history li')
             .some(event => /beta/.test(event) && /Unhealthy/.test(event) && /503/.test(event))",
    );

    add_newcomer(&fixture);
    fixture.until("one('#services [data-key=newcomer]') !== null");
    browser.type_text("4");
    fixture.until("visibleText('#routes [data-key=\"9700\"] .of-endpoints') === '1 endpoint'");
    browser.type_text("5");
    let changes = "visibleTexts('#changes .timeline li')";
    fixture.until(&format!(
        "{changes}.some(change => /newcomer/.test(change) && /took [\\d.]+ m?s/.test(change))
         && {changes}.some(change => /shared/.test(change) && /beta/.test(change) && /Unhealthy/.test(change))"
    ));
    browser.type_text("1");
    fixture.until("visibleText('body').includes('not encrypted; sidecar join-token')");
    assert_eq!(fixture.eval("window.unchanged"), true);
    fixture.assert_no_errors();
}

pub(super) fn url_keeps_section_and_filter(fixture: &WebUiFixture) {
    let browser = &fixture.browser;
    fixture.open_cluster("");
    browser.click("#tabs a[href^='#services']");
    browser.click("#filter");
    browser.type_text("host:beta only");
    // The filter finds one service, and opens it.
    let is_filtered = "all('#services .fold').map(fold => fold.dataset.key).join() === 'only-beta'
        && one('#services .fold .instances') !== null && location.hash.includes('q=host%3Abeta+only')";
    fixture.until(is_filtered);
    browser.reload();
    fixture.until(is_filtered);
    assert_eq!(fixture.eval("one('#filter').value"), "host:beta only");
    browser.click("#tabs a[href^='#hosts']");
    fixture.until(
        "location.hash.startsWith('#hosts') && visibleText('#hosts .hosts tbody').includes('beta')",
    );
    let version = env!("CARGO_PKG_VERSION");
    fixture.until(&format!(
        "visibleText('#hosts .of-version').includes('{version}')"
    ));
    browser.back();
    fixture.until(is_filtered);
    browser.back();
    fixture.until("location.hash === '#services' && one('#filter').value === '' && all('#services .fold').length === 4");
    browser.click("#gone");
    fixture.until("location.hash.includes('gone=1')");
}

#[test]
fn page_drains_only_instances_of_its_own_host() {
    let fixture = WebUiFixture::cluster();
    let browser = &fixture.browser;
    fixture.open_cluster("#services?open=shared");
    // A late update could move a button away from the mouse pointer.
    await_row(&fixture, "alpha", "200");
    for host in NAMES {
        await_row(&fixture, host, "Alive");
    }
    // The instance of another host has a link to the page there instead of a command.
    let beta = "all('.instances tbody tr').find(row => row.innerText.includes('beta'))";
    fixture.until(&format!(
        "{beta}.querySelector('.command') === null
         && {beta}.querySelector('.of-check a').href.startsWith('http://10.88.0.2:7777/ui/#services')"
    ));

    let await_status = |status| {
        let mut instances = NAMES.map(|host| (host, Status::Alive));
        instances[0].1 = status;
        on_all("all hosts have the status", &fixture.agents, |agent| {
            agent.expect_instances("shared", &instances)
        });
        await_row(&fixture, "alpha", &format!("{status:?}"));
    };
    // The response arrives after all events of the change, as on a busy machine.
    let delay_commands = "const send = window.fetch;
        window.fetch = async (path, options) => {
            const response = await send(path, options);
            if (options?.method === 'POST') await new Promise(done => setTimeout(done, 3000));
            return response;
        }";
    browser.run(delay_commands, &[]);
    let command = "#services [data-key=shared] .command";
    browser.click(command);
    fixture.until("one('#ask').open");
    browser.click("#ask .primary");
    await_status(Status::Draining);
    fixture.until("visibleText('#toasts .good').includes('Draining')");
    await_row(&fixture, "alpha", "Undrain");
    browser.click(command);
    await_status(Status::Alive);
    fixture.assert_no_errors();

    // The agent of another host has no token, so its page offers the command to type there.
    browser.open("http://10.88.0.2:7777/ui/#services?open=shared");
    await_row(&fixture, "beta", "Drain");
    browser.click(command);
    let line = fixture.until("one('#ask').open && !one('#ask .primary') && text('#ask code')");
    let arguments = line.as_str().and_then(|line| line.strip_prefix("sidecar "));
    run(fixture.lab.host(1), arguments.expect("a command")).assert_prints(0, &["Draining"]);
    await_row(&fixture, "beta", "Undrain");
    fixture.assert_no_errors();
}

#[test]
fn page_of_another_machine_asks_for_the_token() {
    let token = "a-token-for-the-page-of-this-test";
    let fixture = WebUiFixture::start(2, |lab, host| {
        let builder = AgentBuilder::new(lab, host).services(&services(host));
        builder.env("SIDECAR_API_TOKEN", token)
    });
    let (browser, command) = (&fixture.browser, "#services [data-key=shared] .command");
    browser.open("http://10.88.0.2:7777/ui/#services?open=shared");
    await_row(&fixture, "beta", "200");
    await_row(&fixture, "alpha", "Alive");
    browser.click(command);
    fixture.until(
        "document.activeElement.id === 'token' && /^sidecar drain /.test(text('#ask code'))",
    );
    browser.type_text("wrong");
    browser.press(&[Key::Enter]);
    fixture.until(
        "document.activeElement.id === 'token' && text('#ask [role=alert]').includes('not accept')",
    );
    browser.type_text(token);
    browser.press(&[Key::Enter]);
    fixture.until("visibleText('#toasts .good').includes('Draining')");

    // The page keeps the token, but only in memory.
    await_row(&fixture, "beta", "Undrain");
    browser.click(command);
    await_row(&fixture, "beta", "Alive");
    let stored = "JSON.stringify([localStorage, sessionStorage, document.cookie, location.href])";
    assert!(!fixture.eval(stored).to_string().contains(token));
}

#[test]
fn page_asks_for_the_token_to_read() {
    let token = "a-token-for-the-page-of-this-test";
    let fixture = WebUiFixture::start(3, |lab, host| {
        let builder = AgentBuilder::new(lab, host).services(&services(host));
        let builder = builder.env("SIDECAR_API_TOKEN", token);
        builder.env("SIDECAR_API_TOKEN_READS", &(host == 1).to_string())
    });
    let browser = &fixture.browser;
    let enter = |text: &str| {
        fixture.until(
            "one('#ask').open && document.activeElement.id === 'token' && !one('#token').value",
        );
        browser.type_text(text);
        browser.press(&[Key::Enter]);
    };
    let is_refused = "one('#ask').open && text('#ask [role=alert]').includes('not accept')";
    browser.open("http://10.88.0.2:7777/ui/#services");
    enter("wrong");
    fixture.until(is_refused);
    browser.click("#ask .quiet");
    fixture.until("!one('#ask').open && visibleText('#banners').includes('needs its API token')");
    browser.click("#banners button");
    enter(token);
    fixture.until(
        "visibleText('#live').trim() === 'live' && one('#services [data-key=only-beta]') !== null",
    );
    // Only the event stream brings this change.
    add_newcomer(&fixture);
    fixture.until("one('#services [data-key=newcomer]') !== null");

    // Where reads are open, the token adds the details of checks.
    browser.open("http://10.88.0.3:7777/ui/#services?open=shared");
    let has_title =
        |part| format!("all('.of-check [title]').some(cell => cell.title.includes('{part}'))");
    fixture.until(&has_title("hidden without"));
    fixture.until("!one('#sign-in').hidden");
    browser.click("#sign-in");
    enter("wrong");
    fixture.until(is_refused);
    enter(token);
    fixture.until(&format!(
        "one('#sign-in').hidden && {}",
        has_title("/health")
    ));
}

#[test]
fn banners_report_unreachable_agent_and_hosts() {
    let mut fixture = WebUiFixture::cluster();
    fixture.open_cluster("#services");
    fixture.eval("window.unchanged = true");
    fixture.agents[0].kill();
    fixture.until("visibleText('#banners .bad').includes(\"Can't reach the agent on alpha\")");
    fixture.until("one('body.stale') !== null && all('#services .fold').length === 4");
    // The stopped agent misses this change.
    add_newcomer(&fixture);
    eventually("a peer has the new service", WAIT_TIMEOUT, || {
        fixture.agents[1].expect_instances("newcomer", &[("gamma", Status::Alive)])
    });
    fixture.agents[0].restart();
    fixture.until(
        "one('#banners .bad, body.stale') === null && visibleText('#live').trim() === 'live'",
    );
    fixture.until("one('#services [data-key=newcomer]') !== null");
    assert_eq!(fixture.eval("window.unchanged"), true);

    fixture.open("#hosts");
    fixture.agents[1].kill();
    fixture.agents[2].kill();
    fixture.until("visibleText('#banners .warn').includes('2 of 3 hosts do not answer')");
    fixture.until("visibleTexts('#hosts .hosts tbody .status').filter(status => status.trim() === 'Dead').length === 2");
}

pub(super) fn keyboard_reaches_filter_service_and_instance(fixture: &WebUiFixture) {
    let browser = &fixture.browser;
    fixture.open_cluster("");
    let await_focus = |selector: &str| {
        fixture.until(&format!(
            "document.activeElement.matches('{selector}:focus-visible')"
        ))
    };
    browser.press(&[Key::Tab]);
    await_focus("#skip");
    browser.type_text("2");
    fixture.until("!one('#services').hidden");
    browser.type_text("/");
    await_focus("#filter");
    browser.type_text("shared");
    fixture.until(
        "all('#services .fold').length === 1 && visibleText('#found').includes('1 service')",
    );
    browser.press(&[Key::Escape]);
    fixture.until("one('#filter').value === '' && all('#services .fold').length === 4");
    // Tab order after the filter: the checkbox for gone instances, statuses, windows, headings, the first service.
    for _ in 0..30 {
        browser.press(&[Key::Tab]);
        if fixture.eval("document.activeElement.className") == "opener" {
            break;
        }
    }
    await_focus(".opener");
    let outline = "getComputedStyle(document.activeElement, '::after').outlineStyle";
    assert_eq!(fixture.eval(outline), "solid", "the focus is visible");
    browser.press(&[Key::Enter]);
    await_focus("[aria-expanded=true]");
    fixture.until("one('#services .instances tbody tr') !== null");
    browser.press(&[Key::Tab, Key::Enter]);
    fixture.until("visibleText('#services .detail').includes('registry.lab') && location.hash.includes('at=')");
}
