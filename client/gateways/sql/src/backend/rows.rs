//! Encodes record batches as the rows of the protocol.

use arrow_pg::datatypes::encode_recordbatch;
use datafusion::arrow::array::{ArrayRef, RecordBatch};
use datafusion::arrow::compute::{CastOptions, cast_with_options};
use datafusion::arrow::datatypes::{DataType, FieldRef, Schema};
use datafusion::arrow::util::display::FormatOptions;
use datafusion::error::Result;
use pgwire::api::results::{FieldFormat, FieldInfo};
use pgwire::error::PgWireResult;
use pgwire::messages::data::DataRow;
use std::sync::Arc;

const STRICT: CastOptions = CastOptions {
    safe: false,
    format_options: FormatOptions::new().with_timestamp_tz_format(Some("%Y-%m-%d %H:%M:%S%.f%:z")),
};

/// `fields` describe `schema`, whose types the batch is cast to.
pub(super) fn encode(
    batch: &RecordBatch,
    schema: &Schema,
    fields: Arc<Vec<FieldInfo>>,
) -> Result<impl Iterator<Item = PgWireResult<DataRow>> + use<>> {
    let (mut arrays, mut sent) = (Vec::<ArrayRef>::new(), Vec::new());
    for ((array, field), described) in batch.columns().iter().zip(schema.fields()).zip(fields.iter()) {
        let array = cast_with_options(array, field.data_type(), &STRICT)?;
        // pgwire would write the offset +05:45 as +05, which is another time.
        let data_type = match (field.data_type(), described.format()) {
            (DataType::Timestamp(_, Some(_)), FieldFormat::Text) => DataType::Utf8,
            _ => in_utc(field).data_type().clone(),
        };
        arrays.push(cast_with_options(&array, &data_type, &STRICT)?);
        sent.push(field.as_ref().clone().with_data_type(data_type));
    }
    Ok(encode_recordbatch(
        fields,
        RecordBatch::try_new(Schema::new(sent).into(), arrays)?,
    ))
}

fn in_utc(field: &FieldRef) -> FieldRef {
    let data_type = match field.data_type() {
        DataType::Timestamp(unit, Some(_)) => DataType::Timestamp(*unit, Some("+00:00".into())),
        DataType::List(element) => DataType::List(in_utc(element)),
        DataType::Struct(members) => DataType::Struct(members.iter().map(in_utc).collect()),
        _ => return field.clone(),
    };
    Arc::new(field.as_ref().clone().with_data_type(data_type))
}
