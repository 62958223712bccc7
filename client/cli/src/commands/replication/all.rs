//! `--all`: selects the replicated tables, and sums up their outcomes.

use crate::failure::{ExitStatus, Failure, Result};
use tidemark_client::{Admin, TableInfo};

/// The tables that are replicated with `peer`, or with any region. None is an error: a timer that checks nothing must
/// not succeed.
pub(super) async fn tables(admin: &Admin, peer: Option<&str>) -> Result<Vec<TableInfo>> {
    let mut tables = admin.list_tables().await?;
    tables.retain(|table| table.peers.iter().any(|name| peer.is_none_or(|peer| peer == name)));
    if tables.is_empty() {
        let with = peer.map(|peer| format!(" with {peer}")).unwrap_or_default();
        let failure = Failure::new(ExitStatus::Rejected, format!("no table is replicated{with}"));
        return Err(failure.hint("tidemark replication enable TABLE --peer NAME"));
    }
    Ok(tables)
}

/// Prints each failure, and returns a summary. The exit codes mean what they do for one table, and a definite failure
/// comes before one that may pass.
pub(super) fn conclude(operation: &str, failures: Vec<(String, Failure)>) -> Result<()> {
    let Some((_, worst)) = failures.iter().min_by_key(|(_, failure)| failure.is_transient()) else {
        return Ok(());
    };
    let (code, mut names) = (worst.code(), Vec::new());
    for (name, failure) in failures {
        let _ = failure.context(&name).report();
        names.push(name);
    }
    Err(Failure::new(
        code,
        format!("the {operation} failed for: {}", names.join(", ")),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;
    use ExitStatus::{Rejected, Unavailable};

    #[test]
    fn a_difference_is_not_hidden_by_an_unavailable_link() {
        let code = |codes: &[ExitStatus]| {
            let failures = codes.iter().map(|code| ("t".to_owned(), Failure::new(*code, "failed")));
            conclude("verification", failures.collect())
                .err()
                .map(|failure| failure.code())
        };
        assert_eq!(code(&[]), None);
        assert_eq!(code(&[Unavailable]), Some(Unavailable));
        assert_eq!(code(&[Unavailable, Rejected]), Some(Rejected));
    }
}
