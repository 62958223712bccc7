//! INV-20: a tablet's commit timestamps increase along its log, across leader changes and splits. This is checked in
//! the feed, which holds every local write in log order; replicas must also agree on each feed record.
//!
//! Each record of the history's tables is also written to it as [`Decided`] or [`Retention`], so that the checkers
//! know every committed row entry.

use super::{GroupKey, Invariant, Replica};
use crate::control::Control;
use crate::retention::{BACKFILL, EXPIRING, VERSIONS};
use crate::site::REGIONS;
use crate::workload::{FAMILY, LATER_FAMILY, SHARED, counter_family};
use crate::{dr, failover};
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_base::{CommitTs, FamilyId, MutationRef, RowRange, RowRef, Scope, TimestampRange};
use tidemark_checkers::history::{Decided, Mutation, Octets, Record, Retention, RetentionChange, Timestamps};
use tidemark_tablet::FeedEntry;
use xxhash_rust::xxh3::xxh3_64;

pub(super) struct CommitTsMonotonic {
    control: Control,
    owned: Option<dr::Ledger>,
    feeds: BTreeMap<GroupKey, Feed>,
    /// The region, sequence number and hash of each record in the history. Both children have their parent's records.
    recorded: BTreeSet<(usize, u64, u64)>,
    /// The next sequence number to read from each replica.
    next: BTreeMap<(String, GroupKey, u64), u64>,
}

/// What has been seen of a tablet's feed.
struct Feed {
    table: String,
    range: RowRange,
    /// The last commit timestamp of each record.
    records: BTreeMap<u64, CommitTs>,
}

/// Bytes of feed read per check.
const CHECK_BYTES: usize = 256 << 10;

impl CommitTsMonotonic {
    pub(super) fn new(control: Control, owned: Option<dr::Ledger>) -> CommitTsMonotonic {
        CommitTsMonotonic {
            control,
            owned,
            feeds: BTreeMap::new(),
            recorded: BTreeSet::new(),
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
            let (group_key, descriptor) = (replica.group_key(), tablet.descriptor());
            self.begin(group_key, &descriptor.table_name, &descriptor.range);
            let key = (replica.site.name.clone(), group_key, replica.incarnation);
            let from = self.next.get(&key).copied().unwrap_or(1);
            for record in tablet.engine()?.feed(from, CHECK_BYTES).map_err(|e| anyhow!("{e}"))? {
                self.note(group_key, record.seq, &record.bytes)
                    .with_context(|| format!("{} {}: record {}", replica.site.name, group_key.1, record.seq))?;
                self.next.insert(key.clone(), record.seq + 1);
                compared += 1;
            }
        }
        Ok(compared)
    }
}

impl CommitTsMonotonic {
    /// Starts to follow a tablet, unless it is known. A child's feed continues that of its nearest known ancestor.
    fn begin(&mut self, group_key: GroupKey, table: &str, range: &RowRange) {
        if self.feeds.contains_key(&group_key) {
            return;
        }
        let is_ancestor = |((region, _), feed): &(&GroupKey, &Feed)| {
            *region == group_key.0 && feed.table == table && feed.range.intersect(range) == *range
        };
        let ancestor = self.feeds.iter().rfind(is_ancestor);
        let feed = Feed {
            table: table.to_owned(),
            range: range.clone(),
            records: ancestor.map(|(_, feed)| feed.records.clone()).unwrap_or_default(),
        };
        self.feeds.insert(group_key, feed);
    }

    /// Checks a record against its neighbors, and writes it to the history if it is new.
    fn note(&mut self, group_key: GroupKey, seq: u64, bytes: &Bytes) -> Result<()> {
        let entry = FeedEntry::decode(bytes).map_err(|e| anyhow!("{e}"))?;
        let last = entry.last_commit_ts();
        let first = match &entry {
            FeedEntry::Write { first, .. } => *first,
            FeedEntry::ClosedTimestamp { .. } | FeedEntry::Retention(_) | FeedEntry::Entries { .. } => last,
        };
        let Feed { table, records, .. } = self.feeds.get_mut(&group_key).context("an unknown tablet")?;
        let (before, after) = (records.range(..seq).next_back(), records.range(seq + 1..).next());
        ensure!(
            before.is_none_or(|(_, commit_ts)| *commit_ts < first)
                && after.is_none_or(|(_, commit_ts)| last < *commit_ts),
            "it spans {first:?}..{last:?} between {before:?} and {after:?}"
        );
        if let Some(known) = records.get(&seq) {
            ensure!(*known == last, "it has two commit timestamps");
            return Ok(());
        }
        ensure!(
            seq == 1 || records.contains_key(&(seq - 1)),
            "the previous one was trimmed before the simulation saw it"
        );
        records.insert(seq, last);
        let region = group_key.0;
        let owned = self.owned.as_ref().filter(|_| table == dr::TABLE);
        let recorder = owned.map_or(&self.control.recorder, dr::Ledger::recorder);
        let has_history = table != failover::TABLE && table != crate::series::TABLE;
        if has_history && self.recorded.insert((region, seq, xxh3_64(bytes))) {
            for decided in decided(REGIONS[region], table, &entry)? {
                self.control.note_originated(region, u64::from(table == SHARED));
                recorder.write(&Record::Decided(decided));
            }
            for retention in retention(table, &entry)? {
                recorder.write(&Record::Retention(retention));
            }
        }
        Ok(())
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
        hlc: hlc.0,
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
    let counters = || (FamilyId::derive_typed(FAMILY, 0, &counter_family().types) == id).then_some(FAMILY);
    found
        .or_else(counters)
        .with_context(|| format!("no family of the simulation has the id {id:?}"))
}
