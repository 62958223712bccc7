//! Tests of the recovery's plan against the catalog's state machine (INV-61).

use super::plan::{Reports, plan};
use super::{Forced, ReplicaReport};
use tidemark_base::{GroupId, NodeId, TabletId};
use tidemark_catalog::testing::CatalogModel;
use tidemark_catalog::{Command, Operation, Recovery, RequestId, TabletChange, TabletRecovery};
use tidemark_consensus::LogPosition;

const T: TabletId = TabletId(2);

fn create(model: &mut CatalogModel, name: &str) {
    let create = Command::CreateTable {
        request_id: RequestId([0; 16]),
        name: name.into(),
        families: Vec::new(),
        split_at: Vec::new(),
        max_future_micros: None,
        precision: None,
        if_not_exists: false,
        is_restore: false,
        settings: Default::default(),
    };
    model.execute(create).unwrap();
}

/// Three nodes, and a table whose one tablet has gone through `changes`.
fn region(changes: &[TabletChange]) -> CatalogModel {
    let mut model = CatalogModel::default();
    for id in 1..=3 {
        let register = Command::RegisterNode {
            id: NodeId(id),
            address: format!("host:{id}"),
            zone: format!("z{id}"),
            version: String::new(),
            now_ms: 0,
            incarnation: String::new(),
            supported: Default::default(),
        };
        model.execute(register).unwrap();
    }
    create(&mut model, "t");
    for (revision, change) in (0..).zip(changes.iter().cloned()) {
        let tablet = T;
        let change = Command::ChangeTablet {
            tablet,
            revision,
            change,
        };
        model.execute(change).unwrap();
    }
    model
}

fn at(term: u64, index: u64) -> Option<LogPosition> {
    let leader = NodeId(3);
    Some(LogPosition { term, leader, index })
}

fn replica(last: Option<LogPosition>, configurations: &[&[u64]]) -> ReplicaReport {
    let voters = |ids: &&[u64]| ids.iter().copied().map(NodeId).collect();
    ReplicaReport {
        term: last.map_or(0, |last| last.term),
        last,
        is_running: true,
        configurations: configurations.iter().map(voters).collect(),
        ..ReplicaReport::default()
    }
}

/// The reports of nodes that each have one replica of [`T`].
fn reports(replicas: impl IntoIterator<Item = (u64, ReplicaReport)>) -> Reports {
    let report = |(node, replica)| (NodeId(node), [(T.group(), replica)].into());
    replicas.into_iter().map(report).collect()
}

/// The group, node and emptiness of each forced group.
fn forced(model: &CatalogModel, reports: &Reports) -> Vec<(u64, u64, bool)> {
    let summary = |forced: &Forced| (forced.group.0, forced.node.0, forced.is_empty);
    plan(model.view(), reports).forced.iter().map(summary).collect()
}

fn recover(model: &mut CatalogModel, catalog: bool, tablets: Vec<TabletRecovery>) {
    let lost = vec![NodeId(2), NodeId(3)];
    let recovery = Recovery { lost, catalog, tablets };
    model.execute(Command::Recover(recovery)).unwrap();
}

fn split() -> TabletChange {
    let (at, tablets_max) = ("m".into(), None);
    TabletChange::Split { at, tablets_max }
}

#[test]
fn only_a_group_without_a_majority_is_forced_and_on_its_greatest_log() {
    let model = region(&[]);
    let old = || replica(at(2, 90), &[&[1, 2, 3]]);
    assert_eq!(forced(&model, &reports([(1, old()), (2, old())])), []);
    assert_eq!(forced(&model, &reports([(1, old())])), [(2, 1, false)]);
    let learner = reports([(1, old()), (4, replica(at(3, 50), &[&[1, 2, 3]]))]);
    assert_eq!(forced(&model, &learner), [(2, 4, false)]);
    assert!(plan(model.view(), &learner).forced[0].term > 3);
    let joint = replica(at(2, 91), &[&[1, 2, 3], &[1, 2, 4]]);
    assert_eq!(forced(&model, &reports([(1, joint), (4, old())])), [(2, 1, false)]);
    let reset = |floor| ReplicaReport {
        floor,
        ..replica(None, &[])
    };
    assert_eq!(forced(&model, &reports([(1, old()), (2, reset(at(2, 90)))])), []);
    let abstaining = reports([(1, old()), (2, reset(at(2, 91)))]);
    assert_eq!(forced(&model, &abstaining), [(2, 1, false)]);
}

#[test]
fn a_replica_that_cannot_start_is_lost_unless_it_is_the_last() {
    let model = region(&[]);
    let intact = || replica(at(2, 90), &[&[1, 2, 3]]);
    let unusable = || ReplicaReport {
        is_unusable: true,
        is_running: false,
        ..replica(at(2, 95), &[])
    };
    assert_eq!(
        forced(&model, &reports([(1, unusable()), (2, intact()), (3, intact())])),
        []
    );
    assert_eq!(
        forced(&model, &reports([(1, unusable()), (2, intact())])),
        [(2, 2, false)]
    );
    let all_present = reports([(1, unusable()), (2, intact()), (3, unusable())]);
    assert_eq!(forced(&model, &all_present), [(2, 2, false)]);
    let hopeless = plan(model.view(), &reports([(1, unusable()), (2, unusable())]));
    assert_eq!((hopeless.forced, hopeless.unusable), (vec![], vec![T]));
}

#[test]
fn a_tablet_without_a_survivor_restarts_empty_also_in_a_repeated_run() {
    let mut model = region(&[]);
    let nothing = |nodes: &[u64]| nodes.iter().map(|node| (NodeId(*node), [].into())).collect::<Reports>();
    assert_eq!(forced(&model, &nothing(&[1, 2])), [], "its founders are starting");
    assert_eq!(forced(&model, &nothing(&[4, 5])), [(2, 4, true)]);
    let founded_alone = reports([(1, replica(at(0, 0), &[&[1, 2, 3]]))]);
    assert_eq!(forced(&model, &founded_alone), [(2, 1, true)]);
    let (tablet, node) = (T, NodeId(5));
    recover(&mut model, false, vec![TabletRecovery::Continue { tablet, node }]);
    assert_eq!(forced(&model, &nothing(&[4, 5])), [(2, 5, true)]);
}

#[test]
fn a_parent_that_missed_its_retirement_replaces_its_lost_children() {
    let mut model = region(&[split(), TabletChange::Finish]);
    let behind = replica(at(2, 90), &[&[1, 2, 3]]);
    let retired = ReplicaReport {
        retirement: model.view().retired[&T].operation.clone(),
        ..behind.clone()
    };
    let cloning = plan(model.view(), &reports([(1, retired)]));
    assert!(cloning.forced.is_empty() && cloning.unsettled.contains(&GroupId(3)));
    assert_eq!(forced(&model, &reports([(1, behind)])), [(2, 1, false)]);
    let (tablet, node) = (T, NodeId(1));
    recover(&mut model, false, vec![TabletRecovery::Continue { tablet, node }]);
    let view = model.view();
    assert!(view.retired.is_empty() && view.tablets.keys().eq([&T]));
    assert!(view.tablets[&T].children().is_some() && !view.is_dropped(TabletId(3)));
}

#[test]
fn a_tablet_that_missed_two_splits_replaces_all_its_descendants() {
    let mut model = region(&[split(), TabletChange::Finish]);
    let (at_key, tablets_max) = ("c".into(), None);
    let again = TabletChange::Split {
        at: at_key,
        tablets_max,
    };
    for (revision, change) in [(0, again), (1, TabletChange::Finish)] {
        let tablet = TabletId(3);
        model
            .execute(Command::ChangeTablet {
                tablet,
                revision,
                change,
            })
            .unwrap();
    }
    let behind = replica(at(2, 90), &[&[1, 2, 3]]);
    assert_eq!(forced(&model, &reports([(1, behind)])), [(2, 1, false)]);
    let (tablet, node) = (T, NodeId(1));
    recover(&mut model, false, vec![TabletRecovery::Continue { tablet, node }]);
    let view = model.view();
    assert!(view.retired.is_empty() && view.tablets.keys().eq([&T]) && view.is_dropped(TabletId(5)));
}

#[test]
fn a_stale_catalog_reuses_nothing_and_learns_of_a_lost_split() {
    let mut later = region(&[split()]);
    create(&mut later, "lost");
    let retirement: Option<Operation> = later.view().tablets[&T].operation.clone();
    let mut model = region(&[]);
    recover(&mut model, true, Vec::new());
    let retired = ReplicaReport {
        retirement: retirement.clone(),
        ..replica(at(2, 90), &[&[1]])
    };
    let splits = plan(model.view(), &reports([(1, retired)])).splits;
    recover(&mut model, false, splits);
    create(&mut model, "new");
    let (view, later) = (model.view(), later.view());
    assert_eq!(view.tablets[&T].operation, retirement);
    assert!(view.table("new").unwrap().id > later.table("lost").unwrap().id);
    assert!(view.tablets.keys().last() > later.tablets.keys().last());
    assert!(view.table("t").unwrap().revision > later.revision);
    assert!(view.check_not_removed(NodeId(2)).is_err() && view.nodes.len() == 1);
}
