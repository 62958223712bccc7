//! A node with full caches stays within `node.memory` while clients request the largest cells on every read path, and
//! do not read the responses (INV-161).

use super::MIB;
use super::attacker::{Victim, prefix};
use anyhow::{Context, Result, ensure};
use arrow_flight::Ticket;
use bytes::Bytes;
use futures::future::join_all;
use prost::Message;
use rand::{Rng, SeedableRng};
use serde_json::json;
use std::time::Duration;
use tidemark_base::ValueType;
use tidemark_base::limits::{RESPONSE_BYTES_MAX, RESPONSE_ENVELOPE_BYTES, VALUE_BYTES_MAX};
use tidemark_client::{Client, Family, Filter, RowMutation, Table, TableChange, TableInfo, TableSpec, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_proto::v1::{self, read_changes_request::Start};

/// The `node.memory` of every test cluster, and the sizes of its caches.
const MEMORY_MIB: u64 = 1_024;
const BLOCK_CACHE_MIB: u64 = (MEMORY_MIB - 128) * 20 / 100;
const ROW_CACHE_MIB: u64 = (MEMORY_MIB - 128) * 15 / 100;
const LARGE: &str = "large";
/// The rows of that table. Each has one cell of the greatest size.
const LARGE_ROWS: usize = 16;
/// The clients of each path, each with a connection of its own.
const READERS: usize = 48;
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// The node has buffered all that it will once its memory has not grown for this many samples.
const LEVEL_SAMPLES: usize = 200;

/// One way to read, with a request for each reader.
struct ReadPath {
    name: &'static str,
    method: &'static str,
    requests: Vec<Vec<u8>>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_caches_and_slow_readers_of_large_cells_fit_the_memory_setting() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        let victim = Victim::of(&cluster)?;
        let table = write_large_cells(&cluster).await?;
        fill_caches(&cluster.clients[0], &victim).await?;
        println!("with full caches: {} MiB", victim.anonymous_memory_mib()?);

        // On its own, a path gets all the slots that the paths share.
        let paths = read_paths(&table, &cluster.world.regions[1].name);
        let mut peak_mib = 0;
        for path in &paths {
            let path_peak_mib = stall(&victim, std::slice::from_ref(path)).await?;
            println!("{}: {path_peak_mib} MiB", path.name);
            peak_mib = peak_mib.max(path_peak_mib);
            ensure_served(&victim, path).await?;
        }
        let together_mib = stall(&victim, &paths).await?;
        println!("all together: {together_mib} MiB");
        peak_mib = peak_mib.max(together_mib);
        ensure!(peak_mib < MEMORY_MIB, "the node took {peak_mib} MiB");
        Ok(())
    })
    .await;
}

fn large_key(row: usize) -> String {
    format!("{:02}", row % LARGE_ROWS)
}

/// On a busy machine, a write of this size can time out.
async fn write(table: &Table, rows: &[RowMutation]) -> Result<()> {
    wait_for("a write", TIMEOUT, || async {
        table.mutate_rows(rows).await.into_result()?;
        Ok(Some(()))
    })
    .await
}

/// Creates a replicated table of four tablets with a change log.
async fn write_large_cells(cluster: &TestCluster) -> Result<TableInfo> {
    let admin = cluster.clients[0].admin();
    let spec = TableSpec::new(LARGE, [Family::typed("m", ValueType::Bytes)]).split_at(["04", "08", "12"]);
    admin.create_table(spec.if_not_exists(true)).await?;
    let keep_changes = TableChange::default().changes(Duration::from_secs(3_600));
    admin.alter_table(LARGE, keep_changes).await?;
    cluster.add_peers().await?;
    admin.enable_replication(LARGE, &cluster.world.regions[1].name).await?;
    let mut value = vec![0; VALUE_BYTES_MAX - 2 * RESPONSE_ENVELOPE_BYTES];
    rand_chacha::ChaCha8Rng::seed_from_u64(1).fill_bytes(&mut value);
    let table = cluster.clients[0].table(LARGE);
    for row in 0..LARGE_ROWS {
        write(
            &table,
            &[RowMutation::new(large_key(row)).put("m", "q", Timestamp::now(), &value)],
        )
        .await?;
    }
    wait_for("the peer to have the cells", TIMEOUT, || async {
        let last_rows = (3..LARGE_ROWS).step_by(4).map(large_key);
        for row in last_rows {
            cluster.clients[1]
                .table(LARGE)
                .get(row)
                .await?
                .context("a row is missing")?;
        }
        Ok(Some(()))
    })
    .await?;
    Ok(admin.get_table(LARGE).await?)
}

/// Writes more small rows than both caches hold, and reads them until the caches are full.
async fn fill_caches(client: &Client, victim: &Victim) -> Result<()> {
    const ROW_BYTES: usize = 12 << 10;
    let spec = TableSpec::new("small", [Family::new("m")]).if_not_exists(true);
    client.admin().create_table(spec).await?;
    let table = client.table("small");
    let keys: Vec<String> = (0..280 * MIB / ROW_BYTES).map(|row| format!("{row:06}")).collect();
    for batch in keys.chunks(200) {
        let row = |key: &String| RowMutation::new(key.clone()).put("m", "q", Timestamp::now(), vec![7; ROW_BYTES]);
        write(&table, &Vec::from_iter(batch.iter().map(row))).await?;
    }
    wait_for("the caches to be full", TIMEOUT, || async {
        for batch in keys.chunks(50) {
            table.read_rows(batch, Filter::default().latest(1)).await?;
        }
        let block_mib = victim.metric("tidemark_rocksdb_block_cache_bytes ").await? as u64 >> 20;
        let row_mib = victim.metric("tidemark_row_cache_bytes ").await? as u64 >> 20;
        let are_full = block_mib > BLOCK_CACHE_MIB * 9 / 10 && row_mib > ROW_CACHE_MIB * 3 / 4;
        ensure!(
            are_full,
            "the block cache has {block_mib} MiB, and the row cache {row_mib}"
        );
        Ok(Some(()))
    })
    .await
}

/// A request to the table of large cells, with these other fields.
macro_rules! request {
    ($type:ident { $($field:ident: $value:expr),* }) => {
        v1::$type { table: LARGE.into(), $($field: $value,)* ..Default::default() }.encode_to_vec()
    };
}

/// The readers start at different rows, so that they do not all share the same blocks.
fn read_paths(table: &TableInfo, peer: &str) -> Vec<ReadPath> {
    let path = |name, method, request: &dyn Fn(usize) -> Vec<u8>| ReadPath {
        name,
        method,
        requests: (0..READERS).map(request).collect(),
    };
    let from = |row| v1::RowRange {
        start: large_key(row).into(),
        end: None,
    };
    let get = |rows: &[usize]| {
        request!(ReadRequest {
            rows: rows.iter().map(|row| large_key(*row).into()).collect(),
            response_bytes_max: RESPONSE_BYTES_MAX as u32
        })
    };
    vec![
        path("get", "/tidemark.v1.Data/Read", &|row| get(&[row])),
        path("multi-get", "/tidemark.v1.Data/Read", &|row| get(&[row, row + 4])),
        path("scan", "/tidemark.v1.Data/Scan", &|row| {
            request!(ScanRequest {
                ranges: vec![from(row)]
            })
        }),
        path("aggregate", "/tidemark.v1.Data/Aggregate", &|row| {
            request!(AggregateRequest {
                ranges: vec![from(row)],
                by_row: true
            })
        }),
        path("count", "/tidemark.v1.Data/Count", &|row| {
            request!(CountRequest {
                ranges: vec![from(row)]
            })
        }),
        path("digest", "/tidemark.v1.Data/DigestRanges", &|row| {
            request!(DigestRequest {
                ranges: vec![from(row)]
            })
        }),
        path("Flight", "/arrow.flight.protocol.FlightService/DoGet", &|row| {
            let command = json!({"table": LARGE, "form": "long", "start": large_key(row)});
            Ticket::new(command.to_string()).encode_to_vec()
        }),
        path("changes", "/tidemark.v1.Data/ReadChanges", &|_| {
            request!(ReadChangesRequest {
                start: Some(Start::FromMicros(0)),
                heal_gaps: true
            })
        }),
        path("backup", "/tidemark.v1.Data/ReadBackupPage", &|row| {
            request!(ReadBackupPageRequest {
                table_id: table.id,
                revision: table.revision,
                range: Some(from(row)),
                full: true
            })
        }),
        path("verify", "/tidemark.v1.Replication/VerifyReplication", &|row| {
            request!(VerifyReplicationRequest {
                peer: peer.to_owned(),
                rows: Some(from(row))
            })
        }),
    ]
}

/// Sends all requests at once and reads no response. Returns the node's peak in MiB.
async fn stall(victim: &Victim, paths: &[ReadPath]) -> Result<u64> {
    let mut calls = Vec::new();
    for path in paths {
        for request in &path.requests {
            // The window lets the first small messages through, so that a stream gets as far as the cells.
            let caller = victim.caller_with_window(64 << 10).await?;
            calls.push(async move { (caller.call(path.method, "identity", request).await, caller) });
        }
    }
    let mut calling = std::pin::pin!(join_all(calls));
    let mut unread = None;
    let mut peak_mib = 0;
    let mut level_samples = 0;
    while level_samples < LEVEL_SAMPLES {
        tokio::select! {
            responses = &mut calling, if unread.is_none() => unread = Some(responses),
            () = tokio::time::sleep(SAMPLE_INTERVAL) => {}
        }
        let mib = victim.anonymous_memory_mib()?;
        if unread.is_some() && mib <= peak_mib {
            level_samples += 1;
        } else {
            level_samples = 0;
        }
        peak_mib = peak_mib.max(mib);
    }
    Ok(peak_mib)
}

/// Shows that the path's request is legal, and that the node has released what the slow readers held.
async fn ensure_served(victim: &Victim, path: &ReadPath) -> Result<()> {
    let request = &path.requests[0];
    wait_for(path.name, TIMEOUT, || async {
        // A change stream has no end.
        if path.name == "changes" {
            let caller = victim.caller_with_window(2 * MIB as u32).await?;
            let mut messages = caller.call(path.method, "identity", request).await?.into_body();
            let mut bytes = 0;
            while bytes < LARGE_ROWS * VALUE_BYTES_MAX / 2 {
                let data = messages.data().await.context("the stream has ended")??;
                messages.flow_control().release_capacity(data.len())?;
                bytes += data.len();
            }
            return Ok(Some(()));
        }
        let message = Bytes::from([&prefix(request.len())[..], request].concat());
        let (code, text) = victim.exchange(path.method, message).await?;
        ensure!(code == 0, "{code}: {text}");
        Ok(Some(()))
    })
    .await
}
