//! Drives headless Chromium through chromedriver's WebDriver protocol.

use anyhow::{Context, Result, ensure};
use base64::Engine;
use serde_json::{Value, json};
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use tidemark_harness::ready::wait_for;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

/// Deadline for anything that must happen eventually. It detects hangs and must not assert speed.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The key of an element's ID in WebDriver's responses.
const ELEMENT: &str = "element-6066-11e4-a52e-4f735466cecf";

/// One tab. Dropping it ends the driver, and Chromium exits when its pipe to the driver closes.
pub struct Browser {
    driver: Child,
    port: u16,
    /// The path of the session.
    session: String,
    output: PathBuf,
    profile: tempfile::TempDir,
}

impl Browser {
    /// Starts a browser that accepts any certificate. Screenshots and the driver's log go to `output`.
    pub async fn start(output: &Path) -> Result<Browser> {
        std::fs::create_dir_all(output)?;
        let log = output.join("chromedriver.log");
        let profile = tempfile::tempdir()?;
        let mut command = Command::new("chromedriver");
        let driver = command.arg("--port=0").stdout(File::create(&log)?).spawn();
        let mut browser = Browser {
            driver: driver.context("cannot start chromedriver; run ./x interop console")?,
            port: 0,
            session: "/session".to_owned(),
            output: output.to_owned(),
            profile,
        };
        browser.port = wait_for("chromedriver to listen", TIMEOUT, || async {
            let text = std::fs::read_to_string(&log)?;
            let rest = text.split_once("successfully on port ").map(|(_, rest)| rest);
            Ok(rest.and_then(|rest| rest.split_once('.')?.0.parse().ok()))
        })
        .await?;
        let arguments = [
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--no-proxy-server",
            "--remote-debugging-pipe",
            "--window-size=1280,1100",
            &format!("--user-data-dir={}", browser.profile.path().display()),
        ];
        let capabilities = json!({"capabilities": {"alwaysMatch": {
            "acceptInsecureCerts": true,
            "goog:loggingPrefs": {"browser": "ALL"},
            "goog:chromeOptions": {"args": arguments},
        }}});
        let created = browser.post("", capabilities).await?;
        browser.session = format!("/session/{}", created["sessionId"].as_str().context("no session")?);
        Ok(browser)
    }

    /// Navigates to `url`.
    pub async fn open(&self, url: &str) -> Result<()> {
        self.post("/url", json!({"url": url})).await.map(drop)
    }

    /// Runs the body of a function in the page, and returns its result.
    pub async fn run(&self, script: &str) -> Result<Value> {
        self.post("/execute/sync", json!({"script": script, "args": []})).await
    }

    /// Waits until the function body `script` returns true. The error shows the page's text.
    pub async fn wait_until(&self, script: &str) -> Result<()> {
        wait_for(script, TIMEOUT, || async {
            if self.run(script).await? == true {
                return Ok(Some(()));
            }
            let text = self.run("return document.body.innerText").await?;
            anyhow::bail!("the page shows: {}", text.as_str().unwrap_or_default())
        })
        .await
    }

    /// Waits for an element that matches `selector` and contains `text`.
    pub async fn wait_text(&self, selector: &str, text: &str) -> Result<()> {
        let (selector, text) = (json!(selector), json!(text));
        let all = format!("[...document.querySelectorAll({selector})]");
        self.wait_until(&format!("return {all}.some((one) => one.textContent.includes({text}))"))
            .await
    }

    /// Clicks the link or button with this label.
    pub async fn click(&self, label: &str) -> Result<()> {
        let path = format!("//*[self::a or self::button][. = '{label}']");
        self.act(json!({"using": "xpath", "value": path}), "click", json!({}))
            .await
    }

    /// Types into the element that matches `selector`.
    pub async fn type_into(&self, selector: &str, text: &str) -> Result<()> {
        let locator = json!({"using": "css selector", "value": selector});
        self.act(locator, "value", json!({"text": text})).await
    }

    /// Presses a key in the element that has the focus.
    pub async fn press(&self, key: char) -> Result<()> {
        let actions = json!([{"type": "keyDown", "value": key}, {"type": "keyUp", "value": key}]);
        let keyboard = json!({"type": "key", "id": "keyboard", "actions": actions});
        self.post("/actions", json!({"actions": [keyboard]})).await.map(drop)
    }

    /// Taps the middle of the element that matches `selector` with a finger.
    pub async fn tap(&self, selector: &str) -> Result<()> {
        let target = format!("document.querySelector({})", json!(selector));
        let script = format!("{target}.scrollIntoView({{block: 'center'}}); return {target}");
        let element = self.run(&script).await?;
        let actions = json!([
            {"type": "pointerMove", "origin": element, "x": 0, "y": 0},
            {"type": "pointerDown", "button": 0},
            {"type": "pointerUp", "button": 0},
        ]);
        let parameters = json!({"pointerType": "touch"});
        let finger = json!({"type": "pointer", "id": "finger", "parameters": parameters, "actions": actions});
        self.post("/actions", json!({"actions": [finger]})).await.map(drop)
    }

    /// Reloads the page.
    pub async fn reload(&self) -> Result<()> {
        self.post("/refresh", json!({})).await.map(drop)
    }

    /// Goes back in the tab's history.
    pub async fn back(&self) -> Result<()> {
        self.post("/back", json!({})).await.map(drop)
    }

    /// Shows the page as on a phone of this width in pixels, or with `None` in the whole window again.
    pub async fn emulate_phone(&self, width: Option<u32>) -> Result<()> {
        let command = match width {
            Some(width) => json!({
                "cmd": "Emulation.setDeviceMetricsOverride",
                "params": {"width": width, "height": 800, "deviceScaleFactor": 1, "mobile": true},
            }),
            None => json!({"cmd": "Emulation.clearDeviceMetricsOverride", "params": {}}),
        };
        self.post("/goog/cdp/execute", command).await.map(drop)
    }

    /// Saves `NAME.png`.
    pub async fn screenshot(&self, name: &str) -> Result<()> {
        let command = json!({"cmd": "Page.captureScreenshot", "params": {}});
        let taken = self.post("/goog/cdp/execute", command).await?;
        let png = base64::engine::general_purpose::STANDARD.decode(taken["data"].as_str().context("no image")?)?;
        Ok(std::fs::write(self.output.join(format!("{name}.png")), png)?)
    }

    /// The entries of the browser's console since the last call, each with a `source` and a `message`.
    pub async fn take_log(&self) -> Result<Vec<Value>> {
        let entries = self.post("/se/log", json!({"type": "browser"})).await?;
        Ok(serde_json::from_value(entries)?)
    }

    /// Retries, because the element may not exist yet or a refresh may replace it.
    async fn act(&self, locator: Value, action: &str, body: Value) -> Result<()> {
        wait_for(&format!("{action} on {locator}"), TIMEOUT, || async {
            let found = self.post("/element", locator.clone()).await?;
            let id = found[ELEMENT].as_str().context("no element")?;
            self.post(&format!("/element/{id}/{action}"), body.clone()).await?;
            Ok(Some(()))
        })
        .await
    }

    async fn post(&self, path: &str, body: Value) -> Result<Value> {
        let exchange = tokio::time::timeout(TIMEOUT, self.exchange(path, body.to_string()));
        let mut response = exchange.await.context("chromedriver does not respond")??;
        let value = response["value"].take();
        ensure!(value.get("error").is_none(), "{path}: {}", value["message"]);
        Ok(value)
    }

    /// chromedriver keeps the connection open, so the response ends at its `Content-Length`.
    async fn exchange(&self, path: &str, body: String) -> Result<Value> {
        let mut stream = BufReader::new(TcpStream::connect(("127.0.0.1", self.port)).await?);
        let (session, length) = (&self.session, body.len());
        let request = format!("POST {session}{path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n");
        stream.write_all((request + &body).as_bytes()).await?;
        let (mut line, mut response) = (String::new(), Vec::new());
        while stream.read_line(&mut line).await? > "\r\n".len() {
            if let Some(length) = line.to_lowercase().strip_prefix("content-length:") {
                response.resize(length.trim().parse()?, 0);
            }
            line.clear();
        }
        stream.read_exact(&mut response).await?;
        Ok(serde_json::from_slice(&response)?)
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.driver.kill();
        let _ = self.driver.wait();
    }
}
