//! Decodes the mode of a replicated table.

use tidemark_base::{Error, Reason, ReplicationMode, Result};
use tidemark_proto::v1;

/// Decodes a mode; `None` if it is unspecified.
pub(crate) fn decode(code: i32) -> Result<Option<ReplicationMode>> {
    match v1::ReplicationMode::try_from(code) {
        Ok(v1::ReplicationMode::Unspecified) => Ok(None),
        Ok(v1::ReplicationMode::ActiveActive) => Ok(Some(ReplicationMode::ActiveActive)),
        Ok(v1::ReplicationMode::ActivePassive) => Ok(Some(ReplicationMode::ActivePassive)),
        Err(_) => Err(Error::invalid(
            Reason::MessageMalformed,
            format!("unknown replication mode {code}"),
        )),
    }
}
