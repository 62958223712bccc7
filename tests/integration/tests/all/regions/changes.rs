//! `tidemark changes`: its records, its checkpoint file across splits, restarts and regions, and gaps.

use super::{EAST, WEST};
use anyhow::{Context, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use std::process::Stdio;
use tidemark_client::Timestamp;
use tidemark_harness::ready::wait_for;
use tidemark_harness::world::binary;
use tidemark_integration::cluster::{TIMEOUT, TestCluster, run_test};
use tidemark_integration::command::Tidemark;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::{Child, Command};

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

/// Runs commands that must succeed.
async fn run(cli: &Tidemark, lines: &[&str]) -> Result<()> {
    for line in lines {
        cli.ok(&words(line)).await?;
    }
    Ok(())
}

/// The records of table `t` up to now.
async fn read(cli: &Tidemark, flags: &str) -> Result<Vec<Value>> {
    let line = format!("changes t --no-follow --timeout 60s {flags}");
    let output = cli.ok(&words(&line)).await?;
    output.lines().map(|line| Ok(serde_json::from_str(line)?)).collect()
}

/// Each record as its operation and row, in order and without repeats.
fn summary(records: &[Value]) -> Vec<String> {
    let text = |record: &Value| format!("{} {}", record["operation"], record["row"]).replace('"', "");
    let mut summary: Vec<String> = records.iter().map(text).collect();
    summary.sort();
    summary.dedup();
    summary
}

/// Starts a reader that does not end by itself, and returns once it has printed a line.
async fn follow(cluster: &TestCluster) -> Result<Child> {
    let mut child = Command::new(binary("tidemark")?)
        .env_clear()
        .args(words("changes t --snapshot --address"))
        .arg(cluster.world.regions[EAST].addresses().join(","))
        .stdout(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let output = BufReader::new(child.stdout.as_mut().context("stdout is piped")?);
    output.lines().next_line().await?.context("nothing was printed")?;
    Ok(child)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_checkpoint_resumes_after_a_split_a_restart_and_in_the_other_region() {
    run_test(async {
        let mut cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        let (east, west) = (cluster.cli(EAST)?, cluster.cli(WEST)?);
        let wait = "replication wait t --max-lag 0ms";
        let create = "table create t --family m:type=float64";
        run(&east, &[create, "replication enable t --peer west"]).await?;
        run(&east, &["table alter t --changes 1h", wait]).await?;
        let description = west.ok(&words("table describe t")).await?;
        ensure!(description.contains(r#""changes":"1h""#), "{description}");
        let checkpoint = format!("--checkpoint {}", cluster.world.root().join("checkpoint").display());
        ensure!(read(&east, &checkpoint).await?.is_empty());

        let put = "put t a m:v=21.5 --timestamp 2026-03-01T12:00:00Z";
        let until = format!("@{}us", Timestamp::now().as_micros());
        run(&east, &[put, "delete t b m:v --until 2026-03-02"]).await?;
        // What `--until` leaves out must still be there for the next run.
        let earlier = format!("changes t --until {until} {checkpoint}");
        ensure!(east.ok(&words(&earlier)).await?.is_empty());
        let records = read(&east, &checkpoint).await?;
        let fields = |at: usize, names: &str| Value::from_iter(words(names).iter().map(|it| records[at][it].clone()));
        ensure!(summary(&records) == ["delete b", "put a"], "{records:?}");
        ensure!(fields(0, "family qualifier timestamp value") == json!(["m", "v", "2026-03-01T12:00:00Z", 21.5]));
        ensure!(fields(1, "qualifier since until") == json!(["v", null, "2026-03-02T00:00:00Z"]));

        run(&east, &["put t c m:v=1", "put t x m:v=1"]).await?;
        cluster.clients[EAST].admin().split_table("t", ["m"]).await?;
        run(&east, &["put t y m:v=1", "delete t --prefix d --yes"]).await?;
        cluster.world.regions[EAST].kill_all()?;
        cluster.world.regions[EAST].start_all()?;
        cluster.world.regions[EAST].wait_ready(TIMEOUT).await?;
        let found = summary(&read(&east, &checkpoint).await?);
        ensure!(found == ["delete_range d", "put c", "put x", "put y"], "{found:?}");

        run(&east, &["put t e m:v=1", wait]).await?;
        cluster.world.regions[EAST].kill_all()?;
        run(&west, &["put t w m:v=1"]).await?;
        let found = summary(&read(&west, &checkpoint).await?);
        ensure!(
            ["put e", "put w"].iter().all(|it| found.contains(&it.to_string())),
            "{found:?}"
        );
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_gap_is_an_error_until_it_is_healed() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let cli = cluster.cli(EAST)?;
        run(&cli, &["table create t --family m:type=float64", "put t old m:v=1"]).await?;
        cli.rejected(&words("changes t"), 1, &["CHANGES_OFF", "--changes"])
            .await?;
        run(&cli, &["table alter t --changes 1h", "put t new m:v=2"]).await?;
        let before_the_log = words("changes t --from -10m --until now");
        cli.rejected(&before_the_log, 1, &["CHANGES_GAP", "--heal-gaps"])
            .await?;

        let healed = cli.run(&[&before_the_log[..], &["--heal-gaps"]].concat()).await?;
        ensure!(healed.code == 0 && healed.stderr.contains("gap"), "{healed:?}");
        let old = healed.stdout.lines().find(|line| line.contains(r#""row":"old""#));
        ensure!(old.is_some_and(|line| line.contains(r#""snapshot":"#)), "{healed:?}");
        ensure!(healed.stdout.contains(r#""row":"new""#), "{healed:?}");
        let found = summary(&read(&cli, "--snapshot --prefix o").await?);
        ensure!(
            found.contains(&"put old".into()) && !found.contains(&"put new".into()),
            "{found:?}"
        );

        let mut interrupted = follow(&cluster).await?;
        let pid = interrupted.id().and_then(|id| Pid::from_raw(id as i32));
        kill_process(pid.context("the reader has exited")?, Signal::INT)?;
        ensure!(interrupted.wait().await?.success());
        let mut unread = follow(&cluster).await?;
        drop(unread.stdout.take());
        wait_for("the reader to notice the closed pipe", TIMEOUT, || {
            let (status, cli) = (unread.try_wait(), &cli);
            async move {
                run(cli, &["put t new m:v=3"]).await?;
                Ok(status?)
            }
        })
        .await?;
        ensure!(unread.wait().await?.success());
        cli.rejected(&words("table alter t --changes none"), 2, &["--yes"])
            .await
    })
    .await;
}

/// INV-154: a heal says that it may lack the delete, and delivers nothing that would hide the expired reading.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn healing_a_gap_spares_what_expired_under_an_earlier_ttl() {
    use futures::TryStreamExt;
    use tidemark_client::{ChangesRequest, Operation, Timestamp};
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let (cli, table) = (cluster.cli(EAST)?, cluster.clients[EAST].table("t"));
        let create = "table create t --history none --family m:type=float64,ttl=30d \
                      --family last:type=float64,max-versions=1";
        run(&cli, &[create]).await?;
        let deleted = Timestamp::now();
        let expired = Timestamp::from_micros(deleted.as_micros() - 10 * 86_400_000_000);
        table.put("a", "m", "v", expired, 1.0).await?;
        table.put("b", "m", "v", deleted, 2.0).await?;
        let ttl = |days| format!("table alter t --set-family m:ttl={days}d --yes");
        run(&cli, &[&ttl(1), &ttl(30), "delete t b", "table alter t --changes 1h"]).await?;

        let mut pages = table.changes(ChangesRequest::from_time(expired).heal_gaps(true));
        let mut is_told = false;
        while !is_told {
            let page = pages.try_next().await?.context("the stream has ended")?;
            is_told = page
                .gaps
                .iter()
                .any(|gap| gap.permanent && gap.cause.contains("forgotten deletes"));
            for change in page.changes {
                let is_of_range = matches!(
                    change.operation,
                    Operation::DeleteRange { .. } | Operation::SnapshotEnd { .. }
                );
                ensure!(!is_of_range, "{change:?}");
            }
        }
        Ok(())
    })
    .await;
}

/// INV-153, INV-154.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_family_is_a_gap_and_its_successor_deletes_nothing() {
    run_test(async {
        let cluster = TestCluster::one(1, "").await?;
        let cli = cluster.cli(EAST)?;
        run(&cli, &["table create t --family m --family f", "put t old f:v=1"]).await?;
        run(&cli, &["table alter t --changes 1h"]).await?;
        let checkpoint = format!("--checkpoint {}", cluster.world.root().join("checkpoint").display());
        ensure!(read(&cli, &checkpoint).await?.is_empty());
        let again = "table alter t --add-family f";
        run(
            &cli,
            &["put t a f:v=1 m:v=1", "table alter t --drop-family f --yes", again],
        )
        .await?;

        let resume = format!("changes t --no-follow {checkpoint}");
        cli.rejected(&words(&resume), 1, &["CHANGES_GAP", "dropped"]).await?;
        let healed = cli.run(&words(&format!("{resume} --heal-gaps"))).await?;
        ensure!(healed.code == 0 && healed.stderr.contains("dropped"), "{healed:?}");
        ensure!(healed.stdout.lines().count() == 1, "{healed:?}");

        let records = read(&cli, "--from -10m --heal-gaps").await?;
        ensure!(summary(&records) == ["put a"], "{records:?}");
        Ok(())
    })
    .await;
}

/// INV-165: the standby sends the owner's last writes and deletes back.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_resync_or_a_new_link_gives_no_gap_in_a_region_that_has_not_changed() {
    run_test(async {
        let cluster = TestCluster::two(1).await?;
        cluster.add_peers().await?;
        let east = cluster.cli(EAST)?;
        let enable = "replication enable t --peer west --mode active-passive --yes";
        let wait = "replication wait t --max-lag 0ms";
        let create = "table create t --family m:type=float64 --family meta:max-versions=1 --history none";
        run(&east, &[create, enable, "table alter t --changes 1h"]).await?;
        let checkpoint = format!("--checkpoint {}", cluster.world.root().join("checkpoint").display());
        ensure!(read(&east, &checkpoint).await?.is_empty());
        let resync = "replication resync t --peer west --yes";
        for (row, commands) in [
            ("a", vec![resync, resync]),
            (
                "b",
                vec![
                    "replication disable t --yes",
                    "put t b meta:site=2",
                    "delete t a",
                    enable,
                ],
            ),
        ] {
            let put = format!("put t {row} m:v=1 meta:site=1");
            run(&east, &[&put, "delete t --prefix z --yes", "delete t y m", wait]).await?;
            run(&east, &commands).await?;
            let records = read(&east, &checkpoint).await?;
            ensure!(summary(&records).contains(&format!("put {row}")), "{records:?}");
        }
        Ok(())
    })
    .await;
}
