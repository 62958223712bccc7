//! Keys and values that mean something to a shell, a terminal or a spreadsheet, and the commands that name them.

use super::Fixture;
use anyhow::{Context, Result, ensure};
use tidemark_harness::world::binary;
use tidemark_integration::cluster::run_test;

const NOON: &str = "2026-03-01T12:00:00Z";
const ONE: &str = "2026-03-01T13:00:00Z";

impl Fixture {
    /// Runs a command, and pastes into a shell what its standard error has after `label`. Returns that one's output.
    async fn paste_advice(&self, arguments: &[&str], label: &str) -> Result<String> {
        let advice = self.cli.run(arguments).await?.stderr;
        let command = advice.lines().find_map(|line| Some(line.split_once(label)?.1));
        let command = command.with_context(|| format!("no command was suggested: {advice}"))?;
        let program = binary("tidemark")?;
        let output = tokio::process::Command::new("/bin/sh")
            .env_clear()
            .env("PATH", program.parent().context("the binary has no directory")?)
            .env("TIDEMARK_ADDRESS", self.cli.address())
            .args(["-c", command])
            .output()
            .await?;
        ensure!(output.status.success(), "{command}: {output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Gives each row two columns at two times.
    async fn fill(&self, rows: &[&str]) -> Result<()> {
        self.ok("table create t --family m:type=float64 --split-at pump-12")
            .await?;
        self.ok("table alter t --history 24h").await?;
        for row in rows {
            for time in [NOON, ONE] {
                let put = ["put", "t", "--timestamp", time, "--", row, "m:a=1", "m:Energy (kWh)=2"];
                self.cli.ok(&put).await?;
            }
        }
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_prints_the_command_that_undoes_only_that_delete() {
    run_test(async {
        let f = Fixture::start().await?;
        let odd = "-hall 1;it's $x";
        f.fill(&["pump-1", "pump-15", odd]).await?;
        f.ok("delete t pump-15").await?;
        f.ok(&format!("delete t pump-1 m:a --timestamp {NOON}")).await?;
        let before = f.ok("export t").await?;
        let deletes: [&[&str]; 5] = [
            &["delete", "t", "pump-1"],
            &["delete", "t", "--", odd],
            &["delete", "t", "pump-1", "m:Energy (kWh)", "--timestamp", ONE],
            &["delete", "t", "pump-1", "m", "--since", "1969-01-01", "--until", "-1h"],
            &["delete", "t", "--prefix=-hall", "--since", ONE, "--yes"],
        ];
        for delete in deletes {
            let report = f.paste_advice(delete, "to undo it: ").await?;
            ensure!(report.contains(r#""rows":1,"#), "{delete:?}: {report}");
            ensure!(f.ok("export t").await? == before, "{delete:?}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_rows_can_be_named() {
    run_test(async {
        let f = Fixture::start().await?;
        f.fill(&["pump-1", "pump-15", "pump-2"]).await?;
        let rows = "--row pump-2 --row pump-1 --row pump-1 --row absent";
        ensure!(f.ok(&format!("count t {rows}")).await? == "{\"rows\":2,\"cells\":8}\n");
        for (command, records) in [("export t", 8), ("export t --wide", 4), ("aggregate t --by-row", 4)] {
            let output = f.ok(&format!("{command} {rows} --output jsonl")).await?;
            ensure!(
                output.lines().count() == records && !output.contains("pump-15"),
                "{output}"
            );
        }
        let lake = f.cluster.world.root().join("lake");
        let report = f
            .ok(&format!("export t {rows} --partition-by day --to {}", lake.display()))
            .await?;
        ensure!(report.contains(r#""cells":8,"#), "{report}");

        let deleted = f.cli.run(&["delete", "t", "--all-rows", "--yes"]).await?.stderr;
        let undo = deleted
            .trim()
            .strip_prefix("to undo it: tidemark ")
            .context("no undo")?;
        let (undo, _) = undo.split_once(" --address").context("no address")?;
        f.ok(&format!("{undo} {rows}")).await?;
        let left = f.ok("export t").await?;
        ensure!(left.lines().count() == 9 && !left.contains("pump-15"), "{left}");
        f.cli
            .rejected(&["count", "t", "--row", ""], 2, &["--row is empty"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn suggested_commands_work_in_a_shell() {
    run_test(async {
        let f = Fixture::start().await?;
        f.fill(&["-hall 1;pump"]).await?;
        let check = ["check-put", "t", "--if-absent", "m:a", "--", "-hall 1;pump", "m:a=2"];
        ensure!(f.paste_advice(&check, "next:  ").await?.contains("-hall 1;pump"));
        let drop = format!("next:  tidemark table drop t --yes --address {}\n", f.cli.address());
        f.cli.rejected(&["table", "drop", "t"], 2, &[&drop]).await?;
        let create = "rollup create r --from t --every 1d --by-prefix 1 --separator ; --no-wait --column";
        let create: Vec<&str> = create.split(' ').chain(["m:Energy (kWh)"]).collect();
        f.cli.ok(&create).await?;
        f.paste_advice(&["rollup", "stop", "r"], "to continue: ").await?;
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_devices_text_stays_text() {
    run_test(async {
        let f = Fixture::start().await?;
        for name in ["t", "copy"] {
            f.ok(&format!("table create {name} --family m:type=float64,type.note=string"))
                .await?;
        }
        let note = "m:note==1+1\u{1b}[31m\u{9b}\u{7f}";
        f.cli.ok(&["put", "t", "@x\u{7}", note, "m:+a=-3.5"]).await?;
        for command in [
            "scan t",
            "state t",
            "export t",
            "export t --wide",
            "aggregate t --by-row",
        ] {
            for format in ["table", "jsonl", "csv"] {
                let output = f.ok(&format!("{command} --output {format}")).await?;
                ensure!(!output.replace('\n', "").contains(char::is_control), "{output:?}");
                let has_formula = output
                    .split([',', '\n'])
                    .any(|field| field.starts_with(['=', '+', '@']));
                ensure!(output.contains("-3.5") && !(format == "csv" && has_formula), "{output}");
            }
        }
        let export = f.ok("export t").await?;
        f.ok(&format!("import {} --table copy", f.file("t.csv", &export)?))
            .await?;
        ensure!(f.ok("export copy").await? == export);
        for refused in [
            ["get", "t", "a\u{1b}[2J"],
            ["get", "t", "--a\u{9b}2J"],
            ["count", "t", "--family=\u{1b}"],
        ] {
            let error = f.cli.run(&refused).await?.stderr;
            ensure!(
                error.contains("\\") && !error.replace('\n', "").contains(char::is_control),
                "{error:?}"
            );
        }
        Ok(())
    })
    .await;
}
