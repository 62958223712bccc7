//! Tests of Avro and Protobuf messages, and of the registry.

use super::*;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

const PREFIX: &[u8] = &[0, 0, 0, 0, 7];
const AVRO: &str = r#"{"type":"record","name":"r","fields":[{"name":"n","type":"int"},{"name":"s","type":"string"}]}"#;

fn with_schema(name: &str, schema: &str, test: impl FnOnce(&mut Decoder)) {
    let (directory, runtime) = (tempfile::tempdir().unwrap(), tokio::runtime::Runtime::new().unwrap());
    let options = SchemaOptions {
        schema: Some(directory.path().join(name)),
        ..SchemaOptions::default()
    };
    std::fs::write(directory.path().join(name), schema).unwrap();
    test(&mut Decoder::new(&options, runtime.handle()).unwrap());
}

fn text(decoder: &mut Decoder, parts: &[&[u8]]) -> String {
    let payload = parts.concat();
    let decoded = decoder.text_of(&payload).unwrap();
    decoded.map_or_else(|cause| cause, |json| String::from_utf8_lossy(&json).into_owned())
}

#[test]
fn avro_is_read_with_and_without_the_prefix() {
    with_schema("r.avsc", AVRO, |decoder| {
        let (message, json) = (b"\x00\x0astate", r#"{"n":0,"s":"state"}"#);
        let ambiguous = b"\x00\x0aabc\x00\x00";
        let give = |decoder: &mut Decoder, id| match decoder {
            Decoder::Avro(_, prefix) => *prefix = Prefix::parse(id).ok(),
            _ => unreachable!(),
        };
        assert_eq!(text(decoder, &[message]), json);
        assert!(text(decoder, &[message, b"x"]).contains("does not fit"));
        assert!(text(decoder, &[PREFIX, message]).contains("add --schema-id 7"));
        assert!(text(decoder, &[ambiguous]).contains("--schema-id none"));

        give(decoder, "7");
        assert!(text(decoder, &[&[0, 0, 0, 0, 8], message]).contains("use --schema-registry"));
        assert_eq!(text(decoder, &[PREFIX, message]), json);
        assert!(text(decoder, &[b"\x02\x00"]).contains("lacks Confluent's prefix"));

        give(decoder, "none");
        assert_eq!(text(decoder, &[ambiguous]), r#"{"n":0,"s":"abc\u0000\u0000"}"#);
    });
}

#[test]
fn protobuf_keeps_zeros_and_long_integers_and_loses_no_field() {
    let schema = r#"syntax = "proto3"; import "google/protobuf/timestamp.proto";
        message Other {}
        message R { google.protobuf.Timestamp at = 1; float f = 2; int64 n = 3; optional bool on = 4; }"#;
    with_schema("r.proto", schema, |decoder| {
        let (position, message) = (&[2, 2], b"\x0a\x02\x08\x05\x18\x81\x80\x80\x80\x80\x80\x80\x10");
        let json = r#"{"at":"1970-01-01T00:00:05Z","f":0.0,"n":9007199254740993}"#;
        assert_eq!(text(decoder, &[PREFIX, position, message]), json);
        assert!(text(decoder, &[message]).contains("add --message-type"));
        assert!(text(decoder, &[PREFIX, position, message, b"\x28\x01"]).contains("has no field 5"));
    });
    with_schema(
        "r.proto",
        "syntax = \"proto3\"; message R { int32 n = 1; }",
        |decoder| {
            assert_eq!(
                [text(decoder, &[b"\x08\x03"]), text(decoder, &[PREFIX, b"\x00\x08\x03"])],
                [r#"{"n":3}"#; 2]
            );
        },
    );
}

/// INV-85: only a registry that works can send a message to the dead-letter topic.
#[test]
fn a_given_message_type_does_not_override_the_prefix() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("r.proto");
    std::fs::write(
        &path,
        "syntax = 'proto3'; message A { int32 a = 1; } message B { int32 b = 1; }",
    )
    .unwrap();
    let mut decoder = Decoder::Protobuf(Protobuf::load(&path, Some("A")).unwrap());
    assert_eq!(text(&mut decoder, &[PREFIX, b"\x00\x08\x03"]), r#"{"a":3}"#);
    assert!(text(&mut decoder, &[PREFIX, b"\x02\x02\x08\x03"]).contains("names the type B"));
}

#[test]
fn a_registry_is_asked_once_for_each_id() {
    let (listener, runtime) = (
        TcpListener::bind("127.0.0.1:0").unwrap(),
        tokio::runtime::Runtime::new().unwrap(),
    );
    let options = SchemaOptions {
        schema_registry: Some(format!("http://{}/", listener.local_addr().unwrap())),
        ..SchemaOptions::default()
    };
    let found = serde_json::json!({"schema": AVRO}).to_string();
    let responses = [
        (503, String::new()),
        (404, "no such page".into()),
        (200, found),
        (404, r#"{"error_code":40403}"#.into()),
    ];
    let server = std::thread::spawn(move || {
        for (status, body) in responses {
            let (mut stream, _) = listener.accept().unwrap();
            let request: Vec<String> = BufReader::new(&stream)
                .lines()
                .map(Result::unwrap)
                .take_while(|line| !line.is_empty())
                .collect();
            assert!(request[0].starts_with("GET /schemas/ids/"), "{request:?}");
            write!(stream, "HTTP/1.1 {status} X\r\nConnection: close\r\n\r\n{body}").unwrap();
        }
    });
    let (mut decoder, message) = (
        Decoder::new(&options, runtime.handle()).unwrap(),
        [PREFIX, b"\x02\x00"].concat(),
    );
    assert!(matches!(decoder.text_of(&message), Err(Failure::Transient(_))));
    assert!(matches!(decoder.text_of(&message), Err(Failure::Setup(_))));
    assert_eq!(
        [(); 2].map(|()| text(&mut decoder, &[&message])),
        [r#"{"n":1,"s":""}"#; 2]
    );
    assert!(text(&mut decoder, &[&[0, 0, 0, 0, 8, 1]]).contains("no Avro schema with the ID 8"));
    server.join().unwrap();
}
