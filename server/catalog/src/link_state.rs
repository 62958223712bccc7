//! The state of a replication link, derived from the facts that its record stores.
//!
//! The facts are independent: a paused link can expire, and a rollback can be found after that. The state is the
//! gravest of them, so that all readers rank them alike.

use crate::record::{LinkPhase, LinkRecord, RolledBack, TableRecord};

/// What a link does now, from the best state to the gravest.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// The link ships the feed, and accepts the peer's batches.
    Enabled,
    /// An operator has paused shipping from this region. It still accepts the peer's batches.
    Paused,
    /// The link writes the feed, and waits for the members of its round to freeze.
    Preparing,
    /// This side has lost data that the other has seen. The link keeps its feed, and needs a resync (INV-46).
    RolledBack(RolledBack),
    /// The link has given up its feed, and needs a resync.
    Expired {
        /// The link expired here only because the peer had expired it.
        by_peer: bool,
        /// The side that was rolled back as well, which decides where the resync must run.
        rolled_back: Option<RolledBack>,
    },
}

impl LinkState {
    /// True unless the link needs a resync.
    pub fn is_intact(self) -> bool {
        matches!(self, LinkState::Enabled | LinkState::Paused | LinkState::Preparing)
    }

    /// True if the link has given up its feed.
    pub fn is_expired(self) -> bool {
        matches!(self, LinkState::Expired { .. })
    }

    /// The side that was rolled back, whether or not the link has expired too.
    pub fn rolled_back(self) -> Option<RolledBack> {
        match self {
            LinkState::RolledBack(side) => Some(side),
            LinkState::Expired { rolled_back, .. } => rolled_back,
            LinkState::Enabled | LinkState::Paused | LinkState::Preparing => None,
        }
    }
}

impl LinkRecord {
    /// The link's state.
    pub fn state(&self) -> LinkState {
        if self.expired {
            return LinkState::Expired {
                by_peer: self.expired_by_peer,
                rolled_back: self.rolled_back,
            };
        }
        match (self.rolled_back, self.phase) {
            (Some(side), _) => LinkState::RolledBack(side),
            (None, LinkPhase::Preparing) => LinkState::Preparing,
            (None, LinkPhase::Enabled) if self.paused => LinkState::Paused,
            (None, LinkPhase::Enabled) => LinkState::Enabled,
        }
    }

    /// True once the link's round has enabled it, whatever has happened to it since.
    pub fn was_established(&self) -> bool {
        self.phase == LinkPhase::Enabled
    }

    /// True until the round that created the link, or a later one, has ended. `table` is the link's table.
    pub fn is_bootstrapping(&self, table: &TableRecord) -> bool {
        !self.state().is_expired()
            && table
                .unfinished_round()
                .is_some_and(|round| round.completed < self.token)
    }

    /// True if the peer is incomplete because this region has expired the link. A rolled-back region does not count: it
    /// is the one that needs the resync.
    pub fn has_given_up(&self) -> bool {
        let state = self.state();
        matches!(state, LinkState::Expired { by_peer: false, .. }) && state.rolled_back() != Some(RolledBack::Here)
    }

    /// True unless the link has expired or is blocked by a rollback.
    pub fn is_intact(&self) -> bool {
        self.state().is_intact()
    }

    /// True if schema changes may cross the link: it is established, and both sides continue one history.
    pub fn carries_schema(&self) -> bool {
        matches!(self.state(), LinkState::Enabled | LinkState::Paused)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A link in the stored format, with these fields.
    fn stored(fields: &str) -> LinkRecord {
        let json = format!(r#"{{"region":2,"since_ms":0,"linked_at_ms":0,"link":1,"token":1,{fields}}}"#);
        serde_json::from_str(&json).unwrap()
    }

    #[test]
    fn the_state_is_the_gravest_stored_fact() {
        let state = |fields: &str| stored(fields).state();
        assert_eq!(state(r#""state":"enabled""#), LinkState::Enabled);
        assert_eq!(state(r#""state":"enabled","paused":true"#), LinkState::Paused);
        assert_eq!(state(r#""state":"preparing","paused":true"#), LinkState::Preparing);
        assert_eq!(
            state(r#""state":"preparing","paused":true,"rolled_back":"peer""#),
            LinkState::RolledBack(RolledBack::Peer)
        );
        assert_eq!(
            state(r#""state":"enabled","rolled_back":"here","expired":true,"expired_by_peer":true"#),
            LinkState::Expired {
                by_peer: true,
                rolled_back: Some(RolledBack::Here)
            }
        );
    }

    #[test]
    fn an_expiry_is_not_a_rollback_and_does_not_hide_one() {
        let expired = stored(r#""state":"enabled","expired":true"#);
        assert_eq!(expired.state().rolled_back(), None);
        assert!(expired.has_given_up() && expired.was_established());
        assert!(!expired.is_intact() && !expired.carries_schema());
        let both = stored(r#""state":"enabled","expired":true,"rolled_back":"here""#);
        assert_eq!(both.state().rolled_back(), Some(RolledBack::Here));
        assert!(!both.has_given_up());
    }
}
