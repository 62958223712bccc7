//! A migration from a real HBase under load, as docs/guides/hbase-migration.md describes it, with faults at each step.
//!
//! To interrupt a command at a known place, the test closes the table's last region, at which the command then waits.

use super::gateway::{self, Gateway};
use super::jvm::{Java, Log, Program};
use super::server::HBase;
use crate::report;
use anyhow::{Context, Result, ensure};
use tidemark_harness::ready::wait_for;
use tidemark_integration::cluster::{TIMEOUT, TestCluster};
use tokio::process::{Child, Command};
use tokio::time::timeout;

/// A second region server to move a region to, and short pauses between retries.
const SETTINGS: [(&str, &str); 3] = [
    ("hbase.regionservers", "2"),
    ("replication.source.sleepforretries", "100"),
    ("replication.source.maxretriesmultiplier", "10"),
];

struct Migration {
    driver: Program,
    /// Owns the driver's classes.
    _java: Java,
    gateway: Gateway,
    cluster: TestCluster,
    quorum: String,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_under_load_arrives_complete_and_differences_are_repaired() -> Result<()> {
    let (mut migration, _hbase) = Migration::start().await?;
    migration.prepare().await?;
    migration.copy().await?;
    migration.replicate().await?;
    migration.find_and_repair().await?;
    migration.park().await?;
    migration.tell(&["remove peer"]).await?;
    migration
        .run("verify --repair --yes", 1, &["after the cut-over"])
        .await?;
    migration.driver.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_table_that_only_grows_is_caught_up_without_a_peer() -> Result<()> {
    let (mut migration, _hbase) = Migration::start().await?;
    migration.tell(&["create"]).await?;
    migration.run("check --create", 0, &[]).await?;
    migration.run("copy --since -1h", 1, &["lack the older cells"]).await?;
    migration.run("copy --offline", 0, &[": complete "]).await?;
    migration.tell(&["put reading"]).await?;
    let missing = ["missing row=z-new", "differing_rows=1"];
    migration
        .run("verify --all --since -1h --settle 0s", 1, &missing)
        .await?;
    // That time would leave a gap after the first copy.
    let caught_up = [": complete-since cells=1 ", "instead"];
    migration.run("copy --since now", 0, &caught_up).await?;
    migration.run("verify --all", 0, &[": equal "]).await?;
    migration.run("copy --since -1h", 1, &["after the cut-over"]).await?;
    migration.run("copy --since -1h --offline", 0, &[]).await?;
    migration.tell(&["compare"]).await?;
    migration.driver.finish().await.map(drop)
}

impl Migration {
    async fn start() -> Result<(Migration, HBase)> {
        let java = Java::compile(&["server"], "Migration").await?;
        let (hbase, (cluster, gateway)) = tokio::try_join!(HBase::start(&SETTINGS), super::start())?;
        let migration = Migration {
            driver: java.spawn(&[&hbase.quorum(), &gateway.quorum()])?,
            _java: java,
            quorum: hbase.quorum(),
            gateway,
            cluster,
        };
        Ok((migration, hbase))
    }

    async fn prepare(&mut self) -> Result<()> {
        self.tell(&["create"]).await?;
        self.run("copy", 1, &["check --create"]).await?;
        let findings = [
            "created tablets=3",
            "pending set REPLICATION_SCOPE",
            "storage expected size",
            "type 0:q0 looks like string",
            "tidemark table alter hb.iot.readings --set-family hb.0:type.q0=string",
        ];
        self.run("check --create", 0, &findings).await?;
        let types = "--set-family hb.0:type.q0=decimal+bytes";
        super::tidemark(&self.cluster, &format!("table alter hb.iot.readings {types}")).await?;
        self.run("check", 0, &["values that do not look like decimal"]).await?;
        self.run("copy", 1, &["would not keep the writes"]).await?;
        self.tell(&["add peer", "start load", "await load"]).await?;
        self.run("check", 0, &["is serial and disabled"]).await.map(drop)
    }

    /// The copy is killed, and the peer is enabled too early.
    async fn copy(&mut self) -> Result<()> {
        self.tell(&["close last region"]).await?;
        let (mut first, _log) = self.stall("copy --parallel 1").await?;
        first.kill().await?;
        self.run("verify", 1, &["is not complete"]).await?;
        self.tell(&["enable peer"]).await?;
        wait_for("the gateway to refuse replication", TIMEOUT, || async {
            Ok(self.gateway.log().contains("is being copied").then_some(()))
        })
        .await?;
        let (mut second, log) = self.stall("copy").await?;
        self.tell(&["open last region"]).await?;
        ensure!(timeout(TIMEOUT, second.wait()).await??.success(), "the copy failed");
        ensure!(log.text().contains("0 of 1 ranges"), "the copy did not resume");
        self.run("copy", 1, &["could bring back deleted cells"]).await.map(drop)
    }

    async fn replicate(&mut self) -> Result<()> {
        self.tell(&["await load", "move region", "await load"]).await?;
        self.gateway.kill().await?;
        self.tell(&["await load"]).await?;
        self.gateway.restart().await?;
        let under_load = self.eventually("verify --until -3s --settle 4s", 0, &[": equal"]);
        report(&format!("  under load: {}", under_load.await?))?;
        self.tell(&["stop load"]).await?;
        let at_rest = self.eventually("verify --all --settle 1s", 0, &[": equal ", "repaired_rows=0"]);
        report(&format!("  at rest: {}", at_rest.await?))?;
        let expired = self.gateway.metric("expired_cells_total").await?;
        ensure!(expired > 0.0, "no expired cell was replicated");
        self.tell(&["compare"]).await?;

        let mut itself = gateway::command(&self.cluster, &["verify", "iot:readings"])?;
        itself.args(["--from", &self.gateway.quorum()]);
        expect(itself, 1, &["names a gateway"]).await.map(drop)
    }

    /// What an interrupted verification has found still counts when it is resumed.
    async fn find_and_repair(&mut self) -> Result<()> {
        self.tell(&["plant differences", "close last region"]).await?;
        let (mut interrupted, _log) = self.stall("verify --settle 0s --parallel 1").await?;
        interrupted.kill().await?;
        self.tell(&["open last region"]).await?;
        let found = ["extra row=z-extra", "differing_rows=2"];
        self.run("verify --resume --settle 0s", 1, &found).await?;
        // The other differences are years old.
        let recent = ["extra row=z-extra", "differing_rows=1"];
        self.run("verify --all --since -1h --settle 0s", 1, &recent).await?;
        self.run("verify --repair", 2, &["--yes"]).await?;
        let repaired = [
            "missing row=a-quiet column=0:q0 timestamp=1700000000001",
            "changed row=a-quiet column=0:q0 timestamp=1700000000002",
            "differing_rows=0 repaired_rows=2",
        ];
        self.run("verify --all --settle 0s --repair --yes", 0, &repaired)
            .await?;
        self.run("verify --all --since -1h", 0, &[": equal-since "]).await?;
        self.tell(&["compare"]).await
    }

    /// A row that Tidemark cannot hold fails the verification, also behind the cut-off, until HBase loses it too.
    async fn park(&mut self) -> Result<()> {
        self.tell(&["put long row"]).await?;
        self.run("check", 1, &["problem a row key with size 5000"]).await?;
        let parked = ["parked row=aaa", "parked_rows=1"];
        self.eventually("verify --until -1h --settle 0s", 1, &parked).await?;
        self.tell(&["delete long row"]).await?;
        self.run("verify --all --settle 0s", 0, &["parked_rows=0"])
            .await
            .map(drop)
    }

    async fn tell(&mut self, commands: &[&str]) -> Result<()> {
        for command in commands {
            self.driver.send(command).await?;
            self.driver.expect("done").await.context(command.to_string())?;
        }
        Ok(())
    }

    fn command(&self, line: &str) -> Result<Command> {
        let mut command = gateway::command(&self.cluster, &line.split(' ').collect::<Vec<_>>())?;
        command.args(["--from", &self.quorum, "iot:readings"]);
        Ok(command)
    }

    async fn run(&self, line: &str, code: i32, fragments: &[&str]) -> Result<String> {
        expect(self.command(line)?, code, fragments)
            .await
            .context(line.to_owned())
    }

    async fn eventually(&self, line: &str, code: i32, fragments: &[&str]) -> Result<String> {
        wait_for(line, TIMEOUT, || async {
            self.run(line, code, fragments).await.map(Some)
        })
        .await
    }

    /// Starts a command, and returns once it waits for the closed region.
    async fn stall(&self, line: &str) -> Result<(Child, Log)> {
        let log = Log::new(line)?;
        let process = self.command(line)?.stdout(log.sink()?).stderr(log.sink()?).spawn()?;
        wait_for("the command to reach the closed region", TIMEOUT, || async {
            Ok(log.text().contains("retrying").then_some(()))
        })
        .await?;
        Ok((process, log))
    }
}

/// Checks the exit code and the output, and returns the last line of standard output.
async fn expect(mut command: Command, code: i32, fragments: &[&str]) -> Result<String> {
    let output = timeout(TIMEOUT, command.output()).await??;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let is_printed = |fragment: &&str| stdout.contains(fragment) || stderr.contains(fragment);
    let last_lines: Vec<&str> = stdout.lines().rev().take(20).collect();
    ensure!(
        output.status.code() == Some(code) && fragments.iter().all(is_printed),
        "expected exit code {code} and {fragments:?}, got {}: {last_lines:#?}\n{stderr}",
        output.status
    );
    Ok(stdout.lines().last().unwrap_or_default().to_owned())
}
