//! Aggregates are exact, follow the calendar and have no group limit.

use super::Fixture;
use anyhow::{Result, ensure};
use futures::TryStreamExt;
use serde_json::{Value, json};
use tidemark_client::{AggregateRequest, Number, RowMutation, ScanRequest, Timestamp};
use tidemark_integration::cluster::run_test;

impl Fixture {
    /// Writes readings to the column `m:v` of one row.
    async fn readings(&self, table: &str, readings: &[(&str, &str)]) -> Result<()> {
        for (time, value) in readings {
            self.ok(&format!("put {table} r m:v={value} --timestamp {time}"))
                .await?;
        }
        Ok(())
    }

    /// Checks the named fields of every group.
    async fn expect_groups(&self, arguments: &str, fields: &[&str], expected: Value) -> Result<()> {
        let output = self.ok(&format!("aggregate {arguments}")).await?;
        let mut found = Vec::new();
        for line in output.lines() {
            let group: Value = serde_json::from_str(line)?;
            found.push(Value::from_iter(fields.iter().map(|field| group[*field].clone())));
        }
        ensure!(Value::Array(found) == expected, "{arguments}: {output}");
        Ok(())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn buckets_follow_the_calendar_of_the_time_zone() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create t --family m:layout=series").await?;
        let months = [
            ("01-01", "1"),
            ("01-31", "2"),
            ("02-01", "10"),
            ("02-28", "20"),
            ("03-01", "100"),
        ];
        for (day, value) in months {
            f.readings("t", &[(&format!("2023-{day}T12:00:00Z"), value)]).await?;
        }
        let expected = json!([
            ["2023-01-01T00:00:00Z", 3],
            ["2023-02-01T00:00:00Z", 30],
            ["2023-03-01T00:00:00Z", 100]
        ]);
        f.expect_groups("t --every 1month", &["from", "sum"], expected).await?;

        let local_days = [
            ("2024-03-31T00:30:00+01:00", "1"),
            ("2024-03-31T23:30:00+02:00", "2"),
            ("2024-04-01T00:30:00+02:00", "40"),
        ];
        f.readings("t", &local_days).await?;
        let expected = json!([["2024-03-31T00:00:00+01:00", 3], ["2024-04-01T00:00:00+02:00", 40]]);
        let days = "t --every 1d --timezone Europe/Paris --since 2024-03-31";
        f.expect_groups(days, &["from", "sum"], expected).await?;

        f.cli
            .rejected(&["aggregate", "t", "--every", "0s"], 2, &["--every"])
            .await?;
        f.cli
            .rejected(&["aggregate", "t", "--timezone", "Paris"], 2, &["Europe/Paris"])
            .await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn integers_are_exact_and_infinities_are_shown() {
    run_test(async {
        let f = Fixture::start().await?;
        let times = ["2024-05-01T10:00:00Z", "2024-05-01T10:01:00Z", "2024-05-01T10:02:00Z"];
        let (low, high) = (40_000_000_000_000_001_u64, 40_000_000_000_000_003_u64);
        let large = ["40000000000000001", "40000000000000003"];
        let exact = json!([2, low, high, low + high, high, times[1], 0]);
        let binary = [r"\x40\x04\x00\x00\x00\x00\x00\x00", r"\x7f\xf0\x00\x00\x00\x00\x00\x00"];
        let infinite = |nan: u64| json!([2, 2.5, "Infinity", "Infinity", "Infinity", times[1], nan]);
        let max = "9223372036854775807";
        let beyond = json!([3, i64::MAX, i64::MAX, "27670116110564327421", i64::MAX, times[2], 0]);
        let cases = [
            ("bytes", &large[..], "", exact.clone()),
            ("int64", &large, "", exact),
            ("int64", &[max; 3], "", beyond),
            ("bytes", &binary, " --numbers float", infinite(0)),
            ("float64", &["2.5", "Infinity", "NaN"], "", infinite(1)),
            (
                "bool",
                &["true", "false", "true"],
                "",
                json!([3, 0, 1, 2, 1, times[2], 0]),
            ),
            (
                "string",
                &["on", "7"],
                "",
                json!([2, null, null, null, "7", times[1], 0]),
            ),
        ];
        for (n, (value_type, values, flags, expected)) in cases.into_iter().enumerate() {
            let layout = ["series", "cells"][usize::from(n == 2)];
            f.ok(&format!(
                "table create t{n} --family m:type={value_type},layout={layout}"
            ))
            .await?;
            let readings: Vec<_> = times.into_iter().zip(values.iter().copied()).collect();
            f.readings(&format!("t{n}"), &readings).await?;
            let fields = ["count", "min", "max", "sum", "last", "last_time", "nan"];
            f.expect_groups(&format!("t{n}{flags}"), &fields, json!([expected]))
                .await?;
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn text_of_eight_characters_is_not_read_as_a_binary_number() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create t --family m:layout=series").await?;
        let table = f.cluster.clients[0].table("t");
        let row = RowMutation::new("r")
            .put("m", "v", Timestamp::from_micros(1), "21.50000")
            .put("m", "v", Timestamp::from_micros(2), "22.25000");
        table.mutate_row(row).await?;
        // The request names no number format.
        let groups: Vec<_> = table
            .aggregate(AggregateRequest::of(ScanRequest::all()))
            .try_collect()
            .await?;
        let sums: Vec<_> = groups
            .iter()
            .map(|group| group.stats.sum.map(|sum| sum.value()))
            .collect();
        ensure!(sums == [Some(Number::Float(43.75))], "{groups:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_row_can_have_more_groups_than_fit_in_memory() {
    const POINTS: i64 = 120_000;
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create t --family m:layout=series").await?;
        let table = f.cluster.clients[0].table("t");
        for first in (0..POINTS).step_by(10_000) {
            let put =
                |row: RowMutation, n: i64| row.put("m", "v", Timestamp::from_micros(n * 1_000_000), n.to_string());
            table
                .mutate_row((first..first + 10_000).fold(RowMutation::new("r"), put))
                .await?;
        }
        let request = AggregateRequest::of(ScanRequest::all()).every(std::time::Duration::from_secs(1));
        let (mut groups, mut n) = (table.aggregate(request.by_row()), 0);
        while let Some(group) = groups.try_next().await? {
            let expected = (n * 1_000_000, 1, Some(Number::Integer(n.into())));
            ensure!(
                (group.bucket.as_micros(), group.stats.count, group.stats.max) == expected,
                "{group:?}"
            );
            n += 1;
        }
        ensure!(n == POINTS, "{n}");
        Ok(())
    })
    .await;
}
