//! Checks the failover client's writes.
//!
//! ```text
//! liveness      while some region has been free of faults for a while, a put succeeds within a bound
//! durability    an acknowledged row exists until it is deleted, whatever the clocks did
//! once          a rejected put has no effect, and no late attempt of a put revives its deleted row
//! ```

use crate::site::REGIONS;
use anyhow::{Result, ensure};
use std::collections::BTreeSet;
use std::time::Duration;

/// A region must serve once it has been free of faults for this long. Detecting a broken connection takes five seconds.
const RECOVERY: Duration = Duration::from_secs(8);
/// The promised five seconds, plus the latency of the attempt that succeeds.
const WRITE_WITHIN: Duration = Duration::from_millis(5_250);
/// How long after it was sent an attempt may still be given a commit timestamp.
const ATTEMPT_LIFETIME: Duration = Duration::from_millis(500);

/// The coverage mark of a put that had to succeed, and did so outside the preferred region while that had a fault.
pub const FAILED_OVER: &str = "write failed over in time";
/// The coverage mark of a checked delete outside the preferred region.
pub const STAYED_DELETED: &str = "row stayed deleted after a failover";

/// The only put of a row.
#[derive(Clone, Debug)]
pub struct Put {
    /// The row key.
    pub row: String,
    /// When it was issued.
    pub call: Duration,
    /// When it ended, if it has.
    pub returned: Option<Duration>,
    /// How it ended.
    pub result: PutResult,
    /// The delete that followed it.
    pub delete: Delete,
}

/// How a put ended.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PutResult {
    /// This region acknowledged it.
    Acknowledged(usize),
    /// It failed with this error, which promises that it had no effect.
    Rejected(String),
    /// It may or may not have taken effect.
    Unknown(String),
}

/// The delete of a row, in the region that acknowledged its put.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delete {
    /// There was none.
    None,
    /// It may or may not have taken effect.
    Attempted,
    /// It succeeded.
    Acknowledged {
        /// When it was issued.
        call: Duration,
    },
}

/// A period in which a region had a fault. Faults between regions do not count, because both sides can still serve.
#[derive(Clone, Copy, Debug)]
pub struct Outage {
    /// The region.
    pub region: usize,
    /// The start.
    pub from: Duration,
    /// The end.
    pub until: Duration,
}

/// Checks that the puts that could succeed did so in time. `now` is the end of the run. Returns the count of
/// [`FAILED_OVER`].
pub fn liveness(puts: &[Put], outages: &[Outage], regions: usize, preferred: usize, now: Duration) -> Result<u64> {
    let is_free = |region: usize, from: Duration, until: Duration| {
        let mut own = outages.iter().filter(|outage| outage.region == region);
        own.all(|outage| outage.until < from || until < outage.from)
    };
    let (mut failed_over, mut late) = (0, Vec::new());
    for put in puts.iter().filter(|put| put.call + WRITE_WITHIN <= now) {
        let (since, bound) = (put.call.saturating_sub(RECOVERY), put.call + WRITE_WITHIN);
        let Some(healthy) = (0..regions).find(|region| is_free(*region, since, bound)) else {
            continue;
        };
        match (&put.result, put.returned) {
            (PutResult::Acknowledged(region), Some(returned)) if returned <= bound => {
                failed_over += u64::from(*region != preferred && !is_free(preferred, put.call, returned));
            }
            _ => late.push(format!("{} was healthy for {put:?}", REGIONS[healthy])),
        }
    }
    ensure!(
        late.is_empty(),
        "failover liveness: {} puts did not succeed within {WRITE_WITHIN:?}; first: {}",
        late.len(),
        late[0]
    );
    Ok(failed_over)
}

/// Checks that a region has the rows that it acknowledged. This holds before the regions have converged.
pub fn durability(puts: &[Put], region: usize, rows: &BTreeSet<String>) -> Result<()> {
    let is_live = |put: &&Put| put.result == PutResult::Acknowledged(region) && put.delete == Delete::None;
    let lost: Vec<&Put> = puts
        .iter()
        .filter(is_live)
        .filter(|put| !rows.contains(&put.row))
        .collect();
    ensure!(
        lost.is_empty(),
        "failover durability: {} lost {} acknowledged rows; first: {:?}",
        REGIONS[region],
        lost.len(),
        lost[0]
    );
    Ok(())
}

/// Checks the rows that must be absent after convergence. Commit timestamps of different regions are ordered only if
/// they are `clock_margin` apart. Returns the count of [`STAYED_DELETED`].
pub fn once(puts: &[Put], rows: &BTreeSet<String>, preferred: usize, clock_margin: Duration) -> Result<u64> {
    let mut after_failover = 0;
    for put in puts {
        let must_be_absent = match (&put.result, put.returned, put.delete) {
            (PutResult::Rejected(_), ..) => true,
            (PutResult::Acknowledged(region), Some(returned), Delete::Acknowledged { call }) => {
                let is_ordered = returned + ATTEMPT_LIFETIME + clock_margin <= call;
                after_failover += u64::from(is_ordered && *region != preferred);
                is_ordered
            }
            _ => false,
        };
        ensure!(
            !(must_be_absent && rows.contains(&put.row)),
            "failover once: a rejected or deleted row exists: {put:?}"
        );
    }
    Ok(after_failover)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(n: u64) -> Duration {
        Duration::from_secs(n)
    }

    fn put(call: u64, returned: u64, result: PutResult) -> Put {
        Put {
            row: "a".to_owned(),
            call: seconds(call),
            returned: Some(seconds(returned)),
            result,
            delete: Delete::None,
        }
    }

    fn outage(region: usize, from: u64, until: u64) -> Outage {
        let (from, until) = (seconds(from), seconds(until));
        Outage { region, from, until }
    }

    #[test]
    fn a_put_must_succeed_in_time_while_some_region_is_healthy() {
        let check = |put: Put, west: Outage| liveness(&[put], &[outage(0, 10, 40), west], 2, 0, seconds(60));
        let (in_time, late) = (20 + 5, 20 + 6);
        let by_west = |returned| put(20, returned, PutResult::Acknowledged(1));
        assert_eq!(check(by_west(in_time), outage(1, 0, 11)).unwrap(), 1);
        check(by_west(late), outage(1, 0, 11)).unwrap_err();
        check(put(20, 21, PutResult::Rejected(String::new())), outage(1, 0, 11)).unwrap_err();
        // West is still recovering, or fails before the bound.
        assert_eq!(check(by_west(late), outage(1, 0, 13)).unwrap(), 0);
        assert_eq!(check(by_west(late), outage(1, 24, 30)).unwrap(), 0);
    }

    #[test]
    fn an_acknowledged_row_exists_unless_it_was_deleted() {
        let mut puts = [put(1, 2, PutResult::Acknowledged(1))];
        durability(&puts, 1, &BTreeSet::from(["a".to_owned()])).unwrap();
        durability(&puts, 1, &BTreeSet::new()).unwrap_err();
        puts[0].delete = Delete::Attempted;
        durability(&puts, 1, &BTreeSet::new()).unwrap();
    }

    #[test]
    fn rejected_and_deleted_rows_are_absent() {
        let rows = BTreeSet::from(["a".to_owned()]);
        once(&[put(1, 2, PutResult::Rejected(String::new()))], &rows, 0, seconds(0)).unwrap_err();
        let mut puts = [put(1, 2, PutResult::Acknowledged(1))];
        puts[0].delete = Delete::Acknowledged { call: seconds(3) };
        assert_eq!(once(&puts, &BTreeSet::new(), 0, seconds(0)).unwrap(), 1);
        once(&puts, &rows, 0, seconds(0)).unwrap_err();
        assert_eq!(
            once(&puts, &rows, 0, seconds(1)).unwrap(),
            0,
            "the clocks may differ more"
        );
    }
}
