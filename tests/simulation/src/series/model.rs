//! The devices' readings, and what a replica must hold of them.
//!
//! Each message of a device is one row mutation, which also stores its own number in a family of the `cells` layout. A
//! replica thus says how far it has come in a way that does not depend on the series storage. If it has the number 7,
//! its readings must be exactly those that messages 1 to 7 have left and its own TTL keeps.

use crate::retention::days_ago;
use anyhow::{Context, Result, bail, ensure};
use rand::RngExt;
use rand::seq::IteratorRandom;
use rand_chacha::ChaCha8Rng;
use std::collections::BTreeMap;
use tidemark_base::aggregate::{Accumulator, AggregateSpec, Aggregates, Buckets, Interval, Window};
use tidemark_base::{ReadSpec, RowRange, TableSchema};
use tidemark_client::{RowMutation, Timestamp};
use tidemark_engine::Engine;

/// The series family.
pub(super) const READINGS: &str = "m";
/// The family with the number of the row's last message.
pub(super) const PROGRESS: &str = "progress";
pub(super) const DEVICES: [&str; 4] = ["d0", "d1", "d2", "d3"];
/// The key of the schema among a tablet's state records.
const SCHEMA: &[u8] = b"s";
const METRICS: [&str; 3] = ["a", "b", "c"];

/// A device's values by metric and timestamp.
type Readings = BTreeMap<(Vec<u8>, i64), Vec<u8>>;

/// Each device's readings after each of its messages.
#[derive(Default)]
pub(super) struct Model(BTreeMap<&'static str, Vec<Readings>>);

impl Model {
    /// The device's next message: all metrics at `micros`, and with `rng` sometimes a change of an earlier reading.
    pub(super) fn message(&mut self, device: &'static str, micros: i64, rng: Option<&mut ChaCha8Rng>) -> RowMutation {
        let states = self.0.entry(device).or_default();
        let mut readings = states.last().cloned().unwrap_or_default();
        let number = states.len() + 1;
        let mut message = RowMutation::new(device).put(PROGRESS, "", Timestamp::from_micros(1), number.to_string());
        let mut puts = Vec::from(METRICS.map(|metric| (metric.as_bytes().to_vec(), micros)));
        if let Some(rng) = rng
            && let Some((metric, earlier)) = readings.keys().choose(rng).cloned()
        {
            match rng.random_range(0..8) {
                0 => puts.push((metric, earlier)),
                1 => puts.push((metric, earlier + 1)),
                2 => {
                    message = message.delete_cell(READINGS, &metric[..], Timestamp::from_micros(earlier));
                    readings.remove(&(metric, earlier));
                }
                _ => {}
            }
        }
        for (metric, micros) in puts {
            let value = number as f64 / 10.0 + f64::from(metric[0]);
            message = message.put(READINGS, &metric[..], Timestamp::from_micros(micros), value);
            readings.insert((metric, micros), value.to_be_bytes().to_vec());
        }
        states.push(readings);
        message
    }

    /// Checks the files that a crash has left, before a replay of the log can hide what they lack.
    pub(super) fn check_files(&self, engine: &dyn Engine, range: &RowRange) -> Result<()> {
        if let Some(schema) = engine.state(SCHEMA)? {
            engine.set_schema(tidemark_records::schema::decode(&schema)?.into());
        }
        self.check(engine, range).map(drop)
    }

    /// Fails unless the replica has exactly the readings of the messages that it has applied. Returns whether those
    /// are all messages.
    pub(super) fn check(&self, engine: &dyn Engine, range: &RowRange) -> Result<bool> {
        let Some(schema) = engine.state(SCHEMA)? else {
            return Ok(false);
        };
        let schema = tidemark_records::schema::decode(&schema)?;
        let family = schema.families.iter().find(|family| &*family.name == READINGS);
        let family = family.context("the table has lost its family")?;
        let now_micros = days_ago(0);
        let mut rows: BTreeMap<Vec<u8>, (usize, Readings)> = BTreeMap::new();
        check_aggregates(engine, &schema, now_micros)?;
        let mut cursor = engine.read(&ReadSpec::default(), now_micros)?;
        while cursor.advance()? {
            let cell = cursor.cell();
            let (number, readings) = rows.entry(cell.row.to_vec()).or_default();
            if cell.family == family.id {
                readings.insert((cell.qualifier.to_vec(), cell.timestamp), cell.value.to_vec());
            } else {
                *number = str::from_utf8(cell.value)?.parse()?;
            }
        }
        let mut is_current = true;
        for (device, states) in &self.0 {
            if !range.contains(device.as_bytes()) {
                continue;
            }
            let (number, found) = rows.remove(device.as_bytes()).unwrap_or_default();
            let mut expected = states[..number].last().cloned().unwrap_or_default();
            expected.retain(|(_, micros), _| !family.expired(*micros, now_micros));
            if found != expected {
                let first = expected
                    .keys()
                    .chain(found.keys())
                    .find(|at| found.get(at) != expected.get(at));
                bail!(
                    "wrong readings: {device} has {} after message {number}, and should have {}; first at {first:?}",
                    found.len(),
                    expected.len()
                );
            }
            is_current &= number == states.len();
        }
        Ok(is_current)
    }
}

/// INV-125: an hourly aggregate of all devices, which reads summaries, equals that of a scan.
fn check_aggregates(engine: &dyn Engine, schema: &TableSchema, now_micros: i64) -> Result<()> {
    let spec = AggregateSpec {
        buckets: Some(Buckets::new(Interval::Micros(3_600_000_000), None)?),
        ..AggregateSpec::default()
    };
    let [mut found, mut scanned] = [(); 2].map(|()| Aggregates::new(spec.clone(), schema, Window::default()));
    engine.aggregate(&ReadSpec::default(), now_micros, &mut found, &|| true)?;
    let mut cursor = engine.read(&ReadSpec::default(), now_micros)?;
    while cursor.advance()? {
        let cell = cursor.cell();
        scanned.add(cell.row, cell.family, cell.qualifier, cell.timestamp, cell.value);
    }
    let [found, scanned] = [found, scanned].map(|aggregates| {
        // The order of addition can change the last bits of a sum.
        let mut groups = aggregates.finish().groups;
        let sums = Vec::from_iter(
            groups
                .iter_mut()
                .map(|(_, stats)| stats.sum.take().map(|sum| sum.value().to_f64() as f32)),
        );
        (groups, sums)
    });
    ensure!(found == scanned, "wrong readings: an aggregate differs from a scan");
    Ok(())
}
