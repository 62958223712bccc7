//! Computes the correct answers to queries from the generated `cpu-only` data.
//!
//! The newest points arrive while the queries run, so a reading that depends on them has several correct values.

use crate::dataset::{CPU_INTERVAL, CPU_METRICS, CPU_START, Dataset};
use crate::load::Batch;
use crate::query::{Kind, Query, Reading};
use anyhow::{Result, ensure};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::Range;

/// A fingerprint of an answer that ignores its order, and its values beyond three decimals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    count: usize,
    sum_thousandths: i64,
    hash: u64,
}

impl Digest {
    fn of(readings: impl Iterator<Item = Reading>) -> Digest {
        let mut digest = Digest::default();
        for reading in readings {
            // A mean of 360 integers is a multiple of 1/9,000, so it is never close to a tie in this rounding.
            let thousandths = (reading.value * 1e3).round() as i64;
            let mut hasher = DefaultHasher::new();
            (reading.host, reading.metric, reading.time, thousandths).hash(&mut hasher);
            reading.value.is_nan().hash(&mut hasher);
            digest.count += 1;
            digest.sum_thousandths = digest.sum_thousandths.wrapping_add(thousandths);
            digest.hash = digest.hash.wrapping_add(hasher.finish());
        }
        digest
    }
}

/// All values of a `cpu-only` dataset, at one byte each.
#[derive(Debug)]
pub struct Oracle {
    /// By host, metric and point.
    series: Vec<[Vec<u8>; CPU_METRICS.len()]>,
    /// Points from this timestamp on may not have arrived.
    live_start: i64,
}

impl Oracle {
    /// Generates the dataset.
    pub fn new(dataset: &Dataset) -> Oracle {
        let host = |_| std::array::from_fn(|_| Vec::with_capacity(dataset.points as usize));
        let mut series: Vec<[Vec<u8>; CPU_METRICS.len()]> = (0..dataset.devices).map(host).collect();
        let (mut source, mut batch) = (dataset.source(), Batch::default());
        for _ in 0..dataset.points {
            source.fill(&mut batch, series.len());
            for (host, _, values) in batch.iter() {
                for (column, value) in series[host as usize].iter_mut().zip(values) {
                    column.push(*value as u8);
                }
            }
        }
        Oracle {
            series,
            live_start: dataset.live_start(),
        }
    }

    /// The digest of what all correct answers to the query share. It omits the readings that may be absent, and the
    /// values of those that may still change.
    pub fn digest(&self, query: &Query, readings: &[Reading]) -> Digest {
        Digest::of(readings.iter().filter_map(|reading| match self.inputs(query, reading) {
            inputs if inputs.end <= self.live_start => Some(*reading),
            inputs if inputs.start < self.live_start => Some(Reading { value: 0.0, ..*reading }),
            _ => None,
        }))
    }

    /// Fails if a value that the digest omits cannot come from its points: a mean must lie between them, and any other
    /// value must be one of them.
    pub fn check_live(&self, query: &Query, readings: &[Reading]) -> Result<()> {
        let all: Vec<u64> = (0..self.series.len() as u64).collect();
        for reading in readings {
            let inputs = self.inputs(query, reading);
            if inputs.end <= self.live_start {
                continue;
            }
            let hosts = match &reading.host {
                Some(host) => std::slice::from_ref(host),
                None => query.hosts.as_ref().unwrap_or(&all),
            };
            let points = point(inputs.start)..point(inputs.end);
            let of = |host: &u64| {
                self.series
                    .get(*host as usize)?
                    .get(reading.metric)?
                    .get(points.clone())
            };
            let values = || hosts.iter().filter_map(of).flatten().map(|value| f64::from(*value));
            let is_possible = match query.kind {
                Kind::Mean(_) => values().any(|low| low <= reading.value) && values().any(|high| high >= reading.value),
                Kind::Above(threshold) if reading.value <= threshold => false,
                _ => values().any(|value| value == reading.value),
            };
            ensure!(
                is_possible && inputs.end <= query.window.end,
                "{reading:?} does not match the data"
            );
        }
        Ok(())
    }

    /// The timestamps that a reading may depend on.
    fn inputs(&self, query: &Query, reading: &Reading) -> Range<i64> {
        match reading.time {
            Some(time) => time..time + step(query),
            None => self.live_start - CPU_INTERVAL..query.window.end,
        }
    }

    fn series_of(&self, host: u64, metric: usize) -> &[u8] {
        &self.series[host as usize][metric]
    }

    /// The correct answer once all points have arrived.
    pub fn answer(&self, query: &Query) -> Vec<Reading> {
        let all = || (0..self.series.len() as u64).collect();
        let hosts = query.hosts.clone().unwrap_or_else(all);
        let step = step(query);
        let mut readings = Vec::new();
        for metric in 0..query.metrics {
            for start in query.window.clone().step_by(step as usize) {
                let values = |host: u64| &self.series_of(host, metric)[point(start)..point(start + step)];
                let reading = |host, value| Reading {
                    host,
                    metric,
                    time: (query.kind != Kind::Latest).then_some(start),
                    value,
                };
                if let Kind::Max(_) = query.kind {
                    let max = hosts.iter().flat_map(|host| values(*host)).max();
                    readings.extend(max.map(|max| reading(None, f64::from(*max))));
                    continue;
                }
                for host in &hosts {
                    let value = reduce(query.kind, values(*host));
                    readings.extend(value.map(|value| reading(Some(*host), value)));
                }
            }
        }
        readings
    }
}

/// The index of the point at a timestamp.
fn point(time: i64) -> usize {
    ((time - CPU_START) / CPU_INTERVAL) as usize
}

/// The time that one reading covers.
fn step(query: &Query) -> i64 {
    match query.kind {
        Kind::Max(bucket) | Kind::Sum(bucket) | Kind::Mean(bucket) => bucket,
        Kind::Above(_) | Kind::Raw => CPU_INTERVAL,
        Kind::Latest | Kind::LatestAbove(_) => query.window.end - query.window.start,
    }
}

/// The result for one host's values in one step, which is a single point unless the query aggregates.
fn reduce(kind: Kind, values: &[u8]) -> Option<f64> {
    let last = f64::from(*values.last()?);
    match kind {
        Kind::Mean(_) => Some(f64::from(values.iter().copied().map(u32::from).sum::<u32>()) / values.len() as f64),
        Kind::Above(threshold) | Kind::LatestAbove(threshold) => (last > threshold).then_some(last),
        Kind::Max(_) | Kind::Latest | Kind::Raw => Some(last),
        Kind::Sum(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn answers_match_a_hand_calculation() {
        let host = |values: [u8; 4]| std::array::from_fn(|_| values.to_vec());
        let oracle = Oracle {
            series: vec![host([1, 2, 95, 4]), host([90, 6, 7, 8])],
            live_start: CPU_START + 4 * CPU_INTERVAL,
        };
        let values = |kind, hosts| {
            let query = Query {
                kind,
                metrics: 1,
                hosts,
                window: CPU_START..CPU_START + 4 * CPU_INTERVAL,
            };
            oracle.answer(&query).iter().map(|one| one.value).collect::<Vec<_>>()
        };
        assert_eq!(values(Kind::Max(2 * CPU_INTERVAL), None), [90.0, 95.0]);
        assert_eq!(values(Kind::Mean(2 * CPU_INTERVAL), None), [1.5, 48.0, 49.5, 7.5]);
        assert_eq!(values(Kind::Above(90.0), None), [95.0]);
        assert_eq!(values(Kind::Latest, None), [4.0, 8.0]);
        assert_eq!(values(Kind::Raw, Some(vec![1])), [90.0, 6.0, 7.0, 8.0]);
    }

    #[test]
    fn only_live_points_may_be_missing_from_an_answer() {
        let oracle = Oracle {
            series: vec![std::array::from_fn(|_| vec![1, 2, 3, 4])],
            live_start: CPU_START + 2 * CPU_INTERVAL,
        };
        let accepts = |kind, values: &[f64]| {
            let window = CPU_START..CPU_START + 4 * CPU_INTERVAL;
            let query = Query {
                kind,
                metrics: 1,
                hosts: None,
                window,
            };
            let full = oracle.answer(&query);
            let with = |(reading, value): (&Reading, &f64)| Reading {
                value: *value,
                ..*reading
            };
            let found: Vec<Reading> = full.iter().zip(values).map(with).collect();
            oracle.digest(&query, &found) == oracle.digest(&query, &full) && oracle.check_live(&query, &found).is_ok()
        };
        assert!(accepts(Kind::Raw, &[1.0, 2.0]) && accepts(Kind::Raw, &[1.0, 2.0, 3.0]));
        assert!(!accepts(Kind::Raw, &[1.0]) && !accepts(Kind::Raw, &[1.0, 2.0, 4.0]));
        assert!(accepts(Kind::Latest, &[2.0]) && accepts(Kind::Latest, &[4.0]));
        assert!(!accepts(Kind::Latest, &[1.0]) && !accepts(Kind::Latest, &[]));
        let mean = Kind::Mean(4 * CPU_INTERVAL);
        assert!(accepts(mean, &[1.5]) && !accepts(mean, &[4.5]) && !accepts(mean, &[]));
    }
}
