//! The web UI in a real browser, on a host of a real cluster. A browser is expensive, so related scenarios share one.

mod appearance;
mod changes;
mod checks;
mod conditions;
mod containers;
mod explanation;
mod interaction;
mod outages;
mod problems;
mod size;
mod traffic;

use std::time::Duration;

use blackbox::{API_PORT, Agent, AgentBuilder, Browser, Lab, Responder, eventually};
use serde::Serialize;
use serde_json::{Value, json};

use crate::fixtures::{
    check::equals,
    cluster::{PORT, checked_service, on_all},
};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
/// Timeout for a change to appear. Most take less than a second; the machine may be busy.
const RENDERED: Duration = Duration::from_secs(60);

/// Functions for all expressions: the first element for a selector, all of them, their text, and the lines that need
/// attention.
const PRELUDE: &str = "
    const one = selector => document.querySelector(selector);
    const all = selector => [...document.querySelectorAll(selector)];
    const text = selector => one(selector)?.textContent ?? '';
    const visibleText = selector => one(selector)?.innerText ?? '';
    const attention = () => all('[aria-label=\"Needs attention\"] li').map(line => line.innerText);
    const visibleTexts = selector => all(selector).map(element => element.innerText);
";

/// Agents with their services, and a browser on the first host.
struct WebUiFixture {
    browser: Browser,
    agents: Vec<Agent>,
    responders: Vec<Responder>,
    lab: Lab,
}

impl WebUiFixture {
    /// Starts an agent on each of the first hosts.
    fn start(hosts: usize, agent: impl Fn(&Lab, usize) -> AgentBuilder<'_>) -> Self {
        let lab = Lab::new(&NAMES[..hosts]);
        let responders = Responder::on_each(&lab, PORT);
        let agents = Vec::from_iter((0..hosts).map(|host| agent(&lab, host).start()));
        on_all("the cluster has formed", &agents, |agent| {
            agent.expect_members(&NAMES[..hosts])
        });
        Self {
            browser: Browser::start(&lab, 0),
            agents,
            responders,
            lab,
        }
    }

    /// One host with these services.
    fn single(services: &[Value]) -> Self {
        Self::start(1, |lab, host| {
            AgentBuilder::new(lab, host).services(services)
        })
    }

    /// Three hosts, each with its [`services`].
    fn cluster() -> Self {
        Self::start(3, |lab, host| {
            AgentBuilder::new(lab, host).services(&services(host))
        })
    }

    /// Opens a section of the first host's page.
    fn open(&self, section: &str) {
        let url = format!("http://127.0.0.1:{API_PORT}/ui/{section}");
        self.browser.open(&url);
        // It loads again if a container has started meanwhile.
        self.until("one('#tabs a') !== null");
    }

    /// Opens a section, and waits until the page has the four services of
    /// [`WebUiFixture::cluster`].
    fn open_cluster(&self, section: &str) {
        self.open(section);
        self.until("visibleText('#live').trim() === 'live' && text('#tabs a[href^=\"#services\"] b') === '4'");
    }

    /// Returns the value of a JavaScript expression, which may use the [`PRELUDE`].
    fn eval(&self, expression: &str) -> Value {
        self.browser
            .run(&format!("{PRELUDE} return {expression}"), &[])
    }

    /// Waits until an expression is neither null nor false, and returns its value.
    fn until(&self, expression: &str) -> Value {
        let script = format!("{PRELUDE} return {expression}");
        self.browser.wait(expression, RENDERED, &script)
    }

    /// Waits until an expression has this value.
    fn until_eq(&self, expression: &str, expected: impl Serialize) {
        let expected = json!(expected);
        eventually(expression, RENDERED, || {
            equals(&self.eval(expression), &expected)
        });
    }

    #[track_caller]
    fn assert_fits_window(&self) {
        let too_wide = "document.documentElement.scrollWidth <= innerWidth || all('body *')
            .filter(element => element.getBoundingClientRect().right > innerWidth)
            .slice(0, 5).map(element => element.outerHTML.slice(0, 200))";
        assert_eq!(self.eval(too_wide), true, "{}", self.eval("location.hash"));
    }

    #[track_caller]
    fn assert_no_errors(&self) {
        assert_eq!(self.browser.errors(), [""; 0]);
    }
}

/// The services of a host: a shared one, and one of its own.
fn services(host: usize) -> Vec<Value> {
    let own = checked_service(&format!("only-{}", NAMES[host]), [9601, 9602, 9603][host]);
    vec![checked_service("shared", 9600), own]
}

#[test]
fn page_is_themed_readable_and_navigable() {
    let fixture = WebUiFixture::cluster();
    for scenario in [
        appearance::theme_follows_system_until_chosen,
        appearance::sections_are_readable,
        interaction::url_keeps_section_and_filter,
        interaction::keyboard_reaches_filter_service_and_instance,
        conditions::services_are_down_as_the_table_says,
        conditions::page_shows_the_verdict_whatever_the_instances_are,
    ] {
        fixture.browser.resize(1280, 900);
        fixture.browser.set_colour_scheme("light");
        scenario(&fixture);
    }
}
