//! Rejects puts that could be acknowledged but never read (INV-47).
//!
//! A cell that is older than the local TTL is invisible at once. A cell that is older than a peer's TTL would be
//! deleted everywhere by the tombstone that the peer writes when it raises that TTL, so it must wait for the raise.
//!
//! After an unconfirmed clock step, the peers may have either the old time or the new one. A put whose fate depends on
//! which is right is rejected as retryable, so that the client can use another region.

use crate::error;
use crate::peer::reports::PeerReports;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::batch::SERVER_TIMESTAMP;
use tidemark_base::duration::format_duration;
use tidemark_base::{
    Error, ErrorKind, FamilyId, FamilySettings, MutationRef, PackedBatch, Reason, RegionId, Result, TableSchema,
};
use tidemark_runtime::{Holdback, mutant};

/// A peer's report takes a few round trips after an operator has raised the TTL.
const BACKFILL_RETRY_DELAY: Duration = Duration::from_millis(500);

/// Checks the timestamps of puts against the TTLs of this region and its peers.
pub(crate) struct ExpiryCheck {
    /// The time at which reads evaluate expiry.
    pub(crate) now_micros: i64,
    pub(crate) holdback: Holdback,
    pub(crate) peers: Arc<PeerReports>,
}

impl ExpiryCheck {
    /// The checks at the earliest and the latest time that may be true, if they differ. A table without peers follows
    /// the time of its reads.
    fn bounds(&self, schema: &TableSchema) -> Option<[ExpiryCheck; 2]> {
        let behind_by = |ms: i64| ExpiryCheck {
            now_micros: self.now_micros.saturating_sub(ms.saturating_mul(1_000)),
            holdback: Holdback::default(),
            peers: self.peers.clone(),
        };
        let Holdback { commit_ms, expiry_ms } = self.holdback;
        let in_doubt = self.holdback != Holdback::default() && !schema.peers.is_empty();
        in_doubt.then(|| [behind_by(expiry_ms.max(0)), behind_by(commit_ms.min(0))])
    }

    /// True if the batch's summary shows that every row passes.
    pub(crate) fn passes(&self, schema: &TableSchema, batch: &PackedBatch) -> bool {
        if let Some([_, latest]) = self.bounds(schema) {
            return latest.passes(schema, batch);
        }
        let families = batch.families().iter().filter_map(|family| schema.family(*family));
        let mut ttls = families.flat_map(|family| [family.ttl_micros, self.peers.shortest_ttl(family.id)]);
        ttls.all(|ttl| ttl.is_none_or(|ttl| batch.timestamp_min() >= self.oldest_accepted(ttl)))
    }

    /// Checks the mutations of one row. A permanent error takes precedence over one that a retry can resolve.
    pub(crate) fn check_row<'a>(
        &self,
        schema: &TableSchema,
        table: &str,
        row: &[u8],
        mutations: impl Iterator<Item = MutationRef<'a>>,
    ) -> Result<()> {
        let mut puts: BTreeMap<FamilyId, Vec<i64>> = BTreeMap::new();
        for mutation in mutations {
            if let MutationRef::Put { family, timestamp, .. } = mutation
                && timestamp != SERVER_TIMESTAMP
            {
                puts.entry(family).or_default().push(timestamp);
            }
        }
        let Some([earliest, latest]) = self.bounds(schema) else {
            return self.check_puts(schema, table, row, &puts);
        };
        earliest.check_puts(schema, table, row, &puts)?;
        let checked = latest.check_puts(schema, table, row, &puts);
        checked
            .map_err(|_| error::clock_skew("no peer has confirmed its step, which decides whether a cell has expired"))
    }

    fn check_puts(
        &self,
        schema: &TableSchema,
        table: &str,
        row: &[u8],
        puts: &BTreeMap<FamilyId, Vec<i64>>,
    ) -> Result<()> {
        let families = puts.iter().filter_map(|(id, puts)| Some((schema.family(*id)?, puts)));
        for (family, timestamps) in families.clone() {
            if let Some(expired) = self.describe_expired(family, family.ttl_micros, timestamps, "") {
                return Err(cell_expired(&expired, table, family));
            }
        }
        mutant!(BackfillNotGated => return Ok(()));
        for (family, timestamps) in families {
            for &peer in &schema.peers {
                let (ttl, place) = (self.peers.ttl(peer, row, family.id), format!(" in {peer}"));
                if let Some(expired) = self.describe_expired(family, ttl, timestamps, &place) {
                    return Err(backfill_pending(&expired, table, family, peer));
                }
            }
        }
        Ok(())
    }

    fn oldest_accepted(&self, ttl: i64) -> i64 {
        self.now_micros.saturating_sub(ttl).saturating_add(1)
    }

    /// Describes the timestamps that have expired under `ttl`, if there are any.
    fn describe_expired(
        &self,
        family: &FamilySettings,
        ttl: Option<i64>,
        timestamps: &[i64],
        place: &str,
    ) -> Option<String> {
        let ttl = ttl?;
        let accepted = self.oldest_accepted(ttl);
        let expired = timestamps.iter().filter(|timestamp| **timestamp < accepted);
        let oldest = format_time(*expired.clone().min()?);
        let cells = match expired.count() {
            1 => format!("1 cell, at {oldest}, is"),
            count => format!("{count} cells, the oldest at {oldest}, are"),
        };
        Some(format!(
            "{cells} older than the TTL of family {}{place} ({}); the oldest accepted time is {}",
            family.name,
            format_duration(ttl),
            format_time(accepted)
        ))
    }
}

fn format_time(micros: i64) -> String {
    jiff::Timestamp::from_microsecond(micros).map_or_else(|_| micros.to_string(), |time| time.to_string())
}

fn cell_expired(text: &str, table: &str, family: &FamilySettings) -> Error {
    Error::invalid(Reason::CellExpired, text)
        .object(format!("table {table} family {}", family.name))
        .action(format!(
            "check the unit of the timestamps, or raise the TTL: tidemark table alter {table} --set-family {}:ttl=…",
            family.name
        ))
}

/// The kind is `Busy`, because clients take `Unavailable` as evidence for a failover.
fn backfill_pending(text: &str, table: &str, family: &FamilySettings, peer: RegionId) -> Error {
    Error::new(ErrorKind::Busy, Reason::BackfillPending, text)
        .object(format!("table {table} family {}", family.name))
        .action(format!(
            "retry when the TTL has arrived in {peer}: tidemark replication status {table} shows what delays it"
        ))
        .retry_after(BACKFILL_RETRY_DELAY)
}
