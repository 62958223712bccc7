//! Property tests for untrusted messages.

use super::*;
use crate::json::document::Document;
use crate::line_protocol::ParsedPoint;
use influxdb_line_protocol::{FieldValue, parse_lines};
use proptest::prelude::*;
use serde_json::{Map, Value};

const EXAMPLES: [&str; 9] = [
    r#"m\ \=é,a\,\==\é\\b,c=d=e f\ g=-1.5E+3,h="\\\"\x, ",i=TRUE,j=-7i,k=7u  -12"#,
    "t a=0.5,b=f",
    r#"{"row":"é","time":"2023-10-29 02:30:00","a":-1.5e3,"s":"\u00e9\n","x":{"y":[null,true]}}"#,
    r#"{"date":"2024-05-01","time":"24:00","n":1}"#,
    "{\"ts\":1714557600.25,\"a\":1}\n{\"ts\":1714557600000,\"a\":1}\n",
    "[\n{\"row\":\"r\\\\x00\",\"timestamp\":\"2013-12-02T21:15:00Z\",\"m:a\":1},\n7]",
    r#"{"row":"r","family":"m","qualifier":"s","timestamp":"2013-12-02 21.15.00 UTC","value":"x"}"#,
    "t,a=b\\ c n=1i,s=\"é\n\\\"\" 1714557600\nt a=1e3,b=t 9223372036854775807\n",
    "# comment\nt a=1\r\nt n=1u -1",
];

/// Arbitrary bytes, and examples with a few edits that favor significant bytes.
fn payloads() -> impl Strategy<Value = Vec<u8>> {
    let byte = prop_oneof![6 => prop::sample::select(&b"\",# =\n\r\\xu{}[]:09-.e"[..]), 1 => any::<u8>()];
    let edit = (
        any::<prop::sample::Index>(),
        0..4usize,
        prop::collection::vec(byte, 0..4),
    );
    let edited = (prop::sample::select(&EXAMPLES[..]), prop::collection::vec(edit, 0..3)).prop_map(|(text, edits)| {
        let mut bytes = text.as_bytes().to_vec();
        for (at, removed, inserted) in edits {
            let at = at.index(bytes.len() + 1);
            bytes.splice(at..(at + removed).min(bytes.len()), inserted);
        }
        bytes
    });
    prop_oneof![9 => edited, 1 => prop::collection::vec(any::<u8>(), 0..100)]
}

proptest! {
    #[test]
    fn a_result_depends_only_on_its_message(messages in prop::collection::vec(payloads(), 1..8)) {
        for format in [Json, LineProtocol] {
            let zone: &[&str] = if format == Json { &["--timezone", "Europe/Berlin"] } else { &[] };
            for flags in [&[][..], &[&["--time-unit", "s"][..], zone].concat()[..]] {
                let mut used = mapper(format, flags);
                for message in &messages {
                    prop_assert_eq!(map(&mut used, message, RECORD), map(&mut mapper(format, flags), message, RECORD));
                }
            }
        }
    }

    #[test]
    fn a_malformed_line_does_not_affect_its_neighbors(mut line in payloads()) {
        line.retain(|byte| *byte != b'\n');
        for (format, good) in [(Json, &br#"{"row":"good","a":1}"#[..]), (LineProtocol, b"good a=1")] {
            let lines = map(&mut mapper(format, &[]), [good, &line[..], good].join(&b'\n'), RECORD);
            prop_assert_eq!(&lines[0], "1: good @sent m:a=1.0");
            prop_assert_eq!(&lines[lines.len() - 1], "3: good @sent m:a=1.0");
        }
    }

    #[test]
    fn points_are_parsed_as_by_influxdb(payload in payloads()) {
        for line in String::from_utf8_lossy(&payload).split('\n').map(str::trim_end) {
            let theirs = parse_lines(line).next().and_then(Result::ok);
            let Some(ours) = ParsedPoint::parse(line) else {
                // That parser accepts a comma after a single field.
                prop_assert!(theirs.is_none_or(|point| point.field_set.len() == 1
                    && (line.ends_with(',') || line.contains(", "))));
                continue;
            };
            let theirs = theirs.unwrap();
            prop_assert_eq!(&*ours.measurement, theirs.series.measurement.as_str());
            prop_assert_eq!(ours.timestamp, theirs.timestamp);
            let tags = theirs.series.tag_set.iter().flatten().map(|(name, value)| (name.as_str(), value.as_str()));
            prop_assert!(tags.eq(ours.tags.iter().map(|(name, value)| (&**name, &**value))));
            prop_assert_eq!(ours.fields.len(), theirs.field_set.len());
            for (field, (name, value)) in ours.fields.iter().zip(&theirs.field_set) {
                let (declared, is_equal) = match value {
                    FieldValue::F64(number) => (ValueType::Float64, field.text.parse() == Ok(*number)),
                    FieldValue::I64(number) => (ValueType::Int64, field.text.parse() == Ok(*number)),
                    FieldValue::U64(number) => (ValueType::Int64, field.text.parse() == Ok(*number)),
                    FieldValue::Boolean(flag) => (ValueType::Bool, field.text.parse() == Ok(*flag)),
                    FieldValue::String(text) => (ValueType::String, field.text == text.as_str()),
                };
                prop_assert!(field.name == name.as_str() && field.declared == declared && is_equal);
            }
        }
    }

    #[test]
    fn short_decimals_are_parsed_as_by_the_standard_library(text in "-?[0-9]{0,16}\\.?[0-9.e]{0,9}") {
        if let Some(number) = crate::number::short_decimal(&text) {
            prop_assert_eq!(text.parse().map(f64::to_bits), Ok(number.to_bits()));
        }
    }

    #[test]
    fn objects_are_parsed_as_by_serde(payload in payloads()) {
        let text = String::from_utf8_lossy(&payload);
        let text = text.trim_ascii();
        match Document::parse(text) {
            Ok(_) => prop_assert!(serde_json::from_str::<serde::de::IgnoredAny>(text).is_ok()),
            Err(_) => prop_assert!(serde_json::from_str::<Map<String, Value>>(text).is_err()),
        }
    }
}
