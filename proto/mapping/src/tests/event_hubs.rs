//! Keys and properties as Event Hubs delivers and captures them.

use super::*;
use crate::amqp::header_text;
use proptest::prelude::*;

/// The row key that a template gives.
fn row(template: &str, envelope: Envelope<'_>) -> String {
    let lines = map(&mut mapper(Json, &["--row", template]), r#"{"a":1}"#, envelope);
    lines[0].split(' ').nth(1).unwrap().to_owned()
}

#[test]
fn every_amqp_scalar_has_a_text() {
    let examples: &[(&[u8], &str)] = &[
        (b"\x40", ""),
        (b"\x41", "true"),
        (b"\x56\x00", "false"),
        (b"\x43", "0"),
        (b"\x50\xff", "255"),
        (b"\x51\xff", "-1"),
        (b"\x52\x4d", "77"),
        (b"\x54\x4d", "77"),
        (b"\x55\x4e", "78"),
        (b"\x60\xff\xfe", "65534"),
        (b"\x61\xff\xfe", "-2"),
        (b"\x71\x00\x00\x04\xd2", "1234"),
        (b"\x72\x3f\xc0\x00\x00", "1.5"),
        (b"\x73\x00\x00\x00\xe9", "é"),
        (b"\x74\x31\x80\x04\xd2", "12.34"),
        (b"\x74\x6c\xb8\x96\x7f", "9999999"),
        (b"\x80\xff\xff\xff\xff\xff\xff\xff\xff", "18446744073709551615"),
        (b"\x81\x00\x00\x00\x00\x00\x00\x04\xd3", "1235"),
        (b"\x82\x40\x04\x00\x00\x00\x00\x00\x00", "2.5"),
        (b"\x83\x00\x00\x00\x00\x00\x00\x03\xe8", "1970-01-01T00:00:01Z"),
        (b"\x980123456789abcdef", "30313233-3435-3637-3839-616263646566"),
        (b"\xa0\x02p1", "p1"),
        (b"\xb1\x00\x00\x00\x02p1", "p1"),
        (b"\x00\xa3\x03uri\xa1\x02p1", "p1"),
        (b"not AMQP", "not AMQP"),
    ];
    for (encoded, text) in examples {
        assert_eq!(header_text(encoded, true).as_deref(), Some(text.as_bytes()), "{text}");
    }
    assert_eq!(header_text(b"\xc0\x02\x01\x41", true), None);
}

#[test]
fn a_header_that_can_be_text_is_decoded_only_on_request() {
    let mut envelope = Envelope {
        headers: &[("short", b"TM"), ("long", b"\x71\x00\x00\x04\xd2")],
        key: Some(b"\xa1\x02p1"),
        ..RECORD
    };
    let template = "{#header.short}/{#header.long}/{#key}";
    assert_eq!(row(template, envelope), "TM/1234/\\xa1\\x02p1");
    envelope.has_amqp_headers = true;
    assert_eq!(row(template, envelope), "77/1234/p1");
}

#[test]
fn the_partition_key_stands_in_for_a_missing_key() {
    let envelope = Envelope {
        headers: &[("x-opt-partition-key", b"\xa1\x02p1")],
        ..RECORD
    };
    assert_eq!(row("{#key}", envelope), "k");
    assert_eq!(row("{#key}", Envelope { key: None, ..envelope }), "p1");
}

#[test]
fn a_capture_file_gives_the_rows_of_live_ingest() {
    for (system, expected) in [
        (r#""x-opt-partition-key":"pump""#, "pump/77/oslo +3000 t=2.0"),
        (r#""x-opt-kafka-key":{"bytes":"cDE="}"#, "p1/77/oslo +3000 t=2.0"),
        (
            r#""x-opt-partition-key":"?","x-opt-kafka-key":{"bytes":"AP8="}"#,
            "\\x00\\xff/77/oslo +3000 t=2.0",
        ),
    ] {
        let event = format!(
            r#"{{"EnqueuedTimeUtc":"5/1/2024 10:00:03 AM","SystemProperties":{{{system}}},
                "Properties":{{"n":77,"site":{{"bytes":"b3Nsbw=="}}}},"Body":{{"t":2}}}}"#
        );
        let flags = "--record-time --row {#key}/{#header.n}/{#header.site}";
        stores(flags, "", &event, &[expected]);
    }
}

proptest! {
    #[test]
    fn any_header_has_a_bounded_text_and_text_stays_text(
        code in any::<u8>(),
        rest in any::<[u8; 16]>(),
        text in "[ -~]{0,17}",
    ) {
        for length in 0..=rest.len() {
            let value = [&[code][..], &rest[..length]].concat();
            prop_assert!(header_text(&value, true).is_none_or(|text| text.len() < 8_000));
            prop_assert!(header_text(&value, false).is_some());
        }
        let decoded = header_text(text.as_bytes(), false);
        prop_assert_eq!(decoded.as_deref(), Some(text.as_bytes()));
    }
}
