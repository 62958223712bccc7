//! Watches the catalogs and the feeds of both regions, and judges what the clients were told.
//!
//! - INV-113: no restricted write that was committed after a promotion is acknowledged by the old owner.
//! - INV-114: no term is both closed by the owner and taken over by the standby.
//! - INV-115: the acknowledged writes that a promoted standby lacks span at most max-lag and a lease.
//! - INV-116: a read as of a time equals the oracle of all writes before it, including those that arrive much later.

use super::{LAG_MAX, TABLE};
use crate::run::Outcome;
use crate::site::{REGIONS, Site};
use crate::time;
use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{CommitTs, Hlc, ReadSpec, RegionId, RowRange, RowRef, TableSchema, TabletId};
use tidemark_catalog::{CatalogView, TableRecord, TermId, TermPhase};
use tidemark_oracle::{Oracle, row_entries_of};
use tidemark_tablet::{FeedEntry, Tablet};

/// What a large batch of seeds must show.
pub const MARKS: [&str; 6] = [PROMOTED, CLOSED, PAST_DIFFERS, TOO_OLD, PEER_AWAITED, UNDONE];
pub(crate) const PROMOTED: &str = "standby_promoted";
pub(crate) const CLOSED: &str = "term_closed";
pub(crate) const PAST_DIFFERS: &str = "as_of_saw_replaced_cell";
pub(crate) const TOO_OLD: &str = "as_of_before_window";
pub(crate) const PEER_AWAITED: &str = "as_of_lacked_peer";
pub(crate) const UNDONE: &str = "undo_restored_cells";
/// A lease, and the skew of two clocks.
const LAG_MARGIN: Duration = Duration::from_millis(3_500);
/// The rows that are read as of a time.
pub(super) const PREFIX: &str = "r";

/// The rows, families, timestamps and values of a scan.
pub(super) type Cells = Vec<(Bytes, String, i64, Bytes)>;

#[derive(Default)]
pub(super) struct Ledger {
    /// The owner, while both regions consider the table protected.
    pub(super) protected_owner: Option<usize>,
    /// When each region last acknowledged a restricted write.
    pub(super) acknowledged_at: [Duration; 2],
    /// The clients are to stop.
    pub(super) is_quiet: bool,
    pub(super) is_audited: bool,
    pub(super) asked: u64,
    /// The region, the time in milliseconds and the result of each read as of a time.
    pub(super) reads: Vec<(usize, u64, Cells)>,
    /// Each restricted write has a row of its own.
    acknowledged: Vec<Bytes>,
    /// Each row's first commit, and when it was seen.
    commits: BTreeMap<Bytes, (CommitTs, Duration)>,
    oracle: Oracle,
    schema: Option<Arc<TableSchema>>,
    /// The next sequence number of each feed.
    feeds: BTreeMap<(usize, TabletId), u64>,
    /// Each region's newest catalog.
    views: [Option<Arc<CatalogView>>; 2],
    closed: BTreeSet<TermId>,
    promotions: Vec<Promotion>,
    marks: BTreeMap<&'static str, u64>,
}

struct Promotion {
    term: TermId,
    from: RegionId,
    at: Duration,
    /// The standby had the old owner's restricted writes up to here.
    received: Hlc,
}

impl Ledger {
    pub(super) fn acknowledge(&mut self, region: usize, row: String) {
        self.acknowledged_at[region] = time::elapsed();
        self.acknowledged.push(row.into());
    }

    pub(super) fn mark(&mut self, name: &'static str, is_hit: bool) {
        *self.marks.entry(name).or_default() += u64::from(is_hit);
    }

    pub(super) fn failovers(&self) -> usize {
        self.promotions.len()
    }

    fn table(&self, region: usize) -> Option<&TableRecord> {
        self.views[region].as_ref()?.table_or_error(TABLE).ok()
    }

    /// For the message of a timeout.
    pub(super) fn describe(&self) -> String {
        let state = |table: &TableRecord| (table.term().map(|term| term.phase), table.protection.cause.clone());
        format!("{:?}", [0, 1].map(|region| self.table(region).map(state)))
    }

    pub(super) fn report(&self, outcome: &mut Outcome) {
        (outcome.asked, outcome.succeeded) = (self.asked, (self.acknowledged.len() + self.reads.len()) as u64);
        self.marks
            .iter()
            .for_each(|(name, count)| outcome.add_mark(name, *count));
        outcome.add_mark(PROMOTED, self.promotions.len() as u64);
        outcome.add_mark(CLOSED, self.closed.len() as u64);
    }

    pub(super) fn observe(&mut self, sites: &[Arc<Site>]) -> Result<()> {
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
        let phases = [0, 1].map(|region| {
            let table = self.table(region).filter(|table| table.protection.cause.is_empty())?;
            table.term().map(|term| (term.id, term.phase))
        });
        self.protected_owner = match phases {
            [Some((east, TermPhase::Open)), Some((west, TermPhase::Armed))] if east == west => Some(0),
            [Some((east, TermPhase::Armed)), Some((west, TermPhase::Open))] if east == west => Some(1),
            _ => None,
        };
        self.promotions.last().map_or(Ok(()), |promotion| self.check(promotion))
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

    fn follow(&mut self, region: usize, view: Arc<CatalogView>, sites: &[Arc<Site>]) -> Result<()> {
        let before = self
            .table(region)
            .and_then(|table| Some((table.ownership.clone()?, table.term().cloned())));
        self.views[region] = Some(view.clone());
        let is_owned = |table: &&TableRecord| table.owner().is_some_and(|ours| ours.owner == view.region);
        let Some(table) = view.table_or_error(TABLE).ok().filter(is_owned) else {
            return Ok(());
        };
        self.closed.extend(
            table
                .term()
                .filter(|term| term.phase == TermPhase::Closed)
                .map(|term| term.id),
        );
        if let Some((old, term)) = before.filter(|(old, _)| old.owner != view.region && old.witness.is_some()) {
            self.promotions.push(Promotion {
                term: term.context("INV-114: a promotion without a term")?.id,
                from: old.owner,
                at: time::elapsed(),
                received: received(sites, region, old.owner),
            });
        }
        Ok(())
    }

    fn check(&self, promotion: &Promotion) -> Result<()> {
        let Promotion { term, at, .. } = promotion;
        ensure!(
            !self.closed.contains(term),
            "INV-114: {term:?} was closed, and taken over at {at:?}"
        );
        let mut missing = BTreeSet::new();
        for row in &self.acknowledged {
            let (commit_ts, seen) = self
                .commits
                .get(row)
                .with_context(|| format!("{row:?} is in no feed"))?;
            if commit_ts.region == promotion.from {
                ensure!(
                    seen <= at,
                    "INV-113: {row:?} was committed at {seen:?}, after the promotion at {at:?}"
                );
                missing.extend((commit_ts.hlc > promotion.received).then_some(*seen));
            }
        }
        let span = missing.last().zip(missing.first()).map(|(last, first)| *last - *first);
        ensure!(
            span <= Some(LAG_MAX + LAG_MARGIN),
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
