//! A rollup by site. It outlives the readings, so one comparison at the end covers the whole run.

use super::fleet::{METRICS, SITES, site_prefix};
use super::ledger::Totals;
use super::{EAST, Rig, TABLE};
use crate::load::FAMILY;
use crate::plan::REGIONS;
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use tidemark_client::{Filter, Timestamp, Value};

const ROLLUP: &str = "telemetry_by_site";
const COUNTED: [&str; 2] = ["windows counted in east's rollup", "windows counted in west's rollup"];

pub(super) async fn create(rig: &Rig<'_>) -> Result<()> {
    let every = rig.schedule.block.as_secs();
    let mut create = format!("rollup create {ROLLUP} --from {TABLE} --every {every}s --by-prefix 1 --separator /");
    for metric in METRICS {
        create += &format!(" --column {FAMILY}:{metric}");
    }
    rig.require(EAST, &create).await
}

/// Compares each region's rollup with the ledger.
pub(super) async fn compare(rig: &Rig<'_>) -> Result<()> {
    rig.require(EAST, &format!("rollup wait {ROLLUP} --timeout 90s"))
        .await?;
    rig.require(EAST, &format!("replication wait {ROLLUP} --timeout 90s"))
        .await?;
    let written = rig.ledger.lock().written_windows();
    let mut expected = rig.ledger.lock().settled_after(Timestamp::from_micros(0));
    // A rollup follows its source until half a TTL after a bucket's start. A fault may delay readings beyond that.
    expected.retain(|start, window| window.settled_at.is_some_and(|at| at < *start + rig.schedule.ttl() / 2));
    for (region, name) in REGIONS.iter().enumerate() {
        let found = read(rig, region).await?;
        for (start, window) in &expected {
            let sites = found.get(start).copied().unwrap_or_default();
            if sites != window.sites {
                rig.find(
                    "exact rollup",
                    format!("{name} has {sites:?} at {start}, not {:?}", window.sites),
                );
            }
            rig.count(COUNTED[region], 1);
        }
        rig.require_count(COUNTED[region], written / 2);
    }
    Ok(())
}

async fn read(rig: &Rig<'_>, region: usize) -> Result<BTreeMap<Timestamp, [Totals; SITES]>> {
    let table = rig.operator.client(region).table(ROLLUP);
    let mut buckets: BTreeMap<Timestamp, [Totals; SITES]> = BTreeMap::new();
    for site in 0..SITES {
        let key = site_prefix(site);
        let row = table.get_filtered(&key, Filter::new().families([FAMILY])).await?;
        for cell in row.with_context(|| format!("the rollup has no row {key}"))?.cells {
            let Value::Float64(value) = cell.typed() else {
                continue;
            };
            let totals = &mut buckets.entry(cell.timestamp).or_default()[site];
            if cell.qualifier.ends_with(b"_count") {
                totals.add(value as u64, 0.0);
            } else if cell.qualifier.ends_with(b"_sum") {
                totals.add(0, value);
            }
        }
    }
    Ok(buckets)
}
