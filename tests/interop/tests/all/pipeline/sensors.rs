//! Turns sensor files into Kafka messages, with duplicates and malformed messages among them.

use crate::kafka::broker::Record;
use anyhow::{Context, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const GENERATED_FILES: [&str; 5] = ["ambient", "ec2_cpu", "machine", "occupancy", "speed"];
const GENERATED_READINGS: u64 = 4_000;
/// Every so many readings, one is sent twice in a row, as by a producer that retries.
const RETRY_INTERVAL: usize = 20;
/// Every so many readings, the one that is this far back is sent again, as by a mirror that restarts.
const REPLAY_INTERVAL: usize = 31;
const MALFORMED_INTERVAL: usize = 499;

/// The directory `TIDEMARK_TEST_SENSORS` if that is set, otherwise one in `scratch` with generated files.
pub fn directory(scratch: &Path) -> Result<PathBuf> {
    if let Some(dir) = std::env::var_os("TIDEMARK_TEST_SENSORS").filter(|dir| !dir.is_empty()) {
        return Ok(dir.into());
    }
    let dir = scratch.join("sensors");
    fs::create_dir(&dir)?;
    for (file, name) in (1..).zip(GENERATED_FILES) {
        let mut text = "timestamp,value\n".to_owned();
        for n in 0..GENERATED_READINGS {
            // Like real files, these sometimes repeat a time with another value.
            let minutes = 5 * (n - u64::from(n % 100 == 50));
            let (day, hour, minute) = (1 + minutes / 1_440, minutes / 60 % 24, minutes % 60);
            let value = 100.0 * ((n * file) as f64).sin();
            text += &format!("2014-02-{day:02} {hour:02}:{minute:02}:00,{value}\n");
        }
        fs::write(dir.join(format!("{name}.csv")), text)?;
    }
    Ok(dir)
}

/// A line of a sensor file.
#[derive(Clone)]
struct Reading {
    sensor: String,
    time: String,
    value: String,
}

impl Reading {
    fn cell(&self) -> (&str, &str) {
        (&self.sensor, &self.time)
    }

    fn record(&self) -> Record {
        let Reading { sensor, time, value } = self;
        Record::new(
            sensor,
            format!(r#"{{"sensor":"{sensor}","timestamp":"{time}","value":{value}}}"#),
        )
    }

    /// A message that differs from all others and must not be stored.
    fn malformed(&self, number: usize) -> Record {
        let Reading { sensor, time, .. } = self;
        let value = match number % 5 {
            0 => format!(r#"{{"sensor":"{sensor}","timestamp":"{time}","value":{number}"#).into_bytes(),
            1 => format!(r#"{{"sensor":"{sensor}","timestamp":"{time}","value":"error {number}"}}"#).into_bytes(),
            2 => format!(r#"{{"sensor":"{sensor}","timestamp":"yesterday","value":{number}}}"#).into_bytes(),
            3 => format!(r#"{{"timestamp":"{time}","value":{number}}}"#).into_bytes(),
            _ => [b"\xff\x00".as_slice(), number.to_string().as_bytes()].concat(),
        };
        Record::new(sensor, value)
    }
}

/// A consecutive part of the messages.
#[derive(Default)]
pub struct Stage {
    /// In each partition, the first is a valid reading.
    pub records: Vec<Record>,
    /// The values of the other `records`.
    pub malformed: Vec<Vec<u8>>,
    /// The number of cells in the table after this stage and the earlier ones.
    pub cells: u64,
}

/// Reads the `*.csv` files, which have the columns `timestamp` and `value`. Stage n ends after `ends[n]` percent of
/// every file.
pub fn stages<const N: usize>(dir: &Path, ends: [usize; N]) -> Result<[Stage; N]> {
    let readings = read(dir)?;
    let last: BTreeMap<_, _> = readings
        .iter()
        .enumerate()
        .map(|(n, reading)| (reading.cell(), n))
        .collect();
    let (mut cells, mut start) = (BTreeSet::new(), 0);
    Ok(ends.map(|percent| {
        let (mut stage, end) = (Stage::default(), readings.len() * percent / 100);
        for (n, reading) in readings.iter().enumerate().take(end).skip(start) {
            cells.insert(reading.cell());
            stage.records.push(reading.record());
            if n.is_multiple_of(RETRY_INTERVAL) {
                stage.records.push(reading.record());
            }
            // A late copy of a reading that the file corrects would rightly replace the correction.
            if n.is_multiple_of(REPLAY_INTERVAL)
                && let Some(earlier) = n.checked_sub(REPLAY_INTERVAL)
                && last[&readings[earlier].cell()] == earlier
            {
                stage.records.push(readings[earlier].record());
            }
            if n.is_multiple_of(MALFORMED_INTERVAL) {
                let record = reading.malformed(n / MALFORMED_INTERVAL);
                stage.malformed.push(record.value.clone());
                stage.records.push(record);
            }
        }
        (stage.cells, start) = (cells.len() as u64, end);
        stage
    }))
}

/// The readings of all files, interleaved so that the files advance together.
fn read(dir: &Path) -> Result<Vec<Reading>> {
    let mut readings = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| format!("cannot read {}", dir.display()))? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str());
        let Some(sensor) = name.and_then(|name| name.strip_suffix(".csv")) else {
            continue;
        };
        let text = fs::read_to_string(&path)?;
        let lines: Vec<&str> = text.lines().skip(1).filter(|line| !line.is_empty()).collect();
        for (n, line) in lines.iter().enumerate() {
            let (time, value) = line
                .split_once(',')
                .with_context(|| format!("{sensor}: {line:?} has no comma"))?;
            let reading = Reading {
                sensor: sensor.into(),
                time: time.into(),
                value: value.into(),
            };
            readings.push((n * 1_000_000 / lines.len(), reading));
        }
    }
    ensure!(
        !readings.is_empty(),
        "{} has no *.csv file with readings",
        dir.display()
    );
    readings.sort_by(|(a, first), (b, second)| (a, &first.sensor).cmp(&(b, &second.sensor)));
    Ok(readings.into_iter().map(|(_, reading)| reading).collect())
}
