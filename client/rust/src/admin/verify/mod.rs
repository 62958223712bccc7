//! Compares a table with a peer region's copy, and repairs the differences.

mod pace;

use super::{Admin, ProcedureError, ProcedureErrorKind};
use crate::TimestampRange;
use crate::error::{ClientError, Result};
use crate::rpc::call::Call;
use crate::rpc::retry::Idempotency;
use crate::rpc::target::Target;
use pace::Pace;
use std::num::NonZeroU64;
use std::time::Duration;
use tidemark_base::{ErrorKind, Reason, RowRange};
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
    /// The timestamps of the cells to compare. A repair must have all.
    pub timestamps: TimestampRange,
    /// The stored bytes per second that a [`VerifyRun`] reads in each region, on average.
    pub rate: Option<NonZeroU64>,
    /// Makes all regions equal to this one wherever the two differ. It is either the called region or the peer. The
    /// other one's differing cells are lost; writes made during the repair are kept.
    pub repair_from: Option<String>,
    /// The number of differences to list, up to 10,000. Further ones are only counted.
    pub limit: u32,
}

impl Verification {
    /// Compares all cells at full speed, lists up to 100 differences, and repairs nothing.
    pub fn new(table: impl Into<String>, peer: impl Into<String>) -> Verification {
        Verification {
            table: table.into(),
            peer: peer.into(),
            rows: RowRange::all(),
            timestamps: TimestampRange::ALL,
            rate: None,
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
    /// An estimate of the stored size of the cells that this call has read in each region.
    pub bytes_compared: u64,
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

/// A verification that keeps to its rate and waits out interruptions; see [`Admin::verify_from`].
#[derive(Debug)]
pub struct VerifyRun<'a> {
    admin: &'a Admin,
    verification: &'a Verification,
    resume: Vec<u8>,
    pace: Option<Pace>,
}

impl VerifyRun<'_> {
    /// Waits as long as the rate demands, and returns the next page. The run ends with the page that has no
    /// [`VerifyPage::next`]. Once the run has a token, it retries for up to ten minutes. `on_retry` gets each error
    /// that is retried, and may end the run.
    pub async fn next_page<E: From<ProcedureError>>(
        &mut self,
        mut on_retry: impl FnMut(&ProcedureError) -> std::result::Result<(), E>,
    ) -> std::result::Result<VerifyPage, E> {
        if let Some(pace) = &self.pace {
            tokio::time::sleep(pace.wait(Instant::now())).await;
        }
        let started = Instant::now();
        loop {
            let error = match self.admin.verify_replication(self.verification, &self.resume).await {
                Ok(page) => {
                    self.resume = page.next.clone().unwrap_or_default();
                    if let Some(pace) = &mut self.pace {
                        pace.record(started..Instant::now(), page.bytes_compared);
                    }
                    return Ok(page);
                }
                // A rejection would read as a difference.
                Err(error) if error.reason() == Reason::LinkNotReady => ProcedureError {
                    kind: ProcedureErrorKind::Unavailable,
                    ..ProcedureError::from(error)
                },
                Err(error) => ProcedureError::from(error),
            };
            if self.resume.is_empty() || !error.is_transient() || started.elapsed() > INTERRUPTION_MAX {
                return Err(E::from(error.context("the verification is incomplete")));
            }
            on_retry(&error)?;
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

impl Admin {
    /// Begins a verification if `resume` is empty. Otherwise it continues after the page whose [`VerifyPage::next`]
    /// that was, which may be from another process.
    pub fn verify_from<'a>(&'a self, verification: &'a Verification, resume: Vec<u8>) -> VerifyRun<'a> {
        let pace = verification.rate.map(|rate| Pace::new(rate, Instant::now()));
        VerifyRun {
            admin: self,
            verification,
            resume,
            pace,
        }
    }

    /// Follows a new [`VerifyRun`] to its last page, which it returns. `show` gets each page and each error that is
    /// retried, and may end the run.
    pub async fn verify_to_end<E: From<ProcedureError>>(
        &self,
        verification: &Verification,
        mut show: impl FnMut(std::result::Result<&VerifyPage, &ProcedureError>) -> std::result::Result<(), E>,
    ) -> std::result::Result<VerifyPage, E> {
        let mut run = self.verify_from(verification, Vec::new());
        loop {
            let page = run.next_page(|error| show(Err(error))).await?;
            show(Ok(&page))?;
            if page.next.is_none() {
                return Ok(page);
            }
        }
    }

    /// Compares a table with a peer for a few seconds. Writes may continue in all regions.
    ///
    /// Pass an empty `resume` first, and then each page's [`VerifyPage::next`] until there is none. A failed call can
    /// be repeated with the same token. It fails with `LINK_NOT_READY` while the link is not streaming.
    pub async fn verify_replication(&self, verification: &Verification, resume: &[u8]) -> Result<VerifyPage> {
        let timestamps = verification.timestamps.to_wire();
        if timestamps.is_some() && verification.repair_from.is_some() {
            // A server of 0.2.0 would repair the cells of all times.
            let message = "a repair cannot be limited to a time range";
            return Err(
                ClientError::new(ErrorKind::InvalidArgument, Reason::RequestInvalid, message)
                    .with_action("select the rows to repair instead"),
            );
        }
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
            timestamps,
            // One second of the rate.
            bytes_max: verification.rate.map_or(0, NonZeroU64::get),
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
        if response.timestamps != timestamps || (verification.rate.is_some() && response.bytes_compared.is_none()) {
            let message = "the server's release cannot verify with a time range or a rate";
            return Err(ClientError::new(ErrorKind::Unsupported, Reason::Unsupported, message)
                .with_action("upgrade all nodes of the region"));
        }
        Ok(VerifyPage {
            bytes_compared: response.bytes_compared.unwrap_or(0),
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
