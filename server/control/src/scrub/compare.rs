//! Compares the replicas of a tablet, on its leader.
//!
//! INV-60: a replica is marked only if a majority of the voters agrees on something else, twice, at different log
//! indexes. Data that all replicas reject, or on which no majority agrees, is only reported.

use super::{ScrubCall, ScrubReply, Scrubber};
use crate::damage::is_in_step;
use futures::future::join_all;
use tidemark_base::{Error, NodeId, Reason, Result};
use tidemark_records::resume;
use tidemark_tablet::Tablet;
use tracing::{error, warn};

/// Disputed feed records that are compared in one round.
const DISPUTES_MAX: usize = 256;

/// What a replica holds: a digest, or the reason why it rejects its data.
type Answer = std::result::Result<ScrubReply, String>;

/// The answers to one question.
struct Poll {
    voters: Vec<NodeId>,
    answers: Vec<(NodeId, Answer)>,
}

impl Poll {
    /// The digest that a majority of the voters holds.
    fn majority(&self) -> Option<&ScrubReply> {
        let digests = || self.answers.iter().filter_map(|(_, answer)| answer.as_ref().ok());
        digests().find(|digest| digests().filter(|other| other == digest).count() > self.voters.len() / 2)
    }

    /// The replicas that contradict a majority.
    fn outvoted(&self) -> Vec<NodeId> {
        let is_outvoted = |answer: &Answer| self.majority().is_some_and(|digest| answer.as_ref() != Ok(digest));
        let outvoted = self.answers.iter().filter(|(_, answer)| is_outvoted(answer));
        outvoted.map(|(node, _)| *node).collect()
    }

    /// Why the data is bad although no replica can be blamed.
    fn unresolved(&self) -> Option<String> {
        let rejection = self.answers.iter().find_map(|(_, answer)| answer.as_ref().err());
        let differs = self.answers.windows(2).any(|pair| pair[0].1 != pair[1].1);
        match (self.majority(), rejection) {
            (None, Some(why)) => Some(format!("no majority of the replicas can read the cells: {why}")),
            (None, None) if differs => Some("the replicas hold different cells, and no majority agrees".to_owned()),
            _ => None,
        }
    }

    fn silent(&self) -> impl Iterator<Item = &NodeId> {
        let has_answered = |voter: &NodeId| self.answers.iter().any(|(node, _)| node == voter);
        self.voters.iter().filter(move |voter| !has_answered(voter))
    }
}

impl Scrubber {
    /// Serves [`ScrubCall::Compare`].
    pub(super) async fn compare(&self, tablet: &Tablet, cursor: &[u8]) -> Result<ScrubReply> {
        let after = (!cursor.is_empty()).then(|| resume::decode(cursor)).transpose();
        let after = after.map_err(|e| Error::invalid(Reason::RequestInvalid, format!("invalid scrub cursor: {e}")))?;
        let compare = || async {
            let index = tablet
                .begin_comparison(after.clone(), self.settings.slice_bytes)
                .await?;
            Ok::<_, Error>(self.poll(tablet, ScrubCall::Digest(index)).await)
        };
        let mut poll = compare().await?;
        let suspects = poll.outvoted();
        if !suspects.is_empty() || poll.unresolved().is_some() {
            poll = compare().await?;
        }
        let row = after
            .as_ref()
            .map_or(&tablet.descriptor().range.start, |after| &after.row);
        let place = format!("from row \"{}\" on", row.escape_ascii());
        let mut findings = Vec::new();
        for node in poll.outvoted() {
            let cause = format!("its cells {place} differ from those of the majority");
            findings.push(format!("the replica on {node} has diverged: {cause}"));
            if !self.tablets.run_one_release(&poll.voters) {
                // INV-119: the outvoted replica may be the one whose release has fixed a bug.
                self.metrics.mismatches.inc();
                error!(tablet = %tablet.descriptor(), %node, "scrub: {cause}, between different releases");
                findings.push("it is kept, because the nodes run different releases; scrub again later".to_owned());
            } else if suspects.contains(&node) {
                self.mark_diverged(tablet, node, cause).await;
            }
        }
        if let Some(why) = poll.unresolved() {
            self.metrics.mismatches.inc();
            error!(tablet = %tablet.descriptor(), "scrub: {place}, {why}; see docs/runbooks/disk-failed.md#scrub");
            findings.push(format!("{place}, {why}"));
        }
        findings.extend(
            poll.silent()
                .map(|node| format!("the replica on {node} was not compared")),
        );
        let any = poll.answers.iter().find_map(|(_, answer)| answer.as_ref().ok());
        let digest = poll.majority().or(any).cloned().unwrap_or_default();
        self.metrics.compared_bytes.add(digest.bytes);
        Ok(ScrubReply { findings, ..digest })
    }

    /// Compares the feed records that this leader cannot decode.
    pub(super) async fn settle_feed_disputes(&self, tablet: &Tablet) {
        for seq in tablet.disputed_feed_records(DISPUTES_MAX) {
            if !tablet.is_leader() {
                return;
            }
            let poll = self.poll(tablet, ScrubCall::HashFeedRecord(seq)).await;
            if poll.outvoted().contains(&self.node) {
                let cause = format!("its feed record {seq} differs from that of the majority");
                return self.mark_diverged(tablet, self.node, cause).await;
            }
            if poll.majority().is_none() || poll.silent().any(|node| *node == self.node) {
                return;
            }
            tablet.confirm_unreadable(seq);
        }
    }

    /// Asks the voters that are in step with this leader.
    async fn poll(&self, tablet: &Tablet, call: ScrubCall) -> Poll {
        let status = tablet.group().status();
        let can_answer = |node: &&NodeId| **node == self.node || is_in_step(&status, **node);
        let ask = |node: &NodeId| {
            let (node, reply) = (*node, self.call(*node, tablet.descriptor().tablet, call.clone()));
            async move {
                match reply.await {
                    Ok(reply) if reply.hash.is_some() => Some((node, Ok(reply))),
                    Err(error) if error.reason() == Reason::DataCorrupt => Some((node, Err(error.message().into()))),
                    // A replica with a damaged file has marked itself.
                    Ok(_) | Err(_) => None,
                }
            }
        };
        let asking: Vec<_> = status.voters.iter().filter(can_answer).map(ask).collect();
        Poll {
            answers: join_all(asking).await.into_iter().flatten().collect(),
            voters: status.voters,
        }
    }

    async fn mark_diverged(&self, tablet: &Tablet, node: NodeId, cause: String) {
        let id = tablet.descriptor().tablet;
        if let Err(error) = self.call(node, id, ScrubCall::MarkDiverged(cause)).await {
            warn!(tablet = %id, %node, %error, "a replica has diverged and cannot be told; the next scrub retries");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One character per voter: a digit is a hash, `!` rejects its data, and `-` does not answer.
    fn poll(answers: &str) -> Poll {
        let answer = |(node, answer): (NodeId, char)| {
            let digest = |hash: u32| ScrubReply {
                hash: Some(hash.into()),
                ..ScrubReply::default()
            };
            (answer != '-').then(|| {
                (
                    node,
                    answer.to_digit(10).map(digest).ok_or_else(|| "conflict".to_owned()),
                )
            })
        };
        let voters: Vec<NodeId> = (1..=answers.len() as u64).map(NodeId).collect();
        let answers = voters.iter().copied().zip(answers.chars()).filter_map(answer).collect();
        Poll { voters, answers }
    }

    /// INV-60.
    #[test]
    fn only_a_majority_that_can_read_its_cells_outvotes_a_replica() {
        for (answers, outvoted, is_unresolved) in [
            ("111", None, false),
            ("11-", None, false),
            ("1--", None, false),
            ("211", Some(1), false),
            ("11!", Some(3), false),
            ("12-", None, true),
            ("123", None, true),
            ("!!1", None, true),
            ("!!!", None, true),
            ("112-", None, true),
        ] {
            let poll = poll(answers);
            assert_eq!(poll.outvoted(), Vec::from_iter(outvoted.map(NodeId)), "{answers}");
            assert_eq!(poll.unresolved().is_some(), is_unresolved, "{answers}");
        }
    }
}
