//! Generates the readings of a simulated device fleet, deterministically from a seed.
//!
//! Each device has ten metrics that follow a bounded random walk. Values are hundredths in an `i32`, stored as decimal
//! text (`21.37`) so that they compare exactly and are readable in `tidemark scan`. Row keys such as `dev-000123` sort
//! by device number, so the table splits evenly.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Metrics per device, and therefore cells per point.
pub const METRICS: usize = 10;

/// A metric's name, bounds and step size, in hundredths of its unit.
#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// The qualifier.
    pub name: &'static str,
    low: i32,
    high: i32,
    step: i32,
}

const fn metric(name: &'static str, low: i32, high: i32, step: i32) -> Metric {
    Metric { name, low, high, step }
}

/// The metrics of every device, sorted by qualifier. [`Point::values`] uses the same order.
pub const KINDS: [Metric; METRICS] = [
    metric("battery_percent", 0, 10_000, 3),
    metric("co2_ppm", 35_000, 200_000, 900),
    metric("current_ampere", 0, 3_200, 25),
    metric("humidity_percent", 1_500, 9_800, 40),
    metric("power_watt", 0, 735_000, 4_000),
    metric("pressure_hpa", 95_000, 105_000, 12),
    metric("signal_dbm", -12_000, -4_000, 150),
    metric("temperature_celsius", -2_500, 4_800, 20),
    metric("vibration_mm_s", 0, 1_800, 35),
    metric("voltage_volt", 21_500, 24_500, 30),
];

/// One device's readings of all its metrics at one time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Point {
    /// Zero-based device number.
    pub device: u32,
    /// One value for each of [`KINDS`], in hundredths.
    pub values: [i32; METRICS],
}

/// All devices and their state.
#[derive(Debug)]
pub struct Fleet {
    rng: ChaCha8Rng,
    devices: Vec<[i32; METRICS]>,
}

impl Fleet {
    /// Creates at least one device, with random initial values.
    pub fn new(seed: u64, devices: u32) -> Fleet {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        let devices = (0..devices.max(1))
            .map(|_| KINDS.map(|k| rng.random_range(k.low..=k.high)))
            .collect();
        Fleet { rng, devices }
    }

    /// Advances a random device by one step and returns its readings.
    pub fn next_point(&mut self) -> Point {
        let device = self.rng.random_range(0..self.devices.len());
        let values = &mut self.devices[device];
        for (value, kind) in values.iter_mut().zip(KINDS) {
            let step = self.rng.random_range(-kind.step..=kind.step);
            *value = (*value + step).clamp(kind.low, kind.high);
        }
        Point {
            device: u32::try_from(device).expect("built from a u32 count"),
            values: *values,
        }
    }
}

/// The row key of a device.
pub fn device_row(device: u32) -> String {
    format!("dev-{device:06}")
}

/// Parses a device's row key.
pub fn device_of(row: &[u8]) -> Option<u32> {
    let digits = row.strip_prefix(b"dev-")?;
    if digits.len() != 6 || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

/// Split keys that divide the devices evenly among `tablets` tablets.
pub fn split_rows(devices: u32, tablets: u32) -> Vec<String> {
    (1..tablets)
        .map(|n| device_row(u32::try_from(u64::from(devices) * u64::from(n) / u64::from(tablets)).unwrap_or(0)))
        .collect()
}

/// A value as it is written.
pub fn reading(hundredths: i32) -> f64 {
    f64::from(hundredths) / 100.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_seed_determines_the_readings() {
        let run = |seed| {
            let mut fleet = Fleet::new(seed, 50);
            (0..200).map(|_| fleet.next_point()).collect::<Vec<_>>()
        };
        assert_eq!(run(1), run(1));
        assert_ne!(run(1), run(2));
    }

    #[test]
    fn walks_stay_inside_their_bounds() {
        let mut fleet = Fleet::new(3, 4);
        for _ in 0..20_000 {
            let point = fleet.next_point();
            for (value, kind) in point.values.iter().zip(KINDS) {
                assert!((kind.low..=kind.high).contains(value), "{}: {value}", kind.name);
            }
        }
    }

    #[test]
    fn qualifiers_are_sorted() {
        assert!(KINDS.windows(2).all(|w| w[0].name < w[1].name));
    }

    #[test]
    fn rows_are_read_back_and_splits_are_even() {
        assert_eq!(device_of(device_row(123).as_bytes()), Some(123));
        for other in ["dev-12", "dev-00012x", "dev-0000123", "sensor/a", "dev-000001~probe"] {
            assert_eq!(device_of(other.as_bytes()), None, "{other}");
        }
        assert_eq!(split_rows(10_000, 4), ["dev-002500", "dev-005000", "dev-007500"]);
    }
}
