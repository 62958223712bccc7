//! Disaster recovery: moves the ownership of replicated tables between regions, and reports whether that is safe.

use super::{Admin, Ownership};
use crate::error::{ClientError, Failure, Result};
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use std::time::Duration;
use tidemark_base::schema::ReplicationMode;
use tidemark_base::{ErrorKind, Reason};
use tidemark_proto::v1;

/// The servers' default for the catch-up timeout of a switchover.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(10);
/// The longest catch-up timeout that extends a request's deadline.
const CATCH_UP_TIMEOUT_MAX: Duration = Duration::from_secs(3_600);
/// How long a failover may wait for the old owner's lease.
const LEASE_TIMEOUT: Duration = Duration::from_secs(90);
/// How long a server may test a witness before it uses it.
const WITNESS_TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// The drill that a `SetFailback` request records.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Drill {
    /// The request removes the failback record.
    None,
    /// The client moves the table.
    Manual,
    /// The owner acts as if it had failed, so that the standby takes over.
    Automatic,
}

/// The result of [`Admin::switchover`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SwitchoverOutcome {
    /// The previous owner. It is the new owner if nothing was left to do, which includes a retry.
    pub from: String,
    /// The ownership afterwards.
    pub ownership: Ownership,
    /// How long writes were paused; zero if unknown.
    pub paused: Duration,
}

/// Options of [`Admin::failover`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailoverOptions {
    /// Report what may be missing, and change nothing.
    pub dry_run: bool,
    /// Proceed although the owner still runs, the witness cannot be reached, or this region's copy is incomplete.
    pub force: bool,
}

impl FailoverOptions {
    /// Sets [`dry_run`](field@Self::dry_run).
    pub fn dry_run(mut self, dry_run: bool) -> FailoverOptions {
        self.dry_run = dry_run;
        self
    }

    /// Sets [`force`](field@Self::force).
    pub fn force(mut self, force: bool) -> FailoverOptions {
        self.force = force;
        self
    }
}

/// The result of [`Admin::failover`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct FailoverOutcome {
    /// The previous owner. It is the promoted region if nothing was left to do.
    pub from: String,
    /// The ownership afterwards; in a dry run, the current one.
    pub ownership: Ownership,
    /// The promoted region, and what it may lack.
    pub candidate: v1::Candidate,
    /// Whether the previous owner responded and has a quorum, so that a switchover would lose nothing.
    pub owner_reachable: bool,
    /// Side effects, for the operator.
    pub notes: Vec<String>,
}

/// The settings of automatic failover, for [`Admin::set_witness`].
#[derive(Clone, Debug)]
pub struct Witness(v1::SetWitnessRequest);

impl Witness {
    /// An `s3://`, `az://`, `gs://` or `file://` URL, which the servers reach with their own credentials.
    pub fn at(url: impl Into<String>) -> Witness {
        Witness(v1::SetWitnessRequest {
            url: url.into(),
            ..v1::SetWitnessRequest::default()
        })
    }

    /// The region that takes over. The default is the table's only region besides its owner.
    pub fn standby(mut self, region: impl Into<String>) -> Witness {
        self.0.standby = region.into();
        self
    }
}

impl Admin {
    /// Moves a table's ownership to the region `to` without loss, and returns once that region takes writes. Any region
    /// of the table accepts the request, and it is safe to repeat.
    ///
    /// Writes pause while `to` catches up, for at most `catch_up_timeout` (default: 10 s).
    ///
    /// # Errors
    /// [`Reason::SwitchoverAborted`] if the old owner keeps the table, and [`Reason::SwitchoverPending`] if it has
    /// given the table up but the new owner has not confirmed that yet.
    pub async fn switchover(
        &self,
        table: &str,
        to: &str,
        catch_up_timeout: Option<Duration>,
    ) -> Result<SwitchoverOutcome> {
        let request = v1::SwitchoverRequest {
            table: table.to_owned(),
            to: to.to_owned(),
            catch_up_timeout_ms: catch_up_timeout.map_or(0, |timeout| {
                u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1)
            }),
        };
        // The owner first waits for the lag to fall and then for the target to catch up, so a shorter attempt could
        // miss the rollback.
        let waits = catch_up_timeout.unwrap_or(CATCH_UP_TIMEOUT).min(CATCH_UP_TIMEOUT_MAX) * 2;
        let call = Call {
            table: None,
            row: None,
            idempotency: Idempotency::Idempotent,
            region: self.region,
            timeout: self.shared.options.request_timeout * 2 + waits,
            deadline: self.shared.deadline() + waits,
        };
        let switch = |t: Target| {
            let request = request.clone();
            async move { Ok::<_, Failure>(t.dr().switchover(t.request(request)).await?.into_inner()) }
        };
        let response = self
            .shared
            .call(call, switch)
            .await
            .map_err(|error| match error.reason() {
                Reason::UnknownOutcome => {
                    error.with_action(format!("see which region owns the table: tidemark dr status {table}"))
                }
                _ => error,
            })?;
        Ok(SwitchoverOutcome {
            from: response.from,
            ownership: required(response.ownership)?.into(),
            paused: Duration::from_millis(response.paused_ms),
        })
    }

    /// Makes this handle's region the table's owner without the old owner's consent. Writes that the old owner has not
    /// shipped are missing until it returns. An unpinned handle uses the first region; see [`Admin::in_region`].
    ///
    /// With a witness, it first waits until the old owner's lease has ended: about 4 s, or up to 70 s if the table is
    /// unprotected.
    ///
    /// # Errors
    /// [`Reason::FailoverUnsafe`] if the owner still runs, the witness cannot be reached or the region's copy is
    /// incomplete, unless [`FailoverOptions::force`] is set.
    pub async fn failover(&self, table: &str, options: FailoverOptions) -> Result<FailoverOutcome> {
        let request = v1::FailoverRequest {
            table: table.to_owned(),
            dry_run: options.dry_run,
            force: options.force,
        };
        let (idempotency, longer) = if options.dry_run {
            (Idempotency::ReadOnly, Duration::ZERO)
        } else {
            (Idempotency::Idempotent, LEASE_TIMEOUT)
        };
        let promote = |t: Target, r| async move { Ok(t.dr().failover(t.request(r)).await?.into_inner()) };
        let response = self
            .pinned()
            .execute_longer(longer, idempotency, request, promote)
            .await?;
        Ok(FailoverOutcome {
            from: response.from,
            ownership: required(response.ownership)?.into(),
            candidate: required(response.candidate)?,
            owner_reachable: response.owner_reachable,
            notes: response.notes,
        })
    }

    /// Changes a replicated table's mode and keeps its owner. All its regions must be reachable.
    pub async fn set_mode(&self, table: &str, mode: ReplicationMode) -> Result<Ownership> {
        let request = v1::SetModeRequest {
            table: table.to_owned(),
            mode: wire_mode(Some(mode)),
        };
        let set = |t: Target, r| async move { Ok(t.dr().set_mode(t.request(r)).await?.into_inner()) };
        let response = self.execute_across_regions(request, set).await?;
        Ok(required(response.ownership)?.into())
    }

    /// Records that a drill is about to move the table, so that [`Ownership::failback`] names its present owner.
    ///
    /// # Errors
    /// [`Reason::OperationOutdated`] unless this handle's region owns the table in `epoch`.
    pub async fn begin_drill(&self, table: &str, epoch: u32) -> Result<()> {
        self.set_failback(table, epoch, Drill::Manual).await
    }

    /// Begins a drill like [`Admin::begin_drill`], but for a protected table. The owner then stops writing, ships
    /// everything and acts as if it had failed. The owner resumes after 20 s unless the standby has taken over.
    pub async fn begin_automatic_drill(&self, table: &str, epoch: u32) -> Result<()> {
        self.set_failback(table, epoch, Drill::Automatic).await
    }

    /// Turns a table's automatic failover on, or off with `None`. The owner must respond. It takes effect a few
    /// seconds later, which [`Admin::dr_status`] shows. Tables that are replicated later inherit the witness.
    ///
    /// # Errors
    /// [`Reason::WitnessUnusable`] if the server cannot reach the location, or if its puts are not atomic.
    pub async fn set_witness(&self, table: &str, witness: Option<Witness>) -> Result<()> {
        let request = v1::SetWitnessRequest {
            table: table.to_owned(),
            ..witness.map(|witness| witness.0).unwrap_or_default()
        };
        let set = |t: Target, r| async move { Ok(t.dr().set_witness(t.request(r)).await?.into_inner()) };
        self.execute_longer(WITNESS_TEST_TIMEOUT, Idempotency::Idempotent, request, set)
            .await
            .map(drop)
    }

    /// Removes [`Ownership::failback`] without moving the table. Fails like [`Admin::begin_drill`].
    pub async fn end_failback(&self, table: &str, epoch: u32) -> Result<()> {
        self.set_failback(table, epoch, Drill::None).await
    }

    async fn set_failback(&self, table: &str, epoch: u32, drill: Drill) -> Result<()> {
        let table = table.to_owned();
        let request = v1::SetFailbackRequest {
            table,
            epoch,
            drill: drill != Drill::None,
            automatic: drill == Drill::Automatic,
        };
        let set = |t: Target, r| async move { Ok(t.dr().set_failback(t.request(r)).await?.into_inner()) };
        self.pinned().execute(Idempotency::Idempotent, request, set).await?;
        Ok(())
    }

    /// Reports whether a failover of these tables is safe now. No names select all replicated tables. It asks the other
    /// regions, which takes a few seconds if one of them does not respond.
    pub async fn dr_status(&self, tables: &[&str]) -> Result<v1::DrStatusResponse> {
        let request = v1::DrStatusRequest {
            tables: tables.iter().map(|name| (*name).to_owned()).collect(),
        };
        let status = |t: Target, r| async move { Ok(t.dr().dr_status(t.request(r)).await?.into_inner()) };
        self.execute(Idempotency::ReadOnly, request, status).await
    }
}

fn required<T>(field: Option<T>) -> Result<T> {
    field.ok_or_else(|| ClientError::new(ErrorKind::Corruption, Reason::Internal, "the response lacks a field"))
}

/// Encodes a mode. `None` keeps the table's mode.
pub(super) fn wire_mode(mode: Option<ReplicationMode>) -> i32 {
    let mode = match mode {
        None => v1::ReplicationMode::Unspecified,
        Some(ReplicationMode::ActiveActive) => v1::ReplicationMode::ActiveActive,
        Some(ReplicationMode::ActivePassive) => v1::ReplicationMode::ActivePassive,
    };
    mode.into()
}
