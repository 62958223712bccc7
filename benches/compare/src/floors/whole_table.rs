//! The floors of backup, restore, verify and resync.
//!
//! Each region has one node. With three, ingest would count three copies against a backup that reads one.

use crate::cluster::Cluster;
use crate::cost::{NetMeter, ingest_cpu_ms};
use crate::live::{DAY, History, LiveTable, MODEST_RATE, Rate, TABLE, this_hour};
use crate::measurements::Run;
use crate::table::{Row, required};
use anyhow::Result;
use std::time::{Duration, Instant};

/// The writes whose latency is measured. A few seconds give enough for a 99th percentile. With more rows, each on its
/// own tablet, they would fill two cores by themselves, and the reference would be slow.
const PROBE_RATE: Rate = Rate {
    writes_per_second: 200,
    rows_per_write: 1,
};
/// The reference is the least p99 of this many periods without an operation.
const REFERENCE_WINDOWS: usize = 5;

impl Run<'_> {
    pub(crate) fn backup(&self) -> Result<Vec<Row>> {
        let (cluster, history) = (self.setup.single().start()?, History::month(self.scaled(60)));
        let mut table = LiveTable::create(&cluster, TABLE, history)?;
        let mut ingest = ingest_cpu_ms(&cluster, || table.load_until(history.end - DAY))?;
        let back_up = |to: &str| cluster.run(&format!("backup create {TABLE} --to {to}"));
        for location in ["chain", "full"] {
            cluster.create_dir(location)?;
        }
        table.with_writes(MODEST_RATE, || back_up("chain"))?;
        ingest += ingest_cpu_ms(&cluster, || table.load_until(history.end))?;
        let ([incremental, full, restore], _) = table.with_writes(MODEST_RATE, || {
            let meter = NetMeter::calibrate(&[&cluster])?;
            Ok([
                meter.cpu_ms(|| back_up("chain"))?,
                meter.cpu_ms(|| back_up("full"))?,
                meter.cpu_ms(|| cluster.run("backup restore --from full --table restored"))?,
            ])
        })?;
        let name = "CPU ms of an incremental backup of day 30, against a full one";
        Ok(vec![
            Row::new(name, incremental, full, required(0.1, 0.04)),
            Row::new(
                "CPU ms of a full backup, against ingest",
                full,
                ingest,
                required(0.1, 0.03),
            ),
            Row::new(
                "CPU ms of a restore, against ingest",
                restore,
                ingest,
                required(0.2, 0.03),
            ),
        ])
    }

    pub(crate) fn verify(&self) -> Result<Vec<Row>> {
        let (origin, history) = (self.setup.single().start()?, History::month(self.scaled(30)));
        let mut table = LiveTable::create(&origin, TABLE, history)?;
        let ingest = ingest_cpu_ms(&origin, || table.load_until(history.end))?;
        let peer = self.replicate(&origin)?;
        let ([verify, resync], _) = table.with_writes(MODEST_RATE, || {
            origin.run(&verify_line())?;
            let meter = NetMeter::calibrate(&[&origin, &peer])?;
            Ok([
                meter.cpu_ms(|| origin.run(&verify_line()))?,
                meter.cpu_ms(|| origin.run(&resync_line()))?,
            ])
        })?;
        let row = |what: &str, cpu| {
            let name = format!("a region's CPU ms for {what}, against ingest");
            Row::new(name, cpu, ingest, required(0.05, 0.01))
        };
        Ok(vec![
            row("a second verify", verify),
            row("a resync of equal regions", resync),
        ])
    }

    pub(crate) fn maintenance(&self) -> Result<Vec<Row>> {
        let history = History {
            tablets: 128,
            ..History::until(this_hour(), self.scaled(5).min(29) as i64 * DAY, 128)
        };
        let origin = self.setup.single().start()?;
        let table = LiveTable::loaded(&origin, TABLE, history)?;
        let _peer = self.replicate(&origin)?;
        origin.create_dir("full")?;
        let length = Duration::from_secs(self.scaled(5));
        // An operation is repeated if it is too short for a percentile.
        let p99 = |operation: &dyn Fn() -> Result<()>| {
            let started = Instant::now();
            let ((), latencies) = table.with_writes(PROBE_RATE, || {
                while started.elapsed() < length {
                    operation()?;
                }
                Ok(())
            })?;
            anyhow::Ok(latencies.summary().p99)
        };
        let wait = || {
            std::thread::sleep(length);
            Ok(())
        };
        // The tablets wake, seal and flush after the load, and a reference that includes that would hide a miss.
        let alone = (0..REFERENCE_WINDOWS).try_fold(f64::MAX, |least, _| anyhow::Ok(least.min(p99(&wait)?)))?;
        let operations = [
            ("backup", format!("backup create {TABLE} --to full --full")),
            ("verify", verify_line()),
            ("resync", resync_line()),
        ];
        let row = |(what, line): &(&str, String)| {
            let name = format!("write p99 in ms during a {what} of 128 tablets, against none");
            Ok(Row::new(name, p99(&|| origin.run(line))?, alone, required(3.0, 1.5)))
        };
        operations.iter().map(row).collect()
    }

    /// Starts a second region, and copies the table to it.
    fn replicate(&self, origin: &Cluster) -> Result<Cluster> {
        let peer = self.setup.single().peer().start()?;
        origin.run(&format!("peer add region-2 --addresses {}", peer.addresses()))?;
        peer.run(&format!("peer add region-1 --addresses {}", origin.addresses()))?;
        origin.run(&format!("replication enable {TABLE} --peer region-2"))?;
        origin.run(&format!("replication wait {TABLE}"))?;
        Ok(peer)
    }
}

fn verify_line() -> String {
    format!("replication verify {TABLE} --peer region-2")
}

fn resync_line() -> String {
    format!("replication resync {TABLE} --peer region-2 --yes")
}
