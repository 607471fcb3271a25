//! The steps of `explain` on the page.

use blackbox::{AgentBuilder, Browser, Key, Lab, Responder, sidecar};
use serde_json::{Value, json};

use super::{SHOWN, page, target};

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
