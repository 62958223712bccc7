//! The records of a result, and their forms in the protocol.

use crate::error::{Error, Result};
use crate::types::{Type, Value, Zone, binary, text};
use bytes::{BufMut, BytesMut};
use datafusion::arrow::array::RecordBatch;
use datafusion::execution::SendableRecordBatchStream;
use datafusion::sql::sqlparser::ast::{CopyLegacyCsvOption, CopyLegacyOption, CopyOption};
use futures::TryStreamExt;
use pgwire::messages::data::{DataRow, FieldDescription};

const COPY_SIGNATURE: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";

#[derive(Clone)]
pub(super) struct Field {
    pub(super) name: String,
    pub(super) of: Type,
    pub(super) is_binary: bool,
}

pub(super) struct Rows {
    /// `None` after the end.
    batches: Option<SendableRecordBatchStream>,
    batch: Option<RecordBatch>,
    next: usize,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CopyFormat {
    Text,
    Csv { has_header: bool },
    Binary,
}

impl Field {
    pub(super) fn description(&self) -> FieldDescription {
        let bytes = if self.of.element().is_some() {
            -1
        } else {
            self.of.definition().bytes
        };
        FieldDescription::new(self.name.clone(), 0, 0, self.of.oid(), bytes, -1, self.is_binary.into())
    }
}

impl Rows {
    pub(super) fn new(batches: SendableRecordBatchStream) -> Rows {
        Rows {
            batches: Some(batches),
            batch: None,
            next: 0,
        }
    }

    pub(super) async fn next(&mut self, fields: &[Field]) -> Result<Option<Vec<Value>>> {
        loop {
            if let Some(batch) = self.batch.as_ref().filter(|batch| self.next < batch.num_rows()) {
                let values = batch
                    .columns()
                    .iter()
                    .zip(fields)
                    .map(|(array, field)| Value::at(array, field.of, self.next));
                let values = values.collect();
                self.next += 1;
                return Ok(Some(values));
            }
            let Some(batches) = &mut self.batches else {
                return Ok(None);
            };
            self.batch = batches.try_next().await?;
            self.next = 0;
            if self.batch.is_none() {
                self.batches = None;
            }
        }
    }
}

pub(super) fn data_row(values: &[Value], fields: &[Field], zone: Zone) -> Result<DataRow> {
    let mut out = BytesMut::new();
    for (value, field) in values.iter().zip(fields) {
        if field.is_binary || value.is_null() {
            binary::write(value, field.of, &mut out);
        } else {
            binary::write(&text::format(value, field.of, zone)?.into(), Type::Text, &mut out);
        }
    }
    Ok(DataRow::new(out, fields.len() as i16))
}

impl CopyFormat {
    pub(super) fn of(options: &[CopyOption], legacy: &[CopyLegacyOption]) -> Result<CopyFormat> {
        let (mut format, mut has_header) = ("text".to_owned(), false);
        for option in options {
            match option {
                CopyOption::Format(name) => format = name.value.to_lowercase(),
                CopyOption::Header(is_on) => has_header = *is_on,
                _ => return Err(Error::unsupported(option)),
            }
        }
        for option in legacy {
            match option {
                CopyLegacyOption::Binary => "binary".clone_into(&mut format),
                CopyLegacyOption::Csv(all) if all.iter().all(|it| *it == CopyLegacyCsvOption::Header) => {
                    "csv".clone_into(&mut format);
                    has_header = !all.is_empty();
                }
                _ => return Err(Error::unsupported(option)),
            }
        }
        match (&*format, has_header) {
            ("csv", _) => Ok(CopyFormat::Csv { has_header }),
            ("text", false) => Ok(CopyFormat::Text),
            ("binary", false) => Ok(CopyFormat::Binary),
            _ => Err(Error::unsupported("this format of COPY").hint("use csv, text or binary")),
        }
    }

    pub(super) fn start(self, fields: &[Field], out: &mut BytesMut) {
        match self {
            CopyFormat::Binary => out.put_slice(COPY_SIGNATURE),
            CopyFormat::Csv { has_header: true } => {
                self.line(fields.iter().map(|it| Some(it.name.clone())).collect(), out)
            }
            _ => {}
        }
    }

    pub(super) fn record(self, values: &[Value], fields: &[Field], zone: Zone, out: &mut BytesMut) -> Result<()> {
        if self == CopyFormat::Binary {
            out.put_i16(fields.len() as i16);
            values
                .iter()
                .zip(fields)
                .for_each(|(value, field)| binary::write(value, field.of, out));
            return Ok(());
        }
        let texts = values.iter().zip(fields).map(|(value, field)| {
            (!value.is_null())
                .then(|| text::format(value, field.of, zone))
                .transpose()
        });
        self.line(texts.collect::<Result<_>>()?, out);
        Ok(())
    }

    pub(super) fn end(self, out: &mut BytesMut) {
        if self == CopyFormat::Binary {
            out.put_i16(-1);
        }
    }

    fn line(self, texts: Vec<Option<String>>, out: &mut BytesMut) {
        const ESCAPES: [(char, &str); 4] = [('\\', r"\\"), ('\t', r"\t"), ('\n', r"\n"), ('\r', r"\r")];
        let fields = texts.into_iter().map(|text| match (self, text) {
            (CopyFormat::Text, None) => r"\N".to_owned(),
            (CopyFormat::Text, Some(text)) => ESCAPES.iter().fold(text, |text, (from, to)| text.replace(*from, to)),
            (_, Some(text)) if text.is_empty() || text == r"\." || text.contains([',', '"', '\n', '\r']) => {
                format!("\"{}\"", text.replace('"', "\"\""))
            }
            (_, text) => text.unwrap_or_default(),
        });
        out.put_slice(
            Vec::from_iter(fields)
                .join(if self == CopyFormat::Text { "\t" } else { "," })
                .as_bytes(),
        );
        out.put_u8(b'\n');
    }
}
