//! What a region's copy of a table may be used for (INV-88, ADR 60). The catalog derives the state.

use super::writer::{ReplicationMode, WriteKind};
use strum::{Display, EnumString, IntoStaticStr};

/// The state of one region's copy of a table.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Display, EnumString, IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum CopyState {
    /// The copy lacks only what its links are about to bring. An unreplicated table is complete.
    #[default]
    Complete,
    /// The owner's copy, which lacks writes of a region that it has replaced or lost. It is still the one to use.
    Degraded,
    /// A third region has left, and the other regions may have more of its writes than this one.
    Diverged,
    /// A standby without a link with its owner.
    Unlinked,
    /// The copy has all its own rows, and is receiving the rows of another region.
    Merging,
    /// The copy has missed writes that no link will bring.
    Behind,
    /// The copy has only a part of the table: the copy is being filled or repaired, or that work was interrupted.
    Partial,
    /// The copy has lost writes that it had acknowledged.
    RolledBack,
}

/// A use of a copy. Writes also need the region's role to allow them (R20).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyUse {
    /// Reads of a client that can choose among regions. A client that names one region reads what is there.
    Read,
    /// A client's write, in a table with this mode.
    Write(ReplicationMode, WriteKind),
    /// A change of the families or their settings.
    ChangeSchema,
    /// A backup that counts as complete.
    Backup,
    /// Becoming the owner, by a switchover or by a failover that is not forced.
    Promote,
}

impl CopyState {
    /// True if a copy in this state may be used in this way.
    pub fn allows(self, usage: CopyUse) -> bool {
        use CopyState::*;
        let has_own_writes = !matches!(self, Partial | RolledBack);
        match usage {
            CopyUse::Read => matches!(self, Complete | Degraded | Diverged),
            // An unrestricted put does not depend on what the region has, and merges like any other.
            CopyUse::Write(mode, kind) => has_own_writes || !mode.restricts(kind),
            CopyUse::ChangeSchema => has_own_writes,
            CopyUse::Backup => matches!(self, Complete | Degraded),
            CopyUse::Promote => matches!(self, Complete | Degraded | Unlinked),
        }
    }

    /// The end of a sentence that starts with "the copy".
    pub fn describe(self) -> &'static str {
        match self {
            CopyState::Complete => "is complete",
            CopyState::Degraded => "may lack the last writes of a lost region",
            CopyState::Diverged => "may lack writes of a region that has left the table",
            CopyState::Unlinked => "is a standby that has no link with its owner",
            CopyState::Merging => "is incomplete until it has received the rows of another region",
            CopyState::Behind => "is incomplete, because it has missed writes of another region",
            CopyState::Partial => "is incomplete, because it has not been filled or repaired to the end",
            CopyState::RolledBack => "is incomplete, because the region was rolled back",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ReplicationMode::{ActiveActive, ActivePassive};

    /// INV-88: the documented table is the implemented one, for every state and use.
    #[test]
    fn every_state_allows_what_its_row_in_the_docs_says() {
        let page = include_str!("../../../../docs/concepts/replication.md");
        let rows = page.lines().filter_map(|line| {
            let cells: Vec<&str> = line.split('|').map(|cell| cell.trim_matches([' ', '`'])).collect();
            Some((cells.get(1)?.parse::<CopyState>().ok()?, cells.get(3..9)?.join(",")))
        });
        let rows: Vec<_> = rows.collect();
        assert_eq!(rows.len(), 8);
        for (state, documented) in rows {
            let word = |usage| if state.allows(usage) { "yes" } else { "no" };
            let write = |kind| [ActiveActive, ActivePassive].map(|mode| word(CopyUse::Write(mode, kind)));
            let both = |kind| match write(kind) {
                ["yes", "no"] => "active-active",
                [one, other] => Some(one).filter(|one| *one == other).unwrap(),
            };
            let actual = [
                word(CopyUse::Read),
                both(WriteKind::Plain),
                both(WriteKind::Conditional),
                word(CopyUse::ChangeSchema),
                word(CopyUse::Backup),
                word(CopyUse::Promote),
            ];
            assert_eq!(actual.join(","), documented, "{state}");
        }
    }
}
