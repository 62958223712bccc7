//! The data of the web console, as JSON, assembled from the handlers of the gRPC services (ADR 41).
//!
//! Nothing here checks permissions; the admin listener does that first.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `loss` | What a loss of this region would lose. Pure |
//! | `history` | Lag, RPO and backlog over the last day. Pure |
//! | `snapshot` | One survey of the region, which all open consoles share |
//! | `activity` | What each table has received lately |
//! | `load`, `bottlenecks` | Latency, CPU, disk and the busiest tablets, and what limits the region. Pure |
//! | `backups` | The last backup of each table |
//! | `regions` | The surveys that wait for peers: of backups, and whether a failover is safe |
//! | `cells` | Row keys, the newest cells of a row, and downsampled readings |
//! | `text` | Arbitrary bytes as text, and back |

pub(crate) mod activity;
pub(crate) mod backups;
mod bottlenecks;
mod cells;
mod history;
pub(crate) mod load;
mod loss;
mod regions;
mod snapshot;
mod text;

use crate::health::link_health;
use crate::replication::with_clock_status;
use history::History;
use parking_lot::Mutex;
use serde_json::Value;
use snapshot::Snapshot;
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::{Error, Result};
use tidemark_control::health::LinkHealth;
use tidemark_services::context::ServiceContext;
use tokio::sync::Semaphore;

/// A snapshot is reused for this long, so the load does not depend on the number of open consoles.
const SNAPSHOT_AGE_MAX: Duration = Duration::from_secs(2);

/// Reads of cells that run at once for all consoles; further ones wait.
const READS_MAX: usize = 2;

/// Follows an answer that would be an alarm in production.
const NORMAL_IN_DEVELOPMENT: &str = " That is normal for a development node.";

/// Answers the console's queries. It does no work while no console is open. Clones share all state.
#[derive(Clone)]
pub struct Console {
    context: ServiceContext,
    history: Arc<Mutex<History>>,
    snapshot: Arc<tokio::sync::Mutex<Option<Arc<Snapshot>>>>,
    dr: regions::Cached,
    backups: regions::Cached,
    reads: Arc<Semaphore>,
    is_for_development: bool,
}

impl Console {
    /// Creates it with an empty history.
    pub fn new(context: ServiceContext) -> Console {
        Console {
            context,
            history: Arc::default(),
            snapshot: Arc::default(),
            dr: Arc::default(),
            backups: Arc::default(),
            reads: Arc::new(Semaphore::new(READS_MAX)),
            is_for_development: false,
        }
    }

    /// Shows a table without a peer or without a backup as a note instead of an alarm. Everything that has been set up
    /// and then fails, such as a link, is still an alarm.
    pub fn for_development(mut self) -> Console {
        self.is_for_development = true;
        self
    }

    /// The state of the region's links for the health monitor, without a call to their peers; none if it cannot be
    /// determined. The history is a by-product of these polls.
    pub async fn poll_links(self) -> Vec<LinkHealth> {
        let reports = self.context.replicator.status(None, false).await.unwrap_or_default();
        let links = reports
            .iter()
            .map(|report| with_clock_status(&self.context, report.clone()));
        let links: Vec<_> = links.collect();
        self.history.lock().record(self.context.clock.monotonic(), &links);
        reports.into_iter().map(link_health).collect()
    }

    /// What a loss of the region would lose, and its links, nodes, load and problems.
    pub async fn overview(&self) -> Result<Value> {
        self.part(|snapshot| &snapshot.overview).await
    }

    /// The rows of a table that are written most often. The caller must be allowed to read the table.
    pub async fn busiest_rows(&self, table: &str) -> Result<Value> {
        let snapshot = self.snapshot().await?;
        let rows = load::busiest_rows(&self.context.catalog.view(), &snapshot.activity, |name| name == table);
        Ok(serde_json::json!({"rows": rows}))
    }

    /// Every tablet.
    pub async fn tablets(&self) -> Result<Value> {
        self.part(|snapshot| &snapshot.tablets).await
    }

    /// Every table with its families.
    pub async fn tables(&self) -> Result<Value> {
        self.part(|snapshot| &snapshot.tables).await
    }

    /// Lag, RPO and backlog per peer over the last `span`.
    pub fn history(&self, span: Duration) -> Value {
        self.history.lock().to_json(self.context.clock.monotonic(), span)
    }

    async fn part(&self, select: fn(&Snapshot) -> &Value) -> Result<Value> {
        let snapshot = self.snapshot().await?;
        let mut part = select(&snapshot).clone();
        part["age_ms"] = Value::from(self.age(&snapshot).as_millis() as u64);
        Ok(part)
    }

    fn age(&self, snapshot: &Snapshot) -> Duration {
        self.context.clock.monotonic().saturating_sub(snapshot.taken_at)
    }

    async fn snapshot(&self) -> Result<Arc<Snapshot>> {
        let mut latest = self.snapshot.clone().lock_owned().await;
        if let Some(fresh) = latest.as_ref().filter(|latest| self.age(latest) < SNAPSHOT_AGE_MAX) {
            return Ok(fresh.clone());
        }
        // In a task, so that callers who disconnect cannot make the survey start over and over.
        let console = self.clone();
        let survey = tokio::spawn(async move {
            let snapshot = Arc::new(snapshot::take(&console).await);
            console.history.lock().record(snapshot.taken_at, &snapshot.links);
            *latest = Some(snapshot.clone());
            snapshot
        });
        let failed = |_| Error::internal("the survey of the region failed; see the server log");
        survey.await.map_err(failed)
    }
}
