//! The traffic of the cluster in the list of services and on the map.

use blackbox::{AgentBuilder, GOSSIP_PORT, Key, MockResponse, PROXY_IP, Traffic};
use serde_json::{Value, json};

use super::{WebUiFixture, appearance::assert_readable};
use crate::fixtures::cluster::{checked_service, run, service};

/// Expression for the names in the list of services.
const ORDER: &str = "all('#services .opener').map(name => name.textContent).join()";
/// Expression for the lines of the map, each as caller, service and classes.
const LINES: &str = "all('.graph .call') \
    .map(line => [line.dataset.from, line.dataset.to, ...line.classList].filter(word => word !== 'call' && word !== 'lit').join(' ')).sort()";
/// Expression for the finished requests for the traffic document.
const REQUESTS: &str =
    "performance.getEntriesByType('resource').filter(entry => entry.name.includes('/v2/traffic'))";

fn enter(fixture: &WebUiFixture, selector: &str) {
    fixture.eval(&format!("one({selector:?}).focus()"));
    fixture.browser.press(&[Key::Enter]);
}

#[test]
fn list_and_map_show_the_calls_of_all_hosts() {
    let fixture = WebUiFixture::cluster();
    let browser = &fixture.browser;
    fixture.open_cluster("#services?window=10s&open=shared");
    fixture.until("text('#services .coverage p').includes('10 s from 3 of 3 hosts')");
    let _clients = [(0, 9601, 10), (1, 9601, 30), (1, 9603, 5)].map(|(host, port, rate)| {
        Traffic::start(fixture.lab.host(host), (PROXY_IP, port).into(), rate)
    });
    fixture.responders[2].set("/", MockResponse::status(500));

    fixture.until("Math.abs(parseFloat(text('#services [data-key=only-alpha] .rate')) - 40) < 4");
    fixture.until("parseFloat(text('#services [data-key=only-gamma] .errors')) > 50");
    fixture.until("/^[\\d.]+ m?s$/.test(text('#services [data-key=only-alpha] .p50'))");
    fixture.until("/^[\\d.]+ m?s$/.test(text('#services [data-key=only-alpha] .p99'))");
    fixture.until_eq("text('#services [data-key=only-beta] .rate')", "0/s");
    let no_calls = "No calls at service ports in the last 10 s.";
    fixture.until_eq("text('#services [data-key=shared] .callers p')", no_calls);

    // Services without calls have no share of errors: they come last in both directions.
    let alpha_first = "only-alpha,only-gamma,only-beta,shared";
    let gamma_first = "only-gamma,only-alpha,only-beta,shared";
    let shared_first = "shared,only-alpha,only-beta,only-gamma";
    for (column, direction, order) in [
        ("rate", "descending", alpha_first),
        ("errors", "descending", gamma_first),
        ("errors", "ascending", alpha_first),
        ("hosts-of", "descending", shared_first),
    ] {
        enter(&fixture, &format!("#services .heads .{column} button"));
        fixture.until(&format!("one('.{column}[aria-sort={direction}]')"));
        fixture.until_eq(ORDER, order);
    }
    browser.reload();
    fixture.until_eq(ORDER, shared_first);

    enter(&fixture, "#services [data-key=only-alpha] .opener");
    let callers = "all('[data-key=only-alpha] .of-caller').map(cell => cell.textContent)";
    fixture.until_eq(callers, ["alpha host", "beta host"]);
    assert_readable(&fixture, || {});
    enter(&fixture, "[data-key=only-alpha] .callers > a");
    let lines = [
        "host:alpha service:only-alpha",
        "host:beta service:only-alpha",
        "host:beta service:only-gamma unhealthy",
    ];
    fixture.until_eq(LINES, &lines[..2]);
    browser.press(&[Key::Escape]);
    fixture.until_eq(LINES, lines);
    fixture.until_eq("all('#map tbody tr').length", 3);
    assert_readable(&fixture, || {});
    browser.click(".node[data-node='host:alpha']");
    fixture.until_eq(LINES, &lines[..1]);
    browser.click("#map .selected button");
    browser.click("#filter");
    browser.type_text("gamma");
    fixture.until_eq(LINES, &lines[2..]);
    browser.press(&[Key::Escape]);

    // Gossip over UDP keeps beta alive, but it cannot be asked.
    let beta = fixture.lab.host(1).ip;
    let rule = format!("ip rule add to {beta} ipproto tcp dport {GOSSIP_PORT} prohibit");
    fixture.lab.host(0).output(&Vec::from_iter(rule.split(' ')));
    fixture.until("/from 2 of 3 hosts · missing: beta \\(.+\\)/.test(text('#map summary'))");
    fixture.until_eq(LINES, &lines[..1]);
    browser.click("#map .windows [value='1h']");
    fixture.until("/last 1 h .* part of the window: alpha, gamma/.test(text('#map summary'))");
    fixture.assert_no_errors();
}

#[test]
fn service_with_a_failing_version_needs_attention() {
    let fixture = WebUiFixture::start(3, |lab, host| {
        let mut shop = checked_service("shop", 9600);
        shop["Service"]["Image"] = ["shop:1.0", "shop:1.0", "shop:1.1"][host].into();
        // Otherwise the errors end within a second.
        let agent = AgentBuilder::new(lab, host).env("SIDECAR_PROXY_AVOID_FAILING", "false");
        agent.services(&[shop, service("archive", 9601)])
    });
    fixture.open("#overview?window=10s");
    fixture.until_eq("text('.verdict')", "No problems found");
    let _client = Traffic::start(fixture.lab.host(1), (PROXY_IP, 9600).into(), 30);
    fixture.responders[2].set("/", MockResponse::status(500));
    fixture.until("/shop.*% of its calls failed in the last 10 s, at gamma/.test(text('[aria-label=\"Needs attention\"]'))");
    fixture.until(
        "Math.abs(parseFloat(text('[aria-label=\"Traffic of the cluster\"] .big')) - 30) < 4",
    );

    enter(&fixture, "[aria-label='Needs attention'] a");
    let rows = "all('[data-key=shop] .breakdown tbody tr')
        .map(row => [row.cells[0].textContent, row.cells[1].firstChild.textContent, Boolean(row.querySelector('.unhealthy'))].join(' '))";
    let expected = [
        " all true",
        "1.0 its instances false",
        "1.0 alpha false",
        "1.0 beta false",
        "1.1 its instances true",
        "1.1 gamma true",
    ];
    fixture.until_eq(rows, expected);
    assert_readable(&fixture, || {});
    fixture.eval("location.hash = '#services?window=10s'");
    fixture.until_eq(ORDER, "shop,archive");
    fixture.until_eq(
        "all('#services .calls-fail').map(mark => !mark.hidden)",
        [true, false],
    );
    fixture.eval("location.hash = '#map?window=10s'");
    fixture.until_eq("text('.node.failing .facts')", "calls fail");

    // Without figures, the overview does not say that all is well.
    fixture.eval("location.hash = '#overview'");
    fixture.browser.block(&["*/v2/traffic*"]);
    fixture
        .until("text('[aria-label=\"Needs attention\"]').includes('failing calls may be unseen')");
    fixture.until_eq("text('[aria-label=\"Traffic of the cluster\"] .big')", "–");
}

#[test]
fn calls_that_reach_no_instance_are_in_the_breakdown() {
    let fixture = WebUiFixture::single(&[checked_service("shop", 9600)]);
    fixture.open("#services?window=10m&open=shop");
    let _client = Traffic::start(fixture.lab.host(0), (PROXY_IP, 9600).into(), 30);
    let errors = "Object.fromEntries(all('.breakdown tbody tr')
        .map(row => [row.cells[1].firstChild.textContent, row.cells[3].textContent]))";
    fixture.until_eq(errors, json!({ "all": "0%", "alpha": "0%" }));

    run(fixture.lab.host(0), "drain shop").assert_prints(0, &[]);
    fixture.until("parseFloat(text('[data-key=shop] .errors')) > 30");
    fixture.until(&format!(
        "Math.abs(parseFloat({errors}.all) - parseFloat(text('[data-key=shop] .errors'))) < 10"
    ));
    fixture.until(&format!(
        "{errors}.alpha === '0%' && parseFloat({errors}['none, or unknown']) > 90"
    ));
    assert_readable(&fixture, || {});
    fixture.assert_no_errors();
}

#[test]
fn traffic_is_requested_only_while_it_is_visible() {
    let fixture = WebUiFixture::single(&[]);
    let browser = &fixture.browser;
    // No request may start during two periods of refresh.
    let expect_silence = || {
        let start = fixture.eval("performance.now()");
        fixture.until(&format!("performance.now() > {start} + 5000"));
        let late = format!("{REQUESTS}.filter(entry => entry.startTime > {start})");
        assert_eq!(fixture.eval(&late), json!([]));
    };
    let expect_requests = || {
        let before = fixture.eval(&format!("{REQUESTS}.length"));
        fixture.until(&format!("{REQUESTS}.length >= {before} + 2"));
    };
    fixture.open("#map");
    expect_requests();
    browser.set_hidden(true);
    fixture.until("document.hidden");
    expect_silence();
    browser.set_hidden(false);
    expect_requests();
    browser.type_text("3");
    fixture.until("one('#map').hidden");
    expect_silence();

    // Figures that cannot be refreshed are removed.
    browser.type_text("6");
    let has_figures = "text('#map .coverage p').includes('from 1 of 1 host')";
    fixture.until(has_figures);
    browser.block(&["*/v2/traffic*"]);
    let missing = "No traffic figures: the agent cannot be reached";
    fixture.until_eq("text('#map .coverage p')", missing);
    browser.block(&[]);
    fixture.until(has_figures);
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
    let fixture = WebUiFixture::single(&[service("a", 9600), service("b", 9601)]);
    let browser = &fixture.browser;
    fixture.open("#hosts");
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
    browser.type_text("6");
    let lines = [
        "service:a service:a",
        "service:a service:b",
        "service:b service:a",
        "unknown:<img src=x> service:b idle",
    ];
    fixture.until_eq(LINES, lines);
    fixture.until_eq("text('.graph .idle text')", "8 open");
    fixture.until_eq(
        "all('#map .coverage li').map(note => note.textContent.split(':')[0]).join()",
        "Trouble,Counted only part of the window,Latency unknown,Callers unknown",
    );
    let places = "all('.node').map(node => node.getAttribute('transform'))";
    let before = fixture.eval(places);
    set_calls(calls(900, 2));
    fixture.until_eq("text('[data-node=\"service:a\"] .facts')", "900/s");
    assert_eq!(fixture.eval(places), before);
    enter(&fixture, ".node[data-kind=unknown]");
    fixture.until_eq(LINES, &lines[3..]);
    assert_eq!(fixture.eval("document.images.length"), 0);

    // Sorted rows stay in place while one of them has the focus.
    fixture.eval("location.hash = '#services?sort=-rate'");
    fixture.until_eq(ORDER, "a,b");
    enter(&fixture, "[data-key=b] .opener");
    fixture.until("text('.callers p').includes('50% of the requests')");
    set_calls(calls(5, 700));
    fixture.until_eq("text('[data-key=b] .rate')", "700/s");
    assert_eq!(fixture.eval(ORDER), "a,b");
    browser.click("#filter");
    fixture.until_eq(ORDER, "b,a");

    let many = (0..5000).map(|line| {
        let (host, service) = (line / 50, line % 500);
        json!([
            "host",
            format!("host-{host}"),
            format!("service-{service}"),
            line
        ])
    });
    set_calls(many.collect());
    fixture.eval("location.hash = '#map'");
    fixture.until("/The busiest \\d+ of 5,000 dependencies/.test(text('#map .view-head'))");
    fixture.until(&format!(
        "{LINES}.includes('host:host-99 service:service-499')"
    ));
    fixture.assert_no_errors();
}
