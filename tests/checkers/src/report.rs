//! The checkers' findings and counters, as text and as JSON.

use crate::history::Run;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt;

/// Findings kept per property. Further ones are only counted.
const SHOWN_MAX: u64 = 10;

/// A violation of a property.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// The property's number and name, such as `O6 acknowledged`.
    pub property: &'static str,
    /// A description of the violation.
    pub what: String,
    /// The IDs of the operations involved.
    pub operations: Vec<u64>,
}

/// The result of checking a run.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Report {
    /// The run's name and seed.
    pub run: String,
    /// The command that reproduces it.
    pub command: String,
    /// The findings, at most ten per property.
    pub findings: Vec<Finding>,
    /// The total number of findings per property.
    pub found: BTreeMap<&'static str, u64>,
    /// How much each checker examined, by counter name.
    pub counts: BTreeMap<&'static str, u64>,
    /// Remarks that are not violations.
    pub notes: Vec<String>,
}

impl Report {
    /// Creates an empty report.
    pub fn new(run: Option<&Run>) -> Report {
        Report {
            run: run.map_or_else(String::new, |run| format!("{}, seed {}", run.name, run.seed)),
            command: run.map_or_else(String::new, |run| run.command.clone()),
            ..Report::default()
        }
    }

    /// Whether there are no findings.
    pub fn passed(&self) -> bool {
        self.found.is_empty()
    }

    /// Records a violation.
    pub fn add_finding(
        &mut self,
        property: &'static str,
        what: impl Into<String>,
        operations: impl IntoIterator<Item = u64>,
    ) {
        let found = self.found.entry(property).or_default();
        *found += 1;
        if *found <= SHOWN_MAX {
            self.findings.push(Finding {
                property,
                what: what.into(),
                operations: operations.into_iter().collect(),
            });
        }
    }

    /// Adds `n` to a counter.
    pub fn count(&mut self, what: &'static str, n: u64) {
        *self.counts.entry(what).or_default() += n;
    }

    /// The value of a counter.
    pub fn counted(&self, what: &str) -> u64 {
        self.counts.get(what).copied().unwrap_or(0)
    }

    /// Adds a note.
    pub fn note(&mut self, note: impl Into<String>) {
        self.notes.push(note.into());
    }

    /// The report as JSON.
    pub fn to_json(&self) -> String {
        serde_json::to_string_pretty(self).expect("strings and integers always serialize")
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.run, if self.passed() { "passed" } else { "FAILED" })?;
        for (property, found) in &self.found {
            writeln!(f, "  {property}: {found} found")?;
            for finding in self.findings.iter().filter(|finding| finding.property == *property) {
                write!(f, "    {}", finding.what)?;
                if !finding.operations.is_empty() {
                    write!(f, " (operations {:?})", finding.operations)?;
                }
                writeln!(f)?;
            }
        }
        writeln!(f, "  checked:")?;
        for (what, n) in &self.counts {
            writeln!(f, "    {n:>9} {what}")?;
        }
        for note in &self.notes {
            writeln!(f, "  note: {note}")?;
        }
        if !self.passed() && !self.command.is_empty() {
            writeln!(f, "  again: {}", self.command)?;
        }
        Ok(())
    }
}
