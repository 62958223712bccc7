//! `replication verify` finds and repairs what two survivors of a lost region have received differently (INV-52).
//! It also continues an interrupted run.

use super::{EAST, WEST, expect_rows, put_rows};
use anyhow::ensure;
use serde_json::Value;
use std::process::Stdio;
use tidemark_client::{StreamState, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{RegionSpec, WorldOptions};
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};

const NORTH: usize = 2;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_names_and_repairs_the_rows_that_one_survivor_lacks() {
    run_test(async {
        let mut options = WorldOptions::two(1);
        options.regions.push(RegionSpec {
            name: "north".into(),
            id: 3,
            nodes: 1,
        });
        let mut cluster = TestCluster::start(options).await?;
        cluster.replicate(&["m"]).await?;
        for (local, remote) in [(WEST, NORTH), (NORTH, WEST), (EAST, NORTH), (NORTH, EAST)] {
            let addresses = cluster.world.regions[remote].addresses();
            cluster.add_peer(local, remote, addresses).await?;
        }
        let (east, west, north) = (cluster.cli(EAST)?, cluster.cli(WEST)?, cluster.cli(NORTH)?);
        let replication =
            |verb, peer, more: &[&'static str]| [&["replication", verb, TABLE, "--peer", peer], more].concat();
        let verify = |more| replication("verify", "west", more);
        cluster.wait_caught_up().await?;
        east.ok(&replication("enable", "north", &[])).await?;
        put_rows(&cluster.table(EAST), "shared-", 5).await?;
        wait_for("the regions to be verified", TIMEOUT, || async {
            east.ok(&verify(&[])).await.map(Some)
        })
        .await?;

        north.ok(&replication("pause", "west", &[])).await?;
        wait_for("the stream to stop", TIMEOUT, || async {
            let links = cluster.clients[NORTH]
                .admin()
                .replication_status(Some(TABLE), true)
                .await?;
            let streams = links
                .iter()
                .filter(|link| link.peer == "west")
                .flat_map(|link| &link.streams);
            Ok((streams.filter(|stream| stream.state() == StreamState::Paused).count() == 2).then_some(()))
        })
        .await?;
        north.rejected(&verify(&[]), 3, &["paused", "resume"]).await?;
        put_rows(&cluster.table(NORTH), "lost-", 3).await?;
        wait_for("east to receive the rows", TIMEOUT, || async {
            expect_rows(&cluster.table(EAST), "lost-", 3).await.map(Some)
        })
        .await?;
        cluster.world.regions[NORTH].kill_all()?;
        for survivor in [&east, &west] {
            let disable = replication("disable", "north", &["--local-only", "--yes"]);
            survivor.ok(&disable).await?;
        }

        let output = east.run(&verify(&["--limit", "2"])).await?;
        let records = output.stdout.lines().map(serde_json::from_str);
        let records: Vec<Value> = records.collect::<Result<_, _>>()?;
        ensure!(output.code == 1 && records.len() == 2, "{output:?}");
        let first = &records[0];
        ensure!(
            first["row"] == "lost-0000" && first["difference"] == "missing",
            "{first}"
        );
        ensure!(output.stderr.contains("3 cells in 3 rows"), "{output:?}");
        east.ok(&verify(&["--prefix", "shared-"])).await?;

        east.rejected(&verify(&["--repair", "--from", "east"]), 2, &["--yes"])
            .await?;
        let repair = replication("verify", "east", &["--repair", "--from", "east", "--yes"]);
        west.ok(&repair).await?;
        expect_rows(&cluster.table(WEST), "lost-", 3).await?;
        east.ok(&verify(&[])).await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_verify_of_a_time_range_continues_after_a_restart_and_a_split() {
    run_test(async {
        // More tablets than a call compares at a time, so that the first call cannot finish.
        let splits = ["b", "c", "d", "e", "f"];
        let mut cluster = TestCluster::two(1).await?;
        cluster.replicate(&splits).await?;
        // No other cell of the table is in the future.
        let since_micros = Timestamp::now().as_micros() + 30_000_000;
        for row in ["a", "b", "c", "d", "e", "f", "x"] {
            for micros in [since_micros - 1, since_micros] {
                let timestamp = Timestamp::from_micros(micros);
                cluster
                    .table(EAST)
                    .put(row, FAMILY, "q", timestamp, "v".repeat(1_000))
                    .await?;
            }
        }
        let location = tempfile::tempdir()?;
        let command = format!(
            "replication verify --all --since {since_micros}us --progress {}",
            location.path().display()
        );
        let command = Vec::from_iter(command.split(' '));
        let saved_files = || {
            let names = location.path().read_dir()?.flatten().map(|file| file.path());
            anyhow::Ok(
                names
                    .filter(|name| name.extension().is_some_and(|extension| extension == "json"))
                    .count(),
            )
        };

        cluster.wait_caught_up().await?;
        let mut slow = tokio::process::Command::new(binary("tidemark")?)
            .env_clear()
            .args(["--address", &cluster.world.regions[EAST].addresses().join(",")])
            .args(&command)
            .args(["--rate", "1B"])
            .stdin(Stdio::null())
            .kill_on_drop(true)
            .spawn()?;
        wait_for("the progress to be saved", TIMEOUT, || async {
            Ok((saved_files()? == 1).then_some(()))
        })
        .await?;
        ensure!(slow.try_wait()?.is_none(), "the rate has not slowed the run");
        slow.kill().await?;

        let east = cluster.cli(EAST)?;
        east.ok(&["table", "split", TABLE, "--at", "m"]).await?;
        let region = &mut cluster.world.regions[EAST];
        region.kill_all()?;
        region.start_all()?;
        region.wait_ready(TIMEOUT).await?;

        let output = east.run(&command).await?;
        let fragments = [
            "continuing",
            "compared 7 cells",
            "equal in east and west for timestamps since",
            "run that began",
        ];
        ensure!(
            output.code == 0 && fragments.iter().all(|text| output.stderr.contains(text)),
            "{output:?}"
        );
        ensure!(saved_files()? == 0, "a finished run has left its progress");
        Ok(())
    })
    .await;
}
