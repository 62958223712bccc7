//! Reads of several families, of the latest values and of long rows.

use super::Fixture;
use anyhow::{Result, ensure};
use std::fmt::Write;
use tidemark_client::{Filter, RowMutation, Timestamp};
use tidemark_integration::cluster::run_test;

/// The last field of each record of a CSV listing.
async fn values(fixture: &Fixture, line: &str) -> Result<String> {
    let csv = fixture.ok(&format!("{line} --output csv")).await?;
    let values = csv.lines().skip(1).filter_map(|record| record.rsplit(',').next());
    Ok(values.collect::<Vec<_>>().join(" "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_read_names_columns_of_several_families_and_returns_them_by_name() {
    run_test(async {
        let fixture = Fixture::start().await?;
        let families = "--family d --family a --family c:layout=series --family b:layout=series --family e";
        fixture.ok(&format!("table create t {families}")).await?;
        fixture.ok("put t r1 e:q=7 d:q=6 a:q=1 a:z=2 c:q=3 c:z=4 b:q=5").await?;
        for (selection, expected) in [
            (" --column a:q --column c:z", "1 4"),
            (" --column c:z --family a --column a:q --column e:q", "1 2 4 7"),
            ("", "1 2 5 3 4 6 7"),
        ] {
            // The second `get` may be served by the row cache.
            for command in ["get t r1", "get t r1", "scan t", "export t"] {
                let found = values(&fixture, &format!("{command}{selection}")).await?;
                ensure!(found == expected, "{command}{selection}: {found}");
            }
        }
        let table = fixture.cluster.clients[0].table("t");
        let filter = Filter::new().columns([("c", "z"), ("a", "q")]);
        let rows = table.read_rows(["r1"], filter).await?;
        let found: Vec<_> = rows[0].cells.iter().map(|cell| cell.value.clone()).collect();
        ensure!(found == ["1", "4"], "{found:?}");
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn get_shows_the_latest_values_and_a_table_has_one_line_per_timestamp() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture
            .ok("table create t --family m:layout=series,type=float64")
            .await?;
        for n in 1..4 {
            let time = format!("2024-01-0{n}T00:00:00Z");
            fixture
                .ok(&format!("put t r m:a={n}.5 m:b=-{n}.5 --timestamp {time}"))
                .await?;
        }
        for (flags, expected) in [
            ("", "3.5 -3.5"),
            (" --latest 2", "3.5 2.5 -3.5 -2.5"),
            (" --all-versions", "3.5 2.5 1.5 -3.5 -2.5 -1.5"),
            (" --until 2024-01-03T00:00:00Z", "2.5 1.5 -2.5 -1.5"),
        ] {
            let found = values(&fixture, &format!("get t r{flags}")).await?;
            ensure!(found == expected, "{flags}: {found}");
        }
        for command in ["get t r", "scan t"] {
            let table = fixture.ok(&format!("{command} --latest 2 --output table")).await?;
            let words = table.split_whitespace().collect::<Vec<_>>().join(" ");
            let expected = "row timestamp m:a m:b r 2024-01-02T00:00:00Z 2.5 -2.5 r 2024-01-03T00:00:00Z 3.5 -3.5";
            ensure!(words == expected, "{table}");
        }
        Ok(())
    })
    .await;
}

/// Rows `b` and `d` exceed the buffer of a wide export. Column `y` has a value at every other timestamp.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wide_export_of_long_rows_has_every_timestamp_once() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture.ok("table create t --family m").await?;
        let table = fixture.cluster.clients[0].table("t");
        let rows = [("a", 2), ("b", 60), ("c", 2), ("d", 60)];
        let value = "v".repeat(120_000);
        for (key, seconds) in rows {
            for second in 0..seconds {
                let row =
                    RowMutation::new(key).put("m", "x", Timestamp::from_micros(second * 1_000_000), value.as_str());
                let row = match second % 2 {
                    0 => row.put("m", "y", Timestamp::from_micros(second * 1_000_000), value.as_str()),
                    _ => row,
                };
                table.mutate_row(row).await?;
            }
        }
        let reversed = vec![rows[3], rows[2], rows[1]];
        for (flags, rows, latest) in [
            ("", rows.to_vec(), 60),
            (" --reverse --limit 3", reversed, 60),
            (" --latest 45", rows.to_vec(), 45),
        ] {
            let mut expected = "row,timestamp,m:x,m:y\n".to_owned();
            for (key, seconds) in rows {
                for second in 0..seconds {
                    let field = |is_set| if is_set { "v" } else { "" };
                    let (x, y) = (field(second >= seconds - latest), field(second % 2 == 0));
                    if !x.is_empty() || !y.is_empty() {
                        writeln!(expected, "{key},1970-01-01T00:00:{second:02}Z,{x},{y}")?;
                    }
                }
            }
            let found = fixture
                .ok(&format!("export t --wide{flags}"))
                .await?
                .replace(&value, "v");
            ensure!(found == expected, "{flags}: {found}");
        }
        Ok(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_export_follows_the_file_name_and_a_failed_one_leaves_no_file() {
    run_test(async {
        let fixture = Fixture::start().await?;
        fixture.ok("table create t --family m").await?;
        fixture.ok("put t r m:a=1 m:empty=").await?;
        let path = |name: &str| fixture.cluster.world.root().join(name).display().to_string();
        for (name, start) in [
            ("t.jsonl", &b"{\"row\""[..]),
            ("t.csv", b"row,"),
            ("t.csv.gz", b"\x1f\x8b"),
        ] {
            fixture.cli.ok(&["export", "t", "--to", &path(name)]).await?;
            ensure!(std::fs::read(path(name))?.starts_with(start), "{name}");
        }
        let wide = path("wide.csv.gz");
        fixture
            .cli
            .rejected(&["export", "t", "--wide", "--to", &wide], 1, &["empty value"])
            .await?;
        ensure!(!std::fs::exists(&wide)?);
        Ok(())
    })
    .await;
}
