//! Classifies a region from its nodes' responses to one probe. Each node reports only on itself.
//!
//! A tablet is *served* if a node reports that it can write to it and a majority of its replicas respond. The leader's
//! word alone is not enough: an idle leader does not notice that it has lost its quorum.

use crate::failover::freshness::Freshness;
use std::collections::{BTreeMap, BTreeSet};
use tidemark_proto::v1;

/// Whether a region can serve the tables in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Health {
    /// Every tablet is served.
    Serving,
    /// Some tablet is not served, but an election or a leader transfer can fix that.
    Electing,
    /// Some tablet has no majority with disk space or no replica with a trusted clock, or a table was rolled back.
    Unable,
    /// No node responded.
    Lost,
    /// A node that would decide the matter is up, but was too busy for the probe or has a certificate in error.
    Inconclusive,
    /// The client and most nodes do not accept each other's credentials. This is no reason to leave the region, because
    /// failover would only hide the mistake, and the region is no place to go to.
    Refused,
}

/// What a region has of a table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Presence {
    /// The table does not exist there.
    Missing,
    /// The table lacks data that another region has, also after a rollback.
    Incomplete,
    /// Another region has replicated a table of that name with this one, and this is not it (INV-87).
    Foreign,
    Complete,
    /// The client has no grant on the table there.
    Denied,
}

/// Which table a region has under a name, and which regions it is shared with.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Lineage {
    pub(crate) region: String,
    pub(crate) history: String,
    /// The regions that should have the same history.
    pub(crate) members: Vec<String>,
    /// The regions that it is or was linked with.
    pub(crate) known: Vec<String>,
}

impl Lineage {
    /// True if `other` should be a copy of this table, but was created again, restored, or rolled back to a time before
    /// their first link.
    pub(crate) fn disowns(&self, other: &Lineage) -> bool {
        self.members.contains(&other.region) && (self.history != other.history || !other.known.contains(&self.region))
    }
}

/// The result of one probe of a region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Report {
    pub(crate) health: Health,
    /// The tables that the probe asked about, each with its presence if the responses show it.
    pub(crate) tables: BTreeMap<String, Option<Presence>>,
    /// The lineages of the tables that the region has.
    pub(crate) lineages: BTreeMap<String, Lineage>,
    /// How current the region's replicated tables are.
    pub(crate) freshness: BTreeMap<String, Freshness>,
    /// The IDs of the tablets that are not served.
    pub(crate) unserved: BTreeSet<u64>,
    /// Whether the region has lost data of one of the tables, and no longer replicates it.
    pub(crate) rolled_back: bool,
}

impl Report {
    /// A report that knows nothing about individual tables or tablets.
    pub(crate) fn of(health: Health, tables: &[String]) -> Report {
        Report {
            health,
            tables: tables.iter().map(|table| (table.clone(), None)).collect(),
            lineages: BTreeMap::new(),
            freshness: BTreeMap::new(),
            unserved: BTreeSet::new(),
            rolled_back: false,
        }
    }
}

/// Classifies a region from the responses to a probe for `tables`, by node ID.
pub(crate) fn classify(tables: &[String], responses: &BTreeMap<u64, v1::ProbeResponse>) -> Report {
    let Some(newest) = newest(responses) else {
        return Report::of(Health::Lost, tables);
    };
    let mut report = Report::of(Health::Serving, tables);
    let of_all_nodes = responses.values().flat_map(|response| &response.tables);
    let writable: BTreeSet<u64> = of_all_nodes.flat_map(|table| &table.writable).copied().collect();
    let mut unable = false;
    // A minority may not have heard of a table yet.
    if has_majority(responses) {
        for presence in report.tables.values_mut() {
            *presence = Some(Presence::Missing);
        }
    }
    for table in &newest.tables {
        let presence = if table.replica_sets.is_empty() {
            // Every table has a tablet.
            Presence::Denied
        } else if table.incomplete || table.rolled_back {
            Presence::Incomplete
        } else {
            Presence::Complete
        };
        report.tables.insert(table.name.clone(), Some(presence));
        if !table.history.is_empty() {
            let lineage = Lineage {
                region: newest.region.clone(),
                history: table.history.clone(),
                members: table.members.clone(),
                known: table.known.clone(),
            };
            report.lineages.insert(table.name.clone(), lineage);
        }
        let of_all_nodes = responses.values().flat_map(|response| &response.tables);
        let reports: Vec<&v1::TableProbe> = of_all_nodes.filter(|other| other.name == table.name).collect();
        if let Some(freshness) = Freshness::of(&newest.region, &reports) {
            report.freshness.insert(table.name.clone(), freshness);
        }
        report.rolled_back |= table.rolled_back;
        for set in &table.replica_sets {
            let up: Vec<_> = set.nodes.iter().filter_map(|node| responses.get(node)).collect();
            let with_space: Vec<_> = up.iter().filter(|node| !node.disk_low).collect();
            let is_majority = |count: usize| count > set.nodes.len() / 2;
            let can_recover = is_majority(with_space.len()) && with_space.iter().any(|node| !node.clock_untrusted);
            for tablet in &set.tablets {
                if !(is_majority(up.len()) && writable.contains(tablet)) {
                    report.unserved.insert(*tablet);
                    unable |= !can_recover;
                }
            }
        }
    }
    // Without a tablet to judge by, a region needs a majority of its nodes.
    let undecided = newest.tables.iter().all(|table| table.replica_sets.is_empty()) && !has_majority(responses);
    if unable || report.rolled_back {
        report.health = Health::Unable;
    } else if undecided || !report.unserved.is_empty() {
        report.health = Health::Electing;
    }
    report
}

/// Whether a majority of the region's nodes responded. A node that has just joined does not know any yet.
pub(crate) fn has_majority(responses: &BTreeMap<u64, v1::ProbeResponse>) -> bool {
    newest(responses).is_some_and(|newest| !newest.nodes.is_empty() && responses.len() > newest.nodes.len() / 2)
}

/// The response with the newest view of the catalog. A recovering node may not know all tables yet.
pub(crate) fn newest(responses: &BTreeMap<u64, v1::ProbeResponse>) -> Option<&v1::ProbeResponse> {
    responses.values().max_by_key(|response| response.catalog_revision)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A node of a five-node region. Tablet 7 is on nodes 1 to 3, and tablet 8 on nodes 3 to 5.
    fn node(node: u64, writable: &[u64]) -> v1::ProbeResponse {
        let set = |nodes: [u64; 3], tablet| v1::ReplicaSet {
            nodes: nodes.into(),
            tablets: vec![tablet],
        };
        v1::ProbeResponse {
            node,
            catalog_revision: 9,
            nodes: vec![v1::Node::default(); 5],
            tables: vec![v1::TableProbe {
                name: "t".into(),
                replica_sets: vec![set([1, 2, 3], 7), set([3, 4, 5], 8)],
                writable: writable.into(),
                ..v1::TableProbe::default()
            }],
            ..v1::ProbeResponse::default()
        }
    }

    fn health(responses: impl IntoIterator<Item = v1::ProbeResponse>) -> (Health, Vec<u64>) {
        let responses = responses.into_iter().map(|response| (response.node, response));
        let report = classify(&["t".into()], &responses.collect());
        (report.health, report.unserved.into_iter().collect())
    }

    #[test]
    fn each_tablet_needs_a_leader_and_a_majority_of_its_own_replicas() {
        let (one, three, four) = (|| node(1, &[7]), || node(3, &[]), || node(4, &[8]));
        assert_eq!(health([one(), three(), four()]), (Health::Serving, vec![]));
        assert_eq!(health([one(), three(), node(5, &[])]), (Health::Electing, vec![8]));
        assert_eq!(health([one(), node(2, &[]), three()]), (Health::Unable, vec![8]));
        assert_eq!(health([one(), node(2, &[]), four()]), (Health::Unable, vec![8]));
        assert_eq!(health([]), (Health::Lost, vec![]));
    }

    #[test]
    fn disks_and_clocks_decide_whether_an_election_can_help() {
        let with = |low: &[u64], untrusted: &[u64]| {
            let sick = |id| v1::ProbeResponse {
                disk_low: low.contains(&id),
                clock_untrusted: untrusted.contains(&id),
                ..node(id, if id == 4 { &[8] } else { &[] })
            };
            health((1..=5).map(sick)).0
        };
        assert_eq!(with(&[1], &[]), Health::Electing);
        assert_eq!(with(&[1, 2], &[]), Health::Unable);
        assert_eq!(with(&[], &[1, 2]), Health::Electing);
        assert_eq!(with(&[], &[1, 2, 3]), Health::Unable);
        assert_eq!(with(&[1], &[2, 3]), Health::Unable);
    }

    #[test]
    fn only_a_majority_shows_that_a_table_is_missing() {
        let presence = |nodes: &[u64]| {
            let mut responses: BTreeMap<_, _> = nodes.iter().map(|id| (*id, node(*id, &[]))).collect();
            responses.values_mut().for_each(|node| node.tables[0].incomplete = true);
            let report = classify(&["t".into(), "u".into()], &responses);
            (report.tables["t"], report.tables["u"])
        };
        assert_eq!(presence(&[1, 2]), (Some(Presence::Incomplete), None));
        assert_eq!(presence(&[1, 2, 3]).1, Some(Presence::Missing));
    }

    #[test]
    fn a_node_without_the_catalog_does_not_show_that_a_table_is_missing() {
        let report = classify(&["t".into()], &BTreeMap::from([(6, v1::ProbeResponse::default())]));
        assert_eq!((report.health, report.tables["t"]), (Health::Electing, None));
    }

    #[test]
    fn a_rolled_back_table_is_incomplete() {
        let mut restored = node(1, &[]);
        restored.tables[0].rolled_back = true;
        let report = classify(&["t".into()], &BTreeMap::from([(1, restored)]));
        assert_eq!(report.tables["t"], Some(Presence::Incomplete));
    }

    #[test]
    fn the_newest_catalog_view_decides() {
        let recovering = v1::ProbeResponse {
            node: 5,
            ..v1::ProbeResponse::default()
        };
        assert_eq!(health([node(1, &[7]), recovering]).0, Health::Unable);
        let mut informed = node(3, &[]);
        informed.catalog_revision += 1;
        informed.tables[0].rolled_back = true;
        assert_eq!(health([node(1, &[7]), informed, node(4, &[8])]).0, Health::Unable);
    }
}
