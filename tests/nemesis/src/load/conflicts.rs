//! Conflict workload: both regions write the same cells. Commit timestamps must pick the same winner everywhere.

use super::pacer::Pacer;
use super::{Caller, FAMILY, Shared, TELEMETRY, cells, put, seen_row, value};
use futures::TryStreamExt;
use rand::RngExt;
use std::sync::Arc;
use tidemark_checkers::history::{Action, Mutation, Nanos, Seen, SeenRow};
use tidemark_client::{Client, Row, RowMutation, RowRange, ScanRequest, Table, Timestamp, TimestampRange};

/// Prefixes of the rows in use, spread over both tablets.
const ROWS: [&str; 3] = ["both-0", "both-1", "shared-2"];
/// Columns that are written together.
const COLUMNS: [&str; 2] = ["a", "b"];
/// How long a row is used.
const ROW_NANOS: Nanos = 5_000_000_000;

fn row(which: usize, now: Nanos) -> String {
    format!("{}-{:04}", ROWS[which], now / ROW_NANOS)
}

/// Overwrites or deletes a row, half of the time after reading it (O8). There are no retries, because a retry would be
/// a second write with a higher commit timestamp.
pub(super) async fn write(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(TELEMETRY);
    let caller = Caller {
        client: pacer.client,
        region,
        table: TELEMETRY,
    };
    while pacer.tick().await {
        let row = row(pacer.rng.random_range(0..ROWS.len()), shared.now());
        if pacer.rng.random_ratio(1, 2) {
            read(&shared, &caller, &table, &row).await;
        }
        let id = shared.recorder().next_id();
        let (mutations, mutation) = if pacer.rng.random_ratio(1, 10) {
            delete(&row)
        } else {
            overwrite(&row, id, shared.lasting_timestamp(0))
        };
        let action = Action::Write { mutations };
        shared
            .record(&caller, row.as_bytes(), id, action, table.mutate_row(mutation), |_| {
                None
            })
            .await;
    }
}

async fn read(shared: &Shared, caller: &Caller, table: &Table, row: &str) {
    let id = shared.recorder().next_id();
    let action = Action::Read {
        latest: None,
        column: None,
    };
    shared
        .record(caller, row.as_bytes(), id, action, table.get(row), seen_row)
        .await;
}

fn overwrite(row: &str, id: u64, timestamp: i64) -> (Vec<Mutation>, RowMutation) {
    let value = value('x', id);
    let mutations = COLUMNS.iter().map(|q| put(q, timestamp, &value)).collect();
    let mutation = COLUMNS.iter().fold(RowMutation::new(row), |row, q| {
        row.put(FAMILY, q, Timestamp::from_micros(timestamp), &value)
    });
    (mutations, mutation)
}

fn delete(row: &str) -> (Vec<Mutation>, RowMutation) {
    let mutations = vec![Mutation::DeleteRow {
        timestamps: Default::default(),
    }];
    (mutations, RowMutation::new(row).delete_row(TimestampRange::ALL))
}

/// Scans a contended row, which must reflect whole mutations only.
pub(super) async fn scan(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(TELEMETRY);
    let caller = Caller {
        client: pacer.client,
        region,
        table: TELEMETRY,
    };
    while pacer.tick().await {
        let start = row(0, shared.now());
        let end = format!("{start}~");
        let id = shared.recorder().next_id();
        let action = Action::Scan {
            end: Some((&end).into()),
        };
        let range = RowRange {
            start: start.clone().into(),
            end: Some(end.into()),
        };
        let request = table.scan(ScanRequest::range(range)).try_collect::<Vec<Row>>();
        let rows = |rows: &Vec<Row>| {
            let seen = rows.iter().map(|row| SeenRow {
                row: (&row.key).into(),
                cells: cells(row),
            });
            Some(Seen::Rows(seen.collect()))
        };
        shared
            .record(&caller, start.as_bytes(), id, action, request, rows)
            .await;
    }
}
