//! Generates random single-row histories from a store that is correct or has one typical bug.

use super::super::model::fingerprint;
use crate::history::{Action, Cell, Column, Mutation, Octets, Operation, Outcome, Predicate, Seen, Timestamps};
use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The bug, which occurs at most once per history.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Bug {
    None,
    /// A read does not see the last change.
    StaleRead,
    /// An acknowledged write changes nothing.
    LostWrite,
    /// A write is applied again later, like an undetected retry.
    Duplicated,
}

/// Generates the history for a seed, deterministically.
pub fn history(seed: u64) -> Vec<Operation> {
    let mut rng = SeededRng { seed, draws: 0 };
    let with_counters = rng.one_in(2);
    let none = Bug::None;
    let mut bug = rng.pick(&[none, none, Bug::StaleRead, Bug::LostWrite, Bug::Duplicated]);
    let mut slots = slots(&mut rng);
    slots.sort_by_key(|slot| (slot.happens, slot.id));
    let not_before = rng.below(slots.len() as u64) as usize;
    let (mut row, mut before) = (Row::default(), Row::default());
    let mut again: Option<(usize, Action)> = None;
    let mut operations = Vec::new();
    for (place, slot) in slots.iter().enumerate() {
        let timestamp = 1_000 + 2 * place as i64;
        if let Some((_, action)) = again.take_if(|(at, _)| *at == place) {
            row.apply(&row.respond(&action, timestamp).1);
        }
        let action = any_action(&mut rng, &row, slot.id, with_counters);
        let (mut seen, changes) = row.respond(&action, timestamp + 1);
        let is_read = matches!(action, Action::Read { .. });
        let mut lost = slot.happens == u64::MAX;
        if place >= not_before && slot.responded {
            let done = match bug {
                Bug::None => false,
                Bug::StaleRead if is_read => {
                    let shown = std::mem::replace(&mut seen, before.respond(&action, 0).0);
                    seen != shown
                }
                Bug::LostWrite if !changes.is_empty() => {
                    lost = true;
                    true
                }
                Bug::Duplicated if !changes.is_empty() => {
                    again = Some((place + 2, action.clone()));
                    true
                }
                _ => false,
            };
            if done {
                bug = Bug::None;
            }
        }
        if !lost && !changes.is_empty() {
            before = row.clone();
            row.apply(&changes);
        }
        let mut operation = Operation::begun(slot.id, slot.id, "east", "t", "r", action, slot.call);
        if slot.responded {
            (operation.outcome, operation.returned, operation.seen) = (Outcome::Ok, Some(slot.returned), seen);
        }
        operations.push(operation);
    }
    operations
}

/// The timing of an operation.
struct Slot {
    id: u64,
    call: u64,
    returned: u64,
    responded: bool,
    /// When it takes effect, or `u64::MAX` for never.
    happens: u64,
}

/// Each client has one operation at a time. Some get no response and take effect much later or never.
fn slots(rng: &mut SeededRng) -> Vec<Slot> {
    let mut free = vec![0; 2 + rng.below(3) as usize];
    let count = 8 + rng.below(13);
    let slot = |id| {
        let client = rng.below(free.len() as u64) as usize;
        let call = free[client] + rng.below(6);
        let takes = if rng.one_in(6) {
            10 + rng.below(20)
        } else {
            1 + rng.below(8)
        };
        free[client] = call + takes + 1;
        let responded = !rng.one_in(8);
        let happens = match (responded, rng.one_in(2)) {
            (true, _) => call + rng.below(takes + 1),
            (false, true) => call + rng.below(40),
            (false, false) => u64::MAX,
        };
        Slot {
            id,
            call,
            returned: call + takes,
            responded,
            happens,
        }
    };
    (1..=count).map(slot).collect()
}

/// A random operation. Predicates usually match, and no column mixes client and server timestamps.
fn any_action(rng: &mut SeededRng, row: &Row, id: u64, with_counters: bool) -> Action {
    let column = |family: &str, qualifier: &str| Column {
        family: family.to_owned(),
        qualifier: qualifier.into(),
    };
    let plain = [("m", "a"), ("m", "b"), ("s", "a")];
    let (family, qualifier) = rng.pick(&plain);
    let put = |rng: &mut SeededRng, value: String| Mutation::put(family, qualifier, 1 + rng.below(3) as i64, value);
    match rng.below(100) {
        0..25 => Action::Write {
            mutations: vec![put(rng, format!("v{id}"))],
        },
        25..38 => {
            let deletion = deletion(rng, column(family, qualifier), with_counters);
            let mut mutations = vec![deletion];
            if rng.one_in(3) {
                mutations.push(put(rng, format!("v{id}")));
            }
            Action::Write { mutations }
        }
        38..50 => {
            let request = column(family, qualifier);
            let there = row.newest(&request).filter(|_| !rng.one_in(4)).cloned();
            let predicate = match there {
                Some(value) => Predicate::Newest { column: request, value },
                None => Predicate::Exists,
            };
            let on_match = vec![put(rng, format!("v{id}"))];
            let on_mismatch = if rng.one_in(2) {
                Vec::new()
            } else {
                vec![put(rng, format!("w{id}"))]
            };
            Action::CheckAndMutate {
                predicate,
                on_match,
                on_mismatch,
            }
        }
        50..60 if with_counters => Action::Increment {
            column: column("m", "n"),
            by: 1 + rng.below(3) as i64,
        },
        60..65 if with_counters => Action::Append {
            column: column("m", "log"),
            value: format!("{id}.").into(),
        },
        _ => Action::Read {
            latest: rng.one_in(6).then_some(1),
            column: rng.one_in(6).then(|| column(family, qualifier)),
        },
    }
}

fn deletion(rng: &mut SeededRng, column: Column, all_timestamps: bool) -> Mutation {
    let timestamps = if all_timestamps || rng.one_in(2) {
        Timestamps::ALL
    } else {
        Timestamps { from: 1, to: 2 }
    };
    let Column { family, qualifier } = column;
    match rng.below(4) {
        0 => Mutation::DeleteRow { timestamps },
        1 => Mutation::DeleteFamily { family, timestamps },
        _ => Mutation::DeleteColumn {
            family,
            qualifier,
            timestamps,
        },
    }
}

/// The store's state.
#[derive(Clone, Default)]
struct Row(BTreeMap<(String, Octets, Reverse<i64>), Octets>);

impl Row {
    fn apply(&mut self, changes: &[Mutation]) {
        for change in changes {
            let (of, at, timestamps) = match change {
                Mutation::Put {
                    family,
                    qualifier,
                    timestamp,
                    value,
                } => {
                    let place = (family.clone(), qualifier.clone(), Reverse(*timestamp));
                    self.0.insert(place, value.clone());
                    continue;
                }
                Mutation::DeleteColumn {
                    family,
                    qualifier,
                    timestamps,
                } => (Some(family), Some(qualifier), timestamps),
                Mutation::DeleteFamily { family, timestamps } => (Some(family), None, timestamps),
                Mutation::DeleteRow { timestamps } => (None, None, timestamps),
            };
            self.0.retain(|(family, qualifier, timestamp), _| {
                let covered = of.is_none_or(|of| of == family) && at.is_none_or(|at| at == qualifier);
                !(covered && timestamps.contains(timestamp.0))
            });
        }
    }

    fn newest(&self, column: &Column) -> Option<&Octets> {
        let mut cells = self.0.iter();
        let found =
            cells.find(|((family, qualifier, _), _)| *family == column.family && *qualifier == column.qualifier);
        found.map(|(_, value)| value)
    }

    fn show(&self, latest: Option<u32>, column: Option<&Column>) -> Vec<Cell> {
        let mut shown: Vec<Cell> = Vec::new();
        for ((family, qualifier, timestamp), value) in &self.0 {
            let is_there = |cell: &&Cell| cell.family == *family && cell.qualifier == *qualifier;
            let newer = shown.iter().filter(is_there).count();
            let request = column.is_none_or(|column| column.family == *family && column.qualifier == *qualifier);
            if request && latest.is_none_or(|latest| newer < latest as usize) {
                shown.push(Cell {
                    family: family.clone(),
                    qualifier: qualifier.clone(),
                    timestamp: timestamp.0,
                    value: value.clone(),
                    commit_ts: None,
                });
            }
        }
        shown
    }

    /// An operation's response and its changes. `timestamp` is the server-assigned timestamp.
    fn respond(&self, action: &Action, timestamp: i64) -> (Option<Seen>, Vec<Mutation>) {
        let written = |column: &Column, value: Octets| {
            let change = Mutation::put(&column.family, &column.qualifier.0, timestamp, &value.0);
            let cell = Cell {
                family: column.family.clone(),
                qualifier: column.qualifier.clone(),
                timestamp,
                value,
                commit_ts: None,
            };
            (Some(Seen::Cells(vec![cell])), vec![change])
        };
        match action {
            Action::Write { mutations } => (None, mutations.clone()),
            Action::Read { latest, column } => {
                let cells = self.show(*latest, column.as_ref());
                (Some(Seen::Cells(cells)), Vec::new())
            }
            Action::CheckAndMutate {
                predicate,
                on_match,
                on_mismatch,
            } => {
                let matched = match predicate {
                    Predicate::Exists => !self.0.is_empty(),
                    Predicate::Newest { column, value } => self.newest(column) == Some(value),
                };
                let branch = if matched { on_match } else { on_mismatch };
                (Some(Seen::Matched(matched)), branch.clone())
            }
            Action::Increment { column, by } => {
                let old = self.newest(column).map_or(0, |value| {
                    let bytes = value.0[..].try_into().unwrap();
                    i64::from_be_bytes(bytes)
                });
                written(column, (old + by).to_be_bytes().into())
            }
            Action::Append { column, value } => {
                let old = self.newest(column).map_or(&[][..], |old| &old.0);
                written(column, [old, &value.0[..]].concat().into())
            }
            Action::Scan { .. } | Action::DeleteRange { .. } => unreachable!("not of one row"),
        }
    }
}

/// A deterministic random number generator.
struct SeededRng {
    seed: u64,
    draws: u64,
}

impl SeededRng {
    fn below(&mut self, bound: u64) -> u64 {
        self.draws += 1;
        fingerprint(&[self.seed, self.draws]) as u64 % bound
    }

    fn one_in(&mut self, bound: u64) -> bool {
        self.below(bound) == 0
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len() as u64) as usize]
    }
}
