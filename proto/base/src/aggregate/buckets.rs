//! Time buckets: fixed lengths and calendar units, in a time zone.
//!
//! Buckets partition all timestamps. A calendar bucket starts with the first instant of its first local day. A fixed
//! bucket starts whenever the local clock shows a multiple of the length, or jumps over one. An hour that a zone
//! repeats is therefore two `1h` buckets, and the `6h` bucket that contains it is seven hours long.

use crate::Reason;
use crate::duration::{parse_duration, parse_span};
use crate::error::{Error, Result};
use crate::range::TimestampRange;
use jiff::civil::{Date, date};
use jiff::fmt::temporal::DateTimeParser;
use jiff::tz::{TimeZone, TimeZoneDatabase};
use jiff::{Span, Timestamp};

const SECOND_MICROS: i128 = 1_000_000;
const EPOCH: Date = date(1970, 1, 1);
/// The Monday of the epoch's week.
const EPOCH_MONDAY: Date = date(1969, 12, 29);

/// The length of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Interval {
    /// A fixed number of microseconds.
    Micros(i64),
    /// Calendar days, counted from 1 January 1970.
    Days(u32),
    /// Calendar weeks, which begin on Monday.
    Weeks(u32),
    /// Calendar months, counted from January of year 0, so that 3 gives quarters and 12 gives years.
    Months(u32),
}

impl Interval {
    /// Parses a positive length: a [duration](parse_duration) such as `15m`, or whole calendar units such as `1d`,
    /// `2w`, `1month`, `1quarter` and `1y`. The count of a single calendar unit may be omitted.
    pub fn parse(text: &str) -> Option<Interval> {
        let text = text.trim();
        if text.starts_with(|c: char| c.is_ascii_alphabetic()) {
            return Interval::parse_calendar(&format!("1{text}"));
        }
        if let Some(interval) = Interval::parse_calendar(text) {
            return Some(interval);
        }
        let length = parse_duration(text)?;
        let micros = i64::try_from(length.as_micros()).ok()?;
        (micros > 0 && length.subsec_nanos().is_multiple_of(1_000)).then_some(Interval::Micros(micros))
    }

    fn parse_calendar(text: &str) -> Option<Interval> {
        // jiff has no quarters.
        if let Some(count) = ["quarters", "quarter", "q"]
            .iter()
            .find_map(|unit| text.strip_suffix(unit))
        {
            let months = count.trim_end().parse::<u32>().ok()?.checked_mul(3)?;
            return Interval::parse_calendar(&format!("{months}mo"));
        }
        let span = parse_span(text)?;
        if !span.years(0).months(0).weeks(0).days(0).is_zero() {
            return None;
        }
        let months = u32::try_from(12 * i32::from(span.get_years()) + span.get_months()).ok()?;
        match (months, span.get_weeks().unsigned_abs(), span.get_days().unsigned_abs()) {
            (1.., 0, 0) => Some(Interval::Months(months)),
            (0, weeks @ 1.., 0) => Some(Interval::Weeks(weeks)),
            (0, 0, days @ 1..) => Some(Interval::Days(days)),
            _ => None,
        }
    }
}

/// In the syntax of the command line, in which `1d` is a calendar day and `24h` is not.
impl std::fmt::Display for Interval {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        const HOUR: i64 = 3_600_000_000;
        match *self {
            Interval::Micros(micros) if micros % HOUR == 0 => write!(f, "{}h", micros / HOUR),
            Interval::Micros(micros) => f.write_str(&crate::duration::format_duration(micros)),
            Interval::Days(days) => write!(f, "{days}d"),
            Interval::Weeks(weeks) => write!(f, "{weeks}w"),
            Interval::Months(months) => write!(f, "{months}month"),
        }
    }
}

/// Looks up an IANA time zone (`Europe/Paris`) or a fixed offset (`+05:30`). The database is compiled in, so that the
/// result does not depend on the host.
pub fn time_zone(name: &str) -> Result<TimeZone> {
    let database = TimeZoneDatabase::bundled();
    // The parser would also accept `UTC+2`, which POSIX defines as two hours west.
    let zone = if name.starts_with(['+', '-']) {
        DateTimeParser::new().parse_time_zone_with(&database, name)
    } else {
        database.get(name)
    };
    zone.ok().filter(|zone| !zone.is_unknown()).ok_or_else(|| {
        let shown: String = name.chars().take(64).collect();
        Error::invalid(Reason::FilterInvalid, format!("unknown time zone {shown:?}"))
            .action("use an IANA name such as Europe/Paris, or an offset such as +05:30")
    })
}

/// A division of time into buckets.
#[derive(Clone, Debug)]
pub struct Buckets {
    interval: Interval,
    /// `None` is UTC.
    zone: Option<TimeZone>,
}

impl Buckets {
    /// Creates buckets in the given zone, or in UTC. Fails unless the interval is positive.
    pub fn new(interval: Interval, zone: Option<TimeZone>) -> Result<Buckets> {
        let length = match interval {
            Interval::Micros(micros) => micros,
            Interval::Days(n) | Interval::Weeks(n) | Interval::Months(n) => n.into(),
        };
        if length <= 0 {
            return Err(
                Error::invalid(Reason::FilterInvalid, "the bucket length is not positive")
                    .action("use at least one microsecond, or omit the length for a single bucket"),
            );
        }
        Ok(Buckets { interval, zone })
    }

    /// The length of all buckets, if they are equally long.
    pub(super) fn uniform_micros(&self) -> Option<i64> {
        match self.interval {
            Interval::Micros(length) if self.zone.is_none() => Some(length),
            _ => None,
        }
    }

    /// The bucket that contains `timestamp`.
    pub fn containing(&self, timestamp: i64) -> TimestampRange {
        let utc = TimeZone::UTC;
        let (zone, at) = (self.zone.as_ref().unwrap_or(&utc), i128::from(timestamp));
        let (start, end) = match self.interval {
            Interval::Micros(length) if self.zone.is_none() => {
                let start = at - i128::from(timestamp.rem_euclid(length));
                (start, start + i128::from(length))
            }
            Interval::Micros(length) => {
                let length = i128::from(length);
                let clock = WallClock { zone, length };
                (clock.start(at), clock.end(at))
            }
            Interval::Days(n) => days(zone, at, EPOCH, n.into()),
            Interval::Weeks(n) => days(zone, at, EPOCH_MONDAY, 7 * i64::from(n)),
            Interval::Months(n) => months(zone, at, n.into()),
        };
        let clamp = |micros: i128| micros.clamp(i64::MIN.into(), i64::MAX.into()) as i64;
        TimestampRange {
            from: clamp(start),
            to: clamp(end - 1),
        }
    }
}

/// The start of the second that contains `micros`, limited to the calendar's range.
fn second(micros: i128) -> Timestamp {
    let beyond = if micros < 0 { Timestamp::MIN } else { Timestamp::MAX };
    Timestamp::from_second(micros.div_euclid(SECOND_MICROS) as i64).unwrap_or(beyond)
}

fn days(zone: &TimeZone, at: i128, origin: Date, length: i64) -> (i128, i128) {
    let day = zone.to_datetime(second(at)).date().duration_since(origin).as_hours() / 24;
    let first_day = |index: i64| origin.checked_add(Span::new().try_days(index * length).ok()?).ok();
    calendar_bucket(zone, at, day.div_euclid(length), first_day)
}

fn months(zone: &TimeZone, at: i128, length: i64) -> (i128, i128) {
    let local = zone.to_datetime(second(at));
    let month = i64::from(local.year()) * 12 + i64::from(local.month()) - 1;
    let first_day = |index: i64| {
        let (year, month) = ((index * length).div_euclid(12), (index * length).rem_euclid(12));
        Date::new(year.try_into().ok()?, month as i8 + 1, 1).ok()
    };
    calendar_bucket(zone, at, month.div_euclid(length), first_day)
}

/// The start and end of the bucket that contains `at`, given the index of the bucket of its local date.
fn calendar_bucket(zone: &TimeZone, at: i128, index: i64, first_day: impl Fn(i64) -> Option<Date>) -> (i128, i128) {
    // The first and last buckets of the calendar extend to the ends of time.
    let start = |index: i64| match first_day(index).and_then(|day| zone.to_timestamp(day.into()).ok()) {
        Some(start) => start.as_microsecond().into(),
        None if index <= 0 => i128::from(i64::MIN),
        None => i128::from(i64::MAX) + 1,
    };
    // A clock that is set back across midnight shows a date that has already ended.
    match (start(index), start(index + 1)) {
        (from, _) if at < from => (start(index - 1), from),
        (_, end) if at >= end => (end, start(index + 2)),
        bounds => bounds,
    }
}

/// Fixed-length buckets on a zone's clock. The loops visit each transition of the zone at most once.
struct WallClock<'a> {
    zone: &'a TimeZone,
    length: i128,
}

impl WallClock<'_> {
    fn local(&self, at: i128) -> i128 {
        at + i128::from(self.zone.to_offset(second(at)).seconds()) * SECOND_MICROS
    }

    fn starts_bucket(&self, transition: i128) -> bool {
        let (before, after) = (self.local(transition - 1), self.local(transition));
        after.rem_euclid(self.length) == 0 || after.div_euclid(self.length) > before.div_euclid(self.length)
    }

    fn start(&self, mut at: i128) -> i128 {
        loop {
            let start = at - self.local(at).rem_euclid(self.length);
            let previous = self.zone.preceding(second(at + SECOND_MICROS)).next();
            let previous = previous.map(|transition| i128::from(transition.timestamp().as_microsecond()));
            match previous.filter(|transition| start < *transition && *transition <= at) {
                None => return start,
                Some(transition) if self.starts_bucket(transition) => return transition,
                Some(transition) => at = transition - 1,
            }
        }
    }

    fn end(&self, mut at: i128) -> i128 {
        loop {
            let end = at - self.local(at).rem_euclid(self.length) + self.length;
            let next = self.zone.following(second(at)).next();
            let next = next.map(|transition| i128::from(transition.timestamp().as_microsecond()));
            match next.filter(|transition| at < *transition && *transition <= end) {
                None => return end,
                Some(transition) if self.starts_bucket(transition) => return transition,
                Some(transition) => at = transition,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calendar_units_never_become_average_lengths() {
        for (text, expected) in [
            ("1m", Interval::Micros(60_000_000)),
            ("1h30m", Interval::Micros(5_400_000_000)),
            ("24h", Interval::Micros(86_400_000_000)),
            ("1d12h", Interval::Micros(129_600_000_000)),
            ("7d", Interval::Days(7)),
            ("week", Interval::Weeks(1)),
            ("1month", Interval::Months(1)),
            ("2 quarters", Interval::Months(6)),
            ("10y", Interval::Months(120)),
        ] {
            assert_eq!(Interval::parse(text), Some(expected), "{text}");
            assert_eq!(Interval::parse(&expected.to_string()), Some(expected), "{text}");
        }
        let empty = ["0s", "0d", "0q", "1ns"];
        let malformed = [
            "15",
            "",
            "h",
            "10M",
            "-1d",
            "1month 2h",
            "1month 1d",
            "1.5y",
            "4000000000y",
        ];
        for text in empty.into_iter().chain(malformed) {
            assert_eq!(Interval::parse(text), None, "{text}");
        }
    }
    use Interval::{Days, Micros, Months, Weeks};

    const HOUR: i64 = 3_600_000_000;

    fn micros(text: &str) -> i64 {
        text.parse::<Timestamp>().unwrap().as_microsecond()
    }

    fn buckets(interval: Interval, zone: &str) -> Buckets {
        Buckets::new(interval, Some(time_zone(zone).unwrap())).unwrap()
    }

    #[test]
    fn buckets_follow_the_calendar_and_the_local_clock() {
        let (paris, havana, kolkata) = ("Europe/Paris", "America/Havana", "Asia/Kolkata");
        #[rustfmt::skip]
        let cases = [
            (Days(1), paris, "2024-03-31T12:00Z", "2024-03-31T00:00+01", 23),
            (Days(1), paris, "2024-10-27T22:59Z", "2024-10-27T00:00+02", 25),
            // Midnight does not exist on the first of these days, and occurs twice on the second.
            (Days(1), havana, "2024-03-10T12:00Z", "2024-03-10T01:00-04", 23),
            (Days(1), havana, "2024-11-03T05:30Z", "2024-11-03T00:00-04", 25),
            (Weeks(1), "UTC", "2024-05-05T23:59Z", "2024-04-29T00:00Z", 168),
            (Months(1), "UTC", "2024-02-29T12:00Z", "2024-02-01T00:00Z", 29 * 24),
            (Months(3), "+05:30", "2023-06-30T19:00Z", "2023-07-01T00:00+05:30", 92 * 24),
            (Months(12), paris, "2023-12-31T23:30Z", "2024-01-01T00:00+01", 366 * 24),
            (Micros(HOUR), kolkata, "2024-05-01T10:00Z", "2024-05-01T15:00+05:30", 1),
            (Micros(HOUR), paris, "2024-10-27T02:30+02", "2024-10-27T02:00+02", 1),
            (Micros(HOUR), paris, "2024-10-27T02:30+01", "2024-10-27T02:00+01", 1),
            (Micros(6 * HOUR), paris, "2024-10-27T05:00+01", "2024-10-27T00:00+02", 7),
            (Micros(2 * HOUR), paris, "2024-03-31T03:30+02", "2024-03-31T03:00+02", 1),
        ];
        for (interval, zone, at, start, hours) in cases {
            let bucket = buckets(interval, zone).containing(micros(at));
            let found = (bucket.from, bucket.to + 1 - bucket.from);
            assert_eq!(found, (micros(start), hours * HOUR), "{interval:?} {zone} {at}");
        }
    }

    #[test]
    fn buckets_partition_time_around_unusual_transitions() {
        for (zone, around) in [
            ("Australia/Lord_Howe", "2024-04-06T15:00Z"),
            ("Australia/Lord_Howe", "2024-10-05T15:30Z"),
            ("America/St_Johns", "2006-10-29T02:31Z"),
            ("Pacific/Apia", "2011-12-30T10:00Z"),
            ("Europe/Paris", "2090-10-29T01:00Z"),
        ] {
            for interval in [Micros(HOUR), Micros(HOUR * 7 / 4), Micros(24 * HOUR), Days(1), Days(3)] {
                let buckets = buckets(interval, zone);
                for at in (-200..200).map(|step| micros(around) + step * HOUR / 4) {
                    let bucket = buckets.containing(at);
                    let same = [bucket.from, bucket.to].map(|end| buckets.containing(end) == bucket);
                    assert!(bucket.contains(at) && same == [true; 2], "{interval:?} {zone} {at}");
                    assert_eq!(buckets.containing(bucket.to + 1).from, bucket.to + 1);
                }
            }
        }
    }

    #[test]
    fn extreme_timestamps_and_lengths_have_a_bucket() {
        for interval in [
            Micros(1),
            Micros(i64::MAX),
            Days(1),
            Weeks(u32::MAX),
            Months(1),
            Months(u32::MAX),
        ] {
            for buckets in [buckets(interval, "Europe/Paris"), Buckets::new(interval, None).unwrap()] {
                for at in [i64::MIN, -1, 0, i64::MAX] {
                    assert!(buckets.containing(at).contains(at), "{interval:?} {at}");
                }
            }
        }
    }

    #[test]
    fn empty_intervals_and_unknown_zones_are_rejected() {
        for interval in [Micros(0), Micros(-1), Days(0)] {
            assert_eq!(
                Buckets::new(interval, None).unwrap_err().reason(),
                Reason::FilterInvalid
            );
        }
        for name in ["Mars/Olympus", "UTC+2", "Etc/Unknown", ""] {
            assert_eq!(time_zone(name).unwrap_err().reason(), Reason::FilterInvalid, "{name}");
        }
    }
}
