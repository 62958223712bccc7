//! A test replica without Raft or tasks: a tablet state, an in-memory engine and a log to replay.

use crate::RmwRule;
use crate::apply::idempotency::{RequestId, RequestIdParams};
use crate::apply::machine::{apply_entries, durable_index};
use crate::apply::state::TabletState;
use crate::command::operation::conditional::{self, Conditional};
use crate::command::operation::set_schema::ChangeTime;
use crate::command::operation::{closed_timestamp, set_schema, write};
use crate::command::response::{self, Failures, OwnedCell};
use crate::conditional::{Allowance, Attempt, Decision, Operation, Round};
use bytes::Bytes;
use std::sync::Arc;
use tidemark_base::row_entry::RowEntry;
use tidemark_base::{
    BatchBuilder, CellsHash, CommitTs, FamilyId, FamilySettings, Hlc, NodeId, PackedBatch, ReadFilter, ReadSpec,
    RegionId, Result, RowRange, TableSchema, ValueType,
};
use tidemark_consensus::{ApplyError, Entry, LogPosition, Payload};
use tidemark_engine::{Engine, Feed, MemoryEngine, RowReader};

pub const LOCAL: RegionId = RegionId(1);
pub const REMOTE: RegionId = RegionId(2);
/// 2023-11-14, in microseconds.
pub const NOW: i64 = 1_700_000_000_000_000;

pub fn family(name: &str) -> FamilyId {
    FamilyId::derive(name, 0)
}

pub fn schema(revision: u64, peers: &[RegionId], families: &[&str]) -> TableSchema {
    let mut schema = TableSchema::new(LOCAL);
    schema.revision = revision;
    schema.peers = peers.to_vec();
    schema.families = families.iter().map(|name| FamilySettings::new(name, 0)).collect();
    schema
}

/// This region's commit timestamp for millisecond `step` of the test.
pub fn commit_ts(step: u64) -> CommitTs {
    CommitTs {
        epoch: 0,
        hlc: Hlc::from_ms((NOW as u64 / 1_000) + step),
        region: LOCAL,
    }
}

/// The time of a schema change at millisecond `step` of the test.
pub fn time_at(step: u64) -> ChangeTime {
    ChangeTime {
        commit_ts: commit_ts(step),
        expiry_micros: NOW + step as i64 * 1_000,
    }
}

/// A batch with one put per (row, family, value), at timestamp [`NOW`].
pub fn puts(rows: &[(&str, &str, &str)]) -> PackedBatch {
    let mut builder = BatchBuilder::new();
    for (row, name, value) in rows {
        builder.begin_row(row.as_bytes()).unwrap();
        builder.put(family(name), b"q", NOW, value.as_bytes()).unwrap();
        builder.end_row().unwrap();
    }
    builder.finish().unwrap()
}

pub fn request_id(n: u8) -> RequestId {
    [n; 16]
}

pub fn request_id_params(n: u8) -> RequestIdParams {
    RequestIdParams {
        request_id: request_id(n),
        expiry_ms: u64::MAX,
        request_ids_max: 1_000,
    }
}

pub fn check(step: u64, n: u8, row: &str, on_match: Option<PackedBatch>, on_mismatch: Option<PackedBatch>) -> Attempt {
    let operation = Operation::CheckAndMutate {
        predicate: Box::<ReadFilter>::default(),
        on_match,
        on_mismatch,
    };
    Attempt {
        now_micros: 0,
        operation: Arc::new(operation),
        ..modify(step, n, row, Vec::new())
    }
}

/// A mutate-if-unchanged of row `r`, by a client that has read these untyped cells of all columns.
pub fn if_unchanged(step: u64, n: u8, read: &[VisibleCell], mutation: Option<PackedBatch>) -> Attempt {
    let mut cells_hash = CellsHash::default();
    for (_, _, qualifier, timestamp, value) in read {
        cells_hash.include("f", qualifier, *timestamp, ValueType::Bytes, value);
    }
    let operation = Operation::MutateIfUnchanged {
        filter: Box::default(),
        cells_hash,
        mutation,
    };
    Attempt {
        operation: Arc::new(operation),
        ..modify(step, n, "r", Vec::new())
    }
}

pub fn modify(step: u64, n: u8, row: &str, rules: Vec<RmwRule>) -> Attempt {
    Attempt {
        commit_ts: commit_ts(step),
        request_id_params: request_id_params(n),
        now_micros: NOW + step as i64 * 1_000,
        clock_micros: NOW + step as i64 * 1_000,
        row: Bytes::copy_from_slice(row.as_bytes()),
        operation: Arc::new(Operation::ReadModifyWrite(rules)),
    }
}

/// What a leader can be given: a command, or a conditional write that it evaluates first.
pub trait Proposed {
    fn apply_to(self, replica: &mut Replica) -> Result<Bytes>;
}

impl Proposed for Bytes {
    fn apply_to(self, replica: &mut Replica) -> Result<Bytes> {
        response::body(&replica.try_apply(vec![self]).unwrap()[0])
    }
}

impl Proposed for Attempt {
    fn apply_to(self, replica: &mut Replica) -> Result<Bytes> {
        let (command, mut decisions) = replica.evaluate(&[self]);
        let applied = replica
            .apply(command)
            .map(|body| assert_eq!(body, conditional::APPLIED));
        match decisions.remove(0) {
            Decision::Known(response) => response,
            Decision::Fail(error) => applied.and(Err(error)),
            Decision::Write(decided) => applied.and(response::body(&decided.response())),
            Decision::Changed => applied.map(|()| Bytes::new()),
            Decision::Later => unreachable!("the first attempt of a round is decided"),
        }
    }
}

/// A visible cell: (row, family, qualifier, timestamp, value).
pub type VisibleCell = (Vec<u8>, FamilyId, Vec<u8>, i64, Vec<u8>);

/// Everything a replica holds, for comparison.
#[derive(Clone, Debug, PartialEq)]
pub struct Content {
    pub row_entries: Vec<RowEntry>,
    pub states: Vec<(Bytes, Bytes)>,
    pub feed: Vec<(u64, Bytes)>,
}

/// A replica that applies commands directly.
pub struct Replica {
    pub engine: MemoryEngine,
    pub state: TabletState,
    pub log: Vec<Bytes>,
}

impl Replica {
    pub fn new() -> Replica {
        Replica::of(RowRange::all())
    }

    pub fn of(range: RowRange) -> Replica {
        let engine = MemoryEngine::new();
        let state = TabletState::load(&engine, range).unwrap();
        Replica {
            engine,
            state,
            log: Vec::new(),
        }
    }

    /// A replica whose first entry is a schema.
    pub fn with(peers: &[RegionId], families: &[&str]) -> Replica {
        let mut replica = Replica::new();
        replica.set_schema(schema(1, peers, families));
        replica
    }

    /// Appends commands to the log and applies them in one call.
    pub fn try_apply(&mut self, commands: Vec<Bytes>) -> std::result::Result<Vec<Bytes>, ApplyError> {
        let from = self.log.len();
        self.log.extend(commands);
        self.play(from, self.log.len())
    }

    pub fn apply(&mut self, proposed: impl Proposed) -> Result<Bytes> {
        proposed.apply_to(self)
    }

    /// Evaluates a round as the leader does. Returns its command and the decision on each attempt.
    pub fn evaluate(&self, attempts: &[Attempt]) -> (Bytes, Vec<Decision>) {
        let schema = shared_schema(self);
        let mut round = Round::new(&self.engine, &schema, self.state.apply_state.purge_horizon);
        let allowance = Allowance {
            should_continue: &|| true,
            reserve: &|_| Ok(()),
        };
        let decisions: Vec<Decision> = attempts.iter().map(|one| round.decide(one, allowance)).collect();
        let writes = decisions.iter().filter_map(|decision| match decision {
            Decision::Write(decided) => Some((**decided).clone()),
            _ => None,
        });
        let command = Conditional {
            read_index: self.state.applied.position.map_or(0, |position| position.index),
            closed: attempts.last().unwrap().commit_ts,
            writes: writes.collect(),
        };
        (conditional::encode(&command), decisions)
    }

    /// Applies a part of the log in one call.
    pub fn play(&mut self, from: usize, to: usize) -> std::result::Result<Vec<Bytes>, ApplyError> {
        let entries = (from..to).map(|index| Entry {
            position: LogPosition {
                term: 1,
                leader: NodeId(1),
                index: index as u64 + 1,
            },
            payload: Payload::Command(self.log[index].clone()),
        });
        apply_entries(&mut self.state, &self.engine, Default::default(), entries.collect())
    }

    /// Simulates a crash: reverts to the last flush and replays the rest of the log.
    pub fn crash(&mut self) {
        self.engine.crash();
        self.state = TabletState::load(&self.engine, self.state.range.clone()).unwrap();
        let applied = durable_index(&self.engine) as usize;
        assert_eq!(self.state.applied.position.map_or(0, |p| p.index), applied as u64);
        self.play(applied, self.log.len()).unwrap();
    }

    pub fn write(&mut self, step: u64, batch: PackedBatch) -> Failures {
        let body = self.apply(write::encode(&[(commit_ts(step), batch)])).unwrap();
        response::decode_write(&body).unwrap().remove(0).failures
    }

    /// Applies a schema at the next commit timestamp.
    pub fn try_set_schema(&mut self, schema: &TableSchema) -> Result<Bytes> {
        let mut time = time_at(0);
        time.commit_ts.hlc = self.state.apply_state.hlc_max + 1;
        self.apply(set_schema::encode(schema, Some(time)))
    }

    pub fn set_schema(&mut self, schema: TableSchema) {
        self.try_set_schema(&schema).unwrap();
    }

    pub fn close(&mut self, step: u64) {
        self.apply(closed_timestamp::encode(commit_ts(step))).unwrap();
    }

    pub fn cells(body: &Bytes) -> Vec<OwnedCell> {
        response::decode_cells(body).unwrap()
    }

    pub fn content(&self) -> Content {
        let mut row_entries = self.engine.entries().unwrap();
        row_entries.sort();
        let states = self.engine.state_scan(b"", b"", usize::MAX).unwrap();
        let feed = self.engine.feed(1, usize::MAX).unwrap();
        Content {
            row_entries,
            states,
            feed: feed.into_iter().map(|r| (r.seq, r.bytes)).collect(),
        }
    }

    /// What a reader sees.
    pub fn view(&self) -> Vec<VisibleCell> {
        let spec = ReadSpec::default();
        let mut cursor = self.engine.read(&spec, NOW).unwrap();
        let mut out = Vec::new();
        while cursor.advance().unwrap() {
            let c = cursor.cell();
            out.push((
                c.row.to_vec(),
                c.family,
                c.qualifier.to_vec(),
                c.timestamp,
                c.value.to_vec(),
            ));
        }
        out
    }

    /// The value at a row's column `q`, if visible.
    pub fn value(&self, row: &str, name: &str) -> Option<String> {
        let found = self
            .view()
            .into_iter()
            .find(|(r, f, ..)| r == row.as_bytes() && *f == family(name));
        found.map(|(.., value)| String::from_utf8(value).unwrap())
    }
}

pub fn shared_schema(replica: &Replica) -> Arc<TableSchema> {
    replica.state.schema.clone().unwrap()
}
