//! Request execution: the retry loop, routing cache and connection pool that all handles share.

pub(crate) mod admission;
pub(crate) mod call;
pub(crate) mod coalescer;
pub(crate) mod commit_deadline;
pub(crate) mod connections;
pub(crate) mod contact;
pub(crate) mod credentials;
pub(crate) mod expectation;
mod observe;
pub(crate) mod outbox;
pub(crate) mod placement;
pub(crate) mod region;
pub(crate) mod request_id;
pub(crate) mod retry;
pub(crate) mod routing;
pub(crate) mod shared;
pub(crate) mod stale_responses;
pub(crate) mod target;
#[cfg(test)]
mod timeout_tests;
