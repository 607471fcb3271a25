//! User actions and live updates.

use blackbox::{AgentBuilder, Answer, Key, Status, eventually};

use super::{NAMES, Site, services};
use crate::fixtures::{
    agent::write_services,
    check::SETTLED,
    cluster::{checked_service, on_all, run},
};

/// Waits until the row of a host's instance of `shared` has this word.
fn await_row(site: &Site, host: &str, word: &str) {
    site.until(&format!(
        "visibleTexts('#services [data-key=shared] .instances tbody tr')
             .some(row => row.includes('{host}') && row.includes('{word}'))"
    ));
}

/// Adds a service on the third host.
fn add_newcomer(site: &Site) {
    let newcomer = vec![checked_service("newcomer", 9700)];
    write_services(
        &site.lab,
        site.lab.host(2),
        &[services(2), newcomer].concat(),
    );
}

#[test]
fn changes_on_other_hosts_appear_without_a_reload() {
    let site = Site::cluster();
    let browser = &site.browser;
    site.open_cluster("#services?open=shared");
    site.eval("window.unchanged = true");
    await_row(&site, "beta", "Alive");
    // The agent has the evidence of its own check.
    await_row(&site, "alpha", "200");
    for (http_status, status) in [(503, "Unhealthy"), (200, "Alive")] {
        site.responders[1].set("/health", Answer::status(http_status));
        await_row(&site, "beta", status);
    }
    browser.click("#services [data-key=shared] .history summary");
    site.until(
        "visibleTexts('#services [data-key=shared] .history li')
             .some(event => /beta/.test(event) && /Unhealthy/.test(event) && /503/.test(event))",
    );

    add_newcomer(&site);
    site.until("one('#services [data-key=newcomer]') !== null");
    browser.type_text("4");
    site.until("visibleText('#routes [data-key=\"9700\"] .of-endpoints') === '1 endpoint'");
    browser.type_text("5");
    let changes = "visibleTexts('#changes .timeline li')";
    site.until(&format!(
        "{changes}.some(change => /newcomer/.test(change) && /took [\\d.]+ m?s/.test(change))
         && {changes}.some(change => /shared/.test(change) && /beta/.test(change) && /Unhealthy/.test(change))"
    ));
    browser.type_text("1");
    site.until("visibleText('body').includes('not encrypted; sidecar join-token')");
    assert_eq!(site.eval("window.unchanged"), true);
    site.assert_no_errors();
}

pub(super) fn url_keeps_section_and_filter(site: &Site) {
    let browser = &site.browser;
    site.open_cluster("");
    browser.click("#tabs a[href^='#services']");
    browser.click("#filter");
    browser.type_text("host:beta only");
    // The filter finds one service, and opens it.
    let is_filtered = "all('#services .fold').map(fold => fold.dataset.key).join() === 'only-beta'
        && one('#services .fold .instances') !== null && location.hash.includes('q=host%3Abeta+only')";
    site.until(is_filtered);
    browser.reload();
    site.until(is_filtered);
    assert_eq!(site.eval("one('#filter').value"), "host:beta only");
    browser.click("#tabs a[href^='#hosts']");
    site.until(
        "location.hash.startsWith('#hosts') && visibleText('#hosts .hosts tbody').includes('beta')",
    );
    let version = env!("CARGO_PKG_VERSION");
    site.until(&format!(
        "visibleText('#hosts .of-version').includes('{version}')"
    ));
    browser.back();
    site.until(is_filtered);
    browser.back();
    site.until("location.hash === '#services' && one('#filter').value === '' && all('#services .fold').length === 4");
    browser.click("#gone");
    site.until("location.hash.includes('gone=1')");
}

#[test]
fn page_drains_only_instances_of_its_own_host() {
    let site = Site::cluster();
    let browser = &site.browser;
    site.open_cluster("#services?open=shared");
    // A late update could move a button away from the mouse pointer.
    await_row(&site, "alpha", "200");
    for host in NAMES {
        await_row(&site, host, "Alive");
    }
    // The instance of another host has a link to the page there instead of a command.
    let beta = "all('.instances tbody tr').find(row => row.innerText.includes('beta'))";
    site.until(&format!(
        "{beta}.querySelector('.command') === null
         && {beta}.querySelector('.of-check a').href.startsWith('http://10.88.0.2:7777/ui/#services')"
    ));

    let await_status = |status| {
        let mut instances = NAMES.map(|host| (host, Status::Alive));
        instances[0].1 = status;
        on_all("all hosts have the status", &site.agents, |agent| {
            agent.expect_instances("shared", &instances)
        });
        await_row(&site, "alpha", &format!("{status:?}"));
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
    site.until("one('#ask').open");
    browser.click("#ask .primary");
    await_status(Status::Draining);
    site.until("visibleText('#toasts .good').includes('Draining')");
    await_row(&site, "alpha", "Undrain");
    browser.click(command);
    await_status(Status::Alive);
    site.assert_no_errors();

    // The agent of another host has no token, so its page offers the command to type there.
    browser.open("http://10.88.0.2:7777/ui/#services?open=shared");
    await_row(&site, "beta", "Drain");
    browser.click(command);
    let line = site.until("one('#ask').open && !one('#ask .primary') && text('#ask code')");
    let arguments = line.as_str().and_then(|line| line.strip_prefix("sidecar "));
    run(site.lab.host(1), arguments.expect("a command")).prints(0, &["Draining"]);
    await_row(&site, "beta", "Undrain");
    site.assert_no_errors();
}

#[test]
fn page_of_another_machine_asks_for_the_token() {
    let token = "a-token-for-the-page-of-this-test";
    let site = Site::start(2, |lab, host| {
        let builder = AgentBuilder::new(lab, host).services(&services(host));
        builder.env("SIDECAR_API_TOKEN", token)
    });
    let (browser, command) = (&site.browser, "#services [data-key=shared] .command");
    browser.open("http://10.88.0.2:7777/ui/#services?open=shared");
    await_row(&site, "beta", "200");
    await_row(&site, "alpha", "Alive");
    browser.click(command);
    site.until(
        "document.activeElement.id === 'token' && /^sidecar drain /.test(text('#ask code'))",
    );
    browser.type_text("wrong");
    browser.press(&[Key::Enter]);
    site.until(
        "document.activeElement.id === 'token' && text('#ask [role=alert]').includes('not accept')",
    );
    browser.type_text(token);
    browser.press(&[Key::Enter]);
    site.until("visibleText('#toasts .good').includes('Draining')");

    // The page keeps the token, but only in memory.
    await_row(&site, "beta", "Undrain");
    browser.click(command);
    await_row(&site, "beta", "Alive");
    let stored = "JSON.stringify([localStorage, sessionStorage, document.cookie, location.href])";
    assert!(!site.eval(stored).to_string().contains(token));
}

#[test]
fn page_asks_for_the_token_to_read() {
    let token = "a-token-for-the-page-of-this-test";
    let site = Site::start(3, |lab, host| {
        let builder = AgentBuilder::new(lab, host).services(&services(host));
        let builder = builder.env("SIDECAR_API_TOKEN", token);
        builder.env("SIDECAR_API_TOKEN_READS", &(host == 1).to_string())
    });
    let browser = &site.browser;
    let enter = |text: &str| {
        site.until(
            "one('#ask').open && document.activeElement.id === 'token' && !one('#token').value",
        );
        browser.type_text(text);
        browser.press(&[Key::Enter]);
    };
    let is_refused = "one('#ask').open && text('#ask [role=alert]').includes('not accept')";
    browser.open("http://10.88.0.2:7777/ui/#services");
    enter("wrong");
    site.until(is_refused);
    browser.click("#ask .quiet");
    site.until("!one('#ask').open && visibleText('#banners').includes('needs its API token')");
    browser.click("#banners button");
    enter(token);
    site.until(
        "visibleText('#live').trim() === 'live' && one('#services [data-key=only-beta]') !== null",
    );
    // Only the event stream brings this change.
    add_newcomer(&site);
    site.until("one('#services [data-key=newcomer]') !== null");

    // Where reads are open, the token adds the details of checks.
    browser.open("http://10.88.0.3:7777/ui/#services?open=shared");
    let has_title =
        |part| format!("all('.of-check [title]').some(cell => cell.title.includes('{part}'))");
    site.until(&has_title("hidden without"));
    site.until("!one('#sign-in').hidden");
    browser.click("#sign-in");
    enter("wrong");
    site.until(is_refused);
    enter(token);
    site.until(&format!(
        "one('#sign-in').hidden && {}",
        has_title("/health")
    ));
}

#[test]
fn banners_report_unreachable_agent_and_hosts() {
    let mut site = Site::cluster();
    site.open_cluster("#services");
    site.eval("window.unchanged = true");
    site.agents[0].kill();
    site.until("visibleText('#banners .bad').includes(\"Can't reach the agent on alpha\")");
    site.until("one('body.stale') !== null && all('#services .fold').length === 4");
    // The stopped agent misses this change.
    add_newcomer(&site);
    eventually("a peer has the new service", SETTLED, || {
        site.agents[1].expect_instances("newcomer", &[("gamma", Status::Alive)])
    });
    site.agents[0].restart();
    site.until(
        "one('#banners .bad, body.stale') === null && visibleText('#live').trim() === 'live'",
    );
    site.until("one('#services [data-key=newcomer]') !== null");
    assert_eq!(site.eval("window.unchanged"), true);

    site.open("#hosts");
    site.agents[1].kill();
    site.agents[2].kill();
    site.until("visibleText('#banners .warn').includes('2 of 3 hosts do not answer')");
    site.until("visibleTexts('#hosts .hosts tbody .status').filter(status => status.trim() === 'Dead').length === 2");
}

pub(super) fn keyboard_reaches_filter_service_and_instance(site: &Site) {
    let browser = &site.browser;
    site.open_cluster("");
    let await_focus = |selector: &str| {
        site.until(&format!(
            "document.activeElement.matches('{selector}:focus-visible')"
        ))
    };
    browser.press(&[Key::Tab]);
    await_focus("#skip");
    browser.type_text("2");
    site.until("!one('#services').hidden");
    browser.type_text("/");
    await_focus("#filter");
    browser.type_text("shared");
    site.until(
        "all('#services .fold').length === 1 && visibleText('#found').includes('1 service')",
    );
    browser.press(&[Key::Escape]);
    site.until("one('#filter').value === '' && all('#services .fold').length === 4");
    // Tab order after the filter: the checkbox for gone instances, statuses, windows, headings, the first service.
    for _ in 0..30 {
        browser.press(&[Key::Tab]);
        if site.eval("document.activeElement.className") == "opener" {
            break;
        }
    }
    await_focus(".opener");
    let outline = "getComputedStyle(document.activeElement, '::after').outlineStyle";
    assert_eq!(site.eval(outline), "solid", "the focus is visible");
    browser.press(&[Key::Enter]);
    await_focus("[aria-expanded=true]");
    site.until("one('#services .instances tbody tr') !== null");
    browser.press(&[Key::Tab, Key::Enter]);
    site.until("visibleText('#services .detail').includes('registry.lab') && location.hash.includes('at=')");
}
