//! The console stays usable while writes change its figures: across refreshes and reloads, by keyboard and on a phone.

use super::{TABLE, retry};
use anyhow::{Result, ensure};
use serde_json::json;
use std::time::Duration;
use tidemark_client::{Client, RowMutation, Timestamp};
use tidemark_interop::browser::Browser;

/// WebDriver's codes of keys.
const TAB: char = '\u{e004}';
const ENTER: char = '\u{e007}';
const ARROW_DOWN: char = '\u{e015}';

const PHONE_WIDTH: u32 = 390;
const THAI_ROW: &str = "ปั๊มน้ำ-1";

pub(super) async fn under_write_load(browser: &Browser, url: &str, east: &Client) -> Result<()> {
    write_silent_device(east).await?;
    write_pumps(east).await?;
    let checks = async {
        keyboard_and_history(browser, url).await?;
        silent_device(browser, url).await?;
        browser.emulate_phone(Some(PHONE_WIDTH)).await?;
        phone(browser).await?;
        browser.emulate_phone(None).await
    };
    tokio::select! {
        failed = write_for_ever(east) => failed,
        checked = checks => checked,
    }
}

async fn write(east: &Client, rows: &[RowMutation]) -> Result<()> {
    let table = east.table(TABLE);
    retry("a write", || async { table.mutate_rows(rows).await.into_result() }).await
}

async fn write_for_ever(east: &Client) -> Result<()> {
    let mut ticks = tokio::time::interval(Duration::from_millis(500));
    ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        write_pumps(east).await?;
    }
}

async fn write_pumps(east: &Client) -> Result<()> {
    let mut rows = Vec::new();
    for number in 100..160 {
        let row = RowMutation::new(format!("pump-{number}")).put("m", "flow", Timestamp::now(), 65.05);
        rows.push(row.put("m", "temperature", Timestamp::now(), 21.5));
    }
    write(east, &rows).await
}

/// Two hours of latitudes that end three days ago, in a column behind a hundred others.
async fn write_silent_device(east: &Client) -> Result<()> {
    let newest = Timestamp::now().as_micros() - 73 * 3_600_000_000;
    let mut row = RowMutation::new(THAI_ROW);
    for number in 0..100 {
        row = row.put("m", format!("a{number}"), Timestamp::from_micros(newest), 0.5);
    }
    for age in 0..720_i64 {
        let latitude = 59.91387 + (age / 100) as f64 * 1e-6;
        row = row.put("m", "lat", Timestamp::from_micros(newest - age * 10_000_000), latitude);
    }
    write(east, &[row]).await
}

/// Waits until the page has drawn at least three more refreshes.
async fn refreshes(browser: &Browser) -> Result<()> {
    browser.run("performance.clearResourceTimings()").await?;
    let requests = "performance.getEntriesByType('resource').filter((one) => one.name.includes('api/overview'))";
    browser.wait_until(&format!("return {requests}.length > 3")).await
}

async fn expect_focus(browser: &Browser, text: &str) -> Result<()> {
    let focused = browser.run("return document.activeElement.textContent").await?;
    ensure!(focused == text, "the focus is on {focused}");
    Ok(())
}

async fn keyboard_and_history(browser: &Browser, url: &str) -> Result<()> {
    browser.open(&format!("{url}#/table?table={TABLE}")).await?;
    browser.type_into("#prefix", "pump-").await?;
    browser.wait_text(".keys .pick:first-child", "pump-100").await?;
    for key in [TAB, ARROW_DOWN, ENTER] {
        browser.press(key).await?;
    }
    browser.wait_text(".selected-row", "pump-101").await?;
    expect_focus(browser, "pump-101").await?;
    browser.press(TAB).await?;
    ensure!(browser.run("return document.activeElement.tagName").await? == "SELECT");

    browser.type_into("#prefix", &format!("159{ENTER}")).await?;
    browser.wait_text(".selected-row", "pump-159").await?;
    browser.click("m:flow").await?;
    browser.wait_text("figcaption", "m:flow").await?;
    expect_focus(browser, "m:flow").await?;
    browser.click("m:temperature").await?;
    browser.click("24 h").await?;

    browser.reload().await?;
    browser.wait_text(".selected-row", "pump-159").await?;
    browser.wait_text("figcaption", "m:temperature").await?;
    browser.wait_text(".choice [aria-pressed=true]", "24 h").await?;
    browser.back().await?;
    browser.wait_text(".choice [aria-pressed=true]", "1 h").await?;
    browser.wait_text("figcaption", "m:temperature").await
}

async fn silent_device(browser: &Browser, url: &str) -> Result<()> {
    let chart = format!("{url}#/table?table={TABLE}&row={THAI_ROW}&column=m:lat&range=1y");
    browser.open(&chart).await?;
    browser.wait_text("figcaption", "m:lat 720 readings").await?;
    browser.wait_text("figcaption", "per 30 s").await?;
    browser.wait_text("figcaption .warning", "no reading for 3 d").await?;
    browser.wait_text(".plot text", "59.913872").await?;
    browser.type_into("#prefix", "ป").await?;
    browser.wait_text(".keys .pick", THAI_ROW).await?;
    browser.type_into("#columns", "la").await?;
    browser.wait_text("td code", "59.91387").await
}

async fn phone(browser: &Browser) -> Result<()> {
    let fits = format!("return document.documentElement.scrollWidth === {PHONE_WIDTH}");
    browser.wait_until(&fits).await?;
    browser.tap(".plot").await?;
    browser.wait_text(".tip", "mean: 59.91387").await?;
    browser.screenshot("phone-chart").await?;

    browser.click("Performance").await?;
    browser.wait_text("td", "rows/s").await?;
    browser.wait_text("td", "All nodes").await?;
    let prepare = "const scroll = document.querySelector('progress').closest('.scroll');
        scroll.scrollLeft = 60;
        window.link = [...document.querySelectorAll('tr')].find((row) => row.textContent.endsWith('rows/s'))
            .querySelector('a');
        link.focus();
        getSelection().selectAllChildren(scroll.querySelector('td strong'));";
    browser.run(prepare).await?;
    refreshes(browser).await?;
    let state = "const scroll = document.querySelector('progress').closest('.scroll');
        return [scroll.scrollLeft, document.activeElement === link, String(getSelection())]";
    let state = browser.run(state).await?;
    ensure!(state == json!([60, true, "n1"]), "{state}");

    browser.click("Overview").await?;
    browser.wait_text(".regions", "west").await?;
    browser.wait_until(&fits).await?;
    browser.screenshot("phone-overview").await
}
