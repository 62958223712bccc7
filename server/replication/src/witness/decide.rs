//! Decides a table's next step in its owner and in its standby. Pure.

use super::SILENCE_MAX;
use std::time::Duration;
use tidemark_catalog::TermPhase::*;
use tidemark_catalog::{Term, TermChange, TermPhase};
use tidemark_runtime::mutant;

/// A term opens once everything has been well for this long.
const CALM_MIN: Duration = Duration::from_secs(5);
/// An owner that cannot write, or that yields for a drill, lets the standby win for this long.
const YIELD_MAX: Duration = Duration::from_secs(20);

/// A standby takes over only this soon after it has heard from the owner. Later, an operator may have let the owner
/// continue without the witness, and then nothing bounds the standby's lag.
const CONTACT_AGE_MAX: Duration = Duration::from_secs(30);

/// What the other region has said about a table in its latest response.
#[derive(Clone, Debug, Default)]
pub(super) struct PeerState {
    /// It has the table in the same epoch. Otherwise the other fields are empty.
    pub(super) agrees: bool,
    pub(super) term: Option<Term>,
    pub(super) cause: Option<String>,
    pub(super) unwritable: Option<String>,
}

impl PeerState {
    pub(super) fn phase(&self) -> Option<TermPhase> {
        self.term.as_ref().map(|term| term.phase)
    }

    /// True if this response of a standby is a lease.
    pub(super) fn grants(&self) -> bool {
        self.agrees && (self.phase() != Some(Claiming) || mutant!(GrantWhileClaiming))
    }

    /// True if this response of an owner gives no reason to take over.
    pub(super) fn serves(&self) -> bool {
        self.unwritable.is_none() && self.phase() != Some(Yielded)
    }

    fn phase_in(&self, ours: &Term) -> Option<TermPhase> {
        let term = self
            .term
            .as_ref()
            .filter(|term| term.id == ours.id || mutant!(ReleaseNamesNoTerm));
        term.map(|term| term.phase)
    }
}

/// What a node knows about one table.
#[derive(Clone, Debug, Default)]
pub(super) struct Inputs<'a> {
    /// The names of this region and of the other.
    pub(super) regions: (&'a str, &'a str),
    /// This node leads the catalog. The other nodes of an owner can only start to close a term.
    pub(super) is_leader: bool,
    pub(super) term: Option<&'a Term>,
    /// The cause in the catalog.
    pub(super) cause: &'a str,
    /// How long this node has seen the term in its phase.
    pub(super) phase_age: Duration,
    /// See [`tidemark_catalog::TableRecord::failover_obstacle`].
    pub(super) obstacle: Option<String>,
    /// Why this region cannot take the table's writes.
    pub(super) unwritable: Option<&'a String>,
    /// `None` until the witness has been probed.
    pub(super) witness: Option<&'a Result<(), String>>,
    /// The standby lags too much behind a tablet that this node leads.
    pub(super) lags: bool,
    /// `None` if there is no recent response.
    pub(super) peer: Option<&'a PeerState>,
    /// The time since the last response that [grants](PeerState::grants) or [serves](PeerState::serves).
    pub(super) silence: Duration,
    /// The time since this node's last response of any kind, if it has had one.
    pub(super) contact_age: Option<Duration>,
    /// The time since [`Inputs::owner_problem`] last found one.
    pub(super) calm: Duration,
}

/// What to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Commit(TermChange),
    /// Waits until the standby has caught up, and opens a term.
    Open,
    /// Gives the schema to all tablets, waits until the standby has what they wrote before it, and enters this phase.
    Drain(TermPhase),
    /// In the owner: closes the term, if the witness agrees.
    Close,
    /// In the standby: waits until all leases have ended, and takes over if the witness agrees.
    TakeOver,
}

impl Inputs<'_> {
    fn witness_problem(&self) -> Option<String> {
        Some(format!(
            "{} cannot use the witness: {}",
            self.regions.0,
            self.witness?.as_ref().err()?
        ))
    }

    /// Why no term should be open.
    pub(super) fn owner_problem(&self) -> Option<String> {
        let (here, peer) = self.regions;
        let of_standby = match self.peer {
            None if self.silence >= SILENCE_MAX => Some(format!("{peer} does not respond")),
            Some(state) if state.phase() == Some(Claiming) => Some(format!("{peer} has lost contact with {here}")),
            Some(state) if !state.agrees => Some(format!("{peer} has not learned of the current owner and witness")),
            Some(state) => state.unwritable.clone().or_else(|| state.cause.clone()),
            None => None,
        };
        let lag = self.lags.then(|| format!("{peer} lags by more than max-lag"));
        let own = self.obstacle.clone().or(self.unwritable.cloned());
        own.or(self.witness_problem()).or(of_standby).or(lag)
    }

    fn explain(&self, cause: Option<String>) -> Option<Step> {
        let cause = cause.unwrap_or_default();
        (cause != self.cause).then_some(Step::Commit(TermChange::Explain(cause)))
    }

    pub(super) fn in_owner(&self) -> Option<Step> {
        let problem = self.owner_problem();
        let Some(term) = self.term.filter(|term| term.phase != Closed) else {
            let is_ready = problem.is_none() && self.witness.is_some() && self.calm.min(self.phase_age) >= CALM_MIN;
            return self
                .explain(problem)
                .or(is_ready.then_some(Step::Open))
                .filter(|_| self.is_leader);
        };
        let theirs = self.peer.map(|peer| peer.phase_in(term));
        let step = match (term.phase, problem) {
            (Closing, _) if theirs == Some(Some(Closed)) => advance(term, Closed, self.cause),
            (Closing, _) => Step::Close,
            (Yielding | Yielded, _) if self.phase_age >= YIELD_MAX || theirs == Some(Some(Closed)) => {
                advance(term, Closing, "the standby has not taken over in a drill")
            }
            (Yielding, _) => Step::Drain(Yielded),
            (Yielded, _) => return None,
            _ if self.unwritable.is_some() && self.obstacle.is_none() && self.silence < YIELD_MAX => return None,
            (_, Some(problem)) => return Some(advance(term, Closing, &problem)),
            (Opening, None) => Step::Drain(Offered),
            (Offered, None) if theirs? == Some(Armed) => advance(term, Open, ""),
            (Offered, None) if theirs?.is_none() => return None,
            _ if theirs? == Some(Armed) => return None,
            _ => advance(term, Closing, "the standby has withdrawn"),
        };
        self.is_leader.then_some(step)
    }

    /// For the catalog's leader.
    pub(super) fn in_standby(&self) -> Option<Step> {
        let problem = self
            .obstacle
            .clone()
            .or(self.unwritable.cloned())
            .or(self.witness_problem());
        let Some(term) = self.term.filter(|term| term.phase != Closed) else {
            let offered = self.peer.and_then(|peer| peer.term.as_ref());
            let follow = |theirs: &Term, phase| {
                Some(Step::Commit(TermChange::Follow(Term {
                    phase,
                    ..theirs.clone()
                })))
            };
            return match offered.filter(|theirs| self.term.is_none_or(|ours| ours.id < theirs.id)) {
                Some(theirs) if theirs.phase == Closing => follow(theirs, Closed),
                Some(theirs) if theirs.phase == Offered && problem.is_none() && self.witness.is_some() => {
                    follow(theirs, Armed)
                }
                _ => self.explain(problem),
            };
        };
        let has_ended = self
            .peer
            .is_some_and(|peer| matches!(peer.phase_in(term), None | Some(Closing | Closed)));
        let is_back = term.phase == Claiming && self.peer.is_some_and(PeerState::serves);
        match term.phase {
            _ if has_ended || is_back || self.obstacle.is_some() => Some(advance(term, Closed, "")),
            _ if self.silence >= SILENCE_MAX && self.contact_age.is_none_or(|age| age > CONTACT_AGE_MAX) => self
                .explain(Some(format!(
                    "{} has been silent for too long, so an operator must decide",
                    self.regions.1
                ))),
            Claiming if self.contact_age.is_none() => None,
            Claiming => self.unwritable.is_none().then_some(Step::TakeOver),
            _ if self.silence < SILENCE_MAX || problem.is_some() => self.explain(problem),
            _ => {
                let cause = match self.peer {
                    Some(peer) => peer.unwritable.clone().unwrap_or_else(|| "a drill".to_owned()),
                    None => format!("{} does not respond, or has no quorum", self.regions.1),
                };
                Some(advance(term, Claiming, &cause))
            }
        }
    }
}

fn advance(term: &Term, to: TermPhase, cause: &str) -> Step {
    Step::Commit(TermChange::Advance(term.id, to, cause.to_owned()))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use tidemark_base::RegionId;
    use tidemark_catalog::{TermId, Witness};

    pub(crate) fn term(revision: u64, phase: TermPhase) -> Term {
        Term {
            id: TermId {
                revision,
                ..TermId::default()
            },
            phase,
            standby: RegionId(2),
            witness: Witness {
                url: "url".to_owned(),
                store_id: String::new(),
                regions: ["east", "west"].map(str::to_owned),
                lag_max_ms: 1_000,
            },
        }
    }

    fn peer(revision: u64, phase: TermPhase) -> PeerState {
        PeerState {
            agrees: true,
            term: Some(term(revision, phase)),
            ..PeerState::default()
        }
    }

    fn inputs<'a>(term: &'a Term, peer: Option<&'a PeerState>, silence: Duration) -> Inputs<'a> {
        Inputs {
            is_leader: true,
            term: Some(term),
            witness: Some(&Ok(())),
            peer,
            silence,
            contact_age: Some(silence),
            ..Inputs::default()
        }
    }

    fn next_phase(step: Option<Step>) -> Option<TermPhase> {
        match step? {
            Step::Commit(TermChange::Advance(_, phase, _) | TermChange::Follow(Term { phase, .. })) => Some(phase),
            _ => None,
        }
    }

    /// INV-114.
    #[test]
    fn only_its_own_release_closes_a_term() {
        let closing = term(2, Closing);
        let after = |theirs: PeerState| inputs(&closing, Some(&theirs), Duration::ZERO).in_owner();
        assert_eq!(
            after(peer(1, Closed)),
            Some(Step::Close),
            "an old release has closed the term"
        );
        assert_eq!(after(peer(2, Claiming)), Some(Step::Close));
        assert_eq!(next_phase(after(peer(2, Closed))), Some(Closed));
        assert!(peer(2, Armed).grants() && !PeerState::default().grants());
        assert!(!peer(2, Claiming).grants(), "a lease was granted after the claim");
    }

    #[test]
    fn an_owner_that_cannot_write_lets_the_standby_win() {
        let (open, claiming, why) = (term(1, Open), peer(1, Claiming), "no quorum".to_owned());
        let mut owner = inputs(&open, Some(&claiming), SILENCE_MAX);
        assert_eq!(next_phase(owner.in_owner()), Some(Closing));
        owner.unwritable = Some(&why);
        assert_eq!(owner.in_owner(), None);
        owner.silence = YIELD_MAX;
        assert_eq!(next_phase(owner.in_owner()), Some(Closing));
    }

    /// INV-115.
    #[test]
    fn a_standby_that_was_away_leaves_the_decision_to_an_operator() {
        for term in [term(1, Armed), term(1, Claiming)] {
            for contact_age in [None, Some(2 * CONTACT_AGE_MAX)] {
                let step = Inputs {
                    contact_age,
                    ..inputs(&term, None, SILENCE_MAX)
                }
                .in_standby();
                assert!(matches!(step, Some(Step::Commit(TermChange::Explain(_)))), "{step:?}");
            }
        }
    }

    #[test]
    fn a_standby_claims_only_what_it_could_take_over() {
        let (armed, claiming, why) = (term(1, Armed), term(1, Claiming), "no quorum".to_owned());
        let mut standby = inputs(&armed, None, SILENCE_MAX);
        assert_eq!(next_phase(standby.in_standby()), Some(Claiming));
        standby.unwritable = Some(&why);
        assert_eq!(next_phase(standby.in_standby()), None);
        assert_eq!(
            inputs(&claiming, None, Duration::ZERO).in_standby(),
            Some(Step::TakeOver)
        );
        let back = inputs(&claiming, Some(&peer(1, Open)), Duration::ZERO).in_standby();
        assert_eq!(next_phase(back), Some(Closed));
    }
}
