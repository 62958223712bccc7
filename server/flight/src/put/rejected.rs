//! The invalid records that a stream has skipped, for its result.

use serde::Serialize;
use tidemark_base::{Error, ErrorKind, Reason};

/// The numbers of this many records take 2 MiB. The Python client sends no more in one stream.
const RECORDS_MAX: u64 = 1 << 18;

/// The records that were rejected for one reason.
#[derive(Debug, Serialize)]
struct Group {
    #[serde(skip)]
    key: Reason,
    reason: String,
    /// The message and the action of one of the records.
    message: String,
    action: String,
    records: Vec<u64>,
}

/// It is serialized as a list with an entry per reason.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(super) struct Rejected(Vec<Group>);

impl Rejected {
    /// The number of records.
    pub(super) fn count(&self) -> u64 {
        self.0.iter().map(|group| group.records.len() as u64).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds a record. Returns false if the stream must fail instead: the record is not at fault, or the list is full.
    pub(super) fn add(&mut self, number: u64, error: &Error) -> bool {
        if error.kind() != ErrorKind::InvalidArgument || self.count() >= RECORDS_MAX {
            return false;
        }
        match self.0.iter_mut().find(|group| group.key == error.reason()) {
            Some(group) => group.records.push(number),
            None => self.0.push(Group {
                key: error.reason(),
                reason: error.reason().to_string(),
                message: error.message().to_owned(),
                action: error.next_action().to_owned(),
                records: vec![number],
            }),
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn records_are_grouped_by_reason_up_to_a_limit() {
        let mut rejected = Rejected::default();
        let expired = Error::invalid(Reason::CellExpired, "old").action("raise the TTL");
        assert!(rejected.add(7, &expired) && rejected.add(9, &Error::invalid(Reason::CellExpired, "older")));
        assert!(!rejected.add(10, &Error::internal("not the record's fault")));
        let group = json!({"reason": "CELL_EXPIRED", "message": "old", "action": "raise the TTL", "records": [7, 9]});
        assert_eq!(json!(rejected), json!([group]));

        assert!((2..RECORDS_MAX).all(|number| rejected.add(number, &expired)));
        assert!(!rejected.add(RECORDS_MAX, &expired));
    }
}
