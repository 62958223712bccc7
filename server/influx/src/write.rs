//! `POST /api/v2/write` and `POST /write`: maps the records of a request to cells and writes them.

use crate::body;
use crate::memory::Memory;
use crate::request::{Parameters, authorization, for_http, wrong_mapping};
use crate::response::HttpError;
use crate::server::Influx;
use http::StatusCode;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, ORIGIN, TRANSFER_ENCODING};
use http::request::Parts;
use hyper::body::Incoming;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::Permission;
use tidemark_base::{Error, ErrorKind, Reason, TableSchema};
use tidemark_listener::Request;
use tidemark_mapping::{Envelope, Mapper, MessageFormat, Options, Point, excerpt};
use tidemark_runtime::spawn_blocking;
use tidemark_services::ServiceContext;
use tidemark_services::data::ingest::{Batcher, Ingest, NumberedBatch};
use tidemark_services::rpc::running::principal_of;
use tidemark_tls::ConnectionInfo;

/// The name of a write in the audit log.
const ACTION: &str = "POST /api/v2/write";
/// How long one batch is retried: several elections, but less than the 10 s after which InfluxDB's clients give up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Rejected lines that a response describes.
const CAUSES_MAX: usize = 10;
/// The rows of a batch. It bounds the errors that exist at a time, since each row may fail with its own.
const BATCH_ROWS_MAX: usize = 8_192;
/// The memory of a row while it is written, including such an error.
const WRITING_ROW_BYTES: usize = 1 << 10;
/// The memory of a batch that is still being filled, at most and for each byte of the body.
const OPEN_BATCH_BYTES_MAX: usize = 3 << 20;
const OPEN_BATCH_BYTES_PER_BYTE: usize = 8;

/// The result of a request that need not be repeated.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) cells: u64,
    /// The number of lines that were rejected, in whole or in part.
    pub(crate) rejected: u64,
    /// The causes for the first of them.
    causes: BTreeMap<u64, String>,
    pub(crate) skipped: u64,
    pub(crate) withheld: u64,
    /// The parameters whose names matched nothing, as in `exclude debug`.
    pub(crate) unmatched: Vec<String>,
}

impl Outcome {
    fn reject(&mut self, line: u64, cause: String) {
        self.rejected += 1;
        self.causes.insert(line, cause);
        if self.causes.len() > CAUSES_MAX {
            self.causes.pop_last();
        }
    }

    /// The error for a partial write, if a line was rejected.
    pub(crate) fn into_result(self) -> Result<(), HttpError> {
        let Some(first) = self.causes.keys().next().copied() else {
            return Ok(());
        };
        let (rejected, cells) = (self.rejected, self.cells);
        let mut message = format!("partial write: lines rejected: {rejected}, cells written: {cells}");
        for (line, cause) in &self.causes {
            let _ = write!(message, "\nline {line}: {cause:.500}");
        }
        let mut error = HttpError::invalid(message);
        error.line = Some(first);
        Err(error)
    }
}

/// Handles a write request, within the memory limits of `influx`.
pub(crate) async fn write(
    influx: &Influx,
    info: &ConnectionInfo,
    open: &Arc<Request>,
    head: &Parts,
    incoming: &mut Incoming,
) -> Result<Outcome, HttpError> {
    let context = &influx.context;
    let bytes_max = influx.body_bytes_max;
    // Any web page can make a browser send this request, even to loopback and with the user's certificate.
    if head.headers.contains_key(ORIGIN) {
        let message = "requests from web pages are not accepted; send the request without an Origin header";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    }
    let query = head.uri.query().unwrap_or_default();
    let access = &context.access;
    let header = authorization(query, &head.headers);
    let caller = access.authenticate_for(info, header.as_deref(), ACTION).await?;
    let parameters = Parameters::of(query, &head.headers)?;
    let table = Some(parameters.table.as_str());
    access.authorize(&caller, Permission::Write, table, ACTION).await?;
    // HTTP defines the body of such a request as empty, so its lines would be acknowledged without being read.
    if !head.headers.contains_key(CONTENT_LENGTH) && !head.headers.contains_key(TRANSFER_ENCODING) {
        let message = "the request has no Content-Length; nothing was written, so send it again with that header";
        return Err(HttpError::new(StatusCode::LENGTH_REQUIRED, message));
    }
    let waiting = Arc::new(());
    // `open` lasts until the rest of a refused body has been discarded, and others need the memory sooner.
    let holder = open.connection().begin_request();
    let mut memory = Memory::new(holder.clone(), influx.request_bytes_max, &waiting, influx.turn.clone());
    let payload = body::read(incoming, &mut memory, bytes_max).await?;
    // The listener must not take the time of the mapping for a slow client.
    holder.set_received();
    // A body may arrive long after its headers.
    access.authorize(&caller, Permission::Write, table, ACTION).await?;

    let table = parameters.table.clone();
    let schema = schema(context, &parameters).await?;
    let now_micros = context.clock.now_micros();
    let clock_check = context.check_clock();
    let mappings = influx.mappings.clone();
    let headers = head.headers.clone();
    let mapping = spawn_blocking(move || {
        let mut reserve = |bytes: usize| memory.reserve_or_wait(bytes);
        let payload = if parameters.is_gzip && !payload.is_empty() {
            body::expand(&payload, bytes_max, &mut reserve)?
        } else {
            payload
        };
        let mut mapper = mapper(&parameters.mapping(&mappings, &payload)?, &schema)?;
        // A mapping must not be able to store the caller's secret.
        let headers = headers.iter().filter(|(name, _)| *name != AUTHORIZATION);
        let envelope = Envelope {
            time_micros: Some(now_micros),
            key: parameters.key.as_deref().map(str::as_bytes),
            headers: &headers
                .map(|(name, value)| (name.as_str(), value.as_bytes()))
                .collect::<Vec<_>>(),
            has_amqp_headers: false,
        };
        pack(&mut mapper, &schema, &payload, envelope, reserve)
    });
    let packed = mapping
        .await
        .map_err(|_| Error::internal("the request handler failed; see the server log"))??;
    if packed.uses_server_time {
        clock_check?;
    }

    if let Some((table, cause)) = context
        .catalog
        .view()
        .table(&table)
        .zip(packed.outcome.causes.values().next())
    {
        let error = as_error(cause);
        let count = packed.outcome.rejected;
        context
            .activity
            .rejected(table.id, &error, count, context.clock.monotonic());
    }
    let principal = principal_of(access.is_enforced().then_some(&caller), info.remote);
    let mut ingest = Ingest::new(context.clone(), principal.into(), table, 0);
    let mut outcome = packed.outcome;
    for batch in packed.batches {
        let written = ingest.write(batch, WRITE_TIMEOUT).await;
        let written = written.map_err(|error| HttpError::of_write(redact(error)))?;
        outcome.cells += written.cells;
        for (line, error) in written.rejected {
            outcome.reject(line, error.to_string());
        }
    }
    Ok(outcome)
}

/// The reason and the column of a cause that the mapping has given.
fn as_error(cause: &str) -> Error {
    let (what, _advice) = cause.split_once(';').unwrap_or((cause, ""));
    let reason = match what {
        _ if what.contains("TYPE_MISMATCH") => Reason::TypeMismatch,
        _ if what.contains(" replaces ") || what.contains("is not line protocol") => Reason::RequestInvalid,
        _ if what.contains(" time") => Reason::TimestampInvalid,
        _ => Reason::RequestInvalid,
    };
    let column = what.strip_prefix("column \"").and_then(|rest| rest.split_once('"'));
    Error::invalid(reason, "").object(column.map(|(name, _)| format!("column {name}")).unwrap_or_default())
}

/// The table's schema, which has the bucket's family if the catalog has.
async fn schema(context: &ServiceContext, parameters: &Parameters) -> Result<Arc<TableSchema>, Error> {
    let found = context.with_table(&parameters.table, |table| match parameters.family() {
        Some(family) if table.schema.family_named(family).is_none() => {
            let (message, name) = (format!("the table has no family {}", excerpt(family)), &table.name);
            let action = format!("use the bucket {name}/FAMILY with a family from: tidemark table describe {name}");
            Err(Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, message)
                .action(action)
                .into())
        }
        _ => Ok(table.schema.clone()),
    });
    found.await.map_err(|failure| redact(failure.error))
}

fn mapper(options: &Options, schema: &TableSchema) -> Result<Mapper, HttpError> {
    let families = schema
        .families
        .iter()
        .map(|family| (family.name.clone(), family.types.clone()));
    let mut mapper = Mapper::new(options, families.collect()).map_err(wrong_mapping)?;
    if options.message_format == Some(MessageFormat::LineProtocol) {
        mapper.allow_empty();
    }
    Ok(mapper)
}

/// Removes the names of similar tables, which the caller may not be allowed to see.
fn redact(error: Error) -> Error {
    if error.reason() == Reason::TableNotFound {
        error.action("use a table's name as the bucket; see: tidemark table list")
    } else {
        error
    }
}

/// The lines of a request, ready to be written.
#[derive(Default)]
struct Packed {
    batches: Vec<NumberedBatch>,
    outcome: Outcome,
    uses_server_time: bool,
}

/// Packs points, and reserves the memory for that and for writing them.
struct Packer<R> {
    packed: Packed,
    batcher: Batcher,
    /// The rows in `batcher`.
    rows: usize,
    reserve: R,
    /// The memory of the batch that is being filled.
    open_bytes: usize,
    /// The reservation for the mapping and that batch. Once both are gone, it serves the writes of all batches in turn.
    scratch_bytes: usize,
    refusal: Option<HttpError>,
}

impl<R: FnMut(usize) -> Result<(), HttpError>> Packer<R> {
    /// Whether mapping may continue with `bytes` of memory.
    fn admit(&mut self, bytes: usize) -> bool {
        self.grow_scratch(self.open_bytes + bytes);
        self.refusal.is_none()
    }

    fn grow_scratch(&mut self, bytes: usize) {
        if bytes > self.scratch_bytes {
            self.charge(bytes - self.scratch_bytes);
            self.scratch_bytes = bytes;
        }
    }

    fn charge(&mut self, bytes: usize) {
        if self.refusal.is_none() {
            self.refusal = (self.reserve)(bytes).err();
        }
    }

    fn push(&mut self, schema: &TableSchema, point: &Point<'_>) {
        // The mapper was made of this schema's families, in their order.
        let cells = point.cells.iter();
        let cells = cells.map(|cell| (&schema.families[cell.family_index], cell.qualifier, &cell.value));
        match self.batcher.push(point.line, point.row, point.timestamp, cells) {
            Ok(None) => {}
            Ok(Some(full)) => self.keep(full),
            Err(error) => return self.packed.outcome.reject(point.line, error.to_string()),
        }
        self.rows += 1;
        if self.rows == BATCH_ROWS_MAX {
            self.close();
        }
    }

    fn close(&mut self) {
        if let Some(batch) = std::mem::take(&mut self.batcher).finish() {
            self.keep(batch);
        }
    }

    fn keep(&mut self, batch: NumberedBatch) {
        // Writing splits a copy of the batch by tablet.
        let writing = batch.bytes_len() + std::mem::take(&mut self.rows) * WRITING_ROW_BYTES;
        self.charge(batch.bytes_len());
        self.grow_scratch(writing);
        self.packed.batches.push(batch);
    }
}

/// Maps a body to batches.
fn pack(
    mapper: &mut Mapper,
    schema: &TableSchema,
    payload: &[u8],
    envelope: Envelope<'_>,
    mut reserve: impl FnMut(usize) -> Result<(), HttpError>,
) -> Result<Packed, HttpError> {
    let open_bytes = (payload.len() * OPEN_BATCH_BYTES_PER_BYTE).min(OPEN_BATCH_BYTES_MAX);
    reserve(open_bytes)?;
    let packer = RefCell::new(Packer {
        packed: Packed::default(),
        batcher: Batcher::default(),
        rows: 0,
        reserve,
        open_bytes,
        scratch_bytes: open_bytes,
        refusal: None,
    });
    let admit = |bytes| packer.borrow_mut().admit(bytes);
    // Mapping breaks only after a refusal.
    let _ = mapper.map_within(payload, envelope, admit, |mapped| {
        let mut packer = packer.borrow_mut();
        match mapped {
            Err(rejected) => packer.packed.outcome.reject(rejected.line, for_http(&rejected.cause)),
            Ok(point) => {
                packer.packed.uses_server_time |= Some(point.timestamp) == envelope.time_micros;
                packer.push(schema, &point);
            }
        }
    });
    let mut packer = packer.into_inner();
    packer.close();
    let outcome = &mut packer.packed.outcome;
    outcome.skipped = mapper.skipped();
    outcome.withheld = mapper.withheld();
    let unmatched = mapper.unmatched_names();
    outcome.unmatched = unmatched.map(|name| name.trim_start_matches('-').to_owned()).collect();
    packer.refusal.map_or(Ok(packer.packed), Err)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{ColumnTypes, FamilySettings, RegionId, ValueType};

    const NOW: i64 = 1_700_000_000_000_001;

    fn packed(payload: &str, reserve: impl FnMut(usize) -> Result<(), HttpError>) -> Result<Packed, HttpError> {
        let types = ColumnTypes::all(ValueType::Float64);
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::typed("m", 0, types));
        let options = Options {
            message_format: Some(MessageFormat::LineProtocol),
            record_time: true,
            ..Options::default()
        };
        let envelope = Envelope {
            time_micros: Some(NOW),
            ..Envelope::default()
        };
        pack(
            &mut mapper(&options, &schema)?,
            &schema,
            payload.as_bytes(),
            envelope,
            reserve,
        )
    }

    #[test]
    fn a_partial_write_counts_all_rejected_lines_and_describes_the_first() {
        let payload = format!("cpu v=1 1700000000000000000\n{}", "nonsense\n".repeat(30));
        let mut packed = packed(&payload, |_| Ok(())).unwrap();
        assert_eq!((packed.batches.len(), packed.uses_server_time), (1, false));
        packed.outcome.reject(1, "expired".to_owned());
        let error = packed.outcome.into_result().unwrap_err();
        assert_eq!((error.status.as_u16(), error.line), (400, Some(1)));
        let lines: Vec<&str> = error.message.lines().collect();
        assert_eq!(
            lines[..2],
            ["partial write: lines rejected: 31, cells written: 0", "line 1: expired"]
        );
        assert_eq!(lines.len(), 1 + CAUSES_MAX);
    }

    #[test]
    fn a_line_and_the_errors_of_a_batch_are_charged() {
        let charged = |payload: &str| {
            let mut total = 0;
            let count = |bytes| {
                total += bytes;
                Ok(())
            };
            let batches = packed(payload, count).unwrap().batches.len();
            (batches, total)
        };
        let (batches, wide) = charged(&format!("t {}a=1", "a=1,".repeat(20_000)));
        assert!(batches == 0 && wide > 3 << 20, "{wide}");
        let (batches, short) = charged(&"t a=1\n".repeat(BATCH_ROWS_MAX + 1));
        assert!(batches == 2 && short > BATCH_ROWS_MAX * WRITING_ROW_BYTES, "{short}");
        assert!(charged("t a=1").1 < 4 << 10);
    }

    #[test]
    fn the_batch_that_influxdb_recommends_fits_the_smallest_node() {
        let fields = Vec::from_iter((0..10).map(|field| format!("f{field}=42.5"))).join(",");
        let lines = (0..5_000).map(|device| format!("pump,id={device} {fields} 1700000000000000000\n"));
        let payload = String::from_iter(lines);
        let mut total = payload.len();
        let count = |bytes| {
            total += bytes;
            Ok(())
        };
        packed(&payload, count).unwrap();
        // A node with 256 MiB has a budget of 16 MiB.
        assert!(total <= (16 << 20) / 10 * 7, "{total}");
    }

    #[test]
    fn lines_that_replace_each_other_are_reported() {
        let lines = "a v=1 1700000000000000001\na v=2 1700000000000000002\nb v=2 1700000000000000002";
        let error = packed(lines, |_| Ok(())).unwrap().outcome.into_result().unwrap_err();
        assert_eq!((error.status.as_u16(), error.line), (400, Some(2)));
    }

    #[test]
    fn batches_need_memory_and_points_without_a_time_need_the_clock() {
        assert!(packed("cpu v=1", |_| Ok(())).unwrap().uses_server_time);
        assert!(packed("cpu v=1", |_| Err(HttpError::invalid("full"))).is_err());
    }
}
