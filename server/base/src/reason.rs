//! Machine-readable error reasons. The wire form is the variant's name in upper snake case (`TABLE_NOT_FOUND`).

use strum::{Display, EnumIter, EnumString, IntoStaticStr};

/// Identifies the cause of an [`Error`](crate::Error). Retry logic and applications match on it, never on the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Display, EnumIter, EnumString, IntoStaticStr)]
#[strum(serialize_all = "SCREAMING_SNAKE_CASE")]
#[non_exhaustive]
pub enum Reason {
    /// REASON-DOC.
    AckAhead,
    /// REASON-DOC.
    AddressesInvalid,
    /// REASON-DOC.
    AddressInvalid,
    /// REASON-DOC.
    BatchAmbiguous,
    /// REASON-DOC.
    BatchChecksum,
    /// REASON-DOC.
    BatchEmpty,
    /// REASON-DOC.
    BatchMalformed,
    /// REASON-DOC.
    BatchNotOneRow,
    /// REASON-DOC.
    BatchTooLarge,
    /// REASON-DOC.
    BootstrapInvalid,
    /// REASON-DOC.
    BucketInvalid,
    /// REASON-DOC.
    CatalogApplyTimeout,
    /// REASON-DOC.
    CatalogBusy,
    /// REASON-DOC.
    CatalogCommand,
    /// REASON-DOC.
    CatalogCorrupt,
    /// REASON-DOC.
    CatalogFull,
    /// REASON-DOC.
    CatalogIo,
    /// REASON-DOC.
    CatalogMismatch,
    /// REASON-DOC.
    CatalogNotLeader,
    /// REASON-DOC.
    CatalogNotReady,
    /// REASON-DOC.
    CatalogNotStarted,
    /// REASON-DOC.
    CatalogNoLeader,
    /// REASON-DOC.
    CatalogStale,
    /// REASON-DOC.
    CatalogStopped,
    /// REASON-DOC.
    CatalogTimeout,
    /// REASON-DOC.
    CatalogUnavailable,
    /// REASON-DOC.
    ClientStalled,
    /// REASON-DOC.
    ClockSkew,
    /// REASON-DOC.
    CodecUnsupported,
    /// REASON-DOC.
    CommandTooLarge,
    /// REASON-DOC.
    CompressionUnsupported,
    /// REASON-DOC.
    ConnectionLost,
    /// REASON-DOC.
    ConsistencyUnsupported,
    /// REASON-DOC.
    DeadlineExceeded,
    /// REASON-DOC.
    DigestMalformed,
    /// REASON-DOC.
    DigestTooSlow,
    /// REASON-DOC.
    DiskFull,
    /// REASON-DOC.
    EntriesTooMany,
    /// REASON-DOC.
    EntryInvalid,
    /// REASON-DOC.
    EpochAhead,
    /// REASON-DOC.
    EpochFenced,
    /// REASON-DOC.
    FailedOver,
    /// REASON-DOC.
    FamiliesEverTooMany,
    /// REASON-DOC.
    FamiliesTooMany,
    /// REASON-DOC.
    FamilyDuplicate,
    /// REASON-DOC.
    FamilyExists,
    /// REASON-DOC.
    FamilyGenerationInUse,
    /// REASON-DOC.
    FamilyHasHistory,
    /// REASON-DOC.
    FamilyIdInUse,
    /// REASON-DOC.
    FamilyIdNotFound,
    /// REASON-DOC.
    FamilyMismatch,
    /// REASON-DOC.
    FamilyNotFound,
    /// REASON-DOC.
    FamilySettingsMismatch,
    /// REASON-DOC.
    FeedFull,
    /// REASON-DOC.
    FilterInvalid,
    /// REASON-DOC.
    GroupsTooMany,
    /// REASON-DOC.
    GroupFailed,
    /// REASON-DOC.
    GroupNotFound,
    /// REASON-DOC.
    IncarnationTooLong,
    /// REASON-DOC.
    Internal,
    /// REASON-DOC.
    LayoutImmutable,
    /// REASON-DOC.
    LayoutUnsupported,
    /// REASON-DOC.
    LeaderChanged,
    /// REASON-DOC.
    LeaderMoved,
    /// REASON-DOC.
    LimitTooLarge,
    /// REASON-DOC.
    LinkMissing,
    /// REASON-DOC.
    LinkNotFound,
    /// REASON-DOC.
    LinkNotPrepared,
    /// REASON-DOC.
    LinkPreparing,
    /// REASON-DOC.
    LinkStale,
    /// REASON-DOC.
    LossNotAccepted,
    /// REASON-DOC.
    MaxFutureInvalid,
    /// REASON-DOC.
    MaxVersionsInvalid,
    /// REASON-DOC.
    MessageMalformed,
    /// REASON-DOC.
    MessageTooLarge,
    /// REASON-DOC.
    MessageUnsupported,
    /// REASON-DOC.
    MutationsEmpty,
    /// REASON-DOC.
    MutationInvalid,
    /// REASON-DOC.
    NameInvalid,
    /// REASON-DOC.
    NodesMissing,
    /// REASON-DOC.
    NodesTooMany,
    /// REASON-DOC.
    NodeIdInvalid,
    /// REASON-DOC.
    NodeIdInUse,
    /// REASON-DOC.
    NodeNotFound,
    /// REASON-DOC.
    NodeUnreachable,
    /// REASON-DOC.
    NothingToChange,
    /// REASON-DOC.
    NotACounter,
    /// REASON-DOC.
    NotIdempotent,
    /// REASON-DOC.
    NotLeader,
    /// REASON-DOC.
    NotRegisteredAtPeer,
    /// REASON-DOC.
    NotReplicated,
    /// REASON-DOC.
    NotSent,
    /// REASON-DOC.
    NoAddress,
    /// REASON-DOC.
    NoLeader,
    /// REASON-DOC.
    NoQuorum,
    /// REASON-DOC.
    NoRegion,
    /// REASON-DOC.
    NoReplica,
    /// REASON-DOC.
    NumberFormUnsupported,
    /// REASON-DOC.
    OperationTooLarge,
    /// REASON-DOC.
    OptionsInvalid,
    /// REASON-DOC.
    PackedCellsMalformed,
    /// REASON-DOC.
    PackedCellsUnexpected,
    /// REASON-DOC.
    PartiallyApplied,
    /// REASON-DOC.
    PeersTooMany,
    /// REASON-DOC.
    PeerClockAhead,
    /// REASON-DOC.
    PeerInvalid,
    /// REASON-DOC.
    PeerInUse,
    /// REASON-DOC.
    PeerIsSelf,
    /// REASON-DOC.
    PeerMismatch,
    /// REASON-DOC.
    PeerMissing,
    /// REASON-DOC.
    PeerNotFound,
    /// REASON-DOC.
    PeerNotLinked,
    /// REASON-DOC.
    PeerUnreachable,
    /// REASON-DOC.
    PreviousLimitsTooMany,
    /// REASON-DOC.
    QualifiersTooMany,
    /// REASON-DOC.
    QualifierTooLarge,
    /// REASON-DOC.
    QuarantineFull,
    /// REASON-DOC.
    RangesTooMany,
    /// REASON-DOC.
    RangeEmpty,
    /// REASON-DOC.
    RangeTombstonesFull,
    /// REASON-DOC.
    ReadsBusy,
    /// REASON-DOC.
    ReceiverBusy,
    /// REASON-DOC.
    RegexInvalid,
    /// REASON-DOC.
    RegexTooLarge,
    /// REASON-DOC.
    RegionInvalid,
    /// REASON-DOC.
    RegionInUse,
    /// REASON-DOC.
    RegionMismatch,
    /// REASON-DOC.
    RegionNotFound,
    /// REASON-DOC.
    RemoteBatchMalformed,
    /// REASON-DOC.
    ReportMalformed,
    /// REASON-DOC.
    RequestInvalid,
    /// REASON-DOC.
    RequestRejected,
    /// REASON-DOC.
    ResponseTooLarge,
    /// REASON-DOC.
    RoutingIncomplete,
    /// REASON-DOC.
    RowsTooMany,
    /// REASON-DOC.
    RowEmpty,
    /// REASON-DOC.
    RowInvalid,
    /// REASON-DOC.
    RowKeyTooLarge,
    /// REASON-DOC.
    RowMismatch,
    /// REASON-DOC.
    RowNotInTablet,
    /// REASON-DOC.
    RowTooLarge,
    /// REASON-DOC.
    RowTooManyMutations,
    /// REASON-DOC.
    RowWithoutMutations,
    /// REASON-DOC.
    RpcTimeout,
    /// REASON-DOC.
    RulesEmpty,
    /// REASON-DOC.
    RulesInvalid,
    /// REASON-DOC.
    RulesTooMany,
    /// REASON-DOC.
    RuleInvalid,
    /// REASON-DOC.
    ScansBusy,
    /// REASON-DOC.
    ScanInterrupted,
    /// REASON-DOC.
    ScanStalled,
    /// REASON-DOC.
    SchemaChanging,
    /// REASON-DOC.
    SchemaMalformed,
    /// REASON-DOC.
    SchemaPending,
    /// REASON-DOC.
    ScopeInvalid,
    /// REASON-DOC.
    SettingsInvalid,
    /// REASON-DOC.
    ShipBatchCorrupt,
    /// REASON-DOC.
    ShipBatchTooLarge,
    /// REASON-DOC.
    ShipTimeout,
    /// REASON-DOC.
    SplitInvalid,
    /// REASON-DOC.
    StreamAborted,
    /// REASON-DOC.
    StreamWindow,
    /// REASON-DOC.
    TabletsTooMany,
    /// REASON-DOC.
    TabletBusy,
    /// REASON-DOC.
    TabletCorrupt,
    /// REASON-DOC.
    TabletIo,
    /// REASON-DOC.
    TabletNotFound,
    /// REASON-DOC.
    TabletNotStarted,
    /// REASON-DOC.
    TabletPoisoned,
    /// REASON-DOC.
    TabletStopped,
    /// REASON-DOC.
    TableExists,
    /// REASON-DOC.
    TableMismatch,
    /// REASON-DOC.
    TableNotEmpty,
    /// REASON-DOC.
    TableNotFound,
    /// REASON-DOC.
    TableReplicated,
    /// REASON-DOC.
    TimestampInvalid,
    /// REASON-DOC.
    TimestampTooFarAhead,
    /// REASON-DOC.
    TimeBlockInvalid,
    /// REASON-DOC.
    TokenInvalid,
    /// REASON-DOC.
    TokenReused,
    /// REASON-DOC.
    TtlInvalid,
    /// REASON-DOC.
    TtlTooShort,
    /// REASON-DOC.
    UnknownOutcome,
    /// REASON-DOC.
    Unrecognized,
    /// REASON-DOC.
    Unsupported,
    /// REASON-DOC.
    ValueTooLarge,
    /// REASON-DOC.
    VersionTooLong,
    /// REASON-DOC.
    VotersUnsaid,
    /// REASON-DOC.
    WriterClosed,
    /// REASON-DOC.
    WriterStopped,
    /// REASON-DOC.
    WritesBusy,
    /// REASON-DOC.
    WrongCluster,
    /// REASON-DOC.
    WrongNode,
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
