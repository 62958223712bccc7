//! Decides whether a figure is level.
//!
//! The reference is the figure's highest value on any node of a region up to the end of the second TTL. No later
//! peak in that region may be more than 10 % higher. Only calm samples count, because the cost of a fault depends on
//! the speed of the machine.
//!
//! A later peak counts with the value that a node has held for [`HELD_SAMPLES`] samples in a row. A compaction or a
//! scrub can raise a figure for a moment, and the longer period would otherwise have the higher peak by chance alone.

use std::fmt;
use std::time::Duration;

pub(super) const GROWTH_PERCENT_MAX: f64 = 10.0;
const HELD_SAMPLES: usize = 10;

/// One sample of a figure.
#[derive(Clone, Copy, Debug)]
pub(super) struct Point {
    /// The time since the start of the fleet.
    pub(super) at: Duration,
    pub(super) value: f64,
    pub(super) is_calm: bool,
}

/// The peaks of a figure before and after the end of the reference period.
#[derive(Clone, Copy, Debug)]
pub(super) struct Level {
    reference: f64,
    later: f64,
    /// Values up to this one never count as growth.
    noise: f64,
}

impl Level {
    /// The highest value that is still level.
    pub(super) fn limit(&self) -> f64 {
        self.noise.max(self.reference * (1.0 + GROWTH_PERCENT_MAX / 100.0))
    }

    pub(super) fn has_grown(&self) -> bool {
        self.later > self.limit()
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "the peak went from {:.1} to {:.1}, with a limit of {:.1}",
            self.reference,
            self.later,
            self.limit()
        )
    }
}

/// Finds the peaks of the lines of one figure. Returns `None` if either period has too few calm samples.
pub(super) fn measure<'a>(
    lines: impl IntoIterator<Item = &'a [Point]>,
    reference_end: Duration,
    noise: f64,
) -> Option<Level> {
    let mut reference = Vec::new();
    let mut held = Vec::new();
    for points in lines {
        let (before, after) = points.split_at(points.partition_point(|point| point.at <= reference_end));
        reference.extend(before.iter().filter(|point| point.is_calm).map(|point| point.value));
        let spans = after.windows(HELD_SAMPLES);
        for span in spans.filter(|span| span.iter().all(|point| point.is_calm)) {
            held.extend(span.iter().map(|point| point.value).reduce(f64::min));
        }
    }
    Some(Level {
        reference: reference.into_iter().reduce(f64::max)?,
        later: held.into_iter().reduce(f64::max)?,
        noise,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const REFERENCE_END: Duration = Duration::from_secs(240);

    /// Ten calm minutes, with one sample a second.
    fn line(value: impl Fn(u64) -> f64) -> Vec<Point> {
        let point = |second| Point {
            at: Duration::from_secs(second),
            value: value(second),
            is_calm: true,
        };
        (0..600).map(point).collect()
    }

    /// A table that fills for three minutes, and then drops a partition each minute.
    fn sawtooth(second: u64) -> f64 {
        if second < 180 {
            second as f64
        } else {
            (120 + second % 60) as f64
        }
    }

    fn has_grown(lines: &[Vec<Point>], noise: f64) -> bool {
        let level = measure(lines.iter().map(Vec::as_slice), REFERENCE_END, noise);
        level.unwrap().has_grown()
    }

    #[test]
    fn a_sawtooth_is_level_unless_it_leaks() {
        assert!(!has_grown(&[line(sawtooth)], 0.0));
        let leaking = line(|second| sawtooth(second) + second as f64 / 10.0);
        assert!(has_grown(&[line(sawtooth), leaking], 0.0));
    }

    #[test]
    fn the_limit_is_ten_percent() {
        let step = |to| line(move |second| if second < 500 { 100.0 } else { to });
        assert!(!has_grown(&[step(109.0)], 0.0));
        assert!(has_grown(&[step(111.0)], 0.0));
    }

    #[test]
    fn a_peak_counts_once_it_is_held() {
        let spike = |seconds: u64| {
            line(move |second| {
                if (400..400 + seconds).contains(&second) {
                    2.0
                } else {
                    1.0
                }
            })
        };
        assert!(!has_grown(&[spike(HELD_SAMPLES as u64 - 1)], 0.0));
        assert!(has_grown(&[spike(HELD_SAMPLES as u64)], 0.0));
        assert!(!has_grown(&[spike(100)], 2.0), "it is noise");
    }

    #[test]
    fn a_fault_neither_counts_as_growth_nor_hides_it() {
        let with_fault = |mut points: Vec<Point>, from: usize| {
            for point in &mut points[from..from + 30] {
                point.value = 1_000.0;
                point.is_calm = false;
            }
            points
        };
        assert!(!has_grown(&[with_fault(line(sawtooth), 400)], 0.0));
        assert!(has_grown(&[with_fault(line(|second| second as f64), 100)], 0.0));
    }

    #[test]
    fn a_figure_without_later_samples_has_no_level() {
        assert!(measure([&line(sawtooth)[..245]], REFERENCE_END, 0.0).is_none());
    }
}
