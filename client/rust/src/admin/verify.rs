//! Compares a table with a peer region's copy, and repairs the differences.

use super::{Admin, ProcedureError, ProcedureErrorKind};
use crate::error::Result;
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use std::time::Duration;
use tidemark_base::{Reason, RowRange};
use tidemark_proto::v1::{self, Difference, VerifyTotals};
use tokio::time::Instant;

/// How long a run that has begun waits out an interruption. Starting again may cost hours.
const INTERRUPTION_MAX: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// What [`Admin::verify_replication`] compares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verification {
    /// Table name.
    pub table: String,
    /// The region to compare with.
    pub peer: String,
    /// The rows to compare.
    pub rows: RowRange,
    /// Makes all regions equal to this one wherever the two differ. It is either the called region or the peer. The
    /// other one's differing cells are lost; writes made during the repair are kept.
    pub repair_from: Option<String>,
    /// The number of differences to list, up to 10,000. Further ones are only counted.
    pub limit: u32,
}

impl Verification {
    /// Compares all rows, lists up to 100 differences, and repairs nothing.
    pub fn new(table: impl Into<String>, peer: impl Into<String>) -> Verification {
        Verification {
            table: table.into(),
            peer: peer.into(),
            rows: RowRange::all(),
            repair_from: None,
            limit: 100,
        }
    }
}

/// The result of one call of [`Admin::verify_replication`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VerifyPage {
    /// The differences that this call found.
    pub differences: Vec<Difference>,
    /// The totals of all calls so far.
    pub totals: VerifyTotals,
    /// The tablets that the current pass has finished.
    pub tablets_done: u32,
    /// The tablets that overlap the rows.
    pub tablets: u32,
    /// Whether this is the second pass, which compares the repaired rows again.
    pub rechecking: bool,
    /// The token for the next call; `None` at the end.
    pub next: Option<Vec<u8>>,
    /// Whether the verification has ended and the regions were equal, or were made equal.
    pub equal: bool,
}

impl Admin {
    /// Calls [`Admin::verify_replication`] until the last page, which it returns. After the first page, it waits out
    /// interruptions of up to ten minutes. `show` gets each page and each error that is retried, and may end the run.
    pub async fn verify_to_end<E: From<ProcedureError>>(
        &self,
        verification: &Verification,
        mut show: impl FnMut(std::result::Result<&VerifyPage, &ProcedureError>) -> std::result::Result<(), E>,
    ) -> std::result::Result<VerifyPage, E> {
        let (mut resume, mut advanced) = (Vec::new(), Instant::now());
        loop {
            let error = match self.verify_replication(verification, &resume).await {
                Ok(page) => {
                    show(Ok(&page))?;
                    let Some(next) = page.next.clone() else { return Ok(page) };
                    resume = next;
                    advanced = Instant::now();
                    continue;
                }
                // A rejection would read as a difference.
                Err(error) if error.reason() == Reason::LinkNotReady => ProcedureError {
                    kind: ProcedureErrorKind::Unavailable,
                    ..ProcedureError::from(error)
                },
                Err(error) => ProcedureError::from(error),
            };
            if resume.is_empty() || !error.is_transient() || advanced.elapsed() > INTERRUPTION_MAX {
                return Err(E::from(error.context("the verification is incomplete")));
            }
            show(Err(&error))?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }

    /// Compares a table with a peer for a few seconds. Writes may continue in all regions.
    ///
    /// Pass an empty `resume` first, and then each page's [`VerifyPage::next`] until there is none. A failed call can
    /// be repeated with the same token. It fails with `LINK_NOT_READY` while the link is not streaming.
    pub async fn verify_replication(&self, verification: &Verification, resume: &[u8]) -> Result<VerifyPage> {
        let request = v1::VerifyReplicationRequest {
            table: verification.table.clone(),
            peer: verification.peer.clone(),
            rows: Some(v1::RowRange {
                start: verification.rows.start.clone(),
                end: verification.rows.end.clone(),
            }),
            repair_from: verification.repair_from.clone().unwrap_or_default(),
            limit: verification.limit,
            resume_token: resume.to_vec().into(),
        };
        let verify =
            |t: Target, r| async move { Ok(t.replication().verify_replication(t.request(r)).await?.into_inner()) };
        let idempotency = match verification.repair_from {
            Some(_) => Idempotency::Idempotent,
            None => Idempotency::ReadOnly,
        };
        let call = Call {
            table: None,
            row: None,
            idempotency,
            region: self.region,
            // A busy server takes longer for a page than for other requests, and a retry would begin it again.
            timeout: self.shared.options.retry.deadline,
            deadline: self.shared.deadline(),
        };
        let response = self.execute_call(call, request, verify).await?;
        Ok(VerifyPage {
            differences: response.differences,
            totals: response.totals.unwrap_or_default(),
            tablets_done: response.tablets_done,
            tablets: response.tablets,
            rechecking: response.rechecking,
            next: Some(response.resume_token.to_vec()).filter(|token| !token.is_empty()),
            equal: response.equal,
        })
    }
}
