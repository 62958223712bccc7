//! Local times on the days when clocks change.

use super::*;
use proptest::prelude::*;

const BERLIN: [&str; 2] = ["--timezone", "Europe/Berlin"];

/// A file with records of the form `ROW HH:MM` on the day when Berlin's clocks go back from 03:00 to 02:00.
fn night(records: &[&str]) -> String {
    let line = |record: &&str| format!("{},1\n", record.replace(' ', ",2023-10-29 "));
    format!("row,time,v\n{}", records.iter().map(line).collect::<String>())
}

/// The UTC time of each record, or `?` if it is rejected, as the import reads them after its survey.
fn placed(records: &[&str]) -> Vec<String> {
    let text = night(records);
    let mut record = Record::default();
    let (_, mut survey) = open(text.as_bytes(), &BERLIN).unwrap();
    while !matches!(survey.next(&mut record), Ok(false)) {}
    let doubts = survey.times().take_doubts();
    let is_clear = doubts.check().is_ok();
    let (_, mut source) = open(text.as_bytes(), &BERLIN).unwrap();
    source.times().refuse(doubts);
    let mut times = Vec::new();
    loop {
        match source.next(&mut record) {
            Ok(true) => times.push(format_time(record.time.micros)[11..16].to_owned()),
            Ok(false) => break,
            Err(_) => times.push("?".to_owned()),
        }
    }
    assert_eq!(is_clear, times.iter().all(|time| time != "?"));
    assert!(source.times().take_doubts().check().is_ok());
    times
}

#[test]
fn two_passes_are_placed_by_the_order_of_each_row() {
    for (records, expected) in [
        (
            "a 02:00,b 02:00,a 02:00,b 02:00,a 03:00",
            "00:00 00:00 01:00 01:00 02:00",
        ),
        ("a 02:00,a 02:30,a 02:00,a 02:30", "00:00 00:30 01:00 01:30"),
        ("a 02:10,a 02:40,a 02:05,a 02:50", "00:10 00:40 01:05 01:50"),
        (
            "a 03:00,a 02:30,a 02:00,a 02:30,a 02:00,a 01:30",
            "02:00 01:30 01:00 00:30 00:00 23:30",
        ),
        (
            "a 01:30,a 02:00,a 02:00,a 02:30,a 02:30,a 03:00",
            "23:30 00:00 01:00 00:30 01:30 02:00",
        ),
        (
            "a 03:00,a 02:30,a 02:30,a 02:00,a 02:00,a 01:30",
            "02:00 01:30 00:30 01:00 00:00 23:30",
        ),
    ] {
        let records: Vec<&str> = records.split(',').collect();
        assert_eq!(placed(&records).join(" "), expected, "{records:?}");
    }
}

#[test]
fn an_hour_that_the_order_does_not_resolve_is_refused_whole() {
    for (records, expected) in [
        ("a 02:00,a 02:30", "? ?"),
        ("a 02:30,a 02:00", "? ?"),
        ("a 01:30,a 02:00,a 02:30,a 03:00", "23:30 ? ? 02:00"),
        ("a 02:40,a 02:20,a 02:10", "? ? ?"),
        // Neither a late record nor a duplicate starts the second pass.
        ("a 02:10,a 02:20,a 02:19,a 02:30,a 03:00", "? ? ? ? 02:00"),
        ("a 02:00,a 02:00,a 02:30,a 03:00", "? ? ? 02:00"),
        ("a 01:30,a 01:30,a 02:00,a 02:00,a 03:00", "23:30 23:30 ? ? 02:00"),
        ("a 02:30,a 02:00,a 02:30", "? ? ?"),
        ("a 02:00,a 02:00,a 01:00", "? ? 23:00"),
        ("a 02:00,b 02:00,a 02:00", "00:00 ? 01:00"),
    ] {
        let records: Vec<&str> = records.split(',').collect();
        assert_eq!(placed(&records).join(" "), expected, "{records:?}");
    }
}

#[test]
fn a_column_of_zones_is_not_overruled_by_the_order() {
    let file = |first, second| format!("time,TZ,v\n2023-10-29 02:00,{first},2\n2023-10-29 02:00,{second},1\n");
    assert!(read(file("CET", "CEST"), &BERLIN).concat().contains("occurs twice"));
    assert_lines(
        &read(file("+01:00", "+02:00"), &BERLIN),
        &["T01:00:00Z v=2", "T00:00:00Z v=1"],
    );
}

#[test]
fn a_time_in_the_missing_hour_is_an_error() {
    assert_lines(&read("time,v\n2023-03-26 02:30,1\n", &BERLIN), &["does not exist"]);
}

#[test]
fn the_use_of_order_is_noted() {
    for (record, is_noted) in [("a 01:30", false), ("a 02:30", true)] {
        let (_, mut source) = open(night(&[record]).as_bytes(), &BERLIN).unwrap();
        assert!(source.next(&mut Record::default()).unwrap());
        assert_eq!(source.notes().concat().contains("clocks go back"), is_noted);
    }
}

proptest! {
    #[test]
    fn in_any_order_the_readings_get_distinct_times_or_none(
        hour in Just(vec!["a 02:00", "a 02:00", "a 02:20", "a 02:20", "a 02:40", "a 02:40"]).prop_shuffle(),
    ) {
        let mut times = placed(&[&["a 01:40"], &hour[..], &["a 03:00"]].concat());
        let hour = &mut times[1..7];
        hour.sort();
        let hour = hour.join(" ");
        prop_assert!(hour == "00:00 00:20 00:40 01:00 01:20 01:40" || hour == "? ? ? ? ? ?", "{hour}");
    }
}
