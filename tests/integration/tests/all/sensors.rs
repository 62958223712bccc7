//! Round-trips sensor CSV files through `tidemark import` and `tidemark export`.

use anyhow::{Context, Result, ensure};
use rand::{RngExt, SeedableRng};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use tidemark_integration::cluster::{TestCluster, run_test};
use tidemark_integration::command::Tidemark;

/// Number of files to generate.
const FILES: usize = 26;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sensor_files_survive_import_and_export() {
    run_test(async {
        let scratch = tempfile::tempdir()?;
        let files = sensor_files(scratch.path())?;
        ensure!(!files.is_empty(), "TIDEMARK_TEST_SENSORS contains no *.csv file");
        let expected = expected(&files)?;
        let cluster = TestCluster::one(1, "").await?;
        let tidemark = Tidemark::new(&cluster.world.regions[0].addresses())?;
        for table in ["first", "second"] {
            tidemark.ok(&["table", "create", table, "--family", "m"]).await?;
        }
        let mut arguments = vec![
            "import".to_owned(),
            "--table".into(),
            "first".into(),
            "--family".into(),
            "m".into(),
            "--on-duplicate=last".into(),
        ];
        arguments.extend(files.iter().map(|f| f.display().to_string()));
        tidemark.ok(&arguments).await?;
        let exported = tidemark.ok(&["--output", "csv", "export", "first"]).await?;
        ensure!(
            cells(&exported)? == expected,
            "the export differs from the input: {}",
            difference(&cells(&exported)?, &expected)
        );

        let again = scratch.path().join("again.csv");
        std::fs::write(&again, &exported)?;
        tidemark
            .ok(&["import", "--table", "second", &again.display().to_string()])
            .await?;
        let second = tidemark.ok(&["--output", "csv", "export", "second"]).await?;
        ensure!(second == exported, "the second round trip changed something");
        Ok(())
    })
    .await;
}

/// Values by row and timestamp in microseconds.
type Cells = BTreeMap<(String, i64), String>;

fn difference(got: &Cells, expected: &Cells) -> String {
    let first = expected.iter().find(|(k, v)| got.get(*k) != Some(v));
    format!(
        "{} cells instead of {}, first difference {first:?}",
        got.len(),
        expected.len()
    )
}

/// The CSV files in the directory `TIDEMARK_TEST_SENSORS` if that is set, otherwise files generated in `scratch`.
fn sensor_files(scratch: &Path) -> Result<Vec<PathBuf>> {
    let Some(dir) = std::env::var_os("TIDEMARK_TEST_SENSORS") else {
        return (0..FILES).map(|n| generate_file(scratch, n)).collect();
    };
    let mut files: Vec<PathBuf> = std::fs::read_dir(&dir)?.map(|e| Ok(e?.path())).collect::<Result<_>>()?;
    files.retain(|path| path.extension().is_some_and(|e| e == "csv"));
    files.sort();
    Ok(files)
}

/// Generates a file with evenly spaced UTC times, occasional duplicate times, and integers or long decimals.
fn generate_file(dir: &Path, number: usize) -> Result<PathBuf> {
    let mut rng = rand_chacha::ChaCha8Rng::seed_from_u64(number as u64);
    let mut text = "timestamp,value\n".to_owned();
    for reading in 0..2_000 {
        let minutes = 5 * (reading - i64::from(rng.random_range(0..100) == 0));
        let (day, rest) = (minutes.max(0) / 1_440, minutes.max(0) % 1_440);
        let value: f64 = rng.random_range(-50.0..5_000.0);
        let value = if number.is_multiple_of(2) {
            format!("{value:.0}")
        } else {
            value.to_string()
        };
        text += &format!("2014-02-{:02} {:02}:{:02}:00,{value}\n", 1 + day, rest / 60, rest % 60);
    }
    let path = dir.join(format!("generated_{number:02}.csv"));
    std::fs::write(&path, text)?;
    Ok(path)
}

/// The expected table contents. Of several lines with the same time, the last one wins.
fn expected(files: &[PathBuf]) -> Result<Cells> {
    let mut cells = BTreeMap::new();
    for path in files {
        let stem = path
            .file_stem()
            .and_then(|s| s.to_str())
            .context("the file name is not UTF-8")?;
        let mut reader = csv::Reader::from_path(path)?;
        for record in reader.records() {
            let record = record?;
            let (time, value) = (
                record.get(0).context("missing time")?,
                record.get(1).context("missing value")?,
            );
            cells.insert((stem.to_owned(), micros(time)?), value.to_owned());
        }
    }
    Ok(cells)
}

/// Parses an export with the columns row, family, qualifier, timestamp and value.
fn cells(text: &str) -> Result<Cells> {
    let mut reader = csv::Reader::from_reader(text.as_bytes());
    let header: Vec<String> = reader.headers()?.iter().map(str::to_owned).collect();
    ensure!(
        header == ["row", "family", "qualifier", "timestamp", "value"],
        "{header:?}"
    );
    let mut cells = BTreeMap::new();
    for record in reader.records() {
        let record = record?;
        ensure!((&record[1], &record[2]) == ("m", "value"), "{record:?}");
        let twice = cells.insert((record[0].to_owned(), micros(&record[3])?), record[4].to_owned());
        ensure!(twice.is_none(), "{record:?} was exported twice");
    }
    Ok(cells)
}

/// Parses `2014-02-14 14:30:00`, RFC 3339 in UTC or a plain number into microseconds since 1970. Hand-written to be
/// independent of the parser under test.
fn micros(text: &str) -> Result<i64> {
    if let Ok(number) = text.parse() {
        return Ok(number);
    }
    let text = text.trim_end_matches('Z').replace('T', " ");
    let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
    let parts: Vec<i64> = whole.split(['-', ' ', ':']).map(str::parse).collect::<Result<_, _>>()?;
    let [year, month, day, hour, minute, second] = parts[..] else {
        anyhow::bail!("{text} is not a time")
    };
    // Days since 1970 of the proleptic Gregorian calendar, years beginning in March.
    let shifted = if month <= 2 { year - 1 } else { year };
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    let days = 365 * shifted + shifted / 4 - shifted / 100 + shifted / 400 + day_of_year - 719_468;
    let micros: i64 = if fraction.is_empty() {
        0
    } else {
        format!("{fraction:0<6}")[..6].parse()?
    };
    Ok(((days * 24 + hour) * 60 + minute) * 60_000_000 + second * 1_000_000 + micros)
}

#[test]
fn times_are_parsed_correctly() {
    assert_eq!(micros("1970-01-01 00:00:00").unwrap(), 0);
    assert_eq!(micros("2014-02-14T14:30:00Z").unwrap(), 1_392_388_200_000_000);
    assert_eq!(micros("2000-02-29T23:59:59.5Z").unwrap(), 951_868_799_500_000);
    assert_eq!(micros("17").unwrap(), 17);
}
