//! The bytes are written by hand, from the specification.

use super::*;

const READING: &str = r#"{"type":"record","name":"r","fields":[
    {"name":"at","type":{"type":"long","logicalType":"timestamp-millis"}},
    {"name":"f","type":["null","float"]},
    {"name":"d","type":{"type":"bytes","logicalType":"decimal","precision":4,"scale":2}},
    {"name":"s","type":["null","string"]}]}"#;

fn long(number: i64) -> Vec<u8> {
    let (mut rest, mut bytes) = (((number << 1) ^ (number >> 63)) as u64, Vec::new());
    while rest >= 0x80 {
        bytes.push(rest as u8 | 0x80);
        rest >>= 7;
    }
    [bytes, vec![rest as u8]].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&long(bytes.len() as i64), bytes].concat()
}

fn reading() -> Vec<u8> {
    let float = 21.3f32.to_le_bytes().to_vec();
    [
        long(1_714_557_600_001),
        long(1),
        float,
        sized(&[0xfb, 0x2e]),
        long(1),
        sized(b"on"),
    ]
    .concat()
}

const JSON: &str = r#"{"at":"2024-05-01T10:00:00.001Z","f":21.3,"d":-12.34,"s":"on"}"#;

#[test]
fn a_message_must_be_exactly_one_value() {
    let (schema, message) = (MessageSchema::new(READING, &[]).unwrap(), reading());
    assert_eq!(String::from_utf8(schema.to_json(&message).unwrap()).unwrap(), JSON);
    assert!(schema.to_json(&[&message[..], &[0]].concat()).is_err());
    for length in 0..message.len() {
        assert!(schema.to_json(&message[..length]).is_err(), "{length}");
    }
}

#[test]
fn a_file_is_read_past_an_empty_block_and_not_past_damage() {
    let marker = [7; 16];
    let metadata = [long(1), sized(b"avro.schema"), sized(READING.as_bytes()), long(0)].concat();
    let block = |count: usize| [&long(count as i64)[..], &sized(&reading().repeat(count)), &marker].concat();
    let file = [FILE_MAGIC, &metadata, &marker, &block(1), &block(0), &block(2)].concat();
    let read = |file: &[u8]| io::read_to_string(JsonLines::new(file).unwrap());
    assert_eq!(read(&file).unwrap(), format!("{JSON}\n").repeat(3));
    for missing in 1..block(2).len() {
        assert!(read(&file[..file.len() - missing]).is_err(), "{missing}");
    }
}

#[test]
fn only_the_binary_properties_of_a_captured_event_are_marked() {
    let schema = r#"{"type":"record","name":"EventData","fields":[
        {"name":"SystemProperties","type":{"type":"map","values":["string","bytes"]}},
        {"name":"Body","type":["null","bytes"]}]}"#;
    let text = [sized(b"a"), long(0), sized(b"pump")].concat();
    let binary = [sized(b"b"), long(1), sized(b"pump")].concat();
    let event = [long(2), text, binary, long(0), long(1), sized(b"{}")].concat();
    let json = |schema: &str| {
        let json = MessageSchema::new(schema, &[]).unwrap().to_json(&event);
        String::from_utf8(json.unwrap()).unwrap()
    };
    let captured = r#"{"SystemProperties":{"a":"pump","b":{"bytes":"cHVtcA=="}},"Body":"e30="}"#;
    assert_eq!(json(schema), captured);
    let other = r#"{"p":{"a":"pump","b":"cHVtcA=="},"Body":"e30="}"#;
    assert_eq!(json(&schema.replace("SystemProperties", "p")), other);
}
