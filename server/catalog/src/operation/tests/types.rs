//! Tests of value types: they are stored, bounded, immutable and part of a family's id (INV-33).

use super::{Alter, Create, Fixture, drop_family};
use crate::command::Command;
use crate::families::spec::FamilySpec;
use crate::record::TableRecord;
use tidemark_base::limits::{SERIES_BLOCK_MICROS_DEFAULT, TYPE_OVERRIDES_BYTES_MAX, TYPE_OVERRIDES_MAX};
use tidemark_base::schema::Layout;
use tidemark_base::{ColumnTypes, FamilyId, Reason, RegionId, ValueType};

fn typed(name: &str, types: ColumnTypes) -> FamilySpec {
    FamilySpec {
        types: Some(types),
        ..FamilySpec::new(name)
    }
}

fn floats() -> ColumnTypes {
    ColumnTypes::all(ValueType::Float64).with("state", ValueType::String)
}

fn create(name: &'static str, families: Vec<FamilySpec>) -> Command {
    let create = Create {
        families,
        if_not_exists: true,
        ..Create::new(name, &[])
    };
    create.command()
}

#[test]
fn types_are_stored_and_never_change() {
    let mut fixture = Fixture::ready();
    let redundant = floats().with("t", ValueType::Float64);
    fixture.run(create("t", vec![typed("m", redundant.clone())])).unwrap();
    fixture.run(create("t", vec![typed("m", floats())])).unwrap();
    fixture.rejected(create("t", vec![FamilySpec::new("m")]), Reason::TableMismatch);
    let set = Alter {
        set: vec![FamilySpec::new("m")],
        ..Alter::default()
    };
    fixture.run(set.command("t")).unwrap();
    let stored: TableRecord = serde_json::from_str(&serde_json::to_string(fixture.table("t")).unwrap()).unwrap();
    assert_eq!(stored.families[0].settings.types, floats());
}

#[test]
fn a_numeric_family_gets_the_series_layout_unless_it_names_one_or_keeps_one_version() {
    let series = Layout::Series {
        block_micros: SERIES_BLOCK_MICROS_DEFAULT,
    };
    let integers = || ColumnTypes::all(ValueType::Int64);
    let cases = [
        (floats(), None, None, series),
        (integers(), Some(2), None, series),
        (integers(), Some(1), None, Layout::Cells),
        (integers(), Some(1), Some(series), series),
        (floats(), None, Some(Layout::Cells), Layout::Cells),
        (
            ColumnTypes::default().with("n", ValueType::Int64),
            None,
            None,
            Layout::Cells,
        ),
    ];
    for (types, max_versions, layout, expected) in cases {
        let spec = |name, layout| FamilySpec {
            max_versions,
            layout,
            ..typed(name, types.clone())
        };
        let mut fixture = Fixture::ready();
        for layout in [layout, layout, Some(expected)] {
            fixture.run(create("t", vec![spec("m", layout)])).unwrap();
        }
        let other = if expected == series { Layout::Cells } else { series };
        fixture.rejected(create("t", vec![spec("m", Some(other))]), Reason::TableMismatch);
        let add = Alter {
            add: vec![spec("n", layout)],
            ..Alter::default()
        };
        fixture.run(add.command("t")).unwrap();
        // Peers get these records, and must not apply the default again.
        let stored: TableRecord = serde_json::from_str(&serde_json::to_string(fixture.table("t")).unwrap()).unwrap();
        let layouts: Vec<_> = stored.families.iter().map(|family| family.spec().layout).collect();
        assert_eq!(layouts, [Some(expected); 2]);
    }
}

#[test]
fn a_family_of_other_types_is_unknown_until_its_region_drops_it() {
    let mut fixture = Fixture::ready();
    fixture.run(create("t", vec![typed("m", floats())])).unwrap();
    let ours = FamilyId::derive_typed("m", 0, &floats());
    let theirs = FamilyId::derive_typed("m", 0, &floats().with("state", ValueType::Int64));
    let schema = fixture.table("t").schema(RegionId(1));
    assert!(schema.family(ours).is_some());
    assert!(schema.is_unknown(theirs) && schema.is_unknown(FamilyId::derive("m", 0)));

    fixture.run(drop_family("m").command("t")).unwrap();
    assert!(fixture.table("t").schema(RegionId(1)).is_dropped(ours));
    let mut families = crate::TableFamilies::default();
    families.dropped_typed.push(theirs);
    let (table, mode) = (fixture.table("t").id, crate::MergeMode::Newest);
    fixture.run(Command::MergeFamilies { table, families, mode }).unwrap();
    assert!(fixture.table("t").schema(RegionId(1)).is_dropped(theirs));
}

#[test]
fn overrides_are_bounded_in_count_and_bytes() {
    let mut fixture = Fixture::ready();
    let family = |name, count: usize, width: usize| {
        let add = |types: ColumnTypes, n| types.with(format!("{n:0width$}"), ValueType::Bool);
        typed(name, (0..count).fold(ColumnTypes::default(), add))
    };
    fixture.rejected(
        create("a", vec![family("m", TYPE_OVERRIDES_MAX + 1, 4)]),
        Reason::SchemaInvalid,
    );
    let full = family(
        "m",
        TYPE_OVERRIDES_MAX,
        TYPE_OVERRIDES_BYTES_MAX / TYPE_OVERRIDES_MAX - 4,
    );
    fixture.rejected(
        create("a", vec![full.clone(), family("n", 1, 1)]),
        Reason::SchemaInvalid,
    );
    fixture.run(create("a", vec![full])).unwrap();
}
