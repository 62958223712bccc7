//! Turns messages that have a schema into JSON, which the mapping then reads like any other (ADR 70).
//!
//! Confluent's serializers put a prefix before the message:
//! ```text
//! 0x00 | schema ID u32, big endian | for Protobuf, the position of the message type in its file
//! ```

mod protobuf;
mod registry;

use self::protobuf::Protobuf;
use self::registry::Registry;
use crate::failure::Failure;
use anyhow::{Context, Result, bail, ensure};
use clap::{Args, ValueEnum};
use std::borrow::Cow;
use std::path::PathBuf;
use tidemark_avro::MessageSchema;
use tokio::runtime::Handle;

/// Where the schema of the messages is.
#[derive(Args, Default)]
#[command(about = None, long_about = None)]
pub(crate) struct SchemaOptions {
    /// Schema of the messages: an Avro schema (.avsc), or a Protobuf file (.proto) or descriptor set (.desc, .binpb)
    #[arg(long, value_name = "FILE", conflicts_with_all = ["format", "schema_registry"])]
    schema: Option<PathBuf>,
    /// Protobuf message type [default: the one that the Confluent prefix names, or else the file's only one]
    #[arg(long, value_name = "NAME", requires = "schema")]
    message_type: Option<String>,
    /// Whether Avro messages have the Confluent prefix [default: detected in each message]
    #[arg(long, value_enum, requires = "schema")]
    prefix: Option<Prefix>,
    /// URL of a Confluent schema registry for Avro messages; it may have USER:PASSWORD@
    #[arg(
        long,
        value_name = "URL",
        env = "TIDEMARK_SCHEMA_REGISTRY",
        hide_env_values = true,
        conflicts_with = "format"
    )]
    schema_registry: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Prefix {
    Confluent,
    None,
}

/// The text of a message, or why it has none.
pub(crate) type Decoded<'a> = Result<Cow<'a, [u8]>, String>;

/// Converts the payloads of messages.
pub(crate) enum Decoder {
    Text,
    /// With the schema ID of the first message that had one.
    Avro(MessageSchema, Option<Prefix>, Option<u32>),
    Registry(Registry),
    Protobuf(Protobuf),
}

/// The schema ID of the Confluent prefix, and the rest.
fn split_prefix(payload: &[u8]) -> Option<(u32, &[u8])> {
    let (id, rest) = payload.strip_prefix(&[0])?.split_first_chunk()?;
    Some((u32::from_be_bytes(*id), rest))
}

impl Decoder {
    /// Reads the schema file, if there is one.
    pub(crate) fn new(options: &SchemaOptions, runtime: &Handle) -> Result<Decoder> {
        if let Some(url) = &options.schema_registry {
            return Ok(Decoder::Registry(Registry::new(url, runtime.clone())?));
        }
        let Some(path) = &options.schema else {
            return Ok(Decoder::Text);
        };
        let decoder = match path.extension().and_then(|extension| extension.to_str()) {
            Some("avsc" | "json") => {
                ensure!(
                    options.message_type.is_none(),
                    "--message-type applies only to Protobuf"
                );
                let text = std::fs::read_to_string(path).map_err(anyhow::Error::from);
                text.and_then(|text| Ok(Decoder::Avro(MessageSchema::new(&text, &[])?, options.prefix, None)))
            }
            Some("proto" | "desc" | "binpb" | "pb") => {
                Protobuf::load(path, options.message_type.as_deref()).map(Decoder::Protobuf)
            }
            _ => bail!(
                "the kind of the schema {} is not known; name it .avsc, .proto or .desc",
                path.display()
            ),
        };
        decoder.with_context(|| format!("cannot use the schema {}", path.display()))
    }

    /// Converts a payload. Blocks while it fetches a schema, and fails only if that is impossible now.
    pub(crate) fn text_of<'a>(&mut self, payload: &'a [u8]) -> Result<Decoded<'a>, Failure> {
        let prefixed = split_prefix(payload);
        let json = match (self, prefixed) {
            // The serializer for JSON Schema adds the prefix too.
            (Decoder::Text | Decoder::Registry(_), Some((_, rest))) if is_json(rest) => return Ok(Ok(rest.into())),
            (Decoder::Text, Some(_)) => {
                Err("the message has Confluent's prefix; add --schema-registry or --schema".into())
            }
            (Decoder::Text, None) => return Ok(Ok(payload.into())),
            (Decoder::Avro(schema, prefix, id), _) => avro(schema, *prefix, id, payload),
            (Decoder::Registry(registry), Some((id, rest))) => match registry.schema(id)? {
                Ok(schema) => schema
                    .to_json(rest)
                    .map_err(|error| format!("the message does not fit schema {id}: {error}")),
                Err(cause) => Err(cause.clone()),
            },
            (Decoder::Registry(_), None) => Err("the message has no schema ID; give its schema with --schema".into()),
            (Decoder::Protobuf(schema), _) => {
                schema.to_json(prefixed.map_or(payload, |(_, rest)| rest), prefixed.is_some())
            }
        };
        Ok(json.map(Cow::from))
    }
}

fn is_json(bytes: &[u8]) -> bool {
    bytes.starts_with(b"{") && serde_json::from_slice::<serde::de::IgnoredAny>(bytes).is_ok()
}

/// A value may start with a zero byte too, so a message that has one is tried both ways.
fn avro(
    schema: &MessageSchema,
    prefix: Option<Prefix>,
    first_id: &mut Option<u32>,
    payload: &[u8],
) -> Result<Vec<u8>, String> {
    let prefixed = split_prefix(payload).filter(|_| prefix != Some(Prefix::None));
    let with = prefixed.map(|(_, rest)| schema.to_json(rest));
    let without = (prefix != Some(Prefix::Confluent)).then(|| schema.to_json(payload));
    match (with, without) {
        (Some(Ok(_)), Some(Ok(_))) => Err("the message fits with and without Confluent's prefix; add --prefix".into()),
        // Avro has no field tags, so a message of another schema can fit and have its values in other fields.
        (Some(Ok(json)), _) => match prefixed.map(|(id, _)| (id, *first_id.get_or_insert(id))) {
            Some((id, first)) if id != first => Err(format!(
                "the message has schema {id}, but --schema was used for schema {first}; use --schema-registry"
            )),
            _ => Ok(json),
        },
        (_, Some(Ok(json))) => Ok(json),
        (Some(Err(error)), _) | (_, Some(Err(error))) => Err(format!("the message does not fit the schema: {error}")),
        (None, None) => Err("the message lacks Confluent's prefix".into()),
    }
}

#[cfg(test)]
mod tests;
