//! Shows the progress of a sync round on stderr: one updating line on a terminal, and occasional lines otherwise.

use crate::syntax::size::format_size;
use indicatif::{ProgressBar, ProgressStyle};
use std::time::{Duration, Instant};
use tidemark_client::{LinkStatus, SyncStatus};

/// The interval between progress lines when stderr is not a terminal.
const LINE_INTERVAL: Duration = Duration::from_secs(10);
/// The least time before a report of a problem, and between two. A new link has some that clear by themselves.
const PROBLEM_INTERVAL: Duration = Duration::from_secs(5);

/// The display of one wait. Dropping it clears the line.
pub(super) struct CopyDisplay {
    bar: ProgressBar,
    line_at: Option<Instant>,
    /// The last problem reported, and when.
    problem: (String, Instant),
}

impl CopyDisplay {
    pub(super) fn new() -> CopyDisplay {
        let style = ProgressStyle::with_template("{elapsed_precise} {wide_msg}");
        CopyDisplay {
            bar: ProgressBar::new_spinner().with_style(style.unwrap_or_else(|_| ProgressStyle::default_spinner())),
            line_at: None,
            problem: (String::new(), Instant::now()),
        }
    }

    /// Shows the status of a table's links.
    pub(super) fn show(&mut self, links: &[LinkStatus]) {
        let syncing = links.iter().filter_map(|link| Some((link, link.sync.as_ref()?)));
        let parts: Vec<String> = syncing.map(|(link, sync)| describe(&link.peer, sync)).collect();
        if parts.is_empty() {
            return;
        }
        let line = parts.join("; ");
        if self.line_at.is_none() {
            self.print("copying existing data; Ctrl-C leaves the copy running");
        }
        if self.line_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL) {
            self.line_at = Some(Instant::now());
            if self.bar.is_hidden() {
                self.print(&line);
            }
        }
        self.bar.set_message(line);
        let is_news = |text: &String| *text != self.problem.0 && self.problem.1.elapsed() >= PROBLEM_INTERVAL;
        if let Some(text) = links.iter().find_map(problem).filter(is_news) {
            self.print(&text);
            self.problem = (text, Instant::now());
        }
    }

    fn print(&self, line: &str) {
        self.bar.suspend(|| eprintln!("{line}"));
    }
}

impl Drop for CopyDisplay {
    fn drop(&mut self) {
        self.bar.finish_and_clear();
    }
}

/// The progress on one link. The server describes each copy, with its share and its time left.
fn describe(peer: &str, sync: &SyncStatus) -> String {
    let (sent, awaited) = (format_size(sync.bytes_sent), sync.waiting_for.join(" and "));
    format!("{sent} sent to {peer}, waiting for {awaited}")
}

/// Why the link's copy does not advance, with the next step.
fn problem(link: &LinkStatus) -> Option<String> {
    let is_stalled = link.sync.is_some() && !link.action.is_empty();
    is_stalled.then(|| format!("stalled: {}\nnext:    {}", link.cause, link.action))
}
