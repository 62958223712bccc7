//! This node's leases, and the checks of a write before it is proposed and after it has committed.
//!
//! INV-113: a restricted write is acknowledged only if, after its commit, the tablet needs no lease or the node has
//! one. It was therefore committed before any promotion through the witness. The rule comes from the tablet's own
//! schema, because the node's view of the catalog may be old.

use super::{LONG_LEASE, SHORT_LEASE};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::schema::epoch_number;
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId, TableSchema, WriteKind};
use tidemark_catalog::TableRecord;
use tidemark_runtime::{SharedClock, mutant};
use tidemark_tablet::Tablet;

/// How long a committed write waits for the next lease, which saves the client a doubt.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// Protection ends this long before the tablets would stop, or at half of a short `max-rpo`.
const LAG_MARGIN: Duration = Duration::from_secs(4);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A reading of both clocks. The monotonic clock may stand still while a machine is suspended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) monotonic: Duration,
    wall_ms: u64,
}

impl Reading {
    fn since(self, earlier: Reading) -> Duration {
        let on_wall = Duration::from_millis(self.wall_ms.saturating_sub(earlier.wall_ms));
        self.monotonic.saturating_sub(earlier.monotonic).max(on_wall)
    }
}

/// The times from which a node's leases on a table count.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Held {
    epoch: u32,
    /// The request that the standby has last granted.
    granted: Option<Reading>,
    /// The latest read of a record without a claim.
    pub(super) read: Option<Reading>,
    /// A read that preceded the latest renewal of an unprotected record. Only this lease is long.
    pub(super) renewed: Option<Reading>,
}

/// A write that may be proposed. Pass it to [`crate::Replicator::check_committed`].
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Admitted {
    kind: WriteKind,
    /// The ownership epoch, if the write is restricted.
    epoch: Option<u32>,
}

/// Why a tablet's leader refuses restricted writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fence {
    /// Neither the standby nor the witness has given the node a lease.
    NoLease,
    /// The lag has reached `max-rpo`, and the protection has not ended.
    AtMaxRpo,
}

/// The leases of one node.
pub(crate) struct Leases {
    clock: SharedClock,
    tables: RwLock<BTreeMap<TableId, Held>>,
}

impl Leases {
    pub(super) fn new(clock: SharedClock) -> Leases {
        Leases {
            clock,
            tables: RwLock::default(),
        }
    }

    pub(super) fn now(&self) -> Reading {
        Reading {
            monotonic: self.clock.monotonic(),
            wall_ms: self.clock.now_ms(),
        }
    }

    /// Changes the leases of `epoch`, and forgets those of any other.
    pub(super) fn update(&self, table: TableId, epoch: u32, change: impl FnOnce(&mut Held)) {
        let mut tables = self.tables.write();
        let held = tables.entry(table).or_default();
        if held.epoch != epoch {
            *held = Held {
                epoch,
                ..Held::default()
            };
        }
        change(held);
    }

    pub(super) fn grant(&self, table: TableId, epoch: u32, requested: Reading) {
        let from = mutant!(LeaseFromResponse => self.now(), else requested);
        self.update(table, epoch, |held| held.granted = Some(from));
    }

    pub(super) fn retain(&self, is_kept: impl Fn(&TableId) -> bool) {
        self.tables.write().retain(|table, _| is_kept(table));
    }

    /// True while more than half of a long lease is left.
    pub(super) fn has_long_lease(&self, table: TableId, epoch: u32) -> bool {
        let held = self.held(table, epoch);
        held.renewed.is_some_and(|from| self.now().since(from) < LONG_LEASE / 2)
    }

    fn held(&self, table: TableId, epoch: u32) -> Held {
        let held = self.tables.read().get(&table).copied();
        held.filter(|held| held.epoch == epoch).unwrap_or_default()
    }

    /// Fails with `WRITES_FENCED` if writes of this kind need a lease under `schema`, and this node has none.
    pub(crate) fn check(&self, table: TableId, schema: &TableSchema, kind: WriteKind) -> Result<()> {
        let Some((rule, epoch)) = schema.lease.zip(restricted_epoch(schema, kind)) else {
            return Ok(());
        };
        let held = self.held(table, epoch);
        let now = self.now();
        let lasts = |from: Option<Reading>, length| from.is_some_and(|from| now.since(from) < length);
        // A tablet that bounds the lag may be protected, and a claim then waits only for short leases.
        let is_unbounded = rule.lag_max_ms == 0;
        if lasts(held.granted, SHORT_LEASE)
            || lasts(held.read, SHORT_LEASE)
            || (is_unbounded && lasts(held.renewed, LONG_LEASE))
        {
            Ok(())
        } else {
            Err(fenced(
                "this node has no lease from the standby or the witness, so the standby may be taking over",
            ))
        }
    }

    pub(crate) fn admit(&self, tablet: &Tablet, kind: WriteKind) -> Result<Admitted> {
        let Some(schema) = tablet.schema() else {
            return Ok(Admitted { kind, epoch: None });
        };
        self.check(tablet.descriptor().table, &schema, kind)?;
        let epoch = restricted_epoch(&schema, kind);
        if epoch.is_some() && lags(tablet, &schema, limit_of) {
            let error = fenced("the standby lags by more than max-rpo, and the protection has not ended yet");
            return Err(error.action("retry; if it lasts, see: tidemark cluster health"));
        }
        Ok(Admitted { kind, epoch })
    }

    /// Why this node refuses the restricted writes of a tablet that it leads.
    pub(super) fn fence(&self, tablet: &Tablet) -> Option<Fence> {
        let schema = tablet.schema().filter(|_| tablet.is_leader())?;
        let table = tablet.descriptor().table;
        if self.check(table, &schema, WriteKind::Conditional).is_err() {
            return Some(Fence::NoLease);
        }
        lags(tablet, &schema, limit_of).then_some(Fence::AtMaxRpo)
    }

    pub(crate) async fn confirm(&self, tablet: &Tablet, admitted: Admitted) -> Result<()> {
        let mut waited = Duration::ZERO;
        while let Some(schema) = tablet.schema().filter(|_| !mutant!(LeaseCheckedOnce)) {
            // The schema that follows a failover has no rule any more. A planned change takes one step.
            let epochs = admitted.epoch.zip(schema.writer.as_ref());
            let is_deposed =
                epochs.is_some_and(|(then, now)| epoch_number(now.epoch).saturating_sub(epoch_number(then)) > 1);
            if !is_deposed && self.check(tablet.descriptor().table, &schema, admitted.kind).is_ok() {
                break;
            }
            if is_deposed || waited >= CONFIRM_TIMEOUT {
                let message = "the write is stored, but another region may have taken over the table before";
                return Err(Error::new(ErrorKind::UnknownOutcome, Reason::UnknownOutcome, message)
                    .action("retry it if it is idempotent; otherwise read the row from the table's owner"));
            }
            tokio::time::sleep(RETRY_DELAY).await;
            waited += RETRY_DELAY;
        }
        Ok(())
    }
}

/// INV-115: the lag at which the tablets of a protected table stop. Protection normally ends before that.
fn limit_of(max_rpo: Duration) -> Duration {
    max_rpo
}

/// The lag at which protection ends, so that the tablets need not stop.
fn protection_ends_at(max_rpo: Duration) -> Duration {
    max_rpo - LAG_MARGIN.min(max_rpo / 2)
}

/// The lag below which protection begins. It is another margin lower, so that a steady lag does not make it flap.
pub(super) fn protection_begins_at(max_rpo: Duration) -> Duration {
    protection_ends_at(protection_ends_at(max_rpo))
}

/// True if this node leads a tablet that will soon stop unless the protection ends.
pub(super) fn nears_limit(tablet: &Tablet) -> bool {
    tablet
        .schema()
        .is_some_and(|schema| lags(tablet, &schema, protection_ends_at))
}

/// True if the tablet has the table's revision, but bounds the lag at another `max-rpo`.
pub(super) fn has_outdated_bound(tablet: &Tablet, table: &TableRecord) -> bool {
    let schema = tablet.schema().filter(|schema| schema.revision == table.revision);
    let rule = schema.and_then(|schema| schema.lease);
    rule.is_some_and(|rule| rule.lag_max_ms != 0 && rule.lag_max_ms != table.rpo_limit_ms())
}

/// True if this node leads a tablet that bounds the lag, and the standby gets no writes or lags by more than the
/// `threshold` for that bound. A table that throttles has its own check, and is meant to stop.
fn lags(tablet: &Tablet, schema: &TableSchema, threshold: fn(Duration) -> Duration) -> bool {
    let Some(rule) = schema.lease else { return false };
    if rule.lag_max_ms == 0 || schema.throttle_rpo_ms.is_some() || !tablet.is_leader() || mutant!(StandbyLagIgnored) {
        return false;
    }
    schema.link(rule.standby).is_none()
        || tablet.exposure(schema, &[rule.standby]) > threshold(Duration::from_millis(rule.lag_max_ms))
}

fn restricted_epoch(schema: &TableSchema, kind: WriteKind) -> Option<u32> {
    schema
        .writer
        .as_ref()
        .filter(|writer| writer.mode.restricts(kind))
        .map(|writer| writer.epoch)
}

fn fenced(cause: &str) -> Error {
    Error::unavailable(
        Reason::WritesFenced,
        format!("{cause}; nothing was written"),
        RETRY_DELAY,
    )
    .action("retry; if it lasts, see who owns the table: tidemark dr status")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tidemark_base::schema::LeaseRule;
    use tidemark_base::{RegionId, ReplicationMode, Writer};
    use tidemark_runtime::ManualClock;

    #[test]
    fn protection_begins_a_margin_below_its_end() {
        let seconds = |max_rpo| {
            let max_rpo = Duration::from_secs(max_rpo);
            [protection_begins_at(max_rpo), protection_ends_at(max_rpo)].map(|lag| lag.as_secs())
        };
        assert_eq!([4, 30, 300].map(seconds), [[1, 2], [22, 26], [292, 296]]);
    }

    /// INV-113.
    #[test]
    fn a_lease_lasts_from_its_request_on_either_clock() {
        let (east, west, table) = (RegionId(1), RegionId(2), TableId(1));
        let mut schema = TableSchema::new(east);
        schema.lease = Some(LeaseRule {
            standby: west,
            lag_max_ms: 1_000,
        });
        schema.writer = Some(Writer {
            mode: ReplicationMode::ActiveActive,
            owner: east,
            owner_name: "east".to_owned(),
            epoch: 7,
            fenced: false,
            late_below: 0,
            promoted: 0,
        });
        let clock = Arc::new(ManualClock::new(1_000_000));
        let leases = Leases::new(clock.clone());
        let holds = |schema: &TableSchema| leases.check(table, schema, WriteKind::Conditional).is_ok();
        assert!(!holds(&schema) && leases.check(table, &schema, WriteKind::Plain).is_ok());
        leases.grant(table, 6, leases.now());
        assert!(!holds(&schema));

        let requested = leases.now();
        clock.advance(SHORT_LEASE / 2);
        leases.grant(table, 7, requested);
        assert!(holds(&schema));
        clock.advance(SHORT_LEASE / 2);
        assert!(!holds(&schema), "the lease outlasts the standby's wait");

        leases.update(table, 7, |held| held.renewed = Some(requested));
        assert!(!holds(&schema), "a protected tablet has used a long lease");
        schema.lease = Some(LeaseRule {
            standby: west,
            lag_max_ms: 0,
        });
        assert!(holds(&schema));
        clock.advance(LONG_LEASE);
        assert!(!holds(&schema));

        leases.grant(table, 7, leases.now());
        clock.set_micros(600_000_000);
        assert!(!holds(&schema), "the lease outlasts a suspension");
    }
}
