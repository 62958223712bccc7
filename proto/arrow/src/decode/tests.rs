//! Tests of the conversions and of the choice of columns.

use super::*;
use arrow_array::types::Int8Type;
use arrow_array::{
    ArrayRef, BinaryArray, BooleanArray, Date32Array, DictionaryArray, Float32Array, Float64Array, Int8Array,
    Int64Array, LargeStringArray, NullArray, StringArray, StringViewArray, TimestampMicrosecondArray,
    TimestampMillisecondArray, TimestampNanosecondArray, TimestampSecondArray, UInt64Array,
};
use std::sync::Arc;
use tidemark_base::ColumnTypes;

fn array(array: impl arrow_array::Array + 'static) -> ArrayRef {
    Arc::new(array)
}

fn texts(values: &[&str]) -> ArrayRef {
    array(StringArray::from(values.to_vec()))
}

fn floats(values: &[f64]) -> ArrayRef {
    array(Float64Array::from(values.to_vec()))
}

fn families(names: &[&str]) -> Families {
    let types = ColumnTypes::all(ValueType::Float64)
        .with("int", ValueType::Int64)
        .with("flag", ValueType::Bool)
        .with("text", ValueType::String)
        .with("raw", ValueType::Bytes);
    Families::new(names.iter().map(|name| (name.to_string(), types.clone())).collect())
}

/// The cells as `ROW@TIMESTAMP FAMILY:QUALIFIER=VALUE`.
fn cells_of(batch: &RecordBatch, families: &Families, family: Option<&str>) -> Result<Vec<String>> {
    let decoder = Decoder::new(&batch.schema(), families, family)?;
    let records = decoder.records(batch)?;
    let (mut cells, mut shown) = (Vec::new(), Vec::new());
    for index in 0..records.len() {
        let Record { row, timestamp } = records.get(index, &mut cells)?;
        for cell in &cells {
            assert_eq!(
                cell.value.value_type(),
                families.types(cell.family)?.of(&cell.qualifier)
            );
            let column = column_name(cell.family, &cell.qualifier);
            shown.push(format!("{}@{timestamp} {column}={}", excerpt(row), cell.value));
        }
    }
    Ok(shown)
}

/// A batch of these fields, with the row `r` and the timestamps 0, 1, ... unless they are given.
fn batch(mut fields: Vec<(&str, ArrayRef)>) -> RecordBatch {
    let len = fields[0].1.len();
    let times = array(TimestampMicrosecondArray::from_iter_values(0..len as i64));
    for (name, values) in [(ROW, texts(&vec!["r"; len])), (TIMESTAMP, times)] {
        if fields.iter().all(|(given, _)| *given != name) {
            fields.push((name, values));
        }
    }
    RecordBatch::try_from_iter(fields).unwrap()
}

fn cells(fields: Vec<(&str, ArrayRef)>) -> std::result::Result<Vec<String>, Reason> {
    cells_of(&batch(fields), &families(&["m", "_hidden"]), None).map_err(|error| error.reason())
}

#[test]
fn nulls_are_no_cells_in_any_encoding() {
    let keys = Int8Array::from(vec![Some(0), Some(1), None, Some(0)]);
    let dictionary = DictionaryArray::<Int8Type>::new(keys, array(StringArray::from(vec![Some("on"), None])));
    let empty = DictionaryArray::<Int8Type>::new(Int8Array::from(vec![None; 4]), texts(&[]));
    let sliced = batch(vec![
        ("a", array(Float32Array::from(vec![Some(9.0), Some(0.5), None, None]))),
        ("text", array(dictionary)),
        ("raw", array(empty)),
        (
            "flag",
            array(BooleanArray::from(vec![Some(true), None, None, Some(false)])),
        ),
        ("nothing", array(NullArray::new(4))),
        (ROW, array(StringViewArray::from(vec!["w", "x", "y", "z"]))),
    ]);
    let cells = cells_of(&sliced.slice(1, 3), &families(&["m"]), None).unwrap();
    assert_eq!(cells, ["x@1 m:a=0.5", "z@3 m:text=on", "z@3 m:flag=false"]);
}

#[test]
fn a_value_is_converted_only_if_it_stays_the_same() {
    let integer = |value: i64| array(Int64Array::from(vec![value]));
    let binary = |value: &[u8]| array(BinaryArray::from(vec![value]));
    for (column, values, expected) in [
        ("a", integer(1 << 53), Some("9007199254740992.0")),
        ("a", integer((1 << 53) + 1), None),
        ("a", integer(i64::MAX), None),
        ("a", floats(&[f64::NAN]), Some("NaN")),
        ("a", texts(&["1"]), None),
        ("a", array(Date32Array::from(vec![1])), None),
        ("int", array(Int8Array::from(vec![-3])), Some("-3")),
        ("int", array(UInt64Array::from(vec![7])), Some("7")),
        ("int", array(UInt64Array::from(vec![1 << 63])), None),
        ("int", floats(&[-4.0]), Some("-4")),
        ("int", floats(&[0.5]), None),
        ("int", floats(&[1e18]), None),
        ("int", floats(&[f64::NAN]), None),
        ("flag", integer(1), None),
        ("text", binary(b"ok"), Some("ok")),
        ("text", binary(b"\xff"), None),
        ("raw", array(LargeStringArray::from(vec!["ok"])), Some("ok")),
        ("raw", floats(&[1.0]), None),
    ] {
        let expected = expected.map(|value| vec![format!("r@0 m:{column}={value}")]);
        let converted = cells(vec![(column, values.clone())]);
        assert_eq!(converted, expected.ok_or(Reason::TypeMismatch), "{values:?}");
    }
}

#[test]
fn timestamps_are_exact_microseconds_since_1970() {
    let zoned = TimestampMillisecondArray::from(vec![2]).with_timezone("+05:00");
    for (times, expected) in [
        (array(TimestampSecondArray::from(vec![2])), Ok(2_000_000)),
        (array(zoned), Ok(2_000)),
        (array(TimestampNanosecondArray::from(vec![2_000])), Ok(2)),
        (
            array(TimestampNanosecondArray::from(vec![2_001])),
            Err(Reason::TimestampInvalid),
        ),
        (
            array(TimestampSecondArray::from(vec![i64::MAX])),
            Err(Reason::TimestampInvalid),
        ),
        // In a packed batch this would ask for the server's time.
        (
            array(TimestampMicrosecondArray::from(vec![-1])),
            Err(Reason::TimestampInvalid),
        ),
        (
            array(TimestampSecondArray::from(vec![None])),
            Err(Reason::RequestInvalid),
        ),
        (array(Int64Array::from(vec![2])), Err(Reason::TypeMismatch)),
    ] {
        let expected = expected.map(|micros: i64| vec![format!("r@{micros} m:a=1.0")]);
        assert_eq!(cells(vec![("a", floats(&[1.0])), (TIMESTAMP, times)]), expected);
    }
}

#[test]
fn the_name_of_a_field_decides_its_column() {
    let (one, two) = (families(&["m"]), families(&["m", "n"]));
    let plain = batch(vec![("a", floats(&[1.0])), (r"m:b\x21", floats(&[2.0]))]);
    assert_eq!(
        cells_of(&plain, &two, Some("n")).unwrap(),
        ["r@0 n:a=1.0", "r@0 m:b!=2.0"]
    );
    assert_eq!(
        cells_of(&plain, &two, None).unwrap_err().reason(),
        Reason::RequestInvalid
    );
    assert_eq!(
        cells_of(&plain, &one, Some("n")).unwrap_err().reason(),
        Reason::FamilyNotFound
    );

    let mut fields = plain.schema().fields().to_vec();
    fields[0] = Arc::new(two.column("n", b"old").unwrap().field().with_name("new"));
    let renamed = RecordBatch::try_new(Arc::new(Schema::new(fields)), plain.columns().to_vec()).unwrap();
    assert_eq!(cells_of(&renamed, &two, None).unwrap()[0], "r@0 n:new=1.0");
    assert_eq!(cells_of(&renamed, &one, None).unwrap()[0], "r@0 m:new=1.0");

    let twice = vec![("a", floats(&[1.0])), ("m:a", floats(&[2.0]))];
    assert_eq!(cells(twice), Err(Reason::RequestInvalid));
}

#[test]
fn the_long_form_has_one_value_per_record() {
    let long = |family: &str, integers: Vec<Option<i64>>| {
        vec![
            (FAMILY, texts(&[family, "_hidden", "m"])),
            (QUALIFIER, texts(&[r"a\\b", "int", "c"])),
            ("value_float64", array(Float64Array::from(vec![Some(1.5), None, None]))),
            ("value_int64", array(Int64Array::from(integers))),
        ]
    };
    let valid = long("m", vec![None, Some(2), None]);
    assert_eq!(cells(valid.clone()).unwrap(), [r"r@0 m:a\b=1.5", "r@1 _hidden:int=2"]);
    assert_eq!(cells(long("m", vec![Some(1); 3])), Err(Reason::RequestInvalid));
    assert_eq!(cells(long("n", vec![None; 3])), Err(Reason::FamilyNotFound));
    let extra = [valid, vec![("index", floats(&[0.0; 3]))]].concat();
    assert_eq!(cells(extra), Err(Reason::RequestInvalid));
}

#[test]
fn a_batch_of_another_schema_is_an_error() {
    let decoder = Decoder::new(&batch(vec![("a", floats(&[1.0]))]).schema(), &families(&["m"]), None).unwrap();
    assert!(decoder.records(&batch(vec![("a", texts(&["x"]))])).is_err());
}
