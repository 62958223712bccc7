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
use clap::Args;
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
    /// The ID of the Avro schema in the messages' Confluent prefix, or none if they have no prefix
    #[arg(long, value_name = "ID", requires = "schema", value_parser = Prefix::parse)]
    schema_id: Option<Prefix>,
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

/// What the user says that Avro messages start with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefix {
    Id(u32),
    None,
}

impl Prefix {
    fn parse(text: &str) -> Result<Prefix, &'static str> {
        match text {
            "none" => Ok(Prefix::None),
            _ => text.parse().map(Prefix::Id).map_err(|_| "expected a number or none"),
        }
    }
}

/// The text of a message, or why it has none.
pub(crate) type Decoded<'a> = Result<Cow<'a, [u8]>, String>;

/// Converts the payloads of messages.
pub(crate) enum Decoder {
    Text,
    Avro(MessageSchema, Option<Prefix>),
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
                text.and_then(|text| Ok(Decoder::Avro(MessageSchema::new(&text, &[])?, options.schema_id)))
            }
            Some("proto" | "desc" | "binpb" | "pb") => {
                ensure!(options.schema_id.is_none(), "--schema-id applies only to Avro");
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
            (Decoder::Avro(schema, prefix), _) => avro(schema, *prefix, payload),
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

/// Avro has no field tags, so a message of another schema can fit and have its values in other fields. A prefix is
/// therefore accepted only with the ID that the user gave.
fn avro(schema: &MessageSchema, prefix: Option<Prefix>, payload: &[u8]) -> Result<Vec<u8>, String> {
    let body = match (prefix, split_prefix(payload)) {
        (Some(Prefix::Id(given)), Some((id, body))) if id == given => body,
        (Some(Prefix::Id(given)), Some((id, _))) => {
            return Err(format!(
                "the message has schema {id}, but --schema-id is {given}; use --schema-registry"
            ));
        }
        (Some(Prefix::Id(_)), None) => return Err("the message lacks Confluent's prefix".into()),
        // A value may start with a zero byte too.
        (None, Some((id, body))) if schema.to_json(body).is_ok() => {
            return Err(format!(
                "the message seems to have Confluent's prefix; add --schema-id {id} if the file is that schema, or \
                 --schema-id none if the messages have no prefix"
            ));
        }
        (None | Some(Prefix::None), _) => payload,
    };
    let json = schema.to_json(body);
    json.map_err(|error| format!("the message does not fit the schema: {error}"))
}

#[cfg(test)]
mod tests;
