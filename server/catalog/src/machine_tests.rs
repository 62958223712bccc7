//! Tests of the state machine's contract: replicas converge despite restarts and snapshots, and the durable index is
//! accurate.

use super::*;
use crate::access::AccessChange;
use crate::command::{BootstrapConfig, Command, Envelope, LinkChange};
use crate::families::spec::FamilySpec;
use crate::record::PeerRecord;
use crate::request_id::RequestId;
use crate::{MemberRole, NewTable, RoundMember, RoundPlan, RoundStep};
use proptest::prelude::*;
use std::collections::BTreeSet;
use tidemark_base::{NodeId, Reason, RegionId, TableId, TabletId};
use tidemark_consensus::LogPosition;

fn identity() -> Identity {
    Identity {
        cluster: "c".into(),
        region_name: "east".into(),
        region: RegionId(1),
    }
}

fn entry(index: u64, payload: Payload) -> Entry {
    let position = LogPosition {
        term: 1,
        leader: NodeId(1),
        index,
    };
    Entry { position, payload }
}

fn envelope(request: u8, command: Command) -> Envelope {
    let bootstrap = matches!(command, Command::Bootstrap { .. }).then(|| BootstrapConfig {
        identity: identity(),
        seeds: vec![NodeId(1)],
        version: Default::default(),
    });
    Envelope {
        request: RequestId([request; 16]),
        now_ms: 5,
        bootstrap,
        command,
    }
}

/// A log: membership, bootstrap, node 1, then the commands.
fn log(commands: Vec<(u8, Command)>) -> Vec<Entry> {
    let first = [
        (
            250,
            Command::Bootstrap {
                cluster_id: "id".into(),
            },
        ),
        (251, register(1, "a")),
    ];
    let payloads = std::iter::once(Payload::Membership(Bytes::from_static(b"members"))).chain(
        first
            .into_iter()
            .chain(commands)
            .map(|(request, command)| Payload::Command(codec::encode_envelope(&envelope(request, command)))),
    );
    payloads
        .enumerate()
        .map(|(at, payload)| entry(at as u64, payload))
        .collect()
}

fn register(id: u64, zone: &str) -> Command {
    Command::RegisterNode {
        id: NodeId(id),
        address: format!("h:{id}"),
        zone: zone.into(),
        version: "1".into(),
        now_ms: 1,
        incarnation: String::new(),
        supported: Default::default(),
    }
}

fn content(machine: &Machine) -> (AppliedState, CatalogState) {
    (machine.applied.clone(), machine.state.clone())
}

fn spec() -> impl Strategy<Value = FamilySpec> {
    let limits = (proptest::option::of(1_000i64..9_999), proptest::option::of(0u32..4));
    (prop_oneof!["m", "s", "t"], limits).prop_map(|(name, (ttl_micros, max_versions))| FamilySpec {
        ttl_micros,
        max_versions,
        ..FamilySpec::new(name)
    })
}

fn command() -> impl Strategy<Value = Command> {
    let table = || prop_oneof!["t", "u"];
    let peer = || prop_oneof!["west", "south"];
    let specs = || proptest::collection::vec(spec(), 0..3);
    let create = (
        table(),
        specs(),
        proptest::collection::btree_set("[a-z]{1,2}", 0..4),
        any::<[u8; 16]>(),
        any::<bool>(),
    );
    let create = create.prop_map(|(name, families, splits, id, if_not_exists)| Command::CreateTable {
        request_id: RequestId(id),
        name,
        families,
        split_at: splits.into_iter().map(Bytes::from).collect(),
        max_future_micros: None,
        precision: None,
        if_not_exists,
        is_restore: false,
        settings: Default::default(),
    });
    let alter = (
        table(),
        specs(),
        specs(),
        proptest::collection::vec(prop_oneof!["m", "s"], 0..2),
    );
    let alter = alter.prop_map(|(name, add, set, drop)| Command::AlterTable {
        request_id: RequestId([0; 16]),
        name,
        add,
        set: set.into_iter().map(Into::into).collect(),
        drop,
        max_future_micros: None,
        precision: None,
        max_rpo: Default::default(),
        history_micros: None,
        changes_micros: None,
        is_local: None,
        rollup: None,
        restore: None,
    });
    let merge = (1u64..3, spec(), 0u32..3).prop_map(|(table, spec, generation)| {
        let mut families = crate::TableFamilies::default();
        families.next_generations.insert(spec.name.clone(), generation);
        crate::operation::family::add(&mut families, "t", &spec).unwrap();
        Command::MergeFamilies {
            table: TableId(table),
            families,
            mode: crate::MergeMode::Override,
        }
    });
    let change = prop_oneof![
        (1u64..5).prop_map(|link| LinkChange::Expire { link }),
        (1u64..5).prop_map(|link| LinkChange::MarkIncomplete { link }),
        Just(LinkChange::Pause),
        Just(LinkChange::Resume),
        Just(LinkChange::Remove),
    ];
    let step = prop_oneof![
        Just(RoundStep::Copy(Default::default())),
        Just(RoundStep::Copied),
        Just(RoundStep::Done)
    ];
    prop_oneof![
        3 => create,
        12 => topology_command(),
        3 => alter,
        1 => merge,
        1 => table().prop_map(|name| Command::DropTable { name }),
        1 => (1u64..4, 0u64..3).prop_map(|(id, process)| Command::SaveBookmark { table: tidemark_base::TableId(id), process }),
        1 => (1u64..6, "[ab]").prop_map(|(id, zone)| register(id, &zone)),
        2 => (peer(), 1u16..4).prop_map(|(name, region)| Command::PutPeer(PeerRecord {
            name,
            region: RegionId(region),
            addresses: vec!["h:1".into()],
            cluster_id: None,
        })),
        1 => peer().prop_map(|name| Command::RemovePeer { name }),
        4 => (table(), peer(), change).prop_map(|(table, peer, change)| Command::SetLink { table, peer, change }),
        4 => (table(), peer(), 1u16..4, "[xy]", 1u64..5)
            .prop_map(|(table, peer, region, cluster_id, round)| join(table, peer, region, cluster_id, round)),
        3 => (1u64..3, 1u64..5, step).prop_map(|(table, round, step)| Command::AdvanceRound {
            table: TableId(table),
            round,
            step,
        }),
        2 => ownership_command(),
        1 => prop_oneof![
            Just(Command::Barrier),
            Just(Command::ConfirmMove),
            (0u8..3).prop_map(|byte| Command::ChangeAccess(AccessChange::RevokeCertificate([byte; 32]))),
            "[xy]".prop_map(|cluster_id| Command::Detach { cluster_id }),
        ],
    ]
}

fn ownership_command() -> impl Strategy<Value = Command> {
    use crate::OwnershipChange;
    let (epoch, mode) = (0x1_0001, tidemark_base::ReplicationMode::ActivePassive);
    let change = prop_oneof![
        Just(OwnershipChange::Failover { epoch }),
        Just(OwnershipChange::SetMode { epoch, mode }),
        any::<bool>().prop_map(move |drill| OwnershipChange::SetFailback { epoch, drill }),
        (1u64..6).prop_map(|revision| OwnershipChange::AbortSwitchover { revision }),
    ];
    ((1u64..3).prop_map(TableId), change).prop_map(|(table, change)| Command::ChangeOwnership { table, change })
}

fn topology_command() -> impl Strategy<Value = Command> {
    use crate::{NodeChange, NodeLiveness, NodeState, TabletChange};
    let node = || (1u64..6).prop_map(tidemark_base::NodeId);
    let of_node = prop_oneof![
        Just(NodeChange::SetState(NodeState::Decommissioning)),
        Just(NodeChange::SetLiveness(NodeLiveness::Down)),
        Just(NodeChange::Remove),
    ];
    let of_tablet = prop_oneof![
        2 => proptest::collection::vec(node(), 0..4).prop_map(TabletChange::Move),
        1 => node().prop_map(TabletChange::Reseed),
        3 => "[a-z]".prop_map(|at| TabletChange::Split { at: at.into(), tablets_max: None }),
        4 => Just(TabletChange::Finish),
        1 => Just(TabletChange::Forget),
    ];
    let change_tablet = |(tablet, revision, change)| Command::ChangeTablet {
        tablet: TabletId(tablet),
        revision,
        change,
    };
    prop_oneof![
        1 => (node(), of_node).prop_map(|(node, change)| Command::ChangeNode { node, change }),
        5 => (2u64..5, 0u64..2, of_tablet).prop_map(change_tablet),
    ]
}

fn join(table: String, peer: String, region: u16, cluster_id: String, round: u64) -> Command {
    let member = |name, region, cluster_id| RoundMember {
        name,
        region: RegionId(region),
        cluster_id,
        role: MemberRole::Joining,
        found: Default::default(),
        unlinks_first: false,
        kept: Default::default(),
    };
    let here = member(identity().region_name, 1, "id".into());
    let plan = RoundPlan {
        history: "h".into(),
        signing_key: None,
        resync: round.is_multiple_of(2),
        keeps_history: false,
        is_forced: false,
        request: None,
        ownership: crate::Ownership::default()
            .next(RegionId(1), Default::default(), (RegionId(1), "east"), false)
            .ok(),
        members: vec![here, member(peer, region, cluster_id)],
    };
    let create = Some(NewTable {
        families: Default::default(),
        split_at: Vec::new(),
    });
    Command::JoinRound {
        table,
        round,
        plan: Box::new(plan),
        create,
    }
}

/// Checks the invariants of a state.
fn check(state: &CatalogState, seen: &mut BTreeSet<TabletId>) {
    let view = &state.view;
    for table in view.tables.values() {
        assert_eq!(view.table(&table.name), Some(table));
        assert_eq!(view.schema(table.id).as_deref(), Some(&table.schema(RegionId(1))));
        let tablets: Vec<_> = view.tablets_of(table.id).collect();
        assert!(tablets[0].range.start.is_empty() && tablets[tablets.len() - 1].range.end.is_none());
        for pair in tablets.windows(2) {
            assert_eq!(
                pair[0].range.end.as_ref(),
                Some(&pair[1].range.start),
                "every row exactly once"
            );
        }
        for tablet in &tablets {
            assert_eq!(view.route(table.id, &tablet.range.start), Some(*tablet));
            assert!(!tablet.replicas.is_empty() && tablet.replicas.iter().all(|node| view.nodes.contains_key(node)));
        }
        let ids: BTreeSet<_> = table.families.iter().map(|family| family.settings.id).collect();
        assert_eq!(ids.len(), table.families.len());
        assert!(
            table
                .families
                .iter()
                .all(|f| f.generation < table.next_generations[&f.settings.name])
        );
        assert!(table.links.keys().all(|peer| view.peers.contains_key(peer)));
    }
    let covered: usize = view.tables.keys().map(|table| view.tablets_of(*table).count()).sum();
    assert_eq!(covered, view.tablets.len());
    seen.extend(view.tablets.keys());
    assert!(
        seen.iter()
            .all(|id| (view.tablets.contains_key(id) || view.retired.contains_key(id)) != view.is_dropped(*id))
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    /// One replica applies entry by entry. The other applies batches, and after each one crashes, flushes and crashes,
    /// or is replaced by a new replica that installs its checkpoint.
    #[test]
    fn replicas_converge_despite_crashes_and_snapshots(
        commands in proptest::collection::vec((0u8..40, command()), 1..60),
        runs in proptest::collection::vec((1usize..12, 0u8..4), 1..20),
    ) {
        let home = tempfile::tempdir().unwrap();
        let log = log(commands);
        let mut steady = Machine::open(&home.path().join("steady"), &identity(), Arc::default()).unwrap();
        let (mut responses, mut seen) = (Vec::new(), BTreeSet::new());
        for entry in &log {
            responses.extend(steady.apply(vec![entry.clone()]).unwrap());
            check(&steady.state, &mut seen);
        }
        let mut dir = home.path().join("faulty");
        let mut faulty = Machine::open(&dir, &identity(), Arc::default()).unwrap();
        let mut runs = runs.into_iter().enumerate();
        loop {
            let next = faulty.applied().unwrap().position.map_or(0, |p| p.index as usize + 1);
            let (turn, (length, fault)) = runs.next().unwrap_or((usize::MAX, (log.len(), 9)));
            let run = log[next..].iter().take(length).cloned().collect::<Vec<_>>();
            let expected = &responses[next..next + run.len()];
            prop_assert_eq!(&faulty.apply(run).unwrap()[..], expected);
            if fault == 1 || fault == 2 {
                if fault == 2 {
                    faulty.request_flush();
                }
                let (durable, view) = (faulty.durable_index(), faulty.published().view());
                faulty = Machine::open(&dir, &identity(), Arc::default()).unwrap();
                prop_assert_eq!(faulty.published().view(), view, "INV-94");
                prop_assert_eq!(faulty.applied().unwrap().position.map_or(0, |p| p.index), durable);
            } else if fault == 3 {
                let checkpoint = home.path().join(format!("checkpoint-{turn}"));
                let promised = faulty.checkpoint()(&checkpoint).unwrap();
                dir = home.path().join(format!("replacement-{turn}"));
                let mut replacement = Machine::open(&dir, &identity(), Arc::default()).unwrap();
                prop_assert_eq!(replacement.install(&checkpoint).unwrap(), promised);
                let view = replacement.published().view();
                prop_assert_eq!(&*view, &faulty.state.view);
                faulty = replacement;
            }
            if turn == usize::MAX {
                break;
            }
        }
        prop_assert_eq!(content(&steady), content(&faulty));
        let view = steady.published().view();
        prop_assert_eq!(&*view, &faulty.state.view);
    }
}

/// Every request for a dropped table may cause a barrier.
#[test]
fn barriers_do_not_trigger_a_flush() {
    let home = tempfile::tempdir().unwrap();
    let mut machine = Machine::open(home.path(), &identity(), Arc::default()).unwrap();
    let barriers = (0..=u8::MAX).map(|request| (request, Command::Barrier)).collect();
    let log = log(barriers);
    machine.apply(log[..3].to_vec()).unwrap();
    machine.apply(log[3..].to_vec()).unwrap();
    assert_eq!(machine.durable_index(), 2);
}

/// The next entry, even a barrier, makes up for a flush that the disk has rejected.
#[test]
fn a_view_that_was_not_flushed_is_published_and_flushed_later() {
    let home = tempfile::tempdir().unwrap();
    let (dir, away) = (home.path().join("catalog"), home.path().join("away"));
    let mut machine = Machine::open(&dir, &identity(), Arc::default()).unwrap();
    let revoke = Command::ChangeAccess(AccessChange::RevokeCertificate([9; 32]));
    let log = log(vec![(1, revoke), (2, Command::Barrier)]);
    std::fs::rename(&dir, &away).unwrap();
    machine.apply(log[..4].to_vec()).unwrap();
    let view = machine.published().view();
    assert!(view.access.is_certificate_revoked(&[9; 32], false) && machine.durable_index() == 0);
    std::fs::rename(&away, &dir).unwrap();
    machine.apply(log[4..].to_vec()).unwrap();
    assert_eq!(
        Machine::open(&dir, &identity(), Arc::default())
            .unwrap()
            .published()
            .view(),
        view
    );
}

#[test]
fn another_clusters_state_is_rejected() {
    let home = tempfile::tempdir().unwrap();
    let mut machine = Machine::open(home.path(), &identity(), Arc::default()).unwrap();
    machine.apply(log(Vec::new())).unwrap();
    machine.request_flush();
    let other = Identity {
        region: RegionId(2),
        ..identity()
    };
    let error = Machine::open(home.path(), &other, Arc::default())
        .map(|_| ())
        .unwrap_err();
    assert_eq!(error.reason(), Reason::WrongCluster);
    assert!(error.to_string().contains("catalog.json"), "{error}");
    let checkpoint = home.path().join("checkpoint");
    machine.checkpoint()(&checkpoint).unwrap();
    let mut foreign = Machine::open(&home.path().join("foreign"), &other, Arc::default()).unwrap();
    assert!(foreign.install(&checkpoint).is_err());
    assert!(
        foreign.apply(log(Vec::new())).is_err(),
        "bootstrapped with a different region than configured"
    );
}

#[test]
fn an_unreadable_command_stops_the_replica() {
    let home = tempfile::tempdir().unwrap();
    let mut machine = Machine::open(home.path(), &identity(), Arc::default()).unwrap();
    let fault = machine.apply(vec![entry(0, Payload::Command(Bytes::from_static(b"{}")))]);
    assert!(fault.unwrap_err().to_string().contains("cannot decode"));
}

#[test]
fn a_corrupt_state_file_is_rejected_by_name() {
    let home = tempfile::tempdir().unwrap();
    let mut machine = Machine::open(home.path(), &identity(), Arc::default()).unwrap();
    machine.apply(log(Vec::new())).unwrap();
    machine.request_flush();
    let path = store::path(home.path());
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 4;
    std::fs::write(&path, bytes).unwrap();
    let error = Machine::open(home.path(), &identity(), Arc::default())
        .map(|_| ())
        .unwrap_err();
    assert_eq!(error.kind(), tidemark_base::ErrorKind::Corruption);
    assert!(error.object_name().ends_with("catalog.json"), "{error}");
}

#[test]
fn an_uncertain_write_poisons_and_a_rejected_one_does_not() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("catalog");
    let mut machine = Machine::open(&dir, &identity(), Arc::default()).unwrap();
    let log = log(vec![(1, Command::Barrier)]);
    machine.apply(log[..2].to_vec()).unwrap();
    // Without the directory the new file cannot be written, and the old state is untouched.
    std::fs::rename(&dir, home.path().join("away")).unwrap();
    machine.request_flush();
    assert_eq!(machine.durable_index(), 1);
    machine.apply(log[2..3].to_vec()).unwrap();
    // A directory at the file's path makes the rename fail, which always counts as uncertain.
    std::fs::create_dir_all(store::path(&dir).join("x")).unwrap();
    machine.request_flush();
    assert_eq!(machine.durable_index(), 1);
    assert!(machine.apply(log[3..].to_vec()).is_err());
}

#[test]
fn a_failed_checkpoint_or_install_changes_nothing_and_can_be_retried() {
    let home = tempfile::tempdir().unwrap();
    let dir = home.path().join("catalog");
    let mut machine = Machine::open(&dir, &identity(), Arc::default()).unwrap();
    let log = log(vec![(1, Command::Barrier)]);
    machine.apply(log[..2].to_vec()).unwrap();
    // A directory that cannot be created, as on a full disk.
    let nowhere = home.path().join("no/such/checkpoint");
    assert!(matches!(
        machine.checkpoint()(&nowhere),
        Err(CheckpointError::Retryable(_))
    ));
    machine.apply(log[2..3].to_vec()).unwrap();
    let checkpoint = home.path().join("checkpoint");
    let promised = machine.checkpoint()(&checkpoint).unwrap();

    let other = home.path().join("other");
    let mut follower = Machine::open(&other, &identity(), Arc::default()).unwrap();
    let away = home.path().join("away");
    std::fs::rename(&other, &away).unwrap();
    assert!(matches!(
        follower.install(&checkpoint),
        Err(CheckpointError::Retryable(_))
    ));
    assert_eq!(follower.applied().unwrap(), AppliedState::default());
    std::fs::rename(&away, &other).unwrap();
    assert_eq!(follower.install(&checkpoint).unwrap(), promised);
    follower.apply(log[3..].to_vec()).unwrap();
    // An uncertain replacement is a fault.
    std::fs::remove_file(store::path(&other)).unwrap();
    std::fs::create_dir_all(store::path(&other).join("x")).unwrap();
    assert!(matches!(follower.install(&checkpoint), Err(CheckpointError::Fault(_))));
}
