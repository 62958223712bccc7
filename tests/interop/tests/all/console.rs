//! The console in headless Chromium, against two secure regions. Screenshots go to `target/tmp/console`.

mod in_use;

use anyhow::{Result, ensure};
use std::path::Path;
use std::time::Duration;
use tidemark_client::{
    Client, ClientOptions, Family, Peer, Permission, RowMutation, TableSpec, Timestamp, ValueType, Witness,
};
use tidemark_harness::ready::wait_for;
use tidemark_harness::{World, WorldOptions};
use tidemark_interop::browser::Browser;

const TABLE: &str = "telemetry";
const TIMEOUT: Duration = Duration::from_secs(120);

/// A row key, a tablet boundary, a qualifier and a value.
const HOSTILE: &str = "x\"><img id=injected src=x onerror=alert(1)>&#%";

/// True if nothing on the page has the green of either colour scheme.
const NOTHING_IS_GREEN: &str = "return [...document.querySelectorAll('body *')].every((element) => \
    !['#15793f', '#4cc776'].includes(getComputedStyle(element).getPropertyValue('--level')))";

/// Retries an idempotent request, which an election on a busy machine can fail.
async fn retry<T, F>(what: &str, request: impl Fn() -> F) -> Result<T>
where
    F: Future<Output = tidemark_client::Result<T>>,
{
    wait_for(what, TIMEOUT, || async { Ok(Some(request().await?)) }).await
}

/// Links the table between the regions, and returns east's client.
async fn replicate(world: &World) -> Result<Client> {
    let mut clients = Vec::new();
    for (region, other) in world.regions.iter().zip(world.regions.iter().rev()) {
        let options = ClientOptions::builder().region(&region.name, region.addresses());
        let client = Client::connect(options.tls(world.certs()?.admin()).build()?).await?;
        let (admin, principal) = (client.admin(), format!("region:{}", other.name));
        retry("a grant", || admin.grant(&principal, &[Permission::Replicate], None)).await?;
        let peer = Peer::new(&other.name, other.id.into(), other.addresses());
        retry("the peer", || admin.add_peer(peer.clone())).await?;
        clients.push(client);
    }
    let east = clients.swap_remove(0);
    let (admin, splits) = (east.admin(), (10..70).map(|split| format!("device-{split}")));
    let spec = TableSpec::new(TABLE, [Family::typed("m", ValueType::Float64), Family::new("notes")])
        .split_at(splits.chain([HOSTILE.to_owned()]))
        .if_not_exists(true);
    retry("the table", || admin.create_table(spec.clone())).await?;
    retry("the link", || admin.enable_replication(TABLE, "west")).await?;
    Ok(east)
}

/// Writes a reading for every ten minutes of the last 30 days.
async fn write_readings(east: &Client, row: &str) -> Result<()> {
    let now = Timestamp::now().as_micros();
    let put = |row: RowMutation, age: i64| {
        let temperature = 20.0 + (age as f64 / 23.0).sin();
        row.put(
            "m",
            "temperature",
            Timestamp::from_micros(now - age * 600_000_000),
            temperature,
        )
    };
    let readings = (0..4_320).fold(RowMutation::new(row), put);
    let (table, rows) = (
        east.table(TABLE),
        [readings.put("notes", HOSTILE, Timestamp::from_micros(now), HOSTILE)],
    );
    retry("a write", || async { table.mutate_rows(&rows).await.into_result() }).await
}

async fn grant(east: &Client, permission: Permission, table: Option<&str>) -> Result<()> {
    let (admin, permissions) = (east.admin(), [permission]);
    retry("a grant", || admin.grant("token:viewer", &permissions, table)).await?;
    Ok(())
}

async fn sign_in(browser: &Browser, url: &str, east: &Client) -> Result<()> {
    let token = east.admin().create_token("viewer", None).await?;
    let token = token.secret.expose();
    browser.open(url).await?;
    browser.wait_text(".sign-in", "requires an API token").await?;
    browser.screenshot("sign-in").await?;
    browser.type_into("#token", "tmk_wrong\n").await?;
    browser.wait_text(".sign-in .failure", "token").await?;
    browser.type_into("#token", &format!("{token}\n")).await?;
    browser.wait_text(".sign-in .failure", "Permission denied").await?;
    browser.screenshot("denied").await?;
    browser.click("Sign out").await?;
    browser.wait_until("return sessionStorage.length === 0").await?;

    grant(east, Permission::Monitor, None).await?;
    browser.open(&format!("{url}#token={token}")).await?;
    browser.wait_text("#session", "viewer").await?;
    ensure!(browser.run("return location.href").await? == format!("{url}#/"));
    Ok(())
}

async fn healthy_pages(browser: &Browser) -> Result<()> {
    browser.wait_text(".verdict.ok", "you would lose nothing").await?;
    browser.wait_text("#health .ok", "Healthy").await?;
    browser.wait_text(".regions .state.ok", "STREAMING").await?;
    browser.wait_text(".plot polyline", "").await?;
    browser
        .wait_until(&NOTHING_IS_GREEN.replacen("return ", "return !", 1))
        .await?;
    browser.screenshot("overview").await?;

    browser.click("Nodes").await?;
    browser.wait_text("td", "catalog leader").await?;
    browser.wait_text(".pager", "1 to 50 of 62 tablets").await?;
    browser.screenshot("nodes").await?;
    browser.click("Next").await?;
    browser.wait_text(".pager", "51 to 62").await?;
    browser.wait_text(".row-key", HOSTILE).await?;

    browser.click("Tables").await?;
    browser.wait_text("td", "float64").await?;
    browser.screenshot("tables").await
}

async fn performance(browser: &Browser, east: &Client) -> Result<()> {
    browser.click("Performance").await?;
    write_readings(east, "device-90").await?;
    browser.wait_text(".answer", "At p99: writes").await?;
    browser.wait_text("td", "tablet-").await?;
    browser.wait_text("td", "All nodes").await?;
    let cpu_bars = "return document.querySelectorAll('progress').length === 3";
    browser.wait_until(cpu_bars).await?;
    browser.screenshot("performance").await
}

/// A backup that was taken in the peer counts.
async fn backups(browser: &Browser, world: &World) -> Result<()> {
    browser.click("Backups").await?;
    browser
        .wait_text(".answer.danger", "telemetry has never been backed up")
        .await?;
    let options = ClientOptions::builder().region("west", world.regions[1].addresses());
    let west = Client::connect(options.tls(world.certs()?.admin()).build()?).await?;
    let (history, table) = (west.admin().get_table(TABLE).await?.history, west.table(TABLE));
    let age = Duration::from_secs(40 * 3_600);
    retry("a report", || table.record_backup(&history, ("b0", "az://old"), age)).await?;
    browser
        .wait_text(".answer.danger", "the last backup of telemetry is 4")
        .await?;
    browser.wait_text("td .danger", "overdue").await?;
    let age = Duration::from_secs(9_000);
    retry("a report", || table.record_backup(&history, ("b1", HOSTILE), age)).await?;
    browser.wait_text(".answer.ok", "at most 3 h ago").await?;
    browser.wait_text("td", "west").await?;
    browser.wait_text("td code", HOSTILE).await?;
    browser.screenshot("backups").await?;
    browser.click("Tables").await
}

async fn readings(browser: &Browser, east: &Client) -> Result<()> {
    browser.click("Browse rows").await?;
    browser.wait_text(".picker .failure", "Permission denied").await?;
    grant(east, Permission::Read, Some(TABLE)).await?;
    browser.type_into("#prefix", "dev").await?;
    browser.wait_text(".selected-row", "device-17").await?;
    browser.wait_text("figcaption", "m:temperature 6 readings").await?;
    browser.click("30 d").await?;
    browser.wait_text("figcaption", "4,320 readings").await?;
    let points = "document.querySelector('.plot polyline').points.length";
    browser
        .wait_until(&format!("return [360, 361].includes({points})"))
        .await?;
    browser.screenshot("readings").await?;

    browser.type_into("#prefix", &"\u{e003}".repeat(3)).await?;
    browser.wait_text(".keys", HOSTILE).await?;
    browser.click(HOSTILE).await?;
    browser.wait_text(".selected-row", HOSTILE).await?;
    browser.click(&format!("notes:{HOSTILE}")).await?;
    browser.wait_text("figcaption", "Not numbers").await?;
    browser.wait_text("td code", HOSTILE).await?;
    ensure!(
        browser
            .run("return document.getElementById('injected')")
            .await?
            .is_null()
    );
    browser.screenshot("hostile-row").await
}

async fn broken_states(browser: &Browser, world: &mut World, east: &Client) -> Result<()> {
    browser.click("Overview").await?;
    let witness = Witness::at(format!("file://{}/witness", world.root().display()));
    east.admin().set_witness(TABLE, Some(witness)).await?;
    browser.wait_text("td .ok", "Protected").await?;
    world.region("west")?.kill_all()?;
    browser.wait_text("td .danger", "Not protected").await?;
    write_readings(east, "device-18").await?;
    browser
        .wait_text(".verdict.danger", "of writes to table telemetry")
        .await?;
    browser.wait_text(".findings", "LINK_BLOCKED").await?;
    browser.wait_text(".verdict", "assumes that west is intact").await?;
    browser.wait_text(".answer.unknown", "west cannot be asked").await?;
    // The first copy has shaded the start of the plot.
    let is_recent = "(span) => span.getBBox().x > span.ownerSVGElement.clientWidth / 2";
    let shaded = format!("return [...document.querySelectorAll('.span.disturbed')].some({is_recent})");
    browser.wait_until(&shaded).await?;
    browser.screenshot("peer-down").await?;

    world.region("east")?.node(3)?.kill()?;
    browser.wait_text(".findings", "NODE_DOWN").await?;
    browser.wait_text(".regions", "2 of 3 nodes up").await?;
    browser.click("Nodes").await?;
    browser.wait_text(".replica.silent", "n3").await?;
    browser.wait_text(".findings li", "Next step").await?;
    browser.wait_text("#health a", "problem").await?;
    browser.screenshot("node-down").await?;
    browser.click("Performance").await?;
    browser.wait_text(".findings", "n3 does not respond").await?;
    let row_of_n3 = "[...document.querySelectorAll('tr')].findLast((row) => row.cells[0].textContent === 'n3')";
    let is_unknown = format!("return {row_of_n3}.textContent === 'n3' + 'unknown'.repeat(8)");
    browser.wait_until(&is_unknown).await?;
    browser.screenshot("performance-node-down").await?;

    browser.click("Overview").await?;
    world.region("east")?.node(2)?.kill()?;
    browser.wait_text(".verdict.unknown", "no quorum").await?;
    browser.wait_text(".findings", "CATALOG_QUORUM_LOST").await?;
    browser.wait_until(NOTHING_IS_GREEN).await?;
    browser.screenshot("no-quorum").await
}

/// A frozen node neither answers nor closes the connection.
async fn frozen_node(browser: &Browser, world: &mut World) -> Result<()> {
    browser.click("Overview").await?;
    browser.wait_text(".verdict.ok", "").await?;
    world.region("east")?.node(1)?.freeze()?;
    browser.wait_text("#notice", "The current state is unknown").await?;
    browser.wait_text(".verdict.unknown", "no current data").await?;
    browser.wait_until(NOTHING_IS_GREEN).await?;
    browser.screenshot("node-frozen").await?;
    world.region("east")?.node(1)?.thaw()?;
    browser.wait_text(".verdict.ok", "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_console_shows_healthy_and_broken_regions() -> Result<()> {
    let mut options = WorldOptions::two(3).secure();
    options.regions[1].nodes = 1;
    let mut world = World::start(options).await?;
    let east = replicate(&world).await?;
    write_readings(&east, "device-17").await?;
    write_readings(&east, HOSTILE).await?;
    let url = format!("https://{}/", world.regions[0].nodes[0].spec().admin);
    let browser = Browser::start(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("console")).await?;

    sign_in(&browser, &url, &east).await?;
    healthy_pages(&browser).await?;
    performance(&browser, &east).await?;
    backups(&browser, &world).await?;
    readings(&browser, &east).await?;
    in_use::under_write_load(&browser, &url, &east).await?;
    frozen_node(&browser, &mut world).await?;
    broken_states(&browser, &mut world, &east).await?;

    // The browser logs every refused query. Anything else is a script error, a missing file or a violated policy.
    for entry in browser.take_log().await? {
        let is_query = entry["message"].as_str().unwrap().starts_with(&format!("{url}api/"));
        ensure!(entry["source"] == "network" && is_query, "{entry}");
    }
    Ok(())
}
