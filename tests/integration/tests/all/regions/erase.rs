//! `table erase` leaves no byte of a deleted row in any node's directory, or says why not (INV-150 to INV-152).

use super::{EAST, WEST, active_passive, eventually};
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidemark_client::{ScanRequest, Timestamp};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_harness::schema::META;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};
use tidemark_integration::scan::cells_matching;
use tidemark_proto::v1::{self, data_client::DataClient, mutation::Mutation};

/// No four bytes repeat, so LZ4 stores the first occurrence in a block as it is.
const ROW: &str = "device-5-Qx7vLk2ZpW9dHs4Y";
const READING: &str = "Jr8cTn3BfU6mEa1GyK5oVi0X";
const OWNER: &str = "Nw2hRz7PgD4sMb9CuF3tLq6A";
/// A search that cannot find this is blind.
const KEPT: &str = "Zk4yHe8WcS1nBv5TjO7xGd2R";
const ERASE: [&str; 5] = ["table", "erase", TABLE, ROW, "--yes"];
const ZSTD_MAGIC: [u8; 4] = [0x28, 0xb5, 0x2f, 0xfd];

fn put(family: &str, micros: i64, data: v1::put::Data) -> Mutation {
    Mutation::Put(v1::Put {
        family: family.into(),
        qualifier: "v".into(),
        timestamp: Some(micros),
        data: Some(data),
    })
}

fn cells(reading: &str, owner: &str) -> Vec<Mutation> {
    let now = Timestamp::now().as_micros();
    let readings = (0..20).map(|n| {
        put(
            FAMILY,
            now - n * 300_000,
            v1::put::Data::Value(reading.to_owned().into()),
        )
    });
    (readings.chain([put(META, now, v1::put::Data::StringValue(owner.to_owned()))])).collect()
}

/// Writes [`ROW`] between two others. A request ID has the first and last key, and would delay the erasure by 2 min.
async fn write(cluster: &TestCluster, mutations: Vec<Mutation>) -> Result<()> {
    let row = |(row, mutations): (&str, Vec<Mutation>)| v1::RowMutation {
        row: row.to_owned().into(),
        mutations: Vec::from_iter(mutations.into_iter().map(|it| v1::Mutation { mutation: Some(it) })),
        ..Default::default()
    };
    let rows = [
        ("device-0", cells(KEPT, KEPT)),
        (ROW, mutations),
        ("device-9", cells(KEPT, KEPT)),
    ];
    let request = v1::WriteRequest {
        table: TABLE.into(),
        rows: rows.map(row).into(),
        ..Default::default()
    };
    let address = format!("http://{}", cluster.world.regions[EAST].addresses()[0]);
    wait_for("a write", TIMEOUT, || async {
        let response = DataClient::connect(address.clone())
            .await?
            .write(request.clone())
            .await?;
        Ok(response.into_inner().failures.is_empty().then_some(()))
    })
    .await
}

async fn delete(cluster: &TestCluster) -> Result<()> {
    write(cluster, vec![Mutation::DeleteFromRow(v1::DeleteFromRow::default())]).await
}

async fn run(cluster: &TestCluster, line: &str) -> Result<String> {
    eventually(&cluster.cli(EAST)?, &line.split(' ').collect::<Vec<_>>()).await
}

/// The bytes of a file, followed by the content of every zstd frame in it.
fn expanded(path: &Path) -> Vec<u8> {
    // A running node may have removed it.
    let stored = std::fs::read(path).unwrap_or_default();
    let mut all = stored.clone();
    for (at, _) in stored.windows(4).enumerate().filter(|(_, bytes)| **bytes == ZSTD_MAGIC) {
        let _ = zstd::Decoder::new(&stored[at..]).and_then(|frame| frame.single_frame().read_to_end(&mut all));
    }
    all
}

/// The files that have the last 12 bytes of one of the texts. RocksDB omits the start of a key that repeats.
fn search(path: &Path, texts: &[&str]) -> BTreeSet<PathBuf> {
    if let Ok(entries) = path.read_dir() {
        return entries
            .flatten()
            .flat_map(|entry| search(&entry.path(), texts))
            .collect();
    }
    let content = expanded(path);
    let content = String::from_utf8_lossy(&content);
    let is_found = texts.iter().any(|text| content.contains(&text[text.len() - 12..]));
    BTreeSet::from_iter(is_found.then(|| path.to_owned()))
}

fn data_dirs(cluster: &TestCluster) -> Vec<PathBuf> {
    let nodes = cluster.world.regions.iter().flat_map(|region| &region.nodes);
    nodes.map(|node| node.data_dir()).collect()
}

/// The control: every node has the key in each of these kinds of file, and both values somewhere.
fn ensure_stored(cluster: &TestCluster, kinds: &[&str]) -> Result<()> {
    for dir in data_dirs(cluster) {
        let found = search(&dir, &[ROW]);
        for kind in kinds {
            let is_kind = |path: &PathBuf| path.to_string_lossy().contains(kind);
            ensure!(found.iter().any(is_kind), "no {kind} has the key: {found:?}");
        }
        for value in [READING, OWNER] {
            ensure!(!search(&dir, &[value]).is_empty(), "{} lacks {value}", dir.display());
        }
    }
    Ok(())
}

async fn erase_and_search(cluster: &TestCluster) -> Result<()> {
    let kept = || async { cells_matching(&cluster.table(EAST), ScanRequest::prefix("device-")).await };
    let before = kept().await?;
    let output = cluster.cli(EAST)?.run(&ERASE).await?;
    ensure!(output.code == 0 && output.stderr.contains("backups"), "{output:?}");
    for dir in data_dirs(cluster) {
        let found = search(&dir, &[ROW, READING, OWNER]);
        ensure!(found.is_empty(), "INV-150, INV-151: the row is still in {found:?}");
        ensure!(!search(&dir, &[KEPT]).is_empty(), "the search is blind");
    }
    ensure!(kept().await? == before, "other rows have changed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erased_row_is_in_no_file_of_either_region() {
    run_test(async {
        let cluster = active_passive(WorldOptions::two(1)).await?;
        let cli = cluster.cli(EAST)?;
        run(&cluster, "table alter telemetry --history 1h").await?;
        write(&cluster, cells(READING, OWNER)).await?;
        cli.rejected(&ERASE, 1, &["has cells", ROW]).await?;
        delete(&cluster).await?;
        cluster.wait_caught_up().await?;
        cli.rejected(&ERASE[..4], 2, &["can be undone any more", "window of 1h"])
            .await?;
        // The other row is not deleted, so the history must not be given up.
        let both = [&ERASE[..], &["device-9"]].concat();
        cli.rejected(&both, 1, &["device-9 has cells"]).await?;
        // The right child shares the files that have the row.
        run(&cluster, "table split telemetry --at device-7").await?;
        ensure_stored(&cluster, &[".seg"])?;
        wait_for("the check to pass", TIMEOUT, || async {
            Ok((cli.run(&ERASE[..4]).await?.code == 2).then_some(()))
        })
        .await?;
        erase_and_search(&cluster).await?;
        cluster.wait_equal().await?;
        // INV-182
        for client in &cluster.clients {
            let window = client.admin().get_table(TABLE).await?.history_window;
            ensure!(window == Some(Duration::from_secs(3_600)), "{window:?}");
        }

        let output = cluster
            .cli(WEST)?
            .run(&["table", "erase", TABLE, "device-7", "--yes"])
            .await?;
        ensure!(
            output.code == 5 && output.stderr.contains("device-7 is a split key"),
            "{output:?}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn erasing_needs_every_node_and_survives_a_crash() {
    run_test(async {
        let mut cluster = TestCluster::one(3, "").await?;
        cluster.create(&["m"]).await?;
        write(&cluster, cells(READING, OWNER)).await?;
        // A stop flushes only what a follower has applied.
        for _ in 0..5 {
            cluster.world.regions[EAST].stop_all(Duration::from_secs(30))?;
            cluster.world.start_all().await?;
            if ensure_stored(&cluster, &[".sst"]).is_ok() {
                break;
            }
            cells_matching(&cluster.table(EAST), ScanRequest::prefix("device-")).await?;
        }
        cluster.world.regions[EAST].node(3)?.kill()?;
        delete(&cluster).await?;
        ensure_stored(&cluster, &[".seg", ".sst"])?;
        let running = cluster.world.regions[EAST].running_addresses();
        let cli = tidemark_integration::command::Tidemark::new(&running)?;
        cli.rejected(&ERASE, 3, &["not erased", "every node"]).await?;

        cluster.world.regions[EAST].node(3)?.start()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        wait_for("the check to pass", TIMEOUT, || async {
            Ok((cli.run(&ERASE[..4]).await?.code == 2).then_some(()))
        })
        .await?;
        erase_and_search(&cluster).await?;

        // The rewritten log must recover, and must not bring the row back.
        let before = cells_matching(&cluster.table(EAST), ScanRequest::prefix("device-")).await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.start_all().await?;
        ensure!(cells_matching(&cluster.table(EAST), ScanRequest::prefix("device-")).await? == before);
        for dir in data_dirs(&cluster) {
            ensure!(search(&dir, &[ROW, READING, OWNER]).is_empty());
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_log_delays_an_erasure_until_it_is_trimmed() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        cluster.create(&[]).await?;
        run(&cluster, "table alter telemetry --changes 1h").await?;
        write(&cluster, cells(READING, OWNER)).await?;
        delete(&cluster).await?;
        // A stop writes the log to a file.
        cluster.world.regions[EAST].stop_all(Duration::from_secs(30))?;
        cluster.world.start_all().await?;
        let cli = cluster.cli(EAST)?;
        cli.rejected(&ERASE, 1, &["change log", "--changes"]).await?;
        run(&cluster, "table alter telemetry --changes 1s --yes").await?;
        wait_for("the log to be trimmed", TIMEOUT, || async {
            Ok((cli.run(&ERASE[..4]).await?.code == 2).then_some(()))
        })
        .await?;
        erase_and_search(&cluster).await
    })
    .await;
}

/// INV-182
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_erasure_is_confirmed_only_if_no_rollup_has_the_key() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let cli = cluster.cli(EAST)?;
        let dir = tempfile::tempdir()?;
        let file = dir.path().join("meters.csv");
        // The buckets of these readings are final, so they outlive a delete.
        let time = Timestamp::now().as_micros() / 1_000_000 - 3 * 86_400;
        std::fs::write(
            &file,
            format!("row,time,kwh\nmeter-1,{time},1\nmeter-2,{time},2\nmeter-3,{time},3\n"),
        )?;
        for line in [
            "table create meters --family m:type=float64,ttl=30d",
            &format!("import {} --table meters --time-unit s", file.display()),
            "rollup create by_meter --from meters --every 1h --by-prefix 7 --ttl 730d",
            "rollup create total --from meters --every 1h --ttl 730d",
            "delete meters meter-2",
        ] {
            run(&cluster, line).await?;
        }
        let erase = ["table", "erase", "meters", "meter-2", "--yes"];
        let output = cli.run(&erase).await?;
        ensure!(output.code == 5 && !output.stderr.contains("confirmed"), "{output:?}");
        ensure!(output.stderr.contains("rollup by_meter") && output.stderr.contains("meter-2 has cells"));

        run(&cluster, "delete by_meter meter-2").await?;
        let output = cli.run(&erase).await?;
        ensure!(
            output.code == 0 && output.stderr.contains("log of meters, by_meter, total"),
            "{output:?}"
        );
        for (table, row) in [("by_meter", "meter-1"), ("total", "all")] {
            ensure!(
                cluster.clients[EAST].table(table).get(row).await?.is_some(),
                "{table} lacks {row}"
            );
        }
        Ok(())
    })
    .await;
}
