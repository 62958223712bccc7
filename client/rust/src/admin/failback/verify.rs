//! The verification in a failback. Intact streams deliver every write, so only a resync is checked.
//!
//! A verification reads the whole table, which takes many hours for terabytes. The [`Operator`](super::Operator)
//! therefore keeps its progress: the resume token, or no bytes once the regions were found equal.

use super::Result;
use super::select::Task;
use super::steps::{ATTEMPTS_MAX, Job};
use crate::{ProcedureError, ProcedureErrorKind, Verification, VerifyPage};
use tokio::time::{Instant, timeout_at};

impl Job<'_> {
    /// Compares the owner with each peer, unless the owner reports that there has been no resync since the failover.
    pub(super) async fn verify_if_resynced(&mut self, deadline: Option<Instant>) -> Result<()> {
        let Task { table, owner, .. } = self.task;
        let view = self.views.get(owner).and_then(|view| view.as_ref().ok());
        let round = view.and_then(|view| view.links.first()?.round_since_failover);
        if round == Some(0) && self.outcome.resyncs == 0 {
            return Ok(());
        }
        let (info, ownership) = self.owned()?;
        let epoch = ownership.epoch;
        for peer in info.peers.clone() {
            // Without the round, saved progress could be from before another resync.
            let key = round.map(|round| format!("{table}-{peer}-{epoch}-{round}-{}", self.history()));
            self.progress_keys.extend(key.clone());
            self.verify(&peer, key.as_deref(), deadline).await?;
        }
        Ok(())
    }

    /// Tells the tables of two clusters apart, whose names and epochs may be the same.
    fn history(&self) -> String {
        self.owned().map(|(info, _)| info.history.clone()).unwrap_or_default()
    }

    pub(super) fn forget_verification(&mut self) {
        for key in std::mem::take(&mut self.progress_keys) {
            self.regions.operator.save_progress(&key, None);
        }
    }

    async fn verify(&mut self, peer: &str, key: Option<&str>, deadline: Option<Instant>) -> Result<()> {
        let Task { table, owner, .. } = self.task;
        let saved = key.and_then(|key| self.regions.operator.load_progress(key));
        match &saved {
            None => self.say(format_args!("comparing {owner} and {peer}")),
            Some(token) if token.is_empty() => {
                self.say(format_args!("an earlier run has found {owner} and {peer} equal"));
                return Ok(());
            }
            Some(_) => self.say(format_args!("continuing the comparison of {owner} and {peer}")),
        }
        let mut token = saved.unwrap_or_default();
        let mut attempts = 1;
        let last = loop {
            let comparison = self.compare(peer, key, &mut token);
            let compared = match deadline {
                Some(deadline) => timeout_at(deadline, comparison).await,
                None => Ok(comparison.await),
            };
            match compared.map_err(|_| ProcedureError::unavailable("timed out during the verification"))? {
                Ok(last) => break last,
                Err(failure) if failure.is_transient() && attempts < ATTEMPTS_MAX => attempts += 1,
                Err(failure) if failure.is_transient() => return Err(failure),
                Err(failure) => {
                    // The server may have rejected the token.
                    self.forget_verification();
                    return Err(failure);
                }
            }
            self.settle(deadline).await?;
        };
        if !last.equal {
            self.forget_verification();
            let cells = last.totals.differing();
            let ranges = last.totals.unreadable;
            let message =
                format!("{cells} cells differ between {owner} and {peer}, and {ranges} ranges are unreadable");
            let next = format!("run in region {owner}: tidemark replication verify {table} --peer {peer}");
            return Err(ProcedureError::new(ProcedureErrorKind::RegionsDiffer, message).with_action(next));
        }
        if let Some(key) = key {
            self.regions.operator.save_progress(key, Some(&[]));
        }
        self.outcome.verified_cells = Some(last.totals.cells);
        Ok(())
    }

    /// Follows the comparison from `token` to its last page, and advances `token` with each page.
    async fn compare(&mut self, peer: &str, key: Option<&str>, token: &mut Vec<u8>) -> Result<VerifyPage> {
        let Task { table, owner, .. } = self.task;
        let request = Verification {
            limit: 0,
            rate: self.regions.verify_rate,
            ..Verification::new(table, peer)
        };
        let admin = self.regions.admin(owner).await?;
        let mut run = admin.verify_from(&request, token.clone());
        loop {
            let show_retry = |failure: &ProcedureError| {
                self.report(format_args!("retrying: {failure}"));
                Ok::<(), ProcedureError>(())
            };
            let page = run.next_page(show_retry).await?;
            self.report(format_args!(
                "compared {} of {} tablets with {peer}",
                page.tablets_done, page.tablets
            ));
            let Some(next) = &page.next else { return Ok(page) };
            token.clone_from(next);
            if let Some(key) = key {
                self.regions.operator.save_progress(key, Some(next));
            }
        }
    }
}
