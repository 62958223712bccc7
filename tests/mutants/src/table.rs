//! The report, as a text table or JSON.

use serde::Serialize;
use std::fmt::Write;

/// The result of one test against one mutant.
#[derive(Clone, Debug, Serialize)]
pub struct Row {
    /// The mutant's name.
    pub mutant: String,
    /// The layer of the evidence.
    pub layer: &'static str,
    /// The evidence.
    pub evidence: String,
    /// Why the mutant was missed, or `None` if it was detected.
    pub missed: Option<String>,
    /// Run time with the mutant, plus the control run unless its result was cached.
    pub seconds: f64,
}

/// All rows.
#[derive(Clone, Debug, Default, Serialize)]
pub struct Table {
    /// In the order in which they were run.
    pub rows: Vec<Row>,
}

impl Table {
    /// Returns the number of mutants that all their tests detected, and the number of the others.
    pub fn counts(&self) -> (usize, usize) {
        let mut mutants: Vec<(&str, bool)> = Vec::new();
        for row in &self.rows {
            match mutants.last_mut().filter(|(mutant, _)| *mutant == row.mutant) {
                Some((_, caught)) => *caught &= row.missed.is_none(),
                None => mutants.push((&row.mutant, row.missed.is_none())),
            }
        }
        let caught = mutants.iter().filter(|(_, caught)| *caught).count();
        (caught, mutants.len() - caught)
    }

    /// The summary line, in the format that `./x test --all` adds up.
    pub fn last_line(&self) -> String {
        let (caught, missed) = self.counts();
        format!("{caught} passed, {missed} failed")
    }

    /// Formats the rows as a table.
    pub fn text(&self) -> String {
        let width = |of: fn(&Row) -> usize| self.rows.iter().map(of).max().unwrap_or(0);
        let (mutants, layers) = (width(|row| row.mutant.len()), width(|row| row.layer.len()));
        let caught_by = width(|row| row.evidence.len());
        let mut out = String::new();
        let mut line = |mutant: &str, layer: &str, by: &str, seconds: &str| {
            let written = writeln!(
                out,
                "{mutant:mutants$} | {layer:layers$} | {by:caught_by$} | {seconds:>7}"
            );
            written.expect("writing into a string cannot fail");
        };
        line("mutant", "layer", "caught by", "seconds");
        for row in &self.rows {
            line(&row.mutant, row.layer, &row.evidence, &format!("{:.1}", row.seconds));
        }
        for row in &self.rows {
            if let Some(why) = &row.missed {
                let written = writeln!(out, "MISSED {}: {}: {why}", row.mutant, row.evidence);
                written.expect("writing into a string cannot fail");
            }
        }
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(mutant: &str, missed: Option<&str>) -> Row {
        Row {
            mutant: mutant.to_owned(),
            layer: "rules",
            evidence: "a test".to_owned(),
            missed: missed.map(str::to_owned),
            seconds: 1.25,
        }
    }

    #[test]
    fn a_mutant_is_caught_if_all_its_evidence_caught_it() {
        let rows = vec![
            row("a", None),
            row("a", Some("it passes with the mutant")),
            row("b", None),
        ];
        let table = Table { rows };
        assert_eq!(table.counts(), (1, 1));
        assert_eq!(table.last_line(), "1 passed, 1 failed");
        assert!(
            table.text().contains("MISSED a: a test: it passes with the mutant"),
            "{}",
            table.text()
        );
        assert_eq!(Table::default().last_line(), "0 passed, 0 failed");
    }
}
