//! Tests of messages, from their bytes to typed cells. The tests of `tidemark import` cover files.

mod accounting;
mod event_hubs;
mod formats;
mod identity;
mod messages;
mod properties;
mod quality;
mod routine;
mod rules;

use crate::MessageFormat::{Json, LineProtocol};
use crate::{Envelope, Mapper, MessageFormat, Options};
use clap::Parser;
use tidemark_base::value::{ColumnTypes, Value, ValueType};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    options: Options,
}

/// [`map`] writes this time as `@sent`.
const RECORD_MICROS: i64 = 1_700_000_000_000_077;

/// What Kafka supplies.
const RECORD: Envelope<'static> = Envelope {
    time_micros: Some(RECORD_MICROS),
    key: Some(b"k"),
    headers: &[],
    has_amqp_headers: false,
};

fn options(flags: &[&str]) -> Options {
    Command::parse_from([&["test"], flags].concat()).options
}

/// A mapper for a family `m` of floats, except for the integer `n` and the string `s`, and an internal family.
/// It accepts the record's time.
fn mapper(format: MessageFormat, flags: &[&str]) -> Mapper {
    let types = ColumnTypes::all(ValueType::Float64)
        .with("n", ValueType::Int64)
        .with("s", ValueType::String);
    let families = vec![
        ("_internal".to_owned(), ColumnTypes::default()),
        ("m".to_owned(), types),
    ];
    let options = Options {
        message_format: Some(format),
        record_time: true,
        ..Options::default()
    };
    Mapper::new(&self::options(flags).over(options), families).unwrap()
}

/// A mapper with just these flags, for the families `m`, which is the default, and `meta`. Both type new columns.
fn automatic(flags: &[&str]) -> Mapper {
    let family = |name: &str| {
        let types = ColumnTypes {
            is_automatic: true,
            is_default_family: name == "m",
            ..ColumnTypes::all(ValueType::Float64)
        };
        (name.to_owned(), types)
    };
    let options = options(flags).with_mapping().unwrap();
    Mapper::new(&options, vec![family("m"), family("meta")]).unwrap()
}

/// 2024-05-01T10:00:00Z.
const START_MICROS: i64 = 1_714_557_600_000_000;

/// Asserts the results of [`automatic`] for a record with this key, which was sent 60 s after [`START_MICROS`]. A point
/// is written as `ROW +MILLISECONDS COLUMN=VALUE ...`, and a rejection as `! ` and a part of its cause.
#[track_caller]
fn stores(flags: &str, key: &str, payload: &str, expected: &[&str]) {
    let envelope = Envelope {
        time_micros: Some(START_MICROS + 60_000_000),
        key: Some(key.as_bytes()),
        headers: &[("iothub-connection-device-id", b"\xa1\x06pump-7"), ("site", b"oslo")],
        has_amqp_headers: false,
    };
    let (flags, mut lines): (Vec<&str>, _) = (flags.split_whitespace().collect(), Vec::new());
    automatic(&flags).map(payload.as_bytes(), envelope, |result| {
        let point = match result {
            Ok(point) => point,
            Err(rejected) => return lines.push(format!("! {}", rejected.cause)),
        };
        let mut line = format!(
            "{} {:+}",
            point.row.escape_ascii(),
            (point.timestamp - START_MICROS) / 1_000
        );
        for cell in point.cells {
            let family = if cell.family == "m" { "" } else { "meta:" };
            let quote = if matches!(cell.value, Value::String(_)) {
                "'"
            } else {
                ""
            };
            line += &format!(
                " {family}{}={quote}{}{quote}",
                cell.qualifier.escape_ascii(),
                cell.value
            );
        }
        lines.push(line);
    });
    let fits = |(line, expected): (&String, &&str)| match expected.strip_prefix("! ") {
        Some(cause) => line.starts_with("! ") && line.contains(cause),
        None => line == expected,
    };
    assert!(
        lines.len() == expected.len() && lines.iter().zip(expected).all(fits),
        "{lines:#?}"
    );
}

/// Maps a message with a shipped mapping. `text` is the body, after any lines `#key=KEY` and `#HEADER=VALUE`. Returns
/// the lines of [`map`], and how many messages were skipped.
fn deliver(mapping: &str, mut text: &str) -> (Vec<String>, u64) {
    let mut headers = Vec::new();
    while let Some((line, rest)) = text.strip_prefix('#').and_then(|it| it.split_once('\n')) {
        headers.extend(line.split_once('=').map(|(name, value)| (name, value.as_bytes())));
        text = rest.trim_start();
    }
    let envelope = Envelope {
        key: headers.iter().find(|(name, _)| *name == "key").map(|(_, key)| *key),
        headers: &headers,
        ..RECORD
    };
    let mut mapper = automatic(&["--mapping", mapping, "--record-time"]);
    (map(&mut mapper, text, envelope), mapper.skipped())
}

/// One line of text for each point and each rejection.
fn map(mapper: &mut Mapper, payload: impl AsRef<[u8]>, envelope: Envelope<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    mapper.map(payload.as_ref(), envelope, |result| {
        lines.push(match result {
            Ok(point) => {
                let mut line = format!("{}: {} @{}", point.line, point.row.escape_ascii(), point.timestamp);
                for cell in point.cells {
                    line += &format!(" {}:{}={}", cell.family, cell.qualifier.escape_ascii(), cell.value);
                }
                line.replace(&RECORD_MICROS.to_string(), "sent")
            }
            Err(rejected) => format!("{}! {}", rejected.line, rejected.cause),
        });
    });
    lines
}

/// Asserts the results of one Kafka record. A rejection is expected by the start of its text.
#[track_caller]
fn check(format: MessageFormat, flags: &[&str], payload: impl AsRef<[u8]>, expected: &[&str]) {
    let lines = map(&mut mapper(format, flags), payload, RECORD);
    let fits =
        |(line, expected): (&String, &&str)| line == expected || expected.contains("! ") && line.starts_with(expected);
    assert!(
        lines.len() == expected.len() && lines.iter().zip(expected).all(fits),
        "{lines:#?}"
    );
}
