//! The named scenarios. Together they require every kind of fault, every story and every coverage mark.
//!
//! Times are milliseconds from the start of the workload. Nodes `e1` to `e3` are in the east, and `w1` to `w3` in the
//! west. An event that no single fault can force, such as a torn write, is awaited: the faults repeat until it occurs.

use super::Scenario;
use crate::changes::{GAP_HEALED, READER_MOVED};
use crate::failover::check::{FAILED_OVER, STAYED_DELETED};
use crate::invariants::placement;
use crate::plan::{Disaster, DisasterKind, Failing, JUMP_MICROS, Kind, Planned};
use crate::pressure::Pressure;
use crate::site::{self, AutoSplit, NODES, Shape};
use crate::topology::Split;
use crate::workload::SHARED;
use crate::{audit, dr, epilogue, protected, retention, rng, series, sync, topology};
use rand::RngExt;
use std::ops::Range;
use std::time::Duration;
use tidemark_checkers::checks::{ownership, resync};
use tidemark_checkers::plan::CONFLICT_SEEN;
use tidemark_client::ReplicationMode::{self, ActiveActive, ActivePassive};
use tidemark_runtime::CoverageMark;

const EAST: usize = 0;
const WEST: usize = 1;
const NORTH: usize = 2;

type Recipe = fn(Scenario) -> Scenario;

pub(super) const ALL: [(&str, Recipe); 25] = [
    ("region-loss", region_loss),
    ("series-crashes", series_crashes),
    ("power-loss", power_loss),
    ("partitions", partitions),
    ("lost-responses", lost_responses),
    ("failing-disks", failing_disks),
    ("damaged-files", damaged_files),
    ("lost-nodes", lost_nodes),
    ("scale-out", scale_out),
    ("decommission", decommission),
    ("split-with-backlog", split_with_backlog),
    ("slow-peer", slow_peer),
    ("late-link", late_link),
    ("relink", relink),
    ("quorum-loss", quorum_loss),
    ("clock-jumps", clock_jumps),
    ("switchovers", switchovers),
    ("frozen-owner", frozen_owner),
    ("partitioned-owner", partitioned_owner),
    ("claims", claims),
    ("delay-140", |scenario| delayed(scenario, 140)),
    ("delay-250", |scenario| delayed(scenario, 250)),
    ("delay-500", |scenario| delayed(scenario, 500)),
    ("delay-800", |scenario| delayed(scenario, 800)),
    ("starved-nodes", |scenario| pressed(scenario, Pressure::StarvedNodes)),
];

pub(super) fn find(wanted: &str, seed: u64) -> Option<Scenario> {
    let name = super::names().find(|name| *name == wanted)?;
    let recipe = ALL.iter().find(|(known, _)| *known == name);
    let recipe = recipe.map_or(protected_table as Recipe, |(_, recipe)| *recipe);
    Some(recipe(Scenario::calm(name, Shape::of(seed))))
}

/// The east loses power. Writes resume in the west, and a failback returns the table when the east is back.
fn region_loss(mut scenario: Scenario) -> Scenario {
    // With skew, a delete is not ordered after the put that it follows so closely.
    scenario.shape.skew = Duration::ZERO;
    scenario
        .fault(1_000..7_000, Kind::CrashRegion(EAST))
        .owned(ActivePassive)
        .requires([FAILED_OVER, STAYED_DELETED, dr::FORCED, dr::FAILED_BACK])
}

/// All tablets are on RocksDB, and nodes crash in spills, seals and flushes.
fn series_crashes(mut scenario: Scenario) -> Scenario {
    scenario.shape.uses_rocksdb = true;
    // The story decides when its table is flushed.
    scenario.shape.flush_bytes = 64 << 10;
    scenario.until(series::marks())
}

fn power_loss(scenario: Scenario) -> Scenario {
    scenario
        .fault(500..800, Kind::Crash("e1".into()))
        .fault(500..800, Kind::CrashRegion(WEST))
        .fault(1_500..1_800, Kind::CrashRegion(EAST))
        .fault(2_000..2_300, Kind::Crash("w2".into()))
        .until([CoverageMark::TailTorn.name()])
        .then(epilogue::NODE_LOSS)
}

fn partitions(mut scenario: Scenario) -> Scenario {
    scenario.shape.quiesces_quickly = true;
    scenario
        .fault(500..2_000, Kind::Isolate("e1".into()))
        .fault(3_000..4_500, Kind::Isolate("e2".into()))
        .fault(500..2_000, Kind::Cut("w1".into(), "w2".into()))
        .fault(1_500..3_500, Kind::CutOneWay("w2".into(), "w3".into()))
        .fault(3_000..4_500, Kind::Hold("w1".into(), "w3".into()))
        .until([
            CoverageMark::LeaderChangedUnderLoad.name(),
            CoverageMark::StaleLeaderRejected.name(),
        ])
        .until([CoverageMark::GroupQuiescent.name()])
}

fn lost_responses(mut scenario: Scenario) -> Scenario {
    for node in ["e1", "e2", "e3", "w1", "w2", "w3"] {
        scenario = scenario.fault(1_000..1_700, Kind::LostResponses(node.into()));
    }
    scenario
        .until([CoverageMark::ResponseRepeated.name()])
        .then(epilogue::CLONE)
}

fn failing_disks(mut scenario: Scenario) -> Scenario {
    // A read can fail only once a segment is full.
    scenario.shape.segment_bytes = 4 << 10;
    scenario
        .failure(500..1_500, "e1", Failing::Sync)
        .failure(2_000..3_000, "e2", Failing::Write)
        .failure(3_500..4_500, "e3", Failing::Directory)
        .failure(500..1_500, "w1", Failing::Tablet)
        .fault(500..2_000, Kind::SlowDisk("w3".into()))
        .fault(2_000..3_000, Kind::FullDisk("w2".into()))
        .fault(4_000..4_500, Kind::FailedRead("w3".into()))
}

fn damaged_files(mut scenario: Scenario) -> Scenario {
    scenario = scenario.fault(500..1_000, Kind::FlippedBit("e2".into()));
    scenario
        .topology
        .replace_damaged_log(scenario.shape.seed, &scenario.faults);
    // The children of a split have no log from their start, so the replaced node needs a snapshot.
    scenario
        .split(0, EAST, SHARED, "r-02")
        .nodes(WEST, topology::DAMAGED_REPLICAS)
        .requires([placement::RESEEDED, CoverageMark::SnapshotInstalled.name()])
}

fn lost_nodes(scenario: Scenario) -> Scenario {
    scenario
        .nodes(EAST, topology::DISK_LOSS)
        .nodes(WEST, topology::DEAD_NODE)
        .requires([placement::MOVED, placement::CATALOG_MOVED, topology::FENCED])
}

fn scale_out(mut scenario: Scenario) -> Scenario {
    scenario.shape.auto_split = Some(AutoSplit::Size);
    scenario
        .nodes(WEST, topology::SCALE_OUT)
        .fault(500..3_000, Kind::ClockOffset("e1".into(), 5_000))
        .until([placement::SPLIT])
        .requires([topology::SPLIT_BY_ITSELF])
}

fn decommission(scenario: Scenario) -> Scenario {
    scenario
        .nodes(WEST, topology::DECOMMISSION)
        .disaster(1_000..4_000, EAST, DisasterKind::FreezeNode(1))
        .requires([topology::FENCED])
}

fn split_with_backlog(mut scenario: Scenario) -> Scenario {
    scenario.shape.regions = 3;
    scenario
        .fault(300..4_500, Kind::CutWan(EAST, WEST))
        .fault(1_000..3_000, Kind::CutWanOneWay(NORTH, WEST))
        .fault(500..4_000, Kind::SlowWan(EAST, NORTH, 300))
        .split(2_500, EAST, SHARED, "r-02x")
        .split(3_000, WEST, SHARED, "r-09")
        .requires([placement::SPLIT_WITH_BACKLOG, CONFLICT_SEEN])
        .requires(retention::MARKS)
}

/// Rows of a new family reach a peer before its catalog has committed the family.
fn slow_peer(mut scenario: Scenario) -> Scenario {
    scenario.shape.small_quarantine = true;
    let peer = 1 - audit::altered_region(scenario.shape.seed, 2);
    // Disks that became slow much earlier would build a backlog, and the rows would wait behind that backlog.
    let from_ms = audit::altered_at_ms(scenario.shape.seed) - 150;
    for host in 1..=NODES {
        scenario = scenario.fault(from_ms..5_000, Kind::SlowDisk(site::name(peer, host)));
    }
    scenario.requires([CoverageMark::QuarantineUsed.name()])
}

/// Regions with data are linked, and a tablet splits during their copy. Later one of them is rolled back.
fn late_link(mut scenario: Scenario) -> Scenario {
    let mut story = sync::Story::new(sync::LATE_LINK, &scenario.shape);
    story.copy_rate = Some(6 * scenario.shape.chunk_bytes() as u64);
    scenario.sync = Some(story);
    scenario
        .split(5_000, EAST, sync::TABLE, "mixed/03")
        .split(5_000, WEST, sync::TABLE, "kept/01")
        .until([sync::VERIFIED_LIVE])
        .then(epilogue::ROLLBACK)
        .requires([placement::SPLIT_IN_ROUND, resync::AT_RISK])
}

/// GC purges deletes while the regions are not linked. Later one of them loses all its disks.
fn relink(mut scenario: Scenario) -> Scenario {
    scenario.shape.gc_interval_ms = 1_000;
    let mut story = sync::Story::new(sync::RELINK, &scenario.shape);
    story.forces_salvage = true;
    scenario.sync = Some(story);
    scenario
        .then(epilogue::WIPE)
        .requires([resync::SALVAGED, resync::STAYED_HIDDEN, sync::SEEN_INCOMPLETE])
}

fn quorum_loss(mut scenario: Scenario) -> Scenario {
    scenario.sync = Some(sync::Story::new(sync::EXPIRY, &scenario.shape));
    scenario
        .disaster(500..6_500, EAST, DisasterKind::QuorumLoss { leader_survives: true })
        .disaster(9_000..11_000, EAST, DisasterKind::QuorumLoss { leader_survives: false })
        .requires([FAILED_OVER, READER_MOVED, GAP_HEALED])
}

fn clock_jumps(mut scenario: Scenario) -> Scenario {
    let jump = |micros, restart_after| DisasterKind::ClockJump {
        micros,
        restart_after,
        wan_cut: false,
    };
    scenario = scenario
        .disaster(500..4_500, EAST, jump(JUMP_MICROS, Some(Duration::from_secs(1))))
        .disaster(7_000..10_000, EAST, jump(-JUMP_MICROS, None));
    scenario.collect_garbage_during_clock_jumps();
    scenario
}

fn switchovers(scenario: Scenario) -> Scenario {
    // The story comes first, so that it does not answer the fault with a forced failover.
    scenario
        .owned(ActivePassive)
        .fault(4_000..6_000, Kind::HoldWan(EAST, WEST))
        .until([dr::SWITCHED_OVER, dr::ABORTED, dr::MODE_CHANGED])
        .requires([dr::NOT_PRIMARY, ownership::HANDED_OVER, ownership::MOVED_COUNTER])
}

fn frozen_owner(scenario: Scenario) -> Scenario {
    scenario
        .disaster(1_000..7_500, EAST, DisasterKind::FreezeRegion { inside: false })
        .owned(ActiveActive)
        .requires([FAILED_OVER, dr::FORCED, dr::FAILED_BACK])
}

/// The deposed primary goes on writing. The failback saves those writes.
fn partitioned_owner(scenario: Scenario) -> Scenario {
    scenario
        .fault(1_000..8_000, Kind::CutWan(EAST, WEST))
        .owned(ActivePassive)
        .requires([dr::FORCED, dr::FAILED_BACK, dr::LATE_LISTED, ownership::LATE])
}

/// One fault of a table with a witness.
fn protected_table(mut scenario: Scenario) -> Scenario {
    scenario.protected.push(scenario.name);
    match scenario.name {
        "owner-killed" | "owner-isolated" => scenario.requires([protected::PROMOTED]),
        "link-cut-one-way" => scenario.requires([protected::UNPROTECTED, protected::PEER_AWAITED]),
        "witness-cut" => scenario.requires([protected::PAST_DIFFERS, protected::TOO_OLD, protected::UNDONE]),
        "gradual-loss" | "writer-outlives-owner" => Scenario {
            max_rpo: protected::MAX_RPO_LONG,
            ..scenario
        },
        _ => scenario,
    }
}

/// A standby dies after its claim. Later an operator forces a failover while only the link is down.
fn claims(mut scenario: Scenario) -> Scenario {
    scenario.protected.extend(protected::CLAIMS);
    scenario.max_rpo = protected::MAX_RPO_LONG;
    scenario.requires([protected::PROMOTED])
}

fn delayed(scenario: Scenario, round_trip_ms: u64) -> Scenario {
    pressed(scenario, Pressure::Delay(Duration::from_millis(round_trip_ms)))
}

fn pressed(mut scenario: Scenario, pressure: Pressure) -> Scenario {
    // A node that is down soon needs a snapshot, and is not replaced.
    scenario.shape.flush_bytes = 4 << 10;
    scenario.shape.lag_entries = 16;
    scenario.shape.dead_node_timeout = Duration::from_secs(600);
    // Quiescence after 40 ms would be shorter than any round trip.
    scenario.shape.quiesces_quickly = false;
    scenario.shape.small_batches = false;
    scenario.pressure = Some(pressure);
    scenario
}

impl Scenario {
    /// Adds a fault, which must have an effect. The seed delays it a little.
    fn fault(self, ms: Range<u64>, kind: Kind) -> Scenario {
        self.add(ms, kind, Failing::Sync)
    }

    fn failure(self, ms: Range<u64>, node: &str, failing: Failing) -> Scenario {
        self.add(ms, Kind::FailedSync(node.to_owned()), failing)
    }

    fn disaster(self, ms: Range<u64>, region: usize, kind: DisasterKind) -> Scenario {
        let disaster = Disaster {
            kind,
            region,
            from: Duration::from_millis(ms.start),
            lasts: Duration::from_millis(ms.end - ms.start),
            spared: None,
            regions: self.shape.regions,
        };
        self.fault(ms, Kind::Disaster(disaster))
    }

    fn add(mut self, ms: Range<u64>, kind: Kind, failing: Failing) -> Scenario {
        let id = format!("f{} {} {}", self.faults.len() + 1, kind.name(), kind.target());
        let delay_ms = rng::stream(self.shape.seed, &id).random_range(0..200);
        let [from, until] = [ms.start, ms.end].map(|ms| Duration::from_millis(ms + delay_ms));
        self.required.push(kind.name());
        self.fault_time = self.fault_time.max(until);
        self.faults.push(Planned {
            id,
            kind,
            failing,
            from,
            until,
        });
        self
    }

    /// Adds a table with an owner. The operator forces a failover if an earlier fault takes a region away.
    fn owned(mut self, mode: ReplicationMode) -> Scenario {
        self.dr = Some(dr::Story::forced(&self.shape, &self.faults, mode));
        self
    }

    /// Changes the nodes of a region.
    fn nodes(mut self, region: usize, story: &'static str) -> Scenario {
        self.topology.add(story, self.shape.seed, region);
        self.shape.scrubs = true;
        self
    }

    fn split(mut self, ms: u64, region: usize, table: &str, at: &'static str) -> Scenario {
        self.topology
            .splits
            .push(Split::new(region, table, at, Duration::from_millis(ms)));
        self
    }

    fn then(mut self, epilogue: &'static str) -> Scenario {
        self.epilogue = Some(epilogue);
        self
    }

    fn until(mut self, marks: impl IntoIterator<Item = &'static str> + Clone) -> Scenario {
        self.awaited.extend(marks.clone());
        self.requires(marks)
    }

    fn requires(mut self, marks: impl IntoIterator<Item = &'static str>) -> Scenario {
        self.required.extend(marks);
        self
    }
}
