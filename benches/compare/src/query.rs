//! The twelve queries on `cpu-only` data, independent of any store, and the loop that times and checks them.
//!
//! Each query is asked several times, with hosts and windows drawn from a fixed seed. Every store's answers are
//! compared with those of the [`Oracle`], as far as the points that are still arriving allow.

use crate::dataset::{CPU_INTERVAL, CPU_START, Dataset};
use crate::oracle::{Digest, Oracle};
use crate::statistics::median;
use anyhow::{Context, Result, ensure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;
use tidemark_bench::fleet::{HOUR, SECOND};
use tidemark_bench::rng::SplitMix64;

const MINUTE: i64 = 60 * SECOND;

/// What a query computes. Bucket widths are in microseconds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Kind {
    /// The maximum over all selected hosts, per metric and bucket.
    Max(i64),
    /// The sum over all selected hosts, per metric and bucket. Only the `fleet` shape asks for it.
    Sum(i64),
    /// The mean per host, metric and bucket.
    Mean(i64),
    /// The readings above a threshold.
    Above(f64),
    /// The newest value per host and metric. The window ends with the data, for a store that needs one.
    Latest,
    /// The newest values that are above a threshold. Only the `fleet` shape asks for them.
    LatestAbove(f64),
    /// All readings.
    Raw,
}

/// One query with its parameters.
#[derive(Clone, Debug)]
pub struct Query {
    /// What it computes.
    pub kind: Kind,
    /// It reads this many of the first [metrics](crate::dataset::CPU_METRICS).
    pub metrics: usize,
    /// The hosts in ascending order; `None` for all.
    pub hosts: Option<Vec<u64>>,
    /// The timestamps in microseconds, aligned to the buckets.
    pub window: Range<i64>,
}

/// One value of an answer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Reading {
    /// The host; `None` for [`Kind::Max`] and [`Kind::Sum`].
    pub host: Option<u64>,
    /// The index of the metric.
    pub metric: usize,
    /// The timestamp, or the start of the bucket; `None` for [`Kind::Latest`], because not every store returns it.
    pub time: Option<i64>,
    /// The value.
    pub value: f64,
}

/// A store's answer.
#[derive(Debug)]
pub struct Answer {
    /// The values, in any order.
    pub readings: Vec<Reading>,
    /// From sending the request to the end of the response. Parsing a text response is not included.
    pub elapsed: Duration,
}

/// A connection for queries.
pub trait Reader {
    /// Runs a query; `None` if the store's query language cannot express it.
    fn ask(&mut self, query: &Query) -> Result<Option<Answer>>;
}

/// The result of one of the twelve queries on one store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// The median time of correct answers.
    MedianMs(f64),
    /// The store cannot express the query.
    Unsupported,
    /// An error or a wrong answer.
    Failed(String),
}

/// One of the twelve queries, before its hosts and its window are drawn.
struct Template {
    name: &'static str,
    kind: Kind,
    metrics: usize,
    /// The number of hosts, or `None` for all of them.
    hosts: Option<u64>,
    /// The length of the window.
    length: i64,
}

const fn template(name: &'static str, kind: Kind, metrics: usize, hosts: Option<u64>, length: i64) -> Template {
    Template {
        name,
        kind,
        metrics,
        hosts,
        length,
    }
}

#[rustfmt::skip]
const TEMPLATES: [Template; 12] = [
    template("max by minute: 1 metric, 1 host, 1 h",        Kind::Max(MINUTE), 1,  Some(1), HOUR),
    template("max by minute: 1 metric, 1 host, 12 h",       Kind::Max(MINUTE), 1,  Some(1), 12 * HOUR),
    template("max by minute: 5 metrics, 8 hosts, 1 h",      Kind::Max(MINUTE), 5,  Some(8), HOUR),
    template("max by hour: 10 metrics, 8 hosts, 8 h",       Kind::Max(HOUR),   10, Some(8), 8 * HOUR),
    template("mean by host and hour: 1 metric, 12 h",       Kind::Mean(HOUR),  1,  None,    12 * HOUR),
    template("mean by host and hour: 5 metrics, 12 h",      Kind::Mean(HOUR),  5,  None,    12 * HOUR),
    template("mean by host and hour: 10 metrics, 12 h",     Kind::Mean(HOUR),  10, None,    12 * HOUR),
    template("max by minute: 1 metric, all hosts, 5 min",   Kind::Max(MINUTE), 1,  None,    5 * MINUTE),
    template("readings above 90: 1 metric, all hosts, 12 h", Kind::Above(90.0), 1, None,    12 * HOUR),
    template("latest values of all hosts",                  Kind::Latest,      10, None,    5 * MINUTE),
    template("latest values of one host",                   Kind::Latest,      10, Some(1), 5 * MINUTE),
    template("raw readings: 10 metrics, 1 host, 12 h",      Kind::Raw,         10, Some(1), 12 * HOUR),
];

/// The variants of one of the twelve queries, with their correct answers.
#[derive(Debug)]
pub struct Trial {
    /// The query's name in the report.
    pub name: &'static str,
    /// How many of the first variants are not timed.
    warm_up: usize,
    variants: Vec<(Query, Digest)>,
    oracle: Rc<Oracle>,
}

/// Draws the variants of all queries, and computes their answers.
pub fn trials(dataset: &Dataset) -> Vec<Trial> {
    let oracle = Rc::new(Oracle::new(dataset));
    let mut rng = SplitMix64::at(&[2]);
    let trial = |template: &Template| {
        let (warm_up, timed) = match template.hosts {
            Some(_) => (20, 101),
            None if template.length < HOUR => (4, 15),
            None => (2, 5),
        };
        let queries = (0..warm_up + timed).map(|_| draw(template, dataset, &mut rng));
        let variants = queries.map(|query| {
            let digest = oracle.digest(&query, &oracle.answer(&query));
            (query, digest)
        });
        Trial {
            name: template.name,
            warm_up,
            variants: variants.collect(),
            oracle: oracle.clone(),
        }
    };
    TEMPLATES.iter().map(trial).collect()
}

fn draw(template: &Template, dataset: &Dataset, rng: &mut SplitMix64) -> Query {
    let kind = template.kind;
    let span = dataset.points as i64 * CPU_INTERVAL;
    let length = template.length.min(span);
    let step = match kind {
        Kind::Max(bucket) | Kind::Sum(bucket) | Kind::Mean(bucket) => bucket,
        Kind::Above(_) | Kind::Latest | Kind::LatestAbove(_) | Kind::Raw => MINUTE,
    };
    // Every window starts before the live points, so that no correct answer is empty.
    let loaded = dataset.live_start() - CPU_START;
    let window = match kind {
        Kind::Latest => loaded - length..span,
        _ => {
            let offset = rng.below(((span - length).min(loaded - 1) / step + 1) as u64) as i64 * step;
            offset..offset + length
        }
    };
    let hosts = template.hosts.map(|count| {
        let mut hosts = BTreeSet::new();
        while (hosts.len() as u64) < count.min(dataset.devices) {
            hosts.insert(rng.below(dataset.devices));
        }
        hosts.into_iter().collect()
    });
    Query {
        kind,
        metrics: template.metrics,
        hosts,
        window: CPU_START + window.start..CPU_START + window.end,
    }
}

impl Trial {
    /// Asks every variant, one at a time, and checks every answer.
    pub fn run(&self, reader: &mut dyn Reader) -> Outcome {
        match self.median_ms(reader) {
            Ok(Some(ms)) => Outcome::MedianMs(ms),
            Ok(None) => Outcome::Unsupported,
            Err(error) => Outcome::Failed(format!("{error:#}")),
        }
    }

    fn median_ms(&self, reader: &mut dyn Reader) -> Result<Option<f64>> {
        let mut times = Vec::new();
        for (query, expected) in &self.variants {
            let Some(answer) = reader.ask(query).with_context(|| format!("{query:?}"))? else {
                return Ok(None);
            };
            let found = self.oracle.digest(query, &answer.readings);
            ensure!(
                found == *expected,
                "wrong answer to {query:?}: {found:?}, expected {expected:?}"
            );
            let checked = self.oracle.check_live(query, &answer.readings);
            checked.with_context(|| format!("wrong answer to {query:?}"))?;
            times.push(answer.elapsed.as_secs_f64() * 1e3);
        }
        Ok(median(times.split_off(self.warm_up)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dataset::Shape;

    /// Answers correctly, and then applies a change.
    struct Altered(Oracle, fn(&mut Vec<Reading>));

    impl Reader for Altered {
        fn ask(&mut self, query: &Query) -> Result<Option<Answer>> {
            let mut readings = self.0.answer(query);
            self.1(&mut readings);
            let elapsed = Duration::from_secs(1);
            Ok(Some(Answer { readings, elapsed }))
        }
    }

    #[test]
    fn only_the_order_of_an_answer_may_differ() {
        let dataset = Dataset::new(Shape::CpuOnly, Some(40), Some(720));
        let trials = trials(&dataset);
        let outcomes = |change: fn(&mut Vec<Reading>)| {
            let mut reader = Altered(Oracle::new(&dataset), change);
            trials.iter().map(|trial| trial.run(&mut reader)).collect::<Vec<_>>()
        };
        assert_eq!(outcomes(|all| all.reverse()), vec![Outcome::MedianMs(1_000.0); 12]);
        let wrong: [fn(&mut Vec<Reading>); 5] = [
            |all| *all = all.split_off(1),
            |all| all[0].value += 0.01,
            |all| all[0].host = Some(99),
            |all| all[0].metric += 1,
            |all| all[0].time = Some(1),
        ];
        for change in wrong {
            assert!(outcomes(change).iter().all(|one| matches!(one, Outcome::Failed(_))));
        }
    }
}
