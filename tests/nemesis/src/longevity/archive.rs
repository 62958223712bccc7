//! An archive of one site. It begins once the table is full, and outlives the readings, so one comparison at the end
//! covers the archiver, the backfill and the maintenance.

use super::fleet::site_prefix;
use super::ledger::{Totals, window_start};
use super::{Attempts, EAST, Rig, TABLE, jobs};
use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::process::Stdio;
use std::time::Duration;
use tidemark_client::Timestamp;
use tokio::io::{AsyncBufReadExt, BufReader};

const PROGRAM: &str = "tidemark-archive";
const LOCATION: &str = "./archive";
const SITE: usize = 2;
const BACKFILLED: &str = "windows counted in the backfill";
const FOLLOWED: &str = "windows counted in the archive";
const MAINTAINED: &str = "maintenances of the archive";
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// The time blocks between two runs of the maintenance.
const INTERVAL_BLOCKS: u32 = 5;

/// Runs the archiver for ever, the backfill once, and the maintenance regularly.
pub(super) async fn keep(rig: &Rig<'_>) -> Result<()> {
    let program = rig.shell.program.with_file_name(PROGRAM);
    ensure!(program.exists(), "{} is missing; ./x builds it", program.display());
    tokio::time::sleep(rig.schedule.ttl()).await;
    let source = format!("{TABLE} --to {LOCATION} --prefix {}", site_prefix(SITE));
    let log = std::fs::File::create(rig.shell.dir.join("archiver.txt"))?;
    let mut command = rig
        .shell
        .command(EAST, &format!("archive run {source} --create --interval 5s"));
    let mut archiver = command.stderr(log).spawn()?;
    tokio::select! {
        status = archiver.wait() => bail!("the archiver has ended with {}; see archiver.txt", status?),
        failed = backfill_and_maintain(rig, &source) => failed,
    }
}

async fn backfill_and_maintain(rig: &Rig<'_>, source: &str) -> Result<()> {
    // The archiver's first commit creates this directory.
    while !rig.shell.dir.join(LOCATION).join("_tidemark").exists() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    *rig.archive_began.lock() = Some(Timestamp::now());
    let backfill = format!("archive backfill {source} --parallel 1");
    let mut attempts = Attempts::of("backfills");
    let run = || async { jobs::succeeded(jobs::run(rig, &backfill).await?) };
    while attempts.make(rig, run()).await.is_none() {
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    loop {
        tokio::time::sleep(INTERVAL_BLOCKS * rig.schedule.block).await;
        // This command needs no cluster, so no fault excuses it.
        rig.require(EAST, &format!("archive maintain {LOCATION}")).await?;
        rig.count(MAINTAINED, 1);
    }
}

/// Compares the archive with each settled window that had half of its TTL left when the archive began.
pub(super) async fn compare(rig: &Rig<'_>) -> Result<()> {
    let began = (*rig.archive_began.lock()).context("the archive has never begun")?;
    let expected = rig.ledger.lock().settled_after(began - rig.schedule.ttl() / 2);
    let found = replay(rig).await?;
    for (start, window) in expected {
        let archived = found.get(&start).copied().unwrap_or_default();
        let written = window.sites[SITE];
        if archived != written {
            let what = format!("the archive has {archived:?} at {start}, not {written:?}");
            rig.find("complete archive", what);
        }
        rig.count(if start < began { BACKFILLED } else { FOLLOWED }, 1);
    }
    let written = rig.ledger.lock().written_windows();
    rig.require_count(FOLLOWED, written / 2);
    rig.require_count(BACKFILLED, 2);
    rig.require_count(MAINTAINED, 1);
    Ok(())
}

/// The totals of each window. The replay fails if the archiver has fallen out of the change log.
async fn replay(rig: &Rig<'_>) -> Result<BTreeMap<Timestamp, Totals>> {
    let prefix = site_prefix(SITE);
    let line = format!("archive changes {TABLE} --archive {LOCATION} --prefix {prefix} --from 2000-01-01 --until now");
    let mut command = rig.shell.command(EAST, &line);
    let mut replay = command.stdout(Stdio::piped()).spawn()?;
    let mut lines = BufReader::new(replay.stdout.take().context("the replay has no output")?).lines();
    let hasher = RandomState::new();
    let mut samples = HashSet::new();
    let mut windows: BTreeMap<Timestamp, Totals> = BTreeMap::new();
    while let Some(line) = lines.next_line().await? {
        let record: Value = serde_json::from_str(&line)?;
        let Some(value) = record["value"].as_f64() else {
            continue;
        };
        let coordinate = ["row", "qualifier", "timestamp"].map(|field| record[field].as_str());
        if samples.insert(hasher.hash_one(coordinate)) {
            let text = record["timestamp"].as_str().context("a put has no timestamp")?;
            let timestamp = Timestamp::from_micros(text.parse::<jiff::Timestamp>()?.as_microsecond());
            let start = window_start(timestamp, rig.schedule.block);
            windows.entry(start).or_default().add(1, value);
        }
    }
    let status = replay.wait().await?;
    ensure!(status.success(), "{line} has ended with {status}");
    Ok(windows)
}
