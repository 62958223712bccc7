//! Finds the `tidemark` commands in the advice of an error, and the region in which to run each.

use super::{REGIONS, TABLE};

/// Options that take no value.
const SWITCHES: [&str; 10] = [
    "--accept-loss",
    "--all",
    "--dry-run",
    "--force",
    "--full",
    "--help",
    "--local-only",
    "--no-wait",
    "--tablets",
    "--yes",
];
/// Phrases for a region that the operator must choose.
const INTACT: [&str; 5] = [
    "good region",
    "intact",
    "has all the data",
    "complete copy",
    "up-to-date",
];

/// A command that an error or a status suggests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Advice {
    pub(super) region: usize,
    /// The arguments of `tidemark`. Placeholders other than the table's name remain.
    pub(super) line: String,
    /// It applies only if a region is lost for good.
    pub(super) assumes_loss: bool,
    /// It sets aside a copy that has taken conditional writes without the others.
    pub(super) follows_conditional_writes: bool,
    /// It is a step in deploying the damaged region again, with empty disks.
    pub(super) redeploys: bool,
    /// The advice offers no other command.
    pub(super) is_only_command: bool,
}

/// The commands in `text`, which was printed in the region `here`. `intact` is a region that has lost no data.
pub(super) fn commands(text: &str, here: usize, intact: usize) -> Vec<Advice> {
    let is_only_command = text.matches("tidemark ").count() == 1;
    let mut parts = text.split("tidemark ");
    let mut lead = parts.next().unwrap_or_default().to_owned();
    let (mut found, mut region, mut named) = (Vec::new(), here, here);
    let mut placed = None;
    for part in parts {
        let words: Vec<&str> = lead.split(|c: char| !c.is_alphanumeric()).collect();
        // A command after "then" runs where the previous one did.
        if !words.contains(&"then") {
            region = here;
        }
        for (at, word) in words.iter().enumerate() {
            if let Some(index) = REGIONS.iter().position(|name| name == word) {
                named = index;
                if matches!(words[..at], [.., "in"] | [.., "in", "region"]) {
                    (region, placed) = (index, Some(index));
                }
            } else if *word == "there" {
                region = placed.unwrap_or(named);
            }
        }
        if INTACT.iter().any(|phrase| lead.contains(phrase)) && !lead.contains("in region ") {
            region = intact;
        }
        let assumes_loss = words.contains(&"lost");
        let (line, rest) = split_command(part);
        found.push(Advice {
            region,
            line,
            assumes_loss,
            follows_conditional_writes: text.contains("set its copy aside"),
            redeploys: text.contains("with empty disks"),
            is_only_command,
        });
        lead = rest;
    }
    found
}

/// Splits `text` into the arguments at its start and the prose after them.
fn split_command(text: &str) -> (String, String) {
    let mut words = text.split_whitespace().peekable();
    let mut arguments: Vec<&str> = Vec::new();
    while let Some(&word) = words.peek() {
        let bare = word.trim_end_matches([';', ',', '.', ':', ')', '`']);
        let is_value = arguments
            .last()
            .is_some_and(|last| last.starts_with("--") && !SWITCHES.contains(last));
        let is_name = bare.starts_with(TABLE) || bare == "TABLE" || REGIONS.contains(&bare);
        if !(arguments.len() < 2 || is_value || is_name || bare.starts_with("--")) {
            break;
        }
        arguments.push(if bare == "TABLE" { TABLE } else { bare });
        words.next();
        if bare != word {
            break;
        }
    }
    (arguments.join(" "), words.collect::<Vec<_>>().join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(text: &str) -> Vec<String> {
        let show = |advice: Advice| {
            let condition = if advice.assumes_loss { " (if lost)" } else { "" };
            format!("{}: {}{condition}", REGIONS[advice.region], advice.line)
        };
        commands(text, 0, 2).into_iter().map(show).collect()
    }

    #[test]
    fn a_command_ends_where_the_prose_resumes() {
        assert_eq!(
            found("retry later: tidemark replication status TABLE shows why (or `tidemark dr failback --all` does)"),
            ["east: replication status telemetry", "east: dr failback --all"]
        );
        assert!(found("retry").is_empty());
    }

    #[test]
    fn a_command_runs_in_the_region_that_the_advice_names() {
        assert_eq!(
            found("in region west: tidemark table drop telemetry, then tidemark peer list; or: tidemark dr status"),
            ["west: table drop telemetry", "west: peer list", "east: dr status"]
        );
        assert_eq!(
            found("if west is lost, run in the good region: tidemark replication resync telemetry --peer west --yes"),
            ["north: replication resync telemetry --peer west --yes (if lost)"]
        );
        assert_eq!(
            found("west is slow; run there: tidemark cluster health"),
            ["west: cluster health"]
        );
        assert_eq!(
            found("in region west: tidemark peer list; if east was rebuilt, run there: tidemark dr status"),
            ["west: peer list", "west: dr status"]
        );
    }
}
