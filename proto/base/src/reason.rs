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
    /// An address is too long or not of the form `HOST:PORT`. Use, for example, `10.0.0.5:7400` or `[::1]:7400`.
    AddressInvalid,
    /// The bucket length of an aggregation is not positive. Give a positive one, or none for a single bucket.
    BucketInvalid,
    /// The Arrow type of an aggregate's field cannot hold an integer result exactly. Aggregate the `int64` columns
    /// separately, or use `tidemark aggregate`.
    ResultInexact,
    /// The time zone of an aggregation is unknown. Use an IANA name such as `Europe/Paris`, or an offset such as
    /// `+05:30`.
    TimeZoneUnknown,
    /// The read consistency level is unknown to this server. Use a supported level, or upgrade the server.
    ConsistencyUnsupported,
    /// A read filter or predicate is invalid, for example a limit of zero or an empty qualifier list. Correct it.
    FilterInvalid,
    /// A mutation specifies no operation. Set a put or a delete.
    MutationInvalid,
    /// A check-and-mutate has no mutation in either branch. Add one to `on_match` or `on_mismatch`.
    MutationsEmpty,
    /// A table, family, region or peer name is invalid. Start with a letter or `_`, followed by at most 63 letters,
    /// digits, `_`, `.` or `-`.
    NameInvalid,
    /// The number form of an aggregation is unknown. Use `float`, `integer` or `text`.
    NumberFormUnsupported,
    /// A range delete has an empty row range or timestamp range. Correct the bounds.
    RangeEmpty,
    /// A range of rows, qualifiers or timestamps ends before it starts. Swap the bounds; the start is inclusive and the
    /// end is exclusive, also in a reverse scan.
    RangeInverted,
    /// A range delete has no bounds, so it would erase the table. Give a range, or ask for all rows explicitly.
    RangeUnbounded,
    /// A regular expression does not compile. Use the syntax of the Rust `regex` crate, which is applied to raw bytes.
    RegexInvalid,
    /// The storage engine rejected the request as invalid. Correct it as the message describes.
    RequestInvalid,
    /// A row key is empty. Use at least one byte.
    RowEmpty,
    /// A row mutation has both a row with mutations and a range to delete. Send them as separate row mutations.
    RowInvalid,
    /// A row mutation contains no put or delete. Add one, or omit the row.
    RowWithoutMutations,
    /// A read-modify-write rule is neither an append nor an increment. Set one of them.
    RuleInvalid,
    /// A read-modify-write has no rules. Add at least one.
    RulesEmpty,
    /// A tablet received a read-modify-write with no rules or more than 1,000. Send 1 to 1,000.
    RulesInvalid,
    /// A row-range delete was added inside a row mutation. Send it as a separate range delete.
    ScopeInvalid,
    /// A timestamp is negative. Use microseconds since the Unix epoch, or -1 for a server-assigned timestamp.
    TimestampInvalid,
    /// A timestamp is further ahead of the server's clock than the table's `max_future` allows. Check that it is in
    /// microseconds and that the client's clock is correct.
    TimestampTooFarAhead,
    /// An idempotency token has the wrong length. Send exactly 16 random bytes, or none to let the server generate one.
    TokenInvalid,

    // Packed batches
    /// A write request has both structured rows and a packed batch. Send only one of them.
    BatchAmbiguous,
    /// A packed batch fails its checksum: it was corrupted in transit or encoded incorrectly. Rebuild it and resend.
    BatchChecksum,
    /// A write request has no rows. Add at least one.
    BatchEmpty,
    /// A packed batch violates its format. Fix the encoder, or use the client library.
    BatchMalformed,
    /// A branch of a check-and-mutate is not a single mutation of the checked row. Mutate only that row.
    BatchNotOneRow,

    // Size limits
    /// A batch exceeds 65,536 rows, about 16 MiB encoded, 512 MiB expanded, or the node's memory budget for writes.
    /// Split it.
    BatchTooLarge,
    /// A gRPC message exceeds the transport's size limit. Send or request less data per call.
    MessageTooLarge,
    /// A check-and-mutate or read-modify-write would exceed 20 MiB in the Raft log. Split it into smaller operations.
    OperationTooLarge,
    /// A qualifier exceeds 16 KiB. Shorten it.
    QualifierTooLarge,
    /// A filter lists too many qualifiers. Use a prefix or a range, or split the read.
    QualifiersTooMany,
    /// A read has more than 10,000 row ranges. Split it.
    RangesTooMany,
    /// A regular expression exceeds 4 KiB. Shorten it.
    RegexTooLarge,
    /// The result of a unary read exceeds the response size limit. Request fewer rows, or use a scan, which streams.
    ResponseTooLarge,
    /// A scan's resume token is damaged or belongs to another scan. Repeat the original request with it, or start over.
    ResumeTokenInvalid,
    /// A row key exceeds 4 KiB. Shorten it.
    RowKeyTooLarge,
    /// A row mutation exceeds 16 MiB. Split it into several mutations.
    RowTooLarge,
    /// A row mutation has more than 100,000 puts and deletes. Split it.
    RowTooManyMutations,
    /// A read lists too many row keys. Split it.
    RowsTooMany,
    /// A read-modify-write has more than 1,000 rules. Split it.
    RulesTooMany,
    /// A value, or the result of an append, exceeds 8 MiB. Spread the data over several cells.
    ValueTooLarge,

    // Writes
    /// The table's owner has changed, and this region has not caught up with the change. Nothing was written. Retry.
    EpochAhead,
    /// A cell is older than its family's TTL, so it could never be read. Check the timestamp's unit, or raise the TTL
    /// with `tidemark table alter`.
    CellExpired,
    /// A cell is within its family's TTL here, but older than the TTL that a peer last reported. Retry; it ends when
    /// the higher TTL has reached that region. If it persists, see `tidemark replication status`.
    BackfillPending,
    /// An increment would take a counter beyond the range of a signed 64-bit integer. Nothing was written. Reset the
    /// counter with a put, or use another column.
    CounterOverflow,
    /// An increment needs an `int64` column, or an untyped column whose newest value is a decimal integer or absent.
    /// Delete the value first, or use another column.
    NotACounter,
    /// A numeric filter met a value of an untyped column that is not a decimal number. Select only columns that hold
    /// numbers, or use a typed family.
    NotANumber,
    /// A value does not have the type of its column. Check the types with `tidemark table describe`.
    TypeMismatch,
    /// An operation that spans tablets (a range delete or a quarantine discard) succeeded on some and failed on others.
    /// Check what remains before retrying: a retried range delete also removes rows written since.
    PartiallyApplied,
    /// The tablet holds the maximum of 1,024 row-range tombstones. Wait for garbage collection, or delete rows
    /// individually. If the message names a peer, restore replication with it first.
    RangeTombstonesFull,
    /// The row is outside the key range of the tablet that received it. Refresh the table's routing and retry.
    RowNotInTablet,
    /// A put of a conditional write has a timestamp below its column's newest version, which would hide it. Nothing was
    /// written. Let the server assign the timestamp, or delete the newer versions in the same mutation.
    TimestampNotNewest,
    /// The token was already used for a different request, and this one had no effect. Generate a new token for each
    /// request, and reuse it only for retries.
    TokenReused,
    /// The operation may or may not have taken effect, for example because the leader changed before it committed.
    /// Retry if it is idempotent or has the same token; otherwise check the result first.
    UnknownOutcome,

    // Overload and timeouts
    /// The client of a write stream stopped reading responses, or disconnected. Unacknowledged requests may have been
    /// written. Read responses while sending.
    ClientStalled,
    /// The connection to another node failed during a request, which may have taken effect. Retry if it is idempotent.
    ConnectionLost,
    /// The request's deadline passed on the server. A write may still take effect. Retry if it is idempotent, with a
    /// longer deadline if necessary.
    DeadlineExceeded,
    /// Too many reads are running, or waiting for a quorum, on this node. Retry after the delay. If it persists, check
    /// `tidemark cluster status --tablets`.
    ReadsBusy,
    /// A scan's stream broke before its end. Resume with the last token.
    ScanInterrupted,
    /// The client of a scan stopped reading, or disconnected. Resume with the last token.
    ScanStalled,
    /// The caller has its share of the node's scans. Retry after the delay.
    ScansBusy,
    /// The server stopped before the end of a streaming response. Reconnect and resume; unacknowledged writes may have
    /// taken effect.
    StreamAborted,
    /// The tablet's write queue is full. Retry after the delay. If it persists, spread writes over more tablets.
    TabletBusy,
    /// The write reached the tablet's leader after its commit deadline and had no effect. Retry with a new deadline. If
    /// it persists, the node is overloaded or the network is too slow for the request timeout.
    WriteExpired,
    /// The node's memory budget for in-flight writes is exhausted. Retry after the delay.
    WritesBusy,

    // Tablets and storage
    /// The node's clock disagrees with the other nodes' or has jumped, so the node does not assign timestamps. Use
    /// another node, and fix its time synchronisation.
    ClockSkew,
    /// A disk is full, so the write was rejected. Reads continue. Free disk space; writes resume automatically.
    DiskFull,
    /// The leader changed or did not respond while a request was in flight. Retry if the kind is `UNAVAILABLE`;
    /// otherwise check first whether the request took effect.
    LeaderChanged,
    /// The tablet's leader moved while a node was forwarding a request to it. Retry.
    LeaderMoved,
    /// The tablet has no known leader. Retry; one is elected once a majority of replicas is up (`tidemark cluster
    /// status --tablets`).
    NoLeader,
    /// The leader could not confirm its leadership with a majority for a linearizable read. Retry, and check that a
    /// majority of replicas is up.
    NoQuorum,
    /// The node can reach no replica that has the tablet's data. Retry, and check `tidemark cluster status --tablets`.
    NoReplica,
    /// The node is not the tablet's leader. Retry on the node named in the leader hint.
    NotLeader,
    /// A new tablet has not applied its first schema yet. Retry shortly.
    SchemaPending,
    /// A tablet setting is out of range. Correct the setting named in the message and restart the node.
    SettingsInvalid,
    /// Stored data is corrupt, and no intact replica is available. Start the missing nodes, or see
    /// docs/operations/corruption.md.
    TabletCorrupt,
    /// A replica's storage returned an I/O error. Retry, and check the node's log and disk.
    TabletIo,
    /// The table has no tablet with the requested ID. Refresh the table's routing.
    TabletNotFound,
    /// The replica's Raft group failed to start on this node. Retry on another node, and check this node's log.
    TabletNotStarted,
    /// A replica's engine is closed, or stopped after a failed write. Retry on another node, and check this node's log.
    TabletPoisoned,
    /// The replica is stopping or has stopped on this node. Retry.
    TabletStopped,
    /// The tablet has split, and the request had no effect. It is retried on the new tablets.
    TabletSplit,
    /// This replica is damaged and is being replaced. The request is retried on another replica.
    ReplicaDamaged,
    /// An unsafe recovery has not finished, or a node that is not declared lost does not respond. Run it again.
    RecoveryIncomplete,
    /// An unsafe recovery is not needed, or a node that is declared lost is running. Nothing more was changed.
    RecoveryRejected,
    /// A majority of a tablet's replicas is down. Start the missing nodes; if they are lost for good, see
    /// `tidemark cluster recover`.
    QuorumLost,

    // Tables and families
    /// The compression is unknown. Use `none`, `lz4` or `zstd`. If a peer region sent it, upgrade this region.
    CompressionUnsupported,
    /// The table has had 4,096 families, including dropped ones. Create a new table and move the data.
    FamiliesEverTooMany,
    /// A table or a request has more than 64 families. Use qualifiers instead, or drop a family.
    FamiliesTooMany,
    /// A request names the same family twice. Name each family once.
    FamilyDuplicate,
    /// The table already has a family with this name. Change it with `tidemark table alter`.
    FamilyExists,
    /// The new family's ID, a hash of its name, collides with that of another family. Choose another name.
    FamilyIdInUse,
    /// The table has no such family. Check the name, or add it with `tidemark table alter TABLE --add-family FAMILY`.
    /// If another region has added it, `tidemark replication status` shows why it has not arrived.
    FamilyNotFound,
    /// A family's value types are unknown, name a column twice, or give too many columns their own type. Use the most
    /// common type as the family's type.
    TypesInvalid,
    /// The layout is unknown, or a time block was given for the cells layout. Use `cells` or `series`; only `series`
    /// has a time block.
    LayoutUnsupported,
    /// `max_future` is not between 0 and 100 years. Use, for example, `1d`.
    MaxFutureInvalid,
    /// `max-rpo` is not between 1 second and 30 days, or its action was set without a limit. Use, for example, `30s`.
    MaxRpoInvalid,
    /// `max_versions` is 0. Use 1 or more, or `none` to keep all versions.
    MaxVersionsInvalid,
    /// An alter-table request specifies no change. See `tidemark table alter --help`.
    NothingToChange,
    /// A split key is empty, longer than 4 KiB, or not greater than the previous one. Give distinct row keys in
    /// ascending order.
    SplitInvalid,
    /// A table with this name already exists. Use it, or choose another name.
    TableExists,
    /// A table with this name already exists with different families or settings. Alter it, or choose another name.
    /// Replication also fails with this reason if two regions' tables have different histories. Rename one of them.
    TableMismatch,
    /// The table does not exist, or was dropped during the request. Check the name with `tidemark table list`.
    TableNotFound,
    /// A replicated table cannot be dropped. Run `tidemark replication disable` first.
    TableReplicated,
    /// The split keys would create more than 1,024 tablets. Give fewer.
    TabletsTooMany,
    /// Each tablet of a split inherits the replication backlog, which would then exceed its budget. Let the peer catch
    /// up, raise the budget, or split at fewer keys.
    BacklogTooLarge,
    /// The time block of a series family is not between 10 ms and 31 days. Choose one that holds a few hundred
    /// points per row, such as `1h`.
    TimeBlockInvalid,
    /// The TTL is too long to represent. Use a shorter one, or `none` to keep cells indefinitely.
    TtlInvalid,
    /// The TTL is below 1 ms. Use a longer one, or `none` to keep cells indefinitely.
    TtlTooShort,

    // Catalog
    /// A catalog bootstrap command does not identify its region. Check the node's cluster and region settings.
    BootstrapInvalid,
    /// A catalog change committed, but this node timed out waiting to apply it. Retry, and check `tidemark cluster
    /// status`.
    CatalogApplyTimeout,
    /// The catalog has too many commands in flight, or the disk of its Raft log is full. Retry after the delay.
    CatalogBusy,
    /// The catalog leader cannot decode a forwarded command. Run the same release on all nodes of the region.
    CatalogCommand,
    /// The node's catalog file is corrupt. Start it with an empty data directory, `--join` and no `node.id`.
    CatalogCorrupt,
    /// The region has reached its maximum number of tables or tablets. Drop tables that you no longer need.
    CatalogFull,
    /// The node cannot read or write its catalog file. Check the disk and the data directory's permissions.
    CatalogIo,
    /// The node bootstrapped a second catalog in a region that already has one. Restart it with an empty data
    /// directory, `--join` and no `node.id`.
    CatalogMismatch,
    /// The catalog has no leader because a majority of its voters is unreachable. Start the missing nodes (`tidemark
    /// cluster status`).
    CatalogNoLeader,
    /// The node is not the catalog's leader. Retry on the leader.
    CatalogNotLeader,
    /// The cluster has not finished bootstrapping. Start all seed nodes and retry.
    CatalogNotReady,
    /// A restarted node has not loaded the catalog's voters yet. A new seed waits for it instead of bootstrapping.
    CatalogLoading,
    /// The catalog's Raft group failed to start on this node. Check the node's log.
    CatalogNotStarted,
    /// The node's copy of the catalog was out of date, and has now been refreshed. Retry.
    CatalogStale,
    /// The catalog has stopped on this node. Use another node; check this node's log and restart it.
    CatalogStopped,
    /// The catalog leader did not respond in time. Check whether the change took effect, then retry.
    CatalogTimeout,
    /// The node cannot reach the catalog to confirm that its copy is current. Retry. If it persists, check `tidemark
    /// cluster status`.
    CatalogUnavailable,
    /// A catalog command exceeds the size limit. Give fewer or shorter split keys.
    CommandTooLarge,
    /// The tablet or node has changed meanwhile, or is busy with a move or split. Retry.
    OperationOutdated,

    // Nodes and internode RPC
    /// The Raft group addressed by a message has failed on the receiving node. Check that node's log.
    GroupFailed,
    /// The receiving node does not run the Raft group addressed by a message. This is transient while tablets are
    /// created or removed, and the sender retries.
    GroupNotFound,
    /// A registering node's incarnation ID is too long. Check that its identity file has not been edited.
    IncarnationTooLong,
    /// A Raft message from another node does not decode. Check the network, and that both nodes run the same release.
    MessageMalformed,
    /// The kind of a Raft message is unknown to this release. Upgrade the receiving node.
    MessageUnsupported,
    /// The node ID is registered to another data directory: the original was lost or replaced. Restore it, or start
    /// with an empty directory, `--join` and no `node.id`.
    NodeIdInUse,
    /// A node tried to register with ID 0. Check that its identity file has not been edited.
    NodeIdInvalid,
    /// The address of another node is not known here yet. Retry, and check `tidemark cluster status`.
    NodeNotFound,
    /// The node was removed from its region permanently. Empty its data directory and let it join as a new node.
    NodeRemoved,
    /// No other node can take the replicas of this one. Add a node in the same zone first.
    NoPlace,
    /// A table cannot be created until every seed node has registered. Start each of them once, then retry.
    NodesMissing,
    /// The region has reached its maximum number of nodes. No more can join.
    NodesTooMany,
    /// The other side rejected an RPC as invalid without Tidemark error details. Check that the address belongs to a
    /// Tidemark node of a compatible release.
    RequestRejected,
    /// A schema sent by another node does not decode. Run the same release on all nodes of the region.
    SchemaMalformed,
    /// The other side does not implement the RPC. Upgrade it.
    Unsupported,
    /// A registering node's release version string is too long. Use a build with a shorter version.
    VersionTooLong,
    /// The server at an address belongs to another cluster or region than the client expects, and the request had no
    /// effect. Correct the addresses or the expected names. At startup: the data directory or the join address belongs
    /// to another cluster or region than the settings specify. Correct the settings, or use an empty data directory.
    WrongCluster,
    /// An internode message reached a different node, cluster or data directory than its sender expected. Check the
    /// seed addresses and `region.id`. A node that lost its data directory must join as a new node.
    WrongNode,

    // Peers and links
    /// A peer has no address, or too many. Give `HOST:PORT` for a few of its nodes.
    AddressesInvalid,
    /// A family has a different ID or generation in the two regions. Follow the error's suggested action to recreate it
    /// on one side.
    FamilyMismatch,
    /// A family has different settings in the two regions. Align them with `tidemark table alter TABLE --set-family`.
    FamilySettingsMismatch,
    /// The receiving region does not replicate this table with the sender. If it persists, run `tidemark replication
    /// resync TABLE --peer PEER --yes` in the good region, or `disable TABLE --peer PEER --local-only` at the sender.
    LinkMissing,
    /// The table is not replicated with this peer. Run `tidemark replication enable TABLE --peer PEER`.
    LinkNotFound,
    /// A copy cannot finish, because a link of the table needs repair. `tidemark replication status` gives the step.
    LinkBroken,
    /// The receiving region is still waiting for the members of a sync round. The shipper retries. If it persists, see
    /// `tidemark replication status` there.
    LinkPreparing,
    /// The link has expired, or refers to a table or link that no longer exists in the other region. Run `tidemark
    /// replication resync TABLE --peer PEER --yes` in the good region.
    LinkStale,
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
    /// The other region has not registered this one as a peer. Run `tidemark peer add` there.
    NotRegisteredAtPeer,
    /// The table is not replicated, or not with this peer. See `tidemark replication status`.
    NotReplicated,
    /// A peer cannot be removed, or replaced by another region or cluster, while a table is replicated with it. Run
    /// `tidemark replication disable` first, or `tidemark replication resync` if the peer was rebuilt.
    PeerInUse,
    /// The request has no peer, or an invalid address list. Give a name, a region ID and at least one address.
    PeerInvalid,
    /// The peer's name or region ID is this region's own. Give those of the other region.
    PeerIsSelf,
    /// The other region's name or ID differs from its registration as a peer. Correct the registration with `tidemark
    /// peer add`.
    PeerMismatch,
    /// No such peer is registered, or an acknowledgement refers to a link that was removed. Register the peer with
    /// `tidemark peer add`.
    PeerNotFound,
    /// The region has reached its maximum number of peers. Remove one that is unused.
    PeersTooMany,
    /// The region ID belongs to another peer. See `tidemark peer list`.
    RegionInUse,
    /// A region ID is missing or out of range. Use 1 to 65,534.
    RegionInvalid,
    /// A peer's address leads to a different region. Correct the addresses with `tidemark peer add`.
    RegionMismatch,
    /// This region is known to lack data that the peer has. Run `tidemark replication resync` in the other region.
    ResyncWrongRegion,

    // Disaster recovery
    /// The list of late writes was not cleared, because more have arrived since it was read. Wait until the old primary
    /// has caught up, and list them again with `tidemark dr late-writes`.
    LateWritesChanged,
    /// The table is active-passive and this region is a standby. Nothing was written. Write to the primary that the
    /// error names, or give the client the addresses of both regions.
    NotPrimary,
    /// Increments, appends and check-and-mutate run only in the table's home region. Nothing was written. Send them to
    /// the region that the error names, or give the client the addresses of both regions.
    NotHome,
    /// Writes are paused while the table's owner changes or is being confirmed. Nothing was written. Retry.
    WritesFenced,
    /// The switchover was rolled back or did not start, and the old owner takes writes. Correct the cause that the
    /// message gives, and run it again.
    SwitchoverAborted,
    /// The old owner has given up the table, and the new one has not confirmed that yet. The switchover completes when
    /// the regions are in contact. If the old owner is lost, run `tidemark dr failover` in the new one.
    SwitchoverPending,
    /// Another change of the table's owner or mode is in progress or came first. Check `tidemark dr status`.
    OwnershipChanged,
    /// The owner still responds, this region's copy is incomplete, or another region may have been promoted. Follow the
    /// error's advice, or accept the loss with `--force`.
    FailoverUnsafe,
    /// A peer lags by more than the table's `max-rpo`, which is set to throttle. Nothing was written. Retry, and check
    /// `tidemark replication status`.
    RpoExceeded,
    /// The write is durable in this region, but a peer has not confirmed it in time. It is still being replicated.
    PeerPending,

    // Copying and repair
    /// A tablet is not ready for this step of a copy between regions. The copy retries.
    SyncPending,
    /// The copy belongs to a sync round that has ended or was replaced by a later one.
    SyncSuperseded,
    /// The table's links changed while a sync round was being planned. Run the command again.
    SyncOutdated,
    /// A copied chunk is corrupt. The copy resends it. If it persists, check the network and both releases.
    ChunkCorrupt,
    /// Garbage collection has passed the point in time that a verification or repair uses. Run the command again.
    HoldExpired,
    /// Two regions cannot be compared now, for example because their link is paused, lagging or still copying. Follow
    /// the advice of `tidemark replication status`, and verify again.
    VerifyBlocked,

    // Shipping and quarantine
    /// A peer acknowledged a feed record that the tablet never wrote. Check whether this region lost data or was
    /// restored from a copy, and recreate the link.
    AckAhead,
    /// Shipped records use a compression codec that is unknown to this release. Upgrade the receiving region.
    CodecUnsupported,
    /// A discard request names more than 1,000 quarantine entries. Name fewer, or discard all entries of the peer.
    EntriesTooMany,
    /// A quarantine entry ID is malformed, or belongs to another table or peer. Use the IDs from `tidemark replication
    /// quarantine list`.
    EntryInvalid,
    /// A quarantine listing requests too many entries. Lower the limit.
    LimitTooLarge,
    /// Discarding quarantined rows loses them permanently in this region. Review them, then pass `--accept-loss`.
    LossNotAccepted,
    /// A peer's commit timestamps are more than 10 seconds ahead of the local clock. Fix time synchronisation; the
    /// stream resumes automatically.
    PeerClockAhead,
    /// A discard request does not name a peer. Specify one.
    PeerMissing,
    /// The receiving tablet has not applied the link yet, or the link was replaced. The shipper retries. If it
    /// persists, check `tidemark replication status`.
    PeerNotLinked,
    /// No connection could be made to the peer region, or the node of the same region, that the message names. Check
    /// that it is running, the network, and the registered addresses.
    PeerUnreachable,
    /// The receiving tablet's quarantine is full, so the stream is paused. Add the missing families, or discard
    /// entries.
    QuarantineFull,
    /// The receiving node's memory budget for shipped records is exhausted. The shipper retries.
    ReceiverBusy,
    /// A tablet's share of a shipped message does not decode. Run the same release on all nodes of the region.
    RemoteBatchMalformed,
    /// A node's replication status report does not decode. Run the same release on all nodes of the region.
    ReportMalformed,
    /// A batch of shipped feed records is corrupt. The shipper resends it. If it persists, check the network and both
    /// releases.
    ShipBatchCorrupt,
    /// A batch of shipped feed records exceeds the receiver's limit. Lower `ship_bytes_max` in the sending region.
    ShipBatchTooLarge,
    /// The transfer of a shipped batch stalled, or the peer did not respond to it. The shipper retries. If it persists,
    /// check the peer and the network.
    ShipTimeout,
    /// Too many out-of-order batches are waiting for an earlier one. The shipper retries.
    StreamWindow,
    /// The batch is from a tablet that has split since, and had no effect. The new tablets ship its records.
    StreamSuperseded,

    // Security
    /// The caller lacks the permission that the message names. An administrator adds it with `tidemark access grant`.
    AccessDenied,
    /// The caller's access was revoked or its credentials expired while a stream was open. Earlier writes on the stream
    /// may have taken effect. Obtain new credentials or a grant.
    AccessRevoked,
    /// The region has recorded the maximum number of grants, tokens or revoked certificates. Make the change in a peer
    /// region, and use JWTs with groups for large or changing sets of clients.
    AccessPolicyFull,
    /// The certificate names no Tidemark identity, or another cluster, region or role than is required. Inspect it with
    /// `tidemark cert show`.
    CertificateMismatch,
    /// The certificate has been revoked or has expired. Issue a new one with `tidemark cert`.
    CertificateRejected,
    /// The request has neither a client certificate nor a token. Pass `--cert` or `--token-file`, or use a profile.
    CredentialsMissing,
    /// Principals rely on grants that were imported from the region whose grant is being revoked. Repeat the command
    /// with `--keep-imported` or `--drop-imported`.
    GrantInUse,
    /// A grant has an unknown principal or permission, or they do not fit its scope. Correct it as the message
    /// describes.
    GrantInvalid,
    /// No such grant exists. List the grants with `tidemark access list`.
    GrantNotFound,
    /// The TLS handshake failed, or only one side uses TLS. Check the CA file and the certificates of both sides.
    TlsFailed,
    /// An active API token has this name. Choose another name, or revoke that token first.
    TokenExists,
    /// No API token has this name or ID, or several have the name. List them with `tidemark token list`.
    TokenNotFound,
    /// The API token or JWT is malformed, unknown, expired or revoked. Obtain a new one.
    TokenRejected,
    /// The node is receiving too many requests, or too many bytes of them. The request had no effect. Retry.
    RequestsBusy,
    /// An operator has cancelled the request. Ask before you repeat it; writes in flight may have taken effect.
    RequestCancelled,
    /// No running request has this ID. It may have ended: `tidemark request list`.
    RequestNotFound,

    // Client library
    /// A digest in a response has the wrong length. Check that client and server are compatible.
    DigestMalformed,
    /// A digest timed out on a key range that cannot be split further. Use a longer timeout.
    DigestTooSlow,
    /// The client failed over to another region while the request was in flight. Retry.
    FailedOver,
    /// The client paused writes to return to a preferred region, and the deadline passed. Nothing was written. Retry.
    FailingBack,
    /// The client did not send the request, because the active region or the table's owner cannot serve it, and the
    /// deadline passed before an election or a failover. Retry. If the owner is lost, run `tidemark dr failover`.
    RegionNotServing,
    /// The client did not send the request: its preferred region cannot serve, and the other region's copy of the table
    /// is incomplete. Restore the preferred region, or address the other one directly to use what it has. A backup or
    /// a schema change also fails with this reason if the state of its region's copy does not allow it.
    CopyIncomplete,
    /// A response refers to a family that the client's cached routing lacks. The client refreshes it; retry if the
    /// error persists.
    FamilyIdNotFound,
    /// No configured region responded before the connect timeout. Check the addresses and that the servers are running.
    NoRegion,
    /// The client cannot connect to a node. Check the address and that the server is running.
    NodeUnreachable,
    /// `mutate_rows` was given a mutation that is unsafe to retry. Give its puts explicit timestamps, or use
    /// `mutate_row` or a writer.
    NotIdempotent,
    /// A writer's retry deadline passed before the write could be sent. It had no effect; submit it again.
    NotSent,
    /// A client option or address is invalid. Correct it as the message describes.
    OptionsInvalid,
    /// The packed cells in a response do not decode. Retry, and check that client and server are compatible.
    PackedCellsMalformed,
    /// A response has packed cells that the client did not request. Check that client and server are compatible.
    PackedCellsUnexpected,
    /// The named region is not one of the client's configured regions. Check the name.
    RegionNotFound,
    /// The table's routing has no tablet for a row. The client refreshes it; retry if the error persists.
    RoutingIncomplete,
    /// A check-and-mutate has a mutation for a different row than the one that it checks. Mutate only that row.
    RowMismatch,
    /// The client received no response within its timeout. A write may still take effect. Retry if it is idempotent.
    RpcTimeout,
    /// The writer has been closed. Create a new one.
    WriterClosed,
    /// The writer stopped before the write's outcome was known. Retry it if it is idempotent; otherwise read the row.
    WriterStopped,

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
