//! Headless Chromium, driven by WebDriver. One browser runs at a time.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::Command;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use serde_json::{Value, json};

use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::wait::poll;
use crate::support::web::{request_text, send};
use crate::support::{LineClient, wait_until};

const BROWSER_TIMEOUT: Duration = Duration::from_secs(40);
const FLAGS: &str = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
    --disable-component-update --disable-sync --disable-dev-shm-usage --window-size=1280,1000";

pub(crate) struct Browser {
    driver: TestProcess,
    port: u16,
    /// The URL path of the WebDriver session.
    session: String,
    _files: tempfile::TempDir,
    _turn: MutexGuard<'static, ()>,
}

fn find_program(name: &str) -> PathBuf {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let found = std::env::split_paths(&path).map(|directory| directory.join(name)).find(|path| path.is_file());
    found.unwrap_or_else(|| panic!("{name} is not in PATH"))
}

impl Browser {
    pub(crate) fn start() -> Browser {
        static TURN: Mutex<()> = Mutex::new(());
        let chromium = find_program("chromium");
        let turn = TURN.lock().unwrap_or_else(PoisonError::into_inner);
        let port = free_port();
        let files = tempfile::tempdir().unwrap();
        let mut driver = Command::new(find_program("chromedriver"));
        let driver =
            TestProcess::spawn(driver.arg(format!("--port={port}")).env("TMPDIR", files.path()).process_group(0));
        wait_until("chromedriver to listen", || LineClient::connect(port).is_ok());
        let mut browser = Browser { driver, port, session: "/session".into(), _files: files, _turn: turn };
        // Chromium refuses to run as root unless its sandbox is disabled.
        let flags: Vec<_> = FLAGS.split(' ').chain(geteuid().is_root().then_some("--no-sandbox")).collect();
        let wanted = json!({
            "goog:chromeOptions": {"binary": chromium, "args": flags},
            "goog:loggingPrefs": {"browser": "ALL", "performance": "ALL"},
        });
        let session = browser.post("", json!({"capabilities": {"alwaysMatch": wanted}}));
        browser.session = format!("/session/{}", session["sessionId"].as_str().unwrap());
        browser
    }

    fn call(&self, method: &str, path: &str, body: &str) -> Result<Value, Value> {
        let mut stream = send(self.port, request_text(&format!("{method} {}{path}", self.session), &[], body));
        stream.socket().set_read_timeout(Some(BROWSER_TIMEOUT)).unwrap();
        let status = stream.head().status;
        let mut values = serde_json::Deserializer::from_reader(stream.0).into_iter::<Value>();
        let value = values.next().unwrap().unwrap()["value"].take();
        if status == 200 { Ok(value) } else { Err(value["message"].clone()) }
    }

    pub(crate) fn post(&self, path: &str, body: Value) -> Value {
        self.call("POST", path, &body.to_string()).unwrap_or_else(|error| panic!("{path}: {error}"))
    }

    /// Evaluates a JavaScript expression, awaiting it if it is a promise.
    pub(crate) fn eval(&self, expression: &str) -> Value {
        self.post("/execute/sync", json!({"script": format!("return {expression}"), "args": []}))
    }

    pub(crate) fn devtools(&self, command: &str, params: Value) {
        self.post("/goog/cdp/execute", json!({"cmd": command, "params": params}));
    }

    pub(crate) fn emulate(&self, feature: &str, value: &str) {
        self.devtools("Emulation.setEmulatedMedia", json!({"features": [{"name": feature, "value": value}]}));
    }

    pub(crate) fn window(&self) -> Value {
        self.call("GET", "/window", "").unwrap()
    }

    pub(crate) fn switch_to(&self, window: &Value) {
        self.post("/window", json!({"handle": window}));
    }

    /// Retries `attempt` until it succeeds. On timeout, panics with the page's text and console log.
    fn retry(&self, what: &str, attempt: impl FnMut() -> Result<Value, Value>) {
        if let Err(last) = poll(BROWSER_TIMEOUT, attempt) {
            panic!("{what}: {last}\n{}\n{:?}", self.text("body"), self.log("browser"));
        }
    }

    pub(crate) fn until(&self, condition: &str) {
        self.retry(condition, || Some(self.eval(condition)).filter(|value| value == true).ok_or(json!(false)));
    }

    pub(crate) fn text(&self, selector: &str) -> String {
        self.eval(&format!("document.querySelector({}).innerText", json!(selector))).as_str().unwrap().to_owned()
    }

    /// Waits until a visible element has this text in it.
    pub(crate) fn wait_for_text(&self, selector: &str, text: &str) {
        let has_text = format!("it => it.checkVisibility() && it.textContent.includes({})", json!(text));
        self.until(&format!("[...document.querySelectorAll({})].some({has_text})", json!(selector)));
    }

    pub(crate) fn wait_for_absence(&self, selector: &str) {
        self.until(&format!("!document.querySelector({})", json!(selector)));
    }

    fn act(&self, selector: &str, action: &str, body: &Value) {
        self.retry(selector, || {
            let found =
                self.call("POST", "/element", &json!({"using": "css selector", "value": selector}).to_string())?;
            let id = found["element-6066-11e4-a52e-4f735466cecf"].as_str().unwrap();
            self.call("POST", &format!("/element/{id}/{action}"), &body.to_string())
        });
    }

    pub(crate) fn click(&self, selector: &str) {
        self.act(selector, "click", &json!({}));
    }

    pub(crate) fn press(&self, selector: &str, keys: &str) {
        self.act(selector, "value", &json!({"text": keys}));
    }

    pub(crate) fn fill(&self, selector: &str, text: &str) {
        self.act(selector, "clear", &json!({}));
        self.press(selector, text);
    }

    /// Returns the browser's log messages of this kind since the last call.
    fn log(&self, kind: &str) -> Vec<String> {
        let entries = self.post("/se/log", json!({"type": kind}));
        entries.as_array().unwrap().iter().map(|entry| entry["message"].as_str().unwrap().to_owned()).collect()
    }

    /// Asserts that since the last call the console has had only `expected` messages, and requests have gone only to
    /// `address`.
    pub(crate) fn assert_quiet(&self, address: &str, expected: &[&str]) {
        let mut console = self.log("browser");
        console.retain(|message| !expected.iter().any(|part| message.contains(part)));
        assert_eq!(console, [""; 0]);
        let mut requests = 0;
        for entry in self.log("performance") {
            let entry: Value = serde_json::from_str(&entry).unwrap();
            let params = &entry["message"]["params"];
            // The browser's own start page does not count.
            if params["documentURL"].as_str().is_some_and(|page| page.contains(address)) {
                let url = params["request"]["url"].as_str().unwrap();
                assert_eq!(url.split('/').nth(2).and_then(|host| host.rsplit('@').next()), Some(address), "{url}");
                requests += 1;
            }
        }
        assert_ne!(requests, 0, "requests are recorded");
    }

    /// Runs axe-core in both colour schemes.
    pub(crate) fn assert_accessible(&self) {
        let path = std::env::var_os("AXE_CORE").expect("AXE_CORE is the path of axe.min.js");
        if self.eval("!window.axe") == true {
            self.devtools("Runtime.evaluate", json!({"expression": std::fs::read_to_string(path).unwrap()}));
        }
        for scheme in ["dark", "light"] {
            self.emulate("prefers-color-scheme", scheme);
            let found = self.eval(
                "axe.run({resultTypes: ['violations']})
                    .then(all => all.violations.flatMap(rule => rule.nodes.map(it => it.html + it.failureSummary)))",
            );
            assert_eq!(found, json!([]), "{scheme}");
        }
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        // Kill the whole process group, or the browser would outlive its driver.
        if let Some(group) = i32::try_from(self.driver.id()).ok().and_then(Pid::from_raw) {
            let _ = kill_process_group(group, Signal::KILL);
        }
    }
}
