//! The operator's commands on a table's owner, and the check of the write path.

use super::Replicator;
use super::failover_advice::Routes;
use crate::dr::{SwitchoverOutcome, owned};
use crate::witness::lease::Admitted;
use crate::witness::manual::Verdict;
use std::collections::BTreeSet;
use std::time::Duration;
use tidemark_base::{CopyUse, Error, ErrorKind, Reason, ReplicationMode, Result, TableId, WriteKind};
use tidemark_catalog::{CatalogView, FailoverReport, Ownership, OwnershipChange, Phase, TableRecord};
use tidemark_proto::v1::Candidate;
use tidemark_tablet::Tablet;

/// The result of a failover, or of its dry run.
#[derive(Clone, Debug)]
pub struct FailoverOutcome {
    /// The previous owner; this region if it owned the table already.
    pub from: String,
    /// The ownership afterwards; in a dry run, the current one.
    pub ownership: Ownership,
    /// What this region may lack.
    pub candidate: Candidate,
    /// The previous owner responded and has its quorums.
    pub owner_reachable: bool,
    /// Risks and side effects, for the operator.
    pub notes: Vec<String>,
}

impl Replicator {
    /// Makes this region the table's owner without the owner's consent (R21). No effect with `dry_run`, or if it is
    /// known to be the owner and its copy is usable. It waits a few seconds at most for peers that do not respond, and
    /// with a witness until the owner's leases have ended.
    ///
    /// Errors: FAILOVER_UNSAFE (unless `force`; also in a dry run), OPERATION_OUTDATED, NOT_REPLICATED,
    /// WITNESS_UNUSABLE.
    pub async fn failover(&self, table: &str, dry_run: bool, force: bool) -> Result<FailoverOutcome> {
        self.check_address()?;
        let owners = &self.inner.owners;
        let catalog = &self.inner.catalog;
        let before = catalog.view();
        let (record, assessed) = owned(&before, table)?;
        let consulted = async { Ok(self.inner.protector.consult_again(record).await) };
        let all = futures::future::try_join3(owners.refresh(table), self.assess_failover(table), consulted);
        let (responded, mut assessment, mut verdict) = all.await?;
        let view = catalog.view();
        let (record, ours) = owned(&view, table)?;
        if (ours.epoch, ours.witness_version) != (assessed.epoch, assessed.witness_version) {
            assessment = self.assess_failover(table).await?;
            verdict = self.inner.protector.consult_again(record).await;
        }
        let doubt = doubt(&view, record, &responded, verdict.as_ref(), owners.started_ms);
        let is_needed =
            ours.owner != view.region || !record.state(view.region).allows(CopyUse::Read) || doubt.is_some();
        let witness = record.witness_in_force();
        let standby = witness.and_then(|witness| witness.partner(&ours.owner_name));
        let routes = Routes {
            table,
            here: &view.region_name,
            owner: &ours.owner_name,
            standby: standby.map(String::as_str),
            assessment: &assessment,
        };
        let mut risks = objections(&view, record, &routes);
        risks.extend(doubt);
        if let Some(verdict) = &verdict {
            risks.extend(witness_objection(&view, record, &routes, &responded, verdict)?);
        }
        let mut notes = Vec::new();
        for (risk, advice) in risks {
            if !force {
                let error = Error::new(ErrorKind::FailedPrecondition, Reason::FailoverUnsafe, risk);
                let action = format!("{advice}; or accept the risk with --force");
                return Err(error.object(format!("table {table}")).action(action));
            }
            notes.push(format!("{risk}; {advice}"));
        }
        if is_needed {
            notes.extend(side_effects(&view, record, ours, verdict.as_ref()));
        }
        if is_needed && !dry_run {
            self.promote(&view, record, ours, verdict.as_ref(), &assessment.candidate)
                .await?;
        }
        if !dry_run && let Err(error) = owners.push(record.id).await {
            notes.push(format!("some tablets take no writes yet: {error}"));
        }
        // The last gap of an active-active table without links may have been all that kept its owner in force.
        let ownership = catalog.view().table_or_error(table)?.ownership.clone();
        Ok(FailoverOutcome {
            from: ours.owner_name.clone(),
            ownership: ownership.unwrap_or_default(),
            candidate: assessment.candidate,
            owner_reachable: assessment.owner_reachable,
            notes,
        })
    }

    /// A claim in the witness leaves its own report.
    async fn promote(
        &self,
        view: &CatalogView,
        table: &TableRecord,
        ours: &Ownership,
        verdict: Option<&Verdict>,
        candidate: &Candidate,
    ) -> Result<()> {
        let inner = &self.inner;
        if let Some(verdict) = verdict {
            let bypass = verdict.error().is_some() || is_third(view, table);
            let mut epoch = ours.epoch;
            if let Some(record) = verdict.forgotten(view.region, table) {
                inner.protector.learn(table, record).await?;
                epoch = record.ownership.epoch;
            }
            inner.protector.fail_over(&table.name, epoch, bypass).await?;
            if !bypass {
                return Ok(());
            }
        } else {
            let change = OwnershipChange::Failover { epoch: ours.epoch };
            inner.owners.change(table.id, change).await?;
        }
        self.report_failover(table.id, &ours.owner_name, candidate).await;
        Ok(())
    }

    /// The failover has happened, so a report that cannot be stored is only logged.
    async fn report_failover(&self, table: TableId, from: &str, candidate: &Candidate) {
        let view = self.inner.catalog.view();
        let Some((record, ours)) = view
            .table_by_id(table)
            .and_then(|record| Some((record, record.ownership.as_ref()?)))
        else {
            return;
        };
        let report = FailoverReport {
            epoch: ours.epoch,
            from: from.to_owned(),
            to: view.region_name.clone(),
            cause: "an operator ran tidemark dr failover".to_owned(),
            at_ms: self.inner.clock.now_ms(),
            complete_through_ms: candidate.complete_through_ms,
            ..FailoverReport::default()
        };
        let reported = Ownership {
            reports: [report].into(),
            ..ours.shared()
        };
        let stored = self.inner.owners.change(table, OwnershipChange::Merge(reported)).await;
        tracing::warn!(
            table = record.name,
            from,
            reported = stored.is_ok(),
            "this region has taken over the table by failover"
        );
    }

    /// Makes region `to` the table's owner without loss, and returns once it takes writes (R22). Works in any region
    /// of the table. A retry joins the running switchover, and a dropped call does not leave the table fenced.
    ///
    /// `catch_up_timeout` bounds the wait for the lag, and then the pause of writes; zero selects 10 s, and the limit
    /// is 10 minutes. Errors: SWITCHOVER_ABORTED, SWITCHOVER_PENDING, OPERATION_OUTDATED, NOT_REPLICATED,
    /// NOT_REPLICATED.
    pub async fn switchover(&self, table: &str, to: &str, catch_up_timeout: Duration) -> Result<SwitchoverOutcome> {
        self.check_address()?;
        self.inner.owners.switchover(table, to, catch_up_timeout).await
    }

    /// Records that a drill is about to move the table, or else ends its pending failback (ADR 64).
    ///
    /// Errors: OPERATION_OUTDATED (unless this region owns the table in `epoch`), NOT_REPLICATED.
    pub async fn set_failback(&self, table: &str, epoch: u32, drill: bool) -> Result<()> {
        self.check_address()?;
        let id = owned(&self.inner.catalog.view(), table)?.0.id;
        let change = OwnershipChange::SetFailback { epoch, drill };
        self.inner.owners.change(id, change).await
    }

    /// Changes the table's mode and keeps its owner. Returns once all its regions enforce the mode. Safe to retry.
    ///
    /// Errors: PEER_UNREACHABLE (nothing has changed), SWITCHOVER_PENDING, OPERATION_OUTDATED, NOT_REPLICATED.
    pub async fn set_mode(&self, table: &str, mode: ReplicationMode) -> Result<Ownership> {
        self.check_address()?;
        self.inner.owners.set_mode(table, mode).await
    }

    /// Fails with `WRITES_FENCED` while this node may have missed a change of the table's owner: for up to a few
    /// seconds after its start or a pause, and while the catalog lacks an epoch that a peer has reported (R21). Also
    /// fails while it lacks a lease that it needs (R27).
    pub fn check_writer(&self, table: &TableRecord, kind: WriteKind) -> Result<()> {
        self.inner.owners.check_writer(table, kind)?;
        let schema = self.inner.catalog.view().schema(table.id);
        schema.map_or(Ok(()), |schema| {
            self.inner.protector.leases.check(table.id, &schema, kind)
        })
    }

    /// Runs the check of [`Replicator::check_writer`] before a write to a tablet that this node leads. Also fails while
    /// the tablet would take a write that the catalog gives to another region.
    pub fn check_tablet_writer(&self, tablet: &Tablet, kind: WriteKind) -> Result<Admitted> {
        self.inner.owners.check_tablet_writer(tablet, kind)?;
        self.inner.protector.leases.admit(tablet, kind)
    }

    /// Call it between a write's commit and its acknowledgement. Fails with `UNKNOWN_OUTCOME` if another region may
    /// have been promoted before the commit (INV-113).
    pub async fn check_committed(&self, tablet: &Tablet, admitted: Admitted) -> Result<()> {
        self.inner.protector.leases.confirm(tablet, admitted).await
    }

    /// Runs the check of [`Replicator::check_tablet_writer`] for a conditional write. A leader's first conditional
    /// writes also wait until a reachable peer has responded to the tablet's stream, so that a rolled-back owner does
    /// not decide on old data.
    pub async fn admit_conditional(&self, tablet: &Tablet) -> Result<Admitted> {
        self.inner.owners.admit_conditional(tablet).await?;
        self.inner.protector.leases.admit(tablet, WriteKind::Conditional)
    }

    /// Applies the mode of an `enable` whose round has kept the table's earlier ownership.
    pub(super) async fn enable_mode(&self, table: &str, mode: ReplicationMode) -> Result<()> {
        let current = owned(&self.inner.catalog.view(), table)?.1.mode;
        if current != mode {
            self.set_mode(table, mode).await?;
        }
        Ok(())
    }
}

/// Why this region, the owner, cannot rule out that a peer has replaced it, with the alternative. A repeated failover
/// is not in doubt, unless the node has started since: a peer may have been promoted while this region was down.
fn doubt(
    view: &CatalogView,
    table: &TableRecord,
    responded: &BTreeSet<String>,
    verdict: Option<&Verdict>,
    started_ms: u64,
) -> Option<(String, String)> {
    let (here, name) = (&view.region_name, &table.name);
    if verdict.is_some_and(|verdict| verdict.forgotten(view.region, table).is_some()) {
        let risk = format!("the witness knows a later state of table {name} in {here}, which may lack writes");
        return Some((
            risk,
            "if it has started from old disks, fail over in the other region".to_owned(),
        ));
    }
    let ours = table.owner().filter(|ours| ours.owner == view.region)?;
    if let Some((verdict, witness)) = verdict.zip(table.witness_in_force()) {
        let standby = witness.partner(here)?;
        if let Some(claimant) = verdict.claimant().filter(|claimant| claimant != here) {
            let risk = format!("{claimant} is taking over table {name} through the witness");
            return Some((risk, format!("wait, and then see: tidemark dr status {name}")));
        }
        let has_no_lease = verdict.error().is_some() && !responded.contains(standby) && table.phase() != Phase::Forced;
        return has_no_lease.then(|| {
            let risk = format!("neither {standby} nor the witness confirms that {here} still owns table {name}");
            (
                risk,
                format!(
                    "before you use --force, stop {standby}, and keep it down until {here} reaches the witness again; the \
                     safe way is to restore {standby} or the witness"
                ),
            )
        });
    }
    let silent = table.links.keys().find(|peer| !responded.contains(*peer))?;
    ours.contested().is_none_or(|own| own.at_ms < started_ms).then(|| {
        let risk = format!(
            "{here} owns table {name} as far as it knows, but {silent} does not respond and may have been promoted"
        );
        let advice = format!("if it was not, there is nothing to do; if it was, start {silent} and switch over");
        (risk, advice)
    })
}

/// Why a failover would lose more than it must, each with the alternative.
fn objections(view: &CatalogView, record: &TableRecord, routes: &Routes<'_>) -> Vec<(String, String)> {
    let Routes {
        table,
        here,
        owner,
        assessment,
        ..
    } = *routes;
    let (state, mut objections) = (record.state(view.region), Vec::new());
    let is_complete = state.allows(CopyUse::Promote);
    if !is_complete {
        objections.push((
            format!("the copy of table {table} in {here} {}", state.describe()),
            routes.to_complete_copy(),
        ));
    }
    if let Some(better) = assessment.better.as_ref().filter(|_| owner != here) {
        objections.push((
            format!("{better} has later writes of {owner} than {here}"),
            routes.failover_in(better),
        ));
    }
    if assessment.owner_reachable && owner != here {
        objections.push((
            format!("{owner}, the owner of table {table}, still responds"),
            routes.with_owner(is_complete),
        ));
    }
    objections
}

/// True if the table has a witness for two other regions.
fn is_third(view: &CatalogView, table: &TableRecord) -> bool {
    let witness = table.witness_in_force();
    witness.is_some_and(|witness| witness.partner(&view.region_name).is_none())
}

/// What the witness has against a failover to this region, with the alternative. Fails if `--force` would give the
/// table two owners although the witness can be reached.
fn witness_objection(
    view: &CatalogView,
    table: &TableRecord,
    routes: &Routes<'_>,
    responded: &BTreeSet<String>,
    verdict: &Verdict,
) -> Result<Option<(String, String)>> {
    let name = &table.name;
    let (_, ours) = owned(view, name)?;
    let owner = &ours.owner_name;
    if ours.owner == view.region {
        return Ok(None);
    }
    if let Some(error) = verdict.error() {
        let risk = format!("the witness cannot stop {owner}, so both regions may take writes to table {name}: {error}");
        return Ok(Some((
            risk,
            format!("restore the witness, or make sure that {owner} is down"),
        )));
    }
    if is_third(view, table) {
        let standby = routes.standby.unwrap_or_default();
        let risk = format!("the witness of table {name} is for {owner} and {standby}, and cannot stop both");
        // A third region cannot end the standby's leases, so both must be gone.
        if verdict.is_in_use() || responded.contains(standby) || responded.contains(owner) {
            let is_complete = table.state(view.region).allows(CopyUse::Promote);
            let error = Error::new(ErrorKind::FailedPrecondition, Reason::FailoverUnsafe, risk);
            let action = routes.of_third_region(standby, is_complete);
            return Err(error.object(format!("table {name}")).action(action));
        }
        return Ok(Some((risk, format!("wait until {owner} or {standby} is back"))));
    }
    Ok((verdict.owner_renews() && !routes.assessment.owner_reachable).then(|| {
        let risk = format!("{owner} still renews its lease on table {name} at the witness, so it takes writes");
        (
            risk,
            format!("restore the link; see: tidemark replication status {name}"),
        )
    }))
}

/// What else a failover does, for the operator.
fn side_effects(view: &CatalogView, table: &TableRecord, ours: &Ownership, verdict: Option<&Verdict>) -> Vec<String> {
    let (name, owner, mut notes) = (&table.name, &ours.owner_name, Vec::new());
    let is_fenced = verdict.filter(|verdict| verdict.error().is_none() && !is_third(view, table));
    match is_fenced {
        _ if ours.owner == view.region => {}
        Some(verdict) if verdict.is_protected(ours) => {}
        Some(_) => notes.push(format!(
            "the loss may exceed max-rpo; the failover waits until the lease of {owner} has ended, for up to 70 s"
        )),
        None if table.links.contains_key(owner) => {}
        None => notes.push(format!(
            "this region has no link with {owner}, which may never learn of the failover: both regions may then take \
             writes, and these are not replicated"
        )),
    }
    if table.max_rpo.is_some_and(|limit| limit.throttle) {
        notes.push(format!(
            "max-rpo changes from throttle to alert, or the lag of the lost region would stop all writes; to change \
             it back later: tidemark dr failback {name}"
        ));
    }
    notes
}
