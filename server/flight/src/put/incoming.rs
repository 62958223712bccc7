//! Decodes the messages of a `DoPut` stream in bounded memory.

use arrow_flight::FlightData;
use arrow_flight::decode::{DecodedPayload, FlightDataDecoder};
use arrow_flight::error::FlightError;
use futures::{Stream, StreamExt, TryStreamExt, future, stream};
use std::collections::BTreeMap;
use tidemark_base::{Error, Reason, Result};
use tidemark_services::Failure;
use tidemark_services::rpc::channel::MESSAGE_BYTES_MAX;
use tidemark_services::rpc::errors::from_write_status;
use tonic::{Code, Status};

/// A message's header, in bytes: enough for a schema with the most columns and their metadata.
const HEADER_BYTES_MAX: usize = 4 << 20;

/// The schema and the record batches of a stream.
pub(super) struct Incoming(FlightDataDecoder);

impl Incoming {
    pub(super) fn new(
        first: FlightData,
        rest: impl Stream<Item = std::result::Result<FlightData, Status>> + Send + 'static,
    ) -> Incoming {
        let mut limits = Limits::default();
        let messages = stream::iter([Ok(first)])
            .chain(rest)
            // These carry only a descriptor or application metadata.
            .try_filter(|message| future::ready(!message.data_header.is_empty()))
            .map(move |message| -> std::result::Result<FlightData, FlightError> {
                let message = message?;
                limits
                    .check(&message)
                    .map_err(|error| Status::from(Failure::from(error)))?;
                Ok(message)
            });
        Incoming(FlightDataDecoder::new(messages))
    }

    /// `None` at the end of the stream. Nothing is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> Result<Option<DecodedPayload>> {
        match self.0.next().await.transpose() {
            Ok(decoded) => Ok(decoded.map(|decoded| decoded.payload)),
            Err(FlightError::Tonic(status)) => Err(receive_error(&status)),
            Err(error) => Err(malformed(&error.to_string())),
        }
    }
}

/// Rejects the messages with which Arrow's decoder would hold far more memory than one message takes.
#[derive(Default)]
struct Limits {
    /// The bytes of each dictionary, by its ID.
    dictionaries: BTreeMap<i64, usize>,
}

impl Limits {
    fn check(&mut self, data: &FlightData) -> Result<()> {
        if data.data_header.len() > HEADER_BYTES_MAX {
            let error = Error::invalid(Reason::MessageTooLarge, "the header of a message exceeds 4 MiB");
            return Err(error.action("use fewer fields, or the long form"));
        }
        let message = arrow_ipc::root_as_message(&data.data_header).map_err(|error| malformed(&error.to_string()))?;
        let dictionary = message.header_as_dictionary_batch();
        if let Some(dictionary) = &dictionary {
            let bytes = self.dictionaries.entry(dictionary.id()).or_default();
            *bytes = data.data_body.len() + if dictionary.isDelta() { *bytes } else { 0 };
            if self.dictionaries.values().sum::<usize>() > MESSAGE_BYTES_MAX {
                let message = format!("the dictionaries of the stream exceed {} MiB", MESSAGE_BYTES_MAX >> 20);
                return Err(Error::invalid(Reason::MessageTooLarge, message).action("send plain strings instead"));
            }
        }
        let Some(batch) = message.header_as_record_batch().or_else(|| dictionary?.data()) else {
            return Ok(());
        };
        if batch.compression().is_some() {
            let error = Error::invalid(Reason::RequestInvalid, "the record batches are compressed");
            return Err(error.action("send them without IPC compression"));
        }
        // Buffers may be copied, so thousands of fields must not share one.
        let mut buffers = batch.buffers().into_iter().flatten();
        let unused = buffers.try_fold(data.data_body.len(), |unused, buffer| {
            unused.checked_sub(usize::try_from(buffer.length()).ok()?)
        });
        unused
            .map(|_| ())
            .ok_or_else(|| malformed("the buffers are larger than the body"))
    }
}

/// The error for a message that could not be received.
pub(super) fn receive_error(status: &Status) -> Error {
    // This is how tonic reports its size limit. As a lost connection, clients would retry it in vain.
    if status.code() == Code::OutOfRange {
        let message = format!("a record batch exceeds {} MiB", MESSAGE_BYTES_MAX >> 20);
        let action = "send smaller batches; in pyarrow, pass max_chunksize to write_table";
        return Error::invalid(Reason::MessageTooLarge, message).action(action);
    }
    from_write_status(status).error
}

fn malformed(cause: &str) -> Error {
    Error::invalid(
        Reason::RequestInvalid,
        format!("a message is not valid Arrow data: {cause:.300}"),
    )
    .action("send a schema, and then record batches of that schema")
}

#[cfg(test)]
mod tests {
    use super::*;
    use arrow_array::types::Int32Type;
    use arrow_array::{ArrayRef, DictionaryArray, RecordBatch};
    use arrow_flight::encode::{DictionaryHandling, FlightDataEncoderBuilder};
    use futures::FutureExt;
    use std::sync::Arc;

    /// A schema, a dictionary and a record batch.
    fn messages() -> Vec<FlightData> {
        let rows: DictionaryArray<Int32Type> = ["a", "b", "a"].into_iter().collect();
        let batch = RecordBatch::try_from_iter([("row", Arc::new(rows) as ArrayRef)]).unwrap();
        let encoder = FlightDataEncoderBuilder::new().with_dictionary_handling(DictionaryHandling::Resend);
        let messages = encoder.build(stream::iter([Ok(batch)])).try_collect::<Vec<_>>();
        messages.now_or_never().unwrap().unwrap()
    }

    #[test]
    fn a_replaced_dictionary_is_counted_once() {
        let (mut limits, mut dictionary) = (Limits::default(), messages().remove(1));
        dictionary.data_body = vec![0; MESSAGE_BYTES_MAX].into();
        limits.check(&dictionary).unwrap();
        limits.check(&dictionary).unwrap();
        limits.dictionaries.insert(-1, 1);
        assert_eq!(limits.check(&dictionary).unwrap_err().reason(), Reason::MessageTooLarge);
    }

    #[test]
    fn the_buffers_must_fit_in_the_body() {
        let mut batch = messages().remove(2);
        Limits::default().check(&batch).unwrap();
        batch.data_body.truncate(4);
        assert!(Limits::default().check(&batch).is_err());
    }
}
