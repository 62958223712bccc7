//! An acknowledged write is readable, or its writer is told.

use super::Fixture;
use anyhow::{Result, ensure};
use std::time::Duration;
use tidemark_client::{
    Client, ClientOptions, Reason, RetryPolicy, RowMutation, ScanRequest, Table, Timestamp, TimestampRange,
};
use tidemark_harness::WorldOptions;
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{FAMILY, TABLE, TIMEOUT, TestCluster, run_test};

const EAST: usize = 0;
const WEST: usize = 1;
const SECOND: i64 = 1_000_000;
const DAY: i64 = 86_400 * SECOND;

const OLD_READINGS: &str = "row,timestamp,temp
pump-1,2020-03-01T00:00:00Z,20.5
pump-1,2020-03-01T00:01:00Z,20.6
pump-1,2020-03-01T00:02:00Z,20.7
";

async fn cells(table: &Table, row: &str) -> Result<u64> {
    Ok(table.count(ScanRequest::prefix(row)).await?.cells)
}

/// Runs a command line that must succeed, split at spaces.
async fn run(cluster: &TestCluster, region: usize, line: &str) -> Result<()> {
    let arguments: Vec<&str> = line.split(' ').collect();
    cluster.cli(region)?.ok(&arguments).await.map(drop)
}

async fn set_family(cluster: &TestCluster, region: usize, family: &str) -> Result<()> {
    run(
        cluster,
        region,
        &format!("table alter {TABLE} --set-family {family} --yes"),
    )
    .await
}

/// Two regions with a replicated table, which collect garbage often.
async fn replicated(family: &str) -> Result<TestCluster> {
    let cluster = TestCluster::start(WorldOptions {
        extra_config: "[storage]\ngc_interval = \"500ms\"\n".to_owned(),
        ..WorldOptions::two(1)
    })
    .await?;
    cluster.add_peers().await?;
    run(&cluster, EAST, &format!("table create {TABLE} --family {family}")).await?;
    run(&cluster, EAST, &format!("replication enable {TABLE} --peer west")).await?;
    Ok(cluster)
}

/// Pauses or resumes shipping from west. East can still change the retention.
async fn link(cluster: &TestCluster, action: &str) -> Result<()> {
    run(cluster, WEST, &format!("replication {action} {TABLE} --peer east")).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readings_older_than_the_ttl_are_reported_and_can_be_imported_once_it_is_removed() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let file = fixture.file("old-readings.csv", OLD_READINGS)?;
        let import = ["import", &file, "--table", "old", "--family", "m"];
        fixture.ok("table create old --family m:ttl=90d,layout=series").await?;
        let table = fixture.cluster.clients[0].table("old");
        let output = fixture.cli.run(&import).await?;
        ensure!(
            output.code != 0 && output.stderr.contains("older than the TTL"),
            "{output:?}"
        );
        ensure!(cells(&table, "pump").await? == 0);

        // With a row in the tablet, removing the TTL writes a tombstone for all that has expired.
        table.put("valve", "m", "temp", Timestamp::now(), "1").await?;
        fixture.ok("table alter old --set-family m:ttl=none").await?;
        let file = fixture.file("backfill.csv", OLD_READINGS)?;
        fixture
            .cli
            .ok(&["import", &file, "--table", "old", "--family", "m"])
            .await?;
        ensure!(cells(&table, "pump").await? == 3);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_put_fails_alone() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture.ok("table create t --family m:ttl=1d").await?;
        let table = fixture.cluster.clients[0].table("t");
        let writer = table.writer(Default::default());
        let put = |age: i64| {
            RowMutation::new("pump").put(
                "m",
                "q",
                Timestamp::from_micros(Timestamp::now().as_micros() - age),
                "v",
            )
        };
        let mut tickets = Vec::new();
        for age in [SECOND, 2 * DAY, 0] {
            tickets.push(writer.write(put(age)).await?);
        }
        let results = futures::future::join_all(tickets).await;
        let reasons: Vec<_> = results.iter().map(|r| r.as_ref().err().map(|e| e.reason())).collect();
        ensure!(reasons == [None, Some(Reason::CellExpired), None], "{results:?}");
        ensure!(cells(&table, "pump").await? == 2);
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_after_a_delete_is_visible_under_a_version_limit() {
    run_test(async {
        let fixture = Fixture::start().await?;
        for layout in ["cells", "series"] {
            let create = format!("table create {layout} --family m:max-versions=1,layout={layout}");
            fixture.ok(&create).await?;
            let table = fixture.cluster.clients[0].table(layout);
            table
                .put("pump", "m", "q", Timestamp::from_micros(10), "deleted")
                .await?;
            table
                .mutate_row(RowMutation::new("pump").delete_row(TimestampRange::ALL))
                .await?;
            table.put("pump", "m", "q", Timestamp::from_micros(5), "older").await?;
            ensure!(cells(&table, "pump").await? == 1, "{layout}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_converge_when_a_version_limit_changes_during_a_backlog() {
    run_test(async {
        let cluster = replicated("m:max-versions=1").await?;
        link(&cluster, "pause").await?;
        let west = cluster.table(WEST);
        for timestamp in 1..=3 {
            west.put("pump", FAMILY, "q", Timestamp::from_micros(timestamp), "v")
                .await?;
        }
        set_family(&cluster, EAST, "m:max-versions=5").await?;
        for timestamp in 4..=5 {
            west.put("pump", FAMILY, "q", Timestamp::from_micros(timestamp), "v")
                .await?;
        }
        link(&cluster, "resume").await?;
        cluster.wait_equal().await?;
        let kept = cells(&west, "pump").await?;
        ensure!(
            kept == 3,
            "{kept} versions: one from before the raise and two after it are right"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regions_converge_when_a_ttl_changes_during_a_backlog() {
    run_test(async {
        let cluster = replicated("m:ttl=30d").await?;
        let east = cluster.table(EAST);
        east.put(
            "old",
            FAMILY,
            "q",
            Timestamp::from_micros(Timestamp::now().as_micros() - 20 * DAY),
            "v",
        )
        .await?;
        east.put("new", FAMILY, "q", Timestamp::now(), "v").await?;
        cluster.wait_equal().await?;
        link(&cluster, "pause").await?;
        set_family(&cluster, EAST, "m:ttl=10d").await?;
        set_family(&cluster, EAST, "m:ttl=30d").await?;
        ensure!(cells(&cluster.table(WEST), "old").await? == 0);
        link(&cluster, "resume").await?;
        cluster.wait_equal().await?;
        ensure!((cells(&east, "old").await?, cells(&east, "new").await?) == (0, 1));
        Ok(())
    })
    .await;
}

/// INV-47.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backfill_is_retryable_until_the_peer_has_raised_its_ttl() {
    run_test(async {
        let cluster = replicated("m:ttl=1d").await?;
        // East must have received west's report of its TTL.
        cluster
            .table(WEST)
            .put("valve", FAMILY, "q", Timestamp::now(), "v")
            .await?;
        cluster.wait_equal().await?;
        link(&cluster, "pause").await?;
        set_family(&cluster, EAST, "m:ttl=30d").await?;
        let (east, old) = (cluster.table(EAST), Timestamp::now().as_micros() - 10 * DAY);
        let retry = RetryPolicy::default().deadline(Duration::from_secs(2));
        let options = ClientOptions::builder().region("east", cluster.world.regions[EAST].addresses());
        let impatient = Client::connect(options.retry(retry).build()?).await?.table(TABLE);
        let pending = wait_for("backfill to be rejected", TIMEOUT, || async {
            let error = impatient
                .put("pump", FAMILY, "q", Timestamp::from_micros(old), "v")
                .await
                .err();
            Ok(error.filter(|error| error.reason() == Reason::BackfillPending))
        })
        .await?;
        let command = format!("in region west: tidemark replication status {TABLE}");
        ensure!(
            pending.kind().is_retryable() && pending.action().contains(&command),
            "{pending:?}"
        );
        ensure!(cells(&east, "pump").await? == 0);

        link(&cluster, "resume").await?;
        run(&cluster, EAST, &format!("replication wait {TABLE}")).await?;
        east.put("pump", FAMILY, "q", Timestamp::from_micros(old), "v").await?;
        cluster.wait_equal().await?;
        ensure!(cells(&cluster.table(WEST), "pump").await? == 1);
        Ok(())
    })
    .await;
}
