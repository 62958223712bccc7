//! Reads a file's footer, and refuses a schema beyond the limits.
//!
//! The `parquet` crate decodes a schema recursively and without a limit, so a deep one overflows the stack. The check
//! therefore walks the encoded list of schema elements first. The encoding is Thrift's compact protocol.

use crate::dataset::ParquetFile;
use crate::error::{ParquetError, Result};
use crate::location::wait;
use bytes::Bytes;
use object_store::ObjectStoreExt;
use parquet::file::FOOTER_SIZE;
use parquet::file::metadata::{FooterTail, ParquetMetaData, ParquetMetaDataReader};

/// The most fields of a schema, with nested ones. The decompressor of each takes about 100 KB.
const FIELDS_MAX: u64 = 10_000;
/// The most levels of groups around a field. A list or a map counts twice.
const DEPTH_MAX: usize = 100;
/// How much of a file's end is fetched with the first request.
const PREFETCH_BYTES: u64 = 64 << 10;
/// The ID of `FileMetaData.schema`, and that of `SchemaElement.num_children`.
const SCHEMA_ID: i64 = 2;
const CHILDREN_ID: i64 = 5;

pub(crate) fn read(file: &ParquetFile) -> Result<ParquetMetaData> {
    let mut end = last_bytes(file, PREFETCH_BYTES.min(file.size))?;
    let tail = end.last_chunk::<FOOTER_SIZE>().ok_or_else(damaged)?;
    let length = FooterTail::try_new(tail)
        .map_err(ParquetError::unreadable)?
        .metadata_length()
        + FOOTER_SIZE;
    if length > end.len() {
        end = last_bytes(file, length as u64)?;
    }
    let start = end.len().checked_sub(length).ok_or_else(damaged)?;
    let encoded = &end[start..end.len() - FOOTER_SIZE];
    check_schema(encoded)?;
    let footer = ParquetMetaDataReader::decode_metadata(encoded).map_err(ParquetError::unreadable)?;
    let counted = footer.file_metadata().num_rows();
    let stored: i128 = footer
        .row_groups()
        .iter()
        .map(|group| i128::from(group.num_rows()))
        .sum();
    if i128::from(counted) != stored {
        let cause = format!("its footer counts {counted} records, but its row groups have {stored}");
        return Err(ParquetError::unreadable(cause));
    }
    Ok(footer)
}

fn last_bytes(file: &ParquetFile, count: u64) -> Result<Bytes> {
    let start = file.size.checked_sub(count).filter(|_| count > 0).ok_or_else(damaged)?;
    let location = &file.location;
    wait(location.objects.get_range(&location.path, start..file.size)).map_err(|error| location.failed(error))
}

fn damaged() -> ParquetError {
    ParquetError::unreadable("its footer is damaged")
}

fn check_schema(encoded: &[u8]) -> Result<()> {
    let mut thrift = Thrift(encoded);
    let elements = thrift.enter_schema().ok_or_else(damaged)?;
    // The first element is the root.
    if elements > FIELDS_MAX + 1 {
        return Err(ParquetError::rejected(
            format!("the schema has {} fields, and the limit is {FIELDS_MAX}", elements - 1),
            "write files with fewer fields each",
        ));
    }
    // How many children each open group still has to come.
    let mut groups: Vec<i64> = Vec::new();
    for _ in 0..elements {
        while groups.pop_if(|left| *left == 0).is_some() {}
        if groups.len() > DEPTH_MAX + 1 {
            return Err(ParquetError::rejected(
                format!("the schema is nested more than {DEPTH_MAX} levels deep"),
                "write the file without its nested fields, which cannot be stored",
            ));
        }
        if let Some(left) = groups.last_mut() {
            *left -= 1;
        }
        let children = thrift.children().ok_or_else(damaged)?;
        if children > 0 {
            groups.push(children);
        }
    }
    Ok(())
}

/// The unread bytes. Every method returns `None` if they are malformed.
struct Thrift<'a>(&'a [u8]);

impl Thrift<'_> {
    /// The type that ends a struct.
    const STOP: u8 = 0;
    /// The most levels of structs and lists in a skipped value. A schema element has four.
    const LEVELS_MAX: u32 = 16;

    /// Advances to the first schema element, and returns the number of elements.
    fn enter_schema(&mut self) -> Option<u64> {
        let mut id = 0;
        loop {
            let kind = self.field(&mut id)?;
            if id == SCHEMA_ID {
                return self.list().map(|(_, length)| length);
            }
            self.skip(kind, Self::LEVELS_MAX)?;
        }
    }

    /// Reads a schema element, and returns its number of children.
    fn children(&mut self) -> Option<i64> {
        let mut id = 0;
        let mut children = 0;
        loop {
            match self.field(&mut id)? {
                Self::STOP => return Some(children),
                _ if id == CHILDREN_ID => children = self.integer()?,
                kind => self.skip(kind, Self::LEVELS_MAX)?,
            }
        }
    }

    /// Reads the header of a field, updates `id`, and returns the field's type.
    fn field(&mut self, id: &mut i64) -> Option<u8> {
        let header = *self.0.split_off_first()?;
        match header >> 4 {
            0 if header == Self::STOP => {}
            0 => *id = self.integer()?,
            delta => *id = id.checked_add(i64::from(delta))?,
        }
        Some(header & 15)
    }

    /// Reads the header of a list: the type of its elements, and their number.
    fn list(&mut self) -> Option<(u8, u64)> {
        let header = *self.0.split_off_first()?;
        let length = match header >> 4 {
            15 => self.varint()?,
            short => u64::from(short),
        };
        Some((header & 15, length))
    }

    fn skip(&mut self, kind: u8, levels: u32) -> Option<()> {
        let levels = levels.checked_sub(1)?;
        let bytes = match kind {
            // A field's header holds its bool.
            1 | 2 => 0,
            3 => 1,
            4..=6 => return self.varint().map(drop),
            7 => 8,
            8 => usize::try_from(self.varint()?).ok()?,
            9 | 10 => {
                let (kind, length) = self.list()?;
                // In a list, a bool takes a byte.
                return (0..length).try_for_each(|_| self.skip(kind.max(3), levels));
            }
            12 => loop {
                match self.field(&mut 0)? {
                    Self::STOP => return Some(()),
                    kind => self.skip(kind, levels)?,
                }
            },
            _ => return None,
        };
        self.0 = self.0.get(bytes..)?;
        Some(())
    }

    fn integer(&mut self) -> Option<i64> {
        let zigzag = self.varint()?;
        Some((zigzag >> 1) as i64 ^ -((zigzag & 1) as i64))
    }

    fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = *self.0.split_off_first()?;
            value |= u64::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }
}
