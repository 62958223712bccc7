//! Brings the tables that a failover or a drill has moved back to normal. `tidemark dr failback` runs this code.
//!
//! ```text
//! each table:  wait, or resync and verify ─> save and clear the late writes ─────────────────────────────────┐
//! together:    wait for protection <─ switch over, which removes the record <─ restore max-rpo <─────────────┘
//! ```
//!
//! Call [`Procedure::select`], show the [plan](Procedure::plan) to whoever must confirm it, and then call
//! [`Procedure::execute`]. The futures are not `Send`: await them on the main task or in a `LocalSet`.
//!
//! The procedure derives each step from what the regions report, and the table's record of the failover goes last, so
//! that a later run finds whatever is left to do (ADR 64). Its only state is the progress of a verification.
//!
//! It uses no terminal and no files, and no clock but tokio's, so that the simulation can run it. An [`Operator`]
//! supplies the rest.

mod late;
mod regions;
mod select;
mod state;
mod steps;
mod units;
mod verify;

pub use select::{Selection, Task};
pub use steps::Outcome;

use crate::{Client, Peer, ProcedureError, RegionEndpoints, ReviewList};
use futures::StreamExt;
use futures::future::LocalBoxFuture;
use regions::Regions;
use std::num::NonZeroU64;
use std::time::Duration;
use steps::Job;
use tokio::time::Instant;

/// A suitable retry deadline for the clients of [`Operator::connect`]. A resync and a page of a verification are the
/// longest requests.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(60);
/// How many tables are worked on at the same time.
const CONCURRENCY: usize = 16;

type Result<T> = std::result::Result<T, ProcedureError>;

/// What a failback needs from the program that runs it.
pub trait Operator {
    /// Connects a client that knows only this region.
    fn connect(&self, route: Route) -> LocalBoxFuture<'_, Result<Client>>;

    /// Stores all entries of a region's list of late writes, and returns where they are. The list is cleared next, so
    /// they must be durable by then. A list may be saved again after it has changed; the earlier copy must stay.
    fn save_late_writes<'a>(
        &'a self,
        table: &'a str,
        region: &'a str,
        list: ReviewList,
    ) -> LocalBoxFuture<'a, Result<String>>;

    /// Returns what [`Operator::save_progress`] has last stored under `key`. Without that, an interrupted verification
    /// starts again.
    fn load_progress(&self, _key: &str) -> Option<Vec<u8>> {
        None
    }

    /// Stores the progress of a verification under `key`, or removes it. It is called for every page, and may drop any
    /// call.
    fn save_progress(&self, _key: &str, _progress: Option<&[u8]>) {}

    /// Shows or logs what happens to a table.
    fn report(&self, table: &str, event: Event<'_>);
}

/// Where a region may be reached.
#[derive(Clone, Debug)]
pub enum Route {
    /// The region is reached at addresses that were given to [`Procedure::new`].
    Configured(RegionEndpoints),
    /// The region is reached at the addresses under which another region knows it.
    Registered(Peer),
}

/// Something that the operator should see.
#[derive(Clone, Copy, Debug)]
pub enum Event<'a> {
    /// A step has begun or ended, or is still waiting.
    Progress(&'a str),
    /// A region has salvaged cells. They stay in its list, because only the operator can tell which should return.
    Salvaged {
        /// The region's name.
        region: &'a str,
        /// The region as the others have registered it.
        peer: Option<&'a Peer>,
        /// The size of the list.
        cells: u64,
    },
}

/// A failback. It is safe to drop at any point, and to repeat on any machine.
pub struct Procedure<'a> {
    regions: Regions<'a>,
}

impl<'a> Procedure<'a> {
    /// `regions` must include one that has the tables. The others are found through it.
    pub fn new(operator: &'a dyn Operator, regions: Vec<RegionEndpoints>) -> Procedure<'a> {
        Procedure {
            regions: Regions::new(operator, regions),
        }
    }

    /// Limits the stored bytes per second that the verification of one table reads in each region. By default, a
    /// verification runs at full speed.
    #[must_use]
    pub fn verify_rate(mut self, bytes_per_second: Option<NonZeroU64>) -> Procedure<'a> {
        self.regions.verify_rate = bytes_per_second;
        self
    }

    /// Finds out which of these tables need a failback. No names select all replicated tables. With `stay`, the tables
    /// keep their present owner.
    ///
    /// Call it again after [`Procedure::execute`]: a region that was down may have taken over other tables.
    pub async fn select(&self, tables: &[String], stay: bool) -> Result<Selection> {
        select::select(&self.regions.survey().await?, tables, stay)
    }

    /// Describes the steps that each task needs as things stand, and changes nothing.
    pub async fn plan(&self, tasks: &[Task]) -> Vec<String> {
        let plans = futures::stream::iter(tasks).map(|task| Job::new(task, &self.regions).plan());
        plans.buffered(CONCURRENCY).collect().await
    }

    /// Carries out the tasks, and returns their results by table name. One table's failure does not stop the others.
    ///
    /// A table fails if it is not ready to switch over within `timeout`. Without one, it fails after a minute without
    /// progress, or ten during a copy.
    pub async fn execute(&self, tasks: &[Task], timeout: Option<Duration>) -> Vec<(Task, Result<Outcome>)> {
        let deadline = timeout.and_then(|timeout| Instant::now().checked_add(timeout));
        let prepare = |task| async move {
            let mut job = Job::new(task, &self.regions);
            let prepared = job.prepare(deadline).await;
            (job, prepared)
        };
        let prepared: Vec<_> = futures::stream::iter(tasks)
            .map(prepare)
            .buffer_unordered(CONCURRENCY)
            .collect()
            .await;
        // No table moves before all are ready or have failed, because an application's tables should move together.
        let finished = futures::stream::iter(prepared).map(|(mut job, prepared)| async move {
            let finished = match prepared {
                Ok(()) => job.finish().await,
                failed => failed,
            };
            let Job { task, outcome, .. } = job;
            (Task::clone(task), finished.map(|()| outcome))
        });
        let mut finished: Vec<_> = finished.buffer_unordered(CONCURRENCY).collect().await;
        finished.sort_by(|(one, _), (other, _)| one.table.cmp(&other.table));
        finished
    }
}

#[cfg(test)]
mod tests {
    use crate::TableInfo;
    use tidemark_proto::v1;

    /// The table `t`, which west owns if it has peers.
    pub(super) fn table(peers: &[&str]) -> TableInfo {
        let ownership = v1::Ownership {
            owner: "west".into(),
            epoch: 2,
            ..v1::Ownership::default()
        };
        TableInfo {
            name: "t".into(),
            state: Default::default(),
            peers: peers.iter().map(|peer| (*peer).to_owned()).collect(),
            ownership: (!peers.is_empty()).then(|| ownership.into()),
            ..TableInfo::from(v1::Table::default())
        }
    }
}
