//! Tests of the merge (INV-53), on states that three regions reach by random changes and exchanges.

use super::spec::FamilyChange;
use super::*;
use crate::operation::alter_table::{self, Request};
use proptest::prelude::*;
use tidemark_base::schema::{Compression, Layout};
use tidemark_base::{ColumnTypes, ValueType};

const HOUR: i64 = 3_600_000_000;

#[derive(Clone, Debug)]
enum Step {
    Add(FamilySpec),
    Set(FamilyChange),
    Drop(String),
    MaxFuture(i64),
    Precision(Precision),
    MergeFrom(usize),
}

fn alter(families: &TableFamilies, step: Step, now: Stamp) -> Result<TableFamilies> {
    let (mut add, mut set, mut drop, mut max_future_micros) = (vec![], vec![], vec![], None);
    let mut precision = None;
    match step {
        Step::Add(spec) => add.push(spec),
        Step::Set(change) => set.push(change),
        Step::Drop(name) => drop.push(name),
        Step::MaxFuture(micros) => max_future_micros = Some(micros),
        Step::Precision(new) => precision = Some(new),
        Step::MergeFrom(_) => unreachable!(),
    }
    let request = Request {
        name: "t",
        add: &add,
        set: &set,
        drop: &drop,
        max_future_micros,
        max_rpo: Default::default(),
        precision,
        now,
        history_micros: None,
        changes_micros: None,
        is_local: None,
        rollup: None,
        restore: None,
    };
    alter_table::altered(families.clone(), &request)
}

/// Applies the steps in `region`, whose clock shows `now_ms`.
fn after(families: &TableFamilies, region: u16, now_ms: u64, steps: impl IntoIterator<Item = Step>) -> TableFamilies {
    let now = Stamp::new(now_ms, RegionId(region));
    let apply = |families: TableFamilies, step| alter(&families, step, now).unwrap();
    steps.into_iter().fold(families.clone(), apply)
}

fn created(specs: impl IntoIterator<Item = FamilySpec>) -> TableFamilies {
    after(&TableFamilies::default(), 1, 0, specs.into_iter().map(Step::Add))
}

fn typed(name: &str, value_type: ValueType) -> FamilySpec {
    FamilySpec {
        types: Some(ColumnTypes::all(value_type)),
        ..FamilySpec::new(name)
    }
}

fn set_ttl(hours: i64) -> Step {
    Step::Set(FamilyChange {
        ttl_micros: Some(Some(hours * HOUR)),
        ..FamilyChange::new("m")
    })
}

fn ttl(families: &TableFamilies) -> Option<i64> {
    families.family("m").unwrap().settings.ttl_micros
}

/// Without what may differ between regions.
fn canonical(mut families: TableFamilies) -> TableFamilies {
    families.live.sort_by_key(|family| family.settings.id);
    for family in &mut families.live {
        family.settings.layout = Layout::Cells;
    }
    families
}

fn join(a: &TableFamilies, b: &TableFamilies) -> TableFamilies {
    let merged = a.merge(b);
    assert_eq!(merged.conflicts, []);
    merged.families.check().unwrap();
    canonical(merged.families)
}

fn step() -> impl Strategy<Value = Step> {
    let name = || prop_oneof!["m", "typed"];
    let ttl = || proptest::option::of((1..4i64).prop_map(|hours| hours * HOUR));
    let max = || proptest::option::of(1..4u32);
    let compression = || prop_oneof![Just(Compression::None), Just(Compression::Lz4), Just(Compression::Zstd)];
    let add = (name(), ttl(), max(), compression(), any::<bool>());
    let add = add.prop_map(|(name, ttl_micros, max_versions, compression, is_series)| FamilySpec {
        types: (name == "typed").then(|| ColumnTypes::all(ValueType::Int64)),
        name,
        ttl_micros,
        max_versions,
        compression,
        layout: Some(if is_series {
            Layout::Series { block_micros: HOUR }
        } else {
            Layout::Cells
        }),
    });
    let set = (
        name(),
        proptest::option::of(ttl()),
        proptest::option::of(max()),
        proptest::option::of(compression()),
    );
    let set = set.prop_map(|(name, ttl_micros, max_versions, compression)| FamilyChange {
        ttl_micros,
        max_versions,
        compression,
        ..FamilyChange::new(name)
    });
    let value_type = prop_oneof![Just(ValueType::Bool), Just(ValueType::Float64), Just(ValueType::String)];
    let columns = proptest::collection::vec(("[ab]".prop_map(bytes::Bytes::from), value_type.prop_map_into()), 0..2);
    let retype = (columns, any::<Option<bool>>()).prop_map(|(column_types, auto_types)| FamilyChange {
        column_types,
        auto_types,
        ..FamilyChange::new("typed")
    });
    prop_oneof![
        3 => retype.prop_map(Step::Set),
        3 => add.prop_map(Step::Add),
        4 => set.prop_map(Step::Set),
        1 => name().prop_map(Step::Drop),
        1 => (0..3i64).prop_map(Step::MaxFuture),
        1 => prop_oneof![Just(Precision::Microseconds), Just(Precision::Milliseconds)].prop_map(Step::Precision),
        3 => (0..3usize).prop_map(Step::MergeFrom),
    ]
}

/// The clocks jump both ways and often agree.
fn regions() -> impl Strategy<Value = [TableFamilies; 3]> {
    proptest::collection::vec((0..3usize, 0..5u64, step()), 0..40).prop_map(|steps| {
        let mut all: [TableFamilies; 3] = Default::default();
        for (at, now_ms, step) in steps {
            let now = Stamp::new(now_ms, RegionId(at as u16 + 1));
            all[at] = match step {
                Step::MergeFrom(other) => all[at].merge(&all[other]).families,
                step => alter(&all[at], step, now).unwrap_or_else(|_| all[at].clone()),
            };
        }
        all
    })
}

proptest! {
    #[test]
    fn the_merge_is_commutative_associative_and_idempotent([a, b, c] in regions()) {
        prop_assert_eq!(join(&a, &b), join(&b, &a));
        prop_assert_eq!(join(&join(&a, &b), &c), join(&a, &join(&b, &c)));
        prop_assert_eq!(&a.merge(&a).families, &a);
        let once = a.merge(&b).families;
        let twice = once.merge(&b);
        prop_assert_eq!((&twice.families, twice.changes), (&once, Vec::new()));
        prop_assert_eq!(TableFamilies::decode(&once.encode()).unwrap(), once);
    }

    #[test]
    fn a_change_beats_everything_that_its_region_has_seen([a, b, _] in regions(), step in step()) {
        let seen = a.merge(&b).families;
        if !matches!(step, Step::MergeFrom(_))
            && let Ok(changed) = alter(&seen, step, Stamp::new(0, RegionId(1)))
        {
            prop_assert_eq!(join(&b, &changed), canonical(changed));
        }
    }

    #[test]
    fn overriding_settings_win_in_both_directions([a, b, _] in regions()) {
        let now = Stamp::new(0, RegionId(2));
        let at_b = b.merge(&a.overriding(&b, now)).families;
        // The types of columns are united, like the families.
        let is_setting = |change: &SchemaChange| match change {
            SchemaChange::Columns(_, settings) => !settings.starts_with("type."),
            other => !matches!(other, SchemaChange::Add(_) | SchemaChange::Drop(_)),
        };
        prop_assert!(!a.merge(&at_b).changes.iter().any(is_setting));
        prop_assert_eq!(&at_b.merge(&a.overriding(&at_b, now)).families, &at_b);
    }
}

#[test]
fn concurrent_changes_of_different_settings_both_survive() {
    let start = created([FamilySpec::new("m")]);
    let limit = Step::Set(FamilyChange {
        max_versions: Some(Some(2)),
        ..FamilyChange::new("m")
    });
    let (east, west) = (after(&start, 1, 10, [set_ttl(1)]), after(&start, 2, 20, [limit]));
    let merged = east.merge(&west);
    let settings = &merged.families.live[0].settings;
    assert_eq!((settings.ttl_micros, settings.max_versions), (Some(HOUR), Some(2)));
    assert_eq!(merged.changes[0].to_string(), "set-family m:max-versions=2");
    assert_eq!(ttl(&join(&east, &after(&start, 2, 9, [set_ttl(2)]))), Some(HOUR));
}

#[test]
fn concurrent_creations_take_the_longer_retention_and_keep_their_layouts() {
    let spec = |ttl_micros, max_versions, layout| FamilySpec {
        ttl_micros,
        max_versions,
        layout,
        ..FamilySpec::new("m")
    };
    let series = Layout::Series { block_micros: HOUR };
    let east = created([spec(Some(HOUR), None, Some(series))]);
    let merged = east.merge(&created([spec(Some(2 * HOUR), Some(1), None)]));
    let settings = &merged.families.live[0].settings;
    assert_eq!(
        (settings.ttl_micros, settings.max_versions, settings.layout),
        (Some(2 * HOUR), None, series)
    );
}

#[test]
fn a_drop_beats_a_later_setting_and_a_new_generation_beats_both() {
    let start = created([FamilySpec::new("m")]);
    let dropped = after(&start, 1, 10, [Step::Drop("m".into())]);
    let changed = after(&start, 2, 20, [set_ttl(1)]);
    assert_eq!(join(&changed, &dropped), dropped);
    let again = after(&dropped, 1, 11, [Step::Add(FamilySpec::new("m"))]);
    let merged = changed.merge(&again);
    assert_eq!(merged.families, again);
    assert_eq!(
        merged.changes,
        [SchemaChange::Drop("m".into()), SchemaChange::Add("m".into())]
    );
}

/// Checks INV-33.
#[test]
fn different_types_conflict_until_either_region_drops_the_family() {
    let east = created([typed("m", ValueType::Int64)]);
    let west = created([typed("m", ValueType::Float64), FamilySpec::new("other")]);
    let merged = east.merge(&west);
    assert!(matches!(merged.conflicts[..], [SchemaConflict::Types { .. }]));
    assert_eq!(merged.families.live, [east.live[0].clone(), west.live[1].clone()]);

    let resolved = join(&after(&east, 1, 1, [Step::Drop("m".into())]), &west);
    assert_eq!((resolved.family("m"), resolved.dropped_typed.len()), (None, 2));
}

#[test]
fn a_family_beyond_the_limit_waits_and_holds_nothing_else_back() {
    let others = (1..FAMILIES_MAX).map(|at| FamilySpec::new(format!("f{at}")));
    let full = created(others.chain([FamilySpec::new("m")]));
    let west = created(["m", "new"].map(FamilySpec::new));
    let west = after(&west, 2, 5, [set_ttl(1)]);
    let merged = full.merge(&west);
    assert!(matches!(&merged.conflicts[..], [SchemaConflict::Limit { family, .. }] if family == "new"));
    assert_eq!(ttl(&merged.families), Some(HOUR));
    assert_eq!(merged.families.merge(&west).families, merged.families);

    let with_room = after(&merged.families, 1, 6, [Step::Drop("f1".into())]);
    assert!(join(&with_room, &west).family("new").is_some());
}

#[test]
fn invalid_families_are_rejected() {
    let good = created([typed("m", ValueType::Int64)]);
    let damages: [fn(&mut TableFamilies); 6] = [
        |all| all.live[0].settings.id = FamilyId(1),
        |all| all.live[0].settings.ttl_micros = Some(0),
        |all| all.live.push(all.live[0].clone()),
        |all| all.next_generations.clear(),
        |all| _ = all.next_generations.insert("n".into(), u32::MAX),
        |all| all.max_future_micros = -1,
    ];
    for damage in damages {
        let mut bad = good.clone();
        damage(&mut bad);
        assert!(TableFamilies::decode(&bad.encode()).is_err(), "{bad:?}");
    }
}
