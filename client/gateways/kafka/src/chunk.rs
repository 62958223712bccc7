//! Consecutive messages that are mapped, written and accounted for together.

use crate::destination::moved_to;
use crate::failure::Failure;
use crate::reader::MessageReader;
use crate::run::Run;
use rdkafka::Message;
use rdkafka::message::OwnedMessage;
use std::collections::BTreeMap;
use std::sync::Arc;
use tidemark_client::{ClientError, ErrorKind, Reason, RowMutation, Timestamp, WriteTicket, Writer};
use tidemark_mapping::Point;

/// The size at which a chunk is written without waiting for more messages.
const FULL_BYTES: usize = 256 << 10;
/// The memory of a message or a row beyond its contents.
const OVERHEAD_BYTES: usize = 160;
/// The longest cause of a dead letter, in characters.
const CAUSE_CHARS_MAX: usize = 1_000;

/// Where a row comes from.
struct Source {
    /// The index in the chunk.
    message: usize,
    line: u64,
    cells: usize,
}

/// The bad readings of one message.
struct Rejection {
    line: u64,
    cause: String,
    count: u64,
}

/// The rejections, keyed by the message's index in the chunk.
#[derive(Default)]
struct Rejections(BTreeMap<usize, Rejection>);

impl Rejections {
    fn add(&mut self, message: usize, line: u64, cause: &str) {
        let first = || Rejection {
            line,
            cause: cause.chars().take(CAUSE_CHARS_MAX).collect(),
            count: 0,
        };
        self.0.entry(message).or_insert_with(first).count += 1;
    }
}

/// Mapped messages. They are kept until they are written, because a server may still reject a reading.
#[derive(Default)]
pub(crate) struct Chunk {
    messages: Vec<OwnedMessage>,
    rows: Vec<(Source, RowMutation)>,
    rejections: Rejections,
    bytes: usize,
}

impl Chunk {
    /// Maps a message. Returns how many were skipped, as [`MessageReader::read`] does.
    pub(crate) fn push(
        &mut self,
        reader: &mut MessageReader,
        message: OwnedMessage,
        header_bytes: usize,
    ) -> Result<u64, Failure> {
        let (at, lengths) = (
            self.messages.len(),
            [message.key(), message.payload()].map(|part| part.map_or(0, <[u8]>::len)),
        );
        self.bytes += OVERHEAD_BYTES + header_bytes + lengths.iter().sum::<usize>();
        let skipped = reader.read(&message, |point| match point {
            // The server accepts or rejects a mutation as a whole, and each family has its own TTL.
            Ok(point) => {
                for cells in point.cells.chunk_by(|a, b| a.family_index == b.family_index) {
                    let source = Source {
                        message: at,
                        line: point.line,
                        cells: cells.len(),
                    };
                    let row = mutation(&Point { cells, ..point });
                    self.bytes += OVERHEAD_BYTES + row.bytes_len();
                    self.rows.push((source, row));
                }
            }
            Err(rejected) => self.rejections.add(at, rejected.line, &rejected.cause),
        })?;
        self.messages.push(message);
        Ok(skipped)
    }

    /// The approximate memory in use.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES
    }

    /// Queues the rows in order. Waits while the writer's buffer is full.
    pub(crate) async fn write(self, writer: &Writer) -> Result<QueuedChunk, Failure> {
        let mut tickets = Vec::with_capacity(self.rows.len());
        for (source, row) in self.rows {
            tickets.push((source, writer.write(row).await?));
        }
        Ok(QueuedChunk {
            messages: self.messages,
            tickets,
            rejections: self.rejections,
        })
    }
}

fn mutation(point: &Point<'_>) -> RowMutation {
    let bytes = point.cells.iter().map(|cell| cell.qualifier.len() + 8).sum();
    let mut row = RowMutation::with_capacity(point.row, point.cells.len(), bytes);
    for cell in point.cells {
        row = row.put(
            cell.family,
            cell.qualifier,
            Timestamp::from_micros(point.timestamp),
            cell.value.clone(),
        );
    }
    row
}

/// The schema may be at fault, but a dead letter can be replayed.
fn is_wrong_type(error: &ClientError) -> bool {
    error.kind() == ErrorKind::InvalidArgument && error.reason() == Reason::TypeMismatch
}

/// A chunk whose rows the writer has accepted.
pub(crate) struct QueuedChunk {
    messages: Vec<OwnedMessage>,
    tickets: Vec<(Source, WriteTicket)>,
    rejections: Rejections,
}

impl QueuedChunk {
    /// Succeeds once each reading is durable in the run's region, or its message is in the dead-letter topic (INV-85).
    pub(crate) async fn complete(mut self, run: Arc<Run>) -> Result<(), Failure> {
        let mut cells = 0;
        for (source, ticket) in self.tickets {
            match ticket.await {
                Ok(written) if written.region == run.destination.region => cells += source.cells as u64,
                Ok(written) => return Err(moved_to(&written.region)),
                Err(error) if error.is_invalid_input() || is_wrong_type(&error) => {
                    let cause = format!("{}: {}", error.reason(), error.message());
                    self.rejections.add(source.message, source.line, &cause);
                }
                Err(error) => return Err(error.into()),
            }
        }
        run.metrics.cells.inc_by(cells);
        let mut letters = Vec::new();
        for (at, Rejection { line, cause, count }) in self.rejections.0 {
            let cause = match count {
                1 => format!("line {line}: {cause}"),
                _ => format!("line {line}: {cause} (and {} more)", count - 1),
            };
            letters.push((&self.messages[at], cause));
        }
        match (&run.dead_letters, letters.first()) {
            (_, None) => Ok(()),
            (Some(dead_letters), Some(_)) => dead_letters.send(&letters).await,
            (None, Some((message, cause))) => Err(Failure::Fatal(format!(
                "the message at offset {} of topic {}, partition {}, cannot be stored: {cause}; correct the mapping \
                 options, or add --dead-letter-topic",
                message.offset(),
                message.topic(),
                message.partition()
            ))),
        }
    }
}
