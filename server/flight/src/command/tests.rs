//! Tests of parsing commands, and of the rows that they select.

use super::*;
use proptest::prelude::*;
use serde_json::{Value, json};

fn parse(json: &Value) -> Result<Command> {
    Command::parse(json.to_string().as_bytes())
}

fn selects(command: &Command, row: &[u8]) -> bool {
    let ranges = command.ranges().unwrap();
    assert!(!ranges.is_empty());
    ranges.iter().any(|range| row_range(range).unwrap().contains(row))
}

#[test]
fn a_command_keeps_its_meaning_as_a_ticket() {
    let command = parse(&json!({
        "table": "t", "prefix": {"hex": "00Ff"}, "rows": ["é"], "since": "1970-01-01T01:00:01.0000001+01:00",
        "until": {"micros": 7}, "form": "long", "row_type": "binary", "consistency": "local", "aggregate": {"every": "1h"},
        "where": [
            {"op": "<", "value": {"float": "0.30000000000000004"}},
            {"op": "=", "value": 9_007_199_254_740_993_i64},
            {"op": "!=", "value": {"float": "-inf"}},
            {"op": ">=", "value": 2.0},
            {"op": ">", "value": "5"},
        ],
    }))
    .unwrap();
    assert_eq!(command.prefix, Some(Key(vec![0, 255].into())));
    assert_eq!((command.since, command.until), (Some(Time(1_000_001)), Some(Time(7))));
    let bare = parse(&json!({"table": "t", "since": 0, "until": 1_900_000_000_000_000_i64})).unwrap();
    assert_eq!(
        (bare.since, bare.until),
        (Some(Time(0)), Some(Time(1_900_000_000_000_000)))
    );
    let operands: Vec<_> = command.conditions.iter().map(|c| c.value.clone()).collect();
    let expected = [
        Operand::Float(0.1 + 0.2),
        Operand::Integer((1 << 53) + 1),
        Operand::Float(f64::NEG_INFINITY),
        Operand::Float(2.0),
        Operand::Bytes(Key("5".into())),
    ];
    assert_eq!(operands, expected);
    assert_eq!(Command::parse(&command.to_json().unwrap()).unwrap(), command);
}

#[test]
fn mistakes_are_rejected_with_their_cause() {
    for (json, cause) in [
        (json!({}), "missing field `table`"),
        (json!({"table": "t", "colums": []}), "unknown field `colums`"),
        (json!({"table": "t", "start": {"hex": "0"}}), "two hexadecimal digits"),
        (json!({"table": "t", "start": 5}), "a key must be"),
        (json!({"table": "t", "since": "2026-01-01T00:00:00"}), "an offset"),
        (json!({"table": "t", "since": 1.5}), "microseconds"),
        (json!({"table": "t", "since": 1_900_000_000}), "1980 to 2199"),
        (json!({"table": "t", "until": 1_900_000_000_000_i64}), "1980 to 2199"),
        (
            json!({"table": "t", "since": 1_900_000_000_000_000_000_i64}),
            "1980 to 2199",
        ),
        (json!({"table": "t", "now": 0}), "unknown field `now`"),
        (
            json!({"table": "t", "where": [{"column": "timestamp", "op": ">", "value": 1}]}),
            "cannot compare",
        ),
        (
            json!({"table": "t", "where": [{"op": "=", "value": null}]}),
            "a value must be",
        ),
        (json!({"table": "t", "aggregate": {"functions": ["median"]}}), "`mean`"),
    ] {
        let error = parse(&json).unwrap_err();
        assert!(error.message().contains(cause), "{json}: {error}");
    }
}

fn key() -> impl Strategy<Value = Key> {
    prop::collection::vec(prop::sample::select(vec![0u8, b'a', 255]), 1..3).prop_map(|bytes| Key(bytes.into()))
}

proptest! {
    #[test]
    fn damaged_commands_never_panic(at in any::<prop::sample::Index>(), damage in any::<Vec<u8>>(), cut in 0..4usize) {
        let mut json = br#"{"table":"t","rows":[{"hex":"00ff"}],"since":"2026-01-01T00:00:00Z","until":0}"#.to_vec();
        let at = at.index(json.len() - cut);
        json.splice(at..at + cut, damage.iter().copied().take(cut + 1));
        for bytes in [json, damage] {
            let _ = Command::parse(&bytes).and_then(|command| command.ranges());
        }
    }

    #[test]
    fn key_selections_intersect(
        (prefix, start, end) in (prop::option::of(key()), prop::option::of(key()), prop::option::of(key())),
        rows in prop::option::of(prop::collection::vec(key(), 0..6)),
        (Key(row), Key(split)) in (key(), key()),
    ) {
        let command = Command { prefix, start, end, rows, ..Command::table("t") };
        if let (Some(start), Some(end)) = (&command.start, &command.end) && start.0 > end.0 {
            prop_assert_eq!(command.ranges().unwrap_err().reason(), Reason::RequestInvalid);
            return Ok(());
        }
        let expected = command.prefix.as_ref().is_none_or(|prefix| row.starts_with(&prefix.0))
            && command.start.as_ref().is_none_or(|start| start.0 <= row)
            && command.end.as_ref().is_none_or(|end| row < end.0)
            && command.rows.as_ref().is_none_or(|rows| rows.contains(&Key(row.clone())));
        prop_assert_eq!(selects(&command, &row), expected);
        let low = RowRange { start: Bytes::new(), end: Some(split.clone()) };
        for tablet in [low, RowRange { start: split, end: None }] {
            if command.bounds().unwrap().overlaps(&tablet) {
                let ticket = Command::parse(&command.within(&tablet).unwrap().to_json().unwrap()).unwrap();
                prop_assert_eq!(selects(&ticket, &row), expected && tablet.contains(&row));
            }
        }
    }
}
