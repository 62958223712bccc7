//! Checks that the logs contain no panic, no secret and no ERROR line that the plan does not allow.

use crate::{Evidence, Report};

const PROPERTY: &str = "logs";
const LINE_SHOWN_MAX: usize = 300;

/// Checks every line of every node.
pub fn check(evidence: &Evidence<'_>, report: &mut Report) {
    if evidence.logs.is_empty() && evidence.plan.logs_needed {
        report.add_finding(PROPERTY, "there are no logs", []);
    }
    for log in evidence.logs {
        report.count("logs", 1);
        // A node always logs its startup, so an empty log was not captured.
        if log.text.trim().is_empty() && evidence.plan.logs_needed {
            report.add_finding(PROPERTY, format!("{} has logged nothing", log.node), []);
        }
        for line in log.text.lines() {
            report.count("log lines", 1);
            let line = strip_ansi(line);
            if let Some(what) = violation(evidence, &log.node, &line) {
                let shown: String = line.chars().take(LINE_SHOWN_MAX).collect();
                report.add_finding(PROPERTY, format!("{}: {what}: {shown}", log.node), []);
            }
        }
    }
}

fn violation(evidence: &Evidence<'_>, node: &str, line: &str) -> Option<&'static str> {
    let plan = evidence.plan;
    if plan
        .secrets
        .iter()
        .any(|secret| !secret.is_empty() && line.contains(secret.as_str()))
    {
        return Some("a secret (the line follows)");
    }
    if line.contains("panicked at") || line.contains("RUST_BACKTRACE") {
        return Some("a panic");
    }
    let listed = || plan.errors_allowed.iter().any(|allowed| allowed.covers(node, line));
    (is_error(line) && !listed()).then_some("an unexpected error")
}

/// Whether a text or JSON log line has the level ERROR.
fn is_error(line: &str) -> bool {
    let text = line.split_ascii_whitespace().take(3).any(|word| word == "ERROR");
    text || line.contains("\"level\":\"ERROR\"")
}

/// Strips ANSI colour codes.
fn strip_ansi(line: &str) -> String {
    let mut out = String::with_capacity(line.len());
    let mut chars = line.chars();
    while let Some(c) = chars.next() {
        if c != '\u{1b}' {
            out.push(c);
            continue;
        }
        // ESC [ parameters letter
        let _ = chars.by_ref().find(char::is_ascii_alphabetic);
    }
    out
}
