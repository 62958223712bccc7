//! Machine-readable error reasons. The wire form is the variant's name in upper snake case (`TABLE_NOT_FOUND`).
//!
//! The doc comment of each variant gives the cause and the next step for users. docs/reference/errors.md is generated
//! from these comments by `reason_tests.rs`.

use strum::{Display, EnumIter, EnumString, IntoStaticStr};

/// Identifies the cause of an [`Error`](crate::Error). Retry logic and applications match on it, never on the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, EnumIter, EnumString, IntoStaticStr)]
#[cfg_attr(test, derive(strum::EnumMessage))]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum Reason {
    // Invalid requests
    /// A name, range, address or other argument is missing or invalid. Correct it as the message describes.
    RequestInvalid,
    /// The filter or predicate of a read, or the buckets of an aggregation, are invalid: for example a limit of zero, a
    /// regular expression that does not compile, or an unknown time zone. Correct it.
    FilterInvalid,
    /// A row mutation has an empty key, has no put or delete, or also has a range to delete. Correct or omit that row.
    RowInvalid,
    /// A timestamp is negative, or further ahead of the server's clock than the table's `max_future` allows. Check that
    /// it is in microseconds since the Unix epoch, and that the client's clock is correct.
    TimestampInvalid,
    /// A setting of a table or family is unknown or out of range, or a family is named twice. Correct it as the message
    /// describes.
    SchemaInvalid,
    /// A request or response does not decode, or fails its checksum. Send it again. If it persists, check the network,
    /// and that both sides are Tidemark in compatible releases.
    MessageMalformed,
    /// The other side does not implement the RPC, field, command or codec. Upgrade it.
    Unsupported,
    /// A node's release does not support the cluster version of its region, or intact data needs a newer release.
    /// Keep the data, and run that release.
    VersionUnsupported,

    // Limits
    /// A row key exceeds 4 KiB, a qualifier 16 KiB, a value 8 MiB, or a row mutation 16 MiB or 100,000 puts and
    /// deletes. Shorten or split it.
    RowTooLarge,
    /// A batch exceeds 65,536 rows, about 16 MiB encoded, 512 MiB expanded, or the node's memory budget for writes.
    /// Split it.
    BatchTooLarge,
    /// A request has too many bytes, rows, ranges or rules, or needs too much work. The message gives the limit. Split
    /// it into smaller requests.
    RequestTooLarge,
    /// The result of a unary read exceeds the response size limit. Request fewer rows, or use a scan, which streams.
    ResponseTooLarge,
    /// The change needs more families, tablets, tables, nodes, peers, grants or backlog than the region allows or has
    /// room for. Make room as the error advises.
    LimitReached,
    /// The tablet holds the maximum of 1,024 row-range tombstones. Wait for garbage collection, or delete rows
    /// individually. If the message names a peer, restore replication with it first.
    RangeTombstonesFull,

    // Names
    /// The table does not exist, or was dropped during the request. Check the name with `tidemark table list`.
    TableNotFound,
    /// The table has no such family. Check the name, or add it with `tidemark table alter TABLE --add-family FAMILY`.
    /// If another region has added it, `tidemark replication status` shows why it has not arrived.
    FamilyNotFound,
    /// The grant, token, running request, node or Raft group is not known here. Check the name with the `list` command.
    /// A node or group that was just created becomes known shortly.
    ObjectNotFound,
    /// A table with this name already exists. Use it, or choose another name.
    TableExists,
    /// A table with this name has other families, settings or history than the request or the other region expects.
    /// Alter or rename it as the error advises.
    TableMismatch,
    /// The name or ID is taken: choose another. Or the table, peer or grant cannot be removed while something relies on
    /// it: remove that first.
    InUse,

    // Writes
    /// A cell is older than its family's TTL, so it could never be read. Check the timestamp's unit, or raise the TTL
    /// with `tidemark table alter`.
    CellExpired,
    /// A cell is within its family's TTL here, but older than the TTL that a peer last reported. Retry; it ends when
    /// the higher TTL has reached that region. If it persists, see `tidemark replication status`.
    BackfillPending,
    /// A value does not have the type of its column, or the type that a filter or an aggregate needs. Check the types
    /// with `tidemark table describe`.
    TypeMismatch,
    /// An increment needs an `int64` column, or an untyped column whose newest value is a decimal integer or absent.
    /// A binary increment needs 8 bytes instead. Delete the value first, or use another column.
    NotACounter,
    /// An increment would take a counter beyond the range of a signed 64-bit integer. Nothing was written. Reset the
    /// counter with a put, or use another column.
    CounterOverflow,
    /// A put of a conditional write has a timestamp below its column's newest version, which would hide it. Nothing was
    /// written. Let the server assign the timestamp, or delete the newer versions in the same mutation.
    TimestampNotNewest,
    /// The request ID was already used for a different request, and this one had no effect. Generate a new ID for each
    /// request, and reuse it only for retries.
    RequestIdReused,
    /// A conditional write was retried after its tablet had evicted its result. An earlier attempt has been applied,
    /// and the retry had no effect. Do not repeat the write; read the row for its value.
    RequestIdEvicted,
    /// An operation that spans tablets (a range delete or a quarantine discard) succeeded on some and failed on others.
    /// Check what remains before retrying: a retried range delete also removes rows written since.
    PartiallyApplied,
    /// The operation may or may not have taken effect, for example because the leader changed before it committed.
    /// Retry if it is idempotent or has the same request ID; otherwise check the result first.
    UnknownOutcome,

    // Overload and timeouts
    /// The queue or memory budget that the message names is full, and the request had no effect. Retry after the delay.
    /// If it persists, send fewer requests at once, or add tablets or nodes.
    NodeBusy,
    /// The write reached the tablet's leader after its commit deadline and had no effect. Retry with a new deadline. If
    /// it persists, the node is overloaded or the network is too slow for the request timeout.
    WriteExpired,
    /// The request's deadline passed on the server. A write may still take effect. Retry if it is idempotent, with a
    /// longer deadline if necessary.
    DeadlineExceeded,
    /// The connection to another node failed during a request, which may have taken effect. Retry if it is idempotent.
    ConnectionLost,
    /// A leader changed, or a node or stream stopped responding, during the request. Retry if the kind is
    /// `UNAVAILABLE`, and resume a scan with its last token. Otherwise check first whether the request took effect.
    Interrupted,
    /// The client of a stream stopped reading, or disconnected. Resume a scan with its last token. Unacknowledged
    /// writes may have taken effect; read responses while sending.
    ClientStalled,
    /// An operator has cancelled the request. Ask before you repeat it; writes in flight may have taken effect.
    RequestCancelled,

    // Tablets and storage
    /// The node is not the leader of the tablet or the catalog. Retry on the node named in the leader hint.
    NotLeader,
    /// The tablet has no known leader. Retry; one is elected once a majority of replicas is up (`tidemark cluster
    /// status --tablets`).
    NoLeader,
    /// A majority of the replicas of a tablet or the catalog does not respond. Retry, and start the nodes that
    /// `tidemark cluster status` shows as down. If they are lost for good, see `tidemark cluster recover`.
    NoQuorum,
    /// The replica of the tablet or the catalog on this node has stopped, or has handed over its leadership. Retry.
    ReplicaStopped,
    /// The replica of the tablet or the catalog on this node has failed to start, read or write. Retry on another node,
    /// and check this node's log and disk.
    ReplicaFailed,
    /// This replica is damaged and is being replaced. The request is retried on another replica.
    ReplicaDamaged,
    /// A tablet's stored data is corrupt and no intact replica is available, or the node's catalog file is corrupt.
    /// Start the missing nodes, or see docs/runbooks/disk-failed.md#no-replica-is-intact.
    DataCorrupt,
    /// The tablet has not yet applied the schema, link or earlier batch that the request needs. Retry. If it persists
    /// for a link, check `tidemark replication status`.
    TabletBehind,
    /// The tablet has split, and the request had no effect. It is retried on the new tablets.
    TabletSplit,
    /// The table has no tablet with the requested ID. Refresh the table's routing.
    TabletNotFound,
    /// The row is outside the key range of the tablet that received it. Refresh the table's routing and retry.
    RowNotInTablet,
    /// A disk is full, so the write was rejected. Reads continue. Free disk space; writes resume automatically.
    DiskFull,
    /// The node's clock disagrees with the other nodes' or has jumped, so the node does not assign timestamps. Use
    /// another node, and fix its time synchronisation.
    ClockSkew,
    /// An unsafe recovery has not finished, or a node that is not declared lost does not respond. Run it again.
    RecoveryIncomplete,
    /// An unsafe recovery is not needed, or a node that is declared lost is running. Nothing more was changed.
    RecoveryRejected,

    // Catalog and nodes
    /// The cluster has not finished bootstrapping, or a seed node has never registered. Start all seed nodes and retry.
    CatalogNotReady,
    /// A restarted node has not loaded the catalog's voters yet. A new seed waits for it instead of bootstrapping.
    CatalogLoading,
    /// The node bootstrapped a second catalog in a region that already has one. Restart it with an empty data
    /// directory, `--join` and no `node.id`.
    CatalogMismatch,
    /// The tablet, the node, the table's owner or the list of late writes has changed meanwhile, or another change is
    /// in progress. Look at the current state, and retry.
    OperationOutdated,
    /// The node ID is registered to another data directory: the original was lost or replaced. Restore it, or start
    /// with an empty directory, `--join` and no `node.id`.
    NodeIdInUse,
    /// The node was removed from its region permanently. Empty its data directory and let it join as a new node.
    NodeRemoved,
    /// The node's data directory is an old copy, which lacks votes and writes that the node has acknowledged. Mount the
    /// current one, or let the node join as a new one.
    NodeRolledBack,
    /// The server at an address belongs to another cluster or region than the client expects, and the request had no
    /// effect. Correct the addresses or the expected names. At startup: the data directory or the join address belongs
    /// to another cluster or region than the settings specify. Correct the settings, or use an empty data directory.
    WrongCluster,
    /// A message reached a different node, region or data directory than its sender expected. Check the addresses of
    /// the seeds or the peer, and `region.id`. A node that lost its data directory must join as a new node.
    WrongNode,

    // Replication
    /// One of the two regions has not registered the other as a peer, or has registered it with another name or ID. Run
    /// `tidemark peer add` in the region that the message names.
    PeerNotFound,
    /// No connection could be made to the peer region, or the node of the same region, that the message names. Check
    /// that it is running, the network, and the registered addresses.
    PeerUnreachable,
    /// A peer's commit timestamps are more than 10 seconds ahead of the local clock. Fix time synchronisation; the
    /// stream resumes automatically.
    PeerClockAhead,
    /// The table is not replicated, or not with this peer. See `tidemark replication status`.
    NotReplicated,
    /// The receiving region does not replicate this table with the sender. If it persists, run `tidemark replication
    /// resync TABLE --peer PEER --yes` in the good region, or `disable TABLE --peer PEER --local-only` at the sender.
    LinkMissing,
    /// The link is still being set up, or is paused, lagging or copying, so the regions cannot ship or be compared yet.
    /// Follow the advice of `tidemark replication status`, and retry.
    LinkNotReady,
    /// The link has expired, or refers to a table, link or position that the other region no longer has. `tidemark
    /// replication status` gives the step that repairs it.
    LinkBroken,
    /// The node has changed address, and no node that kept its address has confirmed it, so it may belong to a copy of
    /// the cluster. Run `tidemark cluster confirm-move` if the cluster has moved, or `tidemark cluster detach` in a
    /// copy.
    MoveUnconfirmed,
    /// The sending region has lost writes that it had shipped, usually because an old copy of its disks was restored.
    /// The link stays blocked until `tidemark replication resync` is run in the other region.
    OriginRolledBack,
    /// The receiving region has lost writes that it had acknowledged, usually because an old copy of its disks was
    /// restored. The link stays blocked until `tidemark replication resync` is run in the other region.
    TargetRolledBack,
    /// The receiving tablet's quarantine is full, so the stream is paused. Add the missing families, or discard
    /// entries.
    QuarantineFull,
    /// A tablet is not ready for this step of a copy between regions. The copy retries.
    SyncPending,
    /// The table's links changed while a sync round was being planned. Run the command again.
    SyncOutdated,
    /// The batch belongs to a sync round that has ended or was replaced, or to a tablet that has split since. It had no
    /// effect, and the successor sends its data.
    Superseded,
    /// Garbage collection has passed the point in time that a verification or repair uses. Run the command again.
    PinExpired,
    /// The command would lose rows: a resync from the region that lacks data, a discard without `--accept-loss`, or an
    /// unconfirmed `replication enable` that would merge two copies or end a history window. Run it in the other
    /// region, or review the rows first.
    WouldLoseData,

    // Disaster recovery
    /// The table is active-passive and this region is a standby. Nothing was written. Write to the owner that the
    /// error names, or give the client the addresses of both regions.
    NotPrimary,
    /// Increments, appends and check-and-mutate run only in the table's owner. Nothing was written. Send them to
    /// the region that the error names, or give the client the addresses of both regions.
    NotHome,
    /// Writes are paused while the table's owner changes, is being confirmed, or is not yet known in this region.
    /// Nothing was written. Retry.
    WritesFenced,
    /// The switchover was rolled back or did not start, and the old owner takes writes. Correct the cause that the
    /// message gives, and run it again.
    SwitchoverAborted,
    /// The old owner has given up the table, and the new one has not confirmed that yet. The switchover completes when
    /// the regions are in contact. If the old owner is lost, run `tidemark dr failover` in the new one.
    SwitchoverPending,
    /// The owner still runs, the witness cannot be reached, this region's copy is incomplete, or another region may
    /// have been promoted. Follow the error's advice, or accept the loss with `--force`.
    FailoverUnsafe,
    /// The witness cannot be reached, has lost its objects, or does not change objects atomically. Check its URL, and
    /// the credentials in the environment of every node.
    WitnessUnusable,
    /// The table keeps no history, or none of the requested time. Choose a later time, or use a backup. To keep history
    /// from now on, run `tidemark table alter TABLE --history 24h`.
    HistoryUnavailable,
    /// The table keeps no change log. Turn it on with `tidemark table alter TABLE --changes 6h`.
    ChangesOff,
    /// The change log lacks changes that the reader needs; the message names their rows and the cause. Continue with
    /// `--heal-gaps`, which sends a snapshot of those rows, or start at a later time.
    ChangesGap,
    /// A peer lags by more than the table's `max-rpo`, which is set to throttle. Nothing was written. Retry, and check
    /// `tidemark replication status`.
    RpoExceeded,
    /// The write is durable in this region, but a peer has not confirmed it in time. It is still being replicated.
    PeerPending,

    // Security
    /// The caller lacks the permission that the message names. An administrator adds it with `tidemark access grant`.
    AccessDenied,
    /// The caller's access was revoked or its credentials expired while a stream was open. Earlier writes on the stream
    /// may have taken effect. Obtain new credentials or a grant.
    AccessRevoked,
    /// The certificate names no Tidemark identity, or another cluster, region or role than is required. Inspect it with
    /// `tidemark cert show`.
    CertificateMismatch,
    /// The certificate has been revoked or has expired. Issue a new one with `tidemark cert`.
    CertificateRejected,
    /// The request has neither a client certificate nor a token. Pass `--cert` or `--token-file`, or use a profile.
    CredentialsMissing,
    /// The API token or JWT is malformed, unknown, expired or revoked. Obtain a new one.
    TokenRejected,
    /// The TLS handshake failed, or only one side uses TLS. Check the CA file and the certificates of both sides.
    TlsFailed,

    // Client library
    /// A client option or address is invalid. Correct it as the message describes.
    OptionsInvalid,
    /// No configured region responded before the connect timeout. Check the addresses and that the servers are running.
    NoRegion,
    /// The client cannot connect to a node. Check the address and that the server is running.
    NodeUnreachable,
    /// The client received no response within its timeout. A write may still take effect. Retry if it is idempotent.
    RpcTimeout,
    /// The deadline passed before the write could be sent, for example while the client was returning to a preferred
    /// region. It had no effect; submit it again.
    NotSent,
    /// The client's cached routing lacks a family or a tablet. The client refreshes it; retry if the error persists.
    RoutingOutdated,
    /// The client failed over to another region while the request was in flight. Retry.
    FailedOver,
    /// The client did not send the request, because the active region or the table's owner cannot serve it, and the
    /// deadline passed before an election or a failover. Retry. If the owner is lost, run `tidemark dr failover`.
    RegionNotServing,
    /// The state of this region's copy of the table does not allow the read, backup or schema change; `tidemark table
    /// describe` shows the state. Use another region, wait until the copy is complete, or read what it has with the
    /// option `allow-stale`. A read of timestamps that a restore has yet to load also fails with this reason: read a
    /// later range, or wait.
    CopyIncomplete,
    /// This region has not caught up, and a peer that responds has writes which the region lacks, so the node refuses a
    /// read of many rows. Retry later, read in that peer, or accept the old data with the option `allow-stale`.
    CopyStale,

    // Other
    /// A bug in Tidemark. Report it with the message and the node's log.
    Internal,
    /// The server sent a reason that this build does not know. Act on the error's kind, and upgrade the client.
    Unrecognized,
}

impl Reason {
    /// The name used on the wire, in logs and in JSON.
    pub fn name(self) -> &'static str {
        self.into()
    }

    /// Parses a [`Reason::name`]. A name that this build does not know is [`Reason::Unrecognized`].
    pub fn from_name(name: &str) -> Reason {
        name.parse().unwrap_or(Reason::Unrecognized)
    }
}

#[cfg(test)]
#[path = "reason_tests.rs"]
mod tests;
