//! Messages inside other JSON: Kafka Connect's envelope, the records that Azure archives, and encoded members.

use super::document::{Document, Kind, NodeId};
use super::numbers::replaced;
use crate::envelope::PARTITION_KEY;
use crate::error::{Result, excerpt, invalid};
use crate::gzip;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use jiff::civil::DateTime;
use std::borrow::Cow;

/// The property in which Event Hubs has the key of a Kafka producer.
const KAFKA_KEY: &str = "x-opt-kafka-key";

/// The payload, if the document is what Kafka Connect's `JsonConverter` writes with schemas enabled.
pub(crate) fn connect_payload(document: &Document<'_>) -> Option<NodeId> {
    let mut members = document.children(0);
    let (first, second, None) = (members.next()?, members.next()?, members.next()) else {
        return None;
    };
    let (schema, payload) = match (&*document[first].name, &*document[second].name) {
        ("schema", "payload") => (first, second),
        ("payload", "schema") => (second, first),
        _ => return None,
    };
    (document[schema].kind == Kind::Null || document.member(schema, "type").is_some()).then_some(payload)
}

/// The JSON that a node is, or that it holds as text or in Base64. With `gzip_bytes_left`, that may be compressed.
pub(super) fn embedded<'a>(
    document: &'a Document<'_>,
    id: NodeId,
    gzip_bytes_left: &mut Option<usize>,
) -> Result<Cow<'a, [u8]>> {
    let text = document[id].text.trim_start_matches('\u{feff}').trim_ascii();
    if document[id].kind != Kind::String || text.starts_with(['{', '[']) {
        return Ok(text.as_bytes().into());
    }
    match (STANDARD.decode(text), gzip_bytes_left) {
        (Ok(bytes), Some(left)) if gzip::is_gzip(&bytes) => Ok(gzip::expand(&bytes, left)?.into_owned().into()),
        (Ok(bytes), _) if std::str::from_utf8(&bytes).is_ok() => Ok(bytes.into()),
        _ => Err(invalid(format!("{} is neither JSON nor JSON in Base64", excerpt(text)))),
    }
}

/// The document's text, with the JSON in place of each of the strings `ids` that hold it.
pub(super) fn with_decoded(
    document: &Document<'_>,
    mut ids: Vec<NodeId>,
    gzip_bytes_left: &mut Option<usize>,
) -> Result<String> {
    ids.retain(|id| document[*id].kind == Kind::String);
    ids.sort_unstable();
    ids.dedup();
    let mut replacements = Vec::new();
    for id in ids {
        let json = embedded(document, id, gzip_bytes_left)?;
        let json = std::str::from_utf8(&json).map_err(|_| invalid("the text is not UTF-8"))?;
        // Otherwise the text could end its string's object and add members to another.
        Document::parse(json).map_err(|error| error.context(&format!("member {}", excerpt(&document[id].name))))?;
        replacements.push((id, json.to_owned()));
    }
    Ok(replaced(document, 0, replacements))
}

/// An event as Event Hubs Capture or a route of IoT Hub stores it.
pub(super) struct Archived<'a> {
    pub(super) body: NodeId,
    pub(super) time_micros: Option<i64>,
    pub(super) key: Option<Cow<'a, [u8]>>,
    /// The event's headers, under the names that they have in Kafka.
    pub(super) headers: Vec<(&'a str, Cow<'a, [u8]>)>,
}

impl<'a> Archived<'a> {
    pub(super) fn of(document: &'a Document<'_>) -> Option<Archived<'a>> {
        let enqueued = &document[document.member(0, "EnqueuedTimeUtc")?].text;
        let system = document.member(0, "SystemProperties")?;
        let body = document.children(0).find(|id| document[*id].name == "Body")?;
        let own = document
            .member(0, "Properties")
            .into_iter()
            .flat_map(|id| document.children(id));
        let header = |id: NodeId| {
            let name = match &*document[id].name {
                "connectionDeviceId" => "iothub-connection-device-id",
                "connectionModuleId" => "iothub-connection-module-id",
                other => other,
            };
            (document[id].kind != Kind::Null).then(|| (name, property_bytes(document, id)))
        };
        let keys = [KAFKA_KEY, PARTITION_KEY];
        let key = keys.iter().find_map(|name| document.member(system, name));
        let millis = document.member(system, "x-opt-enqueued-time");
        let millis = millis.and_then(|id| document[id].text.parse::<i64>().ok());
        let exact = millis.and_then(|millis| Timestamp::from_millisecond(millis).ok());
        // Capture writes the time in the American style, to the second.
        let american = || {
            let local = DateTime::strptime("%m/%d/%Y %I:%M:%S %p", &**enqueued).ok()?;
            jiff::tz::Offset::UTC.to_timestamp(local).ok()
        };
        Some(Archived {
            body,
            time_micros: (exact.or_else(|| enqueued.parse().ok()).or_else(american)).map(Timestamp::as_microsecond),
            key: key.map(|id| property_bytes(document, id)),
            headers: own.chain(document.children(system)).filter_map(header).collect(),
        })
    }
}

/// A property as a Kafka consumer gets it. The keys and headers of Kafka producers are binary, and the Avro reader
/// writes them as `{"bytes": BASE64}`.
fn property_bytes<'a>(document: &'a Document<'_>, id: NodeId) -> Cow<'a, [u8]> {
    let encoded = document.member(id, "bytes");
    match encoded.and_then(|id| STANDARD.decode(&*document[id].text).ok()) {
        Some(bytes) => Cow::Owned(bytes),
        None => Cow::Borrowed(document[id].text.as_bytes()),
    }
}
