//! Tests of the encoding of mutations.

use super::*;
use tidemark_base::{ColumnTypes, FamilyId};

fn family(types: ColumnTypes) -> [FamilyView; 1] {
    [FamilyView {
        id: FamilyId(7),
        name: "m".into(),
        types,
    }]
}

#[test]
fn a_mistyped_put_fails_only_its_own_mutation() {
    let known = family(ColumnTypes::all(ValueType::Float64).with("state", ValueType::String));
    let mut batch = BatchBuilder::default();
    let row = || {
        RowMutation::new("r").put("m", "a", Timestamp::from_micros(5), 2).put(
            "m",
            "state",
            Timestamp::from_micros(5),
            "on",
        )
    };
    row().encode(&known, &mut batch).unwrap();
    for bad in [
        row().put("m", "b", Timestamp::from_micros(5), "21.50000"),
        row().put("m", "state", Timestamp::from_micros(6), 1.5),
    ] {
        let Err(EncodeError::Invalid(error)) = bad.encode(&known, &mut batch) else {
            panic!("{bad:?} was accepted");
        };
        assert_eq!(error.reason(), Reason::TypeMismatch);
    }
    row().encode(&known, &mut batch).unwrap();
    let packed = batch.finish().unwrap();
    assert_eq!(packed.rows_len(), 2);
    let Some(RowRef::Mutation { mut mutations, .. }) = packed.rows().next() else {
        panic!("a row mutation");
    };
    assert!(matches!(mutations.next(), Some(MutationRef::Put { value, .. }) if value == 2f64.to_be_bytes()));
}

#[test]
fn a_row_is_encoded_in_order_and_a_rejected_one_leaves_no_trace() {
    let ids = family(ColumnTypes::default());
    let mut batch = BatchBuilder::default();
    let row = RowMutation::new("r")
        .delete_row(TimestampRange::ALL)
        .put("m", "a", Timestamp::from_micros(5), "x")
        .delete_column("m", "b")
        .put("m", "c", Timestamp::from_micros(6), "yz");
    row.encode(&ids, &mut batch).unwrap();
    assert!(matches!(
        RowMutation::new("r").put("n", "a", Timestamp::from_micros(5), "x").encode(&ids, &mut batch),
        Err(EncodeError::FamilyNotFound(name)) if name == "n"
    ));
    assert!(matches!(
        RowMutation::new("")
            .put("m", "a", Timestamp::from_micros(5), "x")
            .encode(&ids, &mut batch),
        Err(EncodeError::Invalid(_))
    ));
    let packed = batch.finish().unwrap();
    let rows: Vec<RowRef<'_>> = packed.rows().collect();
    assert_eq!(rows.len(), 1);
    let RowRef::Mutation { row, mutations } = &rows[0] else {
        panic!("a row mutation");
    };
    assert_eq!(*row, b"r");
    let last = mutations.clone().last();
    let expected = MutationRef::Put {
        family: FamilyId(7),
        qualifier: b"c",
        timestamp: 6,
        value: b"yz",
    };
    assert_eq!(last, Some(expected));
    assert_eq!(mutations.clone().count(), 4);
}

#[test]
fn a_committed_row_is_given_back_as_it_was_written() {
    let known = family(ColumnTypes::all(ValueType::Float64).with("state", ValueType::String));
    let time = Timestamp::from_micros(5);
    let row = RowMutation::new("r")
        .delete_row(time..)
        .delete_family("m", TimestampRange::ALL)
        .delete_cell("m", "a", time)
        .put("m", "a", time, 2.5)
        .put("m", "state", time, "on");
    let encode = |row: &RowMutation| {
        let mut batch = BatchBuilder::default();
        row.encode(&known, &mut batch).unwrap();
        batch.finish().unwrap()
    };
    let decoded = RowMutation::decode(encode(&row).rows().next().unwrap(), &known).unwrap();
    assert_eq!(encode(&decoded), encode(&row));
    assert_eq!(decoded.puts().float64("m", "a"), Some(2.5));
}
