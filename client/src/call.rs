//! One call: single attempts, repeated as long as that is safe, useful and allowed.
//!
//! ```text
//! until the deadline:
//!   region  := the active one (or the one asked for)          a call that moved there with an unsafe write stops here
//!   routing := the table's view, refreshed if the last attempt blamed it
//!   node    := the tablet's leader, else a replica, else any node (it forwards and says where to go next time)
//!   attempt := one RPC with its own time limit, given up when the region is lost
//!   judge   := done | repeat after a pause | fail | unknown outcome
//! ```

use crate::client::{Shared, Target};
use crate::error::{ClientError, Failure, Reach, Result};
use crate::options::RetryPolicy;
use crate::routing::TabletView;
use rand::Rng;
use std::future::Future;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason};
use tokio::time::Instant;

/// Longest pause that a server's hint may impose.
const HINT_MAX: Duration = Duration::from_secs(5);

/// A leader that has not answered for so long is doubted: the other nodes are asked whether it still leads. Most calls have
/// ended long before; an election ends some 750 ms after a leader fell silent.
const DOUBT_AFTER: Duration = Duration::from_millis(400);
/// The first pause between two such questions; it doubles, for calls that do take long.
const DOUBT_AGAIN: Duration = Duration::from_millis(150);
const DOUBT_PAUSE_MAX: Duration = Duration::from_secs(1);

/// What is under way in a region that was lost is given up after this. A node whose process is gone rejects the connection within
/// a round trip: that is proof that nothing was sent, and what must not be repeated may then go to the next region. Given up at
/// once, it would end as an unknown outcome.
const LAST_WORD_WITHIN: Duration = Duration::from_millis(50);

/// A leader that was replaced is waited for so much longer where its answer cannot be had by asking the next one: it may be
/// handing over in good order, and then it says what became of the request. Given up at once, each delete that met a planned change
/// of leaders would end as an unknown outcome.
const FAREWELL: Duration = Duration::from_secs(1);

/// How long a write with a token is repeated after the first try that may have taken effect. A region remembers a token for
/// ten minutes, and a repeat after that would be applied as a second write. The half that is left is for a repeat that
/// waits on its way, and for clocks that differ.
pub(crate) const TOKEN_REPEATS_FOR: Duration = Duration::from_secs(5 * 60);

/// What a second application of the request would do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Safety {
    /// Nothing: it only reads.
    Read,
    /// Nothing: it writes facts.
    Repeatable,
    /// Nothing inside one region, as long as it remembers the request's token; harm in another.
    Token,
    /// Harm.
    Once,
}

/// What to do about a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Try again.
    Retry,
    /// Report the error as it is.
    Fail,
    /// Report that nobody knows whether it took effect.
    Unknown,
}

/// The routing view by which a request was first rejected: its region and generation. Kept over the attempts of one
/// request, so that a rejection which an old view would explain is tried again with a newer one, and only once.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Blame(Option<(usize, u64)>);

impl Blame {
    /// True while a rejection under that view may still be the fault of the first one.
    fn falls_on(&mut self, view: (usize, u64)) -> bool {
        let (region, generation) = *self.0.get_or_insert(view);
        if region != view.0 {
            // Generations of two regions cannot be compared; the other region's view gets its own second chance.
            self.0 = Some(view);
        }
        region != view.0 || view.1 <= generation
    }
}

/// Judges one failed attempt. `view` names region and generation of the routing view that it went by, if any.
pub(crate) fn judge(safety: Safety, failure: &Failure, blame: &mut Blame, view: Option<(usize, u64)>) -> Verdict {
    if !failure.may_have_effect() {
        let again = failure.reach == Reach::Unsent
            || failure.error.kind().is_retryable()
            || (is_outdated(failure) && view.is_some_and(|view| blame.falls_on(view)));
        return if again { Verdict::Retry } else { Verdict::Fail };
    }
    match safety {
        Safety::Once => Verdict::Unknown,
        Safety::Read | Safety::Repeatable | Safety::Token => Verdict::Retry,
    }
}

/// The pause after the `failed`-th failed attempt (from 1): growing, shortened by chance (`0.0..1.0`) so that clients do
/// not march in step, never below the server's hint.
pub(crate) fn pause_after(failed: u32, policy: &RetryPolicy, hint: Option<Duration>, chance: f64) -> Duration {
    let growth = policy.multiplier.powi(failed.saturating_sub(1).min(64) as i32);
    let most = policy.max.as_secs_f64();
    let full = (policy.initial.as_secs_f64() * growth).min(most);
    let pause = Duration::from_secs_f64(full * (1.0 - chance / 2.0));
    pause.max(hint.unwrap_or_default().min(HINT_MAX))
}

/// A number in `0.0..1.0`.
pub(crate) fn chance() -> f64 {
    rand::rng().random_range(0.0..1.0)
}

/// What a call is about.
#[derive(Clone, Debug)]
pub(crate) struct Call<'a> {
    /// The table whose routing is needed, if any.
    pub(crate) table: Option<&'a str>,
    /// The row whose tablet's leader should be asked.
    pub(crate) row: Option<&'a [u8]>,
    pub(crate) safety: Safety,
    /// A region by index; `None` = whichever is active at each attempt.
    pub(crate) region: Option<usize>,
    /// Time limit of one attempt.
    pub(crate) timeout: Duration,
    /// When the last attempt ends; see [`Shared::deadline`].
    pub(crate) deadline: Instant,
}

impl Shared {
    /// Runs a call to its end. `attempt` makes one RPC to the target it is given.
    pub(crate) async fn call<T, F, Fut>(&self, call: Call<'_>, attempt: F) -> Result<T>
    where
        F: Fn(Target) -> Fut,
        Fut: Future<Output = std::result::Result<T, Failure>>,
    {
        let mut deadline = call.deadline;
        let mut attempts = 0;
        let mut effect_in = None;
        let mut stale = None;
        let mut blame = Blame::default();
        loop {
            let region = call.region.unwrap_or_else(|| self.active());
            attempts += 1;
            let began = Instant::now();
            let failure = match self.one_attempt(&call, region, stale, deadline, &attempt).await {
                Ok(answer) => return Ok(answer),
                Err(failure) => failure,
            };
            stale = failure.view.filter(|_| blames_routing(&failure.failure));
            let view = failure.view.map(|generation| (region, generation));
            let error = failure.failure.error.clone().after_attempts(attempts);
            if failure.failure.may_have_effect() {
                effect_in = Some(region);
                if call.safety == Safety::Token {
                    deadline = deadline.min(began + TOKEN_REPEATS_FOR);
                }
            }
            let uncertain = effect_in.is_some() && call.safety != Safety::Read;
            match judge(call.safety, &failure.failure, &mut blame, view) {
                Verdict::Unknown => return Err(error.into_unknown_outcome()),
                Verdict::Fail if uncertain => return Err(error.into_unknown_outcome()),
                Verdict::Fail => return Err(error),
                Verdict::Retry => {}
            }
            let pause = pause_after(attempts, &self.options.retry, error.retry_after(), chance());
            if Instant::now() + pause >= deadline {
                if let Some(table) = call.table {
                    self.leave_refresh(table, view, &failure.failure);
                }
                return Err(if uncertain { error.into_unknown_outcome() } else { error });
            }
            self.pause(pause, region).await;
            let elsewhere = effect_in.is_some_and(|sent| sent != call.region.unwrap_or_else(|| self.active()));
            if call.safety == Safety::Token && elsewhere {
                return Err(error.into_unknown_outcome());
            }
        }
    }

    async fn one_attempt<T, F, Fut>(
        &self,
        call: &Call<'_>,
        region: usize,
        stale: Option<u64>,
        deadline: Instant,
        attempt: &F,
    ) -> std::result::Result<T, Failed>
    where
        F: Fn(Target) -> Fut,
        Fut: Future<Output = std::result::Result<T, Failure>>,
    {
        let blameless = |failure| Failed { failure, view: None };
        let view = match call.table {
            Some(table) => {
                let view = self.routing(region, table, stale, deadline).await;
                Some(view.map_err(blameless)?)
            }
            None => None,
        };
        let timeout = call.timeout.min(deadline.saturating_duration_since(Instant::now()));
        let target = self.target(region, view, call.row, timeout).map_err(blameless)?;
        let outcome = self
            .watched(&target, call.region.is_none(), call.safety, attempt(target.clone()))
            .await;
        outcome.map_err(|failure| {
            let view = target.view.as_ref().map(|view| view.generation);
            Failed { failure, view }
        })
    }

    /// One RPC with its time limit, given up when its region is lost (if `leave`) or its node was replaced as leader, and its
    /// lesson for region, node and routing.
    pub(crate) async fn watched<T, Fut>(
        &self,
        target: &Target,
        leave: bool,
        safety: Safety,
        rpc: Fut,
    ) -> std::result::Result<T, Failure>
    where
        Fut: Future<Output = std::result::Result<T, Failure>>,
    {
        let lost = async {
            self.lost(target.region).await;
            tokio::time::sleep(LAST_WORD_WITHIN).await;
        };
        let replaced = async {
            self.replaced(target).await;
            if safety == Safety::Once {
                tokio::time::sleep(FAREWELL).await;
            }
        };
        let outcome = tokio::select! {
            biased;
            outcome = target.within_its_time(rpc) => outcome,
            () = lost, if leave => Err(Failure::region_left()),
            () = replaced, if target.leads => Err(Failure::leader_replaced()),
        };
        self.learn_from(target, safety, outcome)
    }

    /// Notes what an attempt has shown of region, node and routing.
    pub(crate) fn learn_from<T>(
        &self,
        target: &Target,
        safety: Safety,
        outcome: std::result::Result<T, Failure>,
    ) -> std::result::Result<T, Failure> {
        match outcome {
            Ok(answer) => {
                self.note_answer(target);
                Ok(answer)
            }
            Err(failure) => Err(self.learn_of(target, safety, failure)),
        }
    }

    /// The same of a failure, which says from then on where it happened.
    pub(crate) fn learn_of(&self, target: &Target, safety: Safety, mut failure: Failure) -> Failure {
        failure.error = failure.error.at(&self.regions[target.region].name, &target.address);
        self.note_failure(target, safety, &failure);
        failure
    }

    /// Resolves when another node leads the tablet than the one that was asked.
    ///
    /// A host that vanishes closes no connection, and its callers would wait for their time limit while its successor
    /// serves. A shorter limit would end what is only slow, again and again.
    async fn replaced(&self, target: &Target) {
        let (Some(view), Some(tablet)) = (&target.view, target.tablet) else {
            return std::future::pending().await;
        };
        let tablet = view.tablets[tablet].id;
        let mut generation = view.generation;
        let mut pause = DOUBT_AGAIN;
        tokio::time::sleep(DOUBT_AFTER).await;
        loop {
            // Who leads is asked of the others, if there are any.
            target.node.note_unreachable();
            let newer = self.routing(target.region, &view.table, Some(generation), self.deadline());
            if let Ok(newer) = newer.await {
                generation = newer.generation;
                let leader = newer
                    .tablets
                    .iter()
                    .find(|t| t.id == tablet)
                    .and_then(TabletView::leader);
                if leader.is_some_and(|leader| leader != target.address) {
                    return;
                }
            }
            tokio::time::sleep(pause).await;
            pause = (pause * 2).min(DOUBT_PAUSE_MAX);
        }
    }

    /// Waits; but not for a region that has been left.
    pub(crate) async fn pause(&self, pause: Duration, region: usize) {
        tokio::select! {
            () = tokio::time::sleep(pause) => {}
            () = self.left(region) => {}
        }
    }
}

/// A failed attempt, and the generation of the routing view that it went by.
struct Failed {
    failure: Failure,
    view: Option<u64>,
}

/// True if a newer routing table may help.
pub(crate) fn blames_routing(failure: &Failure) -> bool {
    blames_leader(failure) || is_outdated(failure)
}

/// True if the table may have other families or tablets than the routing table says.
pub(crate) fn blames_schema(failure: &Failure) -> bool {
    is_outdated(failure)
        || matches!(
            failure.error.reason(),
            Reason::FamilyIdNotFound | Reason::RoutingIncomplete
        )
}

/// True if the node that was asked is perhaps not the one to ask.
pub(crate) fn blames_leader(failure: &Failure) -> bool {
    match failure.reach {
        Reach::Unsent | Reach::Lost => true,
        Reach::Local | Reach::Answered => {
            matches!(failure.error.kind(), ErrorKind::NotLeader | ErrorKind::Unavailable) && failure.leader.is_none()
        }
    }
}

/// True if the request names a tablet or a family that is not known there: the fault of the caller, or of a routing table
/// from before the table or the family was dropped and made anew. Nothing was done.
fn is_outdated(failure: &Failure) -> bool {
    matches!(failure.error.reason(), Reason::TabletNotFound | Reason::FamilyNotFound)
}

/// The error of a call that its table does not exist any more or never did.
pub(crate) fn no_tablet(table: &str) -> Failure {
    Failure::local(ClientError::new(
        ErrorKind::Unavailable,
        Reason::RoutingIncomplete,
        format!("the region names no tablet for a row of table {table}"),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failure(reach: Reach, kind: ErrorKind) -> Failure {
        Failure {
            error: ClientError::new(kind, Reason::Internal, "x"),
            reach,
            leader: None,
        }
    }

    #[test]
    fn what_may_be_repeated_depends_on_how_far_it_got_and_on_what_it_does() {
        use ErrorKind::{Busy, InvalidArgument, NotLeader, Unavailable, UnknownOutcome};
        let judge = |safety, failure: &Failure| judge(safety, failure, &mut Blame::default(), Some((0, 1)));
        let all = [Safety::Read, Safety::Repeatable, Safety::Token, Safety::Once];
        for safety in all {
            assert_eq!(judge(safety, &failure(Reach::Unsent, Unavailable)), Verdict::Retry);
            assert_eq!(judge(safety, &failure(Reach::Answered, Busy)), Verdict::Retry);
            assert_eq!(judge(safety, &failure(Reach::Answered, NotLeader)), Verdict::Retry);
            assert_eq!(judge(safety, &failure(Reach::Answered, InvalidArgument)), Verdict::Fail);
            let expected = if safety == Safety::Once {
                Verdict::Unknown
            } else {
                Verdict::Retry
            };
            assert_eq!(judge(safety, &failure(Reach::Lost, Unavailable)), expected);
            assert_eq!(judge(safety, &failure(Reach::Answered, UnknownOutcome)), expected);
        }
    }

    #[test]
    fn a_rejection_is_blamed_on_the_routing_view_once_a_region() {
        for reason in [Reason::TabletNotFound, Reason::FamilyNotFound] {
            let rejected = Failure {
                error: ClientError::new(ErrorKind::NotFound, reason, "x"),
                ..failure(Reach::Answered, ErrorKind::NotFound)
            };
            assert!(blames_routing(&rejected) && !blames_leader(&rejected));
            let mut blame = Blame::default();
            let mut at = |view| judge(Safety::Once, &rejected, &mut blame, view);
            assert_eq!(at(None), Verdict::Fail, "no view, no blame");
            assert_eq!(at(Some((0, 7))), Verdict::Retry);
            assert_eq!(at(Some((0, 7))), Verdict::Retry, "no newer one could be had");
            assert_eq!(at(Some((1, 3))), Verdict::Retry, "another region");
            assert_eq!(at(Some((1, 4))), Verdict::Fail);
        }
    }

    #[test]
    fn pauses_grow_to_their_bound_and_respect_the_hint() {
        let policy = RetryPolicy::default();
        let ms = |failed, hint: Option<u64>, chance| {
            pause_after(failed, &policy, hint.map(Duration::from_millis), chance).as_millis()
        };
        assert_eq!(ms(1, None, 0.0), 20);
        assert_eq!(ms(2, None, 1.0), 20);
        assert_eq!(ms(3, None, 0.0), 80);
        assert_eq!(ms(3, Some(700), 0.0), 700);
        assert_eq!(ms(1_000_000, None, 0.0), 200);
        assert_eq!(ms(1, Some(3_600_000), 0.0), 5_000);
    }
}
