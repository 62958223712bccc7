//! Why a run ends.

use rdkafka::Offset;
use rdkafka::error::{KafkaError, RDKafkaErrorCode};
use std::collections::BTreeMap;
use tidemark_client::{ClientError, ErrorKind};
use tokio::task::JoinError;

/// Offsets by topic and partition.
pub(crate) type Positions = BTreeMap<(String, i32), Offset>;

/// What ended a run, with the cause for the log.
#[derive(Debug)]
pub(crate) enum Failure {
    /// The region or table that takes the writes may lack the uncommitted ones, or a topic has been replaced.
    Changed(String),
    /// The messages need another mapping. Those that have been read can still be written and committed.
    FamiliesChanged,
    /// A batch of one of these partitions is corrupt. They are at these offsets.
    Corrupt(Positions),
    /// The failure may end by itself.
    Transient(String),
    /// The failure needs an operator. A process that has yet to start its first run ends; any other process retries.
    Setup(String),
    /// The failure ends the process.
    Fatal(String),
}

impl Failure {
    /// The cause, for the log or for the end of the process.
    pub(crate) fn into_error(self) -> anyhow::Error {
        anyhow::Error::msg(match self {
            Failure::Changed(cause) | Failure::Transient(cause) | Failure::Setup(cause) | Failure::Fatal(cause) => {
                cause
            }
            Failure::FamiliesChanged => "the table's families have changed".to_owned(),
            Failure::Corrupt(_) => "a batch is corrupt or has an unknown format".to_owned(),
        })
    }
}

impl From<ClientError> for Failure {
    fn from(error: ClientError) -> Failure {
        match error.kind() {
            ErrorKind::InvalidArgument
            | ErrorKind::NotFound
            | ErrorKind::FailedPrecondition
            | ErrorKind::Unauthenticated
            | ErrorKind::PermissionDenied => Failure::Setup(error.to_string()),
            _ => Failure::Transient(error.to_string()),
        }
    }
}

pub(crate) fn panicked(error: JoinError) -> Failure {
    Failure::Fatal(format!("{error}; this is a bug, please report it"))
}

/// Whether a read failed because a batch is corrupt or has an unknown format.
pub(crate) fn is_corrupt(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{BadCompression, BadMessage, InvalidMessage, NotImplemented};
    matches!(
        error,
        KafkaError::MessageConsumption(BadCompression | BadMessage | InvalidMessage | NotImplemented)
    )
}

/// librdkafka reconnects after these errors by itself.
pub(crate) fn is_about_connection(error: &KafkaError) -> bool {
    use RDKafkaErrorCode::{AllBrokersDown, Authentication, BrokerTransportFailure, OperationTimedOut, Resolve, SSL};
    matches!(
        error,
        KafkaError::MessageConsumption(
            AllBrokersDown | Authentication | BrokerTransportFailure | OperationTimedOut | Resolve | SSL
        )
    )
}
