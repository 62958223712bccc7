//! Tests of the schema encoding and of expiry.

use super::*;
use proptest::prelude::*;

fn sample() -> TableSchema {
    let mut m = FamilySettings::new("m", 0);
    m.ttl_micros = Some(5);
    m.max_versions = Some(9);
    TableSchema {
        peers: vec![RegionId(2), RegionId(3)],
        links: BTreeMap::from([(RegionId(2), 7)]),
        families: vec![m, series()],
        sync: Some(SyncRound {
            id: 9,
            coordinator: true,
        }),
        writer: Some(Writer {
            mode: ReplicationMode::ActivePassive,
            owner: RegionId(2),
            owner_name: "west".to_owned(),
            epoch: 0x3_0001,
            fenced: true,
            late_below: 0x2_0001,
            promoted: 0x2_0001,
        }),
        throttle_rpo_ms: NonZeroU64::new(30_000),
        dropped: sorted(["s", "t", "u"].map(|name| FamilyId::derive(name, 0))),
        ..TableSchema::new(RegionId(1))
    }
}

fn series() -> FamilySettings {
    FamilySettings {
        layout: Layout::Series {
            block_micros: 60_000_000,
        },
        ..FamilySettings::new("s", 1)
    }
}

fn sorted<const N: usize>(mut ids: [FamilyId; N]) -> Vec<FamilyId> {
    ids.sort();
    ids.to_vec()
}

fn encoded_golden() -> TableSchema {
    TableSchema {
        families: vec![FamilySettings::new("m", 1)],
        dropped: vec![FamilyId::derive("m", 0)],
        ..TableSchema::new(RegionId(1))
    }
}

/// The worked example of the module documentation.
#[test]
fn golden() {
    let head = [
        0x53, 6, 1, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0x00, 0x60, 0xd7, 0x1d, 0x14, 0, 0, 0, 0,
    ];
    let family = [1, 0x10, 0x67, 0xcb, 0xae, 1, 0x6d, 0, 1];
    let dropped = [1, 0x59, 0xa6, 0xd0, 0xf9, 0, 0, 0];
    let bytes = [&head[..], &family, &dropped].concat();
    assert_eq!(encoded_golden().encode(), bytes, "{:02x?}", encoded_golden().encode());
    assert_eq!(TableSchema::decode(&bytes), Ok(encoded_golden()));
    for format in [5, 7] {
        let mut other = bytes.clone();
        other[1] = format;
        assert!(TableSchema::decode(&other).is_err());
    }
}

#[test]
fn families_are_live_dropped_or_unknown() {
    let schema = encoded_golden();
    let [live, dropped, unknown] = [1, 0, 2].map(|generation| FamilyId::derive("m", generation));
    assert_eq!(
        [live, dropped, unknown].map(|id| schema.is_dropped(id)),
        [false, true, false]
    );
    assert_eq!(
        [live, dropped, unknown].map(|id| schema.is_unknown(id)),
        [false, false, true]
    );
    let twice = TableSchema {
        dropped: vec![live],
        ..encoded_golden()
    };
    assert!(
        TableSchema::decode(&twice.encode()).is_err(),
        "a family cannot be both live and dropped"
    );
}

#[test]
fn dropped_families_are_limited() {
    let with = |n: usize| TableSchema {
        dropped: (1..=n as u32).map(FamilyId).collect(),
        ..TableSchema::new(RegionId(1))
    };
    for (n, good) in [
        (limits::DROPPED_FAMILIES_MAX - 1, true),
        (limits::DROPPED_FAMILIES_MAX, true),
        (limits::DROPPED_FAMILIES_MAX + 1, false),
    ] {
        assert_eq!(TableSchema::decode(&with(n).encode()).is_ok(), good, "{n}");
    }
}

/// Two peers, the second added by revision 7.
#[test]
fn links_have_the_documented_bytes() {
    let schema = TableSchema {
        peers: vec![RegionId(2), RegionId(3)],
        links: BTreeMap::from([(RegionId(3), 7)]),
        ..TableSchema::new(RegionId(1))
    };
    let peers = [2, 2, 0, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 7, 0, 0, 0, 0, 0, 0, 0];
    let bytes = schema.encode();
    assert_eq!(bytes[24..], [&peers[..], &[0; 5]].concat());
    assert_eq!(
        [2, 3, 4].map(|peer| schema.link(RegionId(peer))),
        [Some(0), Some(7), None]
    );
}

/// The series flag and the time block length.
#[test]
fn series_families_have_the_documented_bytes() {
    let mut out = Vec::new();
    encode_family(&mut out, &series());
    let expected = [4, 0, 0x87, 0x93, 3, 0, 0, 0, 0, 1];
    assert_eq!(out[6..], expected, "{:02x?}", &out[6..]);
    assert_eq!(decode_family(&mut Reader::new(&out)), Ok(series()));
    out[6] = 8;
    assert!(decode_family(&mut Reader::new(&out)).is_err(), "unknown flag");
    out[6] = 4;
    out[7..15].fill(0);
    assert!(decode_family(&mut Reader::new(&out)).is_err(), "no length");
}

#[test]
fn round_trip() {
    assert_eq!(TableSchema::decode(&sample().encode()), Ok(sample()));
}

#[test]
fn a_cell_expires_when_its_ttl_has_passed() {
    let mut f = FamilySettings::new("m", 0);
    assert!(!f.expired(0, i64::MAX));
    f.ttl_micros = Some(100);
    assert!(f.expired(900, 1_000) && !f.expired(901, 1_000) && !f.expired(i64::MAX, i64::MAX));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200), cut in 0usize..300) {
        let _ = TableSchema::decode(&bytes);
        let good = sample().encode();
        let cut = cut.min(good.len());
        prop_assert_eq!(TableSchema::decode(&good[..cut]).is_ok(), cut == good.len());
    }
}
