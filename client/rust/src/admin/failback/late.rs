//! Has the operator save a region's list of late writes, and only then clears it.

use super::Result;
use super::regions::Regions;
use super::steps::Outcome;
use crate::{ClearReviewRequest, Reason, ReviewKind};

/// How often a list is saved if it changes before it is cleared.
const ATTEMPTS_MAX: u32 = 3;

pub(super) async fn save_and_clear(
    regions: &Regions<'_>,
    region: &str,
    table: &str,
    outcome: &mut Outcome,
) -> Result<()> {
    let admin = regions.admin(region).await?;
    let mut attempts = 1;
    loop {
        let list = admin.list_review(table, Some(ReviewKind::Late), None).await?;
        let totals = list.late_totals();
        let count = totals.listed + totals.omitted;
        if count == 0 {
            return Ok(());
        }
        let place = regions.operator.save_late_writes(table, region, list).await?;
        outcome.late_writes_saved_in.push(place);
        // The server clears only a list that still has the size that was saved.
        let clear = ClearReviewRequest {
            table: table.to_owned(),
            kind: ReviewKind::Late.into(),
            expected: count,
            ..ClearReviewRequest::default()
        };
        match admin.clear_review(clear).await {
            Ok(_) => {
                outcome.late_writes += count;
                return Ok(());
            }
            Err(error) if error.reason() == Reason::OperationOutdated && attempts < ATTEMPTS_MAX => attempts += 1,
            Err(error) => return Err(error.into()),
        }
    }
}
