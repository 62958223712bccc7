//! Carries out the failback of one table. Every step may be repeated.

use super::regions::Regions;
use super::select::Task;
use super::state::{Kind, Obstacle, Views, obstacle};
use super::{Event, Result, late};
use crate::{Ownership, ProcedureError, Reason, TableChange, TableInfo};
use futures::future::join_all;
use std::collections::BTreeMap;
use std::time::Duration;
use tidemark_base::shell::quote;
use tokio::time::{Instant, sleep};

const POLL: Duration = Duration::from_millis(500);
/// How long a table may make no progress, unless there is a timeout.
const STALL_MAX: Duration = Duration::from_secs(60);
/// How long a table may make no progress during a copy. The copy outlasts a restart of either region.
const COPY_STALL_MAX: Duration = Duration::from_secs(600);
/// How long a link must look broken before it is resynced.
const DAMAGE_GRACE: Duration = Duration::from_secs(3);
/// How long a link must look broken around a sync round before it is resynced. A new link looks broken until a retry
/// finds that the peer has the link too.
const ROUND_GRACE: Duration = Duration::from_secs(20);
/// The lag that counts as caught up, unless the table's max-rpo is lower. A switchover can ship that much.
const LAG_MAX: Duration = Duration::from_secs(5);
/// How often a resync, a verification or a switchover is started.
pub(super) const ATTEMPTS_MAX: u32 = 3;
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// What a failback has done to a table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Outcome {
    /// The resyncs that it started.
    pub resyncs: u32,
    /// The cells that it compared with the last peer; `None` if the table needed no verification, or an earlier run
    /// had finished it.
    pub verified_cells: Option<u64>,
    /// The late writes that it cleared.
    pub late_writes: u64,
    /// What [`Operator::save_late_writes`](super::Operator::save_late_writes) returned for each list.
    pub late_writes_saved_in: Vec<String>,
    /// The cells that remain in the regions' salvage lists.
    pub salvaged_cells: u64,
    /// Whether it let `max-rpo` throttle again.
    pub is_throttle_restored: bool,
}

/// When a wait has last come closer to its end.
struct Progress {
    at: Instant,
    least: BTreeMap<&'static str, u64>,
}

impl Progress {
    fn new() -> Progress {
        Progress {
            at: Instant::now(),
            least: BTreeMap::new(),
        }
    }

    fn has_stalled(&mut self, obstacle: &Obstacle) -> bool {
        for &(measure, left) in &obstacle.left {
            if self.least.get(measure).is_none_or(|least| left < *least) {
                self.least.insert(measure, left);
                self.at = Instant::now();
            }
        }
        self.at.elapsed()
            >= if obstacle.kind == Kind::Copying {
                COPY_STALL_MAX
            } else {
                STALL_MAX
            }
    }
}

pub(super) struct Job<'a> {
    pub(super) task: &'a Task,
    pub(super) outcome: Outcome,
    pub(super) regions: &'a Regions<'a>,
    /// The latest reports.
    pub(super) views: Views,
    /// The keys under which the operator has the progress of verifications.
    pub(super) progress_keys: Vec<String>,
    /// The epoch whose late writes have been saved.
    prepared: Option<u32>,
    reported: Option<Instant>,
}

impl<'a> Job<'a> {
    pub(super) fn new(task: &'a Task, regions: &'a Regions<'a>) -> Job<'a> {
        Job {
            task,
            outcome: Outcome::default(),
            regions,
            views: Views::new(),
            progress_keys: Vec::new(),
            prepared: None,
            reported: None,
        }
    }

    /// The steps that the table needs as things stand.
    pub(super) async fn plan(mut self) -> String {
        let Task { owner, to, record, .. } = self.task;
        let record = record.as_ref();
        let mut steps = match self.observe(LAG_MAX).await {
            Err(failure) => return format!("cannot fail back: {failure}"),
            Ok(None) => Vec::new(),
            Ok(Some(Obstacle { kind, why, .. })) => vec![match kind {
                Kind::Damaged(region) => format!("resync {region} from {owner}, because {why}"),
                _ => format!("wait, because {why}"),
            }],
        };
        steps.extend(
            record
                .filter(|record| !record.drill)
                .map(|_| "verify if a region was resynced; save the late writes".to_owned()),
        );
        steps.extend(
            record
                .and_then(|record| record.throttle)
                .map(|limit| format!("let max-rpo {limit:?} throttle again")),
        );
        steps.push(if to == owner {
            format!("leave the table with {owner}")
        } else {
            format!("switch over from {owner} to {to}")
        });
        steps.join("; ")
    }

    /// Makes the regions equal, and saves the late writes.
    pub(super) async fn prepare(&mut self, deadline: Option<Instant>) -> Result<()> {
        self.settle(deadline).await?;
        let epoch = self.owned()?.1.epoch;
        // Only a failover or a resync can have left anything behind.
        if self.task.record.as_ref().is_some_and(|record| !record.drill) || self.outcome.resyncs > 0 {
            self.verify_if_resynced(deadline).await?;
            // After a second failover, more than one region has a list.
            for region in self.views.keys() {
                late::save_and_clear(self.regions, region, &self.task.table, &mut self.outcome).await?;
            }
            self.report_salvage();
        }
        self.prepared = Some(epoch);
        Ok(())
    }

    /// Restores the settings and the owner. It has no deadline, because another table may have used up the timeout.
    pub(super) async fn finish(&mut self) -> Result<()> {
        let Task { table, owner, to, .. } = self.task;
        if self.task.record.is_none() {
            return Ok(());
        }
        // A throttle would stop the writes if a region had gone since.
        self.settle(None).await?;
        let (info, ownership) = self.owned()?;
        let throttle = ownership.failback.as_ref().and_then(|record| record.throttle);
        if throttle.is_some() && throttle == info.max_rpo && !info.rpo_throttle {
            let change = TableChange::default().rpo_throttle(true);
            self.regions.admin(owner).await?.alter_table(table, change).await?;
            self.outcome.is_throttle_restored = true;
            self.say("max-rpo throttles again");
            self.settle(None).await?;
        }
        let ownership = if to == owner {
            self.owned()?.1.clone()
        } else {
            self.switch_over().await?
        };
        if ownership.failback.is_some() {
            self.regions
                .admin(to)
                .await?
                .end_failback(table, ownership.epoch)
                .await?;
        }
        self.forget_verification();
        self.await_protection().await?;
        self.say(format_args!("back to normal; {to} is the owner"));
        Ok(())
    }

    /// Waits until a table that has a witness would fail over by itself again.
    async fn await_protection(&mut self) -> Result<()> {
        let Task { table, to, .. } = self.task;
        let started = Instant::now();
        loop {
            let status = self.regions.admin(to).await?.dr_status(&[table]).await?;
            let mut protections = status.tables.iter().filter_map(|table| table.protection.as_ref());
            let Some(protection) = protections.find(|protection| !protection.protected) else {
                return Ok(());
            };
            let cause = &protection.cause;
            if started.elapsed() >= STALL_MAX {
                let message = format!("{to} owns {table} again, but the table is not protected: {cause}");
                let next = format!("protection returns by itself once that has cleared: tidemark dr status {table}");
                return Err(ProcedureError::unavailable(message).with_action(next));
            }
            if started.elapsed() >= PROGRESS_INTERVAL {
                self.report(format_args!("waiting until the table is protected: {cause}"));
            }
            sleep(POLL).await;
        }
    }

    /// Waits until the regions know the owner, and have all that was written before they did. Resyncs if it must.
    pub(super) async fn settle(&mut self, deadline: Option<Instant>) -> Result<()> {
        let (mut progress, mut agreed, mut damaged) = (Progress::new(), None::<Instant>, None::<Instant>);
        loop {
            let lag_max = self
                .owned()
                .ok()
                .and_then(|(info, _)| info.max_rpo)
                .unwrap_or(LAG_MAX)
                .min(LAG_MAX);
            let waited = agreed.map_or(Duration::ZERO, |since| since.elapsed());
            let Some(obstacle) = self.observe(lag_max.min(waited)).await? else {
                return Ok(());
            };
            agreed = (obstacle.kind == Kind::Behind).then(|| agreed.unwrap_or_else(Instant::now));
            damaged = matches!(obstacle.kind, Kind::Damaged(_)).then(|| damaged.unwrap_or_else(Instant::now));
            let mut failure = ProcedureError::unavailable(&obstacle.why).with_action(&obstacle.next);
            if let Kind::Damaged(region) = &obstacle.kind
                && damaged.is_some_and(|since| since.elapsed() >= self.grace())
            {
                // A resync after the verification would bring back late writes that nobody has saved.
                if self.prepared.is_some() || self.outcome.resyncs == ATTEMPTS_MAX {
                    return Err(failure.with_action(self.task.command()));
                }
                match self.resync(region).await {
                    Ok(()) => {
                        self.say(format_args!("resyncing {region}, because {}", obstacle.why));
                        (progress, damaged) = (Progress::new(), None);
                        continue;
                    }
                    Err(error) if error.is_transient() => failure = error,
                    Err(error) => return Err(error),
                }
            }
            if deadline.map_or_else(
                || progress.has_stalled(&obstacle),
                |deadline| Instant::now() >= deadline,
            ) {
                return Err(failure.context("timed out"));
            }
            // The first look at a table that is being written finds a lag that is of no interest.
            if obstacle.kind != Kind::Behind || waited >= LAG_MAX {
                self.report(format_args!("waiting: {failure}"));
            }
            sleep(POLL).await;
        }
    }

    async fn observe(&mut self, lag_max: Duration) -> Result<Option<Obstacle>> {
        let (Task { table, owner, .. }, regions) = (self.task, self.regions);
        let confirm = self.prepared.is_some();
        let own = regions.view(owner, table, confirm).await;
        let info = own.as_ref().ok().and_then(|view| view.table.as_ref());
        let peers = info.map(|info| info.peers.clone()).unwrap_or_default();
        let others = join_all(peers.iter().map(|peer| regions.view(peer, table, confirm))).await;
        self.views.clear();
        for (region, view) in peers.into_iter().zip(others).chain([(owner.clone(), own)]) {
            self.views.insert(region, view.map_err(|failure| failure.to_string()));
        }
        let epoch = self.owned().ok().map(|(_, ownership)| ownership.epoch);
        if self.prepared.zip(epoch).is_some_and(|(prepared, now)| prepared != now) {
            let message = format!("another command has changed the owner or mode of {table} meanwhile");
            return Err(ProcedureError::rejected(message));
        }
        obstacle(self.task, &self.views, lag_max)
    }

    /// The table as its owner has last reported it.
    pub(super) fn owned(&self) -> Result<(&TableInfo, &Ownership)> {
        let view = self.views.get(&self.task.owner).and_then(|view| view.as_ref().ok());
        let info = view.and_then(|view| view.table.as_ref());
        let owned = info.and_then(|info| Some((info, info.ownership.as_ref()?)));
        owned.ok_or_else(|| ProcedureError::unavailable("the owner has not reported the table"))
    }

    fn grace(&self) -> Duration {
        let mut links = self.views.values().flatten().flat_map(|view| &view.links);
        if self.outcome.resyncs > 0 || links.any(|link| link.sync.is_some()) {
            ROUND_GRACE
        } else {
            DAMAGE_GRACE
        }
    }

    /// Starts a round in the owner. The server refuses it if the owner's copy is the worse one, or of another history.
    async fn resync(&mut self, region: &str) -> Result<()> {
        let (Task { table, owner, .. }, regions) = (self.task, self.regions);
        let _turn = regions.resyncing.lock().await;
        for (new, view) in &self.views {
            let info = view.as_ref().ok().and_then(|view| view.table.as_ref());
            if info.is_none_or(|info| info.ownership.is_none()) {
                for peer in self.views.keys().filter(|peer| *peer != new) {
                    let introduced = regions.introduce(new, peer, table).await;
                    introduced.map_err(|failure| failure.context(&format!("registering {peer} in {new}")))?;
                }
            }
        }
        let admin = regions.admin(owner).await?;
        let error = match admin.plan_resync(table, region).await {
            Err(error) => error,
            Ok(_) => {
                let plan = admin.resync_replication(table, region, Default::default()).await?;
                self.outcome.resyncs += 1;
                plan.notes.iter().for_each(|note| self.say(note));
                return Ok(());
            }
        };
        let is_unreachable = error.reason() == Reason::PeerUnreachable;
        let failure = ProcedureError::from(error).context(&format!("resyncing {region} from {owner}"));
        let (now, known) = (regions.describe(region).await?, regions.peer(region));
        // The registered addresses may be a gateway that the operator has chosen, so they are not replaced unasked.
        let has_moved = known.is_some_and(|known| known.addresses.iter().all(|old| !now.addresses.contains(old)));
        Err(if is_unreachable && has_moved {
            failure.with_action(format!(
                "if {region} has new addresses, run in the other regions: tidemark peer add {region} --region-id {} \
                 --addresses {}",
                now.region_id,
                quote(&now.addresses.join(","))
            ))
        } else {
            failure
        })
    }

    fn report_salvage(&mut self) {
        for (region, view) in &self.views {
            let links = view.iter().flat_map(|view| &view.links);
            let cells = links.map(|link| link.salvaged_cells).max().unwrap_or(0);
            if cells > 0 {
                let peer = self.regions.peer(region);
                let event = Event::Salvaged {
                    region,
                    peer: peer.as_ref(),
                    cells,
                };
                self.regions.operator.report(&self.task.table, event);
            }
            self.outcome.salvaged_cells += cells;
        }
    }

    async fn switch_over(&mut self) -> Result<Ownership> {
        let Task { table, owner, to, .. } = self.task;
        let mut attempts = 1;
        loop {
            let error = match self.regions.admin(owner).await?.switchover(table, to, None).await {
                Ok(outcome) => return Ok(outcome.ownership),
                Err(error) => error,
            };
            let (reason, failure) = (error.reason(), ProcedureError::from(error));
            let may_pass = failure.is_transient() || matches!(reason, Reason::SwitchoverAborted | Reason::WrongCluster);
            if !may_pass || attempts == ATTEMPTS_MAX {
                return Err(failure);
            }
            self.say(format_args!("retrying: {failure}"));
            attempts += 1;
            sleep(POLL).await;
            // Drops a connection that a load balancer has led to the new owner.
            let _ = self.regions.view(owner, table, false).await;
        }
    }

    pub(super) fn say(&self, text: impl std::fmt::Display) {
        let text = text.to_string();
        self.regions.operator.report(&self.task.table, Event::Progress(&text));
    }

    pub(super) fn report(&mut self, text: impl std::fmt::Display) {
        if self.reported.is_none_or(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            self.reported = Some(Instant::now());
            self.say(text);
        }
    }
}
