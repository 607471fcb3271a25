//! The steps of `explain` on the page.

use blackbox::{AgentBuilder, Browser, GOSSIP_PORT, Key, Lab, Responder, eventually, sidecar};
use serde_json::{Value, json};

use super::{NAMES, SHOWN, page, target};

/// Waits until the explanation below `root` has this text, and returns its steps as pairs of state and name.
fn steps(browser: &Browser, root: &str, text: &str) -> Value {
    let script = format!(
        "const box = document.querySelector('{root} > .explanation'); \
         return box?.innerText.includes({text:?}) && [...box.querySelectorAll('li')] \
             .map(step => [step.dataset.state, step.firstChild.lastChild.textContent])"
    );
    browser.wait(&format!("{root} says {text}"), SHOWN, &script)
}

#[test]
fn tunneled_endpoints_with_one_address_have_their_own_figures() {
    let lab = Lab::new(&NAMES);
    let _services = Responder::on_each(&lab, 8300);
    let host = lab.host(0);
    let key = host.said(&[&sidecar().display().to_string(), "keygen"]);
    // As containers of different hosts, both instances have the same address.
    let mut cart = target("cart", 9600);
    cart["Service"]["Ports"][0]["IP"] = json!("10.99.0.2");
    let agents = [0, 1, 2].map(|number| {
        let address = ["ip", "address", "add", "10.99.0.2/32", "dev", "lo"];
        lab.host(number).said(&address);
        AgentBuilder::new(&lab, number)
            .env("SIDECAR_GOSSIP_KEY", key.trim())
            .env("SIDECAR_PRIVATE", "true")
            .services(&Vec::from_iter((number > 0).then(|| cart.clone())))
            .start()
    });
    let names =
        [1, 2].map(|peer| format!("10.99.0.2:8300 via {}:{GOSSIP_PORT}", lab.host(peer).ip));
    eventually("each endpoint has its series", SHOWN, || {
        host.try_said(&["curl", "-sf", "http://192.168.168.168:9600/"])?;
        let series = agents[0].metrics("sidecar_proxy_endpoint_connections_total")?;
        let is_used = |name| {
            series
                .iter()
                .any(|(labels, count)| labels.contains(name) && *count > 0.0)
        };
        names
            .iter()
            .all(is_used)
            .then_some(())
            .ok_or_else(|| format!("{series:?}"))
    });
    let browser = Browser::start(&lab, 0);
    browser.resize(1280, 900);
    browser.open(&page("#routes?open=9600"));
    let shown = browser.wait(
        "both endpoints have figures",
        SHOWN,
        "const rows = [...document.querySelectorAll('.endpoints tbody tr')]; \
         return rows.length === 2 && rows.every(row => row.cells[4].innerText.endsWith('/s')) \
             && rows.map(row => row.cells[0].innerText)",
    );
    assert_eq!(shown, json!(names));
    browser.open(&page("#services?open=cart"));
    let is_open = "return document.querySelector('.reasons') !== null";
    browser.wait("the service is open", SHOWN, is_open);
    browser.click(".reasons summary");
    steps(&browser, ".reasons", "through a tunnel to");
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn the_page_shows_the_steps_of_the_command() {
    let lab = Lab::new(&["alpha"]);
    let _services = Responder::on_each(&lab, 8300);
    let agent = AgentBuilder::new(&lab, 0)
        .services(&[target("cart", 9600)])
        .start();
    let program = sidecar().display().to_string();
    let browser = Browser::start(&lab, 0);
    browser.resize(1280, 900);
    browser.open(&page("#services?open=cart"));
    browser.wait(
        "the service is open",
        SHOWN,
        "return document.querySelector('.reasons') !== null",
    );
    browser.click(".reasons summary");
    steps(&browser, ".reasons", ": routed on alpha");

    assert!(
        agent
            .host
            .run(&[&program, "drain", "cart"])
            .status
            .success()
    );
    let displayed = steps(&browser, ".reasons", "it was drained");
    let output = agent.host.run(&[&program, "explain", "cart", "--json"]);
    let explanation: Value = serde_json::from_slice(&output.stdout).unwrap();
    let printed = explanation["parts"][0]["steps"].as_array().unwrap();
    let pairs = printed
        .iter()
        .map(|step| json!([step["state"], step["step"]]));
    assert_eq!(displayed, pairs.collect::<Value>());
    browser.click("#services .instances .id");
    assert_eq!(
        steps(&browser, ".detail .wide", "it was drained"),
        displayed
    );

    // The command arrives in the clipboard.
    browser.click(".reasons button");
    browser.wait(
        "the command is copied",
        SHOWN,
        "return document.querySelector('.reasons button').innerText === 'Copied'",
    );
    browser.click("#filter");
    browser.paste();
    let pasted = browser.run("return document.querySelector('#filter').value", &[]);
    let command = printed.iter().find_map(|step| step["command"].as_str());
    assert_eq!(pasted.as_str(), command);

    browser.press(&[Key::Escape]);
    browser.type_text("crat");
    let unknown = steps(&browser, "#services", "sidecar explain cart");
    assert_eq!(unknown, json!([["failed", "record"]]));
    browser.resize(360, 740);
    let is_narrow = "return document.documentElement.scrollWidth <= innerWidth";
    assert_eq!(browser.run(is_narrow, &[]), true);

    browser.press(&[Key::Escape]);
    browser.type_text("<img/src>");
    steps(&browser, "#services", "\"<img/src>\": not routed");
    assert_eq!(browser.run("return document.images.length", &[]), 0);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
