//! The checkers, one per property.

pub mod acknowledged;
pub mod atomic;
pub mod causality;
pub mod commit_ts;
pub mod conflicts;
pub mod converged;
pub mod decided;
pub mod exactly_once;
pub mod linearizable;
pub mod liveness;
pub mod logs;
pub mod ownership;
pub mod resync;
pub mod vacuity;
pub mod watermark;
pub mod well_formed;
