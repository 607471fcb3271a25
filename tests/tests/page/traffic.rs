//! The traffic of the cluster in the list of services and on the map.

use blackbox::{
    AgentBuilder, Answer, Browser, GOSSIP_PORT, Key, Lab, PROXY_IP, Traffic, eventually,
};
use serde_json::{Value, json};

use super::{SHOWN, Site, look::expect_readable, page, target};

/// Expression for the names in the list of services.
const ORDER: &str =
    "[...document.querySelectorAll('#services .opener')].map(name => name.textContent).join()";
/// Expression for the lines of the map, each as caller, service and classes.
const LINES: &str = "[...document.querySelectorAll('.graph .call')] \
    .map(line => [line.dataset.from, line.dataset.to, ...line.classList].filter(word => word !== 'call' && word !== 'lit').join(' ')).sort()";
/// Expression for the number of finished requests for the traffic document.
const REQUESTS: &str = "performance.getEntriesByType('resource').filter(entry => entry.name.includes('/v2/traffic')).length";

/// Waits until an expression has this value.
fn expect(browser: &Browser, expression: &str, expected: &Value) {
    eventually(expression, 3 * SHOWN, || {
        let found = browser.run(&format!("return {expression}"), &[]);
        (found == *expected)
            .then_some(())
            .ok_or_else(|| format!("{found} instead of {expected}"))
    });
}

fn holds(browser: &Browser, condition: &str) {
    browser.wait(condition, 3 * SHOWN, &format!("return {condition}"));
}

/// Expression for the text of the first element that matches a selector.
fn text(selector: &str) -> String {
    format!("(document.querySelector({selector:?})?.textContent ?? '')")
}

fn enter(browser: &Browser, selector: &str) {
    browser.run(
        "document.querySelector(arguments[0]).focus()",
        &[json!(selector)],
    );
    browser.press(&[Key::Enter]);
}

#[test]
fn list_and_map_show_the_calls_of_all_hosts() {
    let site = Site::start();
    let browser = &site.browser;
    site.open("#services?window=10s&open=shared");
    holds(
        browser,
        &format!(
            "{}.includes('10 s from 3 of 3 hosts')",
            text("#services .coverage p")
        ),
    );
    let _clients = [(0, 9601, 10), (1, 9601, 30), (1, 9603, 5)].map(|(host, port, rate)| {
        Traffic::start(site.lab.host(host), (PROXY_IP, port).into(), rate)
    });
    site.services[2].set("/", Answer::status(500));

    let cell = |name: &str, column: &str| text(&format!("#services [data-key={name}] .{column}"));
    holds(
        browser,
        &format!(
            "Math.abs(parseFloat({}) - 40) < 4",
            cell("only-alpha", "rate")
        ),
    );
    holds(
        browser,
        &format!("parseFloat({}) > 50", cell("only-gamma", "errors")),
    );
    for column in ["p50", "p99"] {
        holds(
            browser,
            &format!("/^[\\d.]+ m?s$/.test({})", cell("only-alpha", column)),
        );
    }
    expect(browser, &cell("only-beta", "rate"), &json!("0/s"));
    expect(
        browser,
        &cell("shared", "callers p"),
        &json!("No calls in the last 10 s."),
    );

    // Services without calls have no share of errors: they come last in both directions.
    for (column, direction, order) in [
        (
            "rate",
            "descending",
            "only-alpha,only-gamma,only-beta,shared",
        ),
        (
            "errors",
            "descending",
            "only-gamma,only-alpha,only-beta,shared",
        ),
        (
            "errors",
            "ascending",
            "only-alpha,only-gamma,only-beta,shared",
        ),
        (
            "hosts-of",
            "descending",
            "shared,only-alpha,only-beta,only-gamma",
        ),
    ] {
        enter(browser, &format!("#services .heads .{column} button"));
        holds(
            browser,
            &format!("document.querySelector('.{column}[aria-sort={direction}]')"),
        );
        expect(browser, ORDER, &json!(order));
    }
    browser.reload();
    expect(
        browser,
        ORDER,
        &json!("shared,only-alpha,only-beta,only-gamma"),
    );

    enter(browser, "#services [data-key=only-alpha] .opener");
    let callers = "[...document.querySelectorAll('[data-key=only-alpha] .of-caller')].map(cell => cell.textContent)";
    expect(browser, callers, &json!(["alpha host", "beta host"]));
    expect_readable(browser, "the list", || {});
    enter(browser, "[data-key=only-alpha] .callers > a");
    let lines = [
        "host:alpha service:only-alpha",
        "host:beta service:only-alpha",
        "host:beta service:only-gamma unhealthy",
    ];
    expect(browser, LINES, &json!(lines[..2]));
    browser.press(&[Key::Escape]);
    expect(browser, LINES, &json!(lines));
    expect(
        browser,
        "document.querySelectorAll('#map tbody tr').length",
        &json!(3),
    );
    expect_readable(browser, "the map", || {});
    browser.click(".node[data-node='host:alpha']");
    expect(browser, LINES, &json!(lines[..1]));
    browser.click("#map .selected button");
    browser.click("#filter");
    browser.type_text("gamma");
    expect(browser, LINES, &json!(lines[2..]));
    browser.press(&[Key::Escape]);

    // Gossip over UDP keeps beta alive, but it cannot be asked.
    let rule = format!(
        "ip rule add to {} ipproto tcp dport {GOSSIP_PORT} prohibit",
        site.lab.host(1).ip
    );
    site.lab.host(0).said(&Vec::from_iter(rule.split(' ')));
    holds(
        browser,
        &format!(
            "/from 2 of 3 hosts · missing: beta \\(.+\\)/.test({})",
            text("#map summary")
        ),
    );
    expect(browser, LINES, &json!(lines[..1]));
    browser.click("#map .windows [value='1h']");
    holds(
        browser,
        &format!(
            "/last 1 h .* part of the window: alpha, gamma/.test({})",
            text("#map summary")
        ),
    );
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn traffic_is_requested_only_while_it_is_visible() {
    let lab = Lab::new(&["alpha"]);
    let _agent = AgentBuilder::new(&lab, 0).start();
    let browser = Browser::start(&lab, 0);
    // No request may start during two periods of refresh.
    let expect_silence = || {
        let start = browser.run("return performance.now()", &[]);
        holds(&browser, &format!("performance.now() > {start} + 5000"));
        let late = format!(
            "return {}",
            REQUESTS.replace(
                "entry => ",
                &format!("entry => entry.startTime > {start} && ")
            )
        );
        assert_eq!(browser.run(&late, &[]), 0);
    };
    let expect_requests = || {
        let before = browser.run(&format!("return {REQUESTS}"), &[]);
        holds(&browser, &format!("{REQUESTS} >= {before} + 2"));
    };
    browser.open(&page("#map"));
    expect_requests();
    browser.set_hidden(true);
    holds(&browser, "document.hidden");
    expect_silence();
    browser.set_hidden(false);
    expect_requests();
    browser.press(&[Key::Char('3')]);
    holds(&browser, "document.querySelector('#map').hidden");
    expect_silence();

    // Figures that cannot be refreshed are removed.
    browser.press(&[Key::Char('6')]);
    let coverage = text("#map .coverage p");
    holds(
        &browser,
        &format!("{coverage}.includes('from 1 of 1 host')"),
    );
    browser.block(&["*/v2/traffic*"]);
    expect(
        &browser,
        &coverage,
        &json!("No traffic figures: the agent cannot be reached"),
    );
    browser.block(&[]);
    holds(
        &browser,
        &format!("{coverage}.includes('from 1 of 1 host')"),
    );
}

/// Answers the page's requests for traffic with `window.calls`: lines of caller kind, caller, service and rate.
const SCRIPTED: &str = "
    const send = window.fetch;
    window.calls = [];
    window.fetch = async (path, options) => {
        if (!path.includes('/v2/traffic')) return send(path, options);
        const figures = rate => ({ total: 60 * rate, per_second: rate, errors: 0, open: 8 });
        const services = [...Map.groupBy(window.calls, call => call[2])].map(([name, calls]) => ({
            name, unit: 'requests', ...figures(calls[0][3]), error_share: 0, p50_ms: 1, p99_ms: 2, timed_share: 0.5, curve: [],
            callers: calls.map(([kind, name, , rate]) => ({ kind, name, ...figures(rate) })),
        }));
        const hosts = [{ name: '<img src=x>', seconds: 20, trouble: '<img src=y>', lacks_latency: true, lacks_callers: true }];
        return Response.json({ window_seconds: 60, refresh_ms: 1000, hosts, services });
    };
";

#[test]
fn unusual_and_large_traffic_is_drawn_in_place() {
    let lab = Lab::new(&["alpha"]);
    let targets = [target("a", 9600), target("b", 9601)];
    let _agent = AgentBuilder::new(&lab, 0).services(&targets).start();
    let browser = Browser::start(&lab, 0);
    browser.open(&page(""));
    browser.run(SCRIPTED, &[]);
    let set_calls = |calls: Value| browser.run("window.calls = arguments[0]", &[calls]);
    let calls = |to_a: u32, to_b: u32| {
        json!([
            ["service", "b", "a", to_a],
            ["service", "a", "b", to_b],
            ["service", "a", "a", 1],
            ["unknown", "<img src=x>", "b", 0],
        ])
    };
    set_calls(calls(5, 9));
    browser.press(&[Key::Char('6')]);
    let lines = [
        "service:a service:a",
        "service:a service:b",
        "service:b service:a",
        "unknown:<img src=x> service:b idle",
    ];
    expect(&browser, LINES, &json!(lines));
    expect(&browser, &text(".graph .idle text"), &json!("8 open"));
    let gaps = "[...document.querySelectorAll('#map .coverage li')].map(note => note.textContent.split(':')[0])";
    expect(
        &browser,
        gaps,
        &json!([
            "Trouble",
            "Counted only part of the window",
            "Latency unknown",
            "Callers unknown"
        ]),
    );
    let places = "return [...document.querySelectorAll('.node')].map(node => node.getAttribute('transform'))";
    let before = browser.run(places, &[]);
    set_calls(calls(900, 2));
    expect(
        &browser,
        &text("[data-node='service:a'] .facts"),
        &json!("900/s"),
    );
    assert_eq!(browser.run(places, &[]), before);
    enter(&browser, ".node[data-kind=unknown]");
    expect(&browser, LINES, &json!(lines[3..]));
    assert_eq!(browser.run("return document.images.length", &[]), 0);

    // Sorted rows stay in place while one of them has the focus.
    browser.run("location.hash = '#services?sort=-rate'", &[]);
    expect(&browser, ORDER, &json!("a,b"));
    enter(&browser, "[data-key=b] .opener");
    holds(
        &browser,
        &format!("{}.includes('50% of the requests')", text(".callers p")),
    );
    set_calls(calls(5, 700));
    expect(&browser, &text("[data-key=b] .rate"), &json!("700/s"));
    assert_eq!(browser.run(&format!("return {ORDER}"), &[]), "a,b");
    browser.click("#filter");
    expect(&browser, ORDER, &json!("b,a"));

    let many = (0..5000).map(|line| {
        json!([
            "host",
            format!("host-{}", line / 50),
            format!("service-{}", line % 500),
            line
        ])
    });
    set_calls(many.collect());
    browser.run("location.hash = '#map'", &[]);
    holds(
        &browser,
        &format!(
            "/The busiest \\d+ of 5,000 lines/.test({})",
            text("#map .view-head")
        ),
    );
    holds(
        &browser,
        &format!("{LINES}.includes('host:host-99 service:service-499')"),
    );
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
