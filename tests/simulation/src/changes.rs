//! Readers of the replicated tables' change streams, which move to another region every few seconds (INV-153).
//!
//! A reader keeps only the changes that a checkpoint has covered, so a token that claims too much loses one. The audit
//! compares what follows from those changes with a scan. A reader may keep a deleted cell only if the stream has said
//! that it may lack deletes.

use crate::audit::{HOME, PAUSE, connect_all, until_done};
use crate::control::{Control, Stage};
use crate::scenario::Scenario;
use crate::workload::{FAMILY, SHARED};
use crate::{dr, failover, rng, sync};
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt};
use rand::RngExt;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::CommitTs;
use tidemark_client::{
    Change, ChangesRequest, Client, ClientError, Operation, ScanRequest, Table, TableChange, Timestamp, TimestampRange,
};

/// A reader has continued with a token of another region.
pub const READER_MOVED: &str = "a reader of changes moved to another region";
/// A snapshot has replaced changes that the log lacked.
pub const GAP_HEALED: &str = "a gap in the changes was healed";

/// Longer than any run.
const LONG_LOG: Duration = Duration::from_secs(24 * 3_600);
/// Shorter than most faults.
const SHORT_LOG: Duration = Duration::from_secs(2);

/// Identifies a cell.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Coordinate {
    row: Bytes,
    family: Arc<str>,
    qualifier: Bytes,
    timestamp: Timestamp,
}

/// Turns on the logs of the tables that the regions share from the start. Only the failover client's is never trimmed.
///
/// Returns when every region has the setting. A region that took writes before its log began would report a true gap.
pub(crate) async fn turn_on(scenario: &Scenario, clients: &[Client]) -> turmoil::Result {
    let admin = clients[HOME].admin();
    for table in tables(scenario) {
        let change = TableChange::default().changes(if table == SHARED { SHORT_LOG } else { LONG_LOG });
        until_done("table alter", || admin.alter_table(table, change.clone())).await?;
    }
    for client in clients {
        while !has_log(client, failover::TABLE).await {
            tokio::time::sleep(PAUSE).await;
        }
    }
    Ok(())
}

async fn has_log(client: &Client, table: &str) -> bool {
    let found = client.admin().get_table(table).await;
    found.is_ok_and(|table| table.changes_window.is_some())
}

fn tables(scenario: &Scenario) -> impl Iterator<Item = &'static str> {
    let is_synced = scenario.sync.as_ref().is_some_and(|story| story.starts_linked);
    let owned = scenario.dr.as_ref().map(|_| dr::TABLE);
    let story = owned.or(is_synced.then_some(sync::TABLE));
    [SHARED, failover::TABLE].into_iter().chain(story)
}

/// Reads until the clients stop.
pub(crate) async fn follow(scenario: &Scenario, control: &Control) -> Vec<Reader> {
    let clients = &connect_all("changes", scenario.shape.regions).await;
    let follow = async |table| {
        let mut rng = rng::stream(scenario.shape.seed, &format!("changes of {table}"));
        let mut reader = Reader::new(table);
        while control.stage() < Stage::Quiet {
            let client = &clients[rng.random_range(0..clients.len())];
            let stay = Duration::from_millis(rng.random_range(1_200..3_500));
            reader.read(&client.table(table), stay, control).await;
            tokio::time::sleep(PAUSE * rng.random_range(1..5)).await;
        }
        reader
    };
    futures::future::join_all(tables(scenario).map(follow)).await
}

/// What one reader has received.
pub(crate) struct Reader {
    table: &'static str,
    token: Option<Bytes>,
    region: String,
    changes: Vec<Change>,
    gaps: Vec<String>,
    /// The puts before this index in `changes` may have been deleted in a gap, as a permanent gap has reported.
    doubtful_until: usize,
    snapshots_pending: bool,
    last_error: Option<ClientError>,
}

impl Reader {
    fn new(table: &'static str) -> Reader {
        Reader {
            table,
            token: None,
            region: String::new(),
            changes: Vec::new(),
            gaps: Vec::new(),
            doubtful_until: 0,
            snapshots_pending: true,
            last_error: None,
        }
    }

    async fn read(&mut self, table: &Table, duration: Duration, control: &Control) {
        let request = self
            .token
            .clone()
            .map_or_else(ChangesRequest::snapshot, ChangesRequest::resume);
        let end = tokio::time::sleep(duration);
        let mut pages = std::pin::pin!(table.changes(request.heal_gaps(true)).take_until(end));
        let mut uncovered = Vec::new();
        let mut may_lack_deletes = false;
        while let Some(page) = pages.next().await {
            let page = match page {
                Ok(page) => page,
                Err(error) => return self.last_error = Some(error),
            };
            uncovered.extend(page.changes);
            may_lack_deletes |= page.gaps.iter().any(|gap| gap.permanent);
            self.gaps.extend(page.gaps.into_iter().map(|gap| gap.cause));
            let Some(checkpoint) = page.checkpoint else { continue };
            control.mark(GAP_HEALED, !self.gaps.is_empty() && checkpoint.snapshots_pending == 0);
            control.mark(READER_MOVED, self.token.is_some() && self.region != checkpoint.region);
            self.changes.append(&mut uncovered);
            if std::mem::take(&mut may_lack_deletes) {
                self.doubtful_until = self.changes.len();
            }
            self.token = Some(checkpoint.token);
            self.region = checkpoint.region;
            self.snapshots_pending = checkpoint.snapshots_pending > 0;
        }
    }

    /// Reads on until the changes agree with the region's table. The driver enforces the timeout.
    pub(crate) async fn audit(&mut self, client: &Client, control: &Control) -> turmoil::Result {
        let table = client.table(self.table);
        loop {
            match scan(&table).await.map(|cells| self.difference(&cells)) {
                Ok(None) if !self.snapshots_pending => break,
                outcome => control.awaits(format!(
                    "INV-153: the changes of {} differ from a scan: {outcome:?}; last error: {:?}",
                    self.table, self.last_error
                )),
            }
            self.read(&table, Duration::from_millis(1_300), control).await;
            tokio::time::sleep(PAUSE).await;
        }
        if self.table == failover::TABLE && !self.gaps.is_empty() {
            return Err(format!("a gap in a log that has every change: {:?}", self.gaps).into());
        }
        Ok(())
    }

    /// Cells of other families expire or are evicted, so the reader may have more of those than the table.
    fn difference(&self, scanned: &BTreeMap<Coordinate, Bytes>) -> Option<String> {
        let live = self.live_cells();
        for (cell, value) in scanned {
            // If a delete in a permanent gap has removed a put, a relink can bring in an older put of another region.
            let mut newest_first = live.get(cell).into_iter().flat_map(|puts| puts.values().rev());
            let winner = newest_first.find(|put| put.value == value || !put.is_doubtful);
            if winner.is_none_or(|put| put.value != value) {
                return Some(format!("the reader lacks {cell:?}"));
            }
        }
        let is_surplus = |(cell, puts): &(&Coordinate, &BTreeMap<CommitTs, Put>)| {
            *cell.family == *FAMILY && !scanned.contains_key(*cell) && puts.values().any(|put| !put.is_doubtful)
        };
        let (surplus, _) = live.iter().find(is_surplus)?;
        Some(format!("the reader has missed the delete of {surplus:?}"))
    }

    /// The puts that no delete hides, by the rules in the documentation of [`Operation`].
    fn live_cells(&self) -> BTreeMap<Coordinate, BTreeMap<CommitTs, Put>> {
        let mut puts: BTreeMap<Coordinate, BTreeMap<CommitTs, Put>> = BTreeMap::new();
        let mut deletes = Vec::new();
        for (index, change) in self.changes.iter().enumerate() {
            let Operation::Put(cell) = &change.operation else {
                deletes.push(change);
                continue;
            };
            let coordinate = Coordinate {
                row: change.row.clone(),
                family: cell.family.clone(),
                qualifier: cell.qualifier.clone(),
                timestamp: cell.timestamp,
            };
            let put = puts.entry(coordinate).or_default().entry(change.commit).or_default();
            put.snapshot = put.snapshot.max(change.snapshot);
            put.value = cell.value.clone();
            put.is_doubtful = index < self.doubtful_until;
        }
        for (cell, puts) in &mut puts {
            puts.retain(|commit, put| !deletes.iter().any(|delete| hides(delete, cell, *commit, put.snapshot)));
        }
        puts
    }
}

#[derive(Default)]
struct Put {
    snapshot: u64,
    value: Bytes,
    is_doubtful: bool,
}

fn hides(delete: &Change, cell: &Coordinate, commit: CommitTs, snapshot: u64) -> bool {
    let Coordinate {
        row,
        family,
        qualifier,
        timestamp,
    } = cell;
    let has_time = |range: &TimestampRange| {
        range.start.is_none_or(|start| start <= *timestamp) && range.end.is_none_or(|end| *timestamp < end)
    };
    let has_row = |end: &Option<Bytes>| delete.row <= *row && end.as_ref().is_none_or(|end| row < end);
    let is_later = commit < delete.commit && (delete.commit.hlc.0 > snapshot || delete.snapshot >= snapshot);
    match &delete.operation {
        Operation::Put(_) | Operation::SnapshotEnd { .. } => false,
        Operation::Delete {
            family: only_family,
            qualifier: only_qualifier,
            timestamps,
        } => {
            let has_column = only_family.as_ref().is_none_or(|only| only == family)
                && only_qualifier.as_ref().is_none_or(|only| only == qualifier);
            delete.row == *row && has_column && has_time(timestamps) && is_later
        }
        Operation::DeleteRange { end, timestamps } => has_row(end) && has_time(timestamps) && is_later,
    }
}

async fn scan(table: &Table) -> Result<BTreeMap<Coordinate, Bytes>, ClientError> {
    let mut cells = BTreeMap::new();
    let mut rows = table.scan(ScanRequest::all());
    while let Some(row) = rows.try_next().await? {
        for cell in row.cells {
            let coordinate = Coordinate {
                row: row.key.clone(),
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
            };
            cells.insert(coordinate, cell.value);
        }
    }
    Ok(cells)
}
