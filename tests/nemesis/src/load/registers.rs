//! Linearizability workload: registers and counters whose rows are read and written in only one region.
//! Conditional writes run only in the table's home region.
//!
//! Clients move to new rows every few seconds. That bounds the search per row, however many outcomes are unknown.

use super::pacer::Pacer;
use super::{Caller, FAMILY, REGISTERS, Shared, put, seen_row, value};
use crate::plan::REGIONS;
use rand::RngExt;
use std::sync::Arc;
use tidemark_checkers::history::{Action, Column, Mutation, Nanos, Predicate, Seen};
use tidemark_client::{Client, CompareOp, Filter, Row, RowMutation, Rule, Table, Timestamp, TimestampRange};

/// The home region of the table, which enables its replication.
pub(super) const HOME: usize = 0;
/// The column of a register.
const VALUE: &str = "v";
/// All puts use this timestamp, so a later put replaces an earlier one.
const TIMESTAMP: i64 = 1;
/// The column of a counter.
pub const COUNT: &str = "n";
/// Rows in use at a time.
const ROWS: u64 = 2;
/// How long a row is used.
const ROW_NANOS: Nanos = 2_500_000_000;

fn row(kind: &str, region: usize, now: Nanos, which: u64) -> String {
    format!("{kind}-{}-{:04}-{which}", REGIONS[region], now / ROW_NANOS)
}

fn column(qualifier: &str) -> Column {
    Column {
        family: FAMILY.to_owned(),
        qualifier: qualifier.into(),
    }
}

fn newest(row: &Option<Row>) -> Option<String> {
    let value = row.as_ref()?.value(FAMILY, VALUE)?;
    Some(String::from_utf8_lossy(value).into_owned())
}

/// Puts, reads, conditional puts and deletes, one attempt each.
pub(super) async fn registers(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(REGISTERS);
    let caller = Caller {
        client: pacer.client,
        region,
        table: REGISTERS,
    };
    let mut last: Option<String> = None;
    while pacer.tick().await {
        let which = pacer.rng.random_range(0..ROWS);
        let row = row("reg", region, shared.now(), which);
        let id = shared.recorder().next_id();
        match pacer.rng.random_range(0..100) {
            0..40 => last = read(&shared, &caller, &table, &row, id).await,
            40..70 => write(&shared, &caller, &table, &row, id).await,
            70..93 if region != HOME => write(&shared, &caller, &table, &row, id).await,
            70..93 => swap(&shared, &caller, &table, &row, id, last.clone()).await,
            _ => delete(&shared, &caller, &table, &row, id).await,
        }
    }
}

/// Reads over a separate connection. A client that also writes soon learns of a new leader and would never reach a
/// stale one.
pub(super) async fn read_only(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(REGISTERS);
    let caller = Caller {
        client: pacer.client,
        region,
        table: REGISTERS,
    };
    while pacer.tick().await {
        let which = pacer.rng.random_range(0..ROWS);
        let row = row("reg", region, shared.now(), which);
        let id = shared.recorder().next_id();
        read(&shared, &caller, &table, &row, id).await;
    }
}

async fn read(shared: &Shared, caller: &Caller, table: &Table, row: &str, id: u64) -> Option<String> {
    let action = Action::Read {
        latest: None,
        column: None,
    };
    let response = shared
        .record(caller, row.as_bytes(), id, action, table.get(row), seen_row)
        .await;
    newest(&response?)
}

async fn write(shared: &Shared, caller: &Caller, table: &Table, row: &str, id: u64) {
    let value = value('w', id);
    let action = Action::Write {
        mutations: vec![put(VALUE, TIMESTAMP, &value)],
    };
    let request = table.put(row, FAMILY, VALUE, Timestamp::from_micros(TIMESTAMP), &value);
    shared
        .record(caller, row.as_bytes(), id, action, request, |_| None)
        .await;
}

/// Compare-and-set: puts only if the newest value is still `expected`.
async fn swap(shared: &Shared, caller: &Caller, table: &Table, row: &str, id: u64, expected: Option<String>) {
    let value = value('c', id);
    let expected = expected.unwrap_or_else(|| "nothing".to_owned());
    let action = Action::CheckAndMutate {
        predicate: Predicate::Newest {
            column: column(VALUE),
            value: (&expected).into(),
        },
        on_match: vec![put(VALUE, TIMESTAMP, &value)],
        on_mismatch: Vec::new(),
    };
    let filter = Filter::new()
        .families([FAMILY])
        .qualifiers([VALUE])
        .latest(1)
        .value(CompareOp::Equal, &expected);
    let on_match = RowMutation::new(row).put(FAMILY, VALUE, Timestamp::from_micros(TIMESTAMP), &value);
    let request = table.check_and_mutate(row, Some(filter), on_match, RowMutation::new(row));
    let matched = |matched: &bool| Some(Seen::Matched(*matched));
    shared
        .record(caller, row.as_bytes(), id, action, request, matched)
        .await;
}

async fn delete(shared: &Shared, caller: &Caller, table: &Table, row: &str, id: u64) {
    let action = Action::Write {
        mutations: vec![Mutation::DeleteRow {
            timestamps: Default::default(),
        }],
    };
    let request = table.mutate_row(RowMutation::new(row).delete_row(TimestampRange::ALL));
    shared
        .record(caller, row.as_bytes(), id, action, request, |_| None)
        .await;
}

/// Increments counters. The client retries with the same request ID, so each increment must apply once.
pub(super) async fn counters(shared: Arc<Shared>, client: Client, region: usize, mut pacer: Pacer) {
    let table = client.table(REGISTERS);
    let caller = Caller {
        client: pacer.client,
        region,
        table: REGISTERS,
    };
    while pacer.tick().await {
        let row = row("cnt", region, shared.now(), 0);
        let id = shared.recorder().next_id();
        if pacer.rng.random_ratio(1, 3) {
            read(&shared, &caller, &table, &row, id).await;
            continue;
        }
        let by = pacer.rng.random_range(1..10);
        let action = Action::Increment {
            column: column(COUNT),
            by,
        };
        let rule = Rule::Increment {
            family: FAMILY.to_owned(),
            qualifier: COUNT.into(),
            by,
        };
        let request = table.read_modify_write(&row, vec![rule]);
        let written = |row: &Row| Some(Seen::Cells(super::cells(row)));
        shared
            .record(&caller, row.as_bytes(), id, action, request, written)
            .await;
    }
}
