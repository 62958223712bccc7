//! The JSON formats of catalog commands, responses and state.
//!
//! A reader refuses unknown fields: a replica that dropped one would diverge (INV-119). So even an optional field must
//! stay absent until its cluster version. Commands and most records derive their format from their serde attributes, so
//! renaming a field or variant changes stored data. The golden tests in `tests.rs` catch that.
//!
//! ```text
//! command  := {"v":1, "request":"<32 hex digits>", "now_ms":N, "command":{"<name>":{…}},
//!              "bootstrap":{"cluster":"…", "region":{"name":"…", "number":N}, "seeds":[N…]}?}
//! response := {"v":1, "revision":N, "ok":"done" | {"table":N} | {"cluster":"…"}}
//!           | {"v":1, "revision":N, "error":{"kind":"NOT_FOUND", "reason":"…", "object":"…", "message":"…",
//!              "action":"…", "retry_after_ms":N?}}
//! families := {"v":1, "families":{"live":[…], "next_generations":{…}, "max_future_micros":N, …}}
//! access   := {"v":1, "access":{"own":[{"<kind>":{…}}…], "relayed":[…]}}
//! row keys := base64 (standard alphabet, padded)
//! ```
//!
//! `codec::state` describes the state's format, and `store` the file around it.

mod exchange;
mod records;
mod state;
#[cfg(test)]
mod tests;

pub(crate) use state::Stored;

use crate::access::SharedPolicy;
use crate::command::{BootstrapConfig, Command, CommandOutput, Envelope, Response};
use crate::families::TableFamilies;
use crate::limits::COMMAND_BYTES_MAX;
use crate::ownership::Ownership;
use crate::record::{Identity, PeerRecord, TableRecord};
use crate::request_id::RequestId;
use crate::round::RoundPlan;
use crate::serde_adapter;
use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::time::Duration;
use tidemark_base::ClusterVersion;
use tidemark_base::{Error, ErrorKind, NodeId, Reason, RegionId};

/// The version of all formats in this module.
const VERSION: u32 = 1;

/// The input is invalid, or has a newer format version.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Malformed(pub(crate) String);

impl Malformed {
    /// True if the input has a format version, a field or a variant that this release does not know.
    pub(crate) fn is_newer(&self) -> bool {
        ["format version", "unknown field", "unknown variant"]
            .iter()
            .any(|start| self.0.starts_with(start))
    }

    fn new(message: impl std::fmt::Display) -> Malformed {
        Malformed(message.to_string())
    }
}

#[derive(Serialize, Deserialize)]
struct EnvelopeJson {
    v: u32,
    request: RequestId,
    now_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    bootstrap: Option<BootstrapJson>,
    command: Command,
}

#[derive(Serialize, Deserialize)]
struct BootstrapJson {
    cluster: String,
    region: RegionJson,
    #[serde(with = "serde_adapter")]
    seeds: Vec<NodeId>,
    #[serde(default, skip_serializing_if = "serde_adapter::is_default", with = "serde_adapter")]
    version: ClusterVersion,
}

#[derive(Serialize, Deserialize)]
struct RegionJson {
    name: String,
    number: u16,
}

impl RegionJson {
    fn of(identity: &Identity) -> RegionJson {
        RegionJson {
            name: identity.region_name.clone(),
            number: identity.region.0,
        }
    }

    fn into_identity(self, cluster: String) -> Identity {
        Identity {
            cluster,
            region_name: self.name,
            region: RegionId(self.number),
        }
    }
}

/// Encodes a command for the log.
pub(crate) fn encode_envelope(envelope: &Envelope) -> Bytes {
    to_bytes(&EnvelopeJson {
        v: VERSION,
        request: envelope.request,
        now_ms: envelope.now_ms,
        bootstrap: envelope.bootstrap.as_ref().map(|config| BootstrapJson {
            cluster: config.identity.cluster.clone(),
            region: RegionJson::of(&config.identity),
            seeds: config.seeds.clone(),
            version: config.version,
        }),
        command: envelope.command.clone(),
    })
}

/// Decodes a command from the log or from another node.
pub(crate) fn decode_envelope(bytes: &[u8]) -> Result<Envelope, Malformed> {
    if bytes.len() > COMMAND_BYTES_MAX {
        let message = format!("the command is {} bytes; the limit is {COMMAND_BYTES_MAX}", bytes.len());
        return Err(Malformed(message));
    }
    let json: EnvelopeJson = from_versioned(bytes)?;
    Ok(Envelope {
        request: json.request,
        now_ms: json.now_ms,
        bootstrap: json.bootstrap.map(|config| BootstrapConfig {
            identity: config.region.into_identity(config.cluster),
            seeds: config.seeds,
            version: config.version,
        }),
        command: json.command,
    })
}

#[derive(Serialize, Deserialize)]
struct ResponseJson {
    v: u32,
    revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    ok: Option<CommandOutput>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    error: Option<ErrorJson>,
}

impl From<&Response> for ResponseJson {
    fn from(response: &Response) -> ResponseJson {
        ResponseJson {
            v: VERSION,
            revision: response.revision,
            ok: response.outcome.as_ref().ok().cloned(),
            error: response.outcome.as_ref().err().map(ErrorJson::from),
        }
    }
}

impl TryFrom<ResponseJson> for Response {
    type Error = Malformed;

    fn try_from(json: ResponseJson) -> Result<Response, Malformed> {
        let outcome = match (json.ok, json.error) {
            (Some(output), None) => Ok(output),
            (None, Some(error)) => Err(error.into_error()),
            _ => return Err(Malformed::new("a response must have either a result or an error")),
        };
        let revision = json.revision;
        Ok(Response { revision, outcome })
    }
}

#[derive(Serialize, Deserialize)]
struct ErrorJson {
    kind: String,
    reason: String,
    #[serde(default)]
    object: String,
    message: String,
    #[serde(default)]
    action: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
}

impl From<&Error> for ErrorJson {
    fn from(error: &Error) -> ErrorJson {
        let millis = |delay: Duration| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX);
        ErrorJson {
            kind: error.kind().name().to_owned(),
            reason: error.reason().to_string(),
            object: error.object_name().to_owned(),
            message: error.message().to_owned(),
            action: error.next_action().to_owned(),
            retry_after_ms: error.delay().map(millis),
        }
    }
}

impl ErrorJson {
    fn into_error(self) -> Error {
        // The caller can only report a kind that this release does not know.
        let kind = ErrorKind::from_name(&self.kind).unwrap_or(ErrorKind::Internal);
        let error = Error::new(kind, Reason::from_name(&self.reason), self.message)
            .object(self.object)
            .action(self.action);
        match self.retry_after_ms {
            Some(ms) => error.retry_after(Duration::from_millis(ms)),
            None => error,
        }
    }
}

/// Encodes the response of apply for the proposer.
pub(crate) fn encode_response(response: &Response) -> Bytes {
    to_bytes(&ResponseJson::from(response))
}

/// The inverse of [`encode_response`].
pub(crate) fn decode_response(bytes: &[u8]) -> Result<Response, Malformed> {
    from_versioned::<ResponseJson>(bytes)?.try_into()
}

#[derive(Serialize, Deserialize)]
struct FamiliesJson<T> {
    v: u32,
    families: T,
}

/// Parses a table's families from another region, without checking them.
pub(crate) fn decode_families(bytes: &[u8]) -> Result<TableFamilies, Malformed> {
    Ok(from_versioned::<FamiliesJson<TableFamilies>>(bytes)?.families)
}

#[derive(Serialize, Deserialize)]
struct AccessJson<T> {
    v: u32,
    access: T,
}

/// Parses a part of another region's access policy.
pub(crate) fn decode_access(bytes: &[u8]) -> Result<SharedPolicy, Malformed> {
    Ok(from_versioned::<AccessJson<SharedPolicy>>(bytes)?.access)
}

/// A record that regions exchange in the JSON form in which the catalog stores it.
pub trait SharedRecord: Serialize + DeserializeOwned {
    /// Encodes the record for another region.
    fn to_json(&self) -> Bytes {
        to_bytes(self)
    }

    /// The inverse of [`SharedRecord::to_json`].
    fn from_json(json: &[u8]) -> Result<Self, Error> {
        from_json(json).map_err(|error| {
            Error::invalid(Reason::Unsupported, format!("malformed catalog record: {error}"))
                .action("check that the regions run compatible releases")
        })
    }
}

impl SharedRecord for Ownership {}
impl SharedRecord for PeerRecord {}
impl SharedRecord for crate::Protection {}
impl SharedRecord for RoundPlan {}
impl SharedRecord for crate::WitnessRecord {}

impl SharedRecord for TableRecord {
    /// Leaves out the fields that concern only this region, which a peer with release 0.3.0 would refuse (INV-118).
    fn to_json(&self) -> Bytes {
        to_bytes(&TableRecord {
            is_local: false,
            is_benchmark: false,
            created_ms: None,
            ..self.clone()
        })
    }
}

/// Checks `v` before the other fields, so that a newer format is reported as such and not as malformed.
fn from_versioned<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    #[derive(Deserialize)]
    struct Versioned {
        v: u32,
    }
    let Versioned { v } = serde_json::from_slice(bytes).map_err(Malformed::new)?;
    if v != VERSION {
        return Err(Malformed(format!(
            "format version {v}; this release supports {VERSION}"
        )));
    }
    from_json(bytes)
}

fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, Malformed> {
    let mut parser = serde_json::Deserializer::from_slice(bytes);
    let mut unknown = None;
    // A trait object, so that the decoder of a record is compiled once instead of for every `T` that contains it.
    let on_unknown: &mut dyn FnMut(serde_ignored::Path<'_>) = &mut |path| {
        unknown.get_or_insert_with(|| path.to_string());
    };
    let value = serde_ignored::deserialize(&mut parser, on_unknown);
    let value = value
        .and_then(|value| parser.end().map(|()| value))
        .map_err(Malformed::new)?;
    unknown.map_or(Ok(value), |path| Err(Malformed(format!("unknown field {path:.200}"))))
}

fn to_bytes(json: &impl Serialize) -> Bytes {
    let bytes = serde_json::to_vec(json);
    Bytes::from(bytes.expect("strings, numbers and maps with string keys always serialize"))
}
