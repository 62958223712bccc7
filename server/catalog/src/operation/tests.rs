//! Tests of each command: its effect, its rejections, and that a rejection changes nothing.

mod access;
mod copy;
mod families;
mod identity;
mod joining;
mod ownership;
mod rounds;
mod settings;
mod types;
mod versions;

use crate::command::{BootstrapConfig, Command, CommandOutput, Envelope, LinkChange};
use crate::families::spec::FamilySpec;
use crate::limits;
use crate::record::Identity;
use crate::record::PeerRecord;
use crate::request_id::RequestId;
use crate::state::CatalogState;
use bytes::Bytes;
use tidemark_base::limits::{FAMILIES_MAX, ROW_BYTES_MAX, TABLETS_AT_CREATE_MAX};
use tidemark_base::schema::Layout;
use tidemark_base::{ErrorKind, FamilyId, NodeId, Reason, RegionId, Result, RowRange, TableId, TabletId};

/// A catalog state with a counter for request ids.
struct Fixture {
    state: CatalogState,
    serial: u128,
}

fn identity(region_name: &str) -> Identity {
    Identity {
        cluster: "c".into(),
        region_name: region_name.into(),
        region: RegionId(1),
    }
}

impl Fixture {
    fn empty() -> Fixture {
        Fixture {
            state: CatalogState::new(&identity("east")),
            serial: 0,
        }
    }

    /// Bootstrapped, three nodes in three zones, peer west.
    fn ready() -> Fixture {
        let mut fixture = Fixture::empty();
        fixture.run(bootstrap()).unwrap();
        for id in 1..=3 {
            fixture.run(register(id, &format!("z{id}"), 10)).unwrap();
        }
        fixture.run(peer("west", 2)).unwrap();
        fixture
    }

    fn run(&mut self, command: Command) -> Result<CommandOutput> {
        self.run_for("east", command)
    }

    /// Runs it under a fresh request id; checks that a rejection changes nothing.
    fn run_for(&mut self, region_name: &str, command: Command) -> Result<CommandOutput> {
        self.serial += 1;
        let config = matches!(command, Command::Bootstrap { .. }).then(|| BootstrapConfig {
            identity: identity(region_name),
            seeds: (1..=3).map(NodeId).collect(),
            version: Default::default(),
        });
        let envelope = Envelope {
            request: RequestId(self.serial.to_be_bytes()),
            now_ms: 1_000 + self.serial as u64,
            bootstrap: config,
            command,
        };
        let before = self.state.clone();
        let response = self.state.execute(&envelope);
        assert_eq!(response.revision, self.state.view.revision);
        if response.outcome.is_err() {
            assert_eq!(self.state, before, "a rejection changed something");
        }
        let again = self.state.clone();
        let retried = self.state.execute(&envelope);
        assert_eq!(self.state, again, "a retry changed something");
        assert_eq!(retried, response);
        response.outcome
    }

    #[track_caller]
    fn rejected(&mut self, command: Command, reason: Reason) {
        let error = self.run(command).expect_err(reason.name());
        assert_eq!(error.reason(), reason, "{error}");
    }

    fn table(&self, name: &str) -> &crate::record::TableRecord {
        self.state.view.table(name).unwrap()
    }
}

fn bootstrap() -> Command {
    Command::Bootstrap {
        cluster_id: "id".into(),
    }
}

fn register(id: u64, zone: &str, now_ms: u64) -> Command {
    Command::RegisterNode {
        id: NodeId(id),
        address: format!("10.0.0.{id}:7400"),
        zone: zone.into(),
        version: "0.1.0".into(),
        now_ms,
        incarnation: String::new(),
        supported: Default::default(),
    }
}

fn peer(name: &str, region: u16) -> Command {
    Command::PutPeer(PeerRecord {
        name: name.into(),
        region: RegionId(region),
        addresses: vec!["10.1.0.1:7400".into()],
        cluster_id: None,
    })
}

/// A builder for `Command::CreateTable`, with defaults.
struct Create {
    name: &'static str,
    families: Vec<FamilySpec>,
    split_at: Vec<Bytes>,
    max_future_micros: Option<i64>,
    if_not_exists: bool,
}

impl Create {
    fn new(name: &'static str, families: &[&str]) -> Create {
        Create {
            name,
            families: families.iter().map(|name| FamilySpec::new(*name)).collect(),
            split_at: Vec::new(),
            max_future_micros: None,
            if_not_exists: false,
        }
    }

    fn split(mut self, rows: &[&str]) -> Create {
        self.split_at = rows.iter().map(|row| Bytes::copy_from_slice(row.as_bytes())).collect();
        self
    }

    fn command(self) -> Command {
        Command::CreateTable {
            request_id: RequestId([0; 16]),
            name: self.name.into(),
            families: self.families,
            split_at: self.split_at,
            max_future_micros: self.max_future_micros,
            precision: None,
            if_not_exists: self.if_not_exists,
            is_restore: false,
            settings: Default::default(),
        }
    }
}

#[derive(Default)]
struct Alter {
    add: Vec<FamilySpec>,
    set: Vec<FamilySpec>,
    drop: Vec<&'static str>,
    max_future_micros: Option<i64>,
}

impl Alter {
    fn command(self, name: &str) -> Command {
        Command::AlterTable {
            request_id: RequestId([0; 16]),
            name: name.into(),
            add: self.add,
            set: self.set.into_iter().map(Into::into).collect(),
            drop: self.drop.into_iter().map(str::to_owned).collect(),
            max_future_micros: self.max_future_micros,
            precision: None,
            max_rpo: Default::default(),
            history_micros: None,
            changes_micros: None,
            is_local: None,
            rollup: None,
            restore: None,
        }
    }
}

fn drop_family(name: &'static str) -> Alter {
    Alter {
        drop: vec![name],
        ..Alter::default()
    }
}

fn add_family(name: &str) -> Alter {
    Alter {
        add: vec![FamilySpec::new(name)],
        ..Alter::default()
    }
}

fn link(change: LinkChange) -> Command {
    Command::SetLink {
        table: "t".into(),
        peer: "west".into(),
        change,
    }
}

#[test]
fn bootstrap_comes_first_and_counts_once() {
    let mut fixture = Fixture::empty();
    fixture.rejected(register(1, "a", 1), Reason::CatalogNotReady);
    assert_eq!(fixture.run(Command::Barrier), Ok(CommandOutput::Done));
    assert_eq!(fixture.run(bootstrap()), Ok(CommandOutput::Cluster("id".into())));
    let second = fixture.run(Command::Bootstrap {
        cluster_id: "other".into(),
    });
    assert_eq!(second, Ok(CommandOutput::Cluster("id".into())));
    assert_eq!(fixture.state.view.cluster_id.as_deref(), Some("id"));
    assert_eq!(fixture.state.view.revision, 1);
    let error = fixture.run_for("south", bootstrap()).unwrap_err();
    assert_eq!(error.reason(), Reason::WrongCluster);
}

#[test]
fn registration_is_idempotent() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    fixture.run(register(1, "a", 5)).unwrap();
    let revision = fixture.state.view.revision;
    fixture.run(register(1, "a", 9)).unwrap();
    assert_eq!(fixture.state.view.revision, revision, "nothing changed");
    assert_eq!(fixture.state.view.nodes[&NodeId(1)].registered_ms, 5);
    fixture.run(register(1, "b", 9)).unwrap();
    assert_eq!(fixture.state.view.nodes[&NodeId(1)].zone, "b");
    assert_eq!(fixture.state.view.nodes[&NodeId(1)].registered_ms, 9);
    fixture.rejected(register(0, "a", 1), Reason::RequestInvalid);
    fixture.rejected(register(4, "no zone", 1), Reason::RequestInvalid);
    let with = |address: &str, version: &str| Command::RegisterNode {
        id: NodeId(4),
        address: address.into(),
        zone: "a".into(),
        version: version.into(),
        now_ms: 1,
        incarnation: String::new(),
        supported: Default::default(),
    };
    fixture.rejected(with("nowhere", "1"), Reason::RequestInvalid);
    fixture.rejected(
        with("h:1", &"v".repeat(limits::VERSION_BYTES_MAX + 1)),
        Reason::RequestInvalid,
    );
    fixture
        .run(with("h:1", &"v".repeat(limits::VERSION_BYTES_MAX)))
        .unwrap();
}

#[test]
fn a_node_id_belongs_to_one_incarnation() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    let registration = |address: &str, incarnation: &str| Command::RegisterNode {
        id: NodeId(4),
        address: address.into(),
        zone: "a".into(),
        version: "1".into(),
        now_ms: 1,
        incarnation: incarnation.into(),
        supported: Default::default(),
    };
    fixture.run(registration("h:1", "first")).unwrap();
    fixture.run(registration("h:2", "first")).unwrap();
    for other in ["second", ""] {
        fixture.rejected(registration("h:2", other), Reason::NodeIdInUse);
    }
    let record = &fixture.state.view.nodes[&NodeId(4)];
    assert_eq!((record.address.as_str(), record.incarnation.as_str()), ("h:2", "first"));
    let long = "i".repeat(limits::INCARNATION_BYTES_MAX + 1);
    fixture.rejected(registration("h:2", &long), Reason::RequestInvalid);
}

/// Checks INV-32.
#[test]
fn a_table_is_created_with_its_tablets() {
    let mut fixture = Fixture::ready();
    let made = fixture.run(Create::new("t", &["m", "s"]).split(&["g", "p"]).command());
    assert_eq!(made, Ok(CommandOutput::Table(TableId(1))));
    let view = &fixture.state.view;
    let tablets: Vec<_> = view.tablets_of(TableId(1)).collect();
    let ids: Vec<u64> = tablets.iter().map(|tablet| tablet.id.0).collect();
    assert_eq!(ids, [2, 3, 4]);
    let leaders: Vec<u64> = tablets.iter().map(|tablet| tablet.replicas[0].0).collect();
    assert_eq!(leaders, [1, 2, 3]);
    assert!(tablets.iter().all(|tablet| tablet.replicas.len() == 3));
    for (row, id) in [("", 2), ("fz", 2), ("g", 3), ("o", 3), ("p", 4), ("zzz", 4)] {
        assert_eq!(
            view.route(TableId(1), row.as_bytes()).unwrap().id,
            TabletId(id),
            "{row:?}"
        );
    }
    assert_eq!(view.route(TableId(9), b"x"), None);
    let overlapping = view.overlapping(
        TableId(1),
        &RowRange {
            start: "g".into(),
            end: Some("p".into()),
        },
    );
    assert_eq!(overlapping.iter().map(|tablet| tablet.id.0).collect::<Vec<_>>(), [3]);
    assert_eq!(view.overlapping(TableId(1), &RowRange::all()).len(), 3);
    assert_eq!(view.tablets_on(NodeId(2)).count(), 3);
    let schema = view.schema(TableId(1)).unwrap();
    assert_eq!(
        (schema.revision, schema.region, schema.families.len()),
        (1, RegionId(1), 2)
    );
    assert!(schema.peers.is_empty() && schema.family_named("m").is_some());
}

#[test]
fn names_families_and_splits_are_checked() {
    let mut fixture = Fixture::ready();
    fixture.rejected(Create::new("1t", &[]).command(), Reason::RequestInvalid);
    fixture.rejected(Create::new("t", &["a b"]).command(), Reason::RequestInvalid);
    fixture.rejected(Create::new("t", &["m", "m"]).command(), Reason::SchemaInvalid);
    for (splits, ok) in [
        (vec!["b", "a"], false),
        (vec!["a", "a"], false),
        (vec![""], false),
        (vec!["a", "b"], true),
    ] {
        let outcome = fixture.run(Create::new("s", &[]).split(&splits).command());
        assert_eq!(outcome.is_ok(), ok, "{splits:?}");
        assert!(outcome.is_ok() || outcome.unwrap_err().reason() == Reason::RequestInvalid);
    }
    let spec = |ttl, max| FamilySpec {
        ttl_micros: ttl,
        max_versions: max,
        ..FamilySpec::new("m")
    };
    let with = |spec: FamilySpec| {
        Create {
            families: vec![spec],
            ..Create::new("f", &[])
        }
        .command()
    };
    fixture.rejected(with(spec(Some(999), None)), Reason::SchemaInvalid);
    fixture.rejected(with(spec(Some(-1), None)), Reason::SchemaInvalid);
    fixture.rejected(with(spec(None, Some(0))), Reason::SchemaInvalid);
    fixture.run(with(spec(Some(1_000), Some(1)))).unwrap();
    let future = |micros| {
        Create {
            max_future_micros: Some(micros),
            ..Create::new("u", &[])
        }
        .command()
    };
    fixture.rejected(future(-1), Reason::SchemaInvalid);
    fixture.rejected(future(limits::MAX_FUTURE_MICROS_MAX + 1), Reason::SchemaInvalid);
    fixture.run(future(limits::MAX_FUTURE_MICROS_MAX)).unwrap();
}

#[test]
fn limits_at_n_minus_1_n_and_n_plus_1() {
    let mut fixture = Fixture::ready();
    let names: Vec<String> = (0..=FAMILIES_MAX).map(|at| format!("f{at}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    for (count, table, ok) in [
        (FAMILIES_MAX - 1, "a", true),
        (FAMILIES_MAX, "b", true),
        (FAMILIES_MAX + 1, "c", false),
    ] {
        let outcome = fixture.run(Create::new(table, &names[..count]).command());
        assert_eq!(outcome.is_ok(), ok, "{count} families: {outcome:?}");
    }
    fixture.run(add_family("last").command("a")).unwrap();
    fixture.rejected(add_family("more").command("b"), Reason::LimitReached);
    for (count, table, ok) in [
        (TABLETS_AT_CREATE_MAX - 2, "d", true),
        (TABLETS_AT_CREATE_MAX - 1, "e", true),
        (TABLETS_AT_CREATE_MAX, "f", false),
    ] {
        let split_at = (0..count).map(|at| Bytes::from(format!("{at:05}"))).collect();
        let outcome = fixture.run(
            Create {
                split_at,
                ..Create::new(table, &[])
            }
            .command(),
        );
        assert_eq!(outcome.is_ok(), ok, "{count} splits: {outcome:?}");
    }
    for (length, table, ok) in [
        (ROW_BYTES_MAX - 1, "g", true),
        (ROW_BYTES_MAX, "h", true),
        (ROW_BYTES_MAX + 1, "i", false),
    ] {
        let split_at = vec![Bytes::from(vec![b'x'; length])];
        let outcome = fixture.run(
            Create {
                split_at,
                ..Create::new(table, &[])
            }
            .command(),
        );
        assert_eq!(outcome.is_ok(), ok, "{length} bytes: {outcome:?}");
    }
}

#[test]
fn a_table_waits_for_every_seed() {
    let mut fixture = Fixture::empty();
    fixture.run(bootstrap()).unwrap();
    fixture.run(register(1, "a", 1)).unwrap();
    let error = fixture.run(Create::new("t", &[]).command()).unwrap_err();
    assert_eq!(
        (error.kind(), error.reason()),
        (ErrorKind::Unavailable, Reason::CatalogNotReady)
    );
    assert!(error.message().contains("n2, n3"), "{error}");
    fixture.run(register(2, "b", 1)).unwrap();
    fixture.run(register(3, "c", 1)).unwrap();
    fixture.run(Create::new("t", &[]).command()).unwrap();
}

#[test]
fn if_not_exists_requires_an_identical_table() {
    let mut fixture = Fixture::ready();
    let first = fixture.run(Create::new("t", &["m"]).command()).unwrap();
    fixture.rejected(Create::new("t", &["m"]).command(), Reason::TableExists);
    let again = |create: Create| Create {
        if_not_exists: true,
        ..create
    };
    assert_eq!(fixture.run(again(Create::new("t", &["m"])).command()), Ok(first));
    fixture.rejected(again(Create::new("t", &["m", "s"])).command(), Reason::TableMismatch);
    fixture.rejected(again(Create::new("t", &["s"])).command(), Reason::TableMismatch);
}

#[test]
fn a_dropped_family_comes_back_as_another_one() {
    let mut fixture = Fixture::ready();
    fixture.run(Create::new("t", &["m", "s"]).command()).unwrap();
    let old = fixture.table("t").family("m").unwrap().settings.id;
    fixture.run(drop_family("m").command("t")).unwrap();
    assert!(fixture.table("t").family("m").is_none());
    fixture.run(add_family("m").command("t")).unwrap();
    let family = fixture.table("t").family("m").unwrap();
    assert_eq!(family.generation, 1, "a name alone is no family");
    assert_ne!(family.settings.id, old);
    let schema = fixture.table("t").schema(RegionId(1));
    assert_eq!(schema.dropped, [old], "tablets learn what can never come back (R17)");
    assert!(!schema.is_dropped(family.settings.id) && !schema.is_unknown(family.settings.id));
    assert_eq!(fixture.table("t").revision, 3);
    fixture.rejected(add_family("m").command("t"), Reason::InUse);
    fixture.rejected(drop_family("x").command("t"), Reason::FamilyNotFound);
    // Drop and re-create in one request.
    fixture
        .run(
            Alter {
                drop: vec!["m"],
                ..add_family("m")
            }
            .command("t"),
        )
        .unwrap();
    assert_eq!(fixture.table("t").family("m").unwrap().generation, 2);
    let mut dropped = [0, 1].map(|generation| FamilyId::derive("m", generation));
    dropped.sort();
    assert_eq!(fixture.table("t").schema(RegionId(1)).dropped, dropped);
}

/// A series family's storage keys depend on its time block, so the block is bounded and immutable.
#[test]
fn a_layout_is_immutable() {
    let mut fixture = Fixture::ready();
    let family = |layout| FamilySpec {
        layout,
        ..FamilySpec::new("m")
    };
    let series = |block_micros| Some(Layout::Series { block_micros });
    let create = |name: &'static str, layout| {
        Create {
            families: vec![family(layout)],
            ..Create::new(name, &[])
        }
        .command()
    };
    let (least, most) = (limits::SERIES_BLOCK_MICROS_MIN, limits::SERIES_BLOCK_MICROS_MAX);
    for bad in [least - 1, most + 1, 0, i64::MIN] {
        fixture.rejected(create("t", series(bad)), Reason::SchemaInvalid);
    }
    for (name, good) in [("t0", least), ("t1", least + 1), ("t2", most - 1), ("t3", most)] {
        fixture.run(create(name, series(good))).unwrap();
    }
    fixture.run(create("cells", None)).unwrap();
    let set = Alter {
        set: vec![family(None)],
        ..Alter::default()
    };
    fixture.run(set.command("t0")).unwrap();
    assert_eq!(
        Some(fixture.table("t0").family("m").unwrap().settings.layout),
        series(least)
    );
}

#[test]
fn altering_a_family_changes_its_settings() {
    let mut fixture = Fixture::ready();
    let limited = FamilySpec {
        ttl_micros: Some(1_000_000),
        max_versions: Some(1),
        ..FamilySpec::new("m")
    };
    fixture
        .run(
            Create {
                families: vec![limited.clone()],
                ..Create::new("t", &[])
            }
            .command(),
        )
        .unwrap();
    let set = |spec: FamilySpec| Alter {
        set: vec![spec],
        ..Alter::default()
    };
    fixture.run(set(FamilySpec::new("m")).command("t")).unwrap();
    let settings = &fixture.table("t").family("m").unwrap().settings;
    assert_eq!((settings.ttl_micros, settings.max_versions), (None, None));
    let revision = fixture.table("t").revision;
    fixture.run(set(FamilySpec::new("m")).command("t")).unwrap();
    assert_eq!(fixture.table("t").revision, revision, "nothing changed");
    fixture.rejected(Alter::default().command("t"), Reason::RequestInvalid);
    fixture.rejected(set(limited).command("nope"), Reason::TableNotFound);
    fixture.rejected(set(FamilySpec::new("x")).command("t"), Reason::FamilyNotFound);
    let future = Alter {
        max_future_micros: Some(5),
        ..Alter::default()
    };
    fixture.run(future.command("t")).unwrap();
    assert_eq!(fixture.state.view.schema(TableId(1)).unwrap().max_future_micros, 5);
}

#[test]
fn a_rename_needs_an_unused_name_and_can_be_repeated() {
    let mut fixture = Fixture::ready();
    for name in ["t", "u"] {
        fixture.run(Create::new(name, &[]).command()).unwrap();
    }
    let rename = |id, name: &str| Command::RenameTable {
        table: TableId(id),
        name: name.into(),
    };
    fixture.rejected(rename(1, "u"), Reason::TableExists);
    fixture.rejected(rename(3, "v"), Reason::TableNotFound);
    for _ in 0..2 {
        assert_eq!(fixture.run(rename(1, "v")), Ok(CommandOutput::Table(TableId(1))));
    }
    let id_of = |name: &str| fixture.state.view.table(name).map(|table| table.id);
    assert_eq!((id_of("t"), id_of("v")), (None, Some(TableId(1))));
}

/// Checks INV-30.
#[test]
fn ids_are_never_reused() {
    let mut fixture = Fixture::ready();
    fixture.run(Create::new("t", &[]).split(&["m"]).command()).unwrap();
    assert!(!fixture.state.view.is_dropped(TabletId(2)) && !fixture.state.view.is_dropped(TabletId(4)));
    fixture.run(Command::DropTable { name: "t".into() }).unwrap();
    assert!(fixture.state.view.tablets.is_empty());
    assert!(fixture.state.view.is_dropped(TabletId(2)) && fixture.state.view.is_dropped(TabletId(3)));
    assert!(
        !fixture.state.view.is_dropped(TabletId(4)),
        "not known yet is not dropped"
    );
    assert!(
        !fixture.state.view.is_dropped(TabletId(1)),
        "the catalog's own group is no tablet"
    );
    let made = fixture.run(Create::new("t", &[]).command());
    assert_eq!(made, Ok(CommandOutput::Table(TableId(2))));
    assert_eq!(
        fixture.state.view.tablets_of(TableId(2)).next().unwrap().id,
        TabletId(4)
    );
    fixture.run(Command::DropTable { name: "t".into() }).unwrap();
    fixture.rejected(Command::DropTable { name: "t".into() }, Reason::TableNotFound);
}

#[test]
fn unknown_tables_suggest_names() {
    let mut fixture = Fixture::ready();
    for name in ["telemetry", "telemetry.raw", "orders"] {
        fixture.run(Create::new(name, &[]).command()).unwrap();
    }
    let action = |name: &str| {
        fixture
            .state
            .view
            .table_or_error(name)
            .unwrap_err()
            .next_action()
            .to_owned()
    };
    assert!(
        action("telemtry").contains("did you mean telemetry?"),
        "{}",
        action("telemtry")
    );
    assert!(
        action("tele").contains("telemetry, telemetry.raw?"),
        "{}",
        action("tele")
    );
    assert_eq!(action("x"), "list the tables: tidemark table list");
    let long = "x".repeat(10_000);
    assert!(fixture.state.view.table_or_error(&long).unwrap_err().to_string().len() < 400);
}

#[test]
fn peer_names_and_region_ids_are_unique() {
    let mut fixture = Fixture::ready();
    fixture.run(peer("west", 2)).unwrap();
    fixture.rejected(peer("east", 3), Reason::RequestInvalid);
    fixture.rejected(peer("other", 1), Reason::RequestInvalid);
    fixture.rejected(peer("other", 2), Reason::InUse);
    fixture.rejected(peer("other", 0), Reason::RequestInvalid);
    fixture.rejected(peer("other", RegionId::REPAIR.0), Reason::RequestInvalid);
    fixture.rejected(peer("no name", 3), Reason::RequestInvalid);
    let with = |addresses: Vec<String>| {
        Command::PutPeer(PeerRecord {
            name: "west".into(),
            region: RegionId(2),
            addresses,
            cluster_id: None,
        })
    };
    fixture.rejected(with(vec![]), Reason::RequestInvalid);
    fixture.rejected(
        with(vec!["a:1".into(); limits::PEER_ADDRESSES_MAX + 1]),
        Reason::RequestInvalid,
    );
    fixture.rejected(with(vec!["a".into()]), Reason::RequestInvalid);
    fixture.run(with(vec!["a:1".into(), "b:1".into()])).unwrap();
    assert_eq!(fixture.state.view.peers["west"].addresses.len(), 2);
    fixture.run(peer("west", 5)).unwrap();
    fixture.run(Command::RemovePeer { name: "west".into() }).unwrap();
    fixture.rejected(Command::RemovePeer { name: "west".into() }, Reason::PeerNotFound);
}

#[test]
fn a_linked_table_or_peer_cannot_be_removed() {
    let mut fixture = Fixture::ready();
    fixture.run(Create::new("t", &["m"]).command()).unwrap();
    fixture.link_west();
    fixture.rejected(Command::DropTable { name: "t".into() }, Reason::InUse);
    fixture.rejected(Command::RemovePeer { name: "west".into() }, Reason::InUse);
    fixture.rejected(peer("west", 7), Reason::InUse);
    fixture.run(drop_family("m").command("t")).unwrap();
    fixture.run(link(LinkChange::Remove)).unwrap();
    fixture.run(Command::DropTable { name: "t".into() }).unwrap();
    fixture.run(Command::RemovePeer { name: "west".into() }).unwrap();
}

/// Checks INV-31.
#[test]
fn the_response_cache_is_bounded() {
    let mut fixture = Fixture::ready();
    for turn in 0..limits::REQUESTS_MAX as u64 + 10 {
        fixture
            .run(register(1, if turn % 2 == 0 { "even" } else { "odd" }, 1))
            .unwrap();
    }
    assert_eq!(fixture.state.requests.len(), limits::REQUESTS_MAX);
}

/// INV-140.
#[test]
fn a_stream_of_readers_does_not_stop_the_history_window() {
    let mut fixture = Fixture::ready();
    fixture.run(Create::new("t", &["m"]).command()).unwrap();
    let mut table = fixture.table("t").clone();
    table.history_micros = 60_000_000;
    assert!(!table.needs_hold(100_000, 130_000) && table.needs_hold(100_000, 131_000));
    // Each second, another reader begins at the far end of the window.
    for now_ms in (100_000..1_000_000).step_by(1_000) {
        table.hold(now_ms - 59_000, now_ms);
        assert!(!table.needs_hold(now_ms - 59_000, now_ms + 30_000));
        let earliest = table.history_holds.keys().next().unwrap();
        assert!(table.history_holds.len() <= 16 && now_ms - earliest <= 180_000);
    }
}
