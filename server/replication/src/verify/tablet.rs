//! A tablet leader's part of a verification: holding the purge horizon, waiting for the cut, reading and repairing.

use super::compare::{LIST_BYTES_MAX, PIECE_BYTES_MAX, PIECES, SCANNED_BYTES_MAX};
use super::messages::{expiry_ms, range_of, read_ts, repair_ts, time_range_of};
use crate::call::{TabletReply, unsupported};
use crate::status::covers;
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::resume::{CellPosition, ResumeToken};
use tidemark_base::{CellRef, CommitTs, Error, Hlc, ReadSpec, Reason, RegionId, Result, RowRange, TableSchema};
use tidemark_proto::replication::task::Step;
use tidemark_proto::replication::{Cell, Cut, Piece, Pinned, Position, Repair, Rows, Scan, Scanned, Task, Waiting};
use tidemark_tablet::{
    Access, CancelCheck, EntryBatch, FingerprintRead, ReplicationState, Store, StreamState, Tablet, cell_hashes,
    spawn_scan,
};

/// The pauses of one call that waits for the cut. The coordinator calls again.
const WAIT_PAUSES_MS: [u64; 8] = [2, 5, 10, 20, 50, 100, 200, 400];
/// A scan begins no further piece after this long.
const SCAN_MICROS_MAX: u64 = 2_000_000;
/// What a listed cell takes besides its row, qualifier and value.
const CELL_OVERHEAD_BYTES: usize = 64;
/// The family name that puts a position after the whole row, because it sorts after every real name.
const ROW_END: &str = "\u{10ffff}";

/// Serves [`crate::TabletCall::Verify`].
pub(crate) async fn serve(tablet: &Tablet, task: Task) -> Result<TabletReply> {
    // Checked before the pin, so that the cut is above the entries that the schema's last change wrote.
    let schema = schema_at(tablet, task.revision)?;
    if task.step != Some(Step::Pin(())) && schema.epoch != task.cut.epoch {
        return Err(stale_cut(
            tablet,
            "the tablet commits in another epoch than the table's other tablets",
        ));
    }
    match &task.step {
        Some(Step::Pin(())) => Ok(TabletReply::Pinned(Pinned {
            hlc: tablet.pin_purge_horizon(Hlc(task.cut.pinned_until_hlc)).await?.0,
            epoch: schema.epoch,
            ..Pinned::default()
        })),
        Some(Step::Close(())) => Ok(TabletReply::Waiting(wait(tablet, &task, schema.region, &[]).await?)),
        Some(Step::Await(())) => Ok(TabletReply::Waiting(
            wait(tablet, &task, schema.region, &schema.peers).await?,
        )),
        Some(Step::Digest(scan)) => Ok(TabletReply::Scanned(
            read(tablet, &task, schema, scan, |at| at.digest()).await?,
        )),
        Some(Step::List(scan)) => Ok(TabletReply::Scanned(
            read(tablet, &task, schema, scan, |at| at.list()).await?,
        )),
        Some(Step::Splits(_)) | None => Err(unsupported()),
    }
}

/// Serves [`crate::TabletCall::Repair`].
pub(crate) async fn repair(tablet: &Tablet, Repair { cut, entry_batch }: Repair) -> Result<()> {
    let entry_batch =
        EntryBatch::decode(entry_batch).and_then(|entry_batch| entry_batch.validate().map(|()| entry_batch));
    let entry_batch =
        entry_batch.map_err(|error| Error::invalid(Reason::MessageMalformed, format!("malformed repair: {error}")))?;
    tablet
        .repair(entry_batch, repair_ts(cut), Hlc(cut.pinned_until_hlc))
        .await?;
    Ok(())
}

/// The error after which the coordinator chooses a new cut.
fn stale_cut(tablet: &Tablet, why: &str) -> Error {
    Error::unavailable(Reason::PinExpired, why, Duration::from_millis(100)).object(tablet.descriptor().to_string())
}

/// The schema, if it has this revision. A sync round copies entries below any cut, so it rules out a comparison.
fn schema_at(tablet: &Tablet, revision: u64) -> Result<Arc<TableSchema>> {
    let is_expected = |schema: &Arc<TableSchema>| schema.revision == revision && schema.sync.is_none();
    let schema = tablet.schema().filter(is_expected);
    schema.ok_or_else(|| stale_cut(tablet, "the table's schema is changing"))
}

async fn wait(tablet: &Tablet, task: &Task, here: RegionId, peers: &[RegionId]) -> Result<Waiting> {
    let mut waiting = Waiting::default();
    for pause_ms in WAIT_PAUSES_MS {
        if tablet.is_retired() {
            return Err(stale_cut(tablet, "the tablet has split"));
        }
        if tablet.replication_state().closed_hlc < Hlc(task.cut.hlc) {
            // This closes a timestamp now; an idle tablet would take its time.
            tablet.pin_purge_horizon(Hlc(task.cut.pinned_until_hlc)).await?;
        }
        waiting = waiting_for(&tablet.replication_state(), task, here, peers);
        if waiting.region.is_none() {
            break;
        }
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
    }
    Ok(waiting)
}

/// The first region, of this one and `peers`, from which a write at or below the cut can still reach the task's rows.
fn waiting_for(state: &ReplicationState, task: &Task, here: RegionId, peers: &[RegionId]) -> Waiting {
    let waiting = |region: RegionId, quarantined| Waiting {
        region: Some(region.0.into()),
        quarantined,
    };
    if state.closed_hlc < Hlc(task.cut.hlc) {
        return waiting(here, false);
    }
    for &peer in peers {
        for rows in task.rows.iter().map(range_of) {
            let of_peer = state.streams.iter().filter(|(id, _)| id.region == peer);
            let overlapping = of_peer.map(|(_, s)| s).filter(|stream| stream.range.overlaps(&rows));
            let streams: Vec<&StreamState> = overlapping.collect();
            let passed = streams.iter().filter(|stream| stream.complete_hlc >= Hlc(task.cut.hlc));
            let mut ranges: Vec<_> = passed.map(|s| (&s.range.start[..], s.range.end.as_deref())).collect();
            ranges.sort();
            if ranges.len() < streams.len() || !covers(&ranges, &rows.start, rows.end.as_deref()) {
                return waiting(peer, streams.iter().any(|stream| stream.quarantined_rows > 0));
            }
        }
    }
    Waiting::default()
}

/// True if garbage collection cannot have removed anything that a read at the cut returns. Expiry follows the log's
/// clock, which is never ahead of the greatest HLC value. The read must also have skipped no entry of a later epoch.
fn is_intact(state: &ReplicationState, cut: Cut) -> bool {
    state.greatest_epoch <= cut.epoch && state.purge_horizon < read_ts(cut) && state.hlc_max.ms() < expiry_ms(cut)
}

type Reduce = fn(&mut Reading<'_>) -> Result<()>;

/// Reads as of the cut. INV-52: the result counts only if the rows were complete before the read and intact after it.
async fn read(tablet: &Tablet, task: &Task, schema: Arc<TableSchema>, scan: &Scan, reduce: Reduce) -> Result<Scanned> {
    let spec = read_spec(&tablet.descriptor().range, &task.rows, scan)?;
    let waiting = waiting_for(&tablet.replication_state(), task, schema.region, &schema.peers);
    if waiting.region.is_some() {
        return Err(stale_cut(tablet, "the replica has not reached the cut"));
    }
    let (replica, scan, cut) = (tablet.clone(), scan.clone(), task.cut);
    let scanned = spawn_scan(tablet.reserve_decoding().await, move |should_continue| {
        let store = replica.store()?;
        let started = replica.now_micros();
        let now_micros = i64::try_from(expiry_ms(cut) * 1_000).unwrap_or(i64::MAX);
        let mut reading = Reading {
            store: &store,
            schema: &schema,
            spec: &spec,
            moment: (read_ts(cut), now_micros),
            should_continue,
            scan: &scan,
            has_time: &|| replica.now_micros().abs_diff(started) < SCAN_MICROS_MAX,
            buffer: Vec::new(),
            out: Scanned {
                timestamps: scan.timestamps,
                stored_bytes: Some(0),
                ..Scanned::default()
            },
        };
        match reduce(&mut reading) {
            Ok(()) => {}
            Err(error) if error.reason() == Reason::DataCorrupt => {
                reading.out.unreadable = Some(format!("{}: {}", replica.descriptor(), error.message()));
            }
            Err(error) => return Err(error),
        }
        Ok(reading.out)
    });
    let scanned = scanned.await?;
    tablet.read_index().await?;
    schema_at(tablet, task.revision)?;
    if is_intact(&tablet.replication_state(), cut) {
        Ok(scanned)
    } else {
        Err(stale_cut(
            tablet,
            "garbage collection or a change of owner may have passed the cut",
        ))
    }
}

fn read_spec(tablet: &RowRange, rows: &[Rows], scan: &Scan) -> Result<ReadSpec> {
    let mut range = match rows {
        [rows] if tablet.includes(&range_of(rows)) => range_of(rows),
        [_] => {
            let why = "a tablet has split inside the rows of a scan";
            return Err(Error::unavailable(Reason::TabletSplit, why, Duration::from_millis(100)));
        }
        _ => return Err(Error::invalid(Reason::RequestInvalid, "a scan must have one range")),
    };
    let resume_after = scan.after.clone().map(|after| {
        range = range.intersect(&RowRange {
            start: after.row.clone(),
            end: None,
        });
        let cell = CellPosition {
            family: after.family,
            qualifier: after.qualifier,
            timestamp: after.timestamp,
            ..CellPosition::default()
        };
        (after.row, cell)
    });
    let mut spec = ReadSpec {
        ranges: vec![range],
        resume_after,
        ..ReadSpec::default()
    };
    spec.filter.timestamps = time_range_of(scan.timestamps);
    spec.normalize()?;
    Ok(spec)
}

/// A scan in progress. After an error, `out` has what was read before it.
struct Reading<'a> {
    store: &'a Store,
    schema: &'a Arc<TableSchema>,
    spec: &'a ReadSpec,
    /// The cut, and the time at which TTLs are evaluated.
    moment: (CommitTs, i64),
    should_continue: CancelCheck<'a>,
    scan: &'a Scan,
    has_time: &'a dyn Fn() -> bool,
    buffer: Vec<u8>,
    out: Scanned,
}

impl Reading<'_> {
    fn digest_rows(&mut self) -> Result<()> {
        let mut after = self.spec.resume_after.clone().map(|(row, cell)| ResumeToken {
            request: 0,
            rows: 1,
            row,
            inside: (cell.family != ROW_END).then_some(cell),
        });
        while !self.out.is_last && (self.out.pieces.len() as u64) < PIECES {
            let (cut, now_micros) = self.moment;
            let read = FingerprintRead {
                rows: self.spec.ranges[0].clone(),
                after,
                timestamps: self.spec.filter.timestamps,
                cut,
                now_micros,
            };
            let piece = self
                .store
                .fingerprint(self.schema.clone(), read, PIECE_BYTES_MAX, self.should_continue)?;
            self.count_stored(piece.stored_bytes);
            after = piece.next;
            let last = after.clone().map(|ResumeToken { row, inside, .. }| Position {
                row,
                family: inside.as_ref().map_or(ROW_END, |cell| &cell.family).to_owned(),
                qualifier: inside.as_ref().map(|cell| cell.qualifier.clone()).unwrap_or_default(),
                timestamp: inside.map_or(0, |cell| cell.timestamp),
            });
            self.out.is_last = last.is_none();
            self.out.pieces.push(Piece {
                digest: Bytes::copy_from_slice(&piece.hash.to_le_bytes()),
                cells: piece.cells,
                last: last.unwrap_or_default(),
            });
            if !(self.has_time)() {
                break;
            }
        }
        Ok(())
    }

    fn digest(&mut self) -> Result<()> {
        if self.scan.bytes > SCANNED_BYTES_MAX {
            return self.digest_rows();
        }
        let (bytes_max, (cut, now_micros)) = (self.scan.bytes.max(1), self.moment);
        let mut cursor = self
            .store
            .read(self.spec, now_micros, Access::AsOf(cut, self.should_continue))?;
        // Reused for every cell, because the last cell of the rows is known only after the cursor has left it.
        let (mut row, mut qualifier) = (Vec::new(), Vec::new());
        loop {
            let (mut digest, mut cells, mut bytes, mut last) = (0u128, 0, 0, None);
            while bytes < bytes_max && cursor.advance()? {
                let cell = cursor.cell();
                digest = digest.wrapping_add(cell_hashes(&cell, &mut self.buffer).1);
                (cells, bytes) = (cells + 1, bytes + size(&cell));
                self.count_stored(cell.value.len() as u64);
                cell.row.clone_into(&mut row);
                cell.qualifier.clone_into(&mut qualifier);
                last = Some(CellRef {
                    row: &[],
                    qualifier: &[],
                    value: &[],
                    ..cell
                });
            }
            if let Some(last) = last {
                let (row, qualifier) = (&row[..], &qualifier[..]);
                self.out.pieces.push(Piece {
                    digest: Bytes::copy_from_slice(&digest.to_le_bytes()),
                    cells,
                    last: self.position(&CellRef { row, qualifier, ..last }),
                });
            }
            self.out.is_last = bytes < bytes_max;
            if self.out.is_last || self.out.pieces.len() as u64 == PIECES || !(self.has_time)() {
                return Ok(());
            }
        }
    }

    fn list(&mut self) -> Result<()> {
        let (cut, now_micros) = self.moment;
        let mut cursor = self
            .store
            .read(self.spec, now_micros, Access::AsOf(cut, self.should_continue))?;
        let (mut bytes, bytes_max) = (0, self.scan.bytes.clamp(1, LIST_BYTES_MAX));
        while bytes < bytes_max && cursor.advance()? {
            let cell = cursor.cell();
            bytes += size(&cell);
            self.count_stored(cell.value.len() as u64);
            let (hash, _) = cell_hashes(&cell, &mut self.buffer);
            self.out.cells.push(Cell {
                position: self.position(&cell),
                family: cell.family.0,
                hash: Bytes::copy_from_slice(&hash.to_le_bytes()),
                commit_ts: Bytes::copy_from_slice(&cell.commit_ts.encode()),
                value: Bytes::copy_from_slice(if self.scan.with_values { cell.value } else { &[] }),
            });
        }
        self.out.is_last = bytes < bytes_max;
        Ok(())
    }

    fn count_stored(&mut self, bytes: u64) {
        *self.out.stored_bytes.get_or_insert(0) += bytes;
    }

    /// A family can be unknown only after a schema change, which invalidates the read.
    fn position(&self, cell: &CellRef<'_>) -> Position {
        let family = self.schema.family(cell.family);
        Position {
            row: Bytes::copy_from_slice(cell.row),
            family: family.map(|family| family.name.clone()).unwrap_or_default(),
            qualifier: Bytes::copy_from_slice(cell.qualifier),
            timestamp: cell.timestamp,
        }
    }
}

fn size(cell: &CellRef<'_>) -> u64 {
    (cell.row.len() + cell.qualifier.len() + cell.value.len() + CELL_OVERHEAD_BYTES) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::verify::messages::rows_of;
    use tidemark_base::Hlc;
    use tidemark_tablet::StreamId;

    const CUT: Cut = Cut {
        epoch: 3,
        hlc: 100 << 16,
        pinned_until_hlc: u64::MAX,
    };

    fn set_stream(state: &mut ReplicationState, region: u16, range: (&'static str, Option<&'static str>), hlc: u64) {
        let id = StreamId {
            region: RegionId(region),
            tablet: range.0.len() as u64,
        };
        let stream = StreamState {
            range: RowRange {
                start: range.0.into(),
                end: range.1.map(Bytes::from),
            },
            contiguous_seq: 1,
            applied_hlc: Hlc::MAX,
            complete_hlc: Hlc(hlc),
            ahead: Vec::new(),
            quarantined_rows: 0,
            rows_applied: 0,
        };
        state.streams.insert(id, stream);
    }

    /// INV-52.
    #[test]
    fn rows_are_complete_once_every_stream_of_every_region_has_passed_the_cut() {
        let task = Task {
            rows: vec![rows_of(RowRange::all())],
            cut: CUT,
            ..Task::default()
        };
        let blocker = |state: &ReplicationState| waiting_for(state, &task, RegionId(1), &[2, 3].map(RegionId)).region;
        let mut state = ReplicationState::default();
        assert_eq!(blocker(&state), Some(1));
        state.closed_hlc = Hlc(CUT.hlc);
        set_stream(&mut state, 2, ("", Some("m")), CUT.hlc);
        assert_eq!(blocker(&state), Some(2), "a stream is still unknown");
        set_stream(&mut state, 2, ("m", None), CUT.hlc - 1);
        assert_eq!(blocker(&state), Some(2));
        set_stream(&mut state, 2, ("m", None), CUT.hlc);
        assert_eq!(blocker(&state), Some(3));
        set_stream(&mut state, 3, ("", None), CUT.hlc);
        assert_eq!(blocker(&state), None);
    }

    /// INV-52.
    #[test]
    fn a_cut_covers_earlier_epochs_and_is_void_in_a_later_one() {
        let mut state = ReplicationState::default();
        let mut write = read_ts(CUT);
        (write.epoch, write.hlc) = (3, Hlc(CUT.hlc - 1));
        assert!(write < read_ts(CUT) && write < repair_ts(CUT));
        state.greatest_epoch = 3;
        assert!(is_intact(&state, CUT));
        state.greatest_epoch = 4;
        assert!(!is_intact(&state, CUT));
    }

    #[test]
    fn a_read_is_void_once_purging_or_expiry_may_have_reached_it() {
        let mut state = ReplicationState::default();
        assert!(is_intact(&state, CUT));
        state.hlc_max = Hlc::from_ms(expiry_ms(CUT));
        assert!(!is_intact(&state, CUT));
        (state.hlc_max, state.purge_horizon) = (Hlc(CUT.hlc), repair_ts(CUT));
        assert!(!is_intact(&state, CUT));
    }
}
