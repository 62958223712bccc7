//! INV-183: cells, skips and errors add up to the input, and no flag or name is ignored in silence.

use super::*;
use crate::Syntax;
use base64::Engine;
use proptest::prelude::*;

/// What becomes of a record with one value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Fate {
    Cell,
    Skipped,
    Withheld,
    Rejected,
}

use Fate::{Cell, Rejected, Skipped, Withheld};

/// Flags, the text before, between and after the records of a message, and examples of records. `SECONDS` becomes a
/// different time in each record. The mapping gets `--record-time`.
struct Format {
    flags: &'static str,
    frame: [&'static str; 3],
    records: &'static [(&'static str, Fate)],
}

const OBJECTS: &[(&str, Fate)] = &[
    (r#"{"ts":SECONDS,"a":1}"#, Cell),
    (r#"{"ts":SECONDS,"a":null}"#, Skipped),
    (r#"{"ts":SECONDS,"debug":1}"#, Skipped),
    (r#"{"ping":1}"#, Skipped),
    (r#"{"ts":SECONDS,"a":-999}"#, Withheld),
    (r#"{"ts":12,"a":1}"#, Rejected),
    (r#"{"ts":SECONDS,"a":[{"b":1}]}"#, Rejected),
    ("7", Rejected),
];
const OBJECT_FLAGS: &str = "--time-unit s --skip ping --exclude debug --missing -999";

const FORMATS: &[Format] = &[
    Format {
        flags: OBJECT_FLAGS,
        frame: ["", "\n", ""],
        records: OBJECTS,
    },
    Format {
        flags: OBJECT_FLAGS,
        frame: ["[", ",", "]"],
        records: OBJECTS,
    },
    Format {
        flags: OBJECT_FLAGS,
        frame: [r#"{"schema":null,"payload":["#, ",", "]}"],
        records: OBJECTS,
    },
    Format {
        flags: "--mapping telegraf --time-unit s --exclude debug --missing -999",
        frame: ["", "\n", ""],
        records: &[
            ("t a=1 SECONDS", Cell),
            ("t debug=1 SECONDS", Skipped),
            ("t a=-999 SECONDS", Withheld),
            ("t a=1 12", Rejected),
            ("t a=", Rejected),
        ],
    },
    Format {
        flags: "--mapping senml",
        frame: ["[", ",", "]"],
        records: &[
            (r#"{"n":"a","t":SECONDS,"v":1}"#, Cell),
            (r#"{"bn":"d"}"#, Skipped),
            (r#"{"payload":"e30="}"#, Rejected),
            (r#"{"bn":"d","value":1}"#, Rejected),
            (r#"{"n":"a","t":SECONDS}"#, Rejected),
        ],
    },
    Format {
        flags: "--mapping opc-publisher --time-unit s",
        frame: [r#"{"PublisherId":"p","Messages":["#, ",", "]}"],
        records: &[
            (r#"{"Timestamp":SECONDS,"Payload":{"a":{"Value":1}}}"#, Cell),
            (r#"{"Payload":{"a":{"Value":0,"StatusCode":2156658688}}}"#, Withheld),
            (r#"{"Payload":{"a":{"Value":null}}}"#, Withheld),
            (r#"{"Payload":{"a":{"EventId":"e"}}}"#, Rejected),
        ],
    },
    Format {
        flags: "--mapping sparkplug-b --row d",
        frame: [r#"{"metrics":["#, ",", "]}"],
        records: &[
            (r#"{"name":"a","timestamp":SECONDS000,"value":1}"#, Cell),
            (r#"{"name":"a","isNull":true}"#, Withheld),
            (r#"{"alias":4,"value":1}"#, Rejected),
        ],
    },
    Format {
        flags: "--mapping event-hubs-capture --time-unit s",
        frame: ["", "\n", ""],
        records: &[
            (
                r#"{"EnqueuedTimeUtc":"","SystemProperties":{},"Body":{"deviceId":"d","ts":SECONDS,"a":1}}"#,
                Cell,
            ),
            (r#"{"EnqueuedTimeUtc":"","SystemProperties":{},"Body":null}"#, Skipped),
            (r#"{"EnqueuedTimeUtc":"","SystemProperties":{},"Body":"[]"}"#, Skipped),
            (r#"{"EnqueuedTimeUtc":"","SystemProperties":{},"Body":""}"#, Rejected),
        ],
    },
];

fn with_flags(flags: &str) -> Mapper {
    automatic(&flags.split_whitespace().collect::<Vec<_>>())
}

/// One fate for each cell, rejection and count of a message, sorted.
fn fates(mapper: &mut Mapper, message: &str) -> Vec<Fate> {
    let mut fates = Vec::new();
    mapper.map(message.as_bytes(), RECORD, |result| match result {
        Ok(point) => fates.extend(point.cells.iter().map(|_| Cell)),
        Err(_) => fates.push(Rejected),
    });
    fates.extend((0..mapper.skipped()).map(|_| Skipped));
    fates.extend((0..mapper.withheld()).map(|_| Withheld));
    fates.sort_unstable();
    fates
}

proptest! {
    #[test]
    fn cells_skips_and_errors_add_up_to_the_records(
        format in 0..FORMATS.len(),
        choices in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
    ) {
        let format = &FORMATS[format];
        // The first record has a cell, because a message without one is rejected as a whole.
        let mut chosen = vec![format.records[0]];
        chosen.extend(choices.iter().map(|choice| *choice.get(format.records)));
        let mut records = Vec::new();
        let mut expected = Vec::new();
        for (at, (record, fate)) in chosen.into_iter().enumerate() {
            records.push(record.replace("SECONDS", &(1_714_557_600 + at).to_string()));
            expected.push(fate);
        }
        expected.sort_unstable();
        let [start, separator, end] = format.frame;
        let message = [start, records.join(separator).as_str(), end].concat();
        let mut mapper = with_flags(&["--record-time ", format.flags].concat());
        prop_assert_eq!(fates(&mut mapper, &message), expected, "{}", message);
    }
}

#[test]
fn no_mapping_lets_a_message_vanish() {
    let others = [
        "",
        "[]",
        "{}",
        "[{}]",
        "[[]]",
        "null",
        "# comment",
        r#"{"a":null}"#,
        r#"{"a":[]}"#,
    ];
    let examples = FORMATS.iter().flat_map(|format| format.records);
    let messages: Vec<&str> = examples.map(|(record, _)| *record).chain(others).collect();
    for (name, _) in crate::SHIPPED {
        for message in &messages {
            let mut mapper = automatic(&["--mapping", name, "--record-time"]);
            let message = message.replace("SECONDS", "1714557600");
            assert!(!fates(&mut mapper, &message).is_empty(), "{name}: {message}");
        }
    }
}

#[test]
fn a_flag_that_the_format_would_ignore_is_an_error() {
    for (flags, syntax) in [
        (["--records", "a"], Syntax::Parquet),
        (["--skip", "a"], Syntax::InfluxCsv),
        (["--unquote", "a"], Syntax::Delimited),
        (["--timezone", "UTC"], Syntax::LineProtocol),
        (["--time-column", "a"], Syntax::LineProtocol),
        (["--time-format", "%F"], Syntax::LineProtocol),
    ] {
        let error = options(&flags).check_flags(syntax).unwrap_err();
        assert!(error.is_usage && error.message.contains(flags[0]), "{error}");
        assert_eq!(options(&flags).check_flags(Syntax::Json), Ok(()));
    }
    let senml = options(&["--mapping", "senml", "--decode", "payload"]);
    assert!(crate::json::JsonReader::new(&senml.with_mapping().unwrap(), None, false).is_err());
    assert!(Options::from_toml("time-unit = 's'\ntime-format = '%F'").is_err());
}

#[test]
fn a_name_is_reported_until_it_matches() {
    let mut mapper = with_flags(
        "--record-time --decode d --time-column at --values @,v --columns a,c,r --exclude e --unquote u --rename r=x",
    );
    assert_eq!(map(&mut mapper, r#"{"a":1}"#, RECORD), ["1: k @sent m:a=1.0"]);
    let all =
        "--decode d, --time-column at, --values v, --columns c, --columns r, --exclude e, --unquote u, --rename r=x";
    assert_eq!(mapper.unmatched_names().collect::<Vec<_>>().join(", "), all);
    let encoded = base64::engine::general_purpose::STANDARD.encode("{}");
    let message = format!(r#"{{"d":"{encoded}","at":"2024-05-01T10:00:00Z","v":1,"c":null,"e":[],"u":"1","r":2}}"#);
    assert_eq!(map(&mut mapper, message, RECORD), ["1: k @1714557600000000 m:x=2.0"]);
    assert_eq!(mapper.unmatched_names().count(), 0);
    for (name, _) in crate::SHIPPED {
        assert_eq!(automatic(&["--mapping", name]).unmatched_names().count(), 0, "{name}");
    }
}

#[test]
fn an_optional_part_of_a_point_is_reported_until_it_matches() {
    let mut mapper = automatic(&["--mapping", "telegraf", "--record-time", "--row", "{id}{'/'?channel}"]);
    map(&mut mapper, "m,id=a v=1", RECORD);
    assert_eq!(mapper.unmatched_names().collect::<Vec<_>>(), ["--row channel"]);
    map(&mut mapper, "m,id=a,channel=2 v=1", RECORD);
    assert_eq!(mapper.unmatched_names().count(), 0);
}

#[test]
fn a_renamed_tag_is_stored_apart_from_the_readings() {
    let flags = "--mapping telegraf --record-time --row {serial} --rename site=meta:site";
    let expected = ["u1 +60000 load=20.0", "u1 +60000 meta:site='07'", "u2 +60000 load=1.0"];
    stores(
        flags,
        "",
        "ups,serial=u1,site=07 load=20\nups,serial=u2 load=1",
        &expected,
    );
    let pattern = "--mapping telegraf --record-time --rename *=ups.*";
    stores(pattern, "", "ups,site=a load=1", &["ups,site=a +60000 ups.load=1.0"]);
}

#[test]
fn the_memory_for_json_follows_its_longest_message() {
    let admitted = |payload: String| {
        let mut most = 0;
        let admit = |bytes: usize| {
            most = bytes.max(most);
            true
        };
        let _ = mapper(Json, &["--values", "@.a"]).map_within(payload.as_bytes(), RECORD, admit, |_| {});
        most
    };
    let messages = [r#"{"a":1}"#; 1_000];
    assert!(admitted(messages.join("\n")) < 16 << 10);
    assert!(admitted(format!("[{}]", messages.join(","))) < 16 << 10);
    assert!(admitted(format!("{{\n\"a\":[{}]}}", messages.join(",\n"))) > 1 << 20);
    assert!(admitted(format!("[{},NaN]", messages.join(","))) > 1 << 20);
}
