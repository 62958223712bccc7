//! Partitions a ship batch into one `RemoteBatch` per local tablet (R16). Pure functions.
//!
//! ```text
//!   origin's tablet      [a ─────────────────────── p)      records first..=last
//!   tablets here     [.. ── c)[c ─────── k)[k ──────── z)
//!                        │         │          │
//!                       batch     batch      batch          each covers first..=last, also without a row in it
//! ```
//! Every tablet that overlaps the stream gets the whole sequence range, because each keeps its own cursor and watermark
//! for the stream. Without the empty batches, a tablet that receives no rows would hold back the table's watermark.
//!
//! A row mutation is never divided: it goes to the tablet that owns the row (O12). A range delete is clipped to each
//! tablet that it overlaps and keeps its commit timestamp. Commit timestamps are offsets from the record's first one,
//! so rows can be omitted. A retention change goes to every tablet, which clips it at apply.
//!
//! A record that the origin has inherited in a split may have rows outside the stream's range. They are dropped,
//! because the sibling ships them (INV-59).
//!
//! A record that cannot be decoded may contain rows of any overlapping tablet. Each of them therefore quarantines it,
//! which holds back its `complete` watermark and its GC (R12, R17). Otherwise a watermark could pass a row that its
//! tablet lacks (INV-40). Only the first tablet stores the record's bytes, for diagnosis.

use crate::batch::BatchRecord;
use bytes::Bytes;
use tidemark_base::{BatchBuilder, CommitTs, Hlc, PackedBatch, Result, RowRange, RowRef, TabletId};
use tidemark_tablet::{
    EntryBatch, FeedEntry, RemoteBatch, RemotePart, RetentionChange, StreamHistory, StreamId, UnreadableRecord,
    WriteRequestId,
};

/// A decoded feed record.
#[derive(Clone, Debug)]
pub enum Decoded {
    /// Rows written at the origin.
    Write {
        /// Sequence number in the stream.
        seq: u64,
        /// Commit timestamp of the first row.
        first: CommitTs,
        /// Offset of each row's commit timestamp from `first`.
        offsets: Vec<u32>,
        /// The request ID of the batch or conditional write. It goes to every tablet that gets a row.
        request_id: Option<WriteRequestId>,
        /// The rows.
        batch: PackedBatch,
        /// The encoded record, which is quarantined if its rows cannot be routed.
        body: Bytes,
    },
    /// A closed timestamp: no later record has a commit timestamp at or below it.
    Close {
        /// Sequence number in the stream.
        seq: u64,
        /// The closed timestamp.
        commit_ts: CommitTs,
    },
    /// A change of TTLs or version limits.
    Retention {
        /// Sequence number in the stream.
        seq: u64,
        /// The change.
        change: RetentionChange,
    },
    /// Entries with older commit timestamps.
    Entries {
        /// Sequence number in the stream.
        seq: u64,
        /// When the origin wrote the record.
        commit_ts: CommitTs,
        /// The entries.
        entry_batch: EntryBatch,
    },
    /// A record to quarantine for an operator.
    Unreadable(UnreadableRecord),
}

/// The decoded records of a ship batch, with totals.
#[derive(Clone, Debug, Default)]
pub struct DecodedBatch {
    /// The batch's records, in order.
    pub records: Vec<Decoded>,
    /// The greatest HLC time in the batch; the minimum if no record is readable. R8 compares it with the local clock.
    pub hlc_max: Hlc,
    /// The origin's closed timestamp as of the last record. If the last records are unreadable it is too low, which is
    /// safe: closed timestamps only increase along a feed.
    pub closed_hlc: Hlc,
    /// The epoch of that timestamp.
    pub closed_epoch: u32,
    /// When the last readable record was written, on the origin's clock; 0 if there is none.
    pub closed_ms: u64,
    /// The greatest HLC time of each record; the minimum for an unreadable one.
    pub record_hlcs: Vec<Hlc>,
    /// Row mutations.
    pub rows: u64,
    /// When the first record that carries rows or a retention change was written, on the origin's clock.
    pub oldest_rows_ms: Option<u64>,
}

impl DecodedBatch {
    /// How many of the records may be applied at once: the first, and those that expand to little with it (INV-66).
    pub(crate) fn coalescible_len(&self) -> usize {
        let mut expanded = 0;
        let fits = |(index, record): &(usize, &Decoded)| {
            if let Decoded::Write { batch, .. } = record {
                expanded += batch.expanded_bytes();
            }
            *index == 0 || expanded <= tidemark_base::limits::BATCH_EXPANDED_BYTES_MAX
        };
        self.records.iter().enumerate().take_while(fits).count()
    }

    /// Accounts for a readable record whose greatest commit timestamp is `last`.
    fn push_record(&mut self, last: CommitTs, written_ms: u64) {
        let CommitTs { epoch, hlc, .. } = last;
        self.closed_epoch = self.closed_epoch.max(epoch);
        self.hlc_max = self.hlc_max.max(hlc);
        self.closed_hlc = self.closed_hlc.max(hlc);
        self.record_hlcs.push(hlc);
        self.closed_ms = written_ms;
    }
}

/// Decodes the records of a batch. Never fails: a bad record becomes [`Decoded::Unreadable`].
pub fn decode_records(records: Vec<BatchRecord>) -> DecodedBatch {
    let mut shipped = DecodedBatch::default();
    for record in records {
        let lead_ms = FeedEntry::lead_ms(&record.body);
        let written_ms = |hlc: Hlc| hlc.ms().saturating_sub(lead_ms);
        let decoded = decode_record(record);
        match &decoded {
            Decoded::Write {
                first, offsets, batch, ..
            } => {
                let last = first.hlc + u64::from(offsets.iter().copied().max().unwrap_or(0));
                shipped.rows += batch.rows_len() as u64;
                shipped.oldest_rows_ms.get_or_insert(written_ms(first.hlc));
                shipped.push_record(CommitTs { hlc: last, ..*first }, written_ms(last));
            }
            Decoded::Close { commit_ts, .. } => shipped.push_record(*commit_ts, written_ms(commit_ts.hlc)),
            Decoded::Retention { change, .. } => {
                let hlc = change.report.commit_ts.hlc;
                shipped.oldest_rows_ms.get_or_insert(written_ms(hlc));
                shipped.push_record(change.report.commit_ts, written_ms(hlc));
            }
            Decoded::Entries { commit_ts, .. } => {
                shipped.oldest_rows_ms.get_or_insert(written_ms(commit_ts.hlc));
                shipped.push_record(*commit_ts, written_ms(commit_ts.hlc));
            }
            // It may be a write of unknown time, so count it as one at the preceding closed timestamp.
            Decoded::Unreadable(_) => {
                shipped.oldest_rows_ms.get_or_insert(shipped.closed_ms);
                shipped.record_hlcs.push(Hlc::MIN);
            }
        }
        shipped.records.push(decoded);
    }
    shipped
}

fn decode_record(record: BatchRecord) -> Decoded {
    let BatchRecord { seq, body, unreadable } = record;
    if let Some(cause) = unreadable {
        return unreadable_record(seq, cause, body);
    }
    match FeedEntry::decode(&body) {
        Ok(FeedEntry::Write {
            first,
            offsets,
            request_id,
            batch,
        }) => {
            let offsets = offsets.unwrap_or_else(|| (0..batch.rows_len() as u32).collect());
            if offsets.len() != batch.rows_len() {
                return unreadable_record(seq, "commit timestamp count differs from row count".to_owned(), body);
            }
            if batch.has_server_timestamps() {
                return unreadable_record(seq, "a put has no timestamp".to_owned(), body);
            }
            Decoded::Write {
                seq,
                first,
                offsets,
                request_id,
                batch,
                body,
            }
        }
        Ok(FeedEntry::ClosedTimestamp { commit_ts }) => Decoded::Close { seq, commit_ts },
        Ok(FeedEntry::Retention(change)) => Decoded::Retention { seq, change },
        Ok(FeedEntry::Entries { commit_ts, entry_batch }) => match entry_batch.validate() {
            Ok(()) => Decoded::Entries {
                seq,
                commit_ts,
                entry_batch,
            },
            Err(error) => unreadable_record(seq, error.to_string(), body),
        },
        Err(error) => unreadable_record(seq, error.to_string(), body),
    }
}

fn unreadable_record(seq: u64, cause: String, bytes: Bytes) -> Decoded {
    Decoded::Unreadable(UnreadableRecord {
        seq,
        cause,
        bytes: Some(bytes),
    })
}

/// The input of [`partition_batch`]: records `first_seq..=last_seq` of one stream.
#[derive(Clone, Debug)]
pub struct ShipBatch {
    /// The stream.
    pub stream: StreamId,
    /// The ID, in the local schema, of the link that it arrived on.
    pub link: u64,
    /// The row range of the origin's tablet.
    pub range: RowRange,
    /// First sequence covered.
    pub first_seq: u64,
    /// Last sequence covered.
    pub last_seq: u64,
    /// See [`crate::Ship::acked_seq`].
    pub acked_seq: u64,
    /// See [`crate::Ship::prev_hlc`].
    pub prev_hlc: Hlc,
    /// The records.
    pub decoded: DecodedBatch,
}

/// Returns one batch per tablet. `tablets` are the tablets that overlap the stream's range.
pub fn partition_batch(shipped: ShipBatch, tablets: &[(TabletId, RowRange)]) -> Vec<(TabletId, RemoteBatch)> {
    debug_assert!(!tablets.is_empty(), "a batch has at least one tablet");
    debug_assert!(
        tablets.is_sorted_by(|(_, a), (_, b)| a.start <= b.start),
        "the tablets are in key order"
    );
    let shared = |(tablet, rows): &(TabletId, RowRange)| (*tablet, rows.intersect(&shipped.range));
    let tablets = &tablets.iter().map(shared).collect::<Vec<_>>();
    let mut batches: Vec<(TabletId, RemoteBatch)> = tablets
        .iter()
        .map(|(tablet, _)| {
            let batch = RemoteBatch {
                stream: shipped.stream,
                link: shipped.link,
                range: shipped.range.clone(),
                first_seq: shipped.first_seq,
                last_seq: shipped.last_seq,
                closed_hlc: shipped.decoded.closed_hlc,
                closed_epoch: shipped.decoded.closed_epoch,
                history: StreamHistory {
                    acked_seq: shipped.acked_seq,
                    prev_hlc: shipped.prev_hlc,
                    record_hlcs: shipped.decoded.record_hlcs.clone(),
                },
                parts: Vec::new(),
                unreadable: Vec::new(),
                retention: Vec::new(),
                entries: Vec::new(),
            };
            (*tablet, batch)
        })
        .collect();
    for record in shipped.decoded.records {
        let unreadable = match record {
            Decoded::Close { .. } => None,
            Decoded::Retention { seq, change } => {
                for (_, batch) in &mut batches {
                    batch.retention.push((seq, change.clone()));
                }
                None
            }
            Decoded::Entries { seq, entry_batch, .. } => {
                for ((_, batch), (_, rows)) in batches.iter_mut().zip(tablets) {
                    batch.entries.push((seq, entry_batch.clip(rows)));
                }
                None
            }
            Decoded::Unreadable(record) => Some(record),
            Decoded::Write {
                seq,
                first,
                offsets,
                request_id,
                batch,
                body,
            } => match partition_write(seq, first, &offsets, request_id, &batch, &shipped.range, tablets) {
                Ok(parts) => {
                    for (at, part) in parts {
                        batches[at].1.parts.push(part);
                    }
                    None
                }
                Err(cause) => Some(UnreadableRecord {
                    seq,
                    cause,
                    bytes: Some(body),
                }),
            },
        };
        if let Some(record) = unreadable {
            quarantine_in_all(&mut batches, record);
        }
    }
    batches
}

/// Adds an unreadable record to every tablet's batch. Only the first gets its bytes.
fn quarantine_in_all(batches: &mut [(TabletId, RemoteBatch)], record: UnreadableRecord) {
    let Some(((owner, first), others)) = batches.split_first_mut() else {
        return;
    };
    for (_, batch) in others {
        batch.unreadable.push(UnreadableRecord {
            seq: record.seq,
            cause: format!("stored in {owner}: {}", record.cause),
            bytes: None,
        });
    }
    first.unreadable.push(record);
}

/// Partitions one write into parts, each with its tablet's index. Fails if a row of the stream's range is outside
/// every tablet; the caller then quarantines the whole record instead of applying some of it.
fn partition_write(
    seq: u64,
    first: CommitTs,
    offsets: &[u32],
    request_id: Option<WriteRequestId>,
    batch: &PackedBatch,
    range: &RowRange,
    tablets: &[(TabletId, RowRange)],
) -> std::result::Result<Vec<(usize, RemotePart)>, String> {
    let mut routes = Vec::with_capacity(offsets.len());
    for row in batch.rows() {
        routes.push(route(&row, range, tablets)?);
    }
    let only = routes.first().cloned().unwrap_or(Route::None);
    if let Route::Whole(at) = only
        && routes.iter().all(|route| *route == only)
    {
        let part = RemotePart {
            first,
            offsets: offsets.to_vec(),
            request_id,
            batch: batch.clone(),
            seq,
        };
        return Ok(vec![(at, part)]);
    }
    let mut parts = Vec::new();
    for (at, (_, tablet_range)) in tablets.iter().enumerate() {
        let kept: Vec<u32> = routes
            .iter()
            .zip(offsets)
            .filter(|(route, _)| route.reaches(at))
            .map(|(_, offset)| *offset)
            .collect();
        let clipped = routes
            .iter()
            .any(|route| route.reaches(at) && matches!(route, Route::Clipped(..)));
        // A re-encoded part can exceed the batch size limit: it has its own column list, and the tablet's bounds may be
        // long keys. A write that the peer has committed must still be applied, so the rows are then sent unclipped and
        // the tablet clips the deletes at apply.
        let share = match clipped.then(|| clip(batch, &routes, at, tablet_range)) {
            Some(Ok(share)) => share,
            Some(Err(_)) | None => batch.subset(|row| routes[row].reaches(at)),
        };
        if let Some(share) = share {
            parts.push((
                at,
                RemotePart {
                    first,
                    offsets: kept,
                    request_id,
                    batch: share,
                    seq,
                },
            ));
        }
    }
    Ok(parts)
}

/// The destination of a row, as indexes into the list of tablets.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Route {
    /// One tablet, unchanged.
    Whole(usize),
    /// A range delete that overlaps tablets `from..to` and is clipped to each.
    Clipped(usize, usize),
    /// The row is not of this stream.
    None,
}

impl Route {
    fn reaches(&self, at: usize) -> bool {
        match self {
            Route::Whole(tablet) => *tablet == at,
            Route::Clipped(from, to) => (*from..*to).contains(&at),
            Route::None => false,
        }
    }
}

fn route(row: &RowRef<'_>, range: &RowRange, tablets: &[(TabletId, RowRange)]) -> std::result::Result<Route, String> {
    if !row.overlaps(range) {
        return Ok(Route::None);
    }
    match row {
        RowRef::Mutation { row, .. } => {
            let after = tablets.partition_point(|(_, range)| range.start[..] <= **row);
            let at = after
                .checked_sub(1)
                .filter(|at| tablets[*at].1.contains(row))
                .ok_or("no tablet here holds the row")?;
            Ok(Route::Whole(at))
        }
        RowRef::RangeDelete { start, end, .. } => {
            let deleted = RowRange {
                start: Bytes::copy_from_slice(start),
                end: end.map(Bytes::copy_from_slice),
            };
            let reached: Vec<usize> = (0..tablets.len())
                .filter(|at| tablets[*at].1.overlaps(&deleted))
                .collect();
            match (reached.first(), reached.last()) {
                (Some(only), Some(last)) if only == last && tablets[*only].1.intersect(&deleted) == deleted => {
                    Ok(Route::Whole(*only))
                }
                (Some(first), Some(last)) => Ok(Route::Clipped(*first, last + 1)),
                _ => Err("no tablet here holds a row of the deleted range".to_owned()),
            }
        }
    }
}

/// Re-encodes the rows that go to one tablet, with range deletes clipped to its range.
fn clip(batch: &PackedBatch, routes: &[Route], at: usize, tablet: &RowRange) -> Result<Option<PackedBatch>> {
    let mut builder = BatchBuilder::new();
    for (row, route) in batch.rows().zip(routes) {
        if !route.reaches(at) {
            continue;
        }
        match row {
            RowRef::Mutation { row, mutations } => {
                builder.begin_row(row)?;
                for mutation in mutations {
                    builder.push(mutation)?;
                }
                builder.end_row()?;
            }
            RowRef::RangeDelete { start, end, timestamps } => {
                let deleted = RowRange {
                    start: Bytes::copy_from_slice(start),
                    end: end.map(Bytes::copy_from_slice),
                };
                builder.push_range_delete(&deleted.intersect(tablet), timestamps)?;
            }
        }
    }
    Ok(builder.finish())
}

#[cfg(test)]
#[path = "partition_tests.rs"]
mod tests;
