//! The settings of a new table protect its cells, and a backup keeps them.

use super::Fixture;
use anyhow::{Result, ensure};
use serde_json::{Value as Json, json};
use std::time::Duration;
use tidemark_client::{Family, Filter, Reason, RowMutation, TableSpec, Timestamp, ValueType};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::{CommandOutput, Tidemark};

async fn run(cli: &Tidemark, line: &str) -> Result<CommandOutput> {
    cli.run(&Vec::from_iter(line.split(' '))).await
}

async fn ok(cli: &Tidemark, line: &str) -> Result<String> {
    cli.ok(&Vec::from_iter(line.split(' '))).await
}

async fn rejected(cli: &Tidemark, line: &str, fragment: &str) -> Result<()> {
    cli.rejected(&Vec::from_iter(line.split(' ')), 1, &[fragment]).await
}

/// The description of a table, without what differs between tables with equal settings.
async fn settings(cli: &Tidemark, table: &str) -> Result<Json> {
    let mut description: Json = serde_json::from_str(&ok(cli, &format!("table describe {table}")).await?)?;
    for field in ["table", "revision", "history_id", "peers", "rollups"] {
        description[field] = Json::Null;
    }
    if let Some(families) = description["families"].as_array_mut() {
        families.sort_by_key(Json::to_string);
    }
    Ok(description)
}

/// INV-177
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_table_gets_the_defaults_unless_it_names_settings() {
    run_test(async {
        let f = Fixture::start().await?;
        for (table, flags, expected) in [
            ("series", "m:type=float64", json!(["10m", "1d", null])),
            ("plain", "m", json!(["10m", null, null])),
            ("none", "m:type=float64 --history none", json!(["10m", null, null])),
            ("named", "m --history 2h --changes 6h", json!(["10m", "2h", "6h"])),
        ] {
            f.ok(&format!("table create {table} --family {flags}")).await?;
            f.ok(&format!("table create {table} --family {flags} --if-not-exists"))
                .await?;
            let found = settings(&f.cli, table).await?;
            let found = json!([found["max_future"], found["history"], found["changes"]]);
            ensure!(found == expected, "{table}: {found}");
        }
        rejected(&f.cli, "table create long --family m --history 31d", "30 days").await?;

        // A table that is younger than its new window loses nothing.
        f.ok("table alter series --history 1h").await?;
        ensure!(run(&f.cli, "table alter series --history none").await?.code == 2);

        f.ok("table alter none --max-future 1d --add-family _drill").await?;
        let again = "table create none --family m:type=float64 --if-not-exists";
        f.ok(again).await?;
        for named in ["--history 24h", "--changes 1h", "--max-future 10m"] {
            rejected(&f.cli, &format!("{again} {named}"), "TABLE_MISMATCH").await?;
        }

        let admin = f.cluster.clients[0].admin();
        let spec = TableSpec::new("bench", [Family::typed("m", ValueType::Float64)]);
        let bench = admin.create_table(spec.benchmark(true)).await?;
        ensure!(bench.is_benchmark && bench.history_window.is_none(), "{bench:?}");
        f.ok("rollup create hourly --from series --every 1h --no-wait").await?;
        ensure!(admin.get_table("hourly").await?.history_window.is_none());
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_window_undoes_a_delete_and_allows_a_confirmed_drop() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create t --family m:type=float64 --family old").await?;
        f.ok("put t pump m:v=1").await?;
        f.ok("delete t pump").await?;
        for change in ["--drop-family old", "--set-family m:ttl=1d,max-versions=9"] {
            let altered = run(&f.cli, &format!("table alter t {change} --yes")).await?;
            ensure!(altered.code == 0, "{altered:?}");
            ensure!(altered.stderr.contains("cannot be undone"), "{altered:?}");
        }
        // The window of a new table reaches back before its creation.
        f.ok("undo t --from -1h").await?;
        ensure!(f.cluster.clients[0].table("t").get("pump").await?.is_some());
        let dropped = run(&f.cli, "table drop t --yes").await?;
        ensure!(dropped.code == 0, "{dropped:?}");
        ensure!(dropped.stderr.contains("cannot be undone"), "{dropped:?}");

        f.ok("table create t --family m:type=float64").await?;
        f.cluster.clients[0].admin().drop_table("t").await?;
        Ok(())
    })
    .await;
}

/// INV-176
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clock_that_is_ahead_hides_no_later_write() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create state --family s:type=float64,max-versions=1")
            .await?;
        let table = f.cluster.clients[0].table("state");
        for ahead_ms in [72_000_000, 300_000, 900, 5] {
            let wrong = Timestamp::now() + Duration::from_millis(ahead_ms);
            let written = table.mutate_row(RowMutation::new("pump").put("s", "v", wrong, -1.0));
            let reason = written.await.err().map(|error| error.reason());
            let expected = (ahead_ms > 1_000).then_some(Reason::TimestampInvalid);
            ensure!(reason == expected, "{ahead_ms} ms ahead: {reason:?}");

            let right = Timestamp::now();
            table
                .mutate_row(RowMutation::new("pump").put("s", "v", right, 1.0))
                .await?;
            let stored = table.get_filtered("pump", Filter::new().timestamps(right..)).await?;
            let timestamps = Vec::from_iter(stored.iter().flat_map(|row| &row.cells).map(|cell| cell.timestamp));
            ensure!(timestamps == [right], "{ahead_ms} ms ahead: {stored:?}");
        }
        f.ok("table alter state --max-future 23h --add-family later").await?;
        for (change, warning) in [
            (
                "--set-family later:max-versions=1",
                "later may have cells that are up to 23h ahead",
            ),
            ("--max-future 1d", "family s then accepts timestamps from the future"),
        ] {
            let asked = run(&f.cli, &format!("table alter state {change}")).await?;
            ensure!(asked.code == 2 && asked.stderr.contains(warning), "{asked:?}");
        }
        f.ok("table alter state --max-future 1d --yes").await?;
        f.ok("put state forecast s:v=1 --timestamp +20h").await.map(drop)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_table_has_the_settings_of_the_original() {
    run_test(async {
        let f = Fixture::start().await?;
        let backups = f.cluster.world.root().join("backups").display().to_string();
        for line in [
            "table create all --family m:type=float64,ttl=30d --history 3h --changes 6h --local --precision ms",
            "table alter all --max-rpo 30s --on-max-rpo throttle --max-future 1h",
            "table create none --family m:type=float64 --history none",
            "put none pump m:v=1 --timestamp -2h",
            "rollup create hourly --from none --every 1h --by-prefix 2",
        ] {
            f.ok(line).await?;
        }
        let restore = |table: &str| format!("backup restore --from {backups} --source {table} --table");
        for table in ["all", "none", "hourly"] {
            f.ok(&format!("backup create {table} --to {backups}")).await?;
            f.ok(&format!("{} {table}2", restore(table))).await?;
            let restored = settings(&f.cli, &format!("{table}2")).await?;
            ensure!(restored == settings(&f.cli, table).await?, "{restored}");
        }
        f.ok("rollup wait hourly2").await?;

        // The rollup keeps its definition without its source, and does not read another table of that name.
        for table in ["hourly", "hourly2", "none"] {
            f.ok(&format!("table drop {table} --yes")).await?;
        }
        f.ok("table create none --family m:type=float64").await?;
        f.ok(&format!("{} hourly", restore("hourly"))).await?;
        let health = run(&f.cli, "cluster health").await?;
        ensure!(health.stdout.contains("rollup create hourly --from none"), "{health:?}");

        let part = run(&f.cli, &format!("{} part --prefix pu", restore("hourly"))).await?;
        ensure!(part.code == 0 && part.stderr.contains("is not updated"), "{part:?}");
        ensure!(settings(&f.cli, "part").await?["rollup"].is_null());
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_can_name_single_rows() {
    run_test(async {
        let f = Fixture::start().await?;
        let backups = f.cluster.world.root().join("backups").display().to_string();
        f.ok("table create t --family m:type=float64 --family meta --split-at q")
            .await?;
        for row in ["pump-1", "pump-10", "pump-2", "pump-3", "valve-1"] {
            f.ok(&format!("put t {row} m:v=1 meta:site=oslo")).await?;
            f.ok(&format!("put t {row} m:v=2 --timestamp -3d")).await?;
        }
        f.ok(&format!("backup create t --to {backups}")).await?;
        let rows = "--row valve-1 --row pump-1 --row pump-3 --row pump-1 --row absent";
        let restored = run(&f.cli, &format!("backup restore --from {backups} --table some {rows}")).await?;
        ensure!(restored.code == 0, "{restored:?}");
        ensure!(restored.stderr.contains("only 3 of the 4 rows"), "{restored:?}");
        let expected = f.ok(&format!("export t {rows}")).await?;
        ensure!(expected.matches("pump-1").count() == 3, "{expected}");
        ensure!(f.ok("export some").await? == expected);
        ensure!(settings(&f.cli, "some").await?["tablets"] == 2);
        Ok(())
    })
    .await;
}

/// Waits until health reports exactly these tables as unreplicated.
async fn wait_unreplicated(cluster: &TestCluster, expected: &[&str]) -> Result<()> {
    wait_for("health to name the unreplicated tables", TIMEOUT, || async {
        let mut problems = cluster.clients[0].admin().health().await?.problems;
        problems.retain(|problem| problem.kind == "TABLE_UNREPLICATED");
        let named = Vec::from_iter(problems.iter().map(|problem| problem.object.as_str()));
        ensure!(named == expected, "{named:?}");
        Ok(Some(()))
    })
    .await
}

/// INV-178
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn health_names_each_table_that_is_neither_replicated_nor_local() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        let east = cluster.cli(0)?;
        ok(&east, "table create forgotten --family m").await?;
        let flags = "--history 3h --changes 6h --max-future 1h --precision ms --local";
        ok(&east, &format!("table create t --family m:type=float64 {flags}")).await?;
        wait_unreplicated(&cluster, &[]).await?;
        cluster.add_peers().await?;
        wait_unreplicated(&cluster, &["table forgotten"]).await?;
        rejected(&east, "cluster health", "is not healthy").await?;
        ok(&east, "cluster health --wait 1m").await?;
        ok(&east, "table alter forgotten --local").await?;
        wait_unreplicated(&cluster, &[]).await?;

        ok(&east, "replication enable t").await?;
        let copy = settings(&cluster.cli(1)?, "t").await?;
        let original = settings(&east, "t").await?;
        for field in ["families", "history", "changes", "max_future", "precision", "local"] {
            ensure!(copy[field] == original[field], "{copy} {original}");
        }
        rejected(&east, "table alter t --local", "is replicated with west").await?;
        ok(&east, "replication disable t --peer west --yes").await?;
        ok(&east, "table alter forgotten --local=false").await?;
        wait_unreplicated(&cluster, &["table forgotten", "table t"]).await
    })
    .await;
}
