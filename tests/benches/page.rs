//! Time to first paint of the web UI, and frame times for keyboard input and scrolling, in a headless Chromium:
//! `cargo bench -p blackbox --bench page`.
//!
//! The first paint is compared with that of a page with a single word. Frames are measured with 1,000 services of 10
//! instances each.
#![allow(clippy::print_stdout, clippy::unwrap_used)]

#[cfg(target_os = "linux")]
mod figures {
    use std::time::Duration;

    use blackbox::{API_PORT, Agent, AgentBuilder, Browser, Lab, eventually};
    use serde_json::{Value, json};

    const SERVICES: usize = 1000;
    const INSTANCES: usize = 10;
    const ROUNDS: usize = 15;
    const RENDERED: Duration = Duration::from_secs(60);

    /// Types a letter and deletes another, and measures from each to the end of the frame that shows it.
    const FILTER: &str = "
        const filter = document.querySelector('#filter');
        const frame = () => new Promise(done => requestAnimationFrame(() => {
            // Behind the callbacks of this frame the page is laid out; then a message is next.
            const { port1, port2 } = new MessageChannel();
            port1.onmessage = done;
            port2.postMessage(0);
        }));
        return (async () => {
            const all = [];
            for (const text of ['s', 'se', 'service-01', 'service-012', 'host-3', '', 'status:alive', 'host-3 service-09', '']) {
                await frame();
                const start = performance.now();
                filter.value = text;
                filter.dispatchEvent(new Event('input', { bubbles: true }));
                await frame();
                document.body.offsetHeight;
                all.push(performance.now() - start);
            }
            return all;
        })();
    ";

    /// Scrolls through the list and measures the work of each frame.
    const SCROLL: &str = "
        const frame = () => new Promise(done => requestAnimationFrame(() => {
            const { port1, port2 } = new MessageChannel();
            port1.onmessage = done;
            port2.postMessage(0);
        }));
        return (async () => {
            const all = [];
            const high = document.documentElement.scrollHeight;
            for (let step = 0; step < 20; step++) {
                const start = performance.now();
                scrollTo(0, high * ((step * 7) % 20) / 20);
                await frame();
                document.body.offsetHeight;
                all.push(performance.now() - start);
            }
            scrollTo(0, 0);
            return all;
        })();
    ";

    fn median(mut all: Vec<f64>) -> f64 {
        all.sort_by(f64::total_cmp);
        all[all.len() / 2]
    }

    /// Median time to the first contentful paint of a URL, in milliseconds.
    fn first_paint(browser: &Browser, url: &str) -> f64 {
        let paint = |_| {
            browser.open("about:blank");
            browser.open(url);
            let script = "return performance.getEntriesByName('first-contentful-paint')[0]?.startTime ?? null";
            let paint = browser.wait("the first paint", RENDERED, script);
            paint.as_f64().unwrap()
        };
        median((0..ROUNDS).map(paint).collect())
    }

    /// Median of the times that a script returns in several rounds, in milliseconds.
    fn frames(browser: &Browser, script: &str) -> f64 {
        let rounds = (0..ROUNDS).flat_map(|_| {
            let times = browser.run(script, &[]);
            let times = times.as_array().cloned().unwrap_or_default();
            times.iter().filter_map(Value::as_f64).collect::<Vec<_>>()
        });
        median(rounds.collect())
    }

    fn services() -> Vec<Value> {
        let all = (0..SERVICES).flat_map(|service| (0..INSTANCES).map(move |host| (service, host)));
        all.map(|(service, host)| {
            json!({
                "Service": {
                    "Name": format!("service-{service:04}"), "Hostname": format!("host-{host}"),
                    "Ports": [{ "Type": "tcp", "Port": 10_000 + service, "IP": "10.88.0.9" }],
                },
                "Check": { "Type": "AlwaysSuccessful" },
            })
        })
        .collect()
    }

    fn alive(agent: &Agent) -> Result<(), String> {
        let alive = agent.metrics("sidecar_catalog_instances{status=\"Alive\"}")?;
        let alive: f64 = alive.values().sum();
        (alive >= (SERVICES * INSTANCES) as f64)
            .then_some(())
            .ok_or_else(|| format!("{alive} instances are alive"))
    }

    pub(super) fn print() {
        let lab = Lab::alone(&["alpha"]);
        let agent = AgentBuilder::new(&lab, 0).services(&services()).launch();
        eventually("all instances are alive", RENDERED, || alive(&agent));
        let browser = Browser::start(&lab, 0);
        let word = first_paint(&browser, "data:text/html,word");
        let page = format!("http://127.0.0.1:{API_PORT}/ui/#services");
        let paint = first_paint(&browser, &page);
        println!(
            "first paint: {paint:.0} ms; of a page with one word {word:.0} ms, ratio {:.1}",
            paint / word
        );
        let listed =
            format!("return document.querySelectorAll('#services .fold').length === {SERVICES}");
        browser.wait("all services are listed", RENDERED, &listed);
        println!(
            "from a key to the frame: {:.0} ms",
            frames(&browser, FILTER)
        );
        println!("a frame of scrolling: {:.0} ms", frames(&browser, SCROLL));
    }
}

fn main() {
    #[cfg(target_os = "linux")]
    figures::print();
}
