//! Readings, from a struct to cells and back.

use super::*;
use crate::Timestamp;
use serde::Deserialize;
use serde_json::json;
use std::collections::BTreeMap;

const TIME: Timestamp = Timestamp::from_secs(1_700_000_000);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum State {
    Running,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Pump {
    #[serde(rename = "t")]
    celsius: f32,
    id: u32,
    timestamp: Timestamp,
    battery: Option<u8>,
    state: Option<State>,
    #[serde(flatten)]
    others: BTreeMap<String, f64>,
}

const PUMPS: ReadingFormat<Pump> = ReadingFormat::new("m").key("id");

#[test]
fn a_struct_gives_the_mutation_that_one_would_build_by_hand() {
    let mut pump = Pump {
        celsius: 21.5,
        id: 17,
        timestamp: TIME,
        battery: None,
        state: Some(State::Running),
        others: BTreeMap::from([("flow".to_owned(), 2.0)]),
    };
    let expected = RowMutation::new("17")
        .put("m", "t", TIME, 21.5)
        .put("m", "state", TIME, "Running")
        .put("m", "flow", TIME, 2.0);
    assert_eq!(PUMPS.encode(&pump).unwrap(), expected);
    assert_eq!(PUMPS.decode(&expected.puts()).unwrap()[0], pump);
    pump.others.insert("id".to_owned(), 1.0);
    PUMPS.encode(&pump).unwrap_err();
}

#[test]
fn cells_are_grouped_by_time_and_never_rounded_to_an_integer() {
    let later = Timestamp::from_secs(1_700_000_060);
    let row = |battery: f64| {
        let row = RowMutation::new("17")
            .put("m", "t", later, 2.0)
            .put("m", "t", TIME, 1.0);
        row.put("m", "battery", later, battery)
            .put("other", "t", TIME, 9.0)
            .puts()
    };
    let pumps = PUMPS.decode(&row(80.0)).unwrap();
    let seen = Vec::from_iter(pumps.iter().map(|pump| (pump.timestamp, pump.celsius, pump.battery)));
    assert_eq!(seen, [(TIME, 1.0, None), (later, 2.0, Some(80))]);
    for wrong in [80.5, 300.0, f64::NAN] {
        assert!(PUMPS.decode(&row(wrong)).unwrap_err().message().contains("`battery`"));
    }
}

#[test]
fn an_error_names_the_field() {
    let time = "2023-11-14T23:13:20+01:00";
    let format = ReadingFormat::new("m");
    let good = format.encode(&json!({"row": "a", "timestamp": time, "v": true, "w": null}));
    assert_eq!(good.unwrap(), RowMutation::new("a").put("m", "v", TIME, true));
    for (reading, field) in [
        (json!({"timestamp": time}), "`row`"),
        (json!({"row": "a", "timestamp": 1_700_000_000}), "`timestamp`"),
        (json!({"row": "a", "timestamp": "2023-11-14T22:13:20"}), "`timestamp`"),
        (json!({"row": "a", "timestamp": time, "v": [1]}), "`v`"),
        (json!({"row": "a", "timestamp": time, "v": u64::MAX}), "`v`"),
    ] {
        let error = format.encode(&reading).unwrap_err();
        assert!(error.message().contains(field), "{error}");
    }
}

#[test]
fn flattened_integers_are_read_from_a_key_and_a_float_column() {
    #[derive(Deserialize)]
    struct Outer {
        #[serde(flatten)]
        pump: Pump,
    }
    let row = RowMutation::new("17")
        .put("m", "t", TIME, 2.0)
        .put("m", "battery", TIME, 80.0)
        .puts();
    let outer = ReadingFormat::<Outer>::new("m").key("id").decode(&row).unwrap();
    assert_eq!(outer[0].pump, PUMPS.decode(&row).unwrap()[0]);
}
