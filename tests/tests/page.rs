//! The web UI in a real browser, on a host of a real cluster.

mod explanation;
mod look;
mod problems;
mod size;
mod traffic;
mod use_of_it;

use std::{fs, time::Duration};

use blackbox::{API_PORT, Agent, AgentBuilder, Browser, Lab, Responder, eventually};
use serde_json::{Value, json};

const NAMES: [&str; 3] = ["alpha", "beta", "gamma"];
/// Timeout for a change to appear. It takes less than a second; the machine may be busy.
const SHOWN: Duration = Duration::from_secs(20);

fn target(name: &str, service_port: u16) -> Value {
    json!({
        "Service": {
            "Name": name, "Image": format!("registry.lab/{name}:1.2.3"),
            "Ports": [{ "Type": "tcp", "Port": 8300, "ServicePort": service_port }],
        },
        "Check": { "Type": "HttpGet", "Args": "http://127.0.0.1:8300/health", "Interval": "500ms" },
    })
}

/// Three hosts with one service each and a shared one, and a browser on the first.
struct Site {
    browser: Browser,
    agents: Vec<Agent>,
    services: Vec<Responder>,
    lab: Lab,
}

impl Site {
    fn start() -> Self {
        let lab = Lab::new(&NAMES);
        let services = Responder::on_each(&lab, 8300);
        let agents: Vec<_> = (0..NAMES.len())
            .map(|host| {
                // Separate state directories, so that no agent restores the drains of another host or test.
                let state = lab.dir().join(format!("state-{}", NAMES[host]));
                fs::create_dir(&state).expect("the lab's directory can be written to");
                AgentBuilder::new(&lab, host)
                    .services(&targets(host))
                    .env("SIDECAR_STATE_DIR", &state.display().to_string())
                    .start()
            })
            .collect();
        eventually("the cluster has formed", SHOWN, || {
            agents.iter().try_for_each(|it| it.expect_members(&NAMES))
        });
        let browser = Browser::start(&lab, 0);
        Self {
            browser,
            agents,
            services,
            lab,
        }
    }

    /// Opens a section of the first host's page and waits until it shows all six instances.
    fn open(&self, section: &str) {
        self.browser.open(&page(section));
        self.browser.wait(
            "the page is live and shows all instances",
            SHOWN,
            "return document.querySelector('#live').innerText.trim() === 'live' \
             && document.querySelector('#tabs a[href^=\"#services\"] b').innerText === '4'",
        );
    }
}

/// Scenarios without changes to the cluster share one.
#[test]
fn a_quiet_cluster_is_read_in_all_ways() {
    let site = Site::start();
    for scenario in [
        look::colours_follow_the_system_until_somebody_chooses,
        look::small_windows_need_no_scrolling_aside_and_texts_can_be_read,
        use_of_it::what_is_looked_at_stays_in_the_address,
        use_of_it::everything_is_reached_by_keyboard,
    ] {
        site.browser.resize(1280, 900);
        site.browser.prefer_colours("light");
        scenario(&site);
    }
}

/// The services of a host.
fn targets(host: usize) -> Vec<Value> {
    let own = format!("only-{}", NAMES[host]);
    let port = 9601 + u16::try_from(host).expect("three hosts");
    vec![target("shared", 9600), target(&own, port)]
}

/// URL of a section of the page, from the agent on the browser's host.
fn page(section: &str) -> String {
    format!("http://127.0.0.1:{API_PORT}/ui/{section}")
}
