//! Records what the clients were promised, and compares that with the table.
//!
//! | Write | Promise |
//! |---|---|
//! | An acknowledged put | Present or reported, unless its region has lost data since |
//! | A put that the peers confirmed, or that an audit found | Present or reported |
//! | A confirmed overwrite or delete | The old value does not return |
//! | A confirmed increment | In the counter. Each increment adds another power of two, so none hides another's loss. |
//! | A confirmed lock | Confirmed to nobody else, and still held |

use super::plan::DEVICES;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};
use tidemark_client::Row;
use tidemark_harness::schema::META;

/// The columns of readings, counters and locks.
pub(super) const READING: &str = "v";
pub(super) const COUNT: &str = "n";
pub(super) const HOLDER: &str = "holder";
/// A counter takes this many increments.
const COUNTER_BITS: u32 = 62;
/// Counters that take increments at the same time. With several, each lasts through a few steps.
const OPEN_COUNTERS: usize = 6;
/// The time in which the drop of a family must reach all regions, or else not delete what they have written since.
const DROP_SPREADS_WITHIN: Duration = Duration::from_secs(5);

/// A put with coordinates of its own. Its value is its index in the ledger.
#[derive(Clone, Debug)]
pub(super) struct Reading {
    pub(super) row: String,
    pub(super) family: String,
    pub(super) timestamp: i64,
    /// No TTL reaches it.
    pub(super) is_lasting: bool,
    pub(super) began: Instant,
    pub(super) acknowledged_in: Option<usize>,
    pub(super) copies: Copies,
    pub(super) correction: Option<Correction>,
}

/// Where a write is known to have been.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Copies {
    Unconfirmed,
    Confirmed,
    Audited,
}

/// A delete of a reading, or a put of [`corrected`] at its coordinates.
#[derive(Clone, Copy, Debug)]
pub(super) struct Correction {
    pub(super) is_delete: bool,
    pub(super) is_confirmed: bool,
}

/// The value that replaces a reading.
pub(super) fn corrected(id: usize) -> f64 {
    id as f64 + 0.5
}

/// A write that a client can have confirmed.
#[derive(Clone, Copy, Debug)]
pub(super) enum Write {
    Put(usize),
    Correction(usize),
    Increment { counter: usize, by: i64 },
    Lock { lock: usize, holder: u64 },
}

#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    bits_used: u32,
    confirmed: i64,
}

#[derive(Debug, Default)]
pub(super) struct Ledger {
    pub(super) readings: Vec<Reading>,
    counters: Vec<Counter>,
    /// The confirmed holders of each lock.
    locks: Vec<Vec<u64>>,
    /// Earlier counters and locks are no longer used or checked.
    first_counter: usize,
    first_lock: usize,
    /// When each region last lost its data.
    losses: BTreeMap<usize, Instant>,
    /// The readings in a list of late writes or salvaged cells.
    reported: BTreeSet<usize>,
    /// Dropped families, with the time of the drop if it is known to have been the only one.
    pub(super) dropped: BTreeMap<String, Option<Instant>>,
    /// Since this time, in microseconds, the TTL has been long in all regions.
    pub(super) retained_since: Option<i64>,
    /// Confirmed writes by kind.
    pub(super) confirmed: BTreeMap<&'static str, u64>,
}

impl Ledger {
    /// Reserves a bit in the open counter that `random` selects. Returns the counter and the amount to add.
    pub(super) fn next_increment(&mut self, random: usize) -> (usize, i64) {
        let is_open = |counter: &usize| self.counters[*counter].bits_used < COUNTER_BITS;
        let open: Vec<usize> = (self.first_counter..self.counters.len()).filter(is_open).collect();
        let counter = open.get(random % OPEN_COUNTERS).copied().unwrap_or_else(|| {
            self.counters.push(Counter::default());
            self.counters.len() - 1
        });
        let by = 1 << self.counters[counter].bits_used;
        self.counters[counter].bits_used += 1;
        (counter, by)
    }

    /// Selects a new lock, the newest one, for which the regions compete, or any that a stale copy may lack.
    pub(super) fn next_lock(&mut self, random: usize) -> usize {
        if random.is_multiple_of(4) || self.locks.len() == self.first_lock {
            self.locks.push(Vec::new());
        }
        match random % 4 {
            0 | 1 => self.locks.len() - 1,
            _ => self.first_lock + random / 4 % (self.locks.len() - self.first_lock),
        }
    }

    pub(super) fn confirm(&mut self, write: Write) {
        let kind = match write {
            Write::Put(id) => {
                self.readings[id].copies = self.readings[id].copies.max(Copies::Confirmed);
                "puts"
            }
            Write::Correction(id) => {
                self.readings[id]
                    .correction
                    .iter_mut()
                    .for_each(|it| it.is_confirmed = true);
                "corrections"
            }
            Write::Increment { counter, by } => {
                self.counters[counter].confirmed |= by;
                "increments"
            }
            Write::Lock { lock, holder } => {
                self.locks[lock].push(holder);
                "locks"
            }
        };
        *self.confirmed.entry(kind).or_default() += 1;
    }

    /// Releases a region from the writes that it has acknowledged until now without a confirmation.
    pub(super) fn lose(&mut self, region: usize) {
        self.losses.insert(region, Instant::now());
    }

    /// Gives up the unconfirmed readings of a rolled-back region that its earlier, short TTL may have expired.
    pub(super) fn forget_expiring(&mut self, region: usize) {
        let is_expiring = |reading: &&mut Reading| !reading.is_lasting && reading.copies == Copies::Unconfirmed;
        for reading in self.readings.iter_mut().filter(is_expiring) {
            reading.acknowledged_in.take_if(|at| *at == region);
        }
    }

    /// Gives up the counters and locks so far, because the operator has promoted a copy that lacked confirmed writes.
    pub(super) fn forget_conditional_writes(&mut self) {
        (self.first_counter, self.first_lock) = (self.counters.len(), self.locks.len());
    }

    /// Takes note of the records of `review export`.
    pub(super) fn report(&mut self, records: &[Value]) {
        for record in records.iter().filter(|record| record["qualifier"] == READING) {
            let value = &record["value"];
            let number = value.as_f64().or_else(|| value.as_str()?.parse().ok());
            self.reported.extend(number.map(|number| number as usize));
        }
    }

    /// The readings that a backup of an undamaged region must have if it starts now.
    pub(super) fn stored_in(&self, region: usize) -> Vec<usize> {
        let is_stored = |reading: &Reading| {
            reading.copies == Copies::Audited || (reading.acknowledged_in == Some(region) && !self.is_lost(reading))
        };
        let readings = self.readings.iter().enumerate();
        let stored = readings.filter(|(_, reading)| reading.is_lasting && is_stored(reading));
        stored.map(|(id, _)| id).collect()
    }

    /// Those of `stored` that a restored table lacks.
    pub(super) fn missing(&self, stored: &[usize], content: &Content) -> Vec<usize> {
        let is_missing = |id: &usize| {
            let reading = &self.readings[*id];
            reading.correction.is_none() && self.is_owed(*id) && content.value(reading) != Some(*id as f64)
        };
        stored.iter().copied().filter(is_missing).collect()
    }

    /// The broken promises in a table that all regions have in this state.
    pub(super) fn audit(&mut self, content: &Content) -> Vec<String> {
        let mut broken = Vec::new();
        for id in 0..self.readings.len() {
            let (reading, original) = (&self.readings[id], Some(id as f64));
            let found = content.value(reading);
            let is_right = match reading.correction {
                None => found == original || (found.is_none() && !self.is_owed(id)),
                Some(correction) => {
                    let wanted = (!correction.is_delete).then(|| corrected(id));
                    found == wanted
                        || (found == original && !correction.is_confirmed)
                        || (found.is_none() && !self.is_owed(id))
                }
            };
            if !is_right {
                broken.push(format!("reading {id} is {found:?}, and no list has it: {reading:?}"));
            } else if found.is_some() {
                self.readings[id].copies = Copies::Audited;
            }
        }
        let mut conditional = self.audit_conditional_writes(content);
        conditional.append(&mut broken);
        conditional
    }

    fn audit_conditional_writes(&self, content: &Content) -> Vec<String> {
        let mut broken = Vec::new();
        for (index, counter) in self.counters.iter().enumerate().skip(self.first_counter) {
            let row = counter_row(index);
            let found = content.counters.get(&row).copied().unwrap_or(0);
            let lost = counter.confirmed & !found;
            if lost != 0 {
                let count = lost.count_ones();
                broken.push(format!(
                    "{row} is {found:#x}, without {count} confirmed increments: {lost:#x}"
                ));
            }
        }
        for (index, holders) in self.locks.iter().enumerate().skip(self.first_lock) {
            let row = lock_row(index);
            let found = content.holders.get(&row);
            if holders.iter().any(|holder| found != Some(&holder.to_string())) {
                broken.push(format!("{row} was confirmed to {holders:?}, and is held by {found:?}"));
            }
        }
        broken
    }

    fn is_lost(&self, reading: &Reading) -> bool {
        let loss = reading.acknowledged_in.and_then(|region| self.losses.get(&region));
        loss.is_some_and(|loss| reading.began <= *loss)
    }

    fn is_owed(&self, id: usize) -> bool {
        let reading = &self.readings[id];
        let is_durable =
            reading.copies >= Copies::Confirmed || (reading.acknowledged_in.is_some() && !self.is_lost(reading));
        let is_retained = reading.is_lasting || self.retained_since.is_some_and(|since| reading.timestamp > since);
        let is_dropped = (self.dropped.get(&reading.family))
            .is_some_and(|at| at.is_none_or(|at| reading.began < at + DROP_SPREADS_WITHIN));
        is_durable && is_retained && !is_dropped && !self.reported.contains(&id)
    }
}

/// The rows of counters and locks lie between those of the readings, so that they are in different tablets.
pub(super) fn counter_row(counter: usize) -> String {
    format!("device-{:02}/counter-{counter}", counter % DEVICES as usize)
}

pub(super) fn lock_row(lock: usize) -> String {
    format!("device-{:02}/lock-{lock}", lock % DEVICES as usize)
}

/// What a scan has returned.
#[derive(Debug, Default)]
pub(super) struct Content {
    /// By row, family and timestamp.
    readings: BTreeMap<(String, String, i64), f64>,
    counters: BTreeMap<String, i64>,
    holders: BTreeMap<String, String>,
}

impl Content {
    pub(super) fn of(rows: &[Row]) -> Content {
        let mut content = Content::default();
        for row in rows {
            let key = String::from_utf8_lossy(&row.key).into_owned();
            content
                .counters
                .extend(row.int64(META, COUNT).map(|count| (key.clone(), count)));
            content
                .holders
                .extend(row.string(META, HOLDER).map(|holder| (key.clone(), holder.to_owned())));
            for cell in &row.cells {
                if let tidemark_client::Value::Float64(value) = cell.typed() {
                    content.readings.insert(
                        (key.clone(), cell.family.to_string(), cell.timestamp.as_micros()),
                        value,
                    );
                }
            }
        }
        content
    }

    fn value(&self, reading: &Reading) -> Option<f64> {
        let coordinates = (reading.row.clone(), reading.family.clone(), reading.timestamp);
        self.readings.get(&coordinates).copied()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ledger_with_a_reading() -> Ledger {
        let reading = Reading {
            row: "a".into(),
            family: "m".into(),
            timestamp: 1,
            is_lasting: true,
            began: Instant::now(),
            acknowledged_in: Some(0),
            copies: Copies::Unconfirmed,
            correction: None,
        };
        Ledger {
            readings: vec![reading],
            ..Ledger::default()
        }
    }

    #[test]
    fn a_missing_reading_needs_a_lost_region_or_a_report() {
        let (mut ledger, empty) = (ledger_with_a_reading(), Content::default());
        assert_eq!(ledger.audit(&empty).len(), 1);
        ledger.lose(0);
        assert!(ledger.audit(&empty).is_empty());
        ledger.confirm(Write::Put(0));
        assert_eq!(ledger.audit(&empty).len(), 1);
        ledger.report(&[serde_json::json!({"qualifier": READING, "value": 0.0})]);
        assert!(ledger.audit(&empty).is_empty());
    }

    #[test]
    fn a_confirmed_delete_must_hold() {
        let (mut ledger, mut content) = (ledger_with_a_reading(), Content::default());
        content.readings.insert(("a".into(), "m".into(), 1), 0.0);
        ledger.readings[0].correction = Some(Correction {
            is_delete: true,
            is_confirmed: false,
        });
        assert!(ledger.audit(&content).is_empty());
        ledger.confirm(Write::Correction(0));
        assert_eq!(ledger.audit(&content).len(), 1);
    }

    #[test]
    fn a_lost_increment_and_a_second_holder_are_found() {
        let (mut ledger, mut content) = (Ledger::default(), Content::default());
        let ((counter, by), _unconfirmed) = (ledger.next_increment(0), ledger.next_increment(0));
        let lock = ledger.next_lock(0);
        ledger.confirm(Write::Increment { counter, by });
        ledger.confirm(Write::Lock { lock, holder: 7 });
        content.counters.insert(counter_row(0), 3);
        content.holders.insert(lock_row(lock), "7".into());
        assert!(ledger.audit(&content).is_empty());
        content.counters.insert(counter_row(0), 2);
        ledger.confirm(Write::Lock { lock, holder: 8 });
        assert_eq!(ledger.audit(&content).len(), 2);
    }
}
