//! A faulty device, and the slips of an operator, do no lasting harm.

use anyhow::{Context, Result, ensure};
use std::io::Write;
use std::process::{Command, Stdio};
use tidemark_client::{RowMutation, Table, Timestamp};
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_harness::{NodeSpec, WorldOptions};
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};

async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<String> {
    cluster.cli(region)?.ok(&Vec::from_iter(line.split(' '))).await
}

/// Runs a command that must fail, and returns its messages.
async fn refusal(cluster: &TestCluster, line: &str) -> Result<String> {
    let output = cluster.cli(0)?.run(&Vec::from_iter(line.split(' '))).await?;
    ensure!(output.code != 0, "{line}: {output:?}");
    Ok(output.stderr)
}

async fn invent_names(table: &Table, row: &str) -> Result<()> {
    let mut junk = RowMutation::new(row);
    for number in 0..5_000 {
        junk = junk.put("m", format!("junk-{number}"), Timestamp::now(), "text");
    }
    table.mutate_row(junk).await?;
    Ok(())
}

async fn typed_columns(cluster: &TestCluster, region: usize) -> Result<String> {
    run(cluster, region, "table columns fleet --types").await
}

/// INV-169
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invented_names_fail_no_write_and_give_their_place_back_in_both_regions() {
    run_test(async {
        let mut cluster = TestCluster::start(WorldOptions::two(1)).await?;
        cluster.add_peers().await?;
        // A name keeps its type for as long as an undo could bring its cells back.
        run(
            &cluster,
            0,
            "table create fleet --family m:type=float64,auto-types=true --history 1s",
        )
        .await?;
        run(&cluster, 0, "replication enable fleet --peer west").await?;
        let table = cluster.clients[0].table("fleet");
        invent_names(&table, "faulty").await?;
        for row in ["d1", "d2"] {
            table.put(row, "m", "door", Timestamp::now(), true).await?;
        }
        ensure!(typed_columns(&cluster, 0).await?.contains("m:door"));
        let health = cluster.cli(0)?.run(&["cluster", "health"]).await?;
        ensure!(health.stdout.contains("COLUMN_TYPES_SCARCE"), "{health:?}");
        ensure!(refusal(&cluster, "export fleet --wide").await?.contains("faulty"));

        // With a second faulty row, the names take all the room.
        invent_names(&table, "faulty-too").await?;
        table.put("d1", "m", "state", Timestamp::now(), "open").await?;
        ensure!(run(&cluster, 0, "get fleet d1").await?.contains("open"));
        run(&cluster, 0, "table alter fleet --set-family m:type.junk-1=none").await?;
        ensure!(!typed_columns(&cluster, 0).await?.contains("m:junk-1\""));

        run(&cluster, 0, "delete fleet --prefix faulty --yes").await?;
        // The passes become frequent only now. Otherwise, two of them could fall between a type and its first value.
        let owner = cluster.world.regions[0].node(1)?;
        owner.kill()?;
        owner.add_environment([("TIDEMARK_STORAGE__GC_INTERVAL".into(), "1s".into())]);
        owner.start()?;
        for region in [0, 1] {
            wait_for("the unused names to go", TIMEOUT, || async {
                let listed = typed_columns(&cluster, region).await?;
                let remaining = listed.matches("m:junk-").count();
                ensure!(listed.contains("m:door"), "region {region} has no type for m:door");
                ensure!(remaining == 0, "region {region} still has {remaining} invented names");
                Ok(Some(()))
            })
            .await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_device_that_invents_a_name_for_each_message_stops_changing_the_schema() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(
            &cluster,
            0,
            "table create fleet --family m:type=float64,auto-types=true",
        )
        .await?;
        let table = cluster.clients[0].table("fleet");
        for number in 0..140 {
            let name = format!("junk-{number}");
            table.put("faulty", "m", name, Timestamp::now(), true).await?;
        }
        table.put("healthy", "m", "door", Timestamp::now(), true).await?;
        let listed = typed_columns(&cluster, 0).await?;
        ensure!(listed.contains("m:door"), "{listed}");
        ensure!(listed.matches("m:junk-").count() == 128, "{listed}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_load_names_the_busiest_principal_and_row() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, 0, "table create fleet --family m:type=float64").await?;
        let table = cluster.clients[0].table("fleet");
        for number in 0..20 {
            for row in ["flooding".to_owned(), format!("calm-{number}")] {
                table.put(row, "m", "v", Timestamp::now(), 1.5).await?;
            }
        }
        let writers = run(&cluster, 0, "cluster status --load --writers").await?;
        ensure!(
            writers.contains("anonymous@") && writers.contains("flooding"),
            "{writers}"
        );
        ensure!(!writers.contains("calm"), "{writers}");
        Ok(())
    })
    .await;
}

/// INV-171
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_founds_a_region_only_as_a_seed_and_exits_beside_another_region() {
    run_test(async {
        let mut cluster = TestCluster::one(1, "").await?;
        let root = cluster.world.root().to_owned();
        let east = &mut cluster.world.regions[0];
        let id = east.add_node(&root)?;
        let join = vec![east.node(1)?.spec().grpc.clone()];
        let node = east.node(id)?;
        let forgetful = NodeSpec {
            join: Vec::new(),
            seeds: Vec::new(),
            ..node.spec().clone()
        };
        node.reconfigure(forgetful.clone())?;
        node.start()?;
        ensure!(!node.wait_exit(TIMEOUT)?.success() && node.log_tail(5).contains("--join"));

        node.reconfigure(NodeSpec {
            seeds: vec![(id, forgetful.grpc.clone())],
            ..forgetful.clone()
        })?;
        node.start()?;
        east.wait_ready(TIMEOUT).await?;
        let node = east.node(id)?;
        node.kill()?;
        node.reconfigure(NodeSpec { join, ..forgetful })?;
        node.start()?;
        ensure!(!node.wait_exit(TIMEOUT)?.success() && node.log_tail(20).contains("another region"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_deletes_cells_is_estimated_or_refused() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, 0, "table create fleet --family m:type=float64").await?;
        for age in ["-1m", "-1h", "-2h"] {
            run(&cluster, 0, &format!("put fleet d1 m:v=1 --timestamp {age}")).await?;
        }
        let asked = refusal(&cluster, "table alter fleet --set-family m:ttl=6m").await?;
        ensure!(
            asked.contains("6 minutes") && asked.contains("2 of its 3 cells"),
            "{asked}"
        );
        let asked = refusal(&cluster, "table alter fleet --set-family m:max-versions=1").await?;
        ensure!(asked.contains("cannot be undone"), "{asked}");

        refusal(
            &cluster,
            "rollup create hourly --from fleet --every 1h --by nothing:site",
        )
        .await?;
        ensure!(!run(&cluster, 0, "table list").await?.contains("hourly"));
        run(&cluster, 0, "rollup create hourly --from fleet --every 1h").await?;
        ensure!(run(&cluster, 0, "table describe fleet").await?.contains("hourly"));
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_export_of_a_retyped_column_can_be_imported() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, 0, "table create fleet --family m:type=float64,type.s=string").await?;
        run(
            &cluster,
            0,
            "put fleet d1 m:valve=0.5 m:starts=1.5 m:s=007 --timestamp -3h",
        )
        .await?;
        run(&cluster, 0, "put fleet d1 m:valve=1 m:starts=2 --timestamp -2h").await?;
        let retype = "table alter fleet --set-family m:type.valve=bool+float64,type.starts=int64+float64,\
                      type.s=float64+string";
        run(&cluster, 0, retype).await?;
        run(&cluster, 0, "put fleet d1 m:valve=true m:starts=3 --timestamp -1h").await?;
        let before = run(&cluster, 0, "scan fleet").await?;
        let directory = cluster.world.root().display();
        for (name, flags) in [
            ("a.csv", ""),
            ("a.jsonl", ""),
            ("a.parquet", ""),
            ("wide.csv", " --wide"),
            ("wide.parquet", " --wide"),
        ] {
            run(&cluster, 0, &format!("export fleet --to {directory}/{name}{flags}")).await?;
            run(&cluster, 0, "delete fleet d1").await?;
            run(&cluster, 0, &format!("import {directory}/{name} --table fleet")).await?;
            let after = run(&cluster, 0, "scan fleet").await?;
            ensure!(after == before, "{name}: {after}, not {before}");
        }
        refusal(&cluster, "put fleet d1 m:valve=0.5").await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_import_writes_while_its_pipe_stays_open() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        run(&cluster, 0, "table create fleet --family m:type=float64").await?;
        let address = cluster.world.regions[0].addresses().join(",");
        for (row, header, record) in [
            ("csv", "row,timestamp,v\n", "csv,2026-03-01T12:00:0NZ,1.5\n"),
            (
                "json",
                "",
                "{\"row\":\"json\",\"timestamp\":\"2026-03-01T12:00:0NZ\",\"m:v\":1.5}\n",
            ),
        ] {
            let mut import = Command::new(binary("tidemark")?)
                .args(["--address", &address, "import", "-", "--table", "fleet", "--create"])
                .stdin(Stdio::piped())
                .spawn()?;
            let mut pipe = import.stdin.take().context("no pipe")?;
            pipe.write_all(header.as_bytes())?;
            for count in 1..=2 {
                pipe.write_all(record.replace('N', &count.to_string()).as_bytes())?;
                wait_for("the record", TIMEOUT, || async {
                    let cells = run(&cluster, 0, &format!("scan fleet --prefix {row}")).await?;
                    Ok((cells.lines().count() == count).then_some(()))
                })
                .await?;
            }
            drop(pipe);
            ensure!(import.wait()?.success());
        }
        Ok(())
    })
    .await;
}
