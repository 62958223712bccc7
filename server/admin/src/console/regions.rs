//! The surveys of all regions. They are not part of the overview, which must not wait for a peer.

use super::{Console, backups};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tidemark_base::schema::epoch_number;
use tidemark_base::{Error, Result};
use tidemark_proto::v1::TableDrStatus;

/// A result is reused for this long. It costs a survey of every region, so it is refreshed less often than a snapshot.
const AGE_MAX: Duration = Duration::from_secs(5);

/// The latest result of a survey, and its time on the monotonic clock.
pub(super) type Cached = Arc<tokio::sync::Mutex<Option<(Duration, Value)>>>;

impl Console {
    /// Each replicated table's owner, and whether a failover is safe, as `tidemark dr status` shows it.
    pub async fn dr(&self) -> Result<Value> {
        let replicator = self.context.replicator.clone();
        let survey = async move {
            let tables: Value = replicator.dr_status(&[]).await?.iter().map(table).collect();
            Ok(json!({"tables": tables}))
        };
        self.cached(&self.dr, survey).await
    }

    /// The last backup of each table.
    pub async fn backups(&self) -> Result<Value> {
        let context = self.context.clone();
        let is_for_development = self.is_for_development;
        let survey = async move {
            let mut answer = backups::survey(&context).await;
            if is_for_development {
                backups::excuse_missing_backups(&mut answer);
            }
            Ok(json!(answer))
        };
        self.cached(&self.backups, survey).await
    }

    async fn cached(
        &self,
        cached: &Cached,
        survey: impl Future<Output = Result<Value>> + Send + 'static,
    ) -> Result<Value> {
        let (mut latest, clock) = (cached.clone().lock_owned().await, self.context.clock.clone());
        // In a task, so that callers who disconnect cannot make the survey start over and over.
        let task = tokio::spawn(async move {
            let (at, mut result) = match &*latest {
                Some(fresh) if clock.monotonic() < fresh.0 + AGE_MAX => fresh.clone(),
                _ => {
                    let result = survey.await?;
                    latest.insert((clock.monotonic(), result)).clone()
                }
            };
            result["age_ms"] = json!(clock.monotonic().saturating_sub(at).as_millis() as u64);
            Ok(result)
        });
        let failed = |_| Error::internal("the survey of the regions failed; see the server log");
        task.await.map_err(failed)?
    }
}

fn table(status: &TableDrStatus) -> Value {
    let mut shown = json!(status);
    shown["ownership"]["epoch"] = json!(status.ownership.as_ref().map(|owner| epoch_number(owner.epoch)));
    shown
}
