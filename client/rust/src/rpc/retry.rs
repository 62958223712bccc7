//! The retry policy: whether to retry a failed attempt, after what backoff, and whether to refresh the routing first.

use crate::error::{ClientError, Delivery, Failure, leaves_outcome_unknown};
use crate::options::RetryPolicy;
use rand::RngExt;
use std::time::Duration;
use tidemark_base::backoff::with_jitter;
use tidemark_base::{Backoff, ErrorKind, Reason};

/// Upper bound on a backoff that a server requests through its retry hint.
const RETRY_HINT_MAX: Duration = Duration::from_secs(5);
/// The longest pause between attempts while a table's owner changes. It adds to the pause of a switchover.
pub(crate) const OWNER_CHANGE_PAUSE: Duration = Duration::from_millis(20);

/// Whether a request can safely be applied more than once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Idempotency {
    /// The request does not write.
    ReadOnly,
    /// Applying the write again has no further effect: it contains only puts with explicit timestamps.
    Idempotent,
    /// A request ID deduplicates the write, in one region and across a switchover, while it is retained.
    RequestId,
    /// Applying the write again may change the result.
    None,
}

/// What to do about a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// Retry after a backoff.
    Retry,
    /// Return the error.
    Fail,
    /// Report that the write may or may not have been applied.
    UnknownOutcome,
}

/// The region and revision of the routing view with which a request was first rejected. It persists across attempts,
/// so that a rejection that a stale view could explain is retried with a newer view exactly once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RejectedView(Option<(usize, u64)>);

impl RejectedView {
    /// Whether `view` is no newer than the first rejected one, so that a refresh may still help.
    fn may_be_stale(&mut self, view: (usize, u64)) -> bool {
        let (region, revision) = *self.0.get_or_insert(view);
        if region != view.0 {
            // Revisions are not comparable across regions, so each region gets its own retry.
            self.0 = Some(view);
        }
        region != view.0 || view.1 <= revision
    }
}

/// Decides what follows a failed attempt. `view` is the region and revision of the routing view that it used.
pub(crate) fn decide_retry(
    idempotency: Idempotency,
    failure: &Failure,
    rejected_view: &mut RejectedView,
    view: Option<(usize, u64)>,
) -> RetryDecision {
    if !failure.may_have_effect() {
        let retryable = failure.delivery == Delivery::Unsent
            || failure.error.kind().is_retryable()
            || (names_missing_object(failure) && view.is_some_and(|view| rejected_view.may_be_stale(view)));
        return if retryable {
            RetryDecision::Retry
        } else {
            RetryDecision::Fail
        };
    }
    match idempotency {
        Idempotency::None => RetryDecision::UnknownOutcome,
        Idempotency::ReadOnly | Idempotency::Idempotent | Idempotency::RequestId => RetryDecision::Retry,
    }
}

/// Exponential backoff after `failed` failed attempts (at least 1). `jitter` (`0.0..1.0`) shortens it by up to half, so
/// that clients do not retry in lockstep. The server's hint is a lower bound.
pub(crate) fn backoff_after(failed: u32, policy: &RetryPolicy, hint: Option<Duration>, jitter: f64) -> Duration {
    let backoff = Backoff::new(policy.initial, policy.max).with_multiplier(policy.multiplier);
    let pause = with_jitter(backoff.full_delay(failed), jitter);
    pause.max(hint.unwrap_or_default().min(RETRY_HINT_MAX))
}

/// The pause before the retry of a write that failed with `error`. `backoffs` counts the pauses that have grown, which
/// those during a change of owner do not.
pub(crate) fn pause_after(error: &ClientError, backoffs: &mut u32, policy: &RetryPolicy, jitter: f64) -> Duration {
    if is_owner_change(error) {
        return with_jitter(OWNER_CHANGE_PAUSE, jitter);
    }
    *backoffs += 1;
    backoff_after(*backoffs, policy, error.retry_after(), jitter)
}

/// Whether the write was rejected because the table's owner is changing. Region and routing are not at fault.
pub(crate) fn is_owner_change(error: &ClientError) -> bool {
    error.reason() == Reason::WritesFenced
}

/// Whether the request was refused because the region's copy of the table lacks writes. The node is not at fault.
pub(crate) fn is_copy_refusal(error: &ClientError) -> bool {
    matches!(error.reason(), Reason::CopyStale | Reason::CopyIncomplete)
}

/// A random number in `0.0..1.0`.
pub(crate) fn jitter() -> f64 {
    rand::rng().random_range(0.0..1.0)
}

/// Whether a newer routing view may fix the failure.
pub(crate) fn suggests_stale_routing(failure: &Failure) -> bool {
    suggests_wrong_leader(failure) || names_missing_object(failure)
}

/// Whether the table's families or tablets may differ from those in the routing view.
pub(crate) fn suggests_stale_schema(failure: &Failure) -> bool {
    names_missing_object(failure) || matches!(failure.error.reason(), Reason::RoutingOutdated | Reason::TabletSplit)
}

/// Whether the target may not be the tablet's leader, and the failure names no other.
pub(crate) fn suggests_wrong_leader(failure: &Failure) -> bool {
    match failure.delivery {
        _ if is_owner_change(&failure.error) || is_copy_refusal(&failure.error) => false,
        Delivery::Unsent | Delivery::Lost => true,
        Delivery::Local | Delivery::Responded => {
            matches!(failure.error.kind(), ErrorKind::NotLeader | ErrorKind::Unavailable) && failure.leader.is_none()
        }
    }
}

/// Whether the node that received the request may be at fault: it is frozen, cut off from the others, or full.
pub(crate) fn suggests_bad_node(failure: &Failure) -> bool {
    let is_region_wide = matches!(
        failure.error.reason(),
        Reason::FailedOver | Reason::WritesFenced | Reason::TabletSplit | Reason::RpoExceeded
    );
    match failure.delivery {
        _ if is_region_wide || is_copy_refusal(&failure.error) => false,
        Delivery::Local => false,
        Delivery::Unsent | Delivery::Lost => true,
        Delivery::Responded => {
            let kind = failure.error.kind();
            leaves_outcome_unknown(kind)
                || matches!(
                    kind,
                    ErrorKind::Unavailable | ErrorKind::NotLeader | ErrorKind::StorageFull
                )
        }
    }
}

/// Whether the request named an unknown tablet or family, or does not fit the view's types, and so had no effect.
/// Either the caller is wrong, or the routing view predates a drop and re-creation of the table or family.
fn names_missing_object(failure: &Failure) -> bool {
    matches!(failure.error.reason(), Reason::TabletNotFound | Reason::FamilyNotFound)
        || (failure.error.reason() == Reason::TypeMismatch && failure.delivery == Delivery::Local)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(delivery: Delivery, kind: ErrorKind) -> Failure {
        Failure {
            error: ClientError::new(kind, Reason::Internal, "x"),
            delivery,
            leader: None,
        }
    }

    #[test]
    fn retry_decisions_depend_on_delivery_and_idempotency() {
        use ErrorKind::{Busy, InvalidArgument, NotLeader, Unavailable, UnknownOutcome};
        let decide_retry = |idempotency, failure: &Failure| {
            decide_retry(idempotency, failure, &mut RejectedView::default(), Some((0, 1)))
        };
        let all = [
            Idempotency::ReadOnly,
            Idempotency::Idempotent,
            Idempotency::RequestId,
            Idempotency::None,
        ];
        for idempotency in all {
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Unsent, Unavailable)),
                RetryDecision::Retry
            );
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Responded, Busy)),
                RetryDecision::Retry
            );
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Responded, NotLeader)),
                RetryDecision::Retry
            );
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Responded, InvalidArgument)),
                RetryDecision::Fail
            );
            let expected = if idempotency == Idempotency::None {
                RetryDecision::UnknownOutcome
            } else {
                RetryDecision::Retry
            };
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Lost, Unavailable)),
                expected
            );
            assert_eq!(
                decide_retry(idempotency, &failure(Delivery::Responded, UnknownOutcome)),
                expected
            );
        }
    }

    #[test]
    fn a_rejection_gets_one_routing_refresh_per_region() {
        for reason in [Reason::TabletNotFound, Reason::FamilyNotFound] {
            let rejected = Failure {
                error: ClientError::new(ErrorKind::NotFound, reason, "x"),
                ..failure(Delivery::Responded, ErrorKind::NotFound)
            };
            assert!(suggests_stale_routing(&rejected) && !suggests_wrong_leader(&rejected));
            let mut rejected_view = RejectedView::default();
            let mut at = |view| decide_retry(Idempotency::None, &rejected, &mut rejected_view, view);
            assert_eq!(at(None), RetryDecision::Fail, "there is no view to refresh");
            assert_eq!(at(Some((0, 7))), RetryDecision::Retry);
            assert_eq!(at(Some((0, 7))), RetryDecision::Retry, "the refresh failed");
            assert_eq!(at(Some((1, 3))), RetryDecision::Retry, "another region");
            assert_eq!(at(Some((1, 4))), RetryDecision::Fail);
        }
    }

    #[test]
    fn a_change_of_owner_does_not_grow_the_backoff() {
        let mut backoffs = 0;
        let ms = |reason| {
            let error = ClientError::new(ErrorKind::Unavailable, reason, "x");
            pause_after(&error, &mut backoffs, &RetryPolicy::default(), 0.0).as_millis()
        };
        let reasons = [
            Reason::WritesFenced,
            Reason::WritesFenced,
            Reason::Internal,
            Reason::Internal,
            Reason::WritesFenced,
        ];
        assert_eq!(reasons.map(ms), [20, 20, 20, 40, 20]);
    }

    #[test]
    fn backoff_grows_to_its_limit_and_respects_the_hint() {
        let policy = RetryPolicy::default();
        let ms = |failed, hint: Option<u64>, jitter| {
            backoff_after(failed, &policy, hint.map(Duration::from_millis), jitter).as_millis()
        };
        assert_eq!(ms(1, None, 0.0), 20);
        assert_eq!(ms(2, None, 1.0), 20);
        assert_eq!(ms(3, None, 0.0), 80);
        assert_eq!(ms(3, Some(700), 0.0), 700);
        assert_eq!(ms(1_000_000, None, 0.0), 200);
        assert_eq!(ms(1, Some(3_600_000), 0.0), 5_000);
    }
}
