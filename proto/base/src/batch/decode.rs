//! Decodes the grammar of a packed batch: header, dictionary, rows and mutations.

use super::{
    COLUMNS_MAX, DICTIONARY_QUALIFIER_BYTES_MAX, Dictionary, FLAG_SERVER_TIMESTAMPS, MAGIC, MutationRef, Mutations,
    OP_DELETE_COLUMN, OP_DELETE_FAMILY, OP_DELETE_ROW, OP_PUT, OP_PUT_INDEXED, OP_PUT_SAME_TIMESTAMP, ROW_MUTATION,
    ROW_RANGE_DELETE, RowRef,
};
use crate::codec::{Malformed, Reader};
use crate::ids::FamilyId;
use crate::limits;
use crate::range::TimestampRange;
use crate::row_entry::Scope;
use bytes::Bytes;

/// Reads the header. Returns the number of rows and the flags.
pub(super) fn read_header(r: &mut Reader<'_>) -> Result<(usize, u8), Malformed> {
    match r.array()? {
        MAGIC => {}
        [b'T', format] if format > MAGIC[1] => return Err(Malformed::NEWER),
        _ => return Err(Malformed("not a packed batch of format 2")),
    }
    let flags = r.u8()?;
    if flags & !FLAG_SERVER_TIMESTAMPS != 0 {
        return Err(Malformed::NEWER);
    }
    let rows = r.length(limits::BATCH_ROWS_MAX, "too many rows in the batch")?;
    if rows == 0 {
        return Err(Malformed("a batch must have at least one row"));
    }
    Ok((rows, flags))
}

/// Reads the dictionary. The qualifiers share the memory of `batch`. Panics if that is not the buffer behind `r`.
pub(super) fn read_dictionary(r: &mut Reader<'_>, batch: &Bytes) -> Result<Dictionary, Malformed> {
    let (mut start, from) = (*r, r.position());
    let count = r.length(limits::FAMILIES_MAX, "too many families in the batch")?;
    let mut families = Vec::with_capacity(count);
    for _ in 0..count {
        families.push(FamilyId(r.u32()?));
    }
    let count = r.length(COLUMNS_MAX, "too many columns in the batch")?;
    let mut columns = Vec::with_capacity(count);
    for _ in 0..count {
        let family = read_family(r, &families)?;
        let qualifier = r.slice(DICTIONARY_QUALIFIER_BYTES_MAX, "dictionary qualifier too long")?;
        columns.push((family, batch.slice_ref(qualifier)));
    }
    let encoded = batch.slice_ref(start.take(r.position() - from)?);
    Ok(Dictionary {
        families,
        columns,
        encoded,
    })
}

fn read_family(r: &mut Reader<'_>, families: &[FamilyId]) -> Result<FamilyId, Malformed> {
    let index = r.length(limits::FAMILIES_MAX, "family index out of range")?;
    families
        .get(index)
        .copied()
        .ok_or(Malformed("family index out of range"))
}

pub(super) fn read_row<'a>(r: &mut Reader<'a>, dictionary: &'a Dictionary) -> Result<RowRef<'a>, Malformed> {
    match r.u8()? {
        ROW_MUTATION => {
            let row = r.slice(limits::ROW_BYTES_MAX, "row key too long")?;
            let remaining = r.length(limits::ROW_MUTATIONS_MAX, "too many mutations in a row")?;
            let length = r.u32()? as usize;
            let body = r.take(length)?;
            Ok(RowRef::Mutation {
                row,
                mutations: Mutations {
                    reader: Reader::new(body),
                    dictionary,
                    remaining,
                    timestamp: None,
                },
            })
        }
        ROW_RANGE_DELETE => {
            let start = r.slice(limits::ROW_BYTES_MAX, "row key too long")?;
            let end = match r.u8()? {
                0 => None,
                1 => Some(r.slice(limits::ROW_BYTES_MAX, "row key too long")?),
                _ => return Err(Malformed("the bounded flag must be 0 or 1")),
            };
            Ok(RowRef::RangeDelete {
                start,
                end,
                timestamps: not_empty(read_timestamps(r)?)?,
            })
        }
        _ => Err(Malformed::NEWER),
    }
}

/// `timestamp` holds the timestamp of the row's previous put, and is updated if this mutation is a put.
#[inline]
pub(super) fn read_mutation<'a>(
    r: &mut Reader<'a>,
    dictionary: &'a Dictionary,
    timestamp: &mut Option<i64>,
) -> Result<MutationRef<'a>, Malformed> {
    let op = r.u8()?;
    if op >= OP_PUT_SAME_TIMESTAMP {
        let timestamp = timestamp.ok_or(Malformed(
            "a put reuses the previous timestamp, but is the first put of its row",
        ))?;
        return read_indexed_put(r, dictionary, usize::from(op - OP_PUT_SAME_TIMESTAMP), timestamp);
    }
    match op {
        OP_PUT_INDEXED => {
            let column = r.length(COLUMNS_MAX, "column index out of range")?;
            let put_timestamp = r.i64()?;
            *timestamp = Some(put_timestamp);
            read_indexed_put(r, dictionary, column, put_timestamp)
        }
        OP_PUT => {
            let family = read_family(r, &dictionary.families)?;
            let qualifier = r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?;
            let put_timestamp = r.i64()?;
            *timestamp = Some(put_timestamp);
            Ok(MutationRef::Put {
                family,
                qualifier,
                timestamp: put_timestamp,
                value: r.slice(limits::VALUE_BYTES_MAX, "value too long")?,
            })
        }
        OP_DELETE_COLUMN | OP_DELETE_FAMILY | OP_DELETE_ROW => read_delete(r, dictionary, op),
        _ => Err(Malformed::NEWER),
    }
}

#[inline]
fn read_indexed_put<'a>(
    r: &mut Reader<'a>,
    dictionary: &'a Dictionary,
    column: usize,
    timestamp: i64,
) -> Result<MutationRef<'a>, Malformed> {
    let (family, qualifier) = dictionary
        .columns
        .get(column)
        .ok_or(Malformed("column index out of range"))?;
    Ok(MutationRef::Put {
        family: *family,
        qualifier,
        timestamp,
        value: r.slice(limits::VALUE_BYTES_MAX, "value too long")?,
    })
}

fn read_delete<'a>(r: &mut Reader<'a>, dictionary: &Dictionary, op: u8) -> Result<MutationRef<'a>, Malformed> {
    let family = match op {
        OP_DELETE_ROW => None,
        _ => Some(read_family(r, &dictionary.families)?),
    };
    let scope = match (op, family) {
        (OP_DELETE_COLUMN, Some(family)) => Scope::Column {
            family,
            qualifier: r.slice(limits::QUALIFIER_BYTES_MAX, "qualifier too long")?,
        },
        (_, Some(family)) => Scope::Family { family },
        (_, None) => Scope::Row,
    };
    let timestamps = match read_timestamps(r)? {
        TimestampRange::THROUGH_SERVER_TIME => TimestampRange::THROUGH_SERVER_TIME,
        other => not_empty(other)?,
    };
    Ok(MutationRef::Delete { scope, timestamps })
}

fn read_timestamps(r: &mut Reader<'_>) -> Result<TimestampRange, Malformed> {
    Ok(TimestampRange {
        from: r.i64()?,
        to: r.i64()?,
    })
}

fn not_empty(timestamps: TimestampRange) -> Result<TimestampRange, Malformed> {
    if timestamps.from > timestamps.to {
        Err(Malformed("empty timestamp range"))
    } else {
        Ok(timestamps)
    }
}
