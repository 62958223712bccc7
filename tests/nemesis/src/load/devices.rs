//! Telemetry workload: devices write readings that are never overwritten, and readers fetch the other region's rows.

use super::pacer::Pacer;
use super::{Caller, FAMILY, Shared, TELEMETRY, put, seen_row, value};
use crate::plan::REGIONS;
use rand::Rng;
use std::sync::Arc;
use tidemark_checkers::history::{Action, Nanos};
use tidemark_client::{Client, RowMutation, Writer};

/// A device moves to a new row after this long, which keeps rows small.
const ROW_NANOS: Nanos = 2_000_000_000;
/// The columns of a reading, which must appear atomically (O12).
const COLUMNS: [&str; 3] = ["humidity", "pressure", "temperature"];
/// A region's devices, spread over both tablets.
const DEVICES: [&str; 4] = ["dev-0", "dev-1", "sensor-2", "sensor-3"];

fn row(region: usize, device: usize, bucket: Nanos) -> String {
    format!("{}-{}-{bucket:05}", DEVICES[device], REGIONS[region])
}

/// Writes readings sequentially through the batching writer.
pub(super) async fn write(shared: Arc<Shared>, writer: Writer, region: usize, mut pacer: Pacer) {
    let caller = Caller {
        client: pacer.client,
        region,
        table: TELEMETRY,
    };
    while pacer.tick().await {
        let device = pacer.rng.random_range(0..DEVICES.len());
        let row = row(region, device, shared.now() / ROW_NANOS);
        let id = shared.recorder().next_id();
        // The operation ID is a unique timestamp.
        let timestamp = i64::try_from(id).expect("operation IDs fit in i64");
        let value = value('r', id);
        let action = Action::Write {
            mutations: COLUMNS.iter().map(|q| put(q, timestamp, &value)).collect(),
        };
        let mutation = COLUMNS
            .iter()
            .fold(RowMutation::new(&row), |row, q| row.put(FAMILY, q, timestamp, &value));
        let request = async { writer.write(mutation).await?.await };
        shared
            .record(&caller, row.as_bytes(), id, action, request, |_| None)
            .await;
    }
}

/// Reads the other region's rows while they are being replicated.
pub(super) async fn read(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(TELEMETRY);
    let caller = Caller {
        client: pacer.client,
        region,
        table: TELEMETRY,
    };
    while pacer.tick().await {
        let device = pacer.rng.random_range(0..DEVICES.len());
        let bucket = (shared.now() / ROW_NANOS).saturating_sub(pacer.rng.random_range(0..2));
        let row = row(1 - region, device, bucket);
        let id = shared.recorder().next_id();
        let action = Action::Read {
            latest: None,
            column: None,
        };
        shared
            .record(&caller, row.as_bytes(), id, action, table.get(&row), seen_row)
            .await;
    }
}
