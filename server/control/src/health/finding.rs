//! [`Finding`], a problem or a running operation, and its [`Kind`].

use std::fmt::Display;
use tidemark_base::{NodeId, TabletId};

/// Tablets that a message names; it counts the others.
const NAMED_MAX: usize = 3;

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal,)*) => {
        /// What a finding is about. Problems come first, the most severe at the top.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        impl Kind {
            /// Every kind.
            pub const ALL: &[Kind] = &[$(Kind::$kind,)*];

            /// The stable name.
            pub fn name(self) -> &'static str {
                match self {
                    $(Kind::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// The reporting node's information is out of date.
    ViewStale = "VIEW_STALE",
    /// A node cannot connect to others because of a certificate. It precedes the problems that it causes.
    NodeTlsFailed = "NODE_TLS_FAILED",
    /// No majority of the catalog's voters can vote.
    CatalogQuorumLost = "CATALOG_QUORUM_LOST",
    /// No majority of a tablet's replicas can vote.
    TabletQuorumLost = "TABLET_QUORUM_LOST",
    /// A table with a witness takes no restricted writes until a failure ends or an operator acts.
    WritesStopped = "WRITES_STOPPED",
    /// The catalog has a quorum, but no leader.
    CatalogLeaderless = "CATALOG_LEADERLESS",
    /// A tablet has a quorum, but no leader.
    TabletLeaderless = "TABLET_LEADERLESS",
    /// A node has been silent for so long that its replicas are replaced.
    NodeDead = "NODE_DEAD",
    /// A node does not respond, or is stopping.
    NodeDown = "NODE_DOWN",
    /// A node's disk has failed, or makes no progress.
    NodeFailed = "NODE_FAILED",
    /// A node's disk is too slow to commit in time.
    NodeSlow = "NODE_SLOW",
    /// A node cannot reach others that are running, or a peer region that they reach.
    NodePartitioned = "NODE_PARTITIONED",
    /// A replica's files are damaged.
    ReplicaDamaged = "REPLICA_DAMAGED",
    /// A replica has stopped, cannot start or applies nothing.
    ReplicaFailed = "REPLICA_FAILED",
    /// A node rejects writes for lack of disk space.
    DiskLow = "DISK_LOW",
    /// A node rejects writes because of its clock.
    ClockUntrusted = "CLOCK_UNTRUSTED",
    /// The catalog has too few healthy voters.
    CatalogUnderReplicated = "CATALOG_UNDER_REPLICATED",
    /// A tablet has too few healthy replicas.
    TabletUnderReplicated = "TABLET_UNDER_REPLICATED",
    /// A link lags by more than its table's `max-rpo`.
    LinkRpoExceeded = "LINK_RPO_EXCEEDED",
    /// A link has expired or was rolled back, and needs a resync.
    LinkBroken = "LINK_BROKEN",
    /// A link cannot ship.
    LinkBlocked = "LINK_BLOCKED",
    /// A link's state is not known.
    LinkUnknown = "LINK_UNKNOWN",
    /// An operator has paused a link.
    LinkPaused = "LINK_PAUSED",
    /// A link ships, but is far behind.
    LinkLagging = "LINK_LAGGING",
    /// A link ships, but has a warning or quarantined rows.
    LinkDegraded = "LINK_DEGRADED",
    /// A table has a witness, but would not fail over by itself now.
    LinkUnprotected = "LINK_UNPROTECTED",
    /// The region has a peer, and a table is neither replicated nor marked as local.
    TableUnreplicated = "TABLE_UNREPLICATED",
    /// This region should compute a rollup, and its tables do not allow that.
    RollupBlocked = "ROLLUP_BLOCKED",
    /// Some buckets of a rollup lack readings, and the nodes cannot repair those buckets by themselves.
    RollupIncomplete = "ROLLUP_INCOMPLETE",
    /// A family with automatic types is about to have no room for the types of new columns.
    ColumnTypesScarce = "COLUMN_TYPES_SCARCE",
    /// A node's CPU limit throttles it, its machine keeps stopping it, or it refuses requests for lack of CPU.
    NodeOverloaded = "NODE_OVERLOADED",
    /// Every round trip between two nodes takes far longer than between zones.
    NodeLinkSlow = "NODE_LINK_SLOW",
    /// A node's clock is halfway to not being trusted.
    ClockOffset = "CLOCK_OFFSET",
    /// A node's certificate or CA expires soon or has expired, or its TLS files cannot be reloaded.
    CertificateAtRisk = "CERTIFICATE_AT_RISK",
    /// A credential of a client or for a witness is in use, and expires soon or has expired.
    CredentialExpiring = "CREDENTIAL_EXPIRING",
    /// A node cannot reload its JWT keys. It keeps the old ones, and could not restart.
    JwtKeysUnusable = "JWT_KEYS_UNUSABLE",
    /// A node has as many replicas as its memory and its file descriptors allow, so its tablets cannot split.
    NodeFull = "NODE_FULL",
    /// A node's disk or memory covers a shorter outage than a setting asks for.
    BudgetShort = "BUDGET_SHORT",
    /// Replicas share a zone although the region has another.
    ZoneShared = "ZONE_SHARED",
    /// A leaving node's replicas have no place to go.
    DrainStuck = "DRAIN_STUCK",
    /// A move, reseed or split is taking far too long.
    OperationStuck = "OPERATION_STUCK",
    /// Replicas are leaving a node. This and the following kinds are operations.
    Drain = "DRAIN",
    /// Replicas are moving.
    Move = "MOVE",
    /// Damaged replicas are being replaced.
    Reseed = "RESEED",
    /// Tablets are splitting.
    Split = "SPLIT",
    /// A sync round is copying a table between regions.
    Sync = "SYNC",
    /// A restore has not finished loading a table.
    Restore = "RESTORE",
    /// The nodes run different releases, or the new one has not been finalized.
    Upgrade = "UPGRADE",
}

impl Kind {
    /// False for an operation.
    pub fn is_problem(self) -> bool {
        self < Kind::Drain
    }

    /// True if an election, a restart, a new tablet or a catalog change can cause it for a moment.
    pub fn may_be_transient(self) -> bool {
        matches!(
            self,
            Kind::ViewStale
                | Kind::NodePartitioned
                | Kind::CatalogLeaderless
                | Kind::TabletLeaderless
                | Kind::CatalogUnderReplicated
                | Kind::TabletUnderReplicated
        )
    }

    /// The first word of the name, such as `NODE`. Kinds with the same subject can turn into each other.
    pub(super) fn subject(self) -> &'static str {
        self.name().split('_').next().unwrap_or_default()
    }
}

/// A problem or a running operation. Tablets with the same cause share one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// What it is about.
    pub kind: Kind,
    /// What it concerns. Unlike the message, it stays the same while the cause lasts.
    pub object: String,
    /// What is wrong, or what is happening.
    pub message: String,
    /// The operator's next step; empty for an operation.
    pub action: String,
    /// The tablets concerned, ascending.
    pub tablets: Vec<TabletId>,
}

impl Finding {
    pub(super) fn new(kind: Kind, object: impl Display, message: String) -> Finding {
        Finding {
            kind,
            object: object.to_string(),
            message,
            action: String::new(),
            tablets: Vec::new(),
        }
    }

    pub(super) fn action(mut self, action: impl Into<String>) -> Finding {
        self.action = action.into();
        self
    }

    pub(super) fn tablets(mut self, tablets: Vec<TabletId>) -> Finding {
        self.tablets = tablets;
        self
    }
}

/// `tablet-2`, or `5 tablets (tablet-2, tablet-3, tablet-4, ...)`.
pub(super) fn name_tablets(tablets: &[TabletId]) -> String {
    let named = list(tablets.iter().take(NAMED_MAX));
    match tablets.len() {
        1 => named,
        count if count <= NAMED_MAX => format!("{count} tablets ({named})"),
        count => format!("{count} tablets ({named}, ...)"),
    }
}

/// `n1, n2`.
pub(super) fn list(items: impl IntoIterator<Item = impl Display>) -> String {
    let items: Vec<String> = items.into_iter().map(|item| item.to_string()).collect();
    items.join(", ")
}

/// The object of a finding about the tablets with replicas on these nodes.
pub(super) fn tablets_on(nodes: &[NodeId]) -> String {
    match nodes {
        [] => "tablets".to_owned(),
        nodes => format!("tablets on {}", list(nodes)),
    }
}
