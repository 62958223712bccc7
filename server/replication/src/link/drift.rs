//! Compares a linked table's families in two regions. Schema changes are not replicated, and a region acknowledges and
//! discards the cells of a family that it has dropped (R17), so the streams cannot tell that the regions diverge.

use crate::link::admin::peer_family;
use crate::protocol::{PeerFamily, TableFamilies};
use crate::status::report::{LinkReport, StreamState};
use std::hash::{DefaultHasher, Hash, Hasher};
use tidemark_base::schema::{FamilySettings, format_duration};
use tidemark_catalog::TableRecord;

/// One region of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Side {
    Here,
    Peer,
}

/// One way in which the families of two regions differ.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Difference<'a> {
    /// The region `at` has dropped a family that the other still has, and discards its cells.
    Dropped { at: Side, family: &'a PeerFamily },
    /// The region `at` does not have a family yet, and quarantines its rows.
    Missing { at: Side, family: &'a PeerFamily },
    /// The regions created the family with different types. Each quarantines the other's rows (INV-33).
    Types {
        ours: &'a PeerFamily,
        theirs: &'a PeerFamily,
    },
    /// Both regions have the family, with different [`settings`].
    Settings {
        ours: &'a PeerFamily,
        theirs: &'a PeerFamily,
    },
}

/// The settings that must be equal in all regions, in the syntax of `--set-family`. `None` is the default.
fn settings(family: &PeerFamily) -> [(&'static str, Option<String>); 2] {
    [
        ("ttl", family.ttl_micros.map(format_duration)),
        ("max-versions", family.max_versions.map(|max| max.to_string())),
    ]
}

/// The families of a table of this region.
pub(crate) fn families_of(table: &TableRecord) -> TableFamilies {
    TableFamilies {
        live: table.families.iter().map(peer_family).collect(),
        next_generations: table.next_generations.clone(),
    }
}

/// A hash of the table's name and of everything that [`compare`] reads. If two releases hash differently, they merely
/// exchange families that turn out to be equal.
pub(crate) fn fingerprint(table: &str, families: &TableFamilies) -> u64 {
    let live = families.live.iter();
    let mut live: Vec<_> = live
        .map(|family| (&family.name, family.generation, family.id, settings(family)))
        .collect();
    live.sort();
    let mut hasher = DefaultHasher::new();
    (table, live, &families.next_generations).hash(&mut hasher);
    hasher.finish()
}

/// Returns at most one difference for each family name.
pub(crate) fn compare<'a>(ours: &'a TableFamilies, theirs: &'a TableFamilies) -> Vec<Difference<'a>> {
    let mut differences = Vec::new();
    for (source, target, at) in [(ours, theirs, Side::Peer), (theirs, ours, Side::Here)] {
        for family in &source.live {
            let unused = target.next_generations.get(&family.name).copied().unwrap_or(0);
            differences.extend(match target.live.iter().find(|other| other.name == family.name) {
                Some(other) if other.generation == family.generation && other.types != family.types => {
                    (at == Side::Peer).then_some(Difference::Types {
                        ours: family,
                        theirs: other,
                    })
                }
                Some(other) if other.generation == family.generation => {
                    (at == Side::Peer && settings(family) != settings(other)).then_some(Difference::Settings {
                        ours: family,
                        theirs: other,
                    })
                }
                _ if family.generation < unused => Some(Difference::Dropped { at, family }),
                // The target's older generation is reported as dropped.
                Some(_) => None,
                None => Some(Difference::Missing { at, family }),
            });
        }
    }
    differences
}

impl Difference<'_> {
    /// Adds the difference to the report of region `here`, whose link is `link_age_ms` old.
    pub(crate) fn annotate(&self, report: &mut LinkReport, here: &str, link_age_ms: u64) {
        let (problem, action) = self.describe(&report.table, here, &report.peer);
        // INV-43: it is unknown since when cells are discarded, so only the link's age bounds what is missing.
        match self {
            Difference::Dropped { at: Side::Peer, .. } => {
                let outgoing = &mut report.outgoing;
                (outgoing.lag_ms, outgoing.lag_exact) = (outgoing.lag_ms.max(link_age_ms), false);
                if report.state != StreamState::Blocked {
                    (report.state, report.cause, report.action) = (StreamState::Blocked, problem, action);
                    return;
                }
            }
            Difference::Dropped { at: Side::Here, .. } => {
                let incoming = &mut report.incoming;
                (incoming.rpo_ms, incoming.rpo_exact) = (incoming.rpo_ms.max(link_age_ms), false);
            }
            Difference::Missing { .. } | Difference::Types { .. } | Difference::Settings { .. } => {}
        }
        report.warn(&format!("{problem} ({action})"));
    }

    /// The problem and the operator's next step.
    fn describe(&self, table: &str, here: &str, peer: &str) -> (String, String) {
        let regions = |at: Side| if at == Side::Here { (here, peer) } else { (peer, here) };
        match *self {
            Difference::Dropped { at, family } => {
                let ((at, other), name) = (regions(at), &family.name);
                (
                    format!("{at} has dropped family {name} and discards the cells that {other} writes to it"),
                    format!(
                        "export the cells that you need, then run in region {other}: tidemark table alter {table} \
                         --drop-family {name}; if {at} has added the family again, then copy it: tidemark replication \
                         enable {table} --peer {at}"
                    ),
                )
            }
            Difference::Missing { at, family } => {
                let (at, other) = regions(at);
                (
                    format!("family {} exists in {other} but not in {at}", family.name),
                    format!("run in region {here}: tidemark replication enable {table} --peer {peer}"),
                )
            }
            Difference::Types { ours, theirs } => type_conflict(table, (here, ours), (peer, theirs)),
            Difference::Settings { ours, theirs } => {
                let pairs = settings(ours).into_iter().zip(settings(theirs));
                let values = pairs
                    .filter(|(ours, theirs)| ours != theirs)
                    .map(|((what, ours), (_, theirs))| {
                        let [ours, theirs] = [ours, theirs].map(|value| value.unwrap_or_else(|| "unset".to_owned()));
                        let effect = match what {
                            "ttl" => "cells older than the shorter one are rejected",
                            _ => "the latest change in any region is in force in all",
                        };
                        format!("{what} is {ours} in {here} and {theirs} in {peer}, and {effect}")
                    });
                let set = |region: &str, family: &PeerFamily| {
                    format!(
                        "in region {region}: tidemark table alter {table} --set-family {}",
                        argument(family)
                    )
                };
                (
                    format!("family {}: {}", ours.name, values.collect::<Vec<_>>().join("; ")),
                    format!("run either {} or {}", set(peer, ours), set(here, theirs)),
                )
            }
        }
    }
}

/// The problem and the next step for a family that two regions, given by name, created with different types.
pub(crate) fn type_conflict(table: &str, ours: (&str, &PeerFamily), theirs: (&str, &PeerFamily)) -> (String, String) {
    let ((here, ours), (peer, theirs), name) = (ours, theirs, &ours.1.name);
    (
        format!(
            "family {name} has {} in {here} and {} in {peer}, so its cells cannot be replicated",
            ours.types, theirs.types
        ),
        format!(
            "export the cells that you need, then run in both regions: tidemark table alter {table} --drop-family \
             {name}; add the family again in one region, and copy it with tidemark replication enable {table}"
        ),
    )
}

/// The argument of `--set-family` that gives another region's family the same settings.
fn argument(family: &PeerFamily) -> String {
    let settings = FamilySettings {
        ttl_micros: family.ttl_micros,
        max_versions: family.max_versions,
        compression: family.compression,
        ..FamilySettings::new(&family.name, family.generation)
    };
    settings.argument()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidemark_base::FamilyId;
    use tidemark_base::schema::{Compression, Layout};

    /// A table that has used `used` generations of family `n`, of which `live` still exists.
    fn table(live: Option<u32>, used: u32) -> TableFamilies {
        let family = |generation| PeerFamily {
            types: Default::default(),
            name: "n".into(),
            id: FamilyId::derive("n", generation),
            generation,
            ttl_micros: None,
            max_versions: None,
            compression: Compression::Lz4,
            layout: Layout::Cells,
        };
        TableFamilies {
            live: live.map(family).into_iter().collect(),
            next_generations: (used > 0).then(|| ("n".to_owned(), used)).into_iter().collect(),
        }
    }

    #[test]
    fn both_regions_name_the_one_that_discards() {
        let old = table(Some(0), 1);
        let family = &old.live[0];
        for newer in [table(None, 1), table(Some(1), 2), table(None, 2)] {
            assert_eq!(compare(&old, &newer), [Difference::Dropped { at: Side::Peer, family }]);
            assert_eq!(compare(&newer, &old), [Difference::Dropped { at: Side::Here, family }]);
            assert_ne!(fingerprint("t", &old), fingerprint("t", &newer));
            assert!(compare(&newer, &newer).is_empty());
        }
    }

    #[test]
    fn different_types_are_one_difference() {
        let (ours, mut theirs) = (table(Some(0), 1), table(Some(0), 1));
        theirs.live[0].types.default = tidemark_base::ValueType::Int64;
        theirs.live[0].id = FamilyId::derive_typed("n", 0, &theirs.live[0].types);
        let expected = Difference::Types {
            ours: &ours.live[0],
            theirs: &theirs.live[0],
        };
        assert_eq!(compare(&ours, &theirs), [expected]);
        assert_ne!(fingerprint("t", &ours), fingerprint("t", &theirs));
    }

    #[test]
    fn a_family_that_has_not_arrived_is_not_dropped() {
        for (ours, theirs) in [(table(Some(0), 1), table(None, 0)), (table(Some(1), 2), table(None, 1))] {
            let family = &ours.live[0];
            assert_eq!(
                compare(&ours, &theirs),
                [Difference::Missing { at: Side::Peer, family }]
            );
        }
        assert!(compare(&table(None, 2), &table(None, 0)).is_empty());
    }

    #[test]
    fn different_limits_are_reported_with_both_values_and_complete_commands() {
        let (mut ours, theirs) = (table(Some(0), 1), table(Some(0), 1));
        ours.live[0].compression = Compression::Zstd;
        assert!(compare(&ours, &theirs).is_empty());
        assert_eq!(fingerprint("t", &ours), fingerprint("t", &theirs));

        (ours.live[0].ttl_micros, ours.live[0].max_versions) = (Some(90_000_000), Some(3));
        assert_ne!(fingerprint("t", &ours), fingerprint("t", &theirs));
        let differences = compare(&ours, &theirs);
        assert_eq!(differences.len(), 1);
        let (problem, action) = differences[0].describe("t", "east", "west");
        assert!(
            problem.contains("ttl is 90s in east and unset in west") && problem.contains("max-versions is 3"),
            "{problem}"
        );
        let command = "west: tidemark table alter t --set-family n:ttl=90s,max-versions=3,compression=zstd or";
        assert!(
            action.contains(command) && action.ends_with("--set-family n"),
            "{action}"
        );
    }
}
