//! The checkers, one property each.

pub mod acknowledged;
pub mod atomic;
pub mod causality;
pub mod commit_ts;
pub mod conflicts;
pub mod converged;
pub mod crossed;
pub mod decided;
pub mod linearizable;
pub mod liveness;
pub mod logs;
pub mod readable;
pub mod vacuity;
pub mod watermark;
