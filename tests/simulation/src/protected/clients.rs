//! The clients of the protected table. Each stays in its region, so an old owner is asked to write until the end.
//!
//! ```text
//! n/REGION/COUNT   one restricted write each: a conditional one, or a put if the table is active-passive
//! r0 to r5         puts, corrections and deletes of all kinds; read as of random times
//! ```
//!
//! A read as of a time, or an undo, holds its region's history for longer than a run lasts (INV-140). So in half of the
//! runs, east makes neither request before the audit. GC then follows east's window through all faults.

use super::TABLE;
use super::ledger::{Cells, Ledger, PEER_AWAITED, PREFIX, TOO_OLD, UNDONE};
use crate::audit::{connect_all, register_peers, until_done};
use crate::site::REGIONS;
use crate::workload::{ADMIN_HOST, connect_patient, connect_single_attempt};
use crate::{failover, rng, time};
use futures::TryStreamExt;
use futures::future::{try_join, try_join3};
use rand::RngExt;
use rand_chacha::ChaCha8Rng;
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;
use tidemark_base::{Reason, ReplicationMode, RowRange};
use tidemark_client::{
    ClientError, FailoverOptions, Family, Filter, LinkOptions, Row, RowMutation, Rule, ScanRequest, Table, TableChange,
    TableSpec, Timestamp, TimestampRange, Undo, Witness,
};
use tokio::task::JoinSet;

const FAMILIES: [&str; 2] = ["a", "b"];
/// Shorter than a run, so that GC can follow the window.
const HISTORY: Duration = Duration::from_secs(5);
/// How far back a read may ask.
const PAST_MS_MAX: u64 = 9_000;
/// How far back the audit reads east, and the distance between two of those reads.
const AUDITED_PAST_MS: u64 = 12_000;
const AUDIT_STEP_MS: usize = 500;
/// More than the skew of two clocks.
const SKEW: Duration = Duration::from_millis(500);
/// See [`crate::network::drop_large_messages`].
const LARGE_BYTES: usize = 3_000;
const OPERATOR_INTERVAL: Duration = Duration::from_millis(100);
/// The clients are this much slower while a failover waits for a long lease, which saves CPU time.
const SLOWDOWN: u32 = 4;

type Shared = Rc<RefCell<Ledger>>;

/// What the client of one region does.
#[derive(Clone, Copy)]
struct Role {
    region: usize,
    is_active_active: bool,
    /// The client reads as of past times, and undoes deletes.
    uses_history: bool,
}

pub(super) async fn run(seed: u64, ledger: Shared) -> turmoil::Result {
    let is_active_active = rng::stream(seed, "protected mode").random_ratio(1, 3);
    let mode = if is_active_active {
        ReplicationMode::ActiveActive
    } else {
        ReplicationMode::ActivePassive
    };
    let max_rpo = ledger.borrow().max_rpo;
    set_up(mode, max_rpo).await?;
    let east_uses_history = rng::stream(seed, "protected history").random_bool(0.5);
    let work = |region| {
        let role = Role {
            region,
            is_active_active,
            uses_history: region != 0 || east_uses_history,
        };
        work(rng::stream(seed, REGIONS[region]), role, &ledger)
    };
    try_join3(work(0), work(1), operate(&ledger)).await?;
    audit(&ledger).await?;
    ledger.borrow_mut().is_audited = true;
    Ok(())
}

async fn set_up(mode: ReplicationMode, max_rpo: Duration) -> turmoil::Result {
    let clients = connect_all(ADMIN_HOST, 2).await;
    for (region, client) in clients.iter().enumerate() {
        register_peers(client, region, 2).await?;
    }
    let (admin, options) = (clients[0].admin(), LinkOptions::default().mode(Some(mode)));
    let spec = TableSpec::new(TABLE, FAMILIES.map(Family::new)).if_not_exists(true);
    until_done("table create", || admin.create_table(spec.clone())).await?;
    until_done("table alter", || {
        admin.alter_table(TABLE, TableChange::default().history(HISTORY).max_rpo(max_rpo))
    })
    .await?;
    until_done("replication enable", || {
        admin.enable_replication_with(TABLE, REGIONS[1], options)
    })
    .await?;
    until_done("witness", || {
        admin.set_witness(TABLE, Some(Witness::at("s3://witness")))
    })
    .await
}

/// Runs the failovers that the story asks for.
async fn operate(ledger: &Shared) -> turmoil::Result {
    while !ledger.borrow().is_quiet {
        let asked = ledger.borrow().failover;
        if let Some((region, force)) = asked {
            let client = connect_patient(region).await?;
            let options = FailoverOptions::default().force(force);
            client.admin().failover(TABLE, options).await?;
            ledger.borrow_mut().failover = None;
        }
        tokio::time::sleep(OPERATOR_INTERVAL).await;
    }
    Ok(())
}

/// No operation waits for the previous one.
async fn work(mut rng: ChaCha8Rng, role: Role, ledger: &Shared) -> turmoil::Result {
    let region = role.region;
    let (client, mut pending) = (connect_single_attempt(region).await?, JoinSet::new());
    let split_at = rng.random_range(0..600);
    for count in (0..).take_while(|_| !ledger.borrow().is_quiet) {
        let (table, ledger) = (client.table(TABLE), ledger.clone());
        let slowdown = if ledger.borrow().awaits_long_lease() {
            SLOWDOWN
        } else {
            1
        };
        let past_ms = time::wall_micros() as u64 / 1_000 - rng.random_range(0..PAST_MS_MAX);
        ledger.borrow_mut().asked += u64::from(count % 4 != 1);
        match count % 4 {
            _ if count == split_at => {
                let admin = client.admin();
                pending.spawn_local(async move { drop(admin.split_table(TABLE, ["r3"]).await) })
            }
            1 => {
                let undo_ms = role.uses_history.then_some(past_ms);
                pending.spawn_local(change(table, rng::stream(rng.random(), "change"), undo_ms))
            }
            3 if role.uses_history => {
                pending.spawn_local(async move { drop(read(&table, region, past_ms, &ledger).await) })
            }
            _ => {
                let value: Vec<u8> = (0..LARGE_BYTES * usize::from(count % 4 == 0))
                    .map(|_| rng.random())
                    .collect();
                let row = format!("n/{region}/{count}");
                let is_conditional = role.is_active_active || rng.random_bool(0.5);
                pending.spawn_local(async move {
                    let sent = time::elapsed();
                    if write(&table, &row, value, is_conditional).await.is_ok() {
                        ledger.borrow_mut().acknowledge(region, row, sent);
                    }
                })
            }
        };
        tokio::time::sleep(Duration::from_millis(rng.random_range(40..240)) * slowdown).await;
    }
    pending.join_all().await;
    Ok(())
}

async fn write(table: &Table, row: &str, value: Vec<u8>, is_conditional: bool) -> Result<(), ClientError> {
    if !is_conditional {
        return table
            .put(row, FAMILIES[0], "q", Timestamp::from_micros(1), &value[..])
            .await
            .map(drop);
    }
    let rule = Rule::Append {
        family: FAMILIES[0].to_owned(),
        qualifier: "q".into(),
        value: value.into(),
    };
    table.read_modify_write(row, vec![rule]).await.map(drop)
}

/// Its outcome does not matter, because the oracle is fed with what was committed. With `undo_ms`, the change may be an
/// undo of the deletes that follow that time.
async fn change(table: Table, mut rng: ChaCha8Rng, undo_ms: Option<u64>) {
    let (row, family) = (
        RowMutation::new(format!("{PREFIX}{}", rng.random_range(0..6))),
        FAMILIES[rng.random_range(0..2)],
    );
    let (timestamp, value) = (
        Timestamp::from_micros(rng.random_range(1..3)),
        time::nanos().to_string(),
    );
    let mutation = match rng.random_range(0..16) {
        0 => {
            return drop(
                table
                    .delete_range(RowRange::prefix(PREFIX.as_bytes()), TimestampRange::ALL)
                    .await,
            );
        }
        1 if let Some(past_ms) = undo_ms => {
            // Other rows belong to stories that count on their deletes.
            let own = Undo::new(at(past_ms)..at(past_ms + 3_000)).rows(&RowRange::prefix(PREFIX.as_bytes()));
            return drop(undo(&table, own).await);
        }
        2 => row.delete_row(TimestampRange::ALL),
        3 => row.delete_family(family, TimestampRange::ALL),
        4 => row.delete_cell(family, "q", timestamp),
        _ => row
            .put(family, "q", timestamp, &value)
            .put(FAMILIES[0], "q", Timestamp::from_micros(0), &value),
    };
    drop(table.mutate_row(mutation).await);
}

fn at(ms: u64) -> Timestamp {
    Timestamp::from_micros(ms as i64 * 1_000)
}

async fn undo(table: &Table, undo: Undo) -> Result<u64, ClientError> {
    table
        .undo(undo)
        .try_fold(0, async |cells, page| Ok(cells + page.cells))
        .await
}

async fn read(table: &Table, region: usize, ms: u64, ledger: &Shared) -> Result<Cells, ClientError> {
    let request = ScanRequest::prefix(PREFIX).filter(Filter::new().as_of(at(ms)));
    // A read as of a time must be exact or fail by its own rule, also in a stale region.
    let rows: Result<Vec<Row>, _> = table.allow_stale().scan(request).try_collect().await;
    let (mut ledger, reason) = (ledger.borrow_mut(), rows.as_ref().err().map(ClientError::reason));
    ledger.mark(TOO_OLD, reason == Some(Reason::HistoryUnavailable));
    ledger.mark(PEER_AWAITED, reason == Some(Reason::LinkNotReady));
    let mut cells = Cells::new();
    for Row { key, cells: of_row, .. } in rows? {
        cells.extend(of_row.into_iter().map(|cell| {
            (
                key.clone(),
                cell.family.to_string(),
                cell.timestamp.as_micros(),
                cell.value,
            )
        }));
    }
    ledger.reads.push((region, ms, cells.clone()));
    Ok(cells)
}

/// Reads east on both sides of its window's start. East may refuse a time as too old. The ledger checks the results.
async fn read_across_window(table: &Table, ledger: &Shared) -> turmoil::Result {
    let east = table.in_region_at(0)?;
    let now_ms = time::wall_micros() as u64 / 1_000;
    for ms in (now_ms - AUDITED_PAST_MS..now_ms).step_by(AUDIT_STEP_MS) {
        if let Err(error) = read(&east, 0, ms, ledger).await
            && error.reason() != Reason::HistoryUnavailable
        {
            return Err(error.into());
        }
    }
    Ok(())
}

/// Reads the past. Then deletes all rows, and undoes that. Both regions must then be as they were.
async fn audit(ledger: &Shared) -> turmoil::Result {
    let table = failover::connect(ADMIN_HOST, 0, 2).await?.table(TABLE);
    read_across_window(&table, ledger).await?;
    // The clients may have deleted every row, and the undo needs a cell to restore.
    let row = format!("{PREFIX}0");
    until_done("put", || write(&table, &row, b"audit".to_vec(), false)).await?;
    let settled = async || {
        tokio::time::sleep(SKEW).await;
        let (now, east, west) = (
            time::wall_micros() as u64 / 1_000,
            table.in_region_at(0)?,
            table.in_region_at(1)?,
        );
        try_join(read(&east, 0, now, ledger), read(&west, 1, now, ledger)).await
    };
    let before = settled().await?;
    let deleted = table
        .delete_range(RowRange::prefix(PREFIX.as_bytes()), TimestampRange::ALL)
        .await?;
    let cells = undo(
        &table,
        Undo::new(deleted.committed.ok_or("a delete without its interval")?),
    )
    .await?;
    ledger.borrow_mut().mark(UNDONE, cells > 0);
    let after = settled().await?;
    if after != before {
        return Err(format!("the undo has left {after:?}, and not {before:?}").into());
    }
    Ok(())
}
