//! Conditional writes and increments are visible, and no default erases data.

use super::Fixture;
use anyhow::{Result, ensure};
use futures::TryStreamExt;
use serde_json::Value as Json;
use tidemark_client::{
    ClientError, Filter, Reason, Row, RowMutation, RowRange, ScanRequest, Timestamp, TimestampRange,
};
use tidemark_integration::cluster::{TABLE, run_test};

/// The `field` of the first record that a command prints.
async fn field(fixture: &Fixture, line: &str, field: &str) -> Result<Json> {
    let output = fixture.ok(&format!("{line} --output jsonl")).await?;
    let record: Json = serde_json::from_str(output.lines().next().unwrap_or("null"))?;
    Ok(record[field].clone())
}

/// Runs a command line that must fail. Two spaces in a row pass an empty argument.
async fn rejected(fixture: &Fixture, line: &str, code: i32, fragment: &str) -> Result<()> {
    fixture
        .cli
        .rejected(&line.split(' ').collect::<Vec<_>>(), code, &[fragment])
        .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_one_caller_wins_a_lock_whose_value_is_ahead_of_the_clock() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create jobs --family m --family s:layout=series --max-future 1d")
            .await?;
        for family in ["m", "s"] {
            let (row, state) = (format!("jobs job-{family}"), format!("{family}:state"));
            f.ok(&format!("put {row} {state}=free --timestamp +1h")).await?;
            let take = |worker| format!("check-put {row} --if {state}=free {state}={worker}");
            f.ok(&take("worker-a")).await?;
            rejected(&f, &take("worker-b"), 1, "does not hold").await?;
            assert_eq!(field(&f, &format!("get {row} --latest 1"), "value").await?, "worker-a");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn increments_count_after_a_future_version_was_deleted() {
    run_test(async {
        let f = Fixture::start().await?;
        for layout in ["cells", "series"] {
            f.ok(&format!(
                "table create {layout} --family m:max-versions=1,layout={layout} --max-future 1d"
            ))
            .await?;
            f.ok(&format!("put {layout} gate-2 m:n=x --timestamp +1h")).await?;
            f.ok(&format!("delete {layout} gate-2")).await?;
            for expected in [1, 2] {
                assert_eq!(
                    field(&f, &format!("increment {layout} gate-2 m:n"), "value").await?,
                    expected
                );
            }
            assert_eq!(field(&f, &format!("count {layout}"), "cells").await?, 1);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_increment_adds_to_the_number_that_was_put_and_never_wraps() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create meters --family m --family i:type=int64 --family f:type=float64")
            .await?;
        for column in ["m:wh", "i:wh"] {
            f.ok(&format!("put meters meter {column}=25000000")).await?;
            let add = |by: i64| format!("increment meters meter {column} {by}");
            assert_eq!(field(&f, &add(12), "value").await?, 25_000_012);
            rejected(&f, &add(i64::MAX), 1, "COUNTER_OVERFLOW").await?;
            let shown = f
                .ok(&format!("get meters meter --column {column} --latest 1 --output csv"))
                .await?;
            ensure!(shown.trim_end().ends_with(",25000012"), "{shown}");
        }
        rejected(&f, "increment meters meter f:wh", 1, "NOT_A_COUNTER").await
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delete_removes_only_what_it_names() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create pumps --family m:layout=series").await?;
        for month in ["01", "02", "03"] {
            f.ok(&format!("put pumps pump m:flow=1 --timestamp 2024-{month}-01"))
                .await?;
        }
        for (arguments, advice) in [
            ("pump --since 1709251200", "1709251200s for 2024-03-01T00:00:00Z"),
            ("pump --until 1709251200000s", "1709251200000ms"),
            ("pump --timestamp 1709251200", "no unit"),
            ("pump --since 5s", "-5s"),
            ("pump --since 2024-03-01 --until 2024-01-01", "--until must be after"),
            ("pump --since  --yes", "not a time"),
            ("pump  --yes", "FAMILY"),
            ("--prefix  --yes", "--prefix is empty"),
            ("--start  --end z --yes", "--start is empty"),
            ("--start a --end  --yes", "--end is empty"),
            ("--start z --end a --yes", "--end must be after"),
            ("--all-rows", "--yes"),
        ] {
            rejected(&f, &format!("delete pumps {arguments}"), 2, advice).await?;
        }
        rejected(&f, "digest pumps --now 1709251200", 2, "no unit").await?;
        assert_eq!(field(&f, "count pumps", "cells").await?, 3);
        assert_eq!(
            field(&f, "count pumps --since 2024-02-01 --until 2024-03-01", "cells").await?,
            1
        );
        for (arguments, left) in [
            ("pump --since 1709251200s", 2),
            ("--all-rows --until 2024-02-01 --yes", 1),
            ("--all-rows --yes", 0),
        ] {
            f.ok(&format!("delete pumps {arguments}")).await?;
            assert_eq!(field(&f, "count pumps", "cells").await?, left);
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_empty_end_key_reads_to_the_end_and_inverted_ranges_are_errors() {
    run_test(async {
        let f = Fixture::start().await?;
        f.ok("table create telemetry --family m --split-at m").await?;
        let table = f.cluster.table(0);
        for row in ["a", "r1"] {
            table.put(row, "m", "q", Timestamp::from_micros(5), "v").await?;
        }
        let rows = |start: &'static str, end: &'static str| RowRange {
            start: start.into(),
            end: Some(end.into()),
        };
        fn reason<T>(result: Result<T, ClientError>) -> Option<Reason> {
            result.err().map(|error| error.reason())
        }
        let inverted = Some(Reason::RequestInvalid);
        let (earlier, later) = (5, 6);
        assert_eq!(
            reason(table.delete_range(rows("a", ""), ..).await),
            Some(Reason::RequestInvalid)
        );
        assert_eq!(
            reason(table.delete_range(RowRange::prefix(b""), ..).await),
            Some(Reason::RequestInvalid)
        );
        assert_eq!(reason(table.delete_range(rows("z", "a"), ..).await), inverted);
        assert_eq!(
            reason(
                table
                    .mutate_row(RowMutation::new("a").delete_row(TimestampRange::from_micros(later..earlier)))
                    .await
            ),
            inverted
        );
        assert_eq!(reason(table.digest(vec![rows("z", "a")], None).await), inverted);
        let backwards = || ScanRequest::range(rows("z", "a"));
        assert_eq!(reason(table.count(backwards()).await), inverted);
        assert_eq!(
            reason(table.scan(backwards()).try_collect::<Vec<Row>>().await),
            inverted
        );
        for filter in [
            Filter::new().timestamps(TimestampRange::from_micros(later..earlier)),
            Filter::new().qualifier_range("z", Some(b"a")),
        ] {
            assert_eq!(reason(table.get_filtered("a", filter).await), inverted);
        }
        for (timestamps, found) in [(5..6, true), (4..5, false), (earlier..earlier, false)] {
            assert_eq!(
                table
                    .get_filtered("a", Filter::new().timestamps(TimestampRange::from_micros(timestamps)))
                    .await?
                    .is_some(),
                found
            );
        }

        let found: Vec<Row> = table.scan(ScanRequest::range(rows("r", ""))).try_collect().await?;
        assert_eq!(found.iter().map(|row| &row.key[..]).collect::<Vec<_>>(), [b"r1"]);
        assert_eq!(field(&f, &format!("count {TABLE} --start r --end "), "rows").await?, 1);
        Ok(())
    })
    .await;
}
