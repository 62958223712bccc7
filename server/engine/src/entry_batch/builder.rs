//! Writes an entry batch in the format that `record` describes.

use super::EntryBatch;
use super::record::{FORMAT, HEADER_BYTES, Kind, NEW_ORIGIN, NEW_QUALIFIER, Record};
use crate::key::scoped_family;
use crate::range_entry::RangeTombstone;
use tidemark_base::codec::{put_slice, put_varint};
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{CellRef, CommitTs, FamilyId, Hlc, RowRange, Scope, TombstoneRef, VersionLimit};

/// An unfinished entry batch.
#[derive(Default)]
pub(super) struct EntryBatchBuilder {
    /// Ends before the body of the last record.
    out: Vec<u8>,
    greatest_hlc: Hlc,
    /// The kind, family, row and body of the last record, which further cells may extend.
    last: Option<(Kind, FamilyId)>,
    row: Vec<u8>,
    body: Vec<u8>,
    /// The last record is a copy, so its last cell is unknown and no cell may extend it.
    is_copy: bool,
    /// The last cell in `body`.
    qualifier: Vec<u8>,
    timestamp: i64,
    commit_ts: CommitTs,
}

impl EntryBatchBuilder {
    pub(super) fn with_capacity(bytes: usize) -> EntryBatchBuilder {
        EntryBatchBuilder {
            out: Vec::with_capacity(bytes),
            ..EntryBatchBuilder::default()
        }
    }

    /// The approximate size so far.
    pub(super) fn len(&self) -> usize {
        self.out.len() + self.body.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.last.is_none()
    }

    pub(super) fn push_entry(&mut self, entry: &RowEntry) {
        match entry {
            RowEntry::Cell {
                row,
                family,
                qualifier,
                timestamp,
                commit_ts,
                value,
            } => self.push_cell(CellRef {
                row,
                family: *family,
                qualifier,
                timestamp: *timestamp,
                commit_ts: *commit_ts,
                value,
            }),
            RowEntry::Tombstone {
                row,
                scope,
                timestamps,
                commit_ts,
            } => self.push_tombstone(TombstoneRef {
                row,
                scope: scope.borrow(),
                timestamps: *timestamps,
                commit_ts: *commit_ts,
            }),
            RowEntry::Limit(limit) => self.push_limit(limit, &limit.rows),
        }
    }

    pub(super) fn push_cell(&mut self, cell: CellRef<'_>) {
        if self.is_copy || self.last != Some((Kind::Cells, cell.family)) || self.row != cell.row {
            self.begin(Kind::Cells, cell.row, cell.family, Hlc::MIN);
            self.qualifier.clear();
            (self.timestamp, self.commit_ts) = (0, CommitTs::MIN);
        }
        let (body, commit_ts) = (&mut self.body, cell.commit_ts);
        let flags = body.len();
        body.push(0);
        if self.qualifier != cell.qualifier {
            body[flags] |= NEW_QUALIFIER;
            put_name(body, &mut self.qualifier, cell.qualifier);
        }
        if (commit_ts.epoch, commit_ts.region) != (self.commit_ts.epoch, self.commit_ts.region) {
            body[flags] |= NEW_ORIGIN;
            body.extend_from_slice(&commit_ts.epoch.to_le_bytes());
            body.extend_from_slice(&commit_ts.region.0.to_le_bytes());
        }
        put_delta(body, cell.timestamp.wrapping_sub(self.timestamp));
        put_delta(body, commit_ts.hlc.0.wrapping_sub(self.commit_ts.hlc.0).cast_signed());
        put_slice(body, cell.value);
        (self.timestamp, self.commit_ts) = (cell.timestamp, commit_ts);
        self.greatest_hlc = self.greatest_hlc.max(commit_ts.hlc);
    }

    pub(super) fn push_block(&mut self, row: &[u8], family: FamilyId, block: &[u8], greatest_hlc: Hlc) {
        self.begin(Kind::Block, row, family, greatest_hlc);
        self.body.extend_from_slice(block);
    }

    /// Copies a record of another entry batch.
    pub(super) fn push_record(&mut self, record: Record<'_>, greatest_hlc: Hlc) {
        self.begin(record.kind, record.row, record.family, greatest_hlc);
        self.body.extend_from_slice(record.body);
        self.is_copy = true;
    }

    pub(super) fn push_tombstone(&mut self, tombstone: TombstoneRef<'_>) {
        let kind = match tombstone.scope {
            Scope::Row => Kind::RowTombstone,
            Scope::Family { .. } => Kind::FamilyTombstone,
            Scope::Column { .. } => Kind::ColumnTombstone,
            Scope::RowRange { .. } => Kind::RangeTombstone,
        };
        let family = scoped_family(tombstone).unwrap_or(FamilyId(0));
        self.begin(kind, tombstone.row, family, tombstone.commit_ts.hlc);
        self.body.extend_from_slice(&tombstone.commit_ts.encode());
        self.body.extend_from_slice(&tombstone.timestamps.from.to_le_bytes());
        self.body.extend_from_slice(&tombstone.timestamps.to.to_le_bytes());
        match tombstone.scope {
            Scope::Row | Scope::Family { .. } => {}
            Scope::Column { qualifier, .. } => self.body.extend_from_slice(qualifier),
            Scope::RowRange { end, .. } => put_end(&mut self.body, end),
        }
    }

    /// Adds the part of a range tombstone that lies within `rows`, if any.
    pub(super) fn push_range_within(&mut self, tombstone: &RangeTombstone, rows: &RowRange) {
        let rows = tombstone.rows.intersect(rows);
        if !rows.is_empty() {
            self.push_tombstone(TombstoneRef {
                row: &rows.start,
                scope: Scope::RowRange {
                    end: rows.end.as_deref(),
                    family: tombstone.family,
                },
                timestamps: tombstone.timestamps,
                commit_ts: tombstone.commit_ts,
            });
        }
    }

    /// Adds the part of a limit entry that lies within `rows`, if any.
    pub(super) fn push_limit_within(&mut self, limit: &VersionLimit, rows: &RowRange) {
        let rows = limit.rows.intersect(rows);
        if !rows.is_empty() {
            self.push_limit(limit, &rows);
        }
    }

    fn push_limit(&mut self, limit: &VersionLimit, rows: &RowRange) {
        self.begin(Kind::Limit, &rows.start, limit.family, limit.commit_ts.hlc);
        self.body.extend_from_slice(&limit.commit_ts.encode());
        self.body.extend(limit.max_versions.unwrap_or(0).to_le_bytes());
        put_end(&mut self.body, rows.end.as_deref());
    }

    /// Ends the last record and starts the next.
    fn begin(&mut self, kind: Kind, row: &[u8], family: FamilyId, hlc: Hlc) {
        match self.last.replace((kind, family)) {
            Some(_) => put_slice(&mut self.out, &self.body),
            None => self.out.resize(HEADER_BYTES, 0),
        }
        self.body.clear();
        self.is_copy = false;
        self.greatest_hlc = self.greatest_hlc.max(hlc);
        self.out.push(kind as u8);
        put_name(&mut self.out, &mut self.row, row);
        self.out.extend_from_slice(&family.0.to_le_bytes());
    }

    pub(super) fn finish(self) -> EntryBatch {
        if self.is_empty() {
            return EntryBatch::default();
        }
        let mut out = self.out;
        put_slice(&mut out, &self.body);
        out[0] = FORMAT;
        out[1..HEADER_BYTES].copy_from_slice(&self.greatest_hlc.0.to_le_bytes());
        out.extend(crc32c::crc32c(&out).to_le_bytes());
        EntryBatch { bytes: out.into() }
    }
}

/// Appends `name` without the prefix that it shares with `previous`, which it then replaces.
fn put_name(out: &mut Vec<u8>, previous: &mut Vec<u8>, name: &[u8]) {
    let shared = previous.iter().zip(name).take_while(|(a, b)| a == b).count();
    put_varint(out, shared as u64);
    put_slice(out, &name[shared..]);
    previous.truncate(shared);
    previous.extend_from_slice(&name[shared..]);
}

fn put_delta(out: &mut Vec<u8>, delta: i64) {
    put_varint(out, ((delta << 1) ^ (delta >> 63)).cast_unsigned());
}

fn put_end(out: &mut Vec<u8>, end: Option<&[u8]>) {
    out.push(u8::from(end.is_some()));
    out.extend_from_slice(end.unwrap_or_default());
}
