//! Converts Protobuf messages to JSON.
//!
//! The standard JSON mapping is not used, because it quotes 64-bit integers and omits zeros, and a zero is a reading.
//! Fields keep the names of the schema.

use anyhow::{Context, Result, anyhow};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use prost_reflect::prost::encoding::decode_varint;
use prost_reflect::{
    DescriptorPool, DynamicMessage, FileDescriptor, Kind, MapKey, MessageDescriptor, ReflectMessage, Value,
};
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::path::Path;

/// A compiled schema.
pub(crate) struct Protobuf {
    file: FileDescriptor,
    /// `--message-type`.
    given: Option<MessageDescriptor>,
}

impl Protobuf {
    /// Imports are found in the file's directory and its parents. In a descriptor set, the last file is the schema.
    pub(super) fn load(path: &Path, message_type: Option<&str>) -> Result<Protobuf> {
        let pool = if path.extension().is_some_and(|extension| extension == "proto") {
            let path = path.canonicalize()?;
            let mut compiler = protox::Compiler::new(path.ancestors().skip(1))?;
            compiler
                .open_file(&path)
                .map_err(|error| anyhow!("{error:?}"))?
                .descriptor_pool()
        } else {
            DescriptorPool::decode(&std::fs::read(path)?[..])?
        };
        let find = |name: &str| {
            let found = pool
                .get_message_by_name(name)
                .or_else(|| pool.all_messages().filter(|it| it.name() == name).last());
            found.with_context(|| format!("it has no message type {name}"))
        };
        Ok(Protobuf {
            file: pool.files().last().context("it is empty")?,
            given: message_type.map(find).transpose()?,
        })
    }

    /// `has_position` is true if the payload starts with the last part of the Confluent prefix.
    pub(super) fn to_json(&self, mut payload: &[u8], has_position: bool) -> Result<Vec<u8>, String> {
        let named = has_position
            .then(|| self.take_position(&mut payload))
            .transpose()?
            .flatten();
        let only = self
            .file
            .messages()
            .next()
            .filter(|_| self.file.messages().len() == 1 && !has_position);
        if let Some((given, named)) = self
            .given
            .as_ref()
            .zip(named.as_ref())
            .filter(|(given, named)| given != named)
        {
            let (given, named) = (given.full_name(), named.full_name());
            return Err(format!(
                "the prefix names the type {named}, not {given}; omit --message-type"
            ));
        }
        let descriptor = self.given.clone().or(named).or(only);
        let descriptor = descriptor.ok_or("the schema does not tell the message's type; add --message-type")?;
        let message = DynamicMessage::decode(descriptor, payload);
        let (message, mut json) = (
            message.map_err(|error| format!("the message does not fit the schema: {error}"))?,
            Vec::new(),
        );
        write_message(&mut json, &message).map_err(|error| error.to_string())?;
        Ok(json)
    }

    /// A count and that many positions, each within the type before, as zigzag varints. No position means the first.
    fn take_position(&self, payload: &mut &[u8]) -> Result<Option<MessageDescriptor>, String> {
        let mut next = || {
            decode_varint(payload)
                .map(|number| (number >> 1) as usize)
                .map_err(|_| "the prefix is truncated")
        };
        let count = next()?;
        let mut descriptor = self.file.messages().nth(if count == 0 { 0 } else { next()? });
        for _ in 1..count {
            let position = next()?;
            descriptor = descriptor.and_then(|outer| outer.child_messages().nth(position));
        }
        Ok(descriptor)
    }
}

fn write_message(out: &mut Vec<u8>, message: &DynamicMessage) -> io::Result<()> {
    let descriptor = message.descriptor();
    // Such a field is a reading that would be lost.
    if let Some(unknown) = message.unknown_fields().next() {
        let (number, name) = (unknown.number(), descriptor.full_name());
        return Err(io::Error::other(format!(
            "the schema of {name} has no field {number}; update --schema"
        )));
    }
    let field = |number| {
        message
            .get_field_by_number(number)
            .ok_or_else(|| io::Error::other("a well-known type is redefined"))
    };
    match descriptor.full_name().strip_prefix("google.protobuf.") {
        Some("Timestamp") => {
            let (seconds, nanos) = (field(1)?.as_i64().unwrap_or(0), field(2)?.as_i32().unwrap_or(0));
            return write!(
                out,
                "\"{}\"",
                jiff::Timestamp::new(seconds, nanos).map_err(io::Error::other)?
            );
        }
        Some(name) if name.ends_with("Value") || name == "Struct" => {
            let mut fields = descriptor.fields();
            return match fields.find(|field| descriptor.name() != "Value" || message.has_field(field)) {
                Some(field) => write_value(out, &message.get_field(&field), &field.kind()),
                None => write!(out, "null"),
            };
        }
        _ => {}
    }
    let present = descriptor
        .fields()
        .filter(|field| !field.supports_presence() || message.has_field(field));
    write_list(out, *b"{}", present, |out, field| {
        write!(out, "\"{}\":", field.name())?;
        write_value(out, &message.get_field(&field), &field.kind())
    })
}

fn write_list<T>(
    out: &mut Vec<u8>,
    [open, close]: [u8; 2],
    items: impl IntoIterator<Item = T>,
    mut write: impl FnMut(&mut Vec<u8>, T) -> io::Result<()>,
) -> io::Result<()> {
    out.push(open);
    for (at, item) in items.into_iter().enumerate() {
        out.extend((at > 0).then_some(b','));
        write(out, item)?;
    }
    out.push(close);
    Ok(())
}

fn write_value(out: &mut Vec<u8>, value: &Value, kind: &Kind) -> io::Result<()> {
    let string = |out: &mut Vec<u8>, text: &str| Ok(serde_json::to_writer(out, text)?);
    match value {
        Value::Bool(flag) => write!(out, "{flag}"),
        Value::I32(number) => write!(out, "{number}"),
        Value::I64(number) => write!(out, "{number}"),
        Value::U32(number) => write!(out, "{number}"),
        Value::U64(number) => write!(out, "{number}"),
        Value::F32(number) if number.is_infinite() => write_value(out, &Value::F64((*number).into()), kind),
        Value::F64(number) if number.is_infinite() => write!(out, "{}Infinity", if *number < 0.0 { "-" } else { "" }),
        Value::F32(number) => write!(out, "{number:?}"),
        Value::F64(number) => write!(out, "{number:?}"),
        Value::String(text) => string(out, text),
        Value::Bytes(bytes) => string(out, &STANDARD.encode(bytes)),
        Value::EnumNumber(number) => match kind.as_enum().and_then(|values| values.get_value(*number)) {
            Some(named) if named.full_name() == "google.protobuf.NULL_VALUE" => write!(out, "null"),
            Some(named) => string(out, named.name()),
            None => write!(out, "\"{number}\""),
        },
        Value::Message(message) => write_message(out, message),
        Value::List(values) => write_list(out, *b"[]", values, |out, value| write_value(out, value, kind)),
        Value::Map(members) => {
            let kind = kind
                .as_message()
                .map_or(Kind::Bytes, |entry| entry.map_entry_value_field().kind());
            write_list(
                out,
                *b"{}",
                members.iter().collect::<BTreeMap<_, _>>(),
                |out, (key, value)| {
                    match key {
                        MapKey::String(name) => string(out, name)?,
                        other => write_list(out, *b"\"\"", [other], |out, key| {
                            write_value(out, &key.clone().into(), &kind)
                        })?,
                    }
                    out.push(b':');
                    write_value(out, value, &kind)
                },
            )
        }
    }
}
