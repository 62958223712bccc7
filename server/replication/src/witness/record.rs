//! The changes of a table's record in the witness. Pure.
//!
//! Each is evaluated on the version that it replaces, so it may be delayed or repeated.

use tidemark_base::RegionId;
use tidemark_catalog::{CatalogView, Claim, Ownership, Phase, Protection, WitnessRecord};
use tidemark_runtime::mutant;

/// A region's ID and name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Region<'a> {
    pub(super) id: RegionId,
    pub(super) name: &'a str,
}

impl Region<'_> {
    /// The region whose catalog this is.
    pub(super) fn of(view: &CatalogView) -> Region<'_> {
        Region {
            id: view.region,
            name: &view.region_name,
        }
    }
}

/// A change of the record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Edit {
    /// In the owner: stores its epoch and its witness, as unprotected.
    Install,
    /// In the owner: shows progress, unless this renewal has been replaced.
    Renew(u64),
    /// In the owner: ends the protection, so that its tablets may ignore the lag.
    Unprotect,
    /// In the owner, once every tablet stops at `max-rpo` and the standby has caught up.
    Protect,
    /// Ends the owner's leases.
    Claim {
        /// The renewal that has stood still, if the failover is automatic.
        renewal: Option<u64>,
        /// The claim that the record has, if any.
        replaces: Option<Claim>,
    },
    /// The standby removes a claim of its own that has ended in the catalog.
    Withdraw(Claim),
}

/// The region that changes the record, as its catalog was when it decided on that.
pub(super) struct Author<'a> {
    pub(super) here: Region<'a>,
    pub(super) ownership: &'a Ownership,
    pub(super) protection: &'a Protection,
    /// The next renewal.
    pub(super) random: u64,
    pub(super) now_ms: u64,
}

/// The part of an ownership that the record holds.
fn stored_part(ours: &Ownership) -> Ownership {
    Ownership {
        reports: Default::default(),
        ..ours.shared()
    }
}

/// True if the record knows of a later owner or witness.
fn has_news(record: &WitnessRecord, ours: &Ownership) -> bool {
    ours.merge(&record.ownership) != *ours
}

/// True if the region `here` should merge the record. It becomes the owner only by a claim or through its link.
pub(super) fn may_learn(record: &WitnessRecord, here: RegionId, ours: &Ownership) -> bool {
    has_news(record, ours) && !(record.ownership.owner == here && record.ownership.epoch > ours.epoch)
}

/// True if the region `here` has written more to the record as the owner than its catalog, with `serial`, remembers. It
/// has then started from old disks, and must not get a lease to decide on old data.
pub(super) fn shows_rollback(record: &WitnessRecord, here: RegionId, ours: &Ownership, serial: u64) -> bool {
    record.ownership.owner == here && (record.ownership.epoch, record.serial) > (ours.epoch, serial)
}

/// True if the record has this owner, epoch and witness. Its failback follows with the next renewal.
pub(super) fn is_current(record: &WitnessRecord, ours: &Ownership) -> bool {
    let failback = record.ownership.failback.clone();
    record.ownership
        == Ownership {
            failback,
            ..stored_part(ours)
        }
}

/// INV-113: true if reading this record is a lease for the owner of `ours`.
pub(super) fn gives_lease(record: &WitnessRecord, ours: &Ownership) -> bool {
    is_current(record, ours) && (record.claim.is_none() || mutant!(LeaseIgnoresClaim))
}

/// INV-114: an owner replaces only the claim that has promoted it, unless an operator has forced it past the witness.
pub(super) fn may_install(record: &WitnessRecord, here: &str, ours: &Ownership, phase: Phase) -> bool {
    let is_older = record.ownership.epoch < ours.epoch;
    let may_replace = |claim: &Claim| is_older && (claim.region == here || phase == Phase::Forced);
    !is_current(record, ours) && record.claim.as_ref().is_none_or(may_replace)
}

impl Edit {
    /// The record that replaces `current`; `None` if the change does not apply to it.
    pub(super) fn apply(&self, current: Option<&WitnessRecord>, by: &Author<'_>) -> Option<WitnessRecord> {
        let installed = WitnessRecord {
            ownership: stored_part(by.ownership),
            protected: false,
            serial: by.protection.serial,
            renewal: by.random,
            renewed_ms: by.now_ms,
            claim: None,
            claimed_epoch: current.map_or(0, |record| record.claimed_epoch),
        };
        let Some(record) = current else {
            return match self {
                Edit::Install => Some(installed),
                Edit::Claim { renewal: None, .. } => claimed(
                    WitnessRecord {
                        serial: 0,
                        renewed_ms: 0,
                        ..installed
                    },
                    by,
                ),
                _ => None,
            };
        };
        if has_news(record, by.ownership) {
            return None;
        }
        match self {
            Edit::Install => may_install(record, by.here.name, by.ownership, by.protection.phase).then_some(installed),
            Edit::Claim { renewal, replaces } => {
                let has_stood_still = renewal.is_none_or(|renewal| renewal == record.renewal);
                if has_stood_still && record.claim == *replaces {
                    claimed(record.clone(), by)
                } else {
                    None
                }
            }
            Edit::Withdraw(claim) => (record.claim.as_ref() == Some(claim)).then(|| withdrawn(record, by.ownership)),
            _ if !is_current(record, by.ownership) || (record.claim.is_some() && !mutant!(ClaimOverwritten)) => None,
            Edit::Renew(renewal) => (record.renewal == *renewal).then_some(WitnessRecord {
                protected: record.protected,
                serial: record.serial,
                ..installed
            }),
            Edit::Unprotect => Some(WitnessRecord {
                serial: record.serial.max(by.protection.serial),
                ..installed
            }),
            // INV-115: after an `Unprotect` with this serial, the tablets may be told to ignore the lag at any time.
            Edit::Protect => {
                (record.serial < by.protection.serial || mutant!(StaleProtectionStored)).then_some(WitnessRecord {
                    protected: true,
                    ..installed
                })
            }
        }
    }
}

fn claimed(record: WitnessRecord, by: &Author<'_>) -> Option<WitnessRecord> {
    Some(WitnessRecord {
        claim: Some(Claim {
            region: by.here.name.to_owned(),
            serial: by.protection.serial,
        }),
        claimed_epoch: by
            .ownership
            .epoch_of_claim((by.here.id, by.here.name), record.claimed_epoch)
            .ok()?,
        ..record
    })
}

/// INV-113: a later owner may hold leases of the standby, so the record must give none in an earlier epoch.
fn withdrawn(record: &WitnessRecord, ours: &Ownership) -> WitnessRecord {
    let mut next = record.clone();
    next.claim = None;
    if record.ownership.epoch < ours.epoch {
        next.ownership = stored_part(ours);
        next.protected = false;
        next.serial = 0;
    }
    next
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tidemark_base::ReplicationMode::ActivePassive;

    pub(in crate::witness) const EAST: Region<'_> = Region {
        id: RegionId(1),
        name: "east",
    };
    pub(in crate::witness) const WEST: Region<'_> = Region {
        id: RegionId(2),
        name: "west",
    };

    pub(crate) fn owned_by_east() -> Ownership {
        Ownership::default()
            .next(EAST.id, ActivePassive, (EAST.id, EAST.name), false)
            .unwrap()
    }

    /// The record after a change by a region whose catalog has `serial`.
    pub(in crate::witness) fn edited(
        record: Option<&WitnessRecord>,
        edit: Edit,
        here: Region<'_>,
        serial: u64,
        ours: &Ownership,
    ) -> Option<WitnessRecord> {
        let by = Author {
            here,
            ownership: ours,
            protection: &Protection {
                serial,
                ..Protection::default()
            },
            random: record.map_or(0, |record| record.renewal + 1),
            now_ms: 1,
        };
        edit.apply(record, &by)
    }

    pub(crate) fn protected(ours: &Ownership) -> WitnessRecord {
        let installed = edited(None, Edit::Install, EAST, 0, ours);
        edited(installed.as_ref(), Edit::Protect, EAST, 1, ours).unwrap()
    }

    fn claim_of(record: &WitnessRecord) -> Edit {
        Edit::Claim {
            renewal: Some(record.renewal),
            replaces: record.claim.clone(),
        }
    }

    /// INV-113 and INV-114.
    #[test]
    fn a_claim_ends_the_owners_writes_and_leases() {
        let ours = owned_by_east();
        let record = protected(&ours);
        let renewed = edited(Some(&record), Edit::Renew(record.renewal), EAST, 1, &ours).unwrap();
        assert!(renewed.protected && gives_lease(&renewed, &ours));
        assert_eq!(edited(Some(&renewed), claim_of(&record), WEST, 7, &ours), None);

        let claimed = edited(Some(&record), claim_of(&record), WEST, 7, &ours).unwrap();
        assert!(!gives_lease(&claimed, &ours), "a claimed record gave a lease");
        for edit in [Edit::Install, Edit::Renew(claimed.renewal), Edit::Unprotect] {
            let next = edited(Some(&claimed), edit, EAST, 1, &ours);
            assert_eq!(next, None, "the owner has overwritten a claim");
        }
        let withdraw = Edit::Withdraw(claimed.claim.clone().unwrap());
        let withdrawn = edited(Some(&claimed), withdraw, WEST, 8, &ours).unwrap();
        assert!(withdrawn.protected && gives_lease(&withdrawn, &ours));
    }

    /// INV-114: west is promoted, but is cut off before it has stored that.
    #[test]
    fn a_later_claim_outbids_a_promotion_that_the_witness_has_not_seen() {
        let ours = owned_by_east();
        let record = protected(&ours);
        let of_west = edited(Some(&record), claim_of(&record), WEST, 7, &ours).unwrap();
        let promoted = ours.next(WEST.id, ActivePassive, (WEST.id, WEST.name), true).unwrap();
        assert_eq!(promoted.epoch, of_west.claimed_epoch);
        assert!(!gives_lease(&of_west, &promoted));

        let of_east = edited(Some(&of_west), claim_of(&of_west), EAST, 2, &ours).unwrap();
        assert!(of_east.claimed_epoch > promoted.epoch);
        assert_eq!(edited(Some(&of_east), Edit::Install, WEST, 7, &promoted), None);

        let installed = edited(Some(&of_west), Edit::Install, WEST, 7, &promoted).unwrap();
        assert!(gives_lease(&installed, &promoted) && has_news(&installed, &ours));
        assert_eq!(edited(Some(&installed), claim_of(&installed), EAST, 2, &ours), None);
    }

    /// INV-115.
    #[test]
    fn protection_does_not_follow_its_own_end() {
        let ours = owned_by_east();
        let ended = edited(Some(&protected(&ours)), Edit::Unprotect, EAST, 1, &ours);
        let delayed = edited(ended.as_ref(), Edit::Protect, EAST, 1, &ours);
        assert_eq!(delayed, None, "protected after its end");
        assert!(edited(ended.as_ref(), Edit::Protect, EAST, 3, &ours).is_some_and(|record| record.protected));
    }
}
