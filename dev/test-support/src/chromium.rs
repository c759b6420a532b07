//! Drives a headless Chromium through the pipes of its DevTools protocol.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use serde_json::{Value, json};

use crate::wait::poll;
use crate::{TIME_LIMIT, skip};

/// A browser with one tab. Dropping this kills its process.
pub struct Browser {
    process: Child,
    answers: Receiver<Value>,
    /// The DevTools session of the tab.
    session: Option<Value>,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Reports a skip and returns `None` if no browser is installed.
    pub fn start() -> Option<Browser> {
        Browser::with(&[])
    }

    /// Starts a browser with further options.
    pub fn with(options: &[&str]) -> Option<Browser> {
        let names = ["chromium", "chromium-browser", "google-chrome"];
        let is_there = |name: &&str| {
            Command::new(name).arg("--version").output().is_ok_and(|ran| ran.status.success())
        };
        let Some(program) = names.into_iter().find(is_there) else {
            skip(format!("the PATH has no working browser: {}", names.join(", ")));
            return None;
        };
        let profile = tempfile::tempdir().unwrap();
        // Chromium reads commands from descriptor 3, and answers on descriptor 4.
        let mut command = Command::new("sh");
        command.args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >/dev/null 2>&1"#, program]);
        command.args(["--headless", "--disable-gpu", "--disable-quic", "--no-first-run"]);
        command.args(["--disable-background-networking", "--disable-component-update"]);
        command.args(["--disable-sync", "--remote-debugging-pipe", "--no-startup-window"]);
        command.args(options).arg(format!("--user-data-dir={}", profile.path().display()));
        if Command::new("id").arg("-u").output().is_ok_and(|id| id.stdout.trim_ascii() == b"0") {
            // Chromium refuses to run as root with its sandbox.
            command.arg("--no-sandbox");
        }
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let messages = BufReader::new(process.stdout.take().unwrap()).split(0);
        let (sender, answers) = channel();
        std::thread::spawn(move || {
            messages
                .map_while(|message| serde_json::from_slice::<Value>(&message.ok()?).ok())
                .filter(|message| message.get("id").is_some())
                .try_for_each(|answer| sender.send(answer))
        });
        let mut browser = Browser { process, answers, session: None, _profile: profile };
        let mut tab = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        tab["flatten"] = true.into();
        browser.session = Some(browser.call("Target.attachToTarget", tab)["sessionId"].take());
        Some(browser)
    }

    /// Navigates the tab to `url`.
    pub fn open(&self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
    }

    /// Sets the size of the screen, in CSS pixels.
    pub fn resize(&self, width: u32, height: u32) {
        let screen =
            json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.call("Emulation.setDeviceMetricsOverride", screen);
    }

    /// Runs a script in the page. Returns its value, or null if it throws.
    pub fn evaluate(&self, script: &str) -> Value {
        self.call("Runtime.evaluate", json!({ "expression": script }))["result"]["value"].take()
    }

    /// Waits until a JavaScript expression is true.
    #[track_caller]
    pub fn wait_for(&self, condition: &str) {
        let holds = || (self.evaluate(condition) == true).then_some(());
        if poll(TIME_LIMIT, Duration::from_millis(50), holds).is_none() {
            let shown = self.evaluate("document.body.innerText");
            panic!("not in time: {condition}; the page: {shown}");
        }
    }

    /// Waits until the first element with this selector contains `text`.
    #[track_caller]
    pub fn shows(&self, selector: &str, text: &str) {
        self.wait_for(&format!(
            "document.querySelector({selector:?}).innerText.includes({text:?})"
        ));
    }

    fn call(&self, method: &str, parameters: Value) -> Value {
        let mut call = json!({ "id": 1, "method": method, "params": parameters });
        if let Some(session) = &self.session {
            call["sessionId"] = session.clone();
        }
        self.process.stdin.as_ref().unwrap().write_all(format!("{call}\0").as_bytes()).unwrap();
        self.answers.recv_timeout(TIME_LIMIT).expect("the browser answers")["result"].take()
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
