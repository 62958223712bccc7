//! Computes the correct answers to queries from the generated `cpu-only` data.

use crate::dataset::{CPU_INTERVAL, CPU_METRICS, CPU_START, Dataset};
use crate::load::Batch;
use crate::query::{Kind, Query, Reading};
use std::hash::{DefaultHasher, Hash, Hasher};

/// A fingerprint of an answer that ignores its order, and its values beyond three decimals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Digest {
    count: usize,
    sum_thousandths: i64,
    hash: u64,
}

impl Digest {
    /// The digest of an answer.
    pub fn of(readings: &[Reading]) -> Digest {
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
        Oracle { series }
    }

    /// The correct answer.
    pub fn answer(&self, query: &Query) -> Vec<Reading> {
        let all = || (0..self.series.len() as u64).collect();
        let hosts = query.hosts.clone().unwrap_or_else(all);
        let point = |time: i64| ((time - CPU_START) / CPU_INTERVAL) as usize;
        let step = match query.kind {
            Kind::Max(bucket) | Kind::Mean(bucket) => bucket,
            Kind::Above(_) | Kind::Raw => CPU_INTERVAL,
            Kind::Latest => query.window.end - query.window.start,
        };
        let mut readings = Vec::new();
        for metric in 0..query.metrics {
            for start in query.window.clone().step_by(step as usize) {
                let values = |host: u64| &self.series[host as usize][metric][point(start)..point(start + step)];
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

/// The result for one host's values in one step, which is a single point unless the query aggregates.
fn reduce(kind: Kind, values: &[u8]) -> Option<f64> {
    let last = f64::from(*values.last()?);
    match kind {
        Kind::Mean(_) => Some(f64::from(values.iter().copied().map(u32::from).sum::<u32>()) / values.len() as f64),
        Kind::Above(threshold) => (last > threshold).then_some(last),
        Kind::Max(_) | Kind::Latest | Kind::Raw => Some(last),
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
}
