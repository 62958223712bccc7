//! Failover workload: clients that prefer one region and use the other while it is unavailable.

use super::pacer::Pacer;
use super::{FAMILY, Shared, TELEMETRY, error_label, outcome_of, put, value};
use crate::plan::REGIONS;
use anyhow::{Context, Result};
use std::sync::Arc;
use std::time::Duration;
use tidemark_checkers::history::{Action, Operation, Outcome, Record};
use tidemark_client::{Client, ClientOptions, RetryPolicy, Timestamp};

/// Connects a client that prefers the region `home`.
pub(super) async fn connect(home: usize, addresses: &[Vec<String>]) -> Result<Client> {
    let other = 1 - home;
    let options = ClientOptions::builder()
        .region(REGIONS[home], addresses[home].clone())
        .region(REGIONS[other], addresses[other].clone())
        .connect_timeout(Duration::from_millis(500))
        .failback_after(Duration::from_secs(2))
        .startup_timeout(Duration::from_secs(30))
        .retry(
            RetryPolicy::default()
                .max(Duration::from_millis(100))
                .deadline(Duration::from_secs(25)),
        )
        .build()?;
    Client::connect(options)
        .await
        .context("cannot connect a failover client")
}

/// Writes cells with unique timestamps, which are safe to retry in either region.
pub(super) async fn write(shared: Arc<Shared>, client: Client, home: usize, mut pacer: Pacer) {
    let table = client.table(TELEMETRY);
    let row = format!("region-failover-{}", REGIONS[home]);
    while pacer.tick().await {
        let id = shared.recorder().next_id();
        let timestamp = shared.lasting_timestamp(id);
        let value = value('m', id);
        let action = Action::Write {
            mutations: vec![put("q", timestamp, &value)],
        };
        let mut operation = Operation::begun(id, pacer.client, REGIONS[home], TELEMETRY, &row, action, shared.now());
        let response = table
            .put(&row, FAMILY, "q", Timestamp::from_micros(timestamp), &value)
            .await;
        operation.returned = Some(shared.now());
        match response {
            Ok(written) => {
                // The serving region is known only now, so the operation is recorded only now.
                operation.region = written.region;
                operation.outcome = Outcome::Ok;
                let by = REGIONS.iter().position(|r| *r == operation.region).unwrap_or(home);
                shared.record_failover_write(home, by);
            }
            Err(error) => {
                operation.outcome = outcome_of(&error);
                operation.error = Some(error_label(&error));
                shared.record_error(&error);
            }
        }
        shared.recorder().write(&Record::Op(operation));
    }
}

impl Shared {
    fn record_failover_write(&self, home: usize, by: usize) {
        let now = self.now();
        let mut seen = self.seen.lock();
        seen.ended += 1;
        seen.succeeded += 1;
        seen.acknowledged[by] += 1;
        seen.failover_writes.push((now, home, by));
    }
}
