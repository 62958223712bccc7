//! What a payload says about its own values: that they are bad, missing, or in another unit.
//!
//! **INV-184** Such a value never becomes an ordinary reading. Once it is stored, no query can tell it from the others.

use super::document::{Document, Kind, NodeId};
use crate::options::MessageFormat;
use crate::record::{Notation, Record};

/// The names of a status in OPC UA's JSON. The specification has the second, and OPC Publisher writes both.
const OPC_STATUS: [&str; 2] = ["StatusCode", "Status"];
/// The members of an OPC UA `DataValue`, apart from its status.
const OPC_DATA_VALUE: [&str; 7] = [
    "Value",
    "UaType",
    "Type",
    "SourceTimestamp",
    "SourcePicoseconds",
    "ServerTimestamp",
    "ServerPicoseconds",
];

/// A quantity whose unit is a setting of Tasmota.
struct Quantity {
    /// The member that states the unit.
    member: &'static str,
    usual_unit: &'static str,
    /// The name of a reading of this quantity contains one of these.
    words: &'static [&'static str],
}

const TASMOTA_QUANTITIES: [Quantity; 3] = [
    Quantity {
        member: "TempUnit",
        usual_unit: "C",
        words: &["Temp", "TMP", "DewPoint", "HeatIndex"],
    },
    Quantity {
        member: "PressureUnit",
        usual_unit: "hPa",
        words: &["Pressure"],
    },
    Quantity {
        member: "SpeedUnit",
        usual_unit: "km/h",
        words: &["Speed"],
    },
];
/// A longer unit is cut, because every reading repeats it.
const UNIT_CHARS_MAX: usize = 16;

/// For each of `records`, whether the payload marks its value as bad or missing.
pub(super) fn withheld(format: Option<MessageFormat>, document: &Document<'_>, records: &[NodeId]) -> Vec<bool> {
    match format {
        Some(MessageFormat::OpcUa) => {
            let data_sets = records.chunk_by(|a, b| document.parent(*a) == document.parent(*b));
            data_sets.flat_map(|fields| opc_withheld(document, fields)).collect()
        }
        Some(MessageFormat::Sparkplug) => records.iter().map(|id| is_bad_metric(document, *id)).collect(),
        _ => vec![false; records.len()],
    }
}

/// Whether a member of a withheld record is its status, which a mapping may select.
pub(super) fn is_status(name: &str) -> bool {
    OPC_STATUS.contains(&name)
}

/// `fields` are the values of one data set, or the one value of a sample.
fn opc_withheld(document: &Document<'_>, fields: &[NodeId]) -> Vec<bool> {
    let mut enclosing = document.outward(fields[0]).skip(1);
    let message = enclosing.find(|id| document[*id].name != "Payload");
    // A message may repeat the status of one of its fields, and then says nothing about the others.
    let is_all_bad = message.is_some_and(|id| has_bad_status(document, id))
        && !fields.iter().any(|id| has_bad_status(document, *id));
    let is_withheld = |id: &NodeId| is_all_bad || has_bad_status(document, *id) || is_null_data_value(document, *id);
    fields.iter().map(is_withheld).collect()
}

/// Whether the status is Bad or Uncertain, which the two highest bits of its code tell. An uncertain value is typically
/// the last one before a failure, or a substitute. An absent status is Good.
fn has_bad_status(document: &Document<'_>, object: NodeId) -> bool {
    let Some(mut status) = first_member(document, object, &OPC_STATUS) else {
        return false;
    };
    if document[status].kind == Kind::Object {
        match first_member(document, status, &["Code", "Symbol"]) {
            Some(member) => status = member,
            None => return false,
        }
    }
    let text = &document[status].text;
    match text.parse::<i64>() {
        Ok(code) => code >> 30 != 0,
        Err(_) => !text.starts_with("Good"),
    }
}

/// Other objects without a value, such as events, may hold readings that the mapping does not cover.
fn is_null_data_value(document: &Document<'_>, id: NodeId) -> bool {
    let Some(value) = document.member(id, "Value") else {
        return has_only(document, id, |name| OPC_DATA_VALUE.contains(&name) || is_status(name));
    };
    // The reversible encoding has the type beside the value.
    has_only(document, value, |name| matches!(name, "Type" | "Body")) && document.member(value, "Body").is_none()
}

/// Whether a metric of Sparkplug B is null, or has a quality other than good.
fn is_bad_metric(document: &Document<'_>, metric: NodeId) -> bool {
    let is_null = |id: NodeId| match &*document[id].name {
        "isNull" | "is_null" => document[id].text == "true",
        "value" => document[id].kind == Kind::Null,
        _ => false,
    };
    // The specification has 0 for bad, 192 for good and 500 for stale. Senders also use the good codes of OPC DA.
    let is_good = |id: NodeId| matches!(document[id].text.parse::<u8>(), Ok(192..));
    document.children(metric).any(is_null) || metric_quality(document, metric).is_some_and(|id| !is_good(id))
}

/// The value of the property `Quality`. Properties are an object, or the two lists of the Protobuf schema.
fn metric_quality(document: &Document<'_>, metric: NodeId) -> Option<NodeId> {
    let properties = document.member(metric, "properties")?;
    let property = match document.member(properties, "Quality") {
        Some(property) => property,
        None => {
            let mut keys = document.children(document.member(properties, "keys")?);
            let position = keys.position(|key| document[key].text == "Quality")?;
            document
                .children(document.member(properties, "values")?)
                .nth(position)?
        }
    };
    Some(first_member(document, property, &["value", "intValue", "int_value"]).unwrap_or(property))
}

/// Appends the unit to the name of each reading of Tasmota that is not in the usual one, as in `AM2301.Temperature.F`.
pub(super) fn label_tasmota_units(document: &Document<'_>, record: &mut Record) {
    for quantity in &TASMOTA_QUANTITIES {
        let stated = document.member(0, quantity.member).map(|id| &*document[id].text);
        let Some(unit) = stated.filter(|unit| *unit != quantity.usual_unit) else {
            continue;
        };
        let suffix = format!(".{unit:.UNIT_CHARS_MAX$}");
        let mut labelled = Record::default();
        for reading in record.readings() {
            let mut name = reading.name.to_vec();
            let has_word = |word: &&str| memchr::memmem::find(reading.name, word.as_bytes()).is_some();
            if reading.notation == Notation::Plain && quantity.words.iter().any(has_word) {
                name.extend_from_slice(suffix.as_bytes());
            }
            labelled.push(reading.family, &name, reading.text, reading.notation);
        }
        record.swap_readings(&mut labelled);
    }
}

fn first_member(document: &Document<'_>, object: NodeId, names: &[&str]) -> Option<NodeId> {
    names.iter().find_map(|name| document.member(object, name))
}

/// Whether the node is an object, and `is_known` accepts the names of all its members.
fn has_only(document: &Document<'_>, id: NodeId, is_known: impl Fn(&str) -> bool) -> bool {
    document[id].kind == Kind::Object && document.children(id).all(|member| is_known(&document[member].name))
}
