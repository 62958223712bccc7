//! Tests of tagged values (INV-33).

use super::*;
use crate::value::Value;
use proptest::prelude::*;
use strum::IntoEnumIterator;

fn column(initial: ValueType, current: Option<ValueType>) -> ColumnType {
    let types = ColumnTypes {
        added: current
            .map(|current| ("q".into(), current.into()))
            .into_iter()
            .collect(),
        is_automatic: true,
        ..ColumnTypes::all(initial)
    };
    types.column(b"q")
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
        prop::collection::vec(prop_oneof![Just(0xff), Just(0), Just(0x84), Just(4)], 0..10).prop_map(Value::from),
    ]
}

proptest! {
    /// INV-33: whatever the writer's and the reader's schemas say, the reader gets the value or its text.
    #[test]
    fn no_value_is_misread(value in values()) {
        let currents = || ValueType::iter().map(Some).chain([None]);
        for initial in ValueType::iter().skip(1) {
            prop_assert!(write(column(initial, None), &value).is_some());
            for stored in currents().filter_map(|current| write(column(initial, current), &value)) {
                for reader in currents().map(|current| column(initial, current)) {
                    prop_assert!(reader.accepts(&stored));
                    let text = read(reader, &stored).to_string();
                    let is_integer = match value {
                        Value::Int64(number) => text.parse() == Ok(number as f64),
                        Value::Float64(number) => text.parse::<i64>().is_ok_and(|whole| whole as f64 == number),
                        _ => false,
                    };
                    prop_assert!(text == value.to_string() || is_integer, "{text} {reader:?}");
                }
            }
        }
    }
}

#[test]
fn the_worked_example() {
    let open = column(ValueType::Float64, None);
    assert_eq!(write(open, &true.into()).unwrap(), [0xff, 3, 1]);
    assert_eq!(write(open, &"sixsix".into()).unwrap(), b"\xff\x84\0sixsix");
    assert_eq!(write(open, &2.into()).unwrap(), 2f64.to_be_bytes());
}

#[test]
fn a_column_with_a_type_takes_no_other_unless_it_is_an_added_string() {
    let [floats, flags, texts] = [ValueType::Float64, ValueType::Bool, ValueType::String]
        .map(|current| column(ValueType::Float64, Some(current)));
    assert_eq!((write(floats, &"1.10".into()), write(flags, &1.5.into())), (None, None));
    assert_eq!(write(ValueType::String.into(), &1.5.into()), None);
    let stored = write(texts, &1.5.into()).unwrap();
    assert_eq!(read(texts, &stored), Value::String("1.5".into()));
    assert_eq!(read(floats, &stored), Value::Float64(1.5));
}

#[test]
fn a_column_that_becomes_int64_keeps_its_floats() {
    let integers = column(ValueType::Float64, Some(ValueType::Int64));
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
    let all = ValueType::iter().flat_map(|value_type| [0, 1].map(|changes| AddedType { value_type, changes }));
    let all: Vec<AddedType> = all.collect();
    for &a in &all {
        assert_eq!(a.merge(a), a);
        for &b in &all {
            assert_eq!(a.merge(b), b.merge(a));
            assert!(all.iter().all(|&c| a.merge(b).merge(c) == a.merge(b.merge(c))));
        }
    }
}

#[test]
fn automatic_types_leave_room_for_the_operator() {
    let mut room = Room::of(&ColumnTypes::default(), [].into_iter());
    let mut fill = |is_automatic| {
        std::iter::repeat(())
            .take_while(|()| room.take(b"q", is_automatic))
            .count()
    };
    assert_eq!([fill(true), fill(false)], [896, 128]);
}
