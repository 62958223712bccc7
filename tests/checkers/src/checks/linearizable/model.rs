//! The sequential specification of a row.
//!
//! ```text
//! state    := the row's cells, by column, newest first
//! column   := plain: written with client timestamps; reads return its versions
//!           | counter: written by increments and appends with server timestamps, so only the newest value is
//!             compared; the only other writes allowed are deletes of all versions
//! limit    := after each row mutation, a column keeps only its family's number of newest versions (R11)
//! ```
//! Values are interned as integers. The search mutates a single state and undoes its steps when it backtracks.

use crate::history::{Action, Cell, Column, Mutation, Nanos, Octets, Operation, Outcome, Predicate, Seen, Timestamps};
use crate::writes::RowRead;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

/// An operation on a row.
#[derive(Clone, Copy, Debug)]
pub struct Input<'a> {
    /// The operation's id.
    pub id: u64,
    /// Its call time.
    pub call: Nanos,
    /// Its return time, or the end of time if its outcome is unknown.
    pub returned: Nanos,
    /// Its request and response.
    pub kind: Kind<'a>,
}

/// A read or a write, with its response if there was one.
#[derive(Clone, Copy, Debug)]
pub enum Kind<'a> {
    /// A read of the row.
    Read(RowRead<'a>),
    /// Any other operation.
    Write(&'a Operation),
}

impl<'a> Input<'a> {
    /// A write that did not fail.
    pub fn write(operation: &'a Operation) -> Input<'a> {
        Input {
            id: operation.id,
            call: operation.call,
            returned: operation.end(),
            kind: Kind::Write(operation),
        }
    }

    /// A successful read.
    pub fn read(read: &RowRead<'a>) -> Input<'a> {
        Input {
            id: read.operation.id,
            call: read.operation.call,
            returned: read.operation.end(),
            kind: Kind::Read(*read),
        }
    }

    /// Whether it certainly took effect.
    pub fn is_certain(&self) -> bool {
        match self.kind {
            Kind::Read(_) => true,
            Kind::Write(operation) => operation.outcome == Outcome::Ok,
        }
    }

    /// Whether its response depends on the state.
    pub fn depends_on_state(&self) -> bool {
        match self.kind {
            Kind::Read(_) => true,
            Kind::Write(operation) => {
                operation.outcome == Outcome::Ok && !matches!(operation.action, Action::Write { .. })
            }
        }
    }

    fn mutation_lists(&self) -> Vec<&'a [Mutation]> {
        match self.kind {
            Kind::Write(operation) => match &operation.action {
                Action::Write { mutations } => vec![mutations],
                Action::CheckAndMutate {
                    on_match, on_mismatch, ..
                } => vec![on_match, on_mismatch],
                _ => Vec::new(),
            },
            Kind::Read(_) => Vec::new(),
        }
    }

    fn counter(&self) -> Option<&'a Column> {
        match self.kind {
            Kind::Write(operation) => match &operation.action {
                Action::Increment { column, .. } | Action::Append { column, .. } => Some(column),
                _ => None,
            },
            Kind::Read(_) => None,
        }
    }

    fn is_conditional(&self) -> bool {
        matches!(self.kind, Kind::Write(operation) if matches!(operation.action, Action::CheckAndMutate { .. }))
    }
}

fn counters<'a>(inputs: &[Input<'a>]) -> BTreeSet<&'a Column> {
    inputs.iter().filter_map(Input::counter).collect()
}

/// Returns the reason if a row cannot be searched.
pub fn check(inputs: &[Input<'_>]) -> Result<(), &'static str> {
    let counters = counters(inputs);
    for input in inputs {
        if matches!(input.kind, Kind::Write(operation) if matches!(operation.action, Action::DeleteRange { .. })) {
            return Err("rows not searched: a range delete may be partially applied");
        }
        if input.is_conditional()
            && input.is_certain()
            && !matches!(input.kind, Kind::Write(o) if matches!(o.seen, Some(Seen::Matched(_))))
        {
            return Err("rows not searched: a conditional write has no match result");
        }
        for mutation in input.mutation_lists().into_iter().flatten() {
            let partial = |timestamps: &Timestamps| *timestamps != Timestamps::ALL && !counters.is_empty();
            let mixed = match mutation {
                Mutation::Put { family, qualifier, .. } => counters
                    .iter()
                    .any(|c| c.family == *family && c.qualifier == *qualifier),
                Mutation::DeleteColumn { timestamps, .. }
                | Mutation::DeleteFamily { timestamps, .. }
                | Mutation::DeleteRow { timestamps } => partial(timestamps),
            };
            if mixed {
                return Err("rows not searched: client and server timestamps in one column");
            }
        }
    }
    Ok(())
}

/// Drops puts with an unknown outcome whose values no read returned, unless the row has conditional writes or counters.
/// They cannot affect the verdict, and the search would try them at every position.
pub fn drop_unseen(inputs: &mut Vec<Input<'_>>) {
    if inputs
        .iter()
        .any(|input| input.is_conditional() || input.counter().is_some())
    {
        return;
    }
    let mut shown: HashSet<(&str, &Octets, i64, &Octets)> = HashSet::new();
    for input in inputs.iter() {
        if let Kind::Read(read) = input.kind {
            shown.extend(
                read.cells
                    .iter()
                    .map(|c| (&*c.family, &c.qualifier, c.timestamp, &c.value)),
            );
        }
    }
    inputs.retain(|input| {
        let mut mutations = input.mutation_lists().into_iter().flatten();
        input.is_certain()
            || mutations.any(|mutation| match mutation {
                Mutation::Put {
                    family,
                    qualifier,
                    timestamp,
                    value,
                } => shown.contains(&(&**family, qualifier, *timestamp, value)),
                _ => true,
            })
    });
}

/// A cell's column and timestamp, ordered newest first.
type CellKey = (u16, Reverse<i64>);

/// A row's cells, with an incrementally updated fingerprint. A search visits more states than it could store.
#[derive(Clone, Debug, Default)]
pub struct State {
    cells: BTreeMap<CellKey, u32>,
    fingerprint: u128,
}

/// The previous values of the cells that an operation changed.
#[derive(Debug)]
pub struct Undo(Vec<(CellKey, Option<u32>)>);

/// The timestamp under which a counter's single cell is stored.
const COUNTER: i64 = i64::MAX;

impl State {
    /// A 128-bit hash of the state. A collision occurs in about one of 2^100 searches.
    pub fn fingerprint(&self) -> u128 {
        self.fingerprint
    }

    /// Reverts the last operation.
    pub fn undo(&mut self, undo: Undo) {
        for (key, before) in undo.0.into_iter().rev() {
            self.set(key, before, &mut Vec::new());
        }
    }

    fn set(&mut self, key: CellKey, value: Option<u32>, undo: &mut Vec<(CellKey, Option<u32>)>) {
        let before = match value {
            Some(value) => self.cells.insert(key, value),
            None => self.cells.remove(&key),
        };
        for cell in [before, value].into_iter().flatten() {
            let (column, Reverse(timestamp)) = key;
            self.fingerprint ^= fingerprint(&[u64::from(column), timestamp as u64, u64::from(cell)]);
        }
        undo.push((key, before));
    }
}

/// A 128-bit hash of a few integers: two splitmix64 chains.
pub fn fingerprint(numbers: &[u64]) -> u128 {
    let chain = |salt: u64| {
        numbers.iter().fold(salt, |hash, number| {
            let mut z = (hash ^ number).wrapping_add(0x9e37_79b9_7f4a_7c15);
            z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            z ^ (z >> 31)
        })
    };
    u128::from(chain(1)) << 64 | u128::from(chain(0x7469_6465_6d61_726b))
}

/// The result of a read: column, timestamp and value of each cell.
type Shown = Vec<(u16, i64, u32)>;

/// The specification, with the tables that intern columns and values.
pub struct Model<'a> {
    by_name: HashMap<(&'a str, &'a Octets), u16>,
    names: Vec<(&'a str, &'a Octets)>,
    counters: HashSet<u16>,
    /// Version limits by family.
    limits: BTreeMap<&'a str, u32>,
    values: HashMap<Octets, u32>,
    texts: Vec<Octets>,
    /// The result of each read, by operation ID.
    reads: HashMap<u64, Option<Shown>>,
}

impl<'a> Model<'a> {
    /// Interns the columns and read results of a row.
    pub fn new(inputs: &[Input<'a>]) -> Model<'a> {
        let mut model = Model {
            by_name: HashMap::new(),
            names: Vec::new(),
            counters: HashSet::new(),
            limits: BTreeMap::new(),
            values: HashMap::new(),
            texts: Vec::new(),
            reads: HashMap::new(),
        };
        for input in inputs {
            for mutation in input.mutation_lists().into_iter().flatten() {
                if let Mutation::Put { family, qualifier, .. } = mutation {
                    model.column(family, qualifier);
                }
            }
            if let Some(column) = input.counter() {
                let number = model.column(&column.family, &column.qualifier);
                model.counters.insert(number);
            }
        }
        for input in inputs {
            if let Kind::Read(read) = input.kind {
                let shown = model.shown(&read);
                model.reads.insert(input.id, shown);
            }
        }
        model
    }

    /// Sets the version limits, by family.
    pub fn with_limits(self, limits: BTreeMap<&'a str, u32>) -> Model<'a> {
        Model { limits, ..self }
    }

    /// Interns a read's result. Returns `None` if it contains a column that was never written.
    fn shown(&mut self, read: &RowRead<'_>) -> Option<Shown> {
        let mut shown = Shown::with_capacity(read.cells.len());
        for cell in read.cells {
            let column = self.by_name.get(&(&*cell.family, &cell.qualifier)).copied()?;
            let counter = self.counters.contains(&column);
            // Only the newest cell of a counter is compared.
            let newer = |c: &Cell| {
                c.coordinate().0 == cell.family && c.qualifier == cell.qualifier && c.timestamp > cell.timestamp
            };
            if !(counter && read.cells.iter().any(newer)) {
                let timestamp = if counter { COUNTER } else { cell.timestamp };
                shown.push((column, timestamp, self.value(&cell.value)));
            }
        }
        shown.sort_by_key(|(column, timestamp, _)| (*column, Reverse(*timestamp)));
        Some(shown)
    }

    /// Applies an operation. Returns `None` and leaves the state unchanged if its response is impossible in that state.
    pub fn step(&mut self, state: &mut State, input: &Input<'a>) -> Option<Undo> {
        match input.kind {
            Kind::Read(read) => self.explains(state, &read).then(|| Undo(Vec::new())),
            Kind::Write(operation) => self.write(state, operation),
        }
    }

    fn write(&mut self, state: &mut State, operation: &'a Operation) -> Option<Undo> {
        let certain = operation.outcome == Outcome::Ok;
        match &operation.action {
            Action::Write { mutations } => Some(self.mutate(state, mutations)),
            Action::CheckAndMutate {
                predicate,
                on_match,
                on_mismatch,
            } => {
                let matched = self.holds(state, predicate);
                if certain && operation.seen != Some(Seen::Matched(matched)) {
                    return None;
                }
                Some(self.mutate(state, if matched { on_match } else { on_mismatch }))
            }
            Action::Increment { column, by } => {
                let old = match self.newest(state, column) {
                    None => Some(0),
                    Some(bytes) => bytes.0[..].try_into().ok().map(i64::from_be_bytes),
                };
                // The server rejects a value that is no counter, and an overflow, so neither can be acknowledged.
                let Some(new) = old.and_then(|old| old.checked_add(*by)) else {
                    return (!certain).then(|| Undo(Vec::new()));
                };
                self.count(state, operation, column, new.to_be_bytes().into())
            }
            Action::Append { column, value } => {
                let mut new = self.newest(state, column).map_or(Vec::new(), |old| old.0.clone());
                new.extend_from_slice(&value.0);
                self.count(state, operation, column, Octets(new))
            }
            _ => Some(Undo(Vec::new())),
        }
    }

    /// Writes a counter's new value, if it matches the response.
    fn count(&mut self, state: &mut State, operation: &Operation, column: &Column, new: Octets) -> Option<Undo> {
        if let (Outcome::Ok, Some(Seen::Cells(cells))) = (operation.outcome, &operation.seen) {
            let seen = cells
                .iter()
                .find(|c| c.family == column.family && c.qualifier == column.qualifier);
            if seen.is_some_and(|seen| seen.value != new) {
                return None;
            }
        }
        let number = self.by_name.get(&(&*column.family, &column.qualifier)).copied()?;
        let value = self.value(&new);
        let mut undo = Vec::new();
        state.set((number, Reverse(COUNTER)), Some(value), &mut undo);
        Some(Undo(undo))
    }

    fn mutate(&mut self, state: &mut State, mutations: &'a [Mutation]) -> Undo {
        let mut undo = Vec::new();
        for mutation in mutations {
            let (family, qualifier, timestamps) = match mutation {
                Mutation::Put {
                    family,
                    qualifier,
                    timestamp,
                    value,
                } => {
                    let (column, value) = (self.column(family, qualifier), self.value(value));
                    state.set((column, Reverse(*timestamp)), Some(value), &mut undo);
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
            let covered = |key: &&CellKey| {
                let (of, name) = self.names[usize::from(key.0)];
                family.is_none_or(|family| family == of)
                    && qualifier.is_none_or(|qualifier| qualifier == name)
                    && timestamps.contains(key.1.0)
            };
            let places: Vec<CellKey> = state.cells.keys().filter(covered).copied().collect();
            places.into_iter().for_each(|key| state.set(key, None, &mut undo));
        }
        self.evict(state, &mut undo);
        Undo(undo)
    }

    /// Removes the versions beyond each column's limit. A row mutation is one step of R11, so a put that the same
    /// mutation deletes evicts nothing.
    fn evict(&self, state: &mut State, undo: &mut Vec<(CellKey, Option<u32>)>) {
        for (column, (family, _)) in (0u16..).zip(&self.names) {
            let Some(limit) = self.limits.get(family) else { continue };
            let versions = state
                .cells
                .range((column, Reverse(i64::MAX))..=(column, Reverse(i64::MIN)));
            let evicted: Vec<CellKey> = versions.skip(*limit as usize).map(|(key, _)| *key).collect();
            evicted.into_iter().for_each(|key| state.set(key, None, undo));
        }
    }

    fn holds(&self, state: &State, predicate: &Predicate) -> bool {
        match predicate {
            Predicate::Exists => !state.cells.is_empty(),
            Predicate::Newest { column, value } => self.newest(state, column) == Some(value),
        }
    }

    fn newest(&self, state: &State, column: &Column) -> Option<&Octets> {
        let number = self.by_name.get(&(&*column.family, &column.qualifier))?;
        let (key, value) = state.cells.range((*number, Reverse(i64::MAX))..).next()?;
        (key.0 == *number).then(|| &self.texts[*value as usize])
    }

    /// Whether the read's result matches the state.
    fn explains(&self, state: &State, read: &RowRead<'_>) -> bool {
        let Some(Some(shown)) = self.reads.get(&read.operation.id) else {
            return false;
        };
        let requested = read
            .column
            .map(|column| self.by_name.get(&(&*column.family, &column.qualifier)).copied());
        let mut counts: HashMap<u16, u32> = HashMap::new();
        let cells = state
            .cells
            .iter()
            .map(|((column, Reverse(timestamp)), value)| (*column, *timestamp, *value));
        let expected = cells.filter(|(column, _, _)| requested.is_none_or(|requested| requested == Some(*column)));
        let expected = expected.filter(|(column, _, _)| {
            let count = counts.entry(*column).or_default();
            *count += 1;
            read.latest.is_none_or(|n| *count <= n)
        });
        expected.eq(shown.iter().copied())
    }

    fn column(&mut self, family: &'a str, qualifier: &'a Octets) -> u16 {
        let next = u16::try_from(self.names.len()).expect("a row of a test has few columns");
        let number = *self.by_name.entry((family, qualifier)).or_insert(next);
        if number == next {
            self.names.push((family, qualifier));
        }
        number
    }

    fn value(&mut self, value: &Octets) -> u32 {
        if let Some(number) = self.values.get(value) {
            return *number;
        }
        let number = u32::try_from(self.texts.len()).expect("a row of a test has few values");
        self.values.insert(value.clone(), number);
        self.texts.push(value.clone());
        number
    }
}
