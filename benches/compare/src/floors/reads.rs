//! The floors of reads that depend on how a table's history is stored.

use crate::cluster::{Cluster, Setup};
use crate::cost::NetMeter;
use crate::counters::Counters;
use crate::live::{DAY, History, LiveTable, MODEST_RATE, TABLE, this_hour};
use crate::measurements::Run;
use crate::table::{Row, required};
use anyhow::{Context, Result, ensure};
use std::time::Instant;
use tidemark_bench::fleet::{self, HOUR};
use tidemark_bench::table::FAMILY;
use tidemark_client::{Filter, RowRange, ScanRequest, TimestampRange};
use tidemark_compare::statistics::median;

impl Run<'_> {
    /// Each read follows a restart, which empties the node's caches.
    pub(crate) fn older_hour(&self) -> Result<Vec<Row>> {
        // A day of UTC consists of whole partitions. The four hours after it let the node seal all of it.
        let day = this_hour() / DAY * DAY - 2 * DAY;
        let history = History {
            tablets: 1,
            ..History::until(day + DAY + 4 * HOUR, DAY + 4 * HOUR, self.scaled(1_000))
        };
        let mut cluster = self.scale_model().single().start()?;
        let table = LiveTable::loaded(&cluster, TABLE, history)?;
        cluster.wait_until_idle()?;
        let mut read_kb = |first: i64, hours: i64| {
            cluster.restart()?;
            let window = day + first * HOUR..day + (first + hours) * HOUR;
            let filter = Filter::new()
                .families([FAMILY])
                .qualifiers(["metric_00"])
                .timestamps(TimestampRange::from_micros(window));
            let (bytes, _) = table.with_writes(MODEST_RATE, || {
                NetMeter::calibrate(&cluster)?;
                let before = Counters::of(&cluster)?.read;
                table.aggregate(ScanRequest::all().filter(filter), history.devices * 60 * hours as u64)?;
                Ok(Counters::of(&cluster)?.read - before)
            })?;
            anyhow::Ok(bytes / 1e3)
        };
        let hour = median(vec![read_kb(2, 1)?, read_kb(8, 1)?, read_kb(14, 1)?]).context("no hours were read")?;
        let whole = read_kb(0, 24)?;
        ensure!(
            hour > 0.0,
            "the node read nothing from its files; use a greater --scale"
        );
        let name = "kB read for an older hour of all devices, against its day";
        Ok(vec![Row::new(name, hour, whole, required(0.25, 0.06))])
    }

    /// Guards `older_hour`, which a key order that scatters a device's blocks would meet.
    pub(crate) fn device_month(&self) -> Result<Vec<Row>> {
        let history = History::month(self.scaled(40));
        let start = |setup: &Setup| -> Result<(LiveTable, Cluster)> {
            let mut cluster = setup.single().start()?;
            let table = LiveTable::loaded(&cluster, TABLE, history)?;
            cluster.wait_until_idle()?;
            cluster.restart()?;
            Ok((table, cluster))
        };
        let setup = self.scale_model();
        let ours = start(&setup)?;
        let theirs = setup.baseline(self.options).as_ref().map(start).transpose()?;
        let read_ms = |table: &LiveTable, device: u64| {
            let filter = Filter::new()
                .families([FAMILY])
                .timestamps(TimestampRange::from_micros(history.start..history.end));
            let scan = ScanRequest::range(RowRange::row(fleet::row(device).as_bytes())).filter(filter);
            let started = Instant::now();
            table.aggregate(scan, history.samples() / history.devices)?;
            anyhow::Ok(started.elapsed().as_secs_f64() * 1e3)
        };
        // Each device is read once on each side, in turn.
        let (mut measured, mut reference) = (Vec::new(), Vec::new());
        let mut read_all = || {
            NetMeter::calibrate(&ours.1)?;
            for device in 0..history.devices {
                measured.push(read_ms(&ours.0, device)?);
                reference.extend(theirs.as_ref().map(|(table, _)| read_ms(table, device)).transpose()?);
            }
            Ok(())
        };
        ours.0.with_writes(MODEST_RATE, || match &theirs {
            Some((table, _)) => table.with_writes(MODEST_RATE, read_all).map(drop),
            None => read_all(),
        })?;
        let name = "ms to aggregate 30 days of one device by hour, against the baseline";
        let measured = median(measured).context("no device was read")?;
        Ok(vec![Row::new(name, measured, median(reference), required(2.0, 1.0))])
    }
}
