//! The floors of writes to three copies, against the servers of `--baseline`.

use crate::cluster::Setup;
use crate::cost::ingest_cpu_ms;
use crate::live::{History, LiveTable, MINUTE, TABLE, this_hour};
use crate::measurements::Run;
use crate::table::{Row, required};
use anyhow::Result;
use tidemark_bench::fleet::{HOUR, SECOND};

const SINGLE_ROW_CLIENTS: usize = 64;

impl Run<'_> {
    /// Both fleets end a minute into a time block, so that the CPU includes sealing the block before.
    pub(crate) fn ingest(&self) -> Result<Vec<Row>> {
        let end = this_hour() - HOUR + MINUTE;
        let narrow = History {
            interval: 10 * SECOND,
            ..History::until(end, (self.scaled(120) as i64 + 1) * MINUTE, 1_000)
        };
        let wide = History::until(end, 4 * MINUTE, self.wide_devices());
        let row = |history: History| {
            let (ours, theirs) = self.against_baseline(|setup| {
                let cluster = setup.start()?;
                let mut table = LiveTable::create(&cluster, TABLE, history)?;
                Ok(ingest_cpu_ms(&cluster, || table.load_until(history.end))? * 1e3 / history.samples() as f64)
            })?;
            let name = format!(
                "server CPU µs/sample, {} devices, against the baseline",
                history.devices
            );
            Ok(Row::new(name, ours, theirs, required(0.7, 0.4)))
        };
        [narrow, wide].into_iter().map(row).collect()
    }

    /// Each side uses its own `tidemark`, whose clients share one `Client`: merging their rows is part of the cost.
    pub(crate) fn single_rows(&self) -> Result<Vec<Row>> {
        let load = format!("--devices 2000 --points 10000 --seconds {}", self.scaled(5));
        let line = format!("ingest --layout series --api mutate-rows --batch 1 --clients {SINGLE_ROW_CLIENTS} {load}");
        let rate = |setup: &Setup| {
            setup
                .start()?
                .bench(&format!("{line} --no-settle"))?
                .number("ops_per_s")
        };
        let (ours, theirs) = self.against_baseline(rate)?;
        let name = format!("single-row writes/s from {SINGLE_ROW_CLIENTS} clients, against the baseline");
        Ok(vec![Row::new(name, ours, theirs, required(1.5, 5.0))])
    }

    /// The means of this build and of the baseline. The order A B B A cancels a steady drift of the machine's speed.
    fn against_baseline(&self, measure: impl Fn(&Setup) -> Result<f64>) -> Result<(f64, Option<f64>)> {
        let first = measure(&self.setup)?;
        let Some(baseline) = self.setup.baseline(self.options) else {
            return Ok((first, None));
        };
        let theirs = (measure(&baseline)? + measure(&baseline)?) / 2.0;
        Ok(((first + measure(&self.setup)?) / 2.0, Some(theirs)))
    }
}
