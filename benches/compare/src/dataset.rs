//! The data that is loaded: its shapes, and their generators.

use crate::arrivals::Arrivals;
use crate::fleet_run;
use crate::load::Batch;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use tidemark_bench::fleet::{self, Fleet, HOUR, SECOND};
use tidemark_bench::rng::SplitMix64;

/// The first timestamp of `cpu-only` and `fleet`, 2025-10-09T00:00:00Z.
pub const CPU_START: i64 = 1_759_968_000 * SECOND;
/// Microseconds between two points of `cpu-only`.
pub const CPU_INTERVAL: i64 = 10 * SECOND;
/// The metrics of `cpu-only` and `fleet`, in the order of TSBS.
pub const CPU_METRICS: [&str; 10] = [
    "usage_user",
    "usage_system",
    "usage_idle",
    "usage_nice",
    "usage_iowait",
    "usage_irq",
    "usage_softirq",
    "usage_steal",
    "usage_guest",
    "usage_guest_nice",
];
/// Points of one host in an hour of `cpu-only`.
pub const CPU_POINTS_PER_HOUR: u64 = (HOUR / CPU_INTERVAL) as u64;
/// The last points of each host in `cpu-only`, five minutes, arrive while the queries run.
pub const CPU_LIVE_POINTS: u64 = 30;
/// Metrics per point, in every shape.
const METRICS: u64 = CPU_METRICS.len() as u64;
/// The standard deviation of the sum of four random bytes, whose mean is 510.
const DEVIATION: f32 = 147.8;

/// The kind of data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Shape {
    /// Modelled on TSBS: 1,000 hosts x 13 hours of whole percentages, every 10 s; followed by twelve queries
    CpuOnly,
    /// 2,000 devices x 500 points of short decimals, every 10 s with jitter
    Narrow,
    /// 2,000,000 devices x 5 points of short decimals, every minute with jitter
    Wide,
    /// 125,000 devices x 63 minutes of two decimals, 1% late, with load splits; three queries and their CPU
    Fleet,
}

impl Shape {
    /// The name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Shape::CpuOnly => "cpu-only",
            Shape::Narrow => "narrow",
            Shape::Wide => "wide",
            Shape::Fleet => "fleet",
        }
    }
}

/// A shape and its size.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Dataset {
    /// The kind of data.
    pub shape: Shape,
    /// Number of devices.
    pub devices: u64,
    /// Points per device.
    pub points: u64,
    /// Values per point.
    pub metrics: u64,
}

impl Dataset {
    /// The shape at its default size, except as given. `cpu-only` is rounded up to whole hours, at least two.
    /// The length of `fleet` is fixed.
    pub fn new(shape: Shape, devices: Option<u64>, points: Option<u64>) -> Dataset {
        let (default_devices, default_points) = match shape {
            Shape::CpuOnly => (1_000, 13 * CPU_POINTS_PER_HOUR),
            Shape::Narrow => (2_000, 500),
            Shape::Wide => (2_000_000, 5),
            Shape::Fleet => (125_000, fleet_run::MINUTES),
        };
        let points = points.unwrap_or(default_points);
        Dataset {
            shape,
            devices: devices.unwrap_or(default_devices),
            points: match shape {
                Shape::CpuOnly => points.div_ceil(CPU_POINTS_PER_HOUR).max(2) * CPU_POINTS_PER_HOUR,
                Shape::Narrow | Shape::Wide => points,
                Shape::Fleet => default_points,
            },
            metrics: METRICS,
        }
    }

    /// Total number of values.
    pub fn samples(&self) -> u64 {
        self.devices * self.points * self.metrics
    }

    /// The first timestamp of `cpu-only` that arrives while the queries run.
    pub fn live_start(&self) -> i64 {
        CPU_START + (self.points - CPU_LIVE_POINTS) as i64 * CPU_INTERVAL
    }

    /// The names of the metrics, in the order of a point's values.
    pub fn metric_names(&self) -> Vec<String> {
        match self.shape {
            Shape::CpuOnly | Shape::Fleet => CPU_METRICS.map(str::to_owned).to_vec(),
            Shape::Narrow | Shape::Wide => self.fleet().metric_names(),
        }
    }

    /// Split keys for `tablets` tablets of equal size.
    pub fn splits(&self, tablets: u64) -> Vec<Vec<u8>> {
        self.fleet().splits(tablets)
    }

    /// Generates all points, one per device before the next. Any run of points is spread over all devices.
    pub fn source(&self) -> Source {
        match self.shape {
            Shape::CpuOnly => Source::Cpu(CpuWalks::new(self.devices, self.points)),
            Shape::Narrow | Shape::Wide => Source::Sensors(self.fleet().mixed_parts(1).remove(0)),
            Shape::Fleet => Source::Fleet(Box::new(Arrivals::new(self.devices, CPU_START))),
        }
    }

    fn fleet(&self) -> Fleet {
        let mut fleet = Fleet::of(self.devices, self.points);
        if self.shape == Shape::Wide {
            fleet.interval_ms = 60_000;
        }
        fleet
    }
}

/// The device of a row key or tag; the inverse of [`fleet::row`].
pub fn device_of(row: &[u8]) -> Option<u64> {
    std::str::from_utf8(row.strip_prefix(b"device-")?).ok()?.parse().ok()
}

/// The index of a metric of `cpu-only`.
pub fn metric_of(name: &[u8]) -> Option<usize> {
    CPU_METRICS.iter().position(|metric| metric.as_bytes() == name)
}

/// A generator of a dataset's points.
#[derive(Debug)]
pub enum Source {
    /// For `cpu-only`.
    Cpu(CpuWalks),
    /// For `fleet`.
    Fleet(Box<Arrivals>),
    /// For the other shapes.
    Sensors(fleet::Generator),
}

impl Source {
    /// Replaces the batch with the next points. It is empty after the last.
    pub fn fill(&mut self, batch: &mut Batch, points: usize) {
        batch.points.clear();
        batch.values.clear();
        while batch.points.len() < points {
            let point = match self {
                Source::Cpu(walks) => walks.point(),
                Source::Fleet(arrivals) => arrivals.point(),
                Source::Sensors(generator) => generator.point(),
            };
            let Some(point) = point else { break };
            batch.points.push((point.device, point.timestamp));
            batch.values.extend_from_slice(point.values);
        }
    }
}

/// The value model of TSBS's `cpu-only`: each metric starts at random between 0 and 100, moves by steps with a standard
/// deviation of 1, is clamped to that range, and is reported without its fraction. All hosts report at the same time.
#[derive(Debug)]
pub struct CpuWalks {
    hosts: u64,
    end: u64,
    position: u64,
    rng: SplitMix64,
    levels: Vec<[f32; CPU_METRICS.len()]>,
    values: [f64; CPU_METRICS.len()],
}

impl CpuWalks {
    fn new(hosts: u64, points: u64) -> CpuWalks {
        let mut rng = SplitMix64::at(&[1]);
        let levels = (0..hosts).map(|_| std::array::from_fn(|_| rng.below(10_000) as f32 / 100.0));
        CpuWalks {
            hosts,
            end: hosts * points,
            position: 0,
            levels: levels.collect(),
            rng,
            values: [0.0; CPU_METRICS.len()],
        }
    }

    fn point(&mut self) -> Option<fleet::Point<'_>> {
        if self.position == self.end {
            return None;
        }
        let (device, point) = (self.position % self.hosts, self.position / self.hosts);
        self.position += 1;
        for (level, value) in self.levels[device as usize].iter_mut().zip(&mut self.values) {
            let sum: i16 = (self.rng.bits() as u32).to_le_bytes().map(i16::from).iter().sum();
            *level = (*level + f32::from(sum - 510) / DEVIATION).clamp(0.0, 100.0);
            *value = f64::from(*level as u8);
        }
        Some(fleet::Point {
            device,
            timestamp: CPU_START + point as i64 * CPU_INTERVAL,
            values: &self.values,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_only_has_the_size_and_the_steps_of_tsbs() {
        assert_eq!(Dataset::new(Shape::CpuOnly, None, None).samples(), 46_800_000);
        let dataset = Dataset::new(Shape::CpuOnly, Some(1), Some(3_500));
        let mut batch = Batch::default();
        dataset.source().fill(&mut batch, usize::MAX);
        assert_eq!(batch.points.len(), 3_600);
        assert_eq!(batch.points[360], (0, CPU_START + HOUR));
        let is_percentage = |value: &f64| value.fract() == 0.0 && (0.0..=100.0).contains(value);
        assert!(batch.values.iter().all(is_percentage));
        let steps = batch.values.iter().zip(&batch.values[10..]);
        let variance = steps.map(|(a, b)| (a - b).powi(2)).sum::<f64>() / batch.values.len() as f64;
        // Dropping the fraction adds a sixth.
        assert!((1.05..1.25).contains(&variance), "{variance}");
    }

    #[test]
    fn a_wide_batch_touches_every_tablet() {
        let mut batch = Batch::default();
        let mut source = Dataset::new(Shape::Wide, Some(100_000), None).source();
        source.fill(&mut batch, 100);
        for tablet in 0..4 {
            assert!(batch.points.iter().any(|(device, _)| device / 25_000 == tablet));
        }
        assert_eq!(device_of(fleet::row(17).as_bytes()), Some(17));
    }
}
