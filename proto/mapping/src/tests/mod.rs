//! Tests of messages, from their bytes to typed cells. The tests of `tidemark import` cover files.

mod messages;
mod properties;

use crate::MessageFormat::{Json, LineProtocol};
use crate::{Defaults, Mapper, MessageFormat, Options};
use clap::Parser;
use tidemark_base::value::{ColumnTypes, ValueType};

#[derive(Parser)]
struct Command {
    #[command(flatten)]
    options: Options,
}

/// What Kafka supplies.
const RECORD: Defaults<'static> = Defaults {
    time_micros: Some(77),
    key: Some(b"k"),
};

fn options(flags: &[&str]) -> Options {
    Command::parse_from([&["test"], flags].concat()).options
}

/// A mapper for a family `m` of floats, except for the integer `n` and the string `s`, and an internal family.
fn mapper(format: MessageFormat, flags: &[&str]) -> Mapper {
    let types = ColumnTypes::all(ValueType::Float64)
        .with("n", ValueType::Int64)
        .with("s", ValueType::String);
    let families = vec![
        ("_internal".to_owned(), ColumnTypes::default()),
        ("m".to_owned(), types),
    ];
    Mapper::new(format, &options(flags), families).unwrap()
}

/// One line of text for each point and each rejection.
fn map(mapper: &mut Mapper, payload: impl AsRef<[u8]>, defaults: Defaults<'_>) -> Vec<String> {
    let mut lines = Vec::new();
    mapper.map(payload.as_ref(), defaults, |result| {
        lines.push(match result {
            Ok(point) => {
                let mut line = format!("{}: {} @{}", point.line, point.row.escape_ascii(), point.timestamp);
                for cell in point.cells {
                    line += &format!(" {}:{}={}", cell.family, cell.qualifier.escape_ascii(), cell.value);
                }
                line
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
