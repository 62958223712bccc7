//! What each gRPC method requires. A method that is not listed here is denied to everyone.

use tidemark_access::{Need, Permission};

const READ: Need = Need::Permission(Permission::Read);
const WRITE: Need = Need::Permission(Permission::Write);
/// A message that reads as of a time needs it in addition to its rule.
pub(super) const HISTORY: Need = Need::Permission(Permission::History);
const ADMIN: Need = Need::Permission(Permission::Admin);
const MONITOR: Need = Need::Permission(Permission::Monitor);
const REPLICATE: Need = Need::Permission(Permission::Replicate);

/// The requirements of one method.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rule {
    /// Checked for the whole cluster, before the request's body is read. `None` needs no credentials.
    pub(super) entry: Option<Need>,
    /// Checked for the table that a message names.
    pub(super) table: &'static [Need],
    /// The handler must present its message: for its table, its claimed region or its audit record.
    pub(super) is_inspected: bool,
    /// A revocation ends the call. It can last for minutes, or nothing checks it again once its body has arrived.
    pub(super) is_watched: bool,
}

const OPEN: Rule = Rule {
    entry: None,
    table: &[],
    is_inspected: false,
    is_watched: false,
};

const fn only(need: Need) -> Rule {
    Rule {
        entry: Some(need),
        is_watched: true,
        ..OPEN
    }
}

const fn inspected(entry: Need, table: &'static [Need]) -> Rule {
    Rule {
        entry: Some(entry),
        table,
        is_inspected: true,
        is_watched: false,
    }
}

const fn on_table(needs: &'static [Need]) -> Rule {
    inspected(Need::Credentials, needs)
}

const fn watched(rule: Rule) -> Rule {
    Rule {
        is_watched: true,
        ..rule
    }
}

const TABLE_ADMIN: Rule = on_table(&[ADMIN]);
const CLUSTER_ACTION: Rule = inspected(ADMIN, &[]);
const NODE: Rule = only(Need::Node);

macro_rules! rules {
    ($($package:literal $service:ident { $($($method:ident)|+ => $rule:expr,)* })*) => {
        /// The HTTP paths of all methods.
        #[cfg(test)]
        pub(crate) const PATHS: &[&str] =
            &[$($($(concat!("/", $package, ".", stringify!($service), "/", stringify!($method)),)+)*)*];

        /// The name and rule of the method with this HTTP path.
        pub(super) fn find(path: &str) -> Option<(&'static str, Rule)> {
            match path {
                $($($(concat!("/", $package, ".", stringify!($service), "/", stringify!($method)) => {
                    Some((concat!(stringify!($service), ".", stringify!($method)), const { $rule }))
                })+)*)*
                _ => None,
            }
        }
    };
}

rules! {
    "tidemark.v1" Data {
        Write | WaitForPeer | Resend | TrackWrites => on_table(&[WRITE]),
        WriteStream => watched(on_table(&[WRITE])),
        Read => on_table(&[READ]),
        // It changes what operators see, so the right to read the table is not enough.
        RecordBackup => TABLE_ADMIN,
        Scan | Aggregate | Count | DigestRanges | ReadBackupPage => watched(on_table(&[READ])),
        // Their responses reveal cells.
        CheckAndMutate | ReadModifyWrite => on_table(&[WRITE, READ]),
        // It bypasses the checks of a write, such as those of timestamps.
        Load => TABLE_ADMIN,
        Undo => on_table(&[WRITE, READ, HISTORY]),
        // They reveal cells that have been deleted since.
        ReadChanges | ReadChangesPage => watched(on_table(&[READ, HISTORY])),
    }
    "tidemark.v1" Tables {
        ListTables => only(Need::AnyGrant),
        GetTable | GetRouting => on_table(&[Need::Describe]),
        CreateTable | AlterTable | SplitTable | ScrubTable | EraseRows | DropTable => TABLE_ADMIN,
        // It moves data from the grants of one name to those of another.
        RenameTable => CLUSTER_ACTION,
    }
    "tidemark.v1" Replication {
        ListPeers => only(MONITOR),
        AddPeer | RemovePeer => CLUSTER_ACTION,
        ReplicationStatus => inspected(Need::AnyGrant, &[Need::Describe]),
        // Data goes only to a peer that a cluster admin has granted the table (INV-65).
        EnableReplication | ResyncReplication | VerifyReplication => TABLE_ADMIN,
        SetLinkOptions | DisableReplication | PauseReplication | ResumeReplication => TABLE_ADMIN,
    }
    "tidemark.v1" DisasterRecovery {
        Switchover | Failover | SetMode | SetFailback => TABLE_ADMIN,
        // It makes the nodes write to a location, with their credentials.
        SetWitness => CLUSTER_ACTION,
        DrStatus => inspected(Need::AnyGrant, &[Need::Describe]),
    }
    "tidemark.v1" Review {
        ListReview => on_table(&[READ]),
        ClearReview => TABLE_ADMIN,
    }
    "tidemark.v1" Cluster {
        Probe => only(Need::Credentials),
        ListNodes | ClusterStatus | ClusterHealth | ListRequests => only(MONITOR),
        SetNodeState | Finalize | ConfirmMove | Detach | Recover | CancelRequest => CLUSTER_ACTION,
    }
    "tidemark.v1" Access {
        WhoAmI => only(Need::Credentials),
        ListAccess => only(ADMIN),
        Grant | Revoke | CreateToken | RevokeToken | RevokeCertificate => CLUSTER_ACTION,
    }
    "arrow.flight.protocol" FlightService {
        GetFlightInfo | GetSchema | DoGet => watched(on_table(&[READ])),
        DoPut => watched(on_table(&[WRITE])),
        DoAction => on_table(&[Need::Describe]),
        // The handler lists only the tables that the caller may read.
        ListFlights => only(Need::AnyGrant),
        ListActions | Handshake | PollFlightInfo | DoExchange => only(Need::Credentials),
    }
    "tidemark.internal.v1" Internode {
        Join | RaftStream | Ping | ReplicationReport | ProposeCatalog | ApplyRemote | CallTablet | Scrub => NODE,
        Activity | SetSchema | Quarantine | DiscardQuarantine | InspectReplicas | ForceLeader | Erase => NODE,
    }
    "tidemark.region.v1" Region {
        Clock => only(Need::Peer),
        // Their responses cover only the tables that the peer is granted.
        Identify | PullAccess => inspected(Need::Peer, &[]),
        ReleaseTable | Call => inspected(Need::Peer, &[REPLICATE]),
        Ship => watched(inspected(Need::Peer, &[REPLICATE])),
    }
    "grpc.health.v1" Health {
        Check => OPEN,
        Watch => only(Need::Credentials),
    }
    "grpc.reflection.v1" ServerReflection {
        ServerReflectionInfo => only(Need::Credentials),
    }
}
