//! This node's leases, and the checks of a write before it is proposed and after it has committed.
//!
//! INV-113: a restricted write is acknowledged only if, after its commit, the tablet needs no lease or the node has
//! one. It was therefore committed before any automatic promotion. The rule comes from the tablet's own schema, because
//! the node's view of the catalog may be old.

use super::LEASE;
use parking_lot::RwLock;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::schema::{LeaseRule, epoch_number};
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result, TableId, TableSchema, WriteKind};
use tidemark_runtime::{SharedClock, mutant};
use tidemark_tablet::Tablet;

/// How long a committed write waits for the next lease or the end of the term. Either saves the client a doubt.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(1);
/// A standby takes over for 30 s after its last contact, and its request to the witness then takes up to 5 s.
const STANDBY_LAPSE: Duration = Duration::from_secs(40);
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A reading of both clocks. The monotonic clock may stand still while a machine is suspended.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    pub(super) monotonic: Duration,
    wall_ms: u64,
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
    started: Duration,
    /// The standby and the epoch of each table's latest lease, and when it was requested.
    tables: RwLock<BTreeMap<TableId, (RegionId, u32, Reading)>>,
}

impl Leases {
    pub(super) fn new(clock: SharedClock) -> Leases {
        Leases {
            started: clock.monotonic(),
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

    pub(super) fn renew(&self, table: TableId, standby: RegionId, epoch: u32, requested: Reading) {
        let from = mutant!(LeaseFromResponse => self.now(), else requested);
        self.tables.write().insert(table, (standby, epoch, from));
    }

    pub(super) fn retain(&self, is_kept: impl Fn(&TableId) -> bool) {
        self.tables.write().retain(|table, _| is_kept(table));
    }

    /// Fails with `FAILOVER_UNSAFE` while a standby that is only frozen could wake up and take over. An operator must
    /// not let the owner continue without the witness until then.
    pub(crate) fn check_standby_lapsed(&self, table: TableId) -> Result<()> {
        let heard = self
            .tables
            .read()
            .get(&table)
            .map_or(self.started, |(.., from)| from.monotonic);
        let Some(left) = (heard + STANDBY_LAPSE).checked_sub(self.clock.monotonic()) else {
            return Ok(());
        };
        let message = "the standby could still return and take over, and both regions would then take writes";
        let action = format!(
            "restore the link or the witness, or repeat the command in {} s",
            left.as_secs() + 1
        );
        Err(Error::new(ErrorKind::FailedPrecondition, Reason::FailoverUnsafe, message).action(action))
    }

    /// Fails with `WRITES_FENCED` if writes of this kind need a lease under `schema`, and this node has none.
    pub(crate) fn check(&self, table: TableId, schema: &TableSchema, kind: WriteKind) -> Result<()> {
        let Some((rule, epoch)) = schema.lease.zip(restricted_epoch(schema, kind)) else {
            return Ok(());
        };
        let lease = self.tables.read().get(&table).copied();
        let is_valid = lease.is_some_and(|(standby, granted_in, from)| {
            let now = self.now();
            let on_wall = Duration::from_millis(now.wall_ms.saturating_sub(from.wall_ms));
            (standby, granted_in) == (rule.standby, epoch)
                && now.monotonic.saturating_sub(from.monotonic).max(on_wall) < LEASE
        });
        if is_valid {
            Ok(())
        } else {
            Err(fenced(
                "this node has no lease from the standby, which may be taking over",
            ))
        }
    }

    pub(crate) fn admit(&self, tablet: &Tablet, kind: WriteKind) -> Result<Admitted> {
        let Some(schema) = tablet.schema() else {
            return Ok(Admitted { kind, epoch: None });
        };
        self.check(tablet.descriptor().table, &schema, kind)?;
        let epoch = restricted_epoch(&schema, kind);
        // INV-115. The term normally closes before this, so that writes go on.
        if epoch
            .and(schema.lease)
            .is_some_and(|rule| lags(tablet, &schema, rule, LEASE))
        {
            return Err(fenced(
                "the standby lags by more than max-lag, and could still take over",
            ));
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

/// True if the standby lacks a write that exceeds the rule's age by more than `margin`, or gets none at all.
pub(super) fn lags(tablet: &Tablet, schema: &TableSchema, rule: LeaseRule, margin: Duration) -> bool {
    let is_late = || tablet.exposure(schema, &[rule.standby]) > Duration::from_millis(rule.lag_max_ms) + margin;
    !mutant!(StandbyLagIgnored) && tablet.is_leader() && (schema.link(rule.standby).is_none() || is_late())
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
    .action("retry; if the standby and the witness are both lost: tidemark dr failover TABLE --force")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Arc;
    use tidemark_base::{ReplicationMode, Writer};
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
        let holds = || leases.check(table, &schema, WriteKind::Conditional).is_ok();
        assert!(!holds() && leases.check(table, &schema, WriteKind::Plain).is_ok());
        for (standby, epoch) in [(RegionId(3), 7), (west, 6)] {
            leases.renew(table, standby, epoch, leases.now());
            assert!(!holds());
        }

        let requested = leases.now();
        clock.advance(LEASE / 2);
        leases.renew(table, west, 7, requested);
        assert!(holds());
        clock.advance(LEASE / 2);
        assert!(!holds(), "the lease outlasts the standby's wait");

        leases.renew(table, west, 7, leases.now());
        clock.set_micros(60_000_000);
        assert!(!holds(), "the lease outlasts a suspension");

        clock.advance(STANDBY_LAPSE);
        assert!(leases.check_standby_lapsed(table).is_err());
        clock.advance(LEASE);
        assert!(leases.check_standby_lapsed(table).is_ok());
    }
}
