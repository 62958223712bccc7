//! Decodes the messages of a `DoPut` stream in bounded memory and time.
//!
//! Arrow lets any number of fields, buffers and views refer to the same bytes, and its reader copies or validates each.
//! So what a message refers to is added up before the reader sees it.

use arrow_array::{ArrayRef, RecordBatch};
use arrow_buffer::Buffer;
use arrow_flight::FlightData;
use arrow_ipc::reader::{read_dictionary, read_record_batch};
use arrow_schema::{DataType, SchemaRef};
use std::collections::{BTreeMap, HashMap};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tidemark_base::{Error, Reason, Result};
use tidemark_services::rpc::channel::MESSAGE_BYTES_MAX;
use tidemark_services::rpc::errors::from_write_status;
use tonic::{Code, Status};

/// A message's header, in bytes: enough for a schema with the most columns and their metadata.
const HEADER_BYTES_MAX: usize = 4 << 20;
/// The text that the string views of one message refer to, in bytes. Each view is validated by itself.
const VIEWED_BYTES_MAX: u64 = 256 << 20;
const VIEW_BYTES: usize = 16;

/// What a message holds.
pub(crate) enum Payload {
    Schema(SchemaRef),
    Batch(RecordBatch),
    /// A dictionary, or only metadata.
    Other,
}

/// The state of one stream.
#[derive(Default)]
pub(crate) struct Incoming {
    schema: Option<SchemaRef>,
    dictionaries: HashMap<i64, ArrayRef>,
    /// The bytes of each dictionary, by its ID.
    dictionary_bytes: BTreeMap<i64, usize>,
}

impl Incoming {
    /// The memory that the dictionaries hold.
    pub(crate) fn held_bytes(&self) -> usize {
        self.dictionary_bytes.values().sum()
    }

    /// Fails with `REQUEST_INVALID` or `REQUEST_TOO_LARGE`, after which the stream must end.
    pub(crate) fn decode(&mut self, data: &FlightData) -> Result<Payload> {
        // `check_buffers` cannot find the buffers of nested types.
        debug_assert!(!self.has_nested_types(), "a schema with nested types ends the stream");
        if data.data_header.is_empty() {
            return Ok(Payload::Other);
        }
        if data.data_header.len() > HEADER_BYTES_MAX {
            let error = Error::invalid(Reason::RequestTooLarge, "the header of a message exceeds 4 MiB");
            return Err(error.action("use fewer fields, or the long form"));
        }
        // Arrow's reader panics on some inconsistent headers.
        let decoded = catch_unwind(AssertUnwindSafe(|| self.read(data)));
        decoded.unwrap_or_else(|_| Err(malformed("its header is inconsistent")))
    }

    fn has_nested_types(&self) -> bool {
        let mut fields = self.schema.iter().flat_map(|schema| schema.fields().iter());
        fields.any(|field| field.data_type().is_nested())
    }

    fn read(&mut self, data: &FlightData) -> Result<Payload> {
        let limits = flatbuffers::VerifierOptions {
            max_apparent_size: 2 * HEADER_BYTES_MAX,
            max_tables: 100_000,
            max_depth: 16,
            ..Default::default()
        };
        let message = arrow_ipc::root_as_message_with_opts(&limits, &data.data_header).map_err(malformed)?;
        if let Some(schema) = message.header_as_schema() {
            let schema = Arc::new(arrow_ipc::convert::try_fb_to_schema(schema).map_err(malformed)?);
            *self = Incoming {
                schema: Some(schema.clone()),
                ..Incoming::default()
            };
            return Ok(Payload::Schema(schema));
        }
        let schema = self.schema.clone().ok_or_else(|| malformed("there is no schema"))?;
        let (body, version) = (Buffer::from(data.data_body.clone()), message.version());
        if let Some(batch) = message.header_as_record_batch() {
            check_buffers(&batch, &body, schema.fields().iter().map(|field| field.data_type()))?;
            let batch = read_record_batch(&body, batch, schema, &self.dictionaries, None, &version);
            return batch.map(Payload::Batch).map_err(malformed);
        }
        let dictionary = message.header_as_dictionary_batch();
        let (dictionary, batch) = dictionary
            .zip(dictionary.and_then(|one| one.data()))
            .ok_or_else(|| malformed("it holds no records"))?;
        let has_views = batch.variadicBufferCounts().is_some_and(|counts| !counts.is_empty());
        let viewed = check_buffers(&batch, &body, has_views.then_some(&DataType::Utf8View).into_iter())?;
        let bytes = self.dictionary_bytes.entry(dictionary.id()).or_default();
        // A delta is joined with the earlier values, which are then validated again.
        *bytes = body.len().max(viewed) + DICTIONARY_BYTES_MIN + if dictionary.isDelta() { *bytes } else { 0 };
        if self.held_bytes() > MESSAGE_BYTES_MAX {
            let message = format!("the dictionaries of the stream exceed {} MiB", MESSAGE_BYTES_MAX >> 20);
            return Err(Error::invalid(Reason::RequestTooLarge, message).action("send plain strings instead"));
        }
        read_dictionary(&body, dictionary, &schema, &mut self.dictionaries, &version).map_err(malformed)?;
        Ok(Payload::Other)
    }
}

/// What an array takes besides its buffers.
const DICTIONARY_BYTES_MIN: usize = 256;

/// Checks the buffers of a batch whose fields have these types. Returns the bytes that its views refer to.
fn check_buffers<'a>(
    batch: &arrow_ipc::RecordBatch<'_>,
    body: &[u8],
    types: impl Iterator<Item = &'a DataType>,
) -> Result<usize> {
    if batch.compression().is_some() {
        let error = Error::invalid(Reason::RequestInvalid, "the record batches are compressed");
        return Err(error.action("send them without IPC compression"));
    }
    let slice = |buffer: &arrow_ipc::Buffer| {
        let (offset, length) = (
            usize::try_from(buffer.offset()).ok()?,
            usize::try_from(buffer.length()).ok()?,
        );
        body.get(offset..)?.get(..length)
    };
    let buffers: Option<Vec<&[u8]>> = batch.buffers().into_iter().flatten().map(slice).collect();
    let buffers = buffers.filter(|all| all.iter().map(|buffer| buffer.len()).sum::<usize>() <= body.len());
    let buffers = buffers.ok_or_else(|| malformed("the buffers are larger than the body"))?;
    let (mut at, mut viewed, mut data_buffers) = (0_usize, 0, batch.variadicBufferCounts().into_iter().flatten());
    for data_type in types {
        at = at.saturating_add(match data_type {
            DataType::Null => 0,
            DataType::Utf8 | DataType::LargeUtf8 | DataType::Binary | DataType::LargeBinary => 3,
            DataType::Utf8View | DataType::BinaryView => {
                let views = buffers
                    .get(at.saturating_add(1))
                    .map_or(&[][..], |views| views.as_chunks::<VIEW_BYTES>().0);
                let length =
                    |view: &[u8; VIEW_BYTES]| u64::from(u32::from_le_bytes([view[0], view[1], view[2], view[3]]));
                viewed += views.iter().map(length).sum::<u64>();
                let count = data_buffers.next().and_then(|count| usize::try_from(count).ok());
                let count = count.filter(|count| *count <= buffers.len());
                2 + count.ok_or_else(|| malformed("a view has no count of buffers"))?
            }
            _ => 2,
        });
    }
    if viewed > VIEWED_BYTES_MAX {
        let message = format!(
            "the views of a record batch refer to more than {} MiB",
            VIEWED_BYTES_MAX >> 20
        );
        return Err(Error::invalid(Reason::RequestTooLarge, message).action("send smaller batches"));
    }
    Ok(viewed as usize)
}

/// The error for a message that could not be received.
pub(super) fn receive_error(status: &Status) -> Error {
    // This is how tonic reports its size limit. As a lost connection, clients would retry it in vain.
    if status.code() == Code::OutOfRange {
        let message = format!("a record batch exceeds {} MiB", MESSAGE_BYTES_MAX >> 20);
        let action = "send smaller batches; in pyarrow, pass max_chunksize to write_table";
        return Error::invalid(Reason::RequestTooLarge, message).action(action);
    }
    from_write_status(status).error
}

fn malformed(cause: impl std::fmt::Display) -> Error {
    let cause = cause.to_string();
    Error::invalid(
        Reason::RequestInvalid,
        format!("a message is not valid Arrow data: {cause:.300}"),
    )
    .action("send a schema, and then record batches of that schema")
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::DictionaryArray;
    use arrow_array::builder::StringViewBuilder;
    use arrow_array::types::Int32Type;
    use arrow_flight::encode::{DictionaryHandling, FlightDataEncoderBuilder};
    use futures::{FutureExt, TryStreamExt};

    /// The schema, any dictionary, and the record batch.
    fn messages(rows: ArrayRef) -> Vec<FlightData> {
        let batch = RecordBatch::try_from_iter([("row", rows)]).unwrap();
        let encoder = FlightDataEncoderBuilder::new().with_dictionary_handling(DictionaryHandling::Resend);
        let encoder = encoder.with_max_flight_data_size(usize::MAX);
        let messages = encoder
            .build(futures::stream::iter([Ok(batch)]))
            .try_collect::<Vec<_>>();
        messages.now_or_never().unwrap().unwrap()
    }

    fn with_dictionary() -> Vec<FlightData> {
        messages(Arc::new(
            ["a", "b", "a"].into_iter().collect::<DictionaryArray<Int32Type>>(),
        ))
    }

    fn reason(incoming: &mut Incoming, messages: &[FlightData]) -> Option<Reason> {
        messages
            .iter()
            .find_map(|message| incoming.decode(message).err())
            .map(|error| error.reason())
    }

    #[test]
    fn a_replaced_dictionary_is_counted_once() {
        let (mut incoming, mut messages) = (Incoming::default(), with_dictionary());
        let mut body = messages[1].data_body.to_vec();
        body.resize(MESSAGE_BYTES_MAX - DICTIONARY_BYTES_MIN, 0);
        messages[1].data_body = body.into();
        assert_eq!(reason(&mut incoming, &messages), None);
        assert_eq!(reason(&mut incoming, &messages[1..]), None);
        incoming.dictionary_bytes.insert(-1, 1);
        assert_eq!(reason(&mut incoming, &messages[1..]), Some(Reason::RequestTooLarge));
    }

    #[test]
    fn the_buffers_must_fit_in_the_body() {
        let mut messages = with_dictionary();
        messages[2].data_body.truncate(4);
        assert_eq!(
            reason(&mut Incoming::default(), &messages),
            Some(Reason::RequestInvalid)
        );
    }

    #[test]
    fn views_count_the_text_that_they_share() {
        for (count, expected) in [(16, None), (257, Some(Reason::RequestTooLarge))] {
            let mut views = StringViewBuilder::new();
            let block = views.append_block(vec![b'x'; 1 << 20].into());
            (0..count).for_each(|_| views.try_append_view(block, 0, 1 << 20).unwrap());
            let messages = messages(Arc::new(views.finish()));
            assert_eq!(reason(&mut Incoming::default(), &messages), expected);
        }
    }
}
