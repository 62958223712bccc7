//! Parquet exports import to the same cells, and never mix with an older export.

use super::Fixture;
use anyhow::{Result, ensure};
use tidemark_client::{RowMutation, Timestamp, Value};
use tidemark_integration::cluster::run_test;

/// 2024-03-01T00:00:00Z.
const MIDNIGHT: i64 = 1_709_251_200_000_000;

impl Fixture {
    /// Creates the table `t` with awkward names and values of every type, on both sides of midnight.
    async fn create_awkward_table(&self) -> Result<()> {
        let typed = "m:layout=series,type=float64,type.n=int64,type.on=bool,type.s=string";
        self.ok(&format!("table create t --family {typed} --family raw"))
            .await?;
        let table = self.cluster.clients[0].table("t");
        let floats = [f64::NAN, f64::NEG_INFINITY, -0.0, 0.1 + 0.2, 1e300, 5e-324];
        for (at, float) in (MIDNIGHT - 3..).zip(floats) {
            let text = ["", "NA", " 1\\x00\n"][at as usize % 3];
            let row = RowMutation::new("a\\b")
                .put("m", "f", Timestamp::from_micros(at), float)
                .put("m", "n", Timestamp::from_micros(at), i64::MAX - at)
                .put("m", "s", Timestamp::from_micros(at), Value::String(text.to_owned()))
                .put("raw", b"\xff:", Timestamp::from_micros(at), b"\xfe\\");
            table.mutate_row(row).await?;
        }
        let row = RowMutation::new("é")
            .put("m", "on", Timestamp::from_micros(0), true)
            .put("m", "timestamp", Timestamp::from_micros(MIDNIGHT), 1.0)
            .put("raw", "", Timestamp::from_micros(MIDNIGHT), "");
        table.mutate_row(row).await?;
        Ok(())
    }

    /// Exports `t` with `flags` to `to`, imports that as the table `copy`, and compares the cells of `selection`.
    async fn round_trip(&self, copy: &str, to: &str, selection: &str, flags: &str) -> Result<()> {
        let to = self.cluster.world.root().join(to).display().to_string();
        self.ok(&format!("export t --to {to}{selection}{flags}")).await?;
        self.ok(&format!("import {to} --table {copy} --create")).await?;
        // JSON shows the types.
        let expected = self.ok(&format!("export t --format jsonl{selection}")).await?;
        let copied = self.ok(&format!("export {copy} --format jsonl")).await?;
        ensure!(
            !expected.is_empty() && copied == expected,
            "{copy}:\n{copied}\n{expected}"
        );
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exports_import_to_the_same_cells() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture.create_awkward_table().await?;
        fixture.round_trip("long", "long.parquet", "", "").await?;
        fixture.round_trip("wide", "wide/", "", " --wide").await?;
        fixture.round_trip("days", "days", "", " --partition-by day").await?;
        let window = format!(" --since {}us --until {}us", MIDNIGHT - 2, MIDNIGHT + 2);
        fixture
            .round_trip("window", "window", &window, " --wide --partition-by day")
            .await?;

        let days = fixture.cluster.world.root().join("days");
        let mut names = Vec::new();
        for entry in std::fs::read_dir(&days)? {
            names.push(entry?.file_name());
        }
        names.sort();
        let expected = ["_SUCCESS", "date=1970-01-01", "date=2024-02-29", "date=2024-03-01"];
        ensure!(names == expected, "{names:?}");
        let days = days.display().to_string();
        fixture
            .cli
            .rejected(&["export", "t", "--to", &days], 1, &["not empty"])
            .await?;

        // The export fails after it has finished the first days.
        let row = RowMutation::new(b"\xff").put("m", "f", Timestamp::from_micros(MIDNIGHT), 1.0);
        fixture.cluster.clients[0].table("t").mutate_row(row).await?;
        let failed = format!("{days}-failed");
        let export = [
            "export",
            "t",
            "--to",
            &failed,
            "--partition-by",
            "day",
            "--row-type",
            "string",
        ];
        fixture.cli.rejected(&export, 1, &["--row-type binary"]).await?;
        // It has left no file, so the corrected command finds the directory empty.
        fixture.cli.ok(&[&export[..7], &["binary"]].concat()).await?;
        fixture.round_trip("binary", "binary.parquet", "", " --wide").await
    })
    .await;
}
