//! What HBase applies to one row in one step: one or several mutations, perhaps under a condition.
//!
//! As in HBase, the mutations do not see each other. Each increment, append and delete of the newest version refers to
//! the row as it was before the step.

use super::condition::{Condition, Predicate, Test};
use super::encode::find_family;
use super::mutation::{Mutation, TimeRange, versions};
use crate::bulkheads::CallKind;
use crate::catalog::MappedFamily;
use crate::cell::{Cell, CellKind, LATEST_TIMESTAMP};
use crate::exception::{Exception, Result};
use crate::limits::RULES_MAX;
use crate::names::TableName;
use crate::pb::{self, mutation_proto::MutationType};
use crate::read::Found;
use bytes::Bytes;
use std::collections::{BTreeSet, HashMap};
use tidemark_base::limits::ROW_MUTATION_BYTES_MAX;
use tidemark_client::{Filter, Rule};

/// A write to one row. The mutations have been checked, and all of them are for `row`.
pub(super) struct RowWrite<'a> {
    pub(super) row: Bytes,
    pub(super) mutations: Vec<Mutation<'a>>,
    condition: Option<Box<Condition>>,
    /// The nonce group and the nonce, which a client repeats when it retries. It sends them for counters and appends.
    nonce: Option<(u64, u64)>,
}

/// How an action has ended.
pub(super) struct Outcome {
    /// False if the condition did not hold.
    pub(super) processed: bool,
    /// What a Get has read, or the increments and appends have written.
    pub(super) result: Option<Found>,
}

impl Outcome {
    pub(super) fn without_result(processed: bool) -> Outcome {
        let result = None;
        Outcome { processed, result }
    }
}

impl<'a> RowWrite<'a> {
    /// A checked mutation on its own.
    pub(super) fn single(mutation: Mutation<'a>, nonce_group: u64) -> RowWrite<'a> {
        RowWrite {
            row: mutation.row.clone(),
            condition: None,
            nonce: mutation.nonce.map(|nonce| (nonce_group, nonce)),
            mutations: vec![mutation],
        }
    }

    /// Checks mutations that must be applied together.
    pub(super) fn atomic(
        mutations: Vec<Mutation<'a>>,
        condition: Option<&pb::Condition>,
        nonce_group: u64,
        families: &[MappedFamily],
    ) -> Result<RowWrite<'a>> {
        let row = mutations.first().map(|mutation| mutation.row.clone());
        let row = row.ok_or_else(|| Exception::invalid("the request has no mutation"))?;
        if mutations.iter().any(|mutation| mutation.row != row) {
            return Err(Exception::unsupported("atomic mutations of several rows"));
        }
        let condition = condition.map(|condition| Condition::new(condition, families).map(Box::new));
        let condition = condition.transpose()?;
        if condition.as_ref().is_some_and(|condition| condition.row != row) {
            return Err(Exception::invalid(
                "the row of the mutation must match that of the condition",
            ));
        }
        mutations.iter().try_for_each(|mutation| mutation.check(families))?;
        let nonce = mutations.iter().find_map(|mutation| mutation.nonce);
        Ok(RowWrite {
            row,
            mutations,
            condition,
            nonce: nonce.map(|nonce| (nonce_group, nonce)),
        })
    }

    pub(super) fn cells(&self) -> impl Iterator<Item = &Cell> + Clone {
        self.mutations.iter().flat_map(|mutation| mutation.cells.iter())
    }

    /// Whether its effect does not depend on the row.
    pub(super) fn is_plain(&self) -> bool {
        self.condition.is_none() && !self.mutations_read()
    }

    pub(super) fn kind(&self) -> CallKind {
        if self.is_plain() {
            CallKind::Write
        } else {
            CallKind::ConditionalWrite
        }
    }

    /// The ID under which Tidemark applies the write once, through whichever gateways the client sends it.
    pub(super) fn request_id(&self, table: &TableName) -> Option<[u8; 16]> {
        let (group, nonce) = self.nonce?;
        let mut key = format!("hbase {group} {nonce} {table} ").into_bytes();
        key.extend_from_slice(&self.row);
        Some(xxhash_rust::xxh3::xxh3_128(&key).to_be_bytes())
    }

    /// The equivalent read-modify-write, if there is one. This depends on the request alone, because a retry must be
    /// the same kind of request to Tidemark.
    pub(super) fn to_rules(&self, families: &[MappedFamily]) -> Result<Option<Vec<Rule>>> {
        let ([mutation], None) = (&self.mutations[..], &self.condition) else {
            return Ok(None);
        };
        let cells = &mutation.cells[..];
        let is_equivalent = mutation.is_delta()
            && mutation.time_range == TimeRange::ALL
            && (1..=RULES_MAX).contains(&cells.len())
            && cells.iter().all(|cell| cell.timestamp_ms == LATEST_TIMESTAMP)
            // Rules for one column would add up, whereas HBase keeps only the last.
            && cells.windows(2).all(|pair| column(&pair[0]) != column(&pair[1]));
        let rule = |cell: &Cell| {
            let family = find_family(families, &cell.family)?.name.clone();
            let (qualifier, value) = (cell.qualifier.clone(), cell.value.clone());
            Ok(match mutation.kind {
                MutationType::Increment => Rule::IncrementBinary {
                    family,
                    qualifier,
                    amount: to_long(&value)?,
                },
                _ => Rule::Append {
                    family,
                    qualifier,
                    value,
                },
            })
        };
        is_equivalent.then(|| cells.iter().map(rule).collect()).transpose()
    }

    /// The predicate of the equivalent check-and-mutate, if there is one. That operation refuses to put a version below
    /// the newest, so timestamps must be left to the server.
    pub(super) fn to_predicate(&self, families: &[MappedFamily]) -> Option<Predicate> {
        let condition = self.condition.as_ref()?;
        let has_own_timestamp = |cell: &Cell| cell.kind == CellKind::Put && cell.timestamp_ms != LATEST_TIMESTAMP;
        if self.nonce.is_some() || self.mutations_read() || self.cells().any(has_own_timestamp) {
            return None;
        }
        condition.to_predicate(families)
    }

    /// Selects the cells that [`RowWrite::resolve`] needs. The fewer they are, the fewer writes conflict with this one.
    pub(super) fn read_filter(&self, families: &[MappedFamily]) -> Result<Filter> {
        let (mut columns, mut time_ranges) = (BTreeSet::new(), Vec::new());
        let (mut needs_row, mut needs_history) = (false, false);
        if let Some(condition) = &self.condition {
            time_ranges.push(condition.time_range);
            match &condition.test {
                Test::Value { family, qualifier, .. } => columns.extend([(&family[..], &qualifier[..])]),
                Test::Filter { needs_history: all, .. } => (needs_row, needs_history) = (true, *all),
            }
        }
        for mutation in &self.mutations {
            let mut deleted = BTreeSet::new();
            for cell in mutation.cells.iter() {
                if mutation.is_delta() {
                    time_ranges.push(mutation.time_range);
                } else if mutation.deletes_newest(cell) {
                    time_ranges.push(TimeRange::ALL);
                    needs_history |= !deleted.insert(column(cell));
                } else {
                    continue;
                }
                columns.insert(column(cell));
            }
        }
        let mut filter = Filter::new();
        if !needs_row {
            let mut names = Vec::new();
            for (family, qualifier) in columns {
                names.push((find_family(families, family)?.name.as_str(), qualifier));
            }
            filter = filter.columns(names);
        }
        time_ranges.dedup();
        Ok(match time_ranges[..] {
            [range] if needs_history => filter.timestamps(range.to_tidemark()),
            [range] => filter.timestamps(range.to_tidemark()).latest(1),
            _ => filter,
        })
    }

    /// What to write to a row with the `stored` cells: one put or marker for each of [`RowWrite::cells`], or `None` if
    /// the condition does not hold.
    pub(super) fn resolve(&self, stored: &[Cell]) -> Result<Option<Vec<Cell>>> {
        if let Some(condition) = &self.condition
            && !condition.holds(stored)?
        {
            return Ok(None);
        }
        let (mut resolved, mut bytes) = (Vec::new(), 0);
        for mutation in &self.mutations {
            // A Delete that names a column twice removes its two newest versions.
            let mut deleted: HashMap<_, usize> = HashMap::new();
            for cell in mutation.cells.iter() {
                let (mut next, versions) = (cell.clone(), versions(stored, &cell.family, &cell.qualifier));
                if mutation.is_delta() {
                    add(mutation.kind, &mut next, mutation.time_range.newest(versions))?;
                } else if mutation.deletes_newest(cell) {
                    let count = deleted.entry(column(cell)).or_default();
                    next.timestamp_ms = versions.get(*count).map_or(LATEST_TIMESTAMP, |old| old.timestamp_ms);
                    *count += 1;
                }
                // Each append copies the stored value, so a small request can ask for gigabytes.
                bytes += next.value.len();
                if bytes > ROW_MUTATION_BYTES_MAX {
                    let message = format!("the row's new values exceed the limit of {ROW_MUTATION_BYTES_MAX} bytes");
                    return Err(Exception::invalid(message));
                }
                resolved.push(next);
            }
        }
        Ok(Some(resolved))
    }

    /// The outcome of a write that has taken effect. `applied` has the sorted puts that Tidemark reports, which are
    /// those of the first attempt if this is a retry. `resolved` fills in what the write has itself replaced or masked.
    pub(super) fn outcome(&self, applied: &[Cell], resolved: Option<&[Cell]>, now_ms: i64) -> Outcome {
        if !self.mutations.iter().any(Mutation::is_delta) {
            return Outcome::without_result(true);
        }
        let puts = self.cells().enumerate().filter(|(_, cell)| cell.kind == CellKind::Put);
        let last_put: HashMap<_, _> = puts.map(|(at, cell)| (column(cell), at)).collect();
        let plain_puts = self.mutations.iter().filter(|owner| owner.kind == MutationType::Put);
        let stamped: BTreeSet<_> = plain_puts.flat_map(|owner| owner.cells.iter()).map(place).collect();
        let owners = self
            .mutations
            .iter()
            .flat_map(|owner| owner.cells.iter().map(move |cell| (owner, cell)));
        let mut cells = Vec::new();
        for (at, (mutation, cell)) in owners.enumerate() {
            if !mutation.is_delta() || !mutation.returns_results {
                continue;
            }
            // A put with its own timestamp is another version, which may remain although a delete masks the result.
            let mut versions = versions(applied, &cell.family, &cell.qualifier)
                .iter()
                .filter(|version| version.timestamp_ms == cell.timestamp_ms || !stamped.contains(&place(version)));
            let newest = versions.clone().next();
            let Some(mut own) = resolved.and_then(|resolved| resolved.get(at)).cloned() else {
                cells.extend(newest.cloned());
                continue;
            };
            match versions.find(|version| version.value == own.value).or(newest) {
                Some(version) if last_put.get(&column(cell)) == Some(&at) => own = version.clone(),
                _ if own.timestamp_ms != LATEST_TIMESTAMP => {}
                version => own.timestamp_ms = version.map_or(now_ms, |version| version.timestamp_ms),
            }
            cells.push(own);
        }
        Outcome {
            processed: true,
            result: Some(Found {
                cells,
                ..Found::default()
            }),
        }
    }

    fn mutations_read(&self) -> bool {
        self.mutations.iter().any(|mutation| match mutation.kind {
            MutationType::Put => false,
            MutationType::Delete => mutation.cells.iter().any(|cell| mutation.deletes_newest(cell)),
            MutationType::Increment | MutationType::Append => !mutation.cells.is_empty(),
        })
    }
}

fn column(cell: &Cell) -> (&[u8], &[u8]) {
    (&cell.family, &cell.qualifier)
}

/// The family, the qualifier and the timestamp, which together identify a version.
fn place(cell: &Cell) -> (&[u8], &[u8], i64) {
    (&cell.family, &cell.qualifier, cell.timestamp_ms)
}

/// Turns an increment or append into the put of its result. Its own timestamp counts only for a column's first value.
fn add(kind: MutationType, delta: &mut Cell, current: Option<&Cell>) -> Result<()> {
    if kind == MutationType::Increment {
        let count = current.map_or(Ok(0), |current| to_long(&current.value))?;
        delta.value = Bytes::copy_from_slice(&count.wrapping_add(to_long(&delta.value)?).to_be_bytes());
    } else if let Some(current) = current {
        delta.value = [&current.value[..], &delta.value[..]].concat().into();
    }
    if current.is_some() {
        delta.timestamp_ms = LATEST_TIMESTAMP;
    }
    Ok(())
}

fn to_long(value: &[u8]) -> Result<i64> {
    let wrong_width = |_| Exception::invalid(format!("a counter must be a long of 8 bytes, not {}", value.len()));
    value.try_into().map(i64::from_be_bytes).map_err(wrong_width)
}
