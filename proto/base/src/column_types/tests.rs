//! Tests of tagged values (INV-33).

use super::*;
use crate::value::{Number, Value};
use proptest::prelude::*;
use std::cmp::Ordering;
use strum::IntoEnumIterator;

/// A column of a family without automatic types, to which an operator may have given a type.
fn column(initial: ValueType, chosen: Option<&str>) -> ColumnType {
    with_added(initial, chosen.map(|chosen| chosen.parse().unwrap()), false)
}

fn with_added(initial: ValueType, added: Option<AddedType>, is_automatic: bool) -> ColumnType {
    let types = ColumnTypes {
        added: added.map(|added| ("q".into(), added)).into_iter().collect(),
        is_automatic,
        ..ColumnTypes::all(initial)
    };
    types.column(b"q")
}

/// Every state of a column with this initial type: open, inferred or chosen, with and without automatic types.
fn states(initial: ValueType) -> impl Iterator<Item = ColumnType> {
    let added = ValueType::iter().flat_map(|it| [0, 1].map(|changes| Some(AddedType { changes, ..it.into() })));
    (added.chain([None]))
        .flat_map(move |added| [false, true].map(|is_automatic| with_added(initial, added, is_automatic)))
}

fn write(column: ColumnType, value: &Value) -> Option<Vec<u8>> {
    value.with_stored(|plain| {
        column
            .write(value.value_type(), plain, &mut Vec::new())
            .map(<[u8]>::to_vec)
    })
}

fn read(column: ColumnType, stored: &[u8]) -> Value {
    let mut buffer = Vec::new();
    let (own, plain) = column.read(stored, &mut buffer);
    own.decode(&Bytes::copy_from_slice(plain)).unwrap()
}

fn values() -> impl Strategy<Value = Value> {
    prop_oneof![
        any::<u64>().prop_map(|bits| Value::Float64(f64::from_bits(bits))),
        any::<i64>().prop_map(Value::Int64),
        (-9i64..9).prop_map(Value::Int64),
        (-9i8..9).prop_map(|number| Value::Float64(f64::from(number) / 2.0)),
        any::<bool>().prop_map(Value::Bool),
        "\\PC{0,9}".prop_map(Value::String),
        "-?[0-9]{1,3}(\\.[0-9]{1,2})?".prop_map(Value::String),
        prop::collection::vec(prop_oneof![Just(0xff), Just(0), Just(0x84), Just(4)], 0..10).prop_map(Value::from),
    ]
}

proptest! {
    /// INV-33: whatever the writer's and the reader's schemas say, the reader gets the value or its text.
    #[test]
    fn no_value_is_misread(value in values()) {
        for initial in ValueType::iter().skip(1) {
            prop_assert!(states(initial).all(|writer| !writer.takes_any || write(writer, &value).is_some()));
            for stored in states(initial).filter_map(|writer| write(writer, &value)) {
                for reader in states(initial) {
                    prop_assert!(reader.accepts(&stored));
                    let (text, written) = (read(reader, &stored).to_string(), value.to_string());
                    let [seen, meant] = [&text, &written].map(|text| Number::parse(text.as_bytes()));
                    let is_same_number = seen.zip(meant).and_then(|(a, b)| a.compare(b)) == Some(Ordering::Equal);
                    prop_assert!(text == written || is_same_number, "{text} {reader:?}");
                }
            }
        }
    }

    /// Whatever an encoded column takes, it returns, and it never changes bytes.
    #[test]
    fn an_encoding_returns_what_it_took(value in values()) {
        for name in ["float64", "float32", "int64", "int32", "int16", "decimal", "bool", "string"] {
            let encoded = column(ValueType::Bytes, Some(name));
            let Some(stored) = write(encoded, &value) else { continue };
            let seen = read(encoded, &stored);
            if let Value::Bytes(bytes) = &value {
                prop_assert_eq!(&stored, bytes);
            } else {
                let [a, b] = [&seen, &value].map(|value| Number::parse(value.to_string().as_bytes()));
                let is_same_number = a.zip(b).and_then(|(a, b)| a.compare(b)) == Some(Ordering::Equal);
                prop_assert!(seen.to_string() == value.to_string() || is_same_number, "{name}: {seen}");
            }
        }
    }
}

#[test]
fn the_worked_example() {
    let open = with_added(ValueType::Float64, None, true);
    assert_eq!(write(open, &true.into()).unwrap(), [0xff, 3, 1]);
    assert_eq!(write(open, &"sixsix".into()).unwrap(), b"\xff\x84\0sixsix");
    assert_eq!(write(open, &2.into()).unwrap(), 2f64.to_be_bytes());
}

/// The bytes are those of `Bytes.toBytes` in HBase.
#[test]
fn java_values_are_read_and_written() {
    let cases: [(&str, &[u8], Value); 10] = [
        ("float64", b"\x40\x35\x80\0\0\0\0\0", 21.5.into()),
        ("float32", b"\x41\xaa\x66\x66", f64::from(21.3f32).into()),
        ("int64", &[0xff; 8], (-1).into()),
        ("int32", b"\xff\xff\xff\xfe", (-2).into()),
        ("int16", b"\x01\x00", 256.into()),
        ("decimal", b"\0\0\0\x02\x30\x39", 123.45.into()),
        ("decimal", b"\0\0\0\x01\x80", (-12.8).into()),
        ("decimal", b"\0\0\0\x01\0\x80", 12.8.into()),
        ("bool", b"\xff", true.into()),
        ("string", b"on", "on".to_owned().into()),
    ];
    for (name, bytes, value) in cases {
        let encoded = column(ValueType::Bytes, Some(name));
        assert_eq!(
            (read(encoded, bytes), write(encoded, &value).unwrap()),
            (value, bytes.into()),
            "{name}"
        );
        assert_eq!(read(encoded, b"\xff\xff\xff"), b"\xff\xff\xff".into(), "{name}");
    }
    let [floats, shorts] = ["float32", "int16"].map(|name| column(ValueType::Bytes, Some(name)));
    assert_eq!(write(floats, &21.3.into()).unwrap(), 21.3f32.to_be_bytes());
    for (encoded, value) in [
        (floats, 21.300_000_1.into()),
        (shorts, 40_000.into()),
        (floats, "four".to_owned().into()),
    ] {
        assert_eq!(write(encoded, &value), None, "{value}");
    }
}

#[test]
fn without_automatic_types_a_column_takes_no_other_type_unless_it_is_an_added_string() {
    let [floats, flags, texts] = ["float64", "bool", "string"].map(|name| column(ValueType::Float64, Some(name)));
    assert_eq!((write(floats, &"1.10".into()), write(flags, &1.5.into())), (None, None));
    assert_eq!(write(ValueType::String.into(), &1.5.into()), None);
    let stored = write(texts, &1.5.into()).unwrap();
    assert_eq!(read(texts, &stored), Value::String("1.5".into()));
    assert_eq!(read(floats, &stored), Value::Float64(1.5));
    let inferred = with_added(ValueType::Float64, Some(ValueType::String.into()), true);
    assert_eq!(read(inferred, &stored), Value::Float64(1.5));
}

#[test]
fn text_is_a_number_in_a_numeric_column_if_it_spells_one() {
    let [floats, texts] = ["float64", "string"].map(|name| column(ValueType::Float64, Some(name)));
    let reread = |text: &str| read(floats, &write(texts, &text.into()).unwrap());
    assert_eq!([reread("980.50"), reread("-7")], [980.5.into(), (-7.0).into()]);
    for text in [
        "007",
        "warming up",
        "9007199254740993",
        "100000000000000000001",
        "inf",
        "",
    ] {
        assert_eq!(reread(text), text.to_owned().into());
    }
}

#[test]
fn a_column_that_becomes_int64_keeps_its_floats() {
    let integers = column(ValueType::Float64, Some("int64"));
    assert_eq!(read(integers, &10f64.to_be_bytes()), Value::Int64(10));
    for inexact in [10.5, 2f64.powi(63), f64::INFINITY] {
        assert_eq!(read(integers, &inexact.to_be_bytes()), Value::Float64(inexact));
        assert_eq!(write(integers, &inexact.into()), None);
    }
    assert_eq!(write(integers, &5.0.into()), write(integers, &5.into()));
}

/// INV-53.
#[test]
fn merging_types_is_commutative_associative_and_idempotent() {
    let names = [
        "bytes",
        "string",
        "bool+string",
        "int64",
        "int16",
        "float64+bool",
        "float32",
    ];
    let parse = |name: &&str| {
        [0, 1].map(|changes| AddedType {
            changes,
            ..name.parse().unwrap()
        })
    };
    let all: Vec<AddedType> = names.iter().flat_map(parse).collect();
    for &a in &all {
        assert_eq!(a.merge(a), a);
        for &b in &all {
            assert_eq!(a.merge(b), b.merge(a));
            assert!(all.iter().all(|&c| a.merge(b).merge(c) == a.merge(b.merge(c))));
        }
    }
    assert_eq!(all[2].merge(all[10]).to_string(), "float64+bool+string");
}

#[test]
fn one_row_leaves_room_for_the_fleet_and_the_fleet_for_the_operator() {
    let mut room = Room::of(&ColumnTypes::default(), [].into_iter());
    let mut fill = |claim| std::iter::repeat(()).take_while(|()| room.take(b"q", claim)).count();
    let claims = [
        Claim::OneRowWithFamilyType,
        Claim::OneRow,
        Claim::Fleet,
        Claim::Operator,
    ];
    assert_eq!(claims.map(&mut fill), [512, 256, 128, 128]);
}
