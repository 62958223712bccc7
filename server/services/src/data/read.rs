//! `Read`: point reads by row key, fanned out to the tablets' leaders and returned in one message.
//!
//! Each tablet's part takes the first of three paths that applies:
//!
//! 1. The row cache, which holds the latest cells of recently read rows. It serves any number of rows inline.
//! 2. An inline, memory-only read, for the latest cells of a few rows. It costs less than switching to a blocking
//!    thread and back, and is left out while most such reads need the disk.
//! 3. A blocking thread. An inline read that would need the disk, or that visits too much data, restarts here.
//!
//! The size of a result is not known beforehand. A read first runs with a small limit, and restarts with reserved
//! memory if it exceeds that (INV-66).

use crate::context::{ServiceContext, TableView};
use crate::convert::{RowsBuilder, at_most, read_filter, row_key};
use crate::data::history::prepare_read;
use crate::data::partition::RowMap;
use crate::rpc::admission::Permit;
use crate::rpc::call::Call;
use crate::rpc::decoding::Slot;
use crate::rpc::errors::Failure;
use crate::rpc::forward::{Forwarding, ReplicaChoice, at_leader, forwarded_request};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, StreamExt, TryStreamExt};
use std::sync::Arc;
use tidemark_base::cells::{CellsBuilder, PackedCell};
use tidemark_base::{
    CellRef, Error, FamilyId, FamilySettings, ReadFilter, ReadSpec, Reason, Result, RowRange, TableSchema, TabletId,
    limits,
};
use tidemark_proto::v1;
use tidemark_tablet::{CancelCheck, ReadEnd, Tablet, spawn_latest_read, spawn_scan};

/// Number of tablets that one request reads concurrently.
const TABLET_CONCURRENCY: usize = 16;
/// The number of tablets that one request reads concurrently for a large result, each part of which may reach the
/// limit.
const LARGE_TABLET_CONCURRENCY: usize = 2;
/// The largest result that needs no reservation.
const SMALL_BYTES_MAX: usize = 1 << 20;
/// The memory of a result and of its encoding, for each of its bytes.
const RESULT_FACTOR: usize = 4;
/// Reads of more rows, or of more versions per column, go straight to a blocking thread.
const INLINE_ROWS_MAX: usize = 8;
const INLINE_VERSIONS_MAX: u32 = 4;
/// An inline read that visits more than this restarts on a blocking thread.
const INLINE_BYTES_MAX: u64 = 64 << 10;

/// Maps a consistency level to the replicas that may serve the read.
pub fn replica_choice(consistency: i32) -> Result<ReplicaChoice> {
    match v1::Consistency::try_from(consistency) {
        Ok(v1::Consistency::Linearizable) => Ok(ReplicaChoice::Leader),
        Ok(v1::Consistency::Bounded) => Ok(ReplicaChoice::Fresh),
        Ok(v1::Consistency::Local) => Ok(ReplicaChoice::Any),
        Err(_) => Err(Error::invalid(
            Reason::RequestInvalid,
            format!("unknown consistency level {consistency}"),
        )),
    }
}

/// Handles `Read`.
pub async fn read(
    context: &ServiceContext,
    call: &Call,
    request: v1::ReadRequest,
) -> std::result::Result<v1::ReadResponse, Failure> {
    at_most(
        Reason::RequestTooLarge,
        "list of rows",
        request.rows.len(),
        limits::READ_RANGES_MAX,
    )?;
    request.rows.iter().try_for_each(|row| row_key(row))?;
    let replicas = replica_choice(request.consistency)?;
    let mut rows = request.rows.clone();
    rows.sort();
    rows.dedup();
    let prepare = |table: &TableView| -> std::result::Result<_, Failure> {
        let filter = read_filter(request.filter.as_ref(), &table.schema, &table.name)?;
        Ok((table.clone(), filter, group(&rows, table)))
    };
    let (table, filter, groups) = context.with_table(&request.table, prepare).await?;
    let bytes_max = cell_bytes_max(&request);
    let part = Part {
        context,
        call,
        table: &table,
        request: &request,
        filter: &filter,
        replicas: replicas.for_filter(&filter),
        // The sender of a forwarded request has reserved its memory.
        bytes_max: if call.forwarded {
            bytes_max
        } else {
            bytes_max.min(SMALL_BYTES_MAX)
        },
    };
    match part.read_all(&groups, TABLET_CONCURRENCY).await {
        Err(failure) if failure.error.reason() == Reason::ResponseTooLarge && part.bytes_max < bytes_max => {
            let concurrency = groups.len().min(LARGE_TABLET_CONCURRENCY);
            let _reserved = context
                .admission
                .result(bytes_max * concurrency * RESULT_FACTOR)
                .await?;
            // Boxed to keep the future of every other read small.
            Box::pin(Part { bytes_max, ..part }.read_all(&groups, concurrency)).await
        }
        response => response,
    }
}

/// The most bytes of cells that the response may hold.
fn cell_bytes_max(request: &v1::ReadRequest) -> usize {
    let accepted = match request.response_bytes_max as usize {
        0 => limits::RESPONSE_BYTES_DEFAULT,
        bytes => bytes.min(limits::RESPONSE_BYTES_MAX),
    };
    accepted - limits::RESPONSE_ENVELOPE_BYTES.min(accepted / 2)
}

/// Groups sorted rows by tablet, preserving their order.
fn group(rows: &[Bytes], map: &impl RowMap) -> Vec<(TabletId, Vec<Bytes>)> {
    let mut groups: Vec<(TabletId, Vec<Bytes>)> = Vec::new();
    let mut current: Option<(&RowRange, usize)> = None;
    for row in rows {
        if let Some((range, at)) = current
            && range.contains(row)
        {
            groups[at].1.push(row.clone());
        } else if let Some((tablet, range)) = map.route(row) {
            current = Some((range, groups.len()));
            groups.push((tablet, vec![row.clone()]));
        }
    }
    groups
}

/// One tablet's result, as protobuf rows or packed cells, with its approximate size.
#[derive(Debug, Default)]
struct PartResult {
    rows: Vec<v1::Row>,
    packed: Vec<Bytes>,
    bytes: usize,
}

#[derive(Clone, Copy)]
struct Part<'a> {
    context: &'a ServiceContext,
    call: &'a Call,
    table: &'a TableView,
    request: &'a v1::ReadRequest,
    filter: &'a ReadFilter,
    replicas: ReplicaChoice,
    /// The most bytes of cells in this attempt.
    bytes_max: usize,
}

type PartOutcome = std::result::Result<(PartResult, Option<v1::Redirect>), Failure>;

impl<'a> Part<'a> {
    async fn read_all(
        self,
        groups: &[(TabletId, Vec<Bytes>)],
        concurrency: usize,
    ) -> std::result::Result<v1::ReadResponse, Failure> {
        let (mut response, mut bytes) = (v1::ReadResponse::default(), 0);
        let mut add = |(part, redirect): (PartResult, Option<v1::Redirect>)| {
            bytes += part.bytes;
            response.rows.extend(part.rows);
            response.packed.extend(part.packed);
            response.redirect = redirect.or(response.redirect.take());
            if bytes > self.bytes_max {
                Err(too_large())
            } else {
                Ok(())
            }
        };
        // Fast path for a single tablet: a one-element stream would move the multi-kilobyte future several times.
        if let [(tablet, rows)] = groups {
            add(self.read(*tablet, rows).await?)?;
        } else {
            let parts = stream::iter(0..groups.len()).map(|at| self.read(groups[at].0, &groups[at].1));
            let mut parts = parts.buffered(concurrency);
            while let Some(part) = parts.try_next().await? {
                add(part)?;
            }
        }
        Ok(response)
    }

    async fn read(self, tablet: TabletId, rows: &[Bytes]) -> PartOutcome {
        match self.read_tablet(tablet, rows).await {
            Err(failure) => {
                let table = self.context.after_split(self.call, self.table, tablet, failure)?;
                self.read_children(table, rows.to_vec()).await
            }
            served => served,
        }
    }

    /// Reads the rows of a tablet that has split.
    fn read_children(self, table: TableView, rows: Vec<Bytes>) -> BoxFuture<'a, PartOutcome> {
        Box::pin(async move {
            let (mut all, mut redirect) = (PartResult::default(), None);
            for (tablet, rows) in group(&rows, &table) {
                let (part, served_by) = Part { table: &table, ..self }.read(tablet, &rows).await?;
                all.rows.extend(part.rows);
                all.packed.extend(part.packed);
                all.bytes += part.bytes;
                redirect = served_by.or(redirect);
            }
            Ok((all, redirect))
        })
    }

    async fn read_tablet(&self, tablet: TabletId, rows: &[Bytes]) -> PartOutcome {
        let record = self.table.view.tablets.get(&tablet);
        let record = record.ok_or_else(|| Error::internal("the tablet is missing from the catalog view"))?;
        let local = |replica: Tablet| {
            let spec = ReadSpec {
                ranges: rows.iter().map(|row| RowRange::row(row)).collect(),
                filter: self.filter.clone(),
                ..ReadSpec::default()
            };
            self.read_local(replica, spec)
        };
        let remote = |mut client: v1::data_client::DataClient<_>, hop| {
            let request = v1::ReadRequest {
                rows: rows.to_vec(),
                response_bytes_max: (self.bytes_max + self.bytes_max.min(limits::RESPONSE_ENVELOPE_BYTES)) as u32,
                ..self.request.clone()
            };
            async move {
                let response = client
                    .read(forwarded_request(self.context, request, hop))
                    .await?
                    .into_inner();
                Ok(PartResult {
                    bytes: prost::Message::encoded_len(&response),
                    rows: response.rows,
                    packed: response.packed,
                })
            }
        };
        at_leader(
            self.context,
            self.call,
            record,
            Forwarding::read(self.replicas),
            local,
            remote,
        )
        .await
    }

    async fn read_local(&self, replica: Tablet, mut spec: ReadSpec) -> Result<PartResult> {
        spec.normalize()?;
        prepare_read(self.context, self.call, &replica, self.replicas, spec.filter.as_of).await?;
        let permit = self.context.admission.read(&self.call.principal).await?;
        let names = FamilyNames::of(replica.schema().as_deref().unwrap_or(&self.table.schema));
        let read = LocalRead {
            replica,
            spec,
            names,
            packed: self.request.packed,
            bytes_max: self.bytes_max,
        };
        if read.is_latest() {
            tidemark_runtime::yielding::note_small_read();
        }
        if let Some(result) = read.try_row_cache() {
            return Ok(result);
        }
        if read.may_run_inline()
            && let Some(result) = self.context.inline_reads.attempt(|| read.try_in_memory())?
        {
            return Ok(result);
        }
        // Boxed to keep the future of an inline read small.
        Box::pin(self.read_blocking(read, permit)).await
    }

    /// Reads on a blocking thread, within the node's memory for decoding (INV-131).
    async fn read_blocking(&self, read: LocalRead, permit: Permit) -> Result<PartResult> {
        let decoding = &self.context.admission.decoding;
        let principal = &self.call.principal;
        let needs_memory = read.replica.reads_need_memory();
        if read.is_latest() {
            let slot = if needs_memory {
                decoding.latest(principal).await?
            } else {
                Slot::default()
            };
            return spawn_latest_read((permit, slot), move |should_continue| read.collect(should_continue)).await;
        }
        // Only a read that may restart has to keep its permit outside the thread.
        if !needs_memory {
            return spawn_scan(permit, move |should_continue| read.collect(should_continue)).await;
        }
        let (read, permit) = (Arc::new(read), Arc::new(permit));
        let start = |slot| {
            let read = read.clone();
            spawn_scan((permit.clone(), slot), move |should_continue| {
                read.collect(should_continue)
            })
        };
        decoding.run(principal, start).await
    }
}

/// One tablet's part of a read, executed on the local replica.
struct LocalRead {
    replica: Tablet,
    spec: ReadSpec,
    names: FamilyNames,
    packed: bool,
    bytes_max: usize,
}

impl LocalRead {
    fn is_latest(&self) -> bool {
        self.spec.filter.latest.is_some_and(|n| n <= INLINE_VERSIONS_MAX)
    }

    fn may_run_inline(&self) -> bool {
        self.spec.ranges.len() <= INLINE_ROWS_MAX && self.is_latest()
    }

    /// Serves the whole read from the row cache. Returns `None` on a miss or if the result is too large.
    fn try_row_cache(&self) -> Option<PartResult> {
        let mut builder = self.builder();
        let complete = self.replica.read_cached(&self.spec, &mut |cell, _| {
            builder.push(cell, &self.names);
            builder.bytes_len() <= self.bytes_max
        });
        complete.then(|| builder.finish())
    }

    fn builder(&self) -> ResultBuilder {
        if self.packed {
            ResultBuilder::Packed(CellsBuilder::new())
        } else {
            ResultBuilder::Rows(RowsBuilder::default())
        }
    }

    /// Serves the whole read from memory. Returns `None` if it needs the disk or visits too much data.
    fn try_in_memory(&self) -> Result<Option<PartResult>> {
        self.read_bounded(true, INLINE_BYTES_MAX, &|| true)
    }

    /// Serves the whole read, blocking the current thread on disk I/O.
    fn collect(&self, should_continue: CancelCheck<'_>) -> Result<PartResult> {
        let result = self.read_bounded(false, u64::MAX, should_continue)?;
        result.ok_or_else(|| Error::internal("an unbounded read stopped early"))
    }

    fn read_bounded(
        &self,
        in_memory: bool,
        visited_max: u64,
        should_continue: CancelCheck<'_>,
    ) -> Result<Option<PartResult>> {
        let mut builder = self.builder();
        let end = self
            .replica
            .read_cells(&self.spec, in_memory, should_continue, &mut |cell, visited| {
                builder.push(cell, &self.names);
                builder.bytes_len() <= self.bytes_max && visited <= visited_max
            })?;
        match end {
            ReadEnd::All => Ok(Some(builder.finish())),
            _ if builder.bytes_len() > self.bytes_max => Err(too_large()),
            ReadEnd::Stopped | ReadEnd::NotInMemory => Ok(None),
        }
    }
}

/// Collects cells in the requested response format.
enum ResultBuilder {
    Rows(RowsBuilder),
    Packed(CellsBuilder),
}

impl ResultBuilder {
    fn push(&mut self, cell: &CellRef<'_>, names: &FamilyNames) {
        let Some(family) = names.settings(cell.family) else {
            return;
        };
        match self {
            ResultBuilder::Rows(rows) => rows.push(cell.row, family, cell.qualifier, cell.timestamp, cell.value),
            ResultBuilder::Packed(cells) => cells.push(PackedCell {
                row: cell.row,
                family: cell.family,
                qualifier: cell.qualifier,
                timestamp: cell.timestamp,
                value: cell.value,
            }),
        }
    }

    fn bytes_len(&self) -> usize {
        match self {
            ResultBuilder::Rows(rows) => rows.bytes_len(),
            ResultBuilder::Packed(cells) => cells.bytes_len(),
        }
    }

    fn finish(self) -> PartResult {
        let bytes = self.bytes_len();
        match self {
            ResultBuilder::Rows(mut rows) => PartResult {
                rows: rows.finish(),
                packed: Vec::new(),
                bytes,
            },
            ResultBuilder::Packed(cells) if cells.is_empty() => PartResult::default(),
            ResultBuilder::Packed(mut cells) => PartResult {
                rows: Vec::new(),
                packed: vec![cells.finish()],
                bytes,
            },
        }
    }
}

/// Runs `work` on a blocking thread.
pub async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    match tidemark_runtime::spawn_blocking(work).await {
        Ok(outcome) => outcome,
        Err(error) => Err(Error::internal(format!(
            "a read failed on its blocking thread: {error}"
        ))),
    }
}

/// Maps family IDs to names, for building responses.
#[derive(Clone, Debug)]
pub struct FamilyNames(Vec<FamilySettings>);

impl FamilyNames {
    /// Collects the names from a schema.
    pub fn of(schema: &TableSchema) -> FamilyNames {
        FamilyNames(schema.families.clone())
    }

    /// The family's name, or `None` if it was just dropped. A table has at most 64 families, so a linear search is as
    /// fast as a map.
    pub fn get(&self, id: FamilyId) -> Option<&str> {
        self.settings(id).map(|family| family.name.as_str())
    }

    /// Looks up a family like [`FamilyNames::get`], but returns its settings, which include its types.
    pub fn settings(&self, id: FamilyId) -> Option<&FamilySettings> {
        self.0.iter().find(|family| family.id == id)
    }
}

fn too_large() -> Error {
    let message = "the result exceeds the limit of one response: response_bytes_max, by default 4 MiB";
    Error::invalid(Reason::ResponseTooLarge, message)
        .action("select the latest versions or a time range, request fewer rows, or use a scan, which streams")
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Halves(RowRange, RowRange);

    impl RowMap for Halves {
        fn route(&self, row: &[u8]) -> Option<(TabletId, &RowRange)> {
            Some(if self.0.contains(row) {
                (TabletId(2), &self.0)
            } else {
                (TabletId(3), &self.1)
            })
        }
        fn overlapping(&self, _: &RowRange) -> Vec<(TabletId, &RowRange)> {
            Vec::new()
        }
    }

    #[test]
    fn rows_are_grouped_by_tablet_in_order() {
        let half = |start: &str, end: Option<&str>| RowRange {
            start: start.to_owned().into(),
            end: end.map(|e| e.to_owned().into()),
        };
        let map = Halves(half("", Some("m")), half("m", None));
        let rows: Vec<Bytes> = ["a", "b", "m", "z"].into_iter().map(Bytes::from).collect();
        let groups = group(&rows, &map);
        assert_eq!(
            groups,
            vec![(TabletId(2), rows[..2].to_vec()), (TabletId(3), rows[2..].to_vec())]
        );
        assert!(group(&[], &map).is_empty());
    }

    #[test]
    fn consistency_levels_select_replicas() {
        assert_eq!(replica_choice(0).unwrap(), ReplicaChoice::Leader);
        assert_eq!(replica_choice(1).unwrap(), ReplicaChoice::Any);
        assert_eq!(replica_choice(2).unwrap(), ReplicaChoice::Fresh);
        assert!(replica_choice(3).is_err());
    }
}
