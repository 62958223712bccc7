//! Tests of the stored form of a schema.

use super::*;
use std::collections::BTreeMap;
use tidemark_base::RegionId;

fn sample() -> TableSchema {
    let mut types = ColumnTypes::all(ValueType::Float64).with("status", ValueType::String);
    let count = ValueType::Int64.into();
    types.added.insert("count".into(), AddedType { changes: 2, ..count });
    (types.is_automatic, types.is_default_family) = (true, true);
    let limited = FamilySettings {
        ttl_micros: Some(0),
        max_versions: Some(9),
        compression: Compression::None,
        ..FamilySettings::new("m", 0)
    };
    let series = FamilySettings {
        layout: Layout::Series {
            block_micros: 60_000_000,
        },
        compression: Compression::Zstd,
        ..FamilySettings::typed("s", 1, types)
    };
    TableSchema {
        epoch: 0x3_0001,
        peers: vec![RegionId(3), RegionId(2)],
        links: BTreeMap::from([(RegionId(2), 7)]),
        families: vec![limited, series, FamilySettings::new("t", 0)],
        dropped: vec![FamilyId(1), FamilyId(2)],
        sync: Some(SyncRound {
            id: 9,
            coordinator: true,
            keeps_history: false,
        }),
        writer: Some(Writer {
            mode: ReplicationMode::ActivePassive,
            owner: RegionId(2),
            owner_name: "west".to_owned(),
            epoch: 0x3_0001,
            fenced: true,
            late_below: 0x2_0001,
            promoted: 0x1_0001,
        }),
        throttle_rpo_ms: NonZeroU64::new(30_000),
        ..TableSchema::new(RegionId(1))
    }
}

#[test]
fn a_schema_round_trips() {
    let coarse = TableSchema {
        precision: Precision::Milliseconds,
        ..sample()
    };
    for schema in [sample(), coarse, TableSchema::new(RegionId(1))] {
        assert_eq!(decode(&encode(&schema)), Ok(schema));
    }
}

#[test]
fn value_types_have_the_numbers_of_the_definition() {
    for code in 0..10 {
        let ours = load_type(code).map(|known| format!("VALUE_TYPE_{known}").to_uppercase());
        let defined = stored::ValueType::try_from(code).map(|known| known.as_str_name());
        assert_eq!(ours.ok().as_deref(), defined.ok());
    }
}

#[test]
fn an_invalid_schema_is_refused() {
    let changes: [fn(&mut generated::TableSchema); 10] = [
        |schema| *schema = generated::TableSchema::default(),
        |schema| schema.region = 1 << 16,
        |schema| schema.dropped = vec![2, 2],
        |schema| schema.dropped = vec![schema.families[0].id],
        |schema| schema.families[0].name = "n".repeat(limits::NAME_BYTES_MAX + 1),
        |schema| schema.families[0].compression = 3,
        |schema| schema.families[1].block_micros = Some(0),
        |schema| schema.families[1].added[0].value_type = 256,
        |schema| schema.families[1].overrides[0].qualifier = vec![0; limits::QUALIFIER_BYTES_MAX + 1].into(),
        |schema| schema.families[1].overrides = vec![stored::Column::default(); limits::TYPE_OVERRIDES_MAX + 1],
    ];
    for (index, change) in changes.into_iter().enumerate() {
        let mut record: generated::TableSchema = crate::decode(&encode(&sample())).unwrap();
        change(&mut record);
        assert!(decode(&crate::encode(&record)).is_err(), "{index}");
    }
    let field_99 = [0x98, 6, 1];
    assert!(decode(&[&encode(&sample())[..], &field_99].concat()).is_err());
}

#[test]
fn families_are_limited() {
    for extra in [0, 1] {
        let live = TableSchema {
            families: vec![FamilySettings::new("m", 0); limits::FAMILIES_MAX + extra],
            ..sample()
        };
        let dropped = TableSchema {
            dropped: (1..).map(FamilyId).take(limits::DROPPED_FAMILIES_MAX + extra).collect(),
            ..sample()
        };
        for schema in [live, dropped] {
            assert_eq!(decode(&encode(&schema)).is_ok(), extra == 0);
        }
    }
}
