//! A headless Chromium on a host, driven through WebDriver as a user would.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use serde_json::{Value, json};

use crate::{
    Lab, Process,
    host::Host,
    http::{Request, Response},
    tools,
    wait::{eventually, pause},
};

/// Port of the driver on its host.
const DRIVER_PORT: u16 = 9515;
/// A browser starts in a second, but takes much longer on a busy machine.
const START: Duration = Duration::from_secs(90);
/// Timeout of a single command. The first one also waits for the start of the renderer.
const COMMAND: Duration = Duration::from_secs(120);
/// Key of element references in the WebDriver protocol.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// A key on the keyboard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names of the keys")]
pub enum Key {
    Char(char),
    Tab,
    Enter,
    Escape,
}

impl Key {
    /// Its WebDriver code point.
    fn value(self) -> char {
        match self {
            Self::Char(char) => char,
            Self::Tab => '\u{e004}',
            Self::Enter => '\u{e007}',
            Self::Escape => '\u{e00c}',
        }
    }
}

/// A running browser with one window.
#[derive(Debug)]
pub struct Browser {
    host: Arc<Host>,
    session: String,
    /// Dropped after the session, which it must still close.
    _driver: Process,
}

impl Browser {
    /// Starts a browser on a host, 1280 by 900 pixels, with the light colour scheme.
    ///
    /// # Panics
    /// When Chromium or its driver is not installed or does not start.
    pub fn start(lab: &Lab, host: usize) -> Self {
        let chromium = tools::require("chromium").display().to_string();
        // A new interface gets its link-local address after a second or two. Chromium then aborts all requests with
        // ERR_NETWORK_CHANGED, and a page that was loading starts again, without what a test has done to it.
        eventually("the host has all its addresses", START, || {
            let listed = lab.host(host).output(&["ip", "address", "show", "eth0"]);
            let is_settled = listed.contains("fe80:") && !listed.contains("tentative");
            is_settled.then_some(()).ok_or(listed)
        });
        let title = format!("browser-{}", lab.host(host).name);
        let driver = lab.spawn(
            host,
            &title,
            &["chromedriver", &format!("--port={DRIVER_PORT}")],
        );
        let mut browser = Self {
            host: Arc::clone(lab.host(host)),
            session: String::new(),
            _driver: driver,
        };
        eventually("the browser's driver responds", START, || {
            browser.try_command("GET", "/status", &Value::Null)
        });
        let profile = lab.dir().join(&title);
        let arguments = [
            "--headless=new",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-background-networking",
            "--disable-component-update",
            "--no-first-run",
            // Half of the CPU time of a start goes to the pages of the browser's own toolbar, and to unused processes.
            "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,SpareRendererForSitePerProcess,OptimizationHints",
            "--disable-software-rasterizer",
            "--disable-extensions",
            &format!("--user-data-dir={}", profile.display()),
        ];
        let capabilities = json!({ "capabilities": { "alwaysMatch": {
            "goog:loggingPrefs": { "browser": "ALL" },
            "goog:chromeOptions": { "binary": chromium, "args": arguments },
        }}});
        let response = browser.command("POST", "/session", &capabilities);
        let session = response["sessionId"].as_str().expect("a session has an ID");
        browser.session = format!("/session/{session}");
        browser.resize(1280, 900);
        browser.set_colour_scheme("light");
        browser
    }

    /// Loads a URL and returns when the page and its scripts are loaded.
    ///
    /// # Panics
    /// When the browser cannot load it.
    pub fn open(&self, url: &str) {
        self.in_session("POST", "/url", &json!({ "url": url }));
    }

    /// Reloads the page.
    pub fn reload(&self) {
        self.in_session("POST", "/refresh", &json!({}));
    }

    /// Goes back in the history.
    pub fn back(&self) {
        self.in_session("POST", "/back", &json!({}));
    }

    /// Runs the body of a function in the page with these `arguments`, and returns its result. Awaits a promise.
    ///
    /// # Panics
    /// When it throws.
    pub fn run(&self, body: &str, arguments: &[Value]) -> Value {
        let script = json!({ "script": body, "args": arguments });
        self.in_session("POST", "/execute/sync", &script)
    }

    /// Runs a script until it returns a truthy value, and returns that value. The panic message has the last content of
    /// the page.
    ///
    /// # Panics
    /// When it does not `within` the time given.
    pub fn wait(&self, goal: &str, within: Duration, body: &str) -> Value {
        let start = Instant::now();
        loop {
            let result = self.run(body, &[]);
            if !matches!(result, Value::Null | Value::Bool(false)) {
                return result;
            }
            assert!(
                start.elapsed() < within,
                "not within {within:?}: {goal}; page: {}; errors: {:?}",
                self.run("return document.body.innerText", &[]),
                self.errors()
            );
            thread::sleep(pause(start));
        }
    }

    /// Clicks in the middle of the first element that matches a CSS selector.
    ///
    /// # Panics
    /// When there is none, or another element covers it.
    pub fn click(&self, selector: &str) {
        let by = json!({ "using": "css selector", "value": selector });
        let element = self.in_session("POST", "/element", &by);
        let element = element[ELEMENT].as_str().expect("an element has an ID");
        self.in_session("POST", &format!("/element/{element}/click"), &json!({}));
    }

    /// Presses keys in order, in the focused element.
    pub fn press(&self, keys: &[Key]) {
        let strokes: Vec<_> = keys
            .iter()
            .flat_map(|key| {
                let value = key.value().to_string();
                ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": value }))
            })
            .collect();
        let keyboard = json!({ "type": "key", "id": "keyboard", "actions": strokes });
        self.in_session("POST", "/actions", &json!({ "actions": [keyboard] }));
    }

    /// Types a text into the focused element.
    pub fn type_text(&self, input: &str) {
        let keys: Vec<_> = input.chars().map(Key::Char).collect();
        self.press(&keys);
    }

    /// Pastes the clipboard into the focused element.
    pub fn paste(&self) {
        let event = json!({ "type": "keyDown", "commands": ["paste"] });
        self.devtools("Input.dispatchKeyEvent", &event);
    }

    /// Resizes the viewport, in pixels.
    pub fn resize(&self, width: u32, height: u32) {
        let size =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", &size);
    }

    /// Minimizes the window, which hides the page, or shows it again.
    pub fn set_hidden(&self, is_hidden: bool) {
        let action = if is_hidden { "minimize" } else { "maximize" };
        self.in_session("POST", &format!("/window/{action}"), &json!({}));
    }

    /// Emulates the preferred colour scheme `light` or `dark`.
    pub fn set_colour_scheme(&self, scheme: &str) {
        let feature = json!({ "name": "prefers-color-scheme", "value": scheme });
        self.devtools(
            "Emulation.setEmulatedMedia",
            &json!({ "features": [feature] }),
        );
    }

    /// Blocks requests to URLs that match one of these patterns, with `*` as a wildcard. An empty list allows all.
    pub fn block(&self, urls: &[&str]) {
        self.devtools("Network.enable", &json!({}));
        self.devtools("Network.setBlockedURLs", &json!({ "urls": urls }));
    }

    /// Errors that the browser logged since the last call: of scripts, and violations of the page's security policy.
    /// Failed connections to an agent are not included.
    pub fn errors(&self) -> Vec<String> {
        let log = self.in_session("POST", "/se/log", &json!({ "type": "browser" }));
        let entries = log.as_array().into_iter().flatten();
        let severe = entries.filter(|entry| entry["level"] == "SEVERE");
        let messages = severe.map(|entry| entry["message"].to_string());
        messages
            .filter(|line| !line.contains("net::ERR_"))
            .collect()
    }

    fn devtools(&self, command: &str, parameters: &Value) {
        let command = json!({ "cmd": command, "params": parameters });
        self.in_session("POST", "/goog/cdp/execute", &command);
    }

    fn in_session(&self, method: &str, path: &str, body: &Value) -> Value {
        self.command(method, &format!("{}{path}", self.session), body)
    }

    fn command(&self, method: &str, path: &str, body: &Value) -> Value {
        self.try_command(method, path, body)
            .unwrap_or_else(|error| panic!("{method} {path} {body}: {error}"))
    }

    fn try_command(&self, method: &str, path: &str, body: &Value) -> Result<Value, String> {
        let response = self
            .exchange(method, path, body)
            .map_err(|error| error.to_string())?;
        let document: Value = serde_json::from_str(&response.body)
            .map_err(|error| format!("{error}: {}", response.body))?;
        if response.status == 200 {
            return Ok(document["value"].clone());
        }
        let error = &document["value"];
        Err(format!("{}: {}", error["error"], error["message"]))
    }

    fn exchange(&self, method: &str, path: &str, body: &Value) -> io::Result<Response> {
        let driver = SocketAddr::from((Ipv4Addr::LOCALHOST, DRIVER_PORT));
        let stream = self.host.connect(driver)?;
        stream.set_read_timeout(Some(COMMAND))?;
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        let request = Request {
            method,
            path,
            // The driver rejects requests with another host name.
            headers: &[("Host", "localhost"), ("Content-Type", "application/json")],
            body: &body,
        };
        Response::read(stream, &request)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // The driver ends the browser. The lab ends the rest.
        let _ = self.try_command("DELETE", &self.session, &Value::Null);
    }
}
