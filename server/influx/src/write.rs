//! `POST /api/v2/write`: maps the lines of a request to cells and writes them.

use crate::body;
use crate::request::{Parameters, authorization};
use crate::response::HttpError;
use http::StatusCode;
use http::header::ORIGIN;
use http::request::Parts;
use hyper::body::Incoming;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;
use std::time::Duration;
use tidemark_access::Permission;
use tidemark_base::{Error, ErrorKind, FamilyId, Reason, TableSchema};
use tidemark_listener::Request;
use tidemark_mapping::{Defaults, Mapper, MessageFormat, Options};
use tidemark_runtime::spawn_blocking;
use tidemark_services::ServiceContext;
use tidemark_services::data::ingest::{Batcher, Ingest, NumberedBatch};
use tidemark_tls::ConnectionInfo;

/// The name of a write in the audit log.
const ACTION: &str = "POST /api/v2/write";
/// How long one batch is retried: several elections, but less than the 10 s after which InfluxDB's clients give up.
const WRITE_TIMEOUT: Duration = Duration::from_secs(8);
/// Rejected lines that a response describes.
const CAUSES_MAX: usize = 10;

/// The result of a request that need not be repeated.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    pub(crate) cells: u64,
    /// The number of lines that were rejected, in whole or in part.
    pub(crate) rejected: u64,
    /// The causes for the first of them.
    causes: BTreeMap<u64, String>,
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

/// Handles a write whose body may have `bytes_max` bytes, both before and after expansion.
pub(crate) async fn write(
    context: &ServiceContext,
    (info, open): (&ConnectionInfo, &Arc<Request>),
    (head, incoming): (&Parts, &mut Incoming),
    bytes_max: usize,
) -> Result<Outcome, HttpError> {
    // Any web page can make a browser send this request, even to loopback and with the user's certificate.
    if head.headers.contains_key(ORIGIN) {
        let message = "requests from web pages are not accepted; send the request without an Origin header";
        return Err(HttpError::new(StatusCode::FORBIDDEN, message));
    }
    let (access, header) = (&context.access, authorization(&head.headers));
    let caller = access.authenticate_for(info, header.as_deref(), ACTION).await?;
    let parameters = Parameters::of(head.uri.query().unwrap_or_default(), &head.headers)?;
    let table = Some(parameters.table.as_str());
    access.authorize(&caller, Permission::Write, table, ACTION).await?;
    let payload = body::read(incoming, open, bytes_max).await?;
    // A body may arrive long after its headers.
    access.authorize(&caller, Permission::Write, table, ACTION).await?;

    let (mut mapper, schema) = mapper(context, &parameters).await?;
    let now_micros = context.clock.now_micros();
    let clock_check = context.check_clock();
    let (request, is_gzip) = (open.clone(), parameters.is_gzip);
    let mapping = spawn_blocking(move || {
        let reserve = |bytes: usize| body::reserve(&request, bytes);
        let payload = match is_gzip && !payload.is_empty() {
            true => body::expand(&payload, bytes_max, reserve)?,
            false => payload,
        };
        pack(&mut mapper, &schema, &payload, now_micros, reserve)
    });
    let packed = mapping
        .await
        .map_err(|_| Error::internal("the request handler failed; see the server log"))??;
    open.set_received();
    if packed.uses_server_time {
        clock_check?;
    }

    let (mut ingest, mut outcome) = (Ingest::new(context.clone(), parameters.table, 0), packed.outcome);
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

/// A mapper for the bucket, and the schema that it uses.
async fn mapper(context: &ServiceContext, parameters: &Parameters) -> Result<(Mapper, Arc<TableSchema>), Error> {
    let options = Options {
        family: parameters.family.clone(),
        time_unit: parameters.precision,
        force_time_unit: parameters.precision.is_some(),
        ..Options::default()
    };
    let found = context.with_table(&parameters.table, |table| {
        let families = table.schema.families.iter();
        let families = families.map(|family| (family.name.clone(), family.types.clone()));
        let mapper = Mapper::new(MessageFormat::LineProtocol, &options, families.collect()).map_err(|error| {
            Error::new(ErrorKind::NotFound, Reason::FamilyNotFound, error.message).action(format!(
                "use the bucket {0}/FAMILY with a family from: tidemark table describe {0}",
                table.name
            ))
        })?;
        Ok((mapper, table.schema.clone()))
    });
    found.await.map_err(|failure| redact(failure.error))
}

/// Removes the names of similar tables, which the caller may not be allowed to see.
fn redact(error: Error) -> Error {
    match error.reason() == Reason::TableNotFound {
        true => error.action("use a table's name as the bucket; see: tidemark table list"),
        false => error,
    }
}

/// The lines of a request, ready to be written.
#[derive(Default)]
struct Packed {
    batches: Vec<NumberedBatch>,
    outcome: Outcome,
    uses_server_time: bool,
}

/// Maps a body to batches. Points without a timestamp get `now_micros`.
fn pack(
    mapper: &mut Mapper,
    schema: &TableSchema,
    payload: &[u8],
    now_micros: i64,
    reserve: impl Fn(usize) -> Result<(), HttpError>,
) -> Result<Packed, HttpError> {
    let (mut packed, mut batcher, mut reserved) = (Packed::default(), Batcher::default(), Ok(()));
    let defaults = Defaults {
        time_micros: Some(now_micros),
        key: None,
    };
    mapper.map(payload, defaults, |mapped| match mapped {
        _ if reserved.is_err() => {}
        Err(rejected) => {
            let cause = rejected.cause.replace("--time-unit", "the parameter precision");
            packed.outcome.reject(rejected.line, cause);
        }
        Ok(point) => {
            packed.uses_server_time |= point.timestamp == now_micros;
            let cells = point.cells.iter().map(|cell| {
                // The mapper knows only the families of this schema, and no family has the ID 0.
                let family = schema.family_named(cell.family).map_or(FamilyId(0), |family| family.id);
                (family, cell.qualifier, &cell.value)
            });
            match batcher.push(point.line, point.row, point.timestamp, cells) {
                Ok(None) => {}
                Ok(Some(full)) => {
                    reserved = reserve(full.bytes_len());
                    packed.batches.push(full);
                }
                Err(error) => packed.outcome.reject(point.line, error.to_string()),
            }
        }
    });
    reserved?;
    if let Some(last) = batcher.finish() {
        reserve(last.bytes_len())?;
        packed.batches.push(last);
    }
    Ok(packed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::{ColumnTypes, FamilySettings, RegionId, ValueType};

    const NOW: i64 = 1_700_000_000_000_001;

    fn packed(payload: &str, reserve: impl Fn(usize) -> Result<(), HttpError>) -> Result<Packed, HttpError> {
        let types = ColumnTypes::all(ValueType::Float64);
        let mut schema = TableSchema::new(RegionId(1));
        schema.families.push(FamilySettings::typed("m", 0, types.clone()));
        let families = vec![("m".to_owned(), types)];
        let mut mapper = Mapper::new(MessageFormat::LineProtocol, &Options::default(), families).unwrap();
        pack(&mut mapper, &schema, payload.as_bytes(), NOW, reserve)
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
    fn batches_need_memory_and_points_without_a_time_need_the_clock() {
        assert!(packed("cpu v=1", |_| Ok(())).unwrap().uses_server_time);
        assert!(packed("cpu v=1", |_| Err(HttpError::invalid("full"))).is_err());
    }
}
