//! Converts the clock state in a ping response.

use tidemark_proto::internal::ClockHoldback;
use tidemark_proto::internal::ping_response::ClockState as WireState;
use tidemark_runtime::{ClockState, Holdback};

/// Encodes a clock's state.
pub(crate) fn wire_state(state: ClockState) -> Option<WireState> {
    match state {
        ClockState::New => None,
        ClockState::Stepped => Some(WireState::Stepped(true)),
        ClockState::Steady(Holdback { commit_ms, expiry_ms }) => {
            Some(WireState::Steady(ClockHoldback { commit_ms, expiry_ms }))
        }
    }
}

/// The inverse of [`wire_state`].
pub(crate) fn state(state: Option<WireState>) -> ClockState {
    match state {
        None => ClockState::New,
        Some(WireState::Stepped(_)) => ClockState::Stepped,
        Some(WireState::Steady(ClockHoldback { commit_ms, expiry_ms })) => {
            ClockState::Steady(Holdback { commit_ms, expiry_ms })
        }
    }
}
