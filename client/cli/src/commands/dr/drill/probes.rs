//! The drill's own traffic. Increments measure the pause of writes and reveal a lost or repeated write. Reads of the
//! same counters in each region measure the replication delay.

use super::failed;
use crate::failure::Result;
use crate::stderr::say;
use futures::future::try_join_all;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use tidemark_base::ClusterVersion;
use tidemark_client::{
    Admin, Client, Family, Filter, Layout, Reason, RowMutation, Table, TableChange, Timestamp, ValueType,
};
use tokio::task::JoinHandle;

/// The family of the drill's probes, which the table has only during a drill.
pub(super) const FAMILY: &str = "_drill";
const QUALIFIER: &str = "probes";
/// Removes the rows of a drill that was killed.
const TTL: Duration = Duration::from_secs(7 * 86_400);
/// The number of tablets that are probed.
const ROWS_MAX: usize = 4;
/// The delay between a probe's requests, which limits the resolution of the measurements.
const INTERVAL: Duration = Duration::from_millis(25);
/// How long a region may take to receive the family, or the last probe.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(30);

/// What the probes of one row saw. Times count from their start.
#[derive(Clone, Debug, Default)]
pub(super) struct Observed {
    /// When each increment was acknowledged, and its result.
    pub(super) writes: Vec<(Duration, i64)>,
    /// For each region, when each read was sent, and the count that it found.
    pub(super) reads: [Vec<(Duration, i64)>; 2],
    /// Why the increments ended early.
    pub(super) error: Option<String>,
    /// When the probes were told to stop.
    pub(super) stopped: Duration,
}

/// The probe rows, and the means to reach them.
pub(super) struct Rows {
    keys: Vec<Vec<u8>>,
    table: Table,
    regions: [(String, Table); 2],
}

/// Running probes.
pub(super) struct Probes {
    rows: Arc<Rows>,
    started: Instant,
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<Observed>>,
}

impl Probes {
    /// Adds the family if it is missing, and starts probing up to [`ROWS_MAX`] tablets. The owner is the first region.
    pub(super) async fn start(client: &Client, name: &str, regions: [&str; 2]) -> Result<Probes> {
        let admin = client.admin().in_region(regions[0])?;
        let info = admin.get_table(name).await?;
        if info.families.iter().all(|family| family.name != FAMILY) {
            let family = Family::typed(FAMILY, ValueType::Int64)
                .ttl(TTL)
                // Each increment reads its counter, which takes longer as a time block fills.
                .layout(Layout::Cells);
            let change = TableChange::default().add_families([family]);
            admin.alter_table(name, change).await?;
        }
        let table = client.table(name);
        let pin = |region: &str| table.in_region(region).map(|pinned| (region.to_owned(), pinned));
        let rows = Arc::new(Rows {
            keys: keys(&info.split_at, Timestamp::now().as_micros()),
            regions: [pin(regions[0])?, pin(regions[1])?],
            table,
        });
        // Also opens the connections, which would otherwise count as a pause.
        try_join_all(
            rows.keys
                .iter()
                .map(|key| rows.table.increment(key, FAMILY, QUALIFIER, 1)),
        )
        .await?;
        try_join_all(rows.keys.iter().map(|key| rows.expect(key, 1))).await?;
        let (started, stop) = (Instant::now(), Arc::new(AtomicBool::new(false)));
        let spawn = |key: &Vec<u8>| tokio::spawn(probe(rows.clone(), key.clone(), started, stop.clone()));
        Ok(Probes {
            tasks: rows.keys.iter().map(spawn).collect(),
            rows,
            started,
            stop,
        })
    }

    pub(super) fn describe(&self) -> String {
        format!("{} counters in the family {FAMILY}", self.tasks.len())
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.started.elapsed()
    }

    /// Stops at once, and leaves the rows to `dr failback`.
    pub(super) fn abandon(self) {
        self.tasks.iter().for_each(JoinHandle::abort);
    }

    /// Waits for the requests in flight, and returns each row's observations.
    pub(super) async fn stop(self) -> (Vec<Observed>, Arc<Rows>) {
        let stopped = self.elapsed();
        self.stop.store(true, Ordering::Relaxed);
        let mut all = Vec::new();
        for task in self.tasks {
            let observed = task.await.unwrap_or_else(|error| Observed {
                error: Some(error.to_string()),
                ..Observed::default()
            });
            all.push(Observed { stopped, ..observed });
        }
        (all, self.rows)
    }
}

/// Drops the family of the probes in all regions, if the table has it. Garbage collection then compacts the table's
/// cell records once, but not its series.
pub(crate) async fn remove_family(admin: &Admin, table: &str) -> Result<()> {
    let info = admin.get_table(table).await?;
    if !info.families.iter().any(is_of_drill) {
        return Ok(());
    }
    // Until all regions are finalized, a history window or a change log stands in the way of the drop.
    if info.cluster_version >= ClusterVersion::SAFE_DEFAULTS {
        let change = TableChange::default().drop_families([FAMILY]);
        match admin.alter_table(table, change).await {
            Err(error) if error.reason() == Reason::InUse => {}
            altered => return Ok(altered.map(drop)?),
        }
    }
    say(format_args!(
        "{table} keeps the family {FAMILY} until a drill after the upgrade"
    ));
    Ok(())
}

/// Fails if the table has a family of its own under the name of the probes' family.
pub(super) async fn check_name_is_free(admin: &Admin, table: &str) -> Result<()> {
    let families = admin.get_table(table).await?.families;
    let existing = families.iter().find(|family| family.name == FAMILY);
    if existing.is_none_or(is_of_drill) {
        return Ok(());
    }
    let message = format!("table {table} has a family {FAMILY} of its own, and a drill needs that name for its probes");
    Err(failed(message).hint(format!(
        "move its cells to another family, and then run: tidemark table alter {table} --drop-family {FAMILY}"
    )))
}

/// False for a family with other settings, which no drill has added.
fn is_of_drill(family: &Family) -> bool {
    family.name == FAMILY && family.ttl == Some(TTL) && family.types.default == ValueType::Int64
}

/// One key just after the start of each chosen tablet. The run's ID keeps drills apart.
fn keys(split_at: &[Vec<u8>], run: i64) -> Vec<Vec<u8>> {
    let starts = std::iter::once(&[][..]).chain(split_at.iter().map(Vec::as_slice));
    let chosen = starts.step_by((split_at.len() + 1).div_ceil(ROWS_MAX));
    let suffix = format!("\0drill-{run}");
    chosen.map(|start| [start, suffix.as_bytes()].concat()).collect()
}

async fn probe(rows: Arc<Rows>, key: Vec<u8>, started: Instant, stop: Arc<AtomicBool>) -> Observed {
    let write = async {
        let mut writes = vec![(Duration::ZERO, 1)];
        while !stop.load(Ordering::Relaxed) {
            match rows.table.increment(&key, FAMILY, QUALIFIER, 1).await {
                Ok(count) => writes.push((started.elapsed(), count)),
                Err(error) => return (writes, Some(error.to_string())),
            }
            tokio::time::sleep(INTERVAL).await;
        }
        (writes, None)
    };
    let read = async |region: usize| {
        let mut reads = Vec::new();
        while !stop.load(Ordering::Relaxed) {
            let sent = started.elapsed();
            if let Ok(count) = count(&rows.regions[region].1, &key).await {
                reads.push((sent, count));
            }
            tokio::time::sleep(INTERVAL).await;
        }
        reads
    };
    let ((writes, error), first, second) = tokio::join!(write, read(0), read(1));
    Observed {
        writes,
        reads: [first, second],
        error,
        stopped: Duration::ZERO,
    }
}

async fn count(table: &Table, key: &[u8]) -> Result<i64> {
    let row = table
        .get_filtered(key, Filter::new().families([FAMILY]).latest(1))
        .await?;
    Ok(row.and_then(|row| row.int64(FAMILY, QUALIFIER)).unwrap_or(0))
}

impl Rows {
    /// Checks that every increment counted once and is in both regions. Returns their number.
    pub(super) async fn check(&self, observed: &[Observed]) -> Result<i64> {
        let mut total = 0;
        for (key, row) in self.keys.iter().zip(observed) {
            if let Some(error) = &row.error {
                return Err(failed(format!("a probe write failed: {error}")));
            }
            if let Some((expected, (_, count))) = (1..).zip(&row.writes).find(|(n, (_, count))| n != count) {
                return Err(failed(format!("increment {expected} of a counter returned {count}")));
            }
            let last = row.writes.last().map_or(0, |(_, count)| *count);
            self.expect(key, last).await?;
            total += last;
        }
        Ok(total)
    }

    /// Waits until the counter has this value in both regions.
    async fn expect(&self, key: &[u8], expected: i64) -> Result<()> {
        let deadline = Instant::now() + ARRIVAL_TIMEOUT;
        for (region, table) in &self.regions {
            loop {
                match count(table, key).await {
                    Ok(found) if found == expected => break,
                    _ if Instant::now() < deadline => tokio::time::sleep(INTERVAL).await,
                    Ok(found) => return Err(failed(format!("a counter is {found} in {region}, not {expected}"))),
                    Err(failure) => return Err(failure.context(&format!("reading a probe in {region}"))),
                }
            }
        }
        Ok(())
    }

    /// Deletes the rows, in case the family cannot be dropped.
    pub(super) async fn remove(&self) -> Result<()> {
        let delete = |key| self.table.mutate_row(RowMutation::new(key).delete_family(FAMILY, ..));
        try_join_all(self.keys.iter().map(delete)).await?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probes_are_spread_over_the_tablets() {
        assert_eq!(keys(&[], 7), [b"\0drill-7"]);
        let splits: Vec<Vec<u8>> = (1..=255).map(|start| vec![start]).collect();
        let starts: Vec<u8> = keys(&splits, 7).iter().map(|key| key[0]).collect();
        assert_eq!(starts, [0, 64, 128, 192]);
    }
}
