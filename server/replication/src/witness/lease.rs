//! This node's leases, and the checks of a write before it is proposed and after it has committed.
//!
//! INV-113: a restricted write is acknowledged only if, after its commit, the tablet needs no lease or the node has
//! one. It was therefore committed before any promotion through the witness. The rule comes from the tablet's own
//! schema, because the node's view of the catalog may be old.

use super::{LONG_LEASE, SHORT_LEASE};
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::schema::{LeaseRule, epoch_number};
use tidemark_base::{Error, ErrorKind, Reason, Result, TableId, TableSchema, WriteKind};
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
    pub(super) fn has_time(&self, table: TableId, epoch: u32) -> bool {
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
        let (held, now) = (self.held(table, epoch), self.now());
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
        // INV-115. Protection normally ends before this, so that writes go on. A table that throttles checks itself.
        if let Some(rule) = epoch.and(schema.lease)
            && schema.throttle_rpo_ms.is_none()
            && lags(tablet, &schema, rule, Duration::ZERO)
        {
            let error = fenced("the standby lags by more than max-rpo, and the witness has not been told yet");
            return Err(error.action("retry; if it lasts, restore the witness, or: tidemark dr witness TABLE --off"));
        }
        Ok(Admitted { kind, epoch })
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

/// True if this node leads a tablet that will soon stop unless the protection ends. One that throttles should stop.
pub(super) fn nears_limit(tablet: &Tablet) -> bool {
    let Some(schema) = tablet.schema() else { return false };
    let Some(rule) = schema.lease else { return false };
    let margin = LAG_MARGIN.min(Duration::from_millis(rule.lag_max_ms / 2));
    schema.throttle_rpo_ms.is_none() && lags(tablet, &schema, rule, margin)
}

/// True if the rule bounds the lag, and the standby gets no writes or is within `margin` of that bound.
fn lags(tablet: &Tablet, schema: &TableSchema, rule: LeaseRule, margin: Duration) -> bool {
    if rule.lag_max_ms == 0 || !tablet.is_leader() || mutant!(StandbyLagIgnored) {
        return false;
    }
    schema.link(rule.standby).is_none()
        || tablet.exposure(schema, &[rule.standby]) + margin > Duration::from_millis(rule.lag_max_ms)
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
    use tidemark_base::{RegionId, ReplicationMode, Writer};
    use tidemark_runtime::ManualClock;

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
