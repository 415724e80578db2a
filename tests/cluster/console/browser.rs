//! A headless Chromium, driven through the DevTools protocol on a pipe. It exits when the pipe
//! closes, and resolves no host name.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{self, Receiver};

use base64::prelude::{BASE64_STANDARD, Engine};
use catena_testkit::{WAIT_TIMEOUT, require, wait_until};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};

const FLAGS: &[&str] = &[
    "--headless",
    "--remote-debugging-pipe",
    "--disable-gpu",
    "--disable-quic",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-dev-shm-usage",
    "--disable-sync",
    "--no-first-run",
    "--no-proxy-server",
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1",
    "--window-size=1440,1100",
    // The CA of `catena dev --secure` is in no trust store.
    "--ignore-certificate-errors",
];

pub(super) struct Browser {
    child: Child,
    messages: Receiver<Value>,
    /// The session of the only page; null until it is attached.
    session: Value,
    calls: u64,
    /// The uncaught exceptions and policy violations so far.
    pub(super) errors: Vec<String>,
    /// The result of the last query, for failure messages.
    last_texts: Vec<String>,
    profile: tempfile::TempDir,
}

impl Browser {
    /// Starts the browser, or reports a skip and returns `None` if there is none on `PATH`.
    pub(super) fn start() -> Option<Self> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let names = ["chromium", "chromium-browser", "google-chrome"];
        let mut candidates =
            std::env::split_paths(&path).flat_map(|dir| names.map(|name| dir.join(name)));
        let Some(program) = candidates.find(|path| path.is_file()) else {
            require::skip("chromium", "install the package chromium");
            return None;
        };
        let profile = tempfile::tempdir().expect("a directory");
        let log = std::fs::File::create(profile.path().join("log")).expect("a file");
        // The protocol uses the descriptors 3 and 4.
        let mut child = Command::new("sh")
            .args(["-c", r#"exec "$0" "$@" 3<&0 4>&1 </dev/null >&2"#])
            .arg(program)
            .args(FLAGS)
            .args(
                rustix::process::geteuid()
                    .is_root()
                    .then_some("--no-sandbox"),
            )
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .envs(["TMPDIR", "XDG_CONFIG_HOME"].map(|name| (name, profile.path())))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            .process_group(0)
            .spawn()
            .expect("the browser starts");
        let output = BufReader::new(child.stdout.take().expect("a pipe"));
        let (sender, messages) = mpsc::channel();
        std::thread::spawn(move || {
            for message in output.split(0).map_while(Result::ok) {
                let _ = sender.send(serde_json::from_slice(&message).unwrap_or_default());
            }
        });
        let mut browser = Self {
            child,
            messages,
            session: Value::Null,
            calls: 0,
            errors: Vec::new(),
            last_texts: Vec::new(),
            profile,
        };
        let page = browser.call("Target.createTarget", json!({ "url": "about:blank" }));
        let attach = json!({ "targetId": page["targetId"], "flatten": true });
        browser.session = browser.call("Target.attachToTarget", attach)["sessionId"].take();
        browser.call("Runtime.enable", json!({}));
        browser.call("Log.enable", json!({}));
        Some(browser)
    }

    /// Calls a method of the protocol. Returns its result, or null if it failed.
    pub(super) fn call(&mut self, method: &str, params: Value) -> Value {
        self.calls += 1;
        let mut request = json!({ "id": self.calls, "method": method, "params": params });
        if !self.session.is_null() {
            request["sessionId"] = self.session.clone();
        }
        // A closed pipe is reported below, with the browser's log.
        let _ = write!(self.child.stdin.as_ref().expect("a pipe"), "{request}\0");
        loop {
            let mut message = self
                .messages
                .recv_timeout(WAIT_TIMEOUT)
                .unwrap_or_else(|why| {
                    let log = std::fs::read_to_string(self.profile.path().join("log"));
                    panic!("{method}: {why}\n{}", log.unwrap_or_default())
                });
            if message["id"] == self.calls {
                return message["result"].take();
            }
            let is_violation = message["params"]["entry"]["source"] == "security";
            if is_violation || message["method"] == "Runtime.exceptionThrown" {
                self.errors.push(message["params"].to_string());
            }
        }
    }

    pub(super) fn open(&mut self, url: &str) {
        self.call("Page.navigate", json!({ "url": url }));
    }

    /// Returns the value of a JavaScript expression, or null if it throws.
    pub(super) fn eval(&mut self, expression: &str) -> Value {
        let params =
            json!({ "expression": expression, "returnByValue": true, "awaitPromise": true });
        let result = self.call("Runtime.evaluate", params);
        if result["exceptionDetails"].is_null() {
            result["result"]["value"].clone()
        } else {
            Value::Null
        }
    }

    /// Returns the visible text of each element that matches, with single spaces.
    pub(super) fn texts(&mut self, selector: &str) -> Vec<String> {
        let texts = self.eval(&format!(
            "[...document.querySelectorAll({selector:?})]
                .map(it => (it.innerText ?? it.textContent).replace(/\\s+/g, ' ').trim())"
        ));
        self.last_texts = serde_json::from_value(texts).unwrap_or_default();
        self.last_texts.clone()
    }

    /// Waits until the texts of the elements that match satisfy `condition`, and returns them.
    #[track_caller]
    pub(super) fn wait_for(
        &mut self,
        selector: &str,
        condition: impl Fn(&[String]) -> bool,
    ) -> Vec<String> {
        let mut texts = Vec::new();
        wait_until(&format!("`{selector}` is as expected"), || {
            texts = self.texts(selector);
            condition(&texts)
        });
        texts
    }

    /// Waits until an element that matches contains `text`.
    #[track_caller]
    pub(super) fn wait_for_text(&mut self, selector: &str, text: &str) {
        self.wait_for(selector, |texts| {
            texts.iter().any(|shown| shown.contains(text))
        });
    }

    /// Presses Tab or Enter.
    pub(super) fn press(&mut self, key: &str) {
        let (code, text) = if key == "Tab" { (9, "") } else { (13, "\r") };
        for kind in ["keyDown", "keyUp"] {
            let event =
                json!({ "type": kind, "key": key, "windowsVirtualKeyCode": code, "text": text });
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Presses Tab until the element with this ID has the focus.
    #[track_caller]
    pub(super) fn tab_to(&mut self, id: &str) {
        let is_reached = (0..40).any(|_| {
            self.press("Tab");
            self.eval("document.activeElement.id") == id
        });
        assert!(is_reached, "the keyboard does not reach #{id}");
    }

    /// Saves a screenshot in the directory `CATENA_TEST_SCREENSHOTS`, if that is set.
    pub(super) fn screenshot(&mut self, name: &str) {
        let Some(dir) = std::env::var_os("CATENA_TEST_SCREENSHOTS") else {
            return;
        };
        let image = self.call("Page.captureScreenshot", json!({}));
        let image = BASE64_STANDARD.decode(image["data"].as_str().expect("an image"));
        let file = PathBuf::from(dir).join(format!("{name}.png"));
        std::fs::write(file, image.expect("base64")).expect("the directory exists");
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!(
                "last texts: {:?}\nerrors: {:?}",
                self.last_texts, self.errors
            );
        }
        let _ = rustix::process::kill_process_group(Pid::from_child(&self.child), Signal::KILL);
        let _ = self.child.wait();
    }
}
