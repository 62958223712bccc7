//! The disaster recovery status, as `tidemark dr status` shows it.

use super::Console;
use serde_json::{Value, json};
use std::time::Duration;
use tidemark_base::schema::epoch_number;
use tidemark_base::{Error, Result};
use tidemark_proto::v1::TableDrStatus;

/// A status is reused for this long. It costs a survey of every region, so it is refreshed less often than a snapshot.
const AGE_MAX: Duration = Duration::from_secs(5);

impl Console {
    /// Each replicated table's owner, and whether a failover is safe. It is not part of the overview, which must not
    /// wait for a peer.
    pub async fn dr(&self) -> Result<Value> {
        let mut latest = self.dr.clone().lock_owned().await;
        let context = self.context.clone();
        // In a task, so that callers who disconnect cannot make the survey start over and over.
        let survey = tokio::spawn(async move {
            if let Some((at, tables)) = &*latest {
                let age = context.clock.monotonic().saturating_sub(*at);
                if age < AGE_MAX {
                    return Ok(json!({"tables": tables, "age_ms": age.as_millis() as u64}));
                }
            }
            let tables: Value = context.replicator.dr_status(&[]).await?.iter().map(table).collect();
            *latest = Some((context.clock.monotonic(), tables.clone()));
            Ok::<_, Error>(json!({"tables": tables, "age_ms": 0}))
        });
        let failed = |_| Error::internal("the survey of the regions failed; see the server log");
        survey.await.map_err(failed)?
    }
}

fn table(status: &TableDrStatus) -> Value {
    let mut shown = json!(status);
    shown["ownership"]["epoch"] = json!(status.ownership.as_ref().map(|owner| epoch_number(owner.epoch)));
    shown
}
