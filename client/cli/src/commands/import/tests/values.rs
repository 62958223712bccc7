//! Numbers, markers of missing readings, and types.

use super::*;
use crate::output::{CELL_COLUMNS, OutputFormat, Printer, exported_value};
use tidemark_client::{ColumnTypes, Value, ValueType};
use tidemark_mapping::record::Record;
use tidemark_mapping::schema::Schema;

/// A file with these values in the column `v`.
fn file(values: &[&str]) -> String {
    let lines = values.iter().map(|value| format!("2024-01-05;{value}\n"));
    format!("time;v\n{}", lines.collect::<String>())
}

fn typed(value_type: ValueType) -> Family {
    Family::new("m").types(ColumnTypes::all(value_type))
}

#[test]
fn a_comma_is_read_only_if_its_meaning_is_clear() {
    assert_lines(
        &read(file(&["1,234", "0,5", "a,b"]), &[]),
        &["v=1.234", "v=0.5", "v=a,b"],
    );
    assert_asks(file(&["1,234"]), "is ambiguous");
    assert_asks(file(&["1,5", "2.5"]), "--decimal ,");
    assert_lines(&read(file(&["1,234.5"]), &["--thousands", ","]), &["v=1234.5"]);
    assert_lines(&read(file(&["1.234,5"]), &["--thousands", "."]), &["v=1234.5"]);
    for (usual, late) in [("1", "1,5"), ("1,5", "2.5"), ("1,5", "1.234")] {
        let lines = read(file(&[vec![usual; 11_000], vec![late]].concat()), &[]);
        assert_lines(&lines[11_000..], &["line 11002: column \"v\""]);
    }
}

#[test]
fn values_are_parsed_by_the_type_of_their_column() {
    let text = file(&["3,0", "NA", "-200,0", "2,5", "40000000000000001"]);
    let read = |value_type| read_into(typed(value_type), &text, &["--missing", "-200"]);
    assert_lines(
        &read(ValueType::Int64),
        &["v=3", "TYPE_MISMATCH", "v=40000000000000001"],
    );
    assert_lines(&read(ValueType::Float64), &["v=3.0", "v=2.5", "would round"]);
    assert_lines(&read(ValueType::String), &["v=3,0", "v=NA", "v=2,5", "v=4"]);
}

#[test]
fn a_colon_names_a_family_unless_it_is_punctuation() {
    let families = inferred("time,Unnamed: 0,n:t\n2024-01-05,1,2\n", &[]).unwrap();
    assert_eq!(
        families.iter().map(|family| &family.name).collect::<Vec<_>>(),
        ["m", "n"]
    );
}

#[test]
fn only_exports_have_escapes() {
    let text = file(&["C:\\x64", "C:\\logs"]);
    let verbatim = ["v=C:\\x64", "v=C:\\logs"];
    assert_lines(&read(&text, &[]), &verbatim);
    assert_lines(&read_into(typed(ValueType::String), &text, &[]), &verbatim);
    let export = "row,timestamp,m:v\nr,2024-01-05T00:00:00Z,\\x41\n";
    assert_lines(&read(export, &[]), &["v=A"]);
    assert_lines(&read(export, &["--literal"]), &["v=\\x41"]);
}

#[test]
fn types_are_inferred_from_all_records() {
    let infer = |values: &[&str], flags| inferred(file(values), flags).map(|families| families[0].types.of(b"v"));
    let after_integers = |last| [vec!["1"; 11_000], vec![last]].concat();
    for (values, expected) in [
        (after_integers("1.5"), ValueType::Float64),
        (after_integers("40000000000000001"), ValueType::Int64),
        (vec!["1", "NA"], ValueType::Float64),
        (vec!["TRUE", "false"], ValueType::Bool),
        (vec!["open", "shut"], ValueType::String),
    ] {
        assert_eq!(infer(&values, &[]).unwrap(), expected);
    }
    assert!(format!("{:?}", infer(&["1", "?"], &[]).unwrap_err()).contains("--missing '?'"));
    assert_eq!(infer(&["1", "?"], &["--missing", "?"]).unwrap(), ValueType::Float64);
    assert_eq!(infer(&["1", "?"], &["--type", "v=string"]).unwrap(), ValueType::String);
    let types = &inferred("m a=3i,b=3,c=\"3\",d=t 1714557600000000000", &[]).unwrap()[0].types;
    let expected = [ValueType::Int64, ValueType::Float64, ValueType::String, ValueType::Bool];
    assert_eq!([b"a", b"b", b"c", b"d"].map(|name| types.of(name)), expected);
}

#[test]
fn an_export_keeps_its_text() {
    let csv = |values: &[&str]| {
        let lines = values
            .iter()
            .map(|value| format!("r,m,v,2024-01-05T00:00:00Z,{value}\n"));
        format!("row,family,qualifier,timestamp,value\n{}", lines.collect::<String>())
    };
    let json = |values: &[&str]| {
        let line = |value: &&str| format!("{{\"row\":\"r\",\"timestamp\":\"2024-01-05T00:00:00Z\",\"m:v\":{value}}}\n");
        values.iter().map(line).collect::<String>()
    };
    for (text, expected) in [
        (csv(&["1.10"]), ValueType::String),
        (csv(&["00501"]), ValueType::String),
        (csv(&["1.5", "NA"]), ValueType::Float64),
        (csv(&["1.5", "NA", "on"]), ValueType::String),
        (csv(&["1.5", "1.10"]), ValueType::String),
        (csv(&["TRUE"]), ValueType::String),
        (csv(&["1.5", "2.0", "NaN"]), ValueType::Float64),
        (csv(&["3"]), ValueType::Int64),
        (json(&["\"1.5\""]), ValueType::String),
        (json(&["\"true\""]), ValueType::String),
        (json(&["1.5", "\"-Infinity\""]), ValueType::Float64),
        (json(&["3"]), ValueType::Int64),
    ] {
        assert_eq!(inferred(&text, &[]).unwrap()[0].types.of(b"v"), expected, "{text}");
    }
    assert_lines(
        &read_into(typed(ValueType::Float64), csv(&["NA"]), &[]),
        &["TYPE_MISMATCH"],
    );
}

#[test]
fn codes_and_empty_columns_are_noted() {
    let (_, mut source) = open(
        b"time,zip,hour,gap\n2024-01-05T07:00:00Z,0870,07,NA\n",
        &["--time-column", "time"],
    )
    .unwrap();
    let mut inference = Inference::new(None, &[]);
    inference.add_source(&mut source).unwrap();
    let types = &inference.families().unwrap()[0].types;
    assert_eq!(
        (types.of(b"zip"), types.of(b"hour")),
        (ValueType::String, ValueType::Float64)
    );
    assert_lines(&inference.notes(), &["stay empty: \"gap\";", "strings: \"zip\";"]);
}

#[test]
fn several_declared_types_are_all_kept() {
    let text = ["23i", "2.5", "\"7\""].map(|value| format!("m v={value} 1714557600000000000\n"));
    let types = inferred(text.concat(), &[]).unwrap().remove(0).types;
    assert!(types.is_automatic && types.column(b"v").is_inferred && types.of(b"v") == ValueType::Float64);
}

#[test]
fn odd_values_that_spell_numbers_or_markers_survive_an_export() {
    let automatic = ColumnTypes {
        is_automatic: true,
        added: [("v".into(), ValueType::Float64.into())].into(),
        ..ColumnTypes::all(ValueType::Float64)
    };
    let encoded = ColumnTypes {
        added: [("v".into(), ValueType::Float64.into())].into(),
        ..ColumnTypes::default()
    };
    let texts = [
        "12",
        "1.10",
        "1e3",
        "Infinity",
        "NaN",
        "true",
        "t",
        "N/A",
        "null",
        "12345678901234567890123",
        "\u{1}",
    ];
    let as_text: fn(&str) -> Value = |text| Value::String(text.into());
    for (types, odd) in [
        (automatic, as_text),
        (encoded, |text| Value::Bytes(text.to_owned().into())),
    ] {
        for (value, format) in texts
            .map(odd)
            .iter()
            .flat_map(|it| [(it, OutputFormat::Csv), (it, OutputFormat::Jsonl)])
        {
            let mut out = Vec::new();
            let mut printer = Printer::new(format, CELL_COLUMNS.map(str::to_owned).into(), &mut out).unwrap();
            let place = ["r", "m", "v", "2024-01-05T00:00:00Z"].map(Into::into);
            printer
                .push([&place[..], &[exported_value(value, types.column(b"v"))]].concat())
                .unwrap();
            printer.finish().unwrap();
            let (_, mut source) = open(&out, &[]).unwrap();
            let mut record = Record::default();
            assert!(source.next(&mut record).unwrap());
            let schema = Schema::new(vec![("m".to_owned(), types.clone())], None, false);
            let cell = schema
                .cell(&record.readings().next().unwrap(), source.numbers())
                .unwrap();
            assert_eq!(cell.map(|cell| cell.value).as_ref(), Some(value), "{format:?}");
        }
    }
}

#[test]
fn a_quoted_marker_is_kept_where_odd_values_are() {
    let text = ["2.5", "\"N/A\""]
        .map(|value| format!("m v={value} 1714557600000000000\n"))
        .concat();
    let family = inferred(&text, &[]).unwrap().remove(0);
    assert_lines(&read_into(family, &text, &[]), &["v=2.5", "v=N/A"]);
}

#[test]
fn an_exported_version_number_stays_text_beside_numbers() {
    let mut export = String::new();
    for (row, value) in [r#""\\x31.10""#, "2.5", "7"].iter().enumerate() {
        let place = format!(r#""row":"{row}","family":"m","qualifier":"fw","timestamp":"2024-01-05T00:00:00Z""#);
        export += &format!("{{{place},\"value\":{value}}}\n");
    }
    let family = inferred(&export, &[]).unwrap().remove(0);
    assert!(family.types.is_automatic && family.types.of(b"fw") == ValueType::String);
    assert_lines(&read_into(family, &export, &[]), &["fw=1.10", "fw=2.5", "fw=7"]);
}

#[test]
fn the_minus_signs_of_spreadsheets_make_numbers() {
    for negative in [
        "\u{2212}0,5",
        "\u{2013}0,5",
        "\u{ff0d}0.5",
        "0,5-",
        "\u{2212}5E\u{2212}1",
    ] {
        let text = file(&["1", negative]);
        let family = inferred(&text, &[]).unwrap().remove(0);
        assert_lines(&read_into(family, &text, &[]), &["v=1.0", "v=-0.5"]);
    }
    assert!(read(file(&["\u{2212}999"]), &["--missing", "-999"]).is_empty());
    assert_lines(
        &read(file(&["a\u{2013}b", "1\u{2013}2"]), &[]),
        &["v=a\u{2013}b", "v=1\u{2013}2"],
    );
}

#[test]
fn a_point_that_may_separate_thousands_is_asked_for() {
    let text = file(&["998", "1.002"]);
    assert_asks(&text, "--thousands .");
    assert_lines(&read(&text, &["--thousands", "."]), &["v=998", "v=1002"]);
    assert_lines(&read(file(&["0.998", "1.002"]), &[]), &["v=0.998", "v=1.002"]);
    assert_lines(&read("time,v\n2024-01-05,1.002\n", &[]), &["v=1.002"]);
}
