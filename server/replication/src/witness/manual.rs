//! What the witness means for an operator: its verdict in `dr status`, and the path of `dr failover` through it.

use super::record::{is_current, may_learn, shows_rollback};
use super::store::{Outcome, folder_of, unusable};
use super::{LONG_WAIT, Protector};
use crate::dr::owned;
use std::time::Duration;
use tidemark_base::{Error, ErrorKind, Reason, RegionId, Result};
use tidemark_catalog::{Ownership, Phase, TableRecord, WitnessRecord};

/// An owner whose renewal is younger than this still runs, by whether the record is protected.
const RENEWS_PROTECTED_MS: u64 = 4_000;
const RENEWS_UNPROTECTED_MS: u64 = 10_000;
/// Any owner or standby that reaches the witness writes to it well within this time.
const SILENT_FOR_GOOD_MS: u64 = 60_000;
/// How often a failover tries to read the record before the witness counts as unreachable.
const READS_MAX: usize = 2;
/// How long a failover may take beyond the wait for a long lease.
const CLAIM_MARGIN: Duration = Duration::from_secs(20);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of reading a table's record, as of `now_ms`.
pub(crate) struct Verdict {
    record: Outcome<Option<WitnessRecord>>,
    /// When the standby last wrote to the witness. Only a third region uses this field.
    marked_ms: u64,
    now_ms: u64,
}

impl Verdict {
    fn record(&self) -> Option<&WitnessRecord> {
        self.record.as_ref().ok()?.as_ref()
    }

    /// Why the witness could not be read.
    pub(crate) fn error(&self) -> Option<&str> {
        self.record.as_ref().err().map(String::as_str)
    }

    /// The region that is taking over.
    pub(crate) fn claimant(&self) -> Option<&str> {
        Some(&self.record()?.claim.as_ref()?.region)
    }

    fn age_ms(&self, record: &WitnessRecord) -> u64 {
        self.now_ms.saturating_sub(record.renewed_ms)
    }

    /// True if the owner has just shown that it runs. It compares the clocks of two regions, so it is only advice.
    pub(crate) fn owner_renews(&self) -> bool {
        self.record().is_some_and(|record| {
            let age_max_ms = if record.protected {
                RENEWS_PROTECTED_MS
            } else {
                RENEWS_UNPROTECTED_MS
            };
            record.claim.is_none() && self.age_ms(record) < age_max_ms
        })
    }

    /// True if the owner or the standby has recently written to the witness.
    pub(crate) fn is_in_use(&self) -> bool {
        let is_recent = |at_ms: u64| self.now_ms.saturating_sub(at_ms) < SILENT_FOR_GOOD_MS;
        self.record().is_some_and(|record| is_recent(record.renewed_ms)) || is_recent(self.marked_ms)
    }

    /// True if the standby may take over by itself from the owner of `ours`.
    pub(crate) fn is_protected(&self, ours: &Ownership) -> bool {
        self.record()
            .is_some_and(|record| record.protected && is_current(record, ours))
    }

    /// The record, if it shows that the region `here` has started from old disks.
    pub(crate) fn forgotten(&self, here: RegionId, table: &TableRecord) -> Option<&WitnessRecord> {
        let record = self.record()?;
        let ours = table.ownership.as_ref()?;
        shows_rollback(record, here, ours, table.protection.serial).then_some(record)
    }

    /// Describes the verdict for people.
    pub(crate) fn describe(&self) -> String {
        let record = match &self.record {
            Err(error) => return format!("it cannot be read: {error}"),
            Ok(None) => return "the owner has not written to it yet".to_owned(),
            Ok(Some(record)) => record,
        };
        let owner = &record.ownership.owner_name;
        let lease = match &record.claim {
            Some(claim) => format!("{} is taking over from {owner}", claim.region),
            None => format!(
                "{owner} owns the table, and last renewed its lease {} s ago",
                self.age_ms(record) / 1_000
            ),
        };
        if record.protected {
            format!("{lease}; the table is protected there")
        } else {
            format!("{lease}; the table is not protected there, so only an operator can promote the standby")
        }
    }
}

impl Protector {
    /// Reads a table's record, and takes over a later owner or witness from it. `None` if the table has no witness.
    pub(crate) async fn consult(&self, table: &TableRecord) -> Option<Verdict> {
        let witness = table.witness_in_force()?;
        let ours = table.ownership.as_ref()?;
        let record = self.stores.record(witness, &folder_of(table)).await;
        // INV-45: a copy of the region reports what it reads, but does not act on it.
        let view = self.owners.admin.catalog.view();
        if let Ok(Some(record)) = &record
            && may_learn(record, view.region, ours)
            && self.owners.location.check(&view).is_ok()
        {
            // The verdict names the owner even if the catalog has no quorum.
            let timeout = self.owners.admin.catalog.allow_for_delay(Duration::from_secs(1));
            let _ = tokio::time::timeout(timeout, self.learn(table, record)).await;
        }
        let mut marked_ms = 0;
        let is_third = witness.partner(&view.region_name).is_none();
        if let Some(standby) = witness.partner(&ours.owner_name)
            && is_third
            && record.is_ok()
        {
            let marked = self.stores.marked_ms(witness, &folder_of(table), standby).await;
            marked_ms = marked.unwrap_or(u64::MAX);
        }
        let now_ms = self.owners.admin.clock.now_ms();
        Some(Verdict {
            record,
            marked_ms,
            now_ms,
        })
    }

    /// Reads the witness like [`Protector::consult`], but retries after an error. In a failover, one failed request
    /// must not let `--force` bypass the witness.
    pub(crate) async fn consult_again(&self, table: &TableRecord) -> Option<Verdict> {
        for _ in 1..READS_MAX {
            match self.consult(table).await {
                Some(verdict) if verdict.error().is_some() => tokio::time::sleep(5 * RETRY_DELAY).await,
                verdict => return verdict,
            }
        }
        self.consult(table).await
    }

    /// Promotes this region from `epoch`: through a claim, or at once with `bypass`. The catalog's leader carries a
    /// claim out, so it goes on if this call is dropped.
    pub(crate) async fn fail_over(&self, name: &str, epoch: u32, bypass: bool) -> Result<()> {
        let admin = &self.owners.admin;
        let deadline = admin.clock.monotonic() + LONG_WAIT + CLAIM_MARGIN;
        let wanted = if bypass {
            Phase::Forced
        } else {
            Phase::Claiming { manual: true }
        };
        let mut has_claimed = false;
        while admin.clock.monotonic() < deadline {
            let view = admin.catalog.view();
            let (table, ours) = owned(&view, name)?;
            if ours.epoch != epoch && ours.owner == view.region {
                return Ok(());
            } else if ours.epoch != epoch {
                let message = format!("{} has taken over table {name} meanwhile", ours.owner_name);
                return Err(crate::dr::conflict(name, message));
            } else if !bypass && table.phase() == wanted {
                has_claimed = true;
            } else if has_claimed {
                return Err(unusable(
                    "it has failed during the failover, so the owner has not changed".to_owned(),
                ));
            } else {
                let change = table
                    .protection_now()
                    .enter(wanted, "an operator ran tidemark dr failover");
                self.owners.change_protection(table.id, change).await?;
            }
            tokio::time::sleep(RETRY_DELAY).await;
        }
        let message = format!("the failover of table {name} has begun, but has not ended yet");
        Err(Error::new(ErrorKind::UnknownOutcome, Reason::UnknownOutcome, message)
            .action(format!("follow it: tidemark dr status {name}")))
    }
}
