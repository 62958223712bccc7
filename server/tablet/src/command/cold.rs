//! The framing of the commands that carry no rows. They are declared in proto/tidemark/storage/v1/commands.proto.
//!
//! ```text
//! cold := 0x03 | ColdCommand
//! ```

use bytes::Bytes;
use tidemark_base::codec::{Malformed, Reader};
use tidemark_records::cold_command::Operation;
use tidemark_records::field::ensure;
use tidemark_records::{ColdCommand, schema};

pub(crate) const KIND: u8 = 3;
/// The largest command sets a schema.
const BYTES_MAX: usize = schema::BYTES_MAX + 64;

pub(crate) fn encode(operation: Operation) -> Bytes {
    let operation = Some(operation);
    [vec![KIND], tidemark_records::encode(&ColdCommand { operation })]
        .concat()
        .into()
}

pub(crate) fn decode(r: &mut Reader<'_>) -> Result<Operation, Malformed> {
    ensure(r.remaining() <= BYTES_MAX, "command too long")?;
    let command: ColdCommand = tidemark_records::decode(r.take(r.remaining())?)?;
    command.operation.ok_or(Malformed("the command has no operation"))
}

/// The operation of a command without prefixes, if it is a cold one. Any other command costs one comparison.
pub(crate) fn operation(command: &[u8]) -> Option<Operation> {
    decode(&mut Reader::new(command.strip_prefix(&[KIND])?)).ok()
}
