//! Places local times on the timeline.
//!
//! When clocks go back, an hour of local times occurs twice. The order of a series' records tells which occurrence is
//! meant if the series passes through that hour twice, in one of two ways, forward or backward:
//!
//! ```text
//! in the order of measuring   02:00 02:30 02:00 02:30
//! sorted by local time        02:00 02:00 02:30 02:30
//! ```
//! A single pass shows only after its records have been placed. So a reader collects [`Doubts`], and a second reader of
//! the same file refuses the records that they cover.

use super::pattern::nanos_at;
use crate::error::{MappingError, Result, invalid};
use hashbrown::{HashMap, HashSet};
use jiff::SignedDuration;
use jiff::civil::{Date, DateTime};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{AmbiguousOffset, TimeZone};
use std::cmp::Ordering;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of series whose order is followed, about 200 MB.
const SERIES_MAX: usize = 7_000_000;
/// A shorter step back is more likely a late record than the start of the second pass.
const TURN_MIN: SignedDuration = SignedDuration::from_mins(15);

/// Parses the value of `--timezone`.
pub(crate) fn zone_arg(name: &str) -> std::result::Result<TimeZone, String> {
    let zone = DateTimeParser::new().parse_time_zone(name);
    zone.map_err(|_| "unknown time zone; use a name such as Europe/Berlin or UTC, or an offset such as +05:30".into())
}

/// The repeated hours whose records cannot be placed by their order.
#[derive(Debug, Default)]
pub struct Doubts {
    /// The hash of each series, with the day.
    hours: HashSet<(u64, Date)>,
    earliest: Option<DateTime>,
}

impl Doubts {
    /// Fails with the earliest doubtful time, if there is one.
    pub fn check(&self) -> Result<()> {
        self.earliest.map_or(Ok(()), |local| Err(ambiguous(local)))
    }

    fn add(&mut self, series: u64, local: DateTime) {
        self.hours.insert((series, local.date()));
        self.earliest = Some(self.earliest.map_or(local, |earliest| earliest.min(local)));
    }
}

fn ambiguous(local: DateTime) -> MappingError {
    let message = format!(
        "{local} occurs twice, because clocks went back, and the order of the row's records does not tell which \
         is meant"
    );
    MappingError::usage(message).hint(
        "add UTC offsets to the times of that hour, give --timezone the offset if the whole file has one, or leave the \
         hour out with --on-error skip",
    )
}

/// What the records of a series have shown of a repeated hour.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    OneRecord,
    FirstPass,
    /// The file starts with two records that step back, as those of a single pass backward would too.
    Turned,
    SecondPass,
    /// In a sorted file, the last time has occurred once, or twice.
    PairOpen,
    PairClosed,
}

/// The way of one series through a repeated hour.
#[derive(Clone, Copy, Debug)]
struct Visit {
    last: DateTime,
    stage: Stage,
    /// Whether the series came from later times. `None` if it starts in the hour, and is then taken to run forward.
    is_descending: Option<bool>,
    /// False if the series has several records for other times too, such as one for each metric.
    may_pair: bool,
    records: u32,
}

/// The latest record of a series.
#[derive(Clone, Copy, Debug)]
struct Latest {
    micros: i64,
    /// Whether the record before it had the same time.
    is_repeat: bool,
}

impl Visit {
    /// How `local` lies to the last record, in the direction of the series.
    fn step(&self, local: DateTime) -> Ordering {
        if self.is_descending == Some(true) {
            self.last.cmp(&local)
        } else {
            local.cmp(&self.last)
        }
    }

    /// The visit after one more record in the hour, unless that record fits neither order.
    fn with(self, local: DateTime) -> Option<Visit> {
        let stage = match (self.stage, self.step(local)) {
            (_, Ordering::Less) if local.duration_since(self.last).abs() < TURN_MIN => return None,
            (Stage::OneRecord | Stage::FirstPass, Ordering::Greater) => Stage::FirstPass,
            (Stage::OneRecord, Ordering::Less) if self.is_descending.is_none() => Stage::Turned,
            (Stage::OneRecord | Stage::FirstPass, Ordering::Less) => Stage::SecondPass,
            (Stage::Turned | Stage::SecondPass, Ordering::Greater) => Stage::SecondPass,
            (Stage::OneRecord | Stage::PairOpen, Ordering::Equal) if self.may_pair => Stage::PairClosed,
            (Stage::PairClosed, Ordering::Greater) => Stage::PairOpen,
            _ => return None,
        };
        Some(Visit {
            last: local,
            stage,
            records: self.records.saturating_add(1),
            ..self
        })
    }

    /// Whether the last record belongs to the later occurrence.
    fn is_in_later_hour(&self) -> bool {
        let is_second = matches!(self.stage, Stage::Turned | Stage::SecondPass | Stage::PairClosed);
        is_second != (self.is_descending == Some(true))
    }

    /// Whether both passes have been seen. `next` is the series' record after the hour.
    fn is_complete(&self, next: Option<DateTime>) -> bool {
        match (self.stage, next) {
            (Stage::Turned | Stage::SecondPass | Stage::PairClosed, Some(next)) => self.step(next).is_gt(),
            // Three records alone, such as 02:30 02:00 02:30, fit both directions.
            (Stage::SecondPass, None) => self.is_descending.is_some() || self.records > 3,
            (Stage::PairClosed, None) => true,
            _ => false,
        }
    }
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
    trusts_pairs: bool,
    latest: HashMap<u64, Latest>,
    /// The series whose latest record is in a repeated hour.
    visits: HashMap<u64, Visit>,
    doubts: Doubts,
}

impl Zone {
    pub(super) fn new(zone: Option<TimeZone>, is_ordered: bool) -> Zone {
        Zone {
            zone,
            is_ordered,
            assumed_utc: false,
            used_order: false,
            trusts_pairs: true,
            latest: HashMap::new(),
            visits: HashMap::new(),
            doubts: Doubts::default(),
        }
    }

    pub(super) fn assumed_utc(&self) -> bool {
        self.assumed_utc
    }

    pub(super) fn used_order(&self) -> bool {
        self.used_order
    }

    pub(super) fn follows_order(&self) -> bool {
        !self.latest.is_empty()
    }

    pub(super) fn distrust_pairs(&mut self) {
        self.trusts_pairs = false;
    }

    pub(super) fn take_doubts(&mut self) -> Doubts {
        for (series, visit) in self.visits.drain() {
            if !visit.is_complete(None) {
                self.doubts.add(series, visit.last);
            }
        }
        std::mem::take(&mut self.doubts)
    }

    pub(super) fn refuse(&mut self, doubts: Doubts) {
        // They have been reported, so only new doubts fail a later check.
        self.doubts.hours = doubts.hours;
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
        let nanos = match zone.to_ambiguous_timestamp(local).offset() {
            AmbiguousOffset::Unambiguous { offset } => {
                self.leave(key, local);
                nanos_at(local, offset.seconds())
            }
            AmbiguousOffset::Gap { .. } => {
                return Err(
                    invalid(format!("{local} does not exist in {name}, because clocks went forward"))
                        .hint("if the device ignores daylight saving time, give its offset, as in --timezone +01:00"),
                );
            }
            AmbiguousOffset::Fold { .. } if !is_followed => {
                return Err(invalid(format!(
                    "{local} occurs twice in {name}; send times with their UTC offset"
                )));
            }
            AmbiguousOffset::Fold { before, after } => {
                let later = nanos_at(local, after.seconds());
                if self.visit(key, local, later)?.is_in_later_hour() {
                    later
                } else {
                    nanos_at(local, before.seconds())
                }
            }
        };
        if is_followed {
            let micros = (nanos / 1_000) as i64;
            let is_repeat = self.latest.get(&key).is_some_and(|latest| latest.micros == micros);
            self.latest.insert(key, Latest { micros, is_repeat });
        }
        Ok(nanos)
    }

    /// Adds a record in a repeated hour to the visit of its series.
    fn visit(&mut self, series: u64, local: DateTime, later_nanos: i128) -> Result<Visit> {
        if self.doubts.hours.contains(&(series, local.date())) {
            return Err(ambiguous(local));
        }
        let current = self.visits.get(&series).copied();
        let next = match current.filter(|visit| visit.last.date() == local.date()) {
            Some(visit) => visit.with(local),
            None => {
                self.leave(series, local);
                let latest = self.latest.get(&series);
                Some(Visit {
                    last: local,
                    stage: Stage::OneRecord,
                    is_descending: latest.map(|latest| i128::from(latest.micros) * 1_000 > later_nanos),
                    may_pair: self.trusts_pairs && !latest.is_some_and(|latest| latest.is_repeat),
                    records: 1,
                })
            }
        };
        let Some(visit) = next else {
            self.doubts.add(series, local);
            return Err(ambiguous(local));
        };
        self.used_order = true;
        self.visits.insert(series, visit);
        Ok(visit)
    }

    /// Ends the visit of a series, if it has one, with a record outside that hour.
    fn leave(&mut self, series: u64, next: DateTime) {
        if !self.visits.is_empty()
            && let Some(visit) = self.visits.remove(&series)
            && !visit.is_complete(Some(next))
        {
            self.doubts.add(series, visit.last);
        }
    }
}
