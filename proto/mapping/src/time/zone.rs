//! Places local times on the timeline.
//!
//! When clocks go back, an hour of local times occurs twice. The order of a series' records tells which is meant: in a
//! file that runs forward, the first occurrence lasts until the time fails to advance. A file that runs backward is
//! recognized by the record before that hour.

use super::pattern::nanos_at;
use crate::error::{Result, invalid};
use hashbrown::HashMap;
use jiff::civil::DateTime;
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of series whose order is followed, about 200 MB.
const SERIES_MAX: usize = 7_000_000;

/// Parses the value of `--timezone`.
pub(crate) fn zone_arg(name: &str) -> std::result::Result<TimeZone, String> {
    let zone = DateTimeParser::new().parse_time_zone(name);
    zone.map_err(|_| "unknown time zone; use a name such as Europe/Berlin or UTC, or an offset such as +05:30".into())
}

/// The latest record of a series.
#[derive(Clone, Copy, Debug)]
struct Latest {
    micros: i64,
    /// While in a repeated hour, whether the series runs backward.
    is_descending: Option<bool>,
}

/// The zone of a file's local times.
#[derive(Debug)]
pub(super) struct Zone {
    /// `None` without `--timezone`.
    zone: Option<TimeZone>,
    /// Whether the order of records is meaningful. Otherwise a repeated local time is an error.
    is_ordered: bool,
    assumed_utc: bool,
    used_order: bool,
    latest: HashMap<u64, Latest>,
}

impl Zone {
    pub(super) fn new(zone: Option<TimeZone>, is_ordered: bool) -> Zone {
        Zone {
            zone,
            is_ordered,
            assumed_utc: false,
            used_order: false,
            latest: HashMap::new(),
        }
    }

    pub(super) fn assumed_utc(&self) -> bool {
        self.assumed_utc
    }

    pub(super) fn used_order(&self) -> bool {
        self.used_order
    }

    /// Returns nanoseconds since 1970 for the next local time of a series.
    pub(super) fn place(&mut self, local: DateTime, series: &[&[u8]]) -> Result<i128> {
        let Some(zone) = &self.zone else {
            self.assumed_utc = true;
            return Ok(nanos_at(local, 0));
        };
        if let Ok(offset) = zone.to_fixed_offset() {
            return Ok(nanos_at(local, offset.seconds()));
        }
        let name = zone.iana_name().unwrap_or("the time zone");
        let key = series.iter().fold(0, |seed, part| xxh3_64_with_seed(part, seed));
        let is_followed = self.is_ordered && (self.latest.len() < SERIES_MAX || self.latest.contains_key(&key));
        let (nanos, is_descending) = match zone.to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => (nanos_at(local, offset.seconds()), None),
            AmbiguousOffset::Gap { .. } => {
                return Err(
                    invalid(format!("{local} does not exist in {name}, because clocks went forward"))
                        .hint("if the device ignores daylight saving time, give its offset, as in --timezone +01:00"),
                );
            }
            AmbiguousOffset::Fold { .. } if !self.is_ordered => {
                return Err(invalid(format!(
                    "{local} occurs twice in {name}; send times with their UTC offset"
                )));
            }
            AmbiguousOffset::Fold { before, after } => {
                let both = [before, after].map(|offset| nanos_at(local, offset.seconds()));
                let chosen = choose(both, self.latest.get(&key).copied()).filter(|_| is_followed);
                let (nanos, is_descending) = chosen.ok_or_else(|| {
                    invalid(format!(
                        "{local} occurs twice in {name}, and the order of the row's records does not tell which is \
                         meant"
                    ))
                    .hint("add UTC offsets to these times, or use --row to give each device its own row")
                })?;
                self.used_order = true;
                (nanos, Some(is_descending))
            }
        };
        if is_followed {
            let micros = (nanos / 1_000) as i64;
            self.latest.insert(key, Latest { micros, is_descending });
        }
        Ok(nanos)
    }
}

/// Chooses the occurrence that continues the series, and returns it with the series' direction.
fn choose([earlier, later]: [i128; 2], latest: Option<Latest>) -> Option<(i128, bool)> {
    let Some(latest) = latest else {
        return Some((earlier, false));
    };
    let (first, second, last) = (earlier / 1_000, later / 1_000, i128::from(latest.micros));
    let is_same_night = (last - first).abs() <= 2 * (second - first);
    let is_descending = latest.is_descending.filter(|_| is_same_night).unwrap_or(last > second);
    // Take the first of the two instants that continues in the direction of the rows.
    let nanos = if is_descending {
        (second < last).then_some(later).or((first <= last).then_some(earlier))
    } else {
        (first > last).then_some(earlier).or((second >= last).then_some(later))
    };
    Some((nanos?, is_descending))
}
