//! INV-20: a tablet's commit timestamps increase along its log, across leader changes. This is checked in the feed,
//! which holds every local write in log order; replicas must also agree on each feed record.
//!
//! Each record of the history's tables is also written to it as [`Decided`] or [`Retention`], so that the checkers
//! know every committed row entry.

use super::{GroupKey, Invariant, Replica};
use crate::control::Control;
use crate::failover;
use crate::retention::{BACKFILL, EXPIRING, VERSIONS};
use crate::site::REGIONS;
use crate::workload::{FAMILY, LATER_FAMILY, SHARED};
use anyhow::{Context, Result, anyhow, ensure};
use std::collections::BTreeMap;
use tidemark_base::{CommitTs, FamilyId, MutationRef, RowRange, RowRef, Scope, TimestampRange};
use tidemark_checkers::history::{Decided, Mutation, Octets, Record, Retention, RetentionChange, Timestamps};
use tidemark_tablet::FeedEntry;

pub(super) struct CommitTsMonotonic {
    control: Control,
    /// The last commit timestamp of each record seen.
    seen: BTreeMap<GroupKey, BTreeMap<u64, CommitTs>>,
    /// The next sequence number to read from each replica.
    next: BTreeMap<(String, GroupKey, u64), u64>,
}

/// Bytes of feed read per check.
const CHECK_BYTES: usize = 256 << 10;

impl CommitTsMonotonic {
    pub(super) fn new(control: Control) -> CommitTsMonotonic {
        CommitTsMonotonic {
            control,
            seen: BTreeMap::new(),
            next: BTreeMap::new(),
        }
    }
}

/// Runs at every check, because a record is trimmed one round trip after it is written.
impl Invariant for CommitTsMonotonic {
    fn name(&self) -> &'static str {
        "commit timestamps increase"
    }

    fn check(&mut self, replicas: &[Replica]) -> Result<u64> {
        let mut compared = 0;
        for replica in replicas {
            let Some(tablet) = replica.always_linked_tablet() else {
                continue;
            };
            let group_key = replica.group_key();
            let key = (replica.site.name.clone(), group_key, replica.site.incarnations());
            let from = self.next.get(&key).copied().unwrap_or(1);
            let records = tablet.engine()?.feed(from, CHECK_BYTES).map_err(|e| anyhow!("{e}"))?;
            for record in records {
                let entry = FeedEntry::decode(&record.bytes).map_err(|e| anyhow!("record {}: {e}", record.seq))?;
                let last = entry.last_commit_ts();
                let first = match &entry {
                    FeedEntry::Write { first, .. } => *first,
                    FeedEntry::ClosedTimestamp { .. } | FeedEntry::Retention(_) | FeedEntry::Entries { .. } => last,
                };
                let seen = self.seen.entry(group_key).or_default();
                let before = seen.range(..record.seq).next_back();
                let after = seen.range(record.seq + 1..).next();
                let who = &replica.site.name;
                ensure!(
                    before.is_none_or(|(_, commit_ts)| *commit_ts < first)
                        && after.is_none_or(|(_, commit_ts)| last < *commit_ts),
                    "{who} {}: record {} spans {first:?}..{last:?} between {before:?} and {after:?}",
                    group_key.1,
                    record.seq
                );
                match seen.get(&record.seq) {
                    Some(known) => {
                        ensure!(
                            *known == last,
                            "{who} {}: record {} has two commit timestamps",
                            group_key.1,
                            record.seq
                        );
                    }
                    None => {
                        ensure!(
                            record.seq == 1 || seen.contains_key(&(record.seq - 1)),
                            "{who} {}: record {} was trimmed before the simulation saw it",
                            group_key.1,
                            record.seq - 1
                        );
                        seen.insert(record.seq, last);
                        let table = &tablet.descriptor().table_name;
                        if table != failover::TABLE {
                            for decided in decided(REGIONS[group_key.0], table, &entry)? {
                                self.control.note_originated(group_key.0, u64::from(table == SHARED));
                                self.control.recorder.write(&Record::Decided(decided));
                            }
                            for retention in retention(table, &entry)? {
                                self.control.recorder.write(&Record::Retention(retention));
                            }
                        }
                    }
                }
                self.next.insert(key.clone(), record.seq + 1);
                compared += 1;
            }
        }
        Ok(compared)
    }
}

/// The row mutations of a feed record, each with its commit timestamp.
fn decided(region: &str, table: &str, entry: &FeedEntry) -> Result<Vec<Decided>> {
    let FeedEntry::Write {
        first, offsets, batch, ..
    } = entry
    else {
        return Ok(Vec::new());
    };
    let mut all = Vec::new();
    for (at, row) in batch.rows().enumerate() {
        let offset = offsets.as_ref().map_or(at as u64, |offsets| u64::from(offsets[at]));
        let RowRef::Mutation { row, mutations } = row else {
            return Err(anyhow!("no client of the simulation deletes a range of rows"));
        };
        all.push(Decided {
            region: region.to_owned(),
            table: table.to_owned(),
            row: row.into(),
            commit_ts: recorded(CommitTs {
                hlc: first.hlc + offset,
                ..*first
            }),
            mutations: mutations.map(mutation).collect::<Result<_>>()?,
        });
    }
    Ok(all)
}

/// The limit entries and tombstones of a feed record.
fn retention(table: &str, entry: &FeedEntry) -> Result<Vec<Retention>> {
    let FeedEntry::Retention(change) = entry else {
        return Ok(Vec::new());
    };
    let record = |rows: &RowRange, family: FamilyId, commit_ts: CommitTs, change: RetentionChange| {
        Ok(Retention {
            table: table.to_owned(),
            family: name(family)?.to_owned(),
            start: Octets::from(&rows.start),
            end: rows.end.as_ref().map(Octets::from),
            commit_ts: recorded(commit_ts),
            change,
        })
    };
    let limits = change.limits.iter().map(|limit| {
        let max_versions = RetentionChange::MaxVersions(limit.max_versions);
        record(&limit.rows, limit.family, limit.commit_ts, max_versions)
    });
    let report = &change.report;
    let tombstones = change.expired.iter().map(|&(family, through)| {
        record(
            &report.rows,
            family,
            report.commit_ts,
            RetentionChange::ExpiredThrough(through),
        )
    });
    limits.chain(tombstones).collect()
}

fn recorded(CommitTs { epoch, hlc, region }: CommitTs) -> tidemark_checkers::history::CommitTs {
    tidemark_checkers::history::CommitTs {
        epoch,
        hlc,
        region: region.0,
    }
}

fn mutation(mutation: MutationRef<'_>) -> Result<Mutation> {
    Ok(match mutation {
        MutationRef::Put {
            family,
            qualifier,
            timestamp,
            value,
        } => Mutation::put(name(family)?, qualifier, timestamp, value),
        MutationRef::Delete { scope, timestamps } => {
            let TimestampRange { from, to } = timestamps;
            let timestamps = Timestamps { from, to };
            match scope {
                Scope::Row => Mutation::DeleteRow { timestamps },
                Scope::Family { family } => Mutation::DeleteFamily {
                    family: name(family)?.to_owned(),
                    timestamps,
                },
                Scope::Column { family, qualifier } => Mutation::DeleteColumn {
                    family: name(family)?.to_owned(),
                    qualifier: qualifier.into(),
                    timestamps,
                },
                Scope::RowRange { .. } => return Err(anyhow!("a range of rows inside a row mutation")),
            }
        }
    })
}

fn name(id: FamilyId) -> Result<&'static str> {
    let families = [FAMILY, LATER_FAMILY, VERSIONS, EXPIRING, BACKFILL];
    let found = families.into_iter().find(|name| FamilyId::derive(name, 0) == id);
    found.with_context(|| format!("no family of the simulation has the id {id:?}"))
}
