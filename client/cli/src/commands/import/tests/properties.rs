//! Property tests for untrusted files: every parser terminates on any input, and what `export` writes round-trips.

use super::*;
use crate::output::{CELL_COLUMNS, OutputFormat, Printer, SALVAGE_COLUMNS, json_value};
use proptest::prelude::*;
use tidemark_client::{ColumnTypes, Value};

const EXAMPLES: [&str; 7] = [
    "row,family,qualifier,timestamp,value\nr\\x0a,m,\"a,\"\"b\",2013-12-02T21:15:00Z,\"2\n0\"\n",
    "Logger\n#Date;Time;t;;\n14/06/2023;24:00;1,5;;\n15/06/2023;07:00;\"é\";;\n",
    "year month day v\n2023 6 14 \"a b\"\n",
    "[\n{\"row\":\"r\",\"timestamp\":\"2013-12-02T21:15:00Z\",\"m:t\":1e3,\"m:u\":\"\\u00e9\"}\n]\n",
    "m,a=b\\ c x=1i,y=\"é\n\" 1714557600000000000\nm x=t 1714557600000000001\n",
    "name,tags,time,v\nm,\"a=b,c=d\",1714557600000000000,1\n",
    "#datatype,string,long,dateTime,double,string\n,result,table,_time,_value,_field\n,,0,2024-05-01T10:00:00Z,1,v\n",
];

/// Texts of the characters that matter to a spreadsheet.
const FORMULA: &str = "[-=+@＝＋－＠;\", \t\r1e.]{1,6}";

/// An edit: the offset, the number of bytes to remove, and the bytes to insert.
type Edit = (prop::sample::Index, usize, Vec<u8>);

fn edits() -> impl Strategy<Value = Vec<Edit>> {
    // Favor bytes that are significant in the formats.
    let byte = prop_oneof![4 => prop::sample::select(&b"\",;# =\n\r\\x{}[]:0-"[..]), 1 => any::<u8>()];
    let part = proptest::collection::vec(byte, 0..6);
    proptest::collection::vec((any::<prop::sample::Index>(), 0..4usize, part), 0..4)
}

fn assert_terminates(bytes: &[u8]) {
    if let Ok((_, mut source)) = open(bytes, &["--encoding", "utf-8"]) {
        let mut record = Record::default();
        assert!((0..=bytes.len()).any(|_| matches!(source.next(&mut record), Ok(false))));
    }
}

fn keys(length_min: usize) -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        proptest::collection::vec(any::<u8>(), length_min..20),
        FORMULA.prop_map(String::into_bytes),
    ]
}

fn assert_no_formula(csv: &[u8]) {
    for record in csv::ReaderBuilder::new().has_headers(false).from_reader(csv).records() {
        for field in &record.unwrap() {
            let is_number = field.starts_with('-') && field.parse::<f64>().is_ok();
            let mut cells = field.split(';').map(|cell| cell.trim_start_matches([' ', '"']));
            let has_sign = cells.any(|cell| cell.starts_with(|c| "=+-@＝＋－＠\t\r".contains(c)));
            assert!(is_number || !has_sign, "{field}");
        }
    }
}

fn values() -> impl Strategy<Value = Value> {
    prop_oneof![
        proptest::collection::vec(any::<u8>(), 1..40).prop_map(|bytes| Value::Bytes(bytes.into())),
        any::<u64>().prop_map(|bits| Value::Float64(f64::from_bits(bits))),
        prop::sample::select(&[f64::NAN, f64::NEG_INFINITY, -0.0, 1e15][..]).prop_map(Value::Float64),
        any::<i64>().prop_map(Value::Int64),
        any::<bool>().prop_map(Value::Bool),
        "[ #,\"\\\\\n\r1é]{1,8}|NA".prop_map(Value::String),
        FORMULA.prop_map(Value::String),
        FORMULA.prop_map(|text| Value::Bytes(text.into())),
    ]
}

proptest! {
    #[test]
    fn parsers_terminate_on_arbitrary_bytes(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        if !bytes.starts_with(b"\x1f\x8b") {
            assert_terminates(&bytes);
        }
    }

    #[test]
    fn parsers_terminate_on_corrupt_files(edits in edits()) {
        for example in EXAMPLES {
            let mut bytes = example.as_bytes().to_vec();
            for (at, removed, inserted) in &edits {
                let at = at.index(bytes.len() + 1);
                bytes.splice(at..(at + removed).min(bytes.len()), inserted.iter().copied());
            }
            assert_terminates(&bytes);
        }
    }

    #[test]
    fn exported_cells_round_trip(
        row in keys(1),
        qualifier in keys(0),
        value in values(),
        timestamp in 0..4_000_000_000_000_000i64,
    ) {
        let (row, qualifier, time) = (escape(&row), escape(&qualifier), format_time(timestamp));
        let column = format!("m:{qualifier}");
        let long = (CELL_COLUMNS.to_vec(), vec![row.as_str(), "m", &qualifier, &time]);
        let wide = (vec!["row", "timestamp", &column], vec![row.as_str(), &time]);
        let salvage = (SALVAGE_COLUMNS.to_vec(), long.1.clone());
        for (names, fields) in [long, wide, salvage] {
            for format in [OutputFormat::Csv, OutputFormat::Jsonl, OutputFormat::Json] {
                let mut out = Vec::new();
                let columns = names.iter().map(|name| (*name).to_owned()).collect();
                let mut printer = Printer::new(format, columns, &mut out).unwrap();
                let last = [json_value(&value), "west".into(), "2024-05-01T12:00:00Z".into()];
                let record = fields.iter().map(|field| (*field).into()).chain(last);
                printer.push(record.take(names.len()).collect()).unwrap();
                printer.finish().unwrap();
                if format == OutputFormat::Csv {
                    assert_no_formula(&out);
                }
                let family = Family::new("m").types(ColumnTypes::all(value.value_type()));
                prop_assert_eq!(read_into(family, out, &[]), [format!("{row} {time} {qualifier}={value}")]);
            }
        }
    }
}
