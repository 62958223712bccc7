//! Watches the witness and the catalogs and feeds of both regions, and judges what the clients were told.
//!
//! - INV-113: no restricted write that was committed after a promotion is acknowledged by the old owner.
//! - INV-114: every promotion follows a claim, and no renewal overwrites one.
//! - INV-115: a standby takes over by itself only if the record is protected, and lacks at most max-rpo then.
//! - INV-116: a read as of a time equals the oracle of all writes before it, including those that arrive much later.

use super::{TABLE, witness};
use crate::run::Outcome;
use crate::site::{REGIONS, Site};
use crate::time;
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{CommitTs, Hlc, ReadSpec, RegionId, RowRange, RowRef, TableSchema, TabletId};
use tidemark_catalog::{CatalogView, Phase, TableRecord, WitnessRecord};
use tidemark_oracle::{Oracle, row_entries_of};
use tidemark_tablet::{FeedEntry, Tablet};

/// What the named scenarios and a large batch of seeds must show.
pub const MARKS: [&str; 6] = [PROMOTED, UNPROTECTED, PAST_DIFFERS, TOO_OLD, PEER_AWAITED, UNDONE];
/// Only a large batch must show this, because it takes more than a simulated minute.
pub const LONG_LEASE_AWAITED: &str = "long_lease_awaited";
pub(crate) const PROMOTED: &str = "standby_promoted";
pub(crate) const UNPROTECTED: &str = "protection_ended";
pub(crate) const PAST_DIFFERS: &str = "as_of_saw_replaced_cell";
pub(crate) const TOO_OLD: &str = "as_of_before_window";
pub(crate) const PEER_AWAITED: &str = "as_of_lacked_peer";
pub(crate) const UNDONE: &str = "undo_restored_cells";
/// The skew of two clocks, because a new leader takes the lag from commit timestamps.
const LAG_MARGIN: Duration = Duration::from_millis(500);
/// The rows that are read as of a time.
pub(super) const PREFIX: &str = "r";

/// The rows, families, timestamps and values of a scan.
pub(super) type Cells = Vec<(Bytes, String, i64, Bytes)>;

#[derive(Default)]
pub(super) struct Ledger {
    pub(super) max_rpo: Duration,
    /// The table's record in the witness.
    pub(super) record: Option<WitnessRecord>,
    /// The region that the operator is promoting, and whether by force.
    pub(super) failover: Option<(usize, bool)>,
    /// The owner, while the witness and both regions consider the table protected.
    pub(super) protected_owner: Option<usize>,
    /// When each region last acknowledged a restricted write.
    pub(super) acknowledged_at: [Duration; 2],
    /// A node of the region has lost power during the current fault.
    pub(super) has_restarted: [bool; 2],
    /// The clients are to stop.
    pub(super) is_quiet: bool,
    pub(super) is_audited: bool,
    pub(super) asked: u64,
    /// The region, the time in milliseconds and the result of each read as of a time.
    pub(super) reads: Vec<(usize, u64, Cells)>,
    /// Each restricted write has a row of its own. The time is that of its request.
    acknowledged: Vec<(Bytes, Duration)>,
    /// How many writes and promotions there were at the last check.
    checked: (usize, usize),
    /// Each row's first commit, and when it was seen.
    commits: BTreeMap<Bytes, (CommitTs, Duration)>,
    oracle: Oracle,
    schema: Option<Arc<TableSchema>>,
    /// The next sequence number of each feed.
    feeds: BTreeMap<(usize, TabletId), u64>,
    /// Each region's newest catalog.
    views: [Option<Arc<CatalogView>>; 2],
    /// The greatest epoch in which a region has considered itself the owner, and that region.
    latest: Option<(u32, usize)>,
    promotions: Vec<Promotion>,
    marks: BTreeMap<&'static str, u64>,
}

struct Promotion {
    is_automatic: bool,
    from: RegionId,
    at: Duration,
    /// The standby had the old owner's restricted writes up to here.
    received: Hlc,
}

impl Ledger {
    pub(super) fn new(max_rpo: Duration) -> Ledger {
        Ledger {
            max_rpo,
            ..Ledger::default()
        }
    }

    pub(super) fn acknowledge(&mut self, region: usize, row: String, sent: Duration) {
        self.acknowledged_at[region] = time::elapsed();
        self.acknowledged.push((row.into(), sent));
    }

    pub(super) fn mark(&mut self, name: &'static str, is_hit: bool) {
        *self.marks.entry(name).or_default() += u64::from(is_hit);
    }

    pub(super) fn failovers(&self) -> usize {
        self.promotions.len()
    }

    pub(super) fn owner(&self) -> Option<usize> {
        self.latest.map(|(_, region)| region)
    }

    pub(super) fn is_unprotected(&self) -> bool {
        self.record.as_ref().is_some_and(|record| !record.protected)
    }

    pub(super) fn awaits_long_lease(&self) -> bool {
        self.failover.is_some() && self.is_unprotected()
    }

    /// True if `region` is a standby that must not take over by itself. Either the witness does not call the latest
    /// epoch that the region can know protected, or the region cannot prove its writes after a restart.
    pub(super) fn needs_operator(&self, region: usize) -> bool {
        let reports_restart = |table: &TableRecord| table.protection_now().cause.contains("since a restart");
        let lacks_proof = self.has_restarted[region] && self.table(region).is_some_and(reports_restart);
        let ours = self.table(region).and_then(TableRecord::owner);
        ours.zip(self.record.as_ref()).is_some_and(|(ours, record)| {
            let latest = ours.merge(&record.ownership);
            let is_protected = record.protected && record.ownership.epoch == latest.epoch;
            latest.owner_name != REGIONS[region] && (!is_protected || lacks_proof)
        })
    }

    fn table(&self, region: usize) -> Option<&TableRecord> {
        self.views[region].as_ref()?.table_or_error(TABLE).ok()
    }

    /// For the message of a timeout.
    pub(super) fn describe(&self) -> String {
        let states = [0, 1].map(|region| self.table(region).map(TableRecord::protection_now));
        format!("{states:?}; {:?}", self.record)
    }

    pub(super) fn report(&self, outcome: &mut Outcome) {
        (outcome.asked, outcome.succeeded) = (self.asked, (self.acknowledged.len() + self.reads.len()) as u64);
        self.marks
            .iter()
            .for_each(|(name, count)| outcome.add_mark(name, *count));
        outcome.add_mark(PROMOTED, self.promotions.len() as u64);
    }

    pub(super) fn observe(&mut self, sites: &[Arc<Site>]) -> Result<()> {
        self.follow_record()?;
        for site in sites {
            ensure!(
                site.rejected().is_none(),
                "{} does not start: {:?}",
                site.name,
                site.rejected()
            );
            site.tablets()
                .iter()
                .try_for_each(|tablet| self.read_feed(site.region, tablet))?;
            let view = site.running().map(|running| running.catalog.view());
            let known = self.views[site.region].as_ref().map(|view| view.revision);
            if let Some(view) = view.filter(|view| Some(view.revision) > known) {
                self.follow(site.region, view, sites)?;
            }
        }
        self.protected_owner = self.owner().filter(|owner| self.is_protected_in(*owner));
        let counts = (self.acknowledged.len(), self.promotions.len());
        if std::mem::replace(&mut self.checked, counts) == counts {
            return Ok(());
        }
        self.check_one_owner()?;
        self.check_loss()
    }

    fn is_protected_in(&self, owner: usize) -> bool {
        self.record.as_ref().is_some_and(|record| {
            let is_in = |region: usize, phase: Phase| {
                let state = self.table(region).map(TableRecord::protection_now);
                state.is_some_and(|state| {
                    state.epoch == record.ownership.epoch && state.phase == phase && state.cause.is_empty()
                })
            };
            record.protected && record.claim.is_none() && is_in(owner, Phase::Bounded) && is_in(1 - owner, Phase::Idle)
        })
    }

    /// It sees every version, because a change of the record takes longer than a step.
    fn follow_record(&mut self) -> Result<()> {
        let before = std::mem::replace(&mut self.record, witness::record());
        let Some((old, new)) = before.as_ref().zip(self.record.as_ref()) else {
            return Ok(());
        };
        let is_same_epoch = old.ownership.epoch == new.ownership.epoch;
        let is_overwritten = is_same_epoch && old.claim.is_some() && old.renewal != new.renewal;
        ensure!(!is_overwritten, "INV-114: {new:?} has replaced {old:?}");
        let has_ended = is_same_epoch && old.protected && !new.protected;
        self.mark(UNPROTECTED, has_ended);
        Ok(())
    }

    fn read_feed(&mut self, region: usize, tablet: &Tablet) -> Result<()> {
        let Ok(engine) = tablet.engine() else { return Ok(()) };
        let next = self.feeds.entry((region, tablet.descriptor().tablet)).or_insert(1);
        for record in engine.feed(*next, usize::MAX).map_err(|error| anyhow!("{error}"))? {
            *next = record.seq + 1;
            let entry = FeedEntry::decode(&record.bytes).map_err(|error| anyhow!("{error}"))?;
            let FeedEntry::Write {
                first, batch, offsets, ..
            } = entry
            else {
                continue;
            };
            // Otherwise it is a child's part of a record of its parent.
            if offsets.is_none() {
                row_entries_of(&batch, first)
                    .into_iter()
                    .for_each(|entry| self.oracle.add(entry));
            }
            for row in batch.rows() {
                if let RowRef::Mutation { row, .. } = row {
                    self.commits
                        .entry(Bytes::copy_from_slice(row))
                        .or_insert((first, time::elapsed()));
                }
            }
            self.schema = tablet.schema();
        }
        Ok(())
    }

    /// A promotion that another has outbid does not count, so its region must acknowledge nothing.
    fn follow(&mut self, region: usize, view: Arc<CatalogView>, sites: &[Arc<Site>]) -> Result<()> {
        self.views[region] = Some(view.clone());
        let ours = view.table(TABLE).and_then(TableRecord::owner);
        let Some(ours) = ours.filter(|ours| ours.owner == view.region && ours.witness.is_some()) else {
            return Ok(());
        };
        let before = self.owner();
        self.latest = self.latest.max(Some((ours.epoch, region)));
        if before.is_none() || before == self.owner() {
            return Ok(());
        }
        let report = ours.reports.last();
        let is_automatic = report.is_some_and(|report| report.epoch == ours.epoch && report.duration_ms.is_some());
        let is_claimed = self.record.as_ref().is_some_and(|record| record.claim.is_some());
        let (name, is_unprotected) = (REGIONS[region], self.is_unprotected());
        ensure!(is_claimed, "INV-114: {name} was promoted without a claim");
        ensure!(
            !(is_automatic && is_unprotected),
            "INV-115: {name} has taken over an unprotected table by itself"
        );
        self.mark(LONG_LEASE_AWAITED, is_unprotected);
        let from = self.views[1 - region].as_ref().context("no old owner")?.region;
        self.promotions.push(Promotion {
            is_automatic,
            from,
            at: time::elapsed(),
            received: received(sites, region, from),
        });
        Ok(())
    }

    fn commit_of(&self, row: &Bytes) -> Result<(CommitTs, Duration)> {
        let commit = self.commits.get(row).copied();
        commit.with_context(|| format!("{row:?} is in no feed"))
    }

    fn check_one_owner(&self) -> Result<()> {
        for (row, _) in &self.acknowledged {
            let (commit_ts, seen) = self.commit_of(row)?;
            if let Some(Promotion { from, at, .. }) = self.promotions.iter().rfind(|promotion| promotion.at < seen) {
                ensure!(
                    commit_ts.region != *from,
                    "INV-113: {row:?} was committed at {seen:?}, after the promotion at {at:?}"
                );
            }
        }
        Ok(())
    }

    /// The span ends with a request and not with its commit, because a tablet checks the lag when it admits a write.
    fn check_loss(&self) -> Result<()> {
        let Some(promotion) = self.promotions.last().filter(|promotion| promotion.is_automatic) else {
            return Ok(());
        };
        let (mut first_commit, mut last_request) = (Duration::MAX, Duration::ZERO);
        for (row, sent) in &self.acknowledged {
            let (commit_ts, seen) = self.commit_of(row)?;
            if commit_ts.region == promotion.from && commit_ts.hlc > promotion.received {
                first_commit = first_commit.min(seen);
                last_request = last_request.max(*sent);
            }
        }
        let span = last_request.saturating_sub(first_commit);
        ensure!(
            span <= self.max_rpo + LAG_MARGIN,
            "INV-115: the standby was promoted without {span:?} of writes"
        );
        Ok(())
    }

    pub(super) fn check_reads(&mut self) -> Result<()> {
        let schema = self.schema.clone().context("no write was seen")?;
        let mut oracle = Oracle::new();
        self.oracle
            .row_entries()
            .into_iter()
            .for_each(|entry| oracle.add(entry));
        let expected = |as_of: Option<Hlc>| -> Cells {
            let mut spec = ReadSpec {
                ranges: vec![RowRange::prefix(PREFIX.as_bytes())],
                ..ReadSpec::default()
            };
            spec.filter.as_of = as_of;
            let cells = oracle.read(&spec, &schema, time::wall_micros()).into_iter();
            cells
                .filter_map(|cell| {
                    Some((
                        cell.row,
                        schema.family(cell.family)?.name.clone(),
                        cell.timestamp,
                        cell.value,
                    ))
                })
                .collect()
        };
        let last = expected(None);
        for (region, ms, cells) in &self.reads {
            let (expected, region) = (expected(Some(Hlc::from_ms(*ms).previous())), REGIONS[*region]);
            ensure!(
                *cells == expected,
                "INV-116: as of {ms}, {region} has returned {cells:?}, and not {expected:?}"
            );
            *self.marks.entry(PAST_DIFFERS).or_default() += u64::from(cells.iter().any(|cell| !last.contains(cell)));
        }
        Ok(())
    }
}

/// The watermark of the first tablet, which has the restricted writes, in its most advanced replica.
fn received(sites: &[Arc<Site>], region: usize, from: RegionId) -> Hlc {
    let tablets = sites
        .iter()
        .filter(|site| site.region == region)
        .flat_map(|site| site.tablets());
    let firsts = tablets.filter(|tablet| tablet.descriptor().range.start.is_empty());
    let streams = firsts.flat_map(|tablet| tablet.replication_state().streams.clone());
    let relevant = streams.filter(|(id, stream)| id.region == from && stream.range.start.is_empty());
    relevant.map(|(_, stream)| stream.applied_hlc).max().unwrap_or(Hlc::MIN)
}
