//! Numbers that a sender has encoded: Kafka Connect's decimals, and Sparkplug B's signed integers.

use super::document::{Document, Kind, NodeId};
use crate::error::{Result, excerpt, invalid};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hashbrown::HashMap;

/// Nodes, and the JSON that takes their place.
pub(super) type Replacements = Vec<(NodeId, String)>;

const DECIMAL: &str = "org.apache.kafka.connect.data.Decimal";

/// The decimals in the payload of a Kafka Connect envelope. Each is an unscaled integer in Base64, whose scale is in
/// the schema.
pub(super) fn connect_decimals(document: &Document<'_>, payload: NodeId) -> Result<Replacements> {
    let mut found = Vec::new();
    if let Some(schema) = document.member(0, "schema")
        && document[schema].text.contains(DECIMAL)
    {
        add_decimals(document, schema, &[payload], &mut found)?;
    }
    Ok(found)
}

/// Takes all the values of one schema at once, which keeps the time linear.
fn add_decimals(document: &Document<'_>, schema: NodeId, values: &[NodeId], found: &mut Replacements) -> Result<()> {
    let text = |id: NodeId, name: &str| document.find(id, name).map(|id| &*document[id].text);
    let children = || values.iter().flat_map(|id| document.children(*id));
    if text(schema, "name") == Some(DECIMAL) {
        let scale = text(schema, "parameters.scale").and_then(|scale| scale.parse().ok());
        for id in values.iter().filter(|id| document[**id].kind == Kind::String) {
            let encoded = &document[*id].text;
            let number = scale.and_then(|scale| decimal(encoded, scale));
            let number = number.ok_or_else(|| invalid(format!("{} is not a decimal", excerpt(encoded))))?;
            found.push((*id, number));
        }
    } else if let Some(fields) = document.member(schema, "fields") {
        let mut members: HashMap<&str, Vec<NodeId>> = HashMap::new();
        children().for_each(|id| members.entry(&*document[id].name).or_default().push(id));
        for field in document.children(fields) {
            let values = text(field, "field").and_then(|name| members.remove(name));
            add_decimals(document, field, &values.unwrap_or_default(), found)?;
        }
    } else if let Some(items) = document.member(schema, "items").or(document.member(schema, "values")) {
        add_decimals(document, items, &children().collect::<Vec<_>>(), found)?;
    }
    Ok(())
}

fn decimal(encoded: &str, scale: i16) -> Option<String> {
    let bytes = STANDARD.decode(encoded).ok().filter(|bytes| bytes.len() <= 16)?;
    let sign = -i128::from(*bytes.first()? >= 0x80);
    let unscaled = bytes.iter().fold(sign, |number, byte| number << 8 | i128::from(*byte));
    Some(match scale {
        0 => unscaled.to_string(),
        _ => format!("{unscaled}e{}", -i32::from(scale)),
    })
}

/// The negative values among the metrics, which the Protobuf schema holds in two's complement.
pub(super) fn sparkplug_integers(document: &Document<'_>) -> Replacements {
    let signed = |metric: NodeId| {
        let member = |names: [&str; 2]| names.iter().find_map(|name| document.member(metric, name));
        let bits = match &*document[member(["datatype", "dataType"])?].text {
            "1" | "Int8" => 8,
            "2" | "Int16" => 16,
            "3" | "Int32" => 32,
            "4" | "Int64" => 64,
            _ => return None,
        };
        let value = member(["intValue", "longValue"])?;
        let number: u64 = document[value].text.parse().ok()?;
        Some((
            value,
            ((number << (64 - bits)).cast_signed() >> (64 - bits)).to_string(),
        ))
    };
    let metrics = document.member(0, "metrics").or(document.find(0, "payload.metrics"));
    metrics
        .iter()
        .flat_map(|id| document.children(*id))
        .filter_map(signed)
        .collect()
}

/// The text of the node `within`, with the replacements made.
pub(super) fn replaced(document: &Document<'_>, within: NodeId, mut replacements: Replacements) -> String {
    replacements.sort_unstable();
    let (whole, span) = (&*document[0].text, document.span(within));
    let (mut text, mut copied) = (String::new(), span.start);
    for (id, json) in &replacements {
        text.extend([&whole[copied..document.span(*id).start], json]);
        copied = document.span(*id).end;
    }
    text + &whole[copied..span.end]
}
