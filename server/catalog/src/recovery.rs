//! The changes that an unsafe recovery makes in the catalog.
//!
//! The serde attributes define the format in the Raft log; see the `codec` module before changing a name.

use crate::serde_adapter;
use crate::topology::Operation;
use serde::{Deserialize, Serialize};
use tidemark_base::{NodeId, TabletId};

/// The changes of one [`crate::Command::Recover`]. Repeating them loses nothing more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Recovery {
    /// The nodes to remove permanently.
    #[serde(with = "serde_adapter")]
    pub lost: Vec<NodeId>,
    /// The catalog itself continues from one survivor, and may have lost its latest changes.
    pub catalog: bool,
    /// Changes of tablets.
    pub tablets: Vec<TabletRecovery>,
}

/// The recovery of one tablet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TabletRecovery {
    /// The tablet continues from one replica. A retired tablet takes the place of its descendants, and splits again.
    Continue {
        /// The tablet.
        #[serde(with = "serde_adapter")]
        tablet: TabletId,
        /// The replica's node.
        #[serde(with = "serde_adapter")]
        node: NodeId,
    },
    /// The tablet has retired for a split that the catalog has lost.
    RestoreSplit {
        /// The tablet.
        #[serde(with = "serde_adapter")]
        tablet: TabletId,
        /// The [`Operation::Split`].
        split: Operation,
    },
}
