//! Parses sensor files: CSV with the header `timestamp,value` and UTC times such as `2013-12-02 21:15:00`.

use anyhow::{Context, Result, bail, ensure};
use std::collections::BTreeMap;
use std::path::Path;

/// The readings of one file, stored in one row.
#[derive(Clone, Debug, PartialEq)]
pub struct Series {
    /// The row: `sensor/<file stem>`.
    pub row: String,
    /// Timestamps (microseconds since 1970) and values, sorted. Of several lines with the same time, the last one wins.
    pub readings: Vec<(i64, f64)>,
    /// Lines that a later line with the same time replaced.
    pub replaced: u64,
}

/// Reads every `*.csv` file in a directory, sorted by name. Fails if there is none.
pub fn read_directory(dir: &Path) -> Result<Vec<Series>> {
    let listing = std::fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))?;
    let mut paths = Vec::new();
    for entry in listing {
        let path = entry?.path();
        if path.extension().is_some_and(|e| e == "csv") {
            paths.push(path);
        }
    }
    paths.sort();
    ensure!(!paths.is_empty(), "{} contains no *.csv file", dir.display());
    paths.iter().map(|path| read_file(path)).collect()
}

/// Reads one file.
pub fn read_file(path: &Path) -> Result<Series> {
    let stem = path
        .file_stem()
        .and_then(|s| s.to_str())
        .with_context(|| format!("{} does not have a UTF-8 name", path.display()))?;
    let file = std::fs::File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    read(stem, file).with_context(|| path.display().to_string())
}

fn read(stem: &str, from: impl std::io::Read) -> Result<Series> {
    let mut reader = csv::Reader::from_reader(from);
    let header = reader.headers()?;
    ensure!(
        header.iter().eq(["timestamp", "value"]),
        "the header is {:?}, not `timestamp,value`",
        header.iter().collect::<Vec<_>>().join(",")
    );
    let mut readings = BTreeMap::new();
    let mut replaced = 0;
    for record in reader.records() {
        let record = record?;
        let line = record.position().map_or(0, csv::Position::line);
        let (Some(time), Some(value)) = (record.get(0), record.get(1)) else {
            bail!("line {line} has fewer than two columns")
        };
        let timestamp = timestamp_of(time)
            .with_context(|| format!("line {line}: {time:?} is not a time like 2013-12-02 21:15:00"))?;
        let value: f64 = value
            .trim()
            .parse()
            .with_context(|| format!("line {line}: {value:?} is not a number"))?;
        replaced += u64::from(readings.insert(timestamp, value).is_some());
    }
    Ok(Series {
        row: format!("sensor/{stem}"),
        readings: readings.into_iter().collect(),
        replaced,
    })
}

/// Parses a UTC time without a zone suffix into microseconds since 1970.
pub fn timestamp_of(time: &str) -> Result<i64> {
    let civil: jiff::civil::DateTime = time.trim().parse()?;
    Ok(civil
        .to_zoned_datetime(jiff::tz::TimeZone::UTC)?
        .timestamp()
        .as_microsecond())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_line_with_a_duplicate_time_wins() {
        let text = "timestamp,value\n1970-01-01 00:00:01,1.5\n1970-01-01 00:00:00,2\n1970-01-01 00:00:01,3\n";
        let series = read("a", text.as_bytes()).unwrap();
        assert_eq!(series.row, "sensor/a");
        assert_eq!(series.readings, [(0, 2.0), (1_000_000, 3.0)]);
        assert_eq!(series.replaced, 1);
    }

    #[test]
    fn fractions_are_kept_and_errors_name_the_line() {
        assert_eq!(timestamp_of("1970-01-01 00:00:00.000123").unwrap(), 123);
        let error = read("a", "timestamp,value\n2013-12-02 21:15:00,1\nnever,2\n".as_bytes()).unwrap_err();
        assert!(error.to_string().contains("line 3"), "{error:#}");
        let error = read("a", "time,value\n".as_bytes()).unwrap_err();
        assert!(error.to_string().contains("time,value"), "{error:#}");
    }

    #[test]
    fn a_directory_without_files_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        assert!(read_directory(dir.path()).is_err());
        std::fs::write(dir.path().join("b.csv"), "timestamp,value\n2020-01-01 00:00:00,1\n").unwrap();
        std::fs::write(dir.path().join("a.csv"), "timestamp,value\n").unwrap();
        std::fs::write(dir.path().join("LICENSE"), "x").unwrap();
        let rows: Vec<_> = read_directory(dir.path()).unwrap().into_iter().map(|s| s.row).collect();
        assert_eq!(rows, ["sensor/a", "sensor/b"]);
    }
}
