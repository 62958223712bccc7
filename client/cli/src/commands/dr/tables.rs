//! Selects the tables of a command that takes several, and sums up their outcomes.

use crate::failure::{ExitStatus, Failure, Result};
use clap::Args;
use std::collections::BTreeSet;
use tidemark_client::{Admin, TableInfo};

/// How many tables change their owner at the same time. An application's tables should move together.
pub(super) const CONCURRENCY: usize = 16;

/// The tables to act on.
#[derive(Debug, Args)]
pub(super) struct Tables {
    /// Table names
    #[arg(value_name = "TABLE", required_unless_present = "all", conflicts_with = "all")]
    pub(super) names: Vec<String>,
    /// Select all replicated tables
    #[arg(long)]
    all: bool,
}

impl Tables {
    /// The distinct names in order. `--all` selects the tables that have an owner and satisfy `applies`.
    pub(super) async fn resolve(&self, admin: &Admin, applies: impl Fn(&TableInfo) -> bool) -> Result<Vec<String>> {
        let mut names: BTreeSet<String> = self.names.iter().cloned().collect();
        if self.all {
            let tables = admin.list_tables().await?.into_iter();
            let selected = tables.filter(|table| table.ownership.is_some() && applies(table));
            names.extend(selected.map(|table| table.name));
        }
        if names.is_empty() {
            Err(none_replicated())
        } else {
            Ok(names.into_iter().collect())
        }
    }
}

pub(super) fn none_replicated() -> Failure {
    Failure::new(ExitStatus::Rejected, "no table is replicated").hint("tidemark replication enable TABLE --peer NAME")
}

/// The result of a command on `total` tables. With several tables, it prints each failure and returns a summary.
pub(super) fn conclude(operation: &str, total: usize, mut failures: Vec<(String, Failure)>) -> Result<()> {
    if total == 1 {
        return failures.pop().map_or(Ok(()), |(_, failure)| Err(failure));
    }
    let code = match failures.first() {
        None => return Ok(()),
        Some(_) if failures.len() < total => ExitStatus::Partial,
        Some((_, first)) => first.code(),
    };
    let mut names = Vec::new();
    for (table, failure) in failures {
        let _ = failure.context(&format!("{operation} of {table}")).report();
        names.push(table);
    }
    let (count, names) = (names.len(), names.join(", "));
    let message = format!("the {operation} of {count} of {total} tables failed: {names}");
    Err(Failure::new(code, message).hint("tidemark dr status"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_failure_fails_the_command() {
        let code = |total, failed: &[&str]| {
            let failure = |table: &&str| (table.to_string(), Failure::new(ExitStatus::Unavailable, "down"));
            let result = conclude("switchover", total, failed.iter().map(failure).collect());
            result.err().map(|failure| failure.code())
        };
        assert_eq!(code(1, &[]), None);
        assert_eq!(code(2, &[]), None);
        assert_eq!(code(1, &["a"]), Some(ExitStatus::Unavailable));
        assert_eq!(code(2, &["a"]), Some(ExitStatus::Partial));
        assert_eq!(code(2, &["a", "b"]), Some(ExitStatus::Unavailable));
    }
}
