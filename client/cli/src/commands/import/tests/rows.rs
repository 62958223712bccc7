//! Row keys, device registries, and exports that someone has edited.

use super::*;
use tidemark_client::{Layout, ValueType};

const REGISTRY: &str = "device,site,firmware\npump-1,oslo,1.4.12\npump-2,pune,2.1.10\n";

#[test]
fn a_column_that_looks_like_a_device_needs_a_row_key() {
    for (name, first, second) in [
        ("device", "a", "b"),
        ("Station Name", "north", "north"),
        ("id", "1", "2"),
        ("pumpId", "7", "7"),
        ("Anlage", "pump-1", "pump-2"),
        ("site", "oslo", "pune"),
    ] {
        let csv = format!("time,{name},v\n2026-03-01T12:00:01Z,{first},1.5\n2026-03-01T12:00:17Z,{second},2.5\n");
        let message =
            |second, device| format!(r#"{{"time":"2026-03-01T12:00:{second}Z","{name}":"{device}","v":1.5}}"#);
        let json = [message("01", first), message("17", second)].join("\n");
        for text in [csv, json] {
            assert_asks(&text, &format!("--row '{{{name}}}'"));
            assert!(open(text.as_bytes(), &["--columns", "v"]).is_err(), "{text}");
            assert_eq!(read(&text, &["--row", "{file}"]).len(), 4, "{text}");
        }
    }
    assert_asks(
        "time,was,v\n2026-03-01,links,1.5\n2026-03-01,rechts,2.5\n",
        "--row '{was}'",
    );
}

#[test]
fn a_long_file_may_be_sorted_by_device() {
    let first: String = (0..11_000)
        .map(|at| format!("{},pump-1,1.5\n", format_time(1_772_366_400_000_000 + at)))
        .collect();
    assert_asks(
        format!("time,unit,v\n{first}2026-03-02T00:00:00Z,pump-2,2.5\n"),
        "--row '{unit}'",
    );
}

#[test]
fn a_renamed_part_of_the_row_key_is_also_stored() {
    let lines = read(
        "time,site,v\n2026-03-01,oslo,1\n",
        &["--row", "{site}", "--rename", "site=m:place"],
    );
    assert_lines(&lines, &["place=oslo", "v=1"]);
}

#[test]
fn other_columns_leave_the_row_key_to_the_file() {
    for (name, first, second) in [
        ("status", "open", "shut"),
        ("error", "E17", "E42"),
        ("sensor", "1.5", "2.5"),
        ("HUMID", "41", "42"),
        ("site", "oslo", "oslo"),
        ("device", "f", "f"),
    ] {
        let text = format!("time,{name},v\n2026-03-01,{first},1.5\n2026-03-02,{second},2.5\n");
        assert_eq!(read(&text, &[]).len(), 4, "{text}");
    }
    let numbered: String = (1..=20).map(|day| format!("2026-03-{day:02},{day},1.5\n")).collect();
    assert_eq!(read(format!("time,entry_id,v\n{numbered}"), &[]).len(), 40);
}

#[test]
fn a_registry_needs_no_time() {
    let expected = ["site=oslo", "firmware=1.4.12", "site=pune", "firmware=2.1.10"];
    assert_asks(REGISTRY, "--row '{device}'");
    assert_lines(&read(REGISTRY, &["--row", "{device}"]), &expected);
    assert_lines(&read(REGISTRY, &["--row", "{device}", "--record-time"]), &expected);
    let dated = read(
        REGISTRY,
        &["--row", "{device}", "--default-time", "2026-03-01T00:00:00Z"],
    );
    assert_eq!(dated[0], "pump-1 2026-03-01T00:00:00Z site=oslo");
    // The first device is no line of units, and the fullest line is no header.
    let sparse = "device,site,lat,lon\nalpha,oslo,,\nbeta,pune,18.5,73.9\ngamma,rome,41.9,12.5\n";
    assert_eq!(read(sparse, &["--row", "{device}"]).len(), 7);
    assert_eq!(
        read("device,site,\nalpha,oslo,\nbeta,pune,new\n", &["--row", "{device}"]).len(),
        3
    );
}

#[test]
fn a_file_that_may_have_a_time_is_not_taken_for_a_registry() {
    for text in [
        "device,installed\na,2020-01-14\nb,2021-05-17\n",
        "device,v\na,1.5\na,2.5\n",
        "device,Zeitpunkt,v\na,14 Mär 2026 06:00,1.5\n",
        "device,x,v\na,1772366400,1.5\n",
    ] {
        let error = format!("{:?}", open(text.as_bytes(), &["--row", "{device}"]).err());
        assert!(error.contains("--record-time"), "{text}: {error}");
    }
    let installed = "device,installed\na,2020-01-14\nb,2021-05-17\n";
    let lines = read(installed, &["--row", "{device}", "--record-time"]);
    assert_lines(&lines, &["installed=2020-01-14", "installed=2021-05-17"]);
}

#[test]
fn attributes_get_the_layout_and_the_type_of_a_table_made_by_hand() {
    let attributes = (Some(Layout::Cells), ValueType::String);
    let readings = (Some(Layout::Series { block: None }), ValueType::Float64);
    let settings = |text: &str, flags: &[&str]| -> Vec<_> {
        let families = inferred(text, flags).unwrap();
        families
            .iter()
            .map(|family| (family.layout, family.types.default))
            .collect()
    };
    assert_eq!(
        settings(REGISTRY, &["--row", "{device}", "--family", "meta"]),
        [attributes]
    );
    let fleet = "time,row,pressure,meta:site,meta:floor\n2026-03-01,a,4.2,oslo,2\n";
    assert_eq!(settings(fleet, &[]), [readings, attributes]);
    let meter = "time,row,volume,unit,status\n2026-03-01,a,4.2,kWh,read\n";
    assert_eq!(settings(meter, &["--family", "usage"]), [readings]);
    assert_eq!(settings("time,row,status\n2026-03-01,a,open\n", &[]), [readings]);
}

#[test]
fn an_export_with_an_added_column_is_still_an_export() {
    let cell = "=r 2026-03-14T08:00:00Z pressure=4.2";
    for text in [
        "row,family,qualifier,timestamp,value,remarks\n\\x3dr,m,pressure,2026-03-14T08:00:00Z,4.2,wrong unit\n",
        "checked,value,row,timestamp,family,qualifier\nyes,4.2,\\x3dr,2026-03-14T08:00:00Z,m,pressure\n",
        r#"{"row":"\\x3dr","family":"m","qualifier":"pressure","timestamp":"2026-03-14T08:00:00Z","value":4.2,"x":1}"#,
        "row;family;qualifier;timestamp;value;remarks\n=r;m;pressure;2026-03-14T08:00:00Z;4,2;wrong unit\n",
    ] {
        assert_eq!(read(text, &[]), [cell], "{text}");
    }
    let wide = "row,timestamp,m:pressure,remarks\n\\x3dr,2026-03-14T08:00:00Z,4.2,C:\\x64\n";
    assert_lines(&read(wide, &[]), &[cell, "remarks=C:\\x64"]);
}

#[test]
fn versions_stay_text() {
    for (text, name, expected) in [
        ("row,time,fw\na,2026-03-01,1.10\n", "fw", ValueType::String),
        ("row,release\na,1.10\nb,1.1\n", "release", ValueType::String),
        ("row,lat\na,59.910\nb,18.5\n", "lat", ValueType::Float64),
        ("row,time,level\na,2026-03-01,1.10\n", "level", ValueType::Float64),
    ] {
        assert_eq!(
            inferred(text, &[]).unwrap()[0].types.of(name.as_bytes()),
            expected,
            "{text}"
        );
    }
}

#[test]
fn words_that_take_turns_are_devices() {
    let text = "time,wo,v\n2026-03-01,Keller,1\n2026-03-02,Dach,20\n2026-03-03,Keller,2\n2026-03-04,Dach,21\n";
    assert_asks(text, "--row '{wo}'");
}

#[test]
fn a_duplicate_line_does_not_give_a_registry_a_time() {
    assert_asks(
        "row,install_date\na,2020-01-15\nb,2021-03-20\nb,2021-03-20\n",
        "--record-time",
    );
}
