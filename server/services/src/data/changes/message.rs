//! Turns a tablet's page of changes into the messages of the public stream.

use crate::convert::{wire_cell, wire_range};
use bytes::Bytes;
use prost::Message;
use tidemark_base::escape::escape;
use tidemark_base::{
    ColumnTypes, CommitTs, Error, ErrorKind, FamilyId, FamilySettings, MutationRef, Reason, Result, RowRange, RowRef,
    Scope, TableSchema, TimestampRange, ValueType,
};
use tidemark_proto::v1::{self, mutation::Mutation};
use tidemark_replication::DRILL_FAMILY;
use tidemark_tablet::{ChangePage, LoggedRows, SnapshotPage};

/// A message ends with the row that reaches this size.
const MESSAGE_BYTES: usize = 256 << 10;

/// Encodes each part of the page, in messages of bounded size.
pub(super) fn encode(page: &ChangePage, schema: &TableSchema, now_micros: i64) -> Result<Vec<Bytes>> {
    let mut out = Messages {
        schema,
        rows: page.position.rows(),
        done: Vec::new(),
        open: Vec::new(),
    };
    for logged in &page.logged {
        let mut wanted = logged.rows.iter().peekable();
        for (index, row) in logged.batch.rows().enumerate() {
            if let Some((_, commit_ts)) = wanted.next_if(|(at, _)| *at == index) {
                out.add_row(row, *commit_ts);
            }
        }
    }
    if let Some(snapshot) = &page.snapshot {
        out.add_entries(snapshot, now_micros)?;
    }
    let gap = page.gap.map(|gap| v1::ChangeGap {
        range: Some(wire_range(out.rows)),
        timestamps: wire_timestamps(gap.timestamps),
        cause: gap.cause(),
        permanent: false,
    });
    let gaps = [gap, dropped_family_gap(page, schema), forgotten_deletes_gap(page)];
    out.append(&v1::ReadChangesResponse {
        gaps: gaps.into_iter().flatten().collect(),
        ..v1::ReadChangesResponse::default()
    });
    if !out.open.is_empty() {
        out.done.push(out.open.into());
    }
    Ok(out.done)
}

/// INV-153: the gap for the deletes that a heal may be unable to send.
fn forgotten_deletes_gap(page: &ChangePage) -> Option<v1::ChangeGap> {
    if !page.snapshot.as_ref()?.may_lack_deletes {
        return None;
    }
    let cause = "the table may have forgotten deletes that were made during the gap; repeat those deletes, or start \
                 again with a snapshot; a table remembers its deletes for as long as its --history";
    Some(v1::ChangeGap {
        range: Some(wire_range(page.position.rows())),
        timestamps: None,
        cause: cause.to_owned(),
        permanent: true,
    })
}

/// True if a drill had added this dropped family. The stream leaves out its probes, so no reader misses them.
fn was_of_drill(schema: &TableSchema, family: FamilyId) -> bool {
    let types = ColumnTypes::all(ValueType::Int64);
    // The schema lists the untyped ID of every generation that was dropped.
    (0..u32::MAX)
        .take_while(|generation| schema.is_dropped(FamilyId::derive(DRILL_FAMILY, *generation)))
        .any(|generation| FamilyId::derive_typed(DRILL_FAMILY, generation, &types) == family)
}

/// INV-153: the gap for logged changes of a family that has been dropped since. Its name and types are gone.
pub(super) fn dropped_family_gap(page: &ChangePage, schema: &TableSchema) -> Option<v1::ChangeGap> {
    let is_dropped = |mutation: MutationRef<'_>| match mutation {
        MutationRef::Put { family, .. } => schema.is_dropped(family) && !was_of_drill(schema, family),
        MutationRef::Delete { .. } => false,
    };
    let has_dropped = |logged: &LoggedRows| {
        let is_delivered = |index: usize| logged.rows.binary_search_by_key(&index, |(at, _)| *at).is_ok();
        logged.batch.families().iter().any(|family| schema.is_dropped(*family))
            && logged.batch.rows().enumerate().any(|(index, row)| match row {
                RowRef::Mutation { mut mutations, .. } => is_delivered(index) && mutations.any(is_dropped),
                RowRef::RangeDelete { .. } => false,
            })
    };
    page.logged.iter().any(has_dropped).then(|| v1::ChangeGap {
        range: Some(wire_range(page.position.rows())),
        timestamps: None,
        cause: "their family was dropped before they were read".to_owned(),
        permanent: true,
    })
}

/// The error for a gap that the reader does not heal.
pub(super) fn gap_error(gap: &v1::ChangeGap, table: &str) -> Error {
    let v1::RowRange { start, end } = gap.range.clone().unwrap_or_default();
    let rows = match (escape(&start), end.map(|end| escape(&end))) {
        (start, None) if start.is_empty() => "all rows".to_owned(),
        (start, None) => format!("the rows from {start} on"),
        (start, Some(end)) if start.is_empty() => format!("the rows before {end}"),
        (start, Some(end)) => format!("the rows from {start} to {end}"),
    };
    let message = format!("changes of {rows} are missing: {}", gap.cause);
    let error = Error::new(ErrorKind::FailedPrecondition, Reason::ChangesGap, message);
    let action = if gap.permanent {
        "no snapshot replaces them; continue without them with --heal-gaps"
    } else {
        "continue with --heal-gaps, which sends the cells that were written during the gap; or start at a later time"
    };
    error.object(format!("table {table}")).action(action)
}

struct Messages<'a> {
    schema: &'a TableSchema,
    rows: &'a RowRange,
    done: Vec<Bytes>,
    open: Vec<u8>,
}

impl Messages<'_> {
    /// Concatenating protobuf messages joins their lists.
    fn append(&mut self, part: &v1::ReadChangesResponse) {
        part.encode(&mut self.open).expect("a vector grows");
        if self.open.len() >= MESSAGE_BYTES {
            self.done.push(std::mem::take(&mut self.open).into());
        }
    }

    fn add(&mut self, mutation: v1::RowMutation, commit_ts: CommitTs, snapshot: u64) {
        if mutation.mutations.is_empty() && mutation.delete_range.is_none() {
            return;
        }
        let change = v1::RowChange {
            mutation: Some(mutation),
            commit: Some(wire_commit(commit_ts)),
            snapshot,
        };
        self.append(&v1::ReadChangesResponse {
            rows: vec![change],
            ..v1::ReadChangesResponse::default()
        });
    }

    fn add_row(&mut self, row: RowRef<'_>, commit_ts: CommitTs) {
        let mutation = match row {
            RowRef::Mutation { row, mutations } => self.row_mutation(row, mutations),
            RowRef::RangeDelete { start, end, timestamps } => self.range_delete(start, end, timestamps),
        };
        self.add(mutation, commit_ts, 0);
    }

    fn add_entries(&mut self, page: &SnapshotPage, now_micros: i64) -> Result<()> {
        let snapshot = page.id;
        page.entries.visit_tombstones(|tombstone| {
            let (row, scope, timestamps) = (tombstone.row, tombstone.scope, tombstone.timestamps);
            let mutation = match scope {
                // INV-154: a raised TTL has written it, for cells that had expired.
                Scope::RowRange { family: Some(_), .. } => return,
                Scope::RowRange { end, family: None } => self.range_delete(row, end, timestamps),
                _ => self.row_mutation(row, [MutationRef::Delete { scope, timestamps }]),
            };
            self.add(mutation, tombstone.commit_ts, snapshot);
        });
        // Blocks are stored by column. This gives each row and commit timestamp only once.
        let mut points = std::collections::BTreeMap::<CommitTs, Vec<v1::Mutation>>::new();
        let mut row = Bytes::new();
        let visited = page.entries.visit_cells(
            |_| true,
            |cell| {
                if !page.is_due(cell.commit_ts) {
                    return;
                }
                // Its delete may be gone already.
                let ttl = self.schema.family(cell.family).and_then(|family| family.ttl_micros);
                if ttl.is_some_and(|ttl| cell.timestamp.saturating_add(ttl) <= now_micros) {
                    return;
                }
                if row != cell.row {
                    self.add_points(&row, std::mem::take(&mut points), snapshot);
                    row = Bytes::copy_from_slice(cell.row);
                }
                let put = self.mutation(MutationRef::Put {
                    family: cell.family,
                    qualifier: cell.qualifier,
                    timestamp: cell.timestamp,
                    value: cell.value,
                });
                points.entry(cell.commit_ts).or_default().extend(put);
            },
        );
        self.add_points(&row, points, snapshot);
        visited.map_err(|error| Error::internal(format!("the entries of a snapshot: {}", error.0)))
    }

    fn add_points(
        &mut self,
        row: &Bytes,
        points: impl IntoIterator<Item = (CommitTs, Vec<v1::Mutation>)>,
        snapshot: u64,
    ) {
        for (commit_ts, mutations) in points {
            let mutation = v1::RowMutation {
                row: row.clone(),
                mutations,
                delete_range: None,
            };
            self.add(mutation, commit_ts, snapshot);
        }
    }

    fn row_mutation<'m>(&self, row: &[u8], mutations: impl IntoIterator<Item = MutationRef<'m>>) -> v1::RowMutation {
        v1::RowMutation {
            row: Bytes::copy_from_slice(row),
            mutations: mutations.into_iter().filter_map(|each| self.mutation(each)).collect(),
            delete_range: None,
        }
    }

    fn range_delete(&self, start: &[u8], end: Option<&[u8]>, timestamps: TimestampRange) -> v1::RowMutation {
        let range = self.rows.intersect(&RowRange {
            start: Bytes::copy_from_slice(start),
            end: end.map(Bytes::copy_from_slice),
        });
        let all_rows = range == RowRange::all();
        let delete = v1::RangeDelete {
            range: (!all_rows).then(|| wire_range(&range)),
            timestamps: wire_timestamps(timestamps),
            all_rows,
        };
        v1::RowMutation {
            delete_range: Some(delete),
            ..v1::RowMutation::default()
        }
    }

    /// `None` if the family has been dropped, or holds the probes of a drill.
    fn family(&self, id: FamilyId) -> Option<&FamilySettings> {
        let family = self.schema.family(id)?;
        if family.name == DRILL_FAMILY && family.types.default == ValueType::Int64 {
            return None;
        }
        Some(family)
    }

    /// `None` if the stream leaves out its family.
    fn mutation(&self, mutation: MutationRef<'_>) -> Option<v1::Mutation> {
        let name = |family| Some(self.family(family)?.name.clone());
        let mutation = match mutation {
            MutationRef::Put {
                family,
                qualifier,
                timestamp,
                value,
            } => Mutation::Put(put_of(wire_cell(self.family(family)?, qualifier, timestamp, value))),
            MutationRef::Delete { scope, timestamps } => {
                let timestamps = wire_timestamps(timestamps);
                match scope {
                    Scope::Column { family, qualifier } => Mutation::DeleteFromColumn(v1::DeleteFromColumn {
                        family: name(family)?,
                        qualifier: Bytes::copy_from_slice(qualifier),
                        timestamps,
                    }),
                    Scope::Family { family } => Mutation::DeleteFromFamily(v1::DeleteFromFamily {
                        family: name(family)?,
                        timestamps,
                    }),
                    Scope::Row => Mutation::DeleteFromRow(v1::DeleteFromRow { timestamps }),
                    Scope::RowRange { .. } => return None,
                }
            }
        };
        Some(v1::Mutation {
            mutation: Some(mutation),
        })
    }
}

fn put_of(cell: v1::Cell) -> v1::Put {
    use v1::{cell, put};
    v1::Put {
        family: cell.family,
        qualifier: cell.qualifier,
        timestamp: Some(cell.timestamp),
        data: cell.data.map(|data| match data {
            cell::Data::Value(bytes) => put::Data::Value(bytes),
            cell::Data::Float64Value(number) => put::Data::Float64Value(number),
            cell::Data::Int64Value(number) => put::Data::Int64Value(number),
            cell::Data::BoolValue(flag) => put::Data::BoolValue(flag),
            cell::Data::StringValue(text) => put::Data::StringValue(text),
        }),
    }
}

fn wire_commit(commit_ts: CommitTs) -> v1::CommitTimestamp {
    v1::CommitTimestamp {
        epoch: commit_ts.epoch,
        hlc: commit_ts.hlc.0,
        origin: commit_ts.region.0.into(),
    }
}

/// No cell has a negative timestamp, or one as late as the end of a guard (R21), so such bounds are left out.
fn wire_timestamps(TimestampRange { from, to }: TimestampRange) -> Option<v1::TimestampRange> {
    let start = (from >= 0).then_some(from);
    let end = (to < TimestampRange::GUARD_END).then(|| to + 1);
    start.or(end).map(|_| v1::TimestampRange {
        start,
        end,
        any_year: true,
    })
}
