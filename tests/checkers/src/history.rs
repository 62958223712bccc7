//! The records of a run's history (client operations, faults, watermarks and phases) and their writer.
//!
//! ```text
//! history  := line*            one JSON record per line, in any order; see docs/internals/formats/history.md
//! record   := run | op | decided | retention | fault | watermark | mark | phase
//! time     := nanoseconds since the start, on one clock for the whole run (simulated or monotonic)
//! ```
//! The checkers rely on these rules for workloads:
//! - A value is put at most once at a coordinate, so that it identifies its write. Include the operation ID in it.
//! - `call` is taken before sending the request and `returned` after receiving the response. An interval may be too
//!   wide, but never too narrow.
//! - `Fail` means that the server has not applied the operation and never will. Anything less certain is `Unknown`.
//! - No acknowledged cell ages beyond a TTL that is raised later, so a raise may not hide it.
//! - Each attempt is a separate operation, unless retrying is harmless (puts with client timestamps).
//!
//! An operation is written when it ends. Operations still open when the recorder closes are written as unknown.

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::sync::Arc;

/// Nanoseconds of the run's clock.
pub type Nanos = u64;

/// The format version that this code writes.
pub const FORMAT: u32 = 1;

/// One line of a history.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "record", rename_all = "snake_case")]
pub enum Record {
    /// The description of the run. Written first.
    Run(Run),
    /// A client's operation.
    Op(Operation),
    /// A row mutation as committed in a region's Raft log.
    Decided(Decided),
    /// A limit entry or the tombstone of a TTL raise, as committed in a region's Raft log.
    Retention(Retention),
    /// An injected fault.
    Fault(Fault),
    /// A region's reported replication lag.
    Watermark(Watermark),
    /// A coverage mark.
    Mark(Mark),
    /// The start of a phase.
    Phase(Phase),
}

/// The description of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Run {
    /// [`FORMAT`].
    pub format: u32,
    /// The producer, such as `simulation` or `nemesis power-loss`.
    pub name: String,
    /// The seed that reproduces it.
    pub seed: u64,
    /// Region names.
    pub regions: Vec<String>,
    /// Tables.
    pub tables: Vec<Table>,
    /// The command that reproduces it.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub command: String,
}

/// A table of the run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Table {
    /// Its name.
    pub name: String,
    /// The regions that have it. If there are several, they replicate it to each other.
    pub regions: Vec<String>,
    /// Its families.
    pub families: Vec<Family>,
}

/// The settings of a family that affect visibility.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Family {
    /// Its name.
    pub name: String,
    /// Microseconds after which a cell expires, at the end of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_micros: Option<i64>,
    /// The version limit per column, at the end of the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_versions: Option<u32>,
    /// The shortest TTL, if some region lowers the TTL during the run. Raises are not declared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ttl_micros_min: Option<i64>,
    /// True if the family had a TTL earlier in the run, although it may have none at the end.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub had_ttl: bool,
    /// The lowest limit, if some region changes the limit during the run.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_versions_min: Option<u32>,
}

impl Family {
    /// The shortest TTL that may hide an acknowledged cell (R10).
    pub fn strictest_ttl_micros(&self) -> Option<i64> {
        self.ttl_micros_min.or(self.ttl_micros)
    }

    /// True if a TTL may have hidden cells from a read during the run. A server whose clock is ahead hides any cell.
    pub fn may_expire(&self) -> bool {
        self.had_ttl || self.strictest_ttl_micros().is_some()
    }

    /// The lowest limit that is ever in force (R11).
    pub fn strictest_limit(&self) -> Option<u32> {
        self.max_versions_min.or(self.max_versions)
    }
}

/// A client request, its timing and its result.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// Unique in the history.
    pub id: u64,
    /// The client, which has one operation at a time.
    pub client: u64,
    /// The region that received the request.
    pub region: String,
    /// The table.
    pub table: String,
    /// The row, or the start row of a scan or range delete.
    pub row: Octets,
    /// The request.
    pub action: Action,
    /// A time before the request was sent.
    pub call: Nanos,
    /// A time after the response arrived, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub returned: Option<Nanos>,
    /// Whether it took effect.
    pub outcome: Outcome,
    /// The data in the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen: Option<Seen>,
    /// The write's commit timestamp, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_ts: Option<CommitTs>,
    /// The error kind and reason, for diagnosis.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// A row mutation in a region's Raft log, with its commit timestamp (R2).
///
/// A table has these records for all of its mutations in all regions, or for none. With them, its final content is
/// known exactly (O5), regardless of the outcomes the clients saw.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Decided {
    /// The region where it originated.
    pub region: String,
    /// The table.
    pub table: String,
    /// The row.
    pub row: Octets,
    /// Its commit timestamp.
    pub commit_ts: CommitTs,
    /// Its mutations, in order.
    pub mutations: Vec<Mutation>,
}

/// An entry that a tablet commits when a family's version limit changes (R11) or its TTL is raised (R10). A table has
/// these records if it has [`Decided`] records. One entry may be recorded several times.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// The table.
    pub table: String,
    /// The family's name.
    pub family: String,
    /// The first row.
    pub start: Octets,
    /// The exclusive end, or `None` for the end of the table.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub end: Option<Octets>,
    /// Its commit timestamp.
    pub commit_ts: CommitTs,
    /// What it does.
    pub change: RetentionChange,
}

/// The effect of a [`Retention`] record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RetentionChange {
    /// Sets the version limit, or removes it.
    MaxVersions(Option<u32>),
    /// Deletes the versions up to and including this timestamp.
    ExpiredThrough(i64),
}

/// Whether an operation took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// Acknowledged.
    Ok,
    /// It had no effect and never will.
    Fail,
    /// It may take effect at any time after its call, or never.
    Unknown,
}

/// A request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Action {
    /// Mutations of the row, in order and atomic.
    Write {
        /// At least one.
        mutations: Vec<Mutation>,
    },
    /// A linearizable read of the row.
    Read {
        /// Return only this many of each column's newest versions.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        latest: Option<u32>,
        /// Return only this column.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        column: Option<Column>,
    },
    /// A conditional write.
    CheckAndMutate {
        /// The condition.
        predicate: Predicate,
        /// Applied if the condition holds.
        on_match: Vec<Mutation>,
        /// Applied otherwise.
        on_mismatch: Vec<Mutation>,
    },
    /// Adds to a column's newest value, an `int64`, and fails on overflow. The result becomes the newest cell.
    Increment {
        /// The column.
        column: Column,
        /// The amount.
        by: i64,
    },
    /// Appends to a column's newest value. The result becomes the newest cell.
    Append {
        /// The column.
        column: Column,
        /// The suffix.
        value: Octets,
    },
    /// A scan of `[row, end)`. Each row is read atomically, but the scan as a whole is not.
    Scan {
        /// The exclusive end, or `None` for the end of the table.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<Octets>,
    },
    /// Deletes cells of the rows in `[row, end)`. Not atomic across rows.
    DeleteRange {
        /// The exclusive end, or `None` for the end of the table.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        end: Option<Octets>,
        /// The timestamps to delete.
        #[serde(default)]
        timestamps: Timestamps,
    },
}

/// A column of a row.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Column {
    /// The family's name.
    pub family: String,
    /// The qualifier.
    pub qualifier: Octets,
}

/// One mutation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Mutation {
    /// Puts a cell with a client timestamp.
    Put {
        /// The family's name.
        family: String,
        /// The qualifier.
        qualifier: Octets,
        /// Microseconds.
        timestamp: i64,
        /// Unique at its coordinate.
        value: Octets,
    },
    /// Deletes versions of a column.
    DeleteColumn {
        /// The family's name.
        family: String,
        /// The qualifier.
        qualifier: Octets,
        /// The timestamps to delete.
        #[serde(default)]
        timestamps: Timestamps,
    },
    /// Deletes versions of a family.
    DeleteFamily {
        /// The family's name.
        family: String,
        /// The timestamps to delete.
        #[serde(default)]
        timestamps: Timestamps,
    },
    /// Deletes versions of the row.
    DeleteRow {
        /// The timestamps to delete.
        #[serde(default)]
        timestamps: Timestamps,
    },
}

/// An inclusive timestamp range. The default covers all timestamps.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Timestamps {
    /// The lowest timestamp.
    pub from: i64,
    /// The highest timestamp.
    pub to: i64,
}

impl Timestamps {
    /// All timestamps.
    pub const ALL: Timestamps = Timestamps {
        from: i64::MIN,
        to: i64::MAX,
    };

    /// Whether `timestamp` is in the range.
    pub fn contains(&self, timestamp: i64) -> bool {
        self.from <= timestamp && timestamp <= self.to
    }
}

impl Default for Timestamps {
    fn default() -> Self {
        Timestamps::ALL
    }
}

/// The condition of [`Action::CheckAndMutate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Predicate {
    /// The row has a visible cell.
    Exists,
    /// A column's newest value equals `value`.
    Newest {
        /// The column.
        column: Column,
        /// The expected value.
        value: Octets,
    },
}

/// The data in a response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Seen {
    /// The cells of a read, or the cell that an increment or append wrote.
    Cells(Vec<Cell>),
    /// Whether the predicate held.
    Matched(bool),
    /// The rows of a scan.
    Rows(Vec<SeenRow>),
}

/// A row returned by a scan.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SeenRow {
    /// The row.
    pub row: Octets,
    /// Its cells.
    pub cells: Vec<Cell>,
}

/// A visible cell.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Cell {
    /// The family's name.
    pub family: String,
    /// The qualifier.
    pub qualifier: Octets,
    /// Microseconds.
    pub timestamp: i64,
    /// The value.
    pub value: Octets,
    /// Its commit timestamp, if known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_ts: Option<CommitTs>,
}

/// A commit timestamp (R2), ordered by its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CommitTs {
    /// 0 for active-active tables.
    pub epoch: u32,
    /// Milliseconds since 1970 in the upper 48 bits, a logical counter in the lower 16.
    pub hlc: u64,
    /// The region ID.
    pub region: u16,
}

/// An injected fault and its observed effect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// Its ID in the plan.
    pub id: String,
    /// Its kind, such as `kill`, `partition` or `wan-cut`.
    pub kind: String,
    /// The affected node or link, such as `east/n2` or `east<->west`.
    pub target: String,
    /// When it began.
    pub began: Nanos,
    /// When it ended, if it did. A kill has no end.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ended: Option<Nanos>,
    /// Evidence of an effect, such as `17 packets dropped`, if any was observed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub effect: Option<String>,
}

/// A reported guarantee: `peer` has every write that `origin` acknowledged more than `lag_ms` before the report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Watermark {
    /// The table.
    pub table: String,
    /// The region where the writes originated.
    pub origin: String,
    /// The region that must have them.
    pub peer: String,
    /// A time before the status request was sent.
    pub call: Nanos,
    /// A time after the response arrived.
    pub returned: Nanos,
    /// The reported lag. `None` means unknown, or not requested if the record has a `complete_hlc`, which the peer
    /// reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lag_ms: Option<u64>,
    /// The reported cause, if the link was blocked. The lag is an upper bound even then (INV-43).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_by: Option<String>,
    /// The lowest `complete` watermark of the table's streams, if known. It is an HLC of the origin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub complete_hlc: Option<u64>,
}

/// A coverage mark: a rare event, such as a snapshot installation, occurred.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// Its name.
    pub name: String,
    /// When it was observed.
    pub at: Nanos,
    /// How often it occurred.
    pub count: u64,
}

/// The start of a phase of the run.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Phase {
    /// The phase.
    pub name: PhaseName,
    /// Its start time.
    pub at: Nanos,
}

/// The phases, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PhaseName {
    /// Tables and links exist, and clients start.
    Begin,
    /// Fault injection starts.
    Faults,
    /// All faults are healed.
    Healed,
    /// Clients have stopped writing.
    Quiet,
    /// All regions were observed to be equal.
    Converged,
    /// The run is over.
    End,
}

/// A region's content and link counters at the end of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalState {
    /// The region.
    pub region: String,
    /// The time used for TTL expiry, in microseconds since 1970. The same for all regions.
    pub now_micros: i64,
    /// The full content of its tables.
    pub tables: Vec<TableState>,
    /// Its incoming links.
    #[serde(default)]
    pub links: Vec<LinkCount>,
}

/// A table's visible cells.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TableState {
    /// The table.
    pub table: String,
    /// Every visible cell by row.
    pub rows: Vec<SeenRow>,
    /// The servers' content digest in hexadecimal, if requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content_hash: Option<String>,
    /// The digest that includes commit timestamps, if requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub commit_ts_hash: Option<String>,
}

/// The row mutations that crossed a directed link, counted after quiescence.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkCount {
    /// The table.
    pub table: String,
    /// The sending region.
    pub origin: String,
    /// The receiving region.
    pub peer: String,
    /// Local row mutations that entered the origin's feed for this peer.
    pub originated: u64,
    /// Row mutations that the peer applied from this origin, excluding duplicates.
    pub applied: u64,
    /// Row mutations of another origin that came over this link, which indicates a loop.
    #[serde(default)]
    pub foreign: u64,
}

/// A node's log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeLog {
    /// The node's name, such as `east/n2`.
    pub node: String,
    /// Its lines.
    pub text: String,
}

/// A byte string that is serialized as text. `%` and bytes outside printable ASCII are percent-encoded.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Octets(pub Vec<u8>);

impl Octets {
    /// The percent-encoded form.
    pub fn text(&self) -> String {
        let mut out = String::with_capacity(self.0.len());
        for byte in &self.0 {
            match byte {
                b'%' => out.push_str("%25"),
                0x20..=0x7e => out.push(char::from(*byte)),
                _ => out.push_str(&format!("%{byte:02x}")),
            }
        }
        out
    }

    /// The inverse of [`Octets::text`].
    pub fn parse(text: &str) -> Result<Octets, String> {
        let mut out = Vec::with_capacity(text.len());
        let mut bytes = text.bytes();
        while let Some(byte) = bytes.next() {
            if byte != b'%' {
                out.push(byte);
                continue;
            }
            let digit = |b: Option<u8>| b.and_then(|b| char::from(b).to_digit(16));
            match (digit(bytes.next()), digit(bytes.next())) {
                (Some(high), Some(low)) => out.push((high * 16 + low) as u8),
                _ => return Err("`%` without two hexadecimal digits".to_owned()),
            }
        }
        Ok(Octets(out))
    }
}

impl fmt::Debug for Octets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.text())
    }
}

impl fmt::Display for Octets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text())
    }
}

impl<T: AsRef<[u8]>> From<T> for Octets {
    fn from(bytes: T) -> Octets {
        Octets(bytes.as_ref().to_vec())
    }
}

impl Serialize for Octets {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.text())
    }
}

impl<'de> Deserialize<'de> for Octets {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Octets, D::Error> {
        let text = String::deserialize(deserializer)?;
        Octets::parse(&text).map_err(serde::de::Error::custom)
    }
}

impl Mutation {
    /// A put.
    pub fn put(family: &str, qualifier: impl AsRef<[u8]>, timestamp: i64, value: impl AsRef<[u8]>) -> Mutation {
        Mutation::Put {
            family: family.to_owned(),
            qualifier: qualifier.into(),
            timestamp,
            value: value.into(),
        }
    }
}

/// Writes a history. Clones share one sink.
///
/// The caller supplies all times, so that a simulation can use its own clock.
#[derive(Clone)]
pub struct Recorder {
    inner: Arc<Mutex<Inner>>,
}

struct Inner {
    sink: Box<dyn Write + Send>,
    next_id: u64,
    open: BTreeMap<u64, Operation>,
    failed: Option<String>,
}

impl fmt::Debug for Recorder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Recorder({} open)", self.inner.lock().open.len())
    }
}

impl Recorder {
    /// Creates a recorder that writes to `sink`.
    pub fn new(sink: impl Write + Send + 'static) -> Recorder {
        Recorder {
            inner: Arc::new(Mutex::new(Inner {
                sink: Box::new(sink),
                next_id: 1,
                open: BTreeMap::new(),
                failed: None,
            })),
        }
    }

    /// Allocates an operation ID, so that the operation's values can include it.
    pub fn next_id(&self) -> u64 {
        let mut inner = self.inner.lock();
        inner.next_id += 1;
        inner.next_id - 1
    }

    /// Registers an operation before it is sent. It is written by [`Recorder::end`], or as unknown when the recorder
    /// closes.
    pub fn begin(&self, operation: Operation) {
        self.inner.lock().open.insert(operation.id, operation);
    }

    /// Writes a completed operation. Does nothing if the recorder already closed it as unknown.
    pub fn end(&self, id: u64, returned: Nanos, outcome: Outcome, seen: Option<Seen>, error: Option<String>) {
        let mut inner = self.inner.lock();
        let Some(mut operation) = inner.open.remove(&id) else {
            return;
        };
        operation.returned = Some(returned);
        operation.outcome = outcome;
        operation.seen = seen;
        operation.error = error;
        inner.write(&Record::Op(operation));
    }

    /// Writes any record immediately.
    pub fn write(&self, record: &Record) {
        self.inner.lock().write(record);
    }

    /// Writes the open operations as unknown and flushes. Returns the first write error, if any.
    pub fn close(&self) -> Result<(), String> {
        let mut inner = self.inner.lock();
        for (_, mut operation) in std::mem::take(&mut inner.open) {
            operation.outcome = Outcome::Unknown;
            operation.returned = None;
            inner.write(&Record::Op(operation));
        }
        if let Err(error) = inner.sink.flush() {
            inner.failed.get_or_insert(error.to_string());
        }
        inner.failed.clone().map_or(Ok(()), Err)
    }
}

impl Inner {
    /// Stores a write error instead of returning it. An incomplete history must fail the run at its end, without
    /// disturbing the clients.
    fn write(&mut self, record: &Record) {
        let line = serde_json::to_string(record).map_err(|e| e.to_string());
        let written = line.and_then(|line| writeln!(self.sink, "{line}").map_err(|e| e.to_string()));
        if let Err(error) = written {
            self.failed.get_or_insert(error);
        }
    }
}

impl Operation {
    /// An operation that has not ended.
    pub fn begun(
        id: u64,
        client: u64,
        region: &str,
        table: &str,
        row: impl AsRef<[u8]>,
        action: Action,
        call: Nanos,
    ) -> Operation {
        Operation {
            id,
            client,
            region: region.to_owned(),
            table: table.to_owned(),
            row: row.into(),
            action,
            call,
            returned: None,
            outcome: Outcome::Unknown,
            seen: None,
            commit_ts: None,
            error: None,
        }
    }

    /// The latest time at which it can have taken effect: its return, or the end of time if its outcome is unknown.
    pub fn end(&self) -> Nanos {
        match self.outcome {
            Outcome::Unknown => Nanos::MAX,
            _ => self.returned.unwrap_or(Nanos::MAX),
        }
    }

    /// Whether it may have changed data.
    pub fn may_write(&self) -> bool {
        self.outcome != Outcome::Fail && !matches!(self.action, Action::Read { .. } | Action::Scan { .. })
    }
}
