//! Telemetry workload: devices write readings that are never overwritten, and readers fetch them in both regions.
//! A third of the readings expire within seconds, in the same rows as those that last.

use super::pacer::Pacer;
use super::{Caller, FAMILY, Shared, TELEMETRY, TTL, seen_row, value};
use crate::plan::REGIONS;
use rand::RngExt;
use std::sync::Arc;
use tidemark_checkers::history::{Action, Mutation, Nanos};
use tidemark_client::{Client, RowMutation, Timestamp, Writer};
use tidemark_harness::schema::META;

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
        let timestamp = if pacer.rng.random_ratio(1, 3) {
            // Late readings go into blocks that are sealed already.
            Timestamp::now().as_micros() - pacer.rng.random_range(0..TTL.as_micros() as i64 * 3 / 4)
        } else {
            shared.lasting_timestamp(id)
        };
        let (action, mutation) = reading(&row, id, timestamp);
        let request = async { writer.write(mutation).await?.await };
        shared
            .record(&caller, row.as_bytes(), id, action, request, |_| None)
            .await;
    }
}

/// A reading whose values identify the operation. Some also report the device's state.
fn reading(row: &str, id: u64, timestamp: i64) -> (Action, RowMutation) {
    let (mut mutations, mut mutation) = (Vec::new(), RowMutation::new(row));
    for column in COLUMNS {
        mutations.push(Mutation::put(FAMILY, column, timestamp, (id as f64).to_be_bytes()));
        mutation = mutation.put(FAMILY, column, Timestamp::from_micros(timestamp), id as f64);
    }
    if id.is_multiple_of(5) {
        mutations.push(Mutation::put(META, "state", timestamp, value('r', id)));
        mutation = mutation.put(META, "state", Timestamp::from_micros(timestamp), value('r', id));
    }
    (Action::Write { mutations }, mutation)
}

/// Reads the other region's rows while they are being replicated, and older rows while they are sealed and expire.
pub(super) async fn read(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(TELEMETRY);
    let caller = Caller {
        client: pacer.client,
        region,
        table: TELEMETRY,
    };
    while pacer.tick().await {
        let device = pacer.rng.random_range(0..DEVICES.len());
        let (origin, ages) = if pacer.rng.random_ratio(2, 3) {
            (1 - region, 0..2)
        } else {
            (
                pacer.rng.random_range(0..REGIONS.len()),
                1..TTL.as_nanos() as Nanos / ROW_NANOS + 2,
            )
        };
        let bucket = (shared.now() / ROW_NANOS).saturating_sub(pacer.rng.random_range(ages));
        let row = row(origin, device, bucket);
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
